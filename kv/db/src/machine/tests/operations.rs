//! What each kind of operation is in the log, and what the store takes it for.

use std::cmp::Ordering;

use bytes::Bytes;
use raftstore::StoreChange;

use crate::command::{Cf, Condition, Expiry, Op, Request};

/// Lists the traits of an operation whose key has the value "old".
fn traits(op: &Op) -> String {
    let traits = [
        ("read", op.is_read_only()),
        ("range", op.is_range()),
        ("key", op.key().is_some_and(|key| key == "k")),
        ("disk", !op.never_adds()),
        ("memory", !op.needs_no_memory(Some(b"old"))),
    ];
    let names: Vec<_> = traits.iter().filter(|(_, has)| *has).map(|(name, _)| *name).collect();
    format!("{:?} {}", op.cf(), names.join(" ")).trim_end().to_owned()
}

/// These bytes are in logs, so never change them.
#[test]
fn each_operation_keeps_its_bytes_and_its_traits() {
    let (cf, k, v) = (Cf::Write, || Bytes::from("k"), || Bytes::from("long"));
    let (condition, expiry, order) = (Condition::IfAbsent, Expiry::After(9), Some(Ordering::Less));
    let (expected, return_old) = (None, true);
    let expiring =
        Op::PutExpiring { key: k(), value: v(), condition, expected, expiry, return_old };
    let put = Op::Put { cf, key: k(), value: v(), condition, return_old };
    let scan = Op::Scan { cf, start: k(), end: v(), limit: 7, reverse: true, keys_only: false };
    let check = Op::Check { key: k(), value: Some(v()), expires: -1, dependent: 2 };
    let change = Op::ChangeStores { change: StoreChange::List.encode().into() };
    let expire = Op::Expire { key: k(), expiry, condition, order };
    let swap = Op::compare_and_set(k(), None, Some(v()));
    let keys = Op::Keys { pattern: k() };

    #[rustfmt::skip]
    let all: [(Op, &[u8], &str); 22] = [
        (Op::Get { cf, key: k() }, b"\x01\x02\x01k", "Write read key"),
        (Op::Exists { cf, key: k() }, b"\x02\x02\x01k", "Write read key"),
        (Op::Length { cf, key: k() }, b"\x03\x02\x01k", "Write read key"),
        (put, b"\x04\x02\x01k\x04long\x01\x01", "Write key disk memory"),
        (Op::Delete { cf, key: k(), return_old }, b"\x05\x02\x01k\x01", "Write key"),
        (Op::Add { cf, key: k(), delta: -2 }, b"\x06\x02\x01k\x03", "Write key disk memory"),
        (Op::Append { cf, key: k(), value: v() }, b"\x07\x02\x01k\x04long", "Write key disk memory"),
        (swap, b"\x08\x00\x01k\x00\x01\x04long", "Default key disk memory"),
        (scan, b"\x09\x02\x01k\x04long\x07\x01\x00", "Write read range"),
        (Op::Count { cf, start: k(), end: v() }, b"\x0a\x02\x01k\x04long", "Write read range"),
        (expiring, b"\x0b\x00\x01k\x04long\x01\x00\x02\x09\x01", "Default key disk memory"),
        (expire, b"\x0c\x00\x01k\x02\x09\x01\x01", "Default key disk"),
        (Op::ExpiresAt { key: k(), remaining: true }, b"\x0d\x00\x01k\x01", "Default read key"),
        (Op::DeleteExpired { limit: 7 }, b"\x0e\x00\x00\x07", "Default"),
        (Op::DeleteAll, b"\x0f\x00\x00", "Default range"),
        (change, b"\x10\x00\x02\x06\x00", "Default"),
        (check, b"\x11\x00\x01k\x01\x04long\x01\x02", "Default key"),
        (Op::unless_equal(k(), v()), b"\x12\x00\x01k\x01\x04long\x01", "Default key"),
        (Op::unwritten(k(), 7), b"\x13\x00\x01k\x01\x08\0\0\0\0\0\0\0\x07\x00", "Default key"),
        (Op::Patch { key: k(), offset: 2, bytes: v() }, b"\x14\x00\x01k\x02\x04long", "Default key disk memory"),
        (Op::Watch { key: k(), token: -1 }, b"\x06\x03\x01k\x01", "Session key"),
        (keys, b"\x09\x03\x01k\x00\xff\xff\xff\xff\x0f\x00\x01", "Default read range"),
    ];
    for (op, bytes, expected) in all {
        assert_eq!(traits(&op), expected, "{op:?}");
        let request = Request::from(op);
        let encoded = request.encode().unwrap();
        assert_eq!(encoded[2..], *bytes, "{request:?}");
        assert_eq!(Request::decode(&encoded), Ok(request));
    }
}
