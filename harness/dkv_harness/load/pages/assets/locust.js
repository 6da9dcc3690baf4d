/* Keeps dkv's section of Locust's pages in Locust's light or dark mode, and up to date. */

const MODE_MS = 200;
const REFRESH_MS = 2000; // as often as Locust refreshes its own statistics
const ANSWER_MS = 8000; // a Locust that is merely busy answers sooner

/** Locust has a switch of its own, and announces no change. The colour of its text tells the mode. */
setInterval(() => {
  const [red] = getComputedStyle(document.body).color.match(/\d+/);
  document.documentElement.dataset.theme = red > 127 ? 'dark' : 'light';
}, MODE_MS);

/** Return a selector for the element that has the keyboard's focus, or null if that is outside the section. */
function focusedSelector(section) {
  const element = document.activeElement;
  if (!section.contains(element)) return null;
  if (element.matches('a')) return `a[href="${element.getAttribute('href')}"]`;
  if (element.matches('summary')) return `#${element.parentElement.id} > summary`;
  return '.scroll'; // a box that scrolls takes the focus too
}

function show(section, markup) {
  if (markup === section.markup) return; // selected text stays selected
  const all = (selector) => [...section.querySelectorAll(selector)];
  const lefts = all('.scroll').map((box) => box.scrollLeft);
  const opened = all('details[open]').map((details) => details.id);
  const focused = focusedSelector(section);
  const place = focused && all(focused).indexOf(document.activeElement);
  section.innerHTML = section.markup = markup;
  for (const details of all('details')) details.open = opened.includes(details.id);
  if (focused) all(focused)[place]?.focus({ preventScroll: true });
  all('.scroll').forEach((box, i) => { box.scrollLeft = lefts[i] ?? 0; });
}

function markOutdated(section, answeredAt) {
  if (document.getElementById('dkv-outdated')) return;
  section.insertAdjacentHTML('beforebegin', `
    <div class="dkv" id="dkv-outdated"><div class="banner" role="alert" style="--tone:var(--bad)"><b>Out of date</b>
    Locust has not answered since ${answeredAt.toLocaleTimeString()}. This page shows the state at that time.
    Check that Locust still runs, then reload the page.</div></div>`);
}

/** Return the section's markup, or null if Locust does not answer or asks for a login. */
async function fetchMarkup(route) {
  try {
    const reply = await fetch(route, { signal: AbortSignal.timeout(ANSWER_MS) });
    return reply.ok && !reply.redirected ? await reply.text() : null;
  } catch {
    return null;
  }
}

async function refresh(section, answeredAt) {
  const markup = await fetchMarkup(section.dataset.route);
  setTimeout(refresh, REFRESH_MS, section, markup === null ? answeredAt : new Date());
  if (markup === null) {
    markOutdated(section, answeredAt);
  } else {
    document.getElementById('dkv-outdated')?.remove();
    show(section, markup);
  }
}

document.querySelectorAll('#dkv').forEach((section) => refresh(section, new Date())); // a report has none
