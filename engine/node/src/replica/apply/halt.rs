//! Tracks a halt of the consistent core: its state machine has failed to apply an entry. The replica and the rest of
//! the node keep running.
//!
//! The state remains as it was before that entry. There are two ways to recover:
//!
//! - **A peer has applied the entry.** The replica fetches a snapshot that covers the entry. A leader cannot fetch
//!   snapshots, so it transfers its leadership first.
//! - **No node can apply the entry.** An operator appends [`Command::Skip`]. The halted replica scans its log for that
//!   command only. It skips everything from the failed entry up to the command, because clients retry a command whose
//!   outcome is unknown, so the bad command may occur several times.
//!
//! If a node has already applied a skipped entry, its state differs from that of its peers. It therefore halts at the
//! skip command and fetches a snapshot.

use crate::request::{RequestError, UnavailableReason, WaitStatus};
use tidelog_metadata::Command;
use tidelog_types::{Index, Monotonic, RecordHeader, RecordKind, filled};

/// The state of a consistent core that has failed to apply an entry.
#[derive(Debug)]
pub(crate) struct CoreHalt {
    /// The index of the entry that could not be applied.
    index: Index,
    /// The last entry that was scanned for the skip command.
    last_scanned: Index,
    pub(crate) reason: String,
    since: Monotonic,
}

impl CoreHalt {
    pub(super) fn begin(index: Index, reason: String, now: Monotonic) -> CoreHalt {
        let halt = CoreHalt { index, last_scanned: index, reason, since: now };
        tracing::error!("{}", halt.message());
        tidelog_types::Branch::CoreHalted.mark();
        halt
    }

    pub(crate) fn index(&self) -> Index {
        self.index
    }

    pub(super) fn last_scanned(&self) -> Index {
        self.last_scanned
    }

    /// Scans the next entry. Returns whether it is the command that skips the failed entry.
    pub(super) fn scan_for_skip(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        assert!(header.index == self.last_scanned.next(), "entries must be scanned without gaps");
        self.last_scanned = header.index;
        header.kind == RecordKind::Data && Command::skipped_by(payload) == Some(self.index)
    }

    fn message(&self) -> String {
        let CoreHalt { index, reason, .. } = self;
        format!(
            "the consistent core cannot apply entry {index} on this node: {reason}. The node is waiting for a peer's \
             snapshot. If `tidelog status` shows this on all nodes, run `tidelog recover skip-entry {index}`"
        )
    }

    /// The error for a request that needs the current state, which another node may have.
    pub(crate) fn rejection(&self) -> RequestError {
        RequestError::unavailable(UnavailableReason::Other, self.message())
    }

    /// Describes the halt for the node's status.
    pub(crate) fn wait_status(&self, now: Monotonic) -> WaitStatus {
        let CoreHalt { index, reason, since, .. } = self;
        filled!(WaitStatus {
            kind: "core_entry".into(),
            partition: None,
            subject: "the state machine of the consistent core".into(),
            waits_for: format!("a snapshot from a node that can apply entry {index} ({reason})"),
            waited_ms: u64::try_from(now.since(*since).as_millis()).unwrap_or(u64::MAX),
            command: format!("tidelog recover skip-entry {index}"),
        })
    }
}
