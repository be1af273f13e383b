//! Leases: what a program holds for as long as it says that it is there.
//!
//! A program is granted a lease for a resource, and keeps it again and again. When it has not done so for the lease's
//! time, the core's leader ends the lease, and another program may have the resource. No clock is read here: the leader
//! says that the time is over, and names the number of times that the lease was kept until then. If it was kept once
//! more meanwhile, it does not end.
//!
//! A new leader does not know how long a holder has been silent. So leaders also count whole seconds in the log ([`Seconds`]).
//!
//! Each lease has a **token**, which is higher than those of all leases before. Appends name it, and a partition refuses a
//! token below the highest one in its log ([`tidelog_types::Fence`]). So a holder that does not know that its time is over
//! changes nothing behind the next holder.

use crate::command::{ITEMS_MAX, Outcome};
use crate::groups::Group;
use crate::pages::Pages;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_types::{Generation, Position, ResourceId};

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
    /// [`Seconds::count`] when it was granted or kept last.
    pub(crate) kept_at: u64,
    /// The keys that go with it. A lease that is kept while a snapshot is read does not copy them.
    pub(crate) keys: Arc<BTreeSet<Vec<u8>>>,
}

impl Lease {
    pub(crate) fn keep(&mut self, now: Seconds, time_ms: u32) {
        (self.kept, self.kept_at, self.time_ms) = (self.kept + 1, now.count, time_ms);
    }
}

/// The time for which the core has had leaders, as they have counted it by [`crate::Command::Tick`]. At least a second lies
/// between two ticks in the log, whichever leaders appended them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seconds {
    count: u64,
    /// The count when the core lost the end of its log. Any lease may have been kept in that end.
    lost_at: u64,
    /// The generation of the last tick.
    generation: Generation,
}

impl Seconds {
    pub(crate) fn tick(&mut self, at: Position) {
        (self.count, self.generation) = (self.count + 1, at.generation);
    }

    /// Whether the holder was silent for the whole time of its lease. The first tick may have come right after it was heard.
    fn outlast(self, lease: &Lease) -> bool {
        let ticks = self.count.saturating_sub(lease.kept_at.max(self.lost_at));
        ticks > u64::from(lease.time_ms.div_ceil(1000))
    }
}

/// A resource that was held, and is not forgotten.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Resource {
    /// Its lease; 0: nobody holds it.
    pub(crate) lease: u64,
    /// The token of the entry that began or ended its last lease.
    pub(crate) changed: u64,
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
    pub fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource.get().to_be_bytes()).copied().unwrap_or(0)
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

    pub(crate) fn from_pages(tokens: Pages<u64>, last: u64, since: u64) -> Granted {
        Granted { tokens, last, since }
    }

    pub(crate) fn note(&mut self, resource: ResourceId, token: u64) {
        self.tokens.insert(resource.get().to_be_bytes().to_vec(), token);
        self.last = self.last.max(token);
    }

    fn forget(&mut self, resource: ResourceId) {
        self.tokens.remove(&resource.get().to_be_bytes());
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
    pub(crate) seconds: Seconds,
    /// The lease of each member of a group, by the name of the group and that of the program.
    pub(crate) members: Pages<u64>,
    /// Free resources and groups without members, by [`free_key`].
    pub(crate) free: Pages<Claim>,
    /// Leases, and resources.
    pub(crate) count: u64,
    pub(crate) numbers: u64,
}

/// The number of a resource in fences: the first 16 bytes of the SHA-256 of its name, with the highest bit set.
///
/// A resource that is made again, after the core has lost the end of its log, has its old number. So partitions still refuse
/// its earlier holders. Nobody can find a name that has the number of another one.
pub fn resource_id(name: &str) -> ResourceId {
    let hash = Sha256::digest(name);
    ResourceId::named(hash.iter().take(16).fold(0, |number, byte| number << 8 | u128::from(*byte)))
}

/// The number of a task in fences: that of its name, such as `jobs#3`. No other name has a `#`.
pub fn task_id(group: &str, task: u32) -> ResourceId {
    resource_id(&format!("{group}#{task}"))
}

/// Orders resources and groups by the token of the entry that made them free.
pub(crate) fn free_key(changed: u64, claim: &Claim) -> Vec<u8> {
    let (kind, name) = match claim {
        Claim::Resource(name) => (0, name),
        Claim::Group(name) => (1, name),
    };
    [&changed.to_be_bytes()[..], &[kind], name.as_bytes()].concat()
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
    let why = check_name(name).err()?;
    // The outcome has to fit a result, however long the name is.
    let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
    Some(Outcome::Refused(format!("the {what} {name:?} has no usable name: {why}")))
}

impl Leases {
    /// The core has lost the end of its log: what it granted before `floor` may have had later holders. So all those leases are
    /// over. Their holders hear that, and others get the resources when the time of the leases has passed.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        if floor > self.granted.since {
            (self.granted.since, self.seconds.lost_at) = (floor, self.seconds.count);
        }
    }

    /// The leases whose time is over by the ticks, with the number of times that they were kept. There are none before a tick of
    /// this generation: the state may not show a loss of the log's end yet, and holders get a second to find the new leader.
    pub(crate) fn overdue(&self, generation: Generation) -> impl Iterator<Item = (u64, u64)> {
        let leases = self.behind(0).take_while(move |_| self.seconds.generation == generation);
        leases.filter(|(_, lease)| self.seconds.outlast(lease)).map(|(id, lease)| (id, lease.kept))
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
        let number = resource_id(&resource);
        if let Some(Resource { lease: id @ 1.., .. }) = known {
            let Some(lease) = self.leases.get(&key(id)) else {
                return Outcome::Refused("no such lease".into());
            };
            if lease.holder != holder {
                return Outcome::Held { holder: lease.holder.clone() };
            }
            self.leases.change(&key(id), |lease| lease.keep(self.seconds, time_ms));
            return Outcome::Granted { lease: id, resource: number };
        }
        let claim = Claim::Resource(resource.clone());
        let id = match self.add(at, claim.clone(), holder, time_ms, known.is_none().into()) {
            Ok(id) => id,
            Err(refused) => return refused,
        };
        if let Some(known) = known {
            self.free.remove(&free_key(known.changed, &claim));
        }
        self.granted.note(number, id);
        self.resources.insert(resource.into_bytes(), Resource { lease: id, changed: id });
        Outcome::Granted { lease: id, resource: number }
    }

    /// Makes room for `more` resources. It forgets as few as it needs, those that were free for longest, so its work is bounded
    /// by the tasks of two groups. A forgotten name gets a higher token later, because tokens rise over all resources.
    fn make_room(&mut self, more: u64) -> Result<(), Outcome> {
        let (mut left, mut forgotten) = (self.numbers, Vec::new());
        let mut free = self.free.from(b"");
        while left + more > RESOURCES_MAX {
            let Some((key, claim)) = free.next() else {
                return Err(Outcome::Refused(format!(
                    "programs hold {left} resources, the tasks of groups included, and there can be {RESOURCES_MAX}: wait until some are free"
                )));
            };
            left -= match claim {
                Claim::Resource(_) => 1,
                Claim::Group(name) => {
                    self.groups.get(name.as_bytes()).map_or(0, |group| group.tasks.len() as u64)
                }
            };
            forgotten.push(key.to_vec());
        }
        drop(free);
        for entry in forgotten.iter().filter_map(|key| self.free.remove(key)) {
            match &entry.1 {
                Claim::Resource(name) => {
                    self.resources.remove(name.as_bytes());
                    self.granted.forget(resource_id(name));
                }
                Claim::Group(name) => {
                    let tasks = self.groups.remove(name.as_bytes()).map_or(0, |group| group.1.tasks.len());
                    (0..).take(tasks).for_each(|task| self.granted.forget(task_id(name, task)));
                }
            }
        }
        self.numbers = left + more;
        Ok(())
    }

    /// Makes a lease, and returns its id. `new`: the resources that begin with it.
    pub(crate) fn add(
        &mut self,
        at: Position,
        claim: Claim,
        holder: String,
        time_ms: u32,
        new: u64,
    ) -> Result<u64, Outcome> {
        if let Some(refused) = unusable("holder", &holder) {
            return Err(refused);
        }
        if self.count >= LEASES_MAX {
            return Err(Outcome::Refused(format!("there are {LEASES_MAX} leases, as many as there may be")));
        }
        self.make_room(new)?;
        let id = token(at);
        self.count += 1;
        self.leases.insert(
            key(id),
            Lease { claim, holder, time_ms, kept: 0, kept_at: self.seconds.count, keys: Arc::default() },
        );
        Ok(id)
    }

    /// Derives the counts and indexes that a snapshot leaves out.
    pub(crate) fn derive(&mut self) {
        for (id, lease) in self.leases.from(b"") {
            self.count += 1;
            if let Claim::Group(group) = &lease.claim {
                self.members.insert(member(group, &lease.holder), number(id));
            }
        }
        let text = |name| String::from_utf8_lossy(name).into_owned();
        let resources = self.resources.from(b"").map(|(name, resource)| {
            (Claim::Resource(text(name)), 1, (resource.lease == 0).then_some(resource.changed))
        });
        let groups = self.groups.from(b"").map(|(name, group)| {
            (Claim::Group(text(name)), group.tasks.len(), group.members.is_empty().then_some(group.changed))
        });
        for (claim, numbers, freed) in resources.chain(groups) {
            self.numbers += numbers as u64;
            if let Some(changed) = freed {
                self.free.insert(free_key(changed, &claim), claim);
            }
        }
    }

    /// Holders say that they are there. Those leases are named that have ended.
    pub(crate) fn keep(&mut self, ids: &[u64]) -> Outcome {
        if ids.len() > ITEMS_MAX {
            return Outcome::Refused(format!("one command keeps at most {ITEMS_MAX} leases: send several"));
        }
        let mut lost = Vec::new();
        for id in ids {
            if self.is_over(*id)
                || self.leases.change(&key(*id), |lease| lease.keep(self.seconds, lease.time_ms)).is_none()
            {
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
        let (_, lease) = Arc::unwrap_or_clone(self.leases.remove(&key(id))?);
        self.count -= 1;
        tidelog_types::Branch::LeaseExpired.mark_if(kept.is_some());
        tidelog_types::Branch::LeaseEndsWithKeys.mark_if(lease.keys.len() > 1);
        let changed = token(at);
        let is_free = match &lease.claim {
            Claim::Resource(name) => {
                self.resources.change(name.as_bytes(), |known| *known = Resource { lease: 0, changed });
                true
            }
            Claim::Group(name) => {
                self.members.remove(&member(name, &lease.holder));
                self.groups.change(name.as_bytes(), |group| group.leave(id, changed)) == Some(0)
            }
        };
        if is_free {
            self.free.insert(free_key(changed, &lease.claim), lease.claim.clone());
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
        self.leases.change(&key(id), |lease| Arc::make_mut(&mut lease.keys).insert(name.to_vec()));
        Ok(())
    }

    /// A key does not go with this lease any more.
    pub(crate) fn detach(&mut self, id: u64, name: &[u8]) {
        self.leases.change(&key(id), |lease| Arc::make_mut(&mut lease.keys).remove(name));
    }

    /// The number of a resource in fences, and its lease. A task is named by its group and its number,
    /// as in `jobs#3`.
    pub(crate) fn resource(&self, name: &str) -> Option<(ResourceId, u64)> {
        if let Some(known) = self.resources.get(name.as_bytes()) {
            return Some((resource_id(name), known.lease));
        }
        let (name, task) = name.rsplit_once('#')?;
        let group = self.groups.get(name.as_bytes())?;
        let task: u32 = task.parse().ok()?;
        Some((task_id(name, task), group.tasks.get(task as usize)?.lease))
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

    /// The numbers are part of the format. `printf printer | sha256sum` gives the first, but for its highest bit.
    #[test]
    fn numbers_are_hashes_of_names() {
        assert_eq!(resource_id("printer").get(), 0xba70_e1da_cc17_e1a7_7072_ce97_05bc_be3b);
        assert_eq!(task_id("jobs", 3).get(), 0xa936_987b_3b20_7ce2_7d3c_5abe_c5a4_a703);
    }

    /// The era overflowed its 16 bits, and tokens began again at 0.
    #[test]
    fn tokens_do_not_fall_behind_the_last_era() {
        let floors =
            [0, 1 << 16, (1 << 32) - 1, 1 << 32, u64::MAX].map(|generation| floor(Generation(generation)));
        assert!(floors.is_sorted() && floors[0] < floors[1], "{floors:?}");
    }
}
