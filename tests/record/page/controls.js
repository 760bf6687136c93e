// Navigation: buttons, keys, the slider and the choice of the view.
let position = 0;
let timer;
// Whether the page shows the moving view instead of Details.
let isWatching = false;

const [PLAY_SIGN, PAUSE_SIGN] = ['M6 3.5v11L14.5 9z', 'M5 3.5h3v11H5zM10 3.5h3v11h-3z'];
const isCompact = () => innerWidth <= 1180 || document.body.matches('.long-code');

function show(e, time) {
  if (isWatching) return seek(e, time);
  position = Math.max(0, Math.min(last, e));
  focusOn(events[position].focus);
  document.body.classList.toggle('compact', isCompact());
  $('time').value = position;
  $('count').textContent = `${position} / ${last}`;
  $('say').textContent = events[position].text;
  drawScript(position);
  drawActions();
  if (run.beside) return showPair(position);

  drawRing(position);
  drawEvent(position);
  drawLegend(position);
  drawStory(position);

  // These measure the page, so they come last. The lanes take the height that is left.
  drawLogs(position);
  scrollStory();
  markFault(position);
  drawLanes(position);
}

function go(e) {
  if (e === undefined || e === position) return;
  show(e);
  rememberRun('replaceState');
  window.onGo?.(position);
}

// Scrolls to the sentence of the current event, which may be far above the link or button that has led to it.
const revealEvent = () => (isNarrow() ? window : $('event')).scrollTo(0, 0);

// Goes to the next event. In the live lab, this continues the run after the last event.
const canGoOn = () => position < columns.at(-1) || live && isStores();
const goOnce = () => position < columns.at(-1) ? go(beside(position, 1)) : canGoOn() && goOn();

function play(on = !timer) {
  clearInterval(timer);
  timer = on && canGoOn() ? setInterval(() => {
    goOnce();
    if (!canGoOn()) play(false);
  }, 800) : undefined;
  $('play').setAttribute('d', timer ? PAUSE_SIGN : PLAY_SIGN);
  $('play').closest('button').setAttribute('aria-label', timer ? 'Pause' : 'Play');
}

// Returns the previous or next event that is the main one of a step.
const stepFrom = way => way > 0
  ? steps.find(step => step.main > position)?.main ?? last
  : steps.findLast(step => step.main < position)?.main ?? 0;

// Returns the previous or next event of a server.
const nextOf = id => id && (changes.get(id).find(e => e > position) ?? changes.get(id)[0]);

const MOVES = {
  play: () => play(),
  back: () => go(beside(position, -1)),
  on: goOnce,
  'step-back': () => go(stepFrom(-1)),
  'step-on': () => go(stepFrom(1)),
};

const KEYS = [
  ['Space', 'play or pause', MOVES.play, ' '],
  ['← →', 'previous or next event'],
  ['', '', MOVES.back, 'ArrowLeft'],
  ['', '', MOVES.on, 'ArrowRight'],
  ['Shift ← →', 'previous or next step of the story'],
  ['', '', MOVES['step-back'], 'Shift+ArrowLeft'],
  ['', '', MOVES['step-on'], 'Shift+ArrowRight'],
  ['[', 'go to the cause', () => go(causeOf(position)), '['],
  [']', 'go to the effect', () => go(effectOf(position)), ']'],
  live ? ['1–9', 'choose a server to act on'] : ['1–9', 'next event of that server'],
  ['Home End', 'first or last event'],
  ['', '', () => go(0), 'Home'],
  ['', '', () => go(last), 'End'],
  ['?', 'show these keys', showKeys, '?'],
  ['/', 'type a line of script', () => $('line').focus(), '/'],
  ['Shift E', 'edit the whole script', openEditor, 'E'],
].filter(key => live || !['/', 'E'].includes(key[3]));

addEventListener('keydown', onKey);
function onKey(event) {
  if (!run || event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]') || event.target === $('line')) return;
  if (isWatching) return onViewKey(event);
  if (event.key === ' ' && event.target.closest?.('button, select, summary')) return;
  const name = event.shiftKey && event.key.startsWith('Arrow') ? `Shift+${event.key}` : event.key;
  const server = servers.find(id => String(id) === event.key);
  const button = document.querySelector(`[data-act="${CSS.escape(name)}"]`);
  const move = server ? () => live ? choose(server) : go(nextOf(server)) : KEYS.find(key => key[3] === name)?.[2];
  if (!move && !button) return;
  event.preventDefault();
  move ? move() : button.click();
}
document.querySelectorAll('[data-go]').forEach(button => { button.onclick = MOVES[button.dataset.go]; });
$('time').oninput = () => go(+$('time').value);
$('steps').onscroll = markMore;
$('lanes').onclick = event => go(eventAt(event));
$('logs').onclick = ({ target }) => go(hasRegions() ? nextInRegion(target) : nextOf(+target.closest('[data-server]')?.dataset.server));
// In an `<iframe srcdoc>`, the browser would follow a link to an event by loading the outer page.
addEventListener('click', event => {
  const link = event.target.closest?.('a[href^="#e"]');
  if (!link) return;
  const e = +link.getAttribute('href').slice(2);
  event.preventDefault();
  if (event.ctrlKey || event.metaKey || event.shiftKey) return open(addressOf(e));
  go(e);
  revealEvent();
});
$('help').onclick = showKeys;

function showKeys() {
  const rows = (isWatching ? VIEW_KEYS : KEYS).filter(key => key[0]).map(([key, does]) => `<dt><kbd>${key}</kbd></dt><dd>${does}</dd>`);
  $('keys').innerHTML = `<h2>Keys</h2><dl>${rows.join('')}</dl><form method="dialog"><button class="btn">Close</button></form>`;
  $('keys').showModal();
}

function setRun(next, ofStory) {
  story = ofStory;
  $('wrong').textContent = live && !next.beside && next.wrong || '';
  read(next);
  drawPair();
  drawRun();
  if (MODULE) setView(isWatching);
}

function setView(wantsToWatch) {
  const wasWatching = isWatching;
  isWatching = wantsToWatch && canWatch();
  document.body.classList.remove('loading');
  document.body.classList.toggle('watching', isWatching);
  $('view').textContent = isWatching ? 'Details' : 'Watch';
  if (isWatching) {
    play(false);
    startWatching();
  } else if (wasWatching) {
    setRun(run, story);
  }
}

function showText(title, text) {
  $('reading-title').textContent = title;
  $('reading-text').textContent = text;
  $('reading').showModal();
}

// Draws everything that doesn't depend on the current event.
function drawRun() {
  $('title').textContent = run.title;
  document.title = `${run.title} · raftkv lab`;
  $('time').max = last;
  $('silence').hidden = clock(0) === undefined;
  $('ramp').hidden = !isTimed();
  $('stopped').hidden = !live && !events.some((_, e) => crashAt(e) !== undefined || servers.some(id => stateAt(id, e)?.role === 'stopped'));
  $('form').hidden = !live && !commands.length;
  // A failure that shows a whole function gets a panel that is wide enough for it.
  document.body.classList.toggle('long-code', events.some(({ violation, why }) => violation && run.rules?.[why?.rule]?.code?.length));
  drawOverview();
  drawFaultList();
  $('fault').hidden = !faults.length;
  $('handed').hidden = !events.some(event => event.ready?.length);
}

// A failed run opens at its failure, and two runs where they first differ.
function firstShown() {
  const failure = events.findIndex(event => event.violation);
  return failure < 0 ? firstDifference() ?? 0 : failure;
}

// Shows a run that was requested, from its beginning. A recorded story needs no waiting.
function begin(outcome) {
  if (outcome instanceof Promise) return outcome.then(begin);
  if (outcome) return showWrong(outcome);

  play(false);
  if (isWatching) watchFromStart(); else show(firstShown());
  revealEvent();
  return rememberRun('pushState');
}

addEventListener('popstate', openAddress);
addEventListener('resize', () => run && !isWatching && show(position));
startStories();
startLive();
if (MODULE) startView();
if (runs.length) openAddress();
