//! The generation of each index of a log.
//!
//! The log is kept as runs of one generation, so a log of any length costs sixteen bytes for each leadership that wrote
//! into it. It includes entries that are not durable yet. It begins after its *base*, the entry before the first one
//! kept (index 0 for a log that was never shortened). Generations matching can use the base, but no entry below it. Some
//! generations from below the base are remembered for answering retries ([`RUNS_BELOW_MAX`]).
//!
//! Indexes have no gaps and generations never fall; assertions check both. The log does not know which entries are
//! committed, so the caller must never move the base above the high-water mark.

use tidelog_types::{Generation, Index, Position};

/// Most runs remembered that lie wholly below the base.
pub(crate) const RUNS_BELOW_MAX: usize = 1024;

/// Entries of one generation: they begin here and end before the next run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct GenerationStart {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
}

/// Index to generation, from the base on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Generations {
    /// Ascending in both fields, strictly. One of them holds the base, unless that is index 0.
    runs: Vec<GenerationStart>,
    /// A copy of the last run, or zeros. Nearly every question is about it, and the list is a cache miss away.
    newest: GenerationStart,
    /// The entry before the first one kept.
    base: Position,
    last: Index,
}

impl Generations {
    /// Creates a log without entries after `base`. `runs` are the known runs up to and including the base's.
    pub(crate) fn at(base: Position, runs: Vec<GenerationStart>) -> Generations {
        let log = Generations { newest: newest(&runs), runs, base, last: base.index };
        assert!(log.last() == base, "the base is the last entry that the runs tell of");
        log
    }

    /// Rebuilds a saved log. Returns `None` if the parts are inconsistent.
    pub(crate) fn of_saved(runs: Vec<GenerationStart>, base: Index, last: Index) -> Option<Generations> {
        let rising = runs.is_sorted_by(|a, b| a.first < b.first && a.generation < b.generation);
        let begins = runs.first().is_none_or(|run| {
            run.first >= Index(1) && run.first <= base.max(Index(1)) && run.generation > Generation::ZERO
        });
        let ends = runs.last().is_none_or(|run| run.first <= last);
        if !rising || !begins || !ends || runs.is_empty() != (last == Index::ZERO) || base > last {
            return None;
        }
        let mut log = Generations { newest: newest(&runs), runs, base: Position::ZERO, last };
        log.base = Position::new(base, log.remembered_generation(base)?);
        Some(log)
    }

    /// The entry before the first one kept.
    pub(crate) fn base(&self) -> Position {
        self.base
    }

    /// The runs up to `index`, which is in the log or its base.
    pub(crate) fn runs_to(&self, index: Index) -> &[GenerationStart] {
        &self.runs[..self.runs.partition_point(|run| run.first <= index)]
    }

    /// The last entry, or the base if the log is empty.
    #[inline]
    pub(crate) fn last(&self) -> Position {
        Position::new(self.last, self.newest.generation)
    }

    /// The generation of the entry at `index`, the base included; none below the base and past the end.
    #[inline]
    pub(crate) fn generation_at(&self, index: Index) -> Option<Generation> {
        if index < self.base.index { None } else { self.remembered_generation(index) }
    }

    /// Like `generation_at`, but also for remembered generations below the base.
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

    /// The generation of the entry at `index`. If the log has forgotten it, the oldest generation that it remembers.
    pub(crate) fn generation_at_most(&self, index: Index) -> Generation {
        self.run_at_or_before(index).or(self.runs.first()).map_or(Generation::ZERO, |run| run.generation)
    }

    #[inline(never)]
    fn run_at_or_before(&self, index: Index) -> Option<&GenerationStart> {
        let after = self.runs.partition_point(|run| run.first <= index);
        after.checked_sub(1).and_then(|at| self.runs.get(at))
    }

    /// Returns the last entry, the base included, whose index and generation are both at or below those of `bound`, or
    /// `None` if it is below the base. Two logs that diverge below `bound` can next agree there. This skips a whole
    /// generation at a time.
    pub(crate) fn last_within(&self, bound: Position) -> Option<Position> {
        let after =
            self.runs.partition_point(|run| run.first <= bound.index && run.generation <= bound.generation);
        let within = match after.checked_sub(1).and_then(|at| self.runs.get(at)) {
            None => Position::ZERO,
            Some(run) => {
                let end = self.runs.get(after).map_or(self.last, |next| next.first.prev());
                Position::new(end.min(bound.index), run.generation)
            }
        };
        (within.index >= self.base.index).then_some(within)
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

    #[cold]
    fn begin_run(&mut self, entry: Position) {
        let last = self.last();
        assert!(entry.index == last.index.next(), "a log is dense: {:?} after {:?}", entry, last);
        assert!(entry.generation >= last.generation, "generations never fall: {:?} after {:?}", entry, last);
        assert!(entry.generation > Generation::ZERO, "every entry has a leader");
        self.newest = GenerationStart { first: entry.index, generation: entry.generation };
        self.runs.push(self.newest);
    }

    /// Appends the entries from `first` to `last`, all of one generation.
    pub(crate) fn push_run(&mut self, first: Position, last: Index) {
        self.push(first);
        assert!(first.index <= last, "a run has a first and a last entry");
        self.last = last;
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        assert!(keep <= self.last, "a truncation keeps what is there: {keep} of {}", self.last);
        assert!(keep >= self.base.index, "a truncation to {keep}, below the base {:?}", self.base);
        let runs = self.runs.partition_point(|run| run.first <= keep);
        self.runs.truncate(runs);
        (self.newest, self.last) = (newest(&self.runs), keep);
    }

    /// Moves the base to `base`. The base only rises.
    pub(crate) fn restart_after(&mut self, base: Index) {
        let generation = self.generation_at(base).expect("the base is an entry of the log");
        self.base = Position::new(base, generation);
        let below = self.runs.partition_point(|run| run.first <= base).saturating_sub(1);
        self.runs.drain(..below.saturating_sub(RUNS_BELOW_MAX));
    }

    /// Restores the generations before the oldest remembered one. `told` are the runs of the same log from a base or a
    /// snapshot, up to an entry at or after this log's base.
    pub(crate) fn recall(&mut self, told: &[GenerationStart]) {
        let Some(&oldest) = self.runs.first() else { return };
        let earlier = &told[..told.partition_point(|run| run.first <= oldest.first)];
        if earlier.last().is_some_and(|run| run.generation == oldest.generation) {
            self.runs.splice(..1, earlier.iter().copied());
            self.newest = newest(&self.runs);
            self.restart_after(self.base.index);
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.runs.shrink_to_fit();
    }
}

fn newest(runs: &[GenerationStart]) -> GenerationStart {
    runs.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::position;
    use proptest::prelude::*;

    fn log(generations: &[u64]) -> Generations {
        let mut log = Generations::default();
        for (i, g) in generations.iter().enumerate() {
            log.push(position(i as u64 + 1, *g));
        }
        log
    }

    #[test]
    fn the_empty_log_has_the_entry_before_the_first() {
        let log = Generations::default();
        assert_eq!(log.last(), Position::ZERO);
        assert_eq!(log.generation_at(Index::ZERO), Some(Generation::ZERO));
        assert_eq!(log.generation_at(Index(1)), None);
        assert_eq!(log.last_within(position(9, 9)), Some(Position::ZERO));
    }

    /// Seed 144. The record of a base was lost, and the leader answered a retry with generation 0.
    #[test]
    fn forgotten_generations_are_recalled() {
        let whole = log(&[1, 1, 4, 4, 4, 6]);
        let mut log = Generations::at(
            position(4, 4),
            vec![GenerationStart { first: Index(4), generation: Generation(4) }],
        );
        log.push(position(5, 4));
        log.recall(&[GenerationStart { first: Index(1), generation: Generation(3) }]);
        assert_eq!(log.remembered_generation(Index(2)), None, "those are of another log");
        log.recall(whole.runs_to(Index(6)));
        assert_eq!((log.runs_to(Index(5)), log.last()), (whole.runs_to(Index(5)), position(5, 4)));
    }

    #[test]
    fn back_tracking_skips_whole_generations() {
        let log = log(&[1, 1, 4, 4, 4, 6]);
        assert_eq!(log.last_within(position(6, 5)), Some(position(5, 4)));
        assert_eq!(log.last_within(position(5, 3)), Some(position(2, 1)));
        assert_eq!(log.last_within(position(4, 4)), Some(position(4, 4)));
        assert_eq!(log.last_within(position(100, 100)), Some(position(6, 6)));
        assert_eq!(log.last_within(position(3, 0)), Some(Position::ZERO));
    }

    #[test]
    fn what_lies_below_the_base_cannot_be_compared_with() {
        let mut log = log(&[1, 1, 4, 4, 4, 6]);
        log.restart_after(Index(4));
        assert_eq!(log.base(), position(4, 4));
        assert_eq!((log.generation_at(Index(3)), log.generation_at(Index(4))), (None, Some(Generation(4))));
        assert_eq!(log.remembered_generation(Index(1)), Some(Generation(1)), "for retries");
        assert_eq!(log.last_within(position(6, 5)), Some(position(5, 4)));
        assert_eq!(log.last_within(position(4, 9)), Some(position(4, 4)));
        assert_eq!(log.last_within(position(3, 9)), None);
        assert_eq!(log.last_within(position(6, 3)), None, "that would be entry 2");
        log.truncate(Index(4));
        assert_eq!((log.last(), log.generation_at(Index(4))), (position(4, 4), Some(Generation(4))));
        log.push(position(5, 7));
        assert_eq!(log.last_within(position(9, 6)), Some(position(4, 4)));
    }

    #[test]
    fn few_generations_below_the_base_are_remembered() {
        let generations: Vec<u64> = (1..=RUNS_BELOW_MAX as u64 + 3).collect();
        let mut log = log(&generations);
        log.restart_after(Index(generations.len() as u64));
        assert_eq!(log.runs.len(), RUNS_BELOW_MAX + 1);
        assert_eq!(log.remembered_generation(Index(2)), None);
        assert_eq!(log.remembered_generation(Index(3)), Some(Generation(3)));
        assert_eq!([2, 3, 4].map(|at| log.generation_at_most(Index(at)).0), [3, 3, 4]);
    }

    #[test]
    #[should_panic(expected = "below the base")]
    fn a_cut_below_the_base_is_a_bug() {
        let mut log = log(&[1, 1, 1]);
        log.restart_after(Index(2));
        log.truncate(Index(1));
    }

    #[test]
    #[should_panic(expected = "dense")]
    fn a_gap_is_a_bug() {
        log(&[1, 1]).push(position(4, 1));
    }

    #[test]
    #[should_panic(expected = "never fall")]
    fn an_older_generation_behind_a_newer_is_a_bug() {
        log(&[1, 2]).push(position(3, 1));
    }

    proptest! {
        #[test]
        fn runs_are_the_list_that_they_stand_for(steps in proptest::collection::vec((0u8..8, 0u64..30), 1..80)) {
            let (mut log, mut model, mut generation, mut base) = (Generations::default(), Vec::<u64>::new(), 1, 0u64);
            for (what, number) in steps {
                match what {
                    0 => {
                        let keep = number.min(model.len() as u64).max(base);
                        model.truncate(keep as usize);
                        log.truncate(Index(keep));
                    }
                    7 if number % 4 == 0 => {
                        base = (base + number).min(model.len() as u64);
                        log.restart_after(Index(base));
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
                    let expected = expected.filter(|_| at >= base);
                    prop_assert_eq!(log.generation_at(Index(at)), expected.map(Generation));
                }
                let bound = position(number, generation.saturating_sub(number % 5));
                let expected = (1..=model.len() as u64)
                    .filter(|i| *i <= bound.index.0 && model[*i as usize - 1] <= bound.generation.0)
                    .max()
                    .map_or(Position::ZERO, |i| position(i, model[i as usize - 1]));
                prop_assert_eq!(log.last_within(bound), Some(expected).filter(|at| at.index.0 >= base));
            }
        }
    }
}
