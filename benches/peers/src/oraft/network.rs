//! openraft's network: calls of the other node, with or without a delay. Appends are streamed, so
//! the leader doesn't wait for a reply before it sends the next one.

use super::{Node, Snapshot, T};
use crate::delay::{DelayLine, RoundTrip};
use futures::channel::mpsc::unbounded;
use futures::{future, stream, Stream, StreamExt, TryStreamExt};
use openraft::alias::VoteOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};

/// A line whose messages deliver themselves.
type Line = DelayLine<Box<dyn FnOnce() + Send>>;

#[derive(Clone, Default)]
pub struct Router {
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
    line: Option<Line>,
}

impl Router {
    pub fn new(round_trip: RoundTrip) -> Router {
        Router { nodes: Arc::default(), line: Line::start(round_trip, |deliver| deliver()) }
    }

    pub fn add(&self, id: u64, node: Node) {
        self.nodes.lock().unwrap().insert(id, node);
    }
}

impl RaftNetworkFactory<T> for Router {
    type Network = Link;
    async fn new_client(&mut self, to: u64, _: &openraft::EmptyNode) -> Link {
        Link { node: self.nodes.lock().unwrap()[&to].clone(), line: self.line.clone() }
    }
}

pub struct Link {
    node: Node,
    line: Option<Line>,
}

impl Link {
    /// Returns the messages of a stream, each half a round trip later.
    fn carry<M: Send + 'static>(
        &self,
        messages: impl Stream<Item = M> + Send + 'static,
    ) -> BoxStream<'static, M> {
        let Some(line) = self.line.clone() else { return messages.boxed() };
        let (arrive, arrivals) = unbounded();
        let send_all = messages.for_each(move |message| {
            let arrive = arrive.clone();
            line.send(Box::new(move || _ = arrive.unbounded_send(message)));
            future::ready(())
        });
        // The receiver drives the sending too, which saves a task and its wakeups.
        let sending = stream::once(send_all).filter_map(|()| future::ready(None));
        stream::select(sending, arrivals).boxed()
    }

    /// Runs `call` after half a round trip, and returns its result after the other half.
    async fn call<R: Send + 'static>(&self, call: impl Future<Output = R>) -> R {
        self.carry(stream::iter([()])).next().await;
        let result = call.await;
        self.carry(stream::iter([result])).next().await.expect("the line loses nothing")
    }
}

fn unreachable(error: impl std::error::Error + 'static) -> RPCError<T> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<T> for Link {
    type SnapshotData = u64;

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<T>, RPCError<T>>>, RPCError<T>>>
    where
        S: Stream<Item = AppendEntriesRequest<T>> + OptionalSend + Unpin + 'static,
    {
        let replies = self.node.stream_append(self.carry(appends));
        Box::pin(future::ok(self.carry(replies.map_err(unreachable))))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<T>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<T>, RPCError<T>> {
        self.call(self.node.append_entries(rpc)).await.map_err(unreachable)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<T>,
        _: RPCOption,
    ) -> Result<VoteResponse<T>, RPCError<T>> {
        self.call(self.node.vote(rpc)).await.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<T>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<T>, StreamingError<T>> {
        let installed = self.call(self.node.install_full_snapshot(vote, snapshot)).await;
        installed.map_err(|e| StreamingError::Unreachable(Unreachable::new(&e)))
    }
}
