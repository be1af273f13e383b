//! Replies to clients, and the records that reads return.

use crate::kafka::{INFLATED_BYTES_MAX, KafkaBatch, KafkaBatchError, KafkaRecord};
use crate::{
    AdminReply, Bounds, Description, NodeStatus, RequestError, Routes, TakenOver, UnavailableReason,
};
use bytes::Bytes;
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::record::{RecordError, RecordHeader, RecordKind, in_pieces};
use tidelog_types::{At, BatchHead, Generation, Index, Offset, Offsets, Position, ReplicatedMs, SessionId};

/// The answer to a request.
pub type Response = Result<Reply, RequestError>;

/// The answer to a request that was carried out.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Reply {
    /// The batch is durable on a quorum. [`Appended`] explains the fields.
    Appended {
        /// The offsets of the batch's records.
        offsets: Offsets,
        /// The entry that holds the batch.
        position: Position,
        /// The answer of the partition's state machine to the batch.
        result: Result<Bytes, NoResult>,
    },
    /// The session is open.
    SessionOpened {
        /// Its id.
        session: SessionId,
        /// The position of the entry that opened it.
        position: Position,
    },
    /// Committed records.
    Records(Box<Records>),
    /// A trim, a seal or the change of a cursor is committed.
    Bounds(Bounds),
    /// A take-over is committed.
    TakenOver(TakenOver),
    /// The state of a partition.
    Described(Box<Description>),
    /// An operator's order was carried out.
    Admin(AdminReply),
    /// The answer of a state machine to a query.
    Answer {
        /// Its bytes, at most [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX).
        answer: Bytes,
    },
    /// The nodes, and the leaders of partitions.
    Routes(Arc<Routes>),
    /// The state of a node.
    Status(Box<NodeStatus>),
}

/// The reason why an acknowledged append has no result. **Its records are in the log**, and every replica applies them once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NoResult {
    /// The partition has no state machine, or had none when a writer packed this send with others.
    #[error("the records are in the log, and have no result: the partition has no state machine")]
    NoStateMachine = 0,
    /// The result has more than 32 KiB.
    #[error("the records are applied, but their result has more than 32 KiB: fetch it in pieces, by queries")]
    TooLarge = 1,
    /// The leader could not apply the entry: it was deposed, or its state machine has stopped. A retry in the session may get
    /// the result. A writer has tried that.
    #[error(
        "the records are in the log, but their leader could not apply them: query the state for their effect"
    )]
    NotApplied = 2,
    /// The client's unread answers take all of its share of the node's memory. A retry may get the result, as above.
    #[error(
        "the records are applied, but the node had no memory for their result: have fewer appends in flight"
    )]
    NoRoom = 3,
    /// This is a retry, and the leader no longer has the result. Each shard keeps the newest 16 MiB of results, in memory.
    /// After a restart it has only those of the entries that it has applied again.
    #[error(
        "the records were applied earlier, and their result is no longer kept: query the state for their effect"
    )]
    Forgotten = 4,
}

impl NoResult {
    /// The reasons in the order of their codes.
    pub(crate) const ALL: [NoResult; 5] = [
        NoResult::NoStateMachine,
        NoResult::TooLarge,
        NoResult::NotApplied,
        NoResult::NoRoom,
        NoResult::Forgotten,
    ];
}

/// A batch that was appended. It dereferences to the [`Position`] of its entry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Appended {
    /// The offsets of its records.
    pub offsets: Offsets,
    /// The entry that holds the batch. Small appends may share an entry, so only offsets tell records apart.
    pub position: Position,
    /// The bytes that the partition's state machine has set for the batch, which may be empty, or the reason why there are none.
    pub result: Result<Bytes, NoResult>,
}

impl Appended {
    /// A batch in the entry at `position`, with the state machine's result.
    pub fn new(offsets: Offsets, position: Position, result: Result<Bytes, NoResult>) -> Appended {
        Appended { offsets, position, result }
    }

    /// The place behind the batch.
    pub const fn end(&self) -> At {
        At::new(self.offsets.end, self.position.generation.era())
    }
}

impl core::ops::Deref for Appended {
    type Target = Position;
    fn deref(&self) -> &Position {
        &self.position
    }
}

/// The answer to a read, as it travels: consecutive entries in the WAL's own encoding. The first and the last one may
/// have records outside [`Self::offsets`], which are no part of the answer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Records {
    /// The records of the answer. The next read begins at their end, also if there are none.
    pub offsets: Offsets,
    /// The extent of the partition at the answering node.
    pub bounds: Bounds,
    /// The answering node's high-water mark. A linearizable read is valid for this mark, or for a lower one.
    pub high_water: Index,
    /// The answer reflects everything that was acknowledged longer ago than this. It is `None` if the node does not
    /// know.
    pub staleness: Option<Duration>,
    /// The encoded entries back to back, in one or more pieces. [`in_pieces`] walks over them.
    pub records: Vec<Bytes>,
}

/// The reason why the entries of an answer are not the records that it announces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DamagedAnswer {
    /// An entry does not match its checksums.
    #[error(transparent)]
    Entry(#[from] RecordError),
    /// The entries do not have this record in its place.
    #[error("the record at offset {0} is missing")]
    Missing(Offset),
    /// The batch of a Kafka producer cannot be read.
    #[error(transparent)]
    Kafka(#[from] KafkaBatchError),
}

impl Records {
    /// The records of the answer, checked and decoded. Payloads are slices of the answer, not copies. The batches of Kafka
    /// producers can be far larger than their bytes, so the records end early after 16 MiB of those.
    ///
    /// # Errors
    /// If the bytes were changed between the node's WAL and here.
    pub fn decode(&self) -> Result<Vec<Record>, DamagedAnswer> {
        let (mut out, mut next, mut inflated) = (Vec::new(), self.offsets.start, 0);
        for entry in in_pieces(&self.records) {
            let (header, piece, payload) = entry?;
            header.check(payload)?;
            if header.batch.format == BatchHead::KAFKA {
                inflated += self.decode_kafka(&header, piece.slice_ref(payload), &mut out)?;
                next = self.offsets.start.plus(out.len() as u64);
                if inflated >= INFLATED_BYTES_MAX && !out.is_empty() {
                    return Ok(out);
                }
            }
            let payloads = header.batch.records(payload).filter(|_| header.kind == RecordKind::Data);
            for (offset, payload) in header.offsets().into_iter().zip(payloads) {
                if offset == next && next < self.offsets.end {
                    let RecordHeader { index, generation, timestamp, .. } = header;
                    out.push(Record {
                        offset,
                        index,
                        generation,
                        timestamp,
                        payload: piece.slice_ref(payload),
                        kafka: None,
                    });
                    next = next.next();
                }
            }
        }
        if next < self.offsets.end { Err(DamagedAnswer::Missing(next)) } else { Ok(out) }
    }

    /// Adds the records of a batch that follow those in `out`. Returns the memory that they take.
    #[inline(never)]
    fn decode_kafka(
        &self,
        header: &RecordHeader,
        payload: Bytes,
        out: &mut Vec<Record>,
    ) -> Result<usize, KafkaBatchError> {
        let RecordHeader { index, generation, timestamp, .. } = *header;
        let bytes = KafkaBatch::parse(payload)?.visit(|number, view| {
            let offset = header.offset.plus(number.into());
            if offset == self.offsets.start.plus(out.len() as u64) && offset < self.offsets.end {
                let kafka = Box::new(KafkaRecord::from(view));
                out.push(Record {
                    offset,
                    index,
                    generation,
                    timestamp,
                    payload: kafka.value.clone().unwrap_or_default(),
                    kafka: Some(kafka),
                });
            }
        })?;
        Ok(bytes + header.batch.count as usize * size_of::<(Record, KafkaRecord)>())
    }

    /// The place at which the next read continues.
    pub const fn next(&self) -> At {
        At::new(self.offsets.end, self.bounds.era)
    }
}

/// One committed record.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Record {
    /// Its offset.
    pub offset: Offset,
    /// The index of the entry that holds it. The records of one batch have the same index, and so may those of small appends
    /// that came together.
    pub index: Index,
    /// The generation of the leader that appended it.
    pub generation: Generation,
    /// The replicated time at which it was appended.
    pub timestamp: ReplicatedMs,
    /// Its payload.
    pub payload: Bytes,
    /// The key, the headers and the timestamp of a record from a Kafka producer. Its value is the payload.
    pub kafka: Option<Box<KafkaRecord>>,
}

impl Record {
    /// The place behind the record.
    pub const fn end(&self) -> At {
        At::new(self.offset.next(), self.generation.era())
    }
}

/// The decoded answer to one read.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page {
    /// The records, with consecutive offsets.
    pub records: Vec<Record>,
    /// The place at which the next read continues.
    pub next: At,
    /// The extent of the partition at the answering node.
    pub bounds: Bounds,
    /// The answering node's high-water mark.
    pub high_water: Index,
    /// The answer reflects everything that was acknowledged longer ago than this; none if that is not known.
    pub staleness: Option<Duration>,
}

impl IntoIterator for Page {
    type Item = Record;
    type IntoIter = std::vec::IntoIter<Record>;
    fn into_iter(self) -> Self::IntoIter {
        self.records.into_iter()
    }
}

impl TryFrom<&Records> for Page {
    type Error = RequestError;

    /// Fails if a record does not decode: its bytes were changed between the WAL and here.
    fn try_from(answer: &Records) -> Result<Page, RequestError> {
        let records = answer.decode().map_err(|e| {
            if let DamagedAnswer::Kafka(why) = e {
                return RequestError::invalid(crate::InvalidReason::Batch, why.to_string());
            }
            let why = format!("a record of the answer is damaged: {e}");
            RequestError::unavailable(UnavailableReason::Unreadable, why)
        })?;
        let Records { bounds, high_water, staleness, .. } = *answer;
        let next = records.last().map_or(answer.next(), |last| At::new(last.offset.next(), bounds.era));
        Ok(Page { records, next, bounds, high_water, staleness })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Batch;
    use tidelog_types::{PartitionId, checksum};

    fn entry(offset: u64, records: &[&str]) -> Bytes {
        let batch = Batch::from_iter(records);
        let header = RecordHeader {
            offset: Offset(offset),
            batch: batch.head(),
            payload_len: batch.payload().len() as u32,
            payload_crc: checksum(batch.payload()),
            ..RecordHeader::new(RecordKind::Data, PartitionId(0))
        };
        let mut bytes = vec![0; header.record_bytes()];
        header.encode(&mut bytes);
        bytes[header.head_bytes()..][..batch.payload().len()].copy_from_slice(batch.payload());
        bytes.into()
    }

    #[test]
    fn an_answer_begins_and_ends_inside_batches_and_has_no_gap() {
        let records = vec![entry(4, &["a", "b", ""]), entry(7, &["d"]), entry(8, &["e", "f"])];
        let mut answer = Records { offsets: Offsets::new(Offset(5), 4), records, ..Records::default() };
        let read: Vec<_> = answer.decode().unwrap().into_iter().map(|r| (r.offset.0, r.payload)).collect();
        assert_eq!(read, [(5, "b".into()), (6, "".into()), (7, "d".into()), (8, "e".into())]);
        answer.records.remove(1);
        assert_eq!(answer.decode(), Err(DamagedAnswer::Missing(Offset(7))));
    }
}
