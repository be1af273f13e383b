//! The outcomes of the commands in the consistent core's log.
//!
//! The order of the variants is part of the serialization format, so new variants must be added at the end.

use crate::catalog::LogRejection;
use crate::log_view::LogView;
use serde::{Deserialize, Serialize};
use tidelog_types::ResourceId;

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied.
    Done {
        /// The version of the partition map afterwards, or the version of the key space if the command changed keys.
        version: u64,
    },
    /// The command was rejected, and nothing has changed. The string is a human-readable reason.
    Rejected(String),
    /// Nothing has changed, because the key's version differs from the expected one.
    Conflict {
        /// The key's version, or 0 if it does not exist.
        version: u64,
    },
    /// The application holds the lease.
    Granted {
        /// The lease's id, which is also its fencing token.
        lease: u64,
        /// The id that identifies the resource in the [fences](tidelog_types::Fence) that appends carry. A task group's
        /// id is unused, because each of its tasks has its own.
        resource: ResourceId,
    },
    /// Nothing has changed, because another application holds the resource.
    AlreadyHeld {
        /// The name of the current holder.
        holder: String,
    },
    /// The leases were renewed, except for the listed ones, which had ended.
    LostLeases(Vec<u64>),
    /// Nothing has changed, but the same command may succeed a moment later. The string is a human-readable reason.
    NotYet(String),
    /// A log was created or altered, or its deletion has begun. A deletion is already complete if no partition is
    /// pending, that is, if all partitions have committed it.
    Log(LogView),
    /// Nothing has changed, because the command for a log was rejected.
    LogRejected(LogRejection),
    /// Nothing has changed, because the command exceeds a quota of the client that sent it, or uses something that
    /// belongs to another client. The client receives this outcome as an error.
    Denied(String),
}

impl Outcome {
    /// Appends the encoded outcome to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(postcard::to_vec(self).expect("an outcome always serializes"));
    }

    /// Decodes the result of appending a command to the core's log. Returns `None` if the bytes are not an outcome.
    pub fn decode(result: &[u8]) -> Option<Outcome> {
        postcard::from_bytes(result).ok()
    }
}
