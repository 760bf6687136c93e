// The path of a command through a server: its proposal waits, a `Ready` hands out the work, and the leader tracks each follower.
const PROPOSALS_MAX = 6;

const proposal = ([index, term, text]) => `<span class="proposal ${tint(term)}"><b>${index}@${term}</b> ${escape(text)}</span>`;

// Returns at most `lines` lines for the proposals of a server, oldest first.
function proposalLines(proposals, lines) {
  const shown = proposals.length > lines ? proposals.slice(0, lines - 1) : proposals;
  return shown.map(proposal).join('') + (shown === proposals ? '' : `<span class="more">and ${proposals.length - shown.length} more</span>`);
}

function waitingProposals(now) {
  const rows = lanes.map(id => [id, stateAt(id, now)?.proposals]).filter(([, proposals]) => proposals?.length)
    .map(([id, proposals]) => `<dt>n${id}</dt><dd data-proposals="${id}">${proposalLines(proposals, PROPOSALS_MAX)}</dd>`);
  return section('Waiting proposals', rows.length ? `<dl class="waiting">${rows.join('')}</dl>` : '', 'early');
}

function readyContents({ ready }) {
  if (!ready?.length) return '';
  const rows = ready.map(([part, text]) => `<dt>${escape(part)}</dt><dd>${escape(text)}</dd>`);
  return `<section class="ready early"><h2><i></i>Contents of the <code>Ready</code></h2><dl>${rows.join('')}</dl></section>`;
}

// Marks the events at which a server hands out a `Ready`. Its writes begin there.
function drawReadies(ax, id, now) {
  const list = columns.slice(Math.max(0, before(columns, ax.first)), before(columns, ax.until) + 1);
  return list.filter(e => events[e].server === id && events[e].focus === focused && events[e].ready?.length).map(e => {
    const [x, y] = ax.place(e, id, 14);
    return `<path class="handed${e === now ? ' bright' : later(e, now)}" d="M${x} ${y - 4}l4 4l-4 4l-4 -4z"/>`;
  }).join('');
}

// Shows what each leader knows about the logs of its followers. A deposed leader has its own table until it steps down.
function progress(now) {
  return lanes.filter(id => stateAt(id, now)?.role === 'leader' && stateAt(id, now).matched.length).map(id => {
    const { matched, next, term, commit } = stateAt(id, now);
    const nextOf = new Map(next ?? []);
    const row = (name, cell) => `<tr><th scope="row">${name}</th>${matched.map(cell).join('')}</tr>`;
    const head = row('', ([peer]) => `<th scope="col">n${peer}</th>`);
    const nexts = nextOf.size ? row('nextIndex', ([peer]) => `<td>${peer === id ? '–' : nextOf.get(peer) ?? '–'}</td>`) : '';
    const matches = row('matchIndex', ([, index]) => `<td${index > commit ? ' class="yes"' : ''}>${index}</td>`);
    return section(`What the leader n${id} knows`, `<table class="progress ${tint(term)}" data-leader="${id}">${head}${nexts}${matches}</table>`);
  }).join('');
}
