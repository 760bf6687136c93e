// The recording and functions for looking things up. None of this implements any part of Raft.
'use strict';
const { runs, live, switches = [], firstRules, code: codeOfRules } = JSON.parse(document.getElementById('run').textContent);
const $ = id => document.getElementById(id);
const escape = text => String(text).replace(/[&<>"]/g, c => `&#${c.charCodeAt(0)};`);
const tint = term => term ? `t${(term - 1) % 6 + 1}` : 't0';

// The current run.
let run, events, messages, last;
// The history of each region, and the one in the lanes. Without a split, all servers are in region 1.
let histories, focused;
// For each server in that region: the events that changed it, those that involve it, the periods with the same role and term, and its writes.
let servers, changes, turns, bands, writes;
// The comments in the script, each with its first event and its main one, and the lines that are executed.
let about, steps, commands;
// The messages sent with each event.
let sentAt;
// Whether any server ever has a waiting proposal.
let hasProposals;

const messageOf = ([from, to, term, sent, end, kind, text, lost, region = 1]) =>
  ({ from, to, term, sent, end: end ?? undefined, kind, text, lost, region, type: run.types[kind] });

function read(next) {
  run = next;
  ({ events } = run);
  messages = run.messages.map(messageOf);
  last = events.length - 1;
  readHistories();

  sentAt = Map.groupBy(messages, message => message.sent);

  hasProposals = events.some(({ states }) => Object.values(states ?? {}).some(state => state?.proposals?.length));
  readRequests();

  const story = [];
  run.script.forEach((line, n) => {
    if (!line.startsWith('#')) return;
    // The page has no room for "Nodes 3 and 4", and calls them n3 and n4. Options such as `--stores 5` stay.
    const text = line.replace(/^#+ ?/, '')
      .replace(/(?<![\w-])(?:node|store|server)s? (\d(?:(?:, | and | or )\d)*)/gi, (_, ids) => ids.replace(/\d/g, 'n$&'));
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

// Adds what a run has gained by going on. That's enough for the moving view; Details reads the whole run again.
function readNews(news) {
  Object.assign(run, { clock: news.clock, types: news.types, entries: news.entries ?? run.entries });
  for (const [at, row] of Object.entries(news.messages)) messages[at] = messageOf(run.messages[at] = row);
  for (const event of news.events) {
    last = events.push(event) - 1;
    readEvent(event, last);
    readRequest(event, last);
    if (event.why?.rule) run.rules[event.why.rule] = codeOfRules[event.why.rule] ?? null;
  }
}

// Returns the recording's name for a server or an entry of a region.
const nameIn = (region, name) => region === 1 ? name : `${name}/${region}`;
const replicaOf = name => `${name}/1`.split('/', 2).map(Number);

function readHistories() {
  const replicas = [...new Set(events.flatMap(({ states }) => Object.keys(states ?? {})))].map(replicaOf);
  const sorted = ids => [...new Set(ids)].sort((a, b) => a - b);
  servers = sorted(replicas.map(([id]) => id));
  const perServer = make => new Map(servers.map(id => [id, make(id)]));
  histories = new Map(sorted([1, ...replicas.map(([, region]) => region)]).map(region => [region, { changes: perServer(() => []), turns: perServer(() => []) }]));

  events.forEach(readEvent);

  for (const [region, history] of histories) {
    history.bands = perServer(id => stretches(id, region, s => `${s.role} ${s.term}`));
    history.writes = perServer(id => stretches(id, region, isUnsaved));
  }
  focusOn(1);
}

function readEvent(event, e) {
  event.line ??= events[e - 1]?.line ?? 0;
  // An event of a whole store or of the network leaves the lanes as they are.
  event.focus = histories.has(event.region) ? event.region : events[e - 1]?.focus ?? 1;
  for (const name in event.states ?? {}) {
    const [id, region] = replicaOf(name);
    const { changes, turns } = histories.get(region);
    // The recording only contains the differences from the previous state, or null for a replica that is gone.
    event.states[name] &&= { ...events[changes.get(id).at(-1)]?.states[name], ...event.states[name] };
    changes.get(id).push(e);
    turns.get(id).push(e);
  }
  if (event.client) histories.get(event.focus).turns.get(event.server)?.push(e);
}

function focusOn(region) {
  focused = region;
  ({ changes, turns, bands, writes } = histories.get(region));
}

// These rules only delay something, and apply in many steps that are about something else.
const ROUTINE_RULES = ['consistency-check', 'reads-take-a-quorum'];

// Returns the event from `from` up to `to` that a caption is most likely about.
function mainEvent(from, to) {
  const isChanged = (e, field) => Object.entries(events[e].states ?? {}).some(([name, state]) => {
    const [id, region] = replicaOf(name);
    return state && state[field] !== (stateAt(id, e - 1, region) ?? state)[field];
  });
  const isRefusal = ({ why }) => why?.conditions?.some(([, holds]) => !holds) && !ROUTINE_RULES.includes(why.rule);

  // The most telling kind comes first. An election that is won matters more than the votes that it didn't get.
  const kinds = [
    e => events[e].client === 'told' && requestAt.get(e).value === undefined,
    e => events[e].violation,
    e => isChanged(e, 'role') && stateAt(events[e].server, e, events[e].focus)?.role === 'leader',
    e => isRefusal(events[e]),
    e => events[e].client === 'told',
    e => events[e].region && / (now holds|now counts on|takes a snapshot|deletes its) /.test(events[e].text),
    e => events[e].region && isChanged(e, 'commit') && events[e].why,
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

// Returns the state of a server after event `e`, or undefined if it hasn't started yet or has no replica of the region.
function stateAt(id, e, region = focused) {
  const list = histories.get(region).changes.get(id) ?? [];
  return events[list[before(list, e)]]?.states[nameIn(region, id)] ?? undefined;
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

// Returns the periods during which `key` of a server is set and doesn't change.
function stretches(id, region, key) {
  const found = [];
  for (const e of histories.get(region).changes.get(id)) {
    const state = events[e].states[nameIn(region, id)];
    const now = state && key(state);
    const open = found.at(-1);
    if (open && open.now === now) continue;
    if (open) open.to = e;
    found.push({ from: e, to: last + 1, now, state });
  }
  return found.filter(stretch => stretch.now);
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
  const { server, text } = events[e];
  const earlier = stateAt(server, e - 1);
  if (!earlier || earlier.role === 'stopped') return undefined;
  return stateAt(server, e)?.role === 'stopped' ? e : /^n\d+ restarts /.test(text) ? e - .6 : undefined;
}

const stepAt = e => steps.findLastIndex(step => step.from <= e);
const clock = e => events[e]?.time === undefined ? undefined : `${(events[e].time / 1000).toFixed(1)} ms`;
const firstCommand = () => commands.find(({ text }) => text !== 'help')?.text ?? '';
const isStores = () => firstCommand().startsWith('stores');
const isMoves = () => firstCommand().startsWith('group');

// Returns an option of `stores` in microseconds.
function timeOption(name, usual) {
  const [, number, unit] = firstCommand().match(` ${name}=([\\d.]+)(us|ms|s)`) ?? [];
  return unit ? number * { us: 1, ms: 1e3, s: 1e6 }[unit] : usual;
}

// Returns the event that caused `e`: either the message was sent, or the server did something earlier.
function causeOf(e) {
  const { message, server, violation } = events[e];
  if (violation) return e - 1;
  if (message !== undefined) return messages[message].sent;
  if (!server) return undefined;
  const list = histories.get(events[e].focus).turns.get(server) ?? [];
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
