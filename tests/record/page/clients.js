// The requests of clients: their lane, and their answers in the event panel.
const ROWS_MAX = 4;
const ROW = 17;

// Each request has the events of its ask (`from`) and its answer (`to`), its `answer`, and a `row` in the lane.
// A read that is done also has a `value`.
let requests, requestAt, requestsByNumber, clientRows;

function readRequests() {
  [requests, requestAt, requestsByNumber] = [[], new Map(), new Map()];
  events.forEach(readRequest);

  // Each request takes the first row that is free, with some room for its labels.
  const ends = [];
  for (const request of requests) {
    const free = ends.findIndex(end => end + 7 < request.from);
    request.row = free >= 0 ? free : ends.length < ROWS_MAX ? ends.length : ends.indexOf(Math.min(...ends));
    ends[request.row] = request.to;
  }
  clientRows = ends.length;
}

function readRequest({ client, server, text, request: number, answer }, e) {
  if (!client) return;
  const said = text.slice(text.indexOf(': ') + 1).trim();
  const isSame = open => open.server === server && !open.answer && text.includes(` ${open.text}: `);
  let request = client === 'told' && (number === undefined ? requests.findLast(isSame) : requestsByNumber.get(number));
  if (!request || request.answer) {
    // A long run leaves out events, so an answer may have no ask.
    const isAsked = client === 'asks';
    request = { server, isAsked, from: e, to: last + 1, text: isAsked ? said : text.match(/ answers (.*?): /)?.[1] ?? '' };
    requests.push(request);
    requestsByNumber.set(number, request);
  }
  if (client === 'told') Object.assign(request, { to: e, answer: answer ?? said.split(',')[0] });
  if (answer === 'done' && /^get (?!.*, )/.test(request.text)) request.value = said;
  requestAt.set(e, request);
}

// Returns the room that the clients need across the timeline.
const clientsRoom = () => !requests.length ? 0 : isNarrow() ? 78 + clientRows * 4 : 12 + clientRows * ROW;

// Returns the style of an answer. Any name other than these two is a refusal.
const outcome = answer => ['done', 'unknown'].includes(answer) ? answer : 'refused';
const later = (e, now) => e > now ? ' later' : '';
const shorten = (text, most) => text.length > most ? `${text.slice(0, most - 1)}…` : text;
const resultOf = ({ answer, value }) => value ? shorten(value, 11) : answer;

function drawClients(ax, now) {
  const visible = requests.filter(({ server, from, to }) => to >= ax.first && from <= ax.until && lanes.includes(server));
  return ax.narrow ? visible.map(request => drawInColumn(ax, request, now)).join('') : drawInRows(ax, visible, now);
}

// Draws the arrows of a request, from and to its place `across` the timeline.
function drawArrows(ax, { server, isAsked, from, to, answer }, across, now) {
  const arrow = (e, isAnswer) => {
    const [client, store] = [ax.place(e, 0, across - ax.across(0)), ax.place(e, server, -10)];
    const [[x1, y1], [x2, y2]] = isAnswer ? [store, client] : [client, store];
    return e < ax.first || e > ax.until ? '' : `<line class="ask${e === now ? ' bright' : later(e, now)}" x1="${x1}" y1="${y1}" x2="${x2}" y2="${y2}" marker-end="url(#head-t0)"/>`;
  };
  return (isAsked ? arrow(from, false) : '') + (answer ? arrow(to, true) : '');
}

// On a narrow screen, each event has its own line, and so each label has room beside the bars.
function drawInColumn(ax, request, now) {
  const { isAsked, from, to, text, answer, row } = request;
  const across = ax.across(0) + clientsRoom() / 2 - 3 - row * 4;
  const label = (e, words, kind) => e < ax.first || e > ax.until || ax.time(e) < ax.start + 2 || ax.time(e) > ax.end - 2 ? ''
    : `<text class="label end ${kind}${later(e, now)}" data-event="${e}" x="${ax.across(0) - clientsRoom() / 2 + 74}" y="${ax.time(e) + 3.5}"${kind && words.length > 11 ? ' textLength="72" lengthAdjust="spacingAndGlyphs"' : ''}>${escape(words)}</text>`;
  return rect(ax, from, to, 0, across - ax.across(0), 2.5, `track${requestAt.get(now) === request ? ' bright' : later(from, now)}`)
    + drawArrows(ax, request, across + 2, now)
    + (isAsked ? label(from, shorten(text, 11), '') : '') + (answer ? label(to, resultOf(request), `answer ${outcome(answer)}`) : '');
}

// Returns where the bar and the labels of a request go along the timeline. A label is outside if the bar is too short.
function measure(ax, request) {
  const { from, to, text, answer } = request;
  const [start, end] = [clip(ax, from), clip(ax, to)];
  const [ask, told] = [shorten(text, 22), answer && to <= ax.until ? resultOf(request) : ''];
  const [askWidth, toldWidth] = [ask.length * 6.2 + 10, told && told.length * 7.2 + 10];
  const isToldInside = end - start >= askWidth + toldWidth || end + toldWidth > ax.end;
  const toldAt = isToldInside ? Math.max(ax.start, end - toldWidth) : end;

  const isAskInside = start + askWidth <= Math.min(end, toldAt);
  const askAt = isAskInside ? start : Math.min(start, toldAt) - askWidth;
  const hasAsk = askAt >= ax.start - 4;

  const [low, high] = [Math.min(start, toldAt, hasAsk ? askAt : start), Math.max(end, toldAt + toldWidth)];
  return { ask: hasAsk ? ask : '', isAskInside, askAt, askWidth, told, toldAt, toldWidth, low, high };
}

// Draws each request in a row that has room for it. The selected one goes first, then those that are answered in view.
function drawInRows(ax, visible, now) {
  const rank = request => requestAt.get(now) === request ? 0 : request.answer && request.to <= ax.until ? 1 : 2;
  const taken = Array.from({ length: clientRows }, () => []);
  let [arrows, bars, omitted] = ['', '', 0];
  for (const request of visible.toSorted((a, b) => rank(a) - rank(b))) {
    const at = measure(ax, request);
    const row = [request.row, ...taken.keys()].find(row => taken[row].every(({ low, high }) => at.high < low || at.low > high));
    if (row === undefined) { omitted++; continue; }
    taken[row].push(at);

    const shift = (row - (clientRows - 1) / 2) * ROW;
    const y = ax.across(0) + shift;
    const kind = outcome(request.answer);
    arrows += drawArrows(ax, request, y + 7, now);
    bars += rect(ax, request.from, request.to, 0, shift, 14, `wait${rank(request) ? later(request.from, now) : ' bright'}`, 3)
      + (at.ask ? `<text class="label${at.isAskInside ? '' : ' end'}${later(request.from, now)}" x="${at.askAt + (at.isAskInside ? 5 : at.askWidth - 5)}" y="${y + 3.7}">${escape(at.ask)}</text>` : '')
      + (at.told ? `<rect class="told ${kind}${later(request.to, now)}" x="${at.toldAt}" y="${y - 7}" width="${at.toldWidth}" height="14" rx="3"/>`
        + `<text class="label answer c ${kind}${later(request.to, now)}" data-event="${request.to}" x="${at.toldAt + at.toldWidth / 2}" y="${y + 3.7}">${escape(at.told)}</text>` : '');
  }
  return arrows + bars + (omitted ? `<text class="sub d end" x="${ax.end}" y="${ax.top - 1}">${omitted} more ${omitted > 1 ? 'requests' : 'request'}</text>` : '');
}

// Shows the answer to the request of event `now`, and a link to its other end.
function exchange(now) {
  const request = requestAt.get(now);
  if (!request) return '';
  const { isAsked, from, to, text, answer } = request;
  const badge = answer ? `<b class="badge ${outcome(answer)}">${escape(answer)}</b>` : '';
  const took = isAsked && answer && clock(from) ? `, after ${((events[to].time - events[from].time) / 1000).toFixed(1)} ms` : '';
  const words = !answer ? 'This request has no answer in the recording.'
    : now !== to ? `Answered at <a href="#e${to}">event ${to}</a>${took}`
    : isAsked ? `for <a href="#e${from}">${escape(text)}, asked at event ${from}</a>` : 'for a request that is not in the recording';
  return `<p class="exchange">${now === to ? badge : ''}<span>${words}</span>${now === to ? '' : badge}</p>`;
}
