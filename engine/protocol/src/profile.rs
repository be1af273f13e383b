//! Maps every request to the permission it requires, its cost for admission control, and the partition it is routed to.
//!
//! Admission control charges each request's cost to the account of the client that sent it, which limits the client's
//! share of the memory and CPU time of a shard.
//!
//! The matches have no wildcard arms, so a new request or operation does not compile until it has been classified here.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::frame::STATUS_PARTITIONS_MAX;
use crate::{Batch, Operation, Read, Request, Until, Write};
use tidelog_types::limits::{APPEND_BYTES_MAX, RESULT_BYTES_MAX};
use tidelog_types::{Authority, Import, PartitionId, ResourceId};

/// The bytes charged for a status request while it is in flight: one KiB for each partition that it may report.
pub const STATUS_RESPONSE_BYTES: usize = (STATUS_PARTITIONS_MAX as usize) << 10;

/// What a node needs to know about a request before executing it.
#[derive(Clone, Copy, Debug)]
pub struct RequestProfile<'a> {
    /// A description of the request that completes the phrase "may not …" in an error message.
    pub verb: &'static str,
    /// The permission that the request requires.
    pub permission: Permission<'a>,
    /// Whether the request is written to the audit log when it is allowed.
    pub audited: AuditPolicy,
    /// The request's cost. A command or query of the consistent core adds its own specific cost to this.
    pub cost: Cost,
    /// The partition whose shard handles the request, or `None` if the node handles it.
    pub partition: Option<PartitionId>,
}

/// What is charged to a client's account before its request is executed. `docs/internals/design/accounts.md` describes
/// the rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The admission pool that the request counts against until it gets its response.
    pub pool: AdmissionPool,
    /// The memory in bytes that the request holds until its response, including room for a small response.
    pub bytes: usize,
    /// The memory in bytes that is reserved for a large response.
    pub response_bytes: usize,
    /// An estimate of the shard's processing time for the request, excluding the time for the bytes of its response.
    pub work_ns: u64,
    /// Whether the request renews or frees something. Even a throttled client may send a limited number of such
    /// requests, which draw on a small reserve in its account.
    pub is_urgent: bool,
}

/// The admission pool that a request counts against.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdmissionPool {
    /// Writes whose records are on their way to disk.
    Write,
    /// Other requests that get a prompt response.
    Call,
    /// Long polls, which may wait for a minute: reads at the end of a log, and watches.
    Wait,
}

impl Cost {
    /// The memory overhead of an append in bytes, excluding its payload.
    pub const APPEND_BYTES: usize = 64;
    /// The memory overhead of any other request in bytes, excluding its payload.
    pub const CALL_BYTES: usize = 512;

    /// Returns the cost of a small request that takes about this many microseconds.
    pub const fn call(work_us: u64) -> Cost {
        Cost {
            pool: AdmissionPool::Call,
            bytes: Cost::CALL_BYTES,
            response_bytes: 0,
            work_ns: work_us * 1000,
            is_urgent: false,
        }
    }

    /// Returns the cost of a write: 1.5 µs of work, plus 1 ns for each byte of memory that it holds.
    #[inline]
    const fn write(appends: usize, payload_bytes: usize) -> Cost {
        let bytes = appends.wrapping_mul(Cost::APPEND_BYTES).wrapping_add(payload_bytes); // the frame size bounds both values
        Cost {
            pool: AdmissionPool::Write,
            bytes,
            work_ns: (bytes as u64).wrapping_add(1500),
            ..Cost::call(0)
        }
    }

    /// Adds the cost of a payload that the shard has to decode. Decoding is estimated at 20 ns per byte, because it is
    /// much slower than copying.
    const fn decoding(self, bytes: usize) -> Cost {
        Cost { bytes: self.bytes + bytes, work_ns: self.work_ns + 20 * bytes as u64, ..self }
    }

    const fn urgent(self) -> Cost {
        Cost { is_urgent: true, ..self }
    }
}

/// The permission that a request requires. `docs/operations/security.md` describes the permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permission<'a> {
    /// Any permission.
    Any,
    /// The `observe` permission.
    Observe,
    /// Any permission on the partition's log, or `observe`.
    SeeLog,
    /// The `read-logs` permission on the partition's log.
    ReadLog,
    /// The `append-logs` permission on the partition's log.
    AppendLog,
    /// The `own-logs` permission on the partition's log.
    OwnLog,
    /// The `admin` permission.
    Admin,
    /// The permission and the audit policy depend on this encoded command of the consistent core.
    OfCommand(&'a [u8]),
    /// The permission depends on this encoded query of the consistent core.
    OfQuery(&'a [u8]),
}

/// Whether an allowed request is written to the audit log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuditPolicy {
    /// The request is not logged.
    Never,
    /// The request is logged.
    Always,
    /// The request is one of many that make up a single action, which is logged once per connection.
    Once,
    /// The request counts as an administrative action, and is logged, only if an admin sends it.
    ForAdmins,
}

/// The `verb`, `permission` and `audited` fields of a [`RequestProfile`].
type AccessRule = (&'static str, Permission<'static>, AuditPolicy);

impl Request {
    /// Returns the request's required permission, cost and route.
    #[inline]
    pub fn profile(&self) -> RequestProfile<'_> {
        use AuditPolicy::{Never, Once};
        use Permission::*;
        // Each arm yields the request's `AccessRule`, its cost and its partition.
        let ((verb, permission, audited), cost, partition) = match self {
            Request::Write(write) => {
                let (access, cost) = match write {
                    Write::Append { conditions, .. } => {
                        let access = match conditions
                            .and_then(|conditions| conditions.fence)
                            .map(|fence| fence.resource)
                        {
                            // The fencing tokens of an application-numbered resource are not granted by the cluster.
                            // The client chooses its own token and could fence all other writers with it, so it must
                            // own the log.
                            Some(resource) if !resource.is_named() && resource != ResourceId::WRITER => {
                                ("append with a self-assigned fencing token", OwnLog, Never)
                            }
                            Some(_) | None => ("append", AppendLog, Never),
                        };
                        (access, Cost::write(self.as_coalesced().map_or(1, Batch::len), write.bytes()))
                    }
                    // Opening a session is expensive, because the leader may have to search a full session table.
                    Write::OpenSession { .. } => (("open a session", AppendLog, Never), Cost::call(200)),
                    Write::Command { command } => (
                        ("send this command", OfCommand(command), Never),
                        Cost::call(50).decoding(command.len()),
                    ),
                    Write::Import { entries, .. } => {
                        (("restore", Admin, Once), Cost::write(1, entries.len()))
                    }
                    Write::Operate { operation, .. } => operation.access_and_cost(),
                };
                (access, cost, Some(write.partition()))
            }
            Request::Read(Read::Records { partition, bytes_max, wait_policy, .. }) => {
                let access = match *partition {
                    PartitionId::CORE => ("read the consistent core's log", Admin, Once),
                    PartitionId(_) => ("read", ReadLog, Never),
                };
                // A read that waits for an event reserves no memory for its response, because idle readers would
                // otherwise use up the pool.
                let cost = if wait_policy.until == Until::Fresh {
                    Cost { response_bytes: (*bytes_max as usize).clamp(1, APPEND_BYTES_MAX), ..Cost::call(5) }
                } else {
                    Cost { pool: AdmissionPool::Wait, ..Cost::call(5) }
                };
                (access, cost, Some(*partition))
            }
            Request::Read(Read::Query { partition, query, wait_policy, .. }) => {
                let access = match *partition {
                    PartitionId::CORE => ("send this query", OfQuery(query), Never),
                    PartitionId(_) => ("query a state machine", ReadLog, Never),
                };
                let pool = if wait_policy.until == Until::NonEmptyResult {
                    AdmissionPool::Wait
                } else {
                    AdmissionPool::Call
                };
                (access, Cost { pool, ..Cost::call(5).decoding(query.len()) }, Some(*partition))
            }
            Request::Read(Read::Export { partition, .. }) => {
                let cost = Cost { response_bytes: Import::CHUNK_BYTES, ..Cost::call(20) };
                (("back up", Admin, Once), cost, Some(*partition))
            }
            // The client library sends this request without the application asking for it. It is urgent because
            // throttling it would delay a lease renewal or release that is queued after it.
            Request::Read(Read::Routes { .. }) => (
                ("request routes", Any, Never),
                Cost { bytes: RESULT_BYTES_MAX, ..Cost::call(50).urgent() },
                None,
            ),
            Request::Read(Read::Status { .. }) => (
                ("request the status", Observe, Never),
                Cost { response_bytes: STATUS_RESPONSE_BYTES, ..Cost::call(1000) },
                None,
            ),
            Request::Admin(admin) => return admin.profile(),
        };
        RequestProfile { verb, permission, audited, cost, partition }
    }
}

impl Operation {
    /// Returns the access rule and the cost of a request for this operation.
    #[inline]
    fn access_and_cost(&self) -> (AccessRule, Cost) {
        use AuditPolicy::{Always, Never, Once};
        use Permission::{Admin, AppendLog, OwnLog, SeeLog};
        let cost = Cost::call(20);
        match self {
            Operation::Describe => {
                (("describe a log", SeeLog, Never), Cost { bytes: RESULT_BYTES_MAX, ..cost })
            }
            Operation::SetCursor { name, .. } if name.unpack().is_hold() => {
                (("hold records for a backup", Admin, Once), cost.urgent())
            }
            Operation::DeleteCursor { name, .. } if name.is_hold() => {
                (("release the hold of a backup", Admin, Once), cost.urgent())
            }
            // `Authority::Admin` also overrides the cursors that retain records for backups.
            Operation::Trim { by: Authority::Admin, .. }
            | Operation::SetCursor { by: Authority::Admin, .. }
            | Operation::DeleteCursor { by: Authority::Admin, .. } => {
                (("override a backup's hold", Admin, Always), cost.urgent())
            }
            Operation::SetCursor { by: Authority::Force, .. } => {
                (("set a cursor", OwnLog, Always), cost.urgent())
            }
            Operation::SetCursor { .. } => (("set a cursor", OwnLog, Never), cost.urgent()),
            Operation::DeleteCursor { .. } => (("delete a cursor", OwnLog, Always), cost.urgent()),
            Operation::Trim { by: Authority::Force, .. } => {
                (("trim by force", OwnLog, Always), cost.urgent())
            }
            Operation::Trim { .. } => (("trim", OwnLog, Always), cost.urgent()),
            Operation::Seal { by: Authority::Admin } => (("seal by force", Admin, Always), cost.urgent()),
            Operation::Seal { by: Authority::Force } => (("seal by force", OwnLog, Always), cost),
            Operation::Seal { .. } => (("seal", OwnLog, Always), cost),
            Operation::AcquireWriter { .. } => (("acquire the writer", OwnLog, Always), Cost::call(200)),
            Operation::CloseSession { .. } => (("close a session", AppendLog, Never), cost.urgent()),
            Operation::Compact(_) => (("compact a log", Admin, Always), cost),
            Operation::Offload(_) | Operation::Expire(_) => (("archive records", Admin, Always), cost),
            Operation::ClearAlarm { .. } => (("clear an alarm", Admin, Always), cost),
            Operation::BeginRecoveryEpoch(_) => (("begin a recovery epoch", Admin, Always), cost),
        }
    }
}
