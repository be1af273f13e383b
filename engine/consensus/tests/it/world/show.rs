//! Formats messages as text, in the form that the transcripts (the scripted scenarios in `tests/testdata`) expect.
//!
//! `g3` is generation 3, `7@3` is the entry at index 7 of generation 3, and `high` is the high-water mark. In
//! `snapshot-point A covers B`, the log starts after the entry A, and the metadata covers the entries up to B.

use super::disk::{StoredEntry, show_configuration};
use super::{Body, Packet};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, ImmediateMessage, Message, MissingReason, MissingReport,
    RepairMessage, TransferError,
};
use tidelog_types::Index;

/// Returns a short form of the reason why leadership was not transferred.
pub fn show_transfer_error(reason: &TransferError) -> String {
    match reason {
        TransferError::NotLeader { hint } => {
            format!("not-leader {}", hint.map_or("none".into(), |node| node.to_string()))
        }
        TransferError::InProgress { to } => format!("running {to}"),
        TransferError::MembershipChanging => "changing".into(),
        TransferError::NotVoter(node) => format!("no-voter {node}"),
        TransferError::Unsteady(node) => format!("unsteady {node}"),
        TransferError::NoCandidate => "nobody".into(),
        TransferError::NoQuorum => "no-quorum".into(),
        TransferError::Behind { node, entries } => format!("behind {node} {entries}"),
        TransferError::TooSlow(node) => format!("too-slow {node}"),
        TransferError::TimedOut(node) => format!("timed-out {node}"),
        TransferError::Rejected(node) => format!("rejected {node}"),
        TransferError::Disconnected(node) => format!("lost {node}"),
    }
}

/// Returns a short form of a message.
pub fn show(packet: &Packet) -> String {
    let position = |p: tidelog_types::Position| format!("{}@{}", p.index, p.generation);
    match &packet.message {
        Body::Raft(Message::Immediate(message)) => match message {
            ImmediateMessage::PreVote { generation, last } => {
                format!("pre-vote g{generation} last {}", position(*last))
            }
            ImmediateMessage::PreVoteReply { generation, granted } => {
                format!("pre-vote-reply g{generation} {}", if *granted { "yes" } else { "no" })
            }
            ImmediateMessage::Append(Append { generation, prev, high_water, .. }) => {
                let entries: Vec<String> = packet.entries.iter().map(StoredEntry::show).collect();
                format!(
                    "append g{generation} prev {} [{}] high {high_water}",
                    position(*prev),
                    entries.join(" ")
                )
            }
            ImmediateMessage::Heartbeat { generation, high_water, .. } => {
                format!("heartbeat g{generation} high {high_water}")
            }
            ImmediateMessage::SnapshotPoint { generation, .. } => {
                let Some(snapshot_point) = &packet.snapshot_point else {
                    return format!("needs-snapshot g{generation}");
                };
                let members = snapshot_point.configuration().map_or("unknown".to_owned(), show_configuration);
                format!(
                    "snapshot-point g{generation} {} covers {} of {members}",
                    position(snapshot_point.start()),
                    position(snapshot_point.covered_to())
                )
            }
            ImmediateMessage::Elected { generation } => format!("elected g{generation}"),
            ImmediateMessage::EntriesLost { generation, confirmed } => {
                format!("lost g{generation} {}", position(*confirmed))
            }
            ImmediateMessage::Removed { entry } => format!("removed by {}", position(*entry)),
            ImmediateMessage::ReadIndex { number, .. } => format!("read-index {number}"),
            ImmediateMessage::ReadIndexReply { number, index: Index::ZERO, .. } => {
                format!("read-index-reply {number} not-leader")
            }
            ImmediateMessage::ReadIndexReply { number, generation, index, .. } => {
                format!("read-index-reply {number} g{generation} at {index}")
            }
            ImmediateMessage::TransferLeadership { generation, transfer: 0 } => {
                format!("transfer-leadership g{generation}")
            }
            ImmediateMessage::TransferLeadership { generation, transfer } => {
                format!("transfer-leadership g{generation} transfer {transfer}")
            }
            ImmediateMessage::TransferRejected { generation, transfer } => {
                format!("transfer-rejected g{generation} transfer {transfer}")
            }
        },
        Body::Repair(message) => match message {
            RepairMessage::FetchSnapshotPoint { removed } => format!("fetch-snapshot-point {removed}"),
            RepairMessage::SnapshotPoint => {
                let snapshot_point =
                    packet.snapshot_point.as_ref().expect("the packet carries the snapshot point");
                format!(
                    "snapshot-point {} covers {}",
                    position(snapshot_point.start()),
                    position(snapshot_point.covered_to())
                )
            }
            RepairMessage::Fetch { generation, first, last } => format!("fetch {first}..{last}@{generation}"),
            RepairMessage::Fetched { .. } => {
                format!(
                    "fetched {}",
                    packet.entries.iter().map(StoredEntry::show).collect::<Vec<_>>().join(" ")
                )
            }
            RepairMessage::Missing(MissingReport { entry, reason, durable_generation, .. }) => {
                let suffix = match reason {
                    MissingReason::Absent => "",
                    MissingReason::Torn => " torn",
                    MissingReason::Unusable => " corrupt",
                    MissingReason::Committed => " corrupt, committed",
                };
                format!("missing {}{suffix} g{durable_generation}", position(*entry))
            }
        },
        Body::Raft(Message::Asserting(message)) => match message {
            AssertingMessage::Vote { generation, last, by_transfer } => {
                let transfer_suffix = if *by_transfer { " by-transfer" } else { "" };
                format!("vote g{generation} last {}{transfer_suffix}", position(*last))
            }
            AssertingMessage::VoteReply { generation, granted, .. } => {
                format!("vote-reply g{generation} {}", if *granted { "yes" } else { "no" })
            }
            AssertingMessage::AppendReply { generation, matched, .. } => {
                format!("append-reply g{generation} matched {matched}")
            }
            AssertingMessage::AppendRejected { generation, prev, hint, corrupt, .. } => {
                let reason = if *corrupt { " corrupt" } else { "" };
                format!("append-rejected g{generation} prev {prev} hint {}{reason}", position(*hint))
            }
            AssertingMessage::HeartbeatReply { generation, matched, disk, .. } => {
                let health = match disk.health {
                    DiskHealth::Steady => "",
                    DiskHealth::Deprioritized => " deprioritized",
                    DiskHealth::Yielding => " yielding",
                    DiskHealth::Stalled => " stalled",
                };
                format!("heartbeat-reply g{generation} matched {matched}{health}")
            }
        },
    }
}
