//! Creates a web page for stepping through a run that a [`Recorder`] has recorded.
//!
//! The page is a single file that knows nothing about Raft, and only shows what was recorded. Its
//! HTML, CSS and JavaScript are in `lab/page/`.

#[cfg(feature = "sim")]
pub mod course_page;
#[cfg(feature = "sim")]
pub mod live;
pub mod rules;
#[cfg(feature = "sim")]
pub mod seed;

use serde_json::Value;

pub use crate::page::page;
use crate::record::explain;
pub use crate::record::{Recorder, Recording, Trigger, view};

/// Creates a page that compares two runs of a script, with and without a certain rule.
pub fn pair(says: &str, with: Value, mut without: Value) -> String {
    // The code without the rule also contains all other bugs, but they're switched off.
    for (name, rule) in without["rules"].as_object_mut().into_iter().flatten() {
        *rule = explain::rule(name).into();
    }
    let text = |run: &Value, at: usize| run["events"][at]["text"].clone();
    let count = |run: &Value| run["events"].as_array().map_or(0, Vec::len);
    let all = count(&with).max(count(&without));
    let start = (0..all).find(|at| text(&with, *at) != text(&without, *at));
    let wrong = without["wrong"].as_str().map(|wrong| {
        let what = wrong.split_once("safety is broken: ").map(|(_, what)| what);
        what.map_or(format!("Without this rule, the run ends with an error: {wrong}."), |what| {
            format!("Without this rule, safety is violated: {what}.")
        })
    });
    let verdict = match start {
        Some(_) => wrong.unwrap_or("Without this rule, something else happens.".to_owned()),
        None => "This script runs in the same way without the rule.".to_owned(),
    };
    let escape =
        |text: &str| text.replace('&', "&amp;").replace('"', "&quot;").replace('<', "&lt;");
    let side = |mut run: Value, title: &str| {
        run["title"] = title.into();
        escape(&page(&[run], false))
    };
    include_str!("lab/page/pair.html")
        .replace("{{says}}", &escape(says))
        .replace("{{verdict}}", &escape(&verdict))
        .replace("{{start}}", &start.unwrap_or_default().to_string())
        .replace("{{with}}", &side(with, "With the rule"))
        .replace("{{without}}", &side(without, "Without the rule"))
}
