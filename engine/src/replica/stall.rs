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

use super::{Context, PartitionReplica};
use crate::model::state_machine::Fatal;
use crate::request::{InvalidReason, RequestError, UnavailableReason, WaitStatus};
use std::time::Duration;
use tidelog_metadata::Command;
use tidelog_types::{Index, Monotonic, RecordHeader, RecordKind, filled};

/// The shortest and longest time between two leadership transfers. If all nodes stall, the transfers back off.
const TRANSFER_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The state of a consistent core that has failed at an entry.
#[derive(Debug)]
pub(crate) struct Stall {
    /// The entry that has failed.
    pub(super) index: Index,
    /// The last entry that was scanned.
    pub(super) scanned: Index,
    pub(crate) why: String,
    since: Monotonic,
    transfer_at: Monotonic,
}

impl Stall {
    pub(super) fn begin(index: Index, why: &Fatal, now: Monotonic) -> Stall {
        let stall = Stall { index, scanned: index, why: why.to_string(), since: now, transfer_at: now };
        tracing::error!("{}", stall.message());
        tidelog_types::Branch::CoreStalled.mark();
        stall
    }

    /// Scans the next entry. Returns whether it is the command that skips the failed entry.
    pub(super) fn ends_with(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        assert!(header.index == self.scanned.next(), "no entry is overlooked");
        self.scanned = header.index;
        header.kind == RecordKind::Data && Command::skipped_by(payload) == Some(self.index)
    }

    fn message(&self) -> String {
        let Stall { index, why, .. } = self;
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
        let Stall { index, why, since, .. } = self;
        filled!(WaitStatus {
            kind: "core_entry".into(),
            partition: None,
            subject: "the state machine of the consistent core".into(),
            waits_for: format!("the snapshot of a node that can apply entry {index} ({why})"),
            waited_ms: u64::try_from(now.since(*since).as_millis()).unwrap_or(u64::MAX),
            command: format!("tidelog recover skip-entry {index}"),
        })
    }

    /// Whether the leader should try a transfer now. If so, schedules the next attempt.
    fn transfers(&mut self, now: Monotonic) -> bool {
        let is_due = now >= self.transfer_at;
        if is_due {
            self.transfer_at = now.after(now.since(self.since).clamp(TRANSFER_PAUSE.0, TRANSFER_PAUSE.1));
        }
        is_due
    }
}

impl PartitionReplica {
    pub(crate) fn stall(&self) -> Option<&Stall> {
        self.machine.as_ref()?.stall.as_deref()
    }

    /// Returns the refusal of a command, if any. A stalled leader accepts only the skip of its entry, and no other
    /// leader accepts a skip.
    pub(crate) fn refusal_of(&self, command: &Command) -> Option<RequestError> {
        match (self.stall(), command) {
            _ if !self.replica.is_leader() => None,
            (Some(stall), Command::Skip(index)) if stall.index == *index => None,
            (_, Command::Skip(index)) => Some(RequestError::invalid(
                InvalidReason::NotPermitted,
                format!(
                    "the leader of the consistent core has not failed at entry {index}: see `tidelog status`"
                ),
            )),
            (stall, _) => stall.map(Stall::refusal),
        }
    }

    /// Transfers a stalled leader's leadership to the next voter in the order of ids, so that each voter gets a turn.
    pub(super) fn hand_over_if_stalled(&mut self, cx: &mut Context<'_>) {
        let stall = self.machine.as_mut().and_then(|machine| machine.stall.as_mut());
        if stall.is_some_and(|stall| self.replica.is_leader() && stall.transfers(cx.clock.now)) {
            let own = self.replica.member().node;
            let steady = |voter| self.replica.heir(cx.clock, &|node| node == voter);
            let voters = self.replica.voters().iter().copied().filter_map(steady);
            if let Some(to) = voters.min_by_key(|node| (*node < own, *node)) {
                // A refused transfer is tried again.
                _ = self.begin_transfer(cx, Some(to));
            }
        }
    }
}
