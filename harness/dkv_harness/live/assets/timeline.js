/* Who led when, a row a node; what happened to processes as flags, to links as dashed lines, no leader in red. */

/** The axis covers the time since the watching began, within these bounds. */
const [SPAN_S_MIN, SPAN_S_MAX] = [2, 120];
const FLAGS = { killed: '×', dead: '×', stopped: '■', paused: '‖', running: '▲', members: '+' };
const LABEL_PX = 80;

/** While the page is out of date, the axis moves on, and the time since the last dashboard stays blank. */
function showTimeline(dashboard) {
  const nowS = dashboard.at_s + (isOutdated ? silenceS() : 0);
  const spanS = Math.max(SPAN_S_MIN, Math.min(SPAN_S_MAX, nowS - dashboard.since_s));
  const share = (atS) => 1 - (nowS - atS) / spanS;
  const shown = dashboard.happenings.filter((one) => share(one.at_s) >= 0);
  const leaders = new Set(dashboard.reigns.map((leadership) => leadership.leader));
  const named = new Set([...leaders, ...shown.map((one) => one.node)]);
  for (const other of ['', ...dashboard.services.map((service) => service.name)]) named.delete(other);
  const members = dashboard.cards.length <= FEW_NODES_MAX ? dashboard.cards.map((card) => card.name) : [];
  // A node that has left keeps its row while its events are on the axis, since they explain what the others show.
  const names = [...new Set([...members, ...named])].sort((one, other) => one.localeCompare(other, 'en', { numeric: true }));
  const rows = names.map((name) => make('div', {
    className: 'row',
    children: [make('bdi', { textContent: name }), make('span', { className: 'track', children: trackOf(name, dashboard, shown, share) })],
  }));
  const ticks = [`${spanS.toFixed(0)} s ago`, `${(spanS / 2).toFixed(0)} s`, 'now'].map((text) => make('span', { textContent: text }));
  byId('leaders').replaceChildren(...rows);
  byId('ticks').replaceChildren(...ticks);
  byId('over').replaceChildren(...linkMarkers(shown, share), ...gapMarkers(dashboard, share));
  showTraffic(dashboard, share);
}

function trackOf(name, dashboard, shown, share) {
  const bars = dashboard.reigns.filter((leadership) => leadership.leader === name && share(leadership.until_s) > 0).map((leadership) => {
    const bar = make('i', { title: `${name} leads term ${leadership.term}` });
    bar.style.left = percent(share(leadership.since_s));
    bar.style.right = percent(1 - share(leadership.until_s));
    bar.style.backgroundColor = termColour(leadership.term);
    return bar;
  });
  const flags = shown.filter((one) => one.node === name && one.kind in FLAGS).map((one) => {
    const flag = make('i', { className: 'flag', textContent: FLAGS[one.kind], title: `${clock(one.at_s)} ${one.text}` });
    flag.style.left = percent(share(one.at_s));
    return flag;
  });
  const watched = dashboard.watched.map((period) => {
    const line = make('i', { className: 'watched' });
    line.style.left = percent(share(period.since_s));
    line.style.right = percent(1 - share(period.until_s));
    return line;
  });
  return [...watched, ...bars, ...flags];
}

function linkMarkers(shown, share) {
  return shown.filter((one) => one.kind === 'links').map((one) => {
    const marker = make('div', { className: 'cut' });
    marker.style.left = percent(share(one.at_s));
    return marker;
  });
}

/** The newest are labelled first; one that would stand on another's label goes without. A gap that no look fell into
    may have been an orderly handover, so it is not red. */
function gapMarkers(dashboard, share) {
  const labelShare = LABEL_PX / byId('timeline').clientWidth;
  let free = 1 + labelShare;
  return dashboard.gaps.filter((gap) => share(gap.until_s) > 0).toReversed().flatMap((gap) => {
    const marker = make('div', { className: gap.seen ? 'gap' : 'gap unseen' });
    marker.style.left = percent(share(gap.since_s));
    marker.style.width = percent(share(gap.until_s) - Math.max(0, share(gap.since_s)));
    const at = share(gap.until_s);
    if (at > free - labelShare) return [marker];
    free = at;
    const bound = gap.is_partial ? '> ' : gap.seen ? '' : '< ';
    const length = `${bound}${duration(gap.until_s - gap.since_s)}`;
    const label = make('span', { textContent: length, className: at > 1 - labelShare / 2 ? 'last' : '' });
    label.classList.toggle('unseen', !gap.seen);
    label.style.left = percent(at);
    return [marker, label];
  });
}
