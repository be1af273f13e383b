//! The rights, accounts and audit of the clients of another protocol. Its gateway uses the node's own handles, which have all rights.

use super::{AccessGate, Caller, CallerRights, Rank, not_yet, quoted};
use crate::accounts::{AccountId, Accounts, Pool, PoolUsage};
use crate::audit::Audit;
use std::net::SocketAddr;
use tidelog::internal::engine::CatalogView;
use tidelog_connection::ProvenIdentity;
use tidelog_metadata::Right;
use tidelog_protocol::{Cost, Request, RequestError};
use tidelog_types::{Monotonic, PrincipalId};

/// The gate of one port.
#[derive(Debug)]
pub struct PortGate {
    gate: AccessGate,
    accounts: Accounts,
    audit: Audit,
}

/// A connection that has entered.
#[derive(Debug)]
pub struct PortClient {
    caller: Caller,
    account: AccountId,
}

impl PortClient {
    /// The client as the owner of what it creates.
    pub fn id(&self) -> PrincipalId {
        self.caller.id
    }
}

impl PortGate {
    /// `bytes_max` bounds the memory of all requests and answers.
    pub fn new(admins: Vec<String>, bytes_max: usize) -> PortGate {
        PortGate {
            gate: AccessGate::new(admins),
            accounts: Accounts::new(bytes_max),
            audit: Audit::default(),
        }
    }

    /// Takes the time and the node's rights.
    pub fn follow(&mut self, now: Monotonic, view: CatalogView) {
        (self.accounts.now, self.gate.map, self.gate.roster.access_version) =
            (now, view.map, view.access_version);
        self.audit.tick(now);
    }

    /// Admits a connection. A client that is no admin may have as many as the port has `free`.
    ///
    /// # Errors
    /// The reason why it must end.
    pub fn enter(
        &mut self,
        proven: Option<ProvenIdentity>,
        remote: SocketAddr,
        free: u64,
    ) -> Result<PortClient, String> {
        let caller = self.gate.enter(proven, remote)?;
        let mut terms = self.gate.terms(&caller);
        if terms.rank < Rank::Admin {
            terms.connections = Some(terms.connections.unwrap_or(free).min(free));
        }
        let client = PortClient { account: self.accounts.connect(caller.name(), terms), caller };
        let Some(limit) = self.accounts.exceeded_connections(client.account) else { return Ok(client) };
        self.leave(&client);
        Err(format!(
            "{} has reached its limit of {limit} connections",
            client.caller.name().unwrap_or_default()
        ))
    }

    /// Counts that a connection has ended.
    pub fn leave(&mut self, client: &PortClient) {
        self.accounts.disconnect(client.account);
        self.accounts.forget_unused();
    }

    /// Logs why a connection or a request was refused.
    pub fn refused(&mut self, client: Option<&PortClient>, remote: SocketAddr, why: &str) {
        self.audit.refused(client.and_then(|it| it.caller.principal()), remote, why);
    }

    /// Brings a client's rights and quotas up to date.
    ///
    /// # Errors
    /// The reason why its connection must end.
    pub fn review(&mut self, client: &mut PortClient) -> Result<(), String> {
        self.gate.review(&mut client.caller)?;
        self.accounts.set_terms(client.account, self.gate.terms(&client.caller));
        match (&client.caller.standing, self.gate.current_map()) {
            (CallerRights::Trusted, _) | (_, Some(_)) => Ok(()),
            _ => Err(not_yet("the newest rights of clients").to_string()),
        }
    }

    /// Whether a client has a right on a name, or on any.
    pub fn has(&self, client: &PortClient, right: Right, name: Option<&str>) -> bool {
        client.caller.rank() == Rank::Admin
            || matches!(&client.caller.standing, CallerRights::Client(it) if it.has(right, name.map(str::as_bytes)))
    }

    /// Logs that a client lacks a right.
    pub fn denied(&mut self, client: &PortClient, right: Right, name: &str) {
        let grant = tidelog_metadata::Grant::exact(right, quoted(name.as_bytes()));
        self.refused(Some(client), client.caller.remote, &format!("a Kafka request needs the right {grant}"));
    }

    /// Lets a request pass as the native port does, and charges its work.
    ///
    /// # Errors
    /// The answer to the request.
    pub fn pass(&mut self, client: &mut PortClient, request: &mut Request) -> Result<(), RequestError> {
        let cost = self.gate.pass(&mut client.caller, request, &mut self.audit);
        if let Err(RequestError::Denied { why }) = &cost {
            self.refused(Some(client), client.caller.remote, why);
        }
        cost.map(|cost| self.spend(client, cost.work_ns, 0))
    }

    /// Whether a client has paid its debts, and has memory for a further request.
    pub fn admits(&mut self, client: &PortClient) -> bool {
        self.accounts.admit(client.account, &Cost::call(0), || 0).is_ok()
    }

    /// Whether a client has to wait for its share of the time, or for its rate.
    pub fn owes(&mut self, client: &PortClient) -> bool {
        let now = self.accounts.now;
        self.accounts.pace(client.account).is_some_and(|pace| pace.check(now).is_err())
    }

    /// Charges work, and bytes on the wire.
    pub fn spend(&mut self, client: &PortClient, work_ns: u64, bytes: usize) {
        self.accounts.spend(client.account, work_ns, bytes);
    }

    /// Whether a client may take so much more of a pool.
    pub fn has_room(&self, client: &PortClient, pool: Pool, bytes: usize) -> bool {
        self.accounts.check(client.account, pool, bytes).is_ok()
    }

    /// Records that a part of a client's memory has changed from the first size to the second.
    pub fn hold(&mut self, client: &PortClient, pool: Pool, sizes: [usize; 2]) {
        let [mut before, mut now] = [PoolUsage::default(); 2];
        [before[pool], now[pool]] = sizes;
        self.accounts.change(client.account, &before, &now);
    }
}
