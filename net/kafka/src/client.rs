//! [`Client`] holds the permissions and the resource account of one connection. The account tracks the memory, CPU time
//! and bytes that the client uses, so that one client cannot starve the others.
//!
//! The gateway's *gate* (`PortGate`) stores the accounts and permissions of all clients. Memory is divided into
//! *pools*, for example for requests and for responses, and a [`Reservation`] is a client's use of one pool. The
//! gateway's [`Ledger`](crate::memory::Ledger) decides which of the waiting connections gets memory next.

use crate::catalog::Catalog;
use crate::gateway::Gateway;
use crate::listener::Listener;
use crate::memory::{BUFFER_BYTES, Claim, ConnectionId, Direction, Purpose, RECLAIM_INTERVAL, Transfer};
use crate::wire::{Code, Rejection};
use futures_channel::oneshot;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;
use tidelog_metadata::{LogInfo, PermissionKind};
use tidelog_net::internal::{PortClient, PortIdentity};
use tidelog_node::{Error, PartitionId, RequestError};
use tidelog_protocol::{Cost, Request};
use tidelog_types::{Monotonic, PrincipalId};

/// The initial and the maximum backoff while a client is throttled.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// The CPU time after which a connection yields to the other connections on its thread.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Any one of these permissions lets a client see a topic.
pub(crate) const DESCRIBE_TOPIC: &[PermissionKind] =
    &[PermissionKind::ReadLogs, PermissionKind::AppendLogs, PermissionKind::OwnLogs, PermissionKind::Observe];
/// Any one of these permissions lets a client see a consumer group.
pub(crate) const DESCRIBE_GROUP: &[PermissionKind] =
    &[PermissionKind::ReadResources, PermissionKind::WriteResources, PermissionKind::Observe];
/// The permission to join or change a consumer group.
pub(crate) const WRITE_GROUP: &[PermissionKind] = &[PermissionKind::WriteResources];

pub(crate) struct Client<'a> {
    pub(crate) gateway: &'a Gateway,
    /// The listener at which the client has connected. Responses name the same listener of the other brokers.
    pub(crate) listener: &'a Listener,
    pub(crate) remote: SocketAddr,
    /// The gate's handle for this connection, which identifies the client and its account.
    port_client: RefCell<PortClient>,
    connection: ConnectionId,
    /// CPU time that has been used but not yet charged to the account.
    uncharged_time: Cell<Duration>,
}

impl<'a> Client<'a> {
    /// Admits a new connection, or returns the reason why it is rejected. The returned receiver completes when the
    /// connection must be closed for its memory.
    pub(crate) fn connect(
        gateway: &'a Gateway,
        listener: &'a Listener,
        identity: PortIdentity,
        remote: SocketAddr,
    ) -> Result<(Client<'a>, oneshot::Receiver<()>), String> {
        let mut gate = gateway.gate();
        let free_connections =
            gateway.node.options.connections.saturating_sub(gateway.connections.load(Ordering::Relaxed));
        let free_after_connect = free_connections
            .checked_sub(1)
            .ok_or("the Kafka port has reached its connection limit: raise kafka.connections")?;
        let port_client = RefCell::new(gate.connect(identity, remote, free_after_connect as u64)?);
        gateway.connections.fetch_add(1, Ordering::Relaxed);
        let (connection, memory_reclaimed) = gateway.ledger().connect(port_client.borrow().id());
        Ok((
            Client { gateway, listener, remote, port_client, connection, uncharged_time: Cell::default() },
            memory_reclaimed,
        ))
    }

    /// The client's principal. It is `PrincipalId::NONE` for a plaintext client, which has all permissions.
    pub(crate) fn id(&self) -> PrincipalId {
        self.port_client.borrow().id()
    }

    /// Refreshes the client's permissions, and charges `bytes` of network traffic. An error means that the connection
    /// must be closed.
    pub(crate) fn charge_traffic(&self, bytes: usize) -> Result<(), String> {
        let mut gate = self.gateway.gate();
        let port_client = &mut *self.port_client.borrow_mut();
        gate.refresh(port_client).map(|()| gate.charge(port_client, 0, bytes))
    }

    /// Completes when the client has lost a permission or its user, with the reason why the connection must be closed.
    /// An idle connection would not notice that otherwise.
    pub(crate) async fn await_loss_of_access(&self) -> String {
        if self.id() == PrincipalId::NONE {
            return std::future::pending().await;
        }
        loop {
            // The subscription comes before the check, so that no change in between is missed.
            let changed = self.gateway.access_changed.subscribe();
            if let Err(reason) = self.charge_traffic(0) {
                return reason;
            }
            _ = changed.await;
        }
    }

    /// Whether the client has one of `permissions` on `name`, or on any name if `name` is `None`.
    pub(crate) fn has_permission(&self, permissions: &[PermissionKind], name: Option<&str>) -> bool {
        self.id() == PrincipalId::NONE
            || permissions.iter().any(|permission| {
                self.gateway.gate().has_permission(&self.port_client.borrow(), *permission, name)
            })
    }

    /// Returns the bit field of the ACL operations that the client may perform on `name`, or `i32::MIN` if it was not
    /// requested. `table` has the bits of some operations, each with the permissions that allow them.
    pub(crate) fn authorized_operations(
        &self,
        is_requested: bool,
        table: &[(i32, &[PermissionKind])],
        name: Option<&str>,
    ) -> i32 {
        if !is_requested {
            return i32::MIN;
        }
        let allowed = table.iter().filter(|(_, permissions)| self.has_permission(permissions, name));
        allowed.map(|(bits, _)| bits).sum()
    }

    /// Like [`Self::has_permission`], but audits a denial and returns its error code.
    pub(crate) fn require(&self, permissions: &[PermissionKind], name: &str) -> Result<(), Code> {
        if self.has_permission(permissions, Some(name)) {
            return Ok(());
        }
        self.gateway.gate().audit_denial(&self.port_client.borrow(), permissions, name);
        Err(if permissions.contains(&PermissionKind::WriteResources) {
            Code::GROUP_AUTHORIZATION_FAILED
        } else {
            Code::TOPIC_AUTHORIZATION_FAILED
        })
    }

    /// Writes to the audit log why this client's connection is closed.
    pub(crate) fn audit_rejection(&self, reason: &str) {
        self.gateway.gate().audit_rejection(Some(&self.port_client.borrow()), self.remote, reason);
    }

    /// Like [`Self::require`], for an operation on the whole cluster.
    pub(crate) fn require_admin(&self) -> Result<(), Code> {
        self.require(&[PermissionKind::Admin], "").or(Err(Code::CLUSTER_AUTHORIZATION_FAILED))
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
        let mut backoff = BACKOFF_RANGE.0;
        while self.gateway.gate().is_throttled(&self.port_client.borrow()) {
            self.gateway.node.time.sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_RANGE.1);
        }
    }

    /// Waits until the account admits another request. The client must not hold resources that only its own progress
    /// would free, or it would wait forever.
    pub(crate) async fn await_admission(&self) {
        while !self.gateway.gate().admits_request(&self.port_client.borrow()) {
            self.gateway.node.time.sleep(BACKOFF_RANGE.0).await;
            self.wait_while_throttled().await;
            // If memory is missing, queue for it, so that it is reclaimed from slow connections.
            self.reservation_for(Purpose::Admission).grow(Cost::CALL_BYTES).await;
        }
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation_for(&self, purpose: Purpose) -> Reservation<'_> {
        Reservation { client: self, claim: Claim::new(self.connection, purpose) }
    }

    /// Whether a long poll should end early, because other connections wait for the memory that this one holds.
    pub(crate) fn is_memory_wanted(&self) -> bool {
        self.gateway.ledger().is_wanted(self.connection)
    }

    /// Begins a transfer of `total_bytes`.
    pub(crate) fn pace(&self, direction: Direction, total_bytes: usize) -> Pace<'_> {
        Pace { client: self, direction, total_bytes, transfer: None }
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.gateway.gate().disconnect(self.port_client.get_mut());
        self.gateway.ledger().disconnect(self.connection);
        self.gateway.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory that counts against a client's account until this value is dropped.
pub(crate) struct Reservation<'a> {
    client: &'a Client<'a>,
    claim: Claim,
}

impl Reservation<'_> {
    pub(crate) fn bytes(&self) -> usize {
        self.claim.bytes()
    }

    /// Grows the reservation if the pool has room for this client, and none of the client's connections is waiting for
    /// that room. Returns whether it has grown.
    pub(crate) fn try_grow(&mut self, additional_bytes: usize) -> bool {
        self.grow_or_queue(additional_bytes, None)
    }

    /// Waits in the queue until the pool has room, and then grows. The wait ends eventually, because the connections
    /// that hold the memory either make progress or are closed.
    pub(crate) async fn grow(&mut self, additional_bytes: usize) {
        /// Leaves the queue if the wait is cancelled.
        struct Queued<'r, 'a> {
            reservation: &'r mut Reservation<'a>,
            has_grown: bool,
        }
        impl Drop for Queued<'_, '_> {
            fn drop(&mut self) {
                if !self.has_grown {
                    self.reservation.client.gateway.ledger().give_up(&mut self.reservation.claim);
                }
            }
        }
        let node = &self.client.gateway.node;
        let mut queued = Queued { reservation: self, has_grown: false };
        let mut grown = poll_fn(|cx| {
            queued.has_grown = queued.reservation.grow_or_queue(additional_bytes, Some(cx.waker()));
            if queued.has_grown { Poll::Ready(()) } else { Poll::Pending }
        });
        while node.with_timeout(RECLAIM_INTERVAL, &mut grown).await.is_none() {}
    }

    /// Whether a response of `bytes`, which has just been built, may be kept. Otherwise the caller must drop it, call
    /// [`Self::await_room`] and build it again, because a connection that waits with its response would hold memory
    /// that nothing bounds.
    pub(crate) fn try_cover(&mut self, bytes: usize) -> bool {
        bytes <= BUFFER_BYTES.max(self.bytes()) || self.try_grow(bytes - self.bytes())
    }

    /// Waits for the memory of a response of `bytes`, plus a margin in case it is larger when it is built again.
    pub(crate) async fn await_room(&mut self, bytes: usize) {
        self.set(0);
        self.grow(bytes + bytes / 8).await;
    }

    /// Grows the reservation if possible. Otherwise it joins the queue if there is a `waker`.
    fn grow_or_queue(&mut self, bytes: usize, waker: Option<&Waker>) -> bool {
        let gateway = self.client.gateway;
        let port_client = &*self.client.port_client.borrow();
        let mut gate = gateway.gate();
        let mut ledger = gateway.ledger();
        let pool = self.claim.purpose.pool();
        let has_grown = ledger.try_grow(&mut self.claim, bytes, gate.has_room(port_client, pool, bytes));
        if has_grown {
            gate.update_usage(port_client, pool, [0, bytes]);
        } else if let Some(waker) = waker {
            ledger.wait(&mut self.claim, bytes, waker, gateway.node.now());
        }
        has_grown
    }

    /// Sets the size without checking for room, to account for memory that is already allocated.
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes() {
            let mut gate = self.client.gateway.gate();
            let pool = self.claim.purpose.pool();
            gate.update_usage(&self.client.port_client.borrow(), pool, [self.bytes(), bytes]);
            self.client.gateway.ledger().set(&mut self.claim, bytes);
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Reports the progress of a [`Transfer`] to the ledger, until this value is dropped.
pub(crate) struct Pace<'a> {
    client: &'a Client<'a>,
    direction: Direction,
    total_bytes: usize,
    /// `None` until the first wait, so a transfer that never waits costs nothing.
    transfer: Option<Transfer>,
}

impl Pace<'_> {
    /// Waits for the step that follows the first `done_bytes`. Returns `None` if the transfer expires first.
    pub(crate) async fn wait<T>(&mut self, done_bytes: usize, step: impl Future<Output = T>) -> Option<T> {
        let gateway = self.client.gateway;
        let mut step = pin!(step);
        if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(step.as_mut().poll(cx))).await {
            return Some(output);
        }
        let now = gateway.node.now();
        let transfer = self.transfer.get_or_insert(Transfer::new(self.total_bytes, now));
        transfer.advance(done_bytes, now);
        gateway.ledger().set_transfer(self.client.connection, self.direction, Some(*transfer));
        gateway.node.with_timeout(transfer.expires_at().since(now), step).await
    }
}

impl Drop for Pace<'_> {
    fn drop(&mut self) {
        if self.transfer.is_some() {
            self.client.gateway.ledger().set_transfer(self.client.connection, self.direction, None);
        }
    }
}
