//! [`Client`]: the rights and the account of one connection.

use crate::gateway::{Catalog, Gateway};
use crate::wire::{Code, Refusal};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidelog::{Error, PartitionId, RequestError};
use tidelog_connection::ProvenIdentity;
use tidelog_metadata::{LogInfo, Right};
use tidelog_net::internal::{Pool, PortClient};
use tidelog_protocol::Request;
use tidelog_types::{Monotonic, PrincipalId};

/// The first and the longest pause of a client that waits for its account.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// The work after which the other connections of the thread have their turn.
const SLICE: Duration = Duration::from_millis(1);

/// The rights of which each lets a client see a topic.
pub(crate) const SEE_TOPIC: &[Right] = &[Right::ReadLogs, Right::AppendLogs, Right::OwnLogs, Right::Observe];

pub(crate) struct Client<'a> {
    pub(crate) gateway: &'a Gateway,
    pub(crate) remote: SocketAddr,
    entry: RefCell<PortClient>,
    /// The work that is not charged yet.
    worked: Cell<Duration>,
}

impl<'a> Client<'a> {
    pub(crate) fn enter(
        gateway: &'a Gateway,
        proven: Option<ProvenIdentity>,
        remote: SocketAddr,
    ) -> Result<Client<'a>, String> {
        let mut gate = gateway.gate();
        let free = gateway.options.connections.saturating_sub(gateway.connections.load(Ordering::Relaxed));
        let left =
            free.checked_sub(1).ok_or("the Kafka port has all its connections: raise kafka.connections")?;
        let entry = RefCell::new(gate.enter(proven, remote, left as u64)?);
        gateway.connections.fetch_add(1, Ordering::Relaxed);
        Ok(Client { gateway, remote, entry, worked: Cell::default() })
    }

    pub(crate) fn id(&self) -> PrincipalId {
        self.entry.borrow().id()
    }

    /// Brings the rights up to date, and charges bytes on the wire. An error ends the connection.
    pub(crate) fn transfer(&self, bytes: usize) -> Result<(), String> {
        let (mut gate, entry) = (self.gateway.gate(), &mut *self.entry.borrow_mut());
        gate.review(entry).map(|()| gate.spend(entry, 0, bytes))
    }

    /// Whether the client has one of these rights on a name, or on any.
    pub(crate) fn has(&self, rights: &[Right], name: Option<&str>) -> bool {
        self.id() == PrincipalId::NONE
            || rights.iter().any(|right| self.gateway.gate().has(&self.entry.borrow(), *right, name))
    }

    /// Like [`Self::has`], and a refusal is audited.
    pub(crate) fn require(&self, rights: &[Right], name: &str) -> Result<(), Code> {
        if self.has(rights, Some(name)) {
            return Ok(());
        }
        self.gateway.gate().denied(&self.entry.borrow(), rights[0], name);
        Err(if rights.contains(&Right::WriteResources) {
            Code::GROUP_AUTHORIZATION_FAILED
        } else {
            Code::TOPIC_AUTHORIZATION_FAILED
        })
    }

    /// Finds a partition. A client without the right does not learn whether it exists.
    pub(crate) fn partition<'c>(
        &self,
        catalog: &'c Catalog,
        rights: &[Right],
        name: &str,
        index: i32,
    ) -> Result<(&'c LogInfo, PartitionId), Code> {
        self.require(rights, name)?;
        catalog.partition(name, index).ok_or(catalog.code_for_missing(Code::UNKNOWN_TOPIC_OR_PARTITION))
    }

    /// Returns a request as the native port would pass it on: judged, audited, charged, and with its principal.
    pub(crate) async fn pass(&self, mut request: Request) -> Result<Request, Refusal> {
        loop {
            self.pay_debts().await;
            let passed = self.gateway.gate().pass(&mut self.entry.borrow_mut(), &mut request);
            match passed {
                Err(RequestError::Busy { retry_after, .. }) => self.gateway.time.sleep(retry_after).await,
                passed => return Ok(passed.map(|()| request).map_err(Error::from)?),
            }
        }
    }

    /// Charges work that a shard or the gateway is going to do.
    pub(crate) fn spend(&self, work: Duration) {
        self.gateway.gate().spend(&self.entry.borrow(), work.as_nanos() as u64, 0);
    }

    /// Charges the time since `began`. After a slice, other connections run first.
    pub(crate) async fn worked(&self, began: Monotonic) {
        self.worked.update(|worked| worked + self.gateway.now().since(began));
        if self.worked.get() >= SLICE {
            self.spend(self.worked.take());
            self.gateway.time.sleep(Duration::ZERO).await;
            self.pay_debts().await;
        }
    }

    async fn pay_debts(&self) {
        self.until(&mut || !self.gateway.gate().owes(&self.entry.borrow())).await;
    }

    /// Waits until the account allows a further request. The client must hold nothing that only its own progress frees.
    pub(crate) async fn await_admission(&self) {
        self.until(&mut || self.gateway.gate().admits(&self.entry.borrow())).await;
    }

    async fn until(&self, is_over: &mut dyn FnMut() -> bool) {
        let mut pause = PAUSES.0;
        while !is_over() {
            self.gateway.time.sleep(pause).await;
            pause = (2 * pause).min(PAUSES.1);
        }
    }

    /// Returns an empty share of a pool.
    pub(crate) fn memory(&self, pool: Pool) -> Memory<'_> {
        Memory { client: self, pool, bytes: 0 }
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.gateway.gate().leave(self.entry.get_mut());
        self.gateway.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Bytes that count against a client's account until they are dropped.
pub(crate) struct Memory<'a> {
    client: &'a Client<'a>,
    pool: Pool,
    bytes: usize,
}

impl Memory<'_> {
    pub(crate) fn try_grow(&mut self, more: usize) -> bool {
        let (mut gate, entry) = (self.client.gateway.gate(), &*self.client.entry.borrow());
        let has_room = gate.has_room(entry, self.pool, more);
        if has_room {
            gate.hold(entry, self.pool, [0, more]);
            self.bytes += more;
        }
        has_room
    }

    /// Waits for room. An empty pool takes any amount, and every holder has a deadline.
    pub(crate) async fn grow(&mut self, more: usize) {
        self.client.until(&mut || self.try_grow(more)).await;
    }

    /// Records the size of what exists already.
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            let sizes = [std::mem::replace(&mut self.bytes, bytes), bytes];
            self.client.gateway.gate().hold(&self.client.entry.borrow(), self.pool, sizes);
        }
    }
}

impl Drop for Memory<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}
