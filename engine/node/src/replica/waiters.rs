//! The waiting requests of a partition, each with the entry that must be committed
//! first, and then applied (R20).

use std::collections::{BTreeMap, VecDeque};
use tidelog_types::memory::{LazyBox, Prefetch};
use tidelog_types::{Generation, Index, Position};

/// A waiter, which may stand for several requests.
pub(crate) trait Requests {
    fn requests(&self) -> usize;
}

/// Requests waiting for entries that this node proposed, or found again, as the leader of one generation.
///
/// Each waiter leaves exactly once: by [`Self::take`] or, when leadership is lost for whatever reason, by
/// [`Self::abandon`].
#[derive(Debug)]
pub(crate) struct WaitingList<W: 'static> {
    generation: Generation,
    /// Waiters for entries that this leader proposed, in index order.
    proposed: VecDeque<(Position, W)>,
    /// Waiters for entries that were already in the log when a retry asked for them.
    found: LazyBox<BTreeMap<Index, Vec<(Position, W)>>>,
    /// Entries up to here are committed.
    committed: Index,
    /// The number of requests of all waiters.
    requests: usize,
}

impl<W: Requests> WaitingList<W> {
    pub(crate) fn new() -> Self {
        WaitingList {
            generation: Generation::ZERO,
            proposed: VecDeque::new(),
            found: LazyBox::default(),
            committed: Index::ZERO,
            requests: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.requests
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests == 0
    }

    /// `waiter` waits for the entry just proposed.
    pub(crate) fn push(&mut self, position: Position, waiter: W) {
        self.enter(position.generation);
        assert!(
            self.proposed.back().is_none_or(|(last, _)| last.index <= position.index),
            "a leader's indexes only grow"
        );
        self.requests += waiter.requests();
        self.proposed.push_back((position, waiter));
    }

    /// Records that the waiters belong to the leader of `generation`.
    fn enter(&mut self, generation: Generation) {
        assert!(
            generation >= self.generation && (self.generation == generation || self.is_empty()),
            "waiters of an older generation were abandoned before the next one takes any"
        );
        self.generation = generation;
    }

    /// `waiter` waits for an entry, perhaps of an older generation, that is in the log of `generation`'s
    /// leader already.
    pub(crate) fn attach(&mut self, generation: Generation, position: Position, waiter: W) {
        self.enter(generation);
        self.requests += waiter.requests();
        self.found.entry(position.index).or_default().push((position, waiter));
    }

    /// Marks the entries up to `high_water` as committed, in the log that these requests wait for.
    pub(crate) fn committed(&mut self, high_water: Index) {
        self.committed = self.committed.max(high_water);
    }

    /// The first waiter for a proposal up to `to` that is not marked as committed.
    #[inline]
    pub(crate) fn first_uncommitted(&self, to: Index) -> Option<&W> {
        let is_committed = |(position, _): &(Position, W)| position.index <= self.committed;
        // Only a state machine lets committed entries wait.
        let (position, waiter) = match self.proposed.front()? {
            first if is_committed(first) => self.proposed.get(self.proposed.partition_point(is_committed))?,
            first => first,
        };
        (position.index <= to).then_some(waiter)
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed_to(&self) -> Index {
        self.committed
    }

    /// Whether any request waits for an entry up to `index`.
    pub(crate) fn has_waiter_up_to(&self, index: Index) -> bool {
        self.proposed.front().is_some_and(|(first, _)| first.index <= index)
            || self.found.first_key_value().is_some_and(|(first, _)| *first <= index)
    }

    /// Passes each waiter for an entry up to `to`, which must be committed, to `done`.
    pub(crate) fn take(&mut self, to: Index, mut done: impl FnMut(Position, W)) {
        assert!(to <= self.committed, "nobody is told that an entry is in the log before it is committed");
        while self.proposed.front().is_some_and(|(p, _)| p.index <= to) {
            if let Some((position, waiter)) = self.proposed.pop_front() {
                self.requests -= waiter.requests();
                done(position, waiter);
            }
        }
        while let Some(entry) = self.found.used().and_then(BTreeMap::first_entry) {
            if *entry.key() > to {
                break;
            }
            for (position, waiter) in entry.remove() {
                self.requests -= waiter.requests();
                done(position, waiter);
            }
        }
    }

    /// Passes all waiters to `unknown`, after the leadership is lost.
    pub(crate) fn abandon(&mut self, mut unknown: impl FnMut(W)) {
        self.requests = 0;
        self.proposed.drain(..).for_each(|(_, waiter)| unknown(waiter));
        while let Some((_, waiters)) = self.found.used().and_then(BTreeMap::pop_first) {
            waiters.into_iter().for_each(|(_, waiter)| unknown(waiter));
        }
    }

    /// Prefetches the memory that the next entry touches.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        P::ends(&self.proposed);
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.proposed.shrink_to_fit();
        self.found.shrink_if(BTreeMap::is_empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Requests for u64 {
        fn requests(&self) -> usize {
            1
        }
    }

    fn at(index: u64, generation: u64) -> Position {
        Position::new(Index(index), Generation(generation))
    }

    #[test]
    fn each_waiter_leaves_exactly_once() {
        let mut list = WaitingList::new();
        for i in 5..9 {
            list.push(at(i, 2), i);
        }
        list.attach(Generation(2), at(3, 1), 103);
        list.attach(Generation(2), at(6, 2), 106);
        let mut done = Vec::new();
        assert!(!list.has_waiter_up_to(Index(2)) && list.has_waiter_up_to(Index(3)));
        list.committed(Index(6));
        list.take(Index(6), |p, w| done.push((p.index.0, w)));
        assert_eq!(done, [(5, 5), (6, 6), (3, 103), (6, 106)]);
        let mut lost = Vec::new();
        list.abandon(|w| lost.push(w));
        assert_eq!((lost, list.len()), (vec![7, 8], 0));
        // A retry finds an older generation's entry before the new leader proposes anything.
        list.attach(Generation(3), at(5, 2), 105);
        list.push(at(7, 3), 7);
        list.committed(Index(100));
        list.take(Index(100), |_, w| done.push((0, w)));
        assert_eq!(done.len(), 6);
    }

    #[test]
    #[should_panic(expected = "before it is committed")]
    fn nobody_is_answered_before_the_entry_is_committed() {
        let mut list = WaitingList::new();
        list.push(at(5, 2), 5);
        list.committed(Index(4));
        list.take(Index(5), |_, _| {});
    }
}
