//! One machine of a simulated cluster ([`Node`]), and the process that runs on it ([`Process`]). The cluster drives
//! them, and the checkers and the embedding application observe them.
//!
//! The checkers observe a process through *taps* ([`crate::tap`]), which wrap its I/O interface and its transport.

use crate::profile::Profile;
use crate::state_machine::{Journal, StateMachineStep};
use crate::tap::{SentHeartbeats, SentMessages, TapIo, TapTransport};
use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tidelog::internal::Shard;
use tidelog::internal::request::PartitionStatus;
use tidelog::internal::transport::{PeerMessage, ShardHeartbeat, Transport, owner};
use tidelog_consensus::Replica;
use tidelog_testing::internal::{Host, SimProcess, SimShard};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// For each tick in which a node has sent any, the recipients and the bodies of its recorded messages.
#[cfg(test)]
type RecordedMessages = Vec<Vec<(NodeId, tidelog::internal::transport::PeerBody)>>;

/// One machine of the cluster.
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) process: Option<Process>,
    /// The number of processes started so far.
    pub(crate) boots: u64,
    /// The number of shards that have started in all those processes. A shard has started once it listens.
    shard_starts: Rc<Cell<u64>>,
    /// The number of shards.
    pub(crate) shards: u32,
    /// The run id (see `run_id_of`) of each shard's WAL at the last call of `take_released`.
    last_run_ids: BTreeMap<u32, (u64, u64)>,
    /// The messages sent to peers since the last call of `take_sent`.
    sent: SentMessages,
    /// The shard heartbeats sent since the last call of `take_heartbeats`.
    heartbeats: SentHeartbeats,
    /// The messages that `take_sent` has returned since `record_messages`, except those of Raft.
    #[cfg(test)]
    recorded: Option<std::cell::RefCell<RecordedMessages>>,
    /// The number of responses from earlier generations that were redelivered to this node after it became leader
    /// again.
    late_responses: Rc<Cell<u64>>,
    /// The partition whose messages this node drops.
    dropped_partition: Rc<Cell<Option<PartitionId>>>,
    /// The steps and the simulated on-disk states of the node's state machines.
    pub(crate) journal: Journal,
}

impl Node {
    /// Creates a node that is down.
    pub(crate) fn new(id: u64, profile: &Profile, seed: u64) -> Node {
        Node {
            id,
            process: None,
            boots: 0,
            shard_starts: Rc::default(),
            shards: profile.shards_of(id),
            last_run_ids: BTreeMap::new(),
            sent: SentMessages::default(),
            heartbeats: SentHeartbeats::default(),
            #[cfg(test)]
            recorded: None,
            late_responses: Rc::default(),
            dropped_partition: Rc::default(),
            journal: Journal::new(profile.state_machine_profile, id, seed),
        }
    }

    /// Counts the start of a new process, and resets what was recorded for the previous process.
    pub(crate) fn begin_boot(&mut self) {
        self.sent.borrow_mut().clear();
        self.journal.restart();
        self.boots += 1;
    }

    /// Wraps the transport of a shard, so that the simulator can record, drop and redeliver its messages.
    pub(crate) fn tap_transport(&self, inner: Box<dyn Transport>) -> TapTransport {
        TapTransport::new(
            inner,
            self.sent.clone(),
            self.heartbeats.clone(),
            self.shard_starts.clone(),
            self.late_responses.clone(),
            self.dropped_partition.clone(),
        )
    }

    /// Returns how many shards have started on this machine so far.
    pub(crate) fn shard_starts(&self) -> u64 {
        self.shard_starts.get()
    }

    /// Makes the node drop all messages of one partition from now on. `None` ends this.
    #[cfg(test)]
    pub(crate) fn drop_messages_of(&self, partition: Option<PartitionId>) {
        self.dropped_partition.set(partition);
    }

    /// Returns the number of responses from earlier generations that were redelivered to this node.
    pub(crate) fn late_responses(&self) -> u64 {
        self.late_responses.get()
    }

    /// Records the messages that the node sends from now on, except those of Raft.
    #[cfg(test)]
    pub(crate) fn record_messages(&mut self) {
        self.recorded = Some(Default::default());
    }

    #[cfg(test)]
    pub(crate) fn recorded_messages(&self) -> RecordedMessages {
        self.recorded.as_ref().expect("the node records its messages").borrow().clone()
    }

    /// Takes the messages that the node sent to peers since the last call.
    pub(crate) fn take_sent(&self) -> Vec<(NodeId, PeerMessage)> {
        #[cfg(test)]
        if let Some(recorded) = &self.recorded {
            let mut bodies =
                Vec::from_iter(self.sent.borrow().iter().map(|(to, sent)| (*to, sent.message.clone())));
            bodies.retain(|(_, body)| !matches!(body, tidelog::internal::transport::PeerBody::Raft(_)));
            recorded.borrow_mut().extend((!bodies.is_empty()).then_some(bodies));
        }
        std::mem::take(&mut self.sent.borrow_mut())
    }

    /// Takes the shard heartbeats that the node sent since the last call.
    pub(crate) fn take_heartbeats(&self) -> Vec<(NodeId, ShardHeartbeat)> {
        self.heartbeats.take()
    }

    /// Takes the positions of the WAL files that a shard renamed or removed since the last call. Each comes with
    /// whether the WAL stayed open throughout, or was being opened in the meantime.
    pub(crate) fn take_released(&mut self, shard: u32) -> Vec<(u64, RemovalPhase)> {
        let run_id = self.run_id_of(shard);
        let Some(process) = &mut self.process else { return Vec::new() };
        let previous_run_id = self.last_run_ids.insert(shard, run_id);
        let wal_stayed_open = process.shard_at(shard).wal().is_some() && previous_run_id == Some(run_id);
        let phase = if wal_stayed_open { RemovalPhase::Running } else { RemovalPhase::Recovering };
        process.io_of(shard).take_released().into_iter().map(|position| (position, phase)).collect()
    }

    /// Takes the steps that the node's state machines applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<StateMachineStep> {
        self.journal.take()
    }

    /// Returns the boot count and the WAL epoch of a shard. The pair changes whenever the process restarts or the WAL
    /// is reopened.
    pub(crate) fn run_id_of(&self, shard: u32) -> (u64, u64) {
        let epoch = self
            .process
            .as_ref()
            .and_then(|process| process.shard_at(shard).recovery())
            .map_or(0, |report| report.epoch);
        (self.boots, epoch)
    }
}

impl Host for Node {
    type Exit = ProcessExit;

    fn tick(&mut self) -> Result<Option<Monotonic>, ProcessExit> {
        self.process.as_mut().map(Process::tick).transpose()
    }

    fn without_process(mut self) -> Option<Node> {
        self.process = None;
        Some(self)
    }
}

/// The phase in which a segment or a sorted segment was removed or renamed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RemovalPhase {
    /// While the WAL was running. The file must no longer be needed at that moment.
    Running,
    /// During WAL recovery, or in a tick that opened the WAL. The leftovers of an unfinished recovery are removed in
    /// this phase, and their position is reused.
    Recovering,
}

/// A running node process, with all of its shards.
pub(crate) struct Process {
    inner: SimProcess,
    /// The number of consecutive ticks after which the node requested another tick immediately. Used to detect busy
    /// loops.
    pub(crate) immediate_ticks: u32,
    /// The deadline that the last tick returned.
    pub(crate) next_tick: Monotonic,
}

impl Process {
    pub(crate) fn new(inner: SimProcess) -> Process {
        Process { inner, immediate_ticks: 0, next_tick: Monotonic(0) }
    }

    /// Runs one tick of each shard. Returns the deadline of the next tick, or the exit if this tick ended the process.
    pub(crate) fn tick(&mut self) -> Result<Monotonic, ProcessExit> {
        match self.inner.tick() {
            Ok(Some(deadline)) => {
                self.immediate_ticks = if deadline <= self.now() { self.immediate_ticks + 1 } else { 0 };
                self.next_tick = deadline;
                Ok(deadline)
            }
            Ok(None) => Err(ProcessExit::Stopped),
            Err(_) if !self.io().is_alive() => Err(ProcessExit::Crashed),
            Err(error) => Err(ProcessExit::Failed(error.to_string())),
        }
    }

    /// Begins a clean stop.
    pub(crate) fn stop(&mut self) {
        self.inner.shards.iter_mut().for_each(|sim_shard| sim_shard.node.stop());
    }

    /// See [`Shard::delay_calls`].
    pub(crate) fn delay_calls(&mut self, name: &'static str, delay: std::time::Duration) {
        self.inner
            .shards
            .iter_mut()
            .for_each(|sim_shard| sim_shard.node.shard_mut().delay_calls(name, delay));
    }

    /// The time of the last tick, on the node's own clock.
    pub(crate) fn now(&self) -> Monotonic {
        self.inner.now()
    }

    /// The node on shard 0.
    pub(crate) fn node(&self) -> &tidelog::internal::Node {
        self.inner.node()
    }

    /// The I/O of shard 0.
    pub(crate) fn io(&self) -> &TapIo {
        tap(&self.inner.shards[0])
    }

    /// Shard 0.
    pub(crate) fn shard(&self) -> &Shard {
        self.node().shard()
    }

    /// All shards, in order of shard number.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.inner.shards.iter().map(|sim_shard| sim_shard.node.shard())
    }

    /// A shard by its number.
    pub(crate) fn shard_at(&self, shard: u32) -> &Shard {
        self.shards().nth(shard as usize).expect("the node has this shard")
    }

    /// Returns the number of the shard that owns `partition`.
    pub(crate) fn shard_of(&self, partition: PartitionId) -> u32 {
        owner(partition, self.inner.shards.len() as u32).get()
    }

    /// The replica of a partition.
    pub(crate) fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.shard_at(self.shard_of(partition)).replica(partition)
    }

    /// The partitions that have a replica on this node, possibly including the consistent core.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = u64> {
        self.shards().flat_map(Shard::partitions).map(PartitionId::get)
    }

    /// The replicas of all partitions except the consistent core.
    pub(crate) fn data_replicas(&self) -> impl Iterator<Item = (u64, &Replica)> {
        let partitions = self.partitions().filter(|id| *id != PartitionId::CORE.get());
        partitions.filter_map(|id| Some((id, self.replica(PartitionId(id))?)))
    }

    /// The I/O of a shard.
    pub(crate) fn io_of(&mut self, shard: u32) -> &mut TapIo {
        <dyn Any>::downcast_mut(&mut *self.inner.shards[shard as usize].io).expect("each shard has a tap")
    }

    /// Returns the number of operations and bytes in flight.
    pub(crate) fn in_flight_load(&self) -> (usize, u64) {
        let loads = self.inner.shards.iter().map(|sim_shard| tap(sim_shard).in_flight_load());
        loads.fold((0, 0), |total, shard| (total.0 + shard.0, total.1 + shard.1))
    }

    /// Returns the status of the node, merged over all shards.
    pub(crate) fn node_status(&self) -> tidelog::internal::request::NodeStatus {
        let mut merged = self.node().status();
        for shard_status in self.inner.shards[1..].iter().map(|sim_shard| sim_shard.node.status()) {
            merged.partitions.extend(shard_status.partitions);
            merged.scrub.extend(shard_status.scrub);
            merged.waits.extend(shard_status.waits);
            merged.reports.extend(shard_status.reports);
        }
        merged
    }

    /// Returns the status of the replicas of all shards.
    pub(crate) fn status(&self) -> Vec<PartitionStatus> {
        self.inner.shards.iter().flat_map(|sim_shard| sim_shard.node.status().partitions).collect()
    }
}

/// How a node's process exited, if the simulator did not kill it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProcessExit {
    /// A clean stop.
    Stopped,
    /// The process failed with exit code 1 and this message.
    Failed(String),
    /// The machine lost power.
    Crashed,
    /// The start had a different result than the offline inspection tools predicted (invariant 23). This is a violation
    /// regardless of any injected faults.
    Mispredicted(String),
}

fn tap(shard: &SimShard) -> &TapIo {
    <dyn Any>::downcast_ref(&*shard.io).expect("each shard has a tap")
}
