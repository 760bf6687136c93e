// The live lab. Each action is added to the script at the current event, and the server runs the script again.
// The address contains the script, so the browser's Back button returns to the previous run.
let chosen;
let isBusy = false;
const PAUSE = 30; // The pause after each action, in milliseconds.

const server = () => servers.find(id => id === chosen) ?? events[position].server ?? servers[0];
const others = id => servers.filter(other => other !== id).join(' ');
const writesSoFar = () => commands.filter(command => command.text.startsWith('set ')).length;
const isStopped = id => stateAt(id, position)?.role === 'stopped';

// The actions for entire stores, and for just the core. Each has a key, a name and a line of script.
const ACTIONS = {
  stores: [
    ['w', 'Write', id => `set ${id} x ${writesSoFar() + 1}`],
    ['r', 'Read', id => `get ${id} x`],
    ['e', 'Campaign', id => `campaign ${id}`],
    ['t', 'Make it leader', id => `transfer ${id}`],
    ['c', 'Cut off', id => `cut ${id} ${others(id)}`],
    ['h', 'Heal', () => 'heal'],
    ['d', 'Slow disk', id => `slow-disk ${id} 40ms`],
    ['k', 'Kill', id => `kill ${id}`],
    ['p', 'Power off', id => `power-off ${id}`],
    ['s', 'Start', id => `start ${id}`],
    ['m', 'Wait 300 ms', () => 'run 300ms'],
  ],
  core: [
    ['w', 'Write', id => `propose ${id} x${position}`],
    ['r', 'Read', id => `read-index ${id} r${position}`],
    ['e', 'Campaign', id => `campaign ${id}`],
    ['s', 'Restart', id => `restart ${id}`],
    ['d', 'Deliver all', () => 'stabilize'],
  ],
};
const actions = () => ACTIONS[isStores() ? 'stores' : 'core'];

// Returns the script up to event `e`. If this is during a pause, the pause is shortened.
function scriptUntil(e) {
  const { line, time } = events[e];
  const isEnd = e === last;
  const end = isEnd ? run.script.length : run.script.indexOf('----', line - 1) + 1;
  const kept = run.script.slice(0, end);
  if (!isEnd && events[e + 1].line === line && kept[line - 1].startsWith('run ')) kept[line - 1] = `run until=${time / 1000}ms`;
  return kept.join('\n').trimEnd();
}

const block = text => text.startsWith('#') ? `\n\n${text}` : `\n\n${text}\n----`;

// Adds lines after the current event, and goes to the first event that results from them.
async function act(...lines) {
  const before = scriptUntil(position);
  const script = before + lines.filter(Boolean).map(block).join('');
  const since = before.split('\n').length;
  if (await request(script)) {
    const next = events.findIndex(event => event.line > since);
    show(next < 0 ? last : next);
    window.history.pushState(null, '', `?script=${encodeURIComponent(script)}#e${position}`);
  }
}

const doNow = line => act(line, isStores() && !line.startsWith('run ') && `run ${PAUSE}ms`);

// Continues the run after the last event.
async function goOn() {
  const end = run.script.findLastIndex(line => line.startsWith('run '));
  const pause = run.script.at(-2) === run.script[end] && run.script[end].match(/^run (\d+)ms$/)?.[1];
  const from = last;
  const script = pause
    ? run.script.with(end, `run ${+pause + PAUSE}ms`).join('\n')
    : scriptUntil(last) + block(`run ${PAUSE}ms`);
  if (!await request(script)) return;
  show(from + 1);
  window.history.replaceState(null, '', `?script=${encodeURIComponent(script)}#e${position}`);
}

// Asks the server to run a script. Returns true if there is something to show.
async function request(script) {
  if (isBusy) return false;
  isBusy = true;
  try {
    const next = await (await fetch(`/run/${encodeURIComponent(script)}`)).json();
    $('wrong').textContent = next.wrong ?? '';
    if (!next.events.length || next.wrong && !next.events.at(-1).violation) return false;
    next.title = run?.title ?? next.title;
    read(next);
    drawRun();
    return true;
  } catch (error) {
    $('wrong').textContent = `The lab does not answer: ${error.message}. Is it still running?`;
    return false;
  } finally {
    isBusy = false;
  }
}

function drawActions() {
  if (!live) return;
  const id = server();
  const isPossible = key => !isStores() || (key === 's' ? isStopped(id) : !(isStopped(id) && /[wretdkp]/.test(key)));
  $('acts').innerHTML = servers.map(other => `<label class="btn"><input class="hidden" type="radio" name="server" value="${other}"${other === id ? ' checked' : ''}>n${other}</label>`).join('')
    + actions().map(([key, name]) => `<button type="button" class="btn" data-act="${key}"${isPossible(key) ? '' : ' disabled'}>${name} <kbd>${key}</kbd></button>`).join('');
  $('acts').dataset.when = clock(position) ? `At ${clock(position)}, on` : `After line ${events[position].line}, on`;
}

function startLive() {
  if (!live) return;
  document.body.classList.add('live');
  $('acts').onclick = ({ target }) => {
    const key = target.closest('[data-act]')?.dataset.act;
    if (key) doNow(actions().find(action => action[0] === key)[2](server()));
    else if (target.name === 'server') choose(+target.value);
  };
  $('form').onsubmit = event => {
    event.preventDefault();
    const text = $('line').value.trim();
    if (text) doNow(text).then(() => { if (!$('wrong').textContent) $('line').value = ''; });
  };
  $('event').addEventListener('click', ({ target }) => { if (target.dataset.line) doNow(target.dataset.line); });
  $('ring').onclick = ({ target }) => choose(+target.closest('[data-server]')?.dataset.server);
  $('save').onclick = () => download('txt', run.outputs);
  $('save-page').onclick = async () => {
    const page = await (await fetch('/')).text();
    const data = JSON.stringify({ runs: [run], live: false }).replaceAll('<', '\\u003c');
    download('html', page.replace(/(<script type="application\/json" id="run">)[^<]*/, (_, tag) => tag + data));
  };
  addEventListener('popstate', openAddress);
}

function download(type, text) {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob([text]));
  link.download = `${run.title.replace(/\W+/g, '_').toLowerCase()}.${type}`;
  link.click();
  URL.revokeObjectURL(link.href);
}

function choose(id) {
  if (!servers.includes(id)) return;
  chosen = id;
  show(position);
}
