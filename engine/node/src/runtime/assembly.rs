//! The place where the shards of a node meet, each from its own thread: when they begin, are open, and have ended.
//!
//! No shard starts or joins another, so their hosts may run them in any order. The last shard to end releases the data
//! directory, and then publishes the node's outcome.

use crate::mailbox::inbox::{Commands, Inbox, inbox};
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::life_cycle::LifeCycle;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_io::{DirectoryLock, Waker};
use tidelog_types::ShardId;

/// The result of opening a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OpenedNode {
    /// The address on which shard 0 listens, or `None` without a network.
    pub address: Option<SocketAddr>,
    /// A description of what recovery found. Empty before the cluster's bootstrap.
    pub recovery: String,
}

/// The state that the shards of one node share at their start and their end.
#[derive(Debug)]
pub(crate) struct Assembly {
    shards: usize,
    pub(crate) life_cycle: Arc<LifeCycle>,
    /// `None` if the node has only one shard.
    shared_view: Option<Arc<SharedView>>,
    reports: Mutex<Reports>,
}

#[derive(Debug, Default)]
struct Reports {
    inboxes: BTreeMap<ShardId, Inbox>,
    open: BTreeMap<ShardId, OpenedNode>,
    ended: BTreeMap<ShardId, Result<(), Error>>,
    lock: Option<DirectoryLock>,
}

impl Assembly {
    pub(super) fn new(shards: u32, lock: DirectoryLock) -> Arc<Assembly> {
        Arc::new(Assembly {
            shards: shards as usize,
            life_cycle: Arc::default(),
            shared_view: (shards > 1).then(Arc::default),
            reports: Mutex::new(Reports { lock: Some(lock), ..Reports::default() }),
        })
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the inbox of a shard that has begun. The last one connects the shards, and wakes them.
    pub(super) fn arrive(&self, options: &Options, waker: Waker) -> Commands {
        self.life_cycle.register_shard(waker.clone());
        let (inbox, mut commands) = inbox(options.limits.inbox, waker, Arc::clone(&self.life_cycle));
        (commands.has_threads, commands.shared_view) = (true, self.shared_view.clone());
        let mut reports = self.reports();
        reports.inboxes.insert(options.shard, inbox);
        if let Some(shared_view) = self.shared_view.as_ref().filter(|_| reports.inboxes.len() == self.shards)
        {
            let inboxes: Vec<Inbox> = reports.inboxes.values().cloned().collect();
            shared_view.set_inboxes(inboxes.clone());
            drop(reports);
            inboxes.iter().for_each(Inbox::ring);
        }
        commands
    }

    /// Whether every shard has begun.
    pub(super) fn is_complete(&self) -> bool {
        self.reports().inboxes.len() == self.shards
    }

    /// Records that a shard is open.
    pub(super) fn note_open(&self, shard: ShardId, ready: OpenedNode) {
        self.reports().open.insert(shard, ready);
        self.life_cycle.wake_tasks();
    }

    /// Returns the parts of the node's handles, once every shard is open.
    pub(crate) fn opened(&self) -> Option<(Inboxes, OpenedNode)> {
        let reports = self.reports();
        let mut ready = reports.open.values().next().filter(|_| reports.open.len() == self.shards)?.clone();
        if self.shards > 1 {
            let recovered = reports.open.iter().filter(|(_, ready)| !ready.recovery.is_empty());
            let parts = recovered.map(|(shard, ready)| format!("shard {shard}: {}", ready.recovery));
            ready.recovery = Vec::from_iter(parts).join("; ");
        }
        let mut inboxes = reports.inboxes.values().cloned();
        Some((Inboxes::new(inboxes.next()?, inboxes.collect()), ready))
    }

    /// Keeps the directory locked until the process ends, because a late write could harm a reopened WAL.
    pub(super) fn keep_locked(&self) {
        std::mem::forget(self.reports().lock.take());
    }

    /// Records the end of a shard that has released everything, and stops the others.
    pub(super) fn note_end(&self, shard: ShardId, outcome: Result<(), Error>) {
        self.life_cycle.stop();
        let mut reports = self.reports();
        reports.ended.insert(shard, outcome);
        if reports.ended.len() < self.shards {
            return;
        }
        reports.lock = None;
        // A hanging disk takes precedence, because it explains why the directory stays locked.
        let errors = reports.ended.values().filter_map(|outcome| outcome.as_ref().err());
        let first = errors.min_by_key(|error| !matches!(error, Error::DiskHangs { .. })).cloned();
        drop(reports);
        self.life_cycle.end(first.map_or(Ok(()), Err));
    }
}
