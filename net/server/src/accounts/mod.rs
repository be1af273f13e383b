//! The resource accounts of a shard, one for each principal. The memory, request slots and CPU time of a request are
//! charged to its principal's account before the shard sees the request.
//!
//! - **Guarantees.** The total usage of all accounts is bounded. No account can exhaust a [`Pool`], or take more than
//!   half of the shard's time while other accounts are active. An account exists as long as it holds resources or has
//!   rate-limit debt, so a client gains nothing by reconnecting.
//! - **Out of scope.** Frames, sockets and the meaning of requests. The caller queues the requests that have to wait.
//!
//! Connections without TLS have no principal. They share [`AccountId::ANONYMOUS`], which is limited only by the
//! shard-wide totals. `docs/internals/design/accounts.md` explains the design.

mod pools;
mod rate_limiter;

pub use pools::Pool;
pub(crate) use pools::PoolUsage;

use core::time::Duration;
use pools::Pools;
use rate_limiter::RateLimiter;
use std::collections::BTreeMap;
use tidelog_connection::{Slab, SlabKey};
use tidelog_protocol::{AdmissionPool, Cost};
use tidelog_types::Monotonic;

/// An account counts as active for this time after its last request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// An unused account keeps its throttle counters for this long, so that a metrics scrape sees them.
const THROTTLE_COUNTS_RETENTION: Duration = Duration::from_secs(600);
/// The maximum number of per-principal throttle counters in a report.
const TOP_THROTTLED_MAX: usize = 64;
/// The largest request that may use an account's reserve, which lets a throttled client send a few urgent requests. A
/// command that renews the maximum number of leases is smaller.
const URGENT_BYTES_MAX: usize = 16 << 10;
/// The highest CPU time of a request that is assumed to affect only this shard. A more expensive request, such as
/// creating a log, also causes work on other shards. Those shards may have other clients, so the request is always
/// charged as if other accounts were active.
const LOCAL_WORK_NS_MAX: u64 = 2_000_000;

/// The key of an account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AccountId(SlabKey);

impl AccountId {
    /// The account of all connections without TLS.
    pub(crate) const ANONYMOUS: AccountId = AccountId(SlabKey(0));
}

/// The rank of a principal, lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Rank {
    /// A client without any permission.
    Guest,
    Client,
    /// An admin or a node. It may use the reserved part of each pool.
    #[default]
    Admin,
}

/// The rank and the limits of a principal, derived from its permissions and quotas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AccountLimits {
    pub(crate) rank: Rank,
    pub(crate) connections: Option<u64>,
    pub(crate) bytes_per_second: Option<u64>,
}

/// The kind of limit that throttles an account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Limit {
    Connections,
    Memory,
    Slots,
    CpuTime,
    Writes,
    ByteRate,
    Audit,
}

/// The metric label of each `Limit`, in the order of its variants.
const LIMIT_LABELS: [&str; 7] = ["connections", "memory", "slots", "cpu_time", "writes", "rate", "audit"];

/// The reason why a request has to wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Throttle {
    pub(crate) limit: Limit,
    /// The time at which to retry, if the passage of time alone can end the wait.
    pub(crate) until: Option<Monotonic>,
}

impl From<Limit> for Throttle {
    fn from(limit: Limit) -> Throttle {
        Throttle { limit, until: None }
    }
}

#[derive(Debug, Default)]
struct Account {
    limits: AccountLimits,
    connections: u64,
    usage: PoolUsage,
    limiter: RateLimiter,
    throttle_counts: [u64; LIMIT_LABELS.len()],
    /// The time until which the account is kept for its `throttle_counts`, even if it is otherwise unused.
    retained_until: Monotonic,
}

/// The accounts of a shard.
#[derive(Debug)]
pub(crate) struct Accounts {
    /// The time of the current event-loop iteration.
    pub(crate) now: Monotonic,
    pools: Pools,
    accounts: Slab<Account>,
    by_name: BTreeMap<String, AccountId>,
    /// The account that made the latest request, and the time until which it counts as active.
    last_active: (AccountId, Monotonic),
    /// The time until which any other account counts as active.
    others_active_until: Monotonic,
    throttle_counts: [u64; LIMIT_LABELS.len()],
}

impl Accounts {
    /// Creates the accounts of a shard. `bytes_max` bounds the memory of all requests and responses.
    pub(crate) fn new(bytes_max: usize) -> Accounts {
        let mut accounts = Slab::new();
        assert_eq!(AccountId(accounts.insert(Account::default())), AccountId::ANONYMOUS);
        Accounts {
            now: Monotonic(0),
            pools: Pools::new(bytes_max),
            accounts,
            by_name: BTreeMap::new(),
            last_active: (AccountId::ANONYMOUS, Monotonic(0)),
            others_active_until: Monotonic(0),
            throttle_counts: Default::default(),
        }
    }

    fn get(&self, id: AccountId) -> &Account {
        self.accounts.get(id.0).expect("an account exists while it is in use")
    }

    fn get_mut(&mut self, id: AccountId) -> &mut Account {
        self.accounts.get_mut(id.0).expect("an account exists while it is in use")
    }

    // --- connections -------------------------------------------------------------------------------------

    /// Counts a new connection of the named principal, creating its account if necessary.
    pub(crate) fn connect(&mut self, name: Option<String>, limits: AccountLimits) -> AccountId {
        let create_account = || AccountId(self.accounts.insert(Account::default()));
        let id = name
            .map_or(AccountId::ANONYMOUS, |name| *self.by_name.entry(name).or_insert_with(create_account));
        self.set_limits(id, limits);
        self.get_mut(id).connections += 1;
        id
    }

    pub(crate) fn disconnect(&mut self, id: AccountId) {
        self.get_mut(id).connections -= 1;
    }

    pub(crate) fn set_limits(&mut self, id: AccountId, limits: AccountLimits) {
        let account = self.get_mut(id);
        account.limits = limits;
        account.limiter.set_rate(limits.bytes_per_second);
    }

    /// Returns the account's connection quota if the account exceeds it.
    pub(crate) fn exceeded_connections(&self, id: AccountId) -> Option<u64> {
        self.get(id).limits.connections.filter(|limit| self.get(id).connections > *limit)
    }

    /// Decides whether a new connection of `new_id`, which is already counted, may evict a connection of `existing_id`.
    /// `is_idle` describes the existing connection. If eviction is allowed, returns a sort key whose lowest value is
    /// evicted first: guests, then the accounts with the most connections, then idle connections.
    pub(crate) fn eviction_priority(
        &self,
        new_id: AccountId,
        existing_id: AccountId,
        is_idle: bool,
    ) -> Option<impl Ord + use<>> {
        let new = self.get(new_id);
        let old = self.get(existing_id);
        let may_evict = match (new.limits.rank, old.limits.rank) {
            (Rank::Guest, Rank::Client | Rank::Admin) => false,
            (Rank::Client | Rank::Admin, Rank::Guest) => true,
            // An admin can always get a few connections, even to a node that is full of busy clients.
            (Rank::Admin, Rank::Client) if new.connections <= 4 => true,
            _ if is_idle => old.connections + 1 >= new.connections,
            _ => old.connections > new.connections,
        };
        may_evict.then_some((old.limits.rank != Rank::Guest, core::cmp::Reverse(old.connections), !is_idle))
    }

    /// Removes the accounts that have no connections, usage, debt or recent throttle counts.
    pub(crate) fn remove_unused(&mut self) {
        let now = self.now;
        let is_used = |account: &Account| {
            account.connections > 0
                || account.usage != PoolUsage::default()
                || account.limiter.has_debt(now)
                || now < account.retained_until
        };
        // The second operand removes an unused account and is then false, which drops the name as well.
        self.by_name.retain(|_, id| {
            self.accounts.get(id.0).is_some_and(is_used) || self.accounts.remove(id.0).is_none()
        });
    }

    // --- memory and slots --------------------------------------------------------------------------------

    /// The total usage of all accounts.
    pub(crate) fn total_usage(&self) -> &PoolUsage {
        &self.pools.used
    }

    /// Whether account `id` uses at least as much memory as `other`. This is always true for [`AccountId::ANONYMOUS`],
    /// whose usage is not tracked.
    pub(crate) fn uses_at_least_as_much(&self, id: AccountId, other: AccountId) -> bool {
        let bytes = |id: AccountId| self.accounts.get(id.0).map_or(0, |account| account.usage.bytes());
        id == AccountId::ANONYMOUS || bytes(id) >= bytes(other)
    }

    /// Records that one part of an account's usage has changed from `old_usage` to `new_usage`.
    #[inline]
    pub(crate) fn update_usage(&mut self, id: AccountId, old_usage: &PoolUsage, new_usage: &PoolUsage) {
        self.pools.used.update(old_usage, new_usage);
        if id != AccountId::ANONYMOUS {
            self.get_mut(id).usage.update(old_usage, new_usage);
        }
    }

    /// Checks that an account may take `amount` more from a pool.
    #[inline]
    pub(crate) fn check_pool(&self, id: AccountId, pool: Pool, amount: usize) -> Result<(), Throttle> {
        let is_allowed = match id {
            AccountId::ANONYMOUS => self.pools.has_room(pool, amount),
            _ => self.pools.is_within_share(&self.get(id).usage, self.get(id).limits.rank, pool, amount),
        };
        if is_allowed {
            Ok(())
        } else {
            Err(if pool.is_memory() { Limit::Memory } else { Limit::Slots }.into())
        }
    }

    /// Whether the shard's total client memory has room for `bytes` more from this account, ignoring its fair share.
    pub(crate) fn fits(&self, id: AccountId, bytes: usize) -> bool {
        self.pools.fits(self.get(id).limits.rank, bytes)
    }

    /// The bytes that an account's small responses may use beyond its fair share.
    #[inline]
    pub(crate) fn headroom(&self, id: AccountId) -> usize {
        self.pools.headroom((id != AccountId::ANONYMOUS).then(|| &self.get(id).usage))
    }

    // --- requests and their CPU time ---------------------------------------------------------------------

    /// Admits a request whose frames take `wire_bytes`, and charges its CPU time. The caller must then record the
    /// request's pool usage.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        id: AccountId,
        cost: &Cost,
        wire_bytes: impl FnOnce() -> usize,
    ) -> Result<(), Throttle> {
        match id {
            AccountId::ANONYMOUS => self.check_pool(id, Pool::Requests, cost.bytes),
            _ => self.admit_principal(id, *cost, wire_bytes()),
        }
    }

    fn admit_principal(&mut self, id: AccountId, cost: Cost, wire_bytes: usize) -> Result<(), Throttle> {
        let now = self.now;
        let is_contended = self.is_contended(id);
        let limiter = &self.get(id).limiter;
        let result =
            limiter.check(now).and(self.check_pool(id, Pool::Requests, cost.bytes)).and(match cost.pool {
                AdmissionPool::Write => limiter.check_writes(now, is_contended),
                AdmissionPool::Call => self.check_pool(id, Pool::Calls, 1),
                // If the pool of long polls is full, the caller rejects the request instead of making it wait, because
                // a slot may not become free for a long time.
                AdmissionPool::Wait => Ok(()),
            });
        if let Err(throttle) = result {
            let may_use_reserve =
                cost.is_urgent && wire_bytes <= URGENT_BYTES_MAX && cost.bytes <= self.headroom(id);
            if !(may_use_reserve && self.get_mut(id).limiter.take_reserve(now)) {
                return Err(throttle);
            }
        }
        // Keepalives and cancellations hold no memory, and do not make an account active.
        if cost.bytes > 0 {
            let (previous_id, previous_active_until) =
                std::mem::replace(&mut self.last_active, (id, now.after(ACTIVE_FOR)));
            self.others_active_until =
                if previous_id == id { self.others_active_until } else { previous_active_until };
        }
        let limiter = &mut self.get_mut(id).limiter;
        let affects_other_shards = cost.pool == AdmissionPool::Call && cost.work_ns > LOCAL_WORK_NS_MAX;
        limiter.charge(now, is_contended || affects_other_shards, cost.work_ns, wire_bytes);
        if cost.pool == AdmissionPool::Write {
            limiter.begin_write(now, cost.bytes);
        }
        Ok(())
    }

    /// Whether any other account is active on this shard.
    fn is_contended(&self, id: AccountId) -> bool {
        self.now < if self.last_active.0 == id { self.others_active_until } else { self.last_active.1 }
    }

    /// Charges CPU time that has already been used or allowed, and bytes that are being sent.
    #[inline]
    pub(crate) fn charge(&mut self, id: AccountId, work_ns: u64, wire_bytes: usize) {
        let now = self.now;
        let is_contended = self.is_contended(id);
        self.limiter(id)
            .into_iter()
            .for_each(|limiter| limiter.charge(now, is_contended, work_ns, wire_bytes));
    }

    /// The rate limiter of an account. [`AccountId::ANONYMOUS`] has none.
    #[inline]
    pub(crate) fn limiter(&mut self, id: AccountId) -> Option<&mut RateLimiter> {
        (id != AccountId::ANONYMOUS).then(|| &mut self.get_mut(id).limiter)
    }

    // --- metrics -----------------------------------------------------------------------------------------

    /// Counts that an account was throttled by a limit.
    pub(crate) fn record_throttle(&mut self, id: AccountId, limit: Limit) {
        self.throttle_counts[limit as usize] += 1;
        self.get_mut(id).throttle_counts[limit as usize] += 1;
        self.get_mut(id).retained_until = self.now.after(THROTTLE_COUNTS_RETENTION);
    }

    /// The throttle counts by limit, summed over all accounts.
    pub(crate) fn throttle_counts(&self) -> Vec<(&'static str, u64)> {
        LIMIT_LABELS.into_iter().zip(self.throttle_counts).collect()
    }

    /// The highest throttle counts by principal and limit.
    pub(crate) fn top_throttled(&self) -> Vec<(String, &'static str, u64)> {
        let counts = self.by_name.iter().flat_map(|(name, id)| {
            LIMIT_LABELS
                .into_iter()
                .zip(self.get(*id).throttle_counts)
                .map(move |(limit, count)| (count, name, limit))
        });
        let mut counts = Vec::from_iter(counts.filter(|(count, ..)| *count > 0));
        counts.sort_unstable();
        counts
            .into_iter()
            .rev()
            .take(TOP_THROTTLED_MAX)
            .map(|(count, name, limit)| (name.clone(), limit, count))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(accounts: &mut Accounts, name: &str, rank: Rank) -> AccountId {
        accounts.connect(Some(name.into()), AccountLimits { rank, ..AccountLimits::default() })
    }

    /// Takes as much of a pool as the account is allowed, `step` at a time, and returns the amount.
    fn fill(accounts: &mut Accounts, id: AccountId, pool: Pool, step: usize) -> usize {
        let mut increment = PoolUsage::default();
        increment[pool] = step;
        while accounts.check_pool(id, pool, step).is_ok() {
            accounts.update_usage(id, &PoolUsage::default(), &increment);
        }
        accounts.get(id).usage[pool]
    }

    fn count_admitted(accounts: &mut Accounts, id: AccountId, cost: Cost) -> usize {
        (0..100_000).take_while(|_| accounts.admit(id, &cost, || 0).is_ok()).count()
    }

    #[test]
    fn clients_get_most_of_idle_pool_but_never_admin_reserve() {
        let mut accounts = Accounts::new(16 << 20);
        let ids = Vec::from_iter((0..200).map(|n| connect(&mut accounts, &n.to_string(), Rank::Client)));
        let calls = Vec::from_iter(ids.iter().map(|id| fill(&mut accounts, *id, Pool::Calls, 1)));
        // Clients may use 1,920 of the 2,048 slots, and each takes three quarters of the slots that are left.
        assert_eq!(calls[..3], [1440, 360, 90]);
        ids.iter().for_each(|id| _ = fill(&mut accounts, *id, Pool::Responses, 1024));
        // One sixteenth of the memory is reserved for admins.
        assert_eq!(accounts.total_usage().bytes(), 15 << 20);
        let admin = connect(&mut accounts, "admin", Rank::Admin);
        assert!(
            fill(&mut accounts, admin, Pool::Calls, 1) >= 96
                && fill(&mut accounts, admin, Pool::Responses, 1024) > 256 << 10
        );
    }

    #[test]
    fn burst_shrinks_under_contention_and_urgent_reserve_is_bounded() {
        let mut accounts = Accounts::new(16 << 20);
        let [first, second] = ["a", "b"].map(|name| connect(&mut accounts, name, Rank::Client));
        // Requests are admitted until the debt exceeds 1 ms. A request of 10 µs adds 1.25 µs for the first account,
        // which is alone, and 20 µs for the second. The reserve then admits one urgent request plus a burst of 32.
        assert_eq!([first, second].map(|id| count_admitted(&mut accounts, id, Cost::call(10))), [801, 51]);
        assert_eq!(count_admitted(&mut accounts, second, Cost { is_urgent: true, ..Cost::call(10) }), 33);
    }

    #[test]
    fn account_outlives_connection_until_debt_is_paid() {
        let mut accounts = Accounts::new(16 << 20);
        // The client uses up its burst, gains nothing by reconnecting at once, and gets a new burst two seconds later.
        for (seconds, expected_admitted) in [(0, 801), (0, 0), (2, 801)] {
            accounts.now = Monotonic(0).after(Duration::from_secs(seconds));
            accounts.remove_unused();
            assert_eq!(accounts.by_name.is_empty(), expected_admitted > 0);
            let id = connect(&mut accounts, "a", Rank::Client);
            assert_eq!(count_admitted(&mut accounts, id, Cost::call(10)), expected_admitted);
            accounts.disconnect(id);
        }
    }

    #[test]
    fn eviction_targets_greediest_client_and_never_favours_guests() {
        let mut accounts = Accounts::new(16 << 20);
        let [.., greedy] = [(); 9].map(|()| connect(&mut accounts, "greedy", Rank::Client));
        let [guest, modest, admin] = [Rank::Guest, Rank::Client, Rank::Admin]
            .map(|rank| connect(&mut accounts, &format!("{rank:?}"), rank));
        let may_evict = |new, old, is_idle| accounts.eviction_priority(new, old, is_idle).is_some();
        assert!(
            may_evict(modest, greedy, false)
                && may_evict(greedy, guest, false)
                && may_evict(admin, modest, false)
        );
        assert!(
            !may_evict(greedy, modest, true)
                && !may_evict(guest, greedy, true)
                && !may_evict(greedy, greedy, false)
        );
    }
}
