//! Leases: what a program holds for as long as it says that it is there.
//!
//! A program is granted a lease for a resource, and keeps it again and again. When it has not done so for the lease's
//! time, the core's leader ends the lease, and another program may have the resource. No clock is read here: the leader
//! says that the time is over, and names the number of times that the lease was kept until then. If it was kept once
//! more meanwhile, it does not end.
//!
//! Each lease has a **token**, which is higher than those of all leases before. Appends name it, and a partition refuses a
//! token below the highest one in its log ([`tidelog_types::Fence`]). So a holder that does not know that its time is over
//! changes nothing behind the next holder.

use crate::command::Outcome;
use crate::groups::{Group, TASKS_MAX};
use crate::pages::Pages;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidelog_cluster::key_hash;
use tidelog_types::{Fence, Generation, Position};

/// Shortest and longest time of a lease, in milliseconds.
pub const LEASE_TIME_MS: core::ops::RangeInclusive<u32> = 1000..=3_600_000;
/// Most leases at a time.
pub const LEASES_MAX: u64 = 65_536;
/// Most bytes of the names of resources, groups and holders.
pub const NAME_BYTES_MAX: usize = 256;
/// Most keys that are attached to a lease, and most bytes of them all: when the lease ends, their deletion is one change.
pub const ATTACHED_MAX: usize = 1024;
/// See [`ATTACHED_MAX`].
pub const ATTACHED_BYTES_MAX: usize = 16 << 10;
/// Most resources, the tasks of groups included. When there is no room for another one, those are forgotten that were free for
/// longest.
pub const RESOURCES_MAX: u64 = 64 << 10;

/// What a lease is for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Claim {
    /// The resource of this name.
    Resource(String),
    /// Tasks of the group of this name.
    Group(String),
}

/// A lease that did not end. Its id is its token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) claim: Claim,
    pub(crate) holder: String,
    pub(crate) time_ms: u32,
    /// How often it was kept.
    pub(crate) kept: u64,
    /// The keys that go with it.
    pub(crate) keys: BTreeSet<Vec<u8>>,
}

/// A resource that was held, and is not forgotten.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Resource {
    /// Its number in fences.
    pub(crate) number: u64,
    /// Its lease; 0: nobody holds it.
    pub(crate) lease: u64,
}

/// The highest token that was granted of each resource that is not forgotten, by the resource's number. Copies cost little.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Granted {
    tokens: Pages<u64>,
    last: u64,
    since: u64,
}

impl Granted {
    /// Of one resource; 0: none was, or it is forgotten.
    pub fn newest(&self, resource: u64) -> u64 {
        self.tokens.get(&key(resource)).copied().unwrap_or(0)
    }

    /// The highest token of all: it rises whenever one is granted.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Tokens below this one are over: the core has lost the end of its log since, and may not know who came after them.
    pub fn since(&self) -> u64 {
        self.since
    }

    pub(crate) fn pages(&self) -> &Pages<u64> {
        &self.tokens
    }

    pub(crate) fn from_pages(tokens: Pages<u64>, since: u64) -> Granted {
        let last = tokens.from(b"").map(|(_, token)| *token).max().unwrap_or(0);
        Granted { tokens, last, since }
    }

    pub(crate) fn note(&mut self, resource: u64, token: u64) {
        self.tokens.insert(key(resource), token);
        self.last = self.last.max(token);
    }
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Leases {
    /// By id.
    pub(crate) leases: Pages<Lease>,
    /// By name.
    pub(crate) resources: Pages<Resource>,
    /// By name.
    pub(crate) groups: Pages<Group>,
    pub(crate) granted: Granted,
    /// The lease of each member of a group, by the name of the group and that of the program.
    pub(crate) members: Pages<u64>,
    /// Leases, and resources.
    pub(crate) count: u64,
    pub(crate) numbers: u64,
}

/// The number of a resource in fences follows from its name. So a resource that is made again, after the core has lost the end
/// of its log, has its old number, and partitions still refuse its earlier holders. A group has one number for each task.
pub(crate) fn numbered(claim: &Claim) -> u64 {
    const TASK_BITS: u32 = TASKS_MAX.ilog2();
    let hash = match claim {
        Claim::Resource(name) => key_hash(name.as_bytes()),
        Claim::Group(name) => key_hash(format!("{name}#").as_bytes()),
    };
    Fence::NAMED_FROM | hash >> (1 + TASK_BITS) << TASK_BITS
}

/// A member of a group, as a key. Names have no control characters.
pub(crate) fn member(group: &str, holder: &str) -> Vec<u8> {
    format!("{group}\n{holder}").into_bytes()
}

/// A number as a key that keeps the order.
pub(crate) fn key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

pub(crate) fn number(key: &[u8]) -> u64 {
    key.try_into().map_or(0, u64::from_be_bytes)
}

const INDEX_BITS: u32 = 48;

/// Tokens and versions are above this number from a generation on. When a core goes on without the end of its log, its
/// generations leave out 65,536, and this number rises above all that it gave there.
pub(crate) fn floor(generation: Generation) -> u64 {
    (generation.0 >> 16).min(u16::MAX.into()) << INDEX_BITS
}

/// The token of what the entry at this position grants. Tokens rise with the log.
pub(crate) fn token(at: Position) -> u64 {
    floor(at.generation) | at.index.0 & ((1 << INDEX_BITS) - 1)
}

pub(crate) fn untimely(time_ms: u32) -> Option<Outcome> {
    let why = "a lease has a time from 1 second to 1 hour";
    (!LEASE_TIME_MS.contains(&time_ms)).then(|| Outcome::Refused(why.into()))
}

/// Whether a resource, a group or a holder can have this name. Others are for the numbers of resources, and for tasks such as
/// `jobs#3`.
///
/// # Errors
/// What names are like.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_number = name.trim_start_matches('+').bytes().all(|byte| byte.is_ascii_digit());
    let good =
        name.len() <= NAME_BYTES_MAX && !is_number && !name.contains(|c: char| c.is_control() || c == '#');
    let why = || {
        format!(
            "a name has 1 to {NAME_BYTES_MAX} bytes, is no number, and has neither # nor control characters"
        )
    };
    if good { Ok(()) } else { Err(why()) }
}

pub(crate) fn unusable(what: &str, name: &str) -> Option<Outcome> {
    check_name(name)
        .err()
        .map(|why| Outcome::Refused(format!("the {what} {name:?} has no usable name: {why}")))
}

impl Leases {
    /// The core has lost the end of its log: what it granted before `floor` may have had later holders. So all those leases are
    /// over. Their holders hear that, and others get the resources when the time of the leases has passed.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        self.granted.since = self.granted.since.max(floor);
    }

    /// Whether a lease is from before that: nobody can keep it.
    fn is_over(&self, id: u64) -> bool {
        id < self.granted.since
    }

    /// The lease that a program has from before that, if it asks for another one under the same name.
    pub(crate) fn over_of(&self, claim: &Claim, holder: &str) -> Option<u64> {
        let id = match claim {
            Claim::Resource(name) => self.resources.get(name.as_bytes())?.lease,
            Claim::Group(name) => *self.members.get(&member(name, holder))?,
        };
        self.leases.get(&key(id)).filter(|lease| self.is_over(id) && lease.holder == holder).map(|_| id)
    }

    /// Gives a resource to a holder. Whoever asks again gets the same lease.
    pub(crate) fn grant(&mut self, at: Position, resource: String, holder: String, time_ms: u32) -> Outcome {
        if let Some(refused) = untimely(time_ms) {
            return refused;
        }
        if let Some(refused) = unusable("resource", &resource) {
            return refused;
        }
        let known = self.resources.get(resource.as_bytes()).cloned();
        if let Some(Resource { number, lease: id @ 1.. }) = known {
            let Some(lease) = self.leases.get(&key(id)) else {
                return Outcome::Refused("no such lease".into());
            };
            if lease.holder != holder {
                return Outcome::Held { holder: lease.holder.clone() };
            }
            self.leases.change(&key(id), |lease| (lease.kept, lease.time_ms) = (lease.kept + 1, time_ms));
            return Outcome::Granted { lease: id, resource: number };
        }
        let claim = Claim::Resource(resource.clone());
        let number = numbered(&claim);
        if known.is_none()
            && let Some(refused) = self.has_no_place_for(number, 1)
        {
            return refused;
        }
        let id = match self.add(at, claim, holder, time_ms) {
            Ok(id) => id,
            Err(refused) => return refused,
        };
        self.numbers += u64::from(known.is_none());
        self.granted.note(number, id);
        self.resources.insert(resource.into_bytes(), Resource { number, lease: id });
        Outcome::Granted { lease: id, resource: number }
    }

    /// Why there can be no new resource with this number, or a group with so many tasks.
    pub(crate) fn has_no_place_for(&mut self, first: u64, tasks: u64) -> Option<Outcome> {
        let next = self.granted.tokens.from(key(first)).map(|(other, _)| number(other)).next();
        if next.is_some_and(|other| other < first + tasks) {
            return Some(Outcome::Refused("another name leads to the same number: use another one".into()));
        }
        if self.numbers + tasks > RESOURCES_MAX {
            self.forget_free();
        }
        (self.numbers + tasks > RESOURCES_MAX).then(|| {
            Outcome::Refused(format!(
                "programs hold {} resources, the tasks of groups included, and there can be {RESOURCES_MAX}: wait until some are free",
                self.numbers
            ))
        })
    }

    /// Forgets those resources that nobody holds, and groups without members: half of them, in the order of their last tokens.
    /// Whoever wants one of them later gets a higher token, because tokens rise over all resources.
    fn forget_free(&mut self) {
        let resources = self.resources.from(b"").filter(|(_, resource)| resource.lease == 0);
        let resources =
            resources.map(|(name, resource)| (self.granted.newest(resource.number), false, name.to_vec()));
        let groups = self.groups.from(b"").filter(|(_, group)| group.members.is_empty());
        let groups = groups.map(|(name, group)| {
            (group.tasks.iter().map(|task| task.token).max().unwrap_or(0), true, name.to_vec())
        });
        // The highest token of all stays: it says how far a state of the core has come.
        let mut free: Vec<_> =
            resources.chain(groups).filter(|(token, ..)| *token < self.granted.last()).collect();
        free.sort_unstable();
        free.truncate(free.len().div_ceil(2));
        for (_, is_group, name) in free {
            let numbers = if is_group {
                self.groups.remove(&name).map(|group| (group.first, group.tasks.len() as u64))
            } else {
                self.resources.remove(&name).map(|resource| (resource.number, 1))
            };
            let (first, count) = numbers.unwrap_or_default();
            (first..first + count).for_each(|number| _ = self.granted.tokens.remove(&key(number)));
            self.numbers -= count;
        }
    }

    /// Makes a lease, and returns its id.
    pub(crate) fn add(
        &mut self,
        at: Position,
        claim: Claim,
        holder: String,
        time_ms: u32,
    ) -> Result<u64, Outcome> {
        if let Some(refused) = unusable("holder", &holder) {
            return Err(refused);
        }
        if self.count >= LEASES_MAX {
            return Err(Outcome::Refused(format!("there are {LEASES_MAX} leases, as many as there may be")));
        }
        let id = token(at);
        self.count += 1;
        self.leases.insert(key(id), Lease { claim, holder, time_ms, kept: 0, keys: BTreeSet::new() });
        Ok(id)
    }

    /// Holders say that they are there. Those leases are named that have ended.
    pub(crate) fn keep(&mut self, ids: &[u64]) -> Outcome {
        let mut lost = Vec::new();
        for id in ids {
            if self.is_over(*id) || self.leases.change(&key(*id), |lease| lease.kept += 1).is_none() {
                lost.push(*id);
                tidelog_types::Branch::LeaseOver.mark_if(self.is_over(*id));
            }
        }
        Outcome::Lost(lost)
    }

    /// A lease ends, and what it was for is free. `kept`: only if it was kept so often.
    pub(crate) fn end(&mut self, at: Position, id: u64, kept: Option<u64>) -> Option<Lease> {
        let lease = self.leases.get(&key(id))?;
        if kept.is_some_and(|kept| kept != lease.kept) {
            tidelog_types::Branch::LateExpiry.mark();
            return None;
        }
        let lease = self.leases.remove(&key(id))?;
        self.count -= 1;
        tidelog_types::Branch::LeaseExpired.mark_if(kept.is_some());
        tidelog_types::Branch::LeaseEndsWithKeys.mark_if(lease.keys.len() > 1);
        match &lease.claim {
            Claim::Resource(name) => _ = self.resources.change(name.as_bytes(), |known| known.lease = 0),
            Claim::Group(name) => {
                self.members.remove(&member(name, &lease.holder));
                let changed = token(at);
                _ = self.groups.change(name.as_bytes(), |group| group.leave(id, changed));
            }
        }
        Some(lease)
    }

    /// Attaches a key to a lease, or says why it cannot be.
    pub(crate) fn attach(&mut self, id: u64, name: &[u8]) -> Result<(), Outcome> {
        let Some(lease) = self.leases.get(&key(id)).filter(|_| !self.is_over(id)) else {
            tidelog_types::Branch::AttachRefused.mark();
            return Err(Outcome::Refused(format!("there is no lease {id}: it has ended")));
        };
        let bytes = lease.keys.iter().map(Vec::len).sum::<usize>() + name.len();
        if !lease.keys.contains(name) && (lease.keys.len() >= ATTACHED_MAX || bytes > ATTACHED_BYTES_MAX) {
            return Err(Outcome::Refused(format!(
                "a lease has at most {ATTACHED_MAX} keys, of {ATTACHED_BYTES_MAX} bytes together"
            )));
        }
        self.leases.change(&key(id), |lease| lease.keys.insert(name.to_vec()));
        Ok(())
    }

    /// A key does not go with this lease any more.
    pub(crate) fn detach(&mut self, id: u64, name: &[u8]) {
        self.leases.change(&key(id), |lease| lease.keys.remove(name));
    }

    /// The number of a resource in fences, its newest token and its lease. A task is named by its group and its number,
    /// as in `jobs#3`.
    pub(crate) fn resource(&self, name: &str) -> Option<(u64, u64)> {
        if let Some(known) = self.resources.get(name.as_bytes()) {
            return Some((known.number, known.lease));
        }
        let (group, task) = name.rsplit_once('#')?;
        let group = self.groups.get(group.as_bytes())?;
        let task: u32 = task.parse().ok()?;
        Some((group.number(task), group.tasks.get(task as usize)?.lease))
    }

    /// Every lease behind this one, in order.
    pub(crate) fn behind(&self, id: u64) -> impl Iterator<Item = (u64, &Lease)> {
        let first = id.saturating_add(1).to_be_bytes();
        self.leases.from(first).map(|(id, lease)| (number(id), lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The era overflowed its 16 bits, and tokens began again at 0.
    #[test]
    fn tokens_do_not_fall_behind_the_last_era() {
        let floors =
            [0, 1 << 16, (1 << 32) - 1, 1 << 32, u64::MAX].map(|generation| floor(Generation(generation)));
        assert!(floors.is_sorted() && floors[0] < floors[1], "{floors:?}");
    }
}
