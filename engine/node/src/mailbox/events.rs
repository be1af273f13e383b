//! Events of a node, for programs that subscribe: leadership, disk failures, lack of space, the end.
//!
//! Each subscriber has a bounded queue and gets the events in the order in which they happened. A subscriber
//! that falls behind loses the newest events and is told how many. Publishing never waits. It costs one load
//! if there is no subscriber.

use crate::model::error::Error;
use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_consensus::Role;
use tidelog_io::wait_on_this_thread;
use tidelog_types::{Generation, NodeId, PartitionId};

/// The maximum number of events buffered for one subscriber.
pub(crate) const EVENTS_MAX: usize = 1 << 16;

/// Something that happened at this node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A partition's leader, as this node knows it, or this node's own role changed.
    Leadership {
        /// The partition.
        partition: PartitionId,
        /// The newest generation known here.
        generation: Generation,
        /// The leader of that generation, if it is known.
        leader: Option<NodeId>,
        /// The role of this node's replica.
        role: Role,
    },
    /// This node has dropped its replica of a deleted log, durably. Files of its state machine may be removed now. A node
    /// that ends at this moment does not repeat the event.
    Deleted {
        /// The partition.
        partition: PartitionId,
    },
    /// A call of a state machine has not returned for ten seconds. Only its partition waits. If the call is `apply`, this
    /// node transfers the partition's leadership.
    MachineStalled {
        /// The partition.
        partition: PartitionId,
        /// The name of the method, or `read` for a read of a snapshot.
        call: &'static str,
    },
    /// A write or sync failed. Nothing is acknowledged until the WAL is open again.
    ShardFailed {
        /// The failure.
        why: String,
    },
    /// The WAL is open again after [`Event::ShardFailed`], or after it waited for space. Its replicas are followers.
    Reopened,
    /// The disk has stalled: it reports no error, but the oldest write is not durable after
    /// `replication.stall_timeout`. Appends wait. This node transfers its leaderships to replicas whose disks are
    /// healthy.
    DiskStalled {
        /// The time for which the oldest write has waited.
        oldest: Duration,
    },
    /// The disk takes writes again after [`Event::DiskStalled`].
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
    /// The disk has no space for another segment: appends are refused as busy.
    DiskFull,
    /// There is space for segments again after [`Event::DiskFull`]: appends are taken.
    DiskHasSpace,
    /// Events were lost here, because the subscriber's queue was full.
    Lost {
        /// Number of lost events.
        count: u64,
    },
    /// The node has ended. This is the last event.
    Stopped {
        /// The failure that ended the node, or `None` if it was asked to stop.
        why: Option<Error>,
    },
}

/// Distributes the node's events to the subscribers.
#[derive(Debug, Default)]
pub(crate) struct EventHub {
    /// The number of subscribers.
    count: AtomicUsize,
    inner: Mutex<HubState>,
}

#[derive(Debug, Default)]
struct HubState {
    subscribers: Vec<Subscriber>,
    /// The final event, once the node has ended.
    end: Option<Event>,
}

#[derive(Debug)]
struct Subscriber {
    events: Sender<Event>,
    shared: Arc<SubscriptionState>,
}

#[derive(Debug, Default)]
struct SubscriptionState {
    lost: AtomicU64,
    waiting: AtomicWaker,
    /// Set when the subscriber is dropped.
    gone: std::sync::atomic::AtomicBool,
}

impl EventHub {
    fn lock(&self) -> MutexGuard<'_, HubState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether anybody subscribes.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    pub(crate) fn publish(&self, event: Event) {
        if !self.has_subscribers() {
            return;
        }
        let mut inner = self.lock();
        inner.notify(&event);
        self.count.store(inner.subscribers.len(), Ordering::Release);
    }

    /// Publishes the final event. Later subscribers also receive it.
    pub(crate) fn end(&self, event: Event) {
        let mut inner = self.lock();
        inner.notify(&event);
        inner.end = Some(event);
        for subscriber in inner.subscribers.drain(..) {
            let waiting = Arc::clone(&subscriber.shared);
            // Dropping the sender closes the queue.
            drop(subscriber);
            waiting.waiting.wake();
        }
        self.count.store(0, Ordering::Release);
    }

    pub(crate) fn subscribe(&self, capacity: usize) -> Events {
        // One extra slot is reserved for the final event.
        let (sender, receiver) = bounded(capacity.clamp(1, EVENTS_MAX) + 1);
        let shared = Arc::<SubscriptionState>::default();
        let mut inner = self.lock();
        match &inner.end {
            Some(end) => drop(sender.try_send(end.clone())),
            None => inner.subscribers.push(Subscriber { events: sender, shared: Arc::clone(&shared) }),
        }
        self.count.store(inner.subscribers.len(), Ordering::Release);
        Events { events: receiver, shared, told: 0 }
    }
}

impl HubState {
    fn notify(&mut self, event: &Event) {
        self.subscribers.retain(|subscriber| !subscriber.shared.gone.load(Ordering::Acquire));
        for Subscriber { events, shared } in &self.subscribers {
            let last = matches!(event, Event::Stopped { .. });
            let room = events.capacity().is_none_or(|capacity| events.len() + 1 < capacity);
            if !(last || room) || events.try_send(event.clone()).is_err() {
                shared.lost.fetch_add(1, Ordering::AcqRel);
            }
            shared.waiting.wake();
        }
    }
}

/// A subscription, from [`crate::Engine::events`]. A thread uses it as a blocking iterator, and a task as a
/// [`Stream`](crate::reads::Stream), or through [`Events::recv`]. It ends after [`Event::Stopped`]. Dropping it ends the subscription. It does not keep the engine
/// open.
///
/// # Examples
/// ```
/// use tidelog::{Engine, config::Config, embedded::Event};
/// # let dir = tempfile::tempdir()?;
/// let engine = Engine::open(Config::single(dir.path()))?;
/// let (events, mut of_a_task) = (engine.events(64), engine.events(64));
/// let task = async move {
///     while let Some(event) = of_a_task.recv().await {
///         match event {
///             Event::SpaceLow { free_bytes, .. } => eprintln!("only {free_bytes} bytes are free"),
///             Event::DiskStalled { oldest } => eprintln!("the disk has not answered for {oldest:?}"),
///             _ => {}
///         }
///     }
/// };
/// # drop(task);
/// engine.close()?;
/// assert!(matches!(events.last(), Some(Event::Stopped { why: None })));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Events {
    events: Receiver<Event>,
    shared: Arc<SubscriptionState>,
    /// The number of lost events already reported.
    told: u64,
}

impl Events {
    /// Waits for the next event without blocking the thread. Returns `None` after the last event. No event is lost if
    /// the future is dropped.
    pub async fn recv(&mut self) -> Option<Event> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next event, as [`Stream::poll_next`](crate::reads::Stream::poll_next) does. Yields `None` after the last event.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        if let Poll::Ready(next) = self.take() {
            return Poll::Ready(next);
        }
        self.shared.waiting.register(cx.waker());
        // An event may have arrived before the waker was registered.
        self.take()
    }

    /// Returns the next buffered event, without waiting.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// let mut events = engine.events(64);
    /// while let Some(event) = events.try_next() {
    ///     println!("{event:?}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn try_next(&mut self) -> Option<Event> {
        match self.take() {
            Poll::Ready(next) => next,
            Poll::Pending => None,
        }
    }

    /// Returns the next event. A loss is reported after the events that were queued before it.
    fn take(&mut self) -> Poll<Option<Event>> {
        let lost = self.shared.lost.load(Ordering::Acquire) - self.told;
        match self.events.try_recv() {
            Ok(event @ Event::Stopped { .. }) if lost > 0 => {
                // Requeue the final event so that it follows the loss report. No other event can arrive.
                self.told += lost;
                let (sender, receiver) = bounded(1);
                drop(sender.try_send(event));
                self.events = receiver;
                Poll::Ready(Some(Event::Lost { count: lost }))
            }
            Ok(event) => Poll::Ready(Some(event)),
            Err(_) if lost > 0 => {
                self.told += lost;
                Poll::Ready(Some(Event::Lost { count: lost }))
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
    /// On a shard's own thread, where it would wait for itself.
    fn next(&mut self) -> Option<Event> {
        crate::mailbox::own_thread::assert_may_wait("Events::next");
        wait_on_this_thread(None, |cx| self.poll_next(cx)).flatten()
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.shared.gone.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_subscriber_loses_the_newest_and_is_told_how_many() {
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
    fn the_end_is_told_to_a_full_queue_and_to_who_comes_late() {
        let hub = EventHub::default();
        let events = hub.subscribe(1);
        (0..3).for_each(|_| hub.publish(Event::DiskFull));
        hub.end(Event::Stopped { why: None });
        let told: Vec<_> = events.collect();
        assert!(
            matches!(told[..], [Event::DiskFull, Event::Lost { count: 2 }, Event::Stopped { why: None }]),
            "{told:?}"
        );
        let late: Vec<_> = hub.subscribe(1).collect();
        assert!(matches!(late[..], [Event::Stopped { .. }]), "{late:?}");
    }

    #[test]
    fn who_went_away_is_not_told() {
        let hub = EventHub::default();
        drop(hub.subscribe(1));
        hub.publish(Event::DiskFull);
        assert!(!hub.has_subscribers());
    }
}
