//! Fences: the highest token of each resource in the log.
//!
//! The holder of a resource has a fencing token, and every later holder gets a higher one. An entry may carry its
//! writer's token. From then on the log accepts no entry with a lower token for that resource. So a holder that does
//! not know of its successor is refused here, whatever its clock says.
//!
//! The tokens follow from the log alone, including its uncommitted end, and truncations undo them. So the changes that
//! may still be undone are kept. Some committed changes are kept too, because a snapshot covers the applied entries,
//! which may lag a little behind the committed ones.
//!
//! **The floor.** Resources of the consistent core come and go, and a replica may evict some of them
//! ([`Fences::forget`]). Its floor then rises to the highest evicted token. Before a token up to the floor is admitted
//! for a resource that is not here, the core must confirm that it is the newest one. So replicas need not evict the
//! same resources.

use super::SessionFault;
use crate::codec::{DecodeError, NumberReader, put};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Fence, Index, ResourceId};

/// The most fenced resources of one partition. Each takes 24 bytes in every base of the log, which is one record.
pub const FENCES_MAX: usize = 16 << 10;
pub use tidelog_types::limits::OWN_FENCES_MAX;
const _: () = assert!(OWN_FENCES_MAX <= FENCES_MAX / 2, "programs leave room for the resources of the core");
/// The number of entries below the high-water mark whose changes are kept individually. Tests have short logs.
const TOLD_APART: u64 = if cfg!(test) { 4 } else { 1024 };
const WRONG: DecodeError = DecodeError::Contradiction("fences");

/// An entry that raised the token of a resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FenceRaise {
    index: Index,
    resource: ResourceId,
    /// The previous token, or 0 if there was none.
    before: u64,
}

/// The tokens of a log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Fences {
    tokens: BTreeMap<ResourceId, u64>,
    /// The newest changes, in the order of the log.
    raises: VecDeque<FenceRaise>,
    /// The highest evicted token, or 0 if there is none.
    floor: u64,
}

impl ConstDefault for Fences {
    const UNUSED: &Fences = &Fences { tokens: BTreeMap::new(), raises: VecDeque::new(), floor: 0 };
}

impl Fences {
    /// Returns the highest token of a resource, or 0 if there is none.
    pub(super) fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource).copied().unwrap_or(0)
    }

    /// The highest token of each resource that programs number themselves.
    pub(super) fn own(&self) -> impl Iterator<Item = Fence> {
        self.tokens.range(..ResourceId::NAMED_FROM).map(|(&resource, &token)| Fence { resource, token })
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    /// If there are more than `most` resources, evicts the half of the consistent core's resources that has the lowest
    /// tokens. Resources raised above `high_water` stay, because a truncation may undo that raise.
    pub(super) fn forget(&mut self, most: usize, high_water: Index) {
        if self.tokens.len() <= most {
            return;
        }
        let raised = self.raises.iter().filter(|raise| raise.index > high_water);
        let stay: BTreeSet<ResourceId> = raised.map(|raise| raise.resource).collect();
        let named =
            self.tokens.range(ResourceId::NAMED_FROM..).filter(|(resource, _)| !stay.contains(resource));
        let mut tokens: Vec<u64> = named.map(|(_, token)| *token).collect();
        if !tokens.is_empty() {
            let half = tokens.len() / 2;
            self.floor = self.floor.max(*tokens.select_nth_unstable(half).1);
            let (tokens, floor) = (&mut self.tokens, self.floor);
            tokens
                .retain(|resource, token| !resource.is_named() || *token > floor || stay.contains(resource));
            self.raises.retain(|raise| tokens.contains_key(&raise.resource));
        }
    }

    /// Whether there is no room for `resource` as a new resource.
    pub(super) fn is_full(&self, resource: ResourceId) -> bool {
        let is_own = !resource.is_named();
        let own_are_full = || self.tokens.range(..ResourceId::NAMED_FROM).nth(OWN_FENCES_MAX - 1).is_some();
        self.tokens.len() >= FENCES_MAX || is_own && self.tokens.len() >= OWN_FENCES_MAX && own_are_full()
    }

    /// Applies the fence of the newest entry, `index`.
    pub(super) fn raise(&mut self, index: Index, fence: Fence) {
        let before = self.newest(fence.resource);
        if fence.token > before {
            self.tokens.insert(fence.resource, fence.token);
            self.raises.push_back(FenceRaise { index, resource: fence.resource, before });
        }
    }

    /// Drops the individual changes of entries far enough below `high_water`, which can no longer be undone. Returns
    /// the last of these entries.
    pub(super) fn settle(&mut self, high_water: Index) -> Index {
        let settled = Index(high_water.0.saturating_sub(TOLD_APART));
        let mut last = Index::ZERO;
        while let Some(raise) = self.raises.front().filter(|raise| raise.index <= settled) {
            last = raise.index;
            self.raises.pop_front();
        }
        last
    }

    /// Undoes the changes of entries above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        while let Some(raise) = self.raises.back().filter(|raise| raise.index > keep).copied() {
            self.raises.pop_back();
            match raise.before {
                0 => self.tokens.remove(&raise.resource),
                before => self.tokens.insert(raise.resource, before),
            };
        }
    }

    /// Returns each recorded change with the token that it set.
    fn changes(&self) -> Vec<(FenceRaise, u64)> {
        let mut later = BTreeMap::new();
        let back = self.raises.iter().rev().map(|raise| {
            let after = later.insert(raise.resource, raise.before);
            (*raise, after.unwrap_or_else(|| self.newest(raise.resource)))
        });
        let mut changes: Vec<_> = back.collect();
        changes.reverse();
        changes
    }

    /// Returns the resource's next change after the entry `index`, as its offset in `raises` and the token that it set.
    /// Also returns the token before that change.
    fn around(&self, index: Index, resource: ResourceId) -> (Option<(usize, u64)>, u64) {
        let mut changes = self.changes().into_iter().enumerate();
        let next = changes.find(|(_, (raise, _))| raise.resource == resource && raise.index > index);
        let then = next.map_or(self.newest(resource), |(_, (raise, _))| raise.before);
        (next.map(|(at, (_, after))| (at, after)), then)
    }

    /// Checks that the formerly unknown entry `index` can have this fence. Individual changes are not known up to
    /// `settled`.
    ///
    /// # Errors
    /// If the log has a higher token before the entry, or a lower one after it.
    pub(super) fn judge(&self, index: Index, settled: Index, fence: Fence) -> Result<(), SessionFault> {
        let (next, then) = self.around(index, fence.resource);
        let after = next.map_or(u64::MAX, |(_, after)| after);
        if fence.token < then && index > settled || fence.token > after {
            let newest = if fence.token > after { after } else { then };
            return Err(SessionFault::Fence { resource: fence.resource, newest, found: fence.token });
        }
        Ok(())
    }

    /// Inserts the fence of the entry `index`, which `judge` has accepted.
    pub(super) fn patch(&mut self, index: Index, settled: Index, fence: Fence) {
        let Fence { resource, token } = fence;
        let (next, then) = self.around(index, resource);
        if token <= then {
            return;
        }
        match next {
            // The later entry did not raise the token after all.
            Some((at, after)) if after == token => drop(self.raises.remove(at)),
            Some((at, _)) => {
                if let Some(raise) = self.raises.get_mut(at) {
                    raise.before = token;
                }
            }
            None => drop(self.tokens.insert(resource, token)),
        }
        if index > settled {
            let at = self.raises.partition_point(|raise| raise.index < index);
            self.raises.insert(at, FenceRaise { index, resource, before: then });
        }
    }

    /// Adds the changes after `end` from `later`, the fences of a longer log. Returns false if they contradict these
    /// fences.
    pub(super) fn extend_from(&mut self, later: &Fences, end: Index) -> bool {
        let changes = later.changes();
        // The tokens of `later` before all its recorded changes.
        let mut settled = later.tokens.clone();
        settled.extend(changes.iter().rev().map(|(raise, _)| (raise.resource, raise.before)));
        for (resource, token) in settled {
            // `self` may have evicted a higher token. `later` has evicted nothing that is unknown here, because nothing
            // is evicted while there are unknown entries.
            let is_sure = !resource.is_named() || token > self.floor;
            if is_sure && token > self.newest(resource) {
                self.tokens.insert(resource, token);
            }
        }
        changes.iter().filter(|(raise, _)| raise.index > end).all(|(raise, token)| {
            let fits = *token >= self.newest(raise.resource);
            self.raise(raise.index, Fence { resource: raise.resource, token: *token });
            fits
        })
    }

    /// The most bytes of settled fences: the floor, the tokens, and the changes that are kept individually.
    pub(super) const BYTES_MAX: usize = 8 * (3 + 3 * FENCES_MAX + 4 * TOLD_APART as usize);

    /// Evicts tokens until at most [`FENCES_MAX`] are committed. A follower may have evicted fewer than its leader.
    pub(super) fn limit(&mut self, high_water: Index) {
        let mut before = usize::MAX;
        while self.tokens.len() < core::mem::replace(&mut before, self.tokens.len()) {
            self.forget(FENCES_MAX, high_water);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.floor == 0
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.floor);
        put(out, self.tokens.len() as u64);
        for (resource, token) in &self.tokens {
            put_resource(out, *resource);
            put(out, *token);
        }
        put(out, self.raises.len() as u64);
        for raise in &self.raises {
            put(out, raise.index.0);
            put_resource(out, raise.resource);
            put(out, raise.before);
        }
    }

    /// Decodes the fences of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(super) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Fences, DecodeError> {
        let mut fences = Fences { floor: input.number()?, ..Fences::default() };
        let mut before = None;
        for _ in 0..input.count(24)? {
            let (resource, token) = (take_resource(input)?, input.number()?);
            if before >= Some(resource) || token == 0 {
                return Err(WRONG);
            }
            before = Some(resource);
            fences.tokens.insert(resource, token);
        }
        for _ in 0..input.count(32)? {
            let (index, resource, before) = (Index(input.number()?), take_resource(input)?, input.number()?);
            if index > last || fences.raises.back().is_some_and(|raise| raise.index >= index) {
                return Err(WRONG);
            }
            fences.raises.push_back(FenceRaise { index, resource, before });
        }
        let rise = fences.changes().iter().all(|(raise, after)| raise.before < *after);
        if rise { Ok(fences) } else { Err(WRONG) }
    }
}

fn put_resource(out: &mut Vec<u8>, resource: ResourceId) {
    resource.halves().into_iter().for_each(|half| put(out, half));
}

fn take_resource(input: &mut NumberReader<'_>) -> Result<ResourceId, DecodeError> {
    ResourceId::from_halves([input.number()?, input.number()?]).ok_or(WRONG)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that numbers its own resources cannot crowd out those of the consistent core.
    #[test]
    fn programs_that_number_resources_leave_room_for_those_with_names() {
        let mut fences = Fences::default();
        let mut own = 1;
        while !fences.is_full(ResourceId::own(own)) {
            fences.raise(Index(own), Fence { resource: ResourceId::own(own), token: 1 });
            own += 1;
        }
        assert_eq!(own, OWN_FENCES_MAX as u64 + 1);
        let mut named = 0;
        while !fences.is_full(ResourceId::named(named)) {
            fences.raise(Index(own), Fence { resource: ResourceId::named(named), token: 1 });
            named += 1;
        }
        assert_eq!(named, (FENCES_MAX - OWN_FENCES_MAX) as u128);
    }
}
