//! A server for Redis clients on a simulated cluster, whose clock only moves while a request is under way.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;

use crossbeam::channel::{Receiver, Sender, bounded, select, unbounded};
use harness::cluster::Cluster;
use harness::processes::LONG;
use kv::server::{Backend, RedisOptions, RedisServer, StoreInfo};
use kv_db::service::KvService;
use kv_db::{Answer, Error, KvCallback, Program, Request, Session};
use raftstore::{RegionId, StoreId};

use super::wire::{Connection, Reply, Words, words};

pub(super) struct Server<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) store: StoreId,
    /// Otherwise, it takes all values for empty, and all keys for those of one region.
    pub(super) knows_keys: bool,
}

impl Server<'_> {
    /// Runs a client on another thread, and calls `meanwhile` whenever the cluster has moved on. Also
    /// returns the number of the server's requests.
    pub(super) fn serve<T: Send>(
        self,
        mut meanwhile: impl FnMut(&mut Cluster),
        client: impl FnOnce(Client) -> T + Send,
    ) -> (T, usize) {
        let Server { cluster, store, knows_keys } = self;
        let ((sender, calls), (gate, held)) = (unbounded(), unbounded());
        let bridge = Arc::new(Bridge { calls: sender, gate, knows_keys });

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let options = RedisOptions { answer_timeout: LONG, ..RedisOptions::default() };
        let server = RedisServer::new(listener, bridge, options).unwrap();
        let (address, stopper) = (server.address(), server.stopper());
        let server = thread::spawn(|| server.run());

        let (mut requests, (running, finished)) = (0, bounded::<()>(0));
        let result = thread::scope(|scope| {
            let client = scope.spawn(move || {
                let _running = running;
                client(Client::open(address, held))
            });
            while let Some(call) = select! {
                recv(calls) -> call => call.ok(),
                recv(finished) -> _ => None,
            } {
                let Call { work, answer } = call;
                let mut work = Some(work);
                cluster.with_service(store, &mut |service| work.take().unwrap()(service));

                let Some((answer, callback)) = answer else { continue };
                requests += 1;
                callback.answer(cluster.wait_for("an answer", |cluster| {
                    meanwhile(cluster);
                    answer.try_recv().ok()
                }));
            }
            client.join().unwrap()
        });

        stopper.stop();
        server.join().unwrap().unwrap();
        (result, requests)
    }
}

pub(super) struct Client {
    pub(super) connection: Connection,
    witness: Connection,
    /// The requests of `SESSION`.
    held: Receiver<KvCallback>,
}

impl Client {
    fn open(address: SocketAddr, held: Receiver<KvCallback>) -> Client {
        let [connection, witness] = [(); 2].map(|()| Connection::open(address, 2));
        Client { connection, witness, held }
    }

    /// Lets the server read all commands before it executes any, so that its batches don't depend on chance.
    pub(super) fn send_at_once(&mut self, commands: &[Words]) -> Vec<Reply> {
        self.connection.send(&[&[words("SESSION")], commands].concat());
        loop {
            let info = String::from_utf8(self.witness.call(words("INFO stats")).body).unwrap();
            let sent = self.connection.sent + self.witness.sent;
            if info.contains(&format!("total_net_input_bytes:{sent}\r\n")) {
                break;
            }
        }

        self.held.recv().unwrap().answer(Err(Error::NotReadOnly));
        (0..=commands.len()).map(|_| self.connection.reply()).skip(1).collect()
    }
}

struct Call {
    work: Box<dyn FnOnce(&KvService) + Send>,
    /// Where its answer arrives, and the callback that waits for it. `None` if it only looks.
    answer: Option<(Receiver<Answer>, KvCallback)>,
}

/// Hands each call to the thread of the simulation.
struct Bridge {
    calls: Sender<Call>,
    gate: Sender<KvCallback>,
    knows_keys: bool,
}

impl Bridge {
    fn ask(
        &self,
        callback: KvCallback,
        work: impl FnOnce(&KvService, KvCallback) + Send + 'static,
    ) {
        let (done, answer) = KvCallback::pair();
        let work = Box::new(|service: &KvService| work(service, done));
        self.calls.send(Call { work, answer: Some((answer, callback)) }).unwrap();
    }

    fn look<T: Send + 'static>(&self, key: &[u8], at: fn(&KvService, &[u8]) -> T) -> Option<T> {
        self.knows_keys.then(|| {
            let (key, (sender, found)) = (key.to_vec(), bounded(1));
            let work = Box::new(move |service: &KvService| sender.send(at(service, &key)).unwrap());
            self.calls.send(Call { work, answer: None }).unwrap();
            found.recv().unwrap()
        })
    }
}

impl Backend for Bridge {
    fn submit(&self, batch: &mut Vec<(Request, KvCallback)>) {
        for (request, callback) in batch.drain(..) {
            match request.session {
                Some(Session::Open) => self.gate.send(callback).unwrap(),
                _ => self.ask(callback, |it, done| it.execute([(request, done)])),
            }
        }
    }

    fn run_program(&self, program: Program, callback: KvCallback) {
        self.ask(callback, |it, done| it.run_program(program, done));
    }

    fn runs_mixed_programs(&self) -> bool {
        true
    }

    fn region_of(&self, key: &[u8]) -> RegionId {
        self.look(key, KvService::region_of).unwrap_or(RegionId::FIRST)
    }

    fn value_bytes(&self, key: &[u8]) -> usize {
        self.look(key, KvService::value_bytes).unwrap_or(0)
    }

    fn status(&self) -> StoreInfo {
        StoreInfo::starting(1)
    }
}
