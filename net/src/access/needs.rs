//! The grants that a request needs: those of its [`RequestProfile`], or of the core's command or query that it carries.
//!
//! The matches have no wildcard, so a new command or query does not compile until it has a row.
//! Bytes that are none of these are denied.
#![deny(clippy::wildcard_enum_match_arm)]

use tidelog_metadata::Right::{self, *};
use tidelog_metadata::{Command, Query};
use tidelog_protocol::{AuditPolicy, Permission, Request, RequestProfile};
use tidelog_types::{LogId, PartitionId};

/// The thing whose name a grant must cover.
#[derive(Debug)]
pub(super) enum GrantSubject {
    /// A grant for any name is enough.
    Any,
    /// A log, a key or a resource. For a prefix, the grant must cover all names under it.
    Name(Vec<u8>),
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
}

pub(super) const SEE_LOG: &[Right] = &[ReadLogs, AppendLogs, OwnLogs, Observe];
const SEE_RESOURCE: &[Right] = &[ReadResources, WriteResources, Observe];
const ANY: &[Right] =
    &[Observe, ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, ReadResources, WriteResources];

fn need(verb: &'static str, rights: &'static [Right], subject: GrantSubject) -> Requirement {
    Requirement { verb, rights, subject, audited: AuditPolicy::Never }
}

fn own(verb: &'static str, subject: GrantSubject) -> Requirement {
    Requirement { verb, rights: &[OwnLogs], subject, audited: AuditPolicy::Always }
}

fn admin(verb: &'static str) -> Requirement {
    Requirement { verb, rights: &[Admin], subject: GrantSubject::Any, audited: AuditPolicy::Always }
}

fn nobody(verb: &'static str) -> Requirement {
    need(verb, &[], GrantSubject::Any)
}

fn named(name: impl Into<Vec<u8>>) -> GrantSubject {
    GrantSubject::Name(name.into())
}

pub(super) fn of_request(request: &Request) -> Requirement {
    let RequestProfile { verb, permission, audited, partition, .. } = request.profile();
    let log = partition.map_or(GrantSubject::Any, GrantSubject::Partition);
    let (rights, subject): (&[Right], _) = match permission {
        Permission::Any => (ANY, GrantSubject::Any),
        Permission::Observe => (&[Observe], GrantSubject::Any),
        Permission::SeeLog => (SEE_LOG, log),
        Permission::ReadLog => (&[ReadLogs], log),
        Permission::AppendLog => (&[AppendLogs], log),
        Permission::OwnLog => (&[OwnLogs], log),
        Permission::Admin => (&[Admin], GrantSubject::Any),
        Permission::OfCommand(command) => return Command::decode(command).map_or(nobody(verb), of_command),
        Permission::OfQuery(query) => return Query::decode(query).map_or(nobody(verb), of_query),
    };
    Requirement { verb, rights, subject, audited }
}

/// The core also checks that a lease is the client's own.
fn of_command(command: Command) -> Requirement {
    match command {
        Command::Put { key, .. } => need("set a key", &[WriteKeys], named(key)),
        Command::Delete { key, .. } => need("delete a key", &[WriteKeys], named(key)),
        Command::Grant { resource, .. } => need("hold a resource", &[WriteResources], named(resource)),
        Command::Join { group, .. } | Command::GiveBack { group, .. } => {
            need("hold tasks", &[WriteResources], named(group))
        }
        Command::Keep(_) => need("renew a lease", &[WriteResources], GrantSubject::Any),
        Command::Revoke(_) => Requirement {
            audited: AuditPolicy::ForAdmins,
            ..need("end a lease", &[WriteResources], GrantSubject::Any)
        },
        Command::CreateLog { name, .. } => own("create a log", named(name)),
        Command::AlterLog { log, .. } | Command::GrowLog { log, .. } => {
            own("alter a log", GrantSubject::Log(log))
        }
        Command::DeleteLog { log, .. } => own("delete a log", GrantSubject::Log(log)),
        Command::SealLog { log } => own("seal a log", GrantSubject::Log(log)),
        Command::Drain { .. } => admin("drain a node"),
        Command::Maintain { .. } => admin("announce a maintenance"),
        Command::Set { .. } => admin("change the settings of the cluster"),
        Command::Remove { .. } => admin("remove a node"),
        Command::Move { .. } | Command::Cancel(_) | Command::Freeze(_) => admin("direct moves"),
        Command::NameOrphans { .. } => admin("name orphans"),
        Command::ForgetState(_) => admin("give up a state"),
        Command::Skip(_) => admin("skip an entry"),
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

fn of_query(query: Query) -> Requirement {
    match query {
        // No key is empty. A watch begins with this query.
        Query::Get(key) if key.is_empty() => {
            need("ask for the version of the keys", &[ReadKeys], GrantSubject::Any)
        }
        Query::Get(key) | Query::List { prefix: key, .. } | Query::Changes { prefix: key, .. } => {
            need("read keys", &[ReadKeys], named(key))
        }
        Query::Resource(name) | Query::Free(name) | Query::Group { name, .. } => {
            need("see a resource", SEE_RESOURCE, named(name))
        }
        Query::Leases(_) => need("list the leases", SEE_RESOURCE, named("")),
        Query::Log(name) => need("open a log", SEE_LOG, named(name)),
        Query::LogById(log) | Query::Settled(log) => need("open a log", SEE_LOG, GrantSubject::Log(log)),
        Query::Growth => need("ask for added partitions", ANY, GrantSubject::Any),
        Query::Logs { .. } => need("list the logs", &[Observe], GrantSubject::Any),
        Query::Partitions(_) | Query::Nodes(_) | Query::FullNodes | Query::Progress(_) | Query::Fates(_) => {
            need("see the partition map", &[Observe], GrantSubject::Any)
        }
        Query::Accounts(_) => need("list rights and quotas", &[Admin], GrantSubject::Any),
    }
}
