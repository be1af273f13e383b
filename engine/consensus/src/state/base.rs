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

use crate::codec::{DecodeError, Input, put};
use crate::membership::Configuration;
use crate::state::configurations::Placed;
use crate::state::sessions::RETRIES_KEPT;
use crate::state::snapshot_meta::SnapshotMeta;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position};

/// The version written now.
const VERSION: u64 = 2;
/// The approximate size of a base without its sessions and its state: two configurations and some generations.
const OTHER_BYTES: usize = 24 << 10;

/// The state of a log up to the entry after which it begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The entry before the first one kept.
    pub(crate) start: Position,
    /// The first index that readers may see: directly after `start`, or earlier if a snapshot covers the gap or the
    /// log start is not known as committed.
    pub(crate) log_start: Index,
    /// The configuration as of `start`, with the position of its entry.
    pub(crate) configuration: Placed,
    /// The remaining state, as of a committed entry at or after `start`.
    pub(crate) told: SnapshotMeta,
}

impl Base {
    /// Returns the base of a log that begins after a snapshot.
    pub(crate) fn of_snapshot(meta: &SnapshotMeta) -> Base {
        let (start, log_start) = (meta.position, meta.log_start);
        Base { start, log_start, configuration: meta.configuration.clone(), told: meta.clone() }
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
    pub fn told_to(&self) -> Position {
        self.told.position
    }

    /// The generation of an entry up to [`Self::told_to`], as far back as it is remembered.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        let after = self.told.runs.partition_point(|run| run.first <= index);
        let run = after.checked_sub(1).and_then(|at| self.told.runs.get(at))?;
        (index <= self.told.position.index).then_some(run.generation)
    }

    /// Drops the indexes of the oldest requests until the encoding fits into `bytes`. Returns false if that is not
    /// enough.
    pub(crate) fn fit(&mut self, bytes: usize) -> bool {
        let mut kept = RETRIES_KEPT;
        while self.told.sessions.bytes() + self.told.state.bytes() + OTHER_BYTES > bytes && kept > 0 {
            kept /= 4;
            self.told.sessions.keep_newest(kept);
        }
        self.encode().len() <= bytes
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
        let mut input = Input::new(bytes);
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
