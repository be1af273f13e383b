//! The table from every request to its right, its cost and its route.
//!
//! The matches have no wildcard, so a new request or operation does not compile until it has a row.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::frame::STATUS_PARTITIONS_MAX;
use crate::{Operation, Read, Request, Until, Write};
use tidelog_types::limits::{APPEND_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::{Authority, Import, PartitionId, ResourceId};

/// Bytes that a status counts for while it is in flight: a KiB for each partition.
pub const STATUS_CHARGE: usize = (STATUS_PARTITIONS_MAX as usize) << 10;

/// The facts that a node needs before it carries out a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestProfile<'a> {
    /// The request, as it follows "may not".
    pub verb: &'static str,
    /// The right that it needs.
    pub permission: Permission<'a>,
    /// Its audit, if it is allowed.
    pub audited: AuditPolicy,
    /// The memory that it counts for until it is answered, beside the head of its answer.
    pub cost_bytes: usize,
    /// Its route: the shard of this partition, or with `None` the node.
    pub partition: Option<PartitionId>,
}

/// The right that a request needs. `docs/security.md` describes the rights.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permission<'a> {
    /// Any right.
    Any,
    /// The right `observe`.
    Observe,
    /// Any right on the partition's log, or `observe`.
    SeeLog,
    /// The right `read-logs` on the partition's log.
    ReadLog,
    /// The right `append-logs` on it.
    AppendLog,
    /// The right `own-logs` on it.
    OwnLog,
    /// The right `admin`.
    Admin,
    /// The right and the audit of this encoded command of the consistent core.
    OfCommand(&'a [u8]),
    /// The right of this encoded query of the consistent core.
    OfQuery(&'a [u8]),
}

/// The audit of a request that is allowed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuditPolicy {
    /// The request is not logged.
    Never,
    /// The request is logged.
    Always,
    /// The request is one of many for the same act, which is logged once for each connection.
    Once,
    /// The request is an administrative act only if an admin sends it.
    ForAdmins,
}

impl Request {
    /// Returns the request's right, cost and route.
    #[inline(always)] // a caller pays only for the fields that it uses
    pub fn profile(&self) -> RequestProfile<'_> {
        use AuditPolicy::{Always, Never, Once};
        use Permission::*;
        let ((verb, permission, audited), cost_bytes, partition) = match self {
            Request::Write(write) => {
                let mut cost_bytes = write.bytes();
                let right = match write {
                    Write::Append { conditions, .. } => {
                        match conditions.and_then(|it| it.fence).map(|it| it.resource) {
                            // Its writer chooses the token, and can shut all others out.
                            Some(own) if !own.is_named() && own != ResourceId::WRITER => {
                                ("append under a numbered fence", OwnLog, Never)
                            }
                            Some(_) | None => ("append", AppendLog, Never),
                        }
                    }
                    Write::OpenSession { .. } => ("open a session", AppendLog, Never),
                    Write::Command { command } => ("send this command", OfCommand(command), Never),
                    Write::Import { .. } => ("restore", Admin, Once),
                    Write::Operate { operation, .. } => match operation {
                        Operation::Describe => {
                            cost_bytes = RESULT_BYTES_MAX;
                            ("describe a log", SeeLog, Never)
                        }
                        Operation::SetCursor { by: Authority::Force, .. } => ("set a cursor", OwnLog, Always),
                        Operation::SetCursor { .. } => ("set a cursor", OwnLog, Never),
                        Operation::DeleteCursor { .. } => ("delete a cursor", OwnLog, Always),
                        Operation::Trim { .. } => ("trim", OwnLog, Always),
                        Operation::Seal { .. } => ("seal", OwnLog, Always),
                        Operation::TakeOver { .. } => ("take over", OwnLog, Always),
                        Operation::CloseSession { .. } => ("close a session", AppendLog, Never),
                        Operation::BeginEra(_) => ("begin an era", Admin, Always),
                    },
                };
                (right, cost_bytes, Some(write.partition()))
            }
            Request::Read(Read::Records { partition, bytes_max, wait_policy, .. }) => {
                let right = match *partition {
                    PartitionId::CORE => ("read the log of the core", Admin, Once),
                    PartitionId(_) => ("read", ReadLog, Never),
                };
                let answer = (*bytes_max as usize).clamp(1, APPEND_BYTES_MAX);
                // A waiting read may wait long, and holds no memory meanwhile.
                (right, if wait_policy.until == Until::Fresh { answer } else { 0 }, Some(*partition))
            }
            Request::Read(Read::Query { partition, query, wait_policy, .. }) => {
                let right = match *partition {
                    PartitionId::CORE => ("send this query", OfQuery(query), Never),
                    PartitionId(_) => ("query a state", ReadLog, Never),
                };
                let answer = if wait_policy.until == Until::Answered { 0 } else { RESULT_BYTES_MAX };
                (right, query.len() + answer, Some(*partition))
            }
            Request::Read(Read::Export { partition, .. }) => {
                (("back up", Admin, Once), Import::PIECE_BYTES, Some(*partition))
            }
            Request::Read(Read::Routes { .. }) => (("ask for routes", Any, Never), RESULT_BYTES_MAX, None),
            Request::Read(Read::Status { .. }) => {
                (("ask for the status", Observe, Never), STATUS_CHARGE, None)
            }
            Request::Admin(admin) => return admin.profile(),
        };
        RequestProfile { verb, permission, audited, cost_bytes, partition }
    }
}
