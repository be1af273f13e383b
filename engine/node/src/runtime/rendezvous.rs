//! The rendezvous of a node's shards. Each shard reports here, from its own thread, when it has started, when it is
//! open, and when it has exited.
//!
//! No shard starts or joins another shard, so the threads that drive them may run them in any order. The last shard to
//! exit releases the data directory and then publishes the node's outcome.

use crate::mailbox::inbox::Inbox;
use crate::mailbox::inbox_receiver::{InboxReceiver, inbox};
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::lifecycle::Lifecycle;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_io::{DirectoryLock, Waker};
use tidelog_types::ShardId;

/// The result of opening a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OpenedNode {
    /// The address on which shard 0 listens, or `None` without a network.
    pub address: Option<SocketAddr>,
    /// The address of the HTTP port with `/metrics`, or `None` without `admin.listen`.
    pub admin_address: Option<SocketAddr>,
    /// The address of the port for Kafka clients, or `None` without `kafka.listen`.
    pub kafka_address: Option<SocketAddr>,
    /// A description of what recovery found. Empty before the cluster's bootstrap.
    pub recovery: String,
}

/// The state that the shards of a node share during startup and shutdown.
pub(crate) struct Rendezvous {
    shard_count: usize,
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// The state that the shards share while they run, or `None` if the node has only one shard.
    shared_view: Option<Arc<SharedView>>,
    reports: Mutex<ShardReports>,
}

/// What the shards have reported so far, and the lock on the data directory.
#[derive(Default)]
struct ShardReports {
    inboxes: BTreeMap<ShardId, Inbox>,
    open: BTreeMap<ShardId, OpenedNode>,
    exited: BTreeMap<ShardId, Result<(), Error>>,
    lock: Option<DirectoryLock>,
    exit_hooks: Vec<Box<dyn FnOnce() + Send>>,
}

impl Rendezvous {
    pub(super) fn new(shard_count: u32, lock: DirectoryLock) -> Arc<Rendezvous> {
        Arc::new(Rendezvous {
            shard_count: shard_count as usize,
            lifecycle: Arc::default(),
            shared_view: (shard_count > 1).then(Arc::default),
            reports: Mutex::new(ShardReports { lock: Some(lock), ..ShardReports::default() }),
        })
    }

    fn reports(&self) -> MutexGuard<'_, ShardReports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the inbox (the queue of requests from other threads) of a shard that has started. The last shard to
    /// arrive gives every shard access to all inboxes, and wakes the shards.
    pub(super) fn arrive(&self, options: &Options, waker: Waker) -> InboxReceiver {
        self.lifecycle.register_shard(waker.clone());
        let (inbox, mut inbox_receiver) = inbox(options.limits.inbox, waker, Arc::clone(&self.lifecycle));
        (inbox_receiver.has_threads, inbox_receiver.shared_view) = (true, self.shared_view.clone());
        let mut reports = self.reports();
        reports.inboxes.insert(options.shard, inbox);
        if let Some(shared_view) =
            self.shared_view.as_ref().filter(|_| reports.inboxes.len() == self.shard_count)
        {
            let inboxes: Vec<Inbox> = reports.inboxes.values().cloned().collect();
            shared_view.set_inboxes(inboxes.clone());
            drop(reports);
            inboxes.iter().for_each(Inbox::wake);
        }
        inbox_receiver
    }

    /// Whether every shard has started.
    pub(super) fn all_arrived(&self) -> bool {
        self.reports().inboxes.len() == self.shard_count
    }

    /// Records that a shard is open.
    pub(super) fn record_open(&self, shard: ShardId, opened: OpenedNode) {
        self.reports().open.insert(shard, opened);
        self.lifecycle.wake_tasks();
    }

    /// Returns the inboxes and the open result, from which the node's handles are built, once every shard is open.
    pub(crate) fn opened(&self) -> Option<(Inboxes, OpenedNode)> {
        let reports = self.reports();
        let mut opened =
            reports.open.values().next().filter(|_| reports.open.len() == self.shard_count)?.clone();
        if self.shard_count > 1 {
            let recovered_shards = reports.open.iter().filter(|(_, opened)| !opened.recovery.is_empty());
            let descriptions =
                recovered_shards.map(|(shard, opened)| format!("shard {shard}: {}", opened.recovery));
            opened.recovery = Vec::from_iter(descriptions).join("; ");
        }
        let mut inboxes = reports.inboxes.values().cloned();
        Some((Inboxes::new(inboxes.next()?, inboxes.collect()), opened))
    }

    /// Keeps the directory locked until the process ends, because a late write could harm a reopened WAL.
    pub(super) fn keep_locked(&self) {
        std::mem::forget(self.reports().lock.take());
    }

    /// Calls `hook` when the last shard has exited, before the node's outcome is published.
    pub(crate) fn on_exit(&self, hook: Box<dyn FnOnce() + Send>) {
        self.reports().exit_hooks.push(hook);
    }

    /// Records the exit of a shard that has released all its resources, and stops the other shards.
    pub(super) fn record_exit(&self, shard: ShardId, outcome: Result<(), Error>) {
        self.lifecycle.stop();
        let mut reports = self.reports();
        reports.exited.insert(shard, outcome);
        if reports.exited.len() < self.shard_count {
            return;
        }
        reports.lock = None;
        // A hung disk takes precedence over other errors, because it explains why the directory stays locked.
        let errors = reports.exited.values().filter_map(|outcome| outcome.as_ref().err());
        let first_error = errors.min_by_key(|error| !matches!(error, Error::DiskHangs { .. })).cloned();
        let exit_hooks = std::mem::take(&mut reports.exit_hooks);
        drop(reports);
        exit_hooks.into_iter().for_each(|hook| hook());
        self.lifecycle.finish(first_error.map_or(Ok(()), Err));
    }
}
