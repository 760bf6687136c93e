// Steps through a story in the moving view, one caption at a time.

/**
 * Pauses at the end of the previous or the next caption, where the picture shows all that it says.
 * @param {-1 | 1} way
 */
function stepCaption(way) {
  if (!chapters.length) return;
  const target = Math.max(0, Math.min(chapters.length - 1, chapter + way));

  isPaused = true;
  seek(chapterEnd(target), restingTime(target), target);
  // The reader has set the pace, so Play goes on at once.
  secondsRead = readingTime();
  secondsAtRest = REST_SECONDS;
  pause(true);
}

function drawStepping() {
  const isOver = chapter >= chapters.length - 1 && position === last;
  const next = isOver ? nextStory() : undefined;

  update($('stepping'), { hidden: chapters.length ? undefined : '' });
  update($('caption-count'), { html: `${chapter + 1} of ${chapters.length}` });
  update($('caption-back'), { 'aria-disabled': chapter === 0 });
  update($('caption-on'), { 'aria-disabled': isOver });
  update($('next-story'), { hidden: next ? undefined : '', title: next?.title });
  update($('tour'), { html: tourLinks() });
}

function startStepping() {
  $('caption-back').onclick = () => enqueue(() => stepCaption(-1));
  $('caption-on').onclick = () => enqueue(() => stepCaption(1));
  $('next-story').onclick = openNextStory;
}
