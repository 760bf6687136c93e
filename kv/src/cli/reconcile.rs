//! Decides which store starts, from `--id`, `--peers`, `--cluster-id` and the data directory.
//!
//! A supervisor passes the options of the first start forever, but repairs make them outdated:
//!
//! | repair | changes | the old option is accepted if |
//! |---|---|---|
//! | replacement | the store's id | `--peers` lists that id at this store's address |
//! | `restore`, `recover` | the founders | always; `--peers` then only gives this store's address |
//! | `restore` | the cluster's id | it is the first `--cluster-id` that the store is given |
//!
//! Such an option is only another name for what the directory says. The store presents its real
//! identity to the others, so they detect a lost disk as before. Any other contradiction is passed
//! on, and [`Claim::new`](raftstore::identity::Claim::new) refuses it.

use raftstore::StoreId;
use raftstore::identity::{ClusterId, StoreFile};

use super::args::ServerArgs;
use super::peers::Peers;
use super::saved::SavedSettings;

/// The setting that marks a store from `restore` or `recover`.
pub(super) const REPAIRED: &str = "repaired";

/// The ids that `restore` generates are at least this large, unlike those that people choose.
pub(super) const GENERATED_ID_MIN: u64 = 1 << 40;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Membership {
    pub(super) store: StoreId,
    pub(super) cluster: ClusterId,
    pub(super) founders: Vec<StoreId>,
    pub(super) peers: Peers,
}

impl Membership {
    /// For an empty directory. Returns `None` if the options don't describe a cluster.
    pub(super) fn new(args: &ServerArgs) -> Option<Membership> {
        let peers = args.peers.clone()?;
        let cluster = args.cluster_id.map(ClusterId).unwrap_or_default();
        Some(Membership { store: StoreId(args.id?), cluster, founders: peers.stores(), peers })
    }

    /// For an existing store. Adds the outdated options that it accepts to `note`.
    pub(super) fn of(
        args: &ServerArgs,
        record: &StoreFile,
        note: &mut SavedSettings,
    ) -> Membership {
        let is_repaired = note.get(REPAIRED).is_some();
        let is_original = record.joined == 0 && !is_repaired;
        let saved = Peers::from(record.addresses.clone());
        let listed = args.listed_address();

        let own = [saved.address(record.store), note.get("listen-peers")];
        let is_at_own_address = listed.is_some() && own.contains(&listed);
        let asked = args.id.map_or(record.store, StoreId);
        let is_renamed = asked != record.store
            && !is_original
            && (is_at_own_address || note.get("id") == Some(&asked.to_string()));
        if is_renamed {
            log::info!("store {} has replaced store {asked}, which --id names", record.store);
            note.set("id", asked);
        }
        let store = if is_renamed { record.store } else { asked };

        let mut cluster = record.standing.cluster;
        if let Some(asked) = args.cluster_id.filter(|asked| *asked != cluster.0) {
            let is_first = !is_original && cluster.0 >= GENERATED_ID_MIN;
            match note.get("cluster-id").map_or(is_first, |known| known == asked.to_string()) {
                true => note.set("cluster-id", asked),
                false => cluster = ClusterId(asked),
            }
        }

        let founders = match &args.peers {
            Some(list) if is_original => list.stores(),
            _ => record.founders(),
        };
        let mut peers = match &args.peers {
            Some(list) if !is_repaired && !is_renamed => list.clone(),
            Some(list) if list.stores() == founders => {
                let others = list.addresses().iter().filter(|(id, _)| **id != asked);
                others.fold(saved, |peers, (id, address)| peers.with(*id, address.clone()))
            }
            _ => saved,
        };
        if let Some(address) = listed {
            peers = peers.with(store, address.to_owned());
        }
        Membership { store, cluster, founders, peers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::CliCommand;
    use crate::cli::args::Invocation;

    const PEERS: &str = "--peers 1=a:1,2=b:1,3=c:1";

    fn record(store: u64, cluster: u64, founders: &[u64], addresses: &str) -> StoreFile {
        let founders: Vec<_> = founders.iter().copied().map(StoreId).collect();
        let mut record = StoreFile::new(StoreId(store), ClusterId(cluster), 1, &founders);
        record.addresses.clone_from(addresses.parse::<Peers>().unwrap().addresses());
        record
    }

    /// Returns the store, cluster, number of founders and addresses.
    fn start(record: &StoreFile, note: &mut SavedSettings, options: &str) -> String {
        let line = format!("raftkv server --data d {options}");
        let command = Invocation::parse_alone(line.split_whitespace()).unwrap().command;
        let CliCommand::Server(args) = command else { panic!() };
        let Membership { store, cluster, founders, peers } = Membership::of(&args, record, note);
        format!("{store} {} {} {peers}", cluster.0, founders.len())
    }

    #[test]
    fn a_replacement_only_answers_to_the_id_at_its_address() {
        let mut record = record(3, 7, &[1, 2, 3], "1=a:1,2=b:1,4=c:1");
        record.store = StoreId(4);
        let mut note = SavedSettings::default();
        assert!(start(&record, &mut note, &format!("--id 3 {PEERS}")).starts_with("3 "));

        record.joined = 9;
        let mut start = |options: &str| start(&record, &mut note, options);
        assert!(start(&format!("--id 2 {PEERS}")).starts_with("2 "));
        assert!(start("--id 3").starts_with("3 "));
        assert_eq!(start(&format!("--id 3 {PEERS}")), "4 7 3 1=a:1,2=b:1,4=c:1");
        assert_eq!(start("--id 3 --peers 1=a:1,2=b:1,3=d:1"), "4 7 3 1=a:1,2=b:1,4=d:1");
        assert!(start("--cluster-id 8").starts_with("4 8 "));
    }

    #[test]
    fn a_recovered_store_ignores_the_lost_founders() {
        let record = record(2, 7, &[2], "2=b:1");
        let mut note = SavedSettings::default();
        let usual = format!("--id 2 {PEERS} --cluster-id 7");
        assert!(start(&record, &mut note, &usual).starts_with("2 7 3 "));

        note.set(REPAIRED, true);
        assert_eq!(start(&record, &mut note, &usual), "2 7 1 2=b:1");
        assert!(start(&record, &mut note, "--cluster-id 8").starts_with("2 8 "));
    }

    #[test]
    fn a_restored_store_keeps_the_first_cluster_id_as_another_name() {
        let record = record(1, GENERATED_ID_MIN, &[1], "1=a:1");
        let mut note = SavedSettings::default();
        note.set(REPAIRED, true);
        let restored = format!("1 {GENERATED_ID_MIN} 1 1=a:1");

        assert_eq!(start(&record, &mut note, "--cluster-id 7"), restored);
        assert_eq!(start(&record, &mut note, "--cluster-id 8"), "1 8 1 1=a:1");
        assert_eq!(start(&record, &mut note, "--cluster-id 7"), restored);
    }
}
