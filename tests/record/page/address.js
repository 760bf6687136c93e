// The address says what the page shows, so the Back button returns to the previous run, and a link restores it:
//   #story=stories/write&e12      #off=RULE      #script=stores+3%0Arun+1s&off=RULE&e12
// With a time in milliseconds, as in `&t=950&e12`, it is in the moving view, and otherwise in Details.
// There, `&inside=2` opens a server, and `&paused=1` starts paused.
// It is all in the fragment, which no server gets. Links with a query work too.

// The current run, if it is one of `runs` and unchanged.
let story;

function addressOf(e, keepsPause = false) {
  const parts = new URLSearchParams();
  if (!story) parts.set('script', asText(partsOfRun(run)));
  else if (runs.length > 1) parts.set('story', story.name ?? runs.indexOf(story));
  if (live && run.off) parts.set('off', run.off.name);
  if (isWatching && insideChoice !== undefined) parts.set('inside', insideChoice);
  if (isWatching && keepsPause && isPaused) parts.set('paused', '1');
  if (isWatching) parts.set('t', instant / 1000);
  return `#${`${parts}`.replaceAll('%2F', '/')}${parts.size ? '&' : ''}e${e}`;
}

function rememberRun(how, address = isWatching && isUntouched ? '' : addressOf(position)) {
  // A page in an `<iframe srcdoc>` has no address, and works without one.
  if (location.protocol === 'about:') return;
  try {
    history[how](null, '', location.pathname + address);
  } catch {
    // Browsers limit the length of an address, and how often it may change.
  }
}

// Shows the run and the event in the address. If that fails, the first run takes its place.
async function openAddress() {
  const address = new URLSearchParams(`${location.hash.slice(1)}&${location.search.slice(1)}`);
  const event = location.hash.match(/[#&]e(\d+)$/)?.[1];
  const namesRun = event || address.has('story') || address.has('script');
  const isOpening = MODULE && !namesRun && !address.has('off');
  const error = await (isOpening ? requestOpening() : openRunIn(address));
  if (error?.isReplaced) return;
  if (error) {
    if (!run && !await (MODULE ? requestOpening() : requestStory(runs[0]))) show(0);
    return showWrong({ text: `This link does not open. ${error.text}` });
  }

  if (MODULE && !isOpening) setView(address.has('t') || !namesRun && isFirstRule(run.off));
  if (MODULE) insideChoice = address.has('inside') ? +address.get('inside') : undefined;
  if (MODULE && address.has('paused')) isPaused = true;
  const time = address.get('t') * 1000 || 0;
  show(event ? +event : isWatching ? events.findLastIndex((_, e) => timeAt(e) < time) : firstShown(), time);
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
    $('link').value = new URL(location.pathname + addressOf(position, true), location);
    $('link').setCustomValidity('');
    $('copy').textContent = 'Copy';
    $('test-note').hidden = !run.off;
    $('test-rule').textContent = run.off?.name ?? '';
    $('sharing').showModal();
    $('link').select();
  };
  $('copy').onclick = () => {
    $('link').select();
    navigator.clipboard?.writeText($('link').value).then(() => { $('copy').textContent = 'Copied'; });
  };
  $('link').oninput = () => $('link').setCustomValidity('');
  $('link-form').onsubmit = event => {
    event.preventDefault();
    if (!/[?#&](e\d+$|(story|script|off)=)/.test($('link').value.trim())) {
      $('link').setCustomValidity('This is no link to a run. To run a script, paste it into the editor.');
      return void $('link').reportValidity();
    }
    $('sharing').close();
    location.hash = $('link').value.trim().replace(/^[^?#]*[?#]/, '').replace('#', '&');
  };
  const runShipped = () => execute(`${run.script.join('\n')}\n`);
  // A test must pass with the shipped code.
  $('save').onclick = async () => download('txt', withNoteOn(run.off, (await runShipped()).outputs));
  $('save-page').onclick = async () => download('html', pageOf([{ ...run, beside: run.off && await runShipped(), folds_code: foldsCode }]));
}

// A script can't switch off a rule, so this names the rule `off` at the end of the script's first comment.
function withNoteOn(off, script) {
  if (!off) return script;
  const note = `# The rule ${off.name} was off in the lab, but is on in this test. To compare the two runs: cargo lab --broken ${off.name} FILE\n`;
  return script.replace(/^(#.*\n)*/, comment => comment + note);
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
