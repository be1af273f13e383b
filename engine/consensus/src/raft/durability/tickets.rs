//! Tickets, which track the entries of the log that are durable on this node.
//!
//! A ticket is the sequence number of a log operation (a write that the replica requests from the WAL). An index can be
//! truncated and reused while an older write to it is still in flight. So the WAL reports the completion of a write by
//! its ticket rather than by an index, and only entries that were not truncated since then count as durable.
//! [`Tickets::durable_index`] never counts an entry whose own write has not been reported durable.
//!
//! This module does not know the entries. Messages that wait for a ticket are checked again before they are sent
//! ([`crate::raft::Raft::release`]).

use std::collections::VecDeque;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Generation, Index, Ticket};

/// The state of the disk once `ticket` is durable.
#[derive(Clone, Copy, Debug)]
struct PendingTicket {
    ticket: Ticket,
    /// The last entry that is durable then. A later truncation lowers this index.
    last_index: Index,
    /// The generation of the hard state.
    generation: Generation,
}

/// The tickets that were issued, and those that the WAL has reported durable.
#[derive(Clone, Debug)]
pub(super) struct Tickets {
    /// The newest ticket that was issued.
    issued: Ticket,
    /// The newest ticket that the WAL has reported durable.
    durable: Ticket,
    durable_index: Index,
    durable_generation: Generation,
    /// The tickets that are not durable yet, ascending in every field. Even `last_index` ascends, because a truncation
    /// also lowers it in the earlier tickets.
    pending: VecDeque<PendingTicket>,
    /// The pending tickets that change the generation.
    pending_hard_states: LazyBox<VecDeque<Ticket>>,
    /// The generation of the newest ticket.
    newest_generation: Generation,
}

impl Tickets {
    /// Creates the state after WAL recovery, in which everything found is durable. `issued` is the ticket of the
    /// operation that created the replica if that is still pending, and otherwise 0. In the first case, `generation`
    /// does not count as durable yet, because it may come from a pending write of an earlier replica on this node.
    pub(super) fn new(last_index: Index, generation: Generation, issued: Ticket) -> Tickets {
        let creation =
            (issued > Ticket(0)).then_some(PendingTicket { ticket: issued, last_index, generation });
        Tickets {
            issued,
            durable: Ticket(0),
            durable_index: last_index,
            durable_generation: if creation.is_some() { Generation::ZERO } else { generation },
            pending: creation.into_iter().collect(),
            pending_hard_states: LazyBox::default(),
            newest_generation: generation,
        }
    }

    /// Issues the ticket for an operation after which the log ends at `last_index` and the hard state has `generation`.
    #[inline(always)]
    pub(super) fn issue(&mut self, last_index: Index, generation: Generation) -> Ticket {
        self.issued = Ticket(self.issued.0 + 1);
        self.pending.push_back(PendingTicket { ticket: self.issued, last_index, generation });
        if core::mem::replace(&mut self.newest_generation, generation) != generation {
            self.pending_hard_states.push_back(self.issued);
        }
        self.issued
    }

    /// Records a truncation after `last_kept`. No ticket issued so far may make a later index count as durable.
    pub(super) fn truncate(&mut self, last_kept: Index) {
        self.durable_index = self.durable_index.min(last_kept);
        for pending in self.pending.iter_mut().rev() {
            if pending.last_index <= last_kept {
                break;
            }
            pending.last_index = last_kept;
        }
    }

    /// Records that `ticket` and all earlier tickets are durable.
    pub(super) fn mark_durable(&mut self, ticket: Ticket) {
        assert!(ticket <= self.issued, "only an issued ticket can become durable: {ticket}");
        while let Some(pending) = self.pending.pop_front_if(|p| p.ticket <= ticket) {
            self.durable_index = self.durable_index.max(pending.last_index);
            self.durable_generation = pending.generation;
        }
        self.durable = self.durable.max(ticket);
        while self.pending_hard_states.front().is_some_and(|hard_state| *hard_state <= ticket) {
            self.pending_hard_states.pop_front();
        }
    }

    /// The number of generation changes that are not durable yet.
    pub(super) fn pending_hard_states(&self) -> usize {
        self.pending_hard_states.len()
    }

    /// The last index that is durable on this node.
    pub(super) fn durable_index(&self) -> Index {
        self.durable_index
    }

    /// The generation of the durable hard state.
    pub(super) fn durable_generation(&self) -> Generation {
        self.durable_generation
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Returns the ticket that makes the entries up to `index` durable, or 0 if they already are.
    #[inline]
    pub(super) fn covering(&self, index: Index) -> Ticket {
        if index <= self.durable_index {
            return Ticket(0);
        }
        let slot = self.pending.partition_point(|pending| pending.last_index < index);
        let pending = self.pending.get(slot);
        pending.map(|p| p.ticket).expect("an entry of the log is durable or has a ticket")
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
        self.pending_hard_states.shrink_if(VecDeque::is_empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const GENERATION: Generation = Generation(1);

    /// Regression: a replica was removed and a new one was created while the disk hung. The new replica reported a
    /// generation that was not durable.
    #[test]
    fn inherited_hard_state_is_durable_with_first_ticket() {
        let mut tickets = Tickets::new(Index::ZERO, Generation(8), Ticket(5));
        assert_eq!(tickets.durable_generation(), Generation::ZERO);
        tickets.mark_durable(Ticket(4));
        assert_eq!(tickets.durable_generation(), Generation::ZERO);
        tickets.mark_durable(Ticket(5));
        assert_eq!(tickets.durable_generation(), Generation(8));
    }

    #[test]
    fn completion_does_not_credit_truncated_entries() {
        let mut tickets = Tickets::new(Index(4), GENERATION, Ticket(0));
        // Entries 9 and 10 are truncated and rewritten while their first write is still in flight.
        let first_write = tickets.issue(Index(10), GENERATION);
        tickets.truncate(Index(8));
        let truncation = tickets.issue(Index(8), GENERATION);
        let rewrite = tickets.issue(Index(10), Generation(2));
        tickets.mark_durable(first_write);
        assert_eq!(tickets.durable_index(), Index(8), "9 and 10 are other entries now");
        assert_eq!(tickets.covering(Index(8)), Ticket(0));
        assert_eq!(tickets.covering(Index(9)), rewrite);
        tickets.mark_durable(truncation);
        assert_eq!((tickets.durable_index(), tickets.durable_generation()), (Index(8), GENERATION));
        tickets.mark_durable(rewrite);
        assert_eq!((tickets.durable_index(), tickets.durable_generation()), (Index(10), Generation(2)));
    }

    #[test]
    fn truncation_lowers_durable_index() {
        let mut tickets = Tickets::new(Index(10), GENERATION, Ticket(0));
        tickets.truncate(Index(7));
        assert_eq!(tickets.durable_index(), Index(7));
    }

    #[test]
    fn pending_generation_changes_are_counted() {
        let mut tickets = Tickets::new(Index(0), GENERATION, Ticket(0));
        tickets.issue(Index(1), GENERATION);
        assert_eq!(tickets.pending_hard_states(), 0);
        let generation_2_ticket = tickets.issue(Index(1), Generation(2));
        tickets.issue(Index(2), Generation(2));
        let generation_4_ticket = tickets.issue(Index(2), Generation(4));
        assert_eq!(tickets.pending_hard_states(), 2);
        tickets.mark_durable(generation_2_ticket);
        assert_eq!(tickets.pending_hard_states(), 1);
        tickets.mark_durable(generation_4_ticket);
        assert_eq!(tickets.pending_hard_states(), 0);
    }

    #[test]
    fn stale_completion_changes_nothing() {
        let mut tickets = Tickets::new(Index(0), GENERATION, Ticket(0));
        let first = tickets.issue(Index(1), GENERATION);
        let second = tickets.issue(Index(2), GENERATION);
        tickets.mark_durable(second);
        tickets.mark_durable(first);
        assert!(tickets.is_durable(second));
        assert_eq!(tickets.durable_index(), Index(2));
    }

    #[test]
    #[should_panic(expected = "only an issued ticket")]
    fn unissued_ticket_panics() {
        Tickets::new(Index(0), GENERATION, Ticket(0)).mark_durable(Ticket(1));
    }

    proptest! {
        /// Compares with a model that identifies every entry ever written: an index is durable only if its current
        /// entry is.
        #[test]
        fn entry_is_durable_only_after_its_own_write_completes(steps in proptest::collection::vec((0u8..4, 0u64..6), 1..60)) {
            let mut tickets = Tickets::new(Index(0), GENERATION, Ticket(0));
            let mut log: Vec<u64> = Vec::new(); // the ticket that wrote each entry
            let mut issued = 0u64;
            let mut reported = 0u64;
            for (action, number) in steps {
                // Action 0 truncates `number` entries, 1 completes `number` writes, and the others append `number`
                // entries.
                match action {
                    0 => {
                        let last_kept = (log.len() as u64).saturating_sub(number);
                        log.truncate(last_kept as usize);
                        tickets.truncate(Index(last_kept));
                        issued = tickets.issue(Index(last_kept), GENERATION).0;
                    }
                    1 => {
                        reported = (reported + number).min(issued);
                        tickets.mark_durable(Ticket(reported));
                    }
                    _ => {
                        issued += 1;
                        log.extend(std::iter::repeat_n(issued, number as usize));
                        prop_assert_eq!(tickets.issue(Index(log.len() as u64), GENERATION).0, issued);
                    }
                }
                let durable = log.iter().take_while(|t| **t <= reported).count() as u64;
                prop_assert_eq!(tickets.durable_index(), Index(durable));
                for (slot, ticket) in log.iter().enumerate() {
                    let covering = tickets.covering(Index(slot as u64 + 1));
                    if *ticket <= reported {
                        prop_assert_eq!(covering, Ticket(0));
                    } else {
                        prop_assert!(covering.0 >= *ticket && covering.0 <= issued);
                    }
                }
            }
        }
    }
}
