//! Leases: a program holds a resource for as long as it keeps renewing its lease.
//!
//! If a lease is not renewed for its duration, the core's leader ends it, and another program may have the resource. No
//! clock is read here. The leader reports that the time is over, and names the lease's renewal count at that moment. If
//! the lease was renewed again meanwhile, it does not end.
//!
//! A new leader does not know how long a holder has been silent. So leaders also count whole seconds in the log ([`LeaseClock`]).
//!
//! Each lease has a **token**, which is higher than those of all earlier leases. Appends name it, and a partition
//! refuses a token below the highest one in its log ([`tidelog_types::Fence`]). So a holder that does not know that its
//! lease has ended cannot write after the next holder.

use crate::access::OwnershipCounts;
use crate::command::{ITEMS_MAX, Outcome};
use crate::groups::TaskGroup;
use crate::pages::PagedMap;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_types::{Generation, Position, PrincipalId, ResourceId};

/// The shortest and longest duration of a lease, in milliseconds.
pub const LEASE_TIME_MS: core::ops::RangeInclusive<u32> = 1000..=3_600_000;
/// Most leases at a time.
pub const LEASES_MAX: u64 = 65_536;
/// Most bytes of the names of resources, groups and holders.
pub const NAME_BYTES_MAX: usize = 256;
/// Most keys that are attached to a lease, and most bytes of them all: when the lease ends, their deletion is one change.
pub const ATTACHED_MAX: usize = 1024;
/// See [`ATTACHED_MAX`].
pub const ATTACHED_BYTES_MAX: usize = 16 << 10;
/// The most resources, including the tasks of groups. To make room, the resources that have been free longest are
/// evicted.
pub const RESOURCES_MAX: u64 = 64 << 10;

/// The subject of a lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Claim {
    /// The resource of this name.
    Resource(String),
    /// Tasks of the group of this name.
    Group(String),
}

/// An active lease. Its id is its token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) claim: Claim,
    pub(crate) holder: String,
    /// The client that alone may renew, use and end the lease.
    pub(crate) owner: PrincipalId,
    pub(crate) time_ms: u32,
    /// The number of renewals.
    pub(crate) kept: u64,
    /// [`LeaseClock::count`] at the grant or the last renewal.
    pub(crate) kept_at: u64,
    /// The attached keys. They are shared, so that a renewal during a snapshot does not copy them.
    pub(crate) keys: Arc<BTreeSet<Vec<u8>>>,
}

impl Lease {
    pub(crate) fn keep(&mut self, now: LeaseClock, time_ms: u32) {
        (self.kept, self.kept_at, self.time_ms) = (self.kept + 1, now.count, time_ms);
    }
}

/// The time for which the core has had leaders, as they have counted it by [`crate::Command::Tick`]. At least a second lies
/// between two ticks in the log, whichever leaders appended them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LeaseClock {
    count: u64,
    /// The count when the core lost the end of its log. Any lease may have been renewed in the lost part.
    lost_at: u64,
    /// The generation of the last tick.
    generation: Generation,
}

impl LeaseClock {
    pub(crate) fn tick(&mut self, at: Position) {
        (self.count, self.generation) = (self.count + 1, at.generation);
    }

    /// Whether the holder was silent for the lease's whole duration. The first tick may have come right after the
    /// renewal.
    fn exceed_ttl(self, lease: &Lease) -> bool {
        let ticks = self.count.saturating_sub(lease.kept_at.max(self.lost_at));
        ticks > u64::from(lease.time_ms.div_ceil(1000))
    }
}

/// A resource that is or was held, and was not evicted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Resource {
    /// The current lease, or 0 if the resource is free.
    pub(crate) lease: u64,
    /// The token of the entry that began or ended its last lease.
    pub(crate) changed: u64,
}

/// The highest granted token of each resource that was not evicted, by resource number. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GrantedTokens {
    /// Each token with the owner of its lease.
    tokens: PagedMap<(u64, PrincipalId)>,
    last: u64,
    since: u64,
}

impl GrantedTokens {
    /// Returns the highest token of a resource, or 0 if none was granted or the resource was evicted.
    pub fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource.get().to_be_bytes()).map_or(0, |(token, _)| *token)
    }

    /// Returns the client that a resource was granted to last, unless that was an admin or a node.
    pub fn owner(&self, resource: ResourceId) -> Option<PrincipalId> {
        self.tokens
            .get(&resource.get().to_be_bytes())
            .map(|(_, owner)| *owner)
            .filter(|it| *it != PrincipalId::NONE)
    }

    /// The highest token of all: it rises whenever one is granted.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the lowest valid token. Lower ones predate a loss of the end of the core's log, so their successors may
    /// be unknown.
    pub fn since(&self) -> u64 {
        self.since
    }

    pub(crate) fn pages(&self) -> &PagedMap<(u64, PrincipalId)> {
        &self.tokens
    }

    pub(crate) fn from_pages(tokens: PagedMap<(u64, PrincipalId)>, last: u64, since: u64) -> GrantedTokens {
        GrantedTokens { tokens, last, since }
    }

    pub(crate) fn note(&mut self, resource: ResourceId, token: u64, owner: PrincipalId) {
        self.tokens.insert(resource.get().to_be_bytes().to_vec(), (token, owner));
        self.last = self.last.max(token);
    }

    fn forget(&mut self, resource: ResourceId) {
        self.tokens.remove(&resource.get().to_be_bytes());
    }
}

/// All leases, resources and groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Leases {
    /// By id.
    pub(crate) leases: PagedMap<Lease>,
    /// By name.
    pub(crate) resources: PagedMap<Resource>,
    /// By name.
    pub(crate) groups: PagedMap<TaskGroup>,
    pub(crate) granted: GrantedTokens,
    pub(crate) seconds: LeaseClock,
    /// The lease of each member of a group, by the name of the group and that of the program.
    pub(crate) members: PagedMap<u64>,
    /// Free resources and groups without members, by [`free_key`].
    pub(crate) free: PagedMap<Claim>,
    /// The number of leases. `numbers` is the number of resources.
    pub(crate) count: u64,
    pub(crate) numbers: u64,
    pub(crate) owned: OwnershipCounts,
    pub(crate) held: HeldResources,
}

/// The resources that cannot be evicted. The tasks of a group count for the owner of its oldest member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct HeldResources {
    pub(crate) count: u64,
    pub(crate) by_owner: OwnershipCounts,
}

impl HeldResources {
    pub(crate) fn count(&mut self, holding: Option<(PrincipalId, usize)>, step: i64) {
        let Some((owner, resources)) = holding else { return };
        self.count = self.count.saturating_add_signed(resources as i64 * step);
        self.by_owner.count(owner, resources as i64 * step);
    }
}

/// Returns a resource's number in fences: the first 16 bytes of the SHA-256 of its name, with the highest bit set.
///
/// A resource that is made again, after the core has lost the end of its log, has its old number. So partitions still refuse
/// its earlier holders. Nobody can find a name that has the number of another one.
pub fn resource_id(name: &str) -> ResourceId {
    let hash = Sha256::digest(name);
    ResourceId::named(hash.iter().take(16).fold(0, |number, byte| number << 8 | u128::from(*byte)))
}

/// Returns a task's number in fences, which is that of its name, such as `jobs#3`. No other name contains a `#`.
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

/// Returns the key of a group's member. The separator is safe, because names have no control characters.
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

/// Returns the lower bound of tokens and versions from `generation` on. When the core is recovered without the end of
/// its log, it skips 65,536 generations, and the bound rises above all numbers issued in the lost part.
pub(crate) fn floor(generation: Generation) -> u64 {
    (generation.0 >> 16).min(u16::MAX.into()) << INDEX_BITS
}

/// Returns the era of the core in which a token or a version was given out.
pub(crate) fn era_of(number: u64) -> tidelog_types::Era {
    tidelog_types::Era(number >> INDEX_BITS)
}

/// Returns the token that the entry at `at` grants. Tokens rise with the log.
pub(crate) fn token(at: Position) -> u64 {
    floor(at.generation) | at.index.0 & ((1 << INDEX_BITS) - 1)
}

pub(crate) fn refuse_bad_ttl(time_ms: u32) -> Option<Outcome> {
    let why = "a lease has a time from 1 second to 1 hour";
    (!LEASE_TIME_MS.contains(&time_ms)).then(|| Outcome::Refused(why.into()))
}

/// Checks the name of a resource, a group or a holder. The refused names are reserved for resource numbers, and for
/// tasks such as `jobs#3`.
///
/// # Errors
/// A description of valid names.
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
    /// Invalidates all leases below `floor`, after the core has lost the end of its log, in which they may have had
    /// successors. Their holders are told so. Others get the resources once the leases' durations have passed.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        if floor > self.granted.since {
            (self.granted.since, self.seconds.lost_at) = (floor, self.seconds.count);
        }
    }

    /// Returns the leases that have timed out by the ticks, with their renewal counts. There are none before a tick of
    /// this generation: the state may not show a loss of the log's end yet, and holders get a second to find the new
    /// leader.
    pub(crate) fn overdue(&self, generation: Generation) -> impl Iterator<Item = (u64, u64)> {
        let leases = self.behind(0).take_while(move |_| self.seconds.generation == generation);
        leases.filter(|(_, lease)| self.seconds.exceed_ttl(lease)).map(|(id, lease)| (id, lease.kept))
    }

    /// Whether a lease was invalidated by a loss of the log's end, so that it cannot be renewed.
    fn is_invalidated(&self, id: u64) -> bool {
        id < self.granted.since
    }

    /// Returns the invalidated lease that `holder` has for `claim`, if any.
    pub(crate) fn invalidated_lease(&self, claim: &Claim, holder: &str) -> Option<u64> {
        self.held_by(claim, holder).filter(|id| self.is_invalidated(*id))
    }

    /// Returns the lease that `holder` has for `claim`, if any.
    pub(crate) fn held_by(&self, claim: &Claim, holder: &str) -> Option<u64> {
        let id = match claim {
            Claim::Resource(name) => self.resources.get(name.as_bytes())?.lease,
            Claim::Group(name) => *self.members.get(&member(name, holder))?,
        };
        self.leases.get(&key(id)).filter(|lease| lease.holder == holder).map(|_| id)
    }

    /// Grants a resource to a holder. A repeated request gets the same lease.
    pub(crate) fn grant(
        &mut self,
        at: Position,
        resource: String,
        (holder, owner): (String, PrincipalId),
        time_ms: u32,
    ) -> Outcome {
        if let Some(refused) = refuse_bad_ttl(time_ms) {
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
        let id = match self.add(at, claim.clone(), (holder, owner), time_ms, known.is_none().into()) {
            Ok(id) => id,
            Err(refused) => return refused,
        };
        if let Some(known) = known {
            self.free.remove(&free_key(known.changed, &claim));
        }
        self.granted.note(number, id, owner);
        self.resources.insert(resource.into_bytes(), Resource { lease: id, changed: id });
        self.held.count(self.holding(&claim), 1);
        Outcome::Granted { lease: id, resource: number }
    }

    /// The client for which a claim counts, and the number of its resources, unless it is free.
    pub(crate) fn holding(&self, claim: &Claim) -> Option<(PrincipalId, usize)> {
        let (lease, resources) = match claim {
            Claim::Resource(name) => (self.resources.get(name.as_bytes())?.lease, 1),
            Claim::Group(name) => {
                let group = self.groups.get(name.as_bytes())?;
                (*group.members.first()?, group.tasks.len())
            }
        };
        Some((self.leases.get(&key(lease))?.owner, resources))
    }

    /// The number of resources that a new lease would take. `tasks` counts only for a new group.
    pub(crate) fn free_resources(&self, claim: &Claim, tasks: u32) -> u64 {
        match claim {
            _ if self.holding(claim).is_some() => 0,
            Claim::Resource(_) => 1,
            Claim::Group(name) => {
                self.groups.get(name.as_bytes()).map_or(tasks.into(), |it| it.tasks.len() as u64)
            }
        }
    }

    /// Makes room for `more` resources by evicting as few as needed, longest free first. The work is bounded by the
    /// tasks of two groups. An evicted name later gets a higher token, because tokens rise over all resources.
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

    /// Creates a lease, and returns its id. `new` is the number of resources created with it.
    pub(crate) fn add(
        &mut self,
        at: Position,
        claim: Claim,
        (holder, owner): (String, PrincipalId),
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
        self.owned.count(owner, 1);
        self.leases.insert(
            key(id),
            Lease {
                claim,
                holder,
                owner,
                time_ms,
                kept: 0,
                kept_at: self.seconds.count,
                keys: Arc::default(),
            },
        );
        Ok(id)
    }

    /// Derives the counts and indexes that a snapshot leaves out.
    pub(crate) fn derive(&mut self) {
        for (id, lease) in self.leases.from(b"") {
            self.count += 1;
            self.owned.count(lease.owner, 1);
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
            self.held.count(self.holding(&claim), 1);
            if let Some(changed) = freed {
                self.free.insert(free_key(changed, &claim), claim);
            }
        }
    }

    /// Renews leases. The outcome lists those that have ended, and those that are not `allowed` any more. These
    /// run out by themselves, because their holders may still act on them.
    pub(crate) fn keep(&mut self, ids: &[u64], allowed: impl Fn(&Lease) -> bool) -> Outcome {
        if ids.len() > ITEMS_MAX {
            return Outcome::Refused(format!("one command keeps at most {ITEMS_MAX} leases: send several"));
        }
        let mut lost = Vec::new();
        for id in ids {
            if self.is_invalidated(*id)
                || !self.leases.get(&key(*id)).is_some_and(&allowed)
                || self.leases.change(&key(*id), |lease| lease.keep(self.seconds, lease.time_ms)).is_none()
            {
                lost.push(*id);
                tidelog_types::Branch::LeaseOver.mark_if(self.is_invalidated(*id));
            }
        }
        Outcome::Lost(lost)
    }

    /// Ends a lease and frees its claim. If `kept` is given, the lease's renewal count must equal it.
    pub(crate) fn end(&mut self, at: Position, id: u64, kept: Option<u64>) -> Option<Lease> {
        let lease = self.leases.get(&key(id))?;
        if kept.is_some_and(|kept| kept != lease.kept) {
            tidelog_types::Branch::LateExpiry.mark();
            return None;
        }
        self.held.count(self.holding(&lease.claim), -1);
        let (_, lease) = Arc::unwrap_or_clone(self.leases.remove(&key(id))?);
        self.count -= 1;
        self.owned.count(lease.owner, -1);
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
        self.held.count(self.holding(&lease.claim), 1);
        if is_free {
            self.free.insert(free_key(changed, &lease.claim), lease.claim.clone());
        }
        Some(lease)
    }

    /// Attaches a key to a lease, or says why it cannot be.
    pub(crate) fn attach(&mut self, id: u64, name: &[u8]) -> Result<(), Outcome> {
        let Some(lease) = self.leases.get(&key(id)).filter(|_| !self.is_invalidated(id)) else {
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

    /// Detaches a key from a lease.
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

    /// Returns all leases with an id above `id`, in order.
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
