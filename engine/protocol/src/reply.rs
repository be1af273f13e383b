//! Replies to clients, and the records that reads return.
//!
//! A client appends a batch of records, which is stored in one Raft log *entry*. Records are numbered by offset, while
//! an entry is identified by its `Position`. An `OffsetAndEpoch` adds the partition's recovery epoch to an offset, so a
//! later request can detect that a recovery has lost records.

use crate::carried::visit_entry;
use crate::kafka::{DECOMPRESSED_BYTES_MAX, KafkaBatch, KafkaBatchError, KafkaRecord};
use crate::{
    AdminReply, Bounds, Description, NoResult, NodeStatus, RecordResults, RequestError, Routes,
    UnavailableReason, WriterAcquired,
};
use bytes::Bytes;
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::record::{RecordError, RecordHeader, RecordKind, TrustedHeader, records_in_buffers};
use tidelog_types::{
    BatchHead, Generation, Index, Offset, OffsetAndEpoch, Offsets, Position, ReplicatedMs, SessionId,
};

/// The response to a request: a reply on success, or an error.
pub type Response = Result<Reply, RequestError>;

/// The response to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Reply {
    /// The batch is durable on a quorum. [`Appended`] explains the fields.
    Appended {
        /// The offsets of the batch's records.
        offsets: Offsets,
        /// The entry that holds the batch.
        position: Position,
        /// The results that the partition's state machine returned for the records.
        results: RecordResults,
    },
    /// The session, which makes the client's appends idempotent, is open.
    SessionOpened {
        /// The ID of the session.
        session: SessionId,
        /// The position of the entry that opened it.
        position: Position,
    },
    /// Committed records.
    Records(Box<Records>),
    /// An operation is committed, such as a trim, a seal or the update of a cursor. Holds the partition's resulting
    /// range of committed records.
    Bounds(Bounds),
    /// The client has acquired the partition's writer role, and the entry that fences earlier writers is committed.
    WriterAcquired(WriterAcquired),
    /// The state of a partition.
    Described(Box<Description>),
    /// An admin request succeeded.
    Admin(AdminReply),
    /// The result of a state machine query.
    QueryResult {
        /// The encoded result, at most [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes.
        result: Bytes,
    },
    /// The cluster's nodes and the leaders of a range of partitions.
    Routes(Arc<Routes>),
    /// The state of a node.
    Status(Box<NodeStatus>),
}

/// A batch that was appended. It dereferences to the [`Position`] of its entry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Appended {
    /// The offsets of the batch's records.
    pub offsets: Offsets,
    /// The entry that holds the batch. Small appends may share an entry, so only offsets identify records uniquely.
    pub position: Position,
    results: RecordResults,
}

impl Appended {
    /// Describes a batch stored in the entry at `position`, with the state machine's results.
    #[inline]
    pub fn new(offsets: Offsets, position: Position, results: RecordResults) -> Appended {
        Appended { offsets, position, results }
    }

    /// Returns the result that the partition's state machine set for the record, which may be empty. For a batch of
    /// several records, this is the result of the last one.
    ///
    /// # Errors
    /// If the record has no result. It is in the log nevertheless.
    #[inline]
    pub fn result(&self) -> Result<Bytes, NoResult> {
        Ok(self.results.last()?)
    }

    /// Returns the [result](Self::result) of each record, in the order of their offsets.
    pub fn results(&self) -> impl Iterator<Item = Result<Bytes, NoResult>> + use<> {
        let mut results = self.results.clone();
        (0..self.offsets.len()).map(move |_| Ok(results.take_first(1).last()?))
    }

    /// The results in their encoded form.
    #[doc(hidden)]
    pub fn record_results(&self) -> &RecordResults {
        &self.results
    }

    /// Returns the results in their encoded form.
    #[doc(hidden)]
    #[inline]
    pub fn into_results(self) -> RecordResults {
        self.results
    }

    /// Returns the location just after the batch's last record.
    pub const fn end(&self) -> OffsetAndEpoch {
        OffsetAndEpoch::new(self.offsets.end, self.position.generation.recovery_epoch())
    }
}

impl core::ops::Deref for Appended {
    type Target = Position;
    fn deref(&self) -> &Position {
        &self.position
    }
}

/// The response to a read in its wire form: consecutive log entries in the WAL's encoding. The first and last entries
/// may contain records outside [`Self::offsets`], which are not part of the response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Records {
    /// The offsets of the returned records. The next read starts at the end of this range, even if the range is empty.
    pub offsets: Offsets,
    /// The bounds of the partition on the responding node. While its last entries await repair, the end is only a lower
    /// bound.
    pub bounds: Bounds,
    /// The responding node's high-water mark. The result of a linearizable read reflects the log at this index or at a
    /// lower one.
    pub high_water: Index,
    /// The response reflects every write that was acknowledged longer ago than this. `None` if the node does not know
    /// its staleness.
    pub staleness: Option<Duration>,
    /// The encoded entries back to back, in one or more chunks. [`records_in_buffers`] iterates over them.
    pub records: Vec<Bytes>,
    /// The client's estimate of the network round trip to the responding node, without time spent in queues or on the
    /// disk. The node does not send it, and it is zero for a response from the same process.
    pub round_trip: Duration,
}

/// The reason why the entries in a read response do not decode to the records that the response announces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CorruptResponse {
    /// An entry does not match its checksums.
    #[error(transparent)]
    Entry(#[from] RecordError),
    /// The entries do not contain the record at this offset.
    #[error("the record at offset {0} is missing")]
    Missing(Offset),
    /// A batch written by a Kafka producer cannot be parsed.
    #[error(transparent)]
    Kafka(#[from] KafkaBatchError),
}

impl Records {
    /// Whether the response comes from the compacted part of a log. It then consists of one carried entry, and some or
    /// all of its offsets have no record.
    #[inline]
    pub fn is_compacted(&self) -> bool {
        self.records.first().and_then(|entry| TrustedHeader::at(entry)).is_some_and(TrustedHeader::is_carried)
    }

    /// Verifies and decodes the records. Payloads are zero-copy slices of the response. Batches from Kafka producers
    /// can expand to far more than their encoded size, so decoding stops early once they take 16 MiB of memory.
    ///
    /// # Errors
    /// Fails if the bytes were corrupted between the node's WAL and this process.
    pub fn decode(&self) -> Result<Vec<Record>, CorruptResponse> {
        if self.is_compacted() {
            return self.decode_carried();
        }
        let mut decoded = Vec::new();
        let mut next_offset = self.offsets.start;
        let mut decompressed_bytes = 0;
        for entry in records_in_buffers(&self.records) {
            let (header, chunk, payload) = entry?;
            header.verify_payload(payload)?;
            if header.batch.format == BatchHead::KAFKA {
                decompressed_bytes += self.decode_kafka(&header, chunk.slice_ref(payload), &mut decoded)?;
                next_offset = self.offsets.start.plus(decoded.len() as u64);
                if decompressed_bytes >= DECOMPRESSED_BYTES_MAX && !decoded.is_empty() {
                    return Ok(decoded);
                }
            }
            // This yields nothing for a Kafka batch, which was decoded above, or for an entry without user records.
            let payloads = header.batch.records(payload).filter(|_| header.kind == RecordKind::Data);
            for (offset, payload) in header.offsets().into_iter().zip(payloads) {
                if offset == next_offset && next_offset < self.offsets.end {
                    let RecordHeader { index, generation, timestamp, .. } = header;
                    decoded.push(Record {
                        offset,
                        index,
                        generation,
                        timestamp,
                        payload: chunk.slice_ref(payload),
                        kafka: None,
                    });
                    next_offset = next_offset.next();
                }
            }
        }
        if next_offset < self.offsets.end { Err(CorruptResponse::Missing(next_offset)) } else { Ok(decoded) }
    }

    #[cold]
    fn decode_carried(&self) -> Result<Vec<Record>, CorruptResponse> {
        let missing = CorruptResponse::Missing(self.offsets.start);
        let (header, chunk, payload) = records_in_buffers(&self.records).next().ok_or(missing)??;
        header.verify_payload(payload)?;
        let covered = header.covered_offsets();
        let requested = self.offsets.start..self.offsets.end;
        if covered.start > requested.start || covered.end < requested.end {
            return Err(missing);
        }
        let mut decoded = Vec::new();
        visit_entry(&header, &chunk.slice_ref(payload), |stored| {
            if requested.contains(&stored.offset) {
                let kafka = KafkaRecord::from(stored.view);
                decoded.push(Record {
                    offset: stored.offset,
                    index: header.index,
                    generation: header.generation,
                    timestamp: stored.appended_at,
                    payload: kafka.value.clone().unwrap_or_default(),
                    kafka: (!stored.is_native).then(|| Box::new(kafka)),
                });
            }
        })?;
        Ok(decoded)
    }

    /// Appends the records of a Kafka batch that come after those already in `decoded`. Returns the memory in bytes
    /// that the decoded batch needs.
    fn decode_kafka(
        &self,
        header: &RecordHeader,
        payload: Bytes,
        decoded: &mut Vec<Record>,
    ) -> Result<usize, KafkaBatchError> {
        let RecordHeader { index, generation, timestamp, .. } = *header;
        let decompressed_bytes =
            KafkaBatch::parse_stored(payload, timestamp)?.visit(|offset_delta, view| {
                let offset = header.offset.plus(offset_delta.into());
                if offset == self.offsets.start.plus(decoded.len() as u64) && offset < self.offsets.end {
                    let kafka = Box::new(KafkaRecord::from(view));
                    decoded.push(Record {
                        offset,
                        index,
                        generation,
                        timestamp,
                        payload: kafka.value.clone().unwrap_or_default(),
                        kafka: Some(kafka),
                    });
                }
            })?;
        Ok(decompressed_bytes + header.batch.count as usize * size_of::<(Record, KafkaRecord)>())
    }

    /// Returns the location at which the next read continues.
    pub const fn next(&self) -> OffsetAndEpoch {
        OffsetAndEpoch::new(self.offsets.end, self.bounds.recovery_epoch)
    }
}

/// One committed record.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Record {
    /// The record's offset in its partition.
    pub offset: Offset,
    /// The index of the entry that holds the record. Records of one batch share an index, and so may the records of
    /// small appends that arrived together. Compaction moves a record to another entry, which changes its index and its
    /// generation.
    pub index: Index,
    /// The generation of the leader that appended the record.
    pub generation: Generation,
    /// The time at which the record was appended. The leader assigns it, so it is the same on all replicas, and it
    /// never goes backwards within a partition.
    pub timestamp: ReplicatedMs,
    /// The record's payload.
    pub payload: Bytes,
    /// The key, headers and timestamp, if a Kafka producer wrote the record. The Kafka value is in `payload`.
    pub kafka: Option<Box<KafkaRecord>>,
}

impl Record {
    /// Returns the location just after the record.
    pub const fn end(&self) -> OffsetAndEpoch {
        OffsetAndEpoch::new(self.offset.next(), self.generation.recovery_epoch())
    }
}

/// The decoded response to one read.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page {
    /// The records. Their offsets are consecutive, unless the page [is compacted](Self::is_compacted).
    pub records: Vec<Record>,
    /// Whether the page comes from the compacted part of a log. It may then skip offsets, and may even have no record
    /// although the log continues.
    pub is_compacted: bool,
    /// The location at which the next read continues.
    pub next: OffsetAndEpoch,
    /// The bounds of the partition on the responding node. While its last entries await repair, the end is only a lower
    /// bound.
    pub bounds: Bounds,
    /// The responding node's high-water mark.
    pub high_water: Index,
    /// The response reflects every write that was acknowledged longer ago than this. `None` if the staleness is
    /// unknown.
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

    /// Fails if a record does not decode, which means that it was corrupted between the node's WAL and this process.
    fn try_from(response: &Records) -> Result<Page, RequestError> {
        let records = response.decode().map_err(|error| {
            if let CorruptResponse::Kafka(reason) = error {
                return RequestError::invalid(crate::InvalidReason::Batch, reason.to_string());
            }
            let reason = format!("a record in the response is corrupt: {error}");
            RequestError::unavailable(UnavailableReason::Unreadable, reason)
        })?;
        let Records { bounds, high_water, staleness, .. } = *response;
        let is_compacted = response.is_compacted();
        let next = records
            .last()
            .filter(|_| !is_compacted)
            .map_or(response.next(), |last| OffsetAndEpoch::new(last.offset.next(), bounds.recovery_epoch));
        Ok(Page { records, is_compacted, next, bounds, high_water, staleness })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Batch;
    use tidelog_types::{PartitionId, checksum};

    /// Encodes a data entry whose first record has this offset.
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
        bytes[header.header_bytes()..][..batch.payload().len()].copy_from_slice(batch.payload());
        bytes.into()
    }

    #[test]
    fn decode_clips_batches_to_range_and_detects_gaps() {
        // The entries hold the offsets 4 to 9, but the response covers only 5 to 8.
        let records = vec![entry(4, &["a", "b", ""]), entry(7, &["d"]), entry(8, &["e", "f"])];
        let mut response = Records { offsets: Offsets::new(Offset(5), 4), records, ..Records::default() };
        let decoded: Vec<_> =
            response.decode().unwrap().into_iter().map(|record| (record.offset.0, record.payload)).collect();
        assert_eq!(decoded, [(5, "b".into()), (6, "".into()), (7, "d".into()), (8, "e".into())]);
        // Without the middle entry, offset 7 is missing.
        response.records.remove(1);
        assert_eq!(response.decode(), Err(CorruptResponse::Missing(Offset(7))));
    }
}
