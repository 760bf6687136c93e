// What the tests of all pages share: expectations, keys, contrast, and the report.
const wrong = new Set();
const expect = (is, what) => { if (!is) wrong.add(what); };
const press = (key, more) => (document.activeElement ?? document.body).dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true, cancelable: true, ...more }));
const until = async (is, what) => {
  for (let n = 0; n < 3000 && !is(); n++) await new Promise(done => setTimeout(done, 20));
  expect(is(), what);
};
addEventListener('error', ({ message }) => expect(false, message));

const color = document.createElement('canvas').getContext('2d', { willReadFrequently: true });
const rgb = (...layers) => {
  for (color.fillStyle of layers) color.fillRect(0, 0, 1, 1);
  return [...color.getImageData(0, 0, 1, 1).data].slice(0, 3);
};
const light = parts => parts.map(c => c / 255).map(c => c <= .04045 ? c / 12.92 : ((c + .055) / 1.055) ** 2.4)
  .reduce((sum, c, n) => sum + c * [.2126, .7152, .0722][n], 0);
const compared = new Set();
// Checks the contrast of some text. In drawings, the color of text is its `fill`.
function checkContrast(element, property) {
  const behind = [];
  for (let at = element; at; at = at.parentElement) behind.unshift(getComputedStyle(at).backgroundColor);
  const layers = [...behind, getComputedStyle(element)[property]];
  if (compared.has(`${layers}`)) return;
  compared.add(`${layers}`);
  const [low, high] = [light(rgb(...behind)), light(rgb(...layers))].sort((a, b) => a - b);
  const ratio = (high + .05) / (low + .05);
  expect(ratio >= 4.5, `contrast ${ratio.toFixed(1)}: ${element.getAttribute('class') || element.tagName} "${element.textContent.slice(0, 30)}"`);
}

function checkContrasts() {
  for (const element of document.querySelectorAll('body *:not(svg *, script, #keys *, #numbers span)')) {
    const hasText = [...element.childNodes].some(node => node.nodeType === 3 && node.data.trim());
    if (hasText && element.offsetParent) checkContrast(element, 'color');
  }
  // Ignore text on colored shapes, since we only know the color behind the drawing.
  for (const text of document.querySelectorAll('#lanes text:not(.role, .flag *, .chapter *)')) checkContrast(text, 'fill');
}

function report(text) {
  console.log(`\n${text}\n`);
  if (parent === window) document.body.append(`\n${text}\n`); else parent.postMessage(text, '*');
}
