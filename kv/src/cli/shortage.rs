//! Puts the [`Shortage`](crate::service::Shortage) in a line of `CTL STORES` into words.

/// Returns the kind of a store's shortage, and what to tell the operator about it.
pub(super) fn explain(line: &str) -> Option<(&'static str, String)> {
    let field =
        |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let (id, lacks) = (field("id")?, field("lacks")?);
    let (kind, bytes) = lacks.split_once(':').unwrap_or((lacks, ""));
    let on = stores(field("on").unwrap_or_default());

    let (kind, cause, remedy) = match (kind, on) {
        ("memory", Some(on)) => (
            "memory",
            format!("there is no memory for another {} on {on}", size(bytes)?),
            "Add a store, raise --max-memory there or delete keys",
        ),
        ("disk", Some(on)) => (
            "disk",
            format!("there is no disk space for another {} on {on}", size(bytes)?),
            "Add a store, free disk space there or delete keys",
        ),
        ("health", Some(on)) => (
            "health",
            format!("a region could only move to {on}, which must be healthy first"),
            "Fix what `raftkv ctl stores` shows there or add a store",
        ),
        ("majority", _) if let Some(newer) = field("ask") => (
            "majority",
            format!("this store's view is outdated: it has missed the join of store {newer}"),
            "Ask that store with --address",
        ),
        ("majority", _) if let Some(other) = field("foreign") => (
            "majority",
            format!("a store of another cluster answers in place of store {other}"),
            "If you have restored a backup there on purpose, stop this store, and move its data directory aside. Then \
             restore the same backup here if the new cluster waits for this store, and otherwise use --join. To keep \
             this store's data instead, stop the stores of the other cluster",
        ),
        ("majority", _) if field("majority") == Some("answers") => (
            "majority",
            format!(
                "region {} has no quorum as seen from this store, although most of its voters seem to run",
                field("in")?
            ),
            "Check that all stores can reach each other at the addresses in `raftkv ctl stores`, in both directions. \
             Also look for warnings about certificates or disks in each server's output",
        ),
        ("majority", _) => (
            "majority",
            format!(
                "as seen from this store, region {} has lost the majority of its voters",
                field("in")?
            ),
            "Start or reconnect the silent stores. If they are lost for good, run `raftkv ctl repair ID...` with \
             the ids of the lost stores. If a repair was interrupted, run the same command again",
        ),
        // A newer store may know other kinds.
        _ => ("other", format!("it lacks {lacks}"), "Add a store"),
    };

    let text = match field("leaving") {
        Some(_) => format!(
            "store {id} can't leave yet: {cause}. {remedy}, or cancel the removal with `raftkv ctl keep {id}`"
        ),
        None if kind == "majority" => format!("{cause}. {remedy}"),
        None => format!("a move or a split waits at store {id}: {cause}. {remedy}"),
    };
    Some((kind, text))
}

/// Names the stores in a list such as `1,2`, unless it is empty.
fn stores(list: &str) -> Option<String> {
    let noun = if list.contains(',') { "stores" } else { "store" };
    (!list.is_empty()).then(|| format!("{noun} {}", list.replace(',', ", ")))
}

/// Rounds up, so that adding this much is enough.
fn size(bytes: &str) -> Option<String> {
    let bytes: u64 = bytes.parse().ok()?;
    let (unit, name) = if bytes < 1 << 20 { (1 << 10, "KiB") } else { (1 << 20, "MiB") };
    Some(format!("{} {name}", bytes.div_ceil(unit)))
}

#[cfg(test)]
mod tests {
    use raftstore::{RegionId, StoreId};

    use super::*;
    use crate::service::Shortage;

    #[test]
    fn no_repair_is_suggested_against_a_sign_of_life() {
        let said = |doubt| explain(&format!("id=2 lacks=majority in=1 {doubt}")).unwrap().1;
        assert!(said("").contains("repair"));
        for (doubt, way_out) in [
            ("ask=4", "store 4. Ask that"),
            ("majority=answers", "can reach"),
            ("foreign=1", "--join"),
        ] {
            assert!(said(doubt).contains(way_out) && !said(doubt).contains("repair"), "{doubt}");
        }
    }

    #[test]
    fn each_shortage_says_what_is_lacking_where_and_what_to_do() {
        let on = |ids: &[u64]| ids.iter().copied().map(StoreId).collect();
        for (shortage, expected) in [
            (
                Shortage::Memory { bytes: (12 << 20) + 1, on: on(&[1, 2]) },
                "memory for another 13 MiB on stores 1, 2. Add a store, raise --max-memory",
            ),
            (
                Shortage::Disk { bytes: 5000, on: on(&[3]) },
                "disk space for another 5 KiB on store 3. Add",
            ),
            (Shortage::Health { on: on(&[5]) }, "to store 5, which must be healthy first. Fix"),
            (Shortage::Health { on: on(&[]) }, "it lacks health. Add a store"),
            (Shortage::Majority { region: RegionId(7) }, "region 7 has lost the majority"),
        ] {
            let line = format!("id=4 leaving=yes memory=1/2 {shortage} change_waits_for=regions");
            let (_, sentence) = explain(&line).unwrap();
            assert!(sentence.starts_with("store 4 can't leave yet: "), "{sentence}");
            assert!(sentence.contains(expected), "{sentence}");
            assert!(sentence.ends_with("`raftkv ctl keep 4`"), "{sentence}");

            let (_, sentence) = explain(&format!("id=4 {shortage}")).unwrap();
            assert!(sentence.contains(expected) && !sentence.contains("keep"), "{sentence}");
        }
        assert_eq!(explain("id=4 leaving=yes regions=3 change_waits_for=regions"), None);
    }
}
