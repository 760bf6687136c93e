//! Creates a web page for stepping through a run that a [`Recorder`] has recorded.
//!
//! The page is a single file that knows nothing about Raft, and only shows what was recorded. Its
//! HTML, CSS and JavaScript are in `tests/record/page`.

#[cfg(feature = "sim")]
pub mod live;
pub mod rules;
#[cfg(feature = "sim")]
pub mod seed;

use serde_json::{Value, json};

pub use crate::page::page;
pub use crate::record::{Recorder, Recording, Trigger, view};

/// Creates a page that compares two runs of a script, with and without a certain rule.
pub fn pair(says: &str, with: Value, mut without: Value) -> String {
    // The code without the rule also contains all other bugs, but they're switched off.
    for (name, rule) in without["rules"].as_object_mut().into_iter().flatten() {
        *rule = raftkv_record::rules::rule(name).into();
    }
    without["off"] = json!({ "says": says });
    without["beside"] = with;
    page(&[without], false)
}
