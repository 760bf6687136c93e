// Tests for the pages. `tests/page.sh` adds this script and the other `check_*.js` to a page and reads the result.
const shown = () => ['lanes', 'logs', 'event', 'ring', 'script'].map(id => $(id).innerHTML).join();

// Runs all checks for a single run.
async function checkRun() {
  // Check the description, the layout and the number of arrows at each event.
  function checkEvent(e) {
    expect(position === e && (location.href === 'about:srcdoc' || location.hash.endsWith(e || '')), `event ${e} is not reached by key`);
    expect($('say').textContent === events[e].text, `event ${e} is not announced`);
    expect(document.documentElement.scrollWidth <= innerWidth, `wider than the window at event ${e}`);
    expect($('logs').offsetWidth <= $('canvas').offsetWidth, `the logs are cut off at event ${e}`);
    const own = messages.filter((m, n) => m.sent === e || n === events[e].message);
    const arrows = [...document.querySelectorAll('#lanes line.m.bright')];
    expect(arrows.length === own.length, `event ${e} has ${own.length} messages, but ${arrows.length} bright arrows`);
    expect(arrows.filter(arrow => arrow.matches('.lost')).length === own.filter(m => m.lost).length, `a lost message is not crossed out at event ${e}`);
    const log = $('logs').querySelector('.focused') ?? $('logs');
    const unsaved = servers.flatMap(id => {
      const state = stateAt(id, e);
      const columns = [...log.querySelectorAll('th')].map(th => +th.textContent);
      return state ? columns.filter(index => termAt(state.log, index) && termAt(state.disk, index) !== termAt(state.log, index)) : [];
    });
    expect(log.querySelectorAll('.open').length === unsaved.length, `event ${e} has ${unsaved.length} entries that are not on disk`);
  }

  const failure = events.findIndex(event => event.violation);
  expect(live || position === Math.max(0, failure), `a failed run opens at event ${position}, not at its failure`);

  // 20,000 events must fit into 4 MiB and open within 2 seconds. Compare that with the time for parsing the data, which is
  // about 20 ms, since machines differ. The factors are generous, as others may use the processor as well.
  const data = $('run').textContent;
  const size = data.length / events.length * 20_000 / 2 ** 20;
  expect(last < 1000 || size < 4, `20,000 events need ${size.toFixed(1)} MiB`);
  if (last > 20_000) {
    const fastest = work => Math.min(...[1, 2, 3, 4, 5].map(() => {
      const start = performance.now();
      work();
      return performance.now() - start;
    }));
    const parsing = fastest(() => JSON.parse(data));
    const opening = fastest(() => { read(JSON.parse(data).runs[0]); drawRun(); show(last); }) / parsing;
    const step = fastest(() => show(position - 1)) / parsing;
    expect(opening < 50 && step < 10, `compared with parsing, it takes ${opening.toFixed(1)} times as long to open, and ${step.toFixed(1)} for a step`);
    const shapes = $('lanes').querySelectorAll('*').length;
    expect(shapes < 600, `the timeline has ${shapes} shapes`);
  }

  const seen = [];
  show(0);
  const shownAt = Math.min(last, 50);
  for (let e = 0; e <= shownAt; e++) {
    if (e) press('ArrowRight');
    seen.push(shown());
    checkEvent(e);
  }
  if (innerWidth < 760) {
    // Without an anchor, the browser doesn't follow the text when the event above it changes its height.
    document.body.style.cssText += 'min-height: 2000px; overflow-anchor: none';
    scrollTo(0, 300);
    press('ArrowLeft');
    expect(scrollY === 300, `a step scrolls the page from 300 to ${scrollY}`);
    press('ArrowRight');
    document.body.style.minHeight = document.body.style.overflowAnchor = '';
  }
  for (let e = shownAt; e >= 0; e--, press('ArrowLeft')) expect(shown() === seen[e], `event ${e} differs on the way back`);
  const chosen = Math.min(shownAt, 7);
  location.hash = `#e${chosen}`;
  await until(() => position === chosen, `the address does not select event ${chosen}`);
  expect(shown() === seen[chosen], `event ${chosen} differs when the address selects it`);

  // Check the other keys.
  const keys = { End: () => last, Home: () => 0, ']': () => effectOf(0), '[': () => causeOf(position) };
  for (const [key, target] of Object.entries(keys)) {
    const e = target();
    press(key);
    expect(e === undefined || position === e, `${key} leads to event ${position}, not to ${e}`);
  }
  if (steps.length > 1) {
    show(steps[0].main);
    press('ArrowRight', { shiftKey: true });
    expect(position === steps[1].main && stepAt(position) === 1, 'Shift and → do not lead to the next step of the story');
    press('ArrowLeft', { shiftKey: true });
    expect(position === steps[0].main && stepAt(position) === 0, 'Shift and ← do not lead to the previous step of the story');
  }
  press(' ');
  expect(timer, 'the space bar does not start');
  press(' ');
  expect(!timer, 'the space bar does not stop');
  press('?');
  expect($('keys').open, '? does not show the keys');
  $('keys').close();

  // Hide everything in the legend once.
  show(shownAt);
  const everything = shown();
  for (const { dataset: { hide } } of document.querySelectorAll('[data-hide]')) {
    const click = () => document.querySelector(`[data-hide="${hide}"]`).click();
    click();
    const isThere = lanes.some(id => hide === `n${id}`) || messages.some(m => isShown(m) && [m.type, `term ${m.term}`, `region ${m.region}`].includes(hide));
    expect(!isThere && columns.length < events.length, `a click does not hide ${hide}`);
    if (position < columns.at(-1)) press('ArrowRight');
    expect(position === shownAt || columns.includes(position), `→ leads to an event that is hidden with ${hide}`);
    click();
    show(shownAt);
    expect(shown() === everything, `a second click does not show ${hide} again`);
  }

  for (const control of document.querySelectorAll('button, input, select, a, summary')) {
    if (!control.checkVisibility()) continue;
    expect(control.tabIndex === 0, `Tab skips ${control.outerHTML.slice(0, 60)}`);
    expect(control.ariaLabel || control.labels?.length || control.textContent.trim(), `no name: ${control.outerHTML}`);
  }
  show(Math.min(last, 20));
  checkContrasts();
  checkViews();

  if (live) await checkLive();
  if (live) await checkActions();
  if (live) await checkRegionActions();
  if (live) await checkEditorOutputs();
  if (live) await checkEditor();
  const loaded = performance.getEntriesByType('resource').filter(({ name }) => !live || !/^blob:|\/run\//.test(name));
  expect(!loaded.length, `it loads ${loaded[0]?.name}`);

  // Actions must take effect. Going back and doing something else must not change the first branch.
  async function checkLive() {
    show(last);
    const lines = () => commands.map(command => command.text);
    const does = async (key, line, text) => {
      press(key);
      await until(() => lines().at(-2)?.startsWith(line) && !running, `${key} does not run ${line}: ${$('wrong').textContent}`);
      expect(events[position].text.includes(text), `after ${line}: ${events[position].text}`);
    };
    await does('w', 'set ', 'A client asks');
    await does('c', 'cut ', 'is cut off from');
    const [branch, there] = [JSON.stringify(run), position];
    show(there - 5);
    await does('p', 'power-off ', 'stops: power lost');
    expect(!lines().some(line => line.startsWith('cut')), 'the other branch is still there');
    expect($('acts').querySelector('[data-act=s]:enabled'), 'a stopped store cannot be started');
    window.history.back();
    await until(() => JSON.stringify(run) === branch && position === there, 'Back does not lead to the first branch');
    const before = last;
    show(last);
    press('ArrowRight');
    await until(() => position > before, 'time does not go on');
    const again = await execute(run.outputs);
    const course = run => run.events.map(({ time, text }) => `${time} ${text}`).join('\n');
    expect(course(again) === course(run), 'what is saved runs differently');
  }
}

(async () => {
  await until(() => events, 'no run is shown');
  // The name of the page's frame says which checks to run, and what they must meet.
  const [kind, ...needed] = window.name.split(',');
  await ({ stories: checkStories, views: checkViews, fit: window.checkFit }[kind] ?? (MODULE ? checkOffline : checkRun))();
  expectMet(...needed);
  report(wrong.size ? `FAILED: ${[...wrong].slice(0, 8).join('; ')}` : `PASSED ${kind === 'stories' ? 'all stories' : run.title}, ${innerWidth}×${innerHeight}, ${matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light'}`);
})().catch(error => report(`FAILED: ${error.stack}`));
