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

function showClients(dashboard) {
  const row = (tag, texts) => make('tr', { children: texts.map((textContent) => make(tag, { textContent })) });
  const routes = dashboard.traffic.routes.map((route) => row('td', [
    route.route,
    rate(route.pace.per_s),
    duration(route.pace.p50_s),
    duration(route.pace.p99_s),
    route.answers.map((one) => `${one.method} ${one.code} ${rate(one.per_s)}`).join(', '),
  ]));
  const none = row('td', ['no requests just now', '', '', '', '']);
  byId('clients').replaceChildren(row('th', ['route', 'requests', 'p50', 'p99', 'answers']), ...(routes.length ? routes : [none]));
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
