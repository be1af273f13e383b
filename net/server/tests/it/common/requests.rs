//! The usual client of a test, its appends and their results.

use super::*;
use tidelog_net::client::Error;
use tidelog_types::Sequence;

pub(crate) const CLIENT: u64 = 8;
pub(crate) const P: PartitionId = PartitionId(0);

pub(crate) fn payload(n: u64) -> Bytes {
    Bytes::from(format!("record {n}"))
}

pub(crate) fn plain(n: u64) -> ClientRequest {
    ClientRequest::append(P, payload(n))
}

pub(crate) fn once(sequence: u64) -> ClientRequest {
    let session = SessionRef { session: SessionId(4), sequence: Sequence(sequence) };
    ClientRequest::append_once(P, session, payload(sequence))
}

/// The result of a request, once it has ended.
pub(crate) fn of(cluster: &Cluster, tag: u64) -> Option<Result<Reply, Error>> {
    cluster.done(CLIENT).iter().find(|d| d.tag == tag).map(|d| d.result.clone())
}

/// Sends a request, and returns the client's next result, which must come within `limit_ns`.
#[track_caller]
pub(crate) fn call(
    cluster: &mut Cluster,
    client: u64,
    request: ClientRequest,
    limit_ns: u64,
) -> Result<Reply, Error> {
    let before = cluster.done(client).len();
    cluster.ask(client, 0, request);
    cluster.until(limit_ns, |c| c.done(client).len() == before + 1);
    cluster.done(client)[before].result.clone()
}
