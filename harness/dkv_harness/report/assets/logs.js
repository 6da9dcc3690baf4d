/* The nodes' log lines and a Maelstrom program's messages: a track on the time axis, and a table that follows it. */

const LOG_ROW = 14;
const logs = told.logs.map(([time, node, source, text]) => ({ time, node, source, text }));
const logNodes = [...new Set(logs.map((line) => line.node))].sort((a, b) => a.length - b.length || a.localeCompare(b));
const logSources = [...new Set(logs.map((line) => line.source))].sort();
const LOG_LINES_SHOWN = 200;

function logChoice(label, all, choices) {
  return element('select', { 'aria-label': label, onchange: changed }, element('option', { value: '' }, all),
    ...choices.map((choice) => element('option', { value: choice }, visible(choice))));
}

const logNode = logChoice('Show only one node', 'all nodes', logNodes);
const logSource = logChoice('Show only logs or messages', 'logs and messages', logSources);
const logText = element('input', { type: 'search', placeholder: 'any text', 'aria-label': 'Show only lines with this text', oninput: changed });
const logCount = element('output.found');
const logRows = element('div.log-lines');

function filteredLogs() {
  const text = logText.value.toLowerCase();
  return logs.filter((line) => [line.node, ''].includes(logNode.value) && [line.source, ''].includes(logSource.value)
    && line.text.toLowerCase().includes(text));
}

function drawLogs(pen, width, height) {
  logNodes.forEach((node, row) => gutter(pen, visible(node), (row + 0.5) * LOG_ROW));
  within(pen, height, () => {
    pen.fillStyle = colour['ink-2'];
    for (const line of filteredLogs()) pen.fillRect(xOf(line.time), logNodes.indexOf(line.node) * LOG_ROW + 2, 1, LOG_ROW - 4);
  });
}

function logAt(x, y) {
  const node = logNodes[Math.floor(y / LOG_ROW)];
  const near = filteredLogs().filter((line) => line.node === node && Math.abs(xOf(line.time) - x) <= NEAR);
  return near.length ? { title: node, rows: near.slice(-5).map((line) => [moment(line.time, 1e-3), clipped(line.text, 160)]) } : null;
}

/** The lines around one moment: the violation while the window shows it, else the window's end. */
function showLogs() {
  const lines = filteredLogs();
  const atViolation = told.violation_s !== null && view.begin <= told.violation_s && told.violation_s <= view.end;
  const time = atViolation ? told.violation_s : view.end;
  const after = lowerBound(lines.map((line) => line.time), time + 1e-9);
  const from = Math.max(0, after - LOG_LINES_SHOWN * 0.75);
  const some = lines.slice(from, from + LOG_LINES_SHOWN);
  const rows = some.map((line) => element('div', {}, element('span', {}, moment(line.time, 1e-3)), element('b', {}, line.node), element('code', {}, line.text)));
  const mark = element('div.mark', {}, element('span', {}, moment(time, 1e-3)), atViolation ? 'the violation' : 'the end of the window');
  rows.splice(after - from, 0, mark);
  logRows.replaceChildren(...rows);
  logRows.scrollTop = mark.offsetTop - logRows.clientHeight * 0.7;
  logCount.textContent = `${some.length} of ${lines.length} lines`;
}

function logSection() {
  if (!logs.length) return '';
  listeners.push(showLogs);
  return element('section', {}, element('h2', {}, 'Logs', element('small', {}, 'an excerpt, timed by when the testbed saw each line')),
    element('div.toolbar', {}, logNode, logSources.length > 1 ? logSource : '', element('label.search', {}, logText), logCount), logRows);
}
