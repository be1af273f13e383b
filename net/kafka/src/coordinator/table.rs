//! [`GroupTable`] is the state of one coordinator. It combines the decisions of [`Group`], [`Memory`], [`Expiry`] and
//! [`Journal`], and like them it does no I/O and reads no clock.
//!
//! The groups are ahead of the log by the journal's pending records. If those cannot be stored, the changes to offsets
//! are undone. Memberships stay in memory and are written later, so that consumers can join and read on a full disk.

use super::expiry::{Expiry, Reading};
use super::group::{Context, Group, NO_ROOM};
use super::journal::{Journal, NOT_STORED, Receipt, completed};
use super::memory::{IdleGroup, Memory, Room};
use super::records::{Commit, StoredGroup, TopicPartition, Undo};
use crate::wire::Code;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_protocol::Bounds;
use tidelog_types::{Monotonic, PrincipalId};

/// The shortest interval between two searches for groups to evict, each of which scans all offsets.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between two warnings that requests are rejected for lack of memory.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The generation that a group reaches when a single member has joined and left it once.
const SINGLE_USE_GENERATION: i32 = 2;

pub(super) struct GroupTable {
    groups: BTreeMap<String, Group>,
    pub(super) journal: Journal,
    expiry: Expiry,
    memory: Memory,
    next_eviction_at: Monotonic,
    next_warning_at: Monotonic,
}

impl GroupTable {
    /// Creates the table from the groups in a partition with these `bounds`.
    pub(super) fn new(
        now: Monotonic,
        stored: BTreeMap<String, StoredGroup>,
        bounds: Bounds,
        expiry: Expiry,
    ) -> GroupTable {
        let mut table = GroupTable {
            groups: stored.into_iter().map(|(name, stored)| (name, Group::new(stored, now))).collect(),
            journal: Journal::new(bounds.start..bounds.end),
            expiry,
            memory: Memory::default(),
            next_eviction_at: now,
            next_warning_at: now,
        };
        // A restore from a backup begins a new recovery epoch. The backup may be older than the retention, and its
        // consumers need time to return. The renewal is written in the new epoch, so it happens only once.
        table.update_all(now, |group, cx, _| {
            if group.stored.recovery_epoch < bounds.recovery_epoch {
                group.renew(cx);
            }
        });
        table
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.groups.iter().map(|(name, group)| (&**name, group))
    }

    fn context(&self, now: Monotonic) -> Context {
        let time_ms = self.expiry.timestamp_ms(now);
        let is_log_writable = self.journal.is_writable();
        Context { now, time_ms, is_log_writable, room: Room::default() }
    }

    /// Calls `f` with a group on behalf of a client, and queues the records that it produces. A group that does not
    /// exist is created in the `Dead` state, and is retained only if `f` changes that.
    pub(super) fn update<T>(
        &mut self,
        now: Monotonic,
        name: &str,
        client: PrincipalId,
        f: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let cx = self.context(now);
        let group = self.groups.entry(name.into()).or_insert_with(|| {
            let mut stored = StoredGroup::default();
            stored.membership.owner = client;
            Group::new(stored, now)
        });
        let owner = group.stored.membership.owner;
        let old_usage = group.usage();
        let result = f(group, Context { room: self.memory.room(owner), ..cx });
        queue_changes(&mut self.journal, now, name, group);
        let usage = group.usage();
        let is_rejected = matches!(result, Err(NO_ROOM));
        if group.is_dead() {
            self.groups.remove(name);
        }
        self.memory.resize(owner, old_usage, usage);
        // A client that may use one group of another owner must not be able to evict that owner's other groups.
        if client == owner && (is_rejected || usage.offsets > old_usage.offsets) {
            self.memory.record_demand(owner);
        }
        if is_rejected && now >= self.next_warning_at {
            self.next_warning_at = now.after(WARNING_INTERVAL);
            tracing::warn!(
                group = name,
                "a group coordinator has no memory for a request: delete unused consumer groups, or lower \
                 kafka.offsets_retention"
            );
        }
        result
    }

    /// Like [`Self::update`], for a change that must be durable. The receipt reports whether it was stored.
    pub(super) fn update_durably<T>(
        &mut self,
        now: Monotonic,
        name: &str,
        client: PrincipalId,
        f: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<(T, Receipt), Code> {
        if !self.journal.accepts(now) {
            return Err(NOT_STORED);
        }
        self.update(now, name, client, f).map(|result| (result, self.journal.receipt()))
    }

    /// Returns a receipt for the current membership of a group.
    pub(super) fn membership_receipt(&mut self, name: &str) -> Receipt {
        if self.groups.get(name).is_some_and(Group::has_unsaved_membership) {
            completed(Err(NOT_STORED))
        } else {
            self.journal.receipt()
        }
    }

    /// Returns the durable offsets of a group, for the partitions that `is_requested` selects.
    pub(super) fn durable_offsets(
        &self,
        name: &str,
        is_requested: &dyn Fn(&TopicPartition) -> bool,
    ) -> BTreeMap<TopicPartition, Commit> {
        let select = |stored: &StoredGroup| {
            let requested = stored.offsets.iter().filter(|(key, _)| is_requested(key));
            BTreeMap::from_iter(requested.map(|(key, commit)| (key.clone(), commit.clone())))
        };
        let mut offsets = self.groups.get(name).map(|group| select(&group.stored)).unwrap_or_default();
        for undo in self.journal.undos(name) {
            match undo {
                Undo::Offset(key, Some(commit)) if is_requested(key) => {
                    offsets.insert(key.clone(), commit.clone());
                }
                Undo::Offset(key, _) => _ = offsets.remove(key),
                Undo::Deletion { group, .. } => offsets = select(group),
                Undo::Membership { .. } | Undo::Consumer(_) => {}
            }
        }
        offsets
    }

    /// Calls `f` with each group, which must not grow, and queues the records that it produces.
    fn update_all(&mut self, now: Monotonic, mut f: impl FnMut(&mut Group, Context, &Expiry)) {
        let cx = self.context(now);
        for (name, group) in &mut self.groups {
            f(group, cx, &self.expiry);
            queue_changes(&mut self.journal, now, name, group);
        }
        self.recount();
    }

    fn recount(&mut self) {
        self.groups.retain(|_, group| !group.is_dead());
        self.memory.recount(self.groups.values().map(|group| (group.stored.membership.owner, group.usage())));
    }

    fn undo(&mut self, now: Monotonic, changes: Vec<(String, Undo)>) {
        for (name, undo) in changes {
            self.groups.entry(name).or_insert_with(|| Group::new(StoredGroup::default(), now)).undo(undo);
        }
    }

    /// Records that the log has rejected the journal's batch.
    pub(super) fn on_rejected(&mut self, now: Monotonic) {
        let changes = self.journal.on_rejected(now);
        self.undo(now, changes);
        self.recount();
    }

    /// Does the periodic work: expires sessions, retries unsaved memberships, evicts groups, and shrinks the log.
    pub(super) fn tick(&mut self, now: Monotonic) {
        let changes = self.journal.check_timeout(now);
        self.undo(now, changes);
        let accepts_records = self.journal.accepts(now);
        self.update_all(now, |group, cx, _| {
            group.tick(cx);
            if accepts_records {
                group.save_membership();
            }
        });
        if accepts_records && now >= self.next_eviction_at {
            self.next_eviction_at = now.after(EVICTION_INTERVAL);
            self.memory.take_short_owners().into_iter().for_each(|owner| self.evict(now, owner));
        }
        let live_records = self.groups.values().map(Group::record_count).sum();
        if self.journal.is_rewrite_due(now, live_records) {
            let groups = self.groups.iter();
            self.journal.rewrite(
                groups.flat_map(|(name, group)| group.records().map(move |record| (&**name, record))),
            );
        }
    }

    fn evict(&mut self, now: Monotonic, owner: PrincipalId) {
        let idle_groups =
            self.groups().filter(|(_, group)| group.is_idle() && group.stored.membership.owner == owner);
        let idle_groups = idle_groups.map(|(name, group)| IdleGroup {
            name,
            bytes: group.usage().offsets,
            has_offsets: !group.stored.offsets.is_empty(),
            was_rejoined: group.stored.membership.generation > SINGLE_USE_GENERATION,
            unused_for: self.expiry.age(group.stored.last_used_ms()),
        });
        let victims = self.memory.choose_victims(owner, idle_groups.collect());
        for name in &victims {
            _ = self.update(now, name, owner, |group, _| {
                group.delete();
                Ok(())
            });
        }
        if let Some(first) = victims.first() {
            let count = victims.len();
            tracing::warn!(
                count,
                first,
                "a group coordinator is short of memory, so it deletes unused groups"
            );
        }
    }

    /// Whether the caller must read the replicated time, and pass it to [`Self::record_reading`].
    pub(super) fn is_reading_due(&self, now: Monotonic) -> bool {
        !self.groups.is_empty() && self.expiry.is_reading_due(now)
    }

    /// Adopts a reading of the replicated time. Returns whether the caller must [sweep](Self::sweep) now.
    pub(super) fn record_reading(&mut self, now: Monotonic, reading: Reading) -> bool {
        if let Some(suspect_from_ms) = self.expiry.record_reading(now, reading) {
            self.update_all(now, |group, cx, _| {
                if group.stored.last_used_ms() >= suspect_from_ms {
                    group.renew(cx);
                }
            });
        }
        self.expiry.begin_sweep()
    }

    /// Deletes the expired groups, and the offsets for which `is_orphaned` says that their topic is gone.
    pub(super) fn sweep(&mut self, now: Monotonic, is_orphaned: &dyn Fn(&str, &Commit) -> bool) {
        self.update_all(now, |group, _, expiry| expiry.sweep(group, is_orphaned));
    }
}

/// Moves a group's new records to the journal, or undoes them if the journal accepts none.
fn queue_changes(journal: &mut Journal, now: Monotonic, name: &str, group: &mut Group) {
    let changes = std::mem::take(&mut group.unwritten);
    if journal.accepts(now) {
        changes.into_iter().for_each(|(record, undo)| journal.push(name, &record, Some(undo)));
    } else {
        changes.into_iter().rev().for_each(|(_, undo)| group.undo(undo));
    }
}

#[cfg(test)]
mod tests;
