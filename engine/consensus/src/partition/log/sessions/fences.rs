//! Fencing: tracks the highest fencing token of each resource in the log.
//!
//! The holder of a resource has a fencing token, and every later holder gets a higher one. An entry may carry its
//! writer's token, and from then on the log accepts no entry with a lower token for that resource. A holder that is
//! unaware of its successor is therefore rejected here, regardless of its clock.
//!
//! The tokens are a function of the log, including its uncommitted tail, so a truncation rolls them back. For that
//! purpose, each change that may still be rolled back is recorded. Some committed changes are retained too, because a
//! snapshot covers the applied entries, which may lag slightly behind the committed ones.
//!
//! **The floor.** A resource is either numbered by the application, or named and managed by the consistent core. Named
//! resources come and go, so a replica may evict some of them ([`Fences::evict`]), which raises its *floor* to the
//! highest evicted token. Before a token at or below the floor is admitted for a resource that is not in the table, the
//! consistent core must confirm that it is the newest token. Replicas therefore need not evict the same resources.
//!
//! The fence of an unknown entry is inserted once the entry is repaired.

use super::SessionFault;
use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::partition::limits::FENCES_MAX;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Fence, Index, ResourceId};

pub use tidelog_types::limits::NUMBERED_FENCES_MAX;
const _: () =
    assert!(NUMBERED_FENCES_MAX <= FENCES_MAX / 2, "applications must leave room for the core's resources");
/// The number of entries below the high-water mark whose changes are retained individually. It is small in tests,
/// because their logs are short.
const HISTORY_ENTRIES: u64 = if cfg!(test) { 4 } else { 1024 };
const INVALID: DecodeError = DecodeError::Contradiction("fences");

/// An entry that raised the token of a resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TokenRaise {
    index: Index,
    resource: ResourceId,
    /// The previous token, or 0 if there was none.
    previous_token: u64,
}

/// The fencing tokens of a log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Fences {
    tokens: BTreeMap<ResourceId, u64>,
    /// The most recent token changes, in log order.
    raises: VecDeque<TokenRaise>,
    /// The highest evicted token, or 0 if there is none.
    floor: u64,
}

impl ConstDefault for Fences {
    const DEFAULT: &Fences = &Fences { tokens: BTreeMap::new(), raises: VecDeque::new(), floor: 0 };
}

impl Fences {
    /// Returns the highest token of a resource, or 0 if there is none.
    pub(super) fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource).copied().unwrap_or(0)
    }

    /// Returns the highest token of each resource that the application numbers itself.
    pub(super) fn application_tokens(&self) -> impl Iterator<Item = Fence> {
        self.tokens.range(..ResourceId::NAMED_MIN).map(|(&resource, &token)| Fence { resource, token })
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    /// If there are more than `resources_max` resources, evicts the half of the consistent core's resources that has
    /// the lowest tokens. A resource whose token was raised after `high_water` is retained, because a truncation may
    /// roll that change back.
    pub(super) fn evict(&mut self, resources_max: usize, high_water: Index) {
        if self.tokens.len() <= resources_max {
            return;
        }
        let uncommitted = self.raises.iter().filter(|raise| raise.index > high_water);
        let pinned_resources: BTreeSet<ResourceId> = uncommitted.map(|raise| raise.resource).collect();
        let evictable = self
            .tokens
            .range(ResourceId::NAMED_MIN..)
            .filter(|(resource, _)| !pinned_resources.contains(resource));
        let mut tokens: Vec<u64> = evictable.map(|(_, token)| *token).collect();
        if !tokens.is_empty() {
            let median_slot = tokens.len() / 2;
            self.floor = self.floor.max(*tokens.select_nth_unstable(median_slot).1);
            let tokens = &mut self.tokens;
            let floor = self.floor;
            tokens.retain(|resource, token| {
                !resource.is_named() || *token > floor || pinned_resources.contains(resource)
            });
            self.raises.retain(|raise| tokens.contains_key(&raise.resource));
        }
    }

    /// Whether the table has no room to add `resource`.
    pub(super) fn is_full(&self, resource: ResourceId) -> bool {
        let is_numbered = !resource.is_named();
        let is_numbered_full =
            || self.tokens.range(..ResourceId::NAMED_MIN).nth(NUMBERED_FENCES_MAX - 1).is_some();
        self.tokens.len() >= FENCES_MAX
            || is_numbered && self.tokens.len() >= NUMBERED_FENCES_MAX && is_numbered_full()
    }

    /// Applies the fence of the newest entry, `index`.
    pub(super) fn raise(&mut self, index: Index, fence: Fence) {
        let previous_token = self.newest(fence.resource);
        if fence.token > previous_token {
            self.tokens.insert(fence.resource, fence.token);
            self.raises.push_back(TokenRaise { index, resource: fence.resource, previous_token });
        }
    }

    /// Drops the recorded changes of entries that are far enough below `high_water`, and so can no longer be rolled
    /// back. Returns the index of the last dropped change.
    pub(super) fn prune_history(&mut self, high_water: Index) -> Index {
        let prune_to = Index(high_water.0.saturating_sub(HISTORY_ENTRIES));
        let mut last_dropped_index = Index::ZERO;
        while let Some(raise) = self.raises.front().filter(|raise| raise.index <= prune_to) {
            last_dropped_index = raise.index;
            self.raises.pop_front();
        }
        last_dropped_index
    }

    /// Rolls back the changes of the entries above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        while let Some(raise) = self.raises.back().filter(|raise| raise.index > keep).copied() {
            self.raises.pop_back();
            match raise.previous_token {
                0 => self.tokens.remove(&raise.resource),
                previous_token => self.tokens.insert(raise.resource, previous_token),
            };
        }
    }

    /// Returns each recorded change with the token that it set.
    fn changes(&self) -> Vec<(TokenRaise, u64)> {
        let mut later_tokens = BTreeMap::new();
        let newest_first = self.raises.iter().rev().map(|raise| {
            let new_token = later_tokens.insert(raise.resource, raise.previous_token);
            (*raise, new_token.unwrap_or_else(|| self.newest(raise.resource)))
        });
        let mut changes: Vec<_> = newest_first.collect();
        changes.reverse();
        changes
    }

    /// Returns the resource's next change after the entry `index`, as its position in `raises` and the token that it
    /// set. Also returns the resource's token as of `index`.
    fn next_change(&self, index: Index, resource: ResourceId) -> (Option<(usize, u64)>, u64) {
        let mut changes = self.changes().into_iter().enumerate();
        let next = changes.find(|(_, (raise, _))| raise.resource == resource && raise.index > index);
        let token_before = next.map_or(self.newest(resource), |(_, (raise, _))| raise.previous_token);
        (next.map(|(position, (_, next_token))| (position, next_token)), token_before)
    }

    /// Checks that the previously unknown entry `index` can carry this fence. The changes up to `pruned_to` are no
    /// longer recorded individually.
    ///
    /// # Errors
    /// If the log has a higher token before the entry, or a lower one after it.
    pub(super) fn validate(&self, index: Index, pruned_to: Index, fence: Fence) -> Result<(), SessionFault> {
        let (next, token_before) = self.next_change(index, fence.resource);
        let next_token = next.map_or(u64::MAX, |(_, next_token)| next_token);
        if fence.token < token_before && index > pruned_to || fence.token > next_token {
            let newest = if fence.token > next_token { next_token } else { token_before };
            return Err(SessionFault::Fence { resource: fence.resource, newest, found: fence.token });
        }
        Ok(())
    }

    /// Inserts the fence of the previously unknown entry `index`, which `validate` has accepted.
    pub(super) fn insert_resolved(&mut self, index: Index, pruned_to: Index, fence: Fence) {
        let Fence { resource, token } = fence;
        let (next, token_before) = self.next_change(index, resource);
        if token <= token_before {
            return;
        }
        match next {
            // The later entry did not raise the token after all.
            Some((position, next_token)) if next_token == token => drop(self.raises.remove(position)),
            Some((position, _)) => {
                if let Some(raise) = self.raises.get_mut(position) {
                    raise.previous_token = token;
                }
            }
            None => drop(self.tokens.insert(resource, token)),
        }
        if index > pruned_to {
            let position = self.raises.partition_point(|raise| raise.index < index);
            self.raises.insert(position, TokenRaise { index, resource, previous_token: token_before });
        }
    }

    /// Adds the changes after `end` from `longer_log`, the fences of a longer log. Returns false if those changes
    /// contradict this table.
    pub(super) fn extend_from(&mut self, longer_log: &Fences, end: Index) -> bool {
        let changes = longer_log.changes();
        // The tokens of `longer_log` before all its recorded changes.
        let mut initial_tokens = longer_log.tokens.clone();
        initial_tokens.extend(changes.iter().rev().map(|(raise, _)| (raise.resource, raise.previous_token)));
        for (resource, token) in initial_tokens {
            // `self` may have evicted a higher token. `longer_log` has evicted nothing that `self` does not know
            // about, because nothing is evicted while there are unknown entries.
            let is_reliable = !resource.is_named() || token > self.floor;
            if is_reliable && token > self.newest(resource) {
                self.tokens.insert(resource, token);
            }
        }
        changes.iter().filter(|(raise, _)| raise.index > end).all(|(raise, token)| {
            let is_consistent = *token >= self.newest(raise.resource);
            self.raise(raise.index, Fence { resource: raise.resource, token: *token });
            is_consistent
        })
    }

    /// The maximum encoded size after pruning: the floor, the tokens, and the changes that are retained individually.
    pub(super) const BYTES_MAX: usize = 8 * (3 + 3 * FENCES_MAX + 4 * HISTORY_ENTRIES as usize);

    /// Evicts tokens until at most [`FENCES_MAX`] are committed. This is needed because a follower may have evicted
    /// fewer tokens than its leader.
    pub(super) fn enforce_limit(&mut self, high_water: Index) {
        // Each call evicts only half of the evictable tokens, so repeat until a call removes nothing.
        let mut previous_len = usize::MAX;
        while self.tokens.len() < core::mem::replace(&mut previous_len, self.tokens.len()) {
            self.evict(FENCES_MAX, high_water);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.floor == 0
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.floor);
        put_u64(out, self.tokens.len() as u64);
        for (resource, token) in &self.tokens {
            put_resource(out, *resource);
            put_u64(out, *token);
        }
        put_u64(out, self.raises.len() as u64);
        for raise in &self.raises {
            put_u64(out, raise.index.0);
            put_resource(out, raise.resource);
            put_u64(out, raise.previous_token);
        }
    }

    /// Decodes the fences of a log that ends at `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(super) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<Fences, DecodeError> {
        let mut fences = Fences { floor: input.number()?, ..Fences::default() };
        const TOKEN_BYTES: usize = 24;
        const RAISE_BYTES: usize = 32;
        let mut previous_resource = None;
        for _ in 0..input.count(TOKEN_BYTES)? {
            let resource = take_resource(input)?;
            let token = input.number()?;
            if previous_resource >= Some(resource) || token == 0 {
                return Err(INVALID);
            }
            previous_resource = Some(resource);
            fences.tokens.insert(resource, token);
        }
        for _ in 0..input.count(RAISE_BYTES)? {
            let index = Index(input.number()?);
            let resource = take_resource(input)?;
            let previous_token = input.number()?;
            if index > last || fences.raises.back().is_some_and(|raise| raise.index >= index) {
                return Err(INVALID);
            }
            fences.raises.push_back(TokenRaise { index, resource, previous_token });
        }
        let is_increasing =
            fences.changes().iter().all(|(raise, new_token)| raise.previous_token < *new_token);
        if is_increasing { Ok(fences) } else { Err(INVALID) }
    }
}

fn put_resource(out: &mut Vec<u8>, resource: ResourceId) {
    resource.halves().into_iter().for_each(|half| put_u64(out, half));
}

fn take_resource(input: &mut NumberReader<'_>) -> Result<ResourceId, DecodeError> {
    ResourceId::from_halves([input.number()?, input.number()?]).ok_or(INVALID)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An application that numbers its own resources cannot crowd out those of the consistent core.
    #[test]
    fn numbered_resources_leave_room_for_named_resources() {
        let mut fences = Fences::default();
        let mut numbered = 1;
        while !fences.is_full(ResourceId::numbered(numbered)) {
            fences.raise(Index(numbered), Fence { resource: ResourceId::numbered(numbered), token: 1 });
            numbered += 1;
        }
        assert_eq!(numbered, NUMBERED_FENCES_MAX as u64 + 1);
        let mut named = 0;
        while !fences.is_full(ResourceId::named(named)) {
            fences.raise(Index(numbered), Fence { resource: ResourceId::named(named), token: 1 });
            named += 1;
        }
        assert_eq!(named, (FENCES_MAX - NUMBERED_FENCES_MAX) as u128);
    }
}
