//! The requests that a backup or a restore sends to one partition. The client finds the leader and handles retries.
//!
//! The consistent core is addressed as a partition too.

use crate::{Error, Result, retry_delays};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::internal::{PageFetcher, PageRead};
use tidelog_client::logs::LogInfo;
use tidelog_client::reads::Target;
use tidelog_client::wire::ClientRequest;
use tidelog_metadata::Core;
use tidelog_protocol::{
    Bounds, ConsistencyLevel, Cursor, Description, Expiry, Export, InvalidReason, Operation, Read, Records,
    Reply, Request, RequestError, Start, Write,
};
use tidelog_types::{
    Authority, Control, CursorName, Import, NodeId, Offset, OffsetAndEpoch, PartitionId, RecordHeader,
};

/// How long to keep retrying a snapshot that fails repeatedly.
const SNAPSHOT_RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of in-flight import requests per partition.
const IMPORTS_IN_FLIGHT_MAX: usize = 4;
/// The maximum number of attempts at one import request. Retries are needed because imports are pipelined and must
/// arrive in order, so later imports fail if a node has deferred an earlier one. A snapshot is also tried more often
/// than this before its timeout applies.
const ATTEMPTS_MAX: u32 = 3;

/// How error messages refer to the consistent core.
pub(crate) const CORE_SUBJECT: &str = "the consistent core";

/// Returns a random number from the client's backend, so that simulated runs stay deterministic.
pub(crate) fn random(client: &Client) -> u64 {
    // A simulated clock's ids have the same lower half in every process, and the same upper half within a process.
    let id = client.cluster().backend().clock().unique_id();
    (id >> 64) as u64 ^ id as u64
}

/// Sleeps on the client's clock, which may be simulated.
pub(crate) async fn sleep(client: &Client, time: Duration) {
    client.cluster().backend().clock().sleep(time).await;
}

/// A handle for sending requests to one partition.
#[derive(Clone)]
pub(crate) struct RemotePartition {
    pub(crate) client: Client,
    pub(crate) id: PartitionId,
    /// How error messages refer to the partition.
    pub(crate) subject: String,
    /// If set, requests go to the replica on this node, which responds from its local state, instead of to the leader.
    replica: Option<NodeId>,
}

/// A log entry whose checksum has been verified.
pub(crate) struct VerifiedEntry {
    pub(crate) header: RecordHeader,
    /// The encoded entry, including its header.
    pub(crate) bytes: Bytes,
}

impl VerifiedEntry {
    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes[self.header.header_bytes()..][..self.header.payload_len as usize]
    }
}

impl RemotePartition {
    pub(crate) fn core(client: &Client) -> RemotePartition {
        RemotePartition {
            client: client.clone(),
            id: PartitionId::CORE,
            subject: CORE_SUBJECT.into(),
            replica: None,
        }
    }

    /// Returns the partitions of a log, in partition order.
    pub(crate) fn for_log(client: &Client, log: &LogInfo) -> impl Iterator<Item = RemotePartition> {
        let subject = |number| format!("partition {number} of the log {}", log.name);
        (0u32..).zip(log.partitions.iter()).map(move |(number, id)| RemotePartition {
            client: client.clone(),
            id,
            subject: subject(number),
            replica: None,
        })
    }

    /// Returns a handle that reads from the replica on `node`, without a quorum.
    pub(crate) fn replica_on(&self, node: NodeId) -> RemotePartition {
        RemotePartition {
            replica: Some(node),
            subject: format!("{} on node {node}", self.subject),
            ..self.clone()
        }
    }

    /// Sends a request immediately, without waiting for the returned future to be polled.
    fn send(&self, mut request: ClientRequest) -> impl Future<Output = Result<Reply>> {
        request.target = self.target();
        let response = self.client.request(request);
        async { response.await.map_err(Error::with_subject(&self.subject)) }
    }

    fn request_records(&self, request: ClientRequest) -> impl Future<Output = Result<Records>> {
        let response = self.send(request);
        async {
            if let Reply::Records(records) = response.await? {
                Ok(*records)
            } else {
                Err(self.bad_response())
            }
        }
    }

    /// Returns the error for a response that is corrupt or does not match its request.
    pub(crate) fn bad_response(&self) -> Error {
        Error::Rejected(format!(
            "{}: a node returned a corrupt or unexpected response. Run the command again",
            self.subject
        ))
    }

    /// Returns the error for records below `end` that compaction has replaced during the backup. It counts as a trim,
    /// so the backup begins again.
    pub(crate) fn compacted_error(&self, end: Offset) -> Error {
        Error::with_subject(&self.subject)(RequestError::Truncated { first: end }.into())
    }

    /// Executes `operation`, and returns the partition's bounds (its start and end offsets).
    pub(crate) async fn execute(&self, operation: Operation) -> Result<Bounds> {
        let request = ClientRequest::new(Request::operate(self.id, operation));
        if let Reply::Bounds(bounds) = self.send(request).await? {
            Ok(bounds)
        } else {
            Err(self.bad_response())
        }
    }

    /// Creates or moves a cursor, regardless of its fencing token.
    pub(crate) async fn set_cursor(
        &self,
        name: CursorName,
        position: OffsetAndEpoch,
        expiry: Option<Duration>,
    ) -> Result<Bounds> {
        self.execute(Operation::SetCursor {
            name: name.pack(),
            at: position,
            expiry: expiry.into(),
            by: Authority::Force,
        })
        .await
    }

    pub(crate) async fn describe(&self) -> Result<Description> {
        self.client.partition_by_id(self.id).describe().await.map_err(Error::with_subject(&self.subject))
    }

    pub(crate) async fn bounds(&self) -> Result<Bounds> {
        Ok(self.read(Start::End, None, /* bytes_max */ 1).await?.bounds)
    }

    pub(crate) async fn cursors(&self) -> Result<Vec<Cursor>> {
        if self.replica.is_none() {
            return Ok(self.describe().await?.cursors);
        }
        // `describe` needs the leader. A single replica returns its cursors as part of its export of fencing tokens.
        let parse_cursor = |entry: &VerifiedEntry| {
            let Control::Cursor { name, offset, expiry_ms, .. } = entry.header.control() else { return None };
            Some(Cursor {
                name: name.unpack(),
                offset: offset?,
                bytes: 0,
                expires_in: Expiry(expiry_ms).into(),
            })
        };
        Ok(self.export(Offset::ZERO, Export::Tokens).await?.iter().filter_map(parse_cursor).collect())
    }

    /// Sends a read request immediately, without waiting for the returned future to be polled.
    pub(crate) fn read(
        &self,
        from: Start,
        to: Option<Offset>,
        bytes_max: u32,
    ) -> impl Future<Output = Result<Records>> {
        self.request_records(
            ClientRequest::read_from(self.id, from, to, self.consistency()).with_bytes_max(bytes_max),
        )
    }

    /// Returns a fetcher for a long sequence of [reads](Self::page_read), which reads ahead if the node is far away.
    pub(crate) fn page_fetcher(&self) -> PageFetcher {
        PageFetcher::new(self.client.partition_by_id(self.id).at(self.target()))
    }

    pub(crate) fn page_read(&self, from: Offset, to: Offset, bytes_max: u32) -> PageRead {
        PageRead::new(from.into(), Some(to), bytes_max, self.consistency())
    }

    fn consistency(&self) -> ConsistencyLevel {
        self.replica.map_or(ConsistencyLevel::Linearizable, |_| ConsistencyLevel::Local)
    }

    fn target(&self) -> Target {
        self.replica.map_or(Target::Leader, Target::Node)
    }

    /// Decodes and verifies the entries in a response. A response that arrived over the network has them all in one
    /// buffer.
    pub(crate) fn entries(&self, response: Records) -> impl Iterator<Item = Result<VerifiedEntry>> {
        let mut remaining = response.records.into_iter().next().unwrap_or_default();
        std::iter::from_fn(move || {
            (!remaining.is_empty()).then(|| {
                let (header, _) = RecordHeader::decode_record(&remaining).map_err(|_| self.bad_response())?;
                Ok(VerifiedEntry { header, bytes: remaining.split_to(header.record_bytes()) })
            })
        })
    }

    /// Requests a `part` of the partition's state that cannot be read as records. The leader's response reflects at
    /// least the records below `end`, whereas a single replica responds with whatever it has.
    async fn request_export(&self, end: Offset, part: Export) -> Result<Records> {
        let end = self.replica.is_none().then_some(end);
        self.request_records(ClientRequest::new(Request::Read(Read::Export {
            partition: self.id,
            end,
            part,
        })))
        .await
    }

    pub(crate) async fn export(&self, end: Offset, part: Export) -> Result<Vec<VerifiedEntry>> {
        self.entries(self.request_export(end, part).await?).collect()
    }

    /// Waits until the leader's state machine has applied the records below `end`. Returns false if the leader has no
    /// state machine.
    pub(crate) async fn await_state(&self, end: Offset) -> Result<bool> {
        loop {
            match self.request_export(end, Export::Applied).await {
                Ok(applied) if applied.offsets.end < end => {
                    sleep(&self.client, Duration::from_millis(100)).await
                }
                Err(error) if error.is_invalid(InvalidReason::NoStateMachine) => return Ok(false),
                applied => return applied.map(|_| true),
            }
        }
    }

    /// Runs `copy`, which copies a snapshot, and retries it if the leader is lost or the state machine is temporarily
    /// unable to provide a snapshot.
    pub(crate) async fn retry_snapshot<T, F: Future<Output = Result<T>>>(
        &self,
        copy: impl Fn() -> F,
    ) -> Result<T> {
        let now = || self.client.cluster().backend().clock().now();
        let mut first_failure_at = None;
        for (failures, delay) in (1..).zip(retry_delays()) {
            let error = match copy().await {
                Ok(copied) => return Ok(copied),
                Err(error) => error,
            };
            // A node responds with `InvalidReason::Other` if the snapshot must be started again.
            let is_transient = error.is_invalid(InvalidReason::Other)
                || matches!(&error, Error::Cluster { error, .. } if error.is_retryable());
            if !is_transient
                || now().since(*first_failure_at.get_or_insert_with(now)) > SNAPSHOT_RETRY_TIMEOUT
                    && failures > ATTEMPTS_MAX
            {
                return Err(error);
            }
            sleep(&self.client, delay).await;
        }
        copy().await
    }

    /// Returns a copy of the consistent core that reflects every acknowledged command, and the header of its snapshot's
    /// first chunk.
    pub(crate) async fn read_core(&self) -> Result<(Core, RecordHeader)> {
        let end = self.bounds().await?.end;
        let chunks: Vec<_> = self.retry_snapshot(|| self.snapshot(end).try_collect()).await?;
        let bytes = Vec::from_iter(chunks.iter().map(|(_, chunk)| chunk.payload())).concat();
        let mut core = Core::default();
        let version_error =
            |error| Error::Rejected(format!("{error}: use the same version of Tidelog as the nodes"));
        core.restore(&mut &bytes[..]).map_err(version_error)?;
        let (_, first_chunk) = &chunks[0];
        Ok((core, first_chunk.header))
    }

    /// Streams the numbered chunks of a new snapshot that covers at least the records below `end`.
    pub(crate) fn snapshot(&self, end: Offset) -> impl Stream<Item = Result<(u64, VerifiedEntry)>> {
        let snapshot_id = random(&self.client);
        // The state is the number of the next chunk and the log index that the first chunk reported, or `None` after
        // the last chunk.
        stream::try_unfold(Some((0, None)), move |next| async move {
            let Some((chunk, first_index)) = next else { return Ok(None) };
            let entry = self
                .export(end, Export::State { snapshot_id, chunk })
                .await?
                .pop()
                .ok_or_else(|| self.bad_response())?;
            // If the first request was retried, two nodes may each have started a snapshot with this id.
            let snapshot_index = entry.header.index;
            if first_index.is_some_and(|first_index| first_index != snapshot_index) {
                return Err(self.bad_response());
            }
            // Only the last chunk is shorter than `CHUNK_BYTES`.
            let next =
                (entry.payload().len() == Import::CHUNK_BYTES).then_some((chunk + 1, Some(snapshot_index)));
            Ok(Some(((chunk, entry), next)))
        })
    }

    /// Imports batches of entries, in order. An import writes saved entries at their original offsets, so it is safe to
    /// repeat.
    pub(crate) async fn import(&self, mut batches: &[Bytes]) -> Result<()> {
        let send = |batch: &Bytes| {
            self.send(ClientRequest::new(Request::Write(Write::Import {
                partition: self.id,
                entries: batch.clone(),
            })))
        };
        let mut attempts = 0;
        while !batches.is_empty() {
            let mut responses = stream::iter(batches).map(send).buffered(IMPORTS_IN_FLIGHT_MAX);
            attempts += 1;
            while let Some(response) = responses.next().await {
                use tidelog_client::Error::{Full, Rejected, Unknown};
                match response {
                    Ok(_) => (batches, attempts) = (&batches[1..], 0),
                    // Resend from the first unconfirmed batch if the client's queue was full, the outcome is unknown,
                    // or the batch did not arrive at the end of the log.
                    Err(Error::Cluster {
                        error: Full | Unknown { .. } | Rejected(RequestError::Mismatch { .. }),
                        ..
                    }) if attempts < ATTEMPTS_MAX => break,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
