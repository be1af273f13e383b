//! The requests of a backup or a restore to one partition. The client finds the leader and repeats them.

use crate::{Error, Result, pauses};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::logs::LogInfo;
use tidelog_client::reads::Target;
use tidelog_client::wire::ClientRequest;
use tidelog_metadata::Core;
use tidelog_protocol::{
    Bounds, Cursor, Description, Expiry, Export, InvalidReason, Level, Operation, Read, Records, Reply,
    Request, RequestError, Start, Write,
};
use tidelog_types::{At, Authority, Control, CursorName, Import, NodeId, Offset, PartitionId, RecordHeader};

/// The time after which a snapshot that fails again and again is given up.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(120);
/// The most imports of a partition that are in flight.
const WINDOW: usize = 4;
/// The most attempts at one import. An earlier import that a node has put off makes the later ones fail.
const ATTEMPTS_MAX: u32 = 3;

pub(crate) const CORE: &str = "the consistent core";

pub(crate) fn random(client: &Client) -> u64 {
    client.cluster().backend().clock().unique() as u64
}

pub(crate) async fn sleep(client: &Client, time: Duration) {
    client.cluster().backend().clock().sleep(time).await;
}

#[derive(Clone)]
pub(crate) struct RemotePartition {
    client: Client,
    pub(crate) id: PartitionId,
    /// The partition in messages.
    pub(crate) subject: String,
    /// The node whose replica answers by itself, instead of the leader.
    replica: Option<NodeId>,
}

/// A verified entry.
pub(crate) struct VerifiedEntry {
    pub(crate) header: RecordHeader,
    /// Its encoding, with the header.
    pub(crate) bytes: Bytes,
}

impl VerifiedEntry {
    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes[self.header.head_bytes()..][..self.header.payload_len as usize]
    }
}

impl RemotePartition {
    pub(crate) fn core(client: &Client) -> RemotePartition {
        RemotePartition { client: client.clone(), id: PartitionId::CORE, subject: CORE.into(), replica: None }
    }

    /// The partitions of a log, in the order of their numbers.
    pub(crate) fn all_of(client: &Client, log: &LogInfo) -> impl Iterator<Item = RemotePartition> {
        let subject = |number| format!("partition {number} of the log {}", log.name);
        (0u32..).zip(log.partitions.iter()).map(move |(number, id)| RemotePartition {
            client: client.clone(),
            id,
            subject: subject(number),
            replica: None,
        })
    }

    pub(crate) fn replica_on(&self, node: NodeId) -> RemotePartition {
        RemotePartition {
            replica: Some(node),
            subject: format!("{} on node {node}", self.subject),
            ..self.clone()
        }
    }

    /// Sends a request at once.
    fn ask(&self, mut request: ClientRequest) -> impl Future<Output = Result<Reply>> {
        request.target = self.replica.map_or(Target::Leader, Target::Node);
        let sent = self.client.request(request);
        async { sent.await.map_err(Error::of(&self.subject)) }
    }

    fn ask_records(&self, request: ClientRequest) -> impl Future<Output = Result<Records>> {
        let sent = self.ask(request);
        async {
            if let Reply::Records(records) = sent.await? { Ok(*records) } else { Err(self.bad_answer()) }
        }
    }

    /// The error for an answer that is damaged, or is not the one to its request.
    pub(crate) fn bad_answer(&self) -> Error {
        Error::Refused(format!("{}: a node's answer is damaged. Run the command again", self.subject))
    }

    pub(crate) async fn operate(&self, operation: Operation) -> Result<Bounds> {
        let request = ClientRequest::new(Request::operate(self.id, operation));
        if let Reply::Bounds(bounds) = self.ask(request).await? { Ok(bounds) } else { Err(self.bad_answer()) }
    }

    pub(crate) async fn set_cursor(
        &self,
        name: CursorName,
        at: At,
        expiry: Option<Duration>,
    ) -> Result<Bounds> {
        self.operate(Operation::SetCursor {
            name: name.pack(),
            at,
            expiry: expiry.into(),
            by: Authority::Force,
        })
        .await
    }

    pub(crate) async fn describe(&self) -> Result<Description> {
        self.client.partition_by_id(self.id).describe().await.map_err(Error::of(&self.subject))
    }

    pub(crate) async fn bounds(&self) -> Result<Bounds> {
        Ok(self.read(Start::End, None, 1).await?.bounds)
    }

    pub(crate) async fn cursors(&self) -> Result<Vec<Cursor>> {
        if self.replica.is_none() {
            return Ok(self.describe().await?.cursors);
        }
        let cursor = |entry: &VerifiedEntry| {
            let Control::Cursor { name, offset, expiry_ms, .. } = entry.header.control() else { return None };
            Some(Cursor {
                name: name.unpack(),
                offset: offset?,
                bytes: 0,
                expires_in: Expiry(expiry_ms).into(),
            })
        };
        Ok(self.export(Offset::ZERO, Export::Tokens).await?.iter().filter_map(cursor).collect())
    }

    /// Sends a read at once.
    pub(crate) fn read(
        &self,
        from: Start,
        to: Option<Offset>,
        bytes_max: u32,
    ) -> impl Future<Output = Result<Records>> {
        let level = self.replica.map_or(Level::Linearizable, |_| Level::Local);
        self.ask_records(ClientRequest::read_from(self.id, from, to, level).at_most(bytes_max))
    }

    /// The entries of an answer. Over the network they come in one piece.
    pub(crate) fn entries(&self, answer: Records) -> impl Iterator<Item = Result<VerifiedEntry>> {
        let mut rest = answer.records.into_iter().next().unwrap_or_default();
        std::iter::from_fn(move || {
            (!rest.is_empty()).then(|| {
                let (header, _) = RecordHeader::decode_record(&rest).map_err(|_| self.bad_answer())?;
                Ok(VerifiedEntry { header, bytes: rest.split_to(header.record_bytes()) })
            })
        })
    }

    async fn ask_export(&self, end: Offset, part: Export) -> Result<Records> {
        let end = self.replica.is_none().then_some(end);
        self.ask_records(ClientRequest::new(Request::Read(Read::Export { partition: self.id, end, part })))
            .await
    }

    pub(crate) async fn export(&self, end: Offset, part: Export) -> Result<Vec<VerifiedEntry>> {
        self.entries(self.ask_export(end, part).await?).collect()
    }

    /// Waits until the leader's state machine holds the records below `end`. Returns false if there is none.
    pub(crate) async fn await_state(&self, end: Offset) -> Result<bool> {
        loop {
            match self.ask_export(end, Export::Applied).await {
                Ok(applied) if applied.offsets.end < end => {
                    sleep(&self.client, Duration::from_millis(100)).await
                }
                Err(error) if error.is_invalid(InvalidReason::NoStateMachine) => return Ok(false),
                applied => return applied.map(|_| true),
            }
        }
    }

    /// Repeats the copy of a snapshot whose leader is lost, or whose state machine gives none for a while.
    pub(crate) async fn patiently<T, F: Future<Output = Result<T>>>(
        &self,
        copy: impl Fn() -> F,
    ) -> Result<T> {
        let (now, mut first) = (|| self.client.cluster().backend().clock().now(), None);
        for (failures, pause) in (1..).zip(pauses()) {
            let error = match copy().await {
                Ok(copied) => return Ok(copied),
                Err(error) => error,
            };
            let may_pass = error.is_invalid(InvalidReason::Other)
                || matches!(&error, Error::Cluster { error, .. } if error.is_worth_a_retry());
            if !may_pass
                || now().since(*first.get_or_insert_with(now)) > SNAPSHOT_PATIENCE && failures > ATTEMPTS_MAX
            {
                return Err(error);
            }
            sleep(&self.client, pause).await;
        }
        copy().await
    }

    /// Returns a state of the consistent core that has every acknowledged command, and the header of its pieces.
    pub(crate) async fn read_core(&self) -> Result<(Core, RecordHeader)> {
        let end = self.bounds().await?.end;
        let pieces: Vec<_> = self.patiently(|| self.snapshot(end).try_collect()).await?;
        let bytes = Vec::from_iter(pieces.iter().map(|(_, piece)| piece.payload())).concat();
        let mut core = Core::default();
        let other = |error| Error::Refused(format!("{error}: use the version that the nodes run"));
        core.restore(&mut &bytes[..]).map_err(other)?;
        Ok((core, pieces[0].1.header))
    }

    /// The numbered pieces of a new snapshot that holds at least the records below `end`.
    pub(crate) fn snapshot(&self, end: Offset) -> impl Stream<Item = Result<(u64, VerifiedEntry)>> {
        let name = random(&self.client);
        stream::try_unfold(Some((0, None)), move |next| async move {
            let Some((piece, first)) = next else { return Ok(None) };
            let entry = self
                .export(end, Export::State { name, piece })
                .await?
                .pop()
                .ok_or_else(|| self.bad_answer())?;
            // A repeated first request can begin a snapshot of this name on two nodes.
            let taken = entry.header.index;
            if first.is_some_and(|first| first != taken) {
                return Err(self.bad_answer());
            }
            let next = (entry.payload().len() == Import::PIECE_BYTES).then_some((piece + 1, Some(taken)));
            Ok(Some(((piece, entry), next)))
        })
    }

    /// Imports runs of entries in their order.
    pub(crate) async fn import(&self, mut runs: &[Bytes]) -> Result<()> {
        let send = |run: &Bytes| {
            self.ask(ClientRequest::new(Request::Write(Write::Import {
                partition: self.id,
                entries: run.clone(),
            })))
        };
        let mut attempts = 0;
        while !runs.is_empty() {
            let mut answers = stream::iter(runs).map(send).buffered(WINDOW);
            attempts += 1;
            while let Some(answer) = answers.next().await {
                use tidelog_client::Error::{Full, Refused, Unknown};
                match answer {
                    Ok(_) => (runs, attempts) = (&runs[1..], 0),
                    Err(Error::Cluster {
                        error: Full | Unknown { .. } | Refused(RequestError::Mismatch { .. }),
                        ..
                    }) if attempts < ATTEMPTS_MAX => break,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
