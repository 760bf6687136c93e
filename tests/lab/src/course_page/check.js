// Tests for the page of the course. `tests/page.sh` adds this script and `check_tools.js` to it.
const page = () => viewer.querySelector('iframe').contentDocument;
const closeRun = () => travel(() => document.getElementById('close').click());
const showsCode = () => [...page().querySelectorAll('#event pre')].some(code => code.checkVisibility());

async function openRun(button) {
  button.click();
  await until(() => page().getElementById('say')?.textContent, `${button.textContent} is not shown`);
}

async function checkOpens(button) {
  const title = button.textContent;
  const { events } = JSON.parse(button.nextElementSibling.textContent);
  await openRun(button);

  const first = events.find(event => event.violation) ?? events[0];
  expect(page().getElementById('say').textContent === first.text, `${title} opens at another event`);
  expect(page().documentElement.scrollWidth <= innerWidth, `${title} is wider than the window`);
  expect(!first.violation || page().getElementById('event').textContent.includes('fn '), `${title} shows no function`);
  expect(!showsCode(), `${title} opens with a solution`);
  page().defaultView.show(Math.max(0, events.findIndex(event => event.why?.rule)));
  expect(!showsCode(), `${title} shows a solution beside a rule`);

  await closeRun();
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
  await closeRun();
  expect(!viewer.open && history.state === null, 'a closed run stays in the history');
}

// Unfolds the code of a run, and folds it again. The next run must remember each choice.
async function checkRemembers(button) {
  await openRun(button);
  for (const isWanted of [true, false]) {
    page().querySelector('.solution summary').click();
    await closeRun();
    await openRun(button);
    expect(showsCode() === isWanted, `the code does not stay ${isWanted ? 'open' : 'folded'}`);
  }
  await closeRun();
}

// Without the course's mark, a failing run is a page of the grader, and a story is one of the lab.
async function checkOtherPages(section) {
  const runs = [...section.querySelectorAll('.run')];
  for (const [button, isGraded] of [[runs[0], false], [runs.at(-1), true]]) {
    const data = button.nextElementSibling;
    const run = { ...JSON.parse(data.textContent), folds_code: undefined };
    data.textContent = JSON.stringify(run).replaceAll('<', '\\u003c');
    await openRun(button);
    expect(!isGraded || showsCode(), "the grader's page folds the student's own code");

    page().defaultView.show(run.events.findIndex(event => event.why?.rule));
    expect(showsCode() !== isGraded, isGraded ? "the grader's page shows a solution" : 'the lab folds its code');
    await closeRun();
  }
}

function checkText(section) {
  const all = selector => [...section.querySelectorAll(selector)];
  const headings = all('h3').map(heading => heading.textContent).join(', ');
  expect(/^The idea, Watch it, Your task, What you can call, .*Break it$/.test(headings), `${section.id} has the headings ${headings}`);
  expect(all('details:not([open]) > summary').some(summary => summary.textContent.startsWith('Hints')), `${section.id} has no folded hints`);
  expect(all('del').length && !all('del, ins').some(line => line.checkVisibility()), `${section.id} does not fold its change`);
  expect(all('.language-text').every(drawing => getComputedStyle(drawing).whiteSpace === 'pre'), `a drawing of ${section.id} wraps`);
  expect(all('a[href^="lab.html#story="]').length === all('.run').length - 1, `a story of ${section.id} has no link to the lab`);

  // The page is one level below the root of the repository.
  for (const link of all('a').map(a => a.getAttribute('href'))) {
    expect(link.startsWith('#') ? document.getElementById(link.slice(1)) : !link.startsWith('../../'), `${link} leads nowhere`);
  }
}

(async () => {
  const sections = [...document.querySelectorAll('section')];
  sections.forEach(checkText);
  const [play, start] = [...document.querySelectorAll('main a')].map(a => a.getAttribute('href'));
  expect(play === 'lab.html' && start === `#${sections[0].id}`, `the page suggests ${play}, and then ${start}`);
  expect(document.querySelector('#commit a[href="lab.html#off=commit-own-term-only"]'), 'no link switches the commit rule off');

  for (const details of document.querySelectorAll('details')) details.open = true;
  expect(document.documentElement.scrollWidth <= innerWidth, 'wider than the window');
  checkContrasts();

  expect(sections.length === 12, `${sections.length} stages`);
  for (const section of sections) {
    expect(document.querySelector(`nav a[href="#${section.id}"]`), `no link to ${section.id}`);
    const buttons = [...section.querySelectorAll('.run')];
    expect(buttons.length > 1, `${section.id} has no story`);
    for (const button of buttons) {
      expect(await checkOpens(button) === (button === buttons.at(-1)), `in ${section.id}, only the last run must fail`);
    }
  }
  await checkHistory(buttons[1]);
  await checkRemembers(buttons.at(-1));
  await checkOtherPages(document.getElementById('commit'));
  report(wrong.size ? `FAILED: ${[...wrong].slice(0, 8).join('; ')}` : `PASSED the course, ${innerWidth}×${innerHeight}`);
})().catch(error => report(`FAILED: ${error.stack}`));
