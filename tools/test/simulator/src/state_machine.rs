//! The state machine of every simulated replica. It records the entries that it applies in a journal for the checkers.
//! Its state is a running hash over all applied records: snapshots contain this hash, and the result of each record is
//! derived from it.
//!
//! A state machine keeps its state in memory or on disk, and runs on the shard's thread or on an apply thread. State on
//! disk outlives the process and the WAL, so it can be behind the log or ahead of it.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog_sim::Random;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{Offset, PartitionId};

/// The kinds of state machines in a cluster, and the faults that they suffer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StateMachineProfile {
    /// Out of four replicas, how many on average keep their state on disk.
    pub(crate) on_disk: u64,
    /// Out of four replicas, how many on average run on the shard's thread.
    pub(crate) on_shard: u64,
    /// The longest time that a call on an apply thread takes.
    pub(crate) delay_max: Duration,
    /// Whether calls occasionally fail with `RetryAfter`.
    pub(crate) retries: bool,
    /// The node whose on-disk states are occasionally lost at a restart or found to be corrupt.
    pub(crate) state_loss_node: Option<u64>,
    /// The nodes from this id on are log-only nodes, which run no state machines.
    pub(crate) log_only_from: Option<u64>,
}

impl StateMachineProfile {
    pub(crate) fn is_log_only(&self, node: u64) -> bool {
        self.log_only_from.is_some_and(|first| node >= first)
    }
}

/// The kind of a [`StateMachineStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StateMachineStepKind {
    Opened,
    Installed,
    Applied,
    /// The state was flushed, and its last entry was applied from the log since the state was opened or installed. No
    /// later replica has replaced that log.
    Flushed,
}

/// One applied record, or a state that was opened, installed or flushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StateMachineStep {
    pub(crate) partition: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) offset: u64,
    /// Whether this is the last record of its entry.
    pub(crate) ends_batch: bool,
    /// The CRC32C of the payload. For an opened or installed state, this is the hash over all payloads so far.
    pub(crate) payload_crc: u32,
    pub(crate) kind: StateMachineStepKind,
}

/// Extends the hash over all payloads by one payload.
pub(crate) fn extend_hash(hash: u32, payload_crc: u32) -> u32 {
    crc32c::crc32c_append(hash, &payload_crc.to_le_bytes())
}

/// Follows the offset and the hash in every snapshot.
const STATE_TAG: &[u8] = b"a simulated state";

/// Whether a snapshot file holds the state of one of these state machines, and not only the protocol's metadata.
pub(crate) fn contains_state(file: &[u8]) -> bool {
    file.windows(STATE_TAG.len()).any(|bytes| bytes == STATE_TAG)
}

/// Writes the result of the record at `offset`, whose entry has produced `entry_hash`. Some results are empty, have the
/// maximum length, or exceed it.
pub(crate) fn write_result(entry_hash: u32, offset: Offset, out: &mut Vec<u8>) {
    let hash = extend_hash(entry_hash, offset.0 as u32);
    let len = match hash % 256 {
        0..=7 => 0,
        8 => RESULT_BYTES_MAX,
        9 => RESULT_BYTES_MAX + 1,
        other => other as usize / 4 + 4,
    };
    out.extend(hash.to_le_bytes().into_iter().cycle().take(len));
}

/// Shared by all state machines of a node. It records their steps for the checkers, and holds their simulated on-disk
/// states across restarts.
#[derive(Clone, Debug)]
pub(crate) struct Journal(Arc<Mutex<JournalState>>);

#[derive(Debug)]
struct JournalState {
    profile: StateMachineProfile,
    /// Whether this node is the profile's `state_loss_node`.
    loses_state: bool,
    /// Decides the kind of each partition's state machine, which never changes.
    seed: u64,
    random: Random,
    /// The steps since the last `take`.
    steps: Vec<StateMachineStep>,
    /// The on-disk state of each partition, as (current state, state at the last flush).
    disk: BTreeMap<PartitionId, (StateMachineState, StateMachineState)>,
    /// The current state of each state machine of the running process.
    current: BTreeMap<PartitionId, StateMachineState>,
    /// The number of state machines that have been created for each partition.
    machine_counts: BTreeMap<PartitionId, u64>,
    /// The partitions whose snapshots fail.
    failing_snapshots: Vec<PartitionId>,
    /// The number of snapshots that have been captured. Flushes do not count.
    snapshot_count: u64,
    /// Whether the snapshots of all partitions fail.
    fails_snapshots: bool,
    /// The size of every snapshot, if a run needs another than the usual one.
    snapshot_bytes: Option<usize>,
    /// Whether state machines fail with `StopPartition` instead of opening or applying.
    stops_partition: bool,
    /// How often each fault has occurred, by its name in reports.
    counts: BTreeMap<&'static str, u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct StateMachineState {
    /// The position of the last applied entry, or `None` for an empty state.
    at: Option<Applied>,
    hash: u32,
}

impl JournalState {
    /// Returns true with a chance of one in `one_in`, and counts that as an occurrence of the fault `name`.
    fn draw_fault(&mut self, name: &'static str, one_in: u64) -> bool {
        let occurs = self.random.below(one_in) == 0;
        *self.counts.entry(name).or_default() += u64::from(occurs);
        occurs
    }
}

impl Journal {
    pub(crate) fn new(profile: StateMachineProfile, node: u64, seed: u64) -> Journal {
        let seed = seed ^ node << 48;
        let (steps, disk, failing_snapshots, counts) = Default::default();
        let loses_state = profile.state_loss_node == Some(node);
        let random = Random::new(seed);
        Journal(Arc::new(Mutex::new(JournalState {
            profile,
            loses_state,
            seed,
            random,
            steps,
            disk,
            current: BTreeMap::new(),
            machine_counts: BTreeMap::new(),
            failing_snapshots,
            snapshot_count: 0,
            fails_snapshots: false,
            snapshot_bytes: None,
            stops_partition: false,
            counts,
        })))
    }

    /// From now on, the node's state machines never lose their states.
    pub(crate) fn end_state_losses(&self) {
        self.lock().loses_state = false;
    }

    /// Takes the steps since the last call.
    pub(crate) fn take(&self) -> Vec<StateMachineStep> {
        std::mem::take(&mut self.lock().steps)
    }

    /// Returns how often each state machine fault has occurred, by its name in reports.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().counts.clone()
    }

    /// Returns the end offset of the records in a partition's current state, and their hash.
    pub(crate) fn state_of(&self, partition: PartitionId) -> (u64, u32) {
        let state = self.lock().current.get(&partition).copied().unwrap_or_default();
        (state.at.map_or(0, |at| at.end.0), state.hash)
    }

    /// Returns the end offset of the records in the last flush of a partition's state, if that state is on disk.
    pub(crate) fn flushed_end(&self, partition: PartitionId) -> Option<u64> {
        self.lock().disk.get(&partition).map(|(_, flushed)| flushed.at.map_or(0, |at| at.end.0))
    }

    /// Gives the flushed states of these partitions the tag of another cluster. Returns whether there was such a state.
    pub(crate) fn make_states_foreign(&self, partitions: &[PartitionId]) -> bool {
        let mut journal = self.lock();
        let mut has_changed = false;
        for (partition, (current, flushed)) in &mut journal.disk {
            if let Some(at) = flushed.at.as_mut().filter(|_| partitions.contains(partition)) {
                at.cluster = !at.cluster;
                *current = *flushed;
                has_changed = true;
            }
        }
        has_changed
    }

    /// Removes the states on disk.
    pub(crate) fn wipe(&self) {
        self.lock().disk.clear();
    }

    /// The last entry that a partition's on-disk state had applied at its last flush, or 0.
    #[cfg(test)]
    pub(crate) fn flushed_index(&self, partition: PartitionId) -> u64 {
        self.lock()
            .disk
            .get(&partition)
            .and_then(|(_, flushed)| flushed.at)
            .map_or(0, |at| at.position.index.0)
    }

    /// Makes every later snapshot of a partition fail.
    #[cfg(test)]
    pub(crate) fn fail_snapshots(&self, partition: PartitionId) {
        self.lock().failing_snapshots.push(partition);
    }

    /// Sets whether the snapshots of all partitions fail.
    pub(crate) fn set_fails_snapshots(&self, fails_snapshots: bool) {
        self.lock().fails_snapshots = fails_snapshots;
    }

    /// The number of snapshots that the node's state machines have captured.
    #[cfg(test)]
    pub(crate) fn snapshot_count(&self) -> u64 {
        self.lock().snapshot_count
    }

    /// Pads all further snapshots to this size.
    pub(crate) fn set_snapshot_bytes(&self, bytes: usize) {
        self.lock().snapshot_bytes = Some(bytes);
    }

    /// Sets whether every state machine fails with `StopPartition` instead of opening or applying.
    #[cfg(test)]
    pub(crate) fn set_stops_partition(&self, stops_partition: bool) {
        self.lock().stops_partition = stops_partition;
    }

    /// Prepares for a new process. An on-disk state may lose the changes since its last flush.
    pub(crate) fn restart(&self) {
        let mut journal = self.lock();
        journal.steps.clear();
        journal.current.clear();
        for (partition, (current, flushed)) in std::mem::take(&mut journal.disk) {
            if !(journal.loses_state && journal.draw_fault("state machines: state lost", 3)) {
                let current = if journal.draw_fault("state machines: state reverts to its last flush", 2) {
                    flushed
                } else {
                    current
                };
                journal.disk.insert(partition, (current, flushed));
            }
        }
    }

    /// Creates a state machine that reports to this journal.
    pub(crate) fn new_state_machine(&self, partition: PartitionId) -> Box<dyn StateMachine> {
        let mut journal = self.lock();
        let number = *journal.machine_counts.entry(partition).and_modify(|count| *count += 1).or_insert(1);
        let mut random = Random::new(journal.seed ^ partition.0);
        let on_disk = random.below(4) < journal.profile.on_disk;
        let on_shard = random.below(4) < journal.profile.on_shard;
        Box::new(RecordingStateMachine {
            partition,
            number,
            on_disk,
            on_shard,
            state: StateMachineState::default(),
            is_from_log: false,
            journal: self.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A state machine that hashes the records that it applies, and reports each step to its node's journal.
struct RecordingStateMachine {
    partition: PartitionId,
    /// Counts the state machines of the partition on this node, from 1.
    number: u64,
    on_disk: bool,
    on_shard: bool,
    state: StateMachineState,
    /// Whether the last entry of `state` was applied, as opposed to opened or installed. The log may lack other
    /// entries.
    is_from_log: bool,
    journal: Journal,
}

impl RecordingStateMachine {
    /// Fails with `RetryAfter` once in `one_in` calls, if the profile enables retries.
    fn maybe_request_retry(&self, one_in: u64) -> Result<()> {
        let mut journal = self.journal.lock();
        if journal.profile.retries && journal.draw_fault("state machines: calls that request a retry", one_in)
        {
            return Err(MachineError::RetryAfter(Duration::from_micros(journal.random.below(20_000))));
        }
        Ok(())
    }

    fn check_not_stopped(&self) -> Result<()> {
        if self.journal.lock().stops_partition {
            return Err(MachineError::StopPartition("its volume is missing".into()));
        }
        Ok(())
    }

    fn set_state(&mut self, state: StateMachineState) {
        self.state = state;
        self.journal.lock().current.insert(self.partition, state);
        if self.on_disk {
            self.journal.lock().disk.entry(self.partition).or_default().0 = state;
        }
    }

    fn report_state(&self, kind: StateMachineStepKind) {
        let partition = self.partition.0;
        let index = self.state.at.map_or(0, |at| at.position.index.0);
        let step = StateMachineStep {
            partition,
            index,
            generation: 0,
            offset: 0,
            ends_batch: true,
            payload_crc: self.state.hash,
            kind,
        };
        self.journal.lock().steps.push(step);
    }
}

impl StateMachine for RecordingStateMachine {
    fn open(&mut self) -> Result<Stored> {
        self.check_not_stopped()?;
        self.maybe_request_retry(8)?;
        self.state =
            self.journal.lock().disk.get(&self.partition).map(|(current, _)| *current).unwrap_or_default();
        self.journal.lock().current.insert(self.partition, self.state);
        self.is_from_log = false;
        self.report_state(StateMachineStepKind::Opened);
        Ok(if self.on_disk { self.state.at.map_or(Stored::Empty, Stored::At) } else { Stored::InMemory })
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.check_not_stopped()?;
        self.maybe_request_retry(200)?;
        let mut journal = self.journal.lock();
        let mut state = self.state;
        let mut result = Vec::new();
        if self.on_disk
            && journal.loses_state
            && journal.draw_fault("state machines: state found corrupt", 2_000)
        {
            return Err(MachineError::Rebuild("as drawn".into()));
        }
        for entry in batch {
            for (offset, record) in entry.records_with_offsets() {
                let payload_crc = crc32c::crc32c(record);
                state = StateMachineState {
                    at: Some(entry.applied()),
                    hash: extend_hash(state.hash, payload_crc),
                };
                journal.steps.push(StateMachineStep {
                    partition: self.partition.0,
                    index: entry.index.0,
                    generation: entry.generation.0,
                    offset: offset.0,
                    ends_batch: offset.next() == entry.offsets.end,
                    payload_crc,
                    kind: StateMachineStepKind::Applied,
                });
            }
            for offset in entry.offsets {
                result.clear();
                write_result(state.hash, offset, &mut result);
                results.set(offset, &result);
            }
        }
        drop(journal);
        self.is_from_log = true;
        self.set_state(state);
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        assert!(self.on_disk, "a state in memory is never flushed");
        self.maybe_request_retry(4)?;
        self.journal.lock().disk.insert(self.partition, (self.state, self.state));
        // Seed 40185: a slow flush may end after its replica was removed and added again with an empty log.
        let has_successor = self.journal.lock().machine_counts[&self.partition] > self.number;
        if self.is_from_log && !has_successor {
            self.report_state(StateMachineStepKind::Flushed);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        let fails_all = self.journal.lock().fails_snapshots;
        if fails_all || self.journal.lock().failing_snapshots.contains(&self.partition) {
            return Err(MachineError::Failed("the test refuses it".into()));
        }
        self.journal.lock().snapshot_count += 1;
        // Pad the snapshot, so that its transfer takes more than one chunk.
        let mut bytes = self.state.at.map_or(0, |at| at.end.0).to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.state.hash.to_le_bytes());
        bytes.extend_from_slice(STATE_TAG);
        let usual_bytes = if self.on_disk { 700_000 } else { 300_000 };
        bytes.resize(self.journal.lock().snapshot_bytes.unwrap_or(usual_bytes), self.state.hash as u8);
        Ok(Box::new(std::io::Cursor::new(bytes)))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        self.maybe_request_retry(8)?;
        let mut end = [0; 8];
        let mut hash = [0; 4];
        snapshot.read_exact(&mut end)?;
        snapshot.read_exact(&mut hash)?;
        if u64::from_le_bytes(end) != at.end.0 {
            return Err(MachineError::StopNode("the snapshot holds other records than it covers".into()));
        }
        self.set_state(StateMachineState { at: Some(at), hash: u32::from_le_bytes(hash) });
        self.is_from_log = false;
        self.report_state(StateMachineStepKind::Installed);
        Ok(())
    }

    /// Leaves half of the on-disk states in place, so that a replica that is later added to this node again finds a
    /// stale state.
    fn removed(self: Box<Self>) {
        let mut journal = self.journal.lock();
        if self.on_disk && !journal.draw_fault("state machines: stale state left behind", 2) {
            journal.disk.remove(&self.partition);
        }
    }

    fn runs_on_shard(&self) -> bool {
        self.on_shard
    }
}
