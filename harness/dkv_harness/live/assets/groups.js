/* The groups of a sharded cluster: who holds and leads each, where the slots are, what moves and why. */

const SEATS = { leader: 'leads', follower: 'follows', adding: 'joins', removing: 'leaves', silent: 'silent' };
const GROUP_FIGURES = {
  term: (row) => row.term ?? '–',
  slots: (row) => row.slots,
  keys: (row) => (row.keys === null ? '–' : grouped(row.keys)),
  lag: (row) => grouped(row.lag),
  'can lose': (row) => (row.can_lose < 0 ? 'no quorum' : row.can_lose),
};
/** Steps of the golden ratio keep neighbours apart. The hues go from green to violet, since red and amber are trouble. */
const groupColour = (id) => `hsl(${100 + ((id * 0.618) % 1) * 170} 42% ${id % 2 ? 34 : 42}%)`;

function showGroups(dashboard) {
  const { placement } = dashboard;
  document.body.classList.toggle('sharded', Boolean(placement));
  if (!placement) return;
  write(byId('settled'), `${placement.summary}; a click on a follower makes it lead`);
  showSeats(placement, dashboard.cards.map((card) => card.name));
  const moving = new Set(placement.moving_slots);
  keep(byId('slots'), [...placement.slots.entries()], ([slot]) => slot, () => make('i'), (square, [slot, id]) => {
    write(square, id);
    square.style.backgroundColor = groupColour(id);
    square.className = moving.has(slot) ? 'moving' : '';
    square.title = `slot ${slot}: group ${id}${moving.has(slot) ? ', moving' : ''}`;
  });
  const told = [...placement.moving, ...[...placement.decisions].reverse()];
  keep(byId('moves'), [...told.entries()], ([place]) => place, () => make('li'), (item, [place, text]) => {
    item.className = place < placement.moving.length ? 'moving' : 'dim';
    write(item, text);
  });
}

function showSeats(placement, names) {
  const table = byId('groups');
  const titles = names.map((name) => (placement.zones[name] ? `${name}/${placement.zones[name]}` : name));
  const shape = `${placement.groups.length} ${titles}`;
  if (table.shape !== shape) {
    table.shape = shape;
    const head = make('tr', { children: ['group', ...titles, ...Object.keys(GROUP_FIGURES)].map(nameCell) });
    table.replaceChildren(head, ...placement.groups.map((row) => createGroup(row.id, names)));
  }
  placement.groups.forEach((row, place) => {
    const line = table.children[place + 1];
    const cells = [...line.children].slice(1);
    line.className = row.leader && row.can_lose >= 0 ? '' : 'stopped';
    names.forEach((name, i) => updateSeat(cells[i].firstChild, row, name));
    Object.values(GROUP_FIGURES).forEach((figure, i) => write(cells[names.length + i], figure(row)));
  });
}

function createGroup(id, names) {
  const seat = (name) => make('button', { type: 'button', purpose: `transfer ${name} ${id}`, onclick: () => act('transfer', [name], id) });
  const seats = names.map((name) => make('td', { className: 'seat', children: [seat(name)] }));
  return make('tr', { children: [nameCell(id), ...seats, ...Object.keys(GROUP_FIGURES).map(() => make('td'))] });
}

function updateSeat(button, row, name) {
  const seat = row.seats[name];
  button.hidden = !seat;
  button.className = seat ?? '';
  button.disabled = seat !== 'follower';
  button.title = button.disabled ? '' : commandLine('transfer', [name], row.id);
  button.style.backgroundColor = seat === 'leader' ? groupColour(row.id) : '';
  write(button, SEATS[seat] ?? '');
}
