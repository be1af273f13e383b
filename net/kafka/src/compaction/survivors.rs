//! [`Survivors`] decides which records a cycle carries. It does no I/O and reads no clock.

use super::policy::Policy;
use std::hash::{DefaultHasher, Hasher};
use tidelog_protocol::carried::StoredRecord;
use tidelog_types::{FixedMap, Offset, ReplicatedMs};

/// An upper bound on the memory for each key, including the spare slots of the table and its copy while it grows.
const BYTES_PER_KEY: usize = 96;

/// The newest offset of each key among the dirty records of one cycle.
pub(super) struct Survivors {
    policy: Policy,
    /// The time of the cycle.
    now: ReplicatedMs,
    /// The end of the log when the cycle began.
    log_end: Offset,
    /// A collision of two hashes would drop a key, so producers must not be able to compute them.
    salt: u128,
    newest: FixedMap<(u64, u64), Offset>,
    keys_max: usize,
    /// The number of noted records, of those that have no key, and of those whose key did not fit into the table.
    noted_records: u64,
    keyless_records: u64,
    missed_records: u64,
    oldest_tombstone: Option<ReplicatedMs>,
}

impl Survivors {
    pub(super) fn new(
        policy: Policy,
        now: ReplicatedMs,
        log_end: Offset,
        salt: u128,
        bytes_max: usize,
    ) -> Survivors {
        Survivors {
            policy,
            now,
            log_end,
            salt,
            newest: FixedMap::default(),
            keys_max: (bytes_max / BYTES_PER_KEY).max(1),
            noted_records: 0,
            keyless_records: 0,
            missed_records: 0,
            oldest_tombstone: None,
        }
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

    /// Whether the table must take no keys from further batches. A batch is never divided, so the table may hold the
    /// keys of one batch more than its limit.
    pub(super) fn is_full(&self) -> bool {
        self.newest.len() >= self.keys_max
    }

    /// Notes a record as the newest of its key, unless the key is new and `accepts_new_key` is false. The records must
    /// come in order.
    pub(super) fn note(&mut self, record: &StoredRecord<'_>, accepts_new_key: bool) {
        self.noted_records += 1;
        match record.view.key.map(|key| self.hash(key)) {
            Some(hash) if accepts_new_key || self.newest.contains_key(&hash) => {
                self.newest.insert(hash, record.offset);
            }
            Some(_) => self.missed_records += 1,
            None => self.keyless_records += 1,
        }
    }

    /// Whether a noted key is not in the table, so that [`Self::select`] could keep an older record of that key.
    pub(super) fn has_missed_keys(&self) -> bool {
        self.missed_records > 0
    }

    /// Empties the table.
    pub(super) fn forget_keys(&mut self) {
        self.newest.clear();
    }

    /// Estimates how many of the dirty bytes survive.
    pub(super) fn surviving_bytes(&self, dirty_bytes: u64) -> u64 {
        let records = self.newest.len() as u64 + self.keyless_records + self.missed_records;
        (dirty_bytes / self.noted_records.max(1)).saturating_mul(records)
    }

    /// Returns the record as it is to be carried, or `None` if it is dropped.
    pub(super) fn select<'a>(&mut self, mut record: StoredRecord<'a>) -> Option<StoredRecord<'a>> {
        if self.policy.has_record_expired(record.appended_at, self.now) {
            return None;
        }
        let Some(key) = record.view.key else { return Some(record) };
        if self.newest.get(&self.hash(key)).is_some_and(|newest| *newest > record.offset) {
            return None;
        }
        // As in Kafka, the last record of the log stays. Karapace and goka wait for its offset when they start.
        if record.view.value.is_none() && record.offset.next() < self.log_end {
            // A tombstone survives its first cycle in any case, because a consumer may just have read the value that
            // this cycle drops.
            if record.carried_since.is_some_and(|since| self.policy.has_tombstone_expired(since, self.now)) {
                return None;
            }
            let since = *record.carried_since.get_or_insert(self.now);
            self.oldest_tombstone = Some(self.oldest_tombstone.map_or(since, |oldest| oldest.min(since)));
        }
        Some(record)
    }

    /// The time since which the oldest of the selected tombstones has been carried, or 0 if there is none.
    pub(super) fn oldest_tombstone(&self) -> ReplicatedMs {
        self.oldest_tombstone.unwrap_or_default()
    }
}
