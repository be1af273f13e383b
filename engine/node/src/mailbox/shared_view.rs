//! The state through which a node with several shards communicates with them.
//!
//! The node publishes its [`NodeView`], and each shard checks once a turn for a newer one. The shards send events (`ShardEvent`)
//! to the node, and requests to each other's inboxes. An append touches nothing here.

use crate::mailbox::inbox::Inbox;
use crate::model::view::{NodeView, ShardEvent};
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tidelog_types::ShardId;

/// The maximum number of events queued for the node. A shard keeps those that do not fit and sends them later.
const SHARD_EVENTS_MAX: usize = 256;

/// An event and the shard that sent it.
type PostedEvent = (ShardId, ShardEvent);

/// The view, event queue and inboxes that a node shares with its shards.
#[derive(Debug)]
pub(crate) struct SharedView {
    /// The number of views published so far.
    posted: AtomicU64,
    view: Mutex<Arc<NodeView>>,
    shard_events: (Sender<PostedEvent>, Receiver<PostedEvent>),
    /// The inboxes of all shards, in their order.
    inboxes: OnceLock<Box<[Inbox]>>,
}

impl Default for SharedView {
    fn default() -> SharedView {
        SharedView {
            posted: AtomicU64::new(0),
            view: Mutex::default(),
            shard_events: bounded(SHARD_EVENTS_MAX),
            inboxes: OnceLock::new(),
        }
    }
}

impl SharedView {
    /// Makes the shards known to each other, before any of them has its first turn.
    pub(crate) fn set_inboxes(&self, inboxes: Vec<Inbox>) {
        let set = self.inboxes.set(inboxes.into());
        assert!(set.is_ok(), "the shards of a node are fixed when it starts");
    }

    /// The inbox of a shard.
    pub(crate) fn inbox(&self, shard: ShardId) -> Option<&Inbox> {
        self.inboxes.get()?.get(usize::try_from(shard.get()).ok()?)
    }

    /// Publishes a new view and wakes the other shards.
    pub(crate) fn post(&self, view: &Arc<NodeView>) {
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(view);
        self.posted.fetch_add(1, Ordering::Release);
        self.inboxes.get().into_iter().flatten().skip(1).for_each(Inbox::ring);
    }

    /// Returns the view if a newer one was published since `seen`, and updates `seen`.
    pub(crate) fn newer(&self, seen: &mut u64) -> Option<Arc<NodeView>> {
        let posted = self.posted.load(Ordering::Acquire);
        if posted == std::mem::replace(seen, posted) {
            return None;
        }
        Some(Arc::clone(&self.view.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Whether there is a newer view than the one `seen`.
    pub(crate) fn has_newer(&self, seen: u64) -> bool {
        self.posted.load(Ordering::Acquire) != seen
    }

    /// Sends a shard's events to the node, as far as there is room.
    pub(crate) fn notify(&self, shard: ShardId, shard_events: &mut Vec<ShardEvent>) {
        let mut told = false;
        while !shard_events.is_empty() {
            match self.shard_events.0.try_send((shard, shard_events.remove(0))) {
                Ok(()) => told = true,
                Err(TrySendError::Full((_, first)) | TrySendError::Disconnected((_, first))) => {
                    shard_events.insert(0, first);
                    break;
                }
            }
        }
        if told && let Some(node) = self.inbox(ShardId(0)) {
            node.ring();
        }
    }

    /// Takes the next event from any shard.
    pub(crate) fn next(&self) -> Option<(ShardId, ShardEvent)> {
        self.shard_events.1.try_recv().ok()
    }

    /// Whether events wait for the node.
    pub(crate) fn has_shard_events(&self) -> bool {
        !self.shard_events.1.is_empty()
    }
}
