//! A state machine of the consistent core that has failed at an entry. Its replica and the rest of the node go on.
//!
//! The state stays as it was before the entry. There are two ways to recover:
//!
//! - **A peer has applied the entry.** The replica fetches a snapshot that covers it. A leader cannot, so it transfers
//!   its leadership.
//! - **No node can apply it.** An operator appends [`Command::Skip`]. The stalled replica scans its log for that
//!   command alone. It skips everything from the failed entry up to there, because clients repeat a command that has no
//!   outcome, so the same one may follow several times.
//!
//! A node that has applied a skipped entry has another state than its peers. It stalls at the skip, and fetches a snapshot.

use crate::request::{RequestError, UnavailableReason, WaitStatus};
use tidelog_metadata::Command;
use tidelog_types::{Index, Monotonic, RecordHeader, RecordKind, filled};

/// The state of a consistent core that has failed at an entry.
#[derive(Debug)]
pub(crate) struct CoreStall {
    /// The entry that has failed.
    index: Index,
    /// The last entry that was scanned.
    scanned: Index,
    pub(crate) why: String,
    since: Monotonic,
}

impl CoreStall {
    pub(super) fn begin(index: Index, why: String, now: Monotonic) -> CoreStall {
        let stall = CoreStall { index, scanned: index, why, since: now };
        tracing::error!("{}", stall.message());
        tidelog_types::Branch::CoreStalled.mark();
        stall
    }

    pub(super) fn index(&self) -> Index {
        self.index
    }

    pub(super) fn scanned(&self) -> Index {
        self.scanned
    }

    /// Scans the next entry. Returns whether it is the command that skips the failed entry.
    pub(super) fn ends_with(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        assert!(header.index == self.scanned.next(), "no entry is overlooked");
        self.scanned = header.index;
        header.kind == RecordKind::Data && Command::skipped_by(payload) == Some(self.index)
    }

    fn message(&self) -> String {
        let CoreStall { index, why, .. } = self;
        format!(
            "the consistent core cannot apply entry {index} on this node: {why}. The node waits for the snapshot of a peer. If `tidelog status` shows this on all nodes, run `tidelog recover skip-entry {index}`"
        )
    }

    /// The answer to a request that needs the present state. Another node may have it.
    pub(super) fn refusal(&self) -> RequestError {
        RequestError::unavailable(UnavailableReason::Other, self.message())
    }

    /// Returns the stall's line in the status.
    pub(crate) fn wait(&self, now: Monotonic) -> WaitStatus {
        let CoreStall { index, why, since, .. } = self;
        filled!(WaitStatus {
            kind: "core_entry".into(),
            partition: None,
            subject: "the state machine of the consistent core".into(),
            waits_for: format!("the snapshot of a node that can apply entry {index} ({why})"),
            waited_ms: u64::try_from(now.since(*since).as_millis()).unwrap_or(u64::MAX),
            command: format!("tidelog recover skip-entry {index}"),
        })
    }
}
