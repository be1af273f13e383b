//! Messages in words, as transcripts expect them.

use super::disk::{Stored, name};
use super::{Body, Packet};
use tidelog_consensus::{
    Append, AssertingMessage, DiskHealth, FreeMessage, Message, NoTransfer, RepairMessage,
};
use tidelog_types::Index;

/// Returns a short form of the reason why leadership was not transferred.
pub fn show_no_transfer(why: &NoTransfer) -> String {
    match why {
        NoTransfer::NotLeader { hint } => {
            format!("not-leader {}", hint.map_or("none".into(), |node| node.to_string()))
        }
        NoTransfer::Running { to } => format!("running {to}"),
        NoTransfer::Changing => "changing".into(),
        NoTransfer::NoVoter(node) => format!("no-voter {node}"),
        NoTransfer::Unsteady(node) => format!("unsteady {node}"),
        NoTransfer::Nobody => "nobody".into(),
        NoTransfer::NoQuorum => "no-quorum".into(),
        NoTransfer::Behind { node, entries } => format!("behind {node} {entries}"),
        NoTransfer::TooSlow(node) => format!("too-slow {node}"),
        NoTransfer::TimedOut(node) => format!("timed-out {node}"),
        NoTransfer::Refused(node) => format!("refused {node}"),
        NoTransfer::Lost(node) => format!("lost {node}"),
    }
}

/// Returns a short form of a message.
pub fn show(packet: &Packet) -> String {
    let position = |p: tidelog_types::Position| format!("{}@{}", p.index, p.generation);
    match &packet.message {
        Body::Raft(Message::Free(m)) => match m {
            FreeMessage::PreVote { generation, last } => {
                format!("pre-vote g{generation} last {}", position(*last))
            }
            FreeMessage::PreVoteReply { generation, granted } => {
                format!("pre-vote-reply g{generation} {}", if *granted { "yes" } else { "no" })
            }
            FreeMessage::Append(Append { generation, prev, high_water, .. }) => {
                let entries: Vec<String> = packet.entries.iter().map(Stored::show).collect();
                format!(
                    "append g{generation} prev {} [{}] high {high_water}",
                    position(*prev),
                    entries.join(" ")
                )
            }
            FreeMessage::Heartbeat { generation, high_water, .. } => {
                format!("heartbeat g{generation} high {high_water}")
            }
            FreeMessage::Base { generation, .. } => {
                let Some(base) = &packet.base else { return format!("needs-snapshot g{generation}") };
                let members = name(base.configuration());
                format!(
                    "base g{generation} {} told {} of {members}",
                    position(base.start()),
                    position(base.covered_to())
                )
            }
            FreeMessage::Lost { generation, confirmed } => {
                format!("lost g{generation} {}", position(*confirmed))
            }
            FreeMessage::Removed { by } => format!("removed by {}", position(*by)),
            FreeMessage::ReadIndex { number, .. } => format!("read-index {number}"),
            FreeMessage::ReadIndexReply { number, index: Index::ZERO, .. } => {
                format!("read-index-reply {number} not-leader")
            }
            FreeMessage::ReadIndexReply { number, generation, index, .. } => {
                format!("read-index-reply {number} g{generation} at {index}")
            }
            FreeMessage::TransferLeadership { generation, transfer: 0 } => format!("hand-over g{generation}"),
            FreeMessage::TransferLeadership { generation, transfer } => {
                format!("hand-over g{generation} transfer {transfer}")
            }
            FreeMessage::TransferRefused { generation, transfer } => {
                format!("hand-over-refused g{generation} transfer {transfer}")
            }
        },
        Body::Repair(m) => match m {
            RepairMessage::FetchBase { removed } => format!("fetch-base {removed}"),
            RepairMessage::Base => {
                let base = packet.base.as_ref().expect("it travels beside the message");
                format!("base {} told {}", position(base.start()), position(base.covered_to()))
            }
            RepairMessage::Fetch { generation, first, last } => format!("fetch {first}..{last}@{generation}"),
            RepairMessage::Fetched { .. } => {
                format!("fetched {}", packet.entries.iter().map(Stored::show).collect::<Vec<_>>().join(" "))
            }
            RepairMessage::Missing { generation, first, damaged, promised } => {
                let what = if *damaged { " damaged" } else { "" };
                format!("missing {first}@{generation}{what} g{promised}")
            }
        },
        Body::Raft(Message::Asserting(m)) => match m {
            AssertingMessage::Vote { generation, last, by_transfer } => {
                let named = if *by_transfer { " handed-over" } else { "" };
                format!("vote g{generation} last {}{named}", position(*last))
            }
            AssertingMessage::VoteReply { generation, granted, .. } => {
                format!("vote-reply g{generation} {}", if *granted { "yes" } else { "no" })
            }
            AssertingMessage::AppendReply { generation, matched, .. } => {
                format!("append-reply g{generation} matched {matched}")
            }
            AssertingMessage::AppendRefused { generation, prev, hint, damaged, .. } => {
                let why = if *damaged { " damaged" } else { "" };
                format!("append-refused g{generation} prev {prev} hint {}{why}", position(*hint))
            }
            AssertingMessage::HeartbeatReply { generation, matched, disk, .. } => {
                let health = match disk.health {
                    DiskHealth::Steady => "",
                    DiskHealth::Behind => " behind",
                    DiskHealth::Stalled => " stalled",
                };
                format!("heartbeat-reply g{generation} matched {matched}{health}")
            }
        },
    }
}
