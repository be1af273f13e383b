//! The waits of a replica that have no time limit, as the status names them. `docs/operations.md` lists them.

use crate::request::{PartitionStatus, WaitStatus};
use tidelog_consensus::Replica;
use tidelog_types::{Monotonic, filled};

/// The wait of a replica, once it has lasted longer than an election explains.
pub(crate) fn of(replica: &Replica, status: &PartitionStatus, now: Monotonic) -> Option<WaitStatus> {
    let partition = status.partition;
    replica.is_long_leaderless(now).then(|| {
        filled!(WaitStatus {
            kind: "leader".into(),
            partition: Some(partition),
            subject: format!("partition {partition}"),
            waits_for: format!("a leader, which a majority of the voters {:?} must elect", status.voters),
            waited_ms: u64::try_from(replica.leaderless_for(now).as_millis()).unwrap_or(u64::MAX),
            command: "tidelog recover plan".into(),
        })
    })
}
