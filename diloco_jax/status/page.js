'use strict';
// What is known so far: curves by name, and the newest rounds.
const known = {cursor: '', curves: {}, rounds: [], config: null};
const POINTS_MAX = 2000, ROUNDS_MAX = 50, COLOURS = 8, NAMES_MAX = 16;
const EVERY_MS = 1000, BEHIND_MS = 250, FAILED_MS = 3000;
const SVG = 'http://www.w3.org/2000/svg';
const DASHES = ['none', '6 3', '2 3', '8 3 2 3'];  // After COLOURS lines.
const FAULTS = {death: 'crash', freeze: 'stall', cut: 'network partition',
  preemption: 'preemption'};
const at = id => document.getElementById(id);

function element(name, attributes, ...children) {
  const made = attributes.svg
    ? document.createElementNS(SVG, name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes))
    if (key !== 'svg' && value !== undefined) made.setAttribute(key, value);
  made.append(...children);
  return made;
}
const drawn = (name, attributes, ...children) =>
  element(name, {svg: true, ...attributes}, ...children);

// Numbers for people.
function short(value, unit = '') {
  if (value === null || value === undefined) return '–';
  for (const [size, letter] of [[1e12, 'T'], [1e9, 'G'], [1e6, 'M'], [1e3, 'k']])
    if (Math.abs(value) >= size)
      return +(value / size).toPrecision(3) + ' ' + letter + unit;
  return +value.toPrecision(3) + (unit && ' ' + unit);
}
function duration(seconds) {
  if (seconds === null || seconds === undefined) return '–';
  const s = Math.round(seconds), two = x => String(x).padStart(2, '0');
  if (s >= 3600) return Math.floor(s / 3600) + ' h ' +
    two(Math.floor(s % 3600 / 60)) + ' min';
  return s >= 60 ? Math.floor(s / 60) + ' min ' + two(s % 60) + ' s' : s + ' s';
}
const fixed = (value, digits) =>
  value === null || value === undefined ? '–' : value.toFixed(digits);
// Whole numbers as they are, others to six digits: what the report shows too.
function exact(value) {
  if (value === null || value === undefined) return '–';
  if (typeof value === 'object')
    return Object.entries(value).map(x => x.join(': ')).join(', ') || 'none';
  if (typeof value !== 'number' || Number.isInteger(value)) return String(value);
  return String(+value.toPrecision(6));
}

// Columns are [title, cell text or [text, class]]; rows are anything.
function table(rows, columns, kind = '') {
  const cell = (row, [title, of, css = '']) => {
    let value = of(row), more = '';
    if (Array.isArray(value)) [value, more] = value;
    return element('td', {class: css + ' ' + more, 'data-name': title},
      element('span', {}, String(value)));
  };
  return element('div', {class: 'wide'}, element('table', {class: kind},
    element('thead', {}, element('tr', {}, ...columns.map(([title, , css]) =>
      element('th', {scope: 'col', class: css}, title)))),
    element('tbody', {}, ...rows.map(row =>
      element('tr', {}, ...columns.map(column => cell(row, column)))))));
}

// Charts: lines over one pair of axes, with marks where faults were.
function ticks(low, high) {
  const rough = (high - low) / 4, power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map(x => x * power).find(x => x >= rough);
  const found = [];
  for (let k = Math.ceil(low / step - 1e-9); k * step <= high + step * 1e-9; k++)
    found.push(+(k * step).toPrecision(12));
  return found;
}
function chart(title, lines, unit, marks = [], fromZero = true) {
  const W = 420, H = 200, L = 46, R = 8, T = 8, B = 22;
  lines = lines.filter(x => x.points.some(p => p[1] !== null));
  if (!lines.length) return '';
  const all = lines.flatMap(x => x.points).filter(p => p[1] !== null);
  const least = (k, f) => all.reduce((x, p) => f(x, p[k]), all[0][k]);
  const x0 = least(0, Math.min), x1 = Math.max(least(0, Math.max), x0 + 1);
  let y0 = fromZero ? 0 : least(1, Math.min), y1 = least(1, Math.max);
  if (y1 <= y0) y1 = y0 + 1;
  const X = x => (L + (x - x0) / (x1 - x0) * (W - L - R)).toFixed(1);
  const Y = y => (H - B - (y - y0) / (y1 - y0) * (H - T - B)).toFixed(1);
  const made = drawn('svg', {viewBox: `0 0 ${W} ${H}`, role: 'img',
    'aria-label': title}, drawn('path', {class: 'axis',
    d: `M${L} ${T}V${H - B}H${W - R}`}));
  const text = (words, x, y, anchor) =>
    made.append(drawn('text', {x, y, 'text-anchor': anchor}, words));
  for (const x of ticks(x0, x1)) text(duration(x), X(x), H - 6,
    X(x) > W - 25 ? 'end' : 'middle');
  for (const y of ticks(y0, y1)) text(short(y, unit), L - 5, +Y(y) + 3, 'end');
  for (const mark of marks) if (mark.t_s >= x0 && mark.t_s <= x1)
    made.append(drawn('line', {class: 'mark', x1: X(mark.t_s), x2: X(mark.t_s),
      y1: T, y2: H - B}, drawn('title', {},
        `${mark.target}: ${FAULTS[mark.kind]}`)));
  const keys = element('p', {class: 'legend'});
  lines.forEach((line, k) => {
    const colour = line.strong ? 'var(--ink)' : `var(--c${k % COLOURS})`;
    const dash = DASHES[Math.floor(k / COLOURS) % DASHES.length];
    const style = `stroke:${colour};` +
      (line.strong ? 'stroke-width:2.2' : `stroke-dasharray:${dash}`);
    let d = '', pen = 'M';
    for (const [x, y] of line.points) {
      if (y === null) { pen = 'M'; continue; }
      d += pen + X(x) + ' ' + Y(y);
      pen = 'L';
    }
    made.append(drawn('path', {class: 'series', style, d},
      drawn('title', {}, line.name)));
    if (lines.length > NAMES_MAX && !line.strong) return;
    keys.append(element('span', {}, drawn('svg', {class: 'key',
      viewBox: '0 0 24 8', 'aria-hidden': 'true'}, drawn('line',
      {x1: 0, x2: 24, y1: 4, y2: 4, style})), line.name));
  });
  if (lines.length > NAMES_MAX)
    keys.append(`Point at one of the ${lines.length} lines to see its name.`);
  return element('div', {}, element('h3', {}, title), made, keys);
}
const points = (name, k = 1) =>
  (known.curves[name] || []).map(p => [p[0], p[k]]);

function take(answer) {
  known.cursor = answer.cursor;
  if (answer.whole)
    Object.assign(known, {curves: {}, rounds: [], config: answer.config});
  for (const [name, added] of Object.entries(answer.curves)) {
    let all = (known.curves[name] || []).concat(added);
    if (all.length > POINTS_MAX) all = all.filter((_, k) => k % 2);
    known.curves[name] = all;
  }
  known.rounds = known.rounds.concat(answer.rounds).slice(-ROUNDS_MAX);
}

function draw({run, figures, islands, faults, behind}) {
  document.title = `${run.global_step ?? 0}/${run.steps} · ${run.name}`;
  const simulated = run.is_simulated ? 'simulated ' : '';
  at('name').textContent = run.name;
  at('state').className = figures.status === 'failed' ? 'bad' : '';
  at('state').textContent = behind ? 'Loading the history …' :
    `${figures.status}, ${duration(run.now_s)} ${simulated && 'of simulated time '}elapsed`;
  at('done').value = (run.global_step ?? 0) / (run.steps || 1);
  const up = islands.filter(x => x.up), sum = key => up.some(x => x[key] !== null)
    ? up.reduce((total, x) => total + (x[key] || 0), 0) : null;
  const tiles = {
    'global step': `${run.global_step ?? 0} / ${run.steps ?? '–'}`,
    [`${simulated}time remaining`]:
      figures.status === 'running' ? duration(run.left_s) : '–',
    'live islands': `${up.length} / ${Math.max(run.islands ?? 0, islands.length)}`,
    'held-out loss': fixed(figures.eval_loss, 4),
    [`${simulated}tokens/s`]: short(sum('tokens_per_s')),
    'goodput': fixed(figures.goodput, 3),
    'merges': figures.merges ?? '–',
    'faults': figures.faults ?? '–',
    'sent to syncer': short(figures.bytes_up, 'B'),
    'sent to islands': short(figures.bytes_down, 'B'),
    [`period (target ${run.period ?? '–'})`]: fixed(run.period_reached, 1),
  };
  at('tiles').replaceChildren(...Object.entries(tiles).map(([name, value]) =>
    element('div', {class: 'tile'}, element('b', {}, String(value)),
      element('span', {}, name))));
  // A long table scrolls, so the islands that need attention come first.
  const usual = x =>
    islands.length > NAMES_MAX && ['training', 'left'].includes(x.state);
  const listed = [...islands].sort((a, b) => usual(a) - usual(b));
  at('islands').replaceChildren(table(listed, [
    ['island', x => x.island, 'n'],
    ...islands.some(x => x.name) ? [['name', x => x.name ?? '']] : [],
    ['state', x => x.up || figures.status !== 'running' ? x.state ?? '–' :
      [x.state, 'bad']],
    ['step', x => x.step ?? '–', 'n'],
    ['loss', x => fixed(x.loss, 4), 'n'],
    ...islands.some(x => x.eval_loss) ? [['held-out loss', x =>
      `${fixed(x.first_eval_loss, 3)} → ${fixed(x.eval_loss, 3)}`, 'n']] : [],
    ['tokens/s', x => short(x.tokens_per_s), 'n'],
    ...islands.some(x => x.mfu) ? [['MFU', x => fixed(x.mfu, 3), 'n']] : [],
    ['merged tokens', x => x.token_share ?
      fixed(100 * x.token_share, 1) + '%' : '–', 'n'],
    ['weight', x => x.weight_share ?
      fixed(100 * x.weight_share, 1) + '%' : '–', 'n'],
    ['effective H', x => fixed(x.effective_h, 1), 'n'],
    ['limited by', x => x.limited_by ?? '–'],
    ['anchor age', x => duration(x.anchors_age_s), 'n'],
    ['incarnation', x => x.incarnation ?? '–', 'n'],
    ['last event', x => x.reason &&
      `${x.reason}, at ${duration(x.reason_s)}`, 'wide-cell'],
  ], 'cards'), ...islands.flatMap(x => x.warnings ?? []).map(text =>
    element('p', {class: 'bad'}, `Warning: ${text}.`)));
  const losses = Object.keys(known.curves).filter(x => x.startsWith('loss/'))
    .sort((a, b) => a.slice(5) - b.slice(5));
  at('charts').replaceChildren(
    chart('Loss', [...losses.map(x =>
      ({name: islands.find(y => `loss/${y.island}` === x)?.name
        ?? `island ${x.slice(5)}`, points: points(x)})),
      {name: 'held-out', points: points('held_out'), strong: true}],
      '', faults, false),
    ...islands.some(x => x.eval_loss) ? [chart('Held-out loss by site',
      islands.map(x => ({name: x.name ?? `island ${x.island}`,
        points: points(`site/${x.island}`)})).filter(x => x.points.length),
      '', faults, false)] : [],
    chart('Islands', [{name: 'live', points: points('counts', 1)},
      {name: 'participating', points: points('counts', 2)},
      {name: 'in each merge', points: points('committed')}], '', faults),
    chart('Cumulative syncer traffic', [{name: 'up', points: points('traffic', 1)},
      {name: 'down', points: points('traffic', 2)}], 'B', faults));
  at('faults').replaceChildren(!faults.length ? 'No faults were detected.' :
    table([...faults].reverse(), [
      ['time', x => duration(x.t_s), 'n'], ['fault', x => FAULTS[x.kind]],
      ['target', x => x.target.replace('_', ' ')],
      ['rejoined after', x => x.back_s === null ? 'not yet' : duration(x.back_s), 'n'],
      ['first merge after', x => x.first_merge_s === null ? 'not yet' :
        duration(x.first_merge_s), 'n']], 'cards'));
  at('rounds').replaceChildren(!known.rounds.length ? 'No round has closed yet.' :
    table(known.rounds.slice(-12).reverse(), [
      ['time', x => duration(x.t_s), 'n'], ['round', x => x.round.join('.'), 'n'],
      ['fragment', x => x.fragment, 'n'], ['close reason', x => x.reason],
      ['contributed', x => `${x.contributed} of ${x.members}`, 'n'],
      ['excluded', x => x.left_out.length > 8 ? `${x.left_out.length} islands` :
        x.left_out.map(y => `${y[0]}: ${y[1]}`).join(', ') ||
        'none', 'wide-cell']], 'cards'));
  at('figures').replaceChildren(element('div', {class: 'pairs'},
    ...Object.entries(figures).map(([name, value]) => element('div', {},
      element('span', {class: 'small'}, name + ' '),
      element('span', {'data-figure': name}, exact(value))))));
}

function flat(tree, path = '') {
  return Object.entries(tree).flatMap(([name, value]) =>
    value !== null && typeof value === 'object' && !Array.isArray(value)
      ? flat(value, path + name + '.') : [[path + name, value]]);
}
function drawOnce({run}) {
  const more = [];
  if (run.tensorboard) more.push(element('p', {}, 'View this run in ' +
    'TensorBoard: ', element('code', {}, run.tensorboard)));
  more.push(element('p', {}, 'This data is also served as JSON at ' +
    '/status.json and for Prometheus at /metrics.'));
  at('more').replaceChildren(...more);
  at('config').replaceChildren(table(flat(known.config || {}),
    [['setting', x => x[0]], ['value', x => JSON.stringify(x[1])]]));
}

async function look() {
  let wait = EVERY_MS;
  try {
    const query = new URLSearchParams(location.search);
    query.set('since', known.cursor);
    const reply = await fetch('status.json?' + query);
    if (!reply.ok) throw new Error(await reply.text());
    const answer = await reply.json();
    take(answer);
    const tables = () => [...document.querySelectorAll('.wide')];
    const scrolled = tables().map(x => [x.scrollLeft, x.scrollTop]);
    draw(answer);
    tables().forEach((x, k) => x.scrollTo(...scrolled[k] ?? [0, 0]));
    if (answer.whole) drawOnce(answer);
    if (answer.behind) wait = BEHIND_MS;
  } catch (error) {
    at('state').className = 'bad';
    at('state').textContent = 'No response. If the run has ended, see ' +
      'report.html in its directory (' + error.message.trim() + ')';
    wait = FAILED_MS;
  }
  setTimeout(lookIfVisible, wait);
}
// Nobody looks at a hidden page, so it asks for nothing.
function lookIfVisible() {
  if (!document.hidden) look();
  else document.addEventListener('visibilitychange', lookIfVisible, {once: true});
}
lookIfVisible();
