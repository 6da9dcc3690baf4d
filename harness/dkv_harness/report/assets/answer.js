/* The answer on top, and the tables at the end. */

const SYMBOLS = { valid: '✓', invalid: '✕', unknown: '?' };

function symbol(validity) {
  return element(`span.symbol.${validity}`, { 'aria-hidden': 'true' }, SYMBOLS[validity]);
}

function answer(jumps) {
  const { validity, word, sentence, account, facts, figures } = told.answer;
  const line = facts.map(([label, given]) => element('span', {}, element('small', {}, label), ` ${given}`));
  return element(`header.answer.${validity}`, {},
    element('div.verdict', {}, element('h1', {}, symbol(validity), word), element('p.facts', {}, ...line)),
    element(sentence.length > 150 ? 'p.sentence.long' : 'p.sentence', {}, sentence),
    element('div.account', {}, ...account.map((words) => element('p', {}, words))),
    element('div.actions', {}, ...jumps, replay()),
    element('dl.figures', {}, ...figures.map(figure)));
}

function figure({ value: given, label: words, note }) {
  return element('div', {}, element('dt', {}, words), element('dd', {}, given), note ? element('dd.note', {}, note) : '');
}

function replay() {
  const typed = told.answer.replay;
  const button = element('button', { type: 'button', title: 'Copy the command', onclick: async () => {
    try {
      await navigator.clipboard.writeText(typed);
      button.textContent = 'copied';
    } catch {
      getSelection().selectAllChildren(code); // no clipboard on this page: the reader copies what is selected
      button.textContent = 'selected';
    }
    setTimeout(() => { button.textContent = 'copy'; }, 1500);
  } }, 'copy');
  const code = element('code', {}, typed);
  return element('div.replay', {}, element('small', {}, told.answer.manifest.history ? 'judge it again' : 'run it again'), code, button);
}

function assumptions() {
  const broken = told.answer.assumptions.filter((one) => !one.held);
  if (!broken.length) return '';
  return element('section.assumptions', {}, element('h2', {}, 'Assumptions that did not hold'),
    element('ul', {}, ...broken.map((one) => element('li', {}, element('strong', {}, one.name), ` ${one.sentence}`))),
    element('p.quiet', {}, 'So the run tested less than it was meant to. That does not change the verdict.'));
}

function table(head, rows, kinds = []) {
  return element('div.scroll', {}, element('table', {},
    element('thead', {}, element('tr', {}, ...head.map((words, k) => element(`th${kinds[k] ? `.${kinds[k]}` : ''}`, {}, words)))),
    element('tbody', {}, ...rows.map((cells) => element('tr', {}, ...cells.map((cell, k) => element(`td${kinds[k] ? `.${kinds[k]}` : ''}`, {}, cell)))))));
}

function checks(show) {
  const rank = (check) => (check.detail['not applicable'] ? 3 : ['invalid', 'unknown', 'valid'].indexOf(check.validity));
  const rows = [...told.answer.checks].sort((a, b) => rank(a) - rank(b)).map((check) => [
    check.detail['not applicable'] ? '' : symbol(check.validity), check.name, check.claim,
    element('span', {}, check.sentence || (check.detail['not applicable'] && 'not run')
      || { valid: 'held', invalid: 'violated', unknown: 'not decided' }[check.validity],
      check.time_s === null || check.validity === 'valid' ? ''
        : element('button.beside', { type: 'button', onclick: () => show(check) }, `show ${moment(check.time_s, 1e-3)}`),
      element('small.detail', {}, check.detail_in_words)),
  ]);
  if (!rows.length) return '';
  const held = told.answer.assumptions.filter((one) => one.held);
  return element('section', {}, element('h2', {}, 'Checks'),
    table(['', 'check', 'what must hold', 'what was found'], rows, ['', 'name', 'half', 'half']),
    held.length ? element('p.quiet', {}, `Assumptions that held: ${held.map((one) => one.name).join(', ')}.`) : '');
}

/** The operations that last touched the key of each violation. */
function lastOperations() {
  return told.answer.checks.filter((check) => check.last_operations.length).map((check) => element('section.last', {},
    element('h2', {}, 'Last operations', element('small', {}, ` ${check.name}`, check.key === null ? '' : `, key ${check.key}`)),
    ...check.last_operations.map((line) => element('small.detail', {}, element('code', {}, line)))));
}

function steps() {
  const lines = told.answer.steps;
  return lines.length ? element('section', {}, element('h2', {}, 'Steps'), element('div.scroll', {}, element('pre', {}, lines.join('\n')))) : '';
}

function programTable() {
  const [head, ...rows] = told.answer.programs;
  return head ? element('section.programs', {}, element('h2', {}, 'Programs'), table(head, rows, ['name', 'number', 'number', 'number'])) : '';
}

function faultTable(show) {
  if (!told.faults.length) return '';
  const rows = told.faults.map((fault, k) => {
    const { after_set_s: set, after_heal_s: heal } = told.recoveries[k];
    return [
      element('button.link', { type: 'button', onclick: () => show(fault) }, fault.kind), element('span', {}, fault.where),
      moment(fault.began_s, 0.01), fault.healed_s === null ? 'not healed' : moment(fault.healed_s, 0.01), FIRED[fault.fired],
      set === null ? 'never' : firstOk(set), heal === null ? '–' : firstOk(heal),
      element('span', {}, fault.description, element('small.detail', {}, fault.detail)),
    ];
  });
  const head = ['fault', 'nodes', 'from', 'to', 'probe', 'first ok after', 'after healing', 'what it does'];
  return element('section', {}, element('h2', {}, 'Faults'), table(head, rows, ['', 'nodes', 'number', 'number', '', 'number', 'number', 'wide']));
}

function latencyTable() {
  const rows = Object.entries(told.latency).map(([f, one]) => [f, grouped(one.count), span(one.p50_s), span(one.p99_s), span(one.max_s)]);
  return rows.length ? element('section', {}, element('h2', {}, 'Latency'),
    table(['', 'ok', 'p50', 'p99', 'slowest'], rows, ['', 'number', 'number', 'number', 'number'])) : '';
}

function setUp() {
  const rows = told.answer.set_up;
  return rows.length ? element('section', {}, element('h2', {}, 'Set-up'), table(['', ''], rows, ['name', 'wide'])) : '';
}
