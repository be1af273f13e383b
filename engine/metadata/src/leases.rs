//! Leases: an application holds a named resource for as long as it keeps renewing its lease.
//!
//! If a lease is not renewed within its time to live (TTL), the consistent core's leader ends it, and another
//! application may acquire the resource. This module reads no clock. Instead, the leader commits a command that says
//! that the lease has timed out, and names the lease's renewal count at that moment. If the lease has been renewed
//! again in the meantime, it does not end.
//!
//! A new leader does not know how long ago a lease was last renewed, so leaders also count whole seconds in the log
//! ([`LeaseClock`]).
//!
//! Each lease has a **fencing token**, which is higher than those of all earlier leases. Appends carry the token, and a
//! partition rejects a token below the highest one in its log ([`tidelog_types::Fence`]). So a holder that does not
//! know that its lease has ended cannot write after the next holder has.
//!
//! A lease is for a [`Claim`]: either a resource, or the membership of a [task group](crate::groups). The *holder* is
//! the name that the application chose for itself, and the *owner* is the authenticated client that sent the command.

mod tasks;

use crate::claim::{Claim, NAME_BYTES_MAX, check_name, resource_id, task_id};
use crate::command::ITEMS_MAX;
use crate::epoch::token_at;
use crate::fair_share::OwnershipCounts;
use crate::groups::TaskGroup;
use crate::outcome::Outcome;
use crate::pages::PagedMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_types::{Generation, Position, PrincipalId, ResourceId};

/// The shortest and longest TTL of a lease, in milliseconds.
pub const LEASE_TTL_MS: core::ops::RangeInclusive<u32> = 1000..=3_600_000;
/// The maximum number of concurrent leases.
pub const LEASES_MAX: u64 = 65_536;
/// The maximum number of keys that are attached to a lease. Their number and total size are limited because they are
/// all deleted in one change when the lease ends.
pub const ATTACHED_KEYS_MAX: usize = 1024;
/// The maximum total size in bytes of the keys that are attached to a lease. See [`ATTACHED_KEYS_MAX`].
pub const ATTACHED_BYTES_MAX: usize = 16 << 10;
/// The maximum number of resources, including the tasks of groups. To make room, the resources that have been free the
/// longest are evicted.
pub const RESOURCES_MAX: u64 = 64 << 10;

/// An active lease. Its id is also its fencing token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) claim: Claim,
    pub(crate) holder: String,
    /// The only client that may renew, use and end the lease.
    pub(crate) owner: PrincipalId,
    pub(crate) ttl_ms: u32,
    /// The number of renewals.
    pub(crate) renewals: u64,
    /// [`LeaseClock::ticks`] at the grant or the last renewal.
    pub(crate) renewed_at: u64,
    /// The attached keys. They are behind an `Arc`, so that a renewal during a snapshot does not copy them.
    pub(crate) keys: Arc<BTreeSet<Vec<u8>>>,
}

impl Lease {
    pub(crate) fn renew(&mut self, now: LeaseClock, ttl_ms: u32) {
        (self.renewals, self.renewed_at, self.ttl_ms) = (self.renewals + 1, now.ticks, ttl_ms);
    }
}

/// A replicated clock that counts the seconds for which the core has had a leader, one per [`crate::Command::Tick`]. At
/// least a second passes between two ticks in the log, whichever leaders appended them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LeaseClock {
    ticks: u64,
    /// The tick count when the core last lost the tail of its log. Any lease may have been renewed in the lost part.
    recovered_at: u64,
    /// The generation of the last tick.
    generation: Generation,
}

impl LeaseClock {
    pub(crate) fn tick(&mut self, position: Position) {
        (self.ticks, self.generation) = (self.ticks + 1, position.generation);
    }

    /// Whether the lease has gone without a renewal for its whole TTL. One extra tick is required, because the first
    /// tick may have come right after the renewal.
    fn has_expired(self, lease: &Lease) -> bool {
        let ticks = self.ticks.saturating_sub(lease.renewed_at.max(self.recovered_at));
        ticks > u64::from(lease.ttl_ms.div_ceil(1000))
    }
}

/// A resource that is or was held, and has not been evicted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Resource {
    /// The current lease, or 0 if the resource is free.
    pub(crate) lease: u64,
    /// The position of the log entry that began or ended the resource's last lease, encoded like a fencing token.
    pub(crate) version: u64,
}

/// The highest granted fencing token of each resource that has not been evicted, by resource id. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GrantedTokens {
    /// Each token, with the owner of its lease.
    tokens: PagedMap<(u64, PrincipalId)>,
    last: u64,
    min_valid: u64,
}

impl GrantedTokens {
    /// Returns the highest token of a resource, or 0 if none was granted or the resource was evicted.
    pub fn newest(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource.get().to_be_bytes()).map_or(0, |(token, _)| *token)
    }

    /// Returns the client that the resource was last granted to, unless that was an admin or a node.
    pub fn owner(&self, resource: ResourceId) -> Option<PrincipalId> {
        self.tokens
            .get(&resource.get().to_be_bytes())
            .map(|(_, owner)| *owner)
            .filter(|owner| *owner != PrincipalId::NONE)
    }

    /// The highest token of any resource. It increases with every grant.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the lowest valid token. Lower tokens were granted before the core lost the tail of its log, so they may
    /// have been superseded by grants that are now unknown.
    pub fn min_valid(&self) -> u64 {
        self.min_valid
    }

    pub(crate) fn pages(&self) -> &PagedMap<(u64, PrincipalId)> {
        &self.tokens
    }

    pub(crate) fn from_pages(
        tokens: PagedMap<(u64, PrincipalId)>,
        last: u64,
        min_valid: u64,
    ) -> GrantedTokens {
        GrantedTokens { tokens, last, min_valid }
    }

    pub(crate) fn record(&mut self, resource: ResourceId, token: u64, owner: PrincipalId) {
        self.tokens.insert(resource.get().to_be_bytes().to_vec(), (token, owner));
        self.last = self.last.max(token);
    }

    fn remove(&mut self, resource: ResourceId) {
        self.tokens.remove(&resource.get().to_be_bytes());
    }
}

/// All leases, resources and task groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Leases {
    /// Keyed by lease id.
    pub(crate) leases: PagedMap<Lease>,
    /// Keyed by resource name.
    pub(crate) resources: PagedMap<Resource>,
    /// Keyed by group name.
    pub(crate) groups: PagedMap<TaskGroup>,
    pub(crate) granted: GrantedTokens,
    pub(crate) clock: LeaseClock,
    /// The lease of each group member, keyed by the names of the group and the holder.
    pub(crate) members: PagedMap<u64>,
    /// The candidates for eviction: free resources and groups without members, keyed by [`free_key`].
    pub(crate) free: PagedMap<Claim>,
    /// The number of leases.
    pub(crate) lease_count: u64,
    /// The number of resources, including the tasks of groups.
    pub(crate) resource_count: u64,
    pub(crate) leases_by_owner: OwnershipCounts,
    pub(crate) held_resources: HeldResources,
}

/// Counts the resources that are held, and so cannot be evicted. The tasks of a group count against the owner of its
/// oldest member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct HeldResources {
    pub(crate) count: u64,
    pub(crate) by_owner: OwnershipCounts,
}

impl HeldResources {
    /// Adds a claim's [usage](Leases::claim_usage) to the counts if `sign` is 1, or subtracts it if `sign` is -1.
    pub(crate) fn adjust(&mut self, usage: Option<(PrincipalId, usize)>, sign: i64) {
        let Some((owner, resources)) = usage else { return };
        self.count = self.count.saturating_add_signed(resources as i64 * sign);
        self.by_owner.adjust(owner, resources as i64 * sign);
    }
}

/// Returns a key that orders resources and groups by the token of the log entry that freed them.
fn free_key(free_since: u64, claim: &Claim) -> Vec<u8> {
    let (kind, name) = match claim {
        Claim::Resource(name) => (0, name),
        Claim::Group(name) => (1, name),
    };
    [&free_since.to_be_bytes()[..], &[kind], name.as_bytes()].concat()
}

/// Returns the key of a group's member. The separator is safe, because names have no control characters.
fn member_key(group: &str, holder: &str) -> Vec<u8> {
    format!("{group}\n{holder}").into_bytes()
}

/// Encodes a lease id as a map key that preserves the numeric order.
pub(crate) fn lease_key(id: u64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

fn lease_id_from_key(key: &[u8]) -> u64 {
    key.try_into().map_or(0, u64::from_be_bytes)
}

fn reject_bad_ttl(ttl_ms: u32) -> Option<Outcome> {
    let reason = "the TTL of a lease must be from 1 second to 1 hour";
    (!LEASE_TTL_MS.contains(&ttl_ms)).then(|| Outcome::Rejected(reason.into()))
}

fn reject_bad_name(kind: &str, name: &str) -> Option<Outcome> {
    let reason = check_name(name).err()?;
    // Truncate the name, because the outcome must fit into the size limit of a result.
    let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
    Some(Outcome::Rejected(format!("invalid {kind} name {name:?}: {reason}")))
}

impl Leases {
    /// Invalidates all leases whose ids are below `floor`, the lower bound of the current
    /// [recovery epoch](crate::epoch). The core has lost the tail of its log, in which these leases may have been
    /// superseded. Their holders find out at their next renewal, and others can acquire the resources once the leases'
    /// TTLs have passed.
    pub(crate) fn raise_floor(&mut self, floor: u64) {
        if floor > self.granted.min_valid {
            (self.granted.min_valid, self.clock.recovered_at) = (floor, self.clock.ticks);
        }
    }

    /// Returns the leases that have timed out according to the lease clock, with their renewal counts. Returns none
    /// until the log has a tick of this generation, because the state may not yet reflect a lost log tail, and because
    /// holders get a second to find the new leader.
    pub(crate) fn overdue(&self, generation: Generation) -> impl Iterator<Item = (u64, u64)> {
        let leases = self.iter_after(0).take_while(move |_| self.clock.generation == generation);
        leases.filter(|(_, lease)| self.clock.has_expired(lease)).map(|(id, lease)| (id, lease.renewals))
    }

    /// Whether a lease was invalidated because the core lost the tail of its log, so that it cannot be renewed.
    fn is_invalidated(&self, id: u64) -> bool {
        id < self.granted.min_valid
    }

    /// Returns the invalidated lease that `holder` has for `claim`, if any.
    pub(crate) fn invalidated_lease(&self, claim: &Claim, holder: &str) -> Option<u64> {
        self.held_by(claim, holder).filter(|id| self.is_invalidated(*id))
    }

    /// Returns the lease that `holder` has for `claim`, if any.
    pub(crate) fn held_by(&self, claim: &Claim, holder: &str) -> Option<u64> {
        let id = match claim {
            Claim::Resource(name) => self.resources.get(name.as_bytes())?.lease,
            Claim::Group(name) => *self.members.get(&member_key(name, holder))?,
        };
        self.leases.get(&lease_key(id)).filter(|lease| lease.holder == holder).map(|_| id)
    }

    /// Grants a resource to a holder. A retry by the current holder renews and returns the same lease.
    pub(crate) fn grant(
        &mut self,
        position: Position,
        resource: String,
        (holder, owner): (String, PrincipalId),
        ttl_ms: u32,
    ) -> Outcome {
        if let Some(rejected) = reject_bad_ttl(ttl_ms) {
            return rejected;
        }
        if let Some(rejected) = reject_bad_name("resource", &resource) {
            return rejected;
        }
        let existing_resource = self.resources.get(resource.as_bytes()).cloned();
        let hashed_id = resource_id(&resource);
        if let Some(Resource { lease: id @ 1.., .. }) = existing_resource {
            let Some(lease) = self.leases.get(&lease_key(id)) else {
                return Outcome::Rejected("no such lease".into());
            };
            if lease.holder != holder {
                return Outcome::AlreadyHeld { holder: lease.holder.clone() };
            }
            self.leases.update(&lease_key(id), |lease| lease.renew(self.clock, ttl_ms));
            return Outcome::Granted { lease: id, resource: hashed_id };
        }
        let claim = Claim::Resource(resource.clone());
        let id = match self.add(
            position,
            claim.clone(),
            (holder, owner),
            ttl_ms,
            existing_resource.is_none().into(),
        ) {
            Ok(id) => id,
            Err(rejected) => return rejected,
        };
        if let Some(existing_resource) = existing_resource {
            self.free.remove(&free_key(existing_resource.version, &claim));
        }
        self.granted.record(hashed_id, id, owner);
        self.resources.insert(resource.into_bytes(), Resource { lease: id, version: id });
        self.held_resources.adjust(self.claim_usage(&claim), 1);
        Outcome::Granted { lease: id, resource: hashed_id }
    }

    /// Returns the client that a claim counts against and the number of resources in the claim, or `None` if the claim
    /// is free.
    pub(crate) fn claim_usage(&self, claim: &Claim) -> Option<(PrincipalId, usize)> {
        let (lease, resources) = match claim {
            Claim::Resource(name) => (self.resources.get(name.as_bytes())?.lease, 1),
            Claim::Group(name) => {
                let group = self.groups.get(name.as_bytes())?;
                (*group.members.first()?, group.tasks.len())
            }
        };
        Some((self.leases.get(&lease_key(lease))?.owner, resources))
    }

    /// The number of additional resources that would be held after a new lease on `claim`. `tasks` is only used for a
    /// new group.
    pub(crate) fn additional_resources(&self, claim: &Claim, tasks: u32) -> u64 {
        match claim {
            _ if self.claim_usage(claim).is_some() => 0,
            Claim::Resource(_) => 1,
            Claim::Group(name) => {
                self.groups.get(name.as_bytes()).map_or(tasks.into(), |group| group.tasks.len() as u64)
            }
        }
    }

    /// Makes room for `additional` resources by evicting as few as needed, starting with those that have been free the
    /// longest. The work is bounded by the tasks of two groups. An evicted name still gets a higher token later,
    /// because tokens increase across all resources.
    fn make_room(&mut self, additional: u64) -> Result<(), Outcome> {
        let mut remaining_resources = self.resource_count;
        let mut evicted_keys = Vec::new();
        let mut eviction_candidates = self.free.iter_from(b"");
        while remaining_resources + additional > RESOURCES_MAX {
            let Some((key, claim)) = eviction_candidates.next() else {
                return Err(Outcome::Rejected(format!(
                    "too many resources: {remaining_resources} are held, including the tasks of task groups, and the \
                     limit is {RESOURCES_MAX}; wait until some are released"
                )));
            };
            remaining_resources -= match claim {
                Claim::Resource(_) => 1,
                Claim::Group(name) => {
                    self.groups.get(name.as_bytes()).map_or(0, |group| group.tasks.len() as u64)
                }
            };
            evicted_keys.push(key.to_vec());
        }
        drop(eviction_candidates);
        for entry in evicted_keys.iter().filter_map(|key| self.free.remove(key)) {
            match &entry.1 {
                Claim::Resource(name) => {
                    self.resources.remove(name.as_bytes());
                    self.granted.remove(resource_id(name));
                }
                Claim::Group(name) => {
                    let tasks = self.groups.remove(name.as_bytes()).map_or(0, |group| group.1.tasks.len());
                    (0..).take(tasks).for_each(|task| self.granted.remove(task_id(name, task)));
                }
            }
        }
        self.resource_count = remaining_resources + additional;
        Ok(())
    }

    /// Creates a lease, and returns its id. `new_resources` is the number of resources that are created with it.
    fn add(
        &mut self,
        position: Position,
        claim: Claim,
        (holder, owner): (String, PrincipalId),
        ttl_ms: u32,
        new_resources: u64,
    ) -> Result<u64, Outcome> {
        if let Some(rejected) = reject_bad_name("holder", &holder) {
            return Err(rejected);
        }
        if self.lease_count >= LEASES_MAX {
            return Err(Outcome::Rejected(format!(
                "too many leases: the cluster has reached its limit of {LEASES_MAX}"
            )));
        }
        self.make_room(new_resources)?;
        let id = token_at(position);
        self.lease_count += 1;
        self.leases_by_owner.adjust(owner, 1);
        self.leases.insert(
            lease_key(id),
            Lease {
                claim,
                holder,
                owner,
                ttl_ms,
                renewals: 0,
                renewed_at: self.clock.ticks,
                keys: Arc::default(),
            },
        );
        Ok(id)
    }

    /// Rebuilds the counts and indexes that a snapshot omits.
    pub(crate) fn rebuild_indexes(&mut self) {
        for (id, lease) in self.leases.iter_from(b"") {
            self.lease_count += 1;
            self.leases_by_owner.adjust(lease.owner, 1);
            if let Claim::Group(group) = &lease.claim {
                self.members.insert(member_key(group, &lease.holder), lease_id_from_key(id));
            }
        }
        let to_string = |name| String::from_utf8_lossy(name).into_owned();
        let resources = self.resources.iter_from(b"").map(|(name, resource)| {
            (Claim::Resource(to_string(name)), 1, (resource.lease == 0).then_some(resource.version))
        });
        let groups = self.groups.iter_from(b"").map(|(name, group)| {
            (
                Claim::Group(to_string(name)),
                group.tasks.len(),
                group.members.is_empty().then_some(group.version),
            )
        });
        for (claim, resource_count, free_since) in resources.chain(groups) {
            self.resource_count += resource_count as u64;
            self.held_resources.adjust(self.claim_usage(&claim), 1);
            if let Some(version) = free_since {
                self.free.insert(free_key(version, &claim), claim);
            }
        }
    }

    /// Renews leases. The outcome lists the leases that have ended, and those that `is_allowed` rejects. The latter are
    /// left to expire, because their holders may still be acting on them.
    pub(crate) fn renew(&mut self, ids: &[u64], is_allowed: impl Fn(&Lease) -> bool) -> Outcome {
        if ids.len() > ITEMS_MAX {
            return Outcome::Rejected(format!(
                "one command can renew at most {ITEMS_MAX} leases: send several commands"
            ));
        }
        let mut lost_leases = Vec::new();
        for id in ids {
            if self.is_invalidated(*id)
                || !self.leases.get(&lease_key(*id)).is_some_and(&is_allowed)
                || self
                    .leases
                    .update(&lease_key(*id), |lease| lease.renew(self.clock, lease.ttl_ms))
                    .is_none()
            {
                lost_leases.push(*id);
                tidelog_types::Branch::LeaseInvalidated.mark_if(self.is_invalidated(*id));
            }
        }
        Outcome::LostLeases(lost_leases)
    }

    /// Ends a lease and frees its claim. If `expected_renewals` is given and differs from the lease's renewal count,
    /// nothing changes.
    pub(crate) fn end(
        &mut self,
        position: Position,
        id: u64,
        expected_renewals: Option<u64>,
    ) -> Option<Lease> {
        let lease = self.leases.get(&lease_key(id))?;
        if expected_renewals.is_some_and(|expected_renewals| expected_renewals != lease.renewals) {
            tidelog_types::Branch::LateExpiry.mark();
            return None;
        }
        self.held_resources.adjust(self.claim_usage(&lease.claim), -1);
        let (_, lease) = Arc::unwrap_or_clone(self.leases.remove(&lease_key(id))?);
        self.lease_count -= 1;
        self.leases_by_owner.adjust(lease.owner, -1);
        tidelog_types::Branch::LeaseExpired.mark_if(expected_renewals.is_some());
        tidelog_types::Branch::LeaseEndsWithKeys.mark_if(lease.keys.len() > 1);
        let version = token_at(position);
        let is_free = match &lease.claim {
            Claim::Resource(name) => {
                self.resources.update(name.as_bytes(), |resource| *resource = Resource { lease: 0, version });
                true
            }
            Claim::Group(name) => {
                self.members.remove(&member_key(name, &lease.holder));
                self.groups.update(name.as_bytes(), |group| group.leave(id, version)) == Some(0)
            }
        };
        // A group that still has members is counted again, possibly against another owner.
        self.held_resources.adjust(self.claim_usage(&lease.claim), 1);
        if is_free {
            self.free.insert(free_key(version, &lease.claim), lease.claim.clone());
        }
        Some(lease)
    }

    /// Attaches a key to a lease, or returns the reason why it cannot be attached.
    pub(crate) fn attach(&mut self, id: u64, key: &[u8]) -> Result<(), Outcome> {
        let Some(lease) = self.leases.get(&lease_key(id)).filter(|_| !self.is_invalidated(id)) else {
            tidelog_types::Branch::AttachRejected.mark();
            return Err(Outcome::Rejected(format!("lease {id} does not exist or has ended")));
        };
        let total_key_bytes = lease.keys.iter().map(Vec::len).sum::<usize>() + key.len();
        if !lease.keys.contains(key)
            && (lease.keys.len() >= ATTACHED_KEYS_MAX || total_key_bytes > ATTACHED_BYTES_MAX)
        {
            return Err(Outcome::Rejected(format!(
                "a lease can have at most {ATTACHED_KEYS_MAX} attached keys, with {ATTACHED_BYTES_MAX} bytes in total"
            )));
        }
        self.leases.update(&lease_key(id), |lease| Arc::make_mut(&mut lease.keys).insert(key.to_vec()));
        Ok(())
    }

    /// Detaches a key from a lease.
    pub(crate) fn detach(&mut self, id: u64, key: &[u8]) {
        self.leases.update(&lease_key(id), |lease| Arc::make_mut(&mut lease.keys).remove(key));
    }

    /// Returns a resource's id in fences and its current lease (0 if it is free). A task is named by its group and its
    /// number, as in `jobs#3`.
    pub(crate) fn resource(&self, name: &str) -> Option<(ResourceId, u64)> {
        if let Some(resource) = self.resources.get(name.as_bytes()) {
            return Some((resource_id(name), resource.lease));
        }
        let (name, task) = name.rsplit_once('#')?;
        let group = self.groups.get(name.as_bytes())?;
        let task: u32 = task.parse().ok()?;
        Some((task_id(name, task), group.tasks.get(task as usize)?.lease))
    }

    /// Returns all leases with an id above `id`, in order.
    pub(crate) fn iter_after(&self, id: u64) -> impl Iterator<Item = (u64, &Lease)> {
        let first = id.saturating_add(1).to_be_bytes();
        self.leases.iter_from(first).map(|(id, lease)| (lease_id_from_key(id), lease))
    }
}
