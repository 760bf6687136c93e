// The parts of an open server, as HTML. They only show what is recorded, and mark what differs from an earlier state.
const WRITES_SHOWN = 3;
const PROPOSALS_SHOWN = 4;
const NAMES_CHARS_MAX = 16;
/** Each of these parts of a `Ready` keeps its row, even while it is empty. */
const READY_ROWS = ['write', 'messages', 'apply'];

/** @param {string} text */
const remark = text => `<p class="remark">${escape(text)}</p>`;

/** @param {number} count */
const andMore = count => count > 0 ? remark(`and ${count} more`) : '';

/** @param {number | null} id */
const voteName = id => id ? `n${id}` : 'none';

/**
 * @param {string | number | undefined} value
 * @param {string | number | undefined} earlier
 */
const marked = (value, earlier) => `<b class="${classes({ changed: value !== earlier })}">${escape(value ?? '–')}</b>`;

/** @param {[name: string, value: string | number, earlier: string | number][]} rows */
const numbersPart = rows => rows.map(([name, value, earlier]) => `<div><dt>${name}</dt><dd>${marked(value, earlier)}</dd></div>`).join('');

/** @param {ClientRequest[]} waiting */
function inboxPart(waiting) {
  let html = '';
  for (const { from, text } of waiting.slice(0, WRITES_SHOWN)) {
    html += `<span class="token" data-token="request ${from}" data-from="client">${escape(shorten(shortName(text), 9))}</span>`;
  }
  return html ? html + andMore(waiting.length - WRITES_SHOWN) : remark('no writes');
}

/**
 * @param {ServerState} state
 * @param {ReturnType<typeof followInbox>['origins']} origins
 */
function proposalsPart({ proposals }, origins) {
  if (!isStores()) return remark("Raft's core has no clients.");

  let html = '';
  for (const [index, term] of proposals.slice(0, PROPOSALS_SHOWN)) {
    const name = escape(entryName(index, term));
    const source = `request ${origins.get(`${index}@${term}`)?.from}`;
    html += `<span class="token ${tint(term)}" data-token="proposal ${index}@${term}" data-from="${source}"><small>${index}@${term}</small> ${name}</span>`;
  }
  return html ? html + andMore(proposals.length - PROPOSALS_SHOWN) : remark('none');
}

/**
 * Shows the latest request to a server, or its latest answer. The clients of a batch share one token.
 * @param {number} id
 */
function clientPart(id) {
  const e = lastEventOf(id, at => Boolean(events[at].client));
  const request = requestAt.get(e);
  if (!request) return '';

  const batch = events[e].answer ? toldAlike(request) : [request];
  const names = batch.map(({ text }) => shorten(shortName(text), 12)).join(', ');
  const what = batch.length > 1 && names.length > NAMES_CHARS_MAX ? `${batch.length} clients` : escape(names);
  const { answer = '', entry, text } = events[e];
  if (!answer) return `<span class="token asking" data-token="client">client: ${what} …</span>`;

  const look = classes({ passed: answer === 'done', failed: answer !== 'done' && answer !== 'unknown' });
  const number = text.match(/: done, (-?\d+)$/)?.[1];
  const result = escape(request.value ?? number ?? (answer === 'done' ? 'OK' : answer));
  return `<span class="token told ${look}" data-token="answer ${e}" data-from="memory ${entry?.join('@')}">${what} → ${result}</span>`;
}

/** @param {ReadyPart[]} ready */
function readyPart(ready) {
  let html = '';
  for (const name of new Set([...READY_ROWS, ...ready.map(([part]) => part)])) {
    const text = ready.filter(([part]) => part === name).map(([, contents]) => contents).join('; ');
    html += `<div class="${classes({ unused: !text })}"><dt>${escape(name)}</dt><dd>${escape(text || '–')}</dd></div>`;
  }
  return html;
}

/**
 * @param {ServerState} state
 * @param {ServerState} earlier
 */
function keysPart({ keys, log, applied }, earlier) {
  if (!keys) return remark("Raft's core has no keys.");

  const known = new Map(earlier.keys?.pairs);
  const source = `memory ${applied}@${termAt(log, applied)}`;
  let html = '';
  for (const [key, value] of keys.pairs) {
    const text = escape(`${key} = ${value}`);
    html += `<span class="${classes({ token: true, changed: known.get(key) !== value })}" data-token="key ${text}" data-from="${source}">${text}</span>`;
  }
  return html ? html + andMore(keys.count - keys.pairs.length) : remark('none');
}

/**
 * Shows the log in memory or on disk. A new entry comes from its proposal, or from memory.
 * @param {'memory' | 'disk'} where
 * @param {ServerState} state
 * @param {number[]} columns
 */
function logPart(where, state, columns) {
  const log = where === 'disk' ? state.disk : state.log;
  const source = where === 'disk' ? 'memory' : 'proposal';

  let html = '';
  for (const index of columns) {
    const term = termAt(log, index);
    let entry = index < log.first ? '<span class="gap" title="in the snapshot">…</span>' : '<span class="gap"></span>';
    if (term !== undefined) {
      const name = escape(entryName(index, term));
      const isFirm = where === 'memory' && index <= state.commit && state.role !== 'stopped';
      const look = classes({ firm: isFirm, unsaved: termAt(state.disk, index) !== term, blank: name.length > 4 });
      entry = `<span class="slot ${tint(term)} ${look}" title="Entry ${index}, term ${term}: ${name}"`
        + ` data-token="${where} ${index}@${term}" data-from="${source} ${index}@${term}"><i>${name}</i><small>${term}</small></span>`;
    }
    html += `<li><span class="index">${index}</span>${entry}</li>`;
  }
  return html;
}

/**
 * @param {number} id
 * @param {ServerState} state
 * @param {ServerState} earlier
 */
function followersPart(id, state, earlier) {
  if (state.role !== 'leader') return remark('Only a leader tracks them.');
  const followers = state.matched.map(([peer]) => peer).filter(peer => peer !== id);
  if (!followers.length) return remark('none');

  /** @type {(name: string, field: 'next' | 'matched') => string} */
  const row = (name, field) => {
    const cells = followers.map(peer => `<td>${marked(new Map(state[field]).get(peer), new Map(earlier[field]).get(peer))}</td>`);
    return `<tr><th scope="row">${name}</th>${cells.join('')}</tr>`;
  };
  const names = followers.map(peer => `<th scope="col">n${peer}</th>`).join('');
  return `<table><tr><th></th>${names}</tr>${row('next', 'next')}${row('match', 'matched')}</table>`;
}

/**
 * Names what a server has in memory, but not yet on disk.
 * @param {ServerState} state
 */
function unsyncedIn({ term, vote, log, disk }) {
  const names = [];
  if (term !== disk.term) names.push(`term ${term}`);
  if (vote && (vote !== disk.vote || term !== disk.term)) names.push(`the vote for n${vote}`);
  if (log.first > disk.last + 1) names.push('a snapshot');
  for (const index of indexes(Math.max(log.first, disk.first), log.last)) {
    if (termAt(log, index) !== termAt(disk, index)) names.push(`entry ${index}`);
  }
  return inWords(names);
}

/**
 * Says what the disk still lacks.
 * @param {ServerState} state
 */
function syncPart(state) {
  const unsynced = unsyncedIn(state);
  return unsynced ? `<p class="pending">Not synced yet: ${unsynced}</p>` : remark('Log, term and vote are synced.');
}

/**
 * Says what a crash has taken.
 * @param {ServerState} state The last one before the crash.
 * @param {number} crash Its event.
 */
function lossPart(state, crash) {
  const unsynced = unsyncedIn(state);
  if (!unsynced) return remark('Log, term and vote were synced.');

  // The operating system outlives a process, and still writes what that has handed to it.
  const maySurvive = /^\s*kill\s|unsynced=kept/.test(run.script[events[crash].line - 1]);
  return maySurvive ? `<p class="pending">Not synced, but may survive: ${unsynced}</p>` : `<p class="failed">Never synced, so lost: ${unsynced}</p>`;
}
