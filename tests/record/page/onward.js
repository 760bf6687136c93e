// Where a story leads: to its chapter of the tour, and to the next story.

/** @type {[file: string, title: string, stories: string[]][]} */
const TOUR = [
  ['1-election.html', 'Elections', ['election', 'leader_crashes', 'split_vote', 'prevote_without', 'prevote_returns_quietly']],
  ['2-replication.html', 'Replication', ['two_three', 'figure_7', 'figure_8', 'figure_8_settled']],
  ['3-ready.html', 'Ready', ['write', 'unsynced_vote']],
  ['4-ready-loop.html', 'The loop', ['write', 'batching']],
  ['5-wal.html', 'The write-ahead log', ['power_failure']],
  ['6-apply.html', 'Apply', ['write', 'deposed_leader', 'a_deposed_leader', 'replaced_command', 'overtaken', 'duplicate', 'split']],
  ['7-reads.html', 'Reads', ['stale_read']],
  ['8-snapshots.html', 'Snapshots', ['snapshot', 'overtaken', 'move']],
  ['9-members.html', 'Members', ['three_to_five', 'move']],
  ['10-network.html', 'The network', ['two_three']],
];

/** Returns the current story's chapters of the tour, as HTML. */
function tourLinks() {
  const name = story?.name?.split('/').at(-1) ?? '';
  const links = [];
  for (const [file, title, stories] of TOUR) {
    if (!stories.includes(name)) continue;
    // Only `lab.html` lies beside the tour. A served or saved page says where to find it.
    const page = `tour/html/${file}`;
    links.push(MODULE ? `<a href="${page}" target="_blank">${title}</a>` : `docs/${page}`);
  }
  return links.length ? `In the tour: ${links.join(', ')}` : '';
}

/** Returns the story that follows the current one in the menu. The first follows the last. */
function nextStory() {
  if (!story || runs.length < 2) return undefined;
  const buttons = [...$('story-list').querySelectorAll('button')];
  const menu = buttons.filter(({ dataset }) => dataset.story).map(({ dataset }) => runs[Number(dataset.story)]);
  return menu[(menu.indexOf(story) + 1) % menu.length];
}

function openNextStory() {
  const next = nextStory();
  if (!next) return;
  hidden.clear();
  begin(requestStory(next));
}

/** Returns what Details shows below the last caption, as HTML. */
function storyEnding() {
  const next = nextStory();
  if (!next) return '';
  return `<p class="onward"><button type="button" class="btn">Next story: ${escape(next.title)}</button>${tourLinks()}</p>`;
}

$('steps').addEventListener('click', ({ target }) => {
  if (target instanceof HTMLButtonElement) openNextStory();
});
