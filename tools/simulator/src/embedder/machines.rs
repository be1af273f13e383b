//! State machines that the embedding program detaches from their partitions for a moment, and attaches again.

use crate::checkers::{Verdict, ensure};
use crate::machine::Journal;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::internal::engine::Handles;
use tidelog::{Detached, MachineRefusal, Moving};
use tidelog_sim::Random;
use tidelog_types::{Monotonic, PartitionId};

/// The mean time between two detachments on one node.
const INTERVAL_NS: u64 = 500_000_000;
/// The longest time for which a state machine stays detached.
const AWAY_NS: u64 = 500_000_000;

/// The state of a moving state machine. The `u64` is the number of state machines that the node had made for the
/// partition before this one was detached ([`Journal::made`]).
enum Place {
    Leaving(Moving<Detached>, u64),
    /// Detached until the given time.
    Away(Detached, Monotonic, u64),
    Coming(Moving<()>, u64),
    /// Attached again, but not caught up.
    Late,
}

/// Detaches and attaches state machines. It has its own random numbers, so that the embedder's other choices do not
/// depend on it.
pub(super) struct Machines {
    random: Random,
    journal: Journal,
    next_at: Option<Monotonic>,
    places: BTreeMap<u64, Place>,
}

impl Machines {
    /// `journal`: that of the partitions' state machines, if they have any.
    pub(super) fn new(journal: Option<Journal>, mut random: Random) -> Machines {
        let (random, next_at) = (Random::new(random.bits()), journal.is_some().then_some(Monotonic(0)));
        Machines { random, journal: journal.unwrap_or_default(), next_at, places: BTreeMap::new() }
    }

    /// Whether all state machines are attached and caught up.
    pub(super) fn are_idle(&self) -> bool {
        self.places.is_empty()
    }

    /// Whether this partition's state machine is moving. Its entries may then be acknowledged without a result.
    pub(super) fn is_moving(&self, partition: u64) -> bool {
        self.places.contains_key(&partition)
    }

    /// Advances the moving state machines, and detaches one now and then if `takes` is set. `back` counts those that
    /// were attached again.
    pub(super) fn turn(
        &mut self,
        now: Monotonic,
        takes: bool,
        partitions: u64,
        handles: &Handles,
        back: &mut u64,
    ) -> Verdict {
        let mut cx = Context::from_waker(Waker::noop());
        for (id, place) in std::mem::take(&mut self.places) {
            let partition = handles.replica(PartitionId(id));
            let made = self.journal.made(PartitionId(id));
            let place = match place {
                Place::Leaving(mut moving, before) => match Pin::new(&mut moving).poll(&mut cx) {
                    Poll::Ready(Ok(machine)) => {
                        let until = now.after(Duration::from_nanos(self.random.below(AWAY_NS)));
                        Some(Place::Away(machine, until, before))
                    }
                    Poll::Ready(Err(error)) => refused(id, error.reason()).map(|()| None)?,
                    Poll::Pending => Some(Place::Leaving(moving, made)),
                },
                away @ Place::Away(_, until, _) if takes && now < until => Some(away),
                Place::Away(machine, _, before) => Some(Place::Coming(partition.attach(machine), before)),
                Place::Coming(mut moving, before) => match Pin::new(&mut moving).poll(&mut cx) {
                    Poll::Ready(Ok(())) => {
                        *back += 1;
                        Some(Place::Late)
                    }
                    // The node has a new replica of the partition, which started with its own state machine.
                    Poll::Ready(Err(error))
                        if matches!(error.reason(), MachineRefusal::Occupied(_)) && made > before =>
                    {
                        None
                    }
                    Poll::Ready(Err(error)) => refused(id, error.reason()).map(|()| None)?,
                    Poll::Pending => Some(Place::Coming(moving, before)),
                },
                Place::Late => {
                    let marks = partition.marks();
                    (marks.applied < marks.high_water).then_some(Place::Late)
                }
            };
            self.places.extend(place.map(|place| (id, place)));
        }
        if takes && self.next_at.is_some_and(|at| at <= now) {
            let first = self.next_at == Some(Monotonic(0));
            self.next_at = Some(now.after(Duration::from_nanos(self.random.below(2 * INTERVAL_NS))));
            let id = self.random.below(partitions);
            if !first && !self.places.contains_key(&id) {
                self.detach(handles, PartitionId(id));
            }
        }
        Ok(())
    }

    pub(super) fn detach(&mut self, handles: &Handles, id: PartitionId) {
        self.places.insert(id.0, Place::Leaving(handles.replica(id).detach(), self.journal.made(id)));
    }
}

/// Checks a refusal. Only a node that is stopping or has no replica of the partition may refuse, because the entries
/// that a detached state machine needs are held for it.
fn refused(partition: u64, why: &MachineRefusal) -> Verdict {
    ensure(10, matches!(why, MachineRefusal::Request(_)), || {
        format!("partition {partition}: a state machine that was there a moment ago was refused: {why}")
    })
}
