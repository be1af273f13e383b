//! Helpers for the default test client: building appends, and looking up their results.

use super::*;
use tidelog_net::client::Error;
use tidelog_types::Sequence;

pub(crate) const CLIENT: u64 = 8;
pub(crate) const P: PartitionId = PartitionId(0);

pub(crate) fn payload(n: u64) -> Bytes {
    Bytes::from(format!("record {n}"))
}

/// Returns a non-idempotent append, which has no session.
pub(crate) fn non_idempotent_append(n: u64) -> ClientRequest {
    ClientRequest::append(P, payload(n))
}

pub(crate) fn idempotent_append(sequence: u64) -> ClientRequest {
    let session = SessionRef { session: SessionId(4), sequence: Sequence(sequence) };
    ClientRequest::append_once(P, session, payload(sequence))
}

/// Returns the result of the request with this tag, if it has finished.
pub(crate) fn result_of(cluster: &Cluster, tag: u64) -> Option<Result<Reply, Error>> {
    cluster.finished(CLIENT).iter().find(|d| d.tag == tag).map(|d| d.result.clone())
}

/// Sends a request, and returns the client's next result, which must come within `limit_ns`.
#[track_caller]
pub(crate) fn call(
    cluster: &mut Cluster,
    client: u64,
    request: ClientRequest,
    limit_ns: u64,
) -> Result<Reply, Error> {
    let before = cluster.finished(client).len();
    cluster.submit(client, 0, request);
    cluster.until(limit_ns, |c| c.finished(client).len() == before + 1);
    cluster.finished(client)[before].result.clone()
}
