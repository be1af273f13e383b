//! Fences: the highest token of each resource in the log.
//!
//! Whoever holds a resource got a token with it, and every later holder gets a higher one. An entry may carry
//! the token of its writer's holding. From then on the log takes no entry with a lower token of that resource, so
//! a holder that does not know of its successor is refused here, whatever its clock says.
//!
//! The tokens follow from the log alone, its uncommitted end included, and are undone by cuts. So the changes that
//! may still be undone are kept, and some settled ones: a snapshot is of what was applied, which may be a little
//! behind what is committed.
//!
//! **The floor.** Resources of the consistent core come and go, and a replica may forget some of them ([`Fences::forget`]).
//! Then its floor rises to the highest token that it forgot. Whoever admits an entry with a token up to the floor, of a
//! resource that is not here, has to ask the core whether it is the newest one. So replicas need not forget the same.

use super::Fault;
use crate::codec::{DecodeError, Input, put};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::memory::Unused;
use tidelog_types::{Fence, Index, ResourceId};

/// Most resources of one partition: each takes 24 bytes in every base of the log, which is one record.
pub const FENCES_MAX: usize = 16 << 10;
/// Most of them that programs number themselves: they cannot take the place of the consistent core's.
pub const OWN_FENCES_MAX: usize = FENCES_MAX / 2;
/// Entries below the high-water mark whose changes are told apart. (Logs of tests are short.)
const TOLD_APART: u64 = if cfg!(test) { 4 } else { 1024 };
const WRONG: DecodeError = DecodeError::Contradiction("fences");

/// An entry that raised the token of a resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Raise {
    index: Index,
    resource: ResourceId,
    /// The token before; 0: there was none.
    before: u64,
}

/// The tokens of a log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Fences {
    tokens: BTreeMap<ResourceId, u64>,
    /// The newest changes, in the order of the log.
    raises: VecDeque<Raise>,
    /// The highest token that was forgotten; 0: none was.
    floor: u64,
}

impl Unused for Fences {
    const UNUSED: &Fences = &Fences { tokens: BTreeMap::new(), raises: VecDeque::new(), floor: 0 };
}

impl Fences {
    /// The highest token of a resource; 0: there is none.
    pub(super) fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource).copied().unwrap_or(0)
    }

    /// The highest token that was forgotten of any resource; 0: none was.
    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    /// Makes room if there are more than `most` resources: forgets that half of the consistent core's which have the lowest
    /// tokens. Those stay that were raised above `high_water`, because a cut would undo that.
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

    /// Whether the log takes no token of a new resource with this number.
    pub(super) fn is_full(&self, resource: ResourceId) -> bool {
        let is_own = !resource.is_named();
        let own_are_full = || self.tokens.range(..ResourceId::NAMED_FROM).nth(OWN_FENCES_MAX - 1).is_some();
        self.tokens.len() >= FENCES_MAX || is_own && self.tokens.len() >= OWN_FENCES_MAX && own_are_full()
    }

    /// The fence of the entry `index`, which is the newest one.
    pub(super) fn raise(&mut self, index: Index, fence: Fence) {
        let before = self.newest(fence.resource);
        if fence.token > before {
            self.tokens.insert(fence.resource, fence.token);
            self.raises.push_back(Raise { index, resource: fence.resource, before });
        }
    }

    /// Forgets the single changes by entries far enough below `high_water`, which can no longer be undone. Returns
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

    /// Entries above `keep` are gone.
    pub(super) fn cut(&mut self, keep: Index) {
        while let Some(raise) = self.raises.back().filter(|raise| raise.index > keep).copied() {
            self.raises.pop_back();
            match raise.before {
                0 => self.tokens.remove(&raise.resource),
                before => self.tokens.insert(raise.resource, before),
            };
        }
    }

    /// Each change that is told apart, with the token that it led to.
    fn changes(&self) -> Vec<(Raise, u64)> {
        let mut later = BTreeMap::new();
        let back = self.raises.iter().rev().map(|raise| {
            let after = later.insert(raise.resource, raise.before);
            (*raise, after.unwrap_or_else(|| self.newest(raise.resource)))
        });
        let mut changes: Vec<_> = back.collect();
        changes.reverse();
        changes
    }

    /// The next change of the resource behind the entry `index`, with its place and the token that it led to, and
    /// the token before it.
    fn around(&self, index: Index, resource: ResourceId) -> (Option<(usize, u64)>, u64) {
        let mut changes = self.changes().into_iter().enumerate();
        let next = changes.find(|(_, (raise, _))| raise.resource == resource && raise.index > index);
        let then = next.map_or(self.newest(resource), |(_, (raise, _))| raise.before);
        (next.map(|(at, (_, after))| (at, after)), then)
    }

    /// Whether the entry `index` of the log, of which nothing was known, can have this fence. Up to `settled`,
    /// changes are not told apart.
    ///
    /// # Errors
    /// If the log has a higher token before it, or a lower one behind it.
    pub(super) fn judge(&self, index: Index, settled: Index, fence: Fence) -> Result<(), Fault> {
        let (next, then) = self.around(index, fence.resource);
        let after = next.map_or(u64::MAX, |(_, after)| after);
        if fence.token < then && index > settled || fence.token > after {
            let newest = if fence.token > after { after } else { then };
            return Err(Fault::Fence { resource: fence.resource, newest, found: fence.token });
        }
        Ok(())
    }

    /// The entry `index` has this fence, which was judged.
    pub(super) fn patch(&mut self, index: Index, settled: Index, fence: Fence) {
        let Fence { resource, token } = fence;
        let (next, then) = self.around(index, resource);
        if token <= then {
            return;
        }
        match next {
            // That change was none: the token was there already.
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
            self.raises.insert(at, Raise { index, resource, before: then });
        }
    }

    /// Adds what the entries behind `end` did in `later`, the fences of a longer log. False if they contradict
    /// these.
    pub(super) fn go_on(&mut self, later: &Fences, end: Index) -> bool {
        let changes = later.changes();
        // The tokens before all changes that are told apart there.
        let mut settled = later.tokens.clone();
        settled.extend(changes.iter().rev().map(|(raise, _)| (raise.resource, raise.before)));
        for (resource, token) in settled {
            // These may have forgotten a higher one. The later ones have forgotten nothing that is not known here: while there
            // were unknown entries, they forgot nothing.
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

    /// Length of the bytes that [`Self::encode`] appends.
    pub(super) fn bytes(&self) -> usize {
        if self.is_empty() { 0 } else { 8 * (3 + 3 * self.tokens.len() + 4 * self.raises.len()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.floor == 0
    }

    /// Appends the bytes.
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

    /// The fences of a log that ends at `last`.
    ///
    /// # Errors
    /// In which way the bytes are not such.
    pub(super) fn decode(input: &mut Input<'_>, last: Index) -> Result<Fences, DecodeError> {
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
            fences.raises.push_back(Raise { index, resource, before });
        }
        let rise = fences.changes().iter().all(|(raise, after)| raise.before < *after);
        if rise { Ok(fences) } else { Err(WRONG) }
    }
}

fn put_resource(out: &mut Vec<u8>, resource: ResourceId) {
    resource.halves().into_iter().for_each(|half| put(out, half));
}

fn take_resource(input: &mut Input<'_>) -> Result<ResourceId, DecodeError> {
    ResourceId::from_halves([input.number()?, input.number()?]).ok_or(WRONG)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whoever makes up numbers of resources closes none of the consistent core's.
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
