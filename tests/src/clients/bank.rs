//! Clients that move amounts between accounts. All accounts together always hold 0, and none is
//! ever deleted.

use bytes::Bytes;
use kv_db::{Answer, Cf, Op, OpResult, Program, Request, Response};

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
    Survey,
    /// Of the account at this position.
    Watch(usize),
    /// Of that account, after the `WATCH`.
    Read(usize, i64),
    /// A transfer that depends on that, and reads the account first.
    Guarded(usize),
}

pub(crate) struct BankClient {
    rng: fastrand::Rng,
    asked: Asked,
    /// As of the last audit or `WATCH`.
    seen: Vec<Option<Bytes>>,
    /// The next step of a transfer with `WATCH`.
    due: Option<(Asked, Vec<Op>)>,
}

impl BankClient {
    pub(crate) fn new(seed: u64) -> BankClient {
        let rng = fastrand::Rng::with_seed(seed);
        BankClient { rng, asked: Asked::Transfer, seen: vec![None; ACCOUNTS.len()], due: None }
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

    /// Also watches a second account, which may be in another region.
    fn watch(&mut self, account: usize) -> Vec<Op> {
        let token = self.rng.i64(..);
        let watch = |account: usize| {
            [Op::exists(ACCOUNTS[account]), Op::Watch { key: ACCOUNTS[account].into(), token }]
        };
        [account, self.account()].into_iter().flat_map(watch).collect()
    }

    fn guarded_transfer(&mut self, account: usize, token: i64) -> Vec<Op> {
        let key = Bytes::from(ACCOUNTS[account]);
        let checks = Op::unchanged(&key, token, self.seen[account].is_some());
        Request::all_or_nothing(checks.chain([Op::get(key)]).chain(self.transfer()).collect()).ops
    }

    /// Lists the accounts from one end or the other, reads one, and counts them.
    fn survey(&mut self) -> Vec<Op> {
        let (cf, start, end) = (Cf::Default, Bytes::from("bank "), Bytes::from("bank!"));
        let count = Op::Count { cf, start: start.clone(), end: end.clone() };
        let (limit, reverse) = (u32::MAX, self.rng.bool());
        let scan = Op::Scan { cf, start, end, limit, reverse, keys_only: true };
        vec![scan, Op::get(ACCOUNTS[0]), count]
    }

    /// A survey sees each region at another moment, so it only has to find each known account once.
    fn check_survey(&self, results: &[OpResult]) -> Result<(), String> {
        let [OpResult::Pairs { pairs, .. }, OpResult::Value(_), OpResult::Count(count)] = results
        else {
            return Err(format!("a survey gets {results:?}"));
        };
        let keys = || pairs.iter().map(|(key, _)| key);
        let mut known = ACCOUNTS.iter().zip(&self.seen).filter(|(_, balance)| balance.is_some());

        let is_right = (keys().is_sorted_by(|a, b| a < b) || keys().is_sorted_by(|a, b| a > b))
            && known.all(|(account, _)| keys().any(|key| key == account))
            && (pairs.len()..=ACCOUNTS.len()).contains(&(*count as usize));
        is_right
            .then_some(())
            .ok_or_else(|| format!("a survey misses or repeats keys: {results:?}"))
    }
}

impl TestClient for BankClient {
    fn next(&mut self) -> Option<Request> {
        let (asked, ops) = match (self.due.take(), self.rng.u8(..12)) {
            (Some(step), _) => step,
            (_, 0..4) => (Asked::Transfer, self.transfer()),
            (_, 4 | 5) => (Asked::Transfer, self.watched_transfer()),
            // Its results show the sum while it holds the locks.
            (_, 6) => (Asked::Audit, [self.transfer(), BankClient::audit().ops].concat()),
            (_, 7) => (Asked::Audit, vec![Op::scan("bank ", "bank!", u32::MAX)]),
            (_, 8) => (Asked::Survey, self.survey()),
            (_, 9) => {
                let account = self.account();
                (Asked::Watch(account), self.watch(account))
            }
            _ => (Asked::Audit, BankClient::audit().ops),
        };
        self.asked = asked;
        Some(Request { partial: matches!(asked, Asked::Survey), ..Request::new(ops) })
    }

    fn as_program(&mut self, request: &Request) -> Option<Program> {
        let is_fit = matches!(self.asked, Asked::Audit | Asked::Guarded(_))
            && !request.ops.iter().any(Op::is_range);
        (is_fit && self.rng.u8(..4) == 0)
            .then(|| Program::new(request.ops.clone(), Vec::new(), true))
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let Ok(response) = answer else { return Ok(()) };
        match (self.asked, &response.results[..]) {
            (Asked::Audit, _) => {
                let balances = BankClient::check(response)?;
                if balances.len() == ACCOUNTS.len() {
                    self.seen = balances;
                }
            }
            (Asked::Survey, results) => self.check_survey(results)?,
            (Asked::Watch(account), [_, OpResult::Integer(token), ..]) => {
                self.due = Some((Asked::Read(account, *token), vec![Op::get(ACCOUNTS[account])]));
            }
            (Asked::Read(account, token), [OpResult::Value(balance)]) => {
                self.seen[account].clone_from(balance);
                self.due = Some((Asked::Guarded(account), self.guarded_transfer(account, token)));
            }
            (Asked::Guarded(account), [.., OpResult::Value(balance), _, _])
                if *balance != self.seen[account] =>
            {
                return Err(format!("a watch has missed a write to {}", ACCOUNTS[account]));
            }
            _ => {}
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
