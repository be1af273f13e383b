//! The rights and quotas of clients.
//!
//! The core only stores rights. Each node checks requests against its own copy. The core itself enforces the rules that
//! depend on its state: the owners of leases, and the quotas and [shares](Share) of logs, keys and leases.
//!
//! The order of fields and variants is part of the format.

use crate::keys::size;
use crate::leases::{self, Claim};
use crate::{Command, Core, LEASES_MAX, RESOURCES_MAX, SPACE_BYTES_MAX, Share};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Principal, PrincipalId};

/// The name under which the quota of all clients is kept, for each limit that they do not have themselves.
pub const EVERY_CLIENT: &str = "*";
/// Most clients that have rights or a quota, or are revoked.
const ACCOUNTS_MAX: usize = 4096;
/// Most grants of one client.
pub const GRANTS_MAX: usize = 64;
/// Most bytes of the name in a grant. An account fits into an answer.
const PREFIX_BYTES_MAX: usize = 128;

/// A kind of access. Only [`Right::Admin`] includes others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Right {
    /// Read records, and query state machines.
    ReadLogs,
    /// Append records, and open sessions.
    AppendLogs,
    /// Create, alter, trim, seal, fence and delete logs, and set their cursors.
    OwnLogs,
    /// Get, list and watch keys.
    ReadKeys,
    /// Set and delete keys.
    WriteKeys,
    /// See who holds resources and tasks.
    ReadResources,
    /// Hold resources and tasks.
    WriteResources,
    /// See the state of the cluster, without records and keys.
    Observe,
    /// Everything.
    Admin,
}

/// A right for one name, or for all names that begin with a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "(u8, String)", into = "(u8, String)")]
pub struct Grant {
    /// The right.
    pub right: Right,
    /// The name or the prefix. An empty prefix covers all names. [`Right::Observe`] and [`Right::Admin`] have no other.
    pub name: String,
    /// Whether the grant covers only this name.
    pub is_exact: bool,
}

/// The bit for [`Grant::is_exact`] in the number of a right.
const EXACT: u8 = 64;

impl Grant {
    /// Returns a right for all names that begin with `prefix`.
    pub fn prefix(right: Right, prefix: impl Into<String>) -> Grant {
        Grant { right, name: prefix.into(), is_exact: false }
    }

    /// Returns a right for one name.
    pub fn exact(right: Right, name: impl Into<String>) -> Grant {
        Grant { right, name: name.into(), is_exact: true }
    }

    /// Whether the grant is for this name.
    pub fn covers(&self, name: &[u8]) -> bool {
        if self.is_exact { name == self.name.as_bytes() } else { name.starts_with(self.name.as_bytes()) }
    }
}

impl From<Grant> for (u8, String) {
    fn from(Grant { right, name, is_exact }: Grant) -> (u8, String) {
        (right as u8 | if is_exact { EXACT } else { 0 }, name)
    }
}

impl TryFrom<(u8, String)> for Grant {
    type Error = postcard::Error;

    fn try_from((code, name): (u8, String)) -> postcard::Result<Grant> {
        Ok(Grant { right: postcard::from_bytes(&[code & !EXACT])?, name, is_exact: code & EXACT != 0 })
    }
}

/// The grant as the arguments of `tidelog acl grant`.
impl core::fmt::Display for Grant {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let words = match self.right {
            Right::ReadLogs => "read --log",
            Right::AppendLogs => "append --log",
            Right::OwnLogs => "own --log",
            Right::ReadKeys => "read --key",
            Right::WriteKeys => "write --key",
            Right::ReadResources => "read --resource",
            Right::WriteResources => "write --resource",
            Right::Observe => return f.write_str("observe"),
            Right::Admin => return f.write_str("admin"),
        };
        write!(f, "{words}{} {:?}", if self.is_exact { "" } else { "s" }, self.name)
    }
}

/// The subject of a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Quota {
    /// Connections to each shard.
    Connections,
    /// Bytes of requests and answers per second, at each shard.
    BytesPerSecond,
    /// Logs that the client has created.
    Logs,
    /// The partitions of these logs.
    Partitions,
    /// Open sessions in each partition.
    Sessions,
    /// Keys that the client has written last.
    Keys,
    /// Leases, including memberships of groups.
    Leases,
}

impl Quota {
    /// The words for the refusal of a request that would exceed `limit`.
    pub fn reached(self, limit: u64) -> String {
        format!(
            "this client's quota of {self} is {limit}, and is reached: free some, or raise it with `tidelog quota set`"
        )
    }
}

impl core::fmt::Display for Quota {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Quota::Connections => "connections",
            Quota::BytesPerSecond => "bytes a second",
            Quota::Logs => "logs",
            Quota::Partitions => "partitions",
            Quota::Sessions => "sessions",
            Quota::Keys => "keys",
            Quota::Leases => "leases",
        })
    }
}

/// The rights and the limits of one client.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Account {
    /// The name in the client's certificate, or [`EVERY_CLIENT`].
    pub name: String,
    /// Whether every connection of the client is refused.
    pub revoked: bool,
    /// Its rights.
    pub grants: BTreeSet<Grant>,
    /// Its own limits.
    pub quotas: BTreeMap<Quota, u64>,
}

impl Account {
    /// Whether the client has a right for this name. With `None`, a right for any name is enough.
    pub fn has(&self, right: Right, name: Option<&[u8]>) -> bool {
        if name == Some(tidelog_types::LogName::GROUPS.as_bytes())
            && matches!(right, Right::ReadLogs | Right::AppendLogs | Right::OwnLogs)
        {
            return self.has(Right::Admin, None);
        }
        self.grants.iter().any(|grant| grant.right == right && name.is_none_or(|name| grant.covers(name)))
    }

    /// Whether the client has a right for all names that begin with `prefix`.
    pub fn has_all(&self, right: Right, prefix: &[u8]) -> bool {
        self.grants.iter().any(|grant| grant.right == right && !grant.is_exact && grant.covers(prefix))
    }
}

/// A change of an [`Account`]. Each can be repeated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccountChange {
    /// Adds rights, unless the client is revoked.
    Grant(Vec<Grant>),
    /// Removes exactly these grants.
    Withdraw(Vec<Grant>),
    /// Removes all rights, and refuses the client's connections.
    Revoke,
    /// Ends a revocation. Every valid certificate with this name is accepted again.
    Reinstate,
    /// Sets limits. `None` removes one.
    Limit(Vec<(Quota, Option<u64>)>),
}

/// All accounts. A copy is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Access {
    version: u64,
    accounts: Arc<BTreeMap<PrincipalId, Arc<Account>>>,
}

impl Access {
    /// The version of the map that has changed an account last.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The account of the client with this name.
    pub fn account(&self, name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(&PrincipalId::of(name)).filter(|account| account.name == name)
    }

    /// Whether a client has an account.
    pub fn knows(&self, client: PrincipalId) -> bool {
        self.accounts.contains_key(&client)
    }

    /// A client's own limit, or else that of every client.
    pub fn limit(&self, client: PrincipalId, quota: Quota) -> Option<u64> {
        let accounts = self.accounts.get(&client).into_iter().chain(self.account(EVERY_CLIENT));
        accounts.filter_map(|account| account.quotas.get(&quota).copied()).next()
    }

    /// Whether a client has the right to hold a lease.
    pub(crate) fn may_hold(
        &self,
        client: PrincipalId,
        (Claim::Resource(name) | Claim::Group(name)): &Claim,
    ) -> bool {
        let has_right = |it: &Arc<Account>| {
            it.has(Right::WriteResources, Some(name.as_bytes())) || it.has(Right::Admin, None)
        };
        client == PrincipalId::NONE || self.accounts.get(&client).is_some_and(has_right)
    }

    /// All accounts.
    pub fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.from(PrincipalId::NONE)
    }

    /// The accounts from this id on.
    pub(crate) fn from(&self, first: PrincipalId) -> impl Iterator<Item = &Account> {
        self.accounts.range(first..).map(|(_, account)| &**account)
    }

    /// Changes an account in the map that will have `version`.
    pub(crate) fn change(&mut self, name: String, change: AccountChange, version: u64) -> Result<(), String> {
        if name != EVERY_CLIENT || !matches!(change, AccountChange::Limit(_)) {
            Principal::check_name(&name)?;
        }
        let id = PrincipalId::of(&name);
        let empty = Account { name: name.clone(), ..Account::default() };
        let mut account = match self.accounts.get(&id) {
            Some(known) if known.name == name => Account::clone(known),
            Some(other) => {
                return Err(format!("{name} has the same id as {}: choose another name", other.name));
            }
            None if self.accounts.len() < ACCOUNTS_MAX => empty.clone(),
            None => return Err(format!("there are {ACCOUNTS_MAX} clients, as many as there may be")),
        };
        match change {
            AccountChange::Grant(_) if account.revoked => {
                return Err(format!(
                    "{name} is revoked: use a new name, or accept all its certificates again with `tidelog acl reinstate`"
                ));
            }
            AccountChange::Grant(grants) => account.grants.extend(grants.into_iter().take(GRANTS_MAX + 1)),
            AccountChange::Withdraw(grants) => account.grants.retain(|grant| !grants.contains(grant)),
            AccountChange::Revoke => (account.revoked, account.grants) = (true, BTreeSet::new()),
            AccountChange::Reinstate => account.revoked = false,
            AccountChange::Limit(limits) => {
                for (quota, limit) in limits {
                    account.quotas.remove(&quota);
                    account.quotas.extend(limit.map(|limit| (quota, limit)));
                }
            }
        }
        let longest =
            |right| if matches!(right, Right::Observe | Right::Admin) { 0 } else { PREFIX_BYTES_MAX };
        if account.grants.len() > GRANTS_MAX
            || account
                .grants
                .iter()
                .any(|it| it.name.len() > longest(it.right) || it.is_exact && it.name.is_empty())
        {
            return Err(format!(
                "a client has at most {GRANTS_MAX} grants, with prefixes of at most {PREFIX_BYTES_MAX} bytes, or names of 1 to as many. The rights observe and admin have neither"
            ));
        }
        let accounts = Arc::make_mut(&mut self.accounts);
        accounts.remove(&id);
        accounts.extend((account != empty).then(|| (id, Arc::new(account))));
        self.version = version;
        Ok(())
    }
}

/// Each partition needs an election when it is created, and when its leader fails. Only an admin knows how many the hosts can bear.
const PARTITIONS_WITHOUT_QUOTA: u64 = 1024;

/// The number of things that each client owns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OwnershipCounts(BTreeMap<PrincipalId, u64>);

impl OwnershipCounts {
    pub(crate) fn count(&mut self, owner: PrincipalId, step: i64) {
        match self.by(owner).saturating_add_signed(step) {
            0 => self.0.remove(&owner),
            count => self.0.insert(owner, count),
        };
    }

    fn by(&self, owner: PrincipalId) -> u64 {
        self.0.get(&owner).copied().unwrap_or(0)
    }
}

/// Checks a client's command against the owners and the quotas in the state. The error is the reason of the denial.
pub(crate) fn check(
    Core { map, keys, leases, .. }: &Core,
    by: PrincipalId,
    command: &Command,
) -> Result<(), String> {
    if by == PrincipalId::NONE {
        return Ok(());
    }
    let access = map.access();
    let within = |owner, quota, wanted: &dyn Fn() -> u64| match access.limit(owner, quota) {
        Some(limit) if wanted() > limit => Err(quota.reached(limit)),
        _ => Ok(()),
    };
    let uses = |id: u64| match leases.leases.get(&leases::key(id)) {
        Some(lease) if lease.owner != by => Err(format!("lease {id} belongs to another principal")),
        _ => Ok(()),
    };
    // A quota replaces the client's fair share, but does not open the reserve.
    let shares = |what: &str,
                  quota: Option<Quota>,
                  own: &dyn Fn() -> u64,
                  more: u64,
                  [used, capacity]: [u64; 2]| {
        // Most requests would be fair even if the client had everything, so its rows need not be counted.
        let all = Share { own: used + more, used: used + more, capacity: Share::unreserved(capacity) };
        let has_quota = || quota.is_some_and(|quota| access.limit(by, quota).is_some());
        if more == 0
            || all.may_keep()
            || has_quota() && all.used <= all.capacity
            || (Share { own: own() + more, ..all }).may_keep()
        {
            return Ok(());
        }
        Err(format!(
            "this client has {} {what}, and {more} more would exceed its share: {used} of {capacity} are in use, and the rest is kept for others. Free some",
            own()
        ))
    };
    let claims = |claim: Claim, holder: &str, tasks: u32| match leases.held_by(&claim, holder) {
        _ if !access.may_hold(by, &claim) => Err("this client may not hold the resource".into()),
        Some(id) => uses(id),
        None => {
            within(by, Quota::Leases, &|| leases.owned.by(by) + 1)?;
            shares("leases", Some(Quota::Leases), &|| leases.owned.by(by), 1, [leases.count, LEASES_MAX])?;
            let (more, quota) = (
                leases.free_resources(&claim, tasks),
                matches!(claim, Claim::Resource(_)).then_some(Quota::Leases),
            );
            shares(
                "resources and tasks",
                quota,
                &|| leases.held.by_owner.by(by),
                more,
                [leases.held.count, RESOURCES_MAX],
            )
        }
    };
    let logs_of = |owner| map.logs().filter(move |log| log.owner == owner);
    let adds_partitions = |owner, more: u32| {
        let own = || logs_of(owner).map(|log| u64::from(log.partitions.len())).sum();
        within(owner, Quota::Partitions, &|| own() + u64::from(more))?;
        if access.limit(owner, Quota::Partitions).is_none()
            && own() + u64::from(more) > PARTITIONS_WITHOUT_QUOTA
        {
            return Err(format!(
                "a client without a quota of partitions may have {PARTITIONS_WITHOUT_QUOTA}. An admin can give it more with `tidelog quota set`"
            ));
        }
        shares(
            "partitions",
            Some(Quota::Partitions),
            &own,
            more.into(),
            [map.partitions() as u64, PARTITIONS_MAX],
        )
    };
    match command {
        Command::Put { key, value, lease, .. } => {
            uses(*lease)?;
            let before = keys.values.get(key);
            if before.is_none_or(|it| it.owner != by) {
                within(by, Quota::Keys, &|| keys.owned.by(by) + 1)?;
            }
            let more = size(key, value).saturating_sub(before.map_or(0, |it| size(key, &it.bytes)));
            shares(
                "bytes of keys and values",
                None,
                &|| keys.owned_bytes.by(by),
                more,
                [keys.bytes(), SPACE_BYTES_MAX],
            )
        }
        Command::Grant { resource, holder, .. } => claims(Claim::Resource(resource.clone()), holder, 1),
        Command::Join { group, holder, tasks, .. } => claims(Claim::Group(group.clone()), holder, *tasks),
        Command::Keep(ids) => ids.iter().take(crate::ITEMS_MAX).try_for_each(|id| uses(*id)),
        Command::Revoke(id) => uses(*id),
        Command::GiveBack { group, task, token } => {
            let task = leases.groups.get(group.as_bytes()).and_then(|group| group.tasks.get(*task as usize));
            task.filter(|task| task.token == *token).map_or(Ok(()), |task| uses(task.lease))
        }
        Command::CreateLog { name, spec, .. } | Command::CreateTopic { name, spec, .. }
            if map.log_named(name).is_none() =>
        {
            within(by, Quota::Logs, &|| logs_of(by).count() as u64 + 1)
                .and(adds_partitions(by, spec.partitions))
        }
        Command::AlterLog { log, .. }
        | Command::GrowLog { log, .. }
        | Command::AlterTopic { log, .. }
        | Command::DeleteLog { log, .. }
        | Command::SealLog { log } => {
            let Some(log) = map.log(*log) else { return Ok(()) };
            // The node that took the command may not have known the name of the log yet.
            if !access.accounts.get(&by).is_some_and(|it| it.has(Right::OwnLogs, Some(log.name.as_bytes()))) {
                return Err("this client does not own the log".into());
            }
            match command {
                Command::AlterLog { spec, .. } | Command::GrowLog { spec, .. }
                    if spec.partitions > log.partitions.len() =>
                {
                    // Another client's log passes to this one as a whole.
                    adds_partitions(
                        by,
                        spec.partitions - if log.owner == by { log.partitions.len() } else { 0 },
                    )
                }
                _ => Ok(()),
            }
        }
        _ => Ok(()),
    }
}
