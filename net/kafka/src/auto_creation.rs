//! [`AutoCreation`] keeps a topic whose creation was rejected from being created automatically, with other settings.
//!
//! The request that would create it may arrive at any broker. A *block* is therefore a lease in the consistent core,
//! which also lets it expire.

use crate::lock;
use crate::node::{CORE_TIMEOUT, LocalNode};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tidelog_metadata::{Command, Outcome, Query, QueryResponse};
use tidelog_node::{Error, PartitionId};
use tidelog_protocol::{Reply, Request, Write};
use tidelog_types::{Monotonic, PrincipalId};

/// How long a block lasts. By default, MirrorMaker repeats a creation every ten minutes, which renews the block.
const BLOCK_DURATION: Duration = Duration::from_secs(30 * 60);
/// The leases count against no quota. Once a gateway has blocked this many names, it blocks clients instead.
const NAMES_MAX: usize = 256;
/// A lease is renewed at most this often, so that a flood of rejected requests does not become one of core commands.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// All gateways use the same holder, so that each can renew a lease.
const HOLDER: &str = "kafka-gateway";
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

fn topic_resource(name: &str) -> String {
    format!("kafka/rejected-topic/{name}")
}

fn client_resource(client: PrincipalId) -> String {
    format!("kafka/rejected-client/{}", client.get())
}

/// The leases that this gateway has requested, by resource. Each has the time of the last request, and whether that
/// was granted.
#[derive(Default)]
struct Blocks(BTreeMap<String, (Monotonic, bool)>);

impl Blocks {
    /// Returns the resource whose lease blocks the creation of `name` by `client`, unless it has just been granted.
    fn request(&mut self, name: &str, client: PrincipalId, now: Monotonic) -> Option<String> {
        self.0.retain(|_, (requested_at, _)| now.since(*requested_at) < BLOCK_DURATION);
        let resource = Some(topic_resource(name))
            .filter(|resource| self.0.len() < NAMES_MAX || self.0.contains_key(resource))
            .unwrap_or_else(|| client_resource(client));
        if matches!(self.0.get(&resource), Some((requested_at, true)) if now.since(*requested_at) < RENEWAL_INTERVAL)
        {
            return None;
        }
        self.0.insert(resource.clone(), (now, false));
        Some(resource)
    }

    fn record_granted(&mut self, resource: &str) {
        self.0.get_mut(resource).into_iter().for_each(|(_, is_granted)| *is_granted = true);
    }
}

#[derive(Default)]
pub(crate) struct AutoCreation {
    blocks: Mutex<Blocks>,
}

impl AutoCreation {
    /// Blocks the automatic creation of a topic with a valid name, because its creation by `client` was rejected.
    pub(crate) async fn block(&self, node: &LocalNode, name: &str, client: PrincipalId) {
        let Some(resource) = lock(&self.blocks).request(name, client, node.now()) else { return };
        let ttl_ms = BLOCK_DURATION.as_millis() as u32;
        let command =
            Command::Grant { resource: resource.clone(), holder: HOLDER.into(), ttl_ms }.encode().into();
        let request = Request::Write(Write::Command { command });
        let core = node.cluster.partition_by_id(PartitionId::CORE).within(CORE_TIMEOUT);
        let grant = async {
            loop {
                let outcome = core.request(request.clone(), |reply| match reply {
                    Reply::Appended { results, .. } => {
                        Ok(results.last().as_deref().ok().and_then(Outcome::decode))
                    }
                    _ => Err(Error::unexpected_reply()),
                });
                match outcome.await {
                    Ok(Some(outcome)) => return outcome,
                    _ => node.time.sleep(RETRY_INTERVAL).await,
                }
            }
        };
        let outcome = node.with_timeout(CORE_TIMEOUT, grant).await;
        if matches!(outcome, Some(Outcome::Granted { .. } | Outcome::AlreadyHeld { .. })) {
            lock(&self.blocks).record_granted(&resource);
        } else {
            tracing::warn!(
                topic = name,
                "the consistent core has not recorded that the creation of a topic was rejected, so a Kafka client \
                 may create the topic automatically, with the default settings"
            );
        }
    }

    /// Ends the block of a name, if it has one, because the topic has been created with acceptable settings. If that
    /// fails, the block expires as usual.
    pub(crate) async fn unblock(&self, node: &LocalNode, name: &str) {
        let resource = topic_resource(name);
        lock(&self.blocks).0.remove(&resource);
        let response = node.cluster.clone().within(CORE_TIMEOUT).query_core(Query::Resource(resource)).await;
        if let Ok(QueryResponse::Resource { lease: lease @ 1.., .. }) = response {
            let request = Request::Write(Write::Command { command: Command::Revoke(lease).encode().into() });
            let core = node.cluster.partition_by_id(PartitionId::CORE).within(CORE_TIMEOUT);
            node.with_timeout(CORE_TIMEOUT, core.request(request, Ok)).await;
        }
    }

    /// Whether `client` must not have the topic `name` created automatically.
    pub(crate) async fn is_blocked(node: &LocalNode, name: &str, client: PrincipalId) -> Result<bool, Error> {
        let core = node.cluster.clone().within(CORE_TIMEOUT);
        for resource in [topic_resource(name), client_resource(client)] {
            match core.query_core(Query::Resource(resource)).await? {
                QueryResponse::Resource { lease: 0, .. } => {}
                QueryResponse::Resource { .. } => return Ok(true),
                _ => return Err(Error::unexpected_reply()),
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: PrincipalId = PrincipalId::NONE;
    const START: Monotonic = Monotonic(0);

    #[test]
    fn client_is_blocked_once_too_many_names_are() {
        let mut blocks = Blocks::default();
        for name in (0..NAMES_MAX).chain([0]).map(|number| number.to_string()) {
            assert_eq!(blocks.request(&name, CLIENT, START), Some(topic_resource(&name)));
        }
        assert_eq!(blocks.request("new", CLIENT, START), Some(client_resource(CLIENT)));
        assert_eq!(blocks.request("new", CLIENT, START.after(BLOCK_DURATION)), Some(topic_resource("new")));
    }

    #[test]
    fn granted_lease_is_renewed_only_after_an_interval() {
        let mut blocks = Blocks::default();
        let resource = blocks.request("t", CLIENT, START).unwrap();
        blocks.record_granted(&resource);
        assert_eq!(blocks.request("t", CLIENT, START), None);
        assert_eq!(blocks.request("t", CLIENT, START.after(RENEWAL_INTERVAL)), Some(resource));
    }
}
