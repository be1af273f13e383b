//! The ElectLeaders API. A *preferred* election transfers a partition's leadership to its preferred leader. An *unclean*
//! election could lose acknowledged records, so it never takes place.

use crate::catalog::Catalog;
use crate::client::Client;
use crate::memory::Purpose;
use crate::topics::admin_timeout;
use crate::wire::messages::elect_leaders;
use crate::wire::{Code, Rejection, Topic, flatten, regroup};
use futures_util::{StreamExt, stream};
use std::time::Duration;
use tidelog_protocol::{Admin, Request};

/// Kafka's codes for the types of elections.
const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;
const CONCURRENT_ELECTIONS_MAX: usize = 64;
/// An estimate of the memory for the result of one partition.
const RESULT_BYTES: usize = 128;
/// The time after which a partition whose leader does not respond counts as having none.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn elect(client: &Client<'_>, request: elect_leaders::Request) -> elect_leaders::Response {
    let node = &client.gateway.node;
    let election_type = request.election_type;
    let deadline = node.now().after(admin_timeout(request.timeout_ms));
    let admission = client.require_admin().and(match election_type {
        PREFERRED | UNCLEAN => Ok(()),
        _ => Err(Code::INVALID_REQUEST),
    });
    // No list requests all partitions.
    let catalog = node.fresh_catalog().await;
    let is_for_all = request.topics.is_none();
    let mut memory = client.reservation_for(Purpose::Description);
    if is_for_all && admission.is_ok() {
        memory.await_room(catalog.map.partition_count() * RESULT_BYTES).await;
    }
    let topics = request.topics.unwrap_or_else(|| {
        let logs = catalog.map.logs().filter(|log| admission.is_ok() && catalog.topic(&log.name).is_some());
        logs.map(|log| Topic {
            name: log.name.clone(),
            partitions: (0..log.partitions.len().cast_signed()).collect(),
        })
        .collect()
    });
    let results = stream::iter(flatten(&topics)).map(async |(name, &index)| {
        let result = match (admission, deadline.since(node.now())) {
            (Err(code), _) => Some(Err(code.into())),
            (_, remaining) if remaining.is_zero() => None,
            (_, remaining) => {
                node.with_timeout(remaining, elect_one(client, &catalog, name, index, election_type)).await
            }
        };
        let Rejection { code, message } =
            result.unwrap_or(Err(Code::REQUEST_TIMED_OUT.into())).err().unwrap_or_default();
        elect_leaders::PartitionResult { index, code, message }
    });
    let results: Vec<_> = results.buffered(CONCURRENT_ELECTIONS_MAX).collect().await;
    let mut topics = regroup(&topics, results);
    if is_for_all {
        // As in Kafka, such a response lists only the partitions that needed an election.
        topics
            .iter_mut()
            .for_each(|topic| topic.partitions.retain(|it| it.code != Code::ELECTION_NOT_NEEDED));
        topics.retain(|topic| !topic.partitions.is_empty());
    }
    elect_leaders::Response { code: admission.err().unwrap_or_default(), topics, throttle_ms: 0 }
}

async fn elect_one(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
    index: i32,
    election_type: i8,
) -> Result<(), Rejection> {
    let unknown = catalog.code_for_missing(Code::UNKNOWN_TOPIC_OR_PARTITION);
    let (_, id) = catalog.partition(name, index).ok_or(unknown)?;
    let preferred_leader = catalog.map.entry(id).ok_or(unknown)?.preferred_leader;
    let partition = client.gateway.node.cluster.partition_by_id(id);
    // The leader that Metadata names may be a guess, so the partition itself is asked.
    let description = partition.within(LEADER_TIMEOUT).describe();
    let leader = client.gateway.node.with_timeout(LEADER_TIMEOUT, description).await.and_then(Result::ok);
    match (election_type, leader.map(|description| description.leader)) {
        (UNCLEAN, Some(_)) => Err(Code::ELECTION_NOT_NEEDED.into()),
        (UNCLEAN, None) => Err(Code::ELIGIBLE_LEADERS_NOT_AVAILABLE.with_message(
            "Tidelog elects a leader only with a majority of the replicas: start them, or see `tidelog recover`",
        )),
        (_, None) => Err(Code::PREFERRED_LEADER_NOT_AVAILABLE.with_message("the partition has no leader")),
        (_, Some(leader)) if leader == preferred_leader => Err(Code::ELECTION_NOT_NEEDED.into()),
        (_, Some(_)) => {
            let to = Some(preferred_leader);
            client.authorize(Request::Admin(Admin::Transfer { partition: id, to })).await?;
            let transfer = partition.transfer_leadership(to).await;
            transfer.map(drop).map_err(|error| Code::PREFERRED_LEADER_NOT_AVAILABLE.with_message(error))
        }
    }
}
