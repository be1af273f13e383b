//! [`Gateway`]: the state that all connections of a node share.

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
use tidelog_metadata::{Answer, LogInfo, LogState, PartitionMap, Query};
use tidelog_net::internal::PortGate;
use tidelog_types::{Generation, Monotonic};

/// The time for which a request waits for the consistent core before it uses an older catalog.
const CORE_TIME: Duration = Duration::from_secs(2);

/// The timers and the calendar of the executor.
pub trait Time: Send + Sync {
    /// Waits. A wait of no time lets other tasks run.
    fn sleep(&self, time: Duration) -> LocalBoxFuture<'_, ()>;
    /// The ms since 1970.
    fn wall_ms(&self) -> u64;
}

/// The broker of one node. It needs [`Self::run`] once, and [`Self::serve`] for each connection, on any threads.
pub struct Gateway {
    pub(crate) node: NodeId,
    pub(crate) handles: Handles,
    /// It reaches the other nodes too.
    pub(crate) cluster: Cluster,
    pub(crate) time: Box<dyn Time>,
    pub(crate) options: KafkaSection,
    pub(crate) tls: Option<Arc<dyn LayerFactory>>,
    pub(crate) accepts_plain: bool,
    pub(crate) connections: AtomicUsize,
    /// The connections that have proven nothing yet, the newest first.
    pub(crate) handshakes: Mutex<Vec<futures_channel::oneshot::Sender<()>>>,
    pub(crate) brokers: Brokers,
    pub(crate) failed_batches: Mutex<FailedBatches>,
    pub(crate) coordinators: Coordinators,
    gate: Mutex<PortGate>,
}

/// The node's copy of the catalog.
pub(crate) struct Catalog {
    pub(crate) map: Arc<PartitionMap>,
    /// Whether the consistent core has confirmed it during this request. Only then does a topic that it lacks not exist.
    pub(crate) is_fresh: bool,
}

impl Catalog {
    /// Returns the code for something that is not in this catalog: `definite` only if the catalog is fresh.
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
    /// `handles` are those of the node that has this configuration, and `tls` its credentials.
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
            accepts_plain: config.security.accepts_plain(),
            connections: AtomicUsize::new(0),
            handshakes: Mutex::default(),
            brokers: Brokers::default(),
            failed_batches: Mutex::default(),
            coordinators: Coordinators::default(),
            gate: Mutex::new(PortGate::new(config.security.admins.clone(), config.kafka.memory)),
        }
    }

    /// Follows the brokers, and coordinates the groups of this node. It never ends.
    pub fn run(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async { _ = join(self.brokers.follow(self), self.coordinators.run(self)).await })
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.cluster.backend().clock().now()
    }

    pub(crate) fn random(&self) -> u128 {
        self.cluster.backend().clock().unique()
    }

    pub(crate) fn gate(&self) -> MutexGuard<'_, PortGate> {
        let mut gate = lock(&self.gate);
        gate.follow(self.now(), self.handles.catalog());
        gate
    }

    /// Returns `None` if the time is up first.
    pub(crate) async fn within<T>(&self, time: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), pin!(async { self.time.sleep(time).await })).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(_) => None,
        }
    }

    pub(crate) fn catalog(&self) -> Catalog {
        Catalog { map: self.handles.catalog().map.unwrap_or_default(), is_fresh: false }
    }

    /// Returns a catalog with all changes that were acknowledged before the call, if the consistent core answers.
    pub(crate) fn fresh_catalog(&self) -> LocalBoxFuture<'_, Catalog> {
        let catch_up = async {
            let asked = self.cluster.clone().within(CORE_TIME).ask(Query::Partitions(PartitionId(u64::MAX)));
            let Ok(Answer::Partitions { version, .. }) = asked.await else { return false };
            while self.catalog().map.version() < version {
                self.time.sleep(Duration::from_millis(1)).await;
            }
            self.catalog().map.is_bootstrapped()
        };
        Box::pin(async {
            Catalog { is_fresh: self.within(CORE_TIME, catch_up).await == Some(true), ..self.catalog() }
        })
    }

    /// Returns the node's catalog if it has these partitions, and otherwise a fresh one.
    pub(crate) async fn catalog_with(&self, mut wanted: impl Iterator<Item = (&str, i32)>) -> Catalog {
        let catalog = self.catalog();
        if wanted.all(|(name, index)| catalog.partition(name, index).is_some()) {
            catalog
        } else {
            self.fresh_catalog().await
        }
    }
}

/// The generation in which a replica leads.
pub(crate) fn leadership(replica: &LocalReplica) -> Option<Generation> {
    replica.leadership().filter(|it| it.role == Role::Leader).map(|it| it.generation)
}
