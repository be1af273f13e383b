//! Simulates a replica's state machine, its snapshots, and the removal of old entries. The state itself is not
//! modelled, only how far it has come. The replica's own [`StateTransfer`] makes the decisions about peers' snapshots.

use super::World;
use tidelog_consensus::{Input, Installation, MachineProgress, Replica, SnapshotMeta, StateTransfer};
use tidelog_types::{Index, NodeId};

/// The kind of the simulated partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PartitionKind {
    /// Raft alone: the log has no settings, and a snapshot releases the entries that it covers.
    #[default]
    Bare,
    /// A log without a state machine.
    Log,
    /// A log with a state machine in memory.
    Machine,
    /// A log with a state machine that stores its state on disk.
    DiskMachine,
    /// The consistent core, which has a state machine in memory and retains no records.
    Core,
}

impl PartitionKind {
    /// All kinds, with their names in transcripts.
    pub const ALL: [(PartitionKind, &str); 5] = [
        (PartitionKind::Bare, "bare"),
        (PartitionKind::Log, "log"),
        (PartitionKind::Machine, "machine"),
        (PartitionKind::DiskMachine, "disk-machine"),
        (PartitionKind::Core, "core"),
    ];

    /// Whether only a log start may remove entries.
    pub fn retains_records(self) -> bool {
        !matches!(self, PartitionKind::Bare | PartitionKind::Core)
    }

    pub fn has_state_machine(self) -> bool {
        !matches!(self, PartitionKind::Bare | PartitionKind::Log)
    }
}

/// A node's state machine.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    pub applied: Index,
    is_on_disk: bool,
    /// The state machine cannot get the entries up to this one from the log.
    log_floor: Index,
    /// The last entry of a peer's snapshot whose mark is not durable yet.
    installing: Index,
    /// The snapshots up to this entry can no longer restore the state.
    lost_snapshot: Index,
    /// A peer's snapshot that has arrived but is not installed yet.
    download: Option<Box<(NodeId, SnapshotMeta)>>,
    /// Selects the next peer to ask for a snapshot, round-robin.
    next_source: usize,
}

impl Machine {
    /// Returns the state machine after a start of its node. `previous` is the state machine before the crash.
    pub fn start(kind: PartitionKind, previous: Option<&Machine>) -> Option<Machine> {
        let is_on_disk = kind == PartitionKind::DiskMachine;
        kind.has_state_machine().then(|| Machine {
            applied: previous.filter(|_| is_on_disk).map_or(Index::ZERO, |previous| previous.applied),
            lost_snapshot: previous.map_or(Index::ZERO, |previous| previous.lost_snapshot),
            is_on_disk,
            ..Machine::default()
        })
    }

    /// Restores the state from the local snapshot, applies the committed entries, and reports to the replica.
    pub fn advance(&mut self, replica: &mut Replica) {
        let snapshot_mark = replica.log().snapshot().index;
        self.log_floor = self.log_floor.max(replica.log().snapshot_point().index);
        if snapshot_mark > self.lost_snapshot && snapshot_mark >= self.log_floor {
            self.applied = self.applied.max(snapshot_mark);
        }
        if self.applied >= self.log_floor {
            self.applied = self.applied.max(replica.durability().applicable_after(self.applied));
        }
        if !replica.status().snapshot_mark_pending {
            self.installing = Index::ZERO;
        }
        let environment = replica.environment_mut();
        environment.has_state_machine = true;
        environment.missing_state = self.applied.max(self.installing) < self.log_floor;
        if replica.log().is_corrupt() {
            replica.durability_mut().record_applied(self.progress().applied);
        }
    }

    pub fn progress(&self) -> MachineProgress {
        MachineProgress {
            applied: self.applied.max(self.log_floor),
            is_on_disk: self.is_on_disk,
            is_loading: self.installing > Index::ZERO,
            failed_at: None,
        }
    }
}

impl World {
    /// The last entry that the usable snapshot of node `id` covers.
    fn usable_snapshot(&self, id: u64) -> Index {
        let lost_snapshot =
            self.node(id).machine.as_ref().map_or(Index::ZERO, |machine| machine.lost_snapshot);
        Some(self.replica(id).log().snapshot().index).filter(|mark| *mark > lost_snapshot).unwrap_or_default()
    }

    /// Takes a snapshot of the state that node `id` has applied. Returns false if it cannot take one now.
    pub fn snapshot_applied(&mut self, id: u64) -> bool {
        let (Some(replica), Some(machine)) = (&self.node(id).replica, &self.node(id).machine) else {
            return false;
        };
        let applied = machine.applied;
        if applied == replica.log().snapshot().index && applied > self.usable_snapshot(id) {
            // As in a shard, a lost snapshot is replaced under the same mark.
            self.node_mut(id).machine.as_mut().expect("it has applied entries").lost_snapshot =
                applied.prev();
            return true;
        }
        let is_new = applied > replica.log().snapshot().index && applied >= machine.log_floor;
        is_new
            && applied <= replica.watermarks().high_water
            && !replica.status().snapshot_mark_pending
            && self.snapshot(id, applied)
    }

    /// Removes as many entries from the log of node `id` as its shard may. Returns false if there are none.
    pub fn release_entries(&mut self, id: u64) -> bool {
        let node = self.node(id);
        let Some(replica) = &node.replica else { return false };
        let marks = replica.watermarks();
        let applied = node.machine.as_ref().map_or(marks.durable, |machine| machine.progress().applied);
        // An entry whose effect is unknown stays, because the effect could otherwise never be learned.
        let first_unknown = replica.log().unknown_from(marks.low_water).unwrap_or(Index(u64::MAX));
        let first = replica
            .removable_below(replica.durability().log_start(), self.usable_snapshot(id))
            .min(applied.min(marks.high_water).next())
            .min(first_unknown);
        let is_higher = first > marks.low_water && !replica.status().low_water_pending;
        if is_higher {
            assert!(
                !self.kind.retains_records() || first <= replica.durability().log_start(),
                "invariant 42, {}: node {id} allows the removal of entries that no log start covers",
                self.event
            );
            self.raise_low_water(id, first);
        }
        is_higher
    }

    /// Crashes node `id`, and destroys its state and its snapshot. Its log stays.
    pub fn lose_state(&mut self, id: u64) {
        self.crash(id, 0);
        let node = self.node_mut(id);
        if let Some(machine) = &mut node.machine {
            machine.applied = Index::ZERO;
            machine.lost_snapshot = node.disk.snapshot.index;
        }
    }

    /// Returns the last entry of the state from which a restart of node `id` would continue with its own log, or `None`
    /// if the node cannot restore its state machine by itself.
    pub fn stored_state(&self, id: u64) -> Option<Index> {
        let node = self.node(id);
        let machine = node.machine.as_ref()?;
        let snapshot = Some(node.disk.snapshot.index).filter(|mark| *mark > machine.lost_snapshot);
        let on_disk = if machine.is_on_disk { machine.applied } else { Index::ZERO };
        Some(on_disk.max(snapshot.unwrap_or_default())).filter(|stored| stored.next() >= node.disk.low_water)
    }

    pub fn has_state(&self, id: u64) -> bool {
        self.stored_state(id).is_some()
    }

    /// If node `id` needs a peer's snapshot, returns the lowest index that the snapshot must cover.
    pub fn required_snapshot_index(&self, id: u64) -> Option<Index> {
        let node = self.node(id);
        let machine = Some(node.machine.as_ref()?.progress());
        StateTransfer { machine, repairs: &node.repairs }.required_index(node.replica.as_ref()?)
    }

    /// Lets node `id` request a snapshot from `peer`, which takes a new one if it has none that fits. Returns false if
    /// the node needs no snapshot.
    pub fn fetch_snapshot(&mut self, id: u64, peer: u64) -> bool {
        let Some(required_index) = self.required_snapshot_index(id) else { return false };
        let replica = self.replica(id);
        let is_source = |source: &Replica| StateTransfer::sources(replica).contains(&source.member());
        if !self.node(peer).replica.as_ref().is_some_and(is_source) {
            return true;
        }
        let requester = replica.member();
        // As in a shard, the peer also counts the last entry of its own state as committed.
        let applied = self
            .node(peer)
            .machine
            .as_ref()
            .and_then(|machine| self.checker.committed_entry(machine.applied));
        let applied = applied.map(|entry| entry.meta.position);
        for committed in applied.into_iter().chain([StateTransfer::committed_entry(replica, required_index)])
        {
            self.input(peer, &[], |replica, clock, effects| {
                replica.handle(clock, Input::Committed(requester, committed), effects)
            });
        }
        let Some(source) = &self.node(peer).replica else { return true };
        if self.usable_snapshot(peer) >= required_index.max(source.watermarks().low_water.prev()) {
            let download = self.node(peer).disk.snapshot_meta().map(|meta| Box::new((NodeId(peer), meta)));
            self.node_mut(id).machine.as_mut().expect("it needs a snapshot").download = download;
        } else {
            self.snapshot_applied(peer);
        }
        true
    }

    /// Installs the snapshot that node `id` has fetched. Returns false if there is none, or if it must wait.
    pub fn install_download(&mut self, id: u64) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        let (Some(replica), Some(machine)) = (&node.replica, &mut node.machine) else { return false };
        let status = replica.status();
        let must_wait = |meta: &SnapshotMeta| {
            status.low_water_pending
                || status.snapshot_mark_pending
                || StateTransfer::awaits_entries(replica, meta.position()) && replica.leader().is_some()
        };
        let Some(download) = machine.download.take_if(|download| !must_wait(&download.1)) else {
            return false;
        };
        let (from, meta) = *download;
        node.disk.store_snapshot(&meta);
        self.node_input(id, &[], |node, clock, effects| {
            let (Some(replica), Some(machine)) = (&mut node.replica, &mut node.machine) else { return };
            let transfer = StateTransfer { machine: Some(machine.progress()), repairs: &node.repairs };
            let covered = meta.position().index;
            match transfer.install(replica, clock, &meta, from, effects) {
                Installation::Obsolete => {}
                Installation::StateOnly => {
                    (machine.applied, machine.lost_snapshot) = (covered, covered.prev())
                }
                Installation::MarkPending => (machine.installing, machine.log_floor) = (covered, covered),
            }
        });
        true
    }

    /// Takes the next step of the transfer of a snapshot, if node `id` needs one. It can reach only `nodes`.
    pub(super) fn poll_state_transfer(&mut self, id: u64, nodes: &[u64]) {
        // As in a shard, a leader whose state machine cannot serve transfers its leadership.
        if self
            .node(id)
            .replica
            .as_ref()
            .is_some_and(|replica| replica.is_leader() && replica.environment().missing_state)
        {
            self.transfer(id, None);
        }
        if self.required_snapshot_index(id).is_none() {
            return;
        }
        let sources = StateTransfer::sources(self.replica(id));
        let machine = self.node_mut(id).machine.as_mut().expect("it needs a snapshot");
        if machine.download.is_none() {
            machine.next_source += 1;
            let source = sources.get(machine.next_source % sources.len().max(1)).map(|source| source.node.0);
            _ = source.filter(|source| nodes.contains(source)).map(|source| self.fetch_snapshot(id, source));
        }
        self.install_download(id);
    }
}
