// Tests for where the buttons of the live lab lead.
async function checkActions() {
  const click = async key => {
    const button = $('acts').querySelector(`[data-act=${key}]`);
    const before = run;
    button.scrollIntoView({ block: 'center' });
    expect(!isNarrow() || scrollY > boxOf($('lanes')).height, 'the actions of a narrow page are on its first screen, so nothing has to scroll');
    button.click();
    await until(() => run !== before && !running, `${button.textContent} does not run: ${$('wrong').textContent}`);

    const { top, bottom } = boxOf($('event').querySelector('h3'));
    const end = isNarrow() ? boxOf(document.querySelector('.transport')).top : innerHeight;
    expect(boxOf($('lanes')).top >= 0 && top >= 0 && bottom <= end, `the result of ${button.textContent} is off the screen`);
  };

  openStory('One write');
  show(last);
  choose(1);
  for (const key of 'wcw') await click(key);

  // Each wait must outlast the next action, and so must the election during the first one.
  const start = events[position].time;
  for (const key of 'mmm') {
    await click(key);
    expect(position === last, `a wait leads to event ${position} of ${last}`);
  }
  await click('k');
  const waited = (events[position].time - start) / 1000;
  expect(events[position].text === 'n1 stops: killed' && waited >= 900, `${waited} ms after three waits begin: ${events[position].text}`);
  expect([2, 3].some(id => stateAt(id, position).role === 'leader'), 'an action discards the election during a wait');
}
