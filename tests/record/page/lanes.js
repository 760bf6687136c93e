// The timeline, with a lane for each server. Time runs to the right, or down on narrow screens.
const isNarrow = () => matchMedia('(max-width: 760px)').matches;
const BAND = { running: 3, follower: 3, 'pre-candidate': 12, candidate: 12, leader: 17, stopped: 13 };

// The least and the most height of a lane on a wide screen.
const [LANE_MIN, LANE_MAX] = [28, 132];

// Without the story's column, the current caption is right above the lanes.
const hasChapters = () => steps.length > 0 && !isCompact();

// Returns the room that is not for the servers' lanes: captions, clients, regions, and the clock.
const margins = () => ({ top: hasChapters() ? 32 : 14, clients: clientsRoom(), bottom: hasRegions() ? 40 : 22 });

// Tells the layout how much height the lanes can use.
function reserveLanes() {
  const { top, clients, bottom } = margins();
  const height = lane => `${top + clients + lanes.length * lane + bottom}px`;
  $('canvas').style.setProperty('--least', height(LANE_MIN));
  $('canvas').style.setProperty('--most', height(LANE_MAX));
}

// Calculates the positions of events and servers in the drawing.
function axes(now) {
  const narrow = isNarrow();
  const width = Math.max(200, $('canvas').clientWidth);
  const pitch = narrow && innerHeight <= 700 ? 20 : 25;
  const [start, end] = narrow ? [38, Math.max(130, Math.min(400, innerHeight * .52 - 160))] : [74, width - 8];
  const count = (end - start) / pitch;
  const left = Math.max(0, Math.min(spots[before(columns, now)] - count * .62, spots.at(-1) + 1 - count));
  const [first, until] = [columns[Math.max(0, before(spots, left))], columns[before(spots, left + count)]];
  const time = e => start + (spotOf(e) - left + .5) * pitch;
  const { top, clients, bottom } = margins();
  const lane = narrow ? (width - 34 - clients) / lanes.length : Math.max(LANE_MIN, ($('canvas').clientHeight - top - clients - bottom) / lanes.length);
  const across = id => (narrow ? 34 : top) + (id ? clients + (lanes.indexOf(id) + .5) * lane : clients / 2);
  const size = narrow ? [width, end + 4] : [width, top + clients + lanes.length * lane + bottom];
  const place = (e, id, shift = 0) => narrow ? [across(id) + shift, time(e)] : [time(e), across(id) + shift];
  return { narrow, start, end, left, first, until, time, across, size, place, lane, pitch, top };
}

// Returns the position of an event along the timeline, but at least its start and at most its end.
const clip = (ax, e) => Math.max(ax.start, Math.min(ax.end, ax.time(e)));

function rect(ax, from, to, id, shift, thick, kind, round = 1.5) {
  const [a, b] = [clip(ax, from), clip(ax, to)];
  const across = ax.across(id) + shift - thick / 2;
  const [x, y, w, h] = ax.narrow ? [across, a, thick, b - a] : [a, across, b - a, thick];
  return `<rect class="${kind}" x="${x}" y="${y}" width="${Math.max(0, w)}" height="${Math.max(0, h)}" rx="${round}"/>`;
}

const rampOf = ax => Math.min(26, ax.lane * .26);

// Draws the election timer of a server as a ramp. It rises until the timer is restarted, or runs out at the top.
function drawTimer(ax, id) {
  const list = changes.get(id);
  const timer = n => stateAt(id, list[n])?.timer;
  const points = [];
  const add = (e, share) => points.push(ax.place(e, id, -1 - share * rampOf(ax)));
  for (let n = Math.max(0, before(columns, ax.first)); columns[n] <= ax.until; n++) {
    const e = columns[n];
    const at = before(list, e);
    const isChanged = list[at] === e;
    const hasEnded = isChanged && events[e].timeout && events[e].server === id;
    add(e, hasEnded ? 1 : elapsed(id, e, timer(isChanged ? at - 1 : at)));
    if (isChanged) add(e, elapsed(id, e, timer(at)));
  }
  if (!points.length) return '';
  const [start, end] = [points[0], points.at(-1)].map(([x, y]) => ax.narrow ? [ax.across(id) - 1, y] : [x, ax.across(id) - 1]);
  return `<path class="timer" d="M${[start, ...points, end].map(point => point.join(' ')).join('L')}"/>`;
}

const crashMark = (x, y) => `<rect class="crash" x="${x - 7}" y="${y - 7}" width="14" height="14" rx="3"/><path d="M${x - 3} ${y - 3}l6 6m0 -6l-6 6"/>`;

function drawBands(ax, id) {
  let out = '';
  for (const band of bands.get(id)) {
    if (band.to <= ax.first || band.from > ax.until) continue;
    const { role: kind, term } = band.state;
    out += rect(ax, band.from, band.to, id, 0, BAND[kind], `band ${kind} ${tint(term)}`, kind === 'follower' ? 1.5 : 4);
    const at = clip(ax, band.from);
    const room = clip(ax, band.to) - at;
    const words = { leader: `leads term ${term}`, candidate: `candidate, ${term}`, 'pre-candidate': 'pre-vote' }[kind];
    if (kind === 'stopped') {
      out += !ax.narrow && room > 62 ? `<text class="sub d off" x="${at + 12}" y="${ax.across(id) + 3.5}">stopped</text>` : '';
    } else if (ax.narrow) {
      const x = ax.across(id) - (kind === 'leader' ? 0 : 4);
      out += room > 14 && (kind === 'follower' || kind === 'leader') ? `<text class="${kind === 'leader' ? 'role c' : 'sub d end'}" x="${x}" y="${at + 12}">${term}</text>` : '';
    } else if (kind === 'follower') {
      out += `<text class="sub d" x="${at + 3}" y="${ax.across(id) - 5}">${term}</text>`;
    } else if (words) {
      const fitting = room > words.length * 6.2 + 10 ? words : room > 16 ? term : '';
      out += `<text class="role" x="${at + 6}" y="${ax.across(id) + 3.8}">${fitting}</text>`;
    }
  }
  for (const e of turns.get(id)) {
    const { text, timeout, server } = events[e];
    if (server !== id || e < ax.first || e > ax.until) continue;
    const crash = crashAt(e);
    if (crash !== undefined) out += crashMark(...ax.place(crash, id));

    const label = timeout ? 'timeout' : text.match(/ stops: (.*)/)?.[1] ?? (!/ restarts /.test(text) ? '' : crash === undefined ? 'restart' : 'crash and restart');
    if (!label || ax.narrow) continue;
    // A stop is labelled on its left and a restart on its right, so a short outage has room for both.
    const isAfter = label === 'restart' || ax.time(e) - label.length * 6 < ax.start;
    out += `<text class="why${timeout ? '' : ' bad'}${isAfter ? ' after' : ''}" x="${ax.time(e) + (isAfter ? 14 : -4)}" y="${ax.across(id) - (timeout ? rampOf(ax) + 5 : 12)}">${escape(label)}</text>`;
  }
  for (const { from, to } of writes.get(id)) {
    if (to <= ax.first || from > ax.until) continue;
    out += rect(ax, from, to, id, 14, 4, 'write', 1);
    if (to > last || to > ax.until) continue;
    const [x, y] = ax.place(to, id, 14);
    const isLost = crashAt(to) !== undefined && JSON.stringify(stateAt(id, to).disk) === JSON.stringify(stateAt(id, to - 1).disk);
    out += isLost ? `<path class="x t0" d="M${x - 3} ${y - 3}l6 6m0 -6l-6 6"/>` : `<circle class="synced" cx="${x}" cy="${y}" r="2.7"/>`;
  }
  return out;
}

function drawMessage(ax, number, now) {
  const { from, to, term, sent, end, lost, kind, region } = messages[number];
  const arrived = end ?? last + 1;
  if (arrived < ax.first || sent > ax.until || !isShown(messages[number])) return '';
  const way = Math.sign(to - from);
  const edge = (id, e) => (BAND[stateAt(id, Math.min(e, last))?.role] ?? 0) / 2 + 1;
  const [x1, y1] = ax.place(sent, from, way * edge(from, sent));
  let [x2, y2] = ax.place(arrived === sent ? sent + .6 : arrived, to, -way * edge(to, arrived));
  const share = lost ? .6 : end === undefined ? .9 : 1;
  [x2, y2] = ax.narrow
    ? [x1 + (x2 - x1) * share, lost ? y2 : y1 + (y2 - y1) * share]
    : [lost ? x2 : x1 + (x2 - x1) * share, y1 + (y2 - y1) * share];
  const bright = number === events[now].message || sent === now ? ' bright' : '';
  const dashed = /vote/i.test(kind) ? ' vote' : '';
  const head = lost || end === undefined ? '' : ` marker-end="url(#head-${tint(term)})"`;
  const cross = lost ? `<path class="x ${tint(term)}" d="M${x2 - 3} ${y2 - 3}l6 6m0 -6l-6 6"/>` : '';
  return `<line class="m ${tint(term)}${dashed}${bright}${lost ? ' lost' : ''}${region === focused ? '' : ' other'}" x1="${x1}" y1="${y1}" x2="${x2}" y2="${y2}"${head}/>${cross}`;
}

// Draws the periods without any events.
function drawClock(ax, now) {
  let out = '';
  for (let n = Math.max(1, before(columns, ax.first)); columns[n] <= ax.until; n++) {
    const label = silenceBefore(n);
    if (!label) continue;
    const at = (ax.time(columns[n - 1]) + ax.time(columns[n])) / 2;
    const isCovered = Math.abs(at - ax.time(now)) < 50;
    out += ax.narrow ? `<line class="silence" x1="30" x2="${ax.size[0]}" y1="${at}" y2="${at}"/>`
      : `<line class="silence" x1="${at}" x2="${at}" y1="${ax.top - 4}" y2="${ax.size[1] - 22}"/><text class="sub c" x="${at}" y="${ax.size[1] - 7}">${isCovered ? '' : label}</text>`;
  }
  return out;
}

function drawSteps(ax, now) {
  if (!hasChapters()) return '';
  const current = stepAt(now);
  return steps.map((step, n) => {
    const to = steps[n + 1]?.from ?? last + 1;
    if (to <= ax.first || step.from > ax.until) return '';
    const [a, b] = [clip(ax, step.from - .5) + 1, clip(ax, to - .5) - 1];
    const fit = Math.floor((b - a - 30) / 6.3);
    const text = step.text.length > fit ? `${step.text.slice(0, Math.max(0, fit - 1)).trimEnd()}…` : step.text;
    return `<g class="chapter${n === current ? ' now' : ''}"><rect x="${a}" y="1" width="${Math.max(0, b - a)}" height="21" rx="5"/>`
      + (b - a > 16 ? `<text x="${a + 8}" y="15.5"><tspan class="k">${escape(step.key)}</tspan>${fit > 5 ? `  ${escape(text)}` : ''}</text>` : '') + '</g>';
  }).join('');
}

const heads = [0, 1, 2, 3, 4, 5, 6].map(t => `<marker id="head-t${t}" class="t${t}" viewBox="0 0 8 8" refX="7.5" refY="4" markerWidth="7" markerHeight="7" markerUnits="userSpaceOnUse" orient="auto"><path class="head" d="M0 .8 8 4 0 7.2z"/></marker>`).join('');

const hatch = '<pattern id="hatch" width="5" height="5" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><path d="M1 0v5"/></pattern>';
// The roles, for columns that are too narrow for their names.
const SHORT = { follower: 'foll.', 'pre-candidate': 'pre.', candidate: 'cand.', leader: 'lead', stopped: 'stop', 'no replica': '–' };

function drawLanes(now) {
  reserveLanes();
  const ax = axes(now);
  const [width, height] = ax.size;
  const labels = lanes.map(id => {
    const full = stateAt(id, now)?.role ?? (focused === 1 ? '' : 'no replica');
    const role = ax.narrow && ax.lane < full.length * 5.4 ? SHORT[full] ?? full : full;
    const sub = full === 'stopped' ? 'sub off' : 'sub';
    return ax.narrow
      ? `<text class="name c" x="${ax.across(id)}" y="14">n${id}</text><text class="${sub} c" x="${ax.across(id)}" y="27">${role}</text>`
      : `<text class="name" x="0" y="${ax.across(id)}">n${id}</text><text class="${sub}" x="0" y="${ax.across(id) + 12}">${role}</text>`;
  }).join('') + (requests.length ? `<text class="sub${ax.narrow ? ' c' : ''}" x="${ax.narrow ? ax.across(0) : 0}" y="${ax.narrow ? 14 : ax.across(0) + 4}">clients</text>` : '');
  const at = ax.time(now);
  const { server, message } = events[now];
  const here = server ?? (message === undefined ? undefined : messages[message].from);
  const spot = lanes.includes(here) && server ? ax.place(now, here) : undefined;
  const line = ax.narrow ? `x1="30" x2="${width}" y1="${at}" y2="${at}"` : `y1="${ax.top - 6}" y2="${height - 22}" x1="${at}" x2="${at}"`;
  const future = ax.narrow ? `x="30" y="${at}" width="${width - 30}" height="${Math.max(0, ax.end - at)}"` : `x="${at}" y="${ax.top - 8}" width="${Math.max(0, width - at)}" height="${height - ax.top - 10}"`;
  const flag = !ax.narrow && clock(now) || now;
  const half = ax.narrow ? 15 : 9 + String(flag).length * 3;
  const [fx, fy] = ax.narrow ? [15, at] : [Math.min(at, width - half - 1), height - 11];
  $('lanes').setAttribute('viewBox', `0 0 ${width} ${height}`);
  $('lanes').setAttribute('width', width);
  $('lanes').setAttribute('height', height);
  $('lanes').innerHTML = `<defs>${heads}${hatch}<clipPath id="view"><rect x="${ax.narrow ? 0 : ax.start - 4}" y="${ax.narrow ? ax.start - 4 : 0}" width="${width}" height="${height}"/></clipPath></defs>`
    + `<g clip-path="url(#view)">${drawClock(ax, now)}${drawSteps(ax, now)}${messages.map((_, n) => drawMessage(ax, n, now)).join('')}`
    + `${lanes.map(id => drawTimer(ax, id) + drawBands(ax, id)).join('')}${drawFaults(ax)}<rect class="future" ${future}/></g>`
    + `<line class="cursor" ${line}/><g clip-path="url(#view)">${lanes.map(id => drawReadies(ax, id, now)).join('')}${drawClients(ax, now)}</g>${spot ? `<circle class="here${crashAt(now) === now ? ' around' : ''}" cx="${spot[0]}" cy="${spot[1]}" r="${crashAt(now) === now ? 11 : 6.5}"/>` : ''}`
    + drawRegionMarks(ax, now)
    + `<g class="flag"><rect x="${fx - half}" y="${fy - 9}" width="${2 * half}" height="18" rx="9"/><text x="${fx}" y="${fy + 4}">${flag}</text></g>${labels}`;
  return ax;
}

// Returns the event closest to a point on the screen.
function eventAt(pointer) {
  const ax = axes(position);
  const box = $('lanes').getBoundingClientRect();
  const along = ax.narrow ? (pointer.clientY - box.top) / box.height * ax.size[1] : (pointer.clientX - box.left) / box.width * ax.size[0];
  return along < ax.start ? undefined : columns[before(spots, ax.left + (along - ax.start) / ax.pitch)];
}

// Draws an overview of the entire run behind the slider.
function drawOverview() {
  const { bands } = histories.get(1);
  const height = servers.length * 5;
  $('over').setAttribute('viewBox', `0 0 ${last + 1} ${height}`);
  $('over').innerHTML = servers.flatMap((id, lane) => bands.get(id).filter(band => band.state.role !== 'stopped').map(({ from, to, state }) => {
    const thick = { leader: 4, candidate: 2.4 }[state.role] ?? 1;
    return `<rect class="mini ${tint(state.term)}" x="${from}" y="${lane * 5 + 2.5 - thick / 2}" width="${to - from}" height="${thick}"/>`;
  })).join('');
}
