// What clicks in the moving view do. Each adds a line to the run's script, and the stores go on from where they are.
// Only a click in the past or in a story runs the script again, up to that moment.
const OPENING = 'stores 5 seed=40 raft=plain compare=off answers=named checks=harm tick=100ms delay=100ms sync=20ms';
// Until the first click, a client writes at these times, so that just watching shows a commit.
const OPENING_WRITES = [2_400_000, 3_870_000];
// A new address keeps the browser busy, so the effect of a click gets this long to appear first.
const PAINT_MS = 50;

let cues = [];
// Whether the run is the opening one, without any click.
let isUntouched = false;
// Whether the script ends in captions of its own. The view then stops at its end.
let isScripted;
// A client has a write, and waits for a leader.
let wantsToWrite = false;

// The jobs that change the run, one after the other.
let jobs = Promise.resolve();
let jobCount = 0;

function enqueue(job) {
  jobCount++;
  return jobs = jobs.then(() => isWatching && !running && job()).catch(reportError).finally(() => jobCount--);
}

async function requestOpening(off) {
  const error = await request(partsOf(OPENING), off);
  if (error) return error;
  setView(true);
  [cues, isUntouched] = [[...OPENING_WRITES], !off];
  return undefined;
}

function startActing() {
  const caption = run.script.findLast(line => line.startsWith('#'));
  isScripted = Boolean(story || caption && caption !== OWN_ACTIONS);
  [cues, isUntouched, wantsToWrite] = [[], false, false];
}

// Runs the stores up to the time in the picture, and sends a write that is due.
function keepRunning() {
  if (jobCount || running) return;
  if (wantsToWrite && leadersNow().length) return write();
  if (isScripted || run.wrong || !isAtEnd()) return;

  if (instant >= cues[0]) enqueue(() => cues.shift() && perform(leadersNow().slice(0, 1).map(writeLine)));
  else if (isStores() ? instant > recordedUntil() : !isPaused) enqueue(() => isAtEnd() && perform(isStores() ? [] : ['tick-all 1', 'stabilize']));
}

// Does what the user has asked for. `lines` returns the commands once it is their turn.
function act(lines) {
  return enqueue(async () => {
    if (run.wrong && position === last) return;
    [cues, isUntouched, notice] = [[], false, ''];
    const before = addressOf(position);
    // The captions end here, but the server that they have opened stays open.
    insideChoice ??= openServer() || undefined;
    endHold();
    await perform(lines());
    if (isWatching) drawView();

    const own = run;
    await new Promise(done => setTimeout(done, PAINT_MS));
    if (run !== own || running) return;
    rememberRun('replaceState', before);
    rememberRun('pushState');
  });
}

// Runs commands at the time in the picture.
async function perform(lines) {
  const timed = isStores() ? [`run until=${instant / 1000}ms`, ...lines] : lines;
  if (isScripted || !isAtEnd() || !isAlive(run)) return replayWith(timed);

  // Time that passes only lengthens the last command.
  const own = run;
  const kept = run.script.findLastIndex(Boolean) + 1;
  const linesBefore = isStores() && /^run until=\d/.test(run.script[kept - 2]) ? kept - 3 : kept;
  const added = timed.flatMap(line => ['', line, '----']);
  const news = await proceed(run, linesBefore, added.join('\n')).catch(() => undefined);
  if (run !== own || running) return undefined;
  // An assertion has failed, and only a whole run records that.
  if (!news) return replayWith(timed);

  // A command that exceeds a limit stays out of the script, so that the link to the run still opens.
  run.wrong = news.wrong;
  if (news.wrong && !news.events.at(-1)?.violation) return undefined;

  run.script.splice(linesBefore, Infinity, ...added);
  const from = last + 1;
  readNews(news);
  addBeats();
  narrate(from);
  instant = Math.max(instant, run.clock?.now ?? timeAt(Math.min(from, last)));
  return catchUp();
}

// Drops the rest of the script, and runs it again with these commands at its end.
async function replayWith(lines) {
  const parts = partsOfRun(run);
  const kept = parts.slice(0, parts.findLastIndex(part => part.isCommand && (isAtEnd() || part.line <= events[position].line)) + 1);
  if (kept.at(-1).text.startsWith('run ')) kept.pop();
  while (!kept.at(-1).isCommand) kept.pop();

  const wasWaiting = wantsToWrite;
  const error = await request(branch(kept, partsOf(lines.join('\n'))), run.off);
  if (error) {
    if (!error.isReplaced) [isPaused, instant] = [true, Math.min(instant, recordedUntil())];
    return showWrong(error);
  }
  wantsToWrite = wasWaiting;
  const first = events.findIndex(event => event.line >= commands[commandsIn(kept).length].line);
  return isStores() || first < 0 ? seek(last, Infinity) : seek(first);
}

// Each write has a value of its own, so that it can be followed through the logs.
function writeLine(id) {
  const values = run.script.slice(0, isAtEnd() ? undefined : events[position].line).map(line => line.match(/^(?:set \w+ x |propose \w+ x)(\d{1,9})$/)?.[1] ?? 0);
  const value = values.reduce((most, value) => Math.max(most, value), 0) + 1;
  return isStores() ? `set ${id} x ${value}` : `propose ${id} x${value}`;
}

// Writes to a server, or to the leader as soon as there is one.
function write(id = leadersNow()[0]) {
  wantsToWrite = !id;
  if (id) act(() => [writeLine(id)]);
}

function toggleServer(id, how = 'kill') {
  const [stop, start] = isStores() ? [how, 'start'] : ['crash', 'restart'];
  act(() => [`${isStopped(id) ? start : stop} ${id}`]);
}

const toggleLink = (a, b) => act(() => [`${isCut(a, b) || isCut(b, a) ? 'connect' : 'cut'} ${a} ${b}`]);

// In a script of the core, one command delivers many messages, so there is no moment at which to drop one.
const canDrop = number => isStores() && messages[number].type !== 'snapshot' && !(messages[number].end <= position);

function dropMessage(number) {
  const { from, to, type } = messages[number];
  const isAlike = other => canDrop(other) && messages[other].from === from && messages[other].to === to && messages[other].type === type;
  act(() => {
    const nth = airborne.filter(isAlike).indexOf(number) + 1;
    return nth ? [`drop ${from}->${to} type=${type} nth=${nth}`] : [];
  });
}

// Puts the leader on the smaller side, where there is the most to see.
function splitCluster() {
  act(() => {
    const ids = serversNow();
    const first = Math.max(0, ids.indexOf(leadersNow()[0]));
    const side = [...ids, ...ids].slice(first, first + Math.max(1, ids.length >> 1));
    return [...cutsNow().length ? ['heal'] : [], `partition ${side.sort().join(' ')}`];
  });
}
