//! `SENTINEL`, for clients that use it to fail over to another store.
//!
//! Many client libraries support Redis Sentinel: they ask a sentinel for the server's address,
//! and do so again when they lose the connection. Every store acts as a sentinel and returns
//! its own address, as long as it is in touch with the cluster. If not, clients with a list of all
//! stores try the next one. `server/failover` makes them ask again.
//!
//! That address is `--advertise-clients`, or else the host name in `--listen`, or else the one in
//! the TLS handshake, or else the address on which the store has accepted the connection.

use bytes::Bytes;
use raftstore::transport::tls;

use crate::options::{host_of, port_of};
use crate::server::StoreInfo;
use crate::server::commands::admin::help;
use crate::server::commands::{Context, Failure, is};
use crate::server::state::ClientState;

/// The service name that clients must ask for.
const NAME: &str = "raftkv";

const HELP: &[&str] = &[
    "GET-MASTER-ADDR-BY-NAME raftkv -- returns the address of this store, if it can reach a leader",
    "MASTERS -- returns the address and further information",
];

pub(super) fn sentinel(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let status = ctx.world.backend.status();
    let (ip, port) = address(&status, ctx.session);
    let port = port.to_string();
    let can_serve = ctx.world.failover.can_serve(&status, ctx.world.now);
    let known = |name: &Bytes| match is(name, NAME) {
        true => Ok(()),
        false => Err(Failure::new(format!("ERR No such master with that name; it is {NAME}"))),
    };
    let flags = if can_serve { "master" } else { "master,s_down,o_down" };
    let state = [
        ("name", NAME),
        ("ip", &ip),
        ("port", &port),
        ("flags", flags),
        ("num-slaves", "0"),
        ("num-other-sentinels", "0"),
        ("quorum", "1"),
    ];
    match &args[1..] {
        [sub] if is(sub, "HELP") => ctx.answer(|w| help(w, HELP)),
        [sub, name] if is(sub, "GET-MASTER-ADDR-BY-NAME") => {
            if !can_serve || !is(name, NAME) {
                ctx.answer(|w| {
                    w.no_list();
                });
                return Ok(());
            }
            ctx.world.failover.has_named_itself = true;
            ctx.answer(|w| {
                w.list(2);
                w.string(ip.as_bytes());
                w.string(port.as_bytes());
            });
        }
        [sub, rest @ ..]
            if is(sub, "MASTERS") && rest.is_empty() || is(sub, "MASTER") && rest.len() == 1 =>
        {
            rest.iter().try_for_each(known)?;
            ctx.world.failover.has_named_itself |= can_serve;
            ctx.answer(|w| {
                if rest.is_empty() {
                    w.list(1);
                }
                w.map(state.len());
                for (name, value) in state {
                    w.string(name.as_bytes());
                    w.string(value.as_bytes());
                }
            });
        }
        // Clients already have a list of all stores, and can use any of them.
        [sub, name] if ["SENTINELS", "REPLICAS", "SLAVES"].iter().any(|word| is(sub, word)) => {
            known(name)?;
            ctx.answer(|w| w.list(0));
        }
        _ => return Err(Failure::SYNTAX),
    }
    Ok(())
}

/// Returns the host and port at which this client reaches the store.
fn address(status: &StoreInfo, client: &ClientState) -> (String, u16) {
    if let Some(address) = &status.advertised {
        return (host_of(address).to_owned(), port_of(address));
    }

    // The certificate may be valid for the name that the client has used, but not for our IP
    // address. The name that all stores share leads nowhere.
    let named = client.server_name.as_deref().filter(|name| *name != tls::NAME);
    let host = named.map_or_else(|| client.local.ip().to_canonical().to_string(), str::to_owned);
    (host, client.local.port())
}

/// `ROLE`. Clients can write to any store, so each claims to be a master.
pub(super) fn role(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    ctx.answer(|w| {
        w.list(3);
        w.string(b"master");
        w.integer(0);
        w.list(0);
    });
    Ok(())
}
