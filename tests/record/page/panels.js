// The panels around the timeline: logs, ring, event, story and script.

// The width of a column of entries, in pixels.
const ENTRY_WIDTH = 90;

function drawLogs(now, room = innerWidth < 500 ? 3 : 8) {
  $('logs').classList.toggle('regions', hasRegions());
  if (hasRegions()) return drawRegions(now);

  const states = lanes.map(id => [id, stateAt(id, now)]);
  const present = states.filter(([, state]) => state);
  const end = Math.max(1, ...present.map(([, s]) => Math.max(s.log.last, s.disk.last)));
  // Entries that all servers have applied are folded, except for the last two if clients may be waiting for them.
  const settled = Math.min(end, ...present.map(([, s]) => s.role === 'stopped' ? s.commit : Math.min(s.commit, s.applied)));
  const shared = Math.max(0, requests.length ? Math.min(settled, end - 2) : settled);
  // The entry that a failure is about stays in view, even if later ones then don't fit.
  const base = Math.min(Math.max(shared, end - room), (events.at(-1).culprit ?? Infinity) - 1);
  const columns = Array.from({ length: Math.max(1, Math.min(room, end - base)) }, (_, n) => base + 1 + n);
  const head = `<tr><th>${clock(now) ? `at ${clock(now)}` : `after event ${now}`}</th>${base ? `<th>${base > 1 ? `1–${base}` : 1}</th>` : ''}${columns.map(i => `<th>${i}</th>`).join('')}<th class="applied">applied</th>${hasProposals ? '<th class="proposals">proposals</th>' : ''}<th class="wide">waiting for</th></tr>`;
  const rows = states.map(([id, state]) => {
    const name = `<td class="who"><b>n${id}</b><span${state?.role === 'stopped' ? '' : ' class="wide"'}>${state ? role(state) : 'not started'}</span></td>`;
    if (!state) return `<tr>${name}</tr>`;
    const older = base ? `<td><span class="e done">${state.commit >= base ? 'committed' : state.commit ? `to ${state.commit}` : '–'}</span></td>` : '';
    const cells = columns.map(index => `<td>${cell(state, index)}</td>`).join('');
    const applied = `<td class="applied">${state.role === 'stopped' ? '–' : state.applied ?? '–'}</td>`;
    const proposals = hasProposals ? `<td class="proposals">${proposalLines(state.proposals ?? [], 2)}</td>` : '';
    const kinds = [events[now].server === id && 'sel', state.role === 'stopped' && 'stopped'].filter(Boolean).join(' ');
    return `<tr class="${kinds}" data-server="${id}">${name}${older}${cells}${applied}${proposals}<td class="wide">${escape(waiting(id, state, now))}</td></tr>`;
  });
  $('logs').innerHTML = `<thead>${head}</thead><tbody>${rows.join('')}</tbody>`;
  const excess = $('logs').offsetWidth - $('canvas').offsetWidth;
  if (room > 1 && excess > 0) drawLogs(now, Math.max(1, Math.min(room, columns.length) - Math.ceil(excess / ENTRY_WIDTH)));
}

// Returns what a server is waiting for, and when it will campaign otherwise.
function waiting(id, { waits, role, leader, timer }, now) {
  if (role === 'stopped') return 'a restart; only its disk is left';
  const what = waits || (role === 'follower' && leader ? `n${leader}` : '');
  if (!timer || !isTimed()) return what;
  const left = Math.max(0, timer[1] - timeOf(id, now));
  return `${what}; campaigns in ${clock(now) ? `${Math.ceil(left / 1000)} ms` : left === 1 ? '1 tick' : `${left} ticks`}`;
}

function cell(state, index, region = 1) {
  const term = termAt(state.log, index);
  if (index < state.log.first) return `<span class="e compacted" title="entry ${index} is in the snapshot">snapshot</span>`;
  if (term === undefined) return '';
  const saved = termAt(state.disk, index) === term;
  const kind = (saved ? '' : ' open') + (index <= state.commit ? ' fixed' : '');
  const command = escape(run.entries[nameIn(region, `${index}@${term}`)] ?? '');
  const words = `entry ${index}, term ${term}, ${saved ? 'on disk' : 'in memory only'}${index <= state.commit ? ', committed' : ''}`;
  return `<span class="e ${tint(term)}${kind}" title="${words}${command && `: ${command}`}"><i><small>@</small>${term}</i><span>${command}</span></span>`;
}

const role = state => ['stopped', 'running'].includes(state.role) ? state.role
  : state.role === 'leader' ? `leads term ${state.term}`
  : state.role === 'follower' && state.leader ? `follows n${state.leader}` : `${state.role}, term ${state.term}`;

function drawRing(now) {
  const angle = id => 2 * Math.PI * servers.indexOf(id) / servers.length - Math.PI / 2;
  const spot = (id, far = servers.length > 1 ? 68 : 0) => [104 + far * Math.cos(angle(id)), 98 + far * Math.sin(angle(id))];
  const cuts = cutsAt(now);
  const links = servers.flatMap((a, n) => servers.slice(n + 1).map(b => {
    const [[x1, y1], [x2, y2]] = [spot(a), spot(b)];
    const isCut = cuts.some(([from, to]) => from === a && to === b || from === b && to === a);
    return `<line class="link${isCut ? ' cut' : ''}" x1="${x1}" y1="${y1}" x2="${x2}" y2="${y2}"/>`;
  }));
  const flying = inFlight(now).filter(m => m.region === focused && changes.has(m.from) && changes.has(m.to)).map(({ from, to, term, sent }) => {
    const [[x1, y1], [x2, y2]] = [spot(from), spot(to)];
    const share = Math.min(.72, .36 + (now - sent) * .04);
    return `<circle class="fly ${tint(term)}" cx="${x1 + (x2 - x1) * share}" cy="${y1 + (y2 - y1) * share}" r="4.5"/>`;
  });
  const nodes = servers.map(id => {
    const state = stateAt(id, now);
    const [x, y] = spot(id);
    const leads = state?.role === 'leader' ? `<circle class="lead" cx="${x}" cy="${y}" r="23.5"/>` : '';
    const share = elapsed(id, now, state?.timer);
    const clock = share ? `<circle class="clock" cx="${x}" cy="${y}" r="23.5" pathLength="100" stroke-dasharray="${share * 100} 100" transform="rotate(-90 ${x} ${y})"/>` : '';
    const isOff = state?.role === 'stopped';
    const stopped = isOff ? `<circle class="node stopped gone" cx="${x}" cy="${y}" r="20"/>${crashMark(x + 15, y - 15)}` : '';
    return `<g class="${tint(isOff ? 0 : state?.term)}" data-server="${id}"><circle class="node${state && !isOff ? '' : ' gone'}" cx="${x}" cy="${y}" r="20"/>${leads}${clock}${stopped}`
      + `<text class="name c" x="${x}" y="${y + 1}">n${id}</text><text class="sub c${isOff ? ' off' : ''}" x="${x}" y="${y + 13}">${isOff ? 'stopped' : state && state.role !== 'running' ? `t${state.term}` : ''}</text></g>`;
  });
  $('ring').innerHTML = [...links, ...flying, ...nodes, hasRegions() ? `<text class="sub" x="0" y="12">region ${focused}</text>` : ''].join('');
  $('ring').setAttribute('aria-label', servers.map(id => `n${id} ${stateAt(id, now) ? role(stateAt(id, now)) : focused === 1 ? 'not started' : 'no replica'}`).join('; '));
}

const section = (title, content, kind = '') => content ? `<section class="${kind}"><h2>${title}</h2>${content}</section>` : '';
const jump = (e, text) => `<li><a href="#e${e}"><span>${e}</span><b>${escape(text)}</b></a></li>`;
const letter = (m, actions = '') => `<div class="letter ${tint(m.term)}"><span>n${m.from} → n${m.to}${hasRegions() ? ` · region ${m.region}` : ''} · ${escape(m.kind)}${m.term ? ` · term ${m.term}` : ''}</span>“${escape(m.text)}”${actions}</div>`;
// In the live lab, what can be done with a message in flight.
const fates = m => live && isStores() ? `<div class="acts">${['drop', 'copy', 'hold'].map(fate => `<button type="button" class="btn" data-line="${fate} ${m.from}->${m.to} type=${m.type}${hasRegions() ? ` region=${m.region}` : ''}">${fate}</button>`).join('')}</div>` : '';

// Shows what a candidate knows about each vote.
function known(state, id) {
  const tile = (peer, yes, text) => `<span${yes ? ` class="yes ${tint(state.term)}"` : ''}><b>n${peer}</b>${text}</span>`;
  if (!state?.role?.endsWith('candidate') || !state.votes) return '';
  return section(`Votes for n${id}`, `<div class="quorum">${servers.filter(peer => focused === 1 || stateAt(peer, position)).map(peer => {
    const vote = state.votes.find(([voter]) => voter === peer);
    return tile(peer, vote?.[1], vote ? vote[1] ? 'yes' : 'no' : '?');
  }).join('')}</div>`);
}

// Shows the rule behind a decision, the code that implements it, and the conditions as seen by the server.
function reason(why, isViolation) {
  if (!why) return '';
  const rule = run.rules?.[why.rule];
  const source = [rule?.cites, rule?.place].filter(Boolean).join(' · ');
  const says = rule ? `<p class="rule">${escape(rule.says)}<small>${escape(source)}</small></p>` : '';
  const conditions = why.conditions?.map(([text, holds]) => `<li class="${holds ? 'yes' : 'no'}">${escape(text)}</li>`).join('');

  // A line that wraps continues below its own indentation.
  const hang = text => Math.min(14, Math.max(0, text.search(/\S/)) + 2);
  const breakable = text => escape(text).replace(/\S{32,}/g, long => long.replace(/(?<=\w)(?=\.\w|::)|(?<=\()(?!\))/g, '<wbr>'));
  const numbered = lines => lines?.map(([n, text, hit]) => `<span data-n="${n}" style="--hang: ${hang(text)}ch"${hit ? ' class="hit"' : ''}>${breakable(text)}</span>`).join('');
  const code = numbered(rule?.code);
  const others = rule?.others?.map(other => `<p class="at">${escape(other.place)}</p><pre tabindex="0">${numbered(other.code)}</pre>`).join('') ?? '';
  const broken = isViolation ? '' : `<p class="broken">What if this rule were broken?${howToBreak(why.rule)}</p>`;

  return section(isViolation ? 'Where to look' : 'Why', says + (conditions ? `<ul class="conditions">${conditions}</ul>` : ''), 'reason')
    + (code ? `<div class="code"><h2>The code</h2>${folded(`<pre tabindex="0">${code}</pre>${others}`, why)}${broken}</div>` : '');
}

// Whether the reader has unfolded a solution. The runs of the course are separate pages, so the browser's tab keeps this too.
const SHOWS_SOLUTIONS = 'raftkv shows solutions';
const foldsCode = switches.length > 0;
let showsSolutions = false;
try { showsSolutions = sessionStorage[SHOWS_SOLUTIONS] === 'true'; } catch { /* The browser may forbid storage. */ }

addEventListener('click', ({ target }) => {
  if (!target.matches?.('.solution > summary')) return;
  showsSolutions = !target.parentElement.open;
  try { sessionStorage[SHOWS_SOLUTIONS] = showsSolutions; } catch { /* Then only this page remembers. */ }
});

// Puts code behind a warning: all of it on the pages in docs, and all but the student's own on a page of the grader.
function folded(code, why) {
  const isSolution = run.folds_code || foldsCode || run.rules.course && why.rule !== 'course';
  return isSolution ? `<details class="solution"${showsSolutions ? ' open' : ''}><summary>The code: this may give away a solution</summary>${code}</details>` : code;
}

function drawEvent(now) {
  const { text, effects = [], server, message, why, time, violation, region } = events[now];
  const also = effects.filter(effect => !text.endsWith(effect));
  const chain = [];
  // Anything before the first recorded event doesn't have its own event.
  for (let e = now, cause; (cause = causeOf(e)) >= 0 && cause < e && chain.length < 4; e = cause) chain.unshift(jump(cause, events[cause].text));
  const flying = inFlight(now);
  $('event').innerHTML = `<div class="what"><p class="at">Event ${now} of ${last}${server ? ` · n${server}` : ''}${time === undefined ? '' : ` · ${clock(now)}`}${region ? ` ${regionTag(region)}` : ''}</p><h3${violation ? ' class="violation"' : ''}>${escape(text)}</h3>`
    + (also.length ? `<ul class="also">${also.map(effect => `<li>${escape(effect)}</li>`).join('')}</ul>` : '') + exchange(now) + '</div>'
    + (message === undefined ? '' : `<div class="early">${letter(messages[message])}</div>`)
    + entryMeanings(now)
    + readyContents(events[now])
    + reason(why, violation)
    + waitingProposals(now)
    + known(stateAt(server, now), server)
    + progress(now)
    + section('What led to this', chain.length ? `<ol class="chain">${chain.join('')}</ol>` : '')
    + section(`In flight: ${flying.length || 'nothing'}`, flying.slice(0, 6).map(m => letter(m, fates(m))).join('')
      + (flying.length > 6 ? `<p class="at">and ${flying.length - 6} more</p>` : '') || ' ');
}

function drawStory(now) {
  $('about').textContent = about;
  const current = stepAt(now);
  $('steps').innerHTML = steps.map((step, n) => `<li${n === current ? ' aria-current="step"' : ''}><a href="#e${step.main}"><i>${escape(step.key)}</i>${escape(step.text)}</a>${step === steps.at(-1) ? storyEnding() : ''}</li>`).join('');
}

// The height of the hint below a list of captions that continues, in pixels.
const MORE_HEIGHT = 30;

function scrollStory() {
  // Scroll the list only: `scrollIntoView` would also move the page, and the one around it.
  const [list, step] = [$('steps'), $('steps').querySelector('[aria-current]')];
  if (step) list.scrollTop = Math.min(step.offsetTop, Math.max(list.scrollTop, step.offsetTop + step.offsetHeight + MORE_HEIGHT - list.clientHeight));
  markMore();
}

// Marks the list of captions if it continues below, since many browsers hide their scroll bars.
function markMore() {
  const { scrollTop, scrollHeight, clientHeight, classList } = $('steps');
  classList.toggle('has-more', scrollTop + clientHeight < scrollHeight - 8);
}

function drawScript(now) {
  const at = commands.findIndex(command => command.line === events[now].line);
  const from = Math.max(0, Math.min(at - 1, commands.length - 3));
  $('script').innerHTML = commands.slice(from, from + 3).map(({ line, number, text }) =>
    `<div data-n="${number}"${line === events[now].line ? ' class="in" aria-current="true"' : ''}>${escape(text.replaceAll('\n', ' '))}</div>`).join('');
}
