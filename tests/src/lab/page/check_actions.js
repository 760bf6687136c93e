// Tests for where the buttons of the live lab lead.
async function checkActions() {
  const click = async key => {
    const button = $('acts').querySelector(`[data-act=${key}]`);
    const before = run;
    button.scrollIntoView({ block: 'center' });
    button.click();
    await until(() => run !== before && !isBusy, `${button.textContent} does not run: ${$('wrong').textContent}`);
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
