// Tests for the editor of the live lab, and for the captions of a story that the user leaves.
function typeDraft(text) {
  $('text').value = text;
  $('text').dispatchEvent(new Event('input'));
}

async function submitDraft(text) {
  typeDraft(text);
  $('run-text').click();
  await until(() => !running, 'an edited script does not end');
}

// Runs these lines in the editor, and returns what the page then prints.
async function printedBy(...lines) {
  $('edit').click();
  await submitDraft(lines.join('\n'));
  const printed = $('reading').open ? $('reading-text').textContent : '';
  $('reading').close();
  return printed;
}

async function checkEditorOutputs() {
  const states = await printedBy('stores 3', 'state', '', '# An election.', 'campaign 2', 'run 50ms', 'state');
  expect(/^Line 2: state\nn1@0 follower[^]*\nLine 7: state\n[^]*n2@1 leader/.test(states), `in the editor, state prints: ${states}`);
  expect(!await printedBy('stores 3', 'run 50ms'), 'a script without state prints something');

  const twoLeaders = ['add-nodes 1 voters=(1) index=10', 'add-nodes 1 voters=(2) index=10', 'campaign 1', 'campaign 2', 'stabilize'];
  const rest = await printedBy(...twoLeaders, 'campain 1');
  expect(rest.includes('ends in line 5') && events[last].violation, `a line after a violation is skipped with the words: ${rest}`);
  expect(!await printedBy(...twoLeaders), 'a violation in the last line prints something');
}

async function checkEditor() {
  const story = runs.find(story => story.title.startsWith('The read that an old leader'));
  const settle = what => until(() => !running, `${what} does not end`);

  openStory(story.title);
  const [told, middle] = [steps.map(step => step.text), steps[1].from + 2];
  const expectOwn = what => {
    const later = steps.slice(stepAt(position)).map(step => step.text);
    expect(isEqual(later, ['Your own actions.']) && textsOf('#steps [aria-current]')[0].includes(later[0]), `${what} has the captions: ${later}`);
    expect($('title').textContent === 'Your run' && $('about').textContent.startsWith('Your own run'), `${what} has the story's title`);
  };

  // There are three ways to leave a story: an action, more time, and an edit.
  show(middle);
  press('w');
  await settle('an action');
  expectOwn('an action');
  expect(steps[1].text === told[1] && steps[2].from === position, 'the captions before an action are lost');
  await openAddress();
  expectOwn('the address of an action');

  openStory(story.title);
  show(last);
  for (let n = 0; n < 10 && position < story.events.length; n++) {
    press('ArrowRight');
    await settle('more time');
  }
  expectOwn('the time after a story');

  openStory(story.title);
  $('edit').click();
  const original = $('text').value;
  expect($('editor').open && isEqual(original.split('\n').filter(line => /^\w/.test(line)), story.script.filter(line => /^\w/.test(line))), 'the editor does not show the whole script');
  await submitDraft(original.replace('set 2 x 2', 'set 2 x edited'));
  expect(!$('editor').open && events[position].text.endsWith('set x edited'), `an edit leads to: ${events[position].text}`);
  expectOwn('an edit');

  // An error marks its line, and changes neither the text nor the run.
  $('edit').click();
  const before = run;
  const mistakes = [
    ['stores 3\n\n# A caption.\nrun 10ms\nrun fast\nrun 10ms', 5],
    ['stores 3\n----\nok\n\nkill 9\n----', 5],
    ['stores 3\nrun 10ms\ncut a=(1', 3],
    ['add-nodes 1 voters=(1) index=2\ncampain 1\nstabilize', 2],
    ['\nstores many', 2],
  ];
  for (const [text, line] of mistakes) {
    await submitDraft(text);
    expect($('mistake').textContent.startsWith(`Line ${line}: `) && $('numbers').querySelector('.bad')?.dataset.n === `${line}`, `line ${line} is not marked: ${$('mistake').textContent}`);
    expect($('editor').open && $('text').value === text && run === before, `a mistake in line ${line} loses the text or the run`);
  }
  checkContrasts();

  // A draft outlasts the editor, the page's memory, and the run.
  const draft = '# On store 2: --stores 5\nstores 5\n# <u>An election</u>.\nrun until=leader';
  typeDraft(draft);
  $('close-editor').click();
  drafts.clear();
  $('edit').click();
  expect($('text').value === draft, 'a draft is lost when the editor closes');
  $('close-editor').click();
  openStory(story.title);
  $('edit').click();
  expect($('text').value === original, 'the editor does not follow the run');
  $('drafts').selectedIndex = $('drafts').length - 1;
  $('drafts').dispatchEvent(new Event('change'));
  expect($('text').value === draft, 'a draft is lost when the run changes');
  await submitDraft(draft);
  expect(servers.length === 5 && about === 'On n2: --stores 5' && steps[0].text === '<u>An election</u>.' && !drafts.size, 'a new script does not run with its own captions');

  $('line').value = 'run fast';
  $('form').requestSubmit();
  await settle('a wrong line');
  expect($('line').value === 'run fast' && $('wrong').textContent, 'a wrong line is lost, or not explained');

  // The editor's form of a script must mean the same as its file.
  for (const story of runs) {
    const again = await execute(asFile(partsOf(asText(partsOf(story.outputs)))));
    expect(isEqual(again.events.map(event => event.text), story.events.map(event => event.text)), `${story.title} runs differently from the editor`);
  }
}
