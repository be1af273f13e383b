//! The requests of a partition that wait for their entry to be committed and then applied. Each gets exactly one
//! response (R20 in `docs/internals/requirements.md`).

use crate::mailbox::reply_to::ReplyTo;
use crate::replica::ports::Clients;
use crate::request::{AdminReply, Appended, RecordResults, Reply};
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Generation, Index, Monotonic, Offsets, Position, SessionId};

/// A waiter, which may represent several requests.
pub(crate) trait RequestCount {
    fn request_count(&self) -> usize;
}

/// A request that waits for its entry to be committed and applied.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) reply_to: ReplyTo,
    pub(crate) kind: AwaitedEntry,
    /// The number of appends that this waiter stands for, because the leader packed them into one entry or the client
    /// sent them as one request.
    pub(crate) request_count: u32,
    /// The time at which the request began to wait.
    pub(crate) since: Monotonic,
}

impl Waiter {
    /// Creates the waiter for a single request.
    #[inline]
    pub(crate) fn new(reply_to: ReplyTo, kind: AwaitedEntry, now: Monotonic) -> Waiter {
        Waiter { reply_to, kind, request_count: 1, since: now }
    }

    /// Responds to the request, whose entry is committed at `position`.
    #[inline(always)] // the callers know whether there is a result
    pub(crate) fn acknowledge(self, position: Position, results: RecordResults, clients: &mut Clients<'_>) {
        let reply = match self.kind {
            AwaitedEntry::Append(offsets) => {
                return clients.acknowledge_appends(self.reply_to, Appended::new(offsets, position, results));
            }
            AwaitedEntry::Session(session) => Reply::SessionOpened { session, position },
            AwaitedEntry::Members => Reply::Admin(AdminReply::Reconfigured { position }),
        };
        clients.respond(self.reply_to, Ok(reply));
    }
}

impl RequestCount for Waiter {
    fn request_count(&self) -> usize {
        self.request_count as usize
    }
}

/// The kind of request that an awaited entry was proposed for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AwaitedEntry {
    Append(Offsets),
    Session(SessionId),
    /// A membership change.
    Members,
}

/// Requests that wait for entries which this node, as the leader of one generation, has proposed or has found in its
/// log for a retry.
///
/// Each waiter is removed exactly once: by [`Self::take_up_to`] or, when leadership is lost for any reason, by
/// [`Self::abandon`].
#[derive(Debug)]
pub(crate) struct WaitingList<W: 'static> {
    generation: Generation,
    /// Waiters for entries that this leader proposed, in index order.
    proposed: VecDeque<(Position, W)>,
    /// Waiters of retried requests whose entries were already in the log.
    retries: LazyBox<BTreeMap<Index, Vec<(Position, W)>>>,
    /// All entries up to this index are committed.
    committed_index: Index,
    /// The total number of requests that the waiters represent.
    request_count: usize,
}

impl<W: RequestCount> WaitingList<W> {
    pub(crate) fn new() -> Self {
        WaitingList {
            generation: Generation::ZERO,
            proposed: VecDeque::new(),
            retries: LazyBox::default(),
            committed_index: Index::ZERO,
            request_count: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.request_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.request_count == 0
    }

    /// Adds a waiter for the entry that was just proposed at `position`.
    pub(crate) fn push(&mut self, position: Position, waiter: W) {
        self.set_generation(position.generation);
        assert!(
            self.proposed.back().is_none_or(|(last, _)| last.index <= position.index),
            "a leader proposes entries in index order"
        );
        self.request_count += waiter.request_count();
        self.proposed.push_back((position, waiter));
    }

    /// Records that the waiters belong to the leader of `generation`.
    fn set_generation(&mut self, generation: Generation) {
        assert!(
            generation >= self.generation && (self.generation == generation || self.is_empty()),
            "waiters of an older generation must be abandoned before new ones are added"
        );
        self.generation = generation;
    }

    /// Adds a waiter for an entry that is already in the log of the leader of `generation`. The entry itself may be
    /// from an older generation.
    pub(crate) fn push_retry(&mut self, generation: Generation, position: Position, waiter: W) {
        self.set_generation(generation);
        self.request_count += waiter.request_count();
        self.retries.entry(position.index).or_default().push((position, waiter));
    }

    /// Marks the entries up to `high_water` as committed, in the log that these requests wait for.
    pub(crate) fn mark_committed(&mut self, high_water: Index) {
        self.committed_index = self.committed_index.max(high_water);
    }

    /// Returns the first waiter for a proposed entry up to `up_to` that is not marked as committed.
    #[inline]
    pub(crate) fn first_uncommitted(&self, up_to: Index) -> Option<&W> {
        let is_committed = |(position, _): &(Position, W)| position.index <= self.committed_index;
        // Waiters for committed entries remain only while they wait for a state machine.
        let (position, waiter) = match self.proposed.front()? {
            first if is_committed(first) => self.proposed.get(self.proposed.partition_point(is_committed))?,
            first => first,
        };
        (position.index <= up_to).then_some(waiter)
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed_index(&self) -> Index {
        self.committed_index
    }

    /// Whether any request waits for an entry up to `index`.
    pub(crate) fn has_waiter_up_to(&self, index: Index) -> bool {
        self.proposed.front().is_some_and(|(first, _)| first.index <= index)
            || self.retries.first_key_value().is_some_and(|(first, _)| *first <= index)
    }

    /// Removes each waiter for an entry up to `up_to`, which must be committed, and passes it to `complete`.
    pub(crate) fn take_up_to(&mut self, up_to: Index, mut complete: impl FnMut(Position, W)) {
        assert!(up_to <= self.committed_index, "an entry must not be acknowledged before it is committed");
        while let Some((position, waiter)) =
            self.proposed.pop_front_if(|(position, _)| position.index <= up_to)
        {
            self.request_count -= waiter.request_count();
            complete(position, waiter);
        }
        while let Some(entry) = self.retries.allocated_mut().and_then(BTreeMap::first_entry) {
            if *entry.key() > up_to {
                break;
            }
            for (position, waiter) in entry.remove() {
                self.request_count -= waiter.request_count();
                complete(position, waiter);
            }
        }
    }

    /// Removes all waiters after leadership is lost, and passes them to `on_unknown_outcome`.
    pub(crate) fn abandon(&mut self, mut on_unknown_outcome: impl FnMut(W)) {
        self.request_count = 0;
        self.proposed.drain(..).for_each(|(_, waiter)| on_unknown_outcome(waiter));
        while let Some((_, waiters)) = self.retries.allocated_mut().and_then(BTreeMap::pop_first) {
            waiters.into_iter().for_each(|(_, waiter)| on_unknown_outcome(waiter));
        }
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.proposed.shrink_to_fit();
        self.retries.shrink_if(BTreeMap::is_empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RequestCount for u64 {
        fn request_count(&self) -> usize {
            1
        }
    }

    fn position(index: u64, generation: u64) -> Position {
        Position::new(Index(index), Generation(generation))
    }

    #[test]
    fn each_waiter_is_removed_exactly_once() {
        // Each waiter is a number: the index of its entry, plus 100 if it is a retry.
        let mut list = WaitingList::new();
        for index in 5..9 {
            list.push(position(index, 2), index);
        }
        list.push_retry(Generation(2), position(3, 1), 103);
        list.push_retry(Generation(2), position(6, 2), 106);
        let mut completed = Vec::new();
        assert!(!list.has_waiter_up_to(Index(2)) && list.has_waiter_up_to(Index(3)));
        list.mark_committed(Index(6));
        list.take_up_to(Index(6), |position, waiter| completed.push((position.index.0, waiter)));
        assert_eq!(completed, [(5, 5), (6, 6), (3, 103), (6, 106)]);
        let mut abandoned = Vec::new();
        list.abandon(|waiter| abandoned.push(waiter));
        assert_eq!((abandoned, list.len()), (vec![7, 8], 0));
        // A retry finds an older generation's entry before the new leader proposes anything.
        list.push_retry(Generation(3), position(5, 2), 105);
        list.push(position(7, 3), 7);
        list.mark_committed(Index(100));
        list.take_up_to(Index(100), |_, waiter| completed.push((0, waiter)));
        assert_eq!(completed.len(), 6);
    }

    #[test]
    #[should_panic(expected = "before it is committed")]
    fn completing_waiter_before_commit_panics() {
        let mut list = WaitingList::new();
        list.push(position(5, 2), 5);
        list.mark_committed(Index(4));
        list.take_up_to(Index(5), |_, _| {});
    }
}
