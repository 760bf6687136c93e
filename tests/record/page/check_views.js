// Tests that compare the views with the recording, and that look for parts that are hidden, cut off or overlapping.
const all = (selector, within = document) => [...within.querySelectorAll(selector)];
const textsOf = (selector, within) => all(selector, within).map(element => element.textContent);
const boxOf = element => element.getBoundingClientRect();
const isEqual = (a, b) => JSON.stringify(a) === JSON.stringify(b);

// What the checks have met, so that none of them passes for lack of data.
const met = new Set();

// Chooses the story whose title begins with `title` from the list.
function openStory(title) {
  all('#story-list button').find(button => button.textContent.startsWith(title)).click();
}

// Checks each story of the page, as chosen from the list.
function checkStories() {
  runs.forEach(story => {
    openStory(story.title);
    expect(run === story, `the list does not open ${story.title}`);
    checkViews();
  });
  expectMet('3 servers', '5 servers', '7 servers', 'done', 'value', 'StaleCommand', 'NotLeader', 'unknown', 'Ready', 'proposal', 'nextIndex', 'fault', 'stopped', 'crash and restart');
  checkSteps();
  checkRegionStories();
}

// Both buttons for the steps of a story, and its captions, must stop on the events that the captions are about.
function checkSteps() {
  const stories = {
    'Figure 8: a majority': ['n5 becomes leader of term 3', 'n1 does not commit entry 2'],
    'The deposed leader': ['n1 steps down', 'n3 becomes leader', 'n1 answers set x 1: done'],
    'The command that was replaced': ['n2 answers set x 1: NotLeader', 'n1 answers set x 1: StaleCommand', 'n3 answers set x 1: done'],
  };
  const stopAfter = control => {
    control.click();
    return $('say').textContent;
  };

  for (const [title, sentences] of Object.entries(stories)) {
    openStory(title);
    const [back, on] = ['step-back', 'step-on'].map(name => document.querySelector(`[data-go=${name}]`));
    const stops = steps.map(() => stopAfter(on));
    for (const sentence of sentences) expect(stops.some(stop => stop.startsWith(sentence)), `${title}: no step stops on ${sentence}`);
    expect(isEqual(steps.slice(1).map(() => stopAfter(back)).reverse(), stops.slice(0, -1)), `${title}: the steps differ on the way back`);
    expect(isEqual(steps.map((_, n) => stopAfter(all('#steps a')[n])), stops), `${title}: the captions lead to other events`);
  }
}

function expectMet(...names) {
  for (const name of names) expect(met.has(name), `no event shows: ${name}`);
}

// Checks the first event of each kind that no earlier story has, and some from all over the run.
function checkViews() {
  const kindOf = ({ client, answer, ready, fault, why, states, violation, text }) =>
    [client, answer, !!ready, fault, why?.rule, violation, isStores(), hasRegions(), text.match(/ stops: | restarts /), Object.values(states ?? {}).some(state => state?.proposals?.length)].join();
  const kinds = [...Map.groupBy(events.keys(), e => kindOf(events[e]))].filter(([kind]) => !met.has(kind));
  const firsts = kinds.map(([, list]) => list[0]);
  kinds.forEach(([kind]) => met.add(kind));
  const count = last > 1000 ? 8 : 2;
  const spread = Array.from({ length: count }, (_, n) => Math.floor(last * (n + 1) / count));

  met.add(`${servers.length} servers`);
  for (const e of new Set([...firsts, ...spread])) {
    show(e);
    const check = (is, what) => expect(is, `${run.title}, event ${e}, ${innerWidth}×${innerHeight}: ${what}`);
    [checkLayout, checkServers, checkLeaders, checkReady, checkReason, checkRequest, checkRegions].forEach(part => part(e, check));
    if (firsts.includes(e)) checkContrasts();
  }
  checkFaults();
}

function checkLayout(e, check) {
  const isOnScreen = (element, bottom = innerHeight) => element.checkVisibility() && boxOf(element).top >= 0 && boxOf(element).bottom <= bottom + .5;
  check(document.documentElement.scrollWidth <= innerWidth, 'wider than the window');
  for (const part of all('.story, #views, .script, #event, pre, .progress td, #fault-list')) check(part.scrollWidth <= part.clientWidth + 1, `${part.id || part.className || part.tagName} is cut off`);
  check(!document.querySelector('u'), 'text has become markup');

  const labels = all('#lanes .label').map(boxOf);
  const overlaps = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  check(!labels.some(a => labels.some(b => overlaps(a, b))), 'labels of requests overlap');
  check(labels.every(({ left, right }) => left >= boxOf($('lanes')).left && right <= boxOf($('lanes')).right), 'a label of a request is cut off');

  const controls = document.querySelector('.transport');
  check(isOnScreen(controls), 'the controls are not on the first screen');
  for (const button of all('button', controls)) check(isOnScreen(button) && boxOf(button).right <= innerWidth, `${button.ariaLabel} is hidden`);
  if (isNarrow()) {
    scrollTo(0, 0);
    // A small phone has no room for all conditions.
    const explanation = innerHeight >= 800 ? '.what, .reason' : '.what, .reason :is(.rule, h2 + .conditions li:first-child)';
    for (const part of all(explanation)) check(isOnScreen(part, boxOf(controls).top), `${part.className || 'the reason'} is not on the first screen`);
    return;
  }
  for (const part of ['symbols', 'filters', ...commands.length ? ['script'] : [], ...live ? ['acts', 'line', 'edit'] : []]) check(isOnScreen($(part)), `${part} is hidden`);
  // Only the lowest window may have to scroll to the logs of more than five servers.
  if (innerWidth > 1180 && (innerHeight > 720 || servers.length <= 5)) check($('views').scrollHeight <= $('views').clientHeight + 1, 'the lanes and logs do not fit');
}

function checkServers(e, check) {
  for (const id of servers.filter(id => stateAt(id, e))) {
    const { role, applied, proposals = [] } = stateAt(id, e);
    const [row, node] = [$('logs').querySelector('.focused') ?? $('logs'), $('ring')].map(view => view.querySelector(`[data-server="${id}"]`));
    const isOff = role === 'stopped';
    check(row.querySelector('.applied').innerText === (isOff ? '–' : `${applied}`), `n${id} has applied ${applied}`);
    check(row.querySelector('.who').innerText.includes('stopped') === isOff && node.textContent.includes('stopped') === isOff, `n${id} is ${role}`);

    const names = proposals.map(([index, term, text]) => `${index}@${term} ${text}`);
    for (const place of [$('event').querySelector(`[data-proposals="${id}"]`), ...hasRegions() ? [] : [row.querySelector('.proposals')]]) {
      const listed = place ? textsOf('.proposal', place) : [];
      const more = Number(place?.querySelector('.more')?.textContent.match(/\d+/) ?? 0);
      check(isEqual(listed, names.slice(0, names.length - more)) && listed.length >= Math.min(1, names.length), `n${id} has the proposals ${names}`);
    }
    if (names.length) met.add('proposal');
  }

  const stopped = servers.filter(id => stateAt(id, e)?.role === 'stopped').length;
  check(textsOf('#lanes > .off').length === stopped && all('#lanes .band.stopped').length >= stopped, `the lanes must show ${stopped} stopped servers`);
  if (stopped) {
    check($('stopped').checkVisibility() && getComputedStyle($('lanes').querySelector('.band.stopped')).fill.includes('hatch'), 'a stopped server has no pattern, or none in the legend');
    met.add('stopped');
  }
  if (/ restarts /.test(events[e].text) && stateAt(events[e].server, e - 1).role !== 'stopped') {
    check($('lanes').querySelector('.crash'), 'the crash before a restart is not marked');
    met.add('crash and restart');
  }
}

function checkLeaders(e, check) {
  const leaders = servers.filter(id => stateAt(id, e)?.role === 'leader');
  check(isEqual(all('.progress').map(table => +table.dataset.leader), leaders), `the leaders are ${leaders}`);
  for (const table of all('.progress')) {
    const id = +table.dataset.leader;
    const { matched, next = [] } = stateAt(id, e);
    const [head, ...rows] = [...table.rows].map(row => textsOf('th, td', row));
    const shownFor = (name, peer) => rows.find(row => row[0] === name)?.[head.indexOf(`n${peer}`)];
    for (const [peer, index] of matched) check(shownFor('matchIndex', peer) === `${index}`, `the matchIndex of n${peer} is ${index}`);
    for (const [peer, index] of next.filter(([peer]) => peer !== id)) {
      check(shownFor('nextIndex', peer) === `${index}`, `the nextIndex of n${peer} is ${index}`);
      met.add('nextIndex');
    }
  }
}

function checkReady(e, check) {
  const { ready = [] } = events[e];
  check(isEqual(textsOf('.ready :is(dt, dd)'), ready.flat()), `the Ready contains ${ready}`);
  check(all('#lanes .handed.bright').length === Math.min(1, ready.length), 'the lanes must mark exactly the events with a Ready');
  if (ready.length) met.add('Ready');
}

function checkReason(e, check) {
  const { why, violation, text } = events[e];
  const rule = run.rules[why?.rule];
  check(textsOf('#event h3')[0] === text, 'the sentence is missing');
  check(isEqual(textsOf('.conditions li'), why?.conditions?.map(([text]) => text) ?? []), 'the conditions differ');
  if (!rule) return;
  check(textsOf('.rule')[0].startsWith(rule.says) && isEqual(textsOf('pre span'), rule.code.map(([, text]) => text)), `the rule is ${why.rule}`);
  if (!violation) return;

  const heights = all('pre span').map(line => boxOf(line).height);
  check(innerWidth < 1440 || Math.max(...heights) < 1.5 * Math.min(...heights), 'the lines of the function wrap');
  check(boxOf(document.querySelector('pre')).top < innerHeight - 100, 'the function does not begin on the first screen');
  met.add('function');
}

function checkRequest(e, check) {
  const { client, request, answer, text } = events[e];
  if (request === undefined) return;
  const other = events.findIndex((event, n) => n !== e && event.request === request);
  const name = answer ?? events[other]?.answer;
  check(isEqual(textsOf('.exchange .badge'), name ? [name] : []), `the answer is ${name}`);
  if (client === 'told') {
    const value = answer === 'done' && text.match(/ answers get [^,]*?: (.+)/)?.[1];
    const label = value ? shorten(value, 11) : answer;
    check(textsOf(`#lanes .answer[data-event="${e}"]`)[0] === label, `the lane does not name the answer ${label}`);
    if (value) met.add('value');
    met.add(answer);
  }
  if (other < 0) return;

  document.querySelector('.exchange a').click();
  check(position === other, `the link does not lead to event ${other}`);
  show(e);
}

function checkFaults() {
  const injected = [...events.keys()].filter(e => events[e].fault);
  expect(isEqual(textsOf('#fault-list b'), injected.map(e => events[e].text)), `${run.title}: the list of faults differs`);
  expect($('faults').checkVisibility() === injected.length > 0, `${run.title}: the list must be there exactly if there are faults`);
  if (!injected.length) return;

  $('faults').open = true;
  for (const n of [0, injected.length - 1]) {
    const link = all('#fault-list a')[n];
    link.click();
    expect(position === injected[n] && link.parentElement.ariaCurrent && $('lanes').querySelector('.fault'), `${run.title}: fault ${n} does not lead to its event`);
  }
  expect(document.documentElement.scrollWidth <= innerWidth, `${run.title}: the faults are wider than the window`);
  checkContrasts();
  met.add('fault');
}
