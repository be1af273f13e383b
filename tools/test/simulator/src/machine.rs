//! The state machine of every simulated replica. It records the applied entries for the checkers, and keeps a
//! hash over all of them. Its snapshots hold this hash. Its results follow from it.
//!
//! A state lives in memory or on disk, and runs on the shard or on an apply thread. A state on disk outlasts its process
//! and its WAL, so it can be behind the log or ahead of it.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog_sim::Random;
use tidelog_types::PartitionId;
use tidelog_types::limits::RESULT_BYTES_MAX;

/// The kinds of state machines in a cluster, and their troubles.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MachineProfile {
    /// Of four replicas, so many have their state on disk, and so many run on the shard.
    pub(crate) on_disk: u64,
    pub(crate) on_shard: u64,
    /// The longest time that a call on an apply thread takes.
    pub(crate) delay_max: Duration,
    /// Whether calls ask for another try now and then.
    pub(crate) retries: bool,
    /// The node whose states on disk are lost at a start or found damaged now and then.
    pub(crate) loser: Option<u64>,
    /// The nodes from this id on run no state machines.
    pub(crate) plain_from: Option<u64>,
}

impl MachineProfile {
    pub(crate) fn is_plain(&self, node: u64) -> bool {
        self.plain_from.is_some_and(|first| node >= first)
    }
}

/// The kind of a [`MachineStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MachineStepKind {
    Opened,
    Installed,
    Applied,
}

/// One applied record, or a state that was opened or installed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MachineStep {
    pub(crate) partition: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) offset: u64,
    pub(crate) ends_batch: bool,
    /// The CRC32C of the payload. For a whole state, the hash over all payloads so far.
    pub(crate) payload_crc: u32,
    pub(crate) kind: MachineStepKind,
}

/// Extends the hash over all payloads by one payload.
pub(crate) fn hashed(hash: u32, payload_crc: u32) -> u32 {
    crc32c::crc32c_append(hash, &payload_crc.to_le_bytes())
}

/// Writes the result of the entry that produced `hash`, which identifies that entry. Some results are empty, have the
/// maximum length, or exceed it.
pub(crate) fn result_of(hash: u32, out: &mut Vec<u8>) {
    let len = match hash % 256 {
        0..=7 => 0,
        8 => RESULT_BYTES_MAX,
        9 => RESULT_BYTES_MAX + 1,
        more => more as usize / 4 + 4,
    };
    out.extend(hash.to_le_bytes().into_iter().cycle().take(len));
}

/// The record of a node's state machines, and their states on disk.
#[derive(Clone, Debug)]
pub(crate) struct Journal(Arc<Mutex<JournalState>>);

#[derive(Debug)]
struct JournalState {
    states: MachineProfile,
    loses: bool,
    /// Decides the kind of each partition's state machine, which never changes.
    seed: u64,
    random: Random,
    /// The steps since the last `take`.
    steps: Vec<MachineStep>,
    /// The states on disk: as they are visible, and as of the last flush.
    disk: BTreeMap<PartitionId, (MachineState, MachineState)>,
    /// The partitions whose snapshots fail.
    refused: Vec<PartitionId>,
    /// Whether state machines stop instead of opening.
    stops: bool,
    counts: BTreeMap<&'static str, u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct MachineState {
    at: Option<Applied>,
    hash: u32,
}

impl JournalState {
    /// Draws an event that has a chance of one in `one_in`, and counts it.
    fn happens(&mut self, name: &'static str, one_in: u64) -> bool {
        let happens = self.random.below(one_in) == 0;
        *self.counts.entry(name).or_default() += u64::from(happens);
        happens
    }
}

impl Journal {
    pub(crate) fn new(states: MachineProfile, node: u64, seed: u64) -> Journal {
        let (seed, (steps, disk, refused, counts)) = (seed ^ node << 48, Default::default());
        let (loses, random) = (states.loser == Some(node), Random::new(seed));
        Journal(Arc::new(Mutex::new(JournalState {
            states,
            loses,
            seed,
            random,
            steps,
            disk,
            refused,
            stops: false,
            counts,
        })))
    }

    /// Takes the steps since the last call.
    pub(crate) fn take(&self) -> Vec<MachineStep> {
        std::mem::take(&mut self.lock().steps)
    }

    /// How often each trouble has happened.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().counts.clone()
    }

    /// Removes the states on disk.
    #[cfg(test)]
    pub(crate) fn wipe(&self) {
        self.lock().disk.clear();
    }

    /// Makes every later snapshot of a partition fail.
    #[cfg(test)]
    pub(crate) fn refuse_snapshots(&self, partition: PartitionId) {
        self.lock().refused.push(partition);
    }

    /// Makes every state machine stop instead of opening or applying, or ends that.
    #[cfg(test)]
    pub(crate) fn set_stops(&self, stops: bool) {
        self.lock().stops = stops;
    }

    /// Prepares for a new process. A state on disk may have lost what was not flushed.
    pub(crate) fn restart(&self) {
        let mut noted = self.lock();
        noted.steps.clear();
        for (partition, (visible, flushed)) in std::mem::take(&mut noted.disk) {
            if !(noted.loses && noted.happens("states: lost", 3)) {
                let visible = if noted.happens("states: back at their flush", 2) { flushed } else { visible };
                noted.disk.insert(partition, (visible, flushed));
            }
        }
    }

    /// Creates a state machine that reports to this journal.
    pub(crate) fn machine(&self, partition: PartitionId) -> Box<dyn StateMachine> {
        let noted = self.lock();
        let mut random = Random::new(noted.seed ^ partition.0);
        let (on_disk, on_shard) =
            (random.below(4) < noted.states.on_disk, random.below(4) < noted.states.on_shard);
        Box::new(Reporter {
            partition,
            on_disk,
            on_shard,
            state: MachineState::default(),
            journal: self.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Reporter {
    partition: PartitionId,
    on_disk: bool,
    on_shard: bool,
    state: MachineState,
    journal: Journal,
}

impl Reporter {
    /// Fails now and then with a request for another try.
    fn hesitate(&self, one_in: u64) -> Result<()> {
        let mut noted = self.journal.lock();
        if noted.states.retries && noted.happens("states: calls that say later", one_in) {
            return Err(MachineError::RetryAfter(Duration::from_micros(noted.random.below(20_000))));
        }
        Ok(())
    }

    fn check_volume(&self) -> Result<()> {
        if self.journal.lock().stops {
            return Err(MachineError::StopPartition("its volume is missing".into()));
        }
        Ok(())
    }

    fn set(&mut self, state: MachineState) {
        self.state = state;
        if self.on_disk {
            self.journal.lock().disk.entry(self.partition).or_default().0 = state;
        }
    }

    fn report_state(&self, kind: MachineStepKind) {
        let (partition, index) = (self.partition.0, self.state.at.map_or(0, |at| at.position.index.0));
        let step = MachineStep {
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

impl StateMachine for Reporter {
    fn open(&mut self) -> Result<Stored> {
        self.check_volume()?;
        self.hesitate(8)?;
        self.state =
            self.journal.lock().disk.get(&self.partition).map(|(visible, _)| *visible).unwrap_or_default();
        self.report_state(MachineStepKind::Opened);
        Ok(if self.on_disk { self.state.at.map_or(Stored::Empty, Stored::At) } else { Stored::InMemory })
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.check_volume()?;
        self.hesitate(200)?;
        let (mut noted, mut state, mut result) = (self.journal.lock(), self.state, Vec::new());
        if self.on_disk && noted.loses && noted.happens("states: found damaged", 2_000) {
            return Err(MachineError::Rebuild("as drawn".into()));
        }
        for entry in batch {
            for (offset, record) in entry.offsets.into_iter().zip(entry.records()) {
                let payload_crc = crc32c::crc32c(record);
                state = MachineState { at: Some(entry.applied()), hash: hashed(state.hash, payload_crc) };
                noted.steps.push(MachineStep {
                    partition: self.partition.0,
                    index: entry.index.0,
                    generation: entry.generation.0,
                    offset: offset.0,
                    ends_batch: offset.next() == entry.offsets.end,
                    payload_crc,
                    kind: MachineStepKind::Applied,
                });
            }
            result.clear();
            result_of(state.hash, &mut result);
            results.set(entry, &result);
        }
        drop(noted);
        self.set(state);
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        assert!(self.on_disk, "a state in memory is never flushed");
        self.journal.lock().disk.insert(self.partition, (self.state, self.state));
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        if self.journal.lock().refused.contains(&self.partition) {
            return Err(std::io::Error::other("the test refuses it"));
        }
        // Pad the snapshot, so that its transfer takes more than one piece.
        let mut bytes = self.state.at.map_or(0, |at| at.end.0).to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.state.hash.to_le_bytes());
        bytes.resize(if self.on_disk { 700_000 } else { 300_000 }, self.state.hash as u8);
        Ok(Box::new(std::io::Cursor::new(bytes)))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        self.hesitate(8)?;
        let (mut end, mut hash) = ([0; 8], [0; 4]);
        snapshot.read_exact(&mut end)?;
        snapshot.read_exact(&mut hash)?;
        if u64::from_le_bytes(end) != at.end.0 {
            return Err(MachineError::StopNode("the snapshot holds other records than it covers".into()));
        }
        self.set(MachineState { at: Some(at), hash: u32::from_le_bytes(hash) });
        self.report_state(MachineStepKind::Installed);
        Ok(())
    }

    /// Half of the states stay, and are found by a replica that comes back.
    fn removed(self: Box<Self>) {
        let mut noted = self.journal.lock();
        if self.on_disk && !noted.happens("states: left behind by their replica", 2) {
            noted.disk.remove(&self.partition);
        }
    }

    fn runs_on_shard(&self) -> bool {
        self.on_shard
    }
}
