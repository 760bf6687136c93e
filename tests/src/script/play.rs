//! Interactive scripts.
//!
//! Scripts are deterministic, so the entire script is simply run again for each new command. An
//! invalid command has no effect, and isn't added to the script. One that violates safety is, and
//! later commands can only look at the result.

use super::Options;
use super::grammar::{SEPARATOR, Script};
use super::mistakes::parse_checked;
use super::run::Runner;

/// An interactive script. It can follow an existing one, which is then executed step by step.
#[derive(Clone, Debug, Default)]
pub struct Play {
    /// The commands so far, with their output.
    text: String,
    /// The rest of the existing script, in reverse order, with comments and expected output.
    rest: Vec<String>,
    /// What to type instead of an unknown command.
    advice: Option<String>,
    /// The last command has violated safety.
    is_violated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlayReply {
    pub output: String,
    /// The difference from the expected output, if any.
    pub diff: Option<String>,
}

impl Play {
    /// Prepares to follow an existing (valid) script.
    pub fn of(script: &str) -> Result<Play, String> {
        let mut rest = parse_checked(script).map_err(|e| e.to_string())?.blocks();
        rest.reverse();
        Ok(Play { rest, ..Play::default() })
    }

    /// Returns the next command of the existing script, with its comments and input.
    pub fn next(&self) -> Option<impl Iterator<Item = &str>> {
        Some(self.rest.last()?.lines().take_while(|line| *line != SEPARATOR))
    }

    /// Executes the next command of the existing script, if there is one. Fails if it's invalid, or
    /// violates the safety of Raft.
    pub fn step(&mut self) -> Option<Result<PlayReply, String>> {
        let block = self.rest.pop()?;
        Some(self.add(&block))
    }

    /// Like [`Play::step`], but executes a new command. Its input starts on the second line.
    pub fn run(&mut self, command: &str) -> Result<String, String> {
        let before = self.text.len();
        let PlayReply { output, .. } = self.add(&format!("{command}\n{SEPARATOR}\n"))?;
        if output == "unknown command\n" {
            self.text.truncate(before);
            return Err(self.advice.take().unwrap_or(output));
        }
        Ok(output)
    }

    pub fn comment(&mut self, line: &str) {
        self.text = format!("{}{line}\n", self.text_and_gap());
    }

    fn add(&mut self, block: &str) -> Result<PlayReply, String> {
        let mut runner = Runner::new(Options::default(), None);
        if self.is_violated {
            runner.run(&self.text, 0);
            let directive = parse_checked(block).map_err(|e| e.reason)?.directives.pop();
            let output = runner.run_caught(&directive.ok_or("there is no command")?);
            return output
                .map(|output| PlayReply { output, diff: None })
                .map_err(|e| e.to_string());
        }

        let text = self.text_and_gap() + block;
        let outcome = runner.run(&text, 0);
        self.advice = runner.advice().map(str::to_owned);

        self.is_violated = runner.is_violated;
        let diff = match outcome.first {
            None => None,
            Some(first) if runner.is_violated => {
                self.text = outcome.rewritten.unwrap_or(text);
                return Err(first.what);
            }
            Some(first) if first.diff.is_none() => return Err(first.what),
            Some(first) => first.diff,
        };
        self.text = outcome.rewritten.unwrap_or(text);
        let last = Script::parse(&self.text).map_err(|e| e.to_string())?.directives.pop();
        Ok(PlayReply { output: last.map_or_else(String::new, |last| last.expected), diff })
    }

    /// The text so far, followed by a blank line if it ends with an output.
    fn text_and_gap(&self) -> String {
        let is_output = self.text.lines().next_back().is_some_and(|line| !line.starts_with('#'));
        format!("{}{}", self.text, if is_output { "\n" } else { "" })
    }

    /// Returns everything that was executed, with its output, as a valid script.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::run_text;

    #[test]
    fn the_command_that_violates_safety_stays_in_effect() {
        let mut play = Play::default();
        let alone = ["add-nodes 1 voters=(1) index=10", "add-nodes 1 voters=(2) index=10"];
        for command in alone.into_iter().chain(["campaign 1", "stabilize", "campaign 2"]) {
            play.run(command).unwrap();
        }
        assert!(play.run("stabilize 2").unwrap_err().contains("both lead"));

        assert_eq!(play.run("state").unwrap().matches("leader").count(), 2);
        assert!(play.run("campaign 1").unwrap_err().contains("has ended"));
        let saved = run_text(play.text(), &Options::default());
        assert!(saved.first.unwrap().what.contains("both lead"));
    }
}
