//! The shared state through which a multi-shard node communicates with its shards. "The node" here is the node-wide
//! logic, which runs on the thread of shard 0.
//!
//! The node publishes its [`NodeView`], and each shard checks for a newer view once per event-loop tick. The shards
//! send events (`ShardEvent`) to the node, and requests to each other's inboxes. Nothing here is on the append path.

use crate::mailbox::inbox::Inbox;
use crate::model::view::{NodeView, ShardEvent};
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tidelog_types::ShardId;

/// The maximum number of events queued for the node. A shard holds on to events that do not fit and sends them later.
const SHARD_EVENTS_MAX: usize = 256;

/// An event and the shard that sent it.
type EventFromShard = (ShardId, ShardEvent);

/// The view, event queue and inboxes that a node shares with its shards.
#[derive(Debug)]
pub(crate) struct SharedView {
    /// The number of views published so far.
    version: AtomicU64,
    view: Mutex<Arc<NodeView>>,
    shard_events: (Sender<EventFromShard>, Receiver<EventFromShard>),
    /// The inboxes of all shards, indexed by shard.
    inboxes: OnceLock<Box<[Inbox]>>,
}

impl Default for SharedView {
    fn default() -> SharedView {
        SharedView {
            version: AtomicU64::new(0),
            view: Mutex::default(),
            shard_events: bounded(SHARD_EVENTS_MAX),
            inboxes: OnceLock::new(),
        }
    }
}

impl SharedView {
    /// Makes the shards known to each other. Must be called before any shard's first tick.
    pub(crate) fn set_inboxes(&self, inboxes: Vec<Inbox>) {
        let result = self.inboxes.set(inboxes.into());
        assert!(result.is_ok(), "the shards of a node are fixed when it starts");
    }

    /// The inbox of a shard.
    pub(crate) fn inbox(&self, shard: ShardId) -> Option<&Inbox> {
        self.inboxes.get()?.get(usize::try_from(shard.get()).ok()?)
    }

    /// Publishes a new view and wakes all shards except shard 0, on whose thread the caller runs.
    pub(crate) fn publish(&self, view: &Arc<NodeView>) {
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(view);
        self.version.fetch_add(1, Ordering::Release);
        self.inboxes.get().into_iter().flatten().skip(1).for_each(Inbox::wake);
    }

    /// Returns the view if a newer one was published since `seen_version`, and updates `seen_version`.
    pub(crate) fn take_newer(&self, seen_version: &mut u64) -> Option<Arc<NodeView>> {
        let version = self.version.load(Ordering::Acquire);
        if version == std::mem::replace(seen_version, version) {
            return None;
        }
        Some(Arc::clone(&self.view.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Whether a view newer than `seen_version` has been published.
    pub(crate) fn has_newer(&self, seen_version: u64) -> bool {
        self.version.load(Ordering::Acquire) != seen_version
    }

    /// Sends a shard's events to the node. Events that do not fit into the queue remain in `shard_events`.
    pub(crate) fn send_events(&self, shard: ShardId, shard_events: &mut Vec<ShardEvent>) {
        let mut has_sent = false;
        while !shard_events.is_empty() {
            match self.shard_events.0.try_send((shard, shard_events.remove(0))) {
                Ok(()) => has_sent = true,
                Err(TrySendError::Full((_, event)) | TrySendError::Disconnected((_, event))) => {
                    shard_events.insert(0, event);
                    break;
                }
            }
        }
        if has_sent && let Some(first_shard_inbox) = self.inbox(ShardId(0)) {
            first_shard_inbox.wake();
        }
    }

    /// Takes the next event from any shard.
    pub(crate) fn next_event(&self) -> Option<(ShardId, ShardEvent)> {
        self.shard_events.1.try_recv().ok()
    }

    /// Whether any events are queued for the node.
    pub(crate) fn has_shard_events(&self) -> bool {
        !self.shard_events.1.is_empty()
    }
}
