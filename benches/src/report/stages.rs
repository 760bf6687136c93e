//! Where a write's time goes, as a table and as a waterfall in SVG.

use super::chart::STYLE;
use super::text::{markdown, rounded};

/// The stages by their names in a node's metrics, each with its label and whether it adds to the total.
pub(crate) const STAGES: [(&str, &str, bool); 7] = [
    ("inbox", "in the inbox", true),
    ("held", "held for a batch", true),
    ("commit", "until committed", true),
    ("append", "meanwhile: leader appends", false),
    ("sync", "meanwhile: leader syncs", false),
    ("apply_wait", "waiting to be applied", true),
    ("apply", "applied and answered", true),
];

/// The layout, in pixels.
const WIDTH: f64 = 800.0;
const BARS_LEFT: f64 = 230.0;
const BARS_WIDTH: f64 = 500.0;
const ROW: f64 = 20.0;

/// The writes of one load. Times are means, in microseconds.
#[derive(Debug)]
pub(crate) struct Breakdown {
    pub(crate) load: String,
    /// In the order of [`STAGES`].
    pub(crate) stages: [f64; STAGES.len()],
    /// As the client has measured it, over all writes.
    pub(crate) latency: f64,
    pub(crate) entries_per_sync: f64,
    pub(crate) writes_per_second: f64,
    pub(crate) samples: u64,
    pub(crate) has_missed_rate: bool,
}

impl Breakdown {
    fn total(&self) -> f64 {
        STAGES.iter().zip(self.stages).filter(|(stage, _)| stage.2).map(|(_, time)| time).sum()
    }

    /// Returns when each stage begins. Those beside another one begin with it, and follow each other.
    fn starts(&self) -> [f64; STAGES.len()] {
        let (mut total, mut beside) = (0.0, 0.0);
        std::array::from_fn(|at| {
            let (start, time) = (if STAGES[at].2 { total } else { beside }, self.stages[at]);
            (total, beside) =
                if STAGES[at].2 { (total + time, total) } else { (total, beside + time) };
            start
        })
    }
}

/// Returns a table with a column for each load.
pub(crate) fn table(setting: &str, loads: &[Breakdown]) -> String {
    let mut rows = Vec::new();
    let mut row = |label: &str, value: &dyn Fn(&Breakdown) -> String| {
        rows.push([label.to_owned()].into_iter().chain(loads.iter().map(value)).collect());
    };

    row("mean time in µs", &|it| it.load.clone());
    for (at, (_, label, _)) in STAGES.iter().enumerate() {
        row(label, &|it| format!("{:.0}", it.stages[at]));
    }
    row("sum of the five stages", &|it| format!("{:.0}", it.total()));
    row("the client's latency", &|it| format!("{:.0}", it.latency));
    row("entries per sync", &|it| rounded(it.entries_per_sync));
    row("writes per second", &|it| rounded(it.writes_per_second));
    row("writes that were timed", &|it| it.samples.to_string());
    format!("{setting}\n\n{}", markdown(&rows))
}

/// Draws one waterfall for each load, all to the same scale.
pub(crate) fn waterfall(setting: &str, loads: &[Breakdown]) -> String {
    let scale = BARS_WIDTH / loads.iter().map(Breakdown::total).fold(1.0, f64::max);

    let (mut shapes, mut y) = (Vec::new(), 46.0);
    for load in loads {
        y += 1.8 * ROW;
        shapes.push(format!(
            "<text x='16' y='{y}' font-weight='bold'>{}</text><text x='{BARS_LEFT}' y='{y}'>\
             {:.0} µs in all; the client measures {:.0} µs. Entries per sync: {}</text>",
            load.load,
            load.total(),
            load.latency,
            rounded(load.entries_per_sync)
        ));

        for (((_, label, adds), time), start) in STAGES.iter().zip(load.stages).zip(load.starts()) {
            y += ROW;
            let (x, width) = (BARS_LEFT + scale * start, (scale * time).max(1.0));
            let (indent, class) = if *adds { (16, "s0") } else { (30, "s1") };
            shapes.push(format!(
                "<text x='{indent}' y='{y}'>{label}</text>\
                 <path class='{class}' fill='currentColor' d='M{x:.0} {y}m0 2v-14h{width:.0}v14z'/>\
                 <text x='{:.0}' y='{y}' dx='6'>{time:.0}</text>",
                x + width
            ));
        }
    }

    let height = y + ROW;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' \
         viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' font-size='13'>\n{STYLE}\n\
         <rect class='page' width='100%' height='100%' rx='6'/>\n\
         <text x='16' y='26' font-weight='bold'>The stages of a write on the leader, mean time in µs</text>\n\
         <text x='16' y='46'>{setting}</text>\n{}\n</svg>\n",
        shapes.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leaders_write_runs_beside_the_commit() {
        let load = Breakdown {
            load: "8 in flight".to_owned(),
            stages: [10.0, 20.0, 400.0, 50.0, 200.0, 30.0, 40.0],
            latency: 510.0,
            entries_per_sync: 8.0,
            writes_per_second: 1.0,
            samples: 1,
            has_missed_rate: false,
        };
        assert_eq!(load.starts(), [0.0, 10.0, 30.0, 30.0, 80.0, 430.0, 460.0]);

        let loads = [load];
        assert!(table("", &loads).replace(' ', "").contains("|sumofthefivestages|500|"));
        assert!(waterfall("", &loads).contains("d='M310 182m0 2v-14h200v14z'"));
    }
}
