//! The base of a log: everything that a replica must know to take the entries behind it.
//!
//! A leader removes old entries. A replica that needs one of them cannot take the later ones either, because
//! each entry follows the one before it. The base replaces the removed entries. It has two parts:
//!
//! - the position of the last removed entry, and the members as of that entry. The log begins behind it.
//! - what a snapshot says of a *later* committed entry ([`SnapshotMeta`]): the sessions, replicated time and
//!   the generations. Places of old requests are forgotten while a log grows, so nobody can tell the sessions
//!   as of an entry that far back. The replica takes the entries in between without counting their requests
//!   again ([`Sessions::adopt`]).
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
/// What it has beside the sessions, about: two configurations and some generations.
const OTHER_BYTES: usize = 24 << 10;

/// The state of a log up to an entry behind which it begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The entry before the first one kept.
    pub(crate) start: Position,
    /// First index that readers may see: right behind `start`, or before it if a snapshot
    /// covers what lies between.
    pub(crate) log_start: Index,
    /// The configuration as of that entry, with the entry that it is of.
    pub(crate) configuration: Placed,
    /// The rest, as of a committed entry at or behind `start`.
    pub(crate) told: SnapshotMeta,
}

/// A log that begins behind a base, and holds no entry yet.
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
    /// The base of a log that begins behind a snapshot.
    pub(crate) fn of_snapshot(meta: &SnapshotMeta) -> Base {
        let (start, log_start) = (meta.position, meta.log_start);
        Base { start, log_start, configuration: meta.configuration.clone(), told: meta.clone() }
    }

    /// The entry before the first one that follows.
    pub fn start(&self) -> Position {
        self.start
    }

    /// The members as of that entry.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration.1
    }

    /// The committed entry up to which it tells of requests.
    pub fn told_to(&self) -> Position {
        self.told.position
    }

    /// The generation of an entry up to [`Self::told_to`], as far back as it is remembered.
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        let after = self.told.runs.partition_point(|run| run.first <= index);
        let run = after.checked_sub(1).and_then(|at| self.told.runs.get(at))?;
        (index <= self.told.position.index).then_some(run.generation)
    }

    /// The log that begins behind it.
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

    /// Forgets the oldest places of requests until the bytes are at most `bytes`.
    /// False if that is not enough.
    pub(crate) fn fit(&mut self, bytes: usize) -> bool {
        let mut kept = RETRIES_KEPT;
        while self.told.sessions.bytes() + OTHER_BYTES > bytes && kept > 0 {
            kept /= 4;
            self.told.sessions.keep_newest(kept);
        }
        self.encode().len() <= bytes
    }

    /// Its bytes.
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

    /// From its bytes.
    ///
    /// # Errors
    /// In which way they are not such.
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

/// The parts of a replica's state that a base can say more of.
pub(crate) struct Known<'a> {
    pub(crate) log: &'a mut Log,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) configurations: &'a mut Configurations,
    pub(crate) log_starts: &'a mut LogStarts,
}

impl Base {
    /// The last committed entry that it names and that `log` has: everything up to there is committed.
    pub(crate) fn committed_in(&self, log: &Log) -> Index {
        let has = |at: &Position| log.generation_at(at.index) == Some(at.generation);
        [self.told.position, self.start].into_iter().find(has).map_or(Index::ZERO, |at| at.index)
    }

    /// Makes entries known that a log with [`Self::start`] in it lost before it had read them. False, and the
    /// sessions are as they were, if it contradicts that log.
    pub(crate) fn teach(&self, known: Known<'_>, high_water: Index) -> bool {
        let Known { log, sessions, configurations, log_starts } = known;
        let (start, told) = (self.start.index, &self.told);
        let end = told.position;
        let lacks = |first: Option<(Index, Index)>| first.is_some_and(|(first, _)| first <= start);
        if lacks(sessions.unknown().first_from(Index(1))) {
            if log.generation_at(end.index) != Some(end.generation) {
                // The log ends before that entry, or is cut before it will have it.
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
    /// The log begins behind the entry `start`. `keeps`: it has that entry, and what lies behind it stays;
    /// otherwise nothing does. `bytes`: the [`Base`]; none if they are lost.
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
    /// A log that begins behind an entry of which no more than its position is known.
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
