/* The answer on top, what is wrong below it, clients' traffic, and what happened. */

function showAnswer(dashboard) {
  const headline = isOutdated ? `OUT OF DATE · no news of the cluster since ${clock(dashboard.at_s)}` : dashboard.headline;
  const [word, ...facts] = headline.split(' · ');
  byId('answer').className = isOutdated ? 'outdated' : dashboard.health.replace(' ', '-');
  byId('lost').hidden = !isOutdated;
  byId('answer').replaceChildren(make('b', { textContent: word }), ...facts.map((fact) => make('bdi', { textContent: fact })));
  document.title = `${word.toLowerCase()} · dkv`;
  const troubles = [
    ...dashboard.disagreements.map((text) => ({ text, className: '' })),
    ...dashboard.broken.map((text) => ({ text, className: 'links' })),
  ];
  if (!troubles.length && dashboard.cards.length && !dashboard.adapted) troubles.push({ text: 'no disagreement among the nodes', className: 'none' });
  byId('troubles').replaceChildren(...troubles.map(({ text, className }) => make('li', { className, children: [make('bdi', { textContent: text })] })));
}

const tableRow = (tag, texts) => make('tr', { children: texts.map((textContent) => make(tag, { textContent })) });

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${'KMGT'[power - 1]}iB` : `${Math.round(bytes)} B`;
}

function showClients(dashboard) {
  const sample = dashboard.clients;
  const rows = (sample?.clients ?? []).map((client) => {
    const rates = [client.reads_per_s, client.writes_per_s, client.errors_per_s].map(rate);
    const row = tableRow('td', ['', ...rates, `${size(client.bytes_per_s)}/s`, client.connections, client.watches]);
    const origin = client.token ? `${client.address}, token ${client.token}` : client.address;
    row.firstChild.append(make('bdi', { textContent: client.name || '(no name)' }), make('small', { textContent: origin }));
    return row;
  });
  const head = tableRow('th', ['client', 'reads', 'writes', 'errors', 'bytes', 'conns', 'watches']);
  byId('clients').replaceChildren(...(rows.length ? [head, ...rows] : []));
  const notes = (sample?.missing ?? []).map((each) => `${each.node} is missing: ${each.reason}.`);
  if (!rows.length) notes.unshift(sample ? 'No clients just now.' : 'No sample yet. It needs a node with dkv 0.20 that answers.');
  write(byId('unsampled'), notes.join(' '));
}

/** Reads and writes count each command once. The routes also have redirects, and forwarded requests twice. */
function showRequests(dashboard) {
  const { kinds, routes } = dashboard.traffic;
  const row = (name, pace, answers) => tableRow('td', [name, rate(pace.per_s), duration(pace.p50_s), duration(pace.p99_s), answers]);
  const rows = [
    ...['read', 'write'].filter((kind) => kinds[kind]?.per_s).map((kind) => row(`all ${kind}s`, kinds[kind], '')),
    ...routes.map((route) => row(route.route, route.pace, route.answers.map((one) => `${one.method} ${one.code} ${rate(one.per_s)}`).join(', '))),
  ];
  const none = tableRow('td', ['no requests just now', '', '', '', '']);
  byId('requests').replaceChildren(tableRow('th', ['', 'requests', 'p50', 'p99', 'answers']), ...(rows.length ? rows : [none]));
}

function showStore({ store }) {
  const keys = store && `${grouped(store.keys)} ${store.keys === 1 ? 'key' : 'keys'}`;
  write(byId('store'), store ? `${keys} · ${size(store.memory_bytes)} of ${size(store.limit_bytes)} at the fullest node` : 'not known');
}

let newest = null;

function showFeed(dashboard) {
  const last = dashboard.happenings.at(-1);
  const lastNews = last && `${last.at_s} ${last.text}`;
  if (lastNews === newest) return;
  newest = lastNews;
  byId('feed').replaceChildren(...dashboard.happenings.toReversed().map((one) => make('li', {
    className: one.kind,
    children: [make('time', { textContent: clock(one.at_s) }), make('bdi', { textContent: one.text })],
  })));
}
