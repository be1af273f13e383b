//! [`LocalNode`] is the node in which the gateway runs, as the rest of this crate sees it: handles for its replicas and
//! for the cluster, its clocks, and its catalog. It knows nothing about connections, brokers or groups.
//!
//! The [`Catalog`] is the node's copy of the cluster's metadata, which the consistent core owns.

use crate::catalog::Catalog;
use crate::shard_set::ShardSet;
use futures_util::future::{Either, LocalBoxFuture, select};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog_metadata::{PartitionMap, Query, QueryResponse};
use tidelog_node::config::{Config, KafkaSection};
use tidelog_node::embedded::{Leadership, Role};
use tidelog_node::internal::engine::{Caller, Handles};
use tidelog_node::{Cluster, Error, LocalReplica, NodeId, PartitionId};
use tidelog_types::{Generation, Monotonic};

/// How long a request waits for the consistent core before it falls back to a possibly stale catalog.
pub(crate) const CORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The page that starts at the highest partition ID is empty, so this query only returns the version of the catalog.
pub(crate) const VERSION_QUERY: Query = Query::Partitions(PartitionId(u64::MAX));
/// The interval at which a request that waits for a replica checks that the replica is still the leader.
pub(crate) const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The executor's timers and wall clock.
pub trait Time: Send + Sync {
    /// Sleeps for `duration`. A zero duration yields to other tasks.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;
    /// Returns the milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
}

/// The state of a replica that is a leader, or that knows its leader.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ReplicaState {
    pub(crate) generation: Generation,
    pub(crate) is_follower: bool,
}

pub(crate) struct LocalNode {
    pub(crate) id: NodeId,
    /// Handles for the replicas on this node.
    pub(crate) handles: Handles,
    /// The same handles for the appends and reads of clients, which count in the node's request metrics.
    pub(crate) client_handles: Handles,
    /// A handle that, unlike `handles`, also reaches the other nodes.
    pub(crate) cluster: Cluster,
    pub(crate) time: Box<dyn Time>,
    pub(crate) options: KafkaSection,
    pub(crate) data_dir: String,
    /// The bits of a [`ShardSet`]. The replicas on these shards cannot update their leadership, so it is ignored.
    hung_shards: AtomicU64,
}

impl LocalNode {
    pub(crate) fn new(config: &Config, handles: Handles, cluster: Cluster, time: Box<dyn Time>) -> LocalNode {
        let id = config.node.id;
        let options = config.kafka.clone();
        let data_dir = &config.node.data_dir;
        let data_dir = std::path::absolute(data_dir).as_ref().unwrap_or(data_dir).display().to_string();
        let client_handles = handles.for_caller(Caller::Kafka);
        let handles = handles.for_caller(Caller::Node);
        LocalNode {
            id,
            handles,
            client_handles,
            cluster,
            time,
            options,
            data_dir,
            hung_shards: AtomicU64::new(0),
        }
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.cluster.backend().clock().now()
    }

    pub(crate) fn random(&self) -> u128 {
        self.cluster.backend().clock().unique_id()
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

    /// Like [`Self::with_timeout`], but also gives up if `replica` is found not to be the leader. Otherwise a client
    /// would wait here, long after another broker could have served it.
    pub(crate) async fn while_leader<T>(
        &self,
        replica: &LocalReplica,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        let mut remaining = timeout;
        loop {
            let output = self.with_timeout(remaining.min(LEADER_CHECK_INTERVAL), &mut future).await;
            remaining = remaining.saturating_sub(LEADER_CHECK_INTERVAL);
            if output.is_some() || remaining.is_zero() || self.leader_generation(replica).is_none() {
                return output;
            }
        }
    }

    /// Sets the shards that hang, and returns the previous set.
    pub(crate) fn replace_hung_shards(&self, shards: ShardSet) -> ShardSet {
        ShardSet(self.hung_shards.swap(shards.0, Ordering::Relaxed))
    }

    /// Whether the shard of a partition hangs.
    pub(crate) fn is_hung(&self, partition: PartitionId) -> bool {
        ShardSet(self.hung_shards.load(Ordering::Relaxed)).contains(self.handles.shard_of(partition))
    }

    fn leadership(&self, replica: &LocalReplica) -> Option<Leadership> {
        replica.leadership().filter(|_| !self.is_hung(replica.id()))
    }

    /// Returns the replica's generation if it is the leader.
    pub(crate) fn leader_generation(&self, replica: &LocalReplica) -> Option<Generation> {
        self.leadership(replica).filter(is_leader).map(|leadership| leadership.generation)
    }

    /// Returns `None` if the replica does not exist, knows no leader, is on a shard that hangs, or is a follower whose
    /// disk has stalled. Such a follower would forward each read to the leader, and notice no commits.
    pub(crate) fn replica_state(&self, replica: &LocalReplica) -> Option<ReplicaState> {
        let leadership = self.leadership(replica)?;
        let is_follower = leadership.leader.is_some_and(|leader| leader != self.id);
        (is_follower && !replica.is_held_back() || is_leader(&leadership))
            .then_some(ReplicaState { generation: leadership.generation, is_follower })
    }

    /// Returns the leader of a partition according to the local replica.
    pub(crate) fn known_leader(&self, partition: PartitionId) -> Option<NodeId> {
        let leadership = self.leadership(&self.handles.replica(partition))?;
        leadership.leader.filter(|leader| *leader != self.id || is_leader(&leadership))
    }

    /// Returns the generation in which `leader` leads a partition, if the local replica knows that.
    pub(crate) fn generation_of(&self, partition: PartitionId, leader: NodeId) -> Option<Generation> {
        let leadership = self.leadership(&self.handles.replica(partition))?;
        (leadership.leader == Some(leader)).then_some(leadership.generation)
    }

    /// Returns the shards on which a replica was a leader in the shard's last tick.
    pub(crate) fn leading_shards(&self, map: &PartitionMap) -> ShardSet {
        let local_partitions = map.entries().filter(|(_, entry)| entry.members.contains(self.id));
        local_partitions
            .filter(|(id, _)| self.handles.replica(*id).leadership().as_ref().is_some_and(is_leader))
            .map(|(id, _)| self.handles.shard_of(id))
            .collect()
    }

    /// Returns the version of the catalog that has all changes that were acknowledged before the call.
    pub(crate) async fn core_version(&self) -> Result<u64, Error> {
        catalog_version(self.cluster.clone().within(CORE_TIMEOUT).query_core(VERSION_QUERY).await?)
    }

    /// Returns the local catalog, which may be stale.
    pub(crate) fn catalog(&self) -> Catalog {
        Catalog { map: self.handles.catalog().map.unwrap_or_default(), is_fresh: false }
    }

    /// Returns a catalog with all changes that were acknowledged before the call. If the consistent core does not
    /// respond in time, returns the local copy, marked as not fresh.
    pub(crate) fn fresh_catalog(&self) -> LocalBoxFuture<'_, Catalog> {
        let catch_up = async {
            let Ok(version) = self.core_version().await else { return false };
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

fn is_leader(leadership: &Leadership) -> bool {
    leadership.role == Role::Leader
}

/// Extracts the version from the response to [`VERSION_QUERY`].
pub(crate) fn catalog_version(response: QueryResponse) -> Result<u64, Error> {
    match response {
        QueryResponse::Partitions { version, .. } => Ok(version),
        _ => Err(Error::unexpected_reply()),
    }
}
