//! The permissions that a request needs, and its cost. Both come from its [`RequestProfile`], or from the command or
//! query for the consistent core that it carries. A client has a permission if one of its *grants* covers the name of
//! the log, metadata key or resource that the request refers to.
//!
//! The matches have no wildcard arm, so a new command or query does not compile until it has a requirement here. Bytes
//! that decode to no known command or query are denied.
#![deny(clippy::wildcard_enum_match_arm)]

use tidelog_metadata::PermissionKind::{self, *};
use tidelog_metadata::{AccountChange, Command, GRANTS_MAX, LogInfo, PartitionMap, Query};
use tidelog_protocol::{AuditPolicy, Cost, Permission, Request, RequestProfile};
use tidelog_types::{LogId, PartitionId, PrincipalId, Suspended};

/// The object whose name a grant must cover.
#[derive(Debug)]
pub(super) enum GrantSubject {
    /// A grant for any name is enough.
    Any,
    /// A log, a key or a resource.
    Name(Vec<u8>),
    /// All names that start with this prefix.
    Prefix(Vec<u8>),
    Partition(PartitionId),
    Log(LogId),
}

/// The permission that one request needs, with its audit policy and its extra cost.
#[derive(Debug)]
pub(super) struct Requirement {
    /// Describes the request, phrased to follow "may not" in an error message.
    pub(super) verb: &'static str,
    /// Any one of these permissions is enough, and so is [`PermissionKind::Admin`]. If the list is empty, no
    /// authenticated caller may send the request.
    pub(super) permissions: &'static [PermissionKind],
    pub(super) subject: GrantSubject,
    pub(super) audit_policy: AuditPolicy,
    /// The estimated CPU time in addition to the base cost of any command or query.
    work_us: u64,
    is_urgent: bool,
}

impl Requirement {
    fn with_work_us(self, work_us: u64) -> Requirement {
        Requirement { work_us, ..self }
    }

    /// Marks a request that renews or frees something. Even a throttled client may send a few such requests, so that it
    /// does not lose its leases.
    fn urgent(self) -> Requirement {
        Requirement { is_urgent: true, ..self }
    }
}

/// The CPU time for a change of the partition map, which every shard applies, and the additional time per affected
/// partition.
const MAP_CHANGE_US: u64 = 500;
const PARTITION_US: u64 = 400;
/// The CPU time for a lease in the consistent core's tables. It includes the lease's expiry, for which no request is
/// charged.
const LEASE_US: u64 = 200;
/// The CPU time for a response that lists many items.
const LIST_US: u64 = 100;

/// The permissions of which any one lets a client see that a log exists.
pub(super) const SEE_LOG: &[PermissionKind] = &[ReadLogs, AppendLogs, OwnLogs, Observe];
const SEE_RESOURCE: &[PermissionKind] = &[ReadResources, WriteResources, Observe];
const ANY_PERMISSION: &[PermissionKind] =
    &[Observe, ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, ReadResources, WriteResources];

fn require(verb: &'static str, permissions: &'static [PermissionKind], subject: GrantSubject) -> Requirement {
    Requirement { verb, permissions, subject, audit_policy: AuditPolicy::Never, work_us: 0, is_urgent: false }
}

/// Returns the requirement of a command that changes a log, and thereby affects `partitions` partitions.
fn require_owner(verb: &'static str, subject: GrantSubject, partitions: u32) -> Requirement {
    let work_us = MAP_CHANGE_US + PARTITION_US * u64::from(partitions);
    Requirement { audit_policy: AuditPolicy::Always, work_us, ..require(verb, &[OwnLogs], subject) }
}

fn require_admin(verb: &'static str) -> Requirement {
    Requirement { audit_policy: AuditPolicy::Always, ..require(verb, &[Admin], GrantSubject::Any) }
}

fn forbidden(verb: &'static str) -> Requirement {
    require(verb, &[], GrantSubject::Any)
}

fn named(name: impl Into<Vec<u8>>) -> GrantSubject {
    GrantSubject::Name(name.into())
}

/// Returns the requirement and the cost of a request. `map` provides the sizes on which the cost depends. Only a
/// cluster member may set the author of a command, because its gateway has already checked that client's permissions.
pub(super) fn for_request(
    request: &Request,
    map: Option<&PartitionMap>,
    is_member: bool,
) -> (Requirement, Cost) {
    let RequestProfile { verb, permission, audited, partition, cost } = request.profile();
    let with_cost = |requirement: Option<Requirement>| {
        let requirement @ Requirement { work_us, is_urgent, .. } = requirement.unwrap_or(forbidden(verb));
        (requirement, Cost { work_ns: cost.work_ns + 1000 * work_us, is_urgent, ..cost })
    };
    let log = partition.map_or(GrantSubject::Any, GrantSubject::Partition);
    let (permissions, subject): (&[PermissionKind], _) = match permission {
        Permission::Any => (ANY_PERMISSION, GrantSubject::Any),
        Permission::Observe => (&[Observe], GrantSubject::Any),
        Permission::SeeLog => (SEE_LOG, log),
        Permission::ReadLog => (&[ReadLogs], log),
        Permission::AppendLog => (&[AppendLogs], log),
        Permission::OwnLog => (&[OwnLogs], log),
        Permission::Admin => (&[Admin], GrantSubject::Any),
        Permission::OfCommand(command) => {
            let command = Command::decode_with_author(command)
                .filter(|(_, author)| is_member || *author == PrincipalId::NONE);
            return with_cost(command.map(|(command, _)| for_command(command, map)));
        }
        Permission::OfQuery(query) => {
            return with_cost(Query::decode(query).map(|query| for_query(query, map)));
        }
    };
    (Requirement { audit_policy: audited, ..require(verb, permissions, subject) }, cost)
}

/// Returns the requirement of a command. The consistent core additionally checks that a lease belongs to the client.
fn for_command(command: Command, map: Option<&PartitionMap>) -> Requirement {
    let partition_count = |log| map.and_then(|map| map.log(log)).map_or(0, |log| log.partitions.len());
    match command {
        Command::Put { key, .. } => require("set a key", &[WriteKeys], named(key)),
        Command::Delete { key, .. } => require("delete a key", &[WriteKeys], named(key)).urgent(),
        Command::Grant { resource, .. } => {
            require("hold a resource", &[WriteResources], named(resource)).with_work_us(LEASE_US)
        }
        Command::Join { group, tasks, .. } => require("hold tasks", &[WriteResources], named(group))
            .with_work_us(LIST_US + 5 * u64::from(tasks)),
        Command::ReleaseTask { group, .. } => require("hold tasks", &[WriteResources], named(group)).urgent(),
        Command::Renew(ids) => require("renew a lease", &[WriteResources], GrantSubject::Any)
            .with_work_us(ids.len() as u64)
            .urgent(),
        Command::Revoke(_) => Requirement {
            audit_policy: AuditPolicy::ForAdmins,
            ..require("revoke a lease", &[WriteResources], GrantSubject::Any).urgent()
        },
        // A log that starts out fully suspended is the target of a restore from a backup.
        Command::CreateLog { spec, .. } | Command::CreateTopic { spec, .. }
            if spec.settings.suspended == Suspended::Everything =>
        {
            require_admin("restore")
        }
        Command::CreateLog { name, spec, .. } | Command::CreateTopic { name, spec, .. } => {
            require_owner("create a log", named(name), spec.partitions)
        }
        Command::AlterLog { log, spec, .. } | Command::GrowLog { log, spec, .. } => {
            require_owner("alter a log", GrantSubject::Log(log), spec.partitions)
        }
        Command::DeleteLog { log, .. } => {
            require_owner("delete a log", GrantSubject::Log(log), partition_count(log)).urgent()
        }
        Command::AlterTopic { log, .. } => {
            require_owner("alter a log", GrantSubject::Log(log), partition_count(log))
        }
        Command::SealLog { log } => require_owner("seal a log", GrantSubject::Log(log), 0),
        Command::RecordBackup { .. } => require_admin("record a backup"),
        Command::RestoreKey { .. } => {
            Requirement { audit_policy: AuditPolicy::Once, ..require_admin("restore") }
        }
        Command::RestoreOwner { .. } => require_admin("restore a log's owner"),
        Command::Drain { .. } => require_admin("drain a node"),
        Command::SetMaintenance { .. } => require_admin("announce maintenance"),
        Command::SetClusterSettings { .. } | Command::SetArchive(_) | Command::IdentifyArchive { .. } => {
            require_admin("change cluster settings")
        }
        Command::Remove { .. } => require_admin("remove a node"),
        Command::Move { .. } | Command::CancelMove(_) | Command::Freeze(_) => {
            require_admin("manage partition moves")
        }
        Command::NameOrphans { .. } => require_admin("assign orphaned partitions to a log"),
        Command::ForgetStateMachine(_) => require_admin("give up a state machine's state"),
        Command::Skip(_) => require_admin("skip an entry"),
        Command::Account {
            change: AccountChange::Grant(grants) | AccountChange::Withdraw(grants), ..
        } if grants.len() > GRANTS_MAX => forbidden("change more grants at once than the per-client limit"),
        Command::Account { .. } => require_admin("change permissions or quotas"),
        Command::User { .. } => require_admin("change users"),
        Command::ReportMembers(_)
        | Command::Plan(_)
        | Command::NodeLeft(_)
        | Command::NodeJoined(_)
        | Command::RegisterNodes(_)
        | Command::Expire(_)
        | Command::Assign(_)
        | Command::ReportDisk { .. }
        | Command::SeedPartitionIds(_)
        | Command::Tick
        | Command::ReportSizes(_)
        | Command::SetPreferredLeaders(_)
        | Command::CountAbsences(_)
        | Command::RejectMove { .. }
        | Command::Bootstrap { .. }
        | Command::Admit { .. }
        | Command::ConfirmMoves(_)
        | Command::ReportStateMachines { .. }
        | Command::ReportCommittedState(_) => forbidden("send an internal node command"),
    }
}

fn for_query(query: Query, map: Option<&PartitionMap>) -> Requirement {
    let see_map = || require("see the partition map", &[Observe], GrantSubject::Any);
    // Describing a log scans its partitions for pending ones, so the cost grows with their number.
    let describe_work_us = |log: Option<&LogInfo>| log.map_or(0, |log| u64::from(log.partitions.len()) / 16);
    match query {
        // Real keys are never empty. A watch starts with this query to get the current version.
        Query::Get(key) if key.is_empty() => {
            require("read the key store version", &[ReadKeys], GrantSubject::Any)
        }
        Query::Get(key) => require("read keys", &[ReadKeys], named(key)),
        Query::List { prefix, .. } => {
            require("read keys", &[ReadKeys], GrantSubject::Prefix(prefix)).with_work_us(LIST_US)
        }
        Query::Changes { prefix, .. } => {
            require("read keys", &[ReadKeys], GrantSubject::Prefix(prefix)).with_work_us(10)
        }
        // A task such as `jobs#3` is covered by the grants for its task group, `jobs`.
        Query::Resource(name) | Query::WaitUntilFree(name) | Query::Group { name, .. } => require(
            "see a resource",
            SEE_RESOURCE,
            named(name.split_once('#').map_or(&*name, |(group, _)| group)),
        ),
        Query::Leases(_) => {
            require("list the leases", SEE_RESOURCE, GrantSubject::Prefix(Vec::new())).with_work_us(LIST_US)
        }
        Query::Log(name) => {
            let work_us = describe_work_us(map.and_then(|map| map.log_named(&name)));
            require("open a log", SEE_LOG, named(name)).with_work_us(work_us)
        }
        Query::LogById(log) | Query::WaitUntilSettled(log) => {
            require("open a log", SEE_LOG, GrantSubject::Log(log))
                .with_work_us(describe_work_us(map.and_then(|map| map.log(log))))
        }
        Query::LastGrowthVersion => require("check for added partitions", ANY_PERMISSION, GrantSubject::Any),
        Query::Logs { .. } => require("list the logs", &[Observe], GrantSubject::Any).with_work_us(LIST_US),
        Query::Partitions(_)
        | Query::Nodes(_)
        | Query::FullNodes
        | Query::RemovedNodes
        | Query::Archive
        | Query::Lifecycles(_) => see_map().with_work_us(LIST_US),
        Query::Progress(_) => see_map().with_work_us(map.map_or(0, |map| map.partition_count() as u64 / 16)),
        Query::Accounts(_) => {
            Requirement { audit_policy: AuditPolicy::Once, ..require_admin("list permissions and quotas") }
        }
        Query::Users(_) => Requirement { audit_policy: AuditPolicy::Once, ..require_admin("list users") },
    }
}
