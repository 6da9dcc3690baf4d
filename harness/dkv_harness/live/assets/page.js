/* Draws each dashboard that comes, and sends what is clicked. */

const first = JSON.parse(byId('first').textContent);
let latest = first.scene;

function show(dashboard) {
  latest = dashboard;
  document.body.classList.toggle('empty', !dashboard.cards.length);
  document.body.classList.toggle('adapted', dashboard.adapted);
  for (const part of [showAnswer, showCards, showGroups, showLogs, showLinks, showTimeline, showClients, showFeed]) part(dashboard);
}

/** What a person would type for it. */
function commandLine(verb, nodes, group) {
  return ['dkv-harness', ...first.options, verb, ...nodes, ...(group ? ['--group', group] : [])].join(' ');
}

async function act(verb, nodes, group) {
  const told = byId('told');
  told.className = 'dim';
  write(told, `${commandLine(verb, nodes, group)} …`);
  try {
    const headers = { 'Content-Type': 'application/json', 'X-DKV-Token': first.token };
    const reply = await fetch('deeds', { method: 'POST', headers, body: JSON.stringify({ verb, nodes, group }) });
    const answer = await reply.json();
    told.className = reply.ok ? '' : 'refused';
    write(told, `${commandLine(verb, nodes, group)}: ${answer.told.join(' · ')}`);
  } catch {
    told.className = 'refused';
    write(told, 'No answer from dkv-harness: whether it was done, the picture above will tell.');
  }
}

/** The browser connects again by itself. Another server there has another token: its page is wanted. */
const stream = new EventSource('scenes');
stream.onopen = () => { byId('lost').hidden = true; };
stream.onerror = () => { byId('lost').hidden = false; };
stream.onmessage = (event) => show(JSON.parse(event.data));
stream.addEventListener('server', (event) => { if (event.data !== first.server) location.reload(); });

document.querySelector('main').hidden = false;
show(latest);
