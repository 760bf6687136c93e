//! The table of costs, and the comparison of two of them.
//!
//! The printed table is also what `cargo compare` reads from both simulators, and what the repository
//! records. `benches` includes this file.

use std::fmt;
use std::str::FromStr;

use serde_json::{Value, json};

use super::cases::usual_conditions;

/// A figure has changed if it has moved by more than this share.
const TOLERANCE: f64 = 0.05;

/// More is better for the first, and worse for all others.
const FIGURES: [&str; 7] =
    ["per second", "median ms", "p99 ms", "messages", "bytes sent", "syncs", "log bytes"];

/// For each figure, the difference that counts as none. A few records of upkeep are all that reads
/// add to the log, and it is chance whether a run has one more.
const NEGLIGIBLE: [f64; 7] = [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 32.0];

/// With more cases than this, one whose figures have hardly moved only shows the new ones.
const UNFOLDED_MAX: usize = 10;

const LEGEND: &str = "The last four figures are for each request, and add up all stores.\n\
    The time is simulated, and leaves out CPU time.";

/// What each case costs.
#[derive(Clone, Debug, PartialEq)]
pub struct Costs(pub(crate) Vec<Row>);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) case: String,
    /// In the order of [`FIGURES`], or why the case has failed.
    pub(crate) figures: Result<[f64; 7], String>,
}

/// How the costs have changed from one version to another.
#[derive(Debug)]
pub struct CostChanges {
    /// The old and the new row of each case that both versions have.
    pairs: Vec<[Row; 2]>,
    /// The other cases.
    unpaired: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    Same,
    Better,
    Worse,
}

impl Costs {
    /// Returns whether a request has failed in any case, or a rule was broken.
    pub fn has_failure(&self) -> bool {
        self.0.iter().any(|row| row.figures.is_err())
    }

    /// Returns the figure with this title.
    pub fn figure(&self, case: &str, title: &str) -> Option<f64> {
        let figures = self.row(case)?.figures.as_ref().ok()?;
        Some(figures[FIGURES.iter().position(|it| *it == title)?])
    }

    /// Pairs these costs with those of a newer version.
    pub fn changes_to(&self, new: &Costs) -> CostChanges {
        let pair = |row: &Row| Some([self.row(&row.case)?.clone(), row.clone()]);
        let all = self.0.iter().chain(&new.0).map(|row| row.case.clone());
        CostChanges {
            pairs: new.0.iter().filter_map(pair).collect(),
            unpaired: all.filter(|case| self.row(case).and(new.row(case)).is_none()).collect(),
        }
    }

    fn row(&self, case: &str) -> Option<&Row> {
        self.0.iter().find(|row| row.case == case)
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_table(f, &[], self.0.iter().map(|row| row.cells(&[&row.case])).collect())?;
        self.0.iter().try_for_each(|row| row.write_failure(f, FAILED))?;
        write!(f, "{}\n{LEGEND}", usual_conditions())
    }
}

/// Begins the line that says why a case has failed.
const FAILED: &str = "FAILED";

impl FromStr for Costs {
    type Err = String;

    /// Reads what [`Costs`] prints.
    fn from_str(text: &str) -> Result<Costs, String> {
        let lines = text.lines().filter_map(|line| line.strip_prefix('|')?.strip_suffix('|'));
        let mut lines = lines.map(|line| Vec::from_iter(line.split('|').map(str::trim)));
        if lines.next().is_none_or(|header| header[1..] != FIGURES) {
            return Err("expected a table with the figures of this version".to_owned());
        }

        let row = |cells: Vec<&str>| {
            let case = cells[0].to_owned();
            let start = format!("{FAILED} {case}: ");
            if let Some(why) = text.lines().find_map(|line| line.strip_prefix(&start)) {
                return Ok(Row { case, figures: Err(why.to_owned()) });
            }
            let figures: Option<Vec<f64>> = cells[1..].iter().map(|it| it.parse().ok()).collect();
            let figures = figures.and_then(|all| all.try_into().ok());
            Ok(Row { figures: Ok(figures.ok_or(format!("\"{case}\" lacks a figure"))?), case })
        };
        lines.skip(1).map(row).collect::<Result<_, _>>().map(Costs)
    }
}

impl Row {
    fn cells(&self, names: &[&str]) -> Vec<String> {
        let figures = self.figures.as_ref().map_or([(); 7].map(|()| "-".to_owned()), |figures| {
            // At least three significant digits, so that rounding hardly moves a ratio.
            let decimals = |value: f64| if value > 0.0 { 2.0 - value.log10().floor() } else { 0.0 };
            figures.map(|value| format!("{value:.*}", decimals(value) as usize))
        });
        names.iter().map(|&name| name.to_owned()).chain(figures).collect()
    }

    fn write_failure(&self, f: &mut fmt::Formatter<'_>, start: &str) -> fmt::Result {
        self.figures
            .as_ref()
            .err()
            .map_or(Ok(()), |why| writeln!(f, "{start} {}: {why}", self.case))
    }
}

impl CostChanges {
    /// Returns whether any figure is worse, or any case fails on the new side.
    pub fn is_any_worse(&self) -> bool {
        self.pairs.iter().flat_map(moves).any(|it| it == Move::Worse)
    }

    /// Returns whether both versions have the same cases, and no figure has changed.
    pub fn is_same(&self) -> bool {
        self.unpaired.is_empty() && self.pairs.iter().flat_map(moves).all(|it| it == Move::Same)
    }

    pub fn json(&self, commit: &str) -> Value {
        let side = |row: &Row| match &row.figures {
            Ok(figures) => Value::from_iter(FIGURES.into_iter().zip(*figures)),
            Err(why) => json!({ "failed": why }),
        };
        let row =
            |[old, new]: &[Row; 2]| json!({ "case": new.case, "old": side(old), "new": side(new) });
        json!({ "commit": commit, "cases": Vec::from_iter(self.pairs.iter().map(row)) })
    }
}

impl fmt::Display for CostChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = Vec::new();
        for pair @ [old, new] in &self.pairs {
            let is_folded = self.pairs.len() > UNFOLDED_MAX && moves(pair) == [Move::Same; 7];
            if old == new || is_folded {
                rows.push(new.cells(&[&new.case, if old == new { "both" } else { "same" }]));
                continue;
            }

            rows.extend([old.cells(&[&old.case, "old"]), new.cells(&["", "new"])]);
            if let (Ok(old), Ok(new)) = (&old.figures, &new.figures) {
                let ratio = |(at, verdict)| match (verdict, ratio(old[at], new[at])) {
                    (Move::Same, ratio) => ratio,
                    (Move::Better, ratio) => format!("better {ratio}"),
                    (Move::Worse, ratio) => format!("worse {ratio}"),
                };
                let ratios = moves(pair).into_iter().enumerate().map(ratio);
                rows.push(["", "ratio"].map(str::to_owned).into_iter().chain(ratios).collect());
            }
        }
        write_table(f, &["side"], rows)?;

        for [old, new] in &self.pairs {
            old.write_failure(f, "FAILED on the old side,")?;
            new.write_failure(f, "FAILED on the new side,")?;
        }
        self.unpaired.iter().try_for_each(|case| writeln!(f, "Only one side has {case}."))?;

        let count = |kind| self.pairs.iter().flat_map(moves).filter(|it| *it == kind).count();
        write!(
            f,
            "{}\n{LEGEND}\nA ratio is new divided by old. By more than {} %, figures that are better: {}, \
             and worse: {}.",
            usual_conditions(),
            100.0 * TOLERANCE,
            count(Move::Better),
            count(Move::Worse),
        )
    }
}

/// Returns how each figure has moved. All are worse if the new side has failed.
fn moves([old, new]: &[Row; 2]) -> [Move; 7] {
    std::array::from_fn(|at| match (&old.figures, &new.figures) {
        (Err(_), Ok(_)) => Move::Better,
        (_, Err(_)) => Move::Worse,
        (Ok(old), Ok(new)) => match new[at] - old[at] {
            rise if rise.abs() <= (TOLERANCE * old[at]).max(NEGLIGIBLE[at]) => Move::Same,
            rise if (rise > 0.0) == (at == 0) => Move::Better,
            _ => Move::Worse,
        },
    })
}

fn ratio(old: f64, new: f64) -> String {
    if old > 0.0 { format!("{:.2}", new / old) } else { "-".to_owned() }
}

/// Writes a table in Markdown, with these columns between the case and its figures.
fn write_table(
    f: &mut fmt::Formatter<'_>,
    between: &[&str],
    mut rows: Vec<Vec<String>>,
) -> fmt::Result {
    let header = ["case"].iter().chain(between).copied().chain(FIGURES);
    rows.insert(0, header.map(str::to_owned).collect());
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: Vec<_> = (0..rows[0].len()).map(width).collect();
    rows.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());

    for row in rows {
        write!(f, "| {:1$} |", row[0], widths[0])?;
        row.iter()
            .zip(&widths)
            .skip(1)
            .try_for_each(|(cell, width)| write!(f, " {cell:>width$} |"))?;
        writeln!(f)?;
    }
    writeln!(f)
}
