//! The chart of latency over throughput, in SVG. It has a panel for each kind of load.

use super::table::{Curve, Results};
use super::text::rounded;

/// The layout, in pixels.
const WIDTH: f64 = 800.0;
const TOP: f64 = 104.0;
const BOTTOM: f64 = 350.0;

/// The chart has a background of its own, in case the page doesn't follow the browser's scheme.
pub(super) const STYLE: &str = "<style>text{fill:currentColor}svg{color:#1f2328}.page{fill:#fff}\
    .grid{stroke:#d8dee4}.s0{color:#0969da}.s1{color:#bc4c00}.s2{color:#1a7f37}\
    @media(prefers-color-scheme:dark){svg{color:#e6edf3}.page{fill:#0d1117}.grid{stroke:#30363d}\
    .s0{color:#58a6ff}.s1{color:#f0883e}.s2{color:#56d364}}</style>";

/// A shape for each side, so that they can be told apart without colors.
const MARKS: [&str; 3] =
    ["m-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0", "m-3.5-3.5h7v7h-7z", "m0-5l5 9h-10z"];

/// The start of a load's name in a cell, and the words after its numbers.
const PANELS: [(&str, &str); 2] =
    [("c", "writes in flight"), ("rate", "writes started per second")];

/// A logarithmic axis, from one value and position to another.
pub(super) struct Axis {
    values: [f64; 2],
    pixels: [f64; 2],
}

impl Axis {
    pub(super) fn around(
        values: impl Iterator<Item = f64> + Clone,
        margin: f64,
        pixels: [f64; 2],
    ) -> Axis {
        let low = values.clone().fold(f64::MAX, f64::min);
        let high = values.fold(0.0, f64::max);
        Axis { values: [low / margin, high * margin], pixels }
    }

    pub(super) fn place(&self, value: f64) -> f64 {
        let Axis { values: [low, high], pixels: [from, to] } = self;
        (from + (to - from) * (value / low).ln() / (high / low).ln()).round()
    }

    /// Returns round values, as many as fit with this many pixels between them.
    pub(super) fn ticks(&self, gap: f64) -> Vec<f64> {
        let fits = |factor| (self.place(factor) - self.place(1.0)).abs() >= gap;
        let steps: &[f64] = match (fits(1.25), fits(2.0)) {
            (true, _) => &[1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 7.0],
            (_, true) => &[1.0, 2.0, 5.0],
            _ => &[1.0],
        };
        let all = (-3..9).flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
        all.filter(|value| (self.values[0]..=self.values[1]).contains(value)).collect()
    }
}

/// Draws up to three sides. The cells of `results` may only differ in their load.
pub(crate) fn chart(results: &Results, sides: &[&str]) -> String {
    let (setting, floor) = results.setting();
    let curves = |kind| sides.iter().map(|side| results.curve(side, kind)).collect::<Vec<_>>();
    let mut panels = PANELS.map(|(kind, words)| (words, curves(kind))).to_vec();
    panels.retain(|(_, curves)| !curves[0].is_empty());

    let points = panels.iter().flat_map(|(_, curves)| curves).flat_map(Curve::values);
    let y = Axis::around(points.map(|point| point.1).chain([floor]), 1.2, [BOTTOM, TOP]);
    let height = BOTTOM + 54.0;
    let mut svg = vec![format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' \
         viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' font-size='13'>\n{STYLE}\n\
         <rect class='page' width='100%' height='100%' rx='6'/>\n\
         <text x='16' y='26'><tspan font-weight='bold'>Median latency in ms</tspan>\
         <tspan dx='12'>{setting}</tspan></text>"
    )];

    let mut left = 22;
    for (at, (side, mark)) in sides.iter().zip(MARKS).enumerate() {
        let name = side.replace('+', " with ");
        svg.push(format!(
            "<g class='s{at}' fill='currentColor'><path d='M{left} 51{mark}'/>\
             <text x='{left}' dx='12' y='56'>{name}</text></g>"
        ));
        left += 44 + 7 * name.len();
    }

    let width = WIDTH / panels.len() as f64;
    for (at, (words, curves)) in panels.iter().enumerate() {
        let left = width * at as f64;
        let rates = curves.iter().flat_map(Curve::values).map(|point| point.0);
        let x = Axis::around(rates, 1.5, [left + 56.0, left + width - 24.0]);
        let loads: Vec<_> = curves[0].keys().map(usize::to_string).collect();
        svg.extend(frame(&format!("{} {words}", loads.join(", ")), floor, &x, &y));
        svg.extend(curves.iter().enumerate().rev().map(|(side, curve)| line(side, curve, &x, &y)));
    }
    svg.join("\n") + "\n</svg>\n"
}

/// Returns a panel's grid, labels and floor.
fn frame(title: &str, floor: f64, x: &Axis, y: &Axis) -> Vec<String> {
    let [left, right] = x.pixels;
    let label = |value: f64| if value < 1e3 { (value as f32).to_string() } else { rounded(value) };

    let mut shapes = Vec::new();
    for tick in x.ticks(64.0) {
        let (at, label) = (x.place(tick), label(tick));
        shapes.push(format!(
            "<path class='grid' d='M{at} {TOP}V{BOTTOM}'/>\
             <text x='{at}' y='{BOTTOM}' dy='18' text-anchor='middle'>{label}</text>"
        ));
    }
    for tick in y.ticks(16.0) {
        let (at, label) = (y.place(tick), label(tick));
        shapes.push(format!(
            "<path class='grid' d='M{left} {at}H{right}'/>\
             <text x='{}' y='{at}' dy='4' text-anchor='end'>{label}</text>",
            left - 8.0
        ));
    }

    let (middle, at) = (left.midpoint(right), y.place(floor));
    shapes.push(format!(
        "<g text-anchor='middle'><text x='{middle}' y='{TOP}' dy='-12'>{title}</text>\
         <text x='{middle}' y='{BOTTOM}' dy='40'>writes completed per second</text></g>\n\
         <path d='M{left} {at}H{right}' stroke='currentColor' stroke-dasharray='5 4'/>\
         <text x='{right}' y='{at}' dy='15' text-anchor='end'>one round trip and one sync</text>"
    ));
    shapes
}

fn line(side: usize, curve: &Curve, x: &Axis, y: &Axis) -> String {
    let place = |&(rate, millis): &(f64, f64)| format!("{} {}", x.place(rate), y.place(millis));
    let points: Vec<_> = curve.values().map(place).collect();
    let marks: Vec<_> = points.iter().map(|point| format!("M{point}{}", MARKS[side])).collect();
    format!(
        "<g class='s{side}'><polyline points='{}' fill='none' stroke='currentColor' \
         stroke-width='2'/><path d='{}' fill='currentColor'/></g>",
        points.join(" "),
        marks.concat()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_from_one_variant_on_used_logs() {
        let mut results = Results::default();
        for (name, rate, p50) in [
            ("x-a/n3/p1/c8/model1", 100, 4000),
            ("x-b/n3/p1/c8/model1", 90, 3000),
            ("x-a/n3/p1/c8/model1/new", 200, 9000),
            ("x-a/n3/p1/rate50/model1", 50, 3000),
            ("x-b/n3/p1/rate50/model1", 49, 2000),
        ] {
            for (metric, value) in [("writes_per_s", rate), ("p50", p50), ("floor", 1000)] {
                results.add(&format!("e2e/{name}\t{metric}\t{value}\t-"));
            }
        }
        assert_eq!(results.curve("x", "c"), [(8, (100.0, 4.0))].into());
        assert_eq!(results.curve("x", "rate"), [(50, (49.0, 2.0))].into());

        // 2 ms is halfway between the floor and 4 ms.
        let chart = chart(&results, &["x"]);
        assert!(chart.contains("points='616 227'") && chart.contains("simulated"), "{chart}");
    }
}
