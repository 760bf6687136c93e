// Tests for the view inside a server, and for stepping through stories.
const PROPOSAL_STORIES = ['write', 'replaced_command', 'deposed_leader', 'overtaken', 'duplicate'];

/** @param {string} selector */
const textIn = selector => textsOf(selector).join();

/** @param {string} name */
const watchStory = name => openLink(`#story=stories/${name}&t=0`);

/** @param {'ArrowLeft' | 'ArrowRight'} key */
function stepBy(key) {
  press(key);
  return jobs;
}

async function checkInside() {
  for (const name of [...PROPOSAL_STORIES, 'power_failure', 'unsynced_vote', 'batching', 'snapshot']) {
    await watchStory(name);
    expect($('inside').checkVisibility() && all('#tour a').length, `${name} does not open inside a server, or has no link to the tour`);
    for (const id of servers) compareWithNativeRun(name, id);
  }
  await checkCaptionsOfSyncs();
  await checkInbox();
  await checkRepliesOfBatch();
  await checkPathOfWrite();
  await checkInsideControls();
  await checkInsideText();
  await checkStepping();
}

/**
 * Compares the view after each event of a server with the run of the native build, which the page has never read.
 * @param {string} name
 * @param {number} id
 */
function compareWithNativeRun(name, id) {
  const real = new Map(native).get(`stories/${name}.txt`);
  if (!real) throw new Error(`${name} has no native run`);
  const state = /** @type {ServerState} */ ({});
  /** @type {ReadyPart[]} */
  let ready = [];

  /** @type {(index: number, term: number) => string} */
  const command = (index, term) => shortName(real.entries[`${index}@${term}`] ?? '');
  /** @type {(log: Log) => string[]} */
  const tail = log => indexes(log.first, log.last).map(index => `${index}${command(index, termAt(log, index) ?? 0)}${termAt(log, index)}`).slice(-LOG_COLUMNS);
  /** @type {(hardState: HardState) => (string | number)[]} */
  const numbers = ({ term, vote, commit }) => [term, vote ? `n${vote}` : 'none', commit];

  lookInside(id);
  for (const [e, event] of real.events.entries()) {
    if (!event.states?.[id]) continue;
    Object.assign(state, event.states[id]);
    const isDown = state.role === 'stopped';
    ready = isDown ? [] : event.ready ?? ready;
    seek(e);

    const firstOnDisk = Number(textsOf('#inside-disk-log .index')[0]);
    const expected = {
      '#inside-proposals .token': state.proposals.slice(0, PROPOSALS_SHOWN).map(([index, term]) => `${index}@${term} ${command(index, term)}`),
      '#inside-keys .token': state.keys?.pairs.map(pair => pair.join(' = ')),
      '#inside:not(.down) #inside-log li:has(.slot)': isDown ? [] : tail(state.log),
      '#inside-disk-log li:has(.slot)': tail({ ...state.disk, first: Math.max(state.disk.first, firstOnDisk) }),
      '#inside-numbers dd': isDown ? '–,–,–,–' : [...numbers(state), state.applied],
      '#inside-disk-numbers dd': numbers(state.disk),
      '#inside-followers td': [...state.next, ...state.matched].filter(([peer]) => peer !== id).map(([, index]) => index),
    };
    const where = `${name}, event ${e}, n${id}`;
    expect(firstOnDisk <= Math.max(state.disk.first, state.disk.last), `${where}: the end of the log on disk is hidden`);
    for (const [part, values] of Object.entries(expected)) expect(textIn(part) === `${values}`, `${where}: ${part} shows ${textIn(part)} instead of ${values}`);

    const { origins } = followInbox(id, lastEventOf(id, at => crashAt(at) !== undefined));
    for (const [index, term, text] of state.proposals) expect(origins.get(`${index}@${term}`)?.text === text, `${where}: ${text} has not come from the inbox`);

    const rows = textsOf('#inside-ready div:not(.unused)');
    const hasAll = ready.every(([part, text]) => rows.some(row => row.startsWith(part) && row.includes(text)));
    expect(hasAll && rows.length === new Map(ready).size, `${where}: the Ready is ${rows} instead of ${ready}`);
  }

  // The command `state` asks Raft itself, so this also checks the recorder.
  const printed = run.outputs.trim().split('\n').slice(-servers.length).find(line => line.startsWith(`n${id}@`));
  const [term, , commit, applied] = textsOf('#inside-numbers dd');
  const end = `${textsOf('#inside-log li:has(.slot) .index').at(-1) ?? 0}@${textsOf('#inside-log small').at(-1) ?? 0}`;
  const line = `n${id}@${term} ${textIn('#inside-role')} last=${end} commit=${commit} applied=${applied}`;
  expect(state.role === 'stopped' || line === printed, `${name} ends with ${line} instead of ${printed}`);
}

/** These captions only hold between two syncs, which the outputs of their scripts don't show. */
async function checkCaptionsOfSyncs() {
  const unsyncedByCaption = { write: ['', 'n1', 'n1,n2,n3', 'n2,n3', ''], power_failure: ['n1,n2'] };
  for (const [name, captions] of Object.entries(unsyncedByCaption)) {
    await watchStory(name);
    for (const expected of captions) {
      await stepBy('ArrowRight');
      const unsynced = textIn('[data-log]:has(.unsaved) b');
      expect(unsynced === expected, `${name}, caption ${chapter + 1}: the unsynced logs are ${unsynced} instead of ${expected}`);
    }
  }
}

/** Writes wait in the inbox during a sync, and leave it with a Ready, a refusal or a crash. */
async function checkInbox() {
  await watchStory('batching');
  for (const [waiting, written] of [['', 'entry 2'], ['b=2,c=3,d=4', 'entry 2'], ['', 'entries 3 to 5']]) {
    await stepBy('ArrowRight');
    expect(textIn('#inside-inbox .token') === waiting, `batching, caption ${chapter + 1}: the inbox has ${textIn('#inside-inbox')}`);
    expect(textIn('#inside-ready').startsWith(`write${written}`), `batching, caption ${chapter + 1}: the Ready is ${textIn('#inside-ready')}`);
  }

  await stepBy('ArrowLeft');
  await tap('#power');
  expect(!textIn('#inside-inbox .token'), 'the inbox survives a crash');

  await watchStory('replaced_command');
  await stepBy('ArrowRight');
  expect(textIn('#inside-client').includes('NotLeader') && !textIn('#inside-inbox .token'), 'a refused write stays in the inbox');

  press('?');
  expect(textIn('#keys[open]').includes('look inside'), 'the moving view does not list its keys');
  all('#keys button')[0].click();
}

/** A follower sends one acknowledgement while it holds back the next, and the leader answers three clients at once. */
async function checkRepliesOfBatch() {
  await watchStory('batching');
  for (let n = 0; n < 4; n++) await stepBy('ArrowRight');
  const [write, messages] = textsOf('#inside-ready dd');
  expect(write.includes('up to entry 5') && messages.includes('up to entry 2'), `batching: n2 writes ${write}, and sends ${messages}`);

  for (let n = 0; n < 2; n++) await stepBy('ArrowRight');
  expect(textIn('#inside-client') === 'b=2, c=3, d=4 → OK', `batching: the answers are ${textIn('#inside-client')}`);
}

/** Most stages of a write take microseconds, but each must get frames of its own. */
async function checkPathOfWrite() {
  await startAfresh();
  expect(!$('inside').checkVisibility(), 'the opening view has an open server');
  await tap(`.lens[data-inside="${all('.machine.is-leader')[0].dataset.machine}"] .halo`);
  expect(textIn('#inside-role') === 'leader' && !all('.is-stopped').length, 'the lens does not open the leader, or crashes it');

  const stages = [
    ['#inside-client', 'x=2 …'],
    ['#inside-proposals', '3@1 x=2'],
    ['#inside-disk-log', 'x=2'],
    ['#inside-log .firm', 'x=2'],
    ['#inside-ready', 'applyentry 3'],
    ['#inside-keys', 'x = 2'],
    ['#inside-client', 'x=2 → OK'],
  ];
  /** @type {(stage: string[]) => boolean} */
  const isShowing = ([part, text]) => textIn(part).includes(text);

  await tap('#write');
  for (const [n, stage] of stages.entries()) {
    await watchUntil(() => isShowing(stage), `a write never shows as ${stage}`);
    expect(!stages.slice(n + 1).some(isShowing), `a write does not stop at ${stage}`);
    if (stage[0] === '#inside-disk-log') expect($('inside-disk-log').getAnimations({ subtree: true }).length, 'an entry does not move to the disk');
  }
}

/** Goes on with the open leader of `checkPathOfWrite`. */
async function checkInsideControls() {
  await tap('#write');
  await watchUntil(() => textIn('#inside-log .unsaved i') === 'x=3', 'no entry is only in memory');
  await tap('#power');
  expect(textIn('#inside-sync').endsWith('lost: entry 4') && !textIn('#inside-keys .token'), `after a power failure: ${textIn('#inside-sync')}`);
  expect(textIn('#forgotten').includes('from 3 to 2'), 'a commit index falls without a word');
  await tap('#power', 'Start');
  expect(textIn('#inside-log i') === 'no-op,x=1,x=2', `the log after a power failure is ${textIn('#inside-log i')}`);

  await tap('#inside-tabs button', 'n4');
  await tap('#time-out');
  expect(textIn('#inside-role') === 'candidate', 'a click does not force a timeout');
  await openLink(location.hash);
  expect(textIn('#inside-tabs [aria-pressed=true]') === 'n4' && $('inside').checkVisibility(), 'a link does not restore the open server');
  await tap('#inside [data-inside="0"]');
  expect(!$('inside').checkVisibility(), 'the view does not close');

  // The next event after this caption is the sync.
  await watchStory('replaced_command');
  for (let n = 0; n < 4; n++) await stepBy('ArrowRight');
  await tap('#power');
  expect(textIn('#inside-sync').endsWith('lost: entry 2'), `after a power failure in a story: ${textIn('#inside-sync')}`);
}

async function checkInsideText() {
  const writes = indexes(1, 9).map(n => `set 1 k${n} 1`);
  const script = ['# Inside n1 <u>', 'stores 1', 'run 300ms', 'set 1 "><u> <u>', 'run 20ms', 'get 1 "><u>', 'run 5ms', ...writes, 'run 20ms'];
  await openLink(`#script=${encodeURIComponent(script.join('\n'))}&t=0`);
  for (const e of events.keys()) {
    seek(e);
    expect(!all('#cluster u').length, 'a key or a value becomes markup inside a server');
  }
  expect(/^"><u> = <u>k1 = 1.*and 2 more$/.test(textIn('#inside-keys')), `ten keys show as ${textIn('#inside-keys')}`);
}

/** Follows "Next story" through the whole menu. */
async function checkStepping() {
  const sight = () => `${position} ${textIn('#caption, #rows, .opened #inside')}`;
  const unseen = new Set(runs.filter(known => !known.isExtra));

  await watchStory('election');
  while (story && unseen.delete(story)) {
    if (!isWatching) {
      all('.onward button')[0].scrollIntoView({ block: 'center' });
      await tap('.onward button');
      continue;
    }

    const sights = [];
    for (const { text } of chapters.slice(1)) {
      await stepBy('ArrowRight');
      expect(isPaused && textIn('#caption').endsWith(text), `${run.title}: no step stops at: ${text}`);
      sights.push(sight());
    }
    for (const earlier of sights.toReversed()) {
      expect(sight() === earlier, `${run.title}: caption ${chapter + 1} differs on the way back`);
      await stepBy('ArrowLeft');
    }
    seek(last);
    await tap('#next-story');
  }
  expect(!unseen.size, `no story leads to ${[...unseen].map(({ title }) => title)}`);
}

/** Checks the view in the size and the colours of its frame. */
async function checkInsideFit() {
  for (const name of [...PROPOSAL_STORIES.slice(0, 3), 'power_failure', 'batching']) {
    await watchStory(name);
    for (let n = 1; n < chapters.length; n++) {
      await tap('#caption-on');
      for (const animation of document.getAnimations()) animation.finish();
      expect(chapter === n, `${name}: the button does not lead to caption ${n + 1}`);
      for (const part of all('html, #inside-head, .card')) expect(part.scrollWidth <= part.clientWidth, `${name}: ${part.id || part.className || 'the page'} is too wide`);
      checkContrasts();
    }
  }
}
