//! Permissions, resource accounts and audit logging for the clients of another protocol, such as Kafka's. The gateway
//! for that protocol uses the node's own handles, which have all permissions, so it must check its clients here.
//!
//! A [`PortGate`] does for the gateway's port what the client server does for the native port: it checks permissions,
//! and charges each client's memory and CPU time to the account of the name in its certificate or login.

use super::{AccessGate, Caller, CallerPermissions, Rank, metadata_not_ready, truncated_name};
use crate::accounts::{AccountId, Accounts, Pool, PoolUsage};
use crate::audit::Audit;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_connection::VerifiedIdentity;
use tidelog_metadata::{Access, PermissionKind, User};
use tidelog_node::internal::engine::CatalogView;
use tidelog_protocol::{Cost, Request, RequestError};
use tidelog_types::{Monotonic, Principal, PrincipalId};

/// Access control and resource accounting for one gateway port.
#[derive(Debug)]
pub struct PortGate {
    gate: AccessGate,
    accounts: Accounts,
    audit: Audit,
}

/// The way in which the client of a connection has authenticated.
#[derive(Debug)]
pub enum PortIdentity {
    /// It has not authenticated, and has all permissions.
    Anonymous,
    /// It has presented a certificate.
    Certificate(VerifiedIdentity),
    /// It has logged in as this user.
    User(Arc<User>),
}

/// A client connection that the gate has admitted.
#[derive(Debug)]
pub struct PortClient {
    caller: Caller,
    account: AccountId,
    /// The user as of the login, if the client has logged in with a password.
    user: Option<Arc<User>>,
}

impl PortClient {
    /// The id under which the client owns what it creates.
    pub fn id(&self) -> PrincipalId {
        self.caller.id
    }
}

impl PortGate {
    /// Creates a gate. `bytes_max` bounds the memory of all requests and responses.
    pub fn new(admins: Vec<String>, bytes_max: usize) -> PortGate {
        PortGate {
            gate: AccessGate::new(admins),
            accounts: Accounts::new(bytes_max),
            audit: Audit::default(),
        }
    }

    /// Updates the gate's clock and its copy of the permissions.
    pub fn update(&mut self, now: Monotonic, view: CatalogView) {
        (self.accounts.now, self.gate.map, self.gate.allowlist.access_version) =
            (now, view.map, view.access_version);
        self.audit.tick(now);
    }

    /// Returns the users and their accounts, unless the node knows that its copy of them is outdated.
    pub fn current_access(&self) -> Option<Access> {
        self.gate.current_map().map(|map| map.access().clone())
    }

    /// Admits a connection. A non-admin client may have at most as many connections as the port has left, which is
    /// `free_connections`, so that a single client cannot take them all.
    ///
    /// # Errors
    /// The reason why the connection must be closed.
    pub fn connect(
        &mut self,
        identity: PortIdentity,
        remote: SocketAddr,
        free_connections: u64,
    ) -> Result<PortClient, String> {
        let (identity, user) = match identity {
            PortIdentity::Anonymous => (None, None),
            PortIdentity::Certificate(identity) => (Some(identity), None),
            PortIdentity::User(user) => (
                Some(VerifiedIdentity { principal: Principal::Client(user.name.clone()), key: None }),
                Some(user),
            ),
        };
        let caller = self.gate.admit_caller(identity, remote)?;
        let mut limits = self.gate.account_limits(&caller);
        if limits.rank < Rank::Admin {
            limits.connections = Some(limits.connections.unwrap_or(free_connections).min(free_connections));
        }
        let client = PortClient { account: self.accounts.connect(caller.name(), limits), caller, user };
        let Some(limit) = self.accounts.exceeded_connections(client.account) else { return Ok(client) };
        self.disconnect(&client);
        Err(format!(
            "{} has reached its limit of {limit} connections",
            client.caller.name().unwrap_or_default()
        ))
    }

    /// Records that a connection was closed.
    pub fn disconnect(&mut self, client: &PortClient) {
        self.accounts.disconnect(client.account);
        self.accounts.remove_unused();
    }

    /// Writes to the audit log why a connection or a request was rejected.
    pub fn audit_rejection(&mut self, client: Option<&PortClient>, remote: SocketAddr, reason: &str) {
        self.audit.log_rejection(client.and_then(|client| client.caller.principal()), remote, reason);
    }

    /// Brings a client's permissions and quotas up to date.
    ///
    /// # Errors
    /// The reason why its connection must be closed.
    pub fn refresh(&mut self, client: &mut PortClient) -> Result<(), String> {
        if let Some(user) = &client.user {
            let current = self.gate.map().and_then(|map| map.access().users().get(&user.name));
            if current.is_none_or(|current| current.created_version != user.created_version) {
                return Err(format!("user {} was removed", user.name));
            }
        }
        self.gate.refresh(&mut client.caller)?;
        self.accounts.set_limits(client.account, self.gate.account_limits(&client.caller));
        match (&client.caller.permissions, self.gate.current_map()) {
            (CallerPermissions::Trusted, _) | (_, Some(_)) => Ok(()),
            _ => Err(metadata_not_ready("the latest client permissions").to_string()),
        }
    }

    /// Whether a client has a permission on `name`, or on any name if `name` is `None`.
    pub fn has_permission(
        &self,
        client: &PortClient,
        permission: PermissionKind,
        name: Option<&str>,
    ) -> bool {
        client.caller.rank() == Rank::Admin
            || matches!(&client.caller.permissions, CallerPermissions::Client(account) if account.has_permission(permission, name.map(str::as_bytes)))
    }

    /// Writes to the audit log that a client has none of `permissions`, any one of which would have been enough.
    pub fn audit_denial(&mut self, client: &PortClient, permissions: &[PermissionKind], name: &str) {
        let grant = |permission| tidelog_metadata::Grant::exact(permission, truncated_name(name.as_bytes()));
        let grants = Vec::from_iter(permissions.iter().map(|permission| grant(*permission).to_string()));
        self.audit_rejection(
            Some(client),
            client.caller.remote,
            &format!("a Kafka request requires the permission {}", grants.join(", or ")),
        );
    }

    /// Authorizes a request in the same way as the native port, and charges its CPU time.
    ///
    /// # Errors
    /// The error to send in response to the request.
    pub fn authorize(&mut self, client: &mut PortClient, request: &mut Request) -> Result<(), RequestError> {
        let cost = self.gate.authorize(&mut client.caller, request, &mut self.audit);
        if let Err(RequestError::Denied { reason }) = &cost {
            self.audit_rejection(Some(client), client.caller.remote, reason);
        }
        cost.map(|cost| self.charge(client, cost.work_ns, 0))
    }

    /// Whether a client is within its rate limits, and has memory for another request.
    pub fn admits_request(&mut self, client: &PortClient) -> bool {
        // Ask for a request without CPU time or wire bytes, because the gateway charges both separately.
        self.accounts.admit(client.account, &Cost::call(0), || 0).is_ok()
    }

    /// Whether a client has to wait because it has exceeded its share of CPU time or its byte rate.
    pub fn is_throttled(&mut self, client: &PortClient) -> bool {
        let now = self.accounts.now;
        self.accounts.limiter(client.account).is_some_and(|limiter| limiter.check(now).is_err())
    }

    /// Charges CPU time and bytes on the wire to a client's account.
    pub fn charge(&mut self, client: &PortClient, work_ns: u64, bytes: usize) {
        self.accounts.charge(client.account, work_ns, bytes);
    }

    /// Whether a client may take `bytes` more from a pool.
    pub fn has_room(&self, client: &PortClient, pool: Pool, bytes: usize) -> bool {
        self.accounts.check_pool(client.account, pool, bytes).is_ok()
    }

    /// Records that one of a client's allocations in a pool has changed from `sizes[0]` to `sizes[1]` bytes.
    pub fn update_usage(&mut self, client: &PortClient, pool: Pool, sizes: [usize; 2]) {
        let [mut old_usage, mut new_usage] = [PoolUsage::default(); 2];
        [old_usage[pool], new_usage[pool]] = sizes;
        self.accounts.update_usage(client.account, &old_usage, &new_usage);
    }
}
