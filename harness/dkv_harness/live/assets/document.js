/* Pieces of document that stay the same while their contents change, so that a click hits what was aimed at. */

const byId = (id) => document.getElementById(id);
const TERM_COLOURS = 4;

/** Names and reasons come from whoever gossips: what turns or hides the text around it is shown as a symbol. */
const visible = (text) => String(text).replace(/[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu, '\ufffd');

/** An element; ``about``: its properties, and ``children``. */
function make(tag, about = {}) {
  const { children = [], ...properties } = about;
  if ('textContent' in properties) properties.textContent = visible(properties.textContent);
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** One child of ``parent`` for each of ``items``, in their order, kept by ``key``. */
function keep(parent, items, key, create, update) {
  parent.kept ??= new Map();
  const before = parent.kept;
  parent.kept = new Map(items.map((item) => [key(item), before.get(key(item)) ?? create(item)]));
  const elements = [...parent.kept.values()];
  if (elements.length !== parent.children.length || elements.some((element, i) => parent.children[i] !== element)) {
    parent.replaceChildren(...elements);
  }
  items.forEach((item, i) => update(elements[i], item));
}

/** Only what differs is touched: nothing flickers, selected text stays selected. */
function write(element, told) {
  const text = visible(told);
  if (element.textContent !== text) element.textContent = text;
}

const termColour = (term) => (term === null ? 'var(--gone)' : `var(--term-${term % TERM_COLOURS})`);
const percent = (share) => `${(100 * Math.max(0, Math.min(1, share))).toFixed(2)}%`;
const grouped = (number) => Math.round(number).toLocaleString('en-US');
const clock = (atS) => new Date(atS * 1000).toLocaleTimeString('en-GB');

function rate(perS) {
  return perS >= 1000 ? `${(perS / 1000).toFixed(1)} k/s` : `${perS.toFixed(perS > 0 && perS < 10 ? 1 : 0)}/s`;
}

function duration(seconds) {
  if (seconds === null) return '–';
  if (seconds >= 1) return `${seconds.toFixed(seconds >= 10 ? 1 : 2)} s`;
  const ms = seconds * 1000;
  return `${ms.toFixed(ms >= 100 ? 0 : ms >= 10 ? 1 : 2)} ms`;
}
