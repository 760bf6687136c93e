//! Lets the grader run the shipped version of a function in place of the student's.
//!
//! A switch is an `include!` after the function's opening brace, so all lines keep their numbers.
//! The included file reports the first call, and runs the shipped body if [`KEPT`] asks for that.

use std::path::{Path, PathBuf};

use crate::stages::Function;
use raftkv_source as source;

/// If this environment variable is set, only the functions that it lists, separated by commas,
/// keep the student's body. `FUNCTION<N` keeps it for N calls, and reports each call.
pub const KEPT: &str = "RAFTKV_KEPT";

/// A switch prints this and its function when it is first reached.
pub const CALLED: &str = "\u{1}called ";

/// The switch of one function.
pub(crate) struct Switch {
    pub(crate) function: Function,
    /// The contents of the included file.
    pub(crate) code: String,
}

impl Switch {
    /// Creates a switch from the student's and the shipped version of the function's file.
    pub(crate) fn new(function: Function, own: &str, shipped: &str) -> Option<Switch> {
        let body = source::body(shipped, function.name)?;
        let names = source::find(shipped, function.name)?.parameters;
        let own_names = source::find(own, function.name)?.parameters;

        // The student may have renamed parameters, and removed imports that became unused.
        let patterns: String = names.iter().map(|name| format!("mut {name},")).collect();
        let values: String = own_names.iter().map(|name| format!("{name},")).collect();
        let imports = source::imports(shipped);

        let code = format!(
            r#"{{
                static CALLS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
                static OWN_CALLS: std::sync::LazyLock<Option<u64>> = std::sync::LazyLock::new(|| {{
                    let kept = std::env::var("{KEPT}").ok()?;
                    let limit = kept.split(',').find_map(|it| it.strip_prefix("{function}<")?.parse().ok());
                    limit.or(kept.split(',').all(|it| it != "{function}").then_some(0))
                }});
                let calls_so_far = CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                if calls_so_far == 0 || OWN_CALLS.is_some_and(|limit| calls_so_far < limit) {{
                    println!("{CALLED}{function}");
                }}
                if OWN_CALLS.is_some_and(|limit| calls_so_far >= limit) {{
                    {imports}
                    let ({patterns}) = ({values});
                    return {{ {body} }};
                }}
            }}"#
        );
        Some(Switch { function, code })
    }

    /// Returns the name of the included file.
    pub(crate) fn name(&self) -> String {
        format!("shipped.{}.{}.in", self.function.file.replace('/', "."), self.function.name)
    }

    /// Returns the path of the included file in the workspace.
    pub(crate) fn path(&self) -> PathBuf {
        Path::new(self.function.file).with_file_name(self.name())
    }

    /// Adds the switch to the text of its function's file.
    pub(crate) fn insert(&self, text: &mut String) {
        if let Some(found) = source::find(text, self.function.name) {
            text.insert_str(found.body.start, &format!("include!({:?});", self.name()));
        }
    }
}

/// Returns a line of code as the student wrote it.
#[must_use]
pub fn strip(line: &str) -> String {
    let Some((before, rest)) = line.split_once("include!(\"shipped.") else {
        return line.to_owned();
    };
    before.to_owned() + rest.split_once(';').unwrap_or_default().1
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_shipped_body_runs_despite_other_parameters_and_imports() {
        let shipped = "use std::cmp::max;\nfn f(&self, mut a: u8, b: Result<u8, ()>) -> u8 {\n\
                       a += self.0; max(a, b.unwrap()) // Shipped.\n}";
        let own = "struct S(u8);\nimpl S { fn f(&self, b: u8, _c: std::result::Result<u8, ()>) -> u8 { b } }\n\
                   fn main() { print!(\"{}\", S(4).f(1, Ok(2))) }";
        let switch = Switch::new(Function { file: "m.rs", name: "f" }, own, shipped).expect("f");
        let mut text = own.to_owned();
        switch.insert(&mut text);
        assert!(text.lines().map(strip).eq(own.lines()));

        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("m.rs"), text).expect("written");
        fs::write(dir.path().join(switch.path()), switch.code).expect("written");
        let built = Command::new("rustc").arg("m.rs").current_dir(&dir).output().expect("rustc");
        assert!(built.status.success(), "{built:?}");

        for (kept, result) in [
            (None, 1),
            (Some("m.rs:g,m.rs:f"), 1),
            (Some("m.rs:ff"), 5),
            (Some("m.rs:f<1"), 1),
            (Some("m.rs:f<0"), 5),
        ] {
            let run = Command::new(dir.path().join("m")).envs(kept.map(|it| (KEPT, it))).output();
            assert_eq!(run.expect("a run").stdout, format!("{CALLED}m.rs:f\n{result}").as_bytes());
        }
    }
}
