//! [`Gateway`] holds the state that all Kafka connections of a node share. This includes the catalog of topics, which
//! is a local copy of the metadata in the consistent core (the cluster's metadata Raft group).

use crate::brokers::Brokers;
use crate::groups::Coordinators;
use crate::lock;
use crate::produce::FailedBatches;
use crate::wire::Code;
use futures_util::future::{Either, LocalBoxFuture, join, select};
use std::pin::pin;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidelog::config::{Config, KafkaSection};
use tidelog::embedded::Role;
use tidelog::internal::engine::Handles;
use tidelog::{Cluster, LocalReplica, NodeId, PartitionId};
use tidelog_connection::LayerFactory;
use tidelog_metadata::{LogInfo, LogState, PartitionMap, Query, QueryResponse};
use tidelog_net::internal::PortGate;
use tidelog_types::{Generation, Monotonic};

/// How long a request waits for the consistent core before it falls back to a possibly stale catalog.
const CORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The executor's timers and wall clock.
pub trait Time: Send + Sync {
    /// Sleeps for `duration`. A zero duration yields to other tasks.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;
    /// Returns the milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
}

/// The Kafka broker of one node. Call [`Self::run`] once, and [`Self::serve`] for each connection, on any threads.
pub struct Gateway {
    pub(crate) node: NodeId,
    pub(crate) handles: Handles,
    /// A handle that, unlike `handles`, also reaches the other nodes.
    pub(crate) cluster: Cluster,
    pub(crate) time: Box<dyn Time>,
    pub(crate) options: KafkaSection,
    pub(crate) tls: Option<Arc<dyn LayerFactory>>,
    pub(crate) accepts_plaintext: bool,
    pub(crate) connections: AtomicUsize,
    /// The connections that are not yet authenticated, newest first. Dropping a sender evicts its connection.
    pub(crate) handshakes: Mutex<Vec<futures_channel::oneshot::Sender<()>>>,
    pub(crate) brokers: Brokers,
    pub(crate) failed_batches: Mutex<FailedBatches>,
    pub(crate) coordinators: Coordinators,
    gate: Mutex<PortGate>,
}

/// The node's copy of the cluster's logs and their partitions.
pub(crate) struct Catalog {
    pub(crate) map: Arc<PartitionMap>,
    /// Whether the consistent core has confirmed this copy during the current request. Only then does a missing topic
    /// mean that the topic does not exist.
    pub(crate) is_fresh: bool,
}

impl Catalog {
    /// Returns the error code for something that is missing from this catalog: `definite` if the catalog is fresh, and
    /// a retriable code otherwise.
    pub(crate) fn code_for_missing(&self, definite: Code) -> Code {
        if self.is_fresh { definite } else { Code::NOT_LEADER }
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&LogInfo> {
        self.map.log_named(name).filter(|log| log.state != LogState::Deleting)
    }

    pub(crate) fn partition(&self, name: &str, index: i32) -> Option<(&LogInfo, PartitionId)> {
        self.topic(name).and_then(|log| Some((log, log.partitions.get(index.try_into().ok()?)?)))
    }
}

impl Gateway {
    /// Creates the gateway of a node, from that node's configuration, handles and TLS credentials.
    pub fn new(
        config: &Config,
        handles: Handles,
        cluster: Cluster,
        tls: Option<Arc<dyn LayerFactory>>,
        time: Box<dyn Time>,
    ) -> Gateway {
        Gateway {
            node: config.node.id,
            handles,
            cluster,
            time,
            options: config.kafka.clone(),
            tls,
            accepts_plaintext: config.security.accepts_plaintext(),
            connections: AtomicUsize::new(0),
            handshakes: Mutex::default(),
            brokers: Brokers::default(),
            failed_batches: Mutex::default(),
            coordinators: Coordinators::default(),
            gate: Mutex::new(PortGate::new(config.security.admins.clone(), config.kafka.memory)),
        }
    }

    /// Tracks the other brokers, and runs this node's group coordinators. The future never completes.
    pub fn run(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async { _ = join(self.brokers.run(self), self.coordinators.run(self)).await })
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.cluster.backend().clock().now()
    }

    pub(crate) fn random(&self) -> u128 {
        self.cluster.backend().clock().unique_id()
    }

    /// Locks the gate, which authorizes and throttles clients, and updates it with the current time and metadata.
    pub(crate) fn gate(&self) -> MutexGuard<'_, PortGate> {
        let mut gate = lock(&self.gate);
        gate.update(self.now(), self.handles.catalog());
        gate
    }

    /// Runs `future` with a timeout. Returns `None` if the timeout expires first.
    pub(crate) async fn with_timeout<T>(
        &self,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        match select(pin!(future), pin!(async { self.time.sleep(timeout).await })).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    pub(crate) fn catalog(&self) -> Catalog {
        Catalog { map: self.handles.catalog().map.unwrap_or_default(), is_fresh: false }
    }

    /// Returns a catalog with all changes that were acknowledged before the call. If the consistent core does not
    /// respond in time, returns the local copy, marked as not fresh.
    pub(crate) fn fresh_catalog(&self) -> LocalBoxFuture<'_, Catalog> {
        let catch_up = async {
            let query = self
                .cluster
                .clone()
                .within(CORE_TIMEOUT)
                .query_core(Query::Partitions(PartitionId(u64::MAX)));
            let Ok(QueryResponse::Partitions { version, .. }) = query.await else { return false };
            while self.catalog().map.version() < version {
                self.time.sleep(Duration::from_millis(1)).await;
            }
            self.catalog().map.is_bootstrapped()
        };
        Box::pin(async {
            Catalog {
                is_fresh: self.with_timeout(CORE_TIMEOUT, catch_up).await == Some(true),
                ..self.catalog()
            }
        })
    }

    /// Returns the local catalog if it contains all of these partitions, and otherwise a fresh one.
    pub(crate) async fn catalog_with(&self, mut partitions: impl Iterator<Item = (&str, i32)>) -> Catalog {
        let catalog = self.catalog();
        if partitions.all(|(name, index)| catalog.partition(name, index).is_some()) {
            catalog
        } else {
            self.fresh_catalog().await
        }
    }
}

/// Returns the replica's generation (Raft term) if it is the leader.
pub(crate) fn leader_generation(replica: &LocalReplica) -> Option<Generation> {
    replica.leadership().filter(|it| it.role == Role::Leader).map(|it| it.generation)
}
