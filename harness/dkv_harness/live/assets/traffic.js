/* Throughput and p99 as two more rows of the timeline: a column for each step, hatched where nothing is known. */

/** The nodes' histograms have no bucket above this. */
const LATENCY_S_MAX = 4.096;
const latency = (seconds) => `${seconds >= LATENCY_S_MAX ? '≥ ' : ''}${duration(seconds)}`;

function showTraffic(dashboard, share) {
  const steps = dashboard.steps.filter((step) => share(step.until_s) > 0);
  const loads = steps.map((step) => step.load).filter(Boolean);
  showThroughput(steps, loads, share);
  showLatency(steps, loads, share);
}

function showThroughput(steps, loads, share) {
  const most = Math.max(10, ...loads.map((load) => Math.max(load.served_per_s + load.failed_per_s, load.commits_per_s)));
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * [1, 1.5, 2, 3, 5, 7, 10].find((factor) => factor * power >= most);
  showPlot(byId('throughput'), [rate(top), '0/s'], steps, share, ['served', 'failed', 'commits'], (load, [served, failed, commits]) => {
    served.style.height = percent(load.served_per_s / top);
    failed.style.bottom = served.style.height;
    failed.style.height = percent(load.failed_per_s / top);
    commits.style.bottom = percent(load.commits_per_s / top);
  });
}

/** The axis is logarithmic, because an election takes a thousand times as long as a read. */
function showLatency(steps, loads, share) {
  const powers = loads.filter((load) => load.p99_s).map((load) => Math.log10(load.p99_s));
  const low = Math.floor(Math.min(-3, ...powers));
  const high = Math.ceil(Math.max(-2, ...powers));
  const label = (power) => (power >= 0 ? `${10 ** power} s` : `${10 ** (power + 3)} ms`);
  byId('latency').style.setProperty('--lines', high - low);
  showPlot(byId('latency'), [label(high), label(low)], steps, share, ['p99'], (load, [p99]) => {
    p99.hidden = !load.p99_s;
    if (load.p99_s) p99.style.bottom = percent((Math.log10(load.p99_s) - low) / (high - low));
  });
}

/** ``place`` gets the load of a known step, and an element for each name in ``marks``. */
function showPlot(plot, labels, steps, share, marks, place) {
  const [scale, track] = plot.children;
  labels.forEach((text, i) => write(scale.children[i], text));
  const create = (step) => make('span', {
    className: step.load ? 'step' : 'step unknown',
    title: `${clock(step.until_s)} ${describe(step.load)}`,
    children: step.load ? marks.map((className) => make('i', { className })) : [],
  });
  keep(track, steps, (step) => step.since_s, create, (column, step) => {
    column.style.left = percent(share(step.since_s));
    column.style.right = percent(1 - share(step.until_s));
    if (step.load) place(step.load, column.children);
  });
}

function describe(load) {
  if (!load) return 'not known: a node that was serving was not read in time';
  const rates = `served ${rate(load.served_per_s)}, failed ${rate(load.failed_per_s)}, commits ${rate(load.commits_per_s)}`;
  return `${rates}, p99 ${latency(load.p99_s)}`;
}
