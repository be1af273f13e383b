//! The transport of the openraft test cluster, between nodes and from clients: requests and responses over Unix
//! sockets. Each message consists of a four-byte length followed by a MessagePack value.

use crate::state_machine::Counts;
use crate::{Record, Types};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{EmptyNode, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// An [`AppendResult`], which openraft does not serialize, without the optional hint of a conflict.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Accepted(Option<LogIdOf<Types>>),
    Conflict(LogIdOf<Types>),
    HigherVote(VoteOf<Types>),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> AppendResponse {
        match result {
            Ok(last) => AppendResponse::Accepted(last),
            Err(AppendError::Conflict { log_id, .. }) => AppendResponse::Conflict(log_id),
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    /// Installs a snapshot. The fields are the sender's vote, and the snapshot's metadata and data.
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, Counts),
    /// Proposes a client's record. The response is the number of records applied from the same writer.
    Write(Record),
    /// Reads the node's state machine. The response is its [`Counts`]: the number of records applied from each writer.
    Counts,
    /// Makes the leader benchmark itself with `writers` concurrent writers for `time`. The response is the result, a
    /// [`Round`](crate::node::Round).
    Measure {
        writers: u64,
        time: Duration,
    },
}

pub fn socket_path(dir: &Path, node: u64) -> PathBuf {
    dir.join(format!("{node}.socket"))
}

pub fn encode_frame(value: &impl Serialize) -> Vec<u8> {
    let mut frame = vec![0; 4];
    rmp_serde::encode::write_named(&mut frame, value).expect("encoding into a vector cannot fail");
    let len = u32::try_from(frame.len() - 4).expect("a frame is smaller than 4 GiB");
    frame[..4].copy_from_slice(&len.to_be_bytes());
    frame
}

/// Reads and decodes one frame.
pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut bytes).await?;
    rmp_serde::from_slice(&bytes).map_err(io::Error::other)
}

/// A connection to a node, which is re-established after an error.
pub struct Peer {
    socket: PathBuf,
    stream: Option<UnixStream>,
}

impl Peer {
    pub fn new(dir: &Path, node: u64) -> Peer {
        Peer { socket: socket_path(dir, node), stream: None }
    }

    pub async fn call<T: DeserializeOwned>(&mut self, request: Request) -> io::Result<T> {
        // Take the stream out of `self`, so that a call that fails or is cancelled also closes its connection.
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => UnixStream::connect(&self.socket).await?,
        };
        stream.write_all(&encode_frame(&request)).await?;
        let response: Result<T, String> = receive(&mut stream).await?;
        self.stream = Some(stream);
        response.map_err(io::Error::other)
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Counts;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Ok(match self.call(Request::Append(request)).await.map_err(|error| Unreachable::new(&error))? {
            AppendResponse::Accepted(last) => Ok(last),
            AppendResponse::Conflict(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Request::Vote(request)).await.map_err(|error| Unreachable::new(&error))?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Counts>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let request = Request::Snapshot(vote, snapshot.meta, snapshot.snapshot);
        Ok(self.call(request).await.map_err(|error| Unreachable::new(&error))?)
    }
}

/// Creates openraft's connections to other nodes. The field is the directory with the sockets of all nodes.
pub struct Network(pub PathBuf);

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, node: u64, _: &EmptyNode) -> Peer {
        Peer::new(&self.0, node)
    }
}
