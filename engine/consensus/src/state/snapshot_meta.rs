//! The metadata that the replication protocol stores in a snapshot: everything that a replica must know about a prefix
//! of the log in order to continue after it.
//!
//! The metadata holds the last covered entry, the membership, replicated time, the next offset, the partition's state
//! and the generations of older entries. It also holds the client sessions, so that a retry of a request below the
//! snapshot still gets its original offsets. `docs/formats/snapshot.md` specifies the encoding. Bytes that no correct
//! replica could have written are rejected with a [`DecodeError`]. Files and checksums are handled elsewhere.

use crate::codec::{DecodeError, NUMBER_MAX, NumberReader, put_u64};
use crate::membership::Configuration;
use crate::state::configurations::ConfigurationEntry;
use crate::state::generations::GenerationStart;
use crate::state::index_set::IndexSet;
use crate::state::partition::PartitionState;
use crate::state::sessions::Sessions;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Offset, Position, ReplicatedMs};

const VERSION: u64 = 4;

/// The state of a log up to and including `position`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    pub(crate) position: Position,
    pub(crate) timestamp: ReplicatedMs,
    pub(crate) log_start: Index,
    /// The configuration as of `position`, with the position of its entry.
    pub(crate) configuration: ConfigurationEntry,
    /// The first index of each generation, in log order. The oldest generations may be missing.
    pub(crate) generation_starts: Vec<GenerationStart>,
    pub(crate) sessions: Sessions,
    pub(crate) end_offset: Offset,
    pub(crate) state: PartitionState,
}

impl SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The offset after the last record that the snapshot covers.
    pub fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// The partition's state as of the last covered entry.
    pub fn state(&self) -> &PartitionState {
        &self.state
    }

    /// The committed log start, which is at or below the last covered entry.
    pub fn log_start(&self) -> Index {
        self.log_start
    }

    /// The membership as of the last covered entry.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration.1
    }

    /// The position of the entry that holds the configuration, or [`Position::ZERO`] for the initial configuration.
    pub fn configured_at(&self) -> Position {
        self.configuration.0
    }

    /// The number of sessions as of the last covered entry.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Encodes the metadata.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for number in [
            VERSION,
            self.position.index.0,
            self.position.generation.0,
            self.timestamp.0,
            self.log_start.0,
            self.configuration.0.index.0,
            self.configuration.0.generation.0,
        ] {
            put_u64(&mut out, number);
        }
        self.configuration.1.encode(&mut out);
        put_u64(&mut out, self.generation_starts.len() as u64);
        for start in &self.generation_starts {
            put_u64(&mut out, start.first.0);
            put_u64(&mut out, start.generation.0);
        }
        self.sessions.encode(&mut out);
        put_u64(&mut out, self.end_offset.0);
        self.state.encode(&mut out);
        out
    }

    /// Decodes the metadata.
    ///
    /// # Errors
    /// If the bytes are not valid snapshot metadata.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotMeta, DecodeError> {
        let mut input = NumberReader::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let position = Position::new(Index(input.number()?), Generation(input.number()?));
        if position.index.0 > NUMBER_MAX || position.generation.0 > NUMBER_MAX {
            return Err(DecodeError::Contradiction("index and generation"));
        }
        let (timestamp, log_start) = (ReplicatedMs(input.number()?), Index(input.number()?));
        let configured_at = Position::new(Index(input.number()?), Generation(input.number()?));
        let configuration = (configured_at, Arc::new(Configuration::decode(&mut input)?));
        let generation_starts = input.count(16)?;
        let start = |input: &mut NumberReader<'_>| {
            Ok(GenerationStart { first: Index(input.number()?), generation: Generation(input.number()?) })
        };
        let generation_starts: Vec<GenerationStart> =
            (0..generation_starts).map(|_| start(&mut input)).collect::<Result<_, DecodeError>>()?;
        let sessions = Sessions::decode(&mut input, position.index, IndexSet::default())?;
        let (end_offset, state) = (Offset(input.number()?), PartitionState::decode(&mut input)?);
        if !input.is_empty() {
            return Err(DecodeError::Length);
        }
        if sessions.covered_to() > position.index {
            return Err(DecodeError::Contradiction("sessions"));
        }
        if configuration.0 > position || configuration.0.index > position.index {
            return Err(DecodeError::Contradiction("members"));
        }
        let is_ascending =
            generation_starts.is_sorted_by(|a, b| a.first < b.first && a.generation < b.generation);
        let is_last_valid = generation_starts.last().map_or(Generation::ZERO, |start| start.generation)
            == position.generation
            && generation_starts.last().is_none_or(|start| start.first <= position.index);
        let is_first_valid = generation_starts
            .first()
            .is_none_or(|start| start.first >= Index(1) && start.generation > Generation::ZERO);
        let is_empty = position.index == Index::ZERO;
        if !is_ascending || !is_last_valid || !is_first_valid || is_empty != generation_starts.is_empty() {
            return Err(DecodeError::Contradiction("generations"));
        }
        if log_start > position.index || state.start() > end_offset || end_offset.0 > NUMBER_MAX {
            return Err(DecodeError::Contradiction("log start and end"));
        }
        Ok(SnapshotMeta {
            position,
            timestamp,
            log_start,
            configuration,
            generation_starts,
            sessions,
            end_offset,
            state,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::{Control, EntryMeta, NodeId, Sequence, SessionId, SessionKey, SessionRef};

    fn entry(index: u64) -> EntryMeta {
        let (timestamp, payload_crc) = (ReplicatedMs(1000 + index), u32::try_from(index).unwrap());
        EntryMeta { timestamp, payload_crc, ..crate::fixtures::entry(index, 4, 4) }
    }

    fn sample() -> SnapshotMeta {
        let mut sessions = Sessions::default();
        let open_entry = crate::fixtures::with_control(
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
            sessions,
            end_offset: Offset(9),
            state: PartitionState::default(),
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
        assert_eq!(crc32c(&sample().encode()), 0x00f4379a);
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
        bytes[0] = 3;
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
}
