// The moving view: its frames, its caption and its controls. It shows the same run as Details.

// An error, which takes the place of the hint until the next action.
let notice = '';
// When the last frame was drawn.
let frameTime = 0;

// The picture has room for one group of up to seven servers. With services, a cluster can split into more.
const canWatch = () => !firstCommand().includes('services=') && servers.length <= 7;
const speedNow = () => 2 ** $('speed').value;

// Prepares the view for a new run.
function startWatching() {
  notice = '';
  startActing();
  startClock();
  narrate(0);
  $('title').textContent = story ? run.title : '';
  document.title = story ? `${run.title} · raftkv lab` : 'raftkv lab';
  $('without').hidden = !run.off;
  $('missing-rule').textContent = run.off ? `Rule off: ${titleOf(run.off)}` : '';
}

function onFrame(time) {
  requestAnimationFrame(onFrame);
  // A hidden tab has no frames, and goes on where it was.
  const seconds = Math.max(0, Math.min(.1, (time - frameTime) / 1000));
  frameTime = time;
  if (!isWatching || running || document.querySelector('dialog[open]')) return;

  if (!isPaused) passTime(seconds * speedNow());
  keepRunning();
  drawView();
}

function drawView() {
  drawInside();
  drawPicture();
  drawLedger();
  drawMoments();
  drawStepping();

  const caption = captionNow();
  update($('caption'), { html: escape(caption), class: classes({ failed: events[position].violation, long: caption.length > 115, longer: caption.length > 210 }) });
  update($('hint'), { html: escape(notice || hintNow()), class: classes({ failed: notice }) });
  const [offer] = offerNow();
  if (!offer && document.activeElement === $('offer')) $('pause').focus();
  update($('offer'), { html: offer ?? '', hidden: offer ? undefined : '' });

  const { length } = serversNow();
  update($('split'), { html: `Split ${length >> 1} | ${length - (length >> 1)}` });
  for (const id of ['write', 'split', 'heal']) update($(id), { 'aria-disabled': Boolean(run.wrong) && position === last });
  update($('pause'), { 'aria-label': isPaused ? 'Play' : 'Pause' });
  update($('pause-sign'), { d: isPaused ? PLAY_SIGN : PAUSE_SIGN });
  update($('speed'), { 'aria-valuetext': `${+speedNow().toFixed(2)} times` });
}

function hintNow() {
  if (run.wrong && position === last) return '';
  if (wantsToWrite) return 'Your write waits for a leader.';
  if (chapters.length) return '';
  if (isScripted && isAtEnd()) return 'The story ends here.';
  if (instant < frontier) return 'This is the past. Act here to change it.';
  if (isPaused) return 'Paused.';
  if ($('islands').firstChild) return 'Write to each leader with + beside its log. Then heal.';
  return `Click a server${isStores() ? ', a link or a message' : ' or a link'} to break it${openServer() ? '' : ', or a lens to look inside'}.`;
}

// Returns the label and the effect of the button below the caption, if there is one.
function offerNow() {
  if (run.wrong && position === last) return ['Start again', () => begin(story ? requestStory(story, run.off) : requestOpening(run.off))];
  if (isScripted && isAtEnd()) return ['Keep it running', () => act(() => isStores() ? [] : ['stabilize']).then(() => pause(false))];
  if (instant < frontier && !chapters.length) return ['Back to now', returnToPresent];
  return [];
}

function returnToPresent() {
  seek(events.findLastIndex((_, e) => timeAt(e) <= frontier), frontier);
  frontier = instant;
  pause(false);
}

function watchFromStart() {
  isPaused = prefersStillness();
  insideChoice = undefined;
  seek(0);
  $('pause').focus({ preventScroll: true });
}

function pause(on) {
  isPaused = on;
  rememberRun('replaceState');
  drawView();
}

function activate(target) {
  const { machine, link, packet, write: server, moment, inside } = target.closest('[data-machine], [data-link], [data-packet], [data-write], [data-moment], [data-inside]')?.dataset ?? {};
  if (machine) toggleServer(+machine);
  if (inside) lookInside(+inside === openServer() && target.closest('.lens') ? 0 : +inside);
  if (link) toggleLink(...link.split(' ').map(Number));
  if (packet) dropMessage(+packet);
  if (server) write(+server);
  if (moment) enqueue(() => { seek(+moment); pause(true); });
}

const VIEW_KEYS = [
  ['Space', 'play or pause'],
  ['← →', 'previous or next caption of the story'],
  ['1–7', 'crash or start that server'],
  ['W', 'write'],
  ['S', 'split the network'],
  ['H', 'heal the network'],
  ['I', 'look inside the leader'],
  ['Esc', 'close the open server'],
  ['?', 'show these keys'],
];

function onViewKey(event) {
  const { key, target } = event;
  const isPress = key === ' ' || key === 'Enter';
  if (isPress && target.closest?.('button, a') || key.startsWith('Arrow') && target === $('speed') || event.repeat) return;

  const button = $({ ' ': 'pause', w: 'write', s: 'split', h: 'heal', '?': 'help', ArrowLeft: 'caption-back', ArrowRight: 'caption-on' }[key]);
  if (isPress && target.matches?.('#picture [role=button]')) activate(target);
  else if (serversNow().includes(+key)) toggleServer(+key);
  else if (key === 'i') lookInside(openServer() ? 0 : leadersNow()[0] ?? servers[0]);
  else if (key === 'Escape') lookInside(0);
  else if (button) button.click();
  else return;
  event.preventDefault();
}

// Changes between this view and Details, at the same moment.
async function changeView() {
  await jobs;
  if (!run || running) return;
  if (!canWatch()) return void begin(requestOpening(run.off));

  const [e, time, wasWatching] = [position, instant, isWatching];
  isUntouched = false;
  rememberRun('replaceState');
  // The run with the rule hasn't gone on meanwhile.
  const error = wasWatching && run.off && !story && await request(partsOfRun(run), run.off);
  if (error) return showWrong(error);

  setView(!wasWatching);
  show(e, e === last ? Infinity : time);
  rememberRun('pushState');
}

function startView() {
  document.body.classList.add('loading');
  startInside();
  startStepping();
  $('view').onclick = ({ detail }) => {
    // After a click with the mouse, the space bar should pause, and not repeat the click.
    if (detail) $('view').blur();
    return changeView();
  };
  $('pause').onclick = () => pause(!isPaused);
  $('write').onclick = () => write();
  $('split').onclick = splitCluster;
  $('heal').onclick = () => act(() => ['heal']);
  $('offer').onclick = () => offerNow()[1]?.();
  $('cluster').onclick = ({ target }) => activate(target);
  // After a click, the space bar should pause, and not repeat the click.
  $('cluster').onmousedown = event => {
    if (!event.target.closest('button, #picture')) return;
    event.preventDefault();
    document.activeElement.blur();
  };
  // A shape may move away or be redrawn between the press and the release.
  $('picture').onpointerdown = ({ target, pointerId }) => target.closest('[role=button]')?.setPointerCapture(pointerId);
  requestAnimationFrame(onFrame);
}
