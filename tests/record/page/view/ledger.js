// The logs of the moving view, and its list of what has happened.
const MOMENTS_SHOWN = 4;
// An overwritten entry stays visible, struck out, for this many hops.
const GHOST_HOPS = 8;

function drawLedger() {
  const ids = serversNow();
  const end = Math.max(...ids.map(id => stateNow(id).log.last));
  const start = Math.min(...ids.map(id => stateNow(id).log.first));
  const [fewest, most] = openServer() ? (isNarrow() ? [3, 4] : [5, 6]) : innerWidth < 1000 ? [5, isStores() ? 6 : 9] : [8, 10];
  const count = Math.max(fewest, Math.min(most, end - start + 1));
  const first = Math.max(start, end - count + 1);
  const columns = indexes(first, first + count - 1);
  const isCrowded = isNarrow() && count > 6;

  update($('rows'), { class: classes({ crowded: isCrowded }), style: `--columns: ${count}; --servers: ${ids.length}` });
  const [head, ...rows] = place($('rows'), 'div', [{ key: 0, class: 'indexes' }, ...ids.map(id => ({ key: id, 'data-log': id, class: `is-${stateNow(id).role}` }))]);
  place(head, 'span', [{ key: 'name', html: 'Logs' }, ...columns.map(heading)]);
  ids.forEach((id, n) => {
    const crown = stateNow(id).role === 'leader' ? `<svg viewBox="-23 -69 46 33" role="img" aria-label="leader">${CROWN}</svg>` : '';
    const button = `<button type="button" class="btn" data-write="${id}" title="Write to n${id}" aria-label="Write to n${id}"${isStopped(id) ? ' disabled' : ''}>+</button>`;
    place(rows[n], 'span', [{ key: 'name', html: `<b>n${id}</b>${crown}` }, ...columns.map(index => slot(id, index, first, isCrowded)), { key: 'write', html: button }]);
  });
  update($('forgotten'), { html: describeForgotten() });
}

// Returns the term of the entry at this index for which a client has been told OK.
const promisedAt = index => acknowledged.get(index)?.e <= position ? acknowledged.get(index).term : undefined;

function heading(index) {
  const term = promisedAt(index);
  const others = serversNow().filter(id => (termAt(stateNow(id).log, index) ?? term) !== term);
  const isLost = others.length * 2 > servers.length;
  return { key: index, html: `${index}${!term ? '' : isLost ? ' <b class="failed">lost</b>' : ' <b class="passed" title="The client was told OK">OK</b>'}` };
}

function slot(id, index, first, isCrowded) {
  const { log, disk, commit } = stateNow(id);
  const term = termAt(log, index);
  const old = overwritten.get(`n${id} ${index}`);
  const ghost = old?.e <= position && old.name !== 'no-op' && isFresh(old.e, GHOST_HOPS) ? `<del>${escape(shorten(old.name, 7))}</del>` : '';
  if (index === first && log.last < first && log.last >= log.first) return { key: index, class: 'gap', html: `<small title="This log ends at entry ${log.last}">← ${log.last}</small>` };
  if (term === undefined) return { key: index, class: 'gap', html: index < log.first ? '<i title="in the snapshot">…</i>' : ghost };

  const name = escape(entryName(index, term));
  const flags = { firm: index <= commit, unsaved: termAt(disk, index) !== term, blank: name === 'no-op' || name.length > 5 };
  return {
    key: `${index}@${term}`, class: `slot ${tint(term)} ${classes(flags)}`,
    title: `Entry ${index}, term ${term}, ${flags.firm ? 'committed' : flags.unsaved ? 'only in memory' : 'on disk'}`,
    html: `<i>${isCrowded && name === 'no-op' ? '' : name}</i><small>${term}</small>${ghost}`,
  };
}

// Lists the latest moments first. In the past, the list moves along, so that each moment can be reached.
function drawMoments() {
  const current = moments.findLastIndex(({ e }) => e <= position);
  const seen = moments.findLastIndex(({ e }) => e <= position || instant < frontier && timeAt(e) <= frontier);
  const count = isNarrow() || innerWidth <= innerHeight || run.off ? 3 : MOMENTS_SHOWN;
  const end = Math.min(seen + 1, Math.max(count, current + 2));
  place($('moments'), 'li', moments.slice(Math.max(0, end - count), end).reverse().map(({ e, label, look }) => ({
    key: e, class: `${look}${e > position ? ' ahead' : ''}`,
    html: `<button type="button" data-moment="${e}" title="Go to this moment">${escape(label)}</button>`,
  })));
}
