/* The nodes' log lines and messages: a marker for each on the time axis, and a list that follows the axis. */

const LOG_ROW = 14;
const LISTED_EACH_WAY = 150; // rows before and after the place of the list; a browser is slow with thousands
const SEVERE = /\b(?:warn(?:ing)?|err(?:or)?|critical|fatal|panic|traceback|exception)\b/i;
const SEVERE_CHARS = 80; // a level stands at the beginning of its line

const logLines = told.logs.text.map((words, i) => ({
  time: told.logs.time[i] * 1e-6, node: name(told.logs.node[i]), words, lower: visible(words).toLowerCase(),
  kind: told.logs.is_message[i] ? 'message' : SEVERE.test(words.slice(0, SEVERE_CHARS)) ? 'severe' : 'log',
}));
const logNodes = [...new Set(logLines.map((line) => line.node))].sort((a, b) => a.localeCompare(b, 'en', { numeric: true }));
const hasMessages = logLines.some((line) => line.kind === 'message');

/** What the testbed did and saw. These rows stand between the lines whatever the filter is. */
const landmarks = [
  ...told.faults.flatMap((fault) => [
    { time: fault.began_s, kind: 'fault', words: `${fault.kind} ${fault.where}${fault.detail ? `: ${fault.detail}` : ''}` },
    ...(fault.healed_s === null ? [] : [{ time: fault.healed_s, kind: 'fault', words: `healed: ${fault.kind} ${fault.where}` }])]),
  ...(told.stories[0]?.operations ?? []).map((op, k) => ({
    time: op.ended_s ?? op.began_s, kind: 'operation',
    words: `operation ${k + 1}, process ${op.process}${op.node ? ` at ${op.node}` : ''}: ${op.label}${op.key === null ? '' : ` · ${op.key}`}, ${op.type}`,
  })),
  ...(told.violation === null ? [] : [{ time: told.violation.time_s, kind: 'violation', words: told.violation.sentence }]),
];

/** ``lines``: those that the filter lets through. ``rows``: with the landmarks. ``time``: where the list stands. */
const listing = { filter: null, lines: [], rows: [], window: '', time: 0 };

/** Each word must be in the line, and none that is written as -word. */
function filterLogs() {
  const words = view.logText.toLowerCase().split(/\s+/).filter((word) => word);
  const has = (line, word) => (word.length > 1 && word[0] === '-' ? !line.lower.includes(word.slice(1)) : line.lower.includes(word));
  listing.lines = logLines.filter((line) => !view.hidden.has(line.node) && !view.hidden.has(line.kind === 'message' ? 'messages' : 'logs')
    && words.every((word) => has(line, word)));
  listing.rows = [...listing.lines, ...landmarks].sort((a, b) => a.time - b.time);
}

/* ---- the markers */

function drawLogs(pen, width, height) {
  logNodes.forEach((node, k) => gutter(pen, clipped(node, 10), (k + 0.5) * LOG_ROW));
  within(pen, height, () => {
    gridLines(pen, height);
    shadeFaults(pen, height);
    for (const [kind, ink, inset] of [['message', colour.read, 4], ['log', colour['ink-2'], 2], ['severe', colour.bad, 1]]) {
      pen.fillStyle = ink;
      for (const line of listing.lines) {
        if (line.kind !== kind || line.time < view.begin || line.time > view.end) continue;
        pen.fillRect(xOf(line.time), logNodes.indexOf(line.node) * LOG_ROW + inset, 2, LOG_ROW - 2 * inset);
      }
    }
  });
}

function logAt(x, y) {
  const node = logNodes[Math.floor(y / LOG_ROW)];
  const away = (line) => Math.abs(xOf(line.time) - x);
  const [line] = listing.lines.filter((one) => one.node === node && away(one) <= NEAR).sort((a, b) => away(a) - away(b));
  return line && x >= view.left ? { line, title: `${node} at ${moment(line.time, 1e-3)}`, rows: [['', clipped(line.words, 400)]] } : null;
}

/* ---- the list */

const logList = element('div.lines', { tabindex: '0', role: 'region', 'aria-label': 'Log lines' });
const logCount = element('output.found');
const logSearch = element('input', { type: 'search', placeholder: 'word -word', 'aria-label': 'Show only lines with these words',
  spellcheck: 'false', autocomplete: 'off', oninput: () => { view.logText = logSearch.value; changed(); } });
const logSwitches = [...logNodes, ...(hasMessages ? ['logs', 'messages'] : [])].map((what) => element('input', {
  type: 'checkbox', value: what, onchange: (event) => { view.hidden[event.target.checked ? 'delete' : 'add'](what); changed(); },
}));
const logPanel = element('div.logs', {},
  element('div.toolbar', {}, element('label.search', {}, element('span', {}, 'Text'), logSearch),
    ...logSwitches.map((box) => element('label.switch', {}, box, box.value)), element('span.spring'), logCount),
  logList,
  told.logs.gaps.length ? element('p.quiet', {}, `Not all of cluster/nodes/ is in this page. ${told.logs.gaps.join('; ')}.`) : '');

const windowName = () => `${view.begin} ${view.end}`;

/** List the rows around ``time``. It is scrolled to below the middle, since causes come first. */
function listAround(time, chosen = null) {
  const { rows } = listing;
  const at = chosen ? rows.indexOf(chosen) : lowerBoundBy(rows, (row) => row.time, time + 1e-9) - 1;
  const [from, to] = [Math.max(0, at - LISTED_EACH_WAY), Math.min(rows.length, at + 1 + LISTED_EACH_WAY)];
  const more = (words, row) => element('button.more', { type: 'button', onclick: () => listAround(row.time, row) }, words);
  const listed = rows.slice(from, to).map((row) => element(`div.line.${row.kind}${row === chosen ? '.chosen' : ''}`, {},
    element('button.link', { type: 'button', title: 'Show this moment on the time axis', onclick: () => showMoment(row.time) }, moment(row.time, 1e-3)),
    element('b', {}, row.node ?? ''), element('span', {}, row.words)));
  logList.replaceChildren(from > 0 ? more(`${grouped(from)} earlier`, rows[from]) : '', ...listed,
    to < rows.length ? more(`${grouped(rows.length - to)} later`, rows[to - 1]) : '');
  const target = listed[at - from];
  logList.scrollTop = target ? target.offsetTop + target.offsetHeight - logList.clientHeight * 0.8 : 0;
  listing.time = time;
}

/** Move the axis there, and leave the list where it is. */
function showMoment(time) {
  const half = Math.min((view.end - view.begin) / 2, 0.5);
  flight++;
  setWindow(time - half, time + half);
  Object.assign(listing, { window: windowName(), time });
}

/** Before the tracks are painted: apply a changed filter, and follow a moved axis. */
function followLogs() {
  const filter = JSON.stringify([view.logText, ...view.hidden]);
  const hasMoved = windowName() !== listing.window;
  if (filter === listing.filter && !hasMoved) return;
  if (filter !== listing.filter) filterLogs();
  Object.assign(listing, { filter, window: windowName() });
  if (logSearch.value !== view.logText) logSearch.value = view.logText;
  for (const box of logSwitches) box.checked = !view.hidden.has(box.value);
  logCount.textContent = `${grouped(listing.lines.length)} of ${grouped(logLines.length)} lines`;
  const broke = told.violation?.time_s;
  const place = broke >= view.begin && broke <= view.end ? broke : isWhole() ? RUN_END : (view.begin + view.end) / 2;
  listAround(hasMoved ? place : listing.time);
}
