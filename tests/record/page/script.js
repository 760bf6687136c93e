// Scripts as users see them: one command per line, without the separators and outputs of a file.
const OWN_ACTIONS = '# Your own actions.';
const OWN_RUN = '# Your own run';

// Splits a script into comments and commands, each with its `line` in `text`. The separators are optional.
function partsOf(text) {
  const lines = text.split(/\r\n?|\n/).map(line => line.trim());
  const parts = [];
  for (let n = 0; n < lines.length; n++) {
    const previous = parts.at(-1);
    const isOpen = previous?.isCommand && previous.output === undefined;
    if (isOpen && lines[n] === '----') {
      // An output ends at a blank line, unless it's between two pairs of separators.
      const isLong = lines[n + 1] === '----';
      const isEnd = at => isLong ? at > n + 3 && lines[at - 1] === '----' && lines[at - 2] === '----' : at > n && !lines[at];
      let end = n;
      while (end < lines.length && !isEnd(end)) end++;
      previous.output = lines.slice(n + 1, end).join('\n');
      n = end - 1;
    } else if (isOpen && (previous.text.endsWith('\\') || isInput(previous, lines[n]))) {
      previous.text += `\n${lines[n]}`;
    } else if (lines[n].startsWith('#') && lines[n - 1]?.startsWith('#') && !previous.isCommand) {
      previous.text += `\n${lines[n]}`;
    } else if (lines[n]) {
      parts.push({ line: n + 1, text: lines[n], isCommand: !lines[n].startsWith('#') });
    }
  }
  return parts;
}

// Only a change of members has input, in lines such as `v4 r1`. No command has a name of one letter.
const isInput = (command, line) => command.text.startsWith('propose-conf-change') && /^[a-z](\d|$)/.test(line);

const partsOfRun = ({ script }) => partsOf(script.join('\n'));
const commandsIn = parts => parts.filter(part => part.isCommand);
const asFile = parts => parts.map(({ text, isCommand }) => isCommand ? `${text.replace(/(?<![\\\s])[\\\s]+$/, '')}\n----` : text).join('\n\n');
const asText = parts => parts.map(({ text, isCommand }, n) => isCommand || !n ? text : `\n${text}`).join('\n');

// Returns the commands of the current run, each with its `line` in the recording and its `number` in the editor.
function numberedCommands() {
  const parts = partsOfRun(run);
  const shown = partsOf(asText(parts));
  return commandsIn(parts.map((part, n) => ({ ...part, number: shown[n].line })));
}

let storiesByPart;
const storyOf = comment => (storiesByPart ??= new Map(runs.toReversed().flatMap(story => partsOfRun(story).map(part => [part.text, story])))).get(comment.text);
const isFromStory = part => !part.isCommand && part.text !== OWN_ACTIONS && storyOf(part) !== undefined;

// Joins the parts that are kept from the current run and the user's own parts. The story's captions end
// between the two, because they no longer describe what happens.
function branch(kept, own) {
  const caption = kept.findLast(part => !part.isCommand);
  const added = own.filter(part => !isFromStory(part) && part.text !== OWN_ACTIONS);
  const needsCaption = caption && caption.text !== OWN_ACTIONS && added[0]?.isCommand;
  const parts = [...kept, ...needsCaption ? [{ text: OWN_ACTIONS }] : [], ...added];

  // The first comment describes the whole story.
  if (kept.length && isFromStory(kept[0])) parts[0] = { text: `${OWN_RUN}, which begins like “${storyOf(kept[0]).title}”.` };
  return parts;
}

// Returns an edited script as a branch of the current run, which it leaves at the first changed command.
function edited(parts) {
  const [old, now] = [commandsIn(partsOfRun(run)), commandsIn(parts)];
  const changed = now.findIndex((command, n) => command.text !== old[n]?.text);
  if (changed < 0 && now.length === old.length) return parts;

  const same = changed < 0 ? now.length : changed;
  const end = same ? parts.indexOf(now[same - 1]) + 1 : 0;
  return branch(parts.slice(0, end), parts.slice(end).filter(part => same || !part.text.startsWith(`${OWN_RUN}, which begins`)));
}

// Returns how many commands of a run have begun. A violation ends the script.
function commandsReached(recorded) {
  // In a new recording, only the first event of a command has its line.
  const end = recorded.events.at(-1)?.violation ? recorded.events.findLast(event => event.line)?.line : undefined;
  return commandsIn(partsOfRun(recorded)).filter(command => command.line <= (end ?? Infinity)).length;
}

// Returns the error of a script that has run with and without a rule. A command that only fails in one of the two runs
// is a result, provided that the other run has reached it.
function errorOfPair(shipped, broken, parts) {
  const [error, other] = [errorOf(shipped, parts), errorOf(broken, parts)];
  if (!error || other) return error && other;
  if (commandsIn(parts).indexOf(error.command) < commandsReached(broken)) return undefined;
  return { ...error, text: `${error.text} (This is in the run with the rule. The other one ends before this line.)` };
}

// Returns the error of a run, if any, and the command among `parts` that has caused it.
function errorOf({ wrong, events = [], outputs = '', advice }, parts) {
  const [sent, ran] = [commandsIn(parts), commandsIn(partsOf(outputs))];
  // Scripts of the core report this as an output, and go on.
  const unknown = sent[ran.findIndex(command => command.output === 'unknown command')];
  if (unknown) return { command: unknown, text: `${unknown.text.split(/\s/)[0]}: ${advice}` };
  // A violation is a result, and is shown as an event.
  if (events.at(-1)?.violation) return undefined;
  if (!wrong) return events.some(event => event.states) ? undefined : { command: sent[0], text: 'The script starts no servers. Begin with “stores 3”.' };

  // A syntax error quotes its line. Any other error ends the outputs at its command.
  const quoted = sent.find(command => wrong.endsWith(` of: ${command.text.split('\n')[0]}`));
  return { command: quoted ?? sent[ran.findLastIndex(command => command.output) + 1], text: wrong };
}
