//! Explains a failed run in a few lines, and writes its page.

use super::clues;
use super::safety::ELECTION;
use super::trace::Event;
use super::traffic::ENDLESS;
use super::world::World;
use super::{Broken, Node, Status, names};
use raftkv_record::page;
use raftkv_record::words::{clip, shorten};
use raftkv_record::{Recorder, Trigger};

pub(super) const PROGRESS: &str = "A connected majority makes progress";
pub(super) const STABILITY: &str = "An idle cluster keeps its leader (§5.2)";
pub(super) const AGREEMENT: &str = "All nodes reach the same commit index";

const HOW_LINES_MAX: usize = 64;
const PAGE_HOW_LINES_MAX: usize = 8;
const FAULTS_MAX: usize = 12;

/// A report shows this many entries on each side of the one that it is about.
const NEIGHBOURS: u64 = 3;

/// With more events, a page would be slow to open.
const EVENTS_MAX: usize = 4000;

const ABOUT: &str = "# A test that has failed. Terms and logs come from each node's status, \
                     which doesn't say what is on disk.";
const ABOUT_DISK: &str = "# A test that has failed. Each log is the one on its node's disk.";

/// Returns the promise, how it was broken, the faults, the seed followed by `advice`, and the page.
pub(super) fn report<N: Node>(
    test: &str,
    world: &World<N>,
    broken: &Broken,
    advice: &str,
) -> String {
    let end = broken.shown_events.unwrap_or(world.trace.events.len());
    let mut lines = vec![format!("broken: {}", broken.promise)];
    let how = shorten(
        broken.how.lines().map(|line| format!("  {line}")).collect(),
        HOW_LINES_MAX,
        "lines",
    );
    lines.extend(how.clone());

    let is_endless = broken.promise == ENDLESS;
    let message =
        (broken.is_in_call && !is_endless).then(|| clues::last_message(world, end)).flatten();
    if let Some(it) = &message {
        lines.push(format!("message: {}:", it.sentence));
        lines.push(clip(format!("  {}", it.text)));
    }
    if broken.promise == ELECTION {
        lines.push("votes that the two leaders got as candidates in that term:".to_owned());
        lines.extend(shorten(clues::votes(world, end), FAULTS_MAX, "more").into_iter().map(clip));
    }
    if [PROGRESS, STABILITY, AGREEMENT].contains(&broken.promise) {
        lines.extend(world.ids().into_iter().map(|id| describe(world, id)));
    }
    let mut clue = String::new();
    if is_endless || [PROGRESS, AGREEMENT].contains(&broken.promise) {
        let mut requests = clues::last_exchanges(world);
        clue = requests.iter().take(2).map(|line| clip(line.clone())).collect();
        requests.extend(clues::last_attempt(world).filter(|_| !is_endless).into_iter().flatten());
        lines.extend((!requests.is_empty()).then(|| "last requests:".to_owned()));
        lines.extend(requests.into_iter().map(clip));
    }
    if let Some(entry) = broken.entry {
        lines.push(format!("logs around entry {entry}, as index@term:"));
        for id in world.ids() {
            let down = if world.node(id).is_none() { " (down)" } else { "" };
            let log = world.trace.status(id, end).map(|status| describe_log(status, entry));
            lines.extend(log.map(|log| format!("  n{id}{down}: {log}")));
        }
    }

    let mut faults = Vec::new();
    for event in &world.trace.events[..end] {
        match event {
            (_, Event::Fault { .. } | Event::Stopped { .. }) => {
                faults.push(format!("  {}", world.trace.describe(event)));
            }
            // All nodes have their first start before any fault.
            (time, Event::Step { node, trigger: Trigger::Restart, .. }) if !faults.is_empty() => {
                faults.push(format!("  at {} ms, n{node} restarts", time / 1000));
            }
            _ => {}
        }
    }
    lines.push(if faults.is_empty() { "faults: none" } else { "faults:" }.to_owned());
    lines.extend(shorten(faults, FAULTS_MAX, "more"));

    let recorder = Recorder::default();
    let marked = message.as_ref().map(|it| it.event);
    let number = world.trace.record(&recorder, &world.clients.calls, end, EVENTS_MAX, marked);
    let how = shorten(how, PAGE_HOW_LINES_MAX, "lines").concat();
    let when = message.map(|it| format!("; {}:", it.sentence)).filter(|_| number.is_some());
    let what = format!("Broken: {}.{how}{}", broken.promise, when.unwrap_or(clue));
    recorder.foreign_violated(&what, broken.entry, number);
    let is_on_disk = world.trace.status(1, end).is_some_and(|status| status.is_on_disk);
    let about = if is_on_disk { ABOUT_DISK } else { ABOUT };
    let run = recorder.data(&format!("Seed {} of {test}", world.seed), about);

    let nodes = world.ids().len();
    let plural = if nodes == 1 { "" } else { "s" };
    lines.push(format!("seed {}, with {nodes} node{plural}{advice}", world.seed));
    lines.push(match page::save(&page::page(&[run], false), test, world.seed) {
        Ok(path) => format!("page: {}", path.display()),
        Err(why) => format!("page: it can't be written: {why}"),
    });
    lines.join("\n")
}

/// Says how far a node has come, and what is in its way.
fn describe<N: Node>(world: &World<N>, id: u64) -> String {
    if world.node(id).is_none() {
        return format!("  n{id}: down");
    }
    let mut parts =
        vec![world.host(id).status.as_ref().map_or("running".to_owned(), ToString::to_string)];

    let cut: Vec<u64> = world.net.cuts.iter().filter(|cut| cut.0 == id).map(|cut| cut.1).collect();
    if !cut.is_empty() {
        parts.push(format!("cut off from {}", names(&cut)));
    }
    let sent = world.trace.messages.iter().rfind(|it| it.from == id);
    parts.extend(sent.map(|it| format!("last sent {} to n{}", world.trace.kind(it), it.to)));
    format!("  n{id}: {}", parts.join("; "))
}

/// Lists the entries of a log around one index, which is in brackets.
fn describe_log(status: &Status, entry: u64) -> String {
    let mut words = Vec::new();
    if status.compacted > 0 {
        words.push(format!("(snapshot up to {})", status.compacted));
    }
    for index in entry.saturating_sub(NEIGHBOURS)..=entry + NEIGHBOURS {
        words.extend(match status.term_at(index) {
            Some(term) if index == entry => Some(format!("[{index}@{term}]")),
            Some(term) => Some(format!("{index}@{term}")),
            None => (index == entry).then(|| "[-]".to_owned()),
        });
    }
    format!("{}; {status}", words.join(" "))
}
