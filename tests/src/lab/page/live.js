// The live lab. Each action is added to the script at the current event, and the server runs the script again.
// The address contains the script, so the browser's Back button returns to the previous run.
let chosen;
let isBusy = false;
const PAUSE = 30; // The pause after each action, in milliseconds.

const server = () => servers.find(id => id === chosen) ?? events[position].server ?? servers[0];
const others = id => servers.filter(other => other !== id).join(' ');
const writesSoFar = () => commands.filter(command => command.text.startsWith('set ')).length;
const isStopped = id => stateAt(id, position, 1)?.role === 'stopped';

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
const actions = () => isStores() ? withRegions(ACTIONS.stores) : ACTIONS.core;

// Returns the parts of the script up to event `e`. If this is during a pause, the pause is shortened.
function scriptUntil(e) {
  const { line, time } = events[e];
  const parts = partsOfRun(run);
  const kept = parts.slice(0, parts.findLastIndex(part => part.isCommand && (e === last || part.line <= line)) + 1);
  if (events[e + 1]?.line === line && kept.at(-1).text.startsWith('run ')) kept.at(-1).text = `run until=${time / 1000}ms`;
  return kept;
}

// Adds a line after the current event, and goes to the first event that results from it. Returns true if it has run.
// A wait goes to its last event instead, because the next action discards everything after the selected one.
async function doNow(line) {
  const isWait = /^run\s/.test(line);
  const pause = isStores() && !isWait ? `\nrun ${PAUSE}ms` : '';
  const kept = scriptUntil(position);
  const target = server();
  if (!await tryScript(branch(kept, partsOf(line + pause)))) return false;

  // The last event of a wait can be on any server, which must not change the target of the next action.
  if (isWait) chosen = target;
  const next = events.findIndex(event => event.line >= commands[commandsIn(kept).length]?.line);
  show(isWait || next < 0 ? last : next);
  revealEvent();
  rememberRun('pushState');
  return true;
}

// Continues the run after the last event.
async function goOn() {
  const parts = scriptUntil(last);
  const isOwn = parts.findLast(part => !part.isCommand)?.text === OWN_ACTIONS;
  const pause = isOwn && parts.at(-1).text.match(/^run (\d+)ms$/)?.[1];
  const from = last;
  if (!await tryScript(branch(pause ? parts.slice(0, -1) : parts, partsOf(`run ${Number(pause || 0) + PAUSE}ms`)))) return;

  show(from + 1);
  rememberRun(isOwn ? 'replaceState' : 'pushState');
}

const rememberRun = how => setAddress(how, `?script=${encodeURIComponent(asFile(partsOfRun(run)))}#e${position}`);

// Runs a script, and shows any error below the actions. Returns true if there is a new run to show.
async function tryScript(parts) {
  if (isBusy) return false;
  const error = await request(parts);
  if (!error) return true;

  $('wrong').textContent = error.text;
  $('wrong').scrollIntoView({ block: 'nearest' });
  return false;
}

// Asks the server to run a script, and makes that the current run. Returns an error if it can't.
async function request(parts) {
  if (isBusy) return { text: 'Another script is still running. Try again in a moment.' };
  isBusy = true;
  try {
    const response = await fetch(`/run/${encodeURIComponent(asFile(parts).toWellFormed())}`);
    if (!response.ok) return { text: `The lab refuses this script: ${response.status} ${response.statusText}.` };
    const next = await response.json();
    const error = errorOf(next, parts);
    if (error) return error;

    $('wrong').textContent = next.wrong ?? '';
    read(next);
    drawRun();
    return undefined;
  } catch (error) {
    return { text: `The lab does not answer: ${error.message}. Is it still running?` };
  } finally {
    isBusy = false;
  }
}

function drawActions() {
  if (!live) return;
  const id = server();
  const isPossible = key => !isStores() || (key === 's' ? isStopped(id) : !(isStopped(id) && /[wretdkp]/.test(key)));
  $('acts').innerHTML = servers.map(other => `<label class="btn"><input class="hidden" type="radio" name="server" value="${other}"${other === id ? ' checked' : ''}>n${other}</label>`).join('')
    + regionChoice()
    + actions().map(([key, name, line]) => `<button type="button" class="btn" data-act="${key}"${isPossible(key) && line(id) ? '' : ' disabled'}>${name} <kbd>${key}</kbd></button>`).join('');
  $('acts').dataset.when = clock(position) ? `At ${clock(position)}, on` : `After line ${commands.findLast(({ line }) => line <= events[position].line)?.number ?? 1}, on`;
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
    if (text) doNow(text).then(hasRun => { if (hasRun && $('line').value.trim() === text) $('line').value = ''; });
  };
  $('event').addEventListener('click', ({ target }) => { if (target.dataset.line) doNow(target.dataset.line); });
  $('ring').onclick = ({ target }) => choose(+target.closest('[data-server]')?.dataset.server);
  $('save').onclick = () => download('txt', run.outputs);
  $('save-page').onclick = async () => {
    const page = await (await fetch('/')).text();
    const data = JSON.stringify({ runs: [run], live: false }).replaceAll('<', '\\u003c');
    download('html', page.replace(/(<script type="application\/json" id="run">)[^<]*/, (_, tag) => tag + data));
  };
  startEditor();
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
