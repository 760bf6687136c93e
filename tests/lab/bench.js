// The benchmark that `bench.sh` adds to the page.
const nextFrame = () => new Promise(requestAnimationFrame);
const sleep = ms => new Promise(done => setTimeout(done, ms));
const clickOn = selector => document.querySelector(selector).dispatchEvent(new MouseEvent('click', { bubbles: true }));

// Returns the milliseconds from a click until the end of the first frame that shows its effect.
async function timeClick(selector) {
  const count = () => document.querySelectorAll('.is-stopped, .severed').length;
  const [before, written] = [count(), `x=${requests.length + 1} `];
  const isShown = () => selector === '#write' ? $('callers').textContent.includes(written) : count() !== before;

  const start = performance.now();
  clickOn(selector);
  do {
    await nextFrame();
    if (performance.now() > start + 10_000) throw new Error(`a click on ${selector} shows nothing`);
  } while (!isShown());
  await sleep(0);
  return performance.now() - start;
}

async function measure() {
  const from = instant;
  const frames = [await nextFrame()];
  while (frames.at(-1) < frames[0] + 10_000) frames.push(await nextFrame());
  const rate = (frames.length - 1) * 1000 / (frames.at(-1) - frames[0]);
  const longest = Math.max(...frames.slice(1).map((time, n) => time - frames[n]));

  const clicks = [];
  for (let round = 0; round < 8; round++) {
    for (const selector of ['#write', '.machine.is-follower', '.machine.is-stopped', '#split', '#heal']) {
      await sleep(400 + Math.random() * 100);
      while (!leadersNow().length) await nextFrame();
      clicks.push(await timeClick(selector));
    }
  }
  clicks.sort((a, b) => a - b);
  console.log(`\nAfter ${Math.round(from / 1e6)} simulated seconds, ${innerWidth}×${innerHeight}: ${rate.toFixed(0)} frames a second, the longest ${longest.toFixed(0)} ms; `
    + `${clicks.length} clicks, median ${clicks[clicks.length / 2].toFixed(0)} ms, the longest ${clicks.at(-1).toFixed(0)} ms\n`);
}

(async () => {
  while (!document.querySelector('.crown')) await nextFrame();
  await measure();

  // The same run goes on in larger slices, with a write every ten seconds.
  while (instant < 600e6) {
    if (run.wrong) throw new Error(run.wrong);
    await enqueue(() => { instant += 10e6; return perform([]); });
    clickOn('#write');
    await nextFrame();
  }
  await measure();
})().catch(error => console.log(`\nFAILED: ${error.message}\nFAILED\n`));
