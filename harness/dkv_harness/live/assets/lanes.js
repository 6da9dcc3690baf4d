/* Who led when, a lane a node; what happened to processes as flags, to links as dashed lines, no leader in red. */

const SPAN_S = 120;
const FLAGS = { killed: '×', dead: '×', stopped: '■', paused: '‖', running: '▲', members: '+' };
const LABEL_SHARE = 0.08;

function showLanes(dashboard) {
  const share = (atS) => 1 - (dashboard.at_s - atS) / SPAN_S;
  const shown = dashboard.happenings.filter((one) => share(one.at_s) >= 0);
  const lanes = dashboard.cards.map((card) => make('div', {
    className: 'row',
    children: [make('bdi', { textContent: card.name }), make('span', { className: 'track', children: laneOf(card, dashboard, shown, share) })],
  }));
  const over = make('div', { className: 'over', children: [...linkMarks(shown, share), ...gapMarks(dashboard, share)] });
  const ticks = ['2 min ago', '1 min', 'now'].map((text) => make('span', { textContent: text }));
  byId('lanes').replaceChildren(...lanes, make('div', { className: 'ticks', children: ticks }), over);
}

function laneOf(card, dashboard, shown, share) {
  const reigns = dashboard.reigns.filter((reign) => reign.leader === card.name && share(reign.until_s) > 0).map((reign) => {
    const bar = make('i', { title: `${card.name} leads term ${reign.term}` });
    bar.style.left = percent(share(reign.since_s));
    bar.style.right = percent(1 - share(reign.until_s));
    bar.style.backgroundColor = termColour(reign.term);
    return bar;
  });
  const flags = shown.filter((one) => one.node === card.name && one.kind in FLAGS).map((one) => {
    const flag = make('i', { className: 'flag', textContent: FLAGS[one.kind], title: `${clock(one.at_s)} ${one.text}` });
    flag.style.left = percent(share(one.at_s));
    return flag;
  });
  const watched = make('i', { className: 'watched' });
  watched.style.left = percent(share(dashboard.since_s));
  return [watched, ...reigns, ...flags];
}

function linkMarks(shown, share) {
  return shown.filter((one) => one.kind === 'links').map((one) => {
    const mark = make('div', { className: 'cut' });
    mark.style.left = percent(share(one.at_s));
    return mark;
  });
}

/** The newest are labelled first; one that would stand on another's label goes without. A gap that no look fell into
    may have been an orderly handover, so it is not red. */
function gapMarks(dashboard, share) {
  let free = 1 + LABEL_SHARE;
  return dashboard.gaps.toReversed().flatMap((gap) => {
    const mark = make('div', { className: gap.seen ? 'gap' : 'gap unseen' });
    mark.style.left = percent(share(gap.since_s));
    mark.style.width = percent(share(gap.until_s) - Math.max(0, share(gap.since_s)));
    const at = share(gap.until_s);
    if (at > free - LABEL_SHARE) return [mark];
    free = at;
    const length = `${gap.seen ? '' : '< '}${duration(gap.until_s - gap.since_s)}`;
    const label = make('span', { textContent: length, className: at > 1 - LABEL_SHARE / 2 ? 'last' : '' });
    label.classList.toggle('unseen', !gap.seen);
    label.style.left = percent(at);
    return [mark, label];
  });
}
