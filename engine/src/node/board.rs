//! The state through which a node with several shards communicates with them.
//!
//! The node publishes its [`View`], and each shard checks once a turn for a newer one. The shards send events (`News`)
//! to the node, and requests to each other's inboxes. An append touches nothing here.

use super::{News, View};
use crate::handle::inbox::Inbox;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tidelog_types::ShardId;

/// The maximum number of events queued for the node. A shard keeps those that do not fit and sends them later.
const NEWS_MAX: usize = 256;

/// An event and the shard that sent it.
type Told = (ShardId, News);

/// The view, event queue and inboxes that a node shares with its shards.
#[derive(Debug)]
pub struct Board {
    /// The number of views published so far.
    posted: AtomicU64,
    view: Mutex<Arc<View>>,
    news: (Sender<Told>, Receiver<Told>),
    /// The inboxes of all shards, in their order.
    inboxes: OnceLock<Box<[Inbox]>>,
}

impl Default for Board {
    fn default() -> Board {
        Board {
            posted: AtomicU64::new(0),
            view: Mutex::default(),
            news: bounded(NEWS_MAX),
            inboxes: OnceLock::new(),
        }
    }
}

impl Board {
    /// Makes the shards known to each other, before any of them has its first turn.
    pub(crate) fn seat(&self, inboxes: Vec<Inbox>) {
        let seated = self.inboxes.set(inboxes.into());
        assert!(seated.is_ok(), "the shards of a node are fixed when it starts");
    }

    /// The inbox of a shard.
    pub(crate) fn inbox(&self, shard: ShardId) -> Option<&Inbox> {
        self.inboxes.get()?.get(usize::try_from(shard.get()).ok()?)
    }

    /// Publishes a new view and wakes the other shards.
    pub(super) fn post(&self, view: &Arc<View>) {
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(view);
        self.posted.fetch_add(1, Ordering::Release);
        self.inboxes.get().into_iter().flatten().skip(1).for_each(Inbox::ring);
    }

    /// Returns the view if a newer one was published since `seen`, and updates `seen`.
    pub(super) fn newer(&self, seen: &mut u64) -> Option<Arc<View>> {
        let posted = self.posted.load(Ordering::Acquire);
        if posted == std::mem::replace(seen, posted) {
            return None;
        }
        Some(Arc::clone(&self.view.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Whether there is a newer view than the one `seen`.
    pub(super) fn has_newer(&self, seen: u64) -> bool {
        self.posted.load(Ordering::Acquire) != seen
    }

    /// Sends a shard's events to the node, as far as there is room.
    pub(super) fn tell(&self, shard: ShardId, news: &mut Vec<News>) {
        let mut told = false;
        while !news.is_empty() {
            match self.news.0.try_send((shard, news.remove(0))) {
                Ok(()) => told = true,
                Err(TrySendError::Full((_, first)) | TrySendError::Disconnected((_, first))) => {
                    news.insert(0, first);
                    break;
                }
            }
        }
        if told && let Some(node) = self.inbox(ShardId(0)) {
            node.ring();
        }
    }

    /// Takes the next event from any shard.
    pub(super) fn next(&self) -> Option<(ShardId, News)> {
        self.news.1.try_recv().ok()
    }

    /// Whether events wait for the node. A caller that drives the node without threads must then give it a turn.
    pub fn has_news(&self) -> bool {
        !self.news.1.is_empty()
    }
}

/// The other shards, as the node knows them.
#[derive(Debug)]
pub(super) struct Siblings {
    board: Arc<Board>,
    /// The listening address of each shard that has reported one.
    listening: BTreeMap<ShardId, Option<SocketAddr>>,
    /// For each shard whose WAL is not open, the reason.
    troubles: BTreeMap<ShardId, String>,
    shards: u32,
}

impl Siblings {
    pub(super) fn new(board: Arc<Board>, shards: u32) -> Siblings {
        let troubles = (1..shards).map(|shard| (ShardId(shard), format!("shard {shard} opens its log")));
        let troubles = troubles.collect();
        Siblings { board, listening: BTreeMap::new(), troubles, shards }
    }

    pub(super) fn post(&self, view: &Arc<View>) {
        self.board.post(view);
    }

    pub(super) fn next(&self) -> Option<(ShardId, News)> {
        self.board.next()
    }

    /// Records that a shard listens. Returns the ports of all other shards once the last one has reported.
    pub(super) fn listens(&mut self, shard: ShardId, address: Option<SocketAddr>) -> Option<Vec<u16>> {
        self.listening.insert(shard, address);
        let all = self.listening.len() + 1 == self.shards as usize;
        let ports = || self.listening.values().map(|address| address.map(|address| address.port()));
        all.then(|| ports().collect()).flatten()
    }

    /// Records why a shard's WAL is not open. `None` means that it is open.
    pub(super) fn note(&mut self, shard: ShardId, trouble: Option<String>) {
        match trouble {
            Some(why) => _ = self.troubles.insert(shard, why),
            None => _ = self.troubles.remove(&shard),
        }
    }

    /// Returns the reason of the first shard whose WAL is not open.
    pub(super) fn trouble(&self) -> Option<String> {
        self.troubles.values().next().cloned()
    }
}
