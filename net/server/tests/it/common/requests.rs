//! Helpers for the default test client: building appends, and looking up their results.

use super::*;
use tidelog_net::client::Error;
use tidelog_types::Sequence;

/// The ID of the simulated machine that runs the default client.
pub(crate) const CLIENT: u64 = 8;
pub(crate) const PARTITION: PartitionId = PartitionId(0);

/// Returns the payload that identifies record number `n`.
pub(crate) fn payload(n: u64) -> Bytes {
    Bytes::from(format!("record {n}"))
}

/// Returns an append without a session. The node cannot deduplicate it, so the client must not resend it if its outcome
/// is unknown.
pub(crate) fn non_idempotent_append(n: u64) -> ClientRequest {
    ClientRequest::append(PARTITION, payload(n))
}

/// Returns an append with this sequence number in a fixed session, within which the node deduplicates retries.
pub(crate) fn idempotent_append(sequence: u64) -> ClientRequest {
    let session = SessionRef { session: SessionId(4), sequence: Sequence(sequence) };
    ClientRequest::append_once(PARTITION, session, payload(sequence))
}

/// Returns the result of the request that was submitted with this tag (a number that the test chooses), if it has
/// finished.
pub(crate) fn result_of(cluster: &Cluster, tag: u64) -> Option<Result<Reply, Error>> {
    cluster
        .finished(CLIENT)
        .iter()
        .find(|finished| finished.tag == tag)
        .map(|finished| finished.result.clone())
}

/// Sends a request, and returns the client's next result, which must come within `limit_ns`.
#[track_caller]
pub(crate) fn call(
    cluster: &mut Cluster,
    client: u64,
    request: ClientRequest,
    limit_ns: u64,
) -> Result<Reply, Error> {
    let finished_before = cluster.finished(client).len();
    let unused_tag = 0;
    cluster.submit(client, unused_tag, request);
    cluster.until(limit_ns, |c| c.finished(client).len() == finished_before + 1);
    cluster.finished(client)[finished_before].result.clone()
}
