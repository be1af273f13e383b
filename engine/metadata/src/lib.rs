//! The state of the consistent core: the metadata that the nodes of a cluster agree on, beside their partitions' logs.
//!
//! The core is one more partition of the cluster. Its log holds [`Command`]s, and [`Core`] is its state
//! machine: the same commands lead to the same state on every node.
//!
//! | Module | Content |
//! |---|---|
//! | `access`, `share` | the rights and quotas of clients, and their shares without a quota |
//! | `catalog` | the logs: names, settings and partitions |
//! | `ids` | the ids of partitions, and the meaning of an absent one |
//! | `map`, `table` | the partition map: the current and the desired members of each partition |
//! | `register` | the admitted data directory of each node, and the address that it has stated |
//! | `order` | the steps by which a partition's leader carries out a change of the map |
//! | `plan`, `leaders` | the next changes: hosts, nodes that leave, missing replicas, zones, disks, loads; preferred leaders |
//! | `places`, `loads`, `disks` | the nodes that could take a replica, the loads of their shards, and the room on their disks |
//! | `healing` | the absences of nodes, and the brakes of healing |
//! | `key_hash`, `ring` | the partition of a record's key, and the ring of virtual nodes. Every version computes the same results |
//! | `stalls` | changes that wait for an operator |
//! | `strays` | learners that moves have left behind |
//! | `forecast` | the final placement of partitions after a command, for dry runs |
//! | `next_core_members` | the members of the core itself |
//! | `keys`, `history`, `pages` | the key space, and its last changes |
//! | `leases`, `groups` | leases of resources and their tokens, and tasks that are spread over programs |
//! | `command`, `query` | the commands in the core's log, and the queries of its state |
//!
//! - **Guarantees.** Applying a command never fails, whatever its bytes are. An invalid command changes nothing, and is
//!   answered with the reason. Its work is bounded, however large the state is. Plans are made by the core's leader
//!   alone. `apply` only stores them, so nodes that run different versions agree.
//! - **Not known here.** Which nodes are up, clocks, and how orders are carried out.
//!
//! `docs/formats/core.md` describes the bytes.
#![expect(
    clippy::result_large_err,
    reason = "a refusal is an `Outcome`, and each command returns one anyway"
)]

mod access;
mod catalog;
mod command;
mod disks;
mod forecast;
mod groups;
mod healing;
mod history;
mod ids;
mod key_hash;
mod keys;
mod leaders;
mod leases;
mod loads;
mod machines;
mod map;
mod nodes;
mod order;
mod pages;
mod places;
mod plan;
mod query;
mod register;
mod ring;
mod share;
mod stalls;
mod strays;
mod table;
mod voters;
mod watches;

pub use access::{Access, Account, AccountChange, EVERY_CLIENT, GRANTS_MAX, Grant, Quota, Right};
pub use catalog::{
    FirstCursors, Goal, LogInfo, LogRefusal, LogSpec, LogState, OrphanPartition, Properties, check_log_name,
};
pub use command::{Command, ITEMS_MAX, Outcome};
pub use disks::{Disk, DiskMark, DiskPressure, DiskReport, DiskUsage, MovedBytes, is_resized};
pub use forecast::{Forecast, Relocation};
pub use groups::{Assignment, TASKS_MAX, Task};
pub use healing::{Brake, ClusterSettings, HealingState, standings_after};
pub use history::Change;
pub use ids::{PartitionIds, PartitionLifecycle};
pub use key_hash::{KEY_HASH_VERSION, key_hash, partition_of, share_of};
pub use keys::{KEY_BYTES_MAX, SPACE_BYTES_MAX, VALUE_BYTES_MAX};
pub use leaders::plan_leaders;
pub use leases::{
    ATTACHED_BYTES_MAX, ATTACHED_MAX, Claim, GrantedTokens, LEASE_TIME_MS, LEASES_MAX, NAME_BYTES_MAX,
    RESOURCES_MAX, check_name, resource_id, task_id,
};
pub use loads::channels_of_a_shard;
pub use machines::{MachineReport, Machines};
pub use map::{Members, PartitionMap, directory_tag};
pub use nodes::{NodeEntry, NodeTable};
pub use order::{Order, Reason};
pub use plan::{MOVES_PER_NODE, PlacementNode, PlannedChange, plan};
pub use query::{
    ANSWER_BYTES_MAX, Answer, GroupView, KeyView, LeaseView, LogView, NodeProgress, NodeView, PartitionView,
    Query,
};
pub use register::{DirectoryStatement, Register, RegisteredNode, Site, Statement};
pub use ring::HashRing;
pub use share::Share;
pub use stalls::{Stall, stalls};
pub use strays::LearnerTracker;
pub use table::{Eras, PartitionEntry};
pub use voters::{CoreMembers, Presence, first_voters, next_core_members, voters_of};
pub use watches::{ClaimHistory, WatchIndex, WatchProgress};

use keys::Keys;
use leases::Leases;
use pages::{Key, PagedMap};
use std::io::{self, Cursor, Read};
use tidelog_types::{Generation, Index, NodeId, Position, PrincipalId};

/// The version of a snapshot's format.
const SNAPSHOT_VERSION: u8 = 6;

/// The state of the core. The default is the state before the first command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Core {
    map: PartitionMap,
    keys: Keys,
    leases: Leases,
    /// The entry at which the last skip began, or 0 if there was none.
    skipped: Index,
}

impl Core {
    /// For tests: returns a state with one log, whose partitions have these voters.
    #[doc(hidden)]
    pub fn bootstrap(placement: impl IntoIterator<Item = Vec<NodeId>>, replication: usize) -> Core {
        Core { map: PartitionMap::bootstrap(placement, replication), ..Core::default() }
    }

    /// The partition map.
    pub fn map(&self) -> &PartitionMap {
        &self.map
    }

    /// The approximate size of a snapshot in bytes.
    pub fn approximate_bytes(&self) -> u64 {
        const ITEM_BYTES: u64 = 128;
        self.keys.bytes()
            + ITEM_BYTES * (self.map.partitions() as u64 + self.leases.count + self.leases.numbers)
    }

    /// The keys that do not end with a lease, with their values and owners, in the order of the keys.
    pub fn unleased_keys(&self) -> impl Iterator<Item = (&[u8], &[u8], PrincipalId)> {
        self.keys
            .values
            .from(&[][..])
            .filter(|(_, value)| value.lease == 0)
            .map(|(key, value)| (key, &value.bytes[..], value.owner))
    }

    /// The tokens that were granted.
    pub fn granted(&self) -> &GrantedTokens {
        &self.leases.granted
    }

    /// Returns every lease's id, renewal count and duration in milliseconds.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64, u32)> {
        self.leases.behind(0).map(|(id, lease)| (id, lease.kept, lease.time_ms))
    }

    /// Returns the leases that have timed out by the seconds counted in the log, with their renewal counts.
    /// `generation` is that of the calling leader.
    pub fn overdue(&self, generation: Generation) -> impl Iterator<Item = (u64, u64)> {
        self.leases.overdue(generation)
    }

    /// Returns the task assignments that the core's leader should propose next.
    pub fn assignments(&self) -> Vec<Assignment> {
        self.leases.assignments()
    }

    /// The entry at which the last [`Command::Skip`] began, or 0 if there was none.
    pub fn skipped(&self) -> Index {
        self.skipped
    }

    /// Notes that the entries from this one up to the next that is applied are left out.
    pub fn skip(&mut self, first: Index) {
        self.skipped = first;
    }

    /// Applies the command of the entry `at` in the core's log, and returns its outcome.
    pub fn apply(&mut self, at: Position, command: &[u8]) -> Outcome {
        let floor = leases::floor(at.generation);
        self.map.rise_above(floor);
        self.keys.rise_above(floor);
        self.leases.rise_above(floor);
        let Some((command, by)) = Command::decode_authored(command) else {
            return Outcome::Refused("this program does not know the command".into());
        };
        if let Err(why) = access::check(self, by, &command) {
            return Outcome::Denied(why);
        }
        match command.bounded() {
            Command::Put { key, value, expected, lease } => self.put(key, value, expected, lease, by),
            Command::RestoreKey { key, value, owner } => self.put(key, value, Some(0), 0, owner),
            Command::Delete { key, expected } => {
                let before = self.keys.lease_of(&key);
                let outcome = self.keys.delete(&key, expected);
                if matches!(outcome, Outcome::Done { .. }) {
                    self.leases.detach(before, &key);
                }
                outcome
            }
            Command::Grant { resource, holder, time_ms } => {
                self.end_invalidated(at, &Claim::Resource(resource.clone()), &holder);
                self.leases.grant(at, resource, (holder, by), time_ms)
            }
            Command::Join { group, tasks, holder, time_ms } => {
                self.end_invalidated(at, &Claim::Group(group.clone()), &holder);
                self.leases.join(at, group, tasks, (holder, by), time_ms)
            }
            Command::Keep(ids) => {
                self.leases.keep(&ids, |lease| self.map.access().may_hold(lease.owner, &lease.claim))
            }
            Command::Revoke(id) => {
                self.end_lease(at, id, None);
                Outcome::Done { version: self.keys.version }
            }
            Command::GiveBack { group, task, token } => self.leases.give_back(at, &group, task, token),
            Command::Expire(over) => {
                self.expire(at, &over);
                Outcome::Done { version: self.keys.version }
            }
            Command::Skip(_) => {
                self.map.pass_skipped();
                Outcome::Done { version: self.keys.version }
            }
            Command::Tick => {
                self.leases.seconds.tick(at);
                Outcome::Done { version: self.keys.version }
            }
            Command::Assign(decided) => {
                self.leases.assign(at, &decided);
                Outcome::Done { version: self.keys.version }
            }
            command => self.map.apply_as(by, command),
        }
    }

    fn put(
        &mut self,
        key: Vec<u8>,
        value: Vec<u8>,
        expected: Option<u64>,
        lease: u64,
        by: PrincipalId,
    ) -> Outcome {
        let before = self.keys.lease_of(&key);
        let name = if lease == before { Vec::new() } else { key.clone() };
        if lease != before
            && lease != 0
            && let Err(refused) = self.leases.attach(lease, &name)
        {
            return refused;
        }
        let outcome = self.keys.put(key, value, expected, lease, by);
        if lease != before {
            let goes = if matches!(outcome, Outcome::Done { .. }) { before } else { lease };
            self.leases.detach(goes, &name);
        }
        outcome
    }

    /// Ends the holder's invalidated lease, so that its repeated request gets a new token.
    fn end_invalidated(&mut self, at: Position, claim: &Claim, holder: &str) {
        if let Some(id) = self.leases.invalidated_lease(claim, holder) {
            self.end_lease(at, id, None);
        }
    }

    /// Ends leases until their keys would exceed the limit for one lease. The leader proposes the rest again.
    fn expire(&mut self, at: Position, over: &[(u64, u64)]) {
        let mut keys = 0;
        for (id, kept) in over {
            keys += self.leases.leases.get(&leases::key(*id)).map_or(0, |lease| lease.keys.len());
            if keys > ATTACHED_MAX {
                break;
            }
            self.end_lease(at, *id, Some(*kept));
        }
    }

    /// Ends a lease, and deletes its keys.
    fn end_lease(&mut self, at: Position, id: u64, kept: Option<u64>) {
        if let Some(lease) = self.leases.end(at, id, kept) {
            self.keys.delete_all(&lease.keys);
        }
    }

    /// Answers a query of the state. Returns `None` if there is nothing to report yet.
    pub fn answer(&self, query: &Query) -> Option<Answer> {
        query::answer(&self.map, &self.keys, &self.leases, query)
    }

    /// Returns a reader of the encoded state. It encodes lazily, from a copy that later commands do not change.
    pub fn save(&self) -> impl Read + Send + use<> {
        let mut head = vec![SNAPSHOT_VERSION];
        add_piece(&mut head, &self.map);
        add_piece(&mut head, &(self.skipped, self.keys.version));
        let history = self.keys.history.clone();
        let (leases, (partitions, logs)) = (&self.leases, self.map.pages());
        let numbers = (leases.granted.last(), leases.granted.since(), leases.seconds);
        let rest = std::iter::once_with(move || piece(&history))
            .chain(pages(&self.keys.values))
            .chain(std::iter::once_with(move || piece(&numbers)))
            .chain(pages(&leases.leases))
            .chain(pages(&leases.resources))
            .chain(pages(&leases.groups))
            .chain(pages(leases.granted.pages()))
            .chain(pages(partitions))
            .chain(
                logs.shared()
                    .into_iter()
                    .map(|page| piece(&(&*page, Vec::from_iter(page.iter().map(|log| &log.1.properties))))),
            )
            .chain([0u32.to_le_bytes().to_vec()]);
        PieceReader { piece: Cursor::new(head), rest }
    }

    /// Replaces the state by a saved one.
    ///
    /// # Errors
    /// If the bytes are not a valid state, or are of a later version.
    pub fn restore(&mut self, saved: &mut dyn Read) -> io::Result<()> {
        let mut version = [0];
        saved.read_exact(&mut version)?;
        if version != [SNAPSHOT_VERSION] {
            let [version] = version;
            return Err(wrong(format!("the state has version {version}, which this program does not know")));
        }
        let none = || wrong("not a state of the core: a part is missing".into());
        let mut map: PartitionMap = take_piece(saved)?.ok_or_else(none)?;
        let (skipped, version) = take_piece(saved)?.ok_or_else(none)?;
        let mut keys = Keys::at(version, take_piece(saved)?.ok_or_else(none)?);
        while let Some(page) = take_piece(saved)? {
            if !keys.restore(page) {
                return Err(wrong("not a state of the core: its keys are not in order".into()));
            }
        }
        let (last, since, seconds) = take_piece(saved)?.ok_or_else(none)?;
        let mut leases = Leases { leases: take_pages(saved)?, seconds, ..Leases::default() };
        leases.resources = take_pages(saved)?;
        leases.groups = take_pages(saved)?;
        leases.granted = GrantedTokens::from_pages(take_pages(saved)?, last, since);
        leases.derive();
        map.restore(take_pages(saved)?, take_logs(saved)?);
        *self = Core { map, keys, leases, skipped };
        Ok(())
    }
}

fn wrong(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Adds a part of the state, with its length in front.
fn add_piece(to: &mut Vec<u8>, part: &impl serde::Serialize) {
    let bytes = postcard::to_allocvec(part).expect("the state is made of numbers, texts and lists");
    to.extend(u32::try_from(bytes.len()).expect("the state is bounded").to_le_bytes());
    to.extend(bytes);
}

fn piece(part: &impl serde::Serialize) -> Vec<u8> {
    let mut piece = Vec::new();
    add_piece(&mut piece, part);
    piece
}

/// Returns the encoded pages of a map, followed by an end marker.
fn pages<V, K>(map: &PagedMap<V, K>) -> impl Iterator<Item = Vec<u8>> + Send + use<V, K>
where
    V: Clone + serde::Serialize + Send + Sync + 'static,
    K: Key + serde::Serialize + Send + Sync + 'static,
{
    map.shared().into_iter().map(|page| piece(&*page)).chain([0u32.to_le_bytes().to_vec()])
}

/// Reads a map from its pages.
fn take_pages<V, K>(saved: &mut dyn Read) -> io::Result<PagedMap<V, K>>
where
    V: Clone + serde::de::DeserializeOwned,
    K: Key + serde::de::DeserializeOwned,
{
    let mut map = PagedMap::default();
    while let Some(page) = take_piece(saved)? {
        if !map.append(page) {
            return Err(wrong("not a state of the core: its parts are not in order".into()));
        }
    }
    Ok(map)
}

/// Reads the logs. Each page has their properties as its tail.
fn take_logs(saved: &mut dyn Read) -> io::Result<PagedMap<LogInfo, tidelog_types::LogId>> {
    let mut logs = PagedMap::default();
    while let Some((page, tail)) = take_piece::<(Vec<_>, Vec<_>)>(saved)? {
        let is_whole = page.len() == tail.len();
        let page = page
            .into_iter()
            .zip(tail)
            .map(|((id, log), properties)| (id, LogInfo { properties, ..log }).into());
        if !is_whole || !logs.append(page.collect()) {
            return Err(wrong("not a state of the core: its logs are not in order".into()));
        }
    }
    Ok(logs)
}

/// Reads the next part of a state. Returns `None` at an end marker.
fn take_piece<T: serde::de::DeserializeOwned>(saved: &mut dyn Read) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    saved.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length == 0 {
        return Ok(None);
    }
    // A wrong length takes no more memory than there are bytes.
    let mut bytes = Vec::new();
    saved.take(length as u64).read_to_end(&mut bytes)?;
    let part =
        postcard::from_bytes(&bytes).map_err(|error| wrong(format!("not a state of the core: {error}")))?;
    Ok(Some(part))
}

/// A reader over lazily encoded pieces.
struct PieceReader<I> {
    piece: Cursor<Vec<u8>>,
    rest: I,
}

impl<I: Iterator<Item = Vec<u8>>> Read for PieceReader<I> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.piece.read(to)?;
            if read > 0 || to.is_empty() {
                return Ok(read);
            }
            match self.rest.next() {
                Some(next) => self.piece = Cursor::new(next),
                None => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests;
