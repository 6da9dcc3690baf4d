/* Draws each dashboard that comes. */

const first = JSON.parse(byId('first').textContent);
let latest = first.scene;

function show(dashboard) {
  latest = dashboard;
  document.body.classList.toggle('empty', !dashboard.cards.length);
  document.body.classList.toggle('adapted', dashboard.adapted);
  for (const part of [showAnswer, showCards, showControls, showGroups, showLogs, showLinks, showTimeline, showClients, showFeed]) part(dashboard);
}

/** The browser connects again by itself. Another server there has another token: its page is wanted. */
const stream = new EventSource('scenes');
stream.onopen = () => { byId('lost').hidden = true; };
stream.onerror = () => { byId('lost').hidden = false; };
stream.onmessage = (event) => show(JSON.parse(event.data));
stream.addEventListener('server', (event) => { if (event.data !== first.server) location.reload(); });

document.querySelector('main').hidden = false;
show(latest);
