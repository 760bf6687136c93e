//! Puts recordings into the lab's web page.

use serde_json::{Value, json};

/// Creates a web page from recordings, starting with the first one. A live page can ask its server
/// for more runs.
pub fn page(runs: &[Value], is_live: bool) -> String {
    // A string could contain `</script>`, so we escape every `<` (in JSON, they only
    // occur in strings).
    let data = json!({ "runs": runs, "live": is_live }).to_string().replace('<', "\\u003c");
    let script = [
        include_str!("lab/page/model.js"),
        include_str!("lab/page/script.js"),
        include_str!("lab/page/lanes.js"),
        include_str!("lab/page/clients.js"),
        include_str!("lab/page/peer.js"),
        include_str!("lab/page/faults.js"),
        include_str!("lab/page/panels.js"),
        include_str!("lab/page/legend.js"),
        include_str!("lab/page/live.js"),
        include_str!("lab/page/editor.js"),
        include_str!("lab/page/controls.js"),
    ];
    let style = [
        include_str!("lab/page/style.css"),
        include_str!("lab/page/peer.css"),
        include_str!("lab/page/layout.css"),
    ];
    include_str!("lab/page/index.html")
        .replace("/*style*/", &style.concat())
        .replace("/*script*/", &script.concat())
        .replace("{{connect}}", if is_live { "'self'" } else { "'none'" })
        .replace("{{data}}", &data)
}
