// The editor for the whole script. Text that has not run yet is a draft, and the browser keeps it until it runs or is discarded.
const DRAFTS = 'raftkv-lab-draft ';

// Each draft by its name, with its `text` and the script that it began as (`base`).
const drafts = new Map();
let draftName;
let wrongLine;

const currentText = () => asText(partsOfRun(run));

// Each draft has its own key, so that two tabs don't overwrite each other's drafts.
function withStorage(work) {
  try {
    work(localStorage);
  } catch {
    // Without storage, drafts last as long as the page.
  }
}

function openEditor() {
  play(false);
  withStorage(storage => Object.keys(storage).filter(key => key.startsWith(DRAFTS) && !drafts.has(key)).sort()
    .forEach(key => drafts.set(key, JSON.parse(storage[key]))));
  $('editor').showModal();
  edit([...drafts.keys()].findLast(name => drafts.get(name).base === currentText()));
  if (!draftName) goToLine(commands.find(command => command.line === events[position].line)?.number ?? 1);
}

// Shows a draft, or without a name the script of the current run.
function edit(name) {
  draftName = name || undefined;
  $('text').value = drafts.get(name)?.text ?? currentText();
  showError();
  $('text').focus();
}

function keepDraft() {
  draftName ??= DRAFTS + new Date().toISOString();
  const draft = { base: drafts.get(draftName)?.base ?? currentText(), text: $('text').value };
  drafts.set(draftName, draft);
  withStorage(storage => storage.setItem(draftName, JSON.stringify(draft)));
  showError();
}

function dropDraft(name) {
  drafts.delete(name);
  withStorage(storage => storage.removeItem(name));
}

async function runDraft() {
  const [name, text] = [draftName, $('text').value];
  const parts = edited(partsOf(text));
  if (parts.some(part => part.text === 'help')) await showHelp();
  const old = commands;
  $('run-text').textContent = 'Running…';
  const error = await request(parts, run.off);
  $('run-text').textContent = 'Run';
  if (error) {
    if ($('text').value === text) showError(error);
    return;
  }

  const changed = commands.find((command, n) => command.text !== old[n]?.text);
  const first = changed ? events.findIndex(event => event.line >= changed.line) : position;
  show(events[last].violation || first < 0 ? last : first);
  rememberRun('pushState');

  // The user may have typed on while the script ran.
  if ($('text').value !== text) return;
  dropDraft(name);
  $('editor').close();
  revealEvent();
  showOutputs(commandsIn(parts));
}

// Shows what the commands of a draft have printed, and where it has ended if neither run has reached its last line.
function showOutputs(sent) {
  const outputs = outputsOfRun();
  const texts = sent.flatMap(({ line, text }, n) => PRINTING.test(text) || text === 'help' ? `Line ${line}: ${text}\n${outputs[n]}` : []);

  const reached = commandsReached(run);
  if (reached < sent.length && (!run.beside || run.beside.wrong)) {
    texts.push(`The run ends in line ${sent[reached - 1].line}, with a violation. The later lines have not run.`);
  }
  if (texts.length) showText('Output', texts.join('\n\n'));
}

// Draws the line numbers and the list of drafts, and marks the line of an error if there is one.
function showError(error) {
  wrongLine = error?.command?.line;
  $('mistake').textContent = error ? `${wrongLine ? `Line ${wrongLine}: ` : ''}${error.text}` : '';
  // A hidden copy of each line gives its number the height of the line, even if that wraps.
  $('numbers').innerHTML = $('text').value.split('\n').map((line, n) =>
    `<div data-n="${n + 1}"${n + 1 === wrongLine ? ' class="bad"' : ''}><span>${escape(line)}</span></div>`).join('');

  const label = name => `Draft from ${new Date(name.slice(DRAFTS.length)).toLocaleString([], { dateStyle: 'short', timeStyle: 'medium' })}`;
  $('drafts').innerHTML = '<option value="">The script of this run</option>'
    + [...drafts.keys()].map(name => `<option value="${escape(name)}">${label(name)}</option>`).join('');
  $('drafts').value = draftName ?? '';
  $('drafts').hidden = !drafts.size;
  $('discard').hidden = !draftName;
  if (wrongLine) goToLine(wrongLine);
}

function goToLine(line) {
  const end = $('text').value.split('\n').slice(0, line).join('\n').length;
  $('text').setSelectionRange(end, end);
  $('text').focus({ preventScroll: true });
  $('sheet').scrollTop = $('numbers').children[line - 1].offsetTop - $('sheet').clientHeight / 2;
}

function startEditor() {
  $('edit').onclick = openEditor;
  $('text').oninput = keepDraft;
  $('text').onkeydown = event => {
    if (event.key !== 'Enter' || !event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    runDraft();
  };
  $('drafts').onchange = () => edit($('drafts').value);
  $('discard').onclick = () => { dropDraft(draftName); edit(); };
  $('run-text').onclick = runDraft;
  $('close-editor').onclick = () => $('editor').close();
}
