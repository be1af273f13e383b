//! Getters for reports and checkers.

use super::{Replica, State};
use crate::disk::Disk;
use crate::membership::Configuration;
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId, Position, ReplicatedMs, SessionRef};

impl Replica {
    /// Whether this replica is excluded.
    pub fn is_barred(&self) -> bool {
        self.barred
    }

    /// Returns the leader's view of its peers as readable text.
    #[doc(hidden)]
    pub fn describe_peers(&self) -> String {
        if self.is_leader() { format!("{:?}", self.progress()) } else { String::new() }
    }

    /// Returns the peers that this leader no longer counts, with the last entry that each had confirmed.
    pub fn lost_peers(&self) -> impl Iterator<Item = (NodeId, Position)> {
        self.progress().iter().filter_map(|(peer, progress)| Some((peer.node, progress.lost?)))
    }

    /// Whether the leader of this generation contradicts what is committed here.
    pub fn is_contradicted(&self) -> bool {
        self.incidents.contradicted.is_some_and(|generation| generation >= self.generation)
    }

    /// Returns the follower that this leader asks to campaign because its disk has stalled.
    pub fn handing_over_to(&self) -> Option<NodeId> {
        match &self.state {
            State::Leader(leader) => leader.hand_over.target(),
            _ => None,
        }
    }

    /// Returns the target of the transfer in progress.
    pub fn transferring_to(&self) -> Option<NodeId> {
        match &self.state {
            State::Leader(leader) => leader.transfers.target(),
            _ => None,
        }
    }

    /// See [`crate::Log::last`].
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// See [`crate::Log::newest_token`].
    pub fn newest_token(&self, resource: tidelog_types::ResourceId) -> u64 {
        self.log.newest_token(resource)
    }

    /// See [`crate::Log::generation_at`].
    pub fn generation_at(&self, index: Index) -> Option<Generation> {
        self.log.generation_at(index)
    }

    /// See [`crate::Log::is_next`].
    pub fn is_next(&self, request: SessionRef) -> bool {
        self.log.is_next(request)
    }

    /// See [`crate::Log::token_floor`].
    pub fn token_floor(&self) -> u64 {
        self.log.token_floor()
    }

    /// See [`crate::Log::configured_at`].
    pub fn configured_at(&self) -> Position {
        self.log.configured_at()
    }

    /// See [`crate::Log::damaged_entries`].
    pub fn damaged_entries(&self) -> u64 {
        self.log.damaged_entries()
    }

    /// See [`crate::Log::knows`].
    pub fn knows(&self, index: Index) -> bool {
        self.log.knows(index)
    }

    /// See [`crate::Log::unknown_from`].
    pub fn unknown_from(&self, from: Index) -> Option<Index> {
        self.log.unknown_from(from)
    }

    /// See [`crate::Log::damaged_from`].
    pub fn damaged_from(&self, from: Index) -> Option<Index> {
        self.log.damaged_from(from)
    }

    /// See [`crate::Log::snapshot`].
    pub fn snapshot(&self) -> Position {
        self.log.snapshot()
    }

    /// See [`crate::Log::newest_timestamp`].
    pub fn newest_timestamp(&self) -> ReplicatedMs {
        self.log.newest_timestamp()
    }

    /// See [`crate::Log::bytes_from`].
    pub fn bytes_from(&self, first: Index) -> u64 {
        self.log.bytes_from(first)
    }

    /// See [`crate::Log::ms_from`].
    pub fn ms_from(&self, first: Index) -> u64 {
        self.log.ms_from(first)
    }

    /// See [`crate::Log::first_within_bytes`].
    pub fn first_within_bytes(&self, bytes: u64) -> Index {
        self.log.first_within_bytes(bytes)
    }

    /// See [`crate::Log::first_younger_than`].
    pub fn first_younger_than(&self, age: Duration) -> Index {
        self.log.first_younger_than(age)
    }

    /// See [`crate::Log::first_unusable`].
    pub fn first_unusable(&self) -> Option<Index> {
        self.log.first_unusable()
    }

    /// See [`crate::Log::recoverable_end`].
    pub fn recoverable_end(&self) -> Option<Position> {
        self.log.recoverable_end()
    }

    /// See [`crate::Log::denies`].
    pub fn denies(&self, entry: Position) -> bool {
        self.log.denies(entry)
    }

    /// The known configurations, oldest first, without the initial one.
    pub fn configurations(&self) -> impl Iterator<Item = &Configuration> {
        self.log.known_configurations()
    }

    /// The number of sessions in the session table.
    pub fn sessions(&self) -> usize {
        self.log.sessions().len()
    }

    /// The number of damaged entries that are suspect.
    pub fn suspect_entries(&self) -> u64 {
        self.log.damage().suspects()
    }

    /// The newest generation whose hard state is durable here.
    pub fn generation_promised(&self) -> Generation {
        self.tickets.generation()
    }

    /// The vote given in the current generation.
    pub fn vote(&self) -> Option<NodeId> {
        self.vote
    }

    /// Whether this replica was removed from its partition.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// The number of received messages that no correct peer sends.
    pub fn malformed(&self) -> u64 {
        self.incidents.malformed()
    }

    /// The number of received messages with a generation that no election explains.
    pub fn jumps(&self) -> u64 {
        self.incidents.jumps
    }

    /// The time at which this replica became leader, if it leads.
    pub fn leading_since(&self) -> Option<Monotonic> {
        match &self.state {
            State::Leader(leader) => Some(leader.since),
            _ => None,
        }
    }

    /// Sets [`crate::Environment::disk`].
    pub fn note_disk(&mut self, disk: Disk) {
        self.environment.disk = disk;
    }

    /// Sets [`crate::Environment::next_shard_heartbeat`].
    pub fn note_next_beat(&mut self, number: u64) {
        self.environment.next_shard_heartbeat = number;
    }

    /// Sets [`crate::Environment::has_state_machine`].
    pub fn note_state_machine(&mut self, applies: bool) {
        self.environment.has_state_machine = applies;
    }
}
