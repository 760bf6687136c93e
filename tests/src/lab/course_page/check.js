// Tests for the page of the course. `tests/page.sh` adds this script and `check_tools.js` to it.
async function checkOpens(button) {
  const title = button.textContent;
  const { events } = JSON.parse(button.nextElementSibling.textContent);
  button.click();
  const page = () => viewer.querySelector('iframe').contentDocument;
  await until(() => page().getElementById('say')?.textContent, `${title} is not shown`);

  const first = events.find(event => event.violation) ?? events[0];
  expect(page().getElementById('say').textContent === first.text, `${title} opens at another event`);
  expect(page().documentElement.scrollWidth <= innerWidth, `${title} is wider than the window`);
  expect(!first.violation || page().getElementById('event').textContent.includes('fn '), `${title} shows no function`);

  await travel(() => document.getElementById('close').click());
  expect(!viewer.open, `${title} stays open`);
  return first.violation === true;
}

// Calls `start`, and waits for a move through the history. That takes real time, and an idle page would use up its
// virtual time at once, so this keeps the page busy. If nothing moves, the page never reports, which fails the test.
async function travel(start) {
  let hasMoved = false;
  addEventListener('popstate', () => { hasMoved = true; }, { once: true });
  start();

  const { port1, port2 } = new MessageChannel();
  const clock = setInterval(() => {}, 100); // Virtual time skips to the next timer now and then.
  while (!hasMoved) await new Promise(done => { port1.onmessage = done; port2.postMessage(0); });
  clearInterval(clock);
}

async function checkHistory(button) {
  button.click();
  await travel(() => history.back());
  expect(!viewer.open, 'Back does not close a run');
  await travel(() => history.forward());
  expect(viewer.open && viewer.querySelector('iframe').title === button.textContent, 'Forward does not open the run again');
  await travel(() => document.getElementById('close').click());
  expect(!viewer.open && history.state === null, 'a closed run stays in the history');
}

(async () => {
  for (const details of document.querySelectorAll('details')) details.open = true;
  expect(document.documentElement.scrollWidth <= innerWidth, 'wider than the window');
  checkContrasts();

  const sections = [...document.querySelectorAll('section')];
  expect(sections.length === 7, `${sections.length} stages`);
  for (const section of sections) {
    expect(document.querySelector(`nav a[href="#${section.id}"]`), `no link to ${section.id}`);
    const buttons = [...section.querySelectorAll('.run')];
    expect(buttons.length > 1, `${section.id} has no story`);
    for (const button of buttons) {
      expect(await checkOpens(button) === (button === buttons.at(-1)), `in ${section.id}, only the last run must fail`);
    }
  }
  await checkHistory(buttons[1]);
  report(wrong.size ? `FAILED: ${[...wrong].slice(0, 8).join('; ')}` : `PASSED the course, ${innerWidth}×${innerHeight}`);
})().catch(error => report(`FAILED: ${error.stack}`));
