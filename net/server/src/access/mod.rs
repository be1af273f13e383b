//! The gate that every client and every request passes: rights, revocations and the audit.
//!
//! The shard that has the connection decides, by its node's copy of the consistent core. It writes the principal into
//! the request, where that matters later. So the principal travels with the request to other shards and into the log.
//!
//! A caller without TLS may do everything. The listener accepts one only where the configuration allows that.

pub(crate) mod gateway;
mod needs;

use crate::accounts::{AccountLimits, Rank};
use crate::audit::{self, Audit};
use core::time::Duration;
use needs::{GrantSubject, Requirement};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog::internal::roster::Roster;
use tidelog_connection::ProvenIdentity;
use tidelog_metadata::{
    Account, AccountChange, Command, Grant, PartitionLifecycle, PartitionMap, Query, Quota, Right,
};
use tidelog_protocol::{
    AuditPolicy, BusyReason, Cost, Operation, Read, Request, RequestError, UnavailableReason, Write,
};
use tidelog_types::{DirectoryKey, Principal, PrincipalId};

/// The longest command of a client that is no admin. The core would refuse a longer one, after every node has stored it.
const COMMAND_BYTES_MAX: usize = 64 << 10;
const AUDIT_IS_FULL: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(200), reason: BusyReason::Audit };
/// The most acts that a connection remembers to have logged.
const LOGGED_MAX: usize = 256;
/// The most bytes of a name in a message, and the most characters of a request in an audit line.
const QUOTED_BYTES_MAX: usize = 256;
const DETAILS_MAX: usize = 2048;

/// The other end of a client connection.
#[derive(Debug)]
pub(crate) struct Caller {
    proven: Option<ProvenIdentity>,
    remote: SocketAddr,
    id: PrincipalId,
    standing: CallerRights,
    logged: BTreeSet<String>,
}

impl Caller {
    /// The name of its account, or `None` without TLS.
    pub(crate) fn name(&self) -> Option<String> {
        self.principal().map(Principal::to_string)
    }

    fn principal(&self) -> Option<&Principal> {
        self.proven.as_ref().map(|proven| &proven.principal)
    }

    fn rank(&self) -> Rank {
        match &self.standing {
            CallerRights::Trusted => Rank::Admin,
            CallerRights::Client(account) if account.has(Right::Admin, None) => Rank::Admin,
            CallerRights::Client(account) if account.grants.is_empty() => Rank::Guest,
            CallerRights::Client(_) | CallerRights::Unknown => Rank::Client,
        }
    }
}

/// The permissions of a caller, as of the gate's last review.
#[derive(Debug)]
enum CallerRights {
    /// No right and no quota restricts it: a member, a client in `security.admins`, or anybody without TLS.
    Trusted,
    /// The node's copy of the rights is older than one that it has heard of.
    Unknown,
    Client(Arc<Account>),
}

/// The judge of a shard's clients.
#[derive(Debug, Default)]
pub(crate) struct AccessGate {
    admins: Vec<String>,
    /// The key of this node, whose program forwards requests as a client.
    pub(crate) own_key: Option<DirectoryKey>,
    roster: Roster,
    map: Option<Arc<PartitionMap>>,
    /// Whether the callers' standings may be outdated.
    has_news: bool,
}

impl AccessGate {
    pub(crate) fn new(admins: Vec<String>) -> AccessGate {
        AccessGate { admins, ..AccessGate::default() }
    }

    // --- the node's knowledge ------------------------------------------------------------------------------

    pub(crate) fn follow_map(&mut self, map: &Arc<PartitionMap>) {
        let before = self.current_map().map(|map| map.access().version());
        self.map = Some(Arc::clone(map));
        self.has_news |= self.own_key.is_some() && before != Some(map.access().version());
    }

    pub(crate) fn follow_roster(&mut self, roster: &Roster) {
        self.has_news |= self.own_key.is_some() && self.roster != *roster;
        self.roster.clone_from(roster);
    }

    /// The node's copy of the map, however old it is.
    pub(crate) fn map(&self) -> Option<&PartitionMap> {
        self.map.as_deref()
    }

    fn current_map(&self) -> Option<&PartitionMap> {
        self.map.as_deref().filter(|map| map.version() >= self.roster.access_version)
    }

    /// Whether every caller must be [reviewed](Self::review) before the next request.
    #[inline]
    pub(crate) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Like [`Self::has_news`], and counts the review as done.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    // --- connections: each error is the reason why the connection must end ---------------------------------

    pub(crate) fn enter(&self, proven: Option<ProvenIdentity>, remote: SocketAddr) -> Result<Caller, String> {
        let standing = self.rights_of(proven.as_ref())?;
        let id = match &proven {
            Some(ProvenIdentity { principal: Principal::Client(name), .. }) => PrincipalId::of(name),
            _ => PrincipalId::NONE,
        };
        Ok(Caller { proven, remote, id, standing, logged: BTreeSet::new() })
    }

    /// Brings a caller's standing up to date.
    pub(crate) fn review(&self, caller: &mut Caller) -> Result<(), String> {
        match (&caller.standing, self.rights_of(caller.proven.as_ref())?) {
            // Its requests wait meanwhile, and the next review compares the rights.
            (_, CallerRights::Unknown) => return Ok(()),
            // Reads that wait would outlast their right.
            (CallerRights::Client(old), CallerRights::Client(account))
                if !old.grants.is_subset(&account.grants) =>
            {
                return Err(format!("client {} has lost a right: connect again", account.name));
            }
            (_, standing) => caller.standing = standing,
        }
        Ok(())
    }

    fn rights_of(&self, proven: Option<&ProvenIdentity>) -> Result<CallerRights, String> {
        let name = match proven {
            None => return Ok(CallerRights::Trusted),
            Some(&ProvenIdentity { principal: Principal::Node(node), key }) => {
                let is_member =
                    key.is_some() && (key == self.own_key || self.roster.directory(node, key).is_some());
                return is_member.then_some(CallerRights::Trusted).ok_or_else(|| {
                    format!("the certificate of node {node} counts only for the running member with that id: use that of a client")
                });
            }
            Some(ProvenIdentity { principal: Principal::Client(name), .. }) => name,
        };
        let account = self.map.as_ref().and_then(|map| map.access().account(name));
        if account.is_some_and(|account| account.revoked) {
            return Err(format!("client {name} is revoked"));
        }
        Ok(match self.current_map() {
            _ if self.admins.contains(name) => CallerRights::Trusted,
            None => CallerRights::Unknown,
            Some(_) => CallerRights::Client(
                account
                    .cloned()
                    .unwrap_or_else(|| Arc::new(tidelog_types::filled!(Account { name: name.clone() }))),
            ),
        })
    }

    /// The terms of a caller's account.
    pub(crate) fn terms(&self, caller: &Caller) -> AccountLimits {
        let map = self.map.as_ref().filter(|_| !matches!(caller.standing, CallerRights::Trusted));
        let limit = |quota| map?.access().limit(caller.id, quota);
        AccountLimits {
            rank: caller.rank(),
            connections: limit(Quota::Connections),
            bytes_per_second: limit(Quota::BytesPerSecond),
        }
    }

    // --- requests ------------------------------------------------------------------------------------------

    /// Lets a request pass, writes its principal into it, and returns its cost.
    ///
    /// # Errors
    /// The answer to the request.
    #[inline(never)]
    pub(crate) fn pass(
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
        let (need, cost) =
            needs::of_request(request, self.map(), matches!(caller.principal(), Some(Principal::Node(_))));
        let is_admin = match (&caller.standing, self.current_map()) {
            _ if need.rights.is_empty() && caller.proven.is_some() => {
                return Err(RequestError::Denied { why: format!("no client may {}", need.verb) });
            }
            (CallerRights::Trusted, _) => true,
            (CallerRights::Unknown, _) | (_, None) => return Err(not_yet("the newest rights of clients")),
            (CallerRights::Client(account), _) if account.has(Right::Admin, None) => true,
            (CallerRights::Client(account), Some(map)) => check(account, &need, map).map(|()| false)?,
        };
        match need.audited {
            AuditPolicy::Never => {}
            AuditPolicy::ForAdmins if !is_admin || caller.id == PrincipalId::NONE => {}
            _ if is_admin => self.audit_admin(caller, &need, request),
            _ if audit
                .admit(caller.principal(), caller.remote, &self.act(&need), || details(request).concat()) => {
            }
            _ => return Err(AUDIT_IS_FULL),
        }
        match request {
            _ if caller.id == PrincipalId::NONE => {}
            Request::Write(Write::Append { by, .. }) => *by = caller.id,
            Request::Write(Write::OpenSession { key, .. }) => *key = caller.id.session_key(*key),
            Request::Write(Write::Operate { operation, by, .. }) => {
                *by = caller.id;
                if let Operation::TakeOver { key, .. } | Operation::CloseSession { key, .. } = operation {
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

    /// The words for a request in the audit.
    fn act(&self, need: &Requirement) -> String {
        let name = self.map.as_ref().and_then(|map| name_of(&need.subject, map));
        name.map_or(need.verb.into(), |name| format!("{} ({})", need.verb, quoted(name)))
    }

    #[cold]
    fn audit_admin(&self, caller: &mut Caller, need: &Requirement, request: &Request) {
        for details in details(request) {
            let what = format!("{}: {details}", self.act(need));
            if caller.logged.len() >= LOGGED_MAX {
                caller.logged.clear();
            }
            if need.audited != AuditPolicy::Once || caller.logged.insert(what.clone()) {
                audit::allowed(caller.principal(), caller.remote, &what);
            }
        }
    }
}

/// Describes a request in one text for each audit line. Each grant has its own, so that no filler can push one out of a line.
fn details(request: &Request) -> Vec<String> {
    let text = match request {
        Request::Write(Write::Command { command }) => match Command::decode(command) {
            Some(Command::Account { name, change }) => {
                let name = quoted(name.as_bytes());
                let each = |verb, grants: Vec<Grant>| {
                    grants
                        .iter()
                        .map(|it| {
                            format!("client {name} {verb} {:?}: {:.DETAILS_MAX$}", it.right, it.to_string())
                        })
                        .collect()
                };
                match change {
                    AccountChange::Grant(grants) => return each("gets", grants),
                    AccountChange::Withdraw(grants) => return each("loses", grants),
                    AccountChange::Limit(limits) => {
                        format!("client {name}: Limit({:?})", BTreeMap::from_iter(limits))
                    }
                    other => format!("client {name}: {other:?}"),
                }
            }
            // The audit must not have the value.
            Some(Command::RestoreKey { .. }) => "keys".into(),
            other => other.iter().map(|it| format!("{it:?}")).collect(),
        },
        Request::Read(Read::Export { partition, .. } | Read::Records { partition, .. })
        | Request::Write(Write::Import { partition, .. }) => format!("partition {partition}"),
        Request::Write(Write::Operate { partition, operation, .. }) => {
            format!("Operate {{ partition: {partition:?}, operation: {operation:?} }}")
        }
        Request::Write(write) => format!("{write:?}"),
        Request::Read(Read::Query { query, .. }) => {
            Query::decode(query).iter().map(|it| format!("{it:?}")).collect()
        }
        Request::Read(read) => format!("{read:?}"),
        Request::Admin(admin) => format!("{admin:?}"),
    };
    vec![format!("{text:.DETAILS_MAX$}")]
}

/// Checks the rights of a client that is no admin.
fn check(account: &Account, need: &Requirement, map: &PartitionMap) -> Result<(), RequestError> {
    // For a log that this node does not know, any grant is enough. The core checks commands again, and only those who
    // could open the log have its random id.
    let name = name_of(&need.subject, map);
    let is_allowed = need.rights.iter().any(|right| match &need.subject {
        GrantSubject::Prefix(prefix) => account.has_all(*right, prefix),
        _ => account.has(*right, name),
    });
    let right = match need.subject {
        GrantSubject::Partition(id) if name.is_none() && is_allowed => match map.lifecycle(id) {
            PartitionLifecycle::Deleted => return Err(RequestError::LogDeleted),
            PartitionLifecycle::Live => Right::Admin, // the core's own log
            _ => return Err(not_yet("the log of this partition")),
        },
        _ if is_allowed => return Ok(()),
        _ => need.rights[0],
    };
    // The name behind an id is told only to those who may know it.
    let may_know = matches!(need.subject, GrantSubject::Name(_) | GrantSubject::Prefix(_))
        || needs::SEE_LOG.iter().any(|it| account.has(*it, name));
    let is_exact = !matches!(need.subject, GrantSubject::Prefix(_));
    let grant = Grant { right, name: name.filter(|_| may_know).map_or("NAME".into(), quoted), is_exact };
    let place = if let GrantSubject::Partition(id) = need.subject {
        format!(" (partition {id})")
    } else {
        String::new()
    };
    let others = if need.rights.len() > 1 { ", and the others that would do" } else { "" };
    let why = format!(
        "client {} may not {}{place}: it lacks the right {grant}{others}. An admin can give it with `tidelog acl grant`",
        account.name, need.verb
    );
    Err(RequestError::Denied { why })
}

fn name_of<'a>(subject: &'a GrantSubject, map: &'a PartitionMap) -> Option<&'a [u8]> {
    let log = match subject {
        GrantSubject::Any => return None,
        GrantSubject::Name(name) | GrantSubject::Prefix(name) => return Some(name),
        GrantSubject::Partition(id) => map.held(*id)?.log,
        GrantSubject::Log(id) => *id,
    };
    Some(map.log(log)?.name.as_bytes())
}

fn quoted(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_BYTES_MAX)]).into_owned()
}

fn not_yet(what: &str) -> RequestError {
    RequestError::unavailable(
        UnavailableReason::Other,
        format!("it has not learned {what} from the consistent core yet"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_filler_pushes_a_grant_out_of_the_audit() {
        let filler = (0..40).map(|n| Grant::prefix(Right::ReadLogs, format!("{n:0120}")));
        let grants = Vec::from_iter(filler.chain([Grant::prefix(Right::Admin, "")]));
        for (change, verb) in
            [(AccountChange::Grant(grants.clone()), "gets"), (AccountChange::Withdraw(grants), "loses")]
        {
            let command = Command::Account { name: "friend".into(), change }.encode().into();
            assert_eq!(
                details(&Request::Write(Write::Command { command }))[40],
                format!("client friend {verb} Admin: admin")
            );
        }
    }
}
