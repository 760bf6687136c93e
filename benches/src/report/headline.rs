//! The table and the chart that `cargo headline` makes of criterion's results.

use std::time::Duration;

use super::cost::Cost;
use super::text::{in_words, rounded, unit_for};

/// The result of one benchmark.
#[derive(Clone, Debug)]
pub struct Row {
    /// The benchmark's id in criterion.
    pub id: String,
    /// The number of entries in an iteration.
    pub entries: u64,
    /// The mean time of an iteration in nanoseconds, between that in the fastest sample and that in the
    /// slowest. All samples are from one cluster, so they give no confidence interval for another one.
    pub nanos: [f64; 3],
    /// The lowest possible time of an iteration that waits for the disk.
    pub floor: Option<Duration>,
    /// Only for benchmarks of stores.
    pub cost: Option<Cost>,
}

impl Row {
    /// Returns a row with these fields.
    #[must_use]
    pub fn new(id: String, entries: u64, nanos: [f64; 3], floor: Option<Duration>) -> Row {
        Row { id, entries, nanos, floor, cost: None }
    }

    /// Returns the entries per second if an iteration takes this long.
    pub(super) fn rate(&self, nanos: f64) -> f64 {
        self.entries as f64 * 1e9 / nanos
    }

    fn limit(&self) -> Option<f64> {
        self.cost.map(|cost| cost.limit).or(self.floor_nanos().map(|nanos| self.rate(nanos)))
    }

    fn floor_nanos(&self) -> Option<f64> {
        self.floor.map(|floor| floor.as_nanos() as f64)
    }
}

/// Returns a table in Markdown.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let mut lines = vec![
        "| benchmark | entries per second | mean time | range of the samples | floor | \
         limit per second | CPU µs per write |"
            .into(),
        "|---|--:|--:|--:|--:|--:|--:|".to_owned(),
    ];
    for row in rows {
        let [low, mean, high] = row.nanos;
        let (unit, size) = unit_for(mean);
        let time = |nanos: f64| format!("{} {unit}", rounded(nanos / size));
        let cells = [
            format!("`{}`", row.id),
            rounded(row.rate(mean)),
            time(mean),
            format!("{} to {}", rounded(low / size), time(high)),
            row.floor_nanos()
                .map_or("-".to_owned(), |nanos| format!("{} ms", rounded(nanos / 1e6))),
            row.limit().map_or("-".to_owned(), rounded),
            row.cost.map_or("-".to_owned(), |cost| rounded(cost.cpu_per_write.as_secs_f64() * 1e6)),
        ];
        lines.push(format!("| {} |", cells.join(" | ")));
    }
    lines.join("\n") + "\n"
}

/// The names of criterion's groups in the chart.
const GROUPS: [(&str, &str); 4] = [
    ("core/propose/", "proposing"),
    ("core/commit/", "Raft core"),
    ("log/commit/", "replicated log"),
    ("kv/commit/", "key-value store"),
];

/// The chart's layout, in pixels.
const WIDTH: f64 = 920.0;
const AXIS_LEFT: f64 = 590.0;
const AXIS_RIGHT: f64 = 890.0;
const TOP: f64 = 40.0;
const ROW_HEIGHT: f64 = 24.0;

/// Returns a chart in SVG, with the entries per second on a logarithmic axis. It has a background
/// of its own, so it is readable on light and dark pages.
#[must_use]
pub fn chart(rows: &[Row]) -> String {
    let rates = rows.iter().flat_map(|row| {
        row.nanos.into_iter().map(|nanos| row.rate(nanos)).chain(row.limit()).map(f64::log10)
    });
    let first = rates.clone().fold(2.0, f64::min).floor();
    let last = rates.fold(3.0, f64::max).ceil();
    let x = |rate: f64| {
        let share = (rate.log10() - first) / (last - first);
        (AXIS_LEFT + share * (AXIS_RIGHT - AXIS_LEFT)).round()
    };
    let bottom = TOP + ROW_HEIGHT * rows.len() as f64;
    let height = bottom + 56.0;

    let mut svg = vec![
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' \
             viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' font-size='13' fill='#1f2328'>"
        ),
        "<rect width='100%' height='100%' rx='6' fill='#fff'/>".to_owned(),
        "<text x='16' y='26' font-weight='bold'>Writes per second (logarithmic)</text>".to_owned(),
    ];
    for power in first as i32..=last as i32 {
        let x = x(10_f64.powi(power));
        let label = match power {
            ..3 => 10_f64.powi(power).to_string(),
            3..6 => format!("{}k", 10_f64.powi(power - 3)),
            _ => format!("{}M", 10_f64.powi(power - 6)),
        };
        svg.push(format!("<path d='M{x} {TOP}V{bottom}' stroke='#d0d7de'/>"));
        svg.push(format!(
            "<text x='{x}' y='{}' text-anchor='middle'>{label}</text>",
            bottom + 18.0
        ));
    }

    for (at, row) in rows.iter().enumerate() {
        svg.extend(draw(row, TOP + ROW_HEIGHT * (at as f64 + 0.5), x));
    }

    svg.push(format!(
        "<text x='16' y='{}'><tspan fill='#0969da'>● mean, and the range of the samples</tspan>\
         <tspan dx='24' fill='#bc4c00'>| the highest rate that the disk and the network allow</tspan></text>",
        bottom + 44.0
    ));
    svg.join("\n") + "\n</svg>\n"
}

/// Returns the shapes of a row at height `y`. `x` returns the position of a rate.
fn draw(row: &Row, y: f64, x: impl Fn(f64) -> f64) -> Vec<String> {
    let [right, mean, left] = row.nanos.map(|nanos| x(row.rate(nanos)));
    let rate = rounded(row.rate(row.nanos[1]));
    let baseline = y + 4.0;

    let mut shapes = vec![
        format!("<text x='16' y='{baseline}'>{}</text>", label(&row.id)),
        format!("<text x='{}' y='{baseline}' text-anchor='end'>{rate}</text>", AXIS_LEFT - 14.0),
        format!("<path d='M{AXIS_LEFT} {y}H{mean}' stroke='#8c959f' stroke-dasharray='1 3'/>"),
        format!("<path d='M{left} {y}H{right}' stroke='#0969da' stroke-width='3'/>"),
        format!("<circle cx='{mean}' cy='{y}' r='4' fill='#0969da'/>"),
    ];
    shapes.extend(row.limit().map(x).map(|limit| {
        format!("<path d='M{limit} {}v16' stroke='#bc4c00' stroke-width='2'/>", y - 8.0)
    }));
    shapes
}

/// Puts an id into words. It leaves out the parts that `cargo headline` doesn't vary, and the
/// default route.
fn label(id: &str) -> String {
    let Some((name, rest)) =
        GROUPS.iter().find_map(|(it, name)| Some((name, id.strip_prefix(it)?)))
    else {
        return id.to_owned();
    };
    let parts = rest.split('/').filter(|part| !["n3", "p256", "mapped"].contains(part));
    parts.fold((*name).to_owned(), |label, part| format!("{label}, {}", in_words(part)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> [Row; 2] {
        let floor = Some(Duration::from_micros(5120));
        [
            Row::new("core".to_owned(), 1, [98.04, 100.0, 1001.0], None),
            Row::new("store".to_owned(), 512, [5.9e6, 6.004e6, 6.25e6], floor),
        ]
    }

    #[test]
    fn a_range_has_the_unit_of_its_mean() {
        let table = table(&rows());
        let lines: Vec<&str> = table.lines().skip(2).collect();
        assert_eq!(lines[0], "| `core` | 10,000,000 | 100 ns | 98.0 to 1,000 ns | - | - | - |");
        assert_eq!(
            lines[1],
            "| `store` | 85,300 | 6.00 ms | 5.90 to 6.25 ms | 5.12 ms | 100,000 | - |"
        );
    }

    #[test]
    fn all_floors_are_in_milliseconds() {
        let fast = Row::new("store".to_owned(), 1, [3e5; 3], Some(Duration::from_micros(96)));
        assert!(table(&[fast]).contains("| 300 µs | 300 to 300 µs | 0.0960 ms |"));
    }

    #[test]
    fn the_chart_names_its_rows_in_words() {
        let row = Row::new("log/commit/mapped/p256/w64/model1".to_owned(), 1, [3e5; 3], None);
        assert!(chart(&[row]).contains(">replicated log, 64 in flight, simulated syncs of 1 ms<"));
    }

    #[test]
    fn the_chart_places_rates_on_a_logarithmic_axis() {
        // From 100 to 100 million, so the floor's 100,000 is in the middle.
        let chart = chart(&rows());
        assert!(chart.contains(">100</text>") && chart.contains(">100M</text>"), "{chart}");
        assert!(chart.contains("<circle cx='840' cy='52'"), "{chart}");
        assert!(chart.contains("<path d='M740 68v16'"), "{chart}");
    }
}
