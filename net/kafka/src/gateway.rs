//! [`Gateway`] holds the state that all Kafka connections of a node share.

use crate::auto_creation::AutoCreation;
use crate::brokers::Brokers;
use crate::compaction::CreateScratchFile;
use crate::coordinator::Coordinators;
use crate::failed_batches::FailedBatches;
use crate::handshakes::Handshakes;
use crate::lock;
use crate::memory::Ledger;
use crate::metrics::Meter;
use crate::node::{LocalNode, Time};
use crate::signal::Signal;
use crate::subscriptions::Subscriptions;
use futures_util::future::{LocalBoxFuture, join4};
use std::sync::atomic::AtomicUsize;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tidelog_net::internal::PortGate;
use tidelog_node::Cluster;
use tidelog_node::config::Config;
use tidelog_node::internal::engine::Handles;

/// The subscriptions of consumers get `kafka.memory` divided by this number. They last as long as their connections, so
/// they must not share a pool with requests and responses, which wait for their memory.
const SUBSCRIPTIONS_MEMORY_DIVISOR: usize = 5;
/// The interval at which the gateway looks for changes to permissions and users.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The Kafka broker of one node. Call [`Self::run`], [`Self::wake_fetches`] and [`Self::compact`] once, and
/// [`Self::serve`] for each connection, on any threads.
pub struct Gateway {
    pub(crate) node: LocalNode,
    /// The number of admitted connections.
    pub(crate) connections: AtomicUsize,
    /// The connections that are not yet authenticated.
    pub(crate) handshakes: Mutex<Handshakes>,
    /// Raised after a change to the permissions or the users.
    pub(crate) access_changed: Signal,
    pub(crate) brokers: Brokers,
    pub(crate) auto_creation: AutoCreation,
    pub(crate) failed_batches: Mutex<FailedBatches>,
    pub(crate) coordinators: Coordinators,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) meter: Meter,
    /// The memory that one request may need. It must fit beside a full pool of partly received requests.
    pub(crate) request_bytes_max: usize,
    gate: Mutex<PortGate>,
    ledger: Mutex<Ledger>,
}

impl Gateway {
    /// Creates the gateway of a node, from that node's configuration and handles.
    pub fn new(config: &Config, handles: Handles, cluster: Cluster, time: Box<dyn Time>) -> Gateway {
        let subscription_bytes = config.kafka.memory / SUBSCRIPTIONS_MEMORY_DIVISOR;
        let pooled_bytes = config.kafka.memory - subscription_bytes;
        Gateway {
            node: LocalNode::new(config, handles, cluster, time),
            connections: AtomicUsize::new(0),
            handshakes: Mutex::new(Handshakes::new(config.kafka.threads as u32)),
            access_changed: Signal::default(),
            brokers: Brokers::new(config.node.id, config.replication.election_timeout),
            auto_creation: AutoCreation::default(),
            failed_batches: Mutex::default(),
            coordinators: Coordinators::default(),
            subscriptions: Subscriptions::new(subscription_bytes),
            meter: Meter::default(),
            request_bytes_max: pooled_bytes / 2,
            gate: Mutex::new(PortGate::new(config.security.admins.clone(), pooled_bytes)),
            ledger: Mutex::new(Ledger::new(pooled_bytes)),
        }
    }

    /// Tracks the other brokers and the permissions, runs this node's group coordinators, and publishes the
    /// metrics. The future never completes.
    pub fn run(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let node = &self.node;
            let brokers = self.brokers.run(&self.node, &self.connections);
            _ = join4(brokers, self.coordinators.run(node), self.watch_access(), self.meter.run(self)).await
        })
    }

    async fn watch_access(&self) {
        let mut known_version = 0;
        loop {
            let version = self.node.catalog().map.access().version();
            if std::mem::replace(&mut known_version, version) != version {
                self.access_changed.raise();
            }
            self.node.time.sleep(ACCESS_CHECK_INTERVAL).await;
        }
    }

    /// Wakes the Fetch requests that wait for partitions which have changed. The future never completes. On a thread
    /// that also serves connections, it saves their records the wake-up of a second thread.
    pub fn wake_fetches(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.subscriptions.run())
    }

    /// Compacts the topics that this node leads. The future never completes. It decompresses whole batches without
    /// yielding, and blocks on the files from `create_file`, so it should have a thread of its own.
    pub fn compact(&self, create_file: CreateScratchFile) -> LocalBoxFuture<'_, ()> {
        Box::pin(crate::compaction::run(&self.node, &self.meter.compaction, create_file))
    }

    /// Locks the gate, which stores each client's permissions and its usage of memory and CPU time. The gate is first
    /// updated with the current time and the cluster's current permissions.
    pub(crate) fn gate(&self) -> MutexGuard<'_, PortGate> {
        let mut gate = lock(&self.gate);
        gate.update(self.node.now(), self.node.handles.catalog());
        gate
    }

    /// Locks the record of each connection's memory. A caller that also needs the gate must lock the gate first.
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// The number of replicas that a topic gets if its creator names none.
    pub(crate) fn default_replicas(&self) -> u32 {
        self.node.catalog().map.default_replicas().min(self.brokers.count() as u32)
    }
}
