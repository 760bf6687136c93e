// The faults that were injected into a run: a list with links to their events, and marks on the timeline.
let faults;

function drawFaultList() {
  faults = [...events.keys()].filter(e => events[e].fault);
  $('faults').hidden = !faults.length;
  // A story names its faults in its captions, which need the room.
  $('faults').open = !steps.length && !isCompact();
  $('fault-count').textContent = faults.length === 1 ? '1 fault' : `${faults.length} faults`;
  $('fault-list').innerHTML = faults.map(e =>
    `<li><a href="#e${e}" title="${escape(events[e].text)}"><span>${clock(e) ?? `event ${e}`}</span><b>${escape(events[e].text)}</b></a></li>`).join('');

  // The overview has room for a few hundred marks.
  const marks = new Set(faults.map(e => (e / (last + 1) * 100).toFixed(1)));
  $('fault-marks').innerHTML = [...marks].map(share => `<i style="left: ${share}%"></i>`).join('');
}

// Marks the last fault up to event `now`, and scrolls the list to it.
function markFault(now) {
  const list = $('fault-list');
  const [old, item] = [list.querySelector('[aria-current]'), list.children[before(faults, now)]];
  old?.removeAttribute('aria-current');
  item?.setAttribute('aria-current', 'true');
  if (item && item !== old) list.scrollTop = Math.max(item.offsetTop + item.offsetHeight - list.clientHeight, Math.min(list.scrollTop, item.offsetTop));
}

// Marks the faults in view at the edge of the lanes.
function drawFaults(ax) {
  return faults.filter(e => e >= ax.first && e <= ax.until && columns[before(columns, e)] === e).map(e => ax.narrow
    ? `<path class="fault" d="M${ax.size[0]} ${ax.time(e) - 4}v8l-6 -4z"/>`
    : `<path class="fault" d="M${ax.time(e) - 4} ${ax.top - 8}h8l-4 6z"/>`).join('');
}
