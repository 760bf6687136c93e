//! The tables and the chart of servers under a fixed rate, which tell quiet seconds from those with
//! background work.

use super::chart::{Axis, STYLE};
use super::statistics::median;
use super::text::{markdown, rounded};

const LEGEND: &str = "\
Latencies are in ms. They count from a request's planned start, and include up to 1 ms of the client's timer.
A system that falls behind shows a lower rate. The requests that were never sent count with their wait until the end.
The second table has medians over the seconds of each kind. In a quiet second, no raftkv store saves a checkpoint
or checks its state. The probe has the slowest of its own syncs and sleeps, so a stall that it shares may be the machine's.";

/// The figures of a whole run: their metric, their title, and the divisor for its unit.
const TOTALS: [(&str, &str, f64); 6] = [
    ("ops_per_s", "per second", 1.0),
    ("p50", "median", 1e3),
    ("p99", "p99", 1e3),
    ("p99.9", "p99.9", 1e3),
    ("max", "maximum", 1e3),
    ("server_cpu", "CPU µs per request", 1.0),
];

/// The layout of a run's panel, in pixels.
const LEFT: f64 = 56.0;
const RIGHT: f64 = 784.0;
const PANEL: f64 = 200.0;

/// Times are in ms.
#[derive(Clone, Copy)]
struct Second {
    p99: f64,
    worst: f64,
    /// The slowest of the probe's syncs and sleeps.
    probe: f64,
    has_checkpoint: bool,
    has_check: bool,
}

/// The unbroken run of one cluster.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) name: String,
    totals: Vec<(String, f64)>,
    seconds: Vec<Second>,
}

/// Reads what `benches/peers` prints for each run: a line with its name, one for each second, and its totals.
pub(crate) fn runs(printed: &str) -> Vec<Run> {
    let mut runs = Vec::new();
    let millis = |micros: &str| micros.parse().unwrap_or(f64::NAN) / 1e3;
    for line in printed.lines() {
        match (&line.split('\t').collect::<Vec<_>>()[..], runs.last_mut()) {
            (["run", name], _) => runs.push(Run { name: (*name).to_owned(), ..Run::default() }),
            (["second", p99, worst, sync, sleep, work], Some(run)) => run.seconds.push(Second {
                p99: millis(p99),
                worst: millis(worst),
                probe: millis(sync).max(millis(sleep)),
                has_checkpoint: work.contains("checkpoint"),
                has_check: work.contains("hash"),
            }),
            ([_, metric, value, _], Some(run)) => {
                run.totals.extend(value.parse().map(|value| ((*metric).to_owned(), value)));
            }
            _ => {}
        }
    }
    runs
}

/// Returns the runs that have missed their rate. A few requests are always unsent when a run ends.
pub(crate) fn missed(runs: &[Run]) -> impl Iterator<Item = &Run> {
    runs.iter().filter(|run| run.total("unsent") >= 1.0)
}

pub(crate) fn tables(runs: &[Run]) -> String {
    let header =
        |titles: &[&str]| ["run"].iter().chain(titles).map(|it| (*it).to_owned()).collect();
    let mut totals = vec![header(&TOTALS.map(|(_, title, _)| title))];
    let mut kinds = vec![header(&[
        "seconds",
        "checkpoints",
        "quiet seconds",
        "their p99",
        "their worst",
        "worst with a checkpoint",
        "with a check",
        "probe's maximum",
    ])];
    for run in runs {
        let figures = TOTALS.map(|(metric, _, divisor)| rounded(run.total(metric) / divisor));
        totals.push([&[run.name.clone()][..], &figures].concat());
        kinds.push(run.by_kind());
    }
    let missed = missed(runs).map(|run| {
        format!("RATE MISSED in {}: {:.0} % were never sent.\n", run.name, run.total("unsent"))
    });
    markdown(&totals) + &markdown(&kinds) + &missed.collect::<String>() + LEGEND
}

/// Draws a panel for each run, all on the same logarithmic axis.
pub(crate) fn chart(runs: &[Run]) -> String {
    let height = 40.0 + PANEL * runs.len() as f64;
    let mut svg = vec![format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='800' height='{height}' viewBox='0 0 800 {height}' \
         font-family='sans-serif' font-size='13'>\n{STYLE}\n<rect class='page' width='100%' height='100%' rx='6'/>\n\
         <text x='16' y='26'><tspan font-weight='bold'>Latency of each second in ms</tspan>\
         <tspan dx='16' class='s0' fill='currentColor'>━ worst</tspan><tspan dx='12' class='s0' fill='currentColor'>┅ p99</tspan>\
         <tspan dx='12'>─ probe</tspan><tspan dx='12' class='s1' fill='currentColor'>▒ checkpoint</tspan>\
         <tspan dx='12' class='s2' fill='currentColor'>▒ check</tspan></text>"
    )];

    let seconds = runs.iter().flat_map(|run| &run.seconds);
    let values = seconds.flat_map(|it| [it.p99, it.worst]).filter(|millis| *millis > 0.0);
    for (at, run) in runs.iter().enumerate() {
        let top = 64.0 + PANEL * at as f64;
        let pixels = [top + PANEL - 56.0, top];
        run.draw(&Axis::around(values.clone(), 1.5, pixels), pixels, &mut svg);
    }
    svg.join("\n") + "\n</svg>\n"
}

impl Run {
    fn total(&self, metric: &str) -> f64 {
        self.totals.iter().find(|(known, _)| known == metric).map_or(f64::NAN, |(_, value)| *value)
    }

    fn by_kind(&self) -> Vec<String> {
        let middle = |is_of_kind: fn(&&Second) -> bool, value: fn(&Second) -> f64| {
            let values: Vec<f64> = self.seconds.iter().filter(is_of_kind).map(value).collect();
            if values.is_empty() { "-".to_owned() } else { rounded(median(&values)) }
        };
        let is_quiet = |it: &&Second| !it.has_checkpoint && !it.has_check;
        vec![
            self.name.clone(),
            self.seconds.len().to_string(),
            self.total("checkpoints").to_string(),
            self.seconds.iter().filter(is_quiet).count().to_string(),
            middle(is_quiet, |it| it.p99),
            middle(is_quiet, |it| it.worst),
            middle(|it| it.has_checkpoint, |it| it.worst),
            middle(|it| it.has_check, |it| it.worst),
            rounded(self.seconds.iter().map(|it| it.probe).fold(0.0, f64::max)),
        ]
    }

    fn draw(&self, y: &Axis, [bottom, top]: [f64; 2], svg: &mut Vec<String>) {
        let (name, count) = (&self.name, self.seconds.len());
        let width = (RIGHT - LEFT) / count.max(1) as f64;
        let x = |second: usize| LEFT + width * second as f64;
        svg.push(format!("<text x='{LEFT}' y='{top}' dy='-8'>{name}</text>"));

        for tick in y.ticks(16.0) {
            let at = y.place(tick);
            svg.push(format!(
                "<path class='grid' d='M{LEFT} {at}H{RIGHT}'/><text x='{LEFT}' dx='-8' y='{at}' dy='4' \
                 text-anchor='end'>{}</text>",
                tick as f32
            ));
        }
        for second in (0..count).step_by(count.div_ceil(80).max(1) * 10) {
            svg.push(format!("<text x='{:.0}' y='{bottom}' dy='18'>{second} s</text>", x(second)));
        }

        let mut band = |class: &str, is_marked: fn(&Second) -> bool| {
            let marked = (0..count).filter(|at| is_marked(&self.seconds[*at]));
            let shapes =
                marked.map(|at| format!("M{:.1} {top}H{:.1}V{bottom}H{0:.1}z", x(at), x(at + 1)));
            let shapes = shapes.collect::<Vec<_>>().concat();
            svg.push(format!(
                "<path class='{class}' fill='currentColor' opacity='.18' d='{shapes}'/>"
            ));
        };
        band("s1", |it| it.has_checkpoint);
        band("s2", |it| it.has_check);

        let mut line = |style: &str, value: fn(&Second) -> f64| {
            let points = self.seconds.iter().enumerate().map(|(at, second)| {
                format!("{:.0} {}", x(at) + width / 2.0, y.place(value(second)).clamp(top, bottom))
            });
            let points = points.collect::<Vec<_>>().join(" ");
            svg.push(format!(
                "<polyline {style} fill='none' stroke='currentColor' points='{points}'/>"
            ));
        };
        line("opacity='.6'", |it| it.probe);
        line("class='s0' stroke-dasharray='3 2'", |it| it.p99);
        line("class='s0' stroke-width='2'", |it| it.worst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTED: &str = "\
        run\ta\n\
        second\t2000\t4000\t100\t300\t\n\
        second\t9000\t50000\t7000\t300\tcheckpoint\n\
        second\t9000\t30000\t100\t300\tcheckpoint,hash\n\
        second\t4000\t8000\t100\t9000\t\n\
        a\tp99.9\t45000\tus\n\
        a\tcheckpoints\t2\tcount\n\
        run\tb\n\
        second\t1000\t1000\t100\t300\t\n\
        b\tcheckpoints\t0\tcount\n";

    #[test]
    fn seconds_are_told_apart_by_their_background_work() {
        let tables = tables(&runs(PRINTED)).replace(' ', "");
        assert!(tables.contains("|a|NaN|NaN|NaN|45.0|"), "{tables}");
        assert!(tables.contains("|a|4|2|2|3.00|6.00|40.0|30.0|9.00|"), "{tables}");
        assert!(tables.contains("|b|1|0|1|1.00|1.00|-|-|0.300|"), "{tables}");
    }

    #[test]
    fn the_chart_marks_the_seconds_with_a_check() {
        let chart = chart(&runs(PRINTED));
        let third = "class='s2' fill='currentColor' opacity='.18' d='M420.0 64H602.0V208H420.0z'";
        assert!(chart.contains(third) && !chart.contains("NaN"), "{chart}");
    }
}
