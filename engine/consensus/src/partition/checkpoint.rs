//! Checkpoints: a replica's serialized state, equal to [`RestoredState`] after replaying all records of its log.
//! `docs/internals/formats/checkpoint.md` describes the format.
//!
//! Loading a checkpoint and replaying the records after it gives the same state as replaying all records. This module
//! does not know where the bytes are stored. The storage layer has verified them, but they still come from a disk, so
//! invalid bytes produce a typed error.

use crate::codec::{DecodeError, LoadError, NumberReader, put_u64};
use crate::partition::log::Log;
use crate::partition::restored::RestoredState;
use tidelog_types::{Generation, Index, NodeId, Position};

const VERSION: u64 = 5;

/// A borrowed view of a replica's persistent state, for encoding.
pub(crate) struct Checkpoint<'a> {
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    pub(crate) log: &'a Log,
    /// The last entry that a snapshot covers once the pending marks are durable.
    pub(crate) snapshot: Position,
    /// The index of the log's snapshot point once those marks are durable.
    pub(crate) snapshot_point: Index,
    /// The entry that added this replica to the partition.
    pub(crate) added: Position,
    /// Whether this replica has been removed from the partition.
    pub(crate) removed: bool,
}

impl Checkpoint<'_> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for number in [VERSION, self.generation.0, self.vote.map_or(0, NodeId::get)] {
            put_u64(out, number);
        }
        self.log.encode(self.snapshot, self.snapshot_point, out);
        for number in [self.added.index.0, self.added.generation.0, u64::from(self.removed)] {
            put_u64(out, number);
        }
        self.log.configurations().encode(out);
        self.log.carried().encode(self.snapshot_point.next(), out);
    }
}

impl RestoredState {
    /// Like [`crate::Replica::save`], for a replica that is not running.
    pub fn save(&self, out: &mut Vec<u8>) {
        let RestoredState { generation, vote, ref log, added, removed, .. } = *self;
        let snapshot = log.snapshot();
        let snapshot_point = log.snapshot_point().index;
        Checkpoint { generation, vote, log, snapshot, snapshot_point, added, removed }.encode(out);
    }

    /// Reads the bytes that [`crate::Replica::save`] wrote.
    ///
    /// # Errors
    /// If the bytes are not a valid state of a replica.
    pub fn load(bytes: &[u8]) -> Result<RestoredState, LoadError> {
        let mut input = NumberReader::new(bytes);
        let version = input.number()?;
        if version != VERSION {
            return Err(LoadError::Version(version));
        }
        let generation = Generation(input.number()?);
        let vote = input.number()?;
        let mut log = Log::decode(&mut input)?;
        let added = Position::new(Index(input.number()?), Generation(input.number()?));
        let removed = input.flag("members")?;
        log.decode_configurations(&mut input, removed)?;
        log.decode_carried(&mut input)?;
        if !input.is_empty() {
            return Err(LoadError::Part(DecodeError::Length));
        }
        let high_water = log.high_water();
        let last = log.last();
        if high_water > last.index || log.snapshot_point().index > high_water || last.generation > generation
        {
            return Err(LoadError::Contradiction("marks"));
        }
        let vote = (vote != 0).then_some(NodeId(vote));
        Ok(RestoredState {
            log,
            generation,
            vote,
            added,
            removed,
            high_water_hint: high_water,
            ..RestoredState::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::fixtures::{log_start, session, with_control};
    use crate::raft::log::corruption::CorruptRange;
    use proptest::prelude::*;
    use tidelog_types::{EntryMeta, Fence, ReplicatedMs, ResourceId, Sequence, SessionId, SessionRef};

    fn save(restored: &RestoredState) -> Vec<u8> {
        let mut out = Vec::new();
        restored.save(&mut out);
        out
    }

    /// Replays one log event, which is selected by the random numbers `action` and `number`: 0 is a new
    /// generation, 1 a commit, 2 a truncation, 3 a new session, 6 a snapshot, 7 a log start, 8 a corrupt entry and 9 a
    /// repair. Any other action, or one that is not possible now, appends a record. `sessions` lists the session IDs.
    fn apply_event(restored: &mut RestoredState, (action, number): (u8, u64), sessions: &mut Vec<u64>) {
        let last = restored.last();
        let mut entry = EntryMeta {
            fence: (action.is_multiple_of(2)).then_some(Fence {
                resource: ResourceId::numbered(1 + number % 3),
                token: last.index.next().0,
            }),
            timestamp: ReplicatedMs(last.index.next().0 + number),
            ..crate::partition::fixtures::entry(last.index.next().0, restored.generation.0, last.generation.0)
        };
        match action {
            0 => restored.hard_state(restored.generation.next(), Some(NodeId(number % 3 + 1))),
            1 => restored.high_water(Index(number).min(last.index)),
            6 if restored.log.high_water() > restored.log.snapshot_point().index => {
                let covered_index = restored.log.high_water();
                restored.snapshot_mark(Position::new(
                    covered_index,
                    restored.log.generation_at(covered_index).unwrap(),
                ));
                restored.low_water(covered_index);
            }
            8 if restored.generation > Generation::ZERO && number % 4 == 0 => {
                let Position { index, generation } = entry.position;
                let generation = generation.max(last.generation);
                let range = CorruptRange { first: index, last: index, generation };
                if number % 8 == 0 { restored.corrupt_range(range) } else { restored.suspect_range(range) }
            }
            9 if restored.log.corrupt_from(Index(1)).is_some() && number % 2 == 0 => {
                // The corrupt entry belonged to no session.
                let corrupt_index = restored.log.corrupt_from(Index(1)).unwrap();
                let generation = restored.log.generation_at(corrupt_index).unwrap();
                let prev_generation = restored.log.generation_at(corrupt_index.prev()).unwrap();
                let position = Position::new(corrupt_index, generation);
                let offset = tidelog_types::Offset(corrupt_index.0 - 1);
                // Replicated time never runs backwards, so no later entry may be older than the repaired one.
                let timestamp = ReplicatedMs(corrupt_index.next().0);
                restored.rewritten_entry(
                    &EntryMeta { position, prev_generation, offset, timestamp, fence: None, ..entry },
                    &[],
                );
            }
            7 if restored.generation > Generation::ZERO => {
                restored.entry(&with_control(log_start(last.index.0.max(1)), entry));
            }
            2 => {
                let keep = Index(number).min(last.index).max(restored.log.high_water());
                let generation = restored.log.generation_at(keep).unwrap();
                restored.truncate(Position::new(keep, generation));
                sessions.retain(|id| *id <= keep.0);
            }
            _ if restored.generation == Generation::ZERO => {}
            3 => {
                restored.entry(&with_control(session(u128::from(entry.position.index.0) << 70), entry));
                sessions.push(entry.position.index.0);
            }
            _ => {
                if let Some(id) = sessions.get(number as usize % sessions.len().max(1)) {
                    let session = SessionId(*id);
                    let next = (1..).find(|n| {
                        let request = SessionRef { session, sequence: Sequence(*n) };
                        restored.log.sessions().sequence_status(request, ReplicatedMs(0), None)
                            == crate::partition::log::sessions::SequenceStatus::Next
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
        fn loaded_checkpoint_matches_saved_replica(
            events in proptest::collection::vec((0u8..10, 0u64..60), 0..80),
            save_at in 0usize..80,
        ) {
            let mut restored = RestoredState::new();
            let mut sessions = Vec::new();
            let mut loaded = None;
            let mut loaded_sessions = Vec::new();
            for (i, step) in events.iter().enumerate() {
                if i == save_at {
                    loaded = Some(RestoredState::load(&save(&restored)).unwrap());
                    loaded_sessions.clone_from(&sessions);
                }
                apply_event(&mut restored, *step, &mut sessions);
                prop_assert_eq!(restored.check(), Ok(()));
                if let Some(loaded) = &mut loaded {
                    apply_event(loaded, *step, &mut loaded_sessions);
                    prop_assert_eq!(save(loaded), save(&restored));
                }
            }
        }

        #[test]
        fn load_never_panics_on_arbitrary_bytes(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), has_valid_header: bool) {
            if has_valid_header && bytes.len() > 20 {
                // Start with the right version and generation 0, so that decoding gets past the first check.
                bytes[..17].fill(0);
                bytes[..8].copy_from_slice(&VERSION.to_le_bytes());
            }
            let _ = RestoredState::load(&bytes);
        }
    }

    /// Regression test: a log without sessions was saved with more old timestamps than a log with a session. So if its
    /// only session was truncated, a loaded replica differed from a replica that had never been saved.
    #[test]
    fn truncated_session_leaves_no_trace_in_checkpoint() {
        let entry = |index| crate::partition::fixtures::entry(index, 1, u64::from(index > 1));
        let mut running = RestoredState::new();
        running.hard_state(Generation(1), None);
        (1..=8).for_each(|index| running.entry(&entry(index)));
        running.high_water(Index(8));
        running.entry(&with_control(session(7), entry(9)));
        let mut loaded = RestoredState::load(&save(&running)).unwrap();
        for restored in [&mut running, &mut loaded] {
            restored.truncate(entry(8).position);
        }
        assert_eq!(save(&loaded), save(&running));
    }

    /// All six entries end up corrupt. Entry 3 was never read, entry 5 is suspect, and entry 6 is not committed, so
    /// only those three stay corrupt.
    #[test]
    fn retry_corrupt_clears_only_committed_known_entries() {
        let range =
            |first, last| CorruptRange { first: Index(first), last: Index(last), generation: Generation(1) };
        let mut restored = RestoredState::new();
        restored.hard_state(Generation(1), None);
        for index in 1..=6 {
            match index {
                3 => restored.corrupt_range(range(3, 3)),
                _ => restored.entry(&crate::partition::fixtures::entry(index, 1, u64::from(index > 1))),
            }
        }
        restored.high_water(Index(5));
        restored.corrupt_range(range(1, 6));
        restored.suspect_range(range(5, 5));
        let mut loaded = RestoredState::load(&save(&restored)).unwrap();
        loaded.retry_corrupt();
        let corrupt = (1..=6).filter(|index| loaded.log.corruption().contains(Index(*index)));
        assert_eq!((corrupt.collect::<Vec<_>>(), loaded.log.suspect_entries()), (vec![3, 5, 6], 1));

        loaded.still_corrupt(range(4, 5));
        let corrupt = (1..=6).filter(|index| loaded.log.corruption().contains(Index(*index)));
        assert_eq!((corrupt.collect::<Vec<_>>(), loaded.log.suspect_entries()), (vec![3, 4, 5, 6], 1));
    }

    #[test]
    fn truncated_checkpoint_is_rejected() {
        let mut restored = RestoredState::new();
        let mut sessions = Vec::new();
        // A new generation, a session, two records and a commit.
        for step in [(0, 1), (3, 0), (4, 0), (5, 1), (1, 2)] {
            apply_event(&mut restored, step, &mut sessions);
        }
        let bytes = save(&restored);
        for len in 0..bytes.len() {
            assert!(RestoredState::load(&bytes[..len]).is_err(), "{len} of {}", bytes.len());
        }
        assert_eq!(RestoredState::load(&[9, 0, 0, 0, 0, 0, 0, 0]).err(), Some(LoadError::Version(9)));
    }
}
