// Runs with several regions: the log of each, the region of each event, and the actions on a region.
const REGIONS_LISTED = 7;

const hasRegions = () => histories.size > 1;
const regionTag = region => `<b class="region">region ${region}</b>`;

// Returns the stores that have a replica of a region after event `e`, each with its state.
const replicasAt = (region, e) => servers.map(id => [id, stateAt(id, e, region)]).filter(([, state]) => state);
const regionsAt = e => [...histories.keys()].filter(region => replicasAt(region, e).length);

// Returns the range and the members of a region, from the replica that has come furthest.
function rangeAt(region, e) {
  const states = replicasAt(region, e).map(([, state]) => state);
  return states.sort((a, b) => b.range.version - a.range.version || b.applied - a.applied)[0].range;
}

const leaderAt = (region, e) => replicasAt(region, e).filter(([, state]) => state.role === 'leader').sort(([, a], [, b]) => b.term - a.term)[0]?.[0];

// Returns the regions that the page has room for, which include that of the current event.
function listedRegions(now) {
  const all = regionsAt(now);
  const from = Math.max(0, all.indexOf(focused) + 1 - REGIONS_LISTED);
  return all.slice(from, from + REGIONS_LISTED);
}

function drawRegions(now) {
  const width = $('canvas').offsetWidth;
  const isWide = width >= 760;
  const count = Math.max(2, Math.floor((width - (isWide ? 350 : 92)) / (width < 500 ? 120 : 146)));
  const listed = listedRegions(now);
  const omitted = regionsAt(now).length - listed.length;

  $('logs').innerHTML = `<colgroup><col width="${isWide ? 150 : 42}"><col span="${count}"><col width="50">${isWide ? '<col width="150">' : ''}</colgroup>`
    + listed.map(region => regionLog(region, now, count, isWide)).join('')
    + (omitted ? `<tfoot><tr><th colspan="${count + 2 + isWide}" class="title">and ${omitted} more</th></tr></tfoot>` : '');

  // Without room for all logs, the other regions only keep their titles, beginning with the directory.
  reserveLanes();
  for (const log of $('logs').querySelectorAll('tbody:not(.focused)')) {
    if ($('views').scrollHeight > $('views').clientHeight) log.classList.add('folded');
  }
}

// Shows a region's title, and the last `count` entries on each of its stores.
function regionLog(region, now, count, isWide) {
  const replicas = replicasAt(region, now);
  const { keys, version, members } = rangeAt(region, now);
  const leader = leaderAt(region, now);
  const facts = version ? [`version ${version}`, members, leader ? `leader n${leader}` : 'no leader'].join(' · ') : 'no data yet';
  const title = `<tr><th class="title" colspan="${count + 2 + isWide}">${regionTag(region)} <b>${escape(keys)}</b> · ${escape(facts)}</th></tr>`;

  const end = Math.max(count, ...replicas.map(([, state]) => state.log.last));
  const indexes = Array.from({ length: count }, (_, n) => end - count + 1 + n);
  const head = `<tr><th></th>${indexes.map(index => `<th>${index}</th>`).join('')}<th class="applied">applied</th>${isWide ? '<th class="waits">waiting for</th>' : ''}</tr>`;

  const rows = replicas.filter(([id]) => lanes.includes(id)).map(([id, state]) => {
    const isOff = state.role === 'stopped';
    const kinds = [region === focused && events[now].server === id && 'sel', isOff && 'stopped'].filter(Boolean).join(' ');
    const waits = escape(waiting(id, state, now));
    return `<tr class="${kinds}" data-server="${id}"><td class="who"><b>n${id}</b>${isWide || isOff ? `<span>${role(state)}</span>` : ''}</td>`
      + indexes.map(index => `<td>${cell(state, index, region)}</td>`).join('')
      + `<td class="applied">${isOff ? '–' : state.applied}</td>${isWide ? `<td class="waits" title="${waits}">${waits}</td>` : ''}</tr>`;
  });
  const kind = region === focused ? 'focused' : hidden.has(`region ${region}`) ? 'folded' : '';
  return `<tbody data-region="${region}" class="${kind}">${title}${head}${rows.join('')}</tbody>`;
}

// Returns the next event of the region or the replica that a part of the logs stands for.
function nextInRegion(target) {
  const [region, id] = ['region', 'server'].map(name => +target.closest(`[data-${name}]`)?.dataset[name]);
  const own = [...events.keys()].filter(e => events[e].focus === region && (!id || events[e].server === id));
  return own.find(e => e > position) ?? own[0];
}

// Writes the region of each event along the timeline.
function drawRegionMarks(ax, now) {
  if (!hasRegions()) return '';
  const across = ax.narrow ? 15 : ax.size[1] - 31;
  const visible = columns.slice(before(columns, ax.first), before(columns, ax.until) + 1)
    .filter(e => events[e].region && ax.time(e) > ax.start + 4 && ax.time(e) < ax.end - 4 && !(ax.narrow && e === now));

  return `<text class="sub" x="0" y="${ax.narrow ? 27 : across + 4}">region</text>` + visible.map(e => {
    const [x, y] = ax.narrow ? [across, ax.time(e)] : [ax.time(e), across];
    return `<g class="of${events[e].region === focused ? ' focused' : ''}" data-event="${e}"><rect x="${x - 10}" y="${y - 7}" width="20" height="14" rx="4"/><text class="sub c" x="${x}" y="${y + 4}">${events[e].region}</text></g>`;
  }).join('');
}

const meaningOf = text => run.meanings.find(([start]) => text.match(`^${start}`))?.[1] ?? '';

// Spells out the last entries that an event appends, writes, commits or applies.
function entryMeanings(now) {
  const [earlier, state] = [now - 1, now].map(e => stateAt(events[now].server, e));
  if (!hasRegions() || !earlier || !state) return '';

  const cursors = [s => s.log.last, s => s.disk.last, s => s.commit, s => s.applied];
  const indexes = cursors.flatMap(at => [at(state) - 1, at(state)].filter(index => index > at(earlier)));
  if (state.range !== earlier.range) indexes.push(state.applied);
  const rows = [...new Set(indexes)].sort((a, b) => a - b).map(index => {
    const term = termAt(state.log, index);
    const text = run.entries[nameIn(focused, `${index}@${term}`)];
    return text ? `<li>${proposal([index, term, text])}<span class="more">${escape(meaningOf(text))}</span></li>` : '';
  }).join('');
  return section('Entries', rows && `<ul class="meanings">${rows}</ul>`, 'early');
}

// The region that the actions of the live lab are for. By default, that is the region of x.
let chosenRegion;

const liveRegions = () => hasRegions() ? regionsAt(position).filter(region => rangeAt(region, position).version) : [];
const targetRegion = () => liveRegions().find(region => region === chosenRegion) ?? liveRegions().find(region => keyIn(region) === 'x') ?? 1;

// Returns a key of a region that a script can name, if there is one.
function keyIn(region) {
  const [start, end] = rangeAt(region, position).bounds;
  return ['x', 'a', start, '0'].find(key => /^[\w-]+$/.test(key) && key >= start && (!end || key < end));
}

function regionChoice() {
  if (liveRegions().length < 2) return '';
  const target = targetRegion();
  return `<select class="btn" id="region" aria-label="The region to act on">${liveRegions().map(region => `<option value="${region}"${region === target ? ' selected' : ''}>region ${region}</option>`).join('')}</select>`;
}

$('acts').addEventListener('change', ({ target }) => {
  if (target.id !== 'region') return;
  chosenRegion = +target.value;
  show(position);
  $('region').focus();
});

// Adapts the actions on stores to the chosen region, and adds those that need regions. An impossible one has no line.
function withRegions(actions) {
  if (liveRegions().length < 2) return actions;
  const region = targetRegion();
  const [key, keys] = [keyIn(region), liveRegions().map(keyIn).filter(Boolean)];
  const value = commands.filter(({ text }) => /^m?set /.test(text)).length + 1;
  const holders = replicasAt(region, position).map(([id]) => id);
  const leaving = holders.findLast(id => id !== leaderAt(region, position)) ?? holders[0];

  const lines = {
    w: id => key && `set ${id} ${key} ${value}`,
    r: id => key && `get ${id} ${key}`,
    e: id => holders.includes(id) && `campaign ${id} region=${region}`,
    t: id => holders.includes(id) && `transfer ${id} region=${region}`,
  };
  const writeAll = id => !isStopped(id) && `mset ${id} ${keys.map(key => `${key} ${value}`).join(' ')}`;
  const moveHere = id => !isStopped(id) && !holders.includes(id) && `move ${id} region=${region} to=(${holders.map(other => other === leaving ? id : other)})`;
  return [
    ...actions.map(([letter, name, line]) => [letter, name, lines[letter] ?? line]),
    ...keys.length > 1 ? [['a', 'Write all', writeAll]] : [],
    ...holders.length < servers.length ? [['v', 'Move here', moveHere]] : [],
  ];
}
