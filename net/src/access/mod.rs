//! The gate that every client and every request passes: rights, revocations, and the quotas on connections and bytes.
//!
//! The shard that has the connection decides, by its node's copy of the consistent core. It writes the principal into
//! the request, where that matters later. So the principal travels with the request to other shards and into the log.
//!
//! A caller without TLS may do everything. The listener accepts one only where the configuration allows that.

mod needs;

use crate::audit;
use crate::wire::RefusalCode;
use core::time::Duration;
use needs::{GrantSubject, Requirement};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog::internal::roster::Roster;
use tidelog_connection::ProvenIdentity;
use tidelog_metadata::{Account, Command, Grant, PartitionLifecycle, PartitionMap, Quota, Right};
use tidelog_protocol::frame::{HEADER_BYTES, padded};
use tidelog_protocol::{
    AuditPolicy, Batch, Operation, Read, Request, RequestError, UnavailableReason, Write,
};
use tidelog_types::{DirectoryKey, Monotonic, Principal, PrincipalId};

/// A client may be this far ahead of its rate. It then pauses until half of that is left.
const BURST: Duration = Duration::from_millis(10);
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
    /// Whether its bytes count against a rate.
    pub(crate) fn has_rate(&self) -> bool {
        matches!(self.standing, CallerRights::Client { bytes_per_second: Some(_), .. })
    }
}

/// The permissions of a caller, as of the gate's last review.
#[derive(Debug)]
enum CallerRights {
    /// No right and no quota restricts it: a member, a client in `security.admins`, or anybody without TLS.
    Trusted,
    /// The node's copy of the rights is older than one that it has heard of.
    Unknown,
    Client {
        account: Arc<Account>,
        bytes_per_second: Option<u64>,
    },
}

/// One client's use of this shard.
#[derive(Debug, Default)]
struct ClientUsage {
    connections: u64,
    /// The time at which its rate has covered the bytes so far.
    paid_at: Monotonic,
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
    usage: BTreeMap<PrincipalId, ClientUsage>,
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

    /// Begins a review. Debts of bytes end, because the rates may have changed.
    pub(crate) fn begin_review(&mut self) {
        self.has_news = false;
        self.usage.values_mut().for_each(|usage| usage.paid_at = Monotonic(0));
    }

    // --- connections: each error is the reason why the connection must end ---------------------------------

    pub(crate) fn enter(
        &mut self,
        proven: Option<ProvenIdentity>,
        remote: SocketAddr,
    ) -> Result<Caller, (RefusalCode, String)> {
        let standing = self.rights_of(proven.as_ref()).map_err(|why| (RefusalCode::Denied, why))?;
        let id = match &proven {
            Some(ProvenIdentity { principal: Principal::Client(name), .. }) => PrincipalId::of(name),
            _ => PrincipalId::NONE,
        };
        let caller = Caller { proven, remote, id, standing, logged: BTreeSet::new() };
        self.check_connections(&caller, 1).map_err(|why| (RefusalCode::TooMany, why))?;
        self.usage.entry(id).or_default().connections += 1;
        Ok(caller)
    }

    pub(crate) fn leave(&mut self, caller: &Caller) {
        self.usage.entry(caller.id).and_modify(|usage| usage.connections -= 1);
    }

    /// Brings a caller's standing up to date.
    pub(crate) fn review(&self, caller: &mut Caller) -> Result<(), String> {
        match (&caller.standing, self.rights_of(caller.proven.as_ref())?) {
            // Its requests wait meanwhile, and the next review compares the rights.
            (_, CallerRights::Unknown) => return Ok(()),
            // Reads that wait would outlast their right.
            (CallerRights::Client { account: old, .. }, CallerRights::Client { account, .. })
                if !old.grants.is_subset(&account.grants) =>
            {
                return Err(format!("client {} has lost a right: connect again", account.name));
            }
            (_, standing) => caller.standing = standing,
        }
        self.check_connections(caller, 0)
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
            Some(map) => CallerRights::Client {
                account: account
                    .cloned()
                    .unwrap_or_else(|| Arc::new(tidelog_types::filled!(Account { name: name.clone() }))),
                bytes_per_second: map.access().limit(PrincipalId::of(name), Quota::BytesPerSecond),
            },
        })
    }

    fn check_connections(&self, caller: &Caller, more: u64) -> Result<(), String> {
        let map = self.map.as_ref().filter(|_| !matches!(caller.standing, CallerRights::Trusted));
        let wanted = self.usage.get(&caller.id).map_or(0, |usage| usage.connections) + more;
        match map.and_then(|map| map.access().limit(caller.id, Quota::Connections)) {
            Some(limit) if wanted > limit => Err(Quota::Connections.reached(limit)),
            _ => Ok(()),
        }
    }

    /// Forgets the clients that have neither a connection nor a debt.
    pub(crate) fn tick(&mut self, now: Monotonic) {
        self.usage.retain(|_, usage| usage.connections > 0 || usage.paid_at > now);
    }

    // --- requests ------------------------------------------------------------------------------------------

    /// Counts bytes against the caller's rate. Returns the time until which its connection must pause, if it must.
    #[inline]
    pub(crate) fn charge(&mut self, caller: &Caller, bytes: usize, now: Monotonic) -> Option<Monotonic> {
        let CallerRights::Client { bytes_per_second: Some(rate), .. } = caller.standing else { return None };
        let paid_at = &mut self.usage.get_mut(&caller.id)?.paid_at;
        *paid_at = now.max(*paid_at).after(Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate.max(1)));
        Some(paid_at.since(now)).filter(|debt| *debt > BURST).map(|debt| now.after(debt - BURST / 2))
    }

    /// Like [`Self::charge`], for the bytes that a run has saved on the frames of its appends.
    pub(crate) fn charge_run(&mut self, caller: &Caller, run: &Batch, now: Monotonic) -> Option<Monotonic> {
        let CallerRights::Client { bytes_per_second: Some(_), .. } = caller.standing else { return None };
        let frame_bytes = |payload: &[u8]| HEADER_BYTES + padded(payload.len());
        let alone: usize = run.records().map(frame_bytes).sum();
        self.charge(caller, alone.saturating_sub(frame_bytes(run.payload())), now)
    }

    /// Lets a request pass, and writes its principal into it.
    ///
    /// # Errors
    /// The answer to the request.
    #[inline]
    pub(crate) fn pass(&self, caller: &mut Caller, request: &mut Request) -> Result<(), RequestError> {
        if caller.proven.is_none() && matches!(request, Request::Write(Write::Append { .. })) {
            return Ok(());
        }
        self.judge(caller, request)
    }

    #[inline(never)]
    fn judge(&self, caller: &mut Caller, request: &mut Request) -> Result<(), RequestError> {
        let need = needs::of_request(request);
        let is_admin = match (&caller.standing, self.current_map()) {
            _ if need.rights.is_empty() && caller.proven.is_some() => {
                return Err(RequestError::Denied { why: format!("no client may {}", need.verb) });
            }
            (CallerRights::Trusted, _) => true,
            (CallerRights::Unknown, _) | (_, None) => return Err(not_yet("the newest rights of clients")),
            (CallerRights::Client { account, .. }, _) if account.has(Right::Admin, None) => true,
            (CallerRights::Client { account, .. }, Some(map)) => {
                check(account, &need, map).map(|()| false)?
            }
        };
        match need.audited {
            AuditPolicy::Never => {}
            AuditPolicy::ForAdmins if !is_admin || caller.id == PrincipalId::NONE => {}
            _ => self.audit(caller, &need, request),
        }
        match request {
            _ if caller.id == PrincipalId::NONE => {}
            Request::Write(Write::Append { by, .. }) => *by = caller.id,
            Request::Write(
                Write::OpenSession { key, .. }
                | Write::Operate {
                    operation: Operation::TakeOver { key, .. } | Operation::CloseSession { key, .. },
                    ..
                },
            ) => {
                *key = caller.id.session_key(*key);
            }
            Request::Write(Write::Command { command }) if !is_admin => {
                *command = Command::with_author(command, caller.id).into()
            }
            _ => {}
        }
        Ok(())
    }

    #[cold]
    fn audit(&self, caller: &mut Caller, need: &Requirement, request: &Request) {
        let details = match request {
            Request::Write(Write::Command { command }) => {
                Command::decode(command).iter().map(|it| format!("{it:?}")).collect()
            }
            Request::Read(Read::Export { partition, .. })
            | Request::Write(Write::Import { partition, .. })
            | Request::Read(Read::Records { partition, .. }) => {
                format!("partition {partition}")
            }
            Request::Write(write) => format!("{write:?}"),
            Request::Read(read) => format!("{read:?}"),
            Request::Admin(admin) => format!("{admin:?}"),
        };
        let name = self.map.as_ref().and_then(|map| name_of(&need.subject, map));
        let name = name.map_or(String::new(), |name| format!(" ({})", quoted(name)));
        let what = format!("{}{name}: {details:.DETAILS_MAX$}", need.verb);
        if caller.logged.len() >= LOGGED_MAX {
            caller.logged.clear();
        }
        if need.audited != AuditPolicy::Once || caller.logged.insert(what.clone()) {
            audit::allowed(caller.proven.as_ref(), caller.remote, &what);
        }
    }
}

/// Checks the rights of a client that is no admin.
fn check(account: &Account, need: &Requirement, map: &PartitionMap) -> Result<(), RequestError> {
    // For a log that this node does not know, any grant is enough. The core checks commands again, and only those who
    // could open the log have its random id.
    let name = name_of(&need.subject, map);
    let is_allowed = need.rights.iter().any(|right| account.has(*right, name));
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
    let may_know = matches!(need.subject, GrantSubject::Name(_))
        || needs::SEE_LOG.iter().any(|it| account.has(*it, name));
    let grant = Grant { right, prefix: name.filter(|_| may_know).map_or("PREFIX".into(), quoted) };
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
        GrantSubject::Name(name) => return Some(name),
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
