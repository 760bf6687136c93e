// The picture of the moving view: servers, links, messages and clients. It is also the control.
const [CENTRE, ORBIT, BODY, DIAL] = [[260, 262], 180, 37, 45];
const CROWN = '<path class="crown" d="M-17 -38l-4 -22l12 9l9 -16l9 16l12 -9l-4 22z"/>';
// A client stays for this many hops after its answer.
const ANSWER_HOPS = 3.5;
const PACKETS_MAX = 200;

const asButton = label => ({ role: 'button', tabindex: 0, 'aria-label': label });
const translation = ([x, y]) => `translate(${x.toFixed(1)} ${y.toFixed(1)})`;
const pillWidth = (text, letter, height) => Math.max(height, text.length * letter + height * .6);
const pill = (text, letter, height) => {
  const width = pillWidth(text, letter, height);
  return `<rect x="${-width / 2}" y="${-height / 2}" width="${width}" height="${height}" rx="${height / 2}"/><text>${escape(text)}</text>`;
};

function seatOf(id) {
  // An even number of servers is turned, so that none is at the very bottom.
  const angle = 2 * Math.PI * (servers.indexOf(id) - (servers.length % 2 ? 0 : .5)) / servers.length;
  return [CENTRE[0] + ORBIT * Math.sin(angle), CENTRE[1] - ORBIT * Math.cos(angle)];
}

// Returns a point on the way between the edges of two servers, `aside` to the right of their link.
function between(from, to, share, aside = 0) {
  const [[x1, y1], [x2, y2]] = [seatOf(from), seatOf(to)];
  const length = Math.hypot(x2 - x1, y2 - y1);
  const [dx, dy, far] = [(x2 - x1) / length, (y2 - y1) / length, BODY + share * (length - 2 * BODY)];
  return [x1 + dx * far - dy * aside, y1 + dy * far + dx * aside];
}

function drawPicture() {
  const ids = serversNow();
  place($('islands'), 'path', islandsOf(ids));
  place($('wires'), 'g', ids.flatMap((a, n) => ids.slice(n + 1).map(b => wire(a, b))));
  // Messages that say more lie on top. None distracts from the harm at the end of a run.
  const shown = events[position].violation ? [] : airborne.slice(-PACKETS_MAX);
  place($('packets'), 'g', shown.sort((a, b) => signOf(messages[a]).length - signOf(messages[b]).length).map(packet));
  place($('lenses'), 'g', ids.map(lens));
  place($('callers'), 'g', ids.flatMap(caller));
  place($('machines'), 'g', ids.map(machine)).forEach((element, n) => {
    const { timer } = stateNow(ids[n]);
    if (!timer) return;
    const left = isStores() ? (timer[1] - instant) / (timer[1] - timer[0]) : 1 - elapsed(ids[n], position, timer);
    update(element.querySelector('.dial'), { 'stroke-dasharray': `${Math.max(0, left * 100).toFixed(1)} 101` });
  });
}

// Shades each side of a partition.
function islandsOf(ids) {
  const sides = new Set(ids.map(id => {
    const side = new Set([id]);
    for (const a of side) ids.filter(b => !isCut(a, b) || !isCut(b, a)).forEach(b => side.add(b));
    return `M${ids.filter(other => side.has(other)).map(seatOf).join('L')}z`;
  }));
  return sides.size > 1 ? [...sides].map(d => ({ key: d, d })) : [];
}

function wire(a, b) {
  const isBroken = isCut(a, b) || isCut(b, a);
  const d = `M${between(a, b, 0)}L${between(a, b, 1)}`;
  const label = `${isBroken ? 'Restore' : 'Cut'} the link between n${a} and n${b}`;
  return {
    key: `${a} ${b}`, 'data-link': `${a} ${b}`, class: classes({ wire: true, severed: isBroken }), ...asButton(label),
    html: `<title>${label}</title><path class="grip" d="${d}"/><path class="cable" d="${d}"/><path class="snip" transform="${translation(between(a, b, .5))}" d="M-6 -6l12 12m0 -12l-12 12"/>`,
  };
}

function machine(id) {
  const state = stateNow(id);
  const { role, term, timer } = state;
  const [x, y] = seatOf(id);
  const isRival = role === 'leader' && leadersNow().some(other => other !== id && stateNow(other).term === term);
  const words = role === 'stopped' ? 'crashed'
    : role === 'candidate' ? `candidate, ${votesOf(state) > 1 ? `${votesOf(state)} votes` : '1 vote'}`
    : role === 'follower' && !state.leader && state.vote && state.vote !== id ? `voted for n${state.vote}` : role;
  const action = `${role === 'stopped' ? 'Start' : 'Crash'} n${id}`;
  return {
    key: id, 'data-machine': id, transform: translation([x, y]), ...asButton(`${action}: ${words}, term ${term}`),
    class: `machine is-${role} ${tint(role === 'stopped' ? 0 : term)}${isRival ? ' rival' : ''}`,
    html: `<title>${action}</title><circle class="halo" r="${DIAL + 6}"/><circle class="hull" r="${BODY}"/>`
      + (timer ? `<circle class="dial" r="${DIAL}" pathLength="100" transform="rotate(-90)"/>` : '')
      + (role === 'leader' ? CROWN : role === 'stopped' ? '<path class="snip" d="M19 -37l18 18m0 -18l-18 18"/>' : '')
      + `<text class="id" y="-8">n${id}</text><text class="term" y="14">term ${term}</text>`
      + `<text class="duty" y="${y > CENTRE[1] ? 62 : role === 'leader' ? -78 : -62}">${words}</text>`,
  };
}

// Draws the button that opens a server, on its side without links.
function lens(id) {
  const [x, y] = seatOf(id);
  const label = `Look inside n${id}`;
  return {
    key: id, class: 'lens', 'data-inside': id, transform: translation([x + (x > CENTRE[0] + 1 ? 69 : -69), y]), ...asButton(label), 'aria-pressed': id === openServer(),
    html: `<title>${label}</title><circle class="grip" r="26"/><circle class="halo" r="17"/><circle class="glass" cx="-2" cy="-2" r="6.5"/><path d="M3 3l5 5"/>`,
  };
}

const SIGNS = { RequestVote: 'vote?', PreVote: 'pre-vote?', vote: 'yes', 'pre-vote': 'yes', 'refusal to vote': 'no', acknowledgement: '✓', rejection: 'no match', heartbeat: '♥︎', 'heartbeat reply': '', InstallSnapshot: 'snapshot' };

// Returns what is written on a message. As in the paper, AppendEntries without entries is a heartbeat.
function signOf({ kind, text, from, sent }) {
  if (kind !== 'AppendEntries') return SIGNS[kind] ?? kind;
  const [, first, end] = text.match(/^Append entr\w+ (\d+)(?: (?:and|to) (\d+))?/) ?? [];
  return end ? `${end - first + 1} entries` : first ? shorten(entryName(first, termAt(stateAt(from, sent).log, +first)), 9) : SIGNS.heartbeat;
}

function packet(number) {
  const message = messages[number];
  const { from, to, kind, term, text } = message;
  const { share, fading, isLost } = flightOf(number);
  const sign = signOf(message);
  const label = `${kind} from n${from} to n${to}`;
  return {
    key: number, 'data-packet': number, transform: translation(between(from, to, share, 9)), opacity: (1 - fading).toFixed(2),
    class: `packet ${tint(term)} ${classes({ reply: /^[a-z]/.test(kind) && kind !== 'heartbeat', failed: isLost, beyond: !canDrop(number) })}`,
    // Tab only stops at messages that stand still.
    ...asButton(`Drop the ${label}`), tabindex: isPaused && canDrop(number) ? 0 : undefined,
    html: `<title>${escape(`${label}: “${text}”`)}</title><circle class="grip" r="22"/>${isLost ? pill('×', 0, 24) : pill(sign, sign.length > 2 || sign === 'no' ? 8 : 0, sign ? 24 : 11)}`,
  };
}

// Returns the requests that a server has answered at the same moment as this one, and with the same result.
function toldAlike({ server, to }) {
  const result = e => events[e].text.split(': ').at(-1);
  return requests.filter(other => other.server === server && other.answer && other.to <= position
    && timeAt(other.to) === timeAt(to) && result(other.to) === result(to));
}

// Draws the latest client of a server.
function caller(id) {
  const isThere = ({ server, from, to, answer }) => server === id && from <= position && (!answer || to > position || isFresh(to, ANSWER_HOPS));
  const there = requests.filter(isThere);
  if (!there.length) return [];

  const { from, to, text, answer, value } = there.at(-1);
  const isTold = answer && to <= position;
  const result = !isTold ? '…' : value !== undefined ? `→ ${shorten(value, 8)}` : { done: 'OK', unknown: '?' }[answer] ?? 'failed';
  const isStale = events[position].violation && value !== undefined && timeAt(to) === timeAt(position);
  const look = !isTold || answer === 'unknown' ? '' : answer === 'done' && !isStale ? 'passed' : 'failed';

  const [x, y] = seatOf(id);
  const side = x < CENTRE[0] - 1 ? -1 : 1;
  const [dx, dy] = Math.abs(x - CENTRE[0]) < 1 ? [128, -36] : [side * 16, y > CENTRE[1] ? 92 : -110];
  const waiting = there.filter(request => !request.answer || request.to > position).length;
  const told = isTold ? toldAlike(there.at(-1)).length : 0;
  const subject = told > 1 ? `${told} clients:` : `${waiting > 1 ? `${waiting} clients` : 'client'}: ${shorten(shortName(text), 9)}`;
  const label = [`${subject} ${result}`, 7.8, 30];
  const margin = pillWidth(...label) / 2;
  return [{
    key: from, class: `caller ${look}`, transform: translation([Math.max(margin, Math.min(2 * CENTRE[0] - margin, x + dx)), y + dy]),
    html: (dx > 100 ? '<path d="M-82 24L-40 8"/>' : '') + pill(...label),
  }];
}
