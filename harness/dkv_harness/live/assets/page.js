/* Draws each dashboard that comes, and says so if none does. */

/** A dashboard is due every second. A server that hangs keeps its stream open, so only this silence reveals it. */
const SILENCE_S_MAX = 4;
const CHECK_MS = 500;

const first = JSON.parse(byId('first').textContent);
let latest = first.scene;
let heardMs = Date.now();
let isOutdated = false;

const silenceS = () => Math.max(0, Date.now() - heardMs) / 1000;

function show(dashboard) {
  latest = dashboard;
  document.body.classList.toggle('empty', !dashboard.cards.length);
  document.body.classList.toggle('adapted', dashboard.adapted);
  for (const part of [showAnswer, showCards, showControls, showServices, showGroups, showLogs, showLinks, showTimeline, showClients, showRequests, showStore, showFeed]) part(dashboard);
}

/** A click makes the server repeat its last poll, which is no news. */
function receive(dashboard) {
  if (dashboard.at_s !== latest.at_s) {
    heardMs = Date.now();
    isOutdated = false;
    clearNotSent();
  }
  show(dashboard);
}

function markOutdated() {
  if (isOutdated) return;
  isOutdated = true;
  showAnswer(latest);
}

setInterval(() => {
  if (silenceS() > SILENCE_S_MAX) markOutdated();
  if (isOutdated) showTimeline(latest);
}, CHECK_MS);

/** The browser connects again by itself. Another server there has another token: its page is wanted. */
const stream = new EventSource('scenes');
stream.onerror = markOutdated;
stream.onmessage = (event) => receive(JSON.parse(event.data));
stream.addEventListener('server', (event) => { if (event.data !== first.server) location.reload(); });

document.querySelector('main').hidden = false;
show(latest);
