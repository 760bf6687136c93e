//! Finds the lines of help for a `ctl` command that has failed because it was mistyped.
//!
//! The command is sent in any case, since a store of a later release may know more commands.

use crate::server::CTL_HELP;

/// Returns the usage of the command in `words`, or of all commands if it is unknown. Returns `None`
/// if the words are well-formed.
pub(super) fn after_mistake(words: &[String]) -> Option<String> {
    let forms = CTL_HELP.iter().filter_map(|line| line.split("  ").next());
    let mut forms: Vec<&str> = forms.filter(|form| !form.is_empty()).collect();
    if forms.iter().any(|form| fits(form, words)) {
        return None;
    }

    let name = words.first()?.to_ascii_lowercase();
    let is_named = |form: &&str| form.split(' ').next() == Some(&name);
    if forms.iter().any(is_named) {
        forms.retain(is_named);
    }
    let forms = forms.join("\n       raftkv ctl ");
    Some(format!("\nUsage: raftkv ctl {forms}\n\nFor more information, try `raftkv ctl --help`.\n"))
}

/// Returns whether the words match a form such as `transfer <region> <store>`.
fn fits(form: &str, words: &[String]) -> bool {
    let mut words = words.iter().filter(|word| *word != "--accept-loss");
    let is_list = |word: &String| word.chars().all(|it| it.is_ascii_digit() || it == ',');
    let has_all_parts = form.split(' ').all(|part| match (part, words.next()) {
        (_, None) => part.starts_with('['),
        ("<store>...", Some(word)) => is_list(word) && words.all(is_list),
        ("<store>" | "<region>" | "<number>", Some(word)) => word.parse::<u64>().is_ok(),
        (_, Some(word)) => part.contains('<') || word.eq_ignore_ascii_case(part),
    });
    has_all_parts && words.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mistyped_command_gets_its_usage() {
        let usage = |line: &str| after_mistake(&Vec::from_iter(line.split(' ').map(str::to_owned)));
        for line in
            ["STORES", "regions", "regions k", "repair 2,3 4 --accept-loss", "set replicas 5"]
        {
            assert_eq!(usage(line), None, "{line}");
        }
        for (line, expected) in [
            ("transfer 2", "Usage: raftkv ctl transfer <region> <store>\n\n"),
            ("remove two", "Usage: raftkv ctl remove <store>\n\n"),
            ("regions a b", "Usage: raftkv ctl regions [<key>]\n\n"),
            ("set copies 3", "Usage: raftkv ctl set replicas <number>\n "),
            ("status", "Usage: raftkv ctl stores\n "),
        ] {
            assert!(usage(line).unwrap().contains(expected), "{line}");
        }
    }
}
