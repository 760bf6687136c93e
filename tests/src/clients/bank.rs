//! Clients that move amounts between accounts. All accounts together always hold 0.

use bytes::Bytes;
use kv_db::{Answer, Op, OpResult, Request, Response};

use crate::clients::TestClient;

pub(crate) const ACCOUNTS: [&str; 5] = ["bank 0", "bank 1", "bank 2", "bank 3", "bank 4"];

/// Returns the sum of balances, where a missing one counts as 0.
pub(crate) fn sum<'a>(balances: impl Iterator<Item = Option<&'a [u8]>>) -> Result<i64, String> {
    let parse = |text: &[u8]| str::from_utf8(text).ok()?.parse::<i64>().ok();
    balances.flatten().map(|text| parse(text).ok_or(format!("{text:?} is no balance"))).sum()
}

#[derive(Clone, Copy, Debug)]
enum Asked {
    Transfer,
    Audit,
}

pub(crate) struct BankClient {
    rng: fastrand::Rng,
    asked: Asked,
    /// As of the last audit.
    seen: Vec<Option<Bytes>>,
}

impl BankClient {
    pub(crate) fn new(seed: u64) -> BankClient {
        let rng = fastrand::Rng::with_seed(seed);
        BankClient { rng, asked: Asked::Transfer, seen: vec![None; ACCOUNTS.len()] }
    }

    pub(crate) fn audit() -> Request {
        Request::new(ACCOUNTS.map(Op::get).into())
    }

    fn account(&mut self) -> usize {
        self.rng.usize(..ACCOUNTS.len())
    }

    /// Uses small amounts, so that balances often return to earlier values.
    fn transfer(&mut self) -> Vec<Op> {
        let amount = self.rng.i64(1..=2);
        vec![Op::add(ACCOUNTS[self.account()], -amount), Op::add(ACCOUNTS[self.account()], amount)]
    }

    /// A transfer that depends on a watched account, and then one that doesn't.
    fn watched_transfer(&mut self) -> Vec<Op> {
        let watched = self.account();
        let value = self.seen[watched].clone();
        let expires = if value.is_some() { -1 } else { -2 };
        let check = Op::Check { key: ACCOUNTS[watched].into(), value, expires, dependent: 2 };

        let further = if self.rng.bool() { self.transfer() } else { Vec::new() };
        [vec![check], self.transfer(), further].concat()
    }
}

impl TestClient for BankClient {
    fn next(&mut self) -> Option<Request> {
        let (asked, ops) = match self.rng.u8(..10) {
            0..4 => (Asked::Transfer, self.transfer()),
            4 | 5 => (Asked::Transfer, self.watched_transfer()),
            // Its results show the sum while it holds the locks.
            6 => (Asked::Audit, [self.transfer(), BankClient::audit().ops].concat()),
            7 => (Asked::Audit, vec![Op::scan("bank ", "bank!", u32::MAX)]),
            _ => (Asked::Audit, BankClient::audit().ops),
        };
        self.asked = asked;
        Some(Request::new(ops))
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let (Asked::Audit, Ok(response)) = (self.asked, answer) else { return Ok(()) };
        let balances = BankClient::check(response)?;
        if balances.len() == ACCOUNTS.len() {
            self.seen = balances;
        }
        Ok(())
    }
}

impl BankClient {
    /// Checks the sum of the values in a response, and returns them.
    pub(crate) fn check(response: &Response) -> Result<Vec<Option<Bytes>>, String> {
        let mut balances = Vec::new();
        for result in &response.results {
            match result {
                OpResult::Value(value) => balances.push(value.clone()),
                OpResult::Pairs { pairs, .. } => {
                    balances.extend(pairs.iter().map(|it| Some(it.1.clone())));
                }
                _ => {}
            }
        }

        let total = sum(balances.iter().map(Option::as_deref))?;
        if total == 0 {
            Ok(balances)
        } else {
            Err(format!("the accounts hold {total}: {balances:?}"))
        }
    }
}
