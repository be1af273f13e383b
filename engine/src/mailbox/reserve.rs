//! Reservations: a caller waits for room for an append, instead of retrying after *busy* answers.
//!
//! A caller reserves bytes and gets a [`Permit`] when the shard has room for them, both in its growing batch and within
//! the partition's limit on uncommitted data. Only the shard grants room, so it counts the grants without atomics.
//! Permits use a separate queue to the shard, the [`Lane`]. Appends without a permit do not touch it.
//!
//! An append with a permit goes through the lane, so it never finds the inbox full. The lane has no bound of its own.
//! The available room bounds the permits, and [`WAITING_MAX`] bounds the waiting callers.

use crate::mailbox::inbox::{Command, Inbox, RETRY_AFTER};
use crate::mailbox::own_thread::assert_may_wait;
use crate::mailbox::pending::{Pending, appended};
use crate::request::{Appended, Request, RequestError};
use bytes::Bytes;
use core::pin::Pin;
use crossbeam_channel::{Receiver, Sender, unbounded};
use futures_channel::oneshot;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_io::wait_on_this_thread;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{AppendOptions, PartitionId, SessionRef};

/// The maximum number of callers that wait for room at a node.
const WAITING_MAX: usize = 1024;

/// Reserved room for one append, from [`crate::Partition::reserve`]. Other appends do not get this room. Dropping the
/// permit gives the room back.
///
/// Use it soon: while it is held, other callers wait for the room.
#[derive(Debug)]
#[must_use = "dropping it gives the room back"]
pub struct Permit {
    inbox: Inbox,
    partition: PartitionId,
    bytes: usize,
    /// Whether the permit is granted and has been neither used nor given back.
    holds: bool,
}

impl Permit {
    /// The largest payload that this permit allows, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends one record, as [`crate::Partition::append`] does. It is not refused for too much in flight. It
    /// may be refused for other reasons: another node leads, or the disk has filled up meanwhile.
    ///
    /// [`RequestError::TooLarge`] if the payload is larger than the room.
    pub fn append(self, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.append_with(AppendOptions::new(), payload)
    }

    /// Appends one record at most once under (session, sequence). A retry gets the position of the first attempt.
    pub fn append_once(self, session: SessionRef, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.append_with(AppendOptions::new().session(session), payload)
    }

    /// Appends one record under conditions, as [`crate::Partition::append_with`] does.
    pub fn append_with(mut self, options: AppendOptions, payload: impl Into<Bytes>) -> Pending<Appended> {
        let payload = payload.into();
        let (asker, answer) = crate::mailbox::answer::channel();
        if payload.len() > self.bytes {
            let error = RequestError::TooLarge { bytes: payload.len() as u64, limit: self.bytes as u64 };
            drop(asker.answer(Err(error)));
        } else {
            self.holds = false;
            let request = Request::append(self.partition, options, payload);
            self.inbox
                .hand_reserved(Reserved::Append { bytes: self.bytes, command: Command { request, asker } });
        }
        Pending::new(answer, appended)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.holds {
            self.inbox.hand_reserved(Reserved::Back { partition: self.partition, bytes: self.bytes });
        }
    }
}

/// The wait for room, from [`crate::Partition::reserve`]: a future, or a wait without an executor. Dropping
/// it gives up the place in line.
#[derive(Debug)]
#[must_use = "it waits when it is awaited, or by its wait()"]
pub struct Reserving {
    inbox: Inbox,
    granted: Result<oneshot::Receiver<Permit>, RequestError>,
}

impl Reserving {
    pub(crate) fn new(inbox: Inbox, partition: PartitionId, bytes: usize) -> Reserving {
        let granted = if bytes > PAYLOAD_BYTES_MAX {
            Err(RequestError::TooLarge { bytes: bytes as u64, limit: PAYLOAD_BYTES_MAX as u64 })
        } else if inbox.lane().waiting.fetch_add(1, Ordering::Relaxed) >= WAITING_MAX {
            inbox.lane().waiting.fetch_sub(1, Ordering::Relaxed);
            Err(RequestError::busy(RETRY_AFTER))
        } else {
            let (answer, granted) = oneshot::channel();
            let permit = Permit { inbox: inbox.clone(), partition, bytes, holds: false };
            inbox.hand_reserved(Reserved::Ask(Ask { permit: Some(permit), answer: Some(answer) }));
            Ok(granted)
        };
        Reserving { inbox, granted }
    }

    /// Blocks this thread until there is room.
    ///
    /// # Errors
    /// [`RequestError::TooLarge`] for more bytes than a record may have, [`RequestError::Busy`] if too many
    /// wait for room already, [`RequestError::Unavailable`] if the node has ended.
    ///
    /// # Panics
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    pub fn wait(self) -> Result<Permit, RequestError> {
        self.wait_timeout(Duration::MAX)
    }

    /// Blocks this thread until there is room, for `time_max` at most.
    ///
    /// # Errors
    /// As [`Self::wait`]; [`RequestError::Busy`] if there is no room by then.
    ///
    /// # Panics
    /// As [`Self::wait`].
    pub fn wait_timeout(mut self, time_max: Duration) -> Result<Permit, RequestError> {
        assert_may_wait("Reserving::wait");
        wait_on_this_thread(Some(time_max), |cx| Pin::new(&mut self).poll(cx))
            .unwrap_or_else(|| Err(RequestError::busy(RETRY_AFTER)))
    }
}

impl Future for Reserving {
    type Output = Result<Permit, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Reserving { inbox, granted } = &mut *self;
        match granted {
            Ok(granted) => Pin::new(granted).poll(cx).map(|granted| granted.map_err(|_| inbox.ended())),
            Err(error) => Poll::Ready(Err(error.clone())),
        }
    }
}

/// A message to the shard from a caller that has a permit or wants one.
#[derive(Debug)]
pub(crate) enum Reserved {
    /// A caller waits for room.
    Ask(Ask),
    /// An append, with the size of its permit.
    Append { bytes: usize, command: Command },
    /// A permit was not used.
    Back { partition: PartitionId, bytes: usize },
}

/// A caller who waits for room. Dropping it tells the caller that the node has ended.
#[derive(Debug)]
pub(crate) struct Ask {
    permit: Option<Permit>,
    answer: Option<oneshot::Sender<Permit>>,
}

impl Ask {
    /// Returns the partition and the maximum payload size.
    pub(crate) fn wanted(&self) -> (PartitionId, usize) {
        self.permit.as_ref().map_or((PartitionId(0), 0), |permit| (permit.partition, permit.bytes))
    }

    /// Whether the caller has given up.
    pub(crate) fn is_gone(&self) -> bool {
        self.answer.as_ref().is_none_or(oneshot::Sender::is_canceled)
    }

    /// Grants the permit. If the caller has just given up, the permit comes back through the lane.
    pub(crate) fn grant(mut self) {
        if let (Some(mut permit), Some(answer)) = (self.permit.take(), self.answer.take()) {
            permit.inbox.lane().waiting.fetch_sub(1, Ordering::Relaxed);
            permit.holds = true;
            drop(answer.send(permit));
        }
    }
}

impl Drop for Ask {
    fn drop(&mut self) {
        if let Some(permit) = &self.permit {
            permit.inbox.lane().waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The queue that carries [`Reserved`] messages to the shard.
#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) to_shard: Sender<Reserved>,
    pub(crate) arrived: Receiver<Reserved>,
    /// Callers who wait for room.
    waiting: AtomicUsize,
}

impl Default for Lane {
    fn default() -> Lane {
        let (to_shard, arrived) = unbounded();
        Lane { to_shard, arrived, waiting: AtomicUsize::new(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::inbox::inbox;
    use crate::mailbox::life_cycle::LifeCycle;
    use std::sync::Arc;
    use tidelog_io::{BackEnd, IoOptions, open_back_end};

    /// A granted permit is either delivered or dropped, so its room never leaks.
    #[test]
    fn a_permit_granted_while_the_caller_gives_up_comes_back() {
        const ROUNDS: u64 = 100_000;
        let io = open_back_end(BackEnd::Blocking, &IoOptions::small()).unwrap();
        let (inbox, commands) = inbox(1, io.waker(), Arc::<LifeCycle>::default());
        let lane = Arc::clone(&commands.lane);
        std::thread::scope(|scope| {
            let shard = scope.spawn(|| {
                let (mut granted, mut back) = (0u64, 0u64);
                // The last message of a round is the returned permit, if one was granted.
                while granted < ROUNDS || back < granted {
                    match lane.arrived.recv_timeout(Duration::from_secs(60)).expect("each permit comes back")
                    {
                        Reserved::Ask(ask) => {
                            granted += 1;
                            ask.grant();
                        }
                        Reserved::Back { .. } => back += 1,
                        Reserved::Append { .. } => panic!("nothing is appended"),
                    }
                }
            });
            let mut round = 0;
            while round < ROUNDS {
                let mut reserving = Reserving::new(inbox.clone(), PartitionId(0), 1);
                let now = Pin::new(&mut reserving).poll(&mut Context::from_waker(std::task::Waker::noop()));
                if matches!(now, Poll::Ready(Err(_))) {
                    std::thread::yield_now(); // too many wait already
                    continue;
                }
                round += 1;
                for _ in 0..round % 400 {
                    std::hint::spin_loop();
                }
            }
            shard.join().unwrap();
        });
    }
}
