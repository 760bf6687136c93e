//! Shows the results on a web page (a single file without any scripts).

use std::fmt::Write as _;

use crate::bench::driver::{Measured, STEP};
use crate::bench::report::{BenchReport, COLUMNS, Point, latency};

const STYLE: &str = "
:root { color-scheme: light dark; --grid: #8884; }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 760px; margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.4rem; margin-bottom: 0; }
h2 { font-size: 1.1rem; margin: 2rem 0 .3rem; }
svg { width: 100%; height: auto; }
svg text { font-size: 11px; fill: currentColor; }
svg .label { font-size: 12px; opacity: .8; }
.grid { stroke: var(--grid); }
.legend span { margin-right: 1.2em; white-space: nowrap; }
.legend i { display: inline-block; width: 22px; margin-right: 6px; vertical-align: middle; }
.note { opacity: .8; margin: .2rem 0; }
.warning { background: #dc2626; color: #fff; padding: .5rem .8rem; font-weight: 600; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
td, th { padding: .15rem .6rem; text-align: right; border-bottom: 1px solid var(--grid); }
.wide td { white-space: nowrap; }
.facts td, .facts th { text-align: left; }
";

impl BenchReport {
    pub(super) fn html(&self) -> String {
        let mut page = format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <link rel=\"icon\" href=\"data:,\">\n<title>raftkv bench {}</title>\n\
             <style>{STYLE}</style>\n</head>\n<body>\n<h1>raftkv bench {}</h1>\n\
             <p class=\"note\">{}</p>\n",
            escape(self.options.workload.name()),
            escape(self.options.workload.name()),
            escape(&self.title())
        );
        if self.sync() == "NOT SYNCED" {
            page.push_str(
                "<p class=\"warning\">NOT SYNCED: writes were acknowledged before they were \
                 on disk, so a power failure can lose them.</p>\n",
            );
        }
        if !self.verdict.wrong.is_empty() {
            let line = escape(&self.verdict_line());
            let _ = writeln!(page, "<p class=\"warning\">{line}</p>");
        }
        for line in self.missed_lines() {
            let _ = writeln!(page, "<p class=\"warning\">{}</p>", escape(&line));
        }
        let note = escape(self.sync());
        let rates = Axis { label: "requests/s", scale: Scale::Linear, ticks: None };
        let charts = [
            ("Throughput against clients", self.throughput()),
            ("Latency against clients", self.latency()),
            ("Latency curve", self.curve()),
            ("Throughput over time", self.timeline(rates, |it| it.timeline.clone())),
        ];
        // A closed loop hides how long a stall lasts for the requests that it doesn't send.
        let over_time = self.options.rate.map(|_| {
            let y =
                Axis { label: "worst latency of each 0.1 s, ms", scale: Scale::Log, ticks: None };
            let millis = |it: &Measured| it.worst.iter().map(|nanos| *nanos as f64 / 1e6).collect();
            ("Latency over time", self.timeline(y, millis))
        });
        for (title, chart) in charts.into_iter().chain(over_time) {
            let _ = writeln!(page, "<h2>{title} <small>({note})</small></h2>\n{}", chart.svg());
        }
        self.write_table(&mut page);
        self.write_facts(&mut page);
        page.push_str("</body>\n</html>\n");
        page
    }

    fn client_ticks(&self) -> Axis {
        let ticks = self.options.clients.iter().map(|n| (f64::from(*n), n.to_string())).collect();
        Axis { label: "clients", scale: Scale::Log, ticks: Some(ticks) }
    }

    /// Plots a value by the number of clients, with a line for each value size.
    fn lines(&self, name: &str, value: impl Fn(&Measured) -> f64) -> Vec<Series> {
        let line = |&payload: &u32| Series {
            name: format!("{name}{}", self.payload_named(payload)),
            points: self
                .points
                .iter()
                .filter(|point| point.payload == payload)
                .map(|point| (point.clients as f64, value(&point.measured)))
                .collect(),
            is_dashed: false,
        };
        self.options.payload.iter().map(line).collect()
    }

    /// Returns a suffix for names, or an empty string for a single value size.
    fn payload_named(&self, payload: u32) -> String {
        if self.options.payload.len() > 1 { format!(", {payload} B") } else { String::new() }
    }

    fn point_named(&self, Point { clients, payload, .. }: &Point) -> String {
        let ending = if *clients == 1 { "" } else { "s" };
        format!("{clients} client{ending}{}", self.payload_named(*payload))
    }

    fn throughput(&self) -> Chart {
        let at = |point: &Point| point.clients as f64;
        let mut series = self.lines("requests/s", |measured| measured.per_second);
        if let Some(floor) = self.floor.filter(|floor| floor.sync > 0) {
            // The throughput if every request required its own sync.
            let rate = 1e9 / floor.sync as f64;
            let points = self.points.iter().map(|point| (at(point), rate)).collect();
            let name = "one 4 KiB sync a request, one after the other".into();
            series.push(Series { name, points, is_dashed: true });
        }
        let y = Axis { label: "requests/s", scale: Scale::Log, ticks: None };
        Chart { x: self.client_ticks(), y, series }
    }

    fn latency(&self) -> Chart {
        // A logarithmic axis leaves out 0.
        let lines =
            |(percent, name)| self.lines(name, move |m| m.at(percent).unwrap_or(0) as f64 / 1e3);
        let mut series: Vec<Series> = COLUMNS.into_iter().flat_map(lines).collect();
        if let Some(floor) = self.floor {
            let at = floor.sync as f64 / 1e3;
            let points = self.points.iter().map(|point| (point.clients as f64, at)).collect();
            series.push(Series { name: "one 4 KiB sync".into(), points, is_dashed: true });
        }
        let y = Axis { label: "latency, µs", scale: Scale::Log, ticks: None };
        Chart { x: self.client_ticks(), y, series }
    }

    /// Plots latency by percentile, with 90 %, 99 % and 99.9 % at equal distances.
    fn curve(&self) -> Chart {
        let rarity = |percent: f64| 100.0 / (100.0 - percent);
        let shown = |percent: &f64| *percent < 100.0;
        let series = self.points.iter().map(|point @ Point { measured, .. }| {
            let points = measured.percentiles.iter().filter(|(percent, _)| shown(percent));
            Series {
                name: self.point_named(point),
                points: points.map(|(at, nanos)| (rarity(*at), *nanos as f64 / 1e3)).collect(),
                is_dashed: false,
            }
        });
        let ticks = [0.0, 50.0, 90.0, 99.0, 99.9, 99.99, 99.999];
        let ticks = ticks.map(|percent| (rarity(percent), format!("{percent}"))).to_vec();
        Chart {
            x: Axis { label: "percent of requests", scale: Scale::Log, ticks: Some(ticks) },
            y: Axis { label: "latency within, µs", scale: Scale::Log, ticks: None },
            series: series.collect(),
        }
    }

    fn timeline(&self, y: Axis, values: impl Fn(&Measured) -> Vec<f64>) -> Chart {
        let series = self.points.iter().map(|point @ Point { measured, .. }| {
            let steps = (0..).map(|n| f64::from(n) * STEP.as_secs_f64());
            Series {
                name: self.point_named(point),
                points: steps.zip(values(measured)).collect(),
                is_dashed: false,
            }
        });
        Chart {
            x: Axis { label: "seconds", scale: Scale::Linear, ticks: None },
            y,
            series: series.collect(),
        }
    }

    fn write_table(&self, page: &mut String) {
        page.push_str("<h2>Figures</h2>\n<div class=\"wide\"><table>\n<tr><th>clients</th>");
        page.push_str("<th>bytes</th><th>requests/s</th>");
        for (_, name) in COLUMNS {
            let _ = write!(page, "<th>{name}</th>");
        }
        page.push_str("<th>failed</th><th>log</th></tr>\n");
        for Point { clients, payload, measured } in &self.points {
            let _ = write!(page, "<tr><td>{clients}</td><td>{payload}</td>");
            let _ = write!(page, "<td>{:.0}</td>", measured.per_second);
            for (percent, _) in COLUMNS {
                let _ = write!(page, "<td>{}</td>", latency(measured, percent));
            }
            let (failed, sync) = (measured.failures(), escape(self.sync()));
            let _ = writeln!(page, "<td>{failed}</td><td>{sync}</td></tr>");
        }
        page.push_str("</table></div>\n");
    }

    fn write_facts(&self, page: &mut String) {
        page.push_str("<h2>Where and how</h2>\n<table class=\"facts\">\n");
        // An interrupt cuts the last one short.
        let times = self.points.iter().map(|point| format!("{:.1} s", point.measured.seconds));
        let rows = self.environment.rows().into_iter().chain([
            ("floor", self.floor_line()),
            ("measured", times.collect::<Vec<_>>().join(", ")),
            ("warm-up", format!("{} s each", self.options.warm_up.as_secs_f64())),
            ("verified", self.verdict_line()),
        ]);
        for (name, value) in rows {
            let _ = writeln!(page, "<tr><th>{name}</th><td>{}</td></tr>", escape(&value));
        }
        page.push_str("</table>\n");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    Linear,
    /// Logarithmic (can't show 0).
    Log,
}

pub(super) struct Axis {
    pub(super) label: &'static str,
    pub(super) scale: Scale,
    /// Where to put labels, or `None` for round numbers.
    pub(super) ticks: Option<Vec<(f64, String)>>,
}

pub(super) struct Series {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
    /// For theoretical limits.
    pub(super) is_dashed: bool,
}

pub(super) struct Chart {
    pub(super) x: Axis,
    pub(super) y: Axis,
    pub(super) series: Vec<Series>,
}

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 320.0;
const LEFT: f64 = 72.0;
/// Half the longest label.
const RIGHT: f64 = 28.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 44.0;
const COLORS: [&str; 8] =
    ["#2563eb", "#dc2626", "#059669", "#d97706", "#7c3aed", "#0891b2", "#be185d", "#4d7c0f"];

struct Span {
    scale: Scale,
    least: f64,
    most: f64,
    from: f64,
    to: f64,
}

impl Span {
    fn new(axis: &Axis, values: impl Iterator<Item = f64>, from: f64, to: f64) -> Span {
        let scale = axis.scale;
        let usable = values.filter(|&v| v.is_finite() && (scale == Scale::Linear || v > 0.0));
        let (mut least, mut most) = (f64::INFINITY, f64::NEG_INFINITY);
        usable.for_each(|v| (least, most) = (least.min(v), most.max(v)));
        if least > most {
            (least, most) = (1.0, 10.0);
        }
        match scale {
            Scale::Linear => (least, most) = (0.0, if most > 0.0 { most * 1.05 } else { 1.0 }),
            Scale::Log if axis.ticks.is_some() && most > least => {}
            Scale::Log => {
                (least, most) =
                    (10_f64.powf(least.log10().floor()), 10_f64.powf(most.log10().ceil()));
                most = if most > least { most } else { least * 10.0 };
            }
        }
        Span { scale, least, most, from, to }
    }

    fn at(&self, value: f64) -> f64 {
        let share = match self.scale {
            Scale::Linear => (value - self.least) / (self.most - self.least),
            Scale::Log => (value / self.least).log10() / (self.most / self.least).log10(),
        };
        self.from + share.clamp(0.0, 1.0) * (self.to - self.from)
    }

    fn shows(&self, value: f64) -> bool {
        value.is_finite() && (self.scale == Scale::Linear || value > 0.0)
    }

    fn ticks(&self) -> Vec<(f64, String)> {
        let mut ticks = Vec::new();
        match self.scale {
            Scale::Log => {
                let mut at = self.least;
                while at <= self.most * 1.001 {
                    ticks.push((at, short(at)));
                    at *= 10.0;
                }
            }
            Scale::Linear => {
                let rough = self.most / 5.0;
                let unit = 10_f64.powf(rough.log10().floor());
                let step =
                    [1.0, 2.0, 5.0, 10.0].map(|n| n * unit).into_iter().find(|s| *s >= rough);
                let step = step.unwrap_or(rough);
                let count = (self.most / step).floor() as u32;
                ticks.extend((0..=count).map(|n| f64::from(n) * step).map(|at| (at, short(at))));
            }
        }
        ticks
    }
}

/// Formats a number as briefly as possible.
pub(super) fn short(value: f64) -> String {
    let (value, suffix) = match value.abs() {
        1e9.. => (value / 1e9, "G"),
        1e6.. => (value / 1e6, "M"),
        1e3.. => (value / 1e3, "k"),
        _ => (value, ""),
    };
    let text = format!("{value:.2}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    format!("{text}{suffix}")
}

impl Chart {
    pub(super) fn svg(&self) -> String {
        let all = || self.series.iter().flat_map(|series| &series.points);
        let x = Span::new(&self.x, all().map(|p| p.0), LEFT, WIDTH - RIGHT);
        let y = Span::new(&self.y, all().map(|p| p.1), HEIGHT - BOTTOM, TOP);
        let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\">\n");
        self.write_grid(&x, &y, &mut svg);
        for (series, color) in self.series.iter().zip(COLORS.iter().cycle()) {
            svg.push_str(&line(series, color, &x, &y));
        }
        svg.push_str("</svg>\n");
        svg.push_str(&self.legend());
        svg
    }

    fn write_grid(&self, x: &Span, y: &Span, svg: &mut String) {
        let (right, bottom) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
        for (at, name) in self.x.ticks.clone().unwrap_or_else(|| x.ticks()) {
            let (at, name) = (x.at(at), escape(&name));
            let _ = writeln!(
                svg,
                "<line class=\"grid\" x1=\"{at:.1}\" x2=\"{at:.1}\" y1=\"{TOP}\" y2=\"{bottom}\"/>\
                 <text x=\"{at:.1}\" y=\"{}\" text-anchor=\"middle\">{name}</text>",
                bottom + 16.0
            );
        }
        for (at, name) in self.y.ticks.clone().unwrap_or_else(|| y.ticks()) {
            let (at, name) = (y.at(at), escape(&name));
            let _ = writeln!(
                svg,
                "<line class=\"grid\" x1=\"{LEFT}\" x2=\"{right}\" y1=\"{at:.1}\" y2=\"{at:.1}\"/>\
                 <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{name}</text>",
                LEFT - 6.0,
                at + 4.0
            );
        }
        let (middle, height) = ((LEFT + right) / 2.0, (TOP + bottom) / 2.0);
        let _ = writeln!(
            svg,
            "<text class=\"label\" x=\"{middle}\" y=\"{}\" text-anchor=\"middle\">{}</text>\
             <text class=\"label\" transform=\"translate(14 {height}) rotate(-90)\" \
             text-anchor=\"middle\">{}</text>",
            HEIGHT - 8.0,
            escape(self.x.label),
            escape(self.y.label)
        );
    }

    fn legend(&self) -> String {
        let mut legend = String::from("<p class=\"legend\">");
        for (series, color) in self.series.iter().zip(COLORS.iter().cycle()) {
            let style = if series.is_dashed { "dashed" } else { "solid" };
            let _ = write!(
                legend,
                "<span><i style=\"border-top:3px {style} {color}\"></i>{}</span> ",
                escape(&series.name)
            );
        }
        legend.push_str("</p>\n");
        legend
    }
}

fn line(series: &Series, color: &str, x: &Span, y: &Span) -> String {
    let shown = || series.points.iter().filter(|(a, b)| x.shows(*a) && y.shows(*b));
    let places: Vec<String> =
        shown().map(|(a, b)| format!("{:.1},{:.1}", x.at(*a), y.at(*b))).collect();
    let dash = if series.is_dashed { " stroke-dasharray=\"6 4\"" } else { "" };
    let mut svg = format!(
        "<polyline fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"{dash} points=\"{}\"/>\n",
        places.join(" ")
    );
    // Draw a dot for each point, to show the value when hovering over it. Leave them out if it
    // gets too crowded.
    if !series.is_dashed && places.len() <= 32 {
        for (a, b) in shown() {
            let _ = writeln!(
                svg,
                "<circle cx=\"{:.1}\" cy=\"{:.1}\" r=\"3\" fill=\"{color}\"><title>{}: {} at {}</title>\
                 </circle>",
                x.at(*a),
                y.at(*b),
                escape(&series.name),
                short(*b),
                short(*a)
            );
        }
    }
    svg
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axis(scale: Scale) -> Axis {
        Axis { label: "x", scale, ticks: None }
    }

    #[test]
    fn ticks_are_round_numbers() {
        let span = Span::new(&axis(Scale::Linear), [7.0, 930.0].into_iter(), 0.0, 100.0);
        let names: Vec<_> = span.ticks().into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ["0", "200", "400", "600", "800"]);
        let span = Span::new(&axis(Scale::Log), [7.0, 93_000.0].into_iter(), 0.0, 100.0);
        let names: Vec<_> = span.ticks().into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ["1", "10", "100", "1k", "10k", "100k"]);
        assert_eq!((span.at(1.0), span.at(100_000.0)), (0.0, 100.0));
    }

    #[test]
    fn any_values_can_be_drawn() {
        for scale in [Scale::Linear, Scale::Log] {
            for points in
                [vec![], vec![(0.0, 0.0)], vec![(1.0, f64::NAN), (5.0, 5.0)], vec![(3.0, 3.0)]]
            {
                let series = vec![Series { name: "<a>".into(), points, is_dashed: false }];
                let svg = Chart { x: axis(scale), y: axis(scale), series }.svg();
                assert!(
                    !svg.contains("NaN") && !svg.contains("inf") && !svg.contains("<a>"),
                    "{svg}"
                );
            }
        }
    }
}
