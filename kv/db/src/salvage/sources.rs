//! Decides what each directory is good for, by the rules of the handshake ([`raftstore::identity`]).
//!
//! | a directory that is | provides data | counts as a voter |
//! |---|---|---|
//! | intact | yes | yes |
//! | an old copy, or damaged | as far as it reaches | no |
//! | wiped | no | no |
//! | of another cluster, diverged, or given up by a store that it has given up | the whole set is refused | |

use std::sync::Arc;

use raftstore::disk::Disk;
use raftstore::identity::offline::{given_up, is_foreign, is_old_copy, is_wiped};
use raftstore::identity::{Phase, StoreFile};

use super::choice::combine::combine;
use super::choice::{Candidates, Salvaged};
use super::layers::{self, Fences};
use super::replay::{self, ReplayError};

/// The directory of a stopped store.
pub struct Source {
    pub disk: Arc<dyn Disk>,
    pub record: StoreFile,
}

/// Why no backup can be made. The numbers are positions in the list of sources.
#[derive(Debug)]
pub enum Unusable {
    Foreign {
        odd: usize,
        other: usize,
    },
    /// Its file `store` is of this cluster, but its data is not.
    OtherFounders(usize),
    Diverged(usize),
    /// Some of these have given each other up in separate repairs, so no history is the newest.
    Rivals(Vec<usize>),
    /// So are all others, or they have no intact data.
    Wiped(usize),
    Unreadable(usize, ReplayError),
}

/// Reads one directory at a time, so that each layer holds just one copy of most regions. `note`
/// gets what the operator should know about each. Needs at least one source.
pub fn collect(
    sources: &[Source],
    mut note: impl FnMut(usize, String),
) -> Result<Salvaged, Unusable> {
    let mut members = members(sources, &mut note)?;
    // The first of two equal replicas wins, which must not depend on the order of the arguments.
    members.sort_by_key(|at| (sources[*at].record.store, sources[*at].record.reached));
    let witnesses: Vec<&StoreFile> = members.iter().map(|at| &sources[*at].record).collect();

    let mut layers = empty_layers(sources, &members)?;
    let mut damage = None;
    for at in members {
        let Source { disk, record } = &sources[at];
        let mut survivor = match replay::read(&**disk, record) {
            Ok(survivor) if survivor.has_other_founders && witnesses.len() > 1 => {
                return Err(Unusable::OtherFounders(at));
            }
            Ok(survivor) => survivor,
            Err(error) if error.is_damage() => {
                note(at, format!("left out, since it has no intact data: {error}"));
                damage.get_or_insert(Unusable::Unreadable(at, error));
                continue;
            }
            Err(error) => return Err(Unusable::Unreadable(at, error)),
        };

        if let Some(end) = survivor.end
            && let Some(witness) = witnesses.iter().find(|it| is_old_copy(record, end, it))
        {
            let why = format!("it is an old copy, since store {} remembers more", witness.store);
            survivor.flaw.get_or_insert(why);
        }

        let candidates = layers.iter_mut().find(|it| it.layer.stores.contains(&record.store));
        let candidates = candidates.expect("each member is in a layer");
        let count = survivor.region_count();
        let noun = if count == 1 { "region" } else { "regions" };
        note(at, format!("store {}, with {count} {noun}", record.store));
        if witnesses.iter().any(|it| given_up(it).contains(&record.store)) {
            note(at, "was given up in a repair, so its data is only used for regions that the surviving stores have not continued".to_owned());
        }
        if let Some(flaw) = &survivor.flaw {
            note(at, format!("counts as a lost voter, but its older data is used: {flaw}"));
        }
        candidates.add(survivor);
    }

    layers.retain(|it| !it.is_empty());
    if layers.is_empty() { Err(damage.unwrap_or(Unusable::Wiped(0))) } else { Ok(combine(layers)) }
}

fn empty_layers(sources: &[Source], members: &[usize]) -> Result<Vec<Candidates>, Unusable> {
    let records = || members.iter().map(|at| &sources[*at].record);
    let mut fences = Fences::new();
    for record in records() {
        fences.entry(record.store).or_default().extend(given_up(record));
    }

    // A store that the survivors of a repair have never met was left behind with the lost ones.
    for (store, own) in fences.clone() {
        let knows_more = |it: &&StoreFile| {
            !own.contains(&it.store)
                && given_up(it).iter().any(|id| *id != it.store && !own.contains(id))
        };
        if records().filter(knows_more).all(|it| !it.peers.contains_key(&store)) {
            for survivor in records().filter(knows_more) {
                fences.entry(survivor.store).or_default().insert(store);
            }
        }
    }

    let layers = layers::sort(&fences).map_err(|rivals| {
        let is_rival = |at: &usize| rivals.contains(&sources[*at].record.store);
        Unusable::Rivals(members.iter().copied().filter(is_rival).collect())
    })?;
    Ok(layers.into_iter().map(Candidates::new).collect())
}

/// Returns the sources that hold the history of the cluster.
fn members(
    sources: &[Source],
    note: &mut impl FnMut(usize, String),
) -> Result<Vec<usize>, Unusable> {
    if let Some(at) = sources.iter().position(|it| it.record.standing.phase == Phase::Diverged) {
        return Err(Unusable::Diverged(at));
    }

    let mut members = Vec::new();
    for (at, Source { record, .. }) in sources.iter().enumerate() {
        let is_exposed = sources.iter().any(|witness| is_wiped(record, &witness.record));
        // A sole founder starts a cluster at once. Beside the real store, it is just another one.
        let is_rival = record.standing.phase == Phase::Founded
            && sources.iter().filter(|it| it.record.store == record.store).count() > 1;
        if is_exposed && !is_rival || record.standing.phase == Phase::Wiped {
            let why = format!("store {} was started on an empty disk", record.store);
            note(at, format!("left out, and counts as a lost voter: {why}"));
        } else {
            members.push(at);
        }
    }

    // The directory to blame is the one that differs from most others, wherever it is in the list.
    let strangers = |of: usize| {
        let differs = move |at: &usize| is_foreign(&sources[of].record, &sources[*at].record);
        members.iter().copied().filter(differs)
    };
    let odd = members.iter().copied().max_by_key(|at| strangers(*at).count());
    match odd.and_then(|odd| Some((odd, strangers(odd).next()?))) {
        Some((odd, other)) => Err(Unusable::Foreign { odd, other }),
        None => Ok(members),
    }
}
