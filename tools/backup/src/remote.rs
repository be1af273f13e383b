//! The requests of a backup or a restore to one partition. The client finds the leader and repeats them.

use crate::{Error, Result};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, LogInfo};
use tidelog_protocol::{
    Description, Export, Level, Operation, Read, Records, Reply, Request, RequestError, Start, Write,
};
use tidelog_types::{Import, Offset, PartitionId, RecordHeader};

/// The most imports of a partition that are in flight.
const WINDOW: usize = 4;
/// The most attempts at one import. An earlier import that a node has put off makes the later ones fail.
const ATTEMPTS_MAX: u32 = 3;

pub(crate) const CORE: &str = "the consistent core";

#[derive(Clone)]
pub(crate) struct RemotePartition {
    client: Client,
    pub(crate) id: PartitionId,
    /// The partition in messages.
    pub(crate) subject: String,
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
        RemotePartition { client: client.clone(), id: PartitionId::CORE, subject: CORE.into() }
    }

    /// The partitions of a log, in the order of their numbers.
    pub(crate) fn all_of(client: &Client, log: &LogInfo) -> impl Iterator<Item = RemotePartition> {
        let subject = |number| format!("partition {number} of the log {}", log.name);
        (0u32..).zip(log.partitions.iter()).map(move |(number, id)| RemotePartition {
            client: client.clone(),
            id,
            subject: subject(number),
        })
    }

    /// Sends a request at once.
    fn ask(&self, request: ClientRequest) -> impl Future<Output = Result<Reply>> {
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

    pub(crate) async fn operate(&self, operation: Operation) -> Result<()> {
        self.ask(ClientRequest::new(Request::Write(Write::Operate { partition: self.id, operation })))
            .await
            .map(drop)
    }

    pub(crate) async fn describe(&self) -> Result<Description> {
        self.client.partition_by_id(self.id).describe().await.map_err(Error::of(&self.subject))
    }

    /// Sends a linearizable read at once.
    pub(crate) fn read(
        &self,
        from: Start,
        to: Option<Offset>,
        bytes_max: u32,
    ) -> impl Future<Output = Result<Records>> {
        self.ask_records(ClientRequest::read_from(self.id, from, to, Level::Linearizable).at_most(bytes_max))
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

    pub(crate) async fn export(&self, end: Offset, part: Export) -> Result<Vec<VerifiedEntry>> {
        let request = ClientRequest::new(Request::Read(Read::Export { partition: self.id, end, part }));
        self.entries(self.ask_records(request).await?).collect()
    }

    /// The numbered pieces of a new snapshot that holds at least the records below `end`.
    pub(crate) fn snapshot(&self, end: Offset) -> impl Stream<Item = Result<(u64, VerifiedEntry)>> {
        let name = self.client.cluster().backend().clock().unique() as u64;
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
