//! Executes the commands of a client. Those that need a connection are in the modules below.

mod admin;
mod catalog;
mod ctl;
mod info;
mod ranges;
mod scripts;
mod sentinel;
mod transactions;

pub(crate) use ctl::HELP as CTL_HELP;

use bytes::Bytes;
use kv_db::redis::arguments::{Failure, integer, is, key};
use kv_db::redis::resp::{Output, Version, Writer};
use kv_db::redis::table::{ClientCommand, Handler, InTransaction, Spec};

use crate::limits;
use crate::server::pipeline::Pipeline;
use crate::server::replies::Watches;
use crate::server::state::{ClientState, DENIED, ServerState, Transaction};

pub(crate) struct Context<'a> {
    pub(crate) session: &'a mut ClientState,
    pub(crate) world: &'a mut ServerState,
    pub(crate) batch: &'a mut Pipeline,
    pub(crate) output: &'a mut Output,
}

impl Context<'_> {
    /// Executes a command, or adds it to the current transaction. Errors are sent to the client.
    pub(crate) fn run(&mut self, spec: Option<&'static Spec>, args: &mut Vec<Bytes>) {
        self.world.counters.commands += 1;
        if self.session.is_denied {
            return self.deny();
        }
        self.session.expect(spec);
        if let Err(failure) = self.execute_or_queue(spec, args) {
            // The client won't read this error, so it would take each later reply for the next one.
            self.session.closing |= asks_for_silence(args);
            self.fail(&failure);
        }
    }

    /// Answers a client that needs a password although none is set.
    #[cold]
    fn deny(&mut self) {
        if !std::mem::replace(&mut self.session.is_rejected, true) {
            self.world.counters.rejected += 1;
            // A client that has already closed its socket can't read the error.
            if let Some(remark) = self.world.denials.admit(self.world.started.elapsed()) {
                log::warn!(
                    "rejected the commands of {}, which is another account, or has closed its connection too \
                     early to tell. To serve it, set --password-file FILE, and give it that password{remark}",
                    self.session.peer
                );
            }
        }
        self.answer(|w| w.raw(DENIED));
    }

    /// Returns an error if the command is rejected without being executed.
    fn execute_or_queue(
        &mut self,
        spec: Option<&'static Spec>,
        args: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        let spec = spec.ok_or_else(|| Failure::unknown_command(args))?;
        if spec.name == "exec" && args.len() > 1 {
            self.session.transaction = None;
            self.session.watches = Watches::default();
            return Err(Failure::new(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            ));
        }
        let subcommand = spec.check(args)?;
        if !self.session.is_authenticated && !spec.is_public() {
            return Err(Failure::new("NOAUTH Authentication required."));
        }
        self.session.last_command = spec.name;
        self.session.last_subcommand = subcommand;
        match (&mut self.session.transaction, spec.in_transaction) {
            (Some(transaction), InTransaction::Queued) => {
                queue(transaction, spec, args)?;
                self.answer(|w| w.raw(b"+QUEUED\r\n"));
            }
            (Some(_), InTransaction::Refused) => {
                return Err(Failure::new("ERR Command not allowed inside a transaction"));
            }
            _ => self.carry_out(spec, args),
        }
        Ok(())
    }

    /// Sends an error to the client, and marks the current transaction (if any) as broken.
    pub(crate) fn fail(&mut self, failure: &Failure) {
        if self.session.is_denied {
            return self.deny();
        }
        self.session.break_transaction();
        self.answer(|w| w.error(&failure.0));
    }

    /// Executes a command with a valid number of arguments.
    fn carry_out(&mut self, spec: &Spec, args: &[Bytes]) {
        let mark = self.batch.mark();
        if let Err(failure) = self.handle(spec, args) {
            self.batch.go_back(mark);
            self.answer(|w| w.error(&failure.0));
        }
    }

    #[inline]
    fn handle(&mut self, spec: &Spec, args: &[Bytes]) -> Result<(), Failure> {
        if self.session.names.wants_other_database && spec.uses_keys() {
            return Err(Failure::OTHER_DATABASE);
        }

        match spec.run {
            Handler::Keys(translate) => self.batch.translate(translate, args),
            Handler::Computed(_) => scripts::compute(self, spec, args),
            Handler::Client(command) => handler(command)(self, args),
        }
    }

    /// Sends a reply that doesn't need the store, but still has to wait for earlier commands.
    pub(crate) fn answer(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        if self.batch.is_empty() {
            write(&mut self.output.writer(self.session.version));
        } else {
            self.batch.ready(encoded(self.session.version, write));
        }
    }

    pub(crate) fn ok(&mut self) {
        self.answer(|w| w.raw(b"+OK\r\n"));
    }
}

/// Matches `CLIENT REPLY SKIP` and `CLIENT REPLY OFF`.
fn asks_for_silence(args: &[Bytes]) -> bool {
    matches!(args, [name, sub, mode] if is(name, "CLIENT") && is(sub, "REPLY") && (is(mode, "SKIP") || is(mode, "OFF")))
}

fn handler(command: ClientCommand) -> fn(&mut Context<'_>, &[Bytes]) -> Result<(), Failure> {
    match command {
        ClientCommand::Auth => admin::auth,
        ClientCommand::Backup => admin::backup,
        ClientCommand::Call => transactions::call,
        ClientCommand::Client => admin::client,
        ClientCommand::Command => catalog::command,
        ClientCommand::Config => admin::config,
        ClientCommand::Ctl => ctl::ctl,
        ClientCommand::Discard => transactions::discard,
        ClientCommand::Echo => admin::echo,
        ClientCommand::Eval => scripts::eval,
        ClientCommand::EvalRo => scripts::eval_ro,
        ClientCommand::Evalsha => scripts::evalsha,
        ClientCommand::EvalshaRo => scripts::evalsha_ro,
        ClientCommand::Exec => transactions::exec,
        ClientCommand::Hello => admin::hello,
        ClientCommand::Info => info::info,
        ClientCommand::Keys => ranges::keys,
        ClientCommand::Multi => transactions::multi,
        ClientCommand::Once => transactions::once,
        ClientCommand::Ping => admin::ping,
        ClientCommand::Quit => admin::quit,
        ClientCommand::Reset => admin::reset,
        ClientCommand::Role => sentinel::role,
        ClientCommand::Scan => ranges::scan,
        ClientCommand::Script => scripts::script,
        ClientCommand::Select => admin::select,
        ClientCommand::Sentinel => sentinel::sentinel,
        ClientCommand::Session => transactions::session,
        ClientCommand::Time => admin::time,
        ClientCommand::Unwatch => transactions::unwatch,
        ClientCommand::Watch => transactions::watch,
    }
}

fn encoded(version: Version, write: impl FnOnce(&mut Writer<'_>)) -> Bytes {
    let mut output = Output::default();
    write(&mut output.writer(version));
    output.into_bytes()
}

fn queue(
    transaction: &mut Transaction,
    spec: &'static Spec,
    args: &mut Vec<Bytes>,
) -> Result<(), Failure> {
    transaction.bytes += args.iter().map(|arg| arg.len() + 16).sum::<usize>();
    if transaction.bytes > limits::REQUEST_BYTES_MAX {
        let max = limits::REQUEST_BYTES_MAX;
        return Err(Failure::new(format!("ERR transaction is larger than {max} bytes")));
    }
    // Copy the arguments, or they would keep the entire input buffer in memory.
    let own: Vec<Bytes> = args.drain(..).map(|arg| Bytes::copy_from_slice(&arg)).collect();
    let allocated = own.iter().map(|arg| arg.len().next_multiple_of(16)).sum::<usize>();
    transaction.args_bytes += allocated + own.capacity() * size_of::<Bytes>();
    transaction.queued.push((spec, own));
    Ok(())
}
