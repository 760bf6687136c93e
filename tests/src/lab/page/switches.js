// The rules as switches. One can be off at a time, and it stays off for other stories and for the user's actions.
const KINDS = { safety: 'safety', progress: 'progress', time: 'only saves time' };

const kindOf = ({ kind }) => kind ? ` <span class="kind for-${kind}">${KINDS[kind]}</span>` : '';
const describeRule = rule => `<h3>Switched off: ${escape(rule.says)}${kindOf(rule)}</h3><p>${escape(rule.without ?? '')}</p>`;

function describeChanges({ changes }) {
  if (!changes) return '';
  const lines = (tag, sign, text) => text && `<${tag}>${escape(text.replace(/^/gm, `${sign} `))}</${tag}>`;
  const code = changes.map(([file, old, now]) => `<i>${escape(file)}</i>${lines('del', '−', old)}${lines('ins', '+', now)}`);
  return `<details><summary>The change to the code (may give away a stage of the course)</summary><pre>${code.join('')}</pre></details>`;
}

function ruleActions({ script }) {
  if (!live) return '';
  const example = script && story?.name !== script ? '<button type="button" class="btn" id="example">Show a run that needs it</button>' : '';
  return `${example}<button type="button" class="btn" data-off="">Switch it on again</button>`;
}

// Says how to break the rule behind an event.
const howToBreak = name => MODULE
  ? `<button type="button" class="btn" data-off="${escape(name)}">Switch it off</button>`
  : `<code>cargo lab --broken ${escape(name)}</code>`;

const exampleOf = rule => runs.find(known => known.name === rule?.script);

// Switches a rule off, and all others on. A story makes way for one that needs the rule, but the user's own run stays.
function switchOff(name) {
  const off = switches.find(rule => rule.name === name);
  $('rules').close();
  hidden.clear();
  return begin(story ? requestStory(exampleOf(off) ?? story, off) : request(partsOfRun(run), off));
}

function drawSwitches() {
  const words = $('rule-filter').value.toLowerCase().split(/\s+/);
  const isWanted = rule => words.every(word => [rule.name, rule.says, rule.without, rule.topic, KINDS[rule.kind]].join(' ').toLowerCase().includes(word));
  const row = rule => {
    const isOn = rule !== run?.off;
    return `<button type="button" role="switch" aria-checked="${isOn}" data-off="${isOn ? rule.name : ''}">`
      + `<b>${escape(rule.says)}</b><span><code>${rule.name}</code>${kindOf(rule)}</span></button>`;
  };
  const topics = [...Map.groupBy(switches.filter(isWanted), rule => rule.topic)];
  $('switches').innerHTML = topics.map(([topic, list]) => `<h2>${escape(topic)}</h2>${list.map(row).join('')}`).join('') || '<p>No rule has these words.</p>';
}

function startSwitches() {
  if (!MODULE) return;
  document.body.classList.add('module');
  // The first switch shouldn't have to wait for its frames and its worker.
  loadSides();
  execute('', switches[0]);
  $('open-rules').onclick = () => { drawSwitches(); if (run) $('rules').showModal(); };
  $('close-rules').onclick = () => $('rules').close();
  $('rule-filter').oninput = drawSwitches;
  $('rules').onsubmit = event => event.preventDefault();
  addEventListener('click', ({ target }) => {
    const name = target.closest?.('[data-off]')?.dataset.off;
    if (name !== undefined) switchOff(name);
    if (target.id === 'example') begin(requestStory(exampleOf(run.off), run.off));
  });
}
