//! [`LocalNode`] is the node in which the gateway runs, as the rest of this crate sees it: handles for its replicas and
//! for the cluster, its clocks, and its catalog. It knows nothing about connections, brokers or groups.
//!
//! The [`Catalog`] is the node's copy of the cluster's metadata, which the consistent core (the metadata Raft group)
//! owns.

use crate::catalog::Catalog;
use futures_util::future::{Either, LocalBoxFuture, select};
use std::pin::pin;
use std::time::Duration;
use tidelog_metadata::{Query, QueryResponse};
use tidelog_node::config::KafkaSection;
use tidelog_node::embedded::Role;
use tidelog_node::internal::engine::Handles;
use tidelog_node::{Cluster, LocalReplica, NodeId, PartitionId};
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

pub(crate) struct LocalNode {
    pub(crate) id: NodeId,
    /// Handles for the replicas on this node.
    pub(crate) handles: Handles,
    /// A handle that, unlike `handles`, also reaches the other nodes.
    pub(crate) cluster: Cluster,
    pub(crate) time: Box<dyn Time>,
    pub(crate) options: KafkaSection,
}

impl LocalNode {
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

    /// Returns the local catalog, which may be stale.
    pub(crate) fn catalog(&self) -> Catalog {
        Catalog { map: self.handles.catalog().map.unwrap_or_default(), is_fresh: false }
    }

    /// Returns a catalog with all changes that were acknowledged before the call. If the consistent core does not
    /// respond in time, returns the local copy, marked as not fresh.
    pub(crate) fn fresh_catalog(&self) -> LocalBoxFuture<'_, Catalog> {
        let catch_up = async {
            // The page that starts at the highest partition ID is empty, so this query only returns the current
            // version.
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
    replica
        .leadership()
        .filter(|leadership| leadership.role == Role::Leader)
        .map(|leadership| leadership.generation)
}
