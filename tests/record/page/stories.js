// The menu of stories. The scripts of the tests are not in it, but links open them.
const SHELVES = [
  ['Begin here', /^An election|^The leader crashes|^2 \| 3/],
  ['The ready loop', /^One write|^Batching/],
  ['Elections', /vote|disrupts/],
  ['Logs and members', /^Figure|members|^The entry|^The follower/],
  ['What a client is told', /^(?!.*(region|EpochNotMatch))/],
  ['Regions', /./],
];

function startStories() {
  const shelves = Map.groupBy(runs.filter(known => !known.isExtra), ({ title }) => SHELVES.find(([, titles]) => titles.test(title)));
  const button = known => `<button type="button" data-story="${runs.indexOf(known)}">${escape(known.title)}</button>`;
  // Any other page has the scripts that its maker has chosen.
  $('story-list').innerHTML = !MODULE ? runs.map(button).join('') : SHELVES.map((shelf, n) =>
    section(shelf[0], (n ? '' : '<button type="button" data-story="">Five new servers to break</button>') + shelves.get(shelf).map(button).join(''))).join('');

  $('open-stories').hidden = runs.length < 2;
  $('open-stories').onclick = () => $('stories').showModal();
  $('licences').onclick = () => showText('Licences', NOTICES.replaceAll('&lt;', '<').replaceAll('&amp;', '&'));
  $('story-list').onclick = ({ target: { dataset } }) => {
    if (dataset.story === undefined) return;
    $('stories').close();
    hidden.clear();
    // In the moving view, a story needs its captions, which only hold with all rules.
    begin(dataset.story ? requestStory(runs[dataset.story], isWatching ? undefined : run?.off) : requestOpening(run?.off));
  };
  $('story-list').onkeydown = event => {
    const buttons = [...$('story-list').querySelectorAll('button')];
    const next = buttons[buttons.indexOf(event.target) + { ArrowDown: 1, ArrowUp: -1 }[event.key]];
    if (next) event.preventDefault();
    next?.focus();
  };
}
