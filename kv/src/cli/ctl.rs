//! `raftkv ctl` passes its arguments to a store as a `CTL` command, and prints the reply.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::output::{remark, say};
use super::{repair, shortage};
use crate::client::connection::{AdminConnection, AskError, Credentials};
use crate::options::{self, ConnectArgs};
use crate::server::{CTL_HELP, REMOVED};

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = after_help())]
pub struct CtlArgs {
    /// Command and arguments, see below
    #[arg(value_name = "COMMAND", required = true)]
    pub words: Vec<String>,
    /// Client address (--listen) of any store in the cluster
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7001",
          value_parser = options::address)]
    pub address: String,
    #[command(flatten)]
    pub connect: ConnectArgs,
    /// For `remove` and `set replicas`: wait until the change is complete, which is the default
    #[arg(long)]
    pub wait: bool,
    /// For `remove` and `set replicas`: only record the change, and print ACCEPTED. Keep a store until `ctl stores` no longer lists it
    #[arg(long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// For `repair`: carry it out, although the latest writes may be lost
    #[arg(long)]
    pub accept_loss: bool,
}

impl CtlArgs {
    pub(super) fn check(&self) -> Result<(), String> {
        match self.accept_loss && !repair::is_named(self) {
            true => Err("--accept-loss only works with `repair`".to_owned()),
            false => Ok(()),
        }
    }
}

fn after_help() -> String {
    let words: String = CTL_HELP.iter().map(|line| format!("  {line}\n")).collect();
    format!(
        "Commands:\n{words}\n\
         If you've lost a store, start a new one with an empty data directory:\n  \
         raftkv server --join HOST:PORT --data DIR --listen HOST:PORT --listen-peers HOST:PORT\n\
         If it has the same --listen-peers as the old one, it replaces that store. Otherwise, also remove the old one:\n  \
         raftkv ctl remove ID\n"
    )
}

/// How often to check whether a change is complete.
const LOOK_PERIOD: Duration = Duration::from_millis(200);

/// If a change takes longer than this, we print the reason.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);

/// A store that runs answers a transfer sooner than this.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(9);

/// A value of `change_waits_for` in the reply to `CTL STORES`, and the event that ends the wait.
type Reason = (&'static str, &'static str);

const RESPONSE: Reason = ("response", "this store is up and has caught up");
const CATCH_UP: Reason = ("catch-up", RESPONSE.1);
const REGIONS: Reason = ("regions", "the regions of this store have moved to others");

pub(crate) fn run(args: &CtlArgs) -> Result<(), AskError> {
    if args.words[0].eq_ignore_ascii_case("help") {
        say(&after_help());
        return Ok(());
    }
    let mut words = vec!["CTL"];
    words.extend(args.words.iter().map(String::as_str));
    words.extend(args.accept_loss.then_some("--accept-loss"));
    if words[1].eq_ignore_ascii_case("transfer") {
        return transfer(args, &words);
    }

    let mut connection = AdminConnection::open(&args.address, &args.connect)?;
    if repair::is_named(args) {
        return repair::run(&mut connection, &args.address, &words);
    }

    let own = connection.ask(&["INFO", "raft"])?;
    let mut reply = connection.ask(&words)?;
    if let ["CTL", command, store] = words[..]
        && !args.no_wait
        && command.eq_ignore_ascii_case("remove")
    {
        let is_own = text(&own).lines().any(|line| line.trim_end() == format!("store:{store}"));
        await_removal(&mut connection, store, is_own).inspect_err(|_| {
            remark(&format!(
                "the removal of store {store} is recorded, but may be incomplete. Keep its data, and repeat this \
                 command through another store"
            ));
        })?;
        reply = "OK".into();
    } else if let ["CTL", command, name, count] = words[..]
        && !args.no_wait
        && command.eq_ignore_ascii_case("set")
        && name.eq_ignore_ascii_case("replicas")
        && let Ok(count) = count.parse()
    {
        await_voters(&mut connection, &args.address, count).inspect_err(|_| {
            remark(&format!("the change to {count} replicas was recorded, but may be incomplete"));
        })?;
        reply = "OK".into();
    } else if ["remove", "set", "split"].iter().any(|change| words[1].eq_ignore_ascii_case(change))
        && let Ok(stores) = stores_after(&mut connection, &words)
    {
        let is_spreading = match words[1..] {
            [_, name, size] => name.eq_ignore_ascii_case("region-bytes") && size != "0",
            _ => words[1].eq_ignore_ascii_case("split"),
        };
        if is_spreading {
            suggest_fewer_replicas(&own, &stores);
        }
        let reasons: &[Reason] = if is_spreading { &[] } else { &[RESPONSE, REGIONS] };
        explain(&stores, reasons, &mut BTreeSet::new());
    }
    say(&text(&reply));
    if let Some(why) = text(&own).lines().find_map(|line| line.strip_prefix("awaited_founders:"))
        && ["stores", "regions"].iter().any(|list| words[1].eq_ignore_ascii_case(list))
    {
        remark(&format!(
            "the cluster waits for its founders: {why}. Every store in --peers must run, and reach the \
             others; see docs/server/recovery.md#start-a-cluster-that-waits-for-a-founder"
        ));
    } else if words[1].eq_ignore_ascii_case("stores") {
        let lost = text(&reply)
            .lines()
            .filter_map(shortage::explain)
            .find(|(kind, _)| *kind == "majority");
        lost.iter().for_each(|(_, sentence)| remark(sentence));
        // Stores that were given up aren't listed, so all may look well.
        point_out_missing_copies(&connection.ask(&["CTL", "REGIONS"]).unwrap_or_default());
    }
    Ok(())
}

/// Waits until a store is no longer listed or, if it is the one that we ask, says that it has left.
fn await_removal(
    connection: &mut AdminConnection,
    store: &str,
    is_own: bool,
) -> Result<(), AskError> {
    let (line, began) = (format!("id={store} "), Instant::now());
    let is_listed = |stores: &[u8]| text(stores).lines().any(|other| other.starts_with(&line));
    let mut explained = BTreeSet::new();
    loop {
        match connection.ask(&["CTL", "STORES"]) {
            Ok(stores) if !is_listed(&stores) => return Ok(()),
            Err(AskError::Refused { text, .. }) if is_own && text == REMOVED => return Ok(()),
            Err(error) if !error.is_passing() => return Err(error),
            Ok(stores) if began.elapsed() > EXPLAIN_AFTER => {
                explain(&stores, &[RESPONSE, CATCH_UP, REGIONS], &mut explained);
            }
            _ => {}
        }
        std::thread::sleep(LOOK_PERIOD);
    }
}

/// Waits until each region has this many voters. It looks twice, since the other stores hear of the
/// last step a heartbeat after their leader.
fn await_voters(
    connection: &mut AdminConnection,
    address: &str,
    count: usize,
) -> Result<(), AskError> {
    let is_done = |region: &str| {
        // The bounds of a region come first, and may hold any text.
        let voters = region.rsplit(' ').find_map(|field| field.strip_prefix("voters="));
        voters.is_some_and(|voters| voters.split(',').count() == count)
    };
    // A learner that gets no entries has an old first region, but the list of stores is the leader's.
    let look = |connection: &mut AdminConnection| -> Result<bool, AskError> {
        let stores = text(&connection.ask(&["CTL", "STORES"])?);
        let votes = |line: &&str| line.contains(" role=voter") || line.contains(" role=leader");
        let regions = text(&connection.ask(&["CTL", "REGIONS"])?);
        Ok(stores.contains(" behind=")
            && stores.lines().filter(votes).count() == count
            && regions.lines().filter(|line| !line.starts_with("id=1 ")).all(is_done))
    };
    let setting = |connection: &mut AdminConnection| {
        text(&connection.ask(&["CTL", "GET", "REPLICAS"]).ok()?).trim_end().parse::<usize>().ok()
    };

    let (began, mut explained, mut was_done) = (Instant::now(), BTreeSet::new(), false);
    // A follower may not have applied the change yet.
    let mut outdated = setting(connection);
    loop {
        let now = setting(connection);
        outdated = outdated.filter(|_| now != Some(count));
        match look(connection) {
            Ok(true) if was_done => return Ok(()),
            Err(error) if !error.is_passing() => return Err(error),
            looked => was_done = looked.unwrap_or(false),
        }

        if !was_done && began.elapsed() > EXPLAIN_AFTER {
            if let Some(other) = now.filter(|it| *it != count && Some(*it) != outdated) {
                let text = format!("replicas has since been set to {other}");
                return Err(AskError::Refused { address: address.to_owned(), text });
            }
            let stores = connection.ask(&["CTL", "STORES"]).unwrap_or_default();
            explain(&stores, &[RESPONSE, CATCH_UP], &mut explained);
        }
        std::thread::sleep(LOOK_PERIOD);
    }
}

/// Ends within ten seconds, even if the store that it asks is frozen.
fn transfer(args: &CtlArgs, words: &[&str]) -> Result<(), AskError> {
    let began = Instant::now();
    let credentials = Credentials::read(&args.connect)?;
    let mut connection =
        AdminConnection::open_within(&args.address, &credentials, TRANSFER_TIMEOUT)?;
    connection.set_timeout(TRANSFER_TIMEOUT.saturating_sub(began.elapsed()).max(LOOK_PERIOD))?;

    let reply = connection.ask(words).inspect_err(|error| {
        if matches!(error, AskError::Lost { .. }) {
            remark("the outcome of the transfer is unknown");
        }
    })?;
    say(&text(&reply));
    Ok(())
}

/// Says how many regions in a reply to `CTL REGIONS` lack copies, if any do.
fn point_out_missing_copies(regions: &[u8]) {
    let subject = match text(regions).matches(" copies=").count() {
        0 => return,
        1 => "1 region has".to_owned(),
        count => format!("{count} regions have"),
    };
    remark(&format!(
        "{subject} fewer copies than `replicas` asks for; see `raftkv ctl regions`. If stores are missing, add \
         them with `raftkv server --join`"
    ));
}

/// Returns the reply to `CTL STORES`. After a removal, it waits a moment until that shows, since the
/// list lags behind the replies to commands.
fn stores_after(connection: &mut AdminConnection, words: &[&str]) -> Result<Vec<u8>, AskError> {
    let is_stale = |line: &str| match words {
        [_, command, store] if command.eq_ignore_ascii_case("remove") => {
            line.starts_with(&format!("id={store} ")) && !line.contains(" leaving=yes")
        }
        _ => false,
    };

    let began = Instant::now();
    loop {
        let stores = connection.ask(&["CTL", "STORES"])?;
        if !text(&stores).lines().any(is_stale) || began.elapsed() > EXPLAIN_AFTER {
            return Ok(stores);
        }
        std::thread::sleep(LOOK_PERIOD);
    }
}

/// Prints the stores in a reply to `CTL STORES` that hold up a change for one of these reasons, and
/// those with a shortage. `explained` has the stores and causes that were printed before.
fn explain(stores: &[u8], reasons: &[Reason], explained: &mut BTreeSet<(String, &'static str)>) {
    for line in text(stores).lines() {
        let id = line.split(' ').next().unwrap_or_default();
        let mut is_new = |cause| explained.insert((id.to_owned(), cause));

        if let Some((store, reason)) = line.split_once(" change_waits_for=")
            && let Some((_, event)) = reasons.iter().find(|(known, _)| *known == reason)
            && is_new(*event)
        {
            remark(&format!("the change waits until {event}: {store}"));
        }
        if let Some((kind, sentence)) = shortage::explain(line)
            && is_new(kind)
        {
            remark(&sentence);
        }
    }
}

/// Points out that splits add no capacity while every store has every region, as in a new cluster.
fn suggest_fewer_replicas(info: &[u8], stores: &[u8]) {
    let count = text(stores).lines().count();
    let replicas = format!("replicas:{count}");
    if count > 3 && text(info).lines().any(|line| line.trim_end() == replicas) {
        remark(&format!(
            "all {count} stores have a replica of each region. To spread the data, run `raftkv ctl set replicas 3`"
        ));
    }
}

/// Converts a reply to text that ends with a newline.
fn text(reply: &[u8]) -> String {
    let text = String::from_utf8_lossy(reply);
    format!("{}\n", text.trim_end_matches('\n'))
}
