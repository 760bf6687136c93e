// Tests for the moving view. They click where a user would, and read what the page shows.
// After the first one, they supply the frames themselves, so each run is the same on any machine.
let [frameCallback, frameClock] = [undefined, 0];

const one = selector => document.querySelector(selector);
const crowned = () => all('.machine:has(.crown)').map(server => server.dataset.machine);
const shownLog = id => textsOf(`[data-log="${id}"] .slot i`).join();
const isListed = text => $('moments').textContent.includes(text);

async function takeOverFrames() {
  window.requestAnimationFrame = callback => { frameCallback = callback; };
  await until(() => frameCallback, 'the page asks for no frames');
  frameCallback(frameClock);
  await jobs;
}

async function watchUntil(is, what) {
  for (let n = 0; n < 2000 && !is(); n++) {
    frameCallback(frameClock += 100);
    await jobs;
  }
  if (!is()) throw new Error(`${what}. The caption is: ${$('caption').textContent}`);
}

// Clicks whatever is on top in the middle of an element.
async function tap(selector, text = '') {
  const element = all(selector).find(element => element.textContent.includes(text));
  if (element.closest('dialog')) element.scrollIntoView({ block: 'nearest' });
  const { x, y, width, height } = boxOf(element);
  document.elementFromPoint(x + width / 2, y + height / 2).dispatchEvent(new MouseEvent('click', { bubbles: true }));
  await jobs;
  await new Promise(done => setTimeout(done));
  await settled();
}

async function startAfresh() {
  await tap('#open-stories');
  await tap('#story-list button', 'Five new');
  await watchUntil(() => isListed('x=1 committed'), 'nothing is committed without a click');
}

async function checkClicks() {
  const timers = () => all('.dial').map(dial => dial.getAttribute('stroke-dasharray')).join();
  const before = timers();
  await until(() => timers() !== before && one('.packet'), 'the page does not move by itself');
  expect(all('.machine').length === 5 && $('picture').checkVisibility(), 'the page does not open with five servers');

  await takeOverFrames();
  await checkCrash();
  await checkPartition();
  await checkSameRun();
  await checkKeys();
  $('speed').value = 3;
  await checkInside();
  await startAfresh();
  await checkHarms();
  await checkWatchedStories();
  await checkOwnScripts();
  await checkLimit();
}

async function checkCrash() {
  await startAfresh();
  const [[leader], { instance }] = [crowned(), workers[0]];
  await tap('.is-leader .hull');
  expect(!crowned().length && $('caption').textContent.includes('crashed'), 'a click does not crash the leader');

  await tap('#write');
  await watchUntil(() => crowned().length, 'no other leader is elected');
  expect(crowned()[0] !== leader && isListed(`n${crowned()[0]} elected`), 'the new leader is not listed');
  await watchUntil(() => isListed('x=2 committed, client told OK'), 'a write does not wait for the new leader');

  await tap('.is-stopped .hull');
  await watchUntil(() => shownLog(leader).includes('x=2'), 'the old leader does not catch up');
  expect(workers[0].instance === instance, 'a click replays the run');
}

async function checkPartition(look = () => {}) {
  await startAfresh();
  const [old] = crowned();
  await tap('#split');
  expect(all('.severed').length === 6, 'the cluster is not split into two and three');
  await watchUntil(() => crowned().length === 2, 'the majority elects no leader');

  await tap(`[data-write="${old}"]`);
  await tap('#write');
  await watchUntil(() => isListed('x=3 committed, client told OK'), 'the majority commits nothing');
  expect(textsOf('#rows .slot:not(.firm) i').filter(name => name === 'x=2').length === 2 && $('callers').textContent.includes('x=2 …'), 'the minority has no waiting write');
  look();

  await tap('#heal');
  await watchUntil(() => isListed('x=2 failed') && servers.every(id => shownLog(id) === 'no-op,x=1,no-op,x=3'), "the minority's entry stays");
  expect(isListed('x=2 overwritten') && `${textsOf('#rows del')}` === 'x=2,x=2', 'the overwritten entry is not marked');
  look();

  await tap('#moments button', 'steps down');
  await tap('#moments button', 'x=3 committed');
  expect(shownLog(old).includes('x=2') && crowned().length === 2, 'an item of the list does not lead to its moment');
  look();
  await tap('#offer');
  expect(crowned().length === 1, 'there is no way back from the past');
}

// A link, Back and Details must all have the run that has gone on in slices.
async function checkSameRun() {
  await watchUntil(() => !one('.packet'), 'the links are never free');
  await tap('[data-link="2 5"] .snip');
  expect(`${all('.severed').map(link => link.dataset.link)}` === '2 5', 'a click does not cut a link');
  await tap('.severed .snip');
  expect(!one('.severed'), 'a click does not restore a link');

  await watchUntil(() => airborne.some(number => flightOf(number).share > .5), 'no message travels');
  await tap('#pause');
  await tap('.packet:last-child');
  expect(all('.packet.failed').length === 1 && $('caption').textContent.includes('is lost'), 'a click does not drop one message');

  const state = () => JSON.stringify([position, events, run.messages, $('rows').textContent, $('moments').textContent]);
  const [sliced, e] = [state(), position];
  await tap('#view');
  expect($('lanes').checkVisibility() && $('count').textContent === `${e} / ${last}`, 'Details does not show the same moment');
  history.back();
  await until(() => $('picture').checkVisibility() && !running, 'Back does not leave Details');
  expect(state() === sliced, 'the link to a run gives another run');

  history.back();
  await until(() => !running && !one('.packet.failed'), 'Back does not undo a click');
}

async function checkKeys() {
  await startAfresh();
  for (const [selector, result] of [['[data-machine="2"]', '.is-stopped'], ['[data-link="3 4"]', '.severed']]) {
    one(selector).focus();
    press('Enter');
    await jobs;
    expect(document.activeElement.matches(selector + result), `Enter does nothing on ${selector}, or loses the focus`);
  }
  for (const key of '1345') press(key);
  await watchUntil(() => $('caption').textContent.startsWith('All servers are down'), 'digits do not crash the servers');
  for (const key of 'w134h') press(key);
  await watchUntil(() => isListed('x=2 committed'), 'the cluster does not recover');
}

async function checkHarms() {
  const signs = {
    'Two leaders': () => all('.rival .crown').length === 2,
    'A lost write': () => one('.indexes .failed') && textsOf('#rows del').includes('x=1') && !textsOf('#rows .slot i').includes('x=1'),
    'A stale read': () => one('.caller.failed')?.textContent.includes('get x → 1'),
    'A false refusal': () => textsOf('#inside .told.failed').includes('x=1 → NotLeader') && one('.caller.failed'),
  };
  for (const [name, section] of firstRules) {
    await tap('#open-rules');
    await tap(`#first-rules [data-off=${name}]`, section);
    for (const { text } of steps) await watchUntil(() => $('caption').textContent.endsWith(text), `without ${name}, a caption is skipped`);
    await watchUntil(() => one('#caption.failed'), `nothing goes wrong without ${name}`);
    expect(signs[$('caption').textContent.split(':')[0]]?.(), `the harm without ${name} is not in the picture: ${$('caption').textContent}`);
    // The last caption tells what the rule has prevented.
    expect(run.script.slice(events[last].line).filter(line => line.startsWith('#')).length === 1, `the captions for ${name} do not end at the harm`);
  }
  await tap('#without button');
  await watchUntil(() => $('offer').textContent === 'Keep it running', 'the story does not end well with its rule');
}

async function checkWatchedStories() {
  for (const title of ['The leader crashes', '2 | 3', 'The split vote']) {
    await tap('#open-stories');
    await tap('#story-list button', title);
    for (const { text } of steps) await watchUntil(() => $('caption').textContent === text, `${title} skips a caption`);
    await watchUntil(() => !$('offer').hidden, `${title} does not end`);

    await tap('.is-leader .hull');
    expect(!crowned().length, `the leader of ${title} does not crash`);
    await watchUntil(() => crowned().length, `${title} does not go on`);
  }
}

async function checkOwnScripts() {
  const watch = script => openLink(`#script=${encodeURIComponent(script.replaceAll(';', '\n'))}&t=1000`);
  await watch('stores 3;campaign 1;run 30ms;transfer 2;set 1 x 1;run 30ms;set 2 x <u>;run 20ms');
  const taken = notes.filter(({ text }) => text.includes('adds it to its log'));
  expect(taken.length === 1 && taken[0].text.includes('to n2'), 'the captions do not tell which write gets into a log');
  expect(isListed('x=<u>') && !one('#cluster u'), 'a value becomes markup');

  await watch('# No leader yet.;stores 3;run 1ms');
  await tap('#write');
  await tap('#offer', 'Keep it running');
  await watchUntil(() => isListed('x=1 committed'), 'a write that waits at the end of a story is forgotten');
}

async function checkLimit() {
  // These requests take nearly all the work that a script may cause, and each start takes some more.
  await openLink(`#script=${encodeURIComponent(`stores 7\n${`get 1 ${'x'.repeat(2000)}\n`.repeat(74)}run 1ms`)}&t=1`);
  for (let n = 0; n < 100 && !$('caption').textContent.includes('limit'); n++) await tap('[data-machine="3"] .hull');
  expect($('caption').textContent.includes('limit'), 'a run has no limit');
  expect(!(await execute(run.script.join('\n'))).wrong, 'the script of a run at its limit fails');

  await tap('#offer', 'Start again');
  await watchUntil(() => isListed('elected'), 'a run does not start again');
}

// Checks the view in the size and the colours of its frame.
async function checkFit() {
  // Colours are compared at rest.
  document.head.insertAdjacentHTML('beforeend', '<style>* { transition: none !important; }</style>');
  await takeOverFrames();
  $('speed').value = 3;
  await checkPartition(() => {
    const controls = all('button, input, select, a, summary').filter(control => control.checkVisibility());
    expect(controls.length <= 20, `there are ${controls.length} controls beside the picture`);
    for (const control of [...controls, ...all('.machine, .wire')]) {
      expect(control.tabIndex === 0 && (control.ariaLabel || control.labels?.length || control.textContent), `Tab skips this, or it has no name: ${control.outerHTML.slice(0, 60)}`);
    }
    for (const part of [...controls, ...all('#caption, .machine, .caller, [data-log]')]) {
      const { left, top, right, bottom } = boxOf(part);
      expect(left >= 0 && top >= 0 && right <= innerWidth && bottom <= innerHeight, `not on the screen: ${part.outerHTML.slice(0, 60)}`);
    }
    for (const part of all('html, #moments')) expect(part.scrollWidth <= part.clientWidth && part.scrollHeight <= part.clientHeight, `${part.id || 'the page'} scrolls`);
    checkContrasts();
  });

  await tap('#view');
  expect(isNarrow() || boxOf($('logs')).bottom <= Math.min(innerHeight, boxOf($('views')).bottom + 1), 'Details hides a log');
  await checkInsideFit();

  await openLink('#story=scripts/log/figure_7&t=0');
  for (const slot of all('#rows .slot')) {
    const [name, term] = [...slot.children].map(boxOf);
    expect(!isNarrow() || name.right <= term.left, `in Figure 7, ${slot.firstChild.textContent} covers its term`);
  }
}
