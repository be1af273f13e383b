//! Access control: the permissions and quotas of clients.
//!
//! The consistent core only stores permissions, and each node checks requests against its own copy of them. The core
//! itself enforces only the rules that depend on its state, which are in [`crate::authorization`].
//!
//! A client is identified by the name in its TLS certificate or login, or by the [`PrincipalId`] that is derived from
//! that name.
//!
//! The order of fields and variants is part of the serialization format.

use crate::claim::Claim;
use crate::users::{UserChange, Users};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidelog_types::{Principal, PrincipalId};

/// The name of the account that holds the default quotas. A default applies to each client that does not have its own
/// limit for that quota.
pub const EVERY_CLIENT: &str = "*";
/// The maximum number of clients that have permissions or a quota, or are revoked.
const ACCOUNTS_MAX: usize = 4096;
/// The maximum number of grants per client.
pub const GRANTS_MAX: usize = 64;
/// The maximum length in bytes of the name or prefix in a grant, so that an account fits into one query response.
const PREFIX_BYTES_MAX: usize = 128;

/// A kind of access. No permission implies another, except for [`PermissionKind::Admin`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PermissionKind {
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
    /// See who holds the leases on resources and tasks.
    ReadResources,
    /// Acquire leases on resources and tasks.
    WriteResources,
    /// See the state of the cluster, but no records or keys.
    Observe,
    /// All permissions.
    Admin,
}

/// A permission for one name, or for all names that begin with a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "(u8, String)", into = "(u8, String)")]
pub struct Grant {
    /// The granted permission.
    pub permission: PermissionKind,
    /// The name or the prefix. An empty prefix covers all names. For [`PermissionKind::Observe`] and
    /// [`PermissionKind::Admin`] it is always empty.
    pub name: String,
    /// Whether `name` must match exactly, rather than as a prefix.
    pub is_exact: bool,
}

/// The bit that encodes [`Grant::is_exact`] in the byte that holds the permission.
const EXACT_BIT: u8 = 64;

impl Grant {
    /// Returns a grant for all names that begin with `prefix`.
    pub fn prefix(permission: PermissionKind, prefix: impl Into<String>) -> Grant {
        Grant { permission, name: prefix.into(), is_exact: false }
    }

    /// Returns a grant for exactly one name.
    pub fn exact(permission: PermissionKind, name: impl Into<String>) -> Grant {
        Grant { permission, name: name.into(), is_exact: true }
    }

    /// Whether the grant applies to `name`.
    pub fn covers(&self, name: &[u8]) -> bool {
        if self.is_exact { name == self.name.as_bytes() } else { name.starts_with(self.name.as_bytes()) }
    }
}

impl From<Grant> for (u8, String) {
    fn from(Grant { permission, name, is_exact }: Grant) -> (u8, String) {
        (permission as u8 | if is_exact { EXACT_BIT } else { 0 }, name)
    }
}

impl TryFrom<(u8, String)> for Grant {
    type Error = &'static str;

    fn try_from((code, name): (u8, String)) -> Result<Grant, Self::Error> {
        Ok(Grant {
            permission: postcard::from_bytes(&[code & !EXACT_BIT]).map_err(|_| "unknown permission")?,
            name,
            is_exact: code & EXACT_BIT != 0,
        })
    }
}

/// Formats the grant as the arguments of `tidelog acl grant`.
impl core::fmt::Display for Grant {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let arguments = match self.permission {
            PermissionKind::ReadLogs => "read --log",
            PermissionKind::AppendLogs => "append --log",
            PermissionKind::OwnLogs => "own --log",
            PermissionKind::ReadKeys => "read --key",
            PermissionKind::WriteKeys => "write --key",
            PermissionKind::ReadResources => "read --resource",
            PermissionKind::WriteResources => "write --resource",
            PermissionKind::Observe => return f.write_str("observe"),
            PermissionKind::Admin => return f.write_str("admin"),
        };
        write!(f, "{arguments}{} {:?}", if self.is_exact { "" } else { "s" }, self.name)
    }
}

/// The quantity that a per-client limit applies to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Quota {
    /// Connections to each shard.
    Connections,
    /// Bytes of requests and responses per second, at each shard.
    BytesPerSecond,
    /// Logs that the client has created.
    Logs,
    /// Partitions of the logs that the client has created.
    Partitions,
    /// Open sessions in each partition.
    Sessions,
    /// Keys whose last writer is the client.
    Keys,
    /// Leases, including memberships of task groups.
    Leases,
}

impl Quota {
    /// Returns the error message for a request that would exceed `limit`.
    pub fn exceeded_message(self, limit: u64) -> String {
        format!(
            "quota exceeded: this client's quota of {self} is {limit}. Reduce its usage, or raise the quota with \
             `tidelog quota set`"
        )
    }
}

impl core::fmt::Display for Quota {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Quota::Connections => "connections",
            Quota::BytesPerSecond => "bytes per second",
            Quota::Logs => "logs",
            Quota::Partitions => "partitions",
            Quota::Sessions => "sessions",
            Quota::Keys => "keys",
            Quota::Leases => "leases",
        })
    }
}

/// The permissions and the quotas of one client.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Account {
    /// The name in the client's certificate, or [`EVERY_CLIENT`].
    pub name: String,
    /// Whether the client is revoked, so that all its connections are rejected.
    pub revoked: bool,
    /// The client's permissions.
    pub grants: BTreeSet<Grant>,
    /// The client's own limits, which override the defaults.
    pub quotas: BTreeMap<Quota, u64>,
}

impl Account {
    /// Whether the client has `permission` for `name`. If `name` is `None`, a grant for any name is enough.
    pub fn has_permission(&self, permission: PermissionKind, name: Option<&[u8]>) -> bool {
        // Only admins have access to the log of Kafka consumer groups, even if a client's prefix grant covers its name.
        if name == Some(tidelog_types::LogName::GROUPS.as_bytes())
            && matches!(
                permission,
                PermissionKind::ReadLogs | PermissionKind::AppendLogs | PermissionKind::OwnLogs
            )
        {
            return self.has_permission(PermissionKind::Admin, None);
        }
        self.grants
            .iter()
            .any(|grant| grant.permission == permission && name.is_none_or(|name| grant.covers(name)))
    }

    /// Whether the client has `permission` for all names that begin with `prefix`.
    pub fn has_prefix_permission(&self, permission: PermissionKind, prefix: &[u8]) -> bool {
        self.grants
            .iter()
            .any(|grant| grant.permission == permission && !grant.is_exact && grant.covers(prefix))
    }
}

/// A change to an [`Account`]. Every change is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccountChange {
    /// Adds these grants, unless the client is revoked.
    Grant(Vec<Grant>),
    /// Removes exactly these grants.
    Withdraw(Vec<Grant>),
    /// Removes all grants, and rejects the client's connections from now on.
    Revoke,
    /// Ends a revocation. Every valid certificate with this name is accepted again.
    Reinstate,
    /// Sets limits. A value of `None` removes the limit.
    Limit(Vec<(Quota, Option<u64>)>),
}

/// The accounts of all clients, and the users. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Access {
    version: u64,
    accounts: Arc<BTreeMap<PrincipalId, Arc<Account>>>,
    /// Skipped by serde, because a snapshot stores the users in a separate section.
    #[serde(skip)]
    pub(crate) users: Users,
}

impl Access {
    /// The version of the partition map at the last change of an account or a user.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The clients that log in with a password.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Applies a change to the user `name`. `version` is the version that the partition map will have afterwards.
    pub(crate) fn change_user(
        &mut self,
        name: String,
        change: UserChange,
        version: u64,
    ) -> Result<(), String> {
        self.users.apply_change(name, change, version)?;
        self.version = version;
        Ok(())
    }

    /// The account of the client with this name.
    pub fn account(&self, name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(&PrincipalId::of(name)).filter(|account| account.name == name)
    }

    /// Returns the account of a client by its id.
    pub(crate) fn account_of(&self, client: PrincipalId) -> Option<&Arc<Account>> {
        self.accounts.get(&client)
    }

    /// Whether a client has an account.
    pub fn has_account(&self, client: PrincipalId) -> bool {
        self.accounts.contains_key(&client)
    }

    /// Returns the client's own limit for `quota`, or else the default for all clients.
    pub fn limit(&self, client: PrincipalId, quota: Quota) -> Option<u64> {
        let accounts = self.accounts.get(&client).into_iter().chain(self.account(EVERY_CLIENT));
        accounts.filter_map(|account| account.quotas.get(&quota).copied()).next()
    }

    /// Whether the client has permission to hold a lease on this resource or task group. [`PrincipalId::NONE`], which
    /// stands for a node or a client without TLS, always has.
    pub(crate) fn may_hold(
        &self,
        client: PrincipalId,
        (Claim::Resource(name) | Claim::Group(name)): &Claim,
    ) -> bool {
        let is_permitted = |account: &Arc<Account>| {
            account.has_permission(PermissionKind::WriteResources, Some(name.as_bytes()))
                || account.has_permission(PermissionKind::Admin, None)
        };
        client == PrincipalId::NONE || self.accounts.get(&client).is_some_and(is_permitted)
    }

    /// All accounts.
    pub fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.accounts_from(PrincipalId::NONE)
    }

    /// The accounts with an id of at least `first`, in the order of their ids.
    pub(crate) fn accounts_from(&self, first: PrincipalId) -> impl Iterator<Item = &Account> {
        self.accounts.range(first..).map(|(_, account)| &**account)
    }

    /// Applies a change to the account `name`. `version` is the version that the partition map will have afterwards.
    pub(crate) fn apply_change(
        &mut self,
        name: String,
        change: AccountChange,
        version: u64,
    ) -> Result<(), String> {
        // `EVERY_CLIENT` is not a valid client name, and is accepted only for setting the default quotas.
        if name != EVERY_CLIENT || !matches!(change, AccountChange::Limit(_)) {
            Principal::check_name(&name)?;
        }
        let id = PrincipalId::of(&name);
        let empty_account = Account { name: name.clone(), ..Account::default() };
        let mut account = match self.accounts.get(&id) {
            Some(existing) if existing.name == name => Account::clone(existing),
            Some(other) => {
                return Err(format!(
                    "the name {name} hashes to the same id as the existing client {}: choose another name",
                    other.name
                ));
            }
            None if self.accounts.len() < ACCOUNTS_MAX => empty_account.clone(),
            None => {
                return Err(format!("too many clients: the cluster has reached its limit of {ACCOUNTS_MAX}"));
            }
        };
        match change {
            AccountChange::Grant(_) if account.revoked => {
                return Err(format!(
                    "{name} is revoked: use a new name, or accept all its certificates again with `tidelog acl grant --reinstate`"
                ));
            }
            // One grant above the limit is enough for the check below to reject the change.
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
        let name_bytes_max = |permission| {
            if matches!(permission, PermissionKind::Observe | PermissionKind::Admin) {
                0
            } else {
                PREFIX_BYTES_MAX
            }
        };
        if account.grants.len() > GRANTS_MAX
            || account.grants.iter().any(|grant| {
                grant.name.len() > name_bytes_max(grant.permission) || grant.is_exact && grant.name.is_empty()
            })
        {
            return Err(format!(
                "a client can have at most {GRANTS_MAX} grants, each with a prefix or a non-empty name of at most \
                 {PREFIX_BYTES_MAX} bytes. The permissions observe and admin take no prefix or name"
            ));
        }
        let accounts = Arc::make_mut(&mut self.accounts);
        // An account that has become empty is not stored again, so it no longer counts against `ACCOUNTS_MAX`.
        accounts.remove(&id);
        accounts.extend((account != empty_account).then(|| (id, Arc::new(account))));
        self.version = version;
        Ok(())
    }
}
