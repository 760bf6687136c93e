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

  document.getElementById('close').click();
  expect(!viewer.open, `${title} stays open`);
  return first.violation === true;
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
  report(wrong.size ? `FAILED: ${[...wrong].slice(0, 8).join('; ')}` : `PASSED the course, ${innerWidth}×${innerHeight}`);
})().catch(error => report(`FAILED: ${error.stack}`));
