// The recording and functions for looking things up. None of this implements any part of Raft.
'use strict';
const { runs, live } = JSON.parse(document.getElementById('run').textContent);
const $ = id => document.getElementById(id);
const escape = text => String(text).replace(/[&<>"]/g, c => `&#${c.charCodeAt(0)};`);
const tint = term => term ? `t${(term - 1) % 6 + 1}` : 't0';

// The current run.
let run, events, messages, last;
// For each server: the events that changed it, the events that involve it, the periods with the same role and term, and its writes.
let servers, changes, turns, bands, writes;
// The comments in the script, each with its first event and its main one, and the lines that are executed.
let about, steps, commands;
// The messages sent with each event.
let sentAt;
// Whether any server ever has a waiting proposal.
let hasProposals;

function read(next) {
  run = next;
  ({ events } = run);
  messages = run.messages.map(([from, to, term, sent, end, kind, text, lost]) =>
    ({ from, to, term, sent, end: end ?? undefined, kind, text, lost, type: run.types[kind] }));
  last = events.length - 1;
  [changes, turns] = [new Map(), new Map()];
  const add = (to, id, e) => to.get(+id)?.push(e) ?? to.set(+id, [e]);
  events.forEach((event, e) => {
    event.line ??= events[e - 1]?.line ?? 0;
    for (const id in event.states ?? {}) {
      // The recording only contains the differences from the previous state.
      event.states[id] = { ...events[changes.get(+id)?.at(-1)]?.states[id], ...event.states[id] };
      add(changes, id, e);
      add(turns, id, e);
    }
    if (event.client) add(turns, event.server, e);
  });
  servers = [...changes.keys()].sort((a, b) => a - b);
  bands = new Map(servers.map(id => [id, stretches(id, s => `${s.role} ${s.term}`)]));
  writes = new Map(servers.map(id => [id, stretches(id, isUnsaved).filter(stretch => stretch.now)]));

  sentAt = Map.groupBy(messages, message => message.sent);

  hasProposals = events.some(({ states }) => Object.values(states ?? {}).some(state => state.proposals?.length));
  readRequests();

  const story = [];
  run.script.forEach((line, n) => {
    if (!line.startsWith('#')) return;
    // The page has no room for "Nodes 3 and 4", and calls them n3 and n4.
    const text = line.replace(/^#+ ?/, '')
      .replace(/\b(?:node|store|server)s? (\d(?:(?:, | and | or )\d)*)/gi, (_, ids) => ids.replace(/\d/g, 'n$&'));
    if (n && run.script[n - 1].startsWith('#')) { story.at(-1).text += ` ${text}`; return; }
    story.push({ text, line: n + 1, isOwn: line === OWN_ACTIONS });
  });
  // Ids from `FAILURES.md` wouldn't make any sense here.
  about = story[0]?.line === 1 ? story.shift().text.replace(/ \([A-Z]\d+\)/g, '') : '';
  for (const step of story) {
    [, step.key, step.text] = step.text.match(/^(?:\((\w+)\) )?(.*)/);
    step.from = events.findIndex(event => event.line >= step.line);
  }
  steps = story.filter(step => step.from >= 0);
  // Between the letters of a figure, a number would be confusing.
  const hasLetters = steps.some(step => step.key);
  steps.forEach((step, n) => { step.key ??= hasLetters || step.isOwn ? '→' : n + 1; });
  for (const step of steps) step.main = mainEvent(step.from, steps.find(later => later.from > step.from)?.from ?? last + 1);
  filter();
  commands = numberedCommands();
}

// These rules only delay something, and apply in many steps that are about something else.
const ROUTINE_RULES = ['consistency-check', 'reads-take-a-quorum'];

// Returns the event from `from` up to `to` that a caption is most likely about.
function mainEvent(from, to) {
  const isChanged = (e, field) => Object.entries(events[e].states ?? {})
    .some(([id, state]) => state[field] !== (stateAt(+id, e - 1) ?? state)[field]);
  const isRefusal = ({ why }) => why?.conditions?.some(([, holds]) => !holds) && !ROUTINE_RULES.includes(why.rule);

  // The most telling kind comes first. An election that is won matters more than the votes that it didn't get.
  const kinds = [
    e => events[e].client === 'told' && requestAt.get(e).value === undefined,
    e => events[e].violation,
    e => isChanged(e, 'role') && stateAt(events[e].server, e)?.role === 'leader',
    e => isRefusal(events[e]),
    e => events[e].client === 'told',
    e => isChanged(e, 'commit'),
    e => isChanged(e, 'role'),
  ];
  const candidates = Array.from({ length: to - from }, (_, n) => from + n);
  return kinds.map(kind => candidates.find(kind)).find(e => e !== undefined) ?? from;
}

// Returns the position of the last number in the sorted `list` that is at most `e`.
function before(list, e) {
  let [low, high] = [0, list.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (list[middle] <= e) low = middle + 1; else high = middle;
  }
  return low - 1;
}

// Returns the state of a server after event `e`, or undefined if it hasn't started yet.
function stateAt(id, e) {
  const list = changes.get(id) ?? [];
  return events[list[before(list, e)]]?.states[id];
}

// Returns the term of an entry, or undefined if it's not in the log.
function termAt(log, index) {
  if (index < log.first || index > log.last) return undefined;
  return log.runs.findLast(run => run[0] <= index)?.[1];
}

// Returns true if a server has any data that is not on disk yet.
const isUnsaved = state => state.disk.term !== state.term || state.disk.vote !== state.vote
  || state.disk.last !== state.log.last || !isSameEnd(state.log, state.disk);
// The two logs may be compacted up to different entries, so only their last ones can be compared.
const isSameEnd = (log, disk) => log.last < log.first || termAt(log, log.last) === termAt(disk, log.last);

// Returns the periods during which `key` of a server doesn't change.
function stretches(id, key) {
  const found = [];
  for (const e of changes.get(id)) {
    const state = events[e].states[id];
    const now = key(state);
    const open = found.at(-1);
    if (open && open.now === now) continue;
    if (open) open.to = e;
    found.push({ from: e, to: last + 1, now, state });
  }
  return found;
}

// Returns the time of a server's clock at event `e`: microseconds, or ticks in scripts of the core.
const timeOf = (id, e) => events[e].time ?? events[changes.get(id)[before(changes.get(id), e)]]?.ticks ?? 0;

const isTimed = () => events.some(({ time, ticks }) => time ?? ticks);

// Returns how much of an election timer has passed at event `e`, between 0 and 1.
function elapsed(id, e, timer) {
  if (!timer) return 0;
  const [start, end] = timer;
  return Math.max(0, Math.min(1, (timeOf(id, e) - start) / (end - start)));
}

// Returns the moment of the crash, if the server of event `e` crashes. In scripts of the core, a crash
// takes no time and only the restart is an event, so it's just before that.
function crashAt(e) {
  const { server, text, states } = events[e];
  const earlier = stateAt(server, e - 1);
  if (!earlier || earlier.role === 'stopped') return undefined;
  return states?.[server]?.role === 'stopped' ? e : /^n\d+ restarts /.test(text) ? e - .6 : undefined;
}

const stepAt = e => steps.findLastIndex(step => step.from <= e);
const clock = e => events[e]?.time === undefined ? undefined : `${(events[e].time / 1000).toFixed(1)} ms`;
const isStores = () => commands[0]?.text.startsWith('stores');

// Returns the event that caused `e`: either the message was sent, or the server did something earlier.
function causeOf(e) {
  const { message, server, violation } = events[e];
  if (violation) return e - 1;
  if (message !== undefined) return messages[message].sent;
  if (!server) return undefined;
  const list = turns.get(server) ?? [];
  return list[before(list, e - 1)];
}
const effectOf = e => {
  const arrivals = messages.filter(message => message.sent === e && message.end > e).map(m => m.end);
  if (arrivals.length) return Math.min(...arrivals);
  const next = events.findIndex((_, later) => later > e && causeOf(later) === e);
  return next < 0 ? undefined : next;
};
const inFlight = e => messages.filter(m => m.sent <= e && !(m.end <= e));
// Returns the connections that drop messages, according to the last change of the network.
const cutsAt = e => events.findLast((event, n) => n <= e && event.cuts)?.cuts ?? [];
