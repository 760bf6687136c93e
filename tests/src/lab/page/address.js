// The address says what the page shows, so the Back button returns to the previous run, and a link restores it:
//   #story=stories/write&e12      #off=RULE      #script=stores+3%0Arun+1s&off=RULE&e12
// It is all in the fragment, which no server gets. Links with a query work too.

// The current run, if it is one of `runs` and unchanged.
let story;

function addressOf(e) {
  const parts = new URLSearchParams();
  if (!story) parts.set('script', asText(partsOfRun(run)));
  else if (runs.length > 1) parts.set('story', story.name ?? runs.indexOf(story));
  if (live && run.off) parts.set('off', run.off.name);
  return `#${`${parts}`.replaceAll('%2F', '/')}${parts.size ? '&' : ''}e${e}`;
}

function rememberRun(how) {
  // A page in an `<iframe srcdoc>` has no address, and works without one.
  if (location.protocol === 'about:') return;
  try {
    history[how](null, '', location.pathname + addressOf(position));
  } catch {
    // Browsers limit the length of an address, and how often it may change.
  }
}

// Shows the run and the event in the address. If that fails, the first story takes its place.
async function openAddress() {
  const address = new URLSearchParams(`${location.hash.slice(1)}&${location.search.slice(1)}`);
  const event = location.hash.match(/[#&]e(\d+)$/)?.[1];
  const error = await openRunIn(address);
  if (error?.isReplaced) return;
  if (!error) return show(event ? +event : firstShown());

  if (!run && !await requestStory(runs[0])) show(0);
  showWrong({ text: `This link does not open. ${error.text}` });
}

function openRunIn(address) {
  const off = switches.find(rule => rule.name === address.get('off'));
  if (address.has('off') && !off) return { text: `This page has no switch “${address.get('off')}”.` };
  if (live && address.has('script')) return request(partsOf(address.get('script')), off);

  const name = address.get('story') ?? off?.script ?? '0';
  const found = runs.find((known, n) => [known.name, `${n}`].includes(name));
  return found ? requestStory(found, off) : { text: `This page has no story “${name}”.` };
}

function startSharing() {
  $('share').onclick = () => {
    if (!run) return;
    $('link').value = new URL(location.pathname + addressOf(position), location);
    $('copy').textContent = 'Copy';
    $('sharing').showModal();
    $('link').select();
  };
  $('copy').onclick = () => {
    $('link').select();
    navigator.clipboard?.writeText($('link').value).then(() => { $('copy').textContent = 'Copied'; });
  };
  $('link-form').onsubmit = event => {
    event.preventDefault();
    $('sharing').close();
    location.hash = $('link').value.trim().replace(/^[^?#]*[?#]/, '').replace('#', '&');
  };
  // A test must pass with the shipped code.
  $('save').onclick = () => download('txt', (run.beside ?? run).outputs);
  $('save-page').onclick = () => download('html', pageOf([{ ...run, folds_code: foldsCode }]));
}

function download(type, text) {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([text]));
  link.download = `${run.title.replace(/\W+/g, '_').toLowerCase()}.${type}`;
  link.click();
  URL.revokeObjectURL(link.href);
}

// This page before anything is drawn.
const blankPage = document.documentElement.cloneNode(true);

// Returns a page that only shows these runs.
function pageOf(recorded) {
  blankPage.querySelector('#module').textContent = '';
  blankPage.querySelector('#run').textContent = JSON.stringify({ runs: recorded, live: false }).replaceAll('<', '\\u003c');
  return `<!doctype html>\n${blankPage.outerHTML}`;
}
