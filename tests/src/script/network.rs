//! Commands for messages in flight.
//!
//! | command | effect |
//! |---|---|
//! | `deliver-msgs IDS` | delivers all messages to the given servers, one server at a time |
//! | `deliver-msgs drop=(IDS)` | drops them instead |
//! | `hold-msgs IDS` | delays messages |
//! | `copy-msgs IDS` | duplicates messages, delaying the copies |
//! | `damage-msgs IDS index=N` | changes the index in vote requests, appends, acknowledgements and heartbeats |
//! | `release-msgs` | moves all delayed messages to the end of the queue |
//!
//! `type=T` selects messages of one kind. `from=(IDS)`, which etcd doesn't have, selects those of
//! some senders. Messages that a server or its storage threads send to the server itself don't
//! cross the network, so they always arrive, and only once.

use super::args::{node, number};
use super::describe::MessageType;
use super::env::{DeliveryFilter, Env, Recipient, Stop};
use super::grammar::Directive;
use super::limits;
use super::suite::Fatal;

pub(super) fn deliver_msgs(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let mut recipients: Vec<Recipient> = Vec::new();
    for arg in directive.read(|arg| arg.is_bare() || arg.key == "drop") {
        if arg.is_bare() {
            recipients.push(Recipient { id: node(&arg.key)?, dropped: false });
        }
        for value in arg.values.iter().filter(|_| arg.key == "drop") {
            let id = node(value)?;
            if recipients.iter().any(|other| other.id == id) {
                let reason = format!("messages to {id} are delivered or dropped, not both");
                return Err(Fatal::new(reason).into());
            }
            recipients.push(Recipient { id, dropped: true });
        }
    }
    let count = env.deliver(&filter(directive)?, &recipients)?;
    say_if_none(env, count);
    Ok(())
}

pub(super) fn hold_msgs(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let count = env.hold(&filter(directive)?, &directive.nodes()?)?;
    say_if_none(env, count);
    Ok(())
}

pub(super) fn copy_msgs(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let count = env.copy(&filter(directive)?, &directive.nodes()?)?;
    say_if_none(env, count);
    Ok(())
}

pub(super) fn damage_msgs(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let index = number(directive.value("index")?)?;
    limits::INDEX.check(index)?;

    let count = env.damage(&filter(directive)?, &directive.nodes()?, index)?;
    say_if_none(env, count);
    Ok(())
}

fn say_if_none(env: &mut Env, count: usize) {
    if count == 0 {
        env.out.line("no messages");
    }
}

fn filter(directive: &Directive) -> Result<DeliveryFilter, Stop> {
    let mut filter = DeliveryFilter::default();
    if let Ok(name) = directive.value("type") {
        let unknown = || Fatal::new(format!("unknown message type {name}"));
        filter.kind = Some(MessageType::named(name).ok_or_else(unknown)?);
    }
    for value in directive.values("from") {
        filter.from.get_or_insert_default().push(node(value)?);
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use crate::script::{Options, run_text};

    /// Node 1 requests votes from the other two nodes. Then we run `commands` (one per line) and
    /// return their outputs.
    fn answers(commands: &str) -> String {
        let begin = "add-nodes 3 voters=(1,2,3) index=3\ncampaign 1\nlog-level none\n\
                     process-ready 1\nlog-level debug\n";
        let script: String =
            begin.lines().chain(commands.lines()).map(|line| format!("{line}\n----\n\n")).collect();
        let filled = run_text(&script, &Options::default()).rewritten.unwrap();
        let (_, rest) = filled.split_once("log-level debug\n----\nok\n\n").unwrap();
        rest.trim_end().to_owned()
    }

    #[test]
    fn released_messages_are_in_flight_again() {
        let shown = answers(
            "hold-msgs 2 3 type=RequestVote\ndeliver-msgs 2 3\nrelease-msgs\ndeliver-msgs 3",
        );
        let expected = "\
hold-msgs 2 3 type=RequestVote
----
held: 1->2 RequestVote Term:1 Log:1/3
held: 1->3 RequestVote Term:1 Log:1/3

deliver-msgs 2 3
----
no messages

release-msgs
----
ok

deliver-msgs 3
----
1->3 RequestVote Term:1 Log:1/3";
        assert_eq!(shown, expected);
    }

    #[test]
    fn a_copy_is_an_extra_message() {
        let shown =
            answers("copy-msgs 2\nrelease-msgs\ndeliver-msgs 2\nrelease-msgs\ndeliver-msgs 2");
        let (_, delivered) = shown.split_once("deliver-msgs 2\n----\n").unwrap();
        let twice = "1->2 RequestVote Term:1 Log:1/3\n1->2 RequestVote Term:1 Log:1/3\n\n";
        assert!(delivered.starts_with(twice), "{shown}");
        assert!(delivered.ends_with("no messages"), "{shown}");
    }

    #[test]
    fn messages_are_selected_by_sender_and_kind() {
        let from = "campaign 2\nprocess-ready 2\ndeliver-msgs 3 from=(2)";
        assert!(answers(from).ends_with("----\n2->3 RequestVote Term:1 Log:1/3"));
        assert!(answers("deliver-msgs 2 from=(3)").ends_with("no messages"));
        assert!(answers("deliver-msgs drop=(2) type=AppendEntries").ends_with("no messages"));
        assert!(
            answers("deliver-msgs drop=(2)").ends_with("dropped: 1->2 RequestVote Term:1 Log:1/3")
        );
    }

    #[test]
    fn local_messages_do_not_cross_the_network() {
        let script = "add-nodes 1 voters=(1) index=3 async-storage-writes=true\n----\n\n\
                      campaign 1\n----\n\nprocess-ready 1\n----\n\nprocess-append-thread 1\n----\n\n\
                      hold-msgs 1\n----\nno messages\n\ncopy-msgs 1\n----\nno messages\n\n\
                      deliver-msgs drop=(1)\n----\nno messages\n\n\
                      deliver-msgs 1\n----\n1->1 RequestVoteReply Term:1 Log:0/0\n";
        let outcome = run_text(script, &Options::default());
        // Only the two commands without an expected output are different.
        assert_eq!(outcome.others, 1, "{outcome:?}");
    }
}
