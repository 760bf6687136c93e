// Clicks each link from the tour to the code. `tests/tour.sh` puts this script on a page with one frame, and sets `chapters`.
const frame = document.querySelector('iframe');
const wrong = [];
const expect = (is, what) => { if (!is) wrong.push(what); };
const trimmed = lines => lines.map(line => line.trim()).join('\n').trim();

// Returns the frame's next page. `start` must begin to load it.
function load(start) {
  return new Promise((resolve, reject) => {
    frame.onload = () => resolve(frame.contentDocument);
    setTimeout(() => reject(new Error('no page opens')), 30_000);
    start();
  });
}

const openChapter = chapter => load(() => { frame.src = chapter; });
const linksToCode = page => [...page.querySelectorAll('main a')].filter(link => /\.rs\b/.test(link.getAttribute('href')));

async function checkLink(link) {
  const { hash, href, textContent: label } = link;
  const excerpt = /, lines \d/.test(label) && link.parentElement.nextElementSibling.querySelector('.numbers + span').textContent;
  const page = await load(() => link.click());
  const lines = [...page?.querySelectorAll('li') ?? []];
  if (!lines.length) return expect(false, `${href} is no page of code`);

  const view = page.defaultView;
  expect(page.documentElement.scrollWidth <= view.innerWidth, `${href} is wider than the window`);
  expect(parseFloat(view.getComputedStyle(lines[0]).fontSize) >= 12, `${href} has tiny text`);

  const marked = lines.filter(line => view.getComputedStyle(line).backgroundColor !== 'rgba(0, 0, 0, 0)');
  if (!hash) return expect(!marked.length && !label.includes('::'), `${label} leads to no line`);
  if (!marked.length) return expect(false, `${href} marks no line`);

  const [first, last = first] = hash.match(/\d+/g).map(Number);
  expect(marked[0] === lines[first - 1] && marked.length === last - first + 1, `${href} marks other lines`);
  const { top, bottom } = marked[0].getBoundingClientRect();
  expect(top >= page.querySelector('header').getBoundingClientRect().bottom && bottom <= view.innerHeight, `${href} opens at other lines`);
  if (excerpt) expect(trimmed(marked.map(line => line.textContent)) === trimmed(excerpt.split('\n')), `${href} differs from its excerpt`);
}

async function checkChapters() {
  let clicks = 0;
  for (const chapter of chapters) {
    const count = linksToCode(await openChapter(chapter)).length;
    expect(count, `${chapter} has no link to the code`);
    for (let n = 0; n < count; n++, clicks++) await checkLink(linksToCode(await openChapter(chapter))[n]);
  }
  return wrong.length ? `FAILED: ${wrong.slice(0, 8).join('; ')}` : `PASSED ${clicks} links to the code, ${frame.width}×${frame.height}`;
}

checkChapters().catch(error => `FAILED: ${error.message}`).then(result => console.log(`\n${result}\n`));
