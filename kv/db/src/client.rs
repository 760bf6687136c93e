//! A client that can retry requests without executing them twice.
//!
//! ```text
//!            ┌────────────── again, perhaps elsewhere ◄──────────────┐
//! request ─► begin ─► try ─► ask a store ─► told: read, any error ───┤
//!                                           not applied ─────────────┤
//!                                           unknown, write: session ─┘
//!                                           applied ─► answered      deadline ─► what is certain
//! ```
//!
//! **Reads** can always be retried. **Writes** use a [`Session`]: all attempts have the same
//! sequence number, so the write only takes effect once, even if the outcome of an earlier attempt
//! is unknown (L1). After a timeout, or if the session has expired, there's an error, and
//! [`Error::is_unknown`] tells whether the write may have been executed.
//!
//! | | |
//! |---|---|
//! | [`Attempt`] | the retry logic without any I/O, for use with a custom transport |
//! | [`Client`] | sends requests over a [`ClientLink`] |

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raftstore::{Refusal, StoreId, Unknown};

use crate::command::answer::{Answer, Error};
use crate::command::{Op, OpResult, Request, Response, Session};

/// A client's session, with one request at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientSession {
    /// `None` until the session is open.
    id: Option<u64>,
    sequence: u64,
}

/// A request, and what has happened to it so far.
///
/// ```
/// use kv_db::client::{Attempt, ClientSession, ClientStep};
/// use kv_db::{Op, OpResult, Response, Session};
/// use raftstore::Unknown;
///
/// let mut session = ClientSession::default();
/// let mut attempt = Attempt::begin(Op::add("visits", 1).into());
/// assert_eq!(attempt.request(&session).session, Some(Session::Open));
/// let opened = Ok(Response { results: vec![OpResult::Integer(7)] });
/// assert_eq!(attempt.told(&mut session, opened), ClientStep::Again(None));
///
/// let asked = attempt.request(&session);
/// assert_eq!(asked.session, Some(Session::Command { id: 7, sequence: 1 }));
/// // Whether that took effect is unknown, so the same request is sent again.
/// let lost = Err(Unknown::LeaderLost.into());
/// assert_eq!(attempt.told(&mut session, lost), ClientStep::Again(None));
/// assert_eq!(attempt.request(&session), asked);
/// ```
#[derive(Clone, Debug)]
pub struct Attempt {
    request: Request,
    /// An earlier attempt may have succeeded.
    unsure: bool,
    /// The request has a sequence number.
    numbered: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientStep {
    Answered(Answer),
    /// Try again, using the given store if it is set.
    Again(Option<StoreId>),
}

impl Attempt {
    /// Begins a request. It must not have a session, since we take care of that here.
    #[must_use]
    pub fn begin(request: Request) -> Attempt {
        Attempt { request, unsure: false, numbered: false }
    }

    /// Returns what to send next. This may be a request to open a session.
    #[must_use]
    pub fn request(&mut self, session: &ClientSession) -> Request {
        if self.request.is_read_only() {
            return self.request.clone();
        }
        match session.id {
            None => Request::default().within(Session::Open),
            Some(id) => {
                // A retry must use the same number again.
                let sequence = session.sequence + u64::from(!self.numbered);
                self.request.clone().within(Session::Command { id, sequence })
            }
        }
    }

    /// Call this after sending the request.
    pub fn asked(&mut self, session: &mut ClientSession) {
        if session.id.is_some() && !self.request.is_read_only() && !self.numbered {
            session.sequence += 1;
            self.numbered = true;
        }
    }

    /// Processes a response, and returns what to do next.
    pub fn told(&mut self, session: &mut ClientSession, answer: Answer) -> ClientStep {
        if self.request.is_read_only() {
            return of_read(answer);
        }
        if session.id.is_none() {
            return self.opened(session, &answer);
        }
        self.asked(session);
        match answer {
            Ok(_) | Err(Error::ResponseForgotten) => ClientStep::Answered(answer),
            Err(Error::SessionExpired | Error::Superseded) => {
                *session = ClientSession::default();
                if self.unsure {
                    return ClientStep::Answered(answer);
                }
                // The request was certainly not executed, so its number is still available.
                self.numbered = false;
                ClientStep::Again(None)
            }
            Err(why) if why.is_unknown() => {
                self.unsure = true;
                ClientStep::Again(None)
            }
            Err(Error::Refused(Refusal::NotLeader { leader })) => ClientStep::Again(leader),
            Err(why) if why.is_final() && !self.unsure => ClientStep::Answered(Err(why)),
            Err(_) => ClientStep::Again(None),
        }
    }

    fn opened(&mut self, session: &mut ClientSession, answer: &Answer) -> ClientStep {
        match answer {
            Ok(Response { results }) => {
                if let [OpResult::Integer(id)] = results[..] {
                    *session = ClientSession { id: u64::try_from(id).ok(), sequence: 0 };
                }
                ClientStep::Again(None)
            }
            Err(Error::Refused(Refusal::NotLeader { leader })) => ClientStep::Again(*leader),
            Err(why) if why.is_final() => ClientStep::Answered(Err(why.clone())),
            // If the session is open after all, it just remains unused.
            Err(_) => ClientStep::Again(None),
        }
    }

    /// Returns the error for a timeout, where `waiting` means that there was no response to the
    /// last attempt yet.
    pub fn give_up(self, waiting: bool) -> Answer {
        if self.request.is_read_only() || !(self.unsure || (waiting && self.numbered)) {
            return Err(Refusal::Timeout.into());
        }
        Err(Unknown::Deadline.into())
    }
}

/// Decides what to do after a read. Most errors are worth another try.
fn of_read(answer: Answer) -> ClientStep {
    match answer {
        Err(Error::Refused(Refusal::NotLeader { leader })) => ClientStep::Again(leader),
        Err(why) if !why.is_final() => ClientStep::Again(None),
        answer => ClientStep::Answered(answer),
    }
}

/// Sends requests to the stores. It also provides the time, so that simulations can use their own.
///
/// ```
/// use std::time::Duration;
/// use kv_db::client::ClientLink;
/// use kv_db::{Answer, Client, OpResult, Request, Response};
/// use raftstore::{Refusal, StoreId};
///
/// /// Two stores, the second of which leads and has nothing.
/// struct Two;
///
/// impl ClientLink for Two {
///     fn stores(&self) -> Vec<StoreId> {
///         vec![StoreId(1), StoreId(2)]
///     }
///
///     fn ask(&mut self, store: StoreId, _: &Request, _: Duration) -> Answer {
///         match store {
///             StoreId(2) => Ok(Response { results: vec![OpResult::Value(None)] }),
///             _ => Err(Refusal::NotLeader { leader: Some(StoreId(2)) }.into()),
///         }
///     }
///
///     fn pause(&mut self, _: Duration) {}
///
///     fn now(&self) -> Duration {
///         Duration::ZERO
///     }
/// }
///
/// assert_eq!(Client::new(Two).get("name"), Ok(None));
/// ```
pub trait ClientLink {
    fn stores(&self) -> Vec<StoreId>;

    /// Sends a request, and waits for the response for little longer than `within`. Without one,
    /// the error must be [`Error::is_unknown`], unless the request certainly didn't arrive.
    fn ask(&mut self, store: StoreId, request: &Request, within: Duration) -> Answer;

    fn pause(&mut self, time: Duration);

    /// The current time since an arbitrary point.
    fn now(&self) -> Duration;
}

/// The patience of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// For the entire request.
    pub deadline: Duration,
    pub attempt: Duration,
    pub pause: Duration,
}

impl Default for ClientOptions {
    /// Ten seconds per request, two seconds per attempt, and 10 ms in between. That's time
    /// for several elections.
    fn default() -> ClientOptions {
        ClientOptions {
            deadline: Duration::from_secs(10),
            attempt: Duration::from_secs(2),
            pause: Duration::from_millis(10),
        }
    }
}

/// Executes one request at a time.
#[derive(Debug)]
pub struct Client<L> {
    link: L,
    options: ClientOptions,
    session: ClientSession,
    /// Try this store first.
    hint: usize,
}

impl<L: ClientLink> Client<L> {
    pub fn new(link: L) -> Client<L> {
        Client::with(link, ClientOptions::default())
    }

    pub fn with(link: L, options: ClientOptions) -> Client<L> {
        Client { link, options, session: ClientSession::default(), hint: 0 }
    }

    pub fn link(&self) -> &L {
        &self.link
    }

    pub fn link_mut(&mut self) -> &mut L {
        &mut self.link
    }

    /// Executes a request exactly once. If it times out, [`Refusal::Timeout`] means that it was not
    /// executed, while [`Error::is_unknown`] means that it may have been.
    pub fn request(&mut self, request: impl Into<Request>) -> Answer {
        let mut attempt = Attempt::begin(request.into());
        let deadline = self.link.now() + self.options.deadline.min(raftstore::platform::FOREVER);
        let mut denials = Denials::default();
        loop {
            let left = deadline.saturating_sub(self.link.now());
            if left.is_zero() {
                return attempt.give_up(false).map_err(|error| denials.explain(error));
            }
            let stores = self.link.stores();
            let store = stores[self.hint % stores.len()];
            let asked = attempt.request(&self.session);
            attempt.asked(&mut self.session);
            let answer = self.link.ask(store, &asked, left.min(self.options.attempt));
            let answer = answer.map_err(|error| denials.note(store, stores.len(), error));
            let is_fine = answer.is_ok();
            match attempt.told(&mut self.session, answer) {
                ClientStep::Answered(answer) => return answer,
                // The session is open, so now for the actual request.
                ClientStep::Again(None) if is_fine => {}
                ClientStep::Again(named) => {
                    let at = named.and_then(|named| stores.iter().position(|&id| id == named));
                    self.hint = at.unwrap_or((self.hint + 1) % stores.len());
                    self.link.pause(self.options.pause.min(left));
                }
            }
        }
    }

    fn one(&mut self, op: Op) -> Result<OpResult, Error> {
        let mut results = self.request(op)?.results;
        // The result can only be missing if the store has discarded the response.
        results.pop().ok_or(Error::ResponseForgotten)
    }

    pub fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        match self.one(Op::get(key))? {
            OpResult::Value(value) => Ok(value),
            _ => Err(Error::ResponseForgotten),
        }
    }

    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.one(Op::put(key, value)).map(drop)
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&mut self, key: impl Into<Bytes>) -> Result<bool, Error> {
        match self.one(Op::delete(key))? {
            OpResult::Deleted { existed, .. } => Ok(existed),
            _ => Err(Error::ResponseForgotten),
        }
    }

    /// Adds a number to a value and returns the sum, or `None` if the value isn't a number
    /// or would overflow.
    pub fn add(&mut self, key: impl Into<Bytes>, delta: i64) -> Result<Option<i64>, Error> {
        match self.one(Op::add(key, delta))? {
            OpResult::Integer(sum) => Ok(Some(sum)),
            OpResult::Failed(_) => Ok(None),
            _ => Err(Error::ResponseForgotten),
        }
    }

    /// Replaces or deletes a value, provided that it's the `expected` one. Returns whether it was.
    pub fn compare_and_set(
        &mut self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<bool, Error> {
        match self.one(Op::compare_and_set(key, expected, new))? {
            OpResult::Swapped { swapped, .. } => Ok(swapped),
            _ => Err(Error::ResponseForgotten),
        }
    }
}

/// The stores that have denied a request. A few may do so while the password or the certificates
/// are being changed, so it takes a majority to end the request early.
#[derive(Default)]
struct Denials {
    stores: BTreeSet<StoreId>,
    last: Option<Error>,
}

impl Denials {
    /// Returns the error to act on, given the number of all stores.
    fn note(&mut self, store: StoreId, count: usize, error: Error) -> Error {
        if !matches!(error, Error::Denied(_)) {
            return error;
        }
        self.stores.insert(store);
        self.last = Some(error.clone());
        if 2 * self.stores.len() > count { error } else { Refusal::Busy.into() }
    }

    /// Replaces a timeout with the denial, unless the request may have been executed.
    fn explain(self, timeout: Error) -> Error {
        self.last.filter(|_| !timeout.is_unknown()).unwrap_or(timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use raft::{Entries, Entry, LogId, Run};
    use raftstore::command::{CommandKind, encode};
    use raftstore::{Epoch, Machine, Region, RegionId};

    use super::*;
    use crate::machine::KvMachine;
    use crate::machine::callback::KvCallback;

    /// The fate of an attempt.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fate {
        Fine,
        /// The request fails without being executed.
        Refused,
        /// The request is lost.
        Lost,
        /// The request is executed, but its response is lost.
        Mute,
        /// The store wants another password.
        Denied,
        /// The store is out of memory.
        Full,
        /// The store has not heard of a split yet.
        Moved,
    }

    /// A store that follows a script.
    struct Fake {
        machine: KvMachine,
        index: u64,
        fates: VecDeque<Fate>,
        now: Duration,
        asked: Vec<(StoreId, Request)>,
    }

    fn client(fates: impl IntoIterator<Item = Fate>) -> Client<Fake> {
        let mut machine = KvMachine::in_memory();
        machine.create(Region::first(&[StoreId(1)]));
        let (fates, now) = (fates.into_iter().collect(), Duration::ZERO);
        Client::new(Fake { machine, index: 0, fates, now, asked: Vec::new() })
    }

    impl Fake {
        fn carry_out(&mut self, request: &Request) -> Answer {
            let body = request.encode().expect("within the limits");
            let epoch = Epoch { version: 1, conf_ver: 1 };
            let data = encode(RegionId::FIRST, epoch, CommandKind::Application, &body);
            self.index += 1;
            let (callback, answer) = KvCallback::pair();
            self.machine.proposed(RegionId::FIRST, LogId::new(1, self.index), callback);
            let run = Run::new(1, self.index, vec![Entry::normal(data)]);
            self.machine.apply(RegionId::FIRST, &run.map(Entries::from).expect("not empty"));
            answer.try_recv().expect("answered when applied")
        }
    }

    impl ClientLink for Fake {
        fn stores(&self) -> Vec<StoreId> {
            [1, 2, 3].map(StoreId).into()
        }

        fn ask(&mut self, store: StoreId, request: &Request, within: Duration) -> Answer {
            self.asked.push((store, request.clone()));
            match self.fates.pop_front().unwrap_or(Fate::Fine) {
                Fate::Fine => self.carry_out(request),
                Fate::Refused => Err(Refusal::NotLeader { leader: Some(StoreId(3)) }.into()),
                Fate::Denied => Err(Error::Denied("WRONGPASS".to_owned())),
                Fate::Full => Err(Error::OutOfMemory),
                Fate::Moved => Err(Error::key_not_in(&Region::first(&[store]), b"k")),
                Fate::Lost => {
                    self.now += within;
                    Err(Unknown::Deadline.into())
                }
                Fate::Mute => {
                    let _ = self.carry_out(request);
                    Err(Unknown::LeaderLost.into())
                }
            }
        }

        fn pause(&mut self, time: Duration) {
            self.now += time;
        }

        fn now(&self) -> Duration {
            self.now
        }
    }

    /// L1: whichever messages are lost, every command must take effect exactly once.
    #[test]
    fn l1_every_command_takes_effect_once() {
        let fates = [Fate::Fine, Fate::Refused, Fate::Lost, Fate::Mute];
        for all in 0..4_usize.pow(4) {
            let drawn = (0..4).map(|n| fates[all / 4_usize.pow(n) % 4]);
            let mut client = client(drawn.clone());
            let sums = [(); 3].map(|()| client.add("n", 1));
            let told: Vec<_> = sums.iter().filter_map(|sum| sum.as_ref().ok()).collect();
            assert!(told.is_sorted() && told.windows(2).all(|two| two[0] != two[1]), "{sums:?}");
            // The timeout is just enough for four lost responses and a retry.
            assert_eq!(sums, [1, 2, 3].map(|sum| Ok(Some(sum))), "{:?}", drawn.collect::<Vec<_>>());
            assert_eq!(client.get("n"), Ok(Some("3".into())));
        }
    }

    #[test]
    fn at_the_deadline_the_error_says_what_is_certain() {
        // These attempts get no further than trying to open a session.
        let mut refused = client([Fate::Refused; 2000]);
        assert_eq!(refused.put("k", "v"), Err(Refusal::Timeout.into()));
        let mut silent = client([Fate::Lost; 2000]);
        assert_eq!(silent.put("k", "v"), Err(Refusal::Timeout.into()));
        assert_eq!(silent.get("k"), Err(Refusal::Timeout.into()), "a read has no effect");
        // We don't know whether the last command was executed.
        let mut lost = client(std::iter::once(Fate::Fine).chain([Fate::Lost; 2000]));
        assert_eq!(lost.put("k", "v"), Err(Unknown::Deadline.into()));
        // Every attempt was rejected, so the command was certainly not executed.
        let mut refused = client(std::iter::once(Fate::Fine).chain([Fate::Refused; 2000]));
        assert_eq!(refused.put("k", "v"), Err(Refusal::Timeout.into()));
        // It only takes a single attempt without a response to make the outcome unknown.
        let fates = [Fate::Fine, Fate::Mute].into_iter().chain([Fate::Refused; 2000]);
        let mut doubtful = client(fates);
        assert_eq!(doubtful.put("k", "v"), Err(Unknown::Deadline.into()));
        // The next command must use a new number.
        doubtful.link_mut().fates.clear();
        assert_eq!(doubtful.add("n", 5), Ok(Some(5)));
        assert_eq!(doubtful.get("k"), Ok(Some("v".into())));
    }

    #[test]
    fn it_asks_the_store_that_is_named() {
        let mut client = client([Fate::Refused]);
        client.put("k", "v").expect("put");
        let stores: Vec<u64> = client.link().asked.iter().map(|(store, _)| store.0).collect();
        assert_eq!(stores, [1, 3, 3], "to open a session, twice, and the command");
    }

    #[test]
    fn an_expired_session_is_reopened_unless_the_outcome_is_unknown() {
        let mut client = client([]);
        client.put("k", "v1").expect("put");
        client.session = ClientSession { id: Some(77), sequence: 3 };
        assert_eq!(client.put("k", "v2"), Ok(()), "this was its first attempt");
        client.session = ClientSession { id: Some(77), sequence: 3 };
        client.link_mut().fates = [Fate::Lost].into();
        assert_eq!(client.put("k", "v3"), Err(Error::SessionExpired));
        assert_eq!(client.put("k", "v4"), Ok(()));
        assert_eq!(client.compare_and_set("k", Some("v4".into()), None), Ok(true));
        assert_eq!(client.delete("k"), Ok(false));
    }

    #[test]
    fn a_denial_is_final_once_a_majority_agrees() {
        let denied = Err(Error::Denied("WRONGPASS".to_owned()));
        assert_eq!(client([Fate::Denied]).put("k", "v"), Ok(()));
        assert_eq!(client([Fate::Denied; 2]).put("k", "v"), denied);

        let others_down = std::iter::once(Fate::Denied).chain([Fate::Lost; 2000]);
        assert_eq!(client(others_down).put("k", "v"), denied);

        // The first attempt was executed, so no error may say otherwise.
        let too_late = [Fate::Fine, Fate::Mute].into_iter().chain([Fate::Denied; 2000]);
        assert_eq!(client(too_late).put("k", "v"), Err(Unknown::Deadline.into()));
    }

    #[test]
    fn permanent_errors_are_returned_at_once() {
        let mut client = client([Fate::Fine, Fate::Full]);
        assert_eq!(client.put("k", "v"), Err(Error::OutOfMemory));
        assert_eq!(client.put("k", "v"), Ok(()));
    }

    #[test]
    fn a_key_that_has_just_moved_to_another_region_is_tried_again() {
        assert_eq!(client([Fate::Moved]).get("k"), Ok(None));
        assert_eq!(client([Fate::Fine, Fate::Moved]).add("n", 1), Ok(Some(1)));
    }
}
