// The legend. A click on a server, a region, a type of message or a term hides it, together with its events.
const TYPES = {
  vote: 'votes', append: 'entries', appendreply: 'acknowledgements', heartbeat: 'heartbeats',
  snapshot: 'snapshots', transfer: 'transfers', read: 'reads', propose: 'proposals',
};
const TERMS_MAX = 8;
const hidden = new Set();

// The servers and events that are shown, and the position of each of these events.
let lanes, columns, spots;

const isShown = message => changes.has(message.from) && changes.has(message.to)
  && ![`n${message.from}`, `n${message.to}`, message.type, `term ${message.term}`, `region ${message.region}`].some(name => hidden.has(name));

// Returns true if an event is only about something hidden.
function isHidden({ server, message, text, region, focus }, e) {
  if (hidden.has(`region ${region}`)) return true;
  if (server && (hidden.has(`n${server}`) || hidden.has(`term ${stateAt(server, e, focus)?.term}`))) return true;
  if (server && !/^n\d+ (receives|sends) /.test(text)) return false;
  const involved = [...sentAt.get(e) ?? [], ...message === undefined ? [] : [messages[message]]];
  return involved.length > 0 && !involved.some(isShown);
}

function filter() {
  // A new run may only have servers that were hidden in the previous one.
  if (servers.every(id => hidden.has(`n${id}`))) hidden.clear();
  lanes = servers.filter(id => !hidden.has(`n${id}`));
  columns = [...events.keys()].filter(e => !hidden.size || !isHidden(events[e], e));
  if (!columns.length) columns = [0];
  spots = [0];
  for (let n = 1; n < columns.length; n++) spots.push(spots[n - 1] + (silenceBefore(n) ? 2.6 : 1));
}

// Returns how much time passes before a column without any events, if it's long.
function silenceBefore(n) {
  const [{ time }, { time: next, ticks, server }] = [events[columns[n - 1]], events[columns[n]]];
  if (time !== undefined) return next - time >= 10_000 ? `+${Math.round((next - time) / 1000)} ms` : '';
  const list = changes.get(server);
  const passed = list && ticks - (events[list[before(list, columns[n] - 1)]]?.ticks ?? 0);
  return passed > 0 ? passed === 1 ? '+1 tick' : `+${passed} ticks` : '';
}

// Returns the position of an event, or of any moment between two events.
function spotOf(e) {
  const n = Math.max(0, before(columns, e));
  return spots[n] + Math.min(1, e - columns[n]) * ((spots[n + 1] ?? spots[n] + 1) - spots[n]);
}

// Returns the event that is `way` events after `e`, not counting hidden ones.
const beside = (e, way) => columns[before(columns, way > 0 ? e : e - 1) + Math.max(0, way)];

function drawLegend(now) {
  const chip = (name, label, kind = '') => `<button type="button" class="chip ${kind}" data-hide="${name}" aria-pressed="${!hidden.has(name)}">${label}</button>`;
  const terms = [...new Set([...histories.values()].flatMap(({ bands }) => [...bands.values()].flat()).map(band => band.state.term))].filter(Boolean).sort((a, b) => a - b);
  const at = terms.findLastIndex(term => servers.some(id => stateAt(id, now)?.term === term));
  const from = Math.max(0, Math.min(at - TERMS_MAX / 2, terms.length - TERMS_MAX));
  const types = Object.keys(TYPES).filter(type => messages.some(message => message.type === type));
  $('filters').innerHTML = [
    ['servers', servers.map(id => chip(`n${id}`, `n${id}`))],
    ['regions', hasRegions() ? listedRegions(now).map(region => chip(`region ${region}`, region)) : []],
    ['messages', types.map(type => chip(type, TYPES[type]))],
    ['terms', terms.slice(from, from + TERMS_MAX).map(term => chip(`term ${term}`, term, tint(term)))],
  ].filter(([, chips]) => chips.length).map(([title, chips]) => `<span role="group" aria-label="Show ${title}"><b>${title}</b>${chips.join('')}</span>`).join('');
}

$('filters').onclick = ({ target }) => {
  const name = target.dataset.hide;
  if (!name) return;
  if (!hidden.delete(name)) hidden.add(name);
  if (servers.every(id => hidden.has(`n${id}`))) hidden.delete(name);
  filter();
  show(position);
  document.querySelector(`[data-hide="${name}"]`).focus();
};
