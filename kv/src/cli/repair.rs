//! `raftkv ctl repair` repeats `CTL REPAIR`, which takes one step, and puts the result into words.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches};

use super::CtlArgs;
use super::output::{remark, say};
use crate::client::connection::{AdminConnection, AskError};

const STEP_PERIOD: Duration = Duration::from_millis(200);

/// A store that has just died takes a moment to count as silent.
const BLOCKED_MAX: Duration = Duration::from_secs(3);

/// For a repair whose findings don't change.
const EXPLAIN_AFTER: Duration = Duration::from_secs(30);

const PLANNED: &str = "nothing was changed. The listed ranges may lose their latest writes, and a transaction across regions \
    may stay half done. If the stores are lost for good, wipe them, and repeat this with --accept-loss";
const NEEDLESS: &str = "nothing was changed, since every region has its majority. To drop a store that is still listed, use `raftkv ctl remove`";
const WORKING: &str =
    "the lost stores are refused for good from now on. If this is interrupted, run it again";
const DONE: &str = "every region has a leader again. Never start the lost stores with their old data. \
    Add new ones with `raftkv server --join`";
const REFUSED: &str = "the regions with `refused` cannot be repaired. Save what is left with \
    `raftkv recover --backup`, see docs/recovery.md";
const STUCK: &str = "still waiting. After twenty election timeouts, check that the remaining stores reach each other \
    and have disk space";

pub(super) fn declare() -> Arg {
    let flag = Arg::new("accept_loss").long("accept-loss").action(ArgAction::SetTrue);
    flag.help("For `repair`: carry it out, although the latest writes may be lost")
}

/// Makes the flag a word of the command, since [`CtlArgs`] can't get another field.
pub(super) fn take_flag(args: &mut CtlArgs, matches: &ArgMatches) -> Result<(), String> {
    match matches.get_flag("accept_loss") {
        true if !is_named(args) => return Err("--accept-loss only works with `repair`".to_owned()),
        true => args.words.push("--accept-loss".to_owned()),
        false => {}
    }
    Ok(())
}

pub(super) fn is_named(args: &CtlArgs) -> bool {
    args.words[0].eq_ignore_ascii_case("repair")
}

pub(super) fn run(
    connection: &mut AdminConnection,
    address: &str,
    words: &[&str],
) -> Result<(), AskError> {
    let fail =
        |text: &str| Err(AskError::Refused { address: address.to_owned(), text: text.to_owned() });
    let mut shown = BTreeSet::new();
    let (mut last, mut since) = (String::new(), Instant::now());
    loop {
        let reply = String::from_utf8_lossy(&connection.ask(words)?).into_owned();
        if reply != last {
            (last, since) = (reply, Instant::now());
        }
        let mut lines = last.lines();
        let state = lines.next_back().unwrap_or_default();
        let is_refused = lines.clone().any(|line| line.contains(" refused="));
        lines
            .filter(|line| shown.insert((*line).to_owned()))
            .for_each(|line| say(&format!("{line}\n")));

        if state == "state=working" && shown.insert(state.to_owned()) {
            remark(WORKING);
        }
        match state.split_once(' ').unwrap_or((state, "")) {
            ("state=blocked", why) if since.elapsed() > BLOCKED_MAX => return fail(why),
            ("state=planned", _) => remark(PLANNED),
            ("state=done" | "state=needless", _) if is_refused => {}
            ("state=done", _) => remark(DONE),
            ("state=needless", _) => remark(NEEDLESS),
            _ => {
                if since.elapsed() > EXPLAIN_AFTER {
                    remark(STUCK);
                    since = Instant::now();
                }
                std::thread::sleep(STEP_PERIOD);
                continue;
            }
        }
        return if is_refused { fail(REFUSED) } else { Ok(()) };
    }
}
