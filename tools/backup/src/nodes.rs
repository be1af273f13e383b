//! The nodes that answer, and the time of their cluster. The clock of the host that runs a backup counts for nothing.

use crate::remote::RemotePartition;
use crate::{Error, REQUESTS_MAX, Result, each};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_client::reads::Target;
use tidelog_client::wire::ClientRequest;
use tidelog_protocol::{NodeStatus, Read, Reply, Request};
use tidelog_types::{NodeId, PartitionId};

/// The time that a node has to answer, if another one does.
const PATIENCE: Duration = Duration::from_secs(3);

pub(crate) struct Nodes {
    client: Client,
    pub(crate) up: BTreeMap<NodeId, NodeStatus>,
    /// The median lead of their clocks over the client's monotonic one.
    lead_ms: i64,
}

impl Nodes {
    pub(crate) async fn ask(client: &Client) -> Result<Nodes> {
        let routes =
            client.request(ClientRequest::new(Request::Read(Read::Routes { around: PartitionId::CORE })));
        let Reply::Routes(routes) = routes.await.map_err(Error::of("the cluster"))? else {
            return Err(RemotePartition::core(client).bad_answer());
        };
        let mut failure = RemotePartition::core(client).bad_answer();
        for asking in [&client.with_timeout(PATIENCE), client] {
            let asked = routes
                .hosts
                .iter()
                .map(async |host| Ok((asking.status(Target::Node(host.node)).await, monotonic_ms(client))));
            let (mut up, mut leads) = (BTreeMap::new(), Vec::new());
            for (status, at) in each(REQUESTS_MAX, asked).await? {
                match status {
                    Ok(status) => {
                        leads.push(
                            status
                                .wall_ms
                                .cast_signed()
                                .saturating_sub(status.time_step_ms)
                                .saturating_sub(at),
                        );
                        up.insert(status.node, status);
                    }
                    Err(error) => failure = Error::of("the cluster")(error),
                }
            }
            leads.sort_unstable();
            if let Some(&lead_ms) = leads.get(leads.len().saturating_sub(1) / 2) {
                return Ok(Nodes { client: client.clone(), up, lead_ms });
            }
        }
        Err(failure)
    }

    /// The cluster's time, in ms since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        monotonic_ms(&self.client).saturating_add(self.lead_ms).max(0).cast_unsigned()
    }

    /// Returns the members of the consistent core, by its newest replica.
    pub(crate) async fn members(&self) -> Result<Vec<NodeId>> {
        let asked = self.up.keys().map(async |node| {
            self.client
                .status_from(Target::Node(*node), PartitionId::CORE)
                .await
                .map_err(Error::of("the cluster"))
        });
        let cores = each(REQUESTS_MAX, asked).await?.into_iter().flat_map(|status| status.partitions);
        let core = cores.max_by_key(|core| (core.generation, core.high_water));
        Ok(core.map(|core| [core.voters, core.outgoing, core.learners].concat()).unwrap_or_default())
    }

    pub(crate) fn cluster_name(&self) -> String {
        self.up.values().map(|status| status.cluster_name.clone()).max().unwrap_or_default()
    }

    /// Returns the replica that knows the most records to be committed, among those on `members` that answer. It fails only if
    /// all of them do.
    pub(crate) async fn best_replica(
        &self,
        partition: &RemotePartition,
        members: impl Iterator<Item = NodeId>,
    ) -> Result<Option<RemotePartition>> {
        let asked = members.filter(|node| self.up.contains_key(node)).map(async |node| {
            let replica = partition.replica_on(node);
            Ok(replica.bounds().await.map(|bounds| ((bounds.era, bounds.end), replica)))
        });
        let best = each(REQUESTS_MAX, asked)
            .await?
            .into_iter()
            .max_by_key(|it| it.as_ref().ok().map(|(end, _)| *end));
        Ok(best.transpose()?.map(|(_, replica)| replica))
    }
}

fn monotonic_ms(client: &Client) -> i64 {
    (client.cluster().backend().clock().now().0 / 1_000_000).cast_signed()
}
