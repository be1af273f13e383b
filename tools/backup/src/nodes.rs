//! The reachable nodes of a cluster, and the cluster's time. The wall clock of the host that runs the backup is never
//! used.

use crate::remote::RemotePartition;
use crate::{Error, REQUESTS_MAX, Result, run_concurrently};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::reads::Target;
use tidelog_client::wire::ClientRequest;
use tidelog_protocol::{NodeStatus, Read, Reply, Request};
use tidelog_types::{NodeId, PartitionId};

/// How long to wait for a node's status, provided that some other node responds in that time.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The nodes that responded to a status request, and the cluster's time according to them.
pub(crate) struct ReachableNodes {
    client: Client,
    /// The status of each node that responded.
    pub(crate) statuses: BTreeMap<NodeId, NodeStatus>,
    /// The median offset of the nodes' wall clocks from the client's monotonic clock.
    clock_offset_ms: i64,
}

impl ReachableNodes {
    /// Requests the status of every node. If none responds within `STATUS_TIMEOUT`, tries again with the client's own
    /// timeout.
    pub(crate) async fn query(client: &Client) -> Result<ReachableNodes> {
        // The routing table lists the nodes of the cluster.
        let routes =
            client.request(ClientRequest::new(Request::Read(Read::Routes { around: PartitionId::CORE })));
        let Reply::Routes(routes) = routes.await.map_err(Error::with_subject("the cluster"))? else {
            return Err(RemotePartition::core(client).bad_response());
        };
        let mut last_error = RemotePartition::core(client).bad_response();
        for status_client in [&client.with_timeout(STATUS_TIMEOUT), client] {
            let requests = routes.hosts.iter().map(async |host| {
                Ok((status_client.status(Target::Node(host.node)).await, monotonic_ms(client)))
            });
            let mut statuses = BTreeMap::new();
            let mut clock_offsets = Vec::new();
            for (status, received_ms) in run_concurrently(REQUESTS_MAX, requests).await? {
                match status {
                    Ok(status) => {
                        // `time_step_ms` is how far the wall clock is ahead of the smoothed clock that the node uses
                        // for timestamps, so subtracting it yields that smoothed clock.
                        clock_offsets.push(
                            status
                                .wall_ms
                                .cast_signed()
                                .saturating_sub(status.time_step_ms)
                                .saturating_sub(received_ms),
                        );
                        statuses.insert(status.node, status);
                    }
                    Err(error) => last_error = Error::with_subject("the cluster")(error),
                }
            }
            clock_offsets.sort_unstable();
            if let Some(&clock_offset_ms) = clock_offsets.get(clock_offsets.len().saturating_sub(1) / 2) {
                return Ok(ReachableNodes { client: client.clone(), statuses, clock_offset_ms });
            }
        }
        Err(last_error)
    }

    /// The cluster's current time, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        monotonic_ms(&self.client).saturating_add(self.clock_offset_ms).max(0).cast_unsigned()
    }

    /// Returns the members of the consistent core, according to its most up-to-date replica. They include learners, and
    /// the outgoing voters of a membership change.
    pub(crate) async fn core_members(&self) -> Result<Vec<NodeId>> {
        let requests = self.statuses.keys().map(async |node| {
            self.client
                .status_from(Target::Node(*node), PartitionId::CORE)
                .await
                .map_err(Error::with_subject("the cluster"))
        });
        let replicas =
            run_concurrently(REQUESTS_MAX, requests).await?.into_iter().flat_map(|status| status.partitions);
        let replica = replicas.max_by_key(|replica| (replica.generation, replica.high_water));
        Ok(replica
            .map(|replica| [replica.voters, replica.outgoing, replica.learners].concat())
            .unwrap_or_default())
    }

    pub(crate) fn cluster_name(&self) -> String {
        self.statuses.values().map(|status| status.cluster_name.clone()).max().unwrap_or_default()
    }

    /// Among the replicas on the reachable nodes in `members`, returns the one that knows the most records to be
    /// committed. Fails only if the requests to all of them fail.
    pub(crate) async fn best_replica(
        &self,
        partition: &RemotePartition,
        members: impl Iterator<Item = NodeId>,
    ) -> Result<Option<RemotePartition>> {
        let requests = members.filter(|node| self.statuses.contains_key(node)).map(async |node| {
            let replica = partition.replica_on(node);
            // A disaster recovery starts a new recovery epoch and may discard records, so the epoch takes precedence
            // over the end offset.
            Ok(replica.bounds().await.map(|bounds| ((bounds.recovery_epoch, bounds.end), replica)))
        });
        let best = run_concurrently(REQUESTS_MAX, requests)
            .await?
            .into_iter()
            // A failed request has the key `None`, which is less than the key of any response.
            .max_by_key(|result| result.as_ref().ok().map(|(epoch_and_end, _)| *epoch_and_end));
        Ok(best.transpose()?.map(|(_, replica)| replica))
    }
}

/// Reads the client's monotonic clock, which counts nanoseconds, in milliseconds.
fn monotonic_ms(client: &Client) -> i64 {
    (client.cluster().backend().clock().now().0 / 1_000_000).cast_signed()
}
