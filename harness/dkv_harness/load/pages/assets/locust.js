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
  const scrolled = [...section.querySelectorAll('.scroll')].map((box) => box.scrollLeft);
  section.innerHTML = section.markup = markup;
  section.querySelectorAll('.scroll').forEach((box, i) => { box.scrollLeft = scrolled[i] ?? 0; });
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
