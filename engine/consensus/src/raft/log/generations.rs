//! The generation of each index of a log.
//!
//! The generations are run-length encoded, so a log of any length costs sixteen bytes for each leadership that wrote to
//! it. Entries that are not durable yet are included. The log begins after its snapshot point, which is at index 0 if
//! the log was never trimmed. Log matching can use the snapshot point, but no entry below it. Some generations from
//! below the snapshot point are remembered ([`RUNS_BELOW_MAX`]), because the layer above Raft needs them to tell a
//! client that retries a request where the original was committed.
//!
//! Indexes have no gaps and generations never decrease; assertions check both. This module does not know which entries
//! are committed, so the caller must never move the snapshot point above the high-water mark.

use tidelog_types::{Generation, Index, Position};

/// The maximum number of remembered runs that lie entirely below the snapshot point.
pub(crate) const RUNS_BELOW_MAX: usize = 1024;

/// The start of a run: consecutive entries of one generation, which extend up to the start of the next run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct GenerationStart {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
}

/// Maps each index from the snapshot point on to its generation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Generations {
    /// Strictly ascending in both fields. One run contains the snapshot point, unless that is index 0.
    runs: Vec<GenerationStart>,
    /// A copy of the last run, or zeros. Nearly every lookup hits this run, and reading `runs` would cost a cache miss.
    newest: GenerationStart,
    /// The last entry before the retained log.
    snapshot_point: Position,
    last: Index,
}

impl Generations {
    /// Creates a log with no entries after `snapshot_point`. `runs` are the known runs, up to and including the run of
    /// that entry.
    pub(crate) fn starting_after(snapshot_point: Position, runs: Vec<GenerationStart>) -> Generations {
        let log = Generations { newest: last_run(&runs), runs, snapshot_point, last: snapshot_point.index };
        assert!(log.last() == snapshot_point, "the snapshot point must belong to the last run");
        log
    }

    /// Rebuilds a saved log. Returns `None` if the parts are inconsistent.
    pub(crate) fn from_saved(
        runs: Vec<GenerationStart>,
        snapshot_point: Index,
        last: Index,
    ) -> Option<Generations> {
        let is_ascending = runs.is_sorted_by(|a, b| a.first < b.first && a.generation < b.generation);
        let is_start_valid = runs.first().is_none_or(|run| {
            run.first >= Index(1)
                && run.first <= snapshot_point.max(Index(1))
                && run.generation > Generation::ZERO
        });
        let is_end_valid = runs.last().is_none_or(|run| run.first <= last);
        if !is_ascending
            || !is_start_valid
            || !is_end_valid
            || runs.is_empty() != (last == Index::ZERO)
            || snapshot_point > last
        {
            return None;
        }
        let mut log = Generations { newest: last_run(&runs), runs, snapshot_point: Position::ZERO, last };
        log.snapshot_point = Position::new(snapshot_point, log.remembered_generation(snapshot_point)?);
        Some(log)
    }

    /// The last entry before the retained log.
    pub(crate) fn snapshot_point(&self) -> Position {
        self.snapshot_point
    }

    /// The runs up to `index`, which is in the log or is its snapshot point.
    pub(crate) fn runs_to(&self, index: Index) -> &[GenerationStart] {
        &self.runs[..self.runs.partition_point(|run| run.first <= index)]
    }

    /// The last entry, or the snapshot point if the log is empty.
    #[inline]
    pub(crate) fn last(&self) -> Position {
        Position::new(self.last, self.newest.generation)
    }

    /// The generation of the entry at `index`, which may be the snapshot point. It is `None` below the snapshot point
    /// and past the end.
    #[inline]
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        if index < self.snapshot_point.index { None } else { self.remembered_generation(index) }
    }

    /// Like `generation_at`, but also returns remembered generations below the snapshot point.
    #[inline]
    pub(crate) fn remembered_generation(&self, index: Index) -> Option<Generation> {
        if index > self.last {
            return None;
        }
        if index == Index::ZERO {
            return Some(Generation::ZERO);
        }
        let run = if self.newest.first <= index { Some(&self.newest) } else { self.run_at_or_before(index) };
        run.map(|run| run.generation)
    }

    /// The generation of the entry at `index` or, if the log has forgotten it, the oldest generation that it remembers.
    pub(crate) fn generation_at_most(&self, index: Index) -> Generation {
        self.run_at_or_before(index).or(self.runs.first()).map_or(Generation::ZERO, |run| run.generation)
    }

    fn run_at_or_before(&self, index: Index) -> Option<&GenerationStart> {
        let next_run = self.runs.partition_point(|run| run.first <= index);
        next_run.checked_sub(1).and_then(|slot| self.runs.get(slot))
    }

    /// Returns the last entry, including the snapshot point, whose index and generation are both at or below those of
    /// `bound`, or `None` if that entry is below the snapshot point. This is the next position at which two logs that
    /// diverge below `bound` can match, so backtracking skips an entire generation at a time.
    pub(crate) fn last_within(&self, bound: Position) -> Option<Position> {
        let next_run =
            self.runs.partition_point(|run| run.first <= bound.index && run.generation <= bound.generation);
        let position = match next_run.checked_sub(1).and_then(|slot| self.runs.get(slot)) {
            None => Position::ZERO,
            Some(run) => {
                let end = self.runs.get(next_run).map_or(self.last, |next| next.first.prev());
                Position::new(end.min(bound.index), run.generation)
            }
        };
        (position.index >= self.snapshot_point.index).then_some(position)
    }

    /// Appends one entry.
    #[inline]
    pub(crate) fn push(&mut self, entry: Position) {
        let last = self.last();
        if entry.index != last.index.next() || entry.generation != last.generation || last == Position::ZERO {
            self.begin_run(entry);
        }
        self.last = entry.index;
    }

    fn begin_run(&mut self, entry: Position) {
        let last = self.last();
        assert!(entry.index == last.index.next(), "a log must have no gaps: {:?} after {:?}", entry, last);
        assert!(
            entry.generation >= last.generation,
            "generations must not decrease: {:?} after {:?}",
            entry,
            last
        );
        assert!(entry.generation > Generation::ZERO, "generation 0 has no leader, so it has no entries");
        self.newest = GenerationStart { first: entry.index, generation: entry.generation };
        self.runs.push(self.newest);
    }

    /// Appends the entries from `first` to `last`, all of one generation.
    pub(crate) fn push_run(&mut self, first: Position, last: Index) {
        self.push(first);
        assert!(first.index <= last, "a run must not be empty");
        self.last = last;
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        assert!(keep <= self.last, "a truncation must not pass the end of the log: {keep} of {}", self.last);
        assert!(
            keep >= self.snapshot_point.index,
            "cannot truncate to {keep}, below the snapshot point {:?}",
            self.snapshot_point
        );
        let retained_run_count = self.runs.partition_point(|run| run.first <= keep);
        self.runs.truncate(retained_run_count);
        (self.newest, self.last) = (last_run(&self.runs), keep);
    }

    /// Moves the snapshot point to `index`. The snapshot point only advances.
    pub(crate) fn advance_snapshot_point(&mut self, index: Index) {
        let generation = self.generation_at(index).expect("the snapshot point is an entry of the log");
        self.snapshot_point = Position::new(index, generation);
        let runs_below = self.runs.partition_point(|run| run.first <= index).saturating_sub(1);
        self.runs.drain(..runs_below.saturating_sub(RUNS_BELOW_MAX));
    }

    /// Restores the generations before the oldest remembered one. `known_runs` are the runs of the same log from a
    /// snapshot point or a snapshot, up to an entry at or after this log's snapshot point.
    pub(crate) fn restore_earlier(&mut self, known_runs: &[GenerationStart]) {
        let Some(&oldest_run) = self.runs.first() else { return };
        let earlier_runs = &known_runs[..known_runs.partition_point(|run| run.first <= oldest_run.first)];
        if earlier_runs.last().is_some_and(|run| run.generation == oldest_run.generation) {
            self.runs.splice(..1, earlier_runs.iter().copied());
            self.newest = last_run(&self.runs);
            self.advance_snapshot_point(self.snapshot_point.index);
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.runs.shrink_to_fit();
    }
}

fn last_run(runs: &[GenerationStart]) -> GenerationStart {
    runs.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::position;
    use proptest::prelude::*;

    /// Returns a log whose entries, from index 1 on, have the given generations.
    fn log(generations: &[u64]) -> Generations {
        let mut log = Generations::default();
        for (i, generation) in generations.iter().enumerate() {
            log.push(position(i as u64 + 1, *generation));
        }
        log
    }

    #[test]
    fn empty_log_has_position_zero() {
        let log = Generations::default();
        assert_eq!(log.last(), Position::ZERO);
        assert_eq!(log.generation_at(Index::ZERO), Some(Generation::ZERO));
        assert_eq!(log.generation_at(Index(1)), None);
        assert_eq!(log.last_within(position(9, 9)), Some(Position::ZERO));
    }

    /// Regression (seed 144): the record of a snapshot point was lost, and the leader responded to a retry with
    /// generation 0.
    #[test]
    fn forgotten_generations_are_restored() {
        let full_log = log(&[1, 1, 4, 4, 4, 6]);
        let mut log = Generations::starting_after(
            position(4, 4),
            vec![GenerationStart { first: Index(4), generation: Generation(4) }],
        );
        log.push(position(5, 4));
        log.restore_earlier(&[GenerationStart { first: Index(1), generation: Generation(3) }]);
        assert_eq!(log.remembered_generation(Index(2)), None, "these runs belong to another log");
        log.restore_earlier(full_log.runs_to(Index(6)));
        assert_eq!((log.runs_to(Index(5)), log.last()), (full_log.runs_to(Index(5)), position(5, 4)));
    }

    #[test]
    fn backtracking_skips_entire_generations() {
        let log = log(&[1, 1, 4, 4, 4, 6]);
        assert_eq!(log.last_within(position(6, 5)), Some(position(5, 4)));
        assert_eq!(log.last_within(position(5, 3)), Some(position(2, 1)));
        assert_eq!(log.last_within(position(4, 4)), Some(position(4, 4)));
        assert_eq!(log.last_within(position(100, 100)), Some(position(6, 6)));
        assert_eq!(log.last_within(position(3, 0)), Some(Position::ZERO));
    }

    #[test]
    fn entries_below_snapshot_point_cannot_be_matched() {
        let mut log = log(&[1, 1, 4, 4, 4, 6]);
        log.advance_snapshot_point(Index(4));
        assert_eq!(log.snapshot_point(), position(4, 4));
        assert_eq!((log.generation_at(Index(3)), log.generation_at(Index(4))), (None, Some(Generation(4))));
        assert_eq!(log.remembered_generation(Index(1)), Some(Generation(1)), "remembered for retries");
        assert_eq!(log.last_within(position(6, 5)), Some(position(5, 4)));
        assert_eq!(log.last_within(position(4, 9)), Some(position(4, 4)));
        assert_eq!(log.last_within(position(3, 9)), None);
        assert_eq!(
            log.last_within(position(6, 3)),
            None,
            "the result would be entry 2, below the snapshot point"
        );
        log.truncate(Index(4));
        assert_eq!((log.last(), log.generation_at(Index(4))), (position(4, 4), Some(Generation(4))));
        log.push(position(5, 7));
        assert_eq!(log.last_within(position(9, 6)), Some(position(4, 4)));
    }

    #[test]
    fn remembered_generations_below_snapshot_point_are_bounded() {
        let generations: Vec<u64> = (1..=RUNS_BELOW_MAX as u64 + 3).collect();
        let mut log = log(&generations);
        log.advance_snapshot_point(Index(generations.len() as u64));
        assert_eq!(log.runs.len(), RUNS_BELOW_MAX + 1);
        assert_eq!(log.remembered_generation(Index(2)), None);
        assert_eq!(log.remembered_generation(Index(3)), Some(Generation(3)));
        assert_eq!([2, 3, 4].map(|index| log.generation_at_most(Index(index)).0), [3, 3, 4]);
    }

    #[test]
    #[should_panic(expected = "below the snapshot point")]
    fn truncation_below_snapshot_point_panics() {
        let mut log = log(&[1, 1, 1]);
        log.advance_snapshot_point(Index(2));
        log.truncate(Index(1));
    }

    #[test]
    #[should_panic(expected = "no gaps")]
    fn index_gap_panics() {
        log(&[1, 1]).push(position(4, 1));
    }

    #[test]
    #[should_panic(expected = "must not decrease")]
    fn decreasing_generation_panics() {
        log(&[1, 2]).push(position(3, 1));
    }

    proptest! {
        /// Each step truncates the log (action 0), begins a new generation (1, 2), sometimes advances the snapshot
        /// point (7), or appends an entry. The model is the plain list of the entries' generations.
        #[test]
        fn generations_match_model_list(steps in proptest::collection::vec((0u8..8, 0u64..30), 1..80)) {
            let mut log = Generations::default();
            let mut model = Vec::<u64>::new();
            let mut generation = 1;
            let mut snapshot_point = 0u64;
            for (action, number) in steps {
                match action {
                    0 => {
                        let keep = number.min(model.len() as u64).max(snapshot_point);
                        model.truncate(keep as usize);
                        log.truncate(Index(keep));
                    }
                    7 if number % 4 == 0 => {
                        snapshot_point = (snapshot_point + number).min(model.len() as u64);
                        log.advance_snapshot_point(Index(snapshot_point));
                    }
                    1 | 2 => generation += number % 3 + 1,
                    _ => {
                        model.push(generation);
                        log.push(position(model.len() as u64, generation));
                    }
                }
                for at in 0..=model.len() as u64 + 1 {
                    let expected = if at == 0 { Some(0) } else { model.get(at as usize - 1).copied() };
                    prop_assert_eq!(log.remembered_generation(Index(at)), expected.map(Generation));
                    let expected = expected.filter(|_| at >= snapshot_point);
                    prop_assert_eq!(log.generation_at(Index(at)), expected.map(Generation));
                }
                let bound = position(number, generation.saturating_sub(number % 5));
                let expected = (1..=model.len() as u64)
                    .filter(|i| *i <= bound.index.0 && model[*i as usize - 1] <= bound.generation.0)
                    .max()
                    .map_or(Position::ZERO, |i| position(i, model[i as usize - 1]));
                prop_assert_eq!(log.last_within(bound), Some(expected).filter(|at| at.index.0 >= snapshot_point));
            }
        }
    }
}
