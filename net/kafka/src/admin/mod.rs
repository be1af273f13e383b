//! The admin APIs that concern neither configs nor the set of topics.

pub(crate) mod elections;
pub(crate) mod log_dirs;
pub(crate) mod producers;

use crate::client::Client;
use crate::wire::messages::{describe_client_quotas, list_partition_reassignments};

/// Handles ListPartitionReassignments. A Kafka client cannot reassign a partition, so there are none. The cluster's own
/// moves are not listed, because a tool would wait for them or try to cancel them.
pub(crate) async fn list_reassignments(
    _: &Client<'_>,
    _: list_partition_reassignments::Request,
) -> list_partition_reassignments::Response {
    list_partition_reassignments::Response::default()
}

/// Handles DescribeClientQuotas. Tidelog's quotas have no counterpart among Kafka's, so there are none.
pub(crate) async fn describe_quotas(
    _: &Client<'_>,
    _: describe_client_quotas::Request,
) -> describe_client_quotas::Response {
    describe_client_quotas::Response::default()
}
