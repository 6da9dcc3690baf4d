/* Keeps dkv's section of Locust's pages in Locust's light or dark mode, and up to date. */

const MODE_MS = 200;
const REFRESH_MS = 2000; // as often as Locust refreshes its own statistics

/** Locust has a switch of its own, and announces no change. The colour of its text tells the mode. */
setInterval(() => {
  const [red] = getComputedStyle(document.body).color.match(/\d+/);
  document.documentElement.dataset.theme = red > 127 ? 'dark' : 'light';
}, MODE_MS);

function show(section, markup) {
  if (markup === section.markup) return; // selected text stays selected
  const all = (selector) => [...section.querySelectorAll(selector)];
  const lefts = all('.scroll').map((box) => box.scrollLeft);
  const tops = all('.banner').map((box) => box.scrollTop);
  const opened = all('details[open]').map((details) => details.id);
  const focused = section.querySelector('summary:focus')?.parentElement.id;
  section.innerHTML = section.markup = markup;
  for (const details of all('details')) {
    details.open = opened.includes(details.id);
    if (details.id === focused) details.firstElementChild.focus({ preventScroll: true });
  }
  all('.scroll').forEach((box, i) => { box.scrollLeft = lefts[i] ?? 0; });
  all('.banner').forEach((box, i) => { box.scrollTop = tops[i] ?? 0; });
}

async function refresh(section) {
  try {
    const reply = await fetch(section.dataset.route);
    if (reply.ok && !reply.redirected) show(section, await reply.text());
  } finally {
    setTimeout(refresh, REFRESH_MS, section);
  }
}

document.querySelectorAll('#dkv').forEach(refresh); // a report has none
