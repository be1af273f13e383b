//! The base of a log: everything that a replica must know to accept the entries after it.
//!
//! A leader removes old entries. A replica that needs one of them cannot take the later ones either, because
//! each entry follows the one before it. The base replaces the removed entries. It has two parts:
//!
//! - the position of the last removed entry, and the members as of that entry. The log begins after it.
//! - the snapshot metadata of a *later* committed entry ([`SnapshotMeta`]): the sessions, the partition's state, the
//!   next offset, replicated time and the generations. The indexes of old requests are forgotten as a log grows, so the sessions as of the older entry
//!   cannot be reconstructed. The replica accepts the entries in between without counting their requests again
//!   ([`super::sessions::Sessions::adopt`]).
//!
//! Everything in a base is committed, so it is the same whoever sends it. `docs/formats/record.md` has the
//! encoding. This module does not know who needs a base, or when one may be installed.

use crate::codec::{DecodeError, NumberReader, put};
use crate::membership::Configuration;
use crate::state::configurations::ConfigurationEntry;
use crate::state::generations::RUNS_BELOW_MAX;
use crate::state::partition::PartitionState;
use crate::state::sessions::Sessions;
use crate::state::snapshot_meta::SnapshotMeta;
use std::sync::Arc;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{Generation, Index, Position};

/// The version written now.
const VERSION: u64 = 2;
/// The most generations that a base names after that of its start. If it has that many, earlier ones may be missing.
const RUNS_ABOVE_MAX: usize = 1024;
/// The most bytes of a base: its 15 single numbers, and the bound of each part.
pub(crate) const BYTES_MAX: usize = 8 * 15
    + 2 * Configuration::BYTES_MAX
    + 16 * (RUNS_BELOW_MAX + 1 + RUNS_ABOVE_MAX)
    + Sessions::BYTES_MAX
    + PartitionState::BYTES_MAX;

const _: () =
    assert!(BYTES_MAX <= PAYLOAD_BYTES_MAX, "any base fits one record, and so one message and one batch");

/// The state of a log up to the entry after which it begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The entry before the first one kept.
    pub(crate) start: Position,
    /// The first index that readers may see: directly after `start`, or earlier if a snapshot covers the gap or the
    /// log start is not known as committed.
    pub(crate) log_start: Index,
    /// The configuration as of `start`, with the position of its entry.
    pub(crate) configuration: ConfigurationEntry,
    /// The remaining state, as of a committed entry at or after `start`.
    pub(crate) told: SnapshotMeta,
}

impl Base {
    /// Creates a base. It keeps only the generations just before `start`, and the newest ones.
    pub(crate) fn new(
        start: Position,
        log_start: Index,
        configuration: ConfigurationEntry,
        mut told: SnapshotMeta,
    ) -> Base {
        let after = told.runs.partition_point(|run| run.first <= start.index);
        told.runs.drain(after..told.runs.len().saturating_sub(RUNS_ABOVE_MAX).max(after));
        told.runs.drain(..after.saturating_sub(RUNS_BELOW_MAX + 1));
        Base { start, log_start, configuration, told }
    }

    /// Returns the base of a log that begins after a snapshot.
    pub(crate) fn of_snapshot(meta: &SnapshotMeta) -> Base {
        Base::new(meta.position, meta.log_start, meta.configuration.clone(), meta.clone())
    }

    /// The entry after which the log begins.
    pub fn start(&self) -> Position {
        self.start
    }

    /// The members as of that entry.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration.1
    }

    /// The committed entry up to which the base includes the sessions' requests.
    pub fn covered_to(&self) -> Position {
        self.told.position
    }

    /// The generation of an entry up to [`Self::covered_to`], if it is remembered.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        let after = self.told.runs.partition_point(|run| run.first <= index);
        let run = after.checked_sub(1).and_then(|at| self.told.runs.get(at))?;
        let may_be_missing = index > self.start.index && self.told.runs.len() - after >= RUNS_ABOVE_MAX;
        (index <= self.told.position.index && !may_be_missing).then_some(run.generation)
    }

    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, VERSION);
        for at in [self.start, self.configuration.0] {
            put(&mut out, at.index.0);
            put(&mut out, at.generation.0);
        }
        put(&mut out, self.log_start.0);
        self.configuration.1.encode(&mut out);
        out.extend_from_slice(&self.told.encode());
        out
    }

    /// Decodes a base.
    ///
    /// # Errors
    /// If the bytes are not a valid base.
    pub fn decode(bytes: &[u8]) -> Result<Base, DecodeError> {
        let mut input = NumberReader::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let (start, configured) = (input.position()?, input.position()?);
        let log_start = Index(input.number()?);
        let configuration = (configured, Arc::new(Configuration::decode(&mut input)?));
        let base = Base { start, log_start, configuration, told: SnapshotMeta::decode(input.rest())? };
        let follows = |a: Position, b: Position| a.index <= b.index && a.generation <= b.generation;
        let known = base.generation_at(start.index) == Some(start.generation);
        let lies_there = start.index > Index::ZERO && follows(start, base.told.position) && known;
        if !lies_there || log_start > start.index.next() {
            return Err(DecodeError::Contradiction("base"));
        }
        if !follows(configured, start) || !follows(configured, base.told.configuration.0) {
            return Err(DecodeError::Contradiction("members"));
        }
        Ok(base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::log::Log;
    use tidelog_types::NodeId;

    #[test]
    fn a_base_names_few_of_many_generations_and_none_wrongly() {
        let mut log = Log::default();
        (1..=9000).for_each(|at| log.append(&crate::fixtures::entry(at, at, at - 1)).unwrap());
        log.commit(Index(9000));
        let told = log.meta_at(Index(9000), &Arc::new(Configuration::new(vec![NodeId(1)]))).unwrap();
        let start = Position::new(Index(4000), Generation(4000));
        let bytes = Base::new(start, Index(1), told.configuration.clone(), told.clone()).encode();
        let mut parts = Vec::new();
        (0..2).for_each(|_| told.configuration().encode(&mut parts));
        told.sessions.encode(&mut parts);
        told.state.encode(&mut parts);
        let bound_of_parts = 2 * Configuration::BYTES_MAX + Sessions::BYTES_MAX + PartitionState::BYTES_MAX;
        assert_eq!(bytes.len() - parts.len(), BYTES_MAX - bound_of_parts);
        let base = Base::decode(&bytes).unwrap();
        let named = (1..=9000).filter_map(|at| base.generation_at(Index(at)).map(|it| assert_eq!(it.0, at)));
        assert_eq!(named.count(), RUNS_BELOW_MAX + 1 + RUNS_ABOVE_MAX);
    }
}
