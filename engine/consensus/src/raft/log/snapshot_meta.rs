//! The metadata that the replication protocol stores in a snapshot: everything that a replica must know about a prefix
//! of the log in order to continue after it.
//!
//! The metadata holds the last covered entry, the membership, replicated time and the generations of older entries,
//! followed by the state that the layer above has derived from those entries. `docs/internals/formats/snapshot.md`
//! specifies the encoding. Bytes that no correct replica could have written are rejected with a [`DecodeError`]. Files
//! and checksums are handled elsewhere.

use crate::codec::{DecodeError, NUMBER_MAX, NumberReader, put_u64};
use crate::raft::log::configurations::ConfigurationEntry;
use crate::raft::log::derived::SnapshotData;
use crate::raft::log::generations::GenerationStart;
use crate::raft::membership::Configuration;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position, ReplicatedMs};

const VERSION: u64 = 4;

/// The state of a log up to and including `position`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta<D> {
    pub(crate) position: Position,
    /// An upper bound on the timestamps of the covered entries.
    pub(crate) timestamp: ReplicatedMs,
    /// The first entry that the partition must retain.
    pub(crate) log_start: Index,
    /// The configuration as of `position`, with the position of its entry.
    pub(crate) configuration: ConfigurationEntry,
    /// The first index of each generation, in log order. The oldest generations may be missing.
    pub(crate) generation_starts: Vec<GenerationStart>,
    /// The derived state as of `position`.
    pub(crate) data: D,
}

impl<D: SnapshotData> SnapshotMeta<D> {
    /// The last entry that the snapshot covers.
    pub fn position(&self) -> Position {
        self.position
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
        self.data.encode(&mut out);
        out
    }

    /// Decodes the metadata. `decode_data` reads the derived state, and is given the last covered index.
    ///
    /// # Errors
    /// If the bytes are not valid snapshot metadata.
    pub(crate) fn decode_with(
        bytes: &[u8],
        decode_data: impl FnOnce(&mut NumberReader<'_>, Index) -> Result<D, DecodeError>,
    ) -> Result<Self, DecodeError> {
        let mut input = NumberReader::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let position = Position::new(Index(input.number()?), Generation(input.number()?));
        if position.index.0 > NUMBER_MAX || position.generation.0 > NUMBER_MAX {
            return Err(DecodeError::Contradiction("index and generation"));
        }
        let timestamp = ReplicatedMs(input.number()?);
        let log_start = Index(input.number()?);
        let configured_at = Position::new(Index(input.number()?), Generation(input.number()?));
        let configuration = (configured_at, Arc::new(Configuration::decode(&mut input)?));
        let generation_start_bytes = 16; // the first index and the generation
        let generation_count = input.count(generation_start_bytes)?;
        let decode_start = |input: &mut NumberReader<'_>| {
            Ok(GenerationStart { first: Index(input.number()?), generation: Generation(input.number()?) })
        };
        let generation_starts: Vec<GenerationStart> =
            (0..generation_count).map(|_| decode_start(&mut input)).collect::<Result<_, DecodeError>>()?;
        let data = decode_data(&mut input, position.index)?;
        if !input.is_empty() {
            return Err(DecodeError::Length);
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
        if log_start > position.index {
            return Err(DecodeError::Contradiction("log start and end"));
        }
        Ok(SnapshotMeta { position, timestamp, log_start, configuration, generation_starts, data })
    }
}
