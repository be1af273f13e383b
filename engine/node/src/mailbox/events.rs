//! Node events that an application can subscribe to: leadership changes, disk failures, low disk space and shutdown.
//!
//! Each subscriber has a bounded queue and receives the events in the order in which they happened. A subscriber that
//! falls behind loses the newest events, and receives the number of events lost. Publishing never blocks, and costs one
//! atomic load if there is no subscriber.

use crate::model::error::Error;
use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_api::Waiting;
use tidelog_consensus::Role;
use tidelog_io::wait_on_this_thread;
use tidelog_types::{Generation, NodeId, PartitionId};

/// The maximum number of events buffered for one subscriber.
pub(crate) const EVENTS_MAX: usize = 1 << 16;

/// An event on this node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A partition's leader, as known to this node, or the role of this node's replica has changed.
    Leadership {
        /// The partition.
        partition: PartitionId,
        /// The latest generation known to this node.
        generation: Generation,
        /// The leader of that generation, if it is known.
        leader: Option<NodeId>,
        /// The role of this node's replica.
        role: Role,
    },
    /// This node has durably removed its replica of a deleted log, so the files of its state machine may now be
    /// removed. If the node stops at this very moment, it does not repeat the event.
    Deleted {
        /// The partition.
        partition: PartitionId,
    },
    /// A call to a state machine has not returned for ten seconds. Only its own partition is blocked. If the call is
    /// `apply`, this node transfers the partition's leadership.
    StateMachineStuck {
        /// The partition.
        partition: PartitionId,
        /// The name of the method, or `read` for a read of a snapshot.
        call: &'static str,
    },
    /// A write or fsync failed. Nothing is acknowledged until the WAL has been reopened.
    ShardFailed {
        /// The failure.
        reason: String,
    },
    /// The WAL has been reopened after [`Event::ShardFailed`], or after waiting for disk space. Its replicas are
    /// followers.
    Reopened,
    /// The disk has stalled: it reports no error, but the oldest write is still not durable after
    /// two election timeouts. Appends are blocked. This node transfers its leaderships to replicas whose disks
    /// are healthy.
    DiskStalled {
        /// How long the oldest write has been pending.
        oldest: Duration,
    },
    /// The disk completes writes again after [`Event::DiskStalled`].
    DiskSteady {
        /// The duration of the stall.
        stalled: Duration,
    },
    /// The disk has less free space than the WAL may need for its next segments. Appends are still accepted.
    /// [`Event::DiskFull`] follows when there is no space left for a segment.
    SpaceLow {
        /// Free bytes of the file system.
        free_bytes: u64,
        /// The free bytes that the WAL needs.
        needed_bytes: u64,
    },
    /// There is enough free space again after [`Event::SpaceLow`].
    SpaceEnough {
        /// Free bytes of the file system.
        free_bytes: u64,
    },
    /// The disk has no space for another segment, so appends are rejected as busy.
    DiskFull,
    /// There is space for segments again after [`Event::DiskFull`], so appends are accepted.
    DiskHasSpace,
    /// Events were dropped at this point in the stream, because the subscriber's queue was full.
    Lost {
        /// Number of lost events.
        count: u64,
    },
    /// The node has stopped. This is the last event.
    Stopped {
        /// The failure that stopped the node, or `None` after a requested shutdown.
        reason: Option<Error>,
    },
}

/// Distributes the node's events to the subscribers.
#[derive(Debug, Default)]
pub(crate) struct EventHub {
    /// The number of subscribers, kept outside the lock so that publishing can skip the lock if there are none.
    subscriber_count: AtomicUsize,
    inner: Mutex<HubState>,
}

#[derive(Debug, Default)]
struct HubState {
    subscribers: Vec<Subscriber>,
    /// The final event, once the node has stopped.
    final_event: Option<Event>,
}

#[derive(Debug)]
struct Subscriber {
    events: Sender<Event>,
    shared: Arc<SubscriptionState>,
}

#[derive(Debug, Default)]
struct SubscriptionState {
    /// The total number of events that did not fit into the subscriber's queue.
    lost: AtomicU64,
    waker: AtomicWaker,
    /// Set when the subscriber is dropped.
    is_dropped: std::sync::atomic::AtomicBool,
}

impl EventHub {
    fn lock(&self) -> MutexGuard<'_, HubState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there is at least one subscriber.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.subscriber_count.load(Ordering::Acquire) > 0
    }

    pub(crate) fn publish(&self, event: Event) {
        if !self.has_subscribers() {
            return;
        }
        let mut inner = self.lock();
        inner.notify(&event);
        self.subscriber_count.store(inner.subscribers.len(), Ordering::Release);
    }

    /// Publishes the final event. Later subscribers also receive it.
    pub(crate) fn close(&self, event: Event) {
        let mut inner = self.lock();
        inner.notify(&event);
        inner.final_event = Some(event);
        for subscriber in inner.subscribers.drain(..) {
            let shared = Arc::clone(&subscriber.shared);
            // Dropping the sender closes the queue.
            drop(subscriber);
            shared.waker.wake();
        }
        self.subscriber_count.store(0, Ordering::Release);
    }

    pub(crate) fn subscribe(&self, capacity: usize) -> Events {
        // One extra slot is reserved for the final event.
        let (sender, receiver) = bounded(capacity.clamp(1, EVENTS_MAX) + 1);
        let shared = Arc::<SubscriptionState>::default();
        let mut inner = self.lock();
        match &inner.final_event {
            Some(final_event) => drop(sender.try_send(final_event.clone())),
            None => inner.subscribers.push(Subscriber { events: sender, shared: Arc::clone(&shared) }),
        }
        self.subscriber_count.store(inner.subscribers.len(), Ordering::Release);
        Events { events: receiver, shared, reported_lost: 0 }
    }
}

impl HubState {
    fn notify(&mut self, event: &Event) {
        self.subscribers.retain(|subscriber| !subscriber.shared.is_dropped.load(Ordering::Acquire));
        for Subscriber { events, shared } in &self.subscribers {
            let is_final = matches!(event, Event::Stopped { .. });
            // The last slot is reserved for the final event.
            let has_room = events.capacity().is_none_or(|capacity| events.len() + 1 < capacity);
            if !(is_final || has_room) || events.try_send(event.clone()).is_err() {
                shared.lost.fetch_add(1, Ordering::AcqRel);
            }
            shared.waker.wake();
        }
    }
}

/// A subscription to a node's events, created by [`crate::Engine::events`]. A thread uses it as a blocking iterator,
/// and an async task as a [`Stream`](crate::reads::Stream) or through [`Events::recv`]. It ends after
/// [`Event::Stopped`]. Dropping it unsubscribes. It does not keep the engine open.
///
/// # Examples
/// ```
/// use tidelog::{config::Config, embedded::Event};
/// # let dir = tempfile::tempdir()?;
/// let engine = tidelog::open(Config::single(dir.path())).wait()?;
/// let events = engine.events(64);
/// let mut task_events = engine.events(64);
/// let task = async move {
///     while let Some(event) = task_events.recv().await {
///         match event {
///             Event::SpaceLow { free_bytes, .. } => eprintln!("only {free_bytes} bytes are free"),
///             Event::DiskStalled { oldest } => eprintln!("the disk has not answered for {oldest:?}"),
///             _ => {}
///         }
///     }
/// };
/// # drop(task);
/// engine.close().wait()?;
/// assert!(matches!(events.last(), Some(Event::Stopped { reason: None })));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Events {
    events: Receiver<Event>,
    shared: Arc<SubscriptionState>,
    /// The number of lost events already reported.
    reported_lost: u64,
}

impl Events {
    /// Waits for the next event. Returns `None` after the last event. No event is lost if
    /// the future is dropped.
    pub fn recv(&mut self) -> Waiting<impl Future<Output = Option<Event>> + Unpin> {
        Waiting::new(std::future::poll_fn(move |cx| self.poll_next(cx)))
    }

    /// Polls for the next event, as [`Stream::poll_next`](crate::reads::Stream::poll_next) does. Yields `None` after
    /// the last event.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        if let Poll::Ready(next) = self.next_buffered() {
            return Poll::Ready(next);
        }
        self.shared.waker.register(cx.waker());
        // An event may have arrived before the waker was registered.
        self.next_buffered()
    }

    /// Returns the next buffered event, without waiting.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// let mut events = engine.events(64);
    /// while let Some(event) = events.try_next() {
    ///     println!("{event:?}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn try_next(&mut self) -> Option<Event> {
        match self.next_buffered() {
            Poll::Ready(next) => next,
            Poll::Pending => None,
        }
    }

    /// Returns the next event. A loss is reported after the events that were queued before it.
    fn next_buffered(&mut self) -> Poll<Option<Event>> {
        let unreported_lost = self.shared.lost.load(Ordering::Acquire) - self.reported_lost;
        match self.events.try_recv() {
            Ok(event @ Event::Stopped { .. }) if unreported_lost > 0 => {
                // Requeue the final event so that it follows the loss report. No other event can arrive.
                self.reported_lost += unreported_lost;
                let (sender, receiver) = bounded(1);
                drop(sender.try_send(event));
                self.events = receiver;
                Poll::Ready(Some(Event::Lost { count: unreported_lost }))
            }
            Ok(event) => Poll::Ready(Some(event)),
            Err(_) if unreported_lost > 0 => {
                self.reported_lost += unreported_lost;
                Poll::Ready(Some(Event::Lost { count: unreported_lost }))
            }
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
        }
    }
}

impl futures_core::Stream for Events {
    type Item = Event;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        Events::poll_next(self.get_mut(), cx)
    }
}

impl Iterator for Events {
    type Item = Event;

    /// Waits for the next event. Returns `None` after the last event.
    ///
    /// # Panics
    /// If called on a shard's own thread, where it would deadlock.
    fn next(&mut self) -> Option<Event> {
        crate::mailbox::node_thread::assert_may_block("Events::next");
        wait_on_this_thread(None, |cx| self.poll_next(cx)).flatten()
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_subscriber_loses_newest_events_and_receives_count() {
        let hub = EventHub::default();
        let mut events = hub.subscribe(2);
        (0..5).for_each(|_| hub.publish(Event::DiskFull));
        assert!(matches!(events.try_next(), Some(Event::DiskFull)));
        assert!(matches!(events.try_next(), Some(Event::DiskFull)));
        assert!(matches!(events.try_next(), Some(Event::Lost { count: 3 })));
        assert!(events.try_next().is_none());
        hub.publish(Event::DiskHasSpace);
        assert!(matches!(events.next(), Some(Event::DiskHasSpace)));
    }

    #[test]
    fn final_event_reaches_full_queue_and_late_subscriber() {
        let hub = EventHub::default();
        let events = hub.subscribe(1);
        (0..3).for_each(|_| hub.publish(Event::DiskFull));
        hub.close(Event::Stopped { reason: None });
        let received: Vec<_> = events.collect();
        assert!(
            matches!(
                received[..],
                [Event::DiskFull, Event::Lost { count: 2 }, Event::Stopped { reason: None }]
            ),
            "{received:?}"
        );
        let received_late: Vec<_> = hub.subscribe(1).collect();
        assert!(matches!(received_late[..], [Event::Stopped { .. }]), "{received_late:?}");
    }

    #[test]
    fn dropped_subscriber_is_removed() {
        let hub = EventHub::default();
        drop(hub.subscribe(1));
        hub.publish(Event::DiskFull);
        assert!(!hub.has_subscribers());
    }
}
