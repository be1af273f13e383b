//! The protocol's part of a snapshot: everything that a replica must know of a prefix of the log to begin after it.
//!
//! It holds the last entry covered, the members, replicated time, the next offset, the partition's state, the
//! generations of older entries and the sessions, so that a retry of a request below the snapshot still gets its
//! offsets. `docs/formats/snapshot.md`
//! has the encoding. Bytes that no correct replica wrote are refused with a [`DecodeError`]. It does not know
//! files or checksums.

use crate::codec::{DecodeError, NUMBER_MAX, NumberReader, put};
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
    pub(crate) runs: Vec<GenerationStart>,
    pub(crate) sessions: Sessions,
    pub(crate) end: Offset,
    pub(crate) state: PartitionState,
}

impl SnapshotMeta {
    /// The last entry that it covers.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The offset after the last record that it covers.
    pub fn end_offset(&self) -> Offset {
        self.end
    }

    /// The partition's state as of that entry.
    pub fn state(&self) -> &PartitionState {
        &self.state
    }

    /// The committed log start, at most the covered entry.
    pub fn log_start(&self) -> Index {
        self.log_start
    }

    /// The members as of that entry.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration.1
    }

    /// The entry of that configuration, or [`Position::ZERO`] for the initial configuration.
    pub fn configured_at(&self) -> Position {
        self.configuration.0
    }

    /// The number of sessions as of the last covered entry.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the encoding.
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
            put(&mut out, number);
        }
        self.configuration.1.encode(&mut out);
        put(&mut out, self.runs.len() as u64);
        for run in &self.runs {
            put(&mut out, run.first.0);
            put(&mut out, run.generation.0);
        }
        self.sessions.encode(&mut out);
        put(&mut out, self.end.0);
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
        let at = Position::new(Index(input.number()?), Generation(input.number()?));
        let configuration = (at, Arc::new(Configuration::decode(&mut input)?));
        let runs = input.count(16)?;
        let run = |input: &mut NumberReader<'_>| {
            Ok(GenerationStart { first: Index(input.number()?), generation: Generation(input.number()?) })
        };
        let runs: Vec<GenerationStart> =
            (0..runs).map(|_| run(&mut input)).collect::<Result<_, DecodeError>>()?;
        let sessions = Sessions::decode(&mut input, position.index, IndexSet::default())?;
        let (end, state) = (Offset(input.number()?), PartitionState::decode(&mut input)?);
        if !input.is_empty() {
            return Err(DecodeError::Length);
        }
        if sessions.covered_to() > position.index {
            return Err(DecodeError::Contradiction("sessions"));
        }
        if configuration.0 > position || configuration.0.index > position.index {
            return Err(DecodeError::Contradiction("members"));
        }
        let rising = runs.is_sorted_by(|a, b| a.first < b.first && a.generation < b.generation);
        let ends = runs.last().map_or(Generation::ZERO, |run| run.generation) == position.generation
            && runs.last().is_none_or(|run| run.first <= position.index);
        let begins =
            runs.first().is_none_or(|run| run.first >= Index(1) && run.generation > Generation::ZERO);
        let empty = position.index == Index::ZERO;
        if !rising || !ends || !begins || empty != runs.is_empty() {
            return Err(DecodeError::Contradiction("generations"));
        }
        if log_start > position.index || state.start() > end || end.0 > NUMBER_MAX {
            return Err(DecodeError::Contradiction("log start and end"));
        }
        Ok(SnapshotMeta { position, timestamp, log_start, configuration, runs, sessions, end, state })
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
        let open = crate::fixtures::with(
            Control::Session {
                key: SessionKey(7 << 70),
                expiry_ms: 3_600_000,
                terms: Default::default(),
                evicts: None,
            },
            entry(2),
        );
        sessions.apply(&open, Index::ZERO).unwrap();
        for (index, sequence) in [(3, 1), (4, 2), (8, 3)] {
            let session = Some(SessionRef { session: SessionId(2), sequence: Sequence(sequence) });
            sessions.apply(&EntryMeta { session, ..entry(index) }, Index::ZERO).unwrap();
        }
        let run =
            |first, generation| GenerationStart { first: Index(first), generation: Generation(generation) };
        SnapshotMeta {
            position: Position::new(Index(9), Generation(4)),
            timestamp: ReplicatedMs(1_790_000_000_000),
            log_start: Index(3),
            configuration: (Position::ZERO, Arc::new(Configuration::new([1, 2, 5].map(NodeId).to_vec()))),
            runs: vec![run(1, 1), run(6, 4)],
            sessions,
            end: Offset(9),
            state: PartitionState::default(),
        }
    }

    #[test]
    fn what_is_encoded_comes_back() {
        let meta = sample();
        assert_eq!(SnapshotMeta::decode(&meta.encode()), Ok(meta));
    }

    #[test]
    fn the_encoding_is_pinned() {
        assert_eq!(sample().encode().len(), 8 * 67);
        assert_eq!(crc32c(&sample().encode()), 0x00f4379a);
    }

    /// CRC32C, bit by bit: enough to pin a few hundred bytes.
    fn crc32c(bytes: &[u8]) -> u32 {
        !bytes.iter().fold(!0u32, |crc, byte| {
            (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1)))
        })
    }

    #[test]
    fn each_contradiction_is_refused() {
        let spoiled = |f: &dyn Fn(&mut SnapshotMeta)| {
            let mut meta = sample();
            f(&mut meta);
            SnapshotMeta::decode(&meta.encode()).err()
        };
        assert_eq!(spoiled(&|_| {}), None);
        type Spoil = (&'static str, &'static dyn Fn(&mut SnapshotMeta));
        let cases: [Spoil; 7] = [
            ("members", &|b| b.configuration.0 = Position::new(Index(10), Generation(4))),
            ("generations", &|b| b.runs.clear()),
            ("generations", &|b| b.runs[0].generation = Generation(4)),
            ("generations", &|b| b.runs[1].first = Index(10)),
            ("generations", &|b| b.position.generation = Generation(5)),
            ("log start and end", &|b| b.log_start = Index(10)),
            ("sessions", &|b| b.position.index = Index(7)),
        ];
        for (part, spoil) in cases {
            assert_eq!(spoiled(spoil), Some(DecodeError::Contradiction(part)));
        }
        let mut bytes = sample().encode();
        bytes.push(0);
        assert_eq!(SnapshotMeta::decode(&bytes), Err(DecodeError::Length));
        bytes[0] = 3;
        assert_eq!(SnapshotMeta::decode(&bytes), Err(DecodeError::Version(3)));
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_verdict(at in 0usize..560, byte: u8, len in 0usize..600) {
            let mut bytes = sample().encode();
            let at = at % bytes.len();
            bytes[at] = byte;
            bytes.truncate(len);
            let _ = SnapshotMeta::decode(&bytes);
        }
    }
}
