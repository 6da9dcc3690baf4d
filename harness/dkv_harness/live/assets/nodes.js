/* Cards of the nodes, the table of services, and the nodes' logs on one axis. */

/** With more nodes, the cards and the table of links no longer fit a screen's width. */
const FEW_NODES_MAX = 9;
/** The selected node's name. It stays when that node is gone, or a second click on `remove` would hit another node. */
let selected = null;

function showCards(dashboard) {
  document.body.classList.toggle('many', dashboard.cards.length > FEW_NODES_MAX);
  document.body.style.setProperty('--nodes', dashboard.cards.length);
  document.querySelector('main').style.setProperty('--name-length', Math.max(2, ...dashboard.cards.map((card) => card.name.length)));
  selected ??= dashboard.cards[0]?.name ?? null;
  keep(byId('cards'), dashboard.cards, (card) => card.name, createCard, updateCard);
}

function createCard(card) {
  const parts = ['top', 'role', 'gossip', 'lag', 'usage', 'rest'].map((name) => make('span', { className: name }));
  parts[0].append(make('bdi', { textContent: card.name }), make('span'));
  for (const part of parts.slice(2)) part.classList.add('dim');
  const select = () => { selected = card.name; show(latest); };
  return make('button', { type: 'button', purpose: `select ${card.name}`, children: parts, onclick: select });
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
  element.title = [gossip, lag, usage, rest].map((part) => part.textContent).join('\n');
}

function showServices({ services }) {
  byId('services').hidden = !services.length;
  const head = { name: '', cells: ['service', 'state', 'cpu', 'memory', 'url'] };
  const rows = services.map(({ name, state, url, cpu_percent: cpu, memory_bytes: memory }) => ({
    name,
    cells: [name, state, cpu === null ? '–' : `${cpu.toFixed(0)} %`, memory === null ? '–' : size(memory), url],
  }));
  const create = (row) => tableRow(row === head ? 'th' : 'td', row.cells);
  keep(byId('services').querySelector('table'), [head, ...rows], (row) => row.name, create, (element, row) => {
    row.cells.forEach((text, place) => write(element.children[place], text));
  });
}

function showLogs(dashboard) {
  const known = dashboard.cards.filter((card) => card.term !== null);
  const low = Math.min(...known.map((card) => card.first));
  const high = Math.max(...known.map((card) => card.last));
  write(byId('axis'), known.length ? `index ${grouped(low)} to ${grouped(high)}` : '');
  byId('key').style.setProperty('--term', termColour(Math.max(0, ...known.map((card) => card.term))));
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
    row.style.setProperty('--term', termColour(card.term));
    const span = Math.max(1, high - low);
    for (const bar of track.children) {
      const index = bar.className === 'edge' ? card.checkpoint : card[bar.className];
      bar.hidden = card.term === null || (bar.className === 'edge' && card.checkpoint <= low);
      bar.style.left = percent(((bar.className === 'edge' ? index : card.first) - low) / span);
      if (bar.className === 'edge') continue;
      bar.style.width = percent((index - card.first) / span);
    }
    write(lag, card.term === null ? '' : card.lag ? `${grouped(card.lag)} behind` : grouped(card.applied));
  });
}
