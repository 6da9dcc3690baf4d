/* Cards of the nodes, the controls of the selected one, and their logs on one axis. */

const CONTROLS = [
  { verb: 'kill', name: 'kill -9', able: (card) => card.pid },
  { verb: 'stop', name: 'stop', able: (card) => card.pid },
  { verb: 'start', name: 'start', able: (card) => !card.pid },
  { verb: 'pause', name: 'pause', able: (card) => card.state === 'running' },
  { verb: 'resume', name: 'resume', able: (card) => card.state === 'paused' },
  { verb: 'isolate', name: 'isolate', able: (card, dashboard) => card.pid && dashboard.can_cut },
  { verb: 'transfer', name: 'make it lead', able: (card, dashboard) => !dashboard.adapted && (dashboard.placement?.groups[0].seats[card.name] ?? card.role) === 'follower' },
  { verb: 'heal', name: 'heal all', able: (_, dashboard) => dashboard.can_cut, ofAll: true },
];
let selected = null;

function showCards(dashboard) {
  document.querySelector('main').style.setProperty('--name-length', Math.max(2, ...dashboard.cards.map((card) => card.name.length)));
  if (!dashboard.cards.some((card) => card.name === selected)) selected = dashboard.cards[0]?.name ?? null;
  keep(byId('cards'), dashboard.cards, (card) => card.name, createCard, updateCard);
  byId('controls').hidden = !dashboard.cards.length;
  const card = dashboard.cards.find((one) => one.name === selected);
  if (card) keep(byId('buttons'), CONTROLS, (control) => control.verb, createButton, (button, control) => updateButton(button, control, card, dashboard));
}

function createCard(card) {
  const parts = ['top', 'role', 'gossip', 'lag', 'usage', 'rest'].map((name) => make('span', { className: name }));
  parts[0].append(make('bdi', { textContent: card.name }), make('span'));
  for (const part of parts.slice(2)) part.classList.add('dim');
  const select = () => { selected = card.name; show(latest); };
  return make('button', { type: 'button', children: parts, onclick: select });
}

function updateCard(element, card) {
  const [top, role, gossip, lag, usage, rest] = element.children;
  element.className = `card ${card.standing}${card.leads ? ' leads' : ''}`;
  element.setAttribute('aria-pressed', card.name === selected);
  element.style.setProperty('--term', termColour(card.term));
  write(top.lastChild, card.term === null ? '' : `term ${card.term}`);
  write(role, [card.state === 'running' ? '' : card.state, card.role, card.trouble].filter(Boolean).join(', '));
  write(gossip, card.gossip ? `gossip: ${card.gossip}` : 'gossip: –');
  write(lag, card.lag === null ? '–' : card.lag ? `${grouped(card.lag)} ${card.lag === 1 ? 'entry' : 'entries'} behind` : 'up to date');
  const known = card.pid && card.memory_bytes !== null;
  write(usage, known ? `${card.cpu_percent.toFixed(0)} % cpu, ${(card.memory_bytes / 2 ** 20).toFixed(0)} MiB` : '–');
  write(rest, card.rest);
}

function createButton(control) {
  const children = [control.name, make('code')];
  return make('button', { type: 'button', children, onclick: () => act(control.verb, control.ofAll ? [] : [selected]) });
}

function updateButton(button, control, card, dashboard) {
  write(button.lastChild, commandLine(control.verb, control.ofAll ? [] : [card.name]));
  button.disabled = !control.able(card, dashboard);
}

function showLogs(dashboard) {
  const known = dashboard.cards.filter((card) => card.term !== null);
  const low = Math.min(...known.map((card) => card.first));
  const high = Math.max(...known.map((card) => card.last));
  write(byId('axis'), known.length ? `index ${grouped(low)} to ${grouped(high)}` : '');
  const parts = ['last', 'commit', 'applied', 'edge'];
  const create = (card) => make('div', {
    className: 'row',
    children: [
      make('bdi', { textContent: card.name }),
      make('span', { className: 'track', children: parts.map((name) => make('i', { className: name })) }),
      make('span', { className: 'dim' }),
    ],
  });
  keep(byId('logs'), dashboard.cards, (card) => card.name, create, (row, card) => {
    const [, track, lag] = row.children;
    const span = Math.max(1, high - low);
    for (const bar of track.children) {
      const index = bar.className === 'edge' ? card.checkpoint : card[bar.className];
      bar.hidden = card.term === null || (bar.className === 'edge' && card.checkpoint <= low);
      bar.style.left = percent(((bar.className === 'edge' ? index : card.first) - low) / span);
      if (bar.className === 'edge') continue;
      bar.style.width = percent((index - card.first) / span);
      if (bar.className !== 'last') bar.style.backgroundColor = termColour(card.term);
    }
    write(lag, card.term === null ? '' : card.lag ? `${grouped(card.lag)} behind` : grouped(card.applied));
  });
}
