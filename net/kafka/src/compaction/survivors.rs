//! Decides which records a cycle carries. [`KeyScan`] finds the newest record of each key, and [`Survivors`] then selects
//! those records. Neither reads the log or a clock.
//!
//! Both work for any number of keys, by sorting: first the hashes of the keys, and then the offsets that survive.

use super::policy::Policy;
use super::sorter::{Budget, Sorted, Sorter};
use std::hash::{DefaultHasher, Hasher};
use std::io;
use tidelog_protocol::carried::StoredRecord;
use tidelog_types::{Cycle, Offset, ReplicatedMs};

/// The rules by which even the newest record of a key is dropped.
#[derive(Clone, Copy)]
pub(super) struct Expiry {
    pub(super) policy: Policy,
    /// The time of the cycle.
    pub(super) now: ReplicatedMs,
    /// The end of the log at that time.
    pub(super) log_end: Offset,
    /// The time at which the previous cycle ended.
    pub(super) compacted_at: ReplicatedMs,
}

impl Expiry {
    /// Returns the record as it is to be carried, or `None` if it has expired.
    fn apply<'a>(&self, mut record: StoredRecord<'a>) -> Option<StoredRecord<'a>> {
        if self.policy.has_record_expired(record.appended_at, self.now) {
            return None;
        }
        // As in Kafka, the last record of the log stays. Karapace and goka wait for its offset when they start.
        if record.view.key.is_some() && record.view.value.is_none() && record.offset.next() < self.log_end {
            // A tombstone survives its first cycle in any case, because a consumer may just have read the value that
            // this cycle drops. Its time runs from the end of that cycle, however long the cycle takes.
            if record.carried_since == Some(Cycle::WHEN_ENDED) {
                record.carried_since = Some(self.compacted_at);
            }
            if record.carried_since.is_some_and(|since| self.policy.has_tombstone_expired(since, self.now)) {
                return None;
            }
            record.carried_since.get_or_insert(Cycle::WHEN_ENDED);
        }
        Some(record)
    }
}

/// The first pass of a cycle over the records.
pub(super) struct KeyScan<'a> {
    expiry: Expiry,
    /// A collision of two hashes would drop a key, so producers must not be able to compute them.
    salt: u128,
    budget: Budget<'a>,
    /// For each record with a key: the two halves of the key's hash, the offset, and the bytes that it would take.
    keys: Sorter<'a, 4, 2>,
    keyless_bytes: u64,
}

impl<'a> KeyScan<'a> {
    pub(super) fn new(expiry: Expiry, salt: u128, budget: Budget<'a>) -> KeyScan<'a> {
        // The second sorter is filled while the first is drained.
        let budget = Budget { memory_bytes: budget.memory_bytes / 2, ..budget };
        KeyScan { expiry, salt, budget, keys: Sorter::new(budget), keyless_bytes: 0 }
    }

    /// Returns a 128-bit hash, which consists of two outputs of SipHash.
    fn hash(&self, key: &[u8]) -> (u64, u64) {
        let mut hasher = DefaultHasher::new();
        hasher.write_u128(self.salt);
        hasher.write_usize(key.len());
        hasher.write(key);
        let first_half = hasher.finish();
        hasher.write_u8(1);
        (first_half, hasher.finish())
    }

    /// Notes a record, which takes about `bytes` in a carried entry.
    pub(super) fn note(&mut self, record: &StoredRecord<'_>, bytes: u64) -> io::Result<()> {
        let bytes = self.expiry.apply(*record).map_or(0, |_| bytes);
        let Some((first_half, second_half)) = record.view.key.map(|key| self.hash(key)) else {
            self.keyless_bytes += bytes;
            return Ok(());
        };
        self.keys.push([first_half, second_half, record.offset.0, bytes])
    }

    /// Returns the survivors among the noted records. `pause` is called with the bytes of each step of the merge.
    pub(super) async fn finish<E: From<io::Error>>(
        self,
        mut pause: impl AsyncFnMut(usize) -> Result<(), E>,
    ) -> Result<Survivors, E> {
        const STEP_KEYS: usize = 32 << 10;
        let mut offsets = Sorter::new(self.budget);
        let mut newest_records = self.keys.finish()?;
        let mut bytes = self.keyless_bytes;
        let mut key_count = 0;
        while let Some(item @ [_, _, offset, record_bytes]) = newest_records.pop()? {
            offsets.push([offset])?;
            bytes += record_bytes;
            key_count += 1;
            if key_count % STEP_KEYS == 0 {
                pause(STEP_KEYS * size_of_val(&item)).await?;
            }
        }
        Ok(Survivors { expiry: self.expiry, newest_offsets: offsets.finish()?, bytes })
    }
}

/// The second pass of a cycle over the records.
pub(super) struct Survivors {
    expiry: Expiry,
    /// The offset of the newest record of each key.
    newest_offsets: Sorted<1, 1>,
    bytes: u64,
}

impl Survivors {
    /// About the bytes that all survivors take in carried entries, if they are not compressed.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the record as it is to be carried, or `None` if it is dropped. The records must come in order, and must
    /// all have been noted.
    pub(super) fn select<'a>(&mut self, record: StoredRecord<'a>) -> io::Result<Option<StoredRecord<'a>>> {
        // A trim may have removed records since they were noted.
        while self.newest_offsets.peek().is_some_and(|[offset]| offset < record.offset.0) {
            self.newest_offsets.pop()?;
        }
        let is_newest = record.view.key.is_none() || self.newest_offsets.peek() == Some([record.offset.0]);
        Ok(self.expiry.apply(record).filter(|_| is_newest))
    }
}
