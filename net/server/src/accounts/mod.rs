//! One account for each principal of a shard. Everything that a request holds or costs is charged to it first.
//!
//! - **Guarantees.** The sum of all accounts is bounded. No account can take the rest of a [`Pool`], or more than half of the
//!   shard's time beside others. An account lasts while it holds or owes anything, so a new connection gains nothing.
//! - **Not known here.** Frames, sockets and the meaning of requests. The caller keeps the requests that have to wait.
//!
//! Connections without TLS have no principal. They share [`AccountId::OPEN`], which only the totals bound.
//! `docs/design/accounts.md` gives the reasons.

mod pace;
mod pools;

pub use pools::Pool;
pub(crate) use pools::PoolUsage;

use core::time::Duration;
use pace::Pace;
use pools::Pools;
use std::collections::BTreeMap;
use tidelog_connection::{Slab, SlabKey};
use tidelog_protocol::{Cost, Place};
use tidelog_types::Monotonic;

/// An account counts as active for this time after its last request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// An unused account keeps its counts of throttles for this time, so that a scrape sees them.
const COUNTS_KEPT: Duration = Duration::from_secs(600);
/// The most counts that a report names.
const NAMED_MAX: usize = 64;
/// The largest request that may use an account's reserve. A renewal of all leases that fit one command is smaller.
const URGENT_BYTES_MAX: usize = 16 << 10;
/// A longer call, such as the creation of a log, makes work for other shards. These may have other clients.
const LOCAL_WORK_NS_MAX: u64 = 2_000_000;

/// The key of an account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AccountId(SlabKey);

impl AccountId {
    /// The account of all connections without TLS.
    pub(crate) const OPEN: AccountId = AccountId(SlabKey(0));
}

/// The rank of a principal, lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Rank {
    /// A client without any right.
    Guest,
    Client,
    /// An admin or a node. It may use the reserves.
    #[default]
    Admin,
}

/// The standing of a principal, as its rights and quotas give it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AccountLimits {
    pub(crate) rank: Rank,
    pub(crate) connections: Option<u64>,
    pub(crate) bytes_per_second: Option<u64>,
}

/// A limit of an account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Limit {
    Connections,
    Memory,
    Places,
    Work,
    Writes,
    Rate,
    Audit,
}

/// The labels of the limits in the metrics.
const LIMITS: [&str; 7] = ["connections", "memory", "places", "work", "writes", "rate", "audit"];

/// The reason why a request has to wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Throttle {
    pub(crate) limit: Limit,
    /// The time of the next attempt, if time alone can end the wait.
    pub(crate) until: Option<Monotonic>,
}

impl From<Limit> for Throttle {
    fn from(limit: Limit) -> Throttle {
        Throttle { limit, until: None }
    }
}

#[derive(Debug, Default)]
struct Account {
    terms: AccountLimits,
    connections: u64,
    held: PoolUsage,
    pace: Pace,
    throttles: [u64; LIMITS.len()],
    kept_until: Monotonic,
}

/// The accounts of a shard.
#[derive(Debug)]
pub(crate) struct Accounts {
    /// The time of the current turn.
    pub(crate) now: Monotonic,
    pools: Pools,
    accounts: Slab<Account>,
    by_name: BTreeMap<String, AccountId>,
    /// The last account that has made a request, and the end of its activity.
    last_active: (AccountId, Monotonic),
    /// The end of the activity of all other accounts.
    others_active: Monotonic,
    throttles: [u64; LIMITS.len()],
}

impl Accounts {
    /// `bytes_max` bounds the memory of all requests and answers.
    pub(crate) fn new(bytes_max: usize) -> Accounts {
        let mut accounts = Slab::new();
        assert_eq!(AccountId(accounts.insert(Account::default())), AccountId::OPEN);
        Accounts {
            now: Monotonic(0),
            pools: Pools::new(bytes_max),
            accounts,
            by_name: BTreeMap::new(),
            last_active: (AccountId::OPEN, Monotonic(0)),
            others_active: Monotonic(0),
            throttles: Default::default(),
        }
    }

    fn get(&self, id: AccountId) -> &Account {
        self.accounts.get(id.0).expect("an account lasts while it is in use")
    }

    fn get_mut(&mut self, id: AccountId) -> &mut Account {
        self.accounts.get_mut(id.0).expect("an account lasts while it is in use")
    }

    // --- connections -------------------------------------------------------------------------------------

    /// Counts a connection of the principal with this name.
    pub(crate) fn connect(&mut self, name: Option<String>, terms: AccountLimits) -> AccountId {
        let open = || AccountId(self.accounts.insert(Account::default()));
        let id = name.map_or(AccountId::OPEN, |name| *self.by_name.entry(name).or_insert_with(open));
        self.set_terms(id, terms);
        self.get_mut(id).connections += 1;
        id
    }

    pub(crate) fn disconnect(&mut self, id: AccountId) {
        self.get_mut(id).connections -= 1;
    }

    pub(crate) fn set_terms(&mut self, id: AccountId, terms: AccountLimits) {
        let account = self.get_mut(id);
        account.terms = terms;
        account.pace.set_rate(terms.bytes_per_second);
    }

    /// The account's quota of connections, if it has more.
    pub(crate) fn exceeded_connections(&self, id: AccountId) -> Option<u64> {
        self.get(id).terms.connections.filter(|limit| self.get(id).connections > *limit)
    }

    /// Whether a new connection of `id`, which is counted already, may replace one of `other`. A lower result goes first.
    pub(crate) fn may_displace(
        &self,
        id: AccountId,
        other: AccountId,
        is_idle: bool,
    ) -> Option<impl Ord + use<>> {
        let (new, old) = (self.get(id), self.get(other));
        let may = match (new.terms.rank, old.terms.rank) {
            (Rank::Guest, Rank::Client | Rank::Admin) => false,
            (Rank::Client | Rank::Admin, Rank::Guest) => true,
            (Rank::Admin, Rank::Client) if new.connections <= 4 => true,
            _ if is_idle => old.connections + 1 >= new.connections,
            _ => old.connections > new.connections,
        };
        may.then_some((old.terms.rank != Rank::Guest, core::cmp::Reverse(old.connections), !is_idle))
    }

    /// Forgets the accounts that hold and owe nothing.
    pub(crate) fn forget_unused(&mut self) {
        let now = self.now;
        let is_used = |it: &Account| {
            it.connections > 0 || it.held != PoolUsage::default() || it.pace.owes(now) || now < it.kept_until
        };
        self.by_name.retain(|_, id| {
            self.accounts.get(id.0).is_some_and(is_used) || self.accounts.remove(id.0).is_none()
        });
    }

    // --- memory and places -------------------------------------------------------------------------------

    /// The holdings of all accounts.
    pub(crate) fn total(&self) -> &PoolUsage {
        &self.pools.used
    }

    /// Whether an account holds at least as much memory as another. That of [`AccountId::OPEN`] is not counted, so it does.
    pub(crate) fn holds_as_much(&self, id: AccountId, other: AccountId) -> bool {
        let bytes = |id: AccountId| self.accounts.get(id.0).map_or(0, |account| account.held.bytes());
        id == AccountId::OPEN || bytes(id) >= bytes(other)
    }

    /// Records that a part of an account holds `now` instead of `before`.
    #[inline(always)]
    pub(crate) fn change(&mut self, id: AccountId, before: &PoolUsage, now: &PoolUsage) {
        self.pools.used.change(before, now);
        if id != AccountId::OPEN {
            self.get_mut(id).held.change(before, now);
        }
    }

    /// Checks that an account may take `amount` more of a pool.
    #[inline]
    pub(crate) fn check(&self, id: AccountId, pool: Pool, amount: usize) -> Result<(), Throttle> {
        let takes = match id {
            AccountId::OPEN => self.pools.has_room(pool, amount),
            _ => self.pools.is_fair(&self.get(id).held, self.get(id).terms.rank, pool, amount),
        };
        if takes { Ok(()) } else { Err(if pool.is_memory() { Limit::Memory } else { Limit::Places }.into()) }
    }

    /// Whether the memory of all accounts has room for `bytes` more of this one, whatever its share is.
    pub(crate) fn fits(&self, id: AccountId, bytes: usize) -> bool {
        self.pools.fits(self.get(id).terms.rank, bytes)
    }

    /// The bytes that an account's small answers may take beyond its share.
    #[inline]
    pub(crate) fn room(&self, id: AccountId) -> usize {
        self.pools.room((id != AccountId::OPEN).then(|| &self.get(id).held))
    }

    // --- requests and their work -------------------------------------------------------------------------

    /// Admits a request whose frames have `wire_bytes`, and charges its work. The caller then records its holdings.
    #[inline(always)]
    pub(crate) fn admit(
        &mut self,
        id: AccountId,
        cost: &Cost,
        wire_bytes: impl FnOnce() -> usize,
    ) -> Result<(), Throttle> {
        match id {
            AccountId::OPEN => self.check(id, Pool::Requests, cost.bytes),
            _ => self.admit_principal(id, *cost, wire_bytes()),
        }
    }

    #[inline(never)]
    fn admit_principal(&mut self, id: AccountId, cost: Cost, wire_bytes: usize) -> Result<(), Throttle> {
        let (now, is_shared) = (self.now, self.is_shared(id));
        let pace = &self.get(id).pace;
        let verdict = pace.check(now).and(self.check(id, Pool::Requests, cost.bytes)).and(match cost.place {
            Place::Write => pace.check_writes(now, is_shared),
            Place::Call => self.check(id, Pool::Calls, 1),
            Place::Wait => Ok(()), // the caller refuses it, because the wait for a place would be long
        });
        if let Err(throttle) = verdict {
            let is_small = cost.is_urgent && wire_bytes <= URGENT_BYTES_MAX && cost.bytes <= self.room(id);
            if !(is_small && self.get_mut(id).pace.take_reserve(now)) {
                return Err(throttle);
            }
        }
        if cost.bytes > 0 {
            let (last, until) = std::mem::replace(&mut self.last_active, (id, now.after(ACTIVE_FOR)));
            self.others_active = if last == id { self.others_active } else { until };
        }
        let pace = &mut self.get_mut(id).pace;
        let reaches_others = cost.place == Place::Call && cost.work_ns > LOCAL_WORK_NS_MAX;
        pace.spend(now, is_shared || reaches_others, cost.work_ns, wire_bytes);
        if cost.place == Place::Write {
            pace.begin_write(now, cost.bytes);
        }
        Ok(())
    }

    /// Whether another account is active.
    fn is_shared(&self, id: AccountId) -> bool {
        self.now < if self.last_active.0 == id { self.others_active } else { self.last_active.1 }
    }

    /// Charges work that is done or allowed already, and bytes that are sent.
    #[inline]
    pub(crate) fn spend(&mut self, id: AccountId, work_ns: u64, wire_bytes: usize) {
        let (now, is_shared) = (self.now, self.is_shared(id));
        self.pace(id).into_iter().for_each(|pace| pace.spend(now, is_shared, work_ns, wire_bytes));
    }

    /// The debts of an account. [`AccountId::OPEN`] has none.
    #[inline]
    pub(crate) fn pace(&mut self, id: AccountId) -> Option<&mut Pace> {
        (id != AccountId::OPEN).then(|| &mut self.get_mut(id).pace)
    }

    // --- metrics -----------------------------------------------------------------------------------------

    /// Counts that an account has met a limit.
    pub(crate) fn note(&mut self, id: AccountId, limit: Limit) {
        self.throttles[limit as usize] += 1;
        self.get_mut(id).throttles[limit as usize] += 1;
        self.get_mut(id).kept_until = self.now.after(COUNTS_KEPT);
    }

    /// The counts of all accounts, by limit.
    pub(crate) fn throttles(&self) -> Vec<(&'static str, u64)> {
        LIMITS.into_iter().zip(self.throttles).collect()
    }

    /// The highest counts by principal and limit.
    pub(crate) fn throttled(&self) -> Vec<(String, &'static str, u64)> {
        let counts = self.by_name.iter().flat_map(|(name, id)| {
            LIMITS.into_iter().zip(self.get(*id).throttles).map(move |(limit, count)| (count, name, limit))
        });
        let mut counts = Vec::from_iter(counts.filter(|(count, ..)| *count > 0));
        counts.sort_unstable();
        counts
            .into_iter()
            .rev()
            .take(NAMED_MAX)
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

    /// Takes all that an account may of a pool, in steps, and returns the amount.
    fn fill(accounts: &mut Accounts, id: AccountId, pool: Pool, step: usize) -> usize {
        let mut more = PoolUsage::default();
        more[pool] = step;
        while accounts.check(id, pool, step).is_ok() {
            accounts.change(id, &PoolUsage::default(), &more);
        }
        accounts.get(id).held[pool]
    }

    fn admitted(accounts: &mut Accounts, id: AccountId, cost: Cost) -> usize {
        (0..100_000).take_while(|_| accounts.admit(id, &cost, || 0).is_ok()).count()
    }

    #[test]
    fn a_client_gets_most_of_an_idle_pool_and_no_number_of_clients_gets_the_reserve() {
        let mut accounts = Accounts::new(16 << 20);
        let ids = Vec::from_iter((0..200).map(|n| connect(&mut accounts, &n.to_string(), Rank::Client)));
        let calls = Vec::from_iter(ids.iter().map(|id| fill(&mut accounts, *id, Pool::Calls, 1)));
        assert_eq!(calls[..3], [1440, 360, 90]);
        ids.iter().for_each(|id| _ = fill(&mut accounts, *id, Pool::Answers, 1024));
        assert_eq!(accounts.total().bytes(), 15 << 20);
        let admin = connect(&mut accounts, "admin", Rank::Admin);
        assert!(
            fill(&mut accounts, admin, Pool::Calls, 1) >= 96
                && fill(&mut accounts, admin, Pool::Answers, 1024) > 256 << 10
        );
    }

    #[test]
    fn a_burst_is_short_beside_another_client_and_a_renewal_has_a_bounded_reserve() {
        let mut accounts = Accounts::new(16 << 20);
        let [first, second] = ["a", "b"].map(|name| connect(&mut accounts, name, Rank::Client));
        assert_eq!([first, second].map(|id| admitted(&mut accounts, id, Cost::call(10))), [801, 51]);
        assert_eq!(admitted(&mut accounts, second, Cost { is_urgent: true, ..Cost::call(10) }), 33);
    }

    #[test]
    fn a_debt_outlives_its_connection_and_then_the_account_ends() {
        let mut accounts = Accounts::new(16 << 20);
        for (seconds, expected) in [(0, 801), (0, 0), (2, 801)] {
            accounts.now = Monotonic(0).after(Duration::from_secs(seconds));
            accounts.forget_unused();
            assert_eq!(accounts.by_name.is_empty(), expected > 0);
            let id = connect(&mut accounts, "a", Rank::Client);
            assert_eq!(admitted(&mut accounts, id, Cost::call(10)), expected);
            accounts.disconnect(id);
        }
    }

    #[test]
    fn connections_go_from_the_client_that_has_most_and_never_to_a_guest() {
        let mut accounts = Accounts::new(16 << 20);
        let [.., greedy] = [(); 9].map(|()| connect(&mut accounts, "greedy", Rank::Client));
        let [guest, modest, admin] = [Rank::Guest, Rank::Client, Rank::Admin]
            .map(|rank| connect(&mut accounts, &format!("{rank:?}"), rank));
        let may = |new, old, is_idle| accounts.may_displace(new, old, is_idle).is_some();
        assert!(may(modest, greedy, false) && may(greedy, guest, false) && may(admin, modest, false));
        assert!(!may(greedy, modest, true) && !may(guest, greedy, true) && !may(greedy, greedy, false));
    }
}
