//! The pools of memory and request slots that the clients of a shard share.
//!
//! Memory is split into three pools, so that one kind of request cannot starve the others. An empty memory pool admits
//! one request or response of any size. A limit that is too small therefore slows clients down, but never blocks them
//! permanently.
//!
//! A principal may take only its *fair share* of a pool, which is three times the amount that remains free. See
//! [`FairShare`].

use super::Rank;
use core::ops::{Index, IndexMut};
use tidelog_metadata::FairShare;
use tidelog_protocol::Cost;

/// The number of requests of each kind that all principals together may have in flight. The three limits add up to the
/// 16,384 reads that may wait at one partition.
const LONG_POLLS_MAX: usize = 12 << 10;
const CALLS_MAX: usize = 2 << 10;
const FORWARDS_MAX: usize = 2 << 10;

/// A resource that requests hold while they are in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pool {
    /// Bytes of large requests that are still being received.
    Uploads,
    /// Bytes of large responses, reserved from the moment their reads start.
    Responses,
    /// Bytes of requests and small responses.
    Requests,
    /// Bytes of long-polling requests: reads that wait at the end of a log, and queries that wait for a change.
    LongPolls,
    /// Slots for short requests, that is, all except long polls and writes of records.
    Calls,
    /// Slots for requests that are forwarded to other shards of this node.
    Forwards,
}

impl Pool {
    /// Whether the pool counts against `Limits::client_bytes_max`.
    pub(super) const fn is_memory(self) -> bool {
        matches!(self, Pool::Uploads | Pool::Responses | Pool::Requests)
    }
}

/// An amount for each pool. The limits keep the sums small, so they need no overflow checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PoolUsage([usize; 6]);

impl PoolUsage {
    /// The bytes that count against `Limits::client_bytes_max`.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self[Pool::Uploads].wrapping_add(self[Pool::Responses]).wrapping_add(self[Pool::Requests])
    }

    /// Subtracts `old_usage` and adds `new_usage`.
    #[inline]
    pub(crate) fn update(&mut self, old_usage: &PoolUsage, new_usage: &PoolUsage) {
        self.0 =
            core::array::from_fn(|i| self.0[i].wrapping_sub(old_usage.0[i]).wrapping_add(new_usage.0[i]));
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
            Pool::Responses => self.bytes_max / 2,
            Pool::LongPolls => LONG_POLLS_MAX * Cost::CALL_BYTES,
            Pool::Calls => CALLS_MAX,
            Pool::Forwards => FORWARDS_MAX,
        }
    }

    /// Whether the memory pools together have room for `bytes` more.
    #[inline]
    pub(super) fn fits(&self, rank: Rank, bytes: usize) -> bool {
        (self.used.bytes() + bytes) as u64 <= usable_capacity(rank, self.bytes_max)
    }

    /// The free memory in bytes. For a principal with the usage `client_usage`, the result is capped so that the
    /// principal alone never holds more than the capacity of [`Pool::Requests`].
    #[inline]
    pub(super) fn headroom(&self, client_usage: Option<&PoolUsage>) -> usize {
        let free = self.bytes_max.saturating_sub(self.used.bytes());
        client_usage.map_or(free, |client_usage| {
            free.min(self.capacity(Pool::Requests).saturating_sub(client_usage[Pool::Requests]))
        })
    }

    /// Whether a caller without a principal may take `amount`. Its calls and forwarded requests are bounded by the
    /// shard's own queues instead.
    #[inline]
    pub(super) fn has_room(&self, pool: Pool, amount: usize) -> bool {
        let used = self.used[pool];
        match pool {
            Pool::Requests => used == 0 || self.fits(Rank::Admin, amount),
            Pool::Uploads | Pool::Responses => {
                used == 0 || self.fits(Rank::Admin, amount) && used + amount <= self.capacity(pool)
            }
            Pool::LongPolls => used + amount <= self.bytes_max,
            Pool::Calls | Pool::Forwards => true,
        }
    }

    /// Whether a principal with the usage `client_usage` may take `amount` within its fair share.
    pub(super) fn is_within_share(
        &self,
        client_usage: &PoolUsage,
        rank: Rank,
        pool: Pool,
        amount: usize,
    ) -> bool {
        let client_usage = client_usage[pool];
        let used = self.used[pool];
        let capacity = self.capacity(pool);
        let share = FairShare {
            client_usage: (client_usage + amount) as u64,
            total_usage: (used + amount) as u64,
            capacity: usable_capacity(rank, capacity),
        };
        // A single request can be larger than a fair share of the memory. A client that holds little is therefore
        // exempt from its share, because otherwise its request would have to wait until all other clients hold nothing.
        let holds_little = client_usage <= capacity / 16;
        match pool.is_memory() {
            true => used == 0 || self.fits(rank, amount) && (holds_little || share.allows_temporary_use()),
            false => share.allows_temporary_use(),
        }
    }
}

/// The part of `capacity` that a principal of this rank may use. The remainder is reserved for admins and nodes.
#[inline]
fn usable_capacity(rank: Rank, capacity: usize) -> u64 {
    if rank == Rank::Admin { capacity as u64 } else { FairShare::unreserved(capacity as u64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_pool_cannot_starve_another() {
        // Returns the largest allocation that a pool allows, up to 5,000 bytes. Of the 1,000 bytes of memory, uploads
        // may take 250 and responses 500, but an empty pool allows any size.
        let max_allowed = |[uploads, responses, requests]: [usize; 3], pool| {
            let pools = Pools { bytes_max: 1000, used: PoolUsage([uploads, responses, requests, 0, 0, 0]) };
            (1..=5000).take_while(|bytes| pools.has_room(pool, *bytes)).count()
        };
        assert_eq!([Pool::Responses, Pool::Requests].map(|pool| max_allowed([0; 3], pool)), [5000; 2]);
        assert_eq!([Pool::Uploads, Pool::Responses].map(|pool| max_allowed([50, 400, 0], pool)), [200, 100]);
        assert_eq!(max_allowed([250, 500, 200], Pool::Requests), 50);
    }
}
