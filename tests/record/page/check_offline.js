// Tests for `docs/lab.html`. `tests/offline.sh` adds them to it, and fills `native` with the runs of the native build.
const native = [];

const settled = () => until(() => !running, 'a script does not end');
const clickOn = selector => { document.querySelector(selector).click(); return settled(); };

async function openLink(address) {
  history.pushState(null, '', address);
  await openAddress();
}

async function checkOffline() {
  await checkClicks();
  await checkMenus();

  await openLink('#e0');
  expect(!messages.some(message => /pre-?vote/i.test(message.text + message.kind)), 'the first story has pre-votes');
  await checkFigure8();
  await checkDeposedLeader();
  await checkLinks();
  await checkSharing();
  await checkOutputs();
  await checkLinesAfterViolation();
  await checkSavedTest();
  await checkSameAsNative();
  await checkSwitches();

  // The checks of the served lab expect that its stories are recorded.
  for (const known of runs) expect(!await requestStory(known), `${known.name} does not open`);
  await openLink('#e0');
  await checkRun();
}

async function checkMenus() {
  await clickOn('#open-stories');
  press('ArrowDown');
  expect(document.activeElement === all('#story-list button')[1] && all('#story-list button').length < 25, 'the menu of stories is long, or ignores the arrow keys');
  await clickOn('#licences');
  expect(/= bytes v[^]*Copyright[^]*= serde_json v/.test($('reading-text').textContent), 'the licences are missing');
  all('dialog').forEach(dialog => dialog.close());

  for (const [text, name] of [['Figure 8', 'commit-own-term-only'], ['5.4', 'no-conflict-with-committed']]) {
    $('rule-filter').value = text;
    await clickOn('#open-rules');
    expect(one(`#switches [data-off=${name}]`)?.checkVisibility() && all('#switches button').length < 9, `a search for ${text} does not find ${name}`);
    await clickOn('#close-rules');
  }
  $('rule-filter').value = '';

  await openLink('#story=scripts/commit/figure_8_overwritten&e50');
  expect(position === 50 && $('lanes').checkVisibility(), 'a link to the script of a test does not open Details');
  one('[data-act=c]').focus();
  await clickOn('[data-act=c]');
  expect(events[position].text.includes('cut off') && document.activeElement.dataset.act === 'c', 'a server of the core is not cut off, or the focus is lost');
  await doNow('put x 5');
  expect($('wrong').textContent.includes('`propose N DATA`'), `the advice is: ${$('wrong').textContent}`);
  await doNow('help');
  expect($('reading').open && $('reading-text').textContent.includes('stabilize'), 'there is no help');
  $('reading').close();
}

async function checkFigure8() {
  await clickOn('#open-rules');
  checkContrasts();
  await clickOn('#switches [data-off=commit-own-term-only]');
  await until(() => sides.every(frame => frame.contentWindow.source), 'the two runs are not shown');

  const [kept, broken] = sides.map(frame => frame.contentDocument);
  expect(run.title.startsWith('Figure 8') && /"set x 1" is lost: entry 2/.test($('outcome').textContent), `${run.title}: ${$('outcome').textContent}`);
  expect(broken.querySelector('#event .violation')?.checkVisibility(), 'Figure 8 does not break without the rule');
  expect(kept.querySelector('#logs .e') && !run.beside.wrong, 'Figure 8 does not hold with the rule');
  expect(document.documentElement.scrollWidth <= innerWidth, 'two runs are wider than the window');
  checkContrasts();

  await clickOn('#verdict a');
  expect(/commits/.test(broken.querySelector('#event').textContent) && position < last, `the runs first differ at: ${events[position].text}`);
  kept.querySelector('[data-go=back]').click();
  expect(position < firstDifference() && kept.querySelector('#say').textContent === broken.querySelector('#say').textContent, 'the two runs do not move together');

  await clickOn('#verdict [data-off]');
  expect(!run.wrong && $('lanes').checkVisibility() && !$('pair').checkVisibility(), 'the rule does not switch on again');
}

async function checkDeposedLeader() {
  await openLink('#story=stories/write');
  show(last);
  const leader = servers.find(id => stateAt(id, last).role === 'leader');
  choose(leader);
  for (const key of 'cwmm') await clickOn(`[data-act=${key}]`);
  expect(stateAt(leader, last).role !== 'leader' && stateAt(leader, last).proposals.length === 1, 'a deposed leader has no waiting write');

  for (const key of 'hm') await clickOn(`[data-act=${key}]`);
  const answer = () => events.findLastIndex(event => event.client === 'told');
  go(answer());
  expect($('event').querySelector('h3').textContent.includes('StaleCommand'), `a deposed leader's answer is: ${events[position].text}`);

  // A switch applies to the user's own run, and a link restores all of that.
  await switchOff('deposed-keeps-waiting');
  go(answer());
  expect(events[position].answer === 'NotLeader', `without the rule, the answer is: ${events[position].text}`);
  const state = () => JSON.stringify([position, run.off?.name, events]);
  const sent = state();
  await clickOn('#share');
  await openLink('#story=0');
  $('link').value = $('link').value.replace(/^[^#]*/, 'file:///another/lab.html');
  $('link-form').requestSubmit();
  await until(() => !running && state() === sent, 'a link does not restore the run');
}

async function checkLinks() {
  const linkTo = (...lines) => `#script=${encodeURIComponent(lines.join('\n'))}`;

  const markup = linkTo('# <\/script><u>', 'stores 3', '# (a) <u>', 'run until=leader', 'set leader <u>x "><u>', 'run 30ms', 'get leader <u>x', 'run 30ms');
  const regions = linkTo('# <u>', 'stores 3 services=on compare=off', 'run 500ms', 'split 1', 'run 500ms', 'split 1 at=<u>', 'run 500ms', 'clear', 'mset 1 0<u> <u> x<u> <u>', 'run 20ms');
  for (const address of [markup, regions, `${markup}&off=answer-when-applied`]) {
    await openLink(address);
    expect(about.endsWith('<u>') && !$('wrong').textContent, `a link with markup does not open: ${$('wrong').textContent}`);
    for (let e = 0; e <= last; e++) {
      show(e);
      expect(![document, ...sides.map(frame => frame.contentDocument)].some(page => page.querySelector('u')), 'the text of a link becomes markup');
    }
  }

  const before = run;
  const refusals = [
    ['#off=<u>', 'no switch “<u>”'],
    ['#story=nothing', 'no story'],
    ['#script=', 'starts no servers'],
    [linkTo('add-nodes 5000'), 'at most 1000 nodes'],
    [linkTo('stores 3', ...Array(50_000).fill('heal\n----\n')), 'at most 10000 commands'],
  ];
  for (const [address, reason] of refusals) {
    await openLink(address);
    expect($('wrong').textContent.includes(reason) && run === before, `instead of “${reason}”: ${$('wrong').textContent}`);
  }

  // A worker that never answers stands for a run that is too long on any machine.
  workers[0].postMessage = () => {};
  const stopped = openLink(linkTo('stores 3'));
  await until(() => $('running').open, 'a long run cannot be stopped');
  await clickOn('#running button');
  await stopped;
  expect($('wrong').textContent.includes('stopped') && run === before && !workers.length, 'Stop does not stop');
}

async function checkSharing() {
  await openLink('#story=stories/write&e3');
  $('view').focus();
  $('view').dispatchEvent(new MouseEvent('click', { detail: 1 }));
  await until(() => isWatching, 'a click does not change the view');
  pause(false);
  press(' ');
  expect(isWatching && isPaused, 'after a click on Watch, the space bar does not pause');

  await clickOn('#share');
  const [link, before, address] = [$('link').value, run, location.hash];
  $('link').value = 'stores 5 # no link';
  await clickOn('#link-form button:last-child');
  expect($('sharing').open && $('link').validationMessage && run === before && location.hash === address, 'a text that is no link replaces the run');
  $('sharing').close();

  pause(false);
  await openLink(new URL(link).hash);
  expect(isWatching && isPaused, 'a link that was shared while paused plays');
}

async function checkOutputs() {
  const inFlight = ['stores 3', 'campaign 1', 'run 50ms', 'set 1 x 5', 'run 500us', 'power-off 1', 'start 1', 'run 20ms'];
  await openLink(`#script=${encodeURIComponent(inFlight.join('\n'))}&e9999`);
  expect(events.some(event => /from n1 to n2 is lost: the process that sent it has ended/.test(event.text)), 'a dropped message is not shown as lost');

  for (const [line, printed] of [['state', 'n2@1 follower'], ['regions 2', 'n2 has region 1']]) {
    await doNow(line);
    expect($('reading').open && $('reading-text').textContent.includes(printed), `${line} prints: ${$('reading-text').textContent}`);
    $('reading').close();
  }
}

async function checkLinesAfterViolation() {
  // The first script has stores, and the second only the core.
  for (const [rule, mistake] of [['commit-own-term-only', 'run fast'], ['joint-votes', 'campain 1']]) {
    await openLink(`#off=${rule}&e0`);
    const [before, lines] = [run, currentText().split('\n')];
    await printedBy(...lines, mistake);
    expect($('editor').open && run === before && $('mistake').textContent.startsWith(`Line ${lines.length + 1}: `), `without ${rule}, “${mistake}” gets: ${$('mistake').textContent}`);
    $('discard').click();
    $('close-editor').click();

    const printed = await printedBy(...lines, 'state');
    expect(/With the rule:\nn1@[^]*Without it:\nNo output/.test(printed) && events[last].violation, `without ${rule}, state prints: ${printed}`);
  }

  // With the rule, no server wins this election. A line that only fails for that reason is no mistake.
  await openLink('#off=majority-of-votes&e0');
  await printedBy('stores 2 raft=plain checks=harm', 'cut 1 2', 'campaign 1', 'run 30ms', 'set leader x 1', 'campaign 2', 'run 30ms');
  expect(!$('editor').open && run.beside.wrong && events[last].violation, `a line before the violation is refused: ${$('mistake').textContent}`);
}

async function checkSavedTest() {
  const original = download;
  const save = async address => {
    let file;
    window.download = (_type, text) => { file = text; };
    await openLink(address);
    await clickOn('#share');
    const told = $('sharing').innerText;
    await clickOn('#save');
    await until(() => file, 'no test is saved');
    window.download = original;
    return [told, file];
  };

  const [told, file] = await save('#off=commit-own-term-only&e0');
  expect(told.includes('commit-own-term-only'), 'Share does not say that a test has the rule on');
  expect(/^#.*cargo lab --broken commit-own-term-only/m.test(file), 'a saved test does not name the rule that was off');
  const again = await execute(file);
  expect(!again.wrong && again.outputs === file, `a saved test does not pass: ${again.wrong}`);

  const [plainTold, plainFile] = await save('#story=stories/figure_8&e0');
  expect(!plainTold.includes('rule') && plainFile === run.outputs, 'a test mentions a rule although all were on');
}

async function checkSameAsNative() {
  expect(native.length > runs.length, `only ${native.length} native runs`);
  for (const [file, expected] of native) {
    const actual = await execute(`${expected.script.join('\n')}\n`);
    const field = Object.keys({ ...expected, ...actual }).find(key => JSON.stringify(actual[key]) !== JSON.stringify(expected[key]));
    expect(!field, `the module is outdated: ${file} has other ${field}`);
  }
}

async function checkSwitches() {
  await openLink('#story=stories/move&off=overtaken-is-unknown');
  expect(story?.name === 'stories/move' && !$('wrong').textContent && firstDifference() === undefined, 'a rule changes a run that does not need it');

  for (const { name, kind } of switches.filter(rule => rule.script)) {
    await openLink(`#off=${name}&e0`);
    expect(run.off?.name === name && !run.beside.wrong, `the run for ${name} does not pass with the rule: ${$('wrong').textContent}`);
    expect(kind === 'safety' ? events[last].violation : firstDifference() !== undefined, `${name}: ${$('outcome').textContent}`);
    // An assertion may also guard a bound on memory.
    expect(kind === 'safety' || !events[last].text.startsWith('safety is broken'), `${name} is a rule of safety`);
  }
}
