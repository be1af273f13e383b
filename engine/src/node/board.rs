//! The board of a node with several shards: what the node and its shards tell each other.
//!
//! The node posts its [`View`], and each shard looks once a turn whether there is a newer one. The shards send
//! news to the node, and requests to each other's inboxes. Nothing here is touched by an append.

use super::{News, View};
use crate::handle::inbox::Inbox;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tidelog_types::ShardId;

/// Most news that wait for the node. A shard keeps what finds no room, and tells it later.
const NEWS_MAX: usize = 256;

/// News, and the shard that tells them.
type Told = (ShardId, News);

/// See the module.
#[derive(Debug)]
pub struct Board {
    /// How often the view was posted; 0: the node has not said yet what it is.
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

    /// The node is this from now on.
    pub(super) fn post(&self, view: &Arc<View>) {
        *self.view.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(view);
        self.posted.fetch_add(1, Ordering::Release);
        self.inboxes.get().into_iter().flatten().skip(1).for_each(Inbox::ring);
    }

    /// What the node is, if it has posted that since `seen`.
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

    /// Sends the news of a shard to the node, as far as there is room.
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

    /// The next news of a shard.
    pub(super) fn next(&self) -> Option<(ShardId, News)> {
        self.news.1.try_recv().ok()
    }

    /// Whether there are news that the node has not taken. Where no thread wakes it, its holder gives it a turn.
    pub fn has_news(&self) -> bool {
        !self.news.1.is_empty()
    }
}

/// The other shards, as the node knows them.
#[derive(Debug)]
pub(super) struct Siblings {
    board: Arc<Board>,
    /// Where each one listens, once it has said that.
    listening: BTreeMap<ShardId, Option<SocketAddr>>,
    /// Why the logs of some are not open.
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

    /// A shard listens. Returns the ports of all of them when this was the last one.
    pub(super) fn listens(&mut self, shard: ShardId, address: Option<SocketAddr>) -> Option<Vec<u16>> {
        self.listening.insert(shard, address);
        let all = self.listening.len() + 1 == self.shards as usize;
        let ports = || self.listening.values().map(|address| address.map(|address| address.port()));
        all.then(|| ports().collect()).flatten()
    }

    /// The log of a shard is open, or is not: why.
    pub(super) fn note(&mut self, shard: ShardId, trouble: Option<String>) {
        match trouble {
            Some(why) => _ = self.troubles.insert(shard, why),
            None => _ = self.troubles.remove(&shard),
        }
    }

    /// Why not all logs are open.
    pub(super) fn trouble(&self) -> Option<String> {
        self.troubles.values().next().cloned()
    }
}
