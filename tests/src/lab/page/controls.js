// Navigation: buttons, keys, the slider and the address.
let position = 0;
let timer;

const isCompact = () => innerWidth <= 1180 || document.body.matches('.long-code');

function show(e) {
  position = Math.max(0, Math.min(last, e));
  focusOn(events[position].focus);
  document.body.classList.toggle('compact', isCompact());
  $('time').value = position;
  $('count').textContent = `${position} / ${last}`;
  $('say').textContent = events[position].text;
  drawRing(position);
  drawEvent(position);
  drawScript(position);
  drawLegend(position);
  drawActions();
  drawStory(position);

  // These measure the page, so they come last. The lanes take the height that is left.
  drawLogs(position);
  scrollStory();
  markFault(position);
  drawLanes(position);
  window.onShow?.(position);
}

function go(e) {
  if (e === undefined || e === position) return;
  show(e);
  setAddress('replaceState', `#e${position}`);
}

// Scrolls to the sentence of the current event, which may be far above the link or button that has led to it.
const revealEvent = () => (isNarrow() ? window : $('event')).scrollTo(0, 0);

function setAddress(how, address) {
  try {
    history[how](null, '', address);
  } catch {
    // A page in an `<iframe srcdoc>` has no address, and works without one.
  }
}

// Goes to the next event. In the live lab, this continues the run after the last event.
const canGoOn = () => position < columns.at(-1) || live && isStores();
const goOnce = () => position < columns.at(-1) ? go(beside(position, 1)) : canGoOn() && goOn();

function play(on = !timer) {
  clearInterval(timer);
  timer = on && canGoOn() ? setInterval(() => {
    goOnce();
    if (!canGoOn()) play(false);
  }, 800) : undefined;
  $('play').setAttribute('d', timer ? 'M5 3.5h3v11H5zM10 3.5h3v11h-3z' : 'M6 3.5v11L14.5 9z');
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
  ['?', 'show these keys', () => $('keys').showModal(), '?'],
  ['/', 'type a line of script', () => $('line').focus(), '/'],
  ['Shift E', 'edit the whole script', openEditor, 'E'],
].filter(key => live || !['/', 'E'].includes(key[3]));

addEventListener('keydown', event => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]') || event.target === $('line')) return;
  if (event.key === ' ' && event.target.closest?.('button, select, summary')) return;
  const name = event.shiftKey && event.key.startsWith('Arrow') ? `Shift+${event.key}` : event.key;
  const server = servers.find(id => String(id) === event.key);
  const button = document.querySelector(`[data-act="${CSS.escape(name)}"]`);
  const move = server ? () => live ? choose(server) : go(nextOf(server)) : KEYS.find(key => key[3] === name)?.[2];
  if (!move && !button) return;
  event.preventDefault();
  move ? move() : button.click();
});
document.querySelectorAll('[data-go]').forEach(button => { button.onclick = MOVES[button.dataset.go]; });
$('time').oninput = () => go(+$('time').value);
$('steps').onscroll = markMore;
$('lanes').onclick = event => go(eventAt(event));
$('logs').onclick = ({ target }) => go(hasRegions() ? nextInRegion(target) : nextOf(+target.closest('[data-server]')?.dataset.server));
// In an `<iframe srcdoc>`, the browser would follow a link to an event by loading the outer page.
addEventListener('click', event => {
  const link = event.target.closest?.('a[href^="#e"]');
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  go(+link.getAttribute('href').slice(2));
  revealEvent();
});
$('help').onclick = () => $('keys').showModal();
$('keys').innerHTML = `<h2>Keys</h2><dl>${KEYS.filter(key => key[0]).map(([key, does]) => `<dt><kbd>${key}</kbd></dt><dd>${does}</dd>`).join('')}</dl><form method="dialog"><button class="btn">Close</button></form>`;

// Draws everything that doesn't depend on the current event.
function drawRun() {
  $('title').textContent = run.title;
  document.title = `${run.title} · raftkv lab`;
  $('time').max = last;
  $('silence').hidden = clock(0) === undefined;
  $('ramp').hidden = !isTimed();
  $('stopped').hidden = !live && !events.some((_, e) => crashAt(e) !== undefined);
  $('form').hidden = !live && !commands.length;
  // A failure that shows a whole function gets a panel that is wide enough for it.
  document.body.classList.toggle('long-code', events.some(({ violation, why }) => violation && run.rules?.[why?.rule]?.code?.length));
  drawOverview();
  drawFaultList();
  $('fault').hidden = !faults.length;
  $('handed').hidden = !events.some(event => event.ready?.length);
}

// Shows the run and event in the address. By default, a failed run opens at its failure.
async function openAddress() {
  const address = new URLSearchParams(location.search);
  const story = Number(address.get('story')) || 0;
  if (!live || !address.has('script') || !await tryScript(partsOf(address.get('script')))) read(runs[story] ?? runs[0]);
  drawRun();
  show(fromAddress());
}
const firstShown = () => Math.max(0, events.findIndex(event => event.violation));
const fromAddress = () => Number(location.hash.match(/^#e(\d+)$/)?.[1] ?? firstShown());
addEventListener('hashchange', () => show(fromAddress()));
addEventListener('resize', () => show(position));
$('runs').hidden = runs.length < 2;
$('runs').innerHTML = '<option hidden selected>Stories</option>' + runs.map(({ title }, n) => `<option value="${n}">${escape(title)}</option>`).join('');
$('runs').onchange = () => {
  const story = $('runs').value;
  $('runs').selectedIndex = 0;
  $('runs').blur();
  $('wrong').textContent = '';
  setAddress('pushState', `?story=${story}`);
  play(false);
  hidden.clear();
  read(runs[story]);
  drawRun();
  show(firstShown());
};
startLive();
openAddress();
