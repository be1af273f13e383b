//! The grants that a request needs, and its cost: those of its [`RequestProfile`], and of the core's command or query in it.
//!
//! The matches have no wildcard, so a new command or query does not compile until it has a row.
//! Bytes that are none of these are denied.
#![deny(clippy::wildcard_enum_match_arm)]

use tidelog_metadata::Right::{self, *};
use tidelog_metadata::{AccountChange, Command, GRANTS_MAX, LogInfo, PartitionMap, Query};
use tidelog_protocol::{AuditPolicy, Cost, Permission, Request, RequestProfile};
use tidelog_types::{LogId, PartitionId, PrincipalId, Suspended};

/// The thing whose name a grant must cover.
#[derive(Debug)]
pub(super) enum GrantSubject {
    /// A grant for any name is enough.
    Any,
    /// A log, a key or a resource.
    Name(Vec<u8>),
    /// All names that begin with this.
    Prefix(Vec<u8>),
    Partition(PartitionId),
    Log(LogId),
}

/// A row of the table.
#[derive(Debug)]
pub(super) struct Requirement {
    /// The request, as it follows "may not".
    pub(super) verb: &'static str,
    /// One of these rights is enough, and so is [`Right::Admin`]. If there is none, nobody may send the request.
    pub(super) rights: &'static [Right],
    pub(super) subject: GrantSubject,
    pub(super) audited: AuditPolicy,
    /// The work beyond that of any command or query.
    work_us: u64,
    is_urgent: bool,
}

impl Requirement {
    fn taking(self, work_us: u64) -> Requirement {
        Requirement { work_us, ..self }
    }

    /// Marks a request that renews or frees something.
    fn urgent(self) -> Requirement {
        Requirement { is_urgent: true, ..self }
    }
}

/// The work of a change of the partition map, which every shard follows, and that for each partition that it concerns.
const MAP_CHANGE_US: u64 = 500;
const PARTITION_US: u64 = 400;
/// The work of a lease in the core's tables. It includes the expiry, for which no request pays.
const LEASE_US: u64 = 200;
/// The work of an answer that lists many things.
const LIST_US: u64 = 100;

pub(super) const SEE_LOG: &[Right] = &[ReadLogs, AppendLogs, OwnLogs, Observe];
const SEE_RESOURCE: &[Right] = &[ReadResources, WriteResources, Observe];
const ANY: &[Right] =
    &[Observe, ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, ReadResources, WriteResources];

fn need(verb: &'static str, rights: &'static [Right], subject: GrantSubject) -> Requirement {
    Requirement { verb, rights, subject, audited: AuditPolicy::Never, work_us: 0, is_urgent: false }
}

fn own(verb: &'static str, subject: GrantSubject, partitions: u32) -> Requirement {
    let work_us = MAP_CHANGE_US + PARTITION_US * u64::from(partitions);
    Requirement { audited: AuditPolicy::Always, work_us, ..need(verb, &[OwnLogs], subject) }
}

fn admin(verb: &'static str) -> Requirement {
    Requirement { audited: AuditPolicy::Always, ..need(verb, &[Admin], GrantSubject::Any) }
}

fn nobody(verb: &'static str) -> Requirement {
    need(verb, &[], GrantSubject::Any)
}

fn named(name: impl Into<Vec<u8>>) -> GrantSubject {
    GrantSubject::Name(name.into())
}

/// `map` gives the sizes on which the work depends. Only a member may name the author of a command: its gateway has
/// checked that client's rights.
pub(super) fn of_request(
    request: &Request,
    map: Option<&PartitionMap>,
    is_member: bool,
) -> (Requirement, Cost) {
    let RequestProfile { verb, permission, audited, partition, cost } = request.profile();
    let with = |row: Option<Requirement>| {
        let row @ Requirement { work_us, is_urgent, .. } = row.unwrap_or(nobody(verb));
        (row, Cost { work_ns: cost.work_ns + 1000 * work_us, is_urgent, ..cost })
    };
    let log = partition.map_or(GrantSubject::Any, GrantSubject::Partition);
    let (rights, subject): (&[Right], _) = match permission {
        Permission::Any => (ANY, GrantSubject::Any),
        Permission::Observe => (&[Observe], GrantSubject::Any),
        Permission::SeeLog => (SEE_LOG, log),
        Permission::ReadLog => (&[ReadLogs], log),
        Permission::AppendLog => (&[AppendLogs], log),
        Permission::OwnLog => (&[OwnLogs], log),
        Permission::Admin => (&[Admin], GrantSubject::Any),
        Permission::OfCommand(command) => {
            let command =
                Command::decode_authored(command).filter(|(_, by)| is_member || *by == PrincipalId::NONE);
            return with(command.map(|(it, _)| of_command(it, map)));
        }
        Permission::OfQuery(query) => return with(Query::decode(query).map(|it| of_query(it, map))),
    };
    (Requirement { audited, ..need(verb, rights, subject) }, cost)
}

/// The core also checks that a lease is the client's own.
fn of_command(command: Command, map: Option<&PartitionMap>) -> Requirement {
    let partitions = |log| map.and_then(|map| map.log(log)).map_or(0, |log| log.partitions.len());
    match command {
        Command::Put { key, .. } => need("set a key", &[WriteKeys], named(key)),
        Command::Delete { key, .. } => need("delete a key", &[WriteKeys], named(key)).urgent(),
        Command::Grant { resource, .. } => {
            need("hold a resource", &[WriteResources], named(resource)).taking(LEASE_US)
        }
        Command::Join { group, tasks, .. } => {
            need("hold tasks", &[WriteResources], named(group)).taking(LIST_US + 5 * u64::from(tasks))
        }
        Command::GiveBack { group, .. } => need("hold tasks", &[WriteResources], named(group)).urgent(),
        Command::Keep(ids) => {
            need("renew a lease", &[WriteResources], GrantSubject::Any).taking(ids.len() as u64).urgent()
        }
        Command::Revoke(_) => Requirement {
            audited: AuditPolicy::ForAdmins,
            ..need("end a lease", &[WriteResources], GrantSubject::Any).urgent()
        },
        Command::CreateLog { spec, .. } | Command::CreateTopic { spec, .. }
            if spec.settings.suspended == Suspended::Everything =>
        {
            admin("restore")
        }
        Command::CreateLog { name, spec, .. } | Command::CreateTopic { name, spec, .. } => {
            own("create a log", named(name), spec.partitions)
        }
        Command::AlterLog { log, spec, .. } | Command::GrowLog { log, spec, .. } => {
            own("alter a log", GrantSubject::Log(log), spec.partitions)
        }
        Command::DeleteLog { log, .. } => {
            own("delete a log", GrantSubject::Log(log), partitions(log)).urgent()
        }
        Command::AlterTopic { log, .. } => own("alter a log", GrantSubject::Log(log), partitions(log)),
        Command::SealLog { log } => own("seal a log", GrantSubject::Log(log), 0),
        Command::BackedUp { .. } => admin("note a backup"),
        Command::RestoreKey { .. } => Requirement { audited: AuditPolicy::Once, ..admin("restore") },
        Command::RestoreOwner { .. } => admin("restore an owner"),
        Command::Drain { .. } => admin("drain a node"),
        Command::Maintain { .. } => admin("announce a maintenance"),
        Command::Set { .. } => admin("change the settings of the cluster"),
        Command::Remove { .. } => admin("remove a node"),
        Command::Move { .. } | Command::Cancel(_) | Command::Freeze(_) => admin("direct moves"),
        Command::NameOrphans { .. } => admin("name orphans"),
        Command::ForgetState(_) => admin("give up a state"),
        Command::Skip(_) => admin("skip an entry"),
        Command::Account { change: AccountChange::Grant(all) | AccountChange::Withdraw(all), .. }
            if all.len() > GRANTS_MAX =>
        {
            nobody("change more grants than a client can have")
        }
        Command::Account { .. } => admin("change rights or quotas"),
        Command::Report(_)
        | Command::Plan(_)
        | Command::Left(_)
        | Command::Joined(_)
        | Command::Record(_)
        | Command::Expire(_)
        | Command::Assign(_)
        | Command::ReportDisk { .. }
        | Command::Draw(_)
        | Command::Tick
        | Command::ReportSizes(_)
        | Command::Prefer(_)
        | Command::Absent(_)
        | Command::Refuse { .. }
        | Command::Bootstrap { .. }
        | Command::Admit { .. }
        | Command::Confirm(_)
        | Command::ReportMachines { .. }
        | Command::Attained(_) => nobody("send a command of the nodes"),
    }
}

fn of_query(query: Query, map: Option<&PartitionMap>) -> Requirement {
    let of_map = || need("see the partition map", &[Observe], GrantSubject::Any);
    // A description looks for the pending partitions of its log.
    let describing = |log: Option<&LogInfo>| log.map_or(0, |log| u64::from(log.partitions.len()) / 16);
    match query {
        // No key is empty. A watch begins with this query.
        Query::Get(key) if key.is_empty() => {
            need("ask for the version of the keys", &[ReadKeys], GrantSubject::Any)
        }
        Query::Get(key) => need("read keys", &[ReadKeys], named(key)),
        Query::List { prefix, .. } => {
            need("read keys", &[ReadKeys], GrantSubject::Prefix(prefix)).taking(LIST_US)
        }
        Query::Changes { prefix, .. } => {
            need("read keys", &[ReadKeys], GrantSubject::Prefix(prefix)).taking(10)
        }
        // A task, such as `jobs#3`, belongs to its group.
        Query::Resource(name) | Query::Free(name) | Query::Group { name, .. } => need(
            "see a resource",
            SEE_RESOURCE,
            named(name.split_once('#').map_or(&*name, |(group, _)| group)),
        ),
        Query::Leases(_) => {
            need("list the leases", SEE_RESOURCE, GrantSubject::Prefix(Vec::new())).taking(LIST_US)
        }
        Query::Log(name) => {
            let work_us = describing(map.and_then(|map| map.log_named(&name)));
            need("open a log", SEE_LOG, named(name)).taking(work_us)
        }
        Query::LogById(log) | Query::Settled(log) => need("open a log", SEE_LOG, GrantSubject::Log(log))
            .taking(describing(map.and_then(|map| map.log(log)))),
        Query::Growth => need("ask for added partitions", ANY, GrantSubject::Any),
        Query::Logs { .. } => need("list the logs", &[Observe], GrantSubject::Any).taking(LIST_US),
        Query::Partitions(_) | Query::Nodes(_) | Query::FullNodes | Query::Fates(_) => {
            of_map().taking(LIST_US)
        }
        Query::Progress(_) => of_map().taking(map.map_or(0, |map| map.partitions() as u64 / 16)),
        Query::Accounts(_) => Requirement { audited: AuditPolicy::Once, ..admin("list rights and quotas") },
    }
}
