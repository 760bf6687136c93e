// Tells a run in plain words. All of it is read from the recorded states, so it also holds when a rule is off.

// The captions, the items of the list, and the changes of the network. Each has its event `e`.
let notes, moments, networks;
// The write that a client was told is done, by its index, and the entries that a server has lost, by server and index.
let acknowledged, overwritten;
// The kinds of captions so far, and the highest index that is committed.
let kindsTold, committed;
// The crashes that have lowered a server's commit index.
let forgotten;

// A caption keeps lesser ones away for some hops, and later gives way to a description of the cluster.
const RANKS = { detail: 0, step: 1, result: 2 };
const [HOLD_HOPS, CAPTION_HOPS] = [2, 5.5];

const latest = list => list.findLast(({ e }) => e <= position);
const noteNow = () => latest(notes);
const cutsNow = () => latest(networks)?.cuts ?? [];
const isCut = (from, to) => cutsNow().some(([a, b]) => a === from && b === to);
const stateNow = id => stateAt(id, position);
const serversNow = () => servers.filter(stateNow);
// The one with the highest term comes first.
const leadersNow = () => servers.filter(id => stateNow(id)?.role === 'leader').sort((a, b) => stateNow(b).term - stateNow(a).term);
const votersOf = ({ members }) => members.match(/\(([^)]*)\)/)?.[1].match(/\d+/g)?.map(Number) ?? servers;
const votesOf = ({ votes }) => votes.filter(([, isGranted]) => isGranted).length;

const shortName = text => text.replace(/^set (\S+) (\S+).*/, '$1=$2').replace(/^add (\S+) (\S+).*/, '$1+=$2')
  .replace(/^members.*/, 'members').replace(/^open a session$/, 'session').replace(/^drop old entries$/, 'compact');
const entryName = (index, term) => shortName(run.entries[`${index}@${term}`] ?? `entry ${index}`);
const indexes = (first, end) => Array.from({ length: Math.max(0, end - first + 1) }, (_, n) => first + n);
const inWords = names => names.length > 3 ? `${names[0]} and ${names.length - 1} more` : new Intl.ListFormat('en-GB').format(names);
const writesAt = (log, list) => [...new Set(list.map(index => entryName(index, termAt(log, index))))].filter(name => name !== 'no-op');

// Tells the events from `from` on.
function narrate(from) {
  if (!from) [notes, moments, networks, acknowledged, overwritten, kindsTold, committed, forgotten] = [[], [], [], new Map(), new Map(), new Set(), 0, []];
  for (let e = from; e <= last; e++) {
    const { server, states, client, cuts, text, message } = events[e];
    if (!e) committed = Math.max(...Object.values(states ?? {}).map(state => state.commit), 0);
    if (cuts) networks.push({ e, cuts });
    if (cuts && e) say(e, 'network', `${text}.`);
    if (events[e - 1]?.fault && !events[e - 1].server && timeAt(e - 1) === timeAt(e) && messages[message]?.lost && isStores()) say(e, 'drop', `${text}.`);

    const old = states?.[server] && stateAt(server, e - 1);
    if (old) tellRole(e, `n${server}`, old, states[server]);
    if (old && ![old.role, states[server].role].includes('stopped')) tellLog(e, `n${server}`, old, states[server]);
    if (old && states[server].commit < old.commit) forgotten.push({ e, server, from: old.commit, to: states[server].commit });
    if (client) tellClient(e, `n${server}`, requestAt.get(e));
  }
}

// Adds a caption. One without a rank answers a click, and is always shown. A detail is told once, in calm times.
function say(e, kind, text, rank) {
  const [previous, time, isFirst] = [notes.at(-1), timeAt(e), !kindsTold.has(kind)];
  const isRecent = time < previous?.time + HOLD_HOPS * hop;
  if (isRecent && previous.rank === RANKS.result && rank < RANKS.result) return;
  if (rank === RANKS.detail && (!isFirst || networks.at(-1)?.cuts.length || isRecent && previous.kind === 'crash')) return;
  kindsTold.add(kind);
  notes.push({ e, time, kind, text, rank, isFirst });
}

// Adds a caption, and an item to the list. That takes the place of a recent one with the same `subject`.
function keep(e, kind, text, item) {
  say(e, kind, text, RANKS.result);
  const at = moments.findLastIndex(({ subject }) => subject && subject === item.subject);
  if (at >= 0 && timeAt(e) < timeAt(moments[at].e) + hop / 2) moments.splice(at, 1);
  moments.push({ e, text, ...item });
}

// Returns words like "3 of 5 votes, a majority".
function tally(count, state, what) {
  const { length } = votersOf(state);
  return state.members.includes('&&') ? `enough ${what}` : `${count} of ${length} ${what}${count * 2 > length ? ', a majority' : ''}`;
}

function tellRole(e, name, old, now) {
  const { role, term, vote } = now;
  if (role === 'stopped') {
    if (old.role !== role) say(e, 'crash', old.role === 'leader' ? `The leader ${name} has crashed. Without its heartbeats, its followers' timers run down.` : `${name} has crashed. Only its disk is left.`);
  } else if (old.role === 'stopped') {
    say(e, 'restart', `${name} restarts as a follower, with the log on its disk.`);
  } else if (role === 'leader' && old.role !== role) {
    keep(e, 'elected', `${name} has ${tally(votesOf(old) + 1, now, 'votes')}. It is the leader of term ${term}.`, { label: `${name} elected in term ${term}`, look: tint(term) });
  } else if (old.role === 'leader' && old.role !== role) {
    keep(e, 'deposed', term > old.term ? `${name} hears of the newer term ${term}, and steps down.` : `${name} steps down.`, { label: `${name} steps down`, look: tint(old.term) });
  } else if (role === 'candidate' && term > old.term) {
    const rivals = servers.filter(id => stateAt(id, e)?.role === role && stateAt(id, e).term === term);
    const cause = old.role === role ? `${name} has not won. It` : events[e].timeout ? `The timer of ${name} has run out. It` : name;
    say(e, 'candidate', rivals.length > 1 ? `${rivals.length} candidates now compete for the votes of term ${term}.` : `${cause} starts term ${term} as a candidate, and asks for votes.`, RANKS.step);
  } else if (vote && (vote !== old.vote || term !== old.term)) {
    say(e, 'vote', `${name} votes for n${vote}.${run.off ? '' : ' Each server has one vote per term.'}`, RANKS.detail);
  } else if (events[e].why?.rule === 'up-to-date') {
    say(e, 'refusal', `${name} refuses to vote for n${messages[events[e].message].from}, whose log is less up to date.`, RANKS.step);
  }
}

function tellLog(e, name, old, now) {
  const lost = old.log === now.log ? [] : indexes(Math.max(old.log.first, now.log.first), old.log.last).filter(index => termAt(old.log, index) !== termAt(now.log, index));
  for (const index of lost) overwritten.set(`${name} ${index}`, { e, name: entryName(index, termAt(old.log, index)) });
  if (lost.length) {
    const what = inWords(writesAt(old.log, lost)) || `entry ${lost[0]}`;
    keep(e, 'overwritten', `Where logs differ, the leader's wins: it overwrites ${what}.`, { label: `${what} overwritten`, subject: `lost ${what}`, look: 'failed' });
  }

  const stored = inWords(writesAt(now.log, indexes(Math.max(old.log.last + 1, now.log.first), now.log.last)));
  const asked = `A client sends ${stored} to ${name}`;
  if (now.role === 'leader' && notes.at(-1)?.text === `${asked}.`) say(e, 'taken', `${asked}, which adds it to its log${servers.length > 1 ? ' and passes it on' : ''}.`);
  if (stored && now.role === 'follower' && now.commit <= old.log.last) say(e, 'stored', `${name} adds ${stored} to its log. Once that is on disk, it tells the leader.`, RANKS.detail);
  if (stored && now.role === 'follower' && now.commit > old.log.last) say(e, 'caught up', `${name} catches up: the leader has sent it ${stored}.`, RANKS.step);
  if (now.commit > old.commit) tellCommit(e, name, old, now);
}

function tellCommit(e, name, old, now) {
  // A new leader commits again what its predecessor has, which is no news.
  const known = now.role === 'leader' ? Math.max(committed, old.commit) : old.commit;
  committed = Math.max(committed, now.commit);
  const what = inWords(writesAt(now.log, indexes(Math.max(known + 1, now.log.first), now.commit)));
  const copies = () => tally(now.matched.filter(([id, index]) => index >= now.commit && votersOf(now).includes(id)).length, now, `servers have ${what}`);
  if (now.role !== 'leader') {
    if (what) say(e, 'learnt', `${name} learns of the commit.${run.off ? '' : ` A commit is final: every later leader will have ${what}.`}`, RANKS.detail);
  } else if (what) {
    keep(e, 'commit', `${name} knows that ${copies()}. So it commits.`, { label: `${what} committed`, subject: what, look: tint(now.term) });
  } else {
    say(e, 'no-op', 'A new leader begins its term with an empty entry, the no-op.', RANKS.detail);
  }
}

function tellClient(e, name, request) {
  const { client, server, entry } = events[e];
  const { text, answer, value } = request;
  const what = shortName(text);
  if (client === 'asks') return say(e, 'request', `A client sends ${what} to ${name}.`);

  if (entry && !acknowledged.has(entry[0])) acknowledged.set(entry[0], { e, term: entry[1] });
  if (value !== undefined) return keep(e, 'read', `${name} answers ${what} with ${value}.`, { label: `${name} answers ${what}: ${value}`, look: 't0' });
  if (answer === 'done') {
    const commit = moments.at(-1)?.subject === what && moments.at(-1).text;
    return keep(e, 'done', commit ? `${commit.slice(0, -1)}, and tells the client OK.` : `${name} has committed ${what}, and tells the client OK.`, { label: `${what} committed, client told OK`, subject: what, look: 'passed' });
  }

  const [caption, label] = {
    StaleCommand: [`${run.off ? name : `${name} has applied another leader's entry, so ${what} can never be committed. It`} tells its client that the write has failed.`, `${what} failed: StaleCommand`],
    NotLeader: [`${name} refuses ${what}, since it is ${stateAt(server, e)?.role === 'leader' ? 'giving up the lead' : 'not the leader'}.`, `${what} refused: NotLeader`],
    unknown: [`${name} ${stateAt(server, e)?.role === 'stopped' ? 'has crashed' : 'has lost track'}, so its client can't know what became of ${what}.`, `${what}: outcome unknown`],
  }[answer] ?? [`${name} answers ${what} with the error ${answer}.`, `${what}: ${answer}`];
  return keep(e, answer, caption, { label, look: answer === 'unknown' ? 't0' : 'failed' });
}

function captionNow() {
  if (events[position].violation) return describeHarm(events[position]);
  if (run.wrong && isAtEnd()) return run.wrong.includes('at most') ? 'This run has reached its limit: the lab keeps no more of it.' : `The run ends early: ${run.wrong}.`;
  const isTelling = chapters.length && secondsRead;
  if (isPaused && !isTelling && latest(moments)?.e === position && instant === timeAt(position)) return latest(moments).text;
  if (chapters.length) return (/^[a-z]$/.test(chapters[chapter].key ?? '') ? `(${chapters[chapter].key}) ` : '') + chapters[chapter].text;
  return instant < noteNow()?.time + CAPTION_HOPS * hop ? noteNow().text : describeCluster();
}

// Explains why entries of a crashed server no longer look committed, for as long as they don't.
function describeForgotten() {
  const fall = forgotten.findLast(({ e, server, from }) => e <= position && stateNow(server)?.commit < from);
  if (!fall) return '';
  return `n${fall.server} had not synced its commit index, which fell from ${fall.from} to ${fall.to}.${run.off ? '' : ' What was committed stays committed.'}`;
}

function describeHarm(violation) {
  const text = violation.text.replace('safety is broken: ', '');
  const lost = text.match(/^the acknowledged write "(.*)" is lost/)?.[1];
  const [, key, value] = text.match(/^the answer "get (\S+): (.*)" contradicts/) ?? [];
  const newer = requests.findLast(request => request.answer === 'done' && request.text.startsWith(`set ${key} `));
  const refused = requests.findLast(request => request.answer === 'NotLeader' && request.text === `set ${key} ${value}`);
  if (lost) return `A lost write: the client was told OK for ${shortName(lost)}, and now it is overwritten.`;
  if (refused) return `A false refusal: the client was told NotLeader for ${key}=${value}, and now another reads it. A retry would execute the write twice.`;
  if (newer) return `A stale read: a client was told OK for ${shortName(newer.text)}, and now one reads ${value === 'no value' ? value : `${key}=${value}`}.`;
  return `${text.includes(' both lead ') ? 'Two leaders' : 'Safety is broken'}: ${text.replace('panicked', 'an assertion fails')}.`;
}

function describeCluster() {
  const up = serversNow().filter(id => !isStopped(id));
  const reach = id => votersOf(stateNow(id)).filter(other => up.includes(other) && !isCut(id, other) && !isCut(other, id)).length;
  const hasMajority = id => reach(id) * 2 > votersOf(stateNow(id)).length;
  const [leader, deposed] = leadersNow();

  if (!up.length) return 'All servers are down, but their disks keep their logs. Click one to start it.';
  if (deposed) return `n${leader} leads term ${stateNow(leader).term}. n${deposed} has not heard of that, and still believes that it leads.`;
  if (leader && !hasMajority(leader)) return `The leader's side has only ${tally(reach(leader), stateNow(leader), 'servers')}. A commit needs a majority.`;
  if (leader) return `n${leader} leads. Its heartbeats keep refilling the election timers of its followers.`;
  if (!up.some(hasMajority)) return 'No server can reach a majority, and an election needs one.';
  return `${up.length} ${up.length > 1 ? 'servers' : 'server'}, and no leader. Each ring is a timer: the first to run out starts an election.`;
}
