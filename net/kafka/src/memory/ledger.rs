//! [`Ledger`] records the memory that each connection holds or waits for.
//!
//! The gate's accounts divide the memory into pools, and each pool among the clients, exactly as on the native port.
//! The ledger takes their decision as an input, and adds the rules for the connections *within* an account, because all
//! plaintext connections share one account, and so do all instances of an application that have the same certificate:
//!
//! - Waiting connections are served in order, so a connection that reconnects goes to the back.
//! - Partly received requests cannot deadlock, and large ones cannot starve ordinary ones.
//! - Connections whose [`Transfer`] is late are closed when their memory is needed.

use super::SMALL_REQUEST_BYTES_MAX;
use super::transfer::{Direction, Transfer};
use futures_channel::oneshot;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::task::Waker;
use std::time::Duration;
use tidelog_net::internal::Pool;
use tidelog_types::{Monotonic, PrincipalId};

/// The interval at which a waiting connection tries again, and at which memory is reclaimed.
pub(crate) const RECLAIM_INTERVAL: Duration = Duration::from_millis(50);
/// A waiter that has not tried again for this long leaves its queue until it does. Its connection is blocked by
/// something else, such as an unread response, and must not hold up the waiters after it.
const WAITER_TIMEOUT: Duration = Duration::from_millis(500);

/// The purpose of a claim's memory. Each account has one queue for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Purpose {
    /// The room that must be free before a connection reads another request.
    Admission,
    /// A decoded request.
    Request,
    Response,
    /// A response that describes topics, groups or settings. Its size is known only once it has been built.
    Description,
    /// The bytes of a request that gets its buffer in one step, and so never waits while it holds memory.
    Upload,
    /// The bytes of a request whose buffer grows as they arrive.
    LargeUpload,
}

const PURPOSES: [Purpose; 6] = [
    Purpose::Admission,
    Purpose::Request,
    Purpose::Response,
    Purpose::Description,
    Purpose::Upload,
    Purpose::LargeUpload,
];

impl Purpose {
    pub(crate) fn pool(self) -> Pool {
        match self {
            Purpose::Admission | Purpose::Request => Pool::Requests,
            Purpose::Response | Purpose::Description => Pool::Responses,
            Purpose::Upload | Purpose::LargeUpload => Pool::Uploads,
        }
    }
}

/// Identifies a connection and its account.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ConnectionId {
    account: PrincipalId,
    number: u64,
}

/// The memory that a connection holds for one request or response. Its owner must release it, by calling
/// [`Ledger::set`] with 0 bytes.
pub(crate) struct Claim {
    connection: ConnectionId,
    pub(crate) purpose: Purpose,
    bytes: usize,
    /// The claim's position in its queue. Lower tickets are served first.
    ticket: Option<u64>,
    has_overdraft: bool,
}

impl Claim {
    pub(crate) fn new(connection: ConnectionId, purpose: Purpose) -> Claim {
        Claim { connection, purpose, bytes: 0, ticket: None, has_overdraft: false }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn queue(&self) -> Queue {
        (self.purpose, self.connection.account)
    }
}

type Queue = (Purpose, PrincipalId);

struct Waiter {
    bytes: usize,
    waker: Waker,
    tried_at: Monotonic,
}

struct Connection {
    /// The bytes held for each [`Purpose`].
    usage: [usize; PURPOSES.len()],
    /// The transfer in each [`Direction`].
    transfers: [Option<Transfer>; 2],
    /// For each [`Purpose`], the ticket of a wait that was given up. The next wait continues with it, because otherwise
    /// a consumer with a short `fetch.max.wait.ms` would never reach the front of a long queue.
    unused_tickets: [Option<u64>; PURPOSES.len()],
    /// Dropping this sender closes the connection. It is `None` while a closed connection has yet to release its
    /// memory.
    closer: Option<oneshot::Sender<()>>,
}

impl Connection {
    /// The bytes held in `pool`, or in all pools if it is `None`.
    fn bytes(&self, pool: Option<Pool>) -> usize {
        let purposes = PURPOSES.into_iter().filter(|purpose| pool.is_none_or(|pool| pool == purpose.pool()));
        purposes.map(|purpose| self.usage[purpose as usize]).sum()
    }
}

/// The memory of all connections of a gateway.
pub(crate) struct Ledger {
    budget_bytes: usize,
    /// The bytes held for each [`Purpose`].
    usage: [usize; PURPOSES.len()],
    connections: BTreeMap<ConnectionId, Connection>,
    /// The waiting claims, by queue and ticket.
    waiters: BTreeMap<(Queue, u64), Waiter>,
    /// The connection whose large upload may exceed its pool. Large uploads hold memory while they wait for more, so
    /// they would deadlock unless one of them could always finish.
    overdraft: Option<ConnectionId>,
    /// The last connection number or ticket.
    last_number: u64,
    next_reclaim_at: Monotonic,
}

impl Ledger {
    pub(crate) fn new(budget_bytes: usize) -> Ledger {
        Ledger {
            budget_bytes,
            usage: Default::default(),
            connections: BTreeMap::new(),
            waiters: BTreeMap::new(),
            overdraft: None,
            last_number: 0,
            next_reclaim_at: Monotonic(0),
        }
    }

    /// The memory that all connections hold.
    pub(crate) fn used_bytes(&self) -> usize {
        self.usage.iter().sum()
    }

    /// Adds a connection. The returned receiver completes when the connection must be closed for its memory.
    pub(crate) fn connect(&mut self, account: PrincipalId) -> (ConnectionId, oneshot::Receiver<()>) {
        let id = ConnectionId { account, number: self.next_number() };
        let (closer, must_close) = oneshot::channel();
        let connection = Connection {
            usage: Default::default(),
            transfers: [None; 2],
            unused_tickets: Default::default(),
            closer: Some(closer),
        };
        self.connections.insert(id, connection);
        (id, must_close)
    }

    pub(crate) fn disconnect(&mut self, id: ConnectionId) {
        self.connections.remove(&id);
    }

    /// Records the progress of a transfer, or with `None` its end.
    pub(crate) fn set_transfer(
        &mut self,
        id: ConnectionId,
        direction: Direction,
        transfer: Option<Transfer>,
    ) {
        self.connection(id).transfers[direction as usize] = transfer;
    }

    /// Grows a claim if it is its turn and there is room. `is_within_share` says whether the client's account allows
    /// `bytes` more in the claim's pool.
    pub(crate) fn try_grow(&mut self, claim: &mut Claim, bytes: usize, is_within_share: bool) -> bool {
        let queue = claim.queue();
        let ticket = claim.ticket.unwrap_or(u64::MAX);
        if !claim.has_overdraft && self.waiters.range((queue, 0)..(queue, ticket)).next().is_some() {
            return false;
        }
        let used_bytes = self.usage[claim.purpose as usize];
        let is_granted = match claim.purpose {
            Purpose::Admission => is_within_share,
            // A request holds memory while it waits for the memory of its response, so one response must always fit.
            Purpose::Response | Purpose::Description if used_bytes == 0 => true,
            // Consumers can keep the pool of responses full, and Metadata must not wait for them.
            Purpose::Description if used_bytes + bytes <= self.description_reserve_bytes() => true,
            _ if !self.fits(bytes) => false,
            Purpose::Request | Purpose::Response | Purpose::Description => is_within_share,
            // Large uploads share the pool, and can keep it full for a long time.
            Purpose::Upload => is_within_share || used_bytes + bytes <= self.budget_bytes / 8,
            Purpose::LargeUpload => is_within_share || claim.has_overdraft || self.take_overdraft(claim),
        };
        if is_granted {
            self.leave_queue(claim);
            // A large upload keeps its ticket, so that uploads finish in order instead of all growing a little.
            claim.ticket = claim.ticket.filter(|_| claim.purpose == Purpose::LargeUpload);
            self.set(claim, claim.bytes + bytes);
        }
        is_granted
    }

    /// The memory that descriptions can use however much the other requests and responses hold.
    pub(crate) fn description_reserve_bytes(&self) -> usize {
        self.budget_bytes / 16
    }

    /// Whether the budget has room for `bytes` more. Its last eighth is left for the small requests and responses that
    /// are charged without waiting.
    fn fits(&self, bytes: usize) -> bool {
        self.usage.iter().sum::<usize>() + bytes <= self.budget_bytes - self.budget_bytes / 8
    }

    /// Gives the overdraft to `claim` if it is free, and no account has a large upload that has waited longer.
    fn take_overdraft(&mut self, claim: &mut Claim) -> bool {
        let is_ahead = |&((purpose, _), ticket): &(Queue, u64)| {
            purpose == Purpose::LargeUpload && ticket < claim.ticket.unwrap_or(u64::MAX)
        };
        if self.overdraft.is_none() && !self.waiters.keys().any(is_ahead) {
            (self.overdraft, claim.has_overdraft) = (Some(claim.connection), true);
        }
        claim.has_overdraft
    }

    /// Queues a claim that could not grow by `bytes`, and reclaims memory for it. The caller must try again when `waker`
    /// is woken, and at least every [`RECLAIM_INTERVAL`].
    pub(crate) fn wait(&mut self, claim: &mut Claim, bytes: usize, waker: &Waker, now: Monotonic) {
        let ticket = claim
            .ticket
            .or_else(|| self.connection(claim.connection).unused_tickets[claim.purpose as usize].take())
            .unwrap_or_else(|| self.next_number());
        claim.ticket = Some(ticket);
        self.waiters.insert((claim.queue(), ticket), Waiter { bytes, waker: waker.clone(), tried_at: now });
        if now >= self.next_reclaim_at {
            self.next_reclaim_at = now.after(RECLAIM_INTERVAL);
            self.reclaim(now);
        }
    }

    /// Ends the wait of a claim that has not grown.
    pub(crate) fn give_up(&mut self, claim: &mut Claim) {
        self.leave_queue(claim);
        self.connection(claim.connection).unused_tickets[claim.purpose as usize] = claim.ticket.take();
    }

    fn leave_queue(&mut self, claim: &Claim) {
        if claim.ticket.is_some_and(|ticket| self.waiters.remove(&(claim.queue(), ticket)).is_some()) {
            self.wake_first_waiters();
        }
    }

    /// Sets the size of a claim without checking for room.
    pub(crate) fn set(&mut self, claim: &mut Claim, bytes: usize) {
        let old_bytes = std::mem::replace(&mut claim.bytes, bytes);
        let index = claim.purpose as usize;
        self.usage[index] = self.usage[index] - old_bytes + bytes;
        let usage = &mut self.connection(claim.connection).usage[index];
        *usage = *usage - old_bytes + bytes;
        if bytes == 0 && std::mem::take(&mut claim.has_overdraft) {
            self.overdraft = None;
        }
        if bytes < old_bytes {
            self.wake_first_waiters();
        }
    }

    fn wake_first_waiters(&self) {
        let mut first = self.waiters.first_key_value();
        while let Some(((queue, _), waiter)) = first {
            waiter.waker.wake_by_ref();
            first = self.waiters.range((Bound::Excluded((*queue, u64::MAX)), Bound::Unbounded)).next();
        }
    }

    /// Whether a connection should end a long poll early, because it holds much memory while others wait.
    pub(crate) fn is_wanted(&self, id: ConnectionId) -> bool {
        !self.waiters.is_empty()
            && self.connections.get(&id).is_some_and(|it| it.bytes(None) > SMALL_REQUEST_BYTES_MAX)
    }

    /// Closes late connections until their memory covers what the waiters need.
    fn reclaim(&mut self, now: Monotonic) {
        self.waiters.retain(|_, waiter| now.since(waiter.tried_at) < WAITER_TIMEOUT);
        let mut demands = BTreeMap::<Queue, (usize, bool)>::new();
        for ((queue, _), waiter) in &self.waiters {
            let (bytes, is_budget_full) = demands.entry(*queue).or_default();
            *bytes += waiter.bytes;
            *is_budget_full |= !self.fits(waiter.bytes);
        }
        let mut account_bytes = BTreeMap::<PrincipalId, usize>::new();
        for (id, connection) in &self.connections {
            *account_bytes.entry(id.account).or_default() += connection.bytes(None);
        }
        for ((purpose, account), (needed_bytes, is_budget_full)) in demands {
            // A client that has exceeded its share must not displace a client that holds less than it does.
            let may_close = |id: &ConnectionId| {
                let holds_as_much = || account_bytes.get(&id.account) >= account_bytes.get(&account);
                let holds_needed_overdraft = purpose == Purpose::LargeUpload && self.overdraft == Some(*id);
                is_budget_full || holds_as_much() || holds_needed_overdraft
            };
            let candidates = self.connections.iter_mut().filter(|(id, _)| may_close(id)).map(|(_, it)| it);
            close_late(candidates, (!is_budget_full).then_some(purpose.pool()), needed_bytes, now);
        }
    }

    fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        self.connections.get_mut(&id).expect("a connection outlives its claims and transfers")
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// Closes the late candidates that hold the most in `pool` (or in all pools), until that frees `needed_bytes`.
fn close_late<'a>(
    candidates: impl Iterator<Item = &'a mut Connection>,
    pool: Option<Pool>,
    mut needed_bytes: usize,
    now: Monotonic,
) {
    let is_late = |connection: &Connection| connection.transfers.iter().flatten().any(|it| it.is_late(now));
    let mut victims =
        Vec::from_iter(candidates.filter(|it| it.bytes(pool) > 0 && (it.closer.is_none() || is_late(it))));
    // Connections that are already closing come first, because their memory is about to be free.
    victims.sort_by_key(|victim| (victim.closer.is_some(), Reverse(victim.bytes(pool))));
    for victim in victims {
        if needed_bytes > 0 {
            (victim.closer, needed_bytes) = (None, needed_bytes.saturating_sub(victim.bytes(pool)));
        }
    }
}

#[cfg(test)]
mod tests;
