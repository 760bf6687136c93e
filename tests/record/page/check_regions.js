// Tests for runs with several regions.
const logOf = region => $('logs').querySelector(`[data-region="${region}"]`);
const entriesOf = (region, id) => textsOf(`[data-server="${id}"] .e > span`, logOf(region));

function checkRegions(e, check) {
  if (!run.meanings) return check(!document.querySelector('.region, .of, #region'), 'a run with one region names it');
  const { region } = events[e];
  check(isEqual(textsOf('.what .region'), region ? [`region ${region}`] : []), `the event is in region ${region}`);
  check(all('#lanes .of').every(mark => +mark.textContent === events[mark.dataset.event].region), 'the timeline names a wrong region');
  if (!regionsAt(e).includes(region)) return;

  const stores = all('[data-server]', logOf(region)).filter(row => row.checkVisibility()).map(row => +row.dataset.server);
  check(isEqual(stores, servers.filter(id => stateAt(id, e, region))), `the log of region ${region} shows the stores ${stores}`);
  met.add('regions');
}

// The steps of each story must stop beside the logs that their captions are about.
function checkRegionStories() {
  const stopOn = sentence => {
    const step = steps.find(({ main }) => events[main].text.startsWith(sentence));
    expect(step, `${run.title}: no step stops on ${sentence}`);
    show(step?.main ?? 0);
    const unexplained = Object.values(run.entries).filter(text => !text.startsWith('set ') && !meaningOf(text));
    expect(!unexplained.length, `${run.title}: no meaning for ${unexplained}`);
  };
  const expectLog = (region, id, entry, title) => {
    const [end, shown] = [entriesOf(region, id).at(-1), textsOf('.title', logOf(region))[0]];
    expect(end === entry && shown.includes(title), `${run.title}, event ${position}: ${shown} ends with ${end} on n${id}`);
  };

  openStory('The write behind a split');
  stopOn('n1 answers set x 2: done');
  expectLog(2, 1, 'set x 2', 'all keys · version 2 · voters n1 n2 n3 · leader n1');
  expect(logOf(2).matches('.focused'), 'the answer is beside the log of another region');

  openStory('A region moves');
  stopOn('n1 now counts on voters n1 n2 n4, old');
  expectLog(2, 4, 'voter n4, learner n3', 'voters n1 n2 n4, old voters n1 n2 n3');
  expect($('event').querySelector('.meanings').textContent.includes('takes the vote'), 'a change of members is not explained');
  stopOn('n3 deletes its replica');
  expect(!logOf(2).querySelector('[data-server="3"]') && logOf(1).querySelector('[data-server="3"]'), 'n3 must only keep region 1');

  openStory('A transaction');
  stopOn('n1 answers set a 1, set x 1: done');
  expectLog(2, 2, 'commit lock 6', 'the keys before m');
  expectLog(4, 1, 'lock: set x 1', 'the keys from m on');
  expect(innerWidth < 1440 || !$('logs').querySelector('.folded'), 'a large window folds a log');
  logOf(4).querySelector('.title').click();
  expect(events[position].region === 4, 'a click on a region does not lead to its next event');
}

// The actions of the live lab must reach the chosen region.
async function checkRegionActions() {
  const button = key => $('acts').querySelector(`[data-act=${key}]`);
  const chooseRegion = region => {
    $('region').value = region;
    $('region').dispatchEvent(new Event('change', { bubbles: true }));
  };
  const does = async (id, key, region, sentence) => {
    const [earlier, from] = [run, position];
    choose(id);
    button(key).click();
    await until(() => run !== earlier && !running, `${key} does not run: ${$('wrong').textContent}`);
    expect(events.slice(from).some(event => event.region === region && event.text.startsWith(sentence)), `${key} does not lead to: ${sentence}`);
    show(last);
  };

  openStory('A transaction');
  await does(1, 'w', 4, 'n1 answers set x 3: done');
  await does(3, 'a', 2, 'n3 answers set a 2, set x 2: done');
  chooseRegion(1);
  expect(button('w').disabled, 'the directory takes writes');
  chooseRegion(2);
  await does(3, 'r', 2, 'n3 answers get a: 2');
  await does(3, 't', 2, 'n3 becomes leader');
  await does(1, 'e', 2, 'n1 asks whether it could win');

  openStory('A region moves');
  await does(4, 'v', 2, 'n4 opens an empty replica');
}
