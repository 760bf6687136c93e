// The live lab. Each action is added to the script at the current event, and the whole script runs again.
let chosen;
// Stops the script that is running, if there is one.
let running;
const STOP_OFFER = 500; // After this many milliseconds, the page offers to stop a script. The first also waits for the module.
// The pause after each action, in milliseconds. It's long enough for a round trip.
const pauseLength = () => Math.max(30, 3 * Math.ceil(timeOption('delay', 0) / 1000));

const server = () => servers.find(id => id === chosen) ?? events[position].server ?? servers[0];
const others = id => servers.filter(other => other !== id).join(' ');
const writesSoFar = () => commands.filter(command => command.text.startsWith('set ')).length;
const isStopped = id => stateAt(id, position, 1)?.role === 'stopped';

// The actions for entire stores, for just the core, and for its coarse moves. Each has a key, a name and a line of script.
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
  ],
  core: [
    ['w', 'Write', id => `propose ${id} x${position}`],
    ['r', 'Read', id => `read-index ${id} r${position}`],
    ['e', 'Campaign', id => `campaign ${id}`],
    ['c', 'Cut off', id => `partition ${id}`],
    ['h', 'Heal', () => 'heal'],
    ['k', 'Kill', id => `crash ${id}`],
    ['s', 'Restart', id => `restart ${id}`],
    ['d', 'Deliver all', () => 'stabilize'],
  ],
  moves: [
    ['w', 'Write', id => `propose ${id}`],
    ['r', 'Read', id => `read-index ${id}`],
    ['e', 'Campaign', id => `elect ${id} ${others(id)}`],
    ['s', 'Restart', id => `restart ${id}`],
    ['d', 'Deliver all', () => `exchange ${servers.join(' ')}`],
  ],
};
const waitAction = ms => ['m', `Wait ${ms} ms`, () => `run ${ms}ms`];
const actions = () => isStores() ? withRegions([...ACTIONS.stores, waitAction(10 * pauseLength())]) : isMoves() ? ACTIONS.moves : ACTIONS.core;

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
  if (line === 'help') return showHelp();
  const isWait = /^run\s/.test(line);
  const pause = isStores() && !isWait ? `\nrun ${pauseLength()}ms` : '';
  const kept = scriptUntil(position);
  const target = server();
  if (!await tryScript(branch(kept, partsOf(line + pause)))) return false;

  // The last event of a wait can be on any server, which must not change the target of the next action.
  if (isWait) chosen = target;
  const next = events.findIndex(event => event.line >= commands[commandsIn(kept).length]?.line);
  show(isWait || next < 0 ? last : next);
  revealEvent();
  rememberRun('pushState');
  if (PRINTING.test(line)) showText(line, outputsOfRun()[commandsIn(kept).length]);
  return true;
}

// The commands whose only effect is their output.
const PRINTING = /^(state|regions|members|status|raft-log|raft-state)\b/;

// Returns what each command of the current run has printed. With a rule off, that includes the run with the rule.
function outputsOfRun() {
  const outputsOf = ({ outputs, wrong }) => commandsIn(partsOf(outputs))
    .map(({ output = '' }) => output || !wrong ? output : `No output, since the run has failed: ${wrong}`);
  const own = outputsOf(run);
  return run.beside ? outputsOf(run.beside).map((output, n) => `With the rule:\n${output}\nWithout it:\n${own[n]}`) : own;
}

async function showHelp() {
  const { outputs } = await execute(asFile(partsOf(`${isStores() ? 'stores' : isMoves() ? 'group' : 'add-nodes'} 1\nhelp`)));
  showText('Commands', partsOf(outputs).at(-1).output);
  return true;
}

// Continues the run after the last event.
async function goOn() {
  const parts = scriptUntil(last);
  const isOwn = parts.findLast(part => !part.isCommand)?.text === OWN_ACTIONS;
  const pause = isOwn && parts.at(-1).text.match(/^run (\d+)ms$/)?.[1];
  const from = last;
  if (!await tryScript(branch(pause ? parts.slice(0, -1) : parts, partsOf(`run ${Number(pause || 0) + pauseLength()}ms`)))) return;

  show(from + 1);
  rememberRun(isOwn ? 'replaceState' : 'pushState');
}

// Runs a script, and shows any error below the actions. Returns true if there is a new run to show.
async function tryScript(parts) {
  if (running) return false;
  const error = await request(parts, run.off);
  if (error) showWrong(error);
  return !error;
}

function showWrong(error) {
  if (error.isReplaced) return;
  play(false);
  document.body.classList.remove('loading');
  if (isWatching) notice = error.text;
  $('wrong').textContent = error.text;
  $('wrong').scrollIntoView({ block: 'nearest' });
}

// Makes a story the current run. The first time, a page with a module has to run it.
function requestStory(next, off) {
  if (off || !next.events) return request(partsOfRun(next), off, next);
  running?.abort('replaced');
  return setRun(next, next);
}

// Runs a script, and makes that the current run. Returns an error if it can't. With a rule `off`, the run without the
// rule is the current one, and has the other one `beside` it.
async function request(parts, off, ofStory) {
  running?.abort('replaced');
  const { signal } = running = new AbortController();
  const offer = setTimeout(() => $('running').showModal(), run ? STOP_OFFER : 6 * STOP_OFFER);
  try {
    const text = ofStory ? `${ofStory.script.join('\n')}\n` : asFile(parts);
    const [shipped, broken] = await Promise.all([execute(text, undefined, signal), off && execute(text, off, signal)]);
    const next = off ? { ...broken, off, beside: shipped } : shipped;
    const error = off ? errorOfPair(shipped, broken, parts) : errorOf(shipped, parts);
    if (error) return error;

    next.title = ofStory?.title ?? next.title;
    return setRun(ofStory && !off ? Object.assign(ofStory, next) : next, ofStory);
  } catch (error) {
    return { text: signal.aborted ? 'The script was stopped.' : error.message, isReplaced: signal.reason === 'replaced' };
  } finally {
    clearTimeout(offer);
    if (running?.signal === signal) {
      running = undefined;
      $('running').close();
    }
  }
}

function drawActions() {
  if (!live) return;
  const id = server();
  const isPossible = key => isStopped(id) ? !(isStores() ? /[wretdkp]/ : /[wrek]/).test(key) : key !== 's' || !isStores();
  const controls = () => [...$('acts').querySelectorAll('button, input')];
  const focus = controls().indexOf(document.activeElement);
  $('acts').innerHTML = servers.map(other => `<label class="btn"><input class="hidden" type="radio" name="server" value="${other}"${other === id ? ' checked' : ''}>n${other}</label>`).join('')
    + regionChoice()
    + actions().map(([key, name, line]) => `<button type="button" class="btn" data-act="${key}"${isPossible(key) && line(id) ? '' : ' disabled'}>${name} <kbd>${key}</kbd></button>`).join('');
  if (focus >= 0) controls().slice(focus).find(control => !control.disabled)?.focus({ preventScroll: true });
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
  $('running').onsubmit = $('running').oncancel = () => running?.abort();
  startEditor();
  startSharing();
  startSwitches();
}

function choose(id) {
  if (!servers.includes(id)) return;
  chosen = id;
  show(position);
}
