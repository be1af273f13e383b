//! The snapshot point of a log: everything that a replica must know to accept the entries after it.
//!
//! A leader removes old entries. A replica that is missing a removed entry cannot accept the later entries either,
//! because each entry must follow its predecessor. The snapshot point stands in for the removed entries. It contains no
//! state machine data, and has two parts:
//!
//! - the position of the last removed entry, and the membership as of that entry if the sender still knows it. The log
//!   begins after that entry.
//! - the snapshot metadata of a *later* committed entry ([`SnapshotMeta`]): the state that the layer above Raft derives
//!   from the entries, the newest timestamp, and the first index of each generation. A later entry is used because the
//!   derived state can be reconstructed only for recent entries. The replica accepts the entries in between without
//!   applying their effects again.
//!
//! Everything in a snapshot point is committed, so the snapshot points of two replicas never contradict each other.
//! `docs/internals/formats/record.md` has the encoding. This module does not know which replica needs a snapshot point,
//! or when one may be installed.

use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::raft::log::configurations::ConfigurationEntry;
use crate::raft::log::derived::SnapshotData;
use crate::raft::log::generations::RUNS_BELOW_MAX;
use crate::raft::log::snapshot_meta::SnapshotMeta;
use crate::raft::membership::Configuration;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position};

/// The format version that is currently written.
const VERSION: u64 = 2;
/// Stands for the position of a forgotten configuration in the encoding.
const FORGOTTEN: Position = Position { index: Index(u64::MAX), generation: Generation(0) };
/// The maximum number of generations that a snapshot point lists after the generation of its `start`. If it has that
/// many, earlier ones may be missing.
pub(crate) const RUNS_ABOVE_MAX: usize = 1024;

/// The last entry before the retained log, with the state that a replica needs to continue after it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotPoint<D> {
    /// The last entry before the retained log.
    pub(crate) start: Position,
    /// The first index that readers may see. It is directly after `start`, or earlier if a snapshot covers the gap or
    /// the log start is not known to be committed.
    pub(crate) log_start: Index,
    /// The configuration as of `start`, with the position of its entry, unless the sender has forgotten it.
    pub(crate) configuration: Option<ConfigurationEntry>,
    /// The rest of the state, as of a committed entry at or after `start`.
    pub(crate) snapshot_meta: SnapshotMeta<D>,
}

impl<D: SnapshotData> SnapshotPoint<D> {
    /// The maximum encoded size of a snapshot point: 14 scalar fields of 8 bytes, two configurations, 16 bytes for each
    /// generation, and the derived state.
    pub(crate) const BYTES_MAX: usize =
        8 * 14 + 2 * Configuration::BYTES_MAX + 16 * (RUNS_BELOW_MAX + 1 + RUNS_ABOVE_MAX) + D::BYTES_MAX;

    /// Creates a snapshot point. It retains only the generations just before `start`, and the newest generations.
    pub(crate) fn new(
        start: Position,
        log_start: Index,
        configuration: Option<ConfigurationEntry>,
        mut snapshot_meta: SnapshotMeta<D>,
    ) -> Self {
        let runs_to_start = snapshot_meta.generation_starts.partition_point(|run| run.first <= start.index);
        snapshot_meta.generation_starts.drain(
            runs_to_start
                ..snapshot_meta.generation_starts.len().saturating_sub(RUNS_ABOVE_MAX).max(runs_to_start),
        );
        snapshot_meta.generation_starts.drain(..runs_to_start.saturating_sub(RUNS_BELOW_MAX + 1));
        SnapshotPoint { start, log_start, configuration, snapshot_meta }
    }

    /// Returns the snapshot point of a log that begins after a snapshot.
    pub(crate) fn from_snapshot(meta: &SnapshotMeta<D>) -> Self {
        SnapshotPoint::new(meta.position, meta.log_start, Some(meta.configuration.clone()), meta.clone())
    }

    /// The entry after which the log begins.
    pub fn start(&self) -> Position {
        self.start
    }

    /// The membership as of the entry after which the log begins, unless the sender has forgotten it.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configuration.as_ref().map(|(_, configuration)| &**configuration)
    }

    /// The committed entry up to which the snapshot point includes the derived state.
    pub fn covered_to(&self) -> Position {
        self.snapshot_meta.position
    }

    /// The generation of an entry up to [`Self::covered_to`], if it is remembered.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        let next_run = self.snapshot_meta.generation_starts.partition_point(|run| run.first <= index);
        let run = next_run.checked_sub(1).and_then(|slot| self.snapshot_meta.generation_starts.get(slot))?;
        // `Self::new` may have dropped generations between that of `start` and the newest `RUNS_ABOVE_MAX`.
        let may_be_missing = index > self.start.index
            && self.snapshot_meta.generation_starts.len() - next_run >= RUNS_ABOVE_MAX;
        (index <= self.snapshot_meta.position.index && !may_be_missing).then_some(run.generation)
    }

    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u64(&mut out, VERSION);
        let configured_at = self.configuration.as_ref().map_or(FORGOTTEN, |(position, _)| *position);
        for position in [self.start, configured_at] {
            put_u64(&mut out, position.index.0);
            put_u64(&mut out, position.generation.0);
        }
        put_u64(&mut out, self.log_start.0);
        if let Some(configuration) = self.configuration() {
            configuration.encode(&mut out);
        }
        out.extend_from_slice(&self.snapshot_meta.encode());
        out
    }

    /// Decodes a snapshot point. `decode_meta` reads the snapshot metadata, which is its last part.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot point.
    pub(crate) fn decode_with(
        bytes: &[u8],
        decode_meta: impl FnOnce(&[u8]) -> Result<SnapshotMeta<D>, DecodeError>,
    ) -> Result<Self, DecodeError> {
        let mut input = NumberReader::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let start = input.position()?;
        let configured_at = input.position()?;
        let log_start = Index(input.number()?);
        let configuration = match configured_at {
            FORGOTTEN => None,
            _ => Some((configured_at, Arc::new(Configuration::decode(&mut input)?))),
        };
        let point =
            SnapshotPoint { start, log_start, configuration, snapshot_meta: decode_meta(input.rest())? };
        let in_order = |a: Position, b: Position| a.index <= b.index && a.generation <= b.generation;
        let generation_matches = point.generation_at(start.index) == Some(start.generation);
        let is_start_valid =
            start.index > Index::ZERO && in_order(start, point.snapshot_meta.position) && generation_matches;
        if !is_start_valid || log_start > start.index.next() {
            return Err(DecodeError::Contradiction("snapshot point"));
        }
        // A configuration may be missing only if the entries after `start` supply another.
        let later_configured_at = point.snapshot_meta.configuration.0;
        let is_configuration_valid = match configured_at {
            FORGOTTEN => later_configured_at.index > start.index,
            _ => in_order(configured_at, start) && in_order(configured_at, later_configured_at),
        };
        if !is_configuration_valid {
            return Err(DecodeError::Contradiction("members"));
        }
        Ok(point)
    }
}
