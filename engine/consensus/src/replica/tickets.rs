//! Tickets: which entries of the log are durable here.
//!
//! An index can be truncated and reused while an older write of it is still in flight. So a completion names the step,
//! not the index, and credits only entries that were not truncated since. [`Tickets::index`] never counts an entry
//! whose own write has not been reported. This module does not know the entries. Messages that wait for a ticket are
//! checked again before they are sent ([`crate::Replica::release`]).

use std::collections::VecDeque;
use tidelog_types::memory::{LazyBox, Prefetch};
use tidelog_types::{Generation, Index, Ticket};

/// The state of the disk once `ticket` is durable.
#[derive(Clone, Copy, Debug)]
struct PendingTicket {
    ticket: Ticket,
    /// The last entry that is durable then. A later truncation lowers it.
    last: Index,
    /// The generation of the hard state.
    generation: Generation,
}

/// The issued and reported tickets.
#[derive(Clone, Debug)]
pub(super) struct Tickets {
    issued: Ticket,
    reported: Ticket,
    index: Index,
    generation: Generation,
    /// The unreported tickets, ascending in every field. `last` ascends too, because a truncation lowers it in earlier
    /// tickets.
    pending: VecDeque<PendingTicket>,
    /// The pending tickets that change the generation.
    hard_states: LazyBox<VecDeque<Ticket>>,
    /// The generation of the newest ticket.
    newest: Generation,
}

impl Tickets {
    /// Creates the state after a recovery, in which everything found is durable. `issued` is the ticket of the step
    /// that created the replica if that is still pending, and otherwise 0. The hard state of an earlier replica may
    /// then be pending too.
    pub(super) fn new(last: Index, generation: Generation, issued: Ticket) -> Tickets {
        let begins = (issued > Ticket(0)).then_some(PendingTicket { ticket: issued, last, generation });
        Tickets {
            issued,
            reported: Ticket(0),
            index: last,
            generation: if begins.is_some() { Generation::ZERO } else { generation },
            pending: begins.into_iter().collect(),
            hard_states: LazyBox::default(),
            newest: generation,
        }
    }

    /// Issues the ticket of a step that leaves the log ending at `last` under `generation`.
    #[inline(always)]
    pub(super) fn issue(&mut self, last: Index, generation: Generation) -> Ticket {
        self.issued = Ticket(self.issued.0 + 1);
        self.pending.push_back(PendingTicket { ticket: self.issued, last, generation });
        if core::mem::replace(&mut self.newest, generation) != generation {
            self.hard_states.push_back(self.issued);
        }
        self.issued
    }

    /// Records a truncation above `keep`. No ticket issued so far may credit the removed entries.
    pub(super) fn truncate(&mut self, keep: Index) {
        self.index = self.index.min(keep);
        for pending in self.pending.iter_mut().rev() {
            if pending.last <= keep {
                break;
            }
            pending.last = keep;
        }
    }

    /// Records that `ticket` and all earlier tickets are durable.
    pub(super) fn report(&mut self, ticket: Ticket) {
        assert!(ticket <= self.issued, "only what was asked for can become durable: {ticket}");
        while let Some(pending) = self.pending.pop_front_if(|p| p.ticket <= ticket) {
            self.index = self.index.max(pending.last);
            self.generation = pending.generation;
        }
        self.reported = self.reported.max(ticket);
        while self.hard_states.front().is_some_and(|hard_state| *hard_state <= ticket) {
            self.hard_states.pop_front();
        }
    }

    /// The number of generation changes that are not durable yet.
    pub(super) fn hard_states(&self) -> usize {
        self.hard_states.len()
    }

    /// Last index durable here.
    pub(super) fn index(&self) -> Index {
        self.index
    }

    /// The generation of the durable hard state.
    pub(super) fn generation(&self) -> Generation {
        self.generation
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.reported
    }

    /// The ticket to wait for until the entries up to `index` are durable; 0 if they are.
    #[inline(always)]
    pub(super) fn covering(&self, index: Index) -> Ticket {
        if index <= self.index {
            return Ticket(0);
        }
        let at = self.pending.partition_point(|pending| pending.last < index);
        let pending = self.pending.get(at);
        pending.map(|p| p.ticket).expect("an entry of the log is durable or has a ticket")
    }

    /// Prefetches the memory that the next entry touches.
    pub(super) fn prefetch<P: Prefetch>(&self) {
        P::ends(&self.pending);
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
        self.hard_states.shrink_if(VecDeque::is_empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const G: Generation = Generation(1);

    /// Regression: a replica left and a new one began while the disk hung, and reported a generation that was not
    /// durable.
    #[test]
    fn a_promise_taken_over_from_an_earlier_replica_is_durable_with_the_first_step() {
        let mut tickets = Tickets::new(Index::ZERO, Generation(8), Ticket(5));
        assert_eq!(tickets.generation(), Generation::ZERO);
        tickets.report(Ticket(4));
        assert_eq!(tickets.generation(), Generation::ZERO);
        tickets.report(Ticket(5));
        assert_eq!(tickets.generation(), Generation(8));
    }

    #[test]
    fn a_completion_does_not_credit_what_was_cut_since() {
        let mut tickets = Tickets::new(Index(4), G, Ticket(0));
        let old = tickets.issue(Index(10), G);
        tickets.truncate(Index(8));
        let truncated = tickets.issue(Index(8), G);
        let new = tickets.issue(Index(10), Generation(2));
        tickets.report(old);
        assert_eq!(tickets.index(), Index(8), "9 and 10 are other entries now");
        assert_eq!(tickets.covering(Index(8)), Ticket(0));
        assert_eq!(tickets.covering(Index(9)), new);
        tickets.report(truncated);
        assert_eq!((tickets.index(), tickets.generation()), (Index(8), G));
        tickets.report(new);
        assert_eq!((tickets.index(), tickets.generation()), (Index(10), Generation(2)));
    }

    #[test]
    fn a_cut_takes_durable_entries_with_it() {
        let mut tickets = Tickets::new(Index(10), G, Ticket(0));
        tickets.truncate(Index(7));
        assert_eq!(tickets.index(), Index(7));
    }

    #[test]
    fn generations_on_their_way_to_the_disk_are_counted() {
        let mut tickets = Tickets::new(Index(0), G, Ticket(0));
        tickets.issue(Index(1), G);
        assert_eq!(tickets.hard_states(), 0);
        let second = tickets.issue(Index(1), Generation(2));
        tickets.issue(Index(2), Generation(2));
        let third = tickets.issue(Index(2), Generation(4));
        assert_eq!(tickets.hard_states(), 2);
        tickets.report(second);
        assert_eq!(tickets.hard_states(), 1);
        tickets.report(third);
        assert_eq!(tickets.hard_states(), 0);
    }

    #[test]
    fn an_older_report_changes_nothing() {
        let mut tickets = Tickets::new(Index(0), G, Ticket(0));
        let first = tickets.issue(Index(1), G);
        let second = tickets.issue(Index(2), G);
        tickets.report(second);
        tickets.report(first);
        assert!(tickets.is_durable(second));
        assert_eq!(tickets.index(), Index(2));
    }

    #[test]
    #[should_panic(expected = "asked for")]
    fn a_ticket_never_given_out_is_a_bug() {
        Tickets::new(Index(0), G, Ticket(0)).report(Ticket(1));
    }

    proptest! {
        /// Compares with a model that identifies every entry ever written: an index is durable only if its current
        /// entry is.
        #[test]
        fn only_entries_whose_own_write_was_reported_count(steps in proptest::collection::vec((0u8..4, 0u64..6), 1..60)) {
            let mut tickets = Tickets::new(Index(0), G, Ticket(0));
            let mut log: Vec<u64> = Vec::new(); // the ticket that wrote each entry
            let (mut issued, mut reported) = (0u64, 0u64);
            for (what, number) in steps {
                match what {
                    0 => {
                        let keep = (log.len() as u64).saturating_sub(number);
                        log.truncate(keep as usize);
                        tickets.truncate(Index(keep));
                        issued = tickets.issue(Index(keep), G).0;
                    }
                    1 => {
                        reported = (reported + number).min(issued);
                        tickets.report(Ticket(reported));
                    }
                    _ => {
                        issued += 1;
                        log.extend(std::iter::repeat_n(issued, number as usize));
                        prop_assert_eq!(tickets.issue(Index(log.len() as u64), G).0, issued);
                    }
                }
                let durable = log.iter().take_while(|t| **t <= reported).count() as u64;
                prop_assert_eq!(tickets.index(), Index(durable));
                for (at, ticket) in log.iter().enumerate() {
                    let covering = tickets.covering(Index(at as u64 + 1));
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
