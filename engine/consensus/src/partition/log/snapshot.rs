//! The partition's part of a snapshot's metadata: everything that it derives from a prefix of the log.
//!
//! It includes the client sessions, so that a retry of a request below the snapshot still gets its original offsets.
//! `docs/internals/formats/snapshot.md` specifies the encoding.

use super::sessions::Sessions;
use super::state::PartitionState;
use crate::codec::{DecodeError, NUMBER_MAX, NumberReader, put_u64};
use crate::raft::log::index_set::IndexSet;
use crate::raft::{self, SnapshotData};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{Index, Offset};

/// The state of a partition's log up to and including one entry, as a snapshot stores it.
pub type SnapshotMeta = raft::SnapshotMeta<PartitionSnapshot>;
/// The last entry before a partition's retained log, with the state that a replica needs to continue after it.
pub type SnapshotPoint = raft::SnapshotPoint<PartitionSnapshot>;

const _: () = assert!(
    SnapshotPoint::BYTES_MAX <= PAYLOAD_BYTES_MAX,
    "any snapshot point must fit in one record, and so in one message and one batch"
);

/// The sessions, the end offset and the state of a partition as of one committed entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionSnapshot {
    pub(super) sessions: Sessions,
    pub(super) end_offset: Offset,
    pub(super) state: PartitionState,
}

impl SnapshotData for PartitionSnapshot {
    const BYTES_MAX: usize = Sessions::BYTES_MAX + size_of::<Offset>() + PartitionState::BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) {
        self.sessions.encode(out);
        put_u64(out, self.end_offset.0);
        self.state.encode(out);
    }

    fn replaces_entries(&self) -> bool {
        self.state.prefix() != tidelog_types::Prefix::None
    }
}

impl PartitionSnapshot {
    /// Decodes the state as of the entry `covered_index`.
    fn decode(input: &mut NumberReader<'_>, covered_index: Index) -> Result<PartitionSnapshot, DecodeError> {
        let sessions = Sessions::decode(input, covered_index, IndexSet::default())?;
        let end_offset = Offset(input.number()?);
        let state = PartitionState::decode(input)?;
        if sessions.covered_to() > covered_index {
            return Err(DecodeError::Contradiction("sessions"));
        }
        if state.local_start() > end_offset || end_offset.0 > NUMBER_MAX {
            return Err(DecodeError::Contradiction("log start and end"));
        }
        Ok(PartitionSnapshot { sessions, end_offset, state })
    }
}

impl SnapshotMeta {
    /// The offset after the last record that the snapshot covers.
    pub fn end_offset(&self) -> Offset {
        self.data.end_offset
    }

    /// The partition's state as of the last covered entry.
    pub fn state(&self) -> &PartitionState {
        &self.data.state
    }

    /// Decodes the metadata.
    ///
    /// # Errors
    /// If the bytes are not valid snapshot metadata.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotMeta, DecodeError> {
        SnapshotMeta::decode_with(bytes, PartitionSnapshot::decode)
    }
}

impl SnapshotPoint {
    /// Decodes a snapshot point.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot point.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotPoint, DecodeError> {
        SnapshotPoint::decode_with(bytes, SnapshotMeta::decode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Log;
    use crate::raft::Configuration;
    use crate::raft::log::generations::{GenerationStart, RUNS_BELOW_MAX};
    use crate::raft::log::snapshot_point::RUNS_ABOVE_MAX;
    use proptest::prelude::*;
    use std::sync::Arc;
    use tidelog_types::{Control, EntryMeta, NodeId, Sequence, SessionId, SessionKey, SessionRef};
    use tidelog_types::{Generation, Position, ReplicatedMs};

    fn entry(index: u64) -> EntryMeta {
        let timestamp = ReplicatedMs(1000 + index);
        let payload_crc = u32::try_from(index).unwrap();
        EntryMeta { timestamp, payload_crc, ..crate::partition::fixtures::entry(index, 4, 4) }
    }

    fn sample() -> SnapshotMeta {
        let mut sessions = Sessions::default();
        let open_entry = crate::partition::fixtures::with_control(
            Control::Session {
                key: SessionKey(7 << 70),
                expiry_ms: 3_600_000,
                terms: Default::default(),
                evicts: None,
            },
            entry(2),
        );
        sessions.apply(&open_entry, Index::ZERO).unwrap();
        for (index, sequence) in [(3, 1), (4, 2), (8, 3)] {
            let session = Some(SessionRef { session: SessionId(2), sequence: Sequence(sequence) });
            sessions.apply(&EntryMeta { session, ..entry(index) }, Index::ZERO).unwrap();
        }
        let start =
            |first, generation| GenerationStart { first: Index(first), generation: Generation(generation) };
        SnapshotMeta {
            position: Position::new(Index(9), Generation(4)),
            timestamp: ReplicatedMs(1_790_000_000_000),
            log_start: Index(3),
            configuration: (Position::ZERO, Arc::new(Configuration::new([1, 2, 5].map(NodeId).to_vec()))),
            generation_starts: vec![start(1, 1), start(6, 4)],
            data: PartitionSnapshot { sessions, end_offset: Offset(9), state: PartitionState::default() },
        }
    }

    #[test]
    fn encoding_round_trips() {
        let meta = sample();
        assert_eq!(SnapshotMeta::decode(&meta.encode()), Ok(meta));
    }

    #[test]
    fn encoding_is_stable() {
        assert_eq!(sample().encode().len(), 8 * 67);
        assert_eq!(crc32c(&sample().encode()), 0x50d6bfa4);
    }

    /// Computes CRC32C bit by bit, which is fast enough for a few hundred bytes.
    fn crc32c(bytes: &[u8]) -> u32 {
        !bytes.iter().fold(!0u32, |crc, byte| {
            (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1)))
        })
    }

    #[test]
    fn decode_rejects_inconsistent_metadata() {
        let decode_error = |mutate: &dyn Fn(&mut SnapshotMeta)| {
            let mut meta = sample();
            mutate(&mut meta);
            SnapshotMeta::decode(&meta.encode()).err()
        };
        assert_eq!(decode_error(&|_| {}), None);
        type Case = (&'static str, &'static dyn Fn(&mut SnapshotMeta));
        let cases: [Case; 7] = [
            ("members", &|meta| meta.configuration.0 = Position::new(Index(10), Generation(4))),
            ("generations", &|meta| meta.generation_starts.clear()),
            ("generations", &|meta| meta.generation_starts[0].generation = Generation(4)),
            ("generations", &|meta| meta.generation_starts[1].first = Index(10)),
            ("generations", &|meta| meta.position.generation = Generation(5)),
            ("log start and end", &|meta| meta.log_start = Index(10)),
            ("sessions", &|meta| meta.position.index = Index(7)),
        ];
        for (part, mutate) in cases {
            assert_eq!(decode_error(mutate), Some(DecodeError::Contradiction(part)));
        }
        let mut bytes = sample().encode();
        bytes.push(0);
        assert_eq!(SnapshotMeta::decode(&bytes), Err(DecodeError::Length));
        bytes[0] = 3; // the format version
        assert_eq!(SnapshotMeta::decode(&bytes), Err(DecodeError::Version(3)));
    }

    proptest! {
        #[test]
        fn decode_never_panics_on_corrupt_bytes(byte_index in 0usize..560, byte: u8, len in 0usize..600) {
            let mut bytes = sample().encode();
            let byte_index = byte_index % bytes.len();
            bytes[byte_index] = byte;
            bytes.truncate(len);
            let _ = SnapshotMeta::decode(&bytes);
        }
    }

    /// Each of the 9000 entries has a generation of its own, so the snapshot point lists as many generations as it can.
    /// Apart from the configurations, the sessions and the state, its encoding then has exactly the maximum size.
    #[test]
    fn snapshot_point_lists_bounded_number_of_correct_generations() {
        let mut log = Log::default();
        (1..=9000).for_each(|index| {
            log.append(&crate::partition::fixtures::entry(index, index, index - 1)).unwrap()
        });
        log.commit(Index(9000));
        let meta = log.snapshot_meta_at(Index(9000), &Arc::new(Configuration::new(vec![NodeId(1)]))).unwrap();
        let start = Position::new(Index(4000), Generation(4000));
        let bytes =
            SnapshotPoint::new(start, Index(1), Some(meta.configuration.clone()), meta.clone()).encode();
        let mut variable_parts = Vec::new();
        (0..2).for_each(|_| meta.configuration().encode(&mut variable_parts));
        meta.data.sessions.encode(&mut variable_parts);
        meta.data.state.encode(&mut variable_parts);
        let variable_parts_bytes_max =
            2 * Configuration::BYTES_MAX + Sessions::BYTES_MAX + PartitionState::BYTES_MAX;
        assert_eq!(bytes.len() - variable_parts.len(), SnapshotPoint::BYTES_MAX - variable_parts_bytes_max);
        let point = SnapshotPoint::decode(&bytes).unwrap();
        let listed_generations = (1..=9000).filter_map(|index| {
            point.generation_at(Index(index)).map(|generation| assert_eq!(generation.0, index))
        });
        assert_eq!(listed_generations.count(), RUNS_BELOW_MAX + 1 + RUNS_ABOVE_MAX);
    }
}
