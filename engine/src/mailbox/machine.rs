//! State machines that are attached to a partition, and detached from it, while the node runs.
//!
//! The handles send a [`MachineOrder`] to the shard, which carries it out between its other work (`shard::machines`). A
//! state machine always has one owner: the program, the order, or the shard. A refused order gives it back.

use crate::mailbox::inbox::Inbox;
use crate::mailbox::own_thread::assert_may_wait;
use crate::mailbox::pin::Pin;
use crate::model::state_machine::StateMachine;
use crate::request::RequestError;
use futures_channel::oneshot;
use std::any::Any;
use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_io::wait_on_this_thread;
use tidelog_types::{Index, PartitionId};

/// The maximum number of queued orders. The shard may defer the same number again.
pub(crate) const ORDERS_MAX: usize = 1024;

/// A state machine that is not attached to a partition, with the index that it has applied.
///
/// [`LocalReplica::detach`](crate::LocalReplica::detach) returns one, and
/// [`LocalReplica::attach`](crate::LocalReplica::attach) takes one. A new state machine is turned into one with
/// `into()`, which `attach` does by itself.
///
/// As long as a detached state machine is kept, the node keeps the entries that it needs to go on, within the
/// bounds of `retention.pin_bytes` and `retention.pin_age`.
pub struct Detached {
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) applied: Index,
    /// The cluster tag and partition whose entries it has applied, or `None` for a new state machine.
    pub(crate) of: Option<(u32, PartitionId)>,
    /// Retains the entries after `applied`.
    pub(crate) pin: Option<Pin>,
}

impl Detached {
    /// The last entry that the state machine has applied.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the first entry that the node retains for this state machine. Returns `None` if the state machine is
    /// new, or if its pin exceeded the age or byte limit.
    pub fn holds_from(&self) -> Option<Index> {
        self.pin.as_ref().and_then(Pin::first)
    }

    /// Converts to the concrete state machine.
    ///
    /// # Errors
    /// Returns `self` unchanged if the state machine has another type.
    pub fn downcast<M: StateMachine>(self) -> Result<M, Detached> {
        let machine: &dyn Any = &*self.machine;
        if !machine.is::<M>() {
            return Err(self);
        }
        let machine: Box<dyn Any> = self.machine;
        Ok(*machine.downcast::<M>().expect("its type was just looked at"))
    }
}

impl<M: StateMachine> From<M> for Detached {
    fn from(machine: M) -> Detached {
        Detached::from(Box::new(machine) as Box<dyn StateMachine>)
    }
}

impl From<Box<dyn StateMachine>> for Detached {
    fn from(machine: Box<dyn StateMachine>) -> Detached {
        Detached { applied: machine.applied(), machine, of: None, pin: None }
    }
}

impl std::fmt::Debug for Detached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Detached")
            .field("applied", &self.applied)
            .field("of", &self.of)
            .finish_non_exhaustive()
    }
}

/// The reason why a state machine was not attached or detached.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MachineRefusal {
    /// The partition has a state machine.
    #[error("partition {0} has a state machine already: detach that one first")]
    Occupied(PartitionId),
    /// The partition has no state machine.
    #[error("partition {0} has no state machine on this node")]
    Vacant(PartitionId),
    /// The state machine was detached from another partition, or another cluster.
    #[error(
        "the state machine holds the state of another log: attach it to partition {0}, from which it was detached"
    )]
    OtherLog(PartitionId),
    /// The state machine needs entries that this node no longer has.
    #[error(
        "partition {partition}: the state machine has applied entries up to {applied}, the log of this node begins at {first}, and no snapshot covers the entries between. Use a state machine whose `applied()` returns {} or more: one that has the removed entries, or needs none of them", .first.prev()
    )]
    Truncated {
        /// The partition.
        partition: PartitionId,
        /// The last entry that the state machine, or the newest snapshot, has.
        applied: Index,
        /// The first entry that this node keeps.
        first: Index,
    },
    /// The state machine says that it has applied entries that the log does not have.
    #[error(
        "partition {partition}: the state machine has applied entries up to {applied}, but the log of this node ends at {last}. It holds the state of another log, or of a newer state of this one. Start with the log that belongs to this state, or with an empty state"
    )]
    Ahead {
        /// The partition.
        partition: PartitionId,
        /// The last entry that the state machine has.
        applied: Index,
        /// The last entry of the log.
        last: Index,
    },
    /// The state machine needs the partition's snapshot, and was not restored from it.
    #[error(
        "partition {partition}: the state machine was not restored from the snapshot that covers entries up to {covered}: {why}"
    )]
    Snapshot {
        /// The partition.
        partition: PartitionId,
        /// The last entry that the snapshot covers.
        covered: Index,
        /// The failure.
        why: String,
    },
    /// The caller's timeout expired.
    #[error("there was no answer within {0:?}. An attachment is still carried out, a detachment is not")]
    Late(Duration),
    /// The node cannot carry out the request, or not now.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// An attachment or detachment that was refused, with the state machine, if the caller had given one.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct MachineError {
    reason: MachineRefusal,
    /// Never locked. The mutex only makes the error `Sync`, as errors are expected to be; state machines are not.
    machine: Mutex<Option<Detached>>,
}

impl MachineError {
    pub(crate) fn new(reason: impl Into<MachineRefusal>, machine: Option<Detached>) -> MachineError {
        MachineError { reason: reason.into(), machine: Mutex::new(machine) }
    }

    /// The reason.
    pub fn reason(&self) -> &MachineRefusal {
        &self.reason
    }

    /// Returns the state machine that was not attached. Returns `None` after a refused detachment, or if the state
    /// machine was lost because the node ended or it panicked. If [`MachineRefusal::Snapshot`] is the reason, its state
    /// may be incomplete.
    pub fn into_machine(self) -> Option<Detached> {
        self.machine.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The wait for a state machine to be attached or detached: a future, or a wait without an executor.
///
/// Dropping it does not take back an attachment. A detachment that nobody waits for is not carried out.
#[derive(Debug)]
#[must_use = "nothing is known of the outcome before this is awaited"]
pub struct Moving<T> {
    inbox: Inbox,
    answer: oneshot::Receiver<Moved<T>>,
}

/// The outcome of an order.
pub(crate) type Moved<T> = Result<T, MachineError>;

impl<T> Moving<T> {
    /// Sends an order to the shard.
    pub(crate) fn order(
        inbox: &Inbox,
        order: impl FnOnce(oneshot::Sender<Moved<T>>) -> MachineOrder,
    ) -> Moving<T> {
        let (sender, answer) = oneshot::channel();
        inbox.order(order(sender));
        Moving { inbox: inbox.clone(), answer }
    }

    /// Blocks this thread until the order is carried out or refused.
    ///
    /// # Errors
    /// If it is refused, with the reason and the state machine.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(self) -> Result<T, MachineError> {
        self.wait_timeout(Duration::MAX)
    }

    /// Blocks this thread until the order is carried out or refused, for `time_max` at most.
    ///
    /// # Errors
    /// As [`Self::wait`]; [`MachineRefusal::Late`] if the time is over.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(mut self, time_max: Duration) -> Result<T, MachineError> {
        assert_may_wait("Moving::wait");
        wait_on_this_thread(Some(time_max), |cx| core::pin::Pin::new(&mut self).poll(cx))
            .unwrap_or_else(|| Err(MachineError::new(MachineRefusal::Late(time_max), None)))
    }
}

impl<T> Future for Moving<T> {
    type Output = Result<T, MachineError>;

    fn poll(mut self: core::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = core::pin::Pin::new(&mut self.answer).poll(cx);
        answer.map(|moved| moved.unwrap_or_else(|_| Err(MachineError::new(self.inbox.ended(), None))))
    }
}

/// An order to the shard. Dropping it tells the caller that the node has ended.
#[derive(Debug)]
pub(crate) enum MachineOrder {
    Attach { partition: PartitionId, machine: Detached, answer: oneshot::Sender<Moved<()>> },
    Detach { partition: PartitionId, answer: oneshot::Sender<Moved<Detached>> },
}

impl MachineOrder {
    pub(crate) fn partition(&self) -> PartitionId {
        match self {
            MachineOrder::Attach { partition, .. } | MachineOrder::Detach { partition, .. } => *partition,
        }
    }

    /// Tells the caller, if it still waits, why the order is not carried out.
    pub(crate) fn refuse(self, reason: impl Into<MachineRefusal>) {
        match self {
            MachineOrder::Attach { machine, answer, .. } => {
                drop(answer.send(Err(MachineError::new(reason, Some(machine)))));
            }
            MachineOrder::Detach { answer, .. } => drop(answer.send(Err(MachineError::new(reason, None)))),
        }
    }
}
