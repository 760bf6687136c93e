// The view inside a server: which one is open, when time stops for it, and how a write moves through its parts.
const MOVE_MS = 600;
const LOG_COLUMNS = 5;
/** @type {(keyof ServerState)[]} */
const SHOWN_FIELDS = ['role', 'term', 'vote', 'log', 'disk', 'commit', 'applied', 'matched', 'proposals'];

/**
 * The server that the user has opened, or 0 after closing it. Until then, the captions choose.
 * @type {number | undefined}
 */
let insideChoice;
/**
 * What the view shows. Most frames change none of this.
 * @type {{ run: Run, id: number, position: number, chapter: number } | undefined}
 */
let insideDrawn;

/** Returns the open server, or 0. A caption opens one with the words "Inside n2", and the first of them does so from the start. */
function openServer() {
  let named = 0;
  for (const [n, { text }] of chapters.entries()) {
    if (named && n > chapter) break;
    named = Number(text.match(/\bInside n(\d)\b/)?.[1] ?? named);
  }
  const id = insideChoice ?? named;
  return servers.includes(id) ? id : 0;
}

/** @param {number} id The server to open, or 0 to close the view. */
function lookInside(id) {
  if (!id && $('inside').contains(document.activeElement)) $('pause').focus();
  insideChoice = id;
  rememberRun('replaceState');
  drawView();
}

/**
 * Returns the latest event of a server for which `isWanted` holds, or -1.
 * @param {number} id
 * @param {(e: number) => boolean} isWanted
 */
const lastEventOf = (id, isWanted) => turns.get(id)?.findLast(e => e <= position && isWanted(e)) ?? -1;

/**
 * Returns whether an event is a step of the open server's work. Heartbeats are not.
 * @param {number} e
 */
function isStepInside(e) {
  const { server, client, ready } = events[e];
  if (server !== openServer()) return false;

  const earlier = stateAt(server, e - 1);
  const state = stateAt(server, e);
  const hasWork = ready?.some(([part]) => part !== 'messages');
  return Boolean(client || hasWork || earlier && SHOWN_FIELDS.some(field => state?.[field] !== earlier[field]));
}

function drawInside() {
  const id = openServer();
  update($('cluster'), { class: classes({ opened: id > 0 }) });
  const drawn = insideDrawn?.run === run && insideDrawn.id === id ? insideDrawn : undefined;
  if (drawn?.position === position && drawn.chapter === chapter) return;
  insideDrawn = { run, id, position, chapter };
  if (!id) return;

  const known = boxesOfTokens();
  const state = stateAt(id, position);
  drawInsideHead(id, state);
  if (state) drawInsideParts(id, state);
  if (drawn && drawn.position < position && !prefersStillness()) moveNewTokens(known);
}

/**
 * @param {number} id
 * @param {ServerState | undefined} state
 */
function drawInsideHead(id, state) {
  const isDown = state?.role === 'stopped';
  update($('inside'), { class: classes({ down: isDown, unborn: !state }), 'aria-label': `Inside n${id}` });
  place($('inside-tabs'), 'button', servers.map(other => ({ key: other, type: 'button', 'data-inside': other, 'aria-pressed': other === id, html: `n${other}` })));
  update($('inside-role'), { html: isDown ? 'crashed' : escape(state?.role ?? 'not started') });
  update($('memory-title'), { html: isDown ? 'Memory: lost' : 'Memory' });
  update($('time-out'), { 'aria-disabled': !state?.timer });
  update($('power'), { html: isDown ? 'Start' : 'Cut the power', 'aria-disabled': !state });
}

/**
 * @param {number} id
 * @param {ServerState} state
 */
function drawInsideParts(id, state) {
  // Changes are marked from the start of the caption, or else for the latest step.
  const since = chapters.length ? chapters[chapter].from : lastEventOf(id, isStepInside);
  const earlier = stateAt(id, since - 1) ?? state;

  // The log that a crash has taken stays in the picture, struck out.
  const crash = lastEventOf(id, e => crashAt(e) !== undefined);
  const lost = state.role === 'stopped' ? stateAt(id, crash - 1) : undefined;
  const log = lost?.log ?? state.log;
  const first = Math.max(1, log.first - 1, log.last - LOG_COLUMNS + 1);
  const columns = indexes(first, first + LOG_COLUMNS - 1);

  // Both logs have the same columns, unless the end of the disk's would be outside of them.
  const { disk } = state;
  const diskFirst = disk.last >= first && disk.last < first + LOG_COLUMNS ? first : Math.max(1, disk.last - LOG_COLUMNS + 1);

  const handed = lastEventOf(id, e => e > crash && Boolean(events[e].ready));
  update($('ready-card'), { class: classes({ card: true, fresh: handed >= 0 && handed >= since && isStepInside(handed) }) });

  const { waiting, origins } = followInbox(id, crash);
  const parts = {
    inbox: inboxPart(waiting),
    proposals: proposalsPart(state, origins),
    client: clientPart(id),
    ready: readyPart(events[handed]?.ready ?? []),
    keys: keysPart(state, earlier),
    log: logPart('memory', { ...state, log }, columns),
    numbers: state.role === 'stopped' ? numbersPart(['term', 'vote', 'commit', 'applied'].map(name => [name, '–', '–'])) : numbersPart([
      ['term', state.term, earlier.term],
      ['vote', voteName(state.vote), voteName(earlier.vote)],
      ['commit', state.commit, earlier.commit],
      ['applied', state.applied, earlier.applied],
    ]),
    followers: followersPart(id, state, earlier),
    'disk-log': logPart('disk', state, indexes(diskFirst, diskFirst + LOG_COLUMNS - 1)),
    'disk-numbers': numbersPart([
      ['term', disk.term, earlier.disk.term],
      ['vote', voteName(disk.vote), voteName(earlier.disk.vote)],
      ['commit', disk.commit, earlier.disk.commit],
    ]),
    sync: lost ? lossPart(lost, crash) : syncPart(state),
  };
  for (const [name, html] of Object.entries(parts)) update($(`inside-${name}`), { html });
}

/**
 * Returns the writes that a server has neither proposed nor answered, and the write that each of its proposals stems from.
 * The loop takes its input in order, so a new proposal is the oldest waiting write.
 * @param {number} id
 * @param {number} crash The event of its last crash, or -1.
 */
function followInbox(id, crash) {
  /** @type {ClientRequest[]} */
  let waiting = [];
  /** @type {Map<string, ClientRequest | undefined>} */
  const origins = new Map();

  for (const e of turns.get(id)?.filter(at => at > crash && at <= position) ?? []) {
    for (const [index, term] of stateAt(id, e)?.proposals ?? []) {
      if (!origins.has(`${index}@${term}`)) origins.set(`${index}@${term}`, waiting.shift());
    }

    // A read never waits for the disk, and gets no entry.
    const request = requestAt.get(e);
    if (events[e].client === 'told') waiting = waiting.filter(other => other !== request);
    else if (request && !request.text.startsWith('get ') && stateAt(id, e)?.role !== 'stopped') waiting.push(request);
  }
  return { waiting, origins };
}

/** Returns the requests, proposals, entries and keys in the view, by their names. */
function tokensInside() {
  return new Map([...$('inside').querySelectorAll('[data-token]')].map(token => [token.getAttribute('data-token'), token]));
}

const boxesOfTokens = () => new Map([...tokensInside()].map(([name, token]) => [name, token.getBoundingClientRect()]));

/**
 * Slides each new token from the one that it stems from to its own place. That one may have left the view.
 * @param {ReturnType<typeof boxesOfTokens>} known
 */
function moveNewTokens(known) {
  const tokens = tokensInside();
  const boxes = new Map([...known, ...boxesOfTokens()]);
  for (const [name, token] of tokens) {
    const from = boxes.get(token.getAttribute('data-from'));
    const to = boxes.get(name);
    if (known.has(name) || !from || !to) continue;
    token.animate({ translate: [`${from.x - to.x}px ${from.y - to.y}px`, '0 0'] }, { duration: MOVE_MS / speedNow(), easing: 'ease-in-out' });
  }
}

function startInside() {
  $('time-out').onclick = () => {
    const id = openServer();
    if (stateAt(id, position)?.timer) act(() => [`campaign ${id}`]);
  };
  $('power').onclick = () => {
    const id = openServer();
    if (stateAt(id, position)) toggleServer(id, 'power-off');
  };
}
