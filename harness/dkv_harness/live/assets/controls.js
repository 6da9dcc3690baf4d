/* The buttons for the selected node and for the cluster, the commands that are running, and the last result. */

/** A button is offered if ``able`` allows it, and the dashboard names no obstacle to its command. */
const CONTROLS = [
  { verb: 'kill', name: 'kill -9', able: (card) => card.pid },
  { verb: 'stop', able: (card) => card.pid },
  { verb: 'start', able: (card) => !card.pid },
  { verb: 'restart', able: (card) => card.pid },
  { verb: 'pause', able: (card) => card.state === 'running' },
  { verb: 'resume', able: (card) => card.state === 'paused' },
  { verb: 'isolate', able: (card, dashboard) => card.pid && dashboard.can_cut },
  { verb: 'transfer', name: 'transfer to', able: (card, dashboard) => (dashboard.placement?.groups[0].seats[card.name] ?? card.role) === 'follower' },
  { verb: 'leave' },
  { verb: 'remove' },
  { verb: 'add', name: 'add a node', ofAll: true },
  { verb: 'heal', name: 'heal all', able: (_, dashboard) => dashboard.can_cut, ofAll: true },
];
/** The words of this page's commands that have no reply yet. Their buttons ignore a second click. */
const sent = new Set();
let lastFinishedS = null;

function showControls(dashboard) {
  const card = dashboard.cards.find((one) => one.name === selected);
  byId('controls').hidden = !dashboard.cards.length;
  if (selected) keep(byId('buttons'), CONTROLS, (control) => control.verb, createButton, (button, control) => updateButton(button, control, card, dashboard));
  keep(byId('running'), dashboard.clicks.filter((click) => !click.result), (click) => click.began_s, () => make('li'), (item, click) => {
    const elapsedS = Math.max(0, dashboard.at_s - click.began_s);
    write(item, `${commandLineOf(click.command)}: ${click.progress || 'running'} … ${elapsedS.toFixed(0)} s`);
  });
  const finished = dashboard.clicks.find((click) => click.result);
  if (finished && finished.began_s !== lastFinishedS) {
    lastFinishedS = finished.began_s;
    showResult(finished.command, finished.result);
  }
}

function createButton(control) {
  const className = control.ofAll ? 'ofall' : '';
  return make('button', { type: 'button', className, onclick: () => act(control.verb, control.ofAll ? [] : [selected]) });
}

/** ``card`` is that of the selected node, or undefined if that node is gone. */
function updateButton(button, control, card, dashboard) {
  const nodes = control.ofAll ? [] : [selected];
  const words = [control.verb, ...nodes].join(' ');
  const isGone = !control.ofAll && !card;
  const obstacle = isGone ? `${selected} is no longer in the cluster: select another node` : dashboard.obstacles[words];
  write(button, [control.name ?? control.verb, ...nodes].join(' '));
  button.purpose = words;
  button.title = visible(obstacle ?? commandLine(control.verb, nodes));
  const isAble = !obstacle && (!control.able || control.able(card, dashboard));
  button.disabled = !isAble || sent.has(words);
}

/** What a person would type for it. */
function commandLine(verb, nodes, group) {
  return ['dkv-harness', ...first.options, verb, ...nodes, ...(group ? ['--group', group] : [])].join(' ');
}

const commandLineOf = ({ verb, nodes, group }) => commandLine(verb, nodes, group);

function showResult(command, result) {
  byId('told').className = result.done ? '' : 'refused';
  write(byId('told'), `${commandLineOf(command)}: ${result.told.flatMap((text) => text.split('\n')).join(' · ')}`);
}

const NOT_SENT = 'not sent, because the page is out of date';

/** Called when the page is current again. */
function clearNotSent() {
  if (byId('told').textContent.endsWith(NOT_SENT)) write(byId('told'), '');
}

async function act(verb, nodes, group) {
  const command = { verb, nodes, group };
  if (isOutdated) { // A server that hangs would run the command whenever it resumes.
    showResult(command, { done: false, told: [NOT_SENT] });
    return;
  }
  const words = [verb, ...nodes].join(' ');
  sent.add(words);
  write(byId('told'), '');
  showControls(latest);
  try {
    const headers = { 'Content-Type': 'application/json', 'X-DKV-Token': first.token };
    const reply = await fetch('deeds', { method: 'POST', headers, body: JSON.stringify(command) });
    showResult(command, await reply.json());
  } catch {
    showResult(command, { done: false, told: ['no answer from dkv-harness; the nodes above show whether it was done'] });
  }
  sent.delete(words);
  showControls(latest);
}
