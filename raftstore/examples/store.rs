//! A simple key-value store for three machines. The arguments are an id, the address for clients,
//! and the addresses the stores use among themselves:
//!
//! ```console
//! $ cargo run -p raftstore --example store -- 1 127.0.0.1:7201 127.0.0.1:7211 127.0.0.1:7212 127.0.0.1:7213
//! $ cargo run -p raftstore --example store -- 2 127.0.0.1:7202 127.0.0.1:7211 127.0.0.1:7212 127.0.0.1:7213
//! $ cargo run -p raftstore --example store -- 3 127.0.0.1:7203 127.0.0.1:7211 127.0.0.1:7212 127.0.0.1:7213
//! $ nc 127.0.0.1 7203
//! set color blue
//! ok
//! get color
//! blue
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use raftstore::{Replica, State};

/// The commands are `set KEY VALUE`, `del KEY`, and since version 1, `add KEY TEXT`.
#[derive(Clone, Default)]
struct Pairs(BTreeMap<String, String>);

impl State for Pairs {
    const VERSION: u32 = 1;

    /// The previous value.
    type Answer = Option<String>;

    fn apply(&mut self, command: &[u8]) -> Option<String> {
        let command = String::from_utf8_lossy(command);
        match command.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["set", key, value] => self.0.insert(key.to_owned(), value.to_owned()),
            ["del", key] => self.0.remove(key),
            ["add", key, text] => {
                let value = self.0.get(key).cloned().unwrap_or_default() + text;
                self.0.insert(key.to_owned(), value)
            }
            // Skipping it would make this store differ from those that know it.
            _ => panic!("unknown command: {command}"),
        }
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|(key, value)| writeln!(out, "{key} {value}"))
    }

    fn load(saved: &mut dyn Read) -> io::Result<Pairs> {
        let mut pairs = BTreeMap::new();
        for line in BufReader::new(saved).lines() {
            let line = line?;
            let (key, value) = line.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
            pairs.insert(key.to_owned(), value.to_owned());
        }
        Ok(Pairs(pairs))
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [id, clients, stores @ ..] = &args[..] else {
        return Err("usage: store ID CLIENTS STORE...".into());
    };
    let id: u64 = id.parse()?;
    let peers = (1..).zip(stores.iter().map(String::as_str));
    let clients = TcpListener::bind(clients)?;
    let store = Arc::new(Replica::<Pairs>::open(format!("store-{id}"), id, peers)?);
    let served = Arc::clone(&store);
    std::thread::spawn(move || {
        for client in clients.incoming() {
            let store = Arc::clone(&served);
            std::thread::spawn(move || {
                if let Err(error) = client.and_then(|client| serve(&store, client)) {
                    eprintln!("a client has gone: {error}");
                }
            });
        }
    });
    // Exit with an error if the store has failed, e.g. because of a faulty disk.
    store.wait().map_err(|why| why.to_string().into())
}

/// One response line per command.
fn serve(store: &Replica<Pairs>, client: TcpStream) -> io::Result<()> {
    let mut out = client.try_clone()?;
    for line in BufReader::new(client).lines() {
        let line = line?;
        let answer = match line.trim().splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["get", key] => {
                let key = key.to_owned();
                let found = store.read(move |pairs| pairs.0.get(&key).cloned());
                found.map(|value| value.unwrap_or_else(|| "nothing".to_owned()))
            }
            ["add", _, _] if store.version() < 1 => {
                Ok("error: upgrade all stores first".to_owned())
            }
            ["set" | "add", _, _] | ["del", _] => {
                store.propose(line.trim()).map(|_| "ok".to_owned())
            }
            _ => Ok("commands: get KEY, set KEY VALUE, add KEY TEXT, del KEY".to_owned()),
        };
        // The error message says whether the value may have been written.
        writeln!(out, "{}", answer.unwrap_or_else(|error| format!("error: {error}")))?;
    }
    Ok(())
}
