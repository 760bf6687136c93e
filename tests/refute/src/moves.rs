//! The vocabulary of the search and of its scripts. `Display` writes a line of a script.

use std::fmt::{self, Debug, Display};

use raft::{ConfChangeKind, Transition};

use crate::rig::Kind;

pub const SERVERS_MAX: u64 = 7;

/// A set of servers, which are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Servers(u8);

/// The group at the start of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    pub servers: u64,
    /// The first this many servers vote.
    pub voters: u64,
    pub election_ticks: u32,
    pub settings: Vec<Setting>,
}

/// An option that is off unless a setup names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    PreVote,
    CheckQuorum,
    Leases,
    ReadTags,
    /// The servers that don't vote begin as learners, instead of outside of the group.
    Learners,
    /// Servers also campaign when their timers run out, and not only when a move says so.
    Timers,
    /// State machines survive a restart.
    DurableState,
    /// Each append has at most one entry.
    SmallAppends,
    /// One append at a time is in flight to each follower.
    SmallWindow,
    /// One entry at a time is applied.
    SmallApplies,
    EagerAppends,
    LazyCommits,
    CommitHints,
    /// Servers notice a stalled disk or state machine.
    StallLimit,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    /// A server campaigns, and only votes travel, between it and these. A winner's first appends
    /// stay in flight.
    Elect(u64, Servers),
    /// Messages travel among these servers for this many rounds, or until there are none.
    Exchange(Servers, Option<u32>),
    DropMsgs,
    /// Delivers one of the messages of this kind that were ever sent on a link, counted from 1.
    DeliverOne {
        from: u64,
        to: u64,
        kind: Kind,
        nth: usize,
    },
    /// The `fast` clocks get three ticks for every two, which is the most that leases allow.
    TickAll {
        ticks: u32,
        fast: Servers,
    },
    /// Without any changes, this leaves a joint configuration.
    ChangeMembers(u64, Vec<(ConfChangeKind, u64)>, Transition),
    At(Action, u64),
    Between(Call, u64, u64),
    /// All faults end, and the group must commit again.
    EndFaults,
}

/// A move of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Propose,
    ReadIndex,
    Restart,
    Compact,
    ForgetLeader,
    HoldWrites,
    ProcessAppendThread,
    ReleaseWrites,
    HoldApplies,
    ProcessApplyThread,
    ReleaseApplies,
}

/// A move of one server that concerns another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Transfer,
    SendSnapshot,
    ReportUnreachable,
}

impl Servers {
    pub fn first(count: u64) -> Servers {
        (1..=count).collect()
    }

    pub fn has(self, n: u64) -> bool {
        self.0 >> n & 1 == 1
    }

    pub fn with(self, n: u64) -> Servers {
        Servers(self.0 | 1 << n)
    }

    pub fn without(self, n: u64) -> Servers {
        Servers(self.0 & !(1 << n))
    }

    pub fn iter(self) -> impl Iterator<Item = u64> + Clone {
        (1..=SERVERS_MAX).filter(move |n| self.has(*n))
    }

    /// Returns the servers as in "n1, n2 and n3".
    pub fn names(self) -> String {
        list(self.iter().map(|n| format!("n{n}")))
    }

    fn numbers(self, separator: &str) -> String {
        self.iter().map(|n| n.to_string()).collect::<Vec<_>>().join(separator)
    }
}

impl FromIterator<u64> for Servers {
    fn from_iter<T: IntoIterator<Item = u64>>(numbers: T) -> Servers {
        numbers.into_iter().fold(Servers::default(), Servers::with)
    }
}

impl Setup {
    /// The election timeout, unless a script names another.
    pub const ELECTION_TICKS: u32 = 3;

    pub fn has(&self, setting: Setting) -> bool {
        self.settings.contains(&setting)
    }

    pub fn sentence(&self) -> String {
        let mut text = format!("The voters are {}.", Servers::first(self.voters).names());
        if self.voters < self.servers {
            let others: Servers = (self.voters + 1..=self.servers).collect();
            let role = if self.has(Setting::Learners) { "Learners" } else { "Not yet members" };
            text += &format!(" {role}: {}.", others.names());
        }
        text
    }
}

impl Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {}", self.servers)?;
        if self.voters < self.servers {
            write!(f, " voters={}", self.voters)?;
        }
        if self.election_ticks != Setup::ELECTION_TICKS {
            write!(f, " election-ticks={}", self.election_ticks)?;
        }
        self.settings.iter().try_for_each(|setting| write!(f, " {}", word(setting)))
    }
}

impl Setting {
    pub const ALL: [Setting; 14] = [
        Setting::PreVote,
        Setting::CheckQuorum,
        Setting::Leases,
        Setting::ReadTags,
        Setting::Learners,
        Setting::Timers,
        Setting::DurableState,
        Setting::SmallAppends,
        Setting::SmallWindow,
        Setting::SmallApplies,
        Setting::EagerAppends,
        Setting::LazyCommits,
        Setting::CommitHints,
        Setting::StallLimit,
    ];
}

impl Action {
    /// Each action, and what follows the server's name in its sentence.
    pub const ALL: [(Action, &str); 11] = [
        (Action::Propose, "gets a write from a client"),
        (Action::ReadIndex, "gets a read from a client"),
        (Action::Restart, "crashes, and restarts with what is on its disk"),
        (Action::Compact, "replaces its applied entries with a snapshot"),
        (Action::ForgetLeader, "is told to forget its leader"),
        (Action::HoldWrites, "has a stalled disk from now on"),
        (Action::ProcessAppendThread, "completes its oldest write"),
        (Action::ReleaseWrites, "has a working disk again"),
        (Action::HoldApplies, "has a stalled state machine from now on"),
        (Action::ProcessApplyThread, "applies its oldest batch of entries"),
        (Action::ReleaseApplies, "has a working state machine again"),
    ];
}

impl Call {
    /// Each call, and what stands between the two servers in its sentence.
    pub const ALL: [(Call, &str); 3] = [
        (Call::Transfer, "is asked to hand the leadership to"),
        (Call::SendSnapshot, "is asked to send its snapshot to"),
        (Call::ReportUnreachable, "is told that it can't reach"),
    ];
}

/// Each kind of change, its letter in a script, and its verb.
pub const CHANGES: [(ConfChangeKind, char, &str); 3] = [
    (ConfChangeKind::AddNode, 'v', "give a vote to"),
    (ConfChangeKind::AddLearnerNode, 'l', "make a learner of"),
    (ConfChangeKind::RemoveNode, 'r', "remove"),
];

impl Move {
    /// Says what is done, in a sentence without its full stop.
    pub fn sentence(&self) -> String {
        match self {
            Move::Elect(n, with) if *with == Servers::default() => {
                format!("n{n} campaigns, and its requests stay in flight")
            }
            Move::Elect(n, with) => format!("n{n} campaigns, and reaches {}", with.names()),
            Move::Exchange(among, rounds) => {
                let how_long = rounds.map(|it| format!(", for {}", count(it.into(), "round")));
                format!("{} exchange messages{}", among.names(), how_long.unwrap_or_default())
            }
            Move::DropMsgs => "All messages in flight are lost".to_owned(),
            Move::DeliverOne { from, to, kind, nth } => {
                let kind = word(kind).replace('-', " ");
                format!("n{to} receives {kind} number {nth} from n{from}, late or again")
            }
            Move::TickAll { ticks, fast } => {
                let ticks = count((*ticks).into(), "tick");
                match *fast == Servers::default() {
                    true => format!("All clocks advance by {ticks}"),
                    false => {
                        format!("Clocks advance by {ticks}, and half more on {}", fast.names())
                    }
                }
            }
            Move::ChangeMembers(n, changes, _) if changes.is_empty() => {
                format!("n{n} is asked to leave the joint configuration")
            }
            Move::ChangeMembers(n, changes, transition) => {
                let changes = changes.iter().map(|(kind, of)| format!("{} n{of}", change(*kind).1));
                let how = if *transition == Transition::Auto { "" } else { ", by joint consensus" };
                format!("n{n} is asked to {}{how}", list(changes))
            }
            Move::At(action, n) => format!("n{n} {}", phrase(&Action::ALL, *action)),
            Move::Between(call, n, other) => format!("n{n} {} n{other}", phrase(&Call::ALL, *call)),
            Move::EndFaults => "All faults end, and a client writes".to_owned(),
        }
    }
}

impl Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = match self {
            Move::Elect(n, with) => format!("elect {n} {}", with.numbers(" ")),
            Move::Exchange(among, None) => format!("exchange {}", among.numbers(" ")),
            Move::Exchange(among, Some(rounds)) => {
                format!("exchange {} rounds={rounds}", among.numbers(" "))
            }
            Move::DeliverOne { from, to, kind, nth } => {
                format!("deliver-one {from} {to} type={} nth={nth}", word(kind))
            }
            Move::TickAll { ticks, fast } if *fast == Servers::default() => {
                format!("tick-all {ticks}")
            }
            Move::TickAll { ticks, fast } => {
                format!("tick-all {ticks} fast=({})", fast.numbers(","))
            }
            Move::ChangeMembers(n, changes, transition) => {
                let changes = changes.iter().map(|(kind, of)| format!(" {}{of}", change(*kind).0));
                let transition = match transition {
                    Transition::Auto => "",
                    Transition::JointImplicit => " transition=implicit",
                    Transition::JointExplicit => " transition=explicit",
                };
                format!("change-members {n}{}{transition}", changes.collect::<String>())
            }
            Move::At(action, n) => format!("{} {n}", word(action)),
            Move::Between(call, n, other) => format!("{} {n} {other}", word(call)),
            Move::DropMsgs | Move::EndFaults => word(self),
        };
        f.write_str(line.trim_end())
    }
}

/// Returns the word for a variant in a script, such as `hold-writes` for `HoldWrites`.
pub fn word(variant: &impl Debug) -> String {
    let mut word = String::new();
    for letter in format!("{variant:?}").chars() {
        word.extend((letter.is_uppercase() && !word.is_empty()).then_some('-'));
        word.push(letter.to_ascii_lowercase());
    }
    word
}

/// Returns a number with its noun, such as "2 ticks".
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    match &items[..] {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

fn phrase<T: PartialEq + Copy>(all: &[(T, &'static str)], wanted: T) -> &'static str {
    all.iter().find(|(it, _)| *it == wanted).expect("the list is complete").1
}

fn change(wanted: ConfChangeKind) -> (char, &'static str) {
    let found = CHANGES.into_iter().find(|(kind, ..)| *kind == wanted);
    found.map(|(_, letter, verb)| (letter, verb)).expect("moves only have these changes")
}
