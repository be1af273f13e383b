//! The memory and the places that the clients of a shard share.
//!
//! The memory has three pools, so that no kind of request takes what the others need. An empty pool of requests or answers
//! takes one of any size. A bound that is too small therefore slows clients down, and never stops them.

use super::Rank;
use core::ops::{Index, IndexMut};
use tidelog_metadata::Share;
use tidelog_protocol::Cost;

/// The places of the principals. Together they fit the 16,384 reads that may wait at one partition.
const WAITS_MAX: usize = 12 << 10;
const CALLS_MAX: usize = 2 << 10;
const HOPS_MAX: usize = 2 << 10;

/// Something that requests hold, and give back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pool {
    /// Bytes of the large requests that are arriving.
    Uploads,
    /// Bytes of large answers, from the start of their reads on.
    Answers,
    /// Bytes of requests and small answers.
    Requests,
    /// Bytes of tails and watches.
    Waits,
    /// Other requests, except writes of records.
    Calls,
    /// Places of requests at other shards.
    Hops,
}

impl Pool {
    /// Whether it is a part of `limits.client_bytes`.
    pub(super) const fn is_memory(self) -> bool {
        matches!(self, Pool::Uploads | Pool::Answers | Pool::Requests)
    }
}

/// An amount of each pool. Bounds keep the sums small, so they need no checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PoolUsage([usize; 6]);

impl PoolUsage {
    /// The bytes that count against `limits.client_bytes`.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self[Pool::Uploads].wrapping_add(self[Pool::Answers]).wrapping_add(self[Pool::Requests])
    }

    /// Replaces the part `before` by `now`.
    #[inline(always)]
    pub(crate) fn change(&mut self, before: &PoolUsage, now: &PoolUsage) {
        self.0 = core::array::from_fn(|at| self.0[at].wrapping_sub(before.0[at]).wrapping_add(now.0[at]));
    }
}

impl Index<Pool> for PoolUsage {
    type Output = usize;

    #[inline]
    fn index(&self, pool: Pool) -> &usize {
        &self.0[pool as usize]
    }
}

impl IndexMut<Pool> for PoolUsage {
    #[inline]
    fn index_mut(&mut self, pool: Pool) -> &mut usize {
        &mut self.0[pool as usize]
    }
}

/// The pools of a shard.
#[derive(Debug)]
pub(super) struct Pools {
    bytes_max: usize,
    pub(super) used: PoolUsage,
}

impl Pools {
    pub(super) fn new(bytes_max: usize) -> Pools {
        Pools { bytes_max, used: PoolUsage::default() }
    }

    fn capacity(&self, pool: Pool) -> usize {
        match pool {
            Pool::Uploads | Pool::Requests => self.bytes_max / 4,
            Pool::Answers => self.bytes_max / 2,
            Pool::Waits => WAITS_MAX * Cost::CALL_BYTES,
            Pool::Calls => CALLS_MAX,
            Pool::Hops => HOPS_MAX,
        }
    }

    /// Whether the whole memory has room for `bytes`.
    #[inline]
    pub(super) fn fits(&self, rank: Rank, bytes: usize) -> bool {
        (self.used.bytes() + bytes) as u64 <= usable(rank, self.bytes_max)
    }

    /// The free memory, of which a principal that holds `own` gets no more than the whole pool of requests.
    #[inline]
    pub(super) fn room(&self, own: Option<&PoolUsage>) -> usize {
        let free = self.bytes_max.saturating_sub(self.used.bytes());
        own.map_or(free, |own| free.min(self.capacity(Pool::Requests).saturating_sub(own[Pool::Requests])))
    }

    /// Whether a caller without a principal may take `amount`. The shard's own queues bound its calls and hops.
    #[inline(always)]
    pub(super) fn has_room(&self, pool: Pool, amount: usize) -> bool {
        let used = self.used[pool];
        match pool {
            Pool::Requests => used == 0 || self.fits(Rank::Admin, amount),
            Pool::Uploads | Pool::Answers => {
                used == 0 || self.fits(Rank::Admin, amount) && used + amount <= self.capacity(pool)
            }
            Pool::Waits => used + amount <= self.bytes_max,
            Pool::Calls | Pool::Hops => true,
        }
    }

    /// Whether a principal that holds `own` may take `amount`.
    pub(super) fn is_fair(&self, own: &PoolUsage, rank: Rank, pool: Pool, amount: usize) -> bool {
        let (own, used, capacity) = (own[pool], self.used[pool], self.capacity(pool));
        let share = Share {
            own: (own + amount) as u64,
            used: (used + amount) as u64,
            capacity: usable(rank, capacity),
        };
        // One request can exceed a share of the memory. It must not wait until the others hold nothing.
        let holds_little = own <= capacity / 16;
        match pool.is_memory() {
            true => used == 0 || self.fits(rank, amount) && (holds_little || share.may_borrow()),
            false => share.may_borrow(),
        }
    }
}

#[inline]
fn usable(rank: Rank, capacity: usize) -> u64 {
    if rank == Rank::Admin { capacity as u64 } else { Share::unreserved(capacity as u64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_pool_takes_what_another_needs() {
        let most = |[uploads, answers, requests]: [usize; 3], pool| {
            let pools = Pools { bytes_max: 1000, used: PoolUsage([uploads, answers, requests, 0, 0, 0]) };
            (1..=5000).take_while(|bytes| pools.has_room(pool, *bytes)).count()
        };
        assert_eq!([Pool::Answers, Pool::Requests].map(|pool| most([0; 3], pool)), [5000; 2]);
        assert_eq!([Pool::Uploads, Pool::Answers].map(|pool| most([50, 400, 0], pool)), [200, 100]);
        assert_eq!(most([250, 500, 200], Pool::Requests), 50);
    }
}
