//! [`Subscriptions`] tells each consumer's connection which of its partitions have changed, so that idle partitions
//! cost nothing.
//!
//! The gateway has one [`Watch`] on each partition to which any connection subscribes. A commit or a change of
//! leadership makes the shard add the partition to a set, and wake one task. That task, or the next Fetch request,
//! marks the partition's subscriptions. The shard's work for a commit therefore does not depend on the number of
//! consumers.
//!
//! Only an *armed* subscription is marked, and the mark disarms it, so a consumer that has stopped fetching causes no
//! further work. No change is missed by a connection that arms a subscription before it looks at the partition.

mod memory;

use crate::lock;
use futures_util::task::AtomicWaker;
use memory::SubscriptionMemory;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Wake, Waker};
use tidelog_node::internal::engine::{Handles, Watch};
use tidelog_node::{LocalReplica, PartitionId};
use tidelog_types::PrincipalId;

/// The subscriptions of all connections of a gateway.
pub(crate) struct Subscriptions {
    changes: Arc<Changes>,
    registry: Mutex<Registry>,
}

/// The only state that the shards touch. Nobody holds its lock for more than one operation on the set.
#[derive(Default)]
struct Changes {
    partitions: Mutex<BTreeSet<PartitionId>>,
    /// The task of [`Subscriptions::run`].
    task: AtomicWaker,
}

/// The waker of one partition's watch.
struct ChangeReporter {
    partition: PartitionId,
    changes: Arc<Changes>,
}

impl Wake for ChangeReporter {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        lock(&self.changes.partitions).insert(self.partition);
        self.changes.task.wake();
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SubscriberId(u64);

/// The name that a connection gives to one of its subscriptions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot(pub(crate) u64);

struct Registry {
    partitions: BTreeMap<PartitionId, WatchedPartition>,
    marks: BTreeMap<SubscriberId, Marks>,
    last_subscriber: SubscriberId,
    memory: SubscriptionMemory,
}

struct WatchedPartition {
    replica: Arc<LocalReplica>,
    _watch: Watch,
    subscription_count: usize,
    armed: BTreeSet<(SubscriberId, Slot)>,
}

/// The marked subscriptions of one connection, and its Fetch request if that waits for them.
#[derive(Default)]
struct Marks {
    slots: Vec<Slot>,
    waker: Option<Waker>,
}

impl Subscriptions {
    /// `bytes_max` bounds the memory that all connections together retain between their requests.
    pub(crate) fn new(bytes_max: usize) -> Subscriptions {
        let registry = Registry {
            partitions: BTreeMap::new(),
            marks: BTreeMap::new(),
            last_subscriber: SubscriberId(0),
            memory: SubscriptionMemory::new(bytes_max),
        };
        Subscriptions { changes: Arc::default(), registry: Mutex::new(registry) }
    }

    /// The memory that the subscriptions retain.
    pub(crate) fn used_bytes(&self) -> usize {
        lock(&self.registry).memory.used_bytes()
    }

    /// Marks subscriptions whenever their partitions change. Never returns.
    pub(crate) async fn run(&self) {
        std::future::poll_fn(|cx| {
            self.changes.task.register(cx.waker());
            drop(self.mark_changes());
            Poll::<()>::Pending
        })
        .await;
    }

    /// Marks the armed subscriptions of the partitions that have changed. The registry is locked first, so that no
    /// other thread can hold changes that it has taken but not yet marked.
    fn mark_changes(&self) -> MutexGuard<'_, Registry> {
        let mut registry = lock(&self.registry);
        let changed_partitions = std::mem::take(&mut *lock(&self.changes.partitions));
        for id in changed_partitions {
            let armed =
                registry.partitions.get_mut(&id).map(|partition| std::mem::take(&mut partition.armed));
            for (subscriber, slot) in armed.unwrap_or_default() {
                if let Some(marks) = registry.marks.get_mut(&subscriber) {
                    marks.slots.push(slot);
                    marks.waker.take().into_iter().for_each(Waker::wake);
                }
            }
        }
        registry
    }

    /// Registers a connection of the client `principal`.
    pub(crate) fn subscriber(&self, principal: PrincipalId) -> Subscriber<'_> {
        let mut registry = lock(&self.registry);
        registry.last_subscriber.0 += 1;
        let id = registry.last_subscriber;
        registry.marks.insert(id, Marks::default());
        Subscriber { subscriptions: self, id, principal, retained_bytes: 0 }
    }
}

/// One connection's end of [`Subscriptions`].
pub(crate) struct Subscriber<'a> {
    subscriptions: &'a Subscriptions,
    id: SubscriberId,
    principal: PrincipalId,
    retained_bytes: usize,
}

impl<'a> Subscriber<'a> {
    /// Returns a subscription that is not armed yet. The caller must read from the partition before it relies on marks
    /// (see [`Handles::watch`]).
    pub(crate) fn subscribe(
        &self,
        handles: &Handles,
        partition: PartitionId,
        slot: Slot,
    ) -> Subscription<'a> {
        let mut registry = lock(&self.subscriptions.registry);
        let watched = registry.partitions.entry(partition).or_insert_with(|| {
            let reporter = ChangeReporter { partition, changes: Arc::clone(&self.subscriptions.changes) };
            WatchedPartition {
                replica: Arc::new(handles.replica(partition)),
                _watch: handles.watch(partition, Arc::new(reporter).into()),
                subscription_count: 0,
                armed: BTreeSet::new(),
            }
        });
        watched.subscription_count += 1;
        let replica = Arc::clone(&watched.replica);
        Subscription { subscriptions: self.subscriptions, key: (self.id, slot), replica }
    }

    /// Takes the marks. They cover every commit that was acknowledged before the call, and may name subscriptions that
    /// have been dropped.
    pub(crate) fn take_marks(&self) -> Vec<Slot> {
        let mut registry = self.subscriptions.mark_changes();
        std::mem::take(registry.marks.entry(self.id).or_default()).slots
    }

    /// Waits until there is a mark to take.
    pub(crate) async fn await_mark(&self) {
        std::future::poll_fn(|cx| {
            let mut registry = lock(&self.subscriptions.registry);
            let marks = registry.marks.entry(self.id).or_default();
            marks.waker = marks.slots.is_empty().then(|| cx.waker().clone());
            if marks.slots.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Sets the memory that the connection retains between its requests. If that exceeds the client's share, returns
    /// `false`, and the connection may retain nothing.
    pub(crate) fn try_retain(&mut self, bytes: usize) -> bool {
        if bytes != self.retained_bytes {
            let memory = &mut lock(&self.subscriptions.registry).memory;
            self.retained_bytes = memory.resize(self.principal, self.retained_bytes, bytes);
        }
        bytes == self.retained_bytes
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        self.try_retain(0);
        lock(&self.subscriptions.registry).marks.remove(&self.id);
    }
}

/// One connection's interest in one partition.
pub(crate) struct Subscription<'a> {
    subscriptions: &'a Subscriptions,
    key: (SubscriberId, Slot),
    replica: Arc<LocalReplica>,
}

impl Subscription<'_> {
    pub(crate) fn replica(&self) -> &LocalReplica {
        &self.replica
    }

    /// Requests a mark at the partition's next change.
    pub(crate) fn arm(&self) {
        if let Some(watched) = lock(&self.subscriptions.registry).partitions.get_mut(&self.replica.id()) {
            watched.armed.insert(self.key);
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let partitions = &mut lock(&self.subscriptions.registry).partitions;
        let id = self.replica.id();
        let Some(watched) = partitions.get_mut(&id) else { return };
        watched.armed.remove(&self.key);
        watched.subscription_count -= 1;
        if watched.subscription_count == 0 {
            partitions.remove(&id);
        }
    }
}
