//! The table from every request to its right, its cost and its route.
//!
//! The matches have no wildcard, so a new request or operation does not compile until it has a row.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::frame::STATUS_PARTITIONS_MAX;
use crate::{Batch, Operation, Read, Request, Until, Write};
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
    /// Its cost. A command or query of the consistent core adds that of its own row.
    pub cost: Cost,
    /// Its route: the shard of this partition, or with `None` the node.
    pub partition: Option<PartitionId>,
}

/// The charge to a client's account before a request is carried out. `docs/design/accounts.md` has the rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The place that the request holds until its answer.
    pub place: Place,
    /// The memory that it holds until its answer, which includes a small answer.
    pub bytes: usize,
    /// The memory that is reserved for a large answer.
    pub answer_bytes: usize,
    /// An estimate of the shard's time for it, without the bytes of its answer.
    pub work_ns: u64,
    /// Whether it renews or frees something, and so may use the account's reserve.
    pub is_urgent: bool,
}

/// The place that a request holds in a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// Records on their way to the disks.
    Write,
    /// A request that is answered soon.
    Call,
    /// A tail or a watch, which may wait for a minute.
    Wait,
}

impl Cost {
    /// The memory of an append beside its payload.
    pub const APPEND_BYTES: usize = 64;
    /// The memory of any other request beside its payload.
    pub const CALL_BYTES: usize = 512;

    /// Returns the cost of a small request that takes about this many microseconds.
    pub const fn call(work_us: u64) -> Cost {
        Cost {
            place: Place::Call,
            bytes: Cost::CALL_BYTES,
            answer_bytes: 0,
            work_ns: work_us * 1000,
            is_urgent: false,
        }
    }

    #[inline(always)]
    const fn write(appends: usize, payload_bytes: usize) -> Cost {
        let bytes = appends.wrapping_mul(Cost::APPEND_BYTES).wrapping_add(payload_bytes); // a frame bounds both
        Cost { place: Place::Write, bytes, work_ns: (bytes as u64).wrapping_add(1500), ..Cost::call(0) }
    }

    /// Adds a payload that the shard decodes, which is much slower than a copy.
    const fn decoding(self, bytes: usize) -> Cost {
        Cost { bytes: self.bytes + bytes, work_ns: self.work_ns + 20 * bytes as u64, ..self }
    }

    const fn urgent(self) -> Cost {
        Cost { is_urgent: true, ..self }
    }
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
        let ((verb, permission, audited), cost, partition) = match self {
            Request::Write(write) => {
                let (right, cost) = match write {
                    Write::Append { conditions, .. } => {
                        let right = match conditions.and_then(|it| it.fence).map(|it| it.resource) {
                            // Its writer chooses the token, and can shut all others out.
                            Some(own) if !own.is_named() && own != ResourceId::WRITER => {
                                ("append under a numbered fence", OwnLog, Never)
                            }
                            Some(_) | None => ("append", AppendLog, Never),
                        };
                        (right, Cost::write(self.as_run().map_or(1, Batch::len), write.bytes()))
                    }
                    // The leader searches a full table of sessions.
                    Write::OpenSession { .. } => (("open a session", AppendLog, Never), Cost::call(200)),
                    Write::Command { command } => (
                        ("send this command", OfCommand(command), Never),
                        Cost::call(50).decoding(command.len()),
                    ),
                    Write::Import { entries, .. } => {
                        (("restore", Admin, Once), Cost::write(1, entries.len()))
                    }
                    Write::Operate { operation, .. } => {
                        let cost = Cost::call(20);
                        match operation {
                            Operation::Describe => {
                                (("describe a log", SeeLog, Never), Cost { bytes: RESULT_BYTES_MAX, ..cost })
                            }
                            Operation::SetCursor { name, .. } if name.unpack().is_hold() => {
                                (("hold records for a backup", Admin, Once), cost.urgent())
                            }
                            Operation::DeleteCursor { name, .. } if name.is_hold() => {
                                (("release the hold of a backup", Admin, Once), cost.urgent())
                            }
                            Operation::Trim { by: Authority::Admin, .. }
                            | Operation::Seal { by: Authority::Admin }
                            | Operation::SetCursor { by: Authority::Admin, .. }
                            | Operation::DeleteCursor { by: Authority::Admin, .. } => {
                                (("overrule a backup", Admin, Always), cost.urgent())
                            }
                            Operation::SetCursor { by: Authority::Force, .. } => {
                                (("set a cursor", OwnLog, Always), cost.urgent())
                            }
                            Operation::SetCursor { .. } => (("set a cursor", OwnLog, Never), cost.urgent()),
                            Operation::DeleteCursor { .. } => {
                                (("delete a cursor", OwnLog, Always), cost.urgent())
                            }
                            Operation::Trim { by: Authority::Force, .. } => {
                                (("trim by force", OwnLog, Always), cost.urgent())
                            }
                            Operation::Trim { .. } => (("trim", OwnLog, Always), cost.urgent()),
                            Operation::Seal { by: Authority::Force } => {
                                (("seal by force", OwnLog, Always), cost)
                            }
                            Operation::Seal { .. } => (("seal", OwnLog, Always), cost),
                            Operation::TakeOver { .. } => (("take over", OwnLog, Always), Cost::call(200)),
                            Operation::CloseSession { .. } => {
                                (("close a session", AppendLog, Never), cost.urgent())
                            }
                            Operation::BeginEra(_) => (("begin an era", Admin, Always), cost),
                        }
                    }
                };
                (right, cost, Some(write.partition()))
            }
            Request::Read(Read::Records { partition, bytes_max, wait_policy, .. }) => {
                let right = match *partition {
                    PartitionId::CORE => ("read the log of the core", Admin, Once),
                    PartitionId(_) => ("read", ReadLog, Never),
                };
                let cost = if wait_policy.until == Until::Fresh {
                    Cost { answer_bytes: (*bytes_max as usize).clamp(1, APPEND_BYTES_MAX), ..Cost::call(5) }
                } else {
                    Cost { place: Place::Wait, ..Cost::call(5) }
                };
                (right, cost, Some(*partition))
            }
            Request::Read(Read::Query { partition, query, wait_policy, .. }) => {
                let right = match *partition {
                    PartitionId::CORE => ("send this query", OfQuery(query), Never),
                    PartitionId(_) => ("query a state", ReadLog, Never),
                };
                let place = if wait_policy.until == Until::Answered { Place::Wait } else { Place::Call };
                (right, Cost { place, ..Cost::call(5).decoding(query.len()) }, Some(*partition))
            }
            Request::Read(Read::Export { partition, .. }) => {
                let cost = Cost { answer_bytes: Import::PIECE_BYTES, ..Cost::call(20) };
                (("back up", Admin, Once), cost, Some(*partition))
            }
            // The library sends it by itself, so it must not hold up a renewal or a release behind it.
            Request::Read(Read::Routes { .. }) => (
                ("ask for routes", Any, Never),
                Cost { bytes: RESULT_BYTES_MAX, ..Cost::call(50).urgent() },
                None,
            ),
            Request::Read(Read::Status { .. }) => (
                ("ask for the status", Observe, Never),
                Cost { answer_bytes: STATUS_CHARGE, ..Cost::call(1000) },
                None,
            ),
            Request::Admin(admin) => return admin.profile(),
        };
        RequestProfile { verb, permission, audited, cost, partition }
    }
}
