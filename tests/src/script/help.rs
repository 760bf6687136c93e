//! What `help` prints, and the advice for a command that is unknown or incomplete.

use super::{commands, moves};

/// The commands for whole stores, in the format of [`commands::COMMANDS`].
const STORES: &str = "\
stores COUNT             Starts the stores. It comes first.
run TIME                 Lets time pass: `run 30ms`, `run until=2s`, or `run until=leader` for the next winner of an election.
set N KEY VALUE          Sends a write to store N, which is 2, n2 or `leader`. The answer is printed when it arrives.
get N KEY                Sends a read.
del N KEY                Deletes a key.
add N KEY AMOUNT         Adds to a number, and answers with the sum.
session N                Opens a session. A write in it has `session=2 sequence=1`.
campaign N               Starts an election on store N.
transfer N               Hands the leadership to store N.
kill N                   Crashes the process of store N. The others wait for their election timeouts.
power-off N              Cuts its power. What isn't synced is lost, except with `unsynced=kept`.
start N                  Starts it again from its disk.
slow-disk N TIME         Delays each of its syncs.
partition IDS            Cuts these stores off from all others.
cut N IDS                Cuts the links between store N and these. `cut 1->2` cuts one direction.
connect N IDS            Restores these links.
heal                     Restores all links, and releases all messages.
hold A->B                Holds back messages, also those in flight. `type=append` selects a kind.
release                  Delivers what is held back.
drop A->B                Drops messages in flight. `type=` selects a kind, and `nth=1` the first to arrive.
copy A->B                Duplicates messages in flight, with the same options.
state                    Prints the term, role, log and cursors of each store.
split N                  Asks store N for the first split into regions, or with `at=KEY` for a further one.
move N region=R to=(IDS) Asks store N to move a region to exactly these stores.
mset N KEY VALUE ...     Writes several keys in one transaction.
regions N                Prints the regions on store N.
clear                    Lets the lab's page begin here, without the events so far.
";

/// Words for the same thing. A kind of script has at most one of each line.
const SYNONYMS: [&[&str]; 11] = [
    &["kill", "crash", "stop"],
    &["start", "restart", "resume", "recover"],
    &["set", "propose", "put", "write"],
    &["get", "read-index", "read"],
    &["del", "delete", "remove"],
    &["run", "tick-all", "wait", "sleep"],
    &["campaign", "elect", "timeout"],
    &["partition", "isolate"],
    &["cut", "disconnect"],
    &["heal", "repair", "mend"],
    &["state", "show", "log"],
];

/// The commands that a script can use next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vocabulary {
    /// The script has no servers yet.
    Start,
    Stores,
    Core,
    Moves,
}

impl Vocabulary {
    pub(super) fn help(self) -> &'static str {
        match self {
            Vocabulary::Stores => STORES,
            Vocabulary::Core => commands::COMMANDS,
            Vocabulary::Moves => moves::COMMANDS,
            Vocabulary::Start => {
                "stores 3                            Starts whole stores, with disks, clients and time.\n\
                 add-nodes 3 voters=(1,2,3) index=10 Starts only Raft's core, for stepping through messages.\n\
                 group 3                             Starts only the core, for the coarse moves of `cargo refute`.\n\
                 help                                After one of these, lists the commands that go with it.\n"
            }
        }
    }

    /// Returns a command with its arguments, such as `kill N`.
    pub(super) fn usage(self, command: &str) -> Option<String> {
        let line = self.help().lines().find(|line| name(line) == command)?;
        // The description begins with the first word that is capitalized like a sentence.
        let is_prose =
            |word: &str| word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase);
        Some(line.split_whitespace().take_while(|it| !is_prose(it)).collect::<Vec<_>>().join(" "))
    }

    /// Says what to type instead of an unknown command.
    pub(super) fn advice(self, word: &str) -> String {
        let word = word.to_lowercase();
        let synonyms = SYNONYMS.into_iter().filter(|words| words.contains(&&*word)).flatten();
        let distance = |name: &&str| strsim::osa_distance(name, &word);
        let nearest = self.help().lines().map(name).min_by_key(distance);
        let nearest = nearest.filter(|name| distance(name) <= word.len() / 3);

        let guess = match synonyms.copied().chain(nearest).find_map(|name| self.usage(name)) {
            Some(usage) => format!(" Did you mean `{usage}`?"),
            None if self == Vocabulary::Start => " Begin with `stores 3`.".to_owned(),
            None => String::new(),
        };
        format!("unknown command.{guess} `help` lists the commands")
    }
}

fn name(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}
