//! Checkpoints: a replica's state as bytes, equal to [`Restored`] after all records of its log.
//! `docs/formats/checkpoint.md` has the table.
//!
//! Loading a checkpoint and replaying the records behind it gives the same state as replaying all of them.
//! This module does not know where the bytes are kept. They were checked there, but they are still bytes from
//! a disk, and reading them gives a typed error.

use super::Replica;
use crate::codec::{DecodeError, Input, put};
use crate::state::configurations::Configurations;
use crate::state::damage::Damage;
use crate::state::index_set::IndexSet;
use crate::state::log::{Log, Run};
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::restored::Restored;
use crate::state::sessions::Sessions;
use tidelog_types::{Generation, Index, NodeId, Position, ReplicatedMs, Ticket};

const VERSION: u64 = 3;

/// An error in loading a replica's saved state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LoadError {
    /// Written by another version.
    #[error("a saved replica of version {0} is not known to this version")]
    Version(u64),
    /// A field contradicts another, or is out of its range.
    #[error("the {0} of a saved replica contradict it")]
    Contradiction(&'static str),
    /// An error in a part that snapshots also contain.
    #[error(transparent)]
    Part(#[from] DecodeError),
}

impl Replica {
    /// Appends the replica's persistent state: generation, vote, the log's base, end and generations, sessions, log
    /// starts, marks and replicated time. The state assumes that every step emitted so far is durable, so all these
    /// steps must precede the checkpoint in the WAL.
    pub fn save(&self, out: &mut Vec<u8>) {
        let (snapshot, low_water) = self.ordered.marks();
        let marks = Marks {
            generation: self.generation,
            vote: self.vote,
            high_water: self.high_water,
            stamp: self.stamp,
            snapshot: snapshot.unwrap_or(self.snapshot),
            base: low_water.map_or(self.log.base().index, Index::prev),
            added: self.member().added,
            removed: self.removed,
        };
        let parts = (&*self.damage, &self.sessions, &self.configurations);
        write(&marks, &self.log, &self.log_starts, &self.log_size, parts, out);
    }
}

struct Marks {
    generation: Generation,
    vote: Option<NodeId>,
    high_water: Index,
    stamp: ReplicatedMs,
    snapshot: Position,
    base: Index,
    added: Position,
    removed: bool,
}

fn write(
    marks: &Marks,
    log: &Log,
    log_starts: &LogStarts,
    log_size: &LogSize,
    (damage, sessions, configurations): (&Damage, &Sessions, &Configurations),
    out: &mut Vec<u8>,
) {
    let runs = log.runs_to(log.last().index);
    for number in [
        VERSION,
        marks.generation.0,
        marks.vote.map_or(0, NodeId::get),
        marks.high_water.0,
        marks.stamp.0,
        marks.snapshot.index.0,
        marks.snapshot.generation.0,
        marks.base.0,
        log.last().index.0,
        runs.len() as u64,
    ] {
        put(out, number);
    }
    for run in &runs {
        put(out, run.first.0);
        put(out, run.generation.0);
    }
    log_starts.encode(out);
    log_size.encode(out);
    damage.encode(out);
    sessions.unknown().encode(out);
    sessions.encode(out);
    put(out, marks.added.index.0);
    put(out, marks.added.generation.0);
    put(out, u64::from(marks.removed));
    configurations.encode(out);
}

impl Restored {
    /// Like [`Replica::save`], for a replica that has left its partition and does not run.
    pub fn save(&self, out: &mut Vec<u8>) {
        let marks = Marks {
            generation: self.generation,
            vote: self.vote,
            high_water: self.high_water,
            stamp: self.stamp,
            snapshot: self.snapshot,
            base: self.log.base().index,
            added: self.added,
            removed: self.removed,
        };
        let parts = (&self.damage, &self.sessions, &self.configurations);
        write(&marks, &self.log, &self.log_starts, &self.log_size, parts, out);
    }

    /// Reads what [`Replica::save`] wrote.
    ///
    /// # Errors
    /// If the bytes are not a valid state of a replica.
    pub fn load(bytes: &[u8]) -> Result<Restored, LoadError> {
        let mut input = Input::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(LoadError::Version(version));
        }
        let generation = Generation(input.number()?);
        let vote = input.number()?;
        let (high_water, stamp) = (Index(input.number()?), ReplicatedMs(input.number()?));
        let snapshot = Position::new(Index(input.number()?), Generation(input.number()?));
        let (base, last) = (Index(input.number()?), Index(input.number()?));
        let mut runs = Vec::new();
        for _ in 0..input.count(16)? {
            runs.push(Run { first: Index(input.number()?), generation: Generation(input.number()?) });
        }
        let log = Log::of_saved(runs, base, last).ok_or(LoadError::Contradiction("generations"))?;
        let log_starts = LogStarts::decode(&mut input)?;
        let log_size = LogSize::decode(&mut input)?;
        let damage = Damage::decode(&mut input, last)?;
        let unknown = IndexSet::decode(&mut input, last)?;
        let sessions = Sessions::decode(&mut input, last, unknown)?;
        let added = Position::new(Index(input.number()?), Generation(input.number()?));
        let removed = input.flag("members")?;
        // A replica that has left keeps a configuration, but no log.
        let configurations =
            Configurations::decode(&mut input, if removed { Index(u64::MAX) } else { last })?;
        if !input.is_empty() {
            return Err(LoadError::Part(DecodeError::Length));
        }
        if high_water > last || base > high_water || log.last().generation > generation {
            return Err(LoadError::Contradiction("marks"));
        }
        let vote = (vote != 0).then_some(NodeId(vote));
        Ok(Restored {
            log,
            sessions,
            damage,
            stamp,
            generation,
            vote,
            high_water,
            log_starts,
            log_size,
            snapshot,
            configurations,
            added,
            removed,
            ticket: Ticket(0),
            hint: high_water,
            fault: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::damage::DamagedRange;
    use proptest::prelude::*;
    use tidelog_types::{
        EntryMeta, Fence, RecordKind, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
    };

    fn save(restored: &Restored) -> Vec<u8> {
        let mut out = Vec::new();
        restored.save(&mut out);
        out
    }

    /// One event of a log, chosen by numbers.
    fn act(restored: &mut Restored, (what, number): (u8, u64), sessions: &mut Vec<u64>) {
        let last = restored.last();
        let mut entry = EntryMeta {
            position: Position::new(last.index.next(), restored.generation),
            prev_generation: last.generation,
            kind: RecordKind::Data,
            session: None,
            fence: (what.is_multiple_of(2))
                .then_some(Fence { resource: ResourceId::own(1 + number % 3), token: last.index.next().0 }),
            session_key: None,
            session_expiry_ms: 0,
            log_start: None,
            timestamp: ReplicatedMs(number),
            record_bytes: 128,
            payload_crc: 0,
        };
        match what {
            0 => restored.promise(restored.generation.next(), Some(NodeId(number % 3 + 1))),
            1 => restored.high_water(Index(number).min(last.index)),
            6 if restored.high_water > restored.log.base().index => {
                let covered = restored.high_water;
                restored.snapshot_mark(Position::new(covered, restored.log.generation_at(covered).unwrap()));
                restored.low_water(covered);
            }
            8 if restored.generation > Generation::ZERO && number % 4 == 0 => {
                let Position { index, generation } = entry.position;
                let generation = generation.max(last.generation);
                let range = DamagedRange { first: index, last: index, generation };
                if number % 8 == 0 { restored.damaged(range) } else { restored.suspect(range) }
            }
            9 if restored.damage.first_from(Index(1)).is_some() && number % 2 == 0 => {
                // The damaged entry was of no session.
                let lost = restored.damage.first_from(Index(1)).unwrap();
                let generation = restored.log.generation_at(lost).unwrap();
                let prev_generation = restored.log.generation_at(lost.prev()).unwrap();
                let position = Position::new(lost, generation);
                restored.moved(&EntryMeta { position, prev_generation, fence: None, ..entry }, &[]);
            }
            7 if restored.generation > Generation::ZERO => {
                entry.kind = RecordKind::LogStart;
                entry.log_start = Some(entry.position.index.prev().max(Index(1)));
                restored.entry(&entry);
            }
            2 => {
                let keep = Index(number).min(last.index).max(restored.high_water);
                let generation = restored.log.generation_at(keep).unwrap();
                restored.cut(Position::new(keep, generation));
                sessions.retain(|s| *s <= keep.0);
            }
            _ if restored.generation == Generation::ZERO => {}
            3 => {
                entry.kind = RecordKind::SessionOpen;
                entry.session_key = Some(SessionKey(u128::from(entry.position.index.0) << 70));
                restored.entry(&entry);
                sessions.push(entry.position.index.0);
            }
            _ => {
                if let Some(id) = sessions.get(number as usize % sessions.len().max(1)) {
                    let session = SessionId(*id);
                    let next = (1..).find(|n| {
                        let request = SessionRef { session, sequence: Sequence(*n) };
                        restored.sessions.standing(request, ReplicatedMs(0), 0)
                            == crate::state::sessions::Standing::Next
                    });
                    entry.session = next.map(|n| SessionRef { session, sequence: Sequence(n) });
                }
                restored.entry(&entry);
            }
        }
    }

    proptest! {
        /// Saving, loading and continuing gives the same state as never saving.
        #[test]
        fn a_loaded_replica_is_the_one_that_was_saved(
            acts in proptest::collection::vec((0u8..10, 0u64..60), 0..80),
            at in 0usize..80,
        ) {
            let mut restored = Restored::new();
            let mut sessions = Vec::new();
            let mut loaded = None;
            let mut loaded_sessions = Vec::new();
            for (i, step) in acts.iter().enumerate() {
                if i == at {
                    loaded = Some(Restored::load(&save(&restored)).unwrap());
                    loaded_sessions.clone_from(&sessions);
                }
                act(&mut restored, *step, &mut sessions);
                prop_assert_eq!(restored.check(), Ok(()));
                if let Some(loaded) = &mut loaded {
                    act(loaded, *step, &mut loaded_sessions);
                    prop_assert_eq!(save(loaded), save(&restored));
                }
            }
        }

        #[test]
        fn any_bytes_give_a_verdict(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), valid: bool) {
            if valid && bytes.len() > 20 {
                bytes[..17].fill(0);
                bytes[0] = 1;
            }
            let _ = Restored::load(&bytes);
        }
    }

    #[test]
    fn what_is_cut_short_is_refused() {
        let mut restored = Restored::new();
        let mut sessions = Vec::new();
        for step in [(0, 1), (3, 0), (4, 0), (5, 1), (1, 2)] {
            act(&mut restored, step, &mut sessions);
        }
        let bytes = save(&restored);
        for len in 0..bytes.len() {
            assert!(Restored::load(&bytes[..len]).is_err(), "{len} of {}", bytes.len());
        }
        assert_eq!(Restored::load(&[9, 0, 0, 0, 0, 0, 0, 0]).err(), Some(LoadError::Version(9)));
    }
}
