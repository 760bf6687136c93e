//! The tokens of watched keys.

use bytes::Bytes;

use super::rig::Rig;
use crate::command::{Cf, Op, OpResult, Request};
use crate::engine::rows::watches::TOKENS_MAX;

fn watch(rig: &mut Rig, key: impl Into<Bytes>, token: i64) -> i64 {
    match rig.op(Op::Watch { key: key.into(), token }) {
        OpResult::Integer(token) => token,
        other => panic!("{other:?}"),
    }
}

fn is_unwritten(rig: &mut Rig, key: impl Into<Bytes>, token: i64) -> bool {
    rig.op(Op::unwritten(key, token)) == OpResult::Exists(true)
}

#[test]
fn a_later_watch_does_not_hide_a_write_from_an_earlier_one() {
    let mut rig = Rig::new();
    assert_eq!([1, 2].map(|token| watch(&mut rig, "k", token)), [1, 1]);
    rig.op(Op::put("k", "v"));
    assert_eq!(watch(&mut rig, "k", 3), 3);
    assert_eq!([1, 3].map(|token| is_unwritten(&mut rig, "k", token)), [false, true]);
}

#[test]
fn only_a_committed_transaction_across_regions_is_a_write() {
    let (mut rig, ..) = Rig::halves();
    watch(&mut rig, "x", 1);
    for is_committed in [false, true] {
        let home = rig.lock(None, Op::add("a", 0));
        let other = rig.lock(Some(home), Op::add("x", 0));
        assert!(rig.commit(home, &[other]));
        rig.finish(other, is_committed.then(Default::default));
        assert_eq!(is_unwritten(&mut rig, "x", 1), !is_committed);
    }
}

#[test]
fn a_repair_counts_as_a_write_since_it_may_have_lost_one() {
    let mut rig = Rig::new();
    watch(&mut rig, "k", 1);
    rig.repair(rig.owner("k"), 1);
    assert!(!is_unwritten(&mut rig, "k", 1));
}

#[test]
fn tokens_follow_their_keys_in_a_split() {
    let mut rig = Rig::new();
    for key in ["a", "m", "z"] {
        watch(&mut rig, key, 1);
    }
    rig.split("m");
    assert_eq!(["a", "m", "z"].map(|key| is_unwritten(&mut rig, key, 1)), [true; 3]);
}

/// The row has too little of the key to follow it.
#[test]
fn a_token_that_a_split_has_left_behind_does_not_return_with_a_merge() {
    let (mut rig, left, _) = Rig::halves();
    let key = "f".repeat(100);
    watch(&mut rig, key.clone(), 1);

    let right = rig.split(&key);
    rig.op(Op::put(key.clone(), "v"));
    rig.merge(left, right);
    assert!(!is_unwritten(&mut rig, key, 1));
}

#[test]
fn the_tokens_that_were_asked_for_last_are_kept() {
    let mut rig = Rig::new();
    let first = rig.owner("");
    watch(&mut rig, "old", 1);
    watch(&mut rig, "renewed", 1);

    rig.now += 1;
    let many = (3..TOKENS_MAX).map(|number| Op::Watch { key: number.to_string().into(), token: 1 });
    rig.run(first, Request::new(many.collect())).unwrap();
    rig.now += 1;
    for key in ["renewed", "new", "newer"] {
        watch(&mut rig, key, 1);
    }

    let kept = ["old", "renewed", "new", "newer"].map(|key| is_unwritten(&mut rig, key, 1));
    assert_eq!(kept, [false, true, true, true]);
    assert_eq!(rig.data(first).count(Cf::Session, b"", b""), TOKENS_MAX / 2 + 1);
}

/// For some releases, this expiry stood for [`Op::Differs`] in memory, but never in a log.
#[test]
fn a_check_for_an_impossible_expiry_fails() {
    let mut old = vec![1, 1, 17, 0, 1, b'k', 1, 1, b'v'];
    raftstore::codec::put_signed(&mut old, i64::MIN + 18);
    old.push(0);
    let mut rig = Rig::new();
    assert_eq!(rig.apply(rig.owner("k"), &old).unwrap().results, [OpResult::Exists(false)]);
}
