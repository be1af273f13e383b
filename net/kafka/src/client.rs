//! [`Client`] holds the permissions and the resource account of one connection. The account tracks the memory, CPU time
//! and bytes that the client uses, so that one client cannot starve the others.
//!
//! The gateway's *gate* (`PortGate`) stores the accounts and permissions of all clients. Memory is divided into
//! *pools*, for example for requests and for responses, and a [`Reservation`] is a client's use of one pool.

use crate::catalog::Catalog;
use crate::gateway::Gateway;
use crate::wire::{Code, Rejection};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidelog_connection::VerifiedIdentity;
use tidelog_metadata::{LogInfo, PermissionKind};
use tidelog_net::internal::{Pool, PortClient};
use tidelog_node::{Error, PartitionId, RequestError};
use tidelog_protocol::Request;
use tidelog_types::{Monotonic, PrincipalId};

/// The initial and the maximum backoff while a client waits for capacity in its account.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// The CPU time after which a connection yields to the other connections on its thread.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Any one of these permissions lets a client see a topic.
pub(crate) const DESCRIBE_TOPIC: &[PermissionKind] =
    &[PermissionKind::ReadLogs, PermissionKind::AppendLogs, PermissionKind::OwnLogs, PermissionKind::Observe];

pub(crate) struct Client<'a> {
    pub(crate) gateway: &'a Gateway,
    pub(crate) remote: SocketAddr,
    /// The gate's handle for this connection, which identifies the client and its account.
    port_client: RefCell<PortClient>,
    /// CPU time that has been used but not yet charged to the account.
    uncharged_time: Cell<Duration>,
}

impl<'a> Client<'a> {
    /// Admits a new connection. Returns the reason if it is rejected.
    pub(crate) fn connect(
        gateway: &'a Gateway,
        identity: Option<VerifiedIdentity>,
        remote: SocketAddr,
    ) -> Result<Client<'a>, String> {
        let mut gate = gateway.gate();
        let free_connections =
            gateway.node.options.connections.saturating_sub(gateway.connections.load(Ordering::Relaxed));
        let free_after_connect = free_connections
            .checked_sub(1)
            .ok_or("the Kafka port has reached its connection limit: raise kafka.connections")?;
        let port_client = RefCell::new(gate.connect(identity, remote, free_after_connect as u64)?);
        gateway.connections.fetch_add(1, Ordering::Relaxed);
        Ok(Client { gateway, remote, port_client, uncharged_time: Cell::default() })
    }

    /// The client's principal. It is `PrincipalId::NONE` for a plaintext client, which has all permissions.
    pub(crate) fn id(&self) -> PrincipalId {
        self.port_client.borrow().id()
    }

    /// Refreshes the client's permissions, and charges `bytes` of network traffic. An error means that the connection
    /// must be closed.
    pub(crate) fn charge_traffic(&self, bytes: usize) -> Result<(), String> {
        let (mut gate, port_client) = (self.gateway.gate(), &mut *self.port_client.borrow_mut());
        gate.refresh(port_client).map(|()| gate.charge(port_client, 0, bytes))
    }

    /// Whether the client has one of `permissions` on `name`, or on any name if `name` is `None`.
    pub(crate) fn has_permission(&self, permissions: &[PermissionKind], name: Option<&str>) -> bool {
        self.id() == PrincipalId::NONE
            || permissions.iter().any(|permission| {
                self.gateway.gate().has_permission(&self.port_client.borrow(), *permission, name)
            })
    }

    /// Like [`Self::has_permission`], but audits a denial and returns its error code.
    pub(crate) fn require(&self, permissions: &[PermissionKind], name: &str) -> Result<(), Code> {
        if self.has_permission(permissions, Some(name)) {
            return Ok(());
        }
        self.gateway.gate().audit_denial(&self.port_client.borrow(), permissions[0], name);
        Err(if permissions.contains(&PermissionKind::WriteResources) {
            Code::GROUP_AUTHORIZATION_FAILED
        } else {
            Code::TOPIC_AUTHORIZATION_FAILED
        })
    }

    /// Looks up a partition. Permissions are checked first, so that an unauthorized client does not learn whether the
    /// partition exists.
    pub(crate) fn partition<'c>(
        &self,
        catalog: &'c Catalog,
        permissions: &[PermissionKind],
        name: &str,
        index: i32,
    ) -> Result<(&'c LogInfo, PartitionId), Code> {
        self.require(permissions, name)?;
        catalog.partition(name, index).ok_or(catalog.code_for_missing(Code::UNKNOWN_TOPIC_OR_PARTITION))
    }

    /// Authorizes, audits and charges a request as the native protocol's port would, and returns it with the client's
    /// principal filled in.
    pub(crate) async fn authorize(&self, mut request: Request) -> Result<Request, Rejection> {
        loop {
            self.wait_while_throttled().await;
            let result = self.gateway.gate().authorize(&mut self.port_client.borrow_mut(), &mut request);
            match result {
                Err(RequestError::Busy { retry_after, .. }) => {
                    self.gateway.node.time.sleep(retry_after).await
                }
                result => return Ok(result.map(|()| request).map_err(Error::from)?),
            }
        }
    }

    /// Charges CPU time that a shard or the gateway is about to spend.
    pub(crate) fn charge_cpu(&self, cpu_time: Duration) {
        self.gateway.gate().charge(&self.port_client.borrow(), cpu_time.as_nanos() as u64, 0);
    }

    /// Charges the CPU time used since `started_at`. Once a time slice is used up, yields to the other connections.
    pub(crate) async fn charge_and_yield(&self, started_at: Monotonic) {
        self.uncharged_time.update(|total| total + self.gateway.node.now().since(started_at));
        if self.uncharged_time.get() >= TIME_SLICE {
            self.charge_cpu(self.uncharged_time.take());
            self.gateway.node.time.sleep(Duration::ZERO).await;
            self.wait_while_throttled().await;
        }
    }

    async fn wait_while_throttled(&self) {
        self.wait_until(&mut || !self.gateway.gate().is_throttled(&self.port_client.borrow())).await;
    }

    /// Waits until the account admits another request. The client must not hold resources that only its own progress
    /// would free, or it would wait forever.
    pub(crate) async fn await_admission(&self) {
        self.wait_until(&mut || self.gateway.gate().admits_request(&self.port_client.borrow())).await;
    }

    async fn wait_until(&self, condition: &mut dyn FnMut() -> bool) {
        let mut backoff = BACKOFF_RANGE.0;
        while !condition() {
            self.gateway.node.time.sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_RANGE.1);
        }
    }

    /// Returns an empty reservation in a memory pool.
    pub(crate) fn new_reservation(&self, pool: Pool) -> Reservation<'_> {
        Reservation { client: self, pool, bytes: 0 }
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.gateway.gate().disconnect(self.port_client.get_mut());
        self.gateway.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory that counts against a client's account until this value is dropped.
pub(crate) struct Reservation<'a> {
    client: &'a Client<'a>,
    pool: Pool,
    bytes: usize,
}

impl Reservation<'_> {
    /// Grows the reservation if the pool has room for this client. Returns whether it has grown.
    pub(crate) fn try_grow(&mut self, additional_bytes: usize) -> bool {
        let (mut gate, port_client) = (self.client.gateway.gate(), &*self.client.port_client.borrow());
        let has_room = gate.has_room(port_client, self.pool, additional_bytes);
        if has_room {
            gate.update_usage(port_client, self.pool, [0, additional_bytes]);
            self.bytes += additional_bytes;
        }
        has_room
    }

    /// Waits until the pool has room, and then grows. The wait ends eventually, because an empty pool admits any amount
    /// and every other reservation has a deadline.
    pub(crate) async fn grow(&mut self, additional_bytes: usize) {
        self.client.wait_until(&mut || self.try_grow(additional_bytes)).await;
    }

    /// Sets the size without checking for room, to account for memory that is already allocated.
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            let old_and_new_bytes = [std::mem::replace(&mut self.bytes, bytes), bytes];
            self.client.gateway.gate().update_usage(
                &self.client.port_client.borrow(),
                self.pool,
                old_and_new_bytes,
            );
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}
