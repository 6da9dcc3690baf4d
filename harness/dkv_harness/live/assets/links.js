/* Who hears whom: a cell a direction. A click cuts the link or heals it, where the nodes have fault ports. */

function showLinks(dashboard) {
  const names = dashboard.cards.map((card) => card.name);
  const wires = new Map(dashboard.wires.map((wire) => [`${wire.source} ${wire.target}`, wire]));
  const table = byId('links');
  write(byId('clickable'), dashboard.can_cut ? '; a click cuts or heals' : '');
  if (table.names !== names.join()) {
    table.names = names.join();
    const head = make('tr', { children: [make('th'), ...names.map(nameCell)] });
    const rows = names.map((source) => make('tr', {
      children: [nameCell(source), ...names.map((target) => make('td', { children: [cell(source, target)] }))],
    }));
    table.replaceChildren(head, ...rows);
  }
  for (const button of table.querySelectorAll('button')) updateLink(button, wires.get(button.wire), dashboard);
}

const nameCell = (name) => make('th', { children: [make('bdi', { textContent: name })] });

function cell(source, target) {
  if (source === target) return make('span', { className: 'self' });
  const button = make('button', { type: 'button', wire: `${source} ${target}`, purpose: `link ${source} ${target}` });
  button.onclick = () => act(button.className === 'cut' ? 'heal' : 'cut', [source, target]);
  return button;
}

function updateLink(button, wire, dashboard) {
  const shaped = wire.shaped;
  button.className = wire.cut ? 'cut' : !wire.up ? 'down' : shaped ? 'shaped' : '';
  button.disabled = !dashboard.can_cut;
  const lost = wire.loss > 0 ? ` −${(100 * wire.loss).toFixed(0)} %` : '';
  const trip = wire.rtt_s === null ? '·' : (1000 * wire.rtt_s).toFixed(wire.rtt_s < 0.00995 ? 1 : 0);
  write(button, wire.cut ? 'cut' : !wire.up ? '–' : trip + lost);
  const delay = wire.delay_s > 0 ? `, slower by ${duration(wire.delay_s)}` : '';
  const state = wire.cut ? 'cut' : wire.up ? `round trip ${duration(wire.rtt_s)}${delay}${lost && `, loses${lost.slice(2)}`}` : 'no connection';
  button.title = `${wire.source} → ${wire.target}: ${state}`
    + (dashboard.can_cut ? `\n${commandLine(wire.cut ? 'heal' : 'cut', [wire.source, wire.target])}` : '');
}
