// A run without a rule, beside the run with it. Each is in a frame with a copy of this page, and they move together.
const sides = [];

// Returns the first event that the two runs don't share.
function firstDifference() {
  if (!run.beside) return undefined;
  // `read` completes the states of a run, so this compares the fields that both events have.
  const isSame = (a, b) => a.text === b?.text && `${a.effects}` === `${b.effects}` && Object.entries(b.states ?? {})
    .every(([id, state]) => Object.keys(state ?? {}).every(key => JSON.stringify(state[key]) === JSON.stringify(a.states?.[id]?.[key])));
  const first = run.differsAt ??= events.findIndex((event, e) => !isSame(event, run.beside.events[e]));
  return first >= 0 ? first : run.beside.events.length > events.length ? last : undefined;
}

// Returns the event in `to` that is as far into the script as event `e` in `from`.
function counterpart(e, from, to) {
  const { line } = from[e];
  const start = list => list.findLastIndex(event => event.line < line) + 1;
  const end = to.findLastIndex(event => event.line <= line);
  return from[e].violation ? end : Math.min(end, start(to) + e - start(from));
}

function verdict() {
  if (events[last].violation) {
    const { text } = events[last];
    return `Without it, ${text.startsWith('panicked: ') ? `an assertion fails: ${text.slice(10)}` : text}`;
  }
  if (firstDifference() === undefined) return 'This run is the same without it';
  return run.wrong ? `Without it, the script ends early: ${run.wrong}` : 'Without it, this run is still safe, but different';
}

function loadSides() {
  if (sides.length) return;
  for (const title of ['With the rule', 'Without the rule']) {
    const frame = Object.assign(document.createElement('iframe'), { title, srcdoc: pageOf([]) });
    frame.onload = () => {
      frame.contentDocument.body.classList.add('side');
      frame.contentWindow.onGo = e => follow(frame, e);
      // Actions, and the choice of their server, belong to this page.
      frame.contentWindow.addEventListener('keydown', event => live && /^[\w/]$/.test(event.key) && onKey(event), true);
      if (run?.beside) showPair(position);
    };
    sides.push(frame);
    $('pair').append(frame);
  }
}

function drawPair() {
  for (const { contentWindow: side } of sides) if (side.source) side.play(false);
  document.body.classList.toggle('pair', Boolean(run.beside));
  if (!run.beside) return;

  const first = firstDifference();
  const link = (e, text) => `<a class="btn" href="#e${e}">${text}</a>`;
  const links = (first === undefined ? '' : link(first, 'First difference')) + (events[last].violation ? link(last, 'Where it breaks') : '');
  $('verdict').innerHTML = `<div>${describeRule(run.off)}<p id="outcome"${run.wrong ? ' class="bad"' : ''}>${escape(verdict())}.</p></div>`
    + `<div class="acts">${links}${ruleActions(run.off)}</div>${describeChanges(run.off)}`;
  loadSides();
}

// Shows event `e` of the run without the rule, and its counterpart.
function showPair(e) {
  if (!sides.every(frame => frame.contentWindow.onGo)) return;
  [run.beside, run].forEach((own, n) => {
    const { contentWindow: side, title } = sides[n];
    if (side.source !== own) side.setRun({ ...own, title, beside: undefined, folds_code: foldsCode || run.folds_code });
    side.source = own;
    side.show(own === run ? e : counterpart(e, events, own.events));
  });
}

// Follows the user to event `e` in one frame. That one stays there, even if the other run has no such event.
function follow(frame, e) {
  go(frame === sides[1] ? e : counterpart(e, run.beside.events, events));
  frame.contentWindow.show(e);
}
