//! The base of a log: everything that a replica must know to accept the entries after it.
//!
//! A leader removes old entries. A replica that needs one of them cannot take the later ones either, because
//! each entry follows the one before it. The base replaces the removed entries. It has two parts:
//!
//! - the position of the last removed entry, and the members as of that entry. The log begins after it.
//! - the snapshot metadata of a *later* committed entry ([`SnapshotMeta`]): the sessions, replicated time and the
//!   generations. The indexes of old requests are forgotten as a log grows, so the sessions as of the older entry
//!   cannot be reconstructed. The replica accepts the entries in between without counting their requests again
//!   ([`Sessions::adopt`]).
//!
//! Everything in a base is committed, so it is the same whoever sends it. `docs/formats/record.md` has the
//! encoding. This module does not know who needs a base, or when one may be installed.

use crate::codec::{DecodeError, Input, put};
use crate::membership::Configuration;
use crate::state::configurations::{Configurations, Placed};
use crate::state::damage::Damage;
use crate::state::log::{Log, Run};
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::restored::{RestoreFault, Restored};
use crate::state::sessions::{RETRIES_KEPT, Sessions};
use crate::state::snapshot_meta::SnapshotMeta;
use std::sync::Arc;
use tidelog_types::{Generation, Index, Position, ReplicatedMs};

/// The version written now.
const VERSION: u64 = 1;
/// The approximate size of a base without its sessions: two configurations and some generations.
const OTHER_BYTES: usize = 24 << 10;

/// The state of a log up to the entry after which it begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The entry before the first one kept.
    pub(crate) start: Position,
    /// The first index that readers may see: directly after `start`, or earlier if a snapshot covers the gap.
    pub(crate) log_start: Index,
    /// The configuration as of `start`, with the position of its entry.
    pub(crate) configuration: Placed,
    /// The remaining state, as of a committed entry at or after `start`.
    pub(crate) told: SnapshotMeta,
}

/// A log that begins after a base, and holds no entry yet.
#[derive(Debug)]
pub(crate) struct Begun {
    pub(crate) log: Log,
    pub(crate) sessions: Sessions,
    pub(crate) log_starts: LogStarts,
    pub(crate) log_size: LogSize,
    pub(crate) configurations: Configurations,
    pub(crate) stamp: ReplicatedMs,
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

    /// Returns the empty log that begins after this base.
    pub(crate) fn begin(&self) -> Begun {
        let start = self.start;
        let runs: Vec<Run> =
            self.told.runs.iter().take_while(|run| run.first <= start.index).copied().collect();
        let mut log = Log::at(start, runs);
        log.begin_behind(start.index);
        let sessions = Sessions::adopt(&self.told.sessions, self.told.position.index);
        Begun {
            log,
            log_starts: LogStarts::at(self.log_start),
            log_size: LogSize::begin(start.index, sessions.time_at(start.index).unwrap_or_default()),
            configurations: Configurations::from(self.configuration.clone()),
            stamp: self.told.stamp,
            sessions,
        }
    }

    /// Drops the indexes of the oldest requests until the encoding fits into `bytes`. Returns false if that is not
    /// enough.
    pub(crate) fn fit(&mut self, bytes: usize) -> bool {
        let mut kept = RETRIES_KEPT;
        while self.told.sessions.bytes() + OTHER_BYTES > bytes && kept > 0 {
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
        let mut position =
            || Ok::<_, DecodeError>(Position::new(Index(input.number()?), Generation(input.number()?)));
        let (start, configured) = (position()?, position()?);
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

/// The parts of a replica's state that a base can fill in.
pub(crate) struct Known<'a> {
    pub(crate) log: &'a mut Log,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) configurations: &'a mut Configurations,
    pub(crate) log_starts: &'a mut LogStarts,
}

impl Base {
    /// Returns the last entry named by this base that `log` also has. Everything up to it is committed.
    pub(crate) fn committed_in(&self, log: &Log) -> Index {
        let has = |at: &Position| log.generation_at(at.index) == Some(at.generation);
        [self.told.position, self.start].into_iter().find(has).map_or(Index::ZERO, |at| at.index)
    }

    /// Restores the effects of entries that were lost before they were read, in a log that contains [`Self::start`].
    /// Returns false, and leaves the sessions unchanged, if the base contradicts that log.
    pub(crate) fn teach(&self, known: Known<'_>, high_water: Index) -> bool {
        let Known { log, sessions, configurations, log_starts } = known;
        let (start, told) = (self.start.index, &self.told);
        let end = told.position;
        let lacks = |first: Option<(Index, Index)>| first.is_some_and(|(first, _)| first <= start);
        if lacks(sessions.unknown().first_from(Index(1))) {
            if log.generation_at(end.index) != Some(end.generation) {
                // The log ends before that entry, or will be truncated before it gets it.
                *sessions = Sessions::adopt(&told.sessions, end.index);
            } else if !sessions.recall(&told.sessions, end.index, high_water) {
                return false;
            } else {
                configurations.recall(&self.configuration, start);
                configurations.recall(&told.configuration, end.index);
                log_starts.raise(told.log_start);
            }
        }
        log.recall(&told.runs);
        configurations.recall(&self.configuration, start);
        log_starts.raise(self.log_start);
        true
    }
}

impl Restored {
    /// Replays a base record: the log begins after `start`. With `keeps`, the log contains `start` and keeps the later
    /// entries; otherwise all entries are dropped. `bytes` is the encoded [`Base`], or `None` if it is lost.
    pub fn base(&mut self, start: Position, keeps: bool, bytes: Option<&[u8]>) {
        if self.fault.is_some() {
            return;
        }
        let last = self.log.last();
        let there = self.log.generation_at(start.index) == Some(start.generation);
        let base = bytes.map(Base::decode).transpose();
        let fits = if keeps { there } else { start.index > self.high_water };
        let Some(base) = base.ok().filter(|base| fits && base.as_ref().is_none_or(|b| b.start == start))
        else {
            self.fault = Some(RestoreFault::Base { start, last });
            return;
        };
        match (keeps, base) {
            (true, Some(base)) => {
                self.high_water(base.committed_in(&self.log));
                let Restored { log, sessions, configurations, log_starts, .. } = self;
                if !base.teach(Known { log, sessions, configurations, log_starts }, self.high_water) {
                    self.fault = Some(RestoreFault::Base { start, last });
                }
                self.stamp = self.stamp.max(base.told.stamp);
            }
            (true, None) => {}
            (false, base) => {
                let begun = base.map_or_else(|| Begun::unknown(start), |base| base.begin());
                let Begun { log, sessions, log_starts, log_size, configurations, stamp } = begun;
                (self.log, self.sessions, self.log_starts) = (log, sessions, log_starts);
                (self.log_size, self.configurations) = (log_size, configurations);
                self.damage = Damage::default();
                self.stamp = self.stamp.max(stamp);
            }
        }
        self.high_water(start.index);
        self.let_go(start.index.next());
    }
}

impl Begun {
    /// Returns a log that begins after an entry of which only the position is known.
    fn unknown(start: Position) -> Begun {
        let mut log = Log::at(start, vec![Run { first: start.index, generation: start.generation }]);
        log.begin_behind(start.index);
        let (mut sessions, mut configurations) = (Sessions::default(), Configurations::default());
        sessions.append_unknown(Index(1), start.index);
        configurations.lose(start.index);
        Begun {
            log,
            sessions,
            log_starts: LogStarts::default(),
            log_size: LogSize::begin(start.index, ReplicatedMs::default()),
            configurations,
            stamp: ReplicatedMs::default(),
        }
    }
}
