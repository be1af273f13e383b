//! [`Memory`] decides how much a coordinator's groups may grow, and which groups are evicted when it is full. It does no
//! I/O and reads no clock.
//!
//! Members and offsets have separate limits. Members leave when their sessions expire, whereas offsets stay for days,
//! so with one limit the offsets of abandoned groups would lock out the members of live ones.
//!
//! A group counts against its *owner*, the client that created it. An owner may use no more of a limit than it leaves
//! free, and its demand evicts only its own groups. Plaintext clients have no identity, so together they are one owner,
//! which may use everything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_types::PrincipalId;

const MEMBER_BYTES_MAX: usize = 16 << 20;
pub(super) const OFFSET_BYTES_MAX: usize = 32 << 20;
/// The memory for offsets above `OFFSET_BYTES_MAX`, which only groups with members may use.
const LIVE_RESERVE_BYTES: usize = 4 << 20;
/// The room for offsets that eviction keeps free. It starts before the memory is full, so that no request has to fail.
const HEADROOM_BYTES: usize = 2 << 20;
/// How long a group with offsets must have been unused to count as abandoned.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// The size of the abandoned groups that each owner keeps in any case. Groups that take less than this have not
/// caused the shortage, and a burst of new groups must not displace them.
const PROTECTED_BYTES: usize = 4 << 20;

/// The estimated memory of one or more groups, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) members: usize,
    /// The committed offsets, and the fixed overhead of each group.
    pub(super) offsets: usize,
}

/// The number of bytes by which a group may grow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Room {
    pub(super) members: usize,
    /// The room for offsets if the group has no members.
    pub(super) offsets: usize,
    /// The room for offsets if the group has members, or is being joined.
    pub(super) live_offsets: usize,
}

/// A group without members, which may be a candidate for eviction.
pub(super) struct IdleGroup<'a> {
    pub(super) name: &'a str,
    pub(super) bytes: usize,
    pub(super) has_offsets: bool,
    /// Whether members have joined the group more than once, which is rare for groups with throwaway names.
    pub(super) was_rejoined: bool,
    pub(super) unused_for: Duration,
}

#[derive(Default)]
pub(super) struct Memory {
    total: Usage,
    by_owner: BTreeMap<PrincipalId, Usage>,
    /// The owners that have asked for memory while they had less than `HEADROOM_BYTES` of room.
    short_owners: BTreeSet<PrincipalId>,
}

impl Memory {
    /// Replaces all usage with that of these groups.
    pub(super) fn recount(&mut self, groups: impl Iterator<Item = (PrincipalId, Usage)>) {
        (self.total, self.by_owner) = Default::default();
        groups.for_each(|(owner, usage)| self.resize(owner, Usage::default(), usage));
    }

    /// Records that the usage of one of an owner's groups has changed.
    pub(super) fn resize(&mut self, owner: PrincipalId, old: Usage, new: Usage) {
        for usage in [&mut self.total, self.by_owner.entry(owner).or_default()] {
            usage.members = (usage.members + new.members).saturating_sub(old.members);
            usage.offsets = (usage.offsets + new.offsets).saturating_sub(old.offsets);
        }
    }

    /// Returns the usage that counts against the limits for an owner, and how often each of its own bytes counts in it.
    /// The bytes of a client with an identity count twice, so it reaches a limit when it uses as much as is free.
    fn load(&self, owner: PrincipalId) -> (Usage, usize) {
        if owner == PrincipalId::NONE {
            return (self.total, 1);
        }
        let own = self.by_owner.get(&owner).copied().unwrap_or_default();
        (Usage { members: self.total.members + own.members, offsets: self.total.offsets + own.offsets }, 2)
    }

    pub(super) fn room(&self, owner: PrincipalId) -> Room {
        let (load, weight) = self.load(owner);
        Room {
            members: MEMBER_BYTES_MAX.saturating_sub(load.members) / weight,
            offsets: OFFSET_BYTES_MAX.saturating_sub(load.offsets) / weight,
            live_offsets: (OFFSET_BYTES_MAX + LIVE_RESERVE_BYTES).saturating_sub(load.offsets) / weight,
        }
    }

    /// Returns the bytes that an owner must free to have `HEADROOM_BYTES` of room.
    fn shortage(&self, owner: PrincipalId) -> usize {
        let (load, weight) = self.load(owner);
        (load.offsets + weight * HEADROOM_BYTES).saturating_sub(OFFSET_BYTES_MAX) / weight
    }

    /// Records that an owner has asked for memory for one of its own groups.
    pub(super) fn record_demand(&mut self, owner: PrincipalId) {
        if self.shortage(owner) > 0 {
            self.short_owners.insert(owner);
        }
    }

    /// Returns the owners whose groups should be evicted, and forgets their demand.
    pub(super) fn take_short_owners(&mut self) -> BTreeSet<PrincipalId> {
        std::mem::take(&mut self.short_owners)
    }

    /// Chooses which of an owner's idle groups to evict, starting with those that are least likely to be missed.
    pub(super) fn choose_victims(&self, owner: PrincipalId, mut groups: Vec<IdleGroup<'_>>) -> Vec<String> {
        groups.retain(|group| !group.has_offsets || group.unused_for >= ABANDONED_AFTER);
        groups.sort_by_key(|group| {
            (group.has_offsets, group.was_rejoined, std::cmp::Reverse(group.unused_for))
        });
        let mut abandoned_bytes: usize =
            groups.iter().filter(|group| group.has_offsets).map(|group| group.bytes).sum();
        let mut shortage = self.shortage(owner);
        let mut victims = Vec::new();
        for group in groups {
            abandoned_bytes -= if group.has_offsets { group.bytes } else { 0 };
            if shortage == 0 || group.has_offsets && abandoned_bytes < PROTECTED_BYTES {
                break;
            }
            shortage = shortage.saturating_sub(group.bytes);
            victims.push(group.name.into());
        }
        victims
    }
}
