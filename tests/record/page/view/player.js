// The clock of the moving view. It plays the recording, and asks for more when it reaches the end.

// The time in the picture, in microseconds. The last event before it is at `position`.
let instant = 0;
// The latest time that the picture has shown.
let frontier = 0;
const prefersStillness = () => matchMedia('(prefers-reduced-motion: reduce)').matches;
let isPaused = prefersStillness();
// The delay of a message, which takes about a second on the screen, and the time between two ticks.
let hop, tickTime;
// Scripts of the core have no time, so their events get these.
let beats, beatsEnd;
// The captions of a story, the current one, and the seconds since it has appeared and since its last event.
let chapters, chapter, secondsRead, secondsAtRest;
// The messages that may be in the picture, and the first one that hasn't been sent yet.
let airborne, unsent;
// How much longer time stands still for a step inside the open server.
let secondsHeld = 0;

const IDLE_TICKS_PER_SECOND = 2.2;
const WORDS_PER_SECOND = 3.5;
// A story's caption stays this long after its last event.
const REST_SECONDS = 1.5;
// Time slows down this much for a caption that is new to the reader.
const DWELL = .4;
// The steps inside a server are microseconds apart, so time stops this long after each.
const HOLD_SECONDS = .9;

const timeAt = e => events[e].time ?? beats[e];
const recordedUntil = () => run.clock?.now ?? Math.max(timeAt(last), beatsEnd);
const isAtEnd = () => position === last && instant >= recordedUntil();
// Whether an event is at most this many hops old, or belongs to the current caption.
const isFresh = (e, hops) => instant < timeAt(e) + hops * hop || e >= chapters[chapter]?.from;

function startClock() {
  // The network adds up to a quarter to its delay.
  hop = Math.max(100, timeOption('delay', 1000)) * 1.125;
  tickTime = isStores() ? timeOption('tick', 10_000) : 1000;
  [instant, frontier, beats, beatsEnd] = [0, isScripted ? 0 : run.clock?.now ?? 0, [], 0];
  addBeats();

  // Without a rule, only the captions of its own story are still true.
  const isTold = isScripted && (!run.off || story === exampleOf(run.off));
  chapters = isTold ? [{ text: about, from: 0 }, ...steps].filter(({ text }) => text) : [];
  // Harm may follow its cause at once. With a caption of its own, it waits until that of the cause is read.
  if (chapters.length && events[last].violation) chapters.push({ text: describeHarm(events[last]), from: last });
}

function addBeats() {
  if (isStores()) return;
  for (let e = beats.length; e <= last; e++) {
    const sent = beats[messages[events[e].message]?.sent] ?? -hop;
    beats.push(Math.max(instant, (beats[e - 1] ?? 0) + hop / 25, sent + hop));
  }
  beatsEnd = Math.max(beats[last], instant + hop);
}

// Jumps to event `e`, or to a time between that and the next one. A caption without events has to be named.
function seek(e, time = 0, caption) {
  position = Math.max(0, Math.min(last, e));
  const isStart = !position;
  // Each store starts in an event of its own, and a paused picture should have them all.
  while (isStart && / starts$/.test(events[position + 1]?.text) && events[position + 1].line === events[0].line) position++;
  instant = Math.max(timeAt(position), Math.min(Math.round(time), position < last ? timeAt(position + 1) : recordedUntil()));
  chapter = caption ?? (isStart ? 0 : Math.max(0, chapters.findLastIndex(({ from }) => from <= position)));
  [secondsRead, secondsAtRest, secondsHeld, airborne, unsent] = [0, 0, 0, [], 0];
  followMessages();
  drawView();
}

// Lets the time of one frame pass.
function passTime(seconds) {
  secondsRead += seconds;
  secondsHeld = Math.max(0, secondsHeld - seconds);
  if (secondsHeld) return;
  if (position >= chapterEnd()) secondsAtRest += seconds;
  const isRead = secondsRead >= readingTime() && secondsAtRest >= REST_SECONDS;
  if (isRead && chapters[chapter + 1]) [chapter, secondsRead, secondsAtRest] = [chapter + 1, 0, 0];

  // The picture may be a little ahead of the stores, so that it doesn't wait for them in each frame.
  const lead = isScripted || run.wrong || !isStores() ? 0 : Math.max(hop / 4, seconds * pace());
  const limit = restingTime(chapter) + lead;
  // A quick pace must not skip the start of a flight.
  const sending = isIdle() && messages[unsent]?.sent <= last ? timeAt(messages[unsent].sent) : Infinity;
  const shown = instant;
  instant = Math.max(instant, Math.ceil(Math.min(instant + seconds * pace(), limit, sending, cues[0] ?? Infinity)));
  catchUp(shown);
}

// Returns the time at which a caption waits for the next one. A message that arrives with that one stops halfway.
function restingTime(n) {
  const end = chapterEnd(n);
  if (end === last) return recordedUntil();
  // A click at this time must still come before the next event.
  const margin = events[end + 1].message === undefined ? 1 : Math.round(hop / 2);
  return Math.max(timeAt(Math.max(0, end)), timeAt(end + 1) - margin);
}

const chapterEnd = (n = chapter) => chapters[n + 1] ? chapters[n + 1].from - 1 : last;
const readingTime = () => (chapters[chapter]?.text.split(' ').length ?? 0) / WORDS_PER_SECOND;
const isIdle = () => !airborne.some(message => flightOf(message)?.isMoving);

// Returns the microseconds that pass in a second.
function pace() {
  const note = noteNow();
  if (!chapters.length && note?.isFirst && instant < note.time + 1.2 * hop) return hop * DWELL;

  // Where nothing happens for long, only the timers matter.
  const next = position < last ? timeAt(position + 1) : isScripted ? recordedUntil() : Infinity;
  const isQuiet = isIdle() && instant - timeAt(position) > hop / 4 && next - timeAt(position) > 2 * hop;
  const usual = isQuiet ? Math.max(hop, tickTime * IDLE_TICKS_PER_SECOND) : hop;

  const unread = readingTime() - secondsRead;
  return unread > 0 ? Math.max(hop * DWELL, Math.min(usual, (timeAt(Math.max(0, chapterEnd())) - instant) / unread)) : usual;
}

// Moves `position` up to the time. A step inside the open server stops both, but never before the time already `shown`.
function catchUp(shown = instant) {
  const isSettingUp = !chapter && chapters.length > 1;
  while (!secondsHeld && position < chapterEnd() && timeAt(position + 1) <= instant) {
    position++;
    if (!isPaused && !isSettingUp && isStepInside(position)) [secondsHeld, instant] = [HOLD_SECONDS, Math.max(shown, timeAt(position))];
  }
  followMessages();
}

// Prepares for a click while time stands still. The stores may be ahead of the picture: steps that follow at once
// are skipped, which saves a replay, but the click comes before any later ones.
function endHold() {
  if (!secondsHeld) return;
  secondsHeld = 0;
  if (!isScripted && timeAt(last) - timeAt(position) < hop / 100) position = last;
  else instant = timeAt(position);
}

function followMessages() {
  frontier = Math.max(frontier, instant);
  for (; messages[unsent]?.sent <= position; unsent++) airborne.push(unsent);
  airborne = airborne.filter(flightOf);
}

// Returns the `share` of its way that a message has travelled, or nothing once it is gone. A lost one fades.
function flightOf(number) {
  const { from, to, sent, end, lost } = messages[number];
  if (from === to || !servers.includes(to) || end <= position && !lost) return undefined;
  const start = timeAt(sent);
  const stop = end <= last ? timeAt(end) : isStores() ? run.clock?.due[number] ?? start + hop : Infinity;

  // A cut link loses a message at once. The picture takes it as far as the cut.
  const isBlocked = lost && (stop === start || !isStores() && isCut(from, to));
  const gone = isBlocked ? start + hop * .4 : stop;
  const fading = lost ? Math.max(0, instant - gone) / (hop * .3) : 0;
  if (fading >= 1) return undefined;

  // A message that is held back waits halfway.
  const time = Math.min(instant, gone);
  const isHeld = gone - start > 3 * hop;
  const share = isHeld ? Math.max(Math.min(.5, (time - start) / hop), lost ? 0 : 1 - (stop - time) / hop)
    : (time - start) / Math.max(stop - start, lost ? hop : 1);
  return { share, fading, isMoving: !isHeld || share !== .5, isLost: lost && instant >= gone };
}
