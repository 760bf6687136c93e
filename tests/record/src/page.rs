//! Puts recordings into the lab's web page.

use std::io::{self, Write};
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::Recorder;

/// Larger files are slow to open.
pub const PAGE_BYTES_MAX: usize = 4 << 20;

/// The moving view needs a run that goes on, so only a page with a module has it.
const VIEW_SCRIPT: &str = concat!(
    include_str!("../page/view/player.js"),
    include_str!("../page/view/acting.js"),
    include_str!("../page/view/narration.js"),
    include_str!("../page/view/shapes.js"),
    include_str!("../page/view/picture.js"),
    include_str!("../page/view/ledger.js"),
    include_str!("../page/view/inside_parts.js"),
    include_str!("../page/view/inside.js"),
    include_str!("../page/view/stepping.js"),
    include_str!("../page/view/view.js"),
);

/// Creates a web page from recordings, starting with the first one. A live page can ask its server
/// for more runs.
pub fn page(runs: &[Value], is_live: bool) -> String {
    page_of(&json!({ "runs": runs, "live": is_live }), "")
}

/// A live page with a `module` runs scripts itself. See `lab::offline`.
pub fn page_of(data: &Value, module: &str) -> String {
    let has_server = data["live"] == true && module.is_empty();
    // A string could contain `</script>`, so we escape every `<` (in JSON, they only
    // occur in strings).
    let data = data.to_string().replace('<', "\\u003c");
    let if_module = |text: &'static str| if module.is_empty() { "" } else { text };
    let script = [
        include_str!("../page/model.js"),
        include_str!("../page/script.js"),
        include_str!("../page/lanes.js"),
        include_str!("../page/clients.js"),
        include_str!("../page/peer.js"),
        include_str!("../page/faults.js"),
        include_str!("../page/panels.js"),
        include_str!("../page/regions.js"),
        include_str!("../page/legend.js"),
        include_str!("../page/engine.js"),
        include_str!("../page/address.js"),
        include_str!("../page/live.js"),
        include_str!("../page/pair.js"),
        include_str!("../page/switches.js"),
        include_str!("../page/editor.js"),
        include_str!("../page/stories.js"),
        include_str!("../page/onward.js"),
        if_module(VIEW_SCRIPT),
        include_str!("../page/controls.js"),
    ];
    let style = [
        include_str!("../page/style.css"),
        include_str!("../page/peer.css"),
        include_str!("../page/layout.css"),
        include_str!("../page/regions.css"),
        include_str!("../page/switches.css"),
        if_module(include_str!("../page/view/view.css")),
        if_module(include_str!("../page/view/inside.css")),
    ];
    include_str!("../page/index.html")
        .replace("<!--view-->", if_module(include_str!("../page/view/view.html")))
        .replace("/*style*/", &style.concat())
        .replace("/*script*/", &script.concat())
        .replace("{{connect}}", if has_server { "'self'" } else { "'none'" })
        .replace("{{module}}", module)
        .replace("{{data}}", &data)
}

/// Returns a page with as much of the start and the end of a run as fits into `bytes_max`. `run`
/// repeats the run with the given recorder, and returns its [data](Recorder::data).
pub fn page_within(bytes_max: usize, run: impl Fn(&Recorder) -> Value) -> String {
    let [mut first, mut last] = [2000, 10_000];
    let counted = Recorder::without(first..usize::MAX);
    let mut whole = Some(run(&counted)).filter(|_| counted.count() <= first);

    loop {
        let gap = first..counted.count().saturating_sub(last);
        let page = page(&[whole.take().unwrap_or_else(|| run(&Recorder::without(gap)))], false);
        if page.len() < bytes_max || last == 0 {
            return page;
        }
        [first, last] = [first, last].map(|events| events * (bytes_max * 9 / 10) / page.len());
    }
}

/// Cargo's test runner names each thread after its test.
pub fn test_name() -> String {
    std::thread::current().name().unwrap_or("test").to_owned()
}

/// Puts a page into a new temporary file, and keeps that.
pub fn save(page: &str, test: &str, seed: u64) -> io::Result<PathBuf> {
    let is_plain = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
    let name: String = test.replace("::", "-").chars().filter(is_plain).take(150).collect();
    let prefix = format!("raftkv-{name}-seed-{seed}-");

    let mut file = tempfile::Builder::new().prefix(&prefix).suffix(".html").tempfile()?;
    file.write_all(page.as_bytes())?;
    Ok(file.keep()?.1)
}
