//! Access control for every client connection and request: permissions, revocations and audit logging.
//!
//! The shard that owns the connection decides, based on its node's copy of the consistent core. A *grant* gives a
//! client one permission on a name or a name prefix. Where the client's principal matters later, the shard writes it
//! into the request, so that it travels with the request to other shards and into the log.
//!
//! A caller without TLS has all permissions. The listener accepts such a caller only if the configuration allows
//! plaintext.

pub(crate) mod gateway;
mod requirements;

use crate::accounts::{AccountLimits, Rank};
use crate::audit::{self, Audit};
use core::time::Duration;
use requirements::{GrantSubject, Requirement};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_connection::VerifiedIdentity;
use tidelog_metadata::{
    Account, AccountChange, Command, Grant, PartitionLifecycle, PartitionMap, PermissionKind, Query, Quota,
};
use tidelog_node::internal::peer_allowlist::PeerAllowlist;
use tidelog_protocol::{
    AuditPolicy, BusyReason, Cost, Operation, Read, Request, RequestError, UnavailableReason, Write,
};
use tidelog_types::{DirectoryKey, Principal, PrincipalId};

/// The maximum size of a command from a non-admin client. The consistent core would reject a larger command, but only
/// after every node had stored it.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// The error for a request that cannot be audited now, because its client has used up its audit lines for this period.
const AUDIT_BUSY: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(200), reason: BusyReason::Audit };
/// The maximum number of audited actions that a connection remembers for deduplication.
const AUDITED_ACTIONS_MAX: usize = 256;
/// The maximum bytes of a name quoted in a message, and the maximum characters of a request's details in an audit line.
const QUOTED_BYTES_MAX: usize = 256;
const DETAILS_CHARS_MAX: usize = 2048;

/// The identity and permissions of the other end of a client connection.
#[derive(Debug)]
pub(crate) struct Caller {
    identity: Option<VerifiedIdentity>,
    remote: SocketAddr,
    id: PrincipalId,
    permissions: CallerPermissions,
    /// The audit lines with [`AuditPolicy::Once`] that were already logged for this connection.
    audited_actions: BTreeSet<String>,
}

impl Caller {
    /// The name of the caller's account, or `None` without TLS.
    pub(crate) fn name(&self) -> Option<String> {
        self.principal().map(Principal::to_string)
    }

    fn principal(&self) -> Option<&Principal> {
        self.identity.as_ref().map(|identity| &identity.principal)
    }

    fn rank(&self) -> Rank {
        match &self.permissions {
            CallerPermissions::Trusted => Rank::Admin,
            CallerPermissions::Client(account) if account.has_permission(PermissionKind::Admin, None) => {
                Rank::Admin
            }
            CallerPermissions::Client(account) if account.grants.is_empty() => Rank::Guest,
            CallerPermissions::Client(_) | CallerPermissions::Unknown => Rank::Client,
        }
    }
}

/// The permissions of a caller, as of the last time the gate refreshed them.
#[derive(Debug)]
enum CallerPermissions {
    /// Not restricted by permissions or quotas: a cluster member, a client in `security.admins`, or any caller without
    /// TLS.
    Trusted,
    /// The node knows that its copy of the permissions is out of date.
    Unknown,
    /// A client with the grants that the consistent core stores for it.
    Client(Arc<Account>),
}

/// Authorizes the clients of a shard and their requests.
#[derive(Debug, Default)]
pub(crate) struct AccessGate {
    /// The clients in `security.admins`.
    admins: Vec<String>,
    /// The public key of this node's data directory, or `None` without TLS. It identifies the node when it forwards the
    /// application's requests as a client.
    pub(crate) local_key: Option<DirectoryKey>,
    /// The cluster's members with their directory keys, and the map version that last changed any permissions.
    allowlist: PeerAllowlist,
    /// The partition map, which also contains the grants and quotas of all clients.
    map: Option<Arc<PartitionMap>>,
    /// Whether the callers' cached permissions may be out of date.
    needs_refresh: bool,
}

impl AccessGate {
    pub(crate) fn new(admins: Vec<String>) -> AccessGate {
        AccessGate { admins, ..AccessGate::default() }
    }

    // --- the node's copy of the metadata -------------------------------------------------------------------

    pub(crate) fn set_map(&mut self, map: &Arc<PartitionMap>) {
        let old_version = self.current_map().map(|map| map.access().version());
        self.map = Some(Arc::clone(map));
        self.needs_refresh |= self.local_key.is_some() && old_version != Some(map.access().version());
    }

    pub(crate) fn set_allowlist(&mut self, allowlist: &PeerAllowlist) {
        self.needs_refresh |= self.local_key.is_some() && self.allowlist != *allowlist;
        self.allowlist.clone_from(allowlist);
    }

    /// The node's copy of the partition map, however stale it is.
    pub(crate) fn map(&self) -> Option<&PartitionMap> {
        self.map.as_deref()
    }

    /// The node's copy of the partition map, unless newer permissions are known to exist.
    fn current_map(&self) -> Option<&PartitionMap> {
        self.map.as_deref().filter(|map| map.version() >= self.allowlist.access_version)
    }

    /// Whether every caller must be [refreshed](Self::refresh) before the next request.
    #[inline]
    pub(crate) fn needs_refresh(&self) -> bool {
        self.needs_refresh
    }

    /// Like [`Self::needs_refresh`], but also clears the flag.
    pub(crate) fn take_needs_refresh(&mut self) -> bool {
        std::mem::take(&mut self.needs_refresh)
    }

    // --- connections: each error is the reason why the connection must be closed ---------------------------

    pub(crate) fn admit_caller(
        &self,
        identity: Option<VerifiedIdentity>,
        remote: SocketAddr,
    ) -> Result<Caller, String> {
        let permissions = self.permissions_of(identity.as_ref())?;
        let id = match &identity {
            Some(VerifiedIdentity { principal: Principal::Client(name), .. }) => PrincipalId::of(name),
            _ => PrincipalId::NONE,
        };
        Ok(Caller { identity, remote, id, permissions, audited_actions: BTreeSet::new() })
    }

    /// Brings a caller's cached permissions up to date.
    pub(crate) fn refresh(&self, caller: &mut Caller) -> Result<(), String> {
        match (&caller.permissions, self.permissions_of(caller.identity.as_ref())?) {
            // Keep the old permissions, so that the next refresh can compare them with the new permissions. In the
            // meantime, `authorize` rejects the caller's requests as unavailable.
            (_, CallerPermissions::Unknown) => return Ok(()),
            // Disconnect, because otherwise a pending read would outlive the permission that allowed it.
            (CallerPermissions::Client(old_account), CallerPermissions::Client(account))
                if !old_account.grants.is_subset(&account.grants) =>
            {
                return Err(format!("client {} had a permission revoked: reconnect", account.name));
            }
            (_, permissions) => caller.permissions = permissions,
        }
        Ok(())
    }

    fn permissions_of(&self, identity: Option<&VerifiedIdentity>) -> Result<CallerPermissions, String> {
        let name = match identity {
            None => return Ok(CallerPermissions::Trusted),
            Some(&VerifiedIdentity { principal: Principal::Node(node), key }) => {
                let is_member =
                    key.is_some() && (key == self.local_key || self.allowlist.directory(node, key).is_some());
                // During the bootstrap, a member may connect before this node knows any member.
                if !is_member && key.is_some() && self.allowlist.members.is_empty() {
                    return Ok(CallerPermissions::Unknown);
                }
                return is_member.then_some(CallerPermissions::Trusted).ok_or_else(|| {
                    format!("the certificate of node {node} can only be used by the running member with that id: use \
                         a client certificate")
                });
            }
            Some(VerifiedIdentity { principal: Principal::Client(name), .. }) => name,
        };
        let account = self.map.as_ref().and_then(|map| map.access().account(name));
        if account.is_some_and(|account| account.revoked) {
            return Err(format!("client {name} is revoked"));
        }
        Ok(match self.current_map() {
            _ if self.admins.contains(name) => CallerPermissions::Trusted,
            None => CallerPermissions::Unknown,
            Some(_) => CallerPermissions::Client(
                account
                    .cloned()
                    .unwrap_or_else(|| Arc::new(tidelog_types::filled!(Account { name: name.clone() }))),
            ),
        })
    }

    /// Returns the rank and the quotas of a caller's account.
    pub(crate) fn account_limits(&self, caller: &Caller) -> AccountLimits {
        let map = self.map.as_ref().filter(|_| !matches!(caller.permissions, CallerPermissions::Trusted));
        let limit = |quota| map?.access().limit(caller.id, quota);
        AccountLimits {
            rank: caller.rank(),
            connections: limit(Quota::Connections),
            bytes_per_second: limit(Quota::BytesPerSecond),
        }
    }

    // --- requests ------------------------------------------------------------------------------------------

    /// Authorizes and audits a request, writes the caller's principal into it, and returns its cost.
    ///
    /// # Errors
    /// The error to send in response to the request.
    pub(crate) fn authorize(
        &self,
        caller: &mut Caller,
        request: &mut Request,
        audit: &mut Audit,
    ) -> Result<Cost, RequestError> {
        if let Request::Write(Write::Command { command }) = request
            && command.len() > COMMAND_BYTES_MAX
            && caller.rank() < Rank::Admin
        {
            return Err(RequestError::TooLarge {
                bytes: command.len() as u64,
                limit: COMMAND_BYTES_MAX as u64,
            });
        }
        let (requirement, cost) = requirements::for_request(
            request,
            self.map(),
            matches!(caller.principal(), Some(Principal::Node(_))),
        );
        let is_admin = match (&caller.permissions, self.current_map()) {
            _ if requirement.permissions.is_empty() && caller.identity.is_some() => {
                return Err(RequestError::Denied { reason: format!("no client may {}", requirement.verb) });
            }
            (CallerPermissions::Trusted, _) => true,
            (CallerPermissions::Unknown, _) | (_, None) => {
                return Err(metadata_not_ready("the latest client permissions"));
            }
            (CallerPermissions::Client(account), _)
                if account.has_permission(PermissionKind::Admin, None) =>
            {
                true
            }
            (CallerPermissions::Client(account), Some(map)) => {
                check_permissions(account, &requirement, map).map(|()| false)?
            }
        };
        match requirement.audit_policy {
            AuditPolicy::Never => {}
            AuditPolicy::ForAdmins if !is_admin || caller.id == PrincipalId::NONE => {}
            _ if is_admin => self.audit_admin(caller, &requirement, request),
            // The guard writes the audit line. It fails if the client has too many distinct actions in this period.
            _ if audit.admit(
                caller.principal(),
                caller.remote,
                &self.describe_action(&requirement),
                || audit_details(request).concat(),
            ) => {}
            _ => return Err(AUDIT_BUSY),
        }
        // Write the principal into the request. Session keys are derived from it too, so that a client cannot use the
        // sessions of another client.
        match request {
            _ if caller.id == PrincipalId::NONE => {}
            Request::Write(Write::Append { principal, .. }) => *principal = caller.id,
            Request::Write(Write::OpenSession { key, .. }) => *key = caller.id.session_key(*key),
            Request::Write(Write::Operate { operation, principal, .. }) => {
                *principal = caller.id;
                if let Operation::AcquireWriter { key, .. } | Operation::CloseSession { key, .. } = operation
                {
                    *key = caller.id.session_key(*key);
                }
            }
            Request::Write(Write::Command { command }) if !is_admin => {
                *command = Command::with_author(command, caller.id).into()
            }
            _ => {}
        }
        Ok(cost)
    }

    /// Describes the action of a request for the audit log.
    fn describe_action(&self, requirement: &Requirement) -> String {
        let name = self.map.as_ref().and_then(|map| subject_name(&requirement.subject, map));
        name.map_or(requirement.verb.into(), |name| {
            format!("{} ({})", requirement.verb, truncated_name(name))
        })
    }

    /// Logs an admin's request. Unlike the lines of other clients, these lines are not rate-limited.
    fn audit_admin(&self, caller: &mut Caller, requirement: &Requirement, request: &Request) {
        for detail in audit_details(request) {
            let line = format!("{}: {detail}", self.describe_action(requirement));
            if caller.audited_actions.len() >= AUDITED_ACTIONS_MAX {
                caller.audited_actions.clear();
            }
            if requirement.audit_policy != AuditPolicy::Once || caller.audited_actions.insert(line.clone()) {
                audit::allowed(caller.principal(), caller.remote, &line);
            }
        }
    }
}

/// Describes a request, with one string per audit line. Each grant gets its own line, so that padding cannot hide a
/// grant by getting the line truncated.
fn audit_details(request: &Request) -> Vec<String> {
    let text = match request {
        Request::Write(Write::Command { command }) => match Command::decode(command) {
            Some(Command::Account { name, change }) => {
                let name = truncated_name(name.as_bytes());
                let line_per_grant = |verb, grants: Vec<Grant>| {
                    grants
                        .iter()
                        .map(|grant| {
                            format!(
                                "client {name} {verb} {:?}: {:.DETAILS_CHARS_MAX$}",
                                grant.permission,
                                grant.to_string()
                            )
                        })
                        .collect()
                };
                match change {
                    AccountChange::Grant(grants) => return line_per_grant("gets", grants),
                    AccountChange::Withdraw(grants) => return line_per_grant("loses", grants),
                    AccountChange::Limit(limits) => {
                        format!("client {name}: Limit({:?})", BTreeMap::from_iter(limits))
                    }
                    other => format!("client {name}: {other:?}"),
                }
            }
            // The value must not appear in the audit log.
            Some(Command::RestoreKey { .. }) => "keys".into(),
            other => other.iter().map(|command| format!("{command:?}")).collect(),
        },
        Request::Read(Read::Export { partition, .. } | Read::Records { partition, .. })
        | Request::Write(Write::Import { partition, .. }) => format!("partition {partition}"),
        Request::Write(Write::Operate { partition, operation, .. }) => {
            format!("Operate {{ partition: {partition:?}, operation: {operation:?} }}")
        }
        Request::Write(write) => format!("{write:?}"),
        Request::Read(Read::Query { query, .. }) => {
            Query::decode(query).iter().map(|query| format!("{query:?}")).collect()
        }
        Request::Read(read) => format!("{read:?}"),
        Request::Admin(admin) => format!("{admin:?}"),
    };
    vec![format!("{text:.DETAILS_CHARS_MAX$}")]
}

/// Checks the permissions of a non-admin client.
fn check_permissions(
    account: &Account,
    requirement: &Requirement,
    map: &PartitionMap,
) -> Result<(), RequestError> {
    // For a log that this node does not know, a grant for any name is enough. The consistent core checks commands
    // again, and only clients that were allowed to open the log know its random id.
    let name = subject_name(&requirement.subject, map);
    let is_allowed = requirement.permissions.iter().any(|permission| match &requirement.subject {
        GrantSubject::Prefix(prefix) => account.has_prefix_permission(*permission, prefix),
        _ => account.has_permission(*permission, name),
    });
    let missing_permission = match requirement.subject {
        GrantSubject::Partition(id) if name.is_none() && is_allowed => match map.lifecycle(id) {
            PartitionLifecycle::Deleted => return Err(RequestError::LogDeleted),
            PartitionLifecycle::Live => PermissionKind::Admin, // the consistent core's own log
            _ => return Err(metadata_not_ready("this partition's metadata")),
        },
        _ if is_allowed => return Ok(()),
        _ => requirement.permissions[0],
    };
    // Reveal the name that belongs to an id only to clients that are allowed to see it.
    let may_see_name = matches!(requirement.subject, GrantSubject::Name(_) | GrantSubject::Prefix(_))
        || requirements::SEE_LOG.iter().any(|permission| account.has_permission(*permission, name));
    let is_exact = !matches!(requirement.subject, GrantSubject::Prefix(_));
    let grant = Grant {
        permission: missing_permission,
        name: name.filter(|_| may_see_name).map_or("NAME".into(), truncated_name),
        is_exact,
    };
    let partition_suffix = if let GrantSubject::Partition(id) = requirement.subject {
        format!(" (partition {id})")
    } else {
        String::new()
    };
    let alternatives =
        if requirement.permissions.len() > 1 { " (or an alternative that allows this)" } else { "" };
    let reason = format!(
        "client {} may not {}{partition_suffix}: missing permission {grant}{alternatives}. An admin can grant it with \
         `tidelog acl grant`",
        account.name, requirement.verb
    );
    Err(RequestError::Denied { reason })
}

/// Returns the name that a grant must cover, or `None` if any name will do or `map` does not contain the log.
fn subject_name<'a>(subject: &'a GrantSubject, map: &'a PartitionMap) -> Option<&'a [u8]> {
    let log = match subject {
        GrantSubject::Any => return None,
        GrantSubject::Name(name) | GrantSubject::Prefix(name) => return Some(name),
        GrantSubject::Partition(id) => map.entry(*id)?.log,
        GrantSubject::Log(id) => *id,
    };
    Some(map.log(log)?.name.as_bytes())
}

fn truncated_name(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_BYTES_MAX)]).into_owned()
}

fn metadata_not_ready(missing: &str) -> RequestError {
    RequestError::unavailable(
        UnavailableReason::Other,
        format!("this node has not received {missing} from the consistent core yet"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: every bootstrap with TLS logged rejections of its own members.
    #[test]
    fn node_certificate_waits_until_the_members_are_known() {
        let key = Some(DirectoryKey([7; 32]));
        let identity = VerifiedIdentity { principal: Principal::Node(tidelog_types::NodeId(2)), key };
        let mut gate = AccessGate::default();
        let mut caller = gate.admit_caller(Some(identity), ([127, 0, 0, 1], 1).into()).unwrap();
        assert!(matches!(caller.permissions, CallerPermissions::Unknown));
        gate.allowlist
            .members
            .insert(tidelog_types::NodeId(1), (tidelog_types::Incarnation::default(), None));
        assert!(gate.refresh(&mut caller).is_err());
    }

    #[test]
    fn padding_cannot_hide_grant_from_audit_log() {
        // Together, these 40 long grants exceed `DETAILS_CHARS_MAX`. The admin grant follows them, at index 40.
        let filler = (0..40).map(|n| Grant::prefix(PermissionKind::ReadLogs, format!("{n:0120}")));
        let grants = Vec::from_iter(filler.chain([Grant::prefix(PermissionKind::Admin, "")]));
        for (change, verb) in
            [(AccountChange::Grant(grants.clone()), "gets"), (AccountChange::Withdraw(grants), "loses")]
        {
            let command = Command::Account { name: "friend".into(), change }.encode().into();
            assert_eq!(
                audit_details(&Request::Write(Write::Command { command }))[40],
                format!("client friend {verb} Admin: admin")
            );
        }
    }
}
