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

const firstRuleOf = rule => firstRules.find(([name]) => name === rule?.name);
const isFirstRule = rule => Boolean(firstRuleOf(rule));
const titleOf = rule => isFirstRule(rule) ? `${firstRuleOf(rule)[2]} (${firstRuleOf(rule)[1]})` : rule.says;

// Switches a rule off, and all others on. A run makes way for one that needs the rule, except for the user's own in Details.
async function switchOff(name) {
  const off = switches.find(rule => rule.name === name);
  const next = (story || isWatching) && (exampleOf(off) ?? story);
  $('rules').close();
  hidden.clear();
  const error = await (next ? requestStory(next, off) : request(partsOfRun(run), off));

  // What the other rules are for only shows beside the run that has them.
  if (!error && off && !isFirstRule(off)) setView(false);
  return begin(error);
}

function drawSwitches() {
  // In "figure 8", the number belongs to the word.
  const words = $('rule-filter').value.toLowerCase().match(/figure \d+|\S+/g) ?? [];
  const isWanted = rule => words.every(word => [rule.name, titleOf(rule), rule.says, rule.cites, rule.without, rule.topic, KINDS[rule.kind]].join(' ').toLowerCase().includes(word));
  const row = (rule, title, more) => {
    const isOn = rule !== run?.off;
    return `<button type="button" role="switch" aria-checked="${isOn}" data-off="${isOn ? rule.name : ''}"><b>${escape(title)}</b><span>${more}</span></button>`;
  };

  const first = firstRules.map(([name]) => switches.find(rule => rule.name === name)).filter(isWanted)
    .map(rule => row(rule, titleOf(rule), `Off: ${escape(rule.without)}`)).join('');
  const rest = [...Map.groupBy(switches.filter(rule => !isFirstRule(rule) && isWanted(rule)), rule => rule.topic)]
    .map(([topic, list]) => `<h2>${escape(topic)}</h2>${list.map(rule => row(rule, rule.says, `<code>${escape(rule.cites)} ${rule.name}</code>${kindOf(rule)}`)).join('')}`).join('');
  const isOpen = words.length || run?.off && !isFirstRule(run.off);
  $('switches').innerHTML = !first && !rest ? '<p>No rule has these words.</p>'
    : `<div id="first-rules">${first}</div>${rest && `<details${isOpen ? ' open' : ''}><summary>All rules</summary>${rest}</details>`}`;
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
