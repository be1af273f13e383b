//! Tracks the progress of a state machine through its partition's log. This state survives when the shard reopens its
//! WAL.
//!
//! 1. The state is **opened**. An on-disk state reports its last applied entry.
//! 2. That entry is **verified** against the log, once the log is committed up to it. A state that belongs to another
//!    log stops the node.
//! 3. A state that is behind the node's snapshot **installs** that snapshot, unless it already has all of its records.
//!    If the snapshot is corrupt or holds no state, the log is replayed instead. If the log does not reach back far
//!    enough, the state needs a peer's snapshot.
//! 4. Entries are **applied**, one batch at a time.
//!
//! The *log floor* is the last entry that the replica's log can no longer supply to the state machine.
//!
//! A state machine is called either on the shard, or in its lane on the apply threads.

use super::budget::ApplyRangeSize;
use super::core_machine::CoreMachine;
use super::halt::CoreHalt;
use super::imported_state;
use super::lag::{ApplyLag, ApplyProgress};
use super::machine_slot::{GuardedMachine, MachineSlot};
use super::snapshot_files::{self, InstallOutcome, InstallRequest};
use super::waiters::AwaitedEntry;
use crate::model::error::{Error, RecoveryReason};
use crate::model::snapshot_format::SnapshotHeader;
use crate::model::state_machine::{
    Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored,
};
use crate::model::typed::ErasedSchema;
use crate::request::{NoResultReason, RecordResults};
use crate::services::{CALL_STUCK_AFTER, CallHandle, Lane};
use std::any::Any;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_consensus::{Fitness, ImportedState, Lineage, Replica};
use tidelog_types::{
    Index, Monotonic, Offset, OffsetAndEpoch, Offsets, PartitionId, Position, RecordHeader, RecordKind,
    record,
};
use tidelog_wal::RecordRange;

/// The limits of a batch on an apply thread.
const BATCH_ENTRIES_MAX: u64 = 1024;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum number of snapshots that wait for the state machine to reach their entries.
const SCHEDULED_SNAPSHOTS_MAX: usize = 16;
/// A flush is deferred while the state is ahead of the durable log. After this long, the state machine stops applying
/// entries that are not durable, so that the log can catch up. A leader whose disk hangs has handed over its leadership
/// by then.
const FLUSH_DEFERRAL_MAX: Duration = Duration::from_secs(1);

/// The state machine's part of a snapshot, or the reason why there is none. It is `None` for an on-disk state that was
/// only flushed.
pub(crate) type CapturedState = std::result::Result<Option<Snapshot>, String>;

/// What a snapshot is taken for.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SnapshotPurpose {
    /// The snapshot lets a restart skip old entries. An on-disk state is only flushed.
    Restart,
    /// The snapshot is sent elsewhere, so it must contain the state.
    Peer,
}

/// A state machine and its progress. Its applied index may be ahead of the replica's watermarks.
pub(crate) struct Machine {
    slot: MachineSlot,
    partition: PartitionId,
    cluster: u32,
    /// The schema of a typed state machine.
    schema: Option<&'static ErasedSchema>,
    /// The directory of the partition's snapshots.
    dir: PathBuf,
    /// Whether the state lives on disk. `None` until it is open.
    is_on_disk: Option<bool>,
    applied: Index,
    /// The offset after the last applied record.
    end_offset: Offset,
    /// The last entry of an opened state, until it has been verified against the log.
    unverified_entry: Option<Applied>,
    /// Whether the log does not have the unverified entry yet.
    is_ahead_of_log: bool,
    /// The snapshot mark of a local snapshot that cannot restore the state, and the reason.
    unusable_snapshot: (Index, String),
    /// The snapshot mark whose file the scrubber has found corrupt or missing. A later mark makes it obsolete. Unlike
    /// an unusable snapshot, the file may still be installed, because an installation verifies what it reads.
    corrupt_snapshot: Option<Index>,
    /// A peer's snapshot that ends below the snapshot mark. A restart would not find it, so it counts only once the
    /// state installed from it has been flushed.
    unmarked_snapshot: Option<Position>,
    health: MachineHealth,
    call: Option<MachineCall>,
    /// The name and the result of each call of `flush` or `snapshot`, until the result has been handled.
    pending_captures: Vec<(&'static str, CallHandle<Result<()>>)>,
    /// The snapshots to capture when the state reaches their entries, in order. A batch ends at the first of these
    /// entries.
    scheduled_snapshots: Vec<(Index, SnapshotPurpose, CallHandle<CapturedState>)>,
    /// The earliest time for the next call, if the state machine has returned `RetryAfter`.
    retry_at: Option<Monotonic>,
    /// Record bytes applied since the last snapshot began.
    bytes_since_snapshot: u64,
    /// The time at which the last snapshot began, or else at which the replica started.
    pub(crate) last_snapshot_at: Monotonic,
    /// The size of the last snapshot that a restart would install.
    snapshot_bytes: u64,
    /// Whether the state has changed in a way that only a new snapshot makes durable.
    requires_snapshot: bool,
    range_size: ApplyRangeSize,
    /// Set if this is the consistent core's state machine and it has failed at an entry.
    halt: Option<Box<CoreHalt>>,
    lag: ApplyLag,
    /// The time since which its calls have returned `RetryAfter`, or since which its replica has been leader while the
    /// state is not open.
    deferred_since: Option<Monotonic>,
    /// The time since which a flush has waited for the log to be durable as far as the state is applied.
    flush_deferred_since: Option<Monotonic>,
}

enum MachineHealth {
    Healthy,
    /// The state is corrupt, and only a snapshot can replace it.
    Corrupt(String),
    /// The state machine gets no further calls until the node restarts.
    Stopped(String),
    /// The node must stop with this error. It is `None` once the shard has taken it.
    Failed(Option<Error>),
}

/// The call in flight.
enum MachineCall {
    Open(CallHandle<Result<Stored>>),
    /// Installs the snapshot that covers this entry.
    Install(Index, CallHandle<InstallOutcome>),
    /// Flushes the state that was installed from an unmarked snapshot.
    Flush(CallHandle<Result<()>>),
    /// Processes the entries that lead up to an imported state.
    Import(CallHandle<Result<(Index, Offset)>>),
    Apply {
        last: Index,
        /// The position of `last`, if the WAL was closed before that entry was durable.
        unverified: Option<Position>,
        bytes: usize,
        started_at: Monotonic,
        task: CallHandle<Result<(Offset, Results)>>,
    },
}

impl Machine {
    /// Starts opening a state machine. `dir` is the snapshot directory of its partition.
    pub(crate) fn new(
        machine: Box<dyn StateMachine>,
        lane: Lane,
        (cluster, partition): (u32, PartitionId),
        dir: PathBuf,
    ) -> Machine {
        let schema = machine.schema();
        let mut slot = MachineSlot::new(machine, lane);
        Machine {
            call: Some(MachineCall::Open(slot.call("open", GuardedMachine::open))),
            slot,
            partition,
            cluster,
            schema,
            dir,
            is_on_disk: None,
            applied: Index::ZERO,
            end_offset: Offset::ZERO,
            unverified_entry: None,
            is_ahead_of_log: false,
            unusable_snapshot: Default::default(),
            corrupt_snapshot: None,
            unmarked_snapshot: None,
            health: MachineHealth::Healthy,
            pending_captures: Vec::new(),
            scheduled_snapshots: Vec::new(),
            retry_at: None,
            bytes_since_snapshot: 0,
            last_snapshot_at: Monotonic(0),
            snapshot_bytes: 0,
            requires_snapshot: false,
            range_size: ApplyRangeSize::default(),
            halt: None,
            lag: ApplyLag::default(),
            deferred_since: None,
            flush_deferred_since: None,
        }
    }

    // --- state ----------------------------------------------------------------------------------------------

    /// The last entry that the state holds.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// The offset after the last record that the state holds.
    pub(super) fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// The last entry that was applied or, during a [`CoreHalt`], scanned for the skip command.
    pub(super) fn processed_to(&self) -> Index {
        self.halt.as_ref().map_or(self.applied, |halt| halt.last_scanned())
    }

    /// The record bytes applied since the last snapshot began.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// The size of the last snapshot, which is only a flush for a state on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Records the size of a snapshot that was taken.
    pub(crate) fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
    }

    /// Whether a snapshot must be taken, however little was applied.
    pub(crate) fn requires_snapshot(&self) -> bool {
        self.requires_snapshot
    }

    pub(crate) fn schema(&self) -> Option<&'static ErasedSchema> {
        self.schema
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        self.is_on_disk == Some(true)
    }

    /// Looks up the cached results of an entry that is not part of the last batch.
    pub(super) fn cached_results(&self, entry: Position, awaited: AwaitedEntry) -> RecordResults {
        if entry.index > self.applied {
            return RecordResults::missing(NoResultReason::NotApplied);
        }
        let results = self.slot.lane().results().get(self.partition, entry);
        if let AwaitedEntry::Append(offsets) = awaited {
            let is_cached = results.encoded().is_ok();
            tidelog_types::Branch::PackedResultsCached.mark_if(is_cached && offsets.len() > 1);
            tidelog_types::Branch::ResultsEvicted.mark_if(!is_cached);
        }
        results
    }

    /// Whether the state machine keeps returning `RetryAfter`, or is still opening although its replica leads.
    pub(super) fn is_deferring(&self) -> bool {
        self.deferred_since.is_some()
    }

    pub(crate) fn retry_at(&self) -> Option<Monotonic> {
        self.retry_at
    }

    pub(super) fn halt(&self) -> Option<&CoreHalt> {
        self.halt.as_deref()
    }

    /// The state machine, if it may be called on the shard now.
    pub(crate) fn on_shard(&self) -> Option<&dyn StateMachine> {
        self.slot.on_shard()
    }

    pub(crate) fn slot(&mut self) -> &mut MachineSlot {
        &mut self.slot
    }

    /// Notifies the state machine that its replica was removed.
    pub(crate) fn remove(mut self) {
        self.slot.mark_removed();
    }

    /// Returns the last entry that a restart does not need, given the node's `snapshot_mark`.
    pub(crate) fn flushed(&self, snapshot_mark: Index) -> Index {
        let is_usable = snapshot_mark > self.unusable_snapshot.0 && !self.is_snapshot_corrupt(snapshot_mark);
        if self.is_on_disk.is_some() && is_usable { snapshot_mark } else { Index::ZERO }
    }

    /// Whether the file of the snapshot with this mark is known to be corrupt or missing.
    pub(crate) fn is_snapshot_corrupt(&self, snapshot_mark: Index) -> bool {
        self.corrupt_snapshot == Some(snapshot_mark)
    }

    /// Records that the file of the snapshot with this mark is corrupt or missing.
    pub(crate) fn on_snapshot_corrupt(&mut self, snapshot_mark: Index) {
        self.corrupt_snapshot = Some(snapshot_mark);
    }

    /// Records that a new file of the snapshot up to `covered_index` is verified and durable.
    pub(crate) fn on_snapshot_written(&mut self, covered_index: Index) {
        self.corrupt_snapshot.take_if(|corrupt_index| *corrupt_index == covered_index);
    }

    /// Whether the node is stopping because this state machine has failed.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self.health, MachineHealth::Failed(_))
    }

    /// Takes the error with which the node must stop.
    pub(super) fn take_failure(&mut self) -> Option<Error> {
        if let MachineHealth::Failed(error) = &mut self.health { error.take() } else { None }
    }

    /// Whether the state machine gets no further calls, although the node keeps running.
    pub(crate) fn is_stopped(&self) -> bool {
        matches!(self.health, MachineHealth::Stopped(_))
    }

    /// Whether the state machine gets no further calls, because it has stopped or failed.
    fn is_halted(&self) -> bool {
        matches!(self.health, MachineHealth::Stopped(_) | MachineHealth::Failed(_))
    }

    fn needs_snapshot(&self, log_floor: Index) -> bool {
        match self.health {
            MachineHealth::Healthy => self.is_on_disk.is_some() && self.applied < log_floor,
            MachineHealth::Corrupt(_) => true,
            MachineHealth::Stopped(_) | MachineHealth::Failed(_) => false,
        }
    }

    /// Whether the local snapshot with this mark can restore the state.
    fn can_use_snapshot(&self, snapshot_mark: Index, log_floor: Index) -> bool {
        snapshot_mark > self.unusable_snapshot.0 && snapshot_mark >= log_floor.max(self.applied)
    }

    /// The last entry of an opened state, while the log has yet to confirm it.
    pub(crate) fn unverified_position(&self) -> Option<Position> {
        self.unverified_entry.map(|state| state.position)
    }

    pub(crate) fn is_opening(&self) -> bool {
        self.is_on_disk.is_none() && !self.is_halted()
    }

    /// Whether a peer's snapshot below the node's snapshot mark is being installed or flushed.
    pub(crate) fn has_unmarked_snapshot(&self) -> bool {
        self.unmarked_snapshot.is_some() && !self.is_halted()
    }

    /// Whether the state is being opened or installed, or waits for a snapshot.
    pub(super) fn is_restoring(&self, log_floor: Index) -> bool {
        self.is_opening()
            || matches!(self.call, Some(MachineCall::Install(..) | MachineCall::Import(_)))
            || self.needs_snapshot(log_floor)
    }

    /// Whether the state can neither be read nor accept entries.
    pub(super) fn is_unavailable(&self, log_floor: Index) -> bool {
        self.is_restoring(log_floor) || self.is_halted() || self.is_ahead_of_log
    }

    /// Whether only a peer's snapshot can restore the state. `snapshot_mark` is that of the local snapshot.
    pub(super) fn needs_peer_snapshot(&self, snapshot_mark: Index, log_floor: Index) -> bool {
        self.needs_snapshot(log_floor)
            && !self.can_use_snapshot(snapshot_mark, log_floor)
            && !matches!(self.call, Some(MachineCall::Install(..)))
    }

    /// Describes why the state machine cannot apply entries until a peer sends a snapshot or an operator intervenes.
    pub(super) fn blocked_reason(&self, snapshot_mark: Index, log_floor: Index) -> Option<String> {
        match &self.health {
            MachineHealth::Stopped(reason) => Some(format!("has stopped until the node restarts: {reason}")),
            MachineHealth::Corrupt(reason) => {
                Some(format!("is being rebuilt from a peer's snapshot: {reason}"))
            }
            _ if self.needs_peer_snapshot(snapshot_mark, log_floor) => Some(format!(
                "has applied entries up to {}, but the log starts at {}, so it is being rebuilt from a peer's snapshot",
                self.applied,
                log_floor.next()
            )),
            _ => None,
        }
    }

    /// How long the state machine has been stuck at its next entries, if that is long enough to count as hung.
    pub(crate) fn stuck_for(&self, now: Monotonic) -> Option<Duration> {
        let apply_started_at = if let Some(MachineCall::Apply { started_at: since, .. }) = self.call {
            Some(since)
        } else {
            None
        };
        self.deferred_since
            .or(apply_started_at)
            .map(|since| now.since(since))
            .filter(|time| *time >= CALL_STUCK_AFTER)
    }

    /// Measures the state machine's lag, and returns its replica's fitness to lead as far as it determines that.
    pub(super) fn assess(&mut self, replica: &Replica, log_floor: Index, now: Monotonic) -> Fitness {
        let status = replica.status();
        if self.is_opening() && replica.is_leader() {
            self.deferred_since.get_or_insert(now);
        }
        if self.is_unavailable(log_floor) {
            self.lag = ApplyLag::default();
        } else {
            let progress = ApplyProgress {
                applied: self.applied,
                applicable: replica.watermarks().high_water,
                is_log_up_to_date: status.has_been_up_to_date,
            };
            self.lag.observe(now, progress, status.election_timeout);
        }
        let is_unable = self.stuck_for(now).is_some()
            || self.halt.is_some()
            || self.is_halted()
            || self.needs_peer_snapshot(replica.log().snapshot().index, log_floor);
        match () {
            () if is_unable => Fitness::Unable,
            // The first election of a new partition need not wait for its empty state to open.
            () if self.lag.keeps_up() || replica.watermarks().last == Index::ZERO => Fitness::Fit,
            () => Fitness::Behind,
        }
    }

    /// Whether the state machine has yet to catch up with its log for the first time since it was opened or installed.
    pub(super) fn is_replaying(&self, replica: &Replica) -> bool {
        !self.lag.has_caught_up() && self.applied < replica.watermarks().high_water
    }

    // --- opening and installing -----------------------------------------------------------------------------

    /// Collects the result of the call in flight, and starts any call that must precede further entries. Returns the
    /// results of a batch that has completed.
    pub(super) fn advance(&mut self, replica: &Replica, log_floor: Index, now: Monotonic) -> Option<Results> {
        while let Some((call, result)) =
            self.pending_captures.first().and_then(|(call, handle)| Some((*call, handle.take()?)))
        {
            self.pending_captures.remove(0);
            // The snapshot task retries these calls by itself.
            if let Some(error) = result.err().filter(|error| !matches!(error, MachineError::RetryAfter(_))) {
                self.handle_machine_error(call, error, replica, now);
            }
        }
        let results = self.poll_call(replica, now);
        self.retry_at = self.retry_at.filter(|at| *at > now);
        if self.call.is_none() && self.retry_at.is_none() && !self.is_halted() {
            self.prepare(replica, log_floor);
        }
        if !self.scheduled_snapshots.is_empty() {
            self.capture_scheduled();
        }
        results
    }

    fn poll_call(&mut self, replica: &Replica, now: Monotonic) -> Option<Results> {
        let (call_name, error) = match self.call.as_ref()? {
            MachineCall::Open(task) => ("open", task.take()?.map(|stored| self.on_opened(stored)).err()),
            &MachineCall::Install(snapshot_mark, ref task) => {
                ("install", task.take().map(|outcome| self.on_installed(snapshot_mark, outcome))?.err())
            }
            MachineCall::Flush(task) => ("flush", task.take()?.map(|()| self.unmarked_snapshot = None).err()),
            MachineCall::Import(task) => {
                let result = task.take()?;
                self.slot.return_to_shard();
                ("install", result.map(|progress| self.on_import_progress(progress)).err())
            }
            &MachineCall::Apply { last, unverified, bytes, ref task, .. } => match task.take()? {
                Ok((end, results)) => {
                    (self.call, self.deferred_since, self.applied, self.end_offset) = (None, None, last, end);
                    self.bytes_since_snapshot += bytes as u64;
                    unverified.into_iter().for_each(|position| self.require_verification(position));
                    return Some(results);
                }
                Err(error) => ("apply", Some(error)),
            },
        };
        self.call = None;
        self.deferred_since.take_if(|_| error.is_none());
        error.into_iter().for_each(|error| self.handle_machine_error(call_name, error, replica, now));
        None
    }

    /// Takes the action that an error from the state machine calls for.
    fn handle_machine_error(&mut self, call: &str, error: MachineError, replica: &Replica, now: Monotonic) {
        let partition = self.partition;
        let index = self.applied.next();
        match error {
            _ if self.is_halted() => {}
            MachineError::RetryAfter(delay) => {
                self.deferred_since.get_or_insert(now);
                self.retry_at = Some(now.after(delay.max(Duration::from_millis(1))))
            }
            MachineError::Rebuild(reason) => {
                tracing::warn!(%partition, call, %reason, "the state machine requests a rebuild from a peer's snapshot");
                tidelog_types::Branch::RebuildRequested.mark();
                self.unusable_snapshot =
                    (replica.log().snapshot().index, format!("`{call}` reported corruption: {reason}"));
                self.unmarked_snapshot = None;
                self.is_on_disk.get_or_insert(true);
                (self.health, self.unverified_entry, self.is_ahead_of_log) =
                    (MachineHealth::Corrupt(reason), None, false);
            }
            MachineError::StopPartition(reason) => {
                tracing::error!(%partition, call, %reason, "the state machine has stopped and will not be called until the node restarts");
                self.health = MachineHealth::Stopped(reason);
            }
            MachineError::Failed(reason) | MachineError::StopNode(reason) => {
                let reason = format!("`{call}` failed: {reason}");
                self.health = MachineHealth::Failed(Some(Error::StateMachine { partition, index, reason }));
            }
        }
    }

    /// Stops the node, because the state does not match its log.
    fn fail_recovery(&mut self, reason: RecoveryReason, message: String) {
        let message = format!("partition {}: {message}", self.partition);
        self.health = MachineHealth::Failed(Some(Error::recovery(reason, message)));
    }

    fn on_opened(&mut self, stored: Stored) {
        self.is_on_disk = Some(stored != Stored::InMemory);
        let Stored::At(state) = stored else { return };
        if (state.cluster, state.partition) == (self.cluster, self.partition) {
            // The state may be ahead of a log that has lost its tail, because the peers can still supply those entries.
            (self.applied, self.end_offset, self.unverified_entry) =
                (state.position.index, state.end, Some(state));
            return;
        }
        let reason = format!(
            "the state machine holds the state of partition {} of cluster {:08x}, but this is cluster {:08x}. Start \
             with the state that belongs to this log, or with an empty state",
            state.partition, state.cluster, self.cluster
        );
        self.fail_recovery(RecoveryReason::StateMachine, reason);
    }

    /// Prepares for the reopening of the WAL. The reopened log may lack applied entries that were not durable, so a
    /// state with such entries is verified against it, like a state that was opened from disk.
    pub(crate) fn on_wal_closed(&mut self, replica: &Replica) {
        let position_unless_durable = |index: Index| {
            let generation =
                replica.log().generation_at(index).filter(|_| index > replica.watermarks().durable);
            generation.map(|generation| Position::new(index, generation))
        };
        if let Some(MachineCall::Apply { last, unverified: unverified @ None, .. }) = &mut self.call {
            *unverified = position_unless_durable(*last);
        }
        if self.unverified_entry.is_none()
            && let Some(position) = position_unless_durable(self.applied)
        {
            self.require_verification(position);
        }
    }

    /// Makes the state unavailable until its last entry, which is at `position`, has been verified against the log.
    fn require_verification(&mut self, position: Position) {
        // The end offset comes from the state, because the log forgets those of older committed entries.
        let cluster = self.cluster;
        let partition = self.partition;
        let end = self.end_offset;
        self.unverified_entry = Some(Applied { cluster, partition, position, end });
    }

    /// Verifies the last entry of an opened state against the log, once the log is committed that far.
    ///
    /// If the log does not have the entry, there are two cases in which the entry can never arrive, so the check need
    /// not wait: this replica leads, and so has every committed entry; or an entry of a later generation is committed,
    /// and no entry of an earlier generation can follow that entry.
    fn verify_against_log(&mut self, state: Applied, replica: &Replica) {
        let log = replica.log();
        let position = state.position;
        self.is_ahead_of_log = log.denies(position);
        let high_water = replica.watermarks().high_water;
        let is_superseded = log.generation_at(high_water) > Some(position.generation);
        if high_water < position.index && !(self.is_ahead_of_log && (replica.is_leader() || is_superseded)) {
            return;
        }
        let lineage = match log.generation_at(position.index) {
            Some(_) => Lineage::Shared,
            None => {
                replica.state().lineage(OffsetAndEpoch::new(state.end, position.generation.recovery_epoch()))
            }
        };
        let has_different_end = log.end_after(position.index).is_some_and(|end| end != state.end);
        if position.index > log.last().index {
            let reason = format!(
                "the state machine has applied entries up to {}, but the log of this node ends at {}. The state is \
                 newer than the log. Start with the log that belongs to this state, or with an empty state",
                position.index,
                log.last().index
            );
            self.fail_recovery(RecoveryReason::StateMachine, reason);
        } else if self.is_ahead_of_log || has_different_end || matches!(lineage, Lineage::Diverged { .. }) {
            let reason = format!(
                "the state machine has applied entry {} of generation {}, which is not in this log: the entry was \
                 lost in a recovery or a restore from backup. Start with an empty state",
                position.index, position.generation
            );
            self.fail_recovery(RecoveryReason::StateMachine, reason);
        } else if lineage == Lineage::LaterEpoch {
            self.health = MachineHealth::Corrupt(
                "the log no longer has enough history to verify that the state matches it".into(),
            );
        }
        (self.unverified_entry, self.is_ahead_of_log) = (None, false);
    }

    /// Opens, verifies or restores the state, whichever is due.
    fn prepare(&mut self, replica: &Replica, log_floor: Index) {
        if self.is_on_disk.is_none() {
            self.call = Some(MachineCall::Open(self.slot.call("open", GuardedMachine::open)));
            return;
        }
        if let Some(state) = self.unverified_entry {
            self.verify_against_log(state, replica);
        }
        let snapshot_mark = replica.log().snapshot();
        let is_healthy = matches!(self.health, MachineHealth::Healthy);
        // If the snapshot point has moved past the peer's snapshot, the log cannot continue from it, so it is dropped.
        self.unmarked_snapshot.take_if(|covered| covered.index < log_floor);
        match self.unmarked_snapshot.filter(|_| !self.is_halted()) {
            Some(covered) if self.needs_snapshot(log_floor) => {
                let state_end = None;
                let verify_first = false;
                return self.begin_install(covered, state_end, verify_first);
            }
            Some(_) => {
                return self.call = Some(MachineCall::Flush(self.slot.call("flush", GuardedMachine::flush)));
            }
            None => {}
        }
        let is_behind = self.applied < log_floor.max(snapshot_mark.index) || !is_healthy;
        if !is_behind
            || self.unverified_entry.is_some()
            || self.is_halted()
            || replica.status().snapshot_mark_pending
        {
            return;
        }
        // An on-disk state may skip ahead to the log floor or the snapshot mark if the entries in between contain no
        // records.
        let state_end = (is_healthy && self.is_on_disk()).then_some(self.end_offset);
        let has_all_records_up_to =
            |index: &Index| state_end.is_some() && replica.log().end_after(*index) == state_end;
        self.applied = [log_floor, snapshot_mark.index]
            .into_iter()
            .filter(has_all_records_up_to)
            .fold(self.applied, Index::max);
        if (self.applied < snapshot_mark.index || !is_healthy)
            && self.can_use_snapshot(snapshot_mark.index, log_floor)
        {
            self.begin_install(snapshot_mark, state_end, is_healthy && self.applied >= log_floor);
        } else if self.needs_snapshot(log_floor) && replica.log().newest_state().archived().is_some() {
            // A partition with a state machine is never archived, so no peer has a snapshot either.
            let reason = "the log has archived records, so it cannot have a state machine. Start without one";
            self.fail_recovery(RecoveryReason::StateMachine, reason.into());
        } else if self.needs_snapshot(log_floor) && replica.is_sole_member() {
            self.fail_unrecoverable(snapshot_mark.index, log_floor);
        }
    }

    /// Starts installing the snapshot that ends at `covered`. See [`InstallRequest`] for the other parameters.
    fn begin_install(&mut self, covered: Position, state_end: Option<Offset>, verify_first: bool) {
        let header = SnapshotHeader { partition: self.partition, covered, cluster: self.cluster };
        let request = InstallRequest { dir: self.dir.clone(), header, state_end, verify_first };
        let task =
            self.slot.call_on_thread("install", move |guarded, caller| install(&request, guarded, caller));
        self.call = Some(MachineCall::Install(covered.index, task));
    }

    /// Stops the node, because neither the log nor a snapshot can restore the state, and there is no peer.
    fn fail_unrecoverable(&mut self, snapshot_mark: Index, log_floor: Index) {
        let progress = format!(
            "the state machine has applied entries up to {}, but the log starts at {}",
            self.applied,
            log_floor.next()
        );
        let (reason, message) = match &self.health {
            MachineHealth::Corrupt(message) => {
                (RecoveryReason::StateMachine, format!("the state is corrupt: {message}"))
            }
            _ if snapshot_mark < log_floor => {
                (RecoveryReason::StateMachine, format!("{progress}, and no snapshot covers the gap"))
            }
            _ if self.is_on_disk() => {
                (RecoveryReason::StateMachine, format!("{progress}, and {}", self.unusable_snapshot.1))
            }
            _ => (RecoveryReason::Snapshot, format!("{progress}, and {}", self.unusable_snapshot.1)),
        };
        let advice = if log_floor == Index::ZERO {
            "Start with an empty state"
        } else {
            "Restore the state from a backup"
        };
        self.fail_recovery(reason, format!("{message}. There is no other replica to recover from. {advice}"));
    }

    fn on_installed(&mut self, covered_index: Index, outcome: InstallOutcome) -> Result<()> {
        self.slot.return_to_shard();
        match outcome {
            _ if self.is_halted() => {}
            InstallOutcome::Unneeded => self.applied = covered_index,
            InstallOutcome::Done { end, file_bytes } => {
                tidelog_types::Branch::StateInstalled.mark();
                (self.applied, self.end_offset, self.health, self.halt) =
                    (covered_index, end, MachineHealth::Healthy, None);
                // An on-disk state takes a snapshot immediately. That snapshot is only a flush, and it replaces the
                // installed file, which is a second copy of the state.
                self.requires_snapshot = self.is_on_disk();
                self.bytes_since_snapshot = 0;
                self.snapshot_bytes = if self.is_on_disk() { 0 } else { file_bytes };
            }
            InstallOutcome::Unusable { reason, has_begun } => {
                tracing::warn!(partition = %self.partition, %reason, "the state machine must be rebuilt from the log or from a peer's snapshot");
                if has_begun {
                    self.health = MachineHealth::Corrupt(reason.clone());
                }
                self.unusable_snapshot = (covered_index.max(self.unusable_snapshot.0), reason);
                self.unmarked_snapshot = None;
                self.requires_snapshot = true;
            }
            InstallOutcome::Rejected(error) => return Err(error),
        }
        Ok(())
    }

    /// Records a peer's snapshot that does not go past the node's `snapshot_mark`. A snapshot exactly at the mark has
    /// replaced the local file, so the local snapshot is usable again.
    pub(crate) fn on_snapshot_fetched(&mut self, covered: Position, snapshot_mark: Position) {
        if covered == snapshot_mark {
            self.unusable_snapshot = Default::default();
        } else {
            self.unmarked_snapshot = Some(covered);
        }
    }

    /// Records that the entries up to `log_floor` will not be applied. This ends a halt at any of them.
    pub(super) fn skip_to(&mut self, log_floor: Index) {
        self.halt.take_if(|_| self.applied < log_floor);
    }

    /// The state that a restore from backup has written into the log, if it is not installed yet. The state machine is
    /// empty until then.
    pub(crate) fn pending_import(&self, replica: &Replica) -> Option<ImportedState> {
        replica.state().imported().filter(|imported| self.end_offset < imported.end)
    }

    /// Passes a range of entries to an apply thread, which collects the state for `import` from them.
    pub(super) fn begin_import(&mut self, range: RecordRange, import: ImportedState) {
        let dir = self.dir.clone();
        self.call = Some(MachineCall::Import(self.slot.call_on_thread("install", move |guarded, caller| {
            let stopping = caller.shutdown_flag();
            let result = caller
                .with_io(|fg| imported_state::process_range(fg, (&dir, import), &range, guarded, stopping));
            result.map_err(MachineError::StopNode)?
        })));
    }

    fn on_import_progress(&mut self, (last, end): (Index, Offset)) {
        (self.applied, self.end_offset) = (last, end);
        // The end offset is zero until the imported state is installed.
        self.requires_snapshot |= end > Offset::ZERO;
    }

    // --- applying -------------------------------------------------------------------------------------------

    /// The first index, last index and maximum bytes of the next range to apply, if the state machine can accept
    /// entries up to `limit` now.
    pub(super) fn next_range(&self, log_floor: Index, limit: Index) -> Option<(Index, Index, usize)> {
        let first = self.processed_to().next();
        let limit = self
            .scheduled_snapshots
            .iter()
            .fold(limit, |limit, (covered_index, ..)| limit.min(*covered_index));
        let is_idle = self.call.is_none() && self.retry_at.is_none() && self.unverified_entry.is_none();
        (first <= limit && is_idle && !self.is_unavailable(log_floor)).then(|| {
            match self.slot.runs_on_shard() {
                true => (first, limit, self.range_size.bytes()),
                false => (first, limit.min(Index(first.0 + BATCH_ENTRIES_MAX - 1)), BATCH_BYTES_MAX),
            }
        })
    }

    /// Adapts the size of the next range on the shard to the time that the last one took.
    pub(super) fn adapt_range_size(&mut self, elapsed: Duration) {
        self.range_size.adapt(elapsed);
    }

    /// Submits a range of entries to the apply threads.
    pub(super) fn begin_batch(&mut self, range: RecordRange, now: Monotonic) {
        assert!(range.first == self.applied.next(), "entries must be applied without gaps (invariant 5)");
        let last = range.last;
        let bytes = range.bytes;
        let lane = self.slot.lane().clone();
        let task = self.slot.call("apply", move |guarded| {
            let mut batch = Vec::with_capacity((range.last.0 + 1 - range.first.0) as usize); // at most a batch
            let mut results = Results::default();
            let mut end = Offset::ZERO;
            for record in record::records_in_buffers(&range.buffers) {
                let (header, _, payload) = record.expect("the WAL returns only verified records");
                batch.extend((header.kind == RecordKind::Data).then(|| Entry::new(&header, payload)));
                end = header.offsets().end;
            }
            results.reset(Offsets { start: batch.first().map_or(end, |first| first.offsets.start), end });
            batch.iter().try_for_each(Entry::check_format)?;
            guarded.apply(&batch, &mut results)?;
            batch
                .iter()
                .filter(|entry| entry.session.is_some())
                .for_each(|entry| cache_results(&lane, entry, &results));
            Ok((end, results))
        });
        self.call = Some(MachineCall::Apply { last, unverified: None, bytes, started_at: now, task });
    }

    /// Applies the next entry on the shard. Returns whether further entries may follow. Afterwards, `results` has the
    /// entry's results if it was applied, and is empty otherwise.
    pub(super) fn apply_on_shard(
        &mut self,
        (header, payload): (&RecordHeader, &[u8]),
        results: &mut Results,
        (replica, now): (&Replica, Monotonic),
    ) -> bool {
        let index = header.index;
        if self.halt.is_some() && !self.resumes_at(header, payload) {
            results.reset(Offsets::default());
            return true;
        }
        assert!(index == self.applied.next(), "entries must be applied without gaps (invariant 5)");
        // An entry of another kind has no results, although it may span offsets.
        results.reset(if header.kind == RecordKind::Data { header.offsets() } else { Offsets::default() });
        let machine = self.slot.on_shard_mut().expect("the state machine is on the shard");
        if header.kind == RecordKind::Data
            && let entry = Entry::new(header, payload)
            && let Err(error) = entry.check_format().and_then(|()| machine.apply(&[entry], results))
        {
            results.reset(Offsets::default());
            match self.partition {
                PartitionId::CORE => {
                    self.halt = Some(Box::new(CoreHalt::begin(index, error.to_string(), now)))
                }
                _ => self.handle_machine_error("apply", error, replica, now),
            }
            return self.halt.is_some();
        }
        if header.kind == RecordKind::Data && header.session().is_some() {
            cache_results(self.slot.lane(), &Entry::new(header, payload), results);
        }
        (self.applied, self.end_offset, self.deferred_since) = (index, header.offsets().end, None);
        self.bytes_since_snapshot += header.record_bytes() as u64;
        true
    }

    /// Scans the next entry during a halt. Returns whether the state machine resumes with this entry.
    fn resumes_at(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        let Some(halt) = self.halt.take_if(|halt| halt.scan_for_skip(header, payload)) else {
            return false;
        };
        tracing::warn!(first = %halt.index(), last = %header.index.prev(), "the consistent core skips these entries");
        let core = self
            .slot
            .on_shard_mut()
            .and_then(|machine| (machine as &mut dyn Any).downcast_mut::<CoreMachine>());
        core.expect("only the consistent core halts").skip(halt.index());
        self.applied = header.index.prev();
        // Force a snapshot, because a restart after an upgrade could otherwise apply the skipped entries.
        self.requires_snapshot = true;
        true
    }

    // --- snapshots ------------------------------------------------------------------------------------------

    /// The last entry that a snapshot would cover if it were queued now. A flush does not count the batch in flight,
    /// because it also runs if that batch returns `RetryAfter`.
    pub(crate) fn next_snapshot_index(&self, purpose: SnapshotPurpose) -> Index {
        match self.call {
            Some(MachineCall::Apply { last, .. })
                if purpose == SnapshotPurpose::Peer || !self.is_on_disk() =>
            {
                last
            }
            _ => self.applied,
        }
    }

    /// Returns whether a flush must wait, because it would make the state durable ahead of the log. The flush would run
    /// after the batch in flight, so that batch counts too.
    pub(crate) fn defer_flush(&mut self, replica: &Replica, now: Monotonic) -> bool {
        let last_flushed = self.next_snapshot_index(SnapshotPurpose::Peer);
        let is_ahead = self.is_on_disk() && last_flushed > replica.watermarks().durable;
        self.flush_deferred_since = is_ahead.then(|| self.flush_deferred_since.unwrap_or(now));
        is_ahead
    }

    /// Whether the state must let the durable log catch up, because its flush could otherwise be deferred forever.
    pub(super) fn must_await_log(&self, now: Monotonic) -> bool {
        self.flush_deferred_since.is_some_and(|since| now.since(since) >= FLUSH_DEFERRAL_MAX)
    }

    /// Requests a snapshot up to `covered_index`, which is [`Self::next_snapshot_index`] or a later entry. Returns
    /// `None` if the snapshot cannot wait for that entry, because too many snapshots wait or the core is halted.
    pub(crate) fn request_snapshot(
        &mut self,
        covered_index: Index,
        purpose: SnapshotPurpose,
    ) -> Option<CallHandle<CapturedState>> {
        let captured = CallHandle::default();
        if covered_index == self.next_snapshot_index(purpose) {
            self.capture(purpose, captured.clone());
        } else if self.scheduled_snapshots.len() < SCHEDULED_SNAPSHOTS_MAX && self.halt.is_none() {
            self.scheduled_snapshots.push((covered_index, purpose, captured.clone()));
        } else {
            return None;
        }
        if purpose == SnapshotPurpose::Restart {
            self.bytes_since_snapshot = 0;
            self.requires_snapshot = false;
        }
        Some(captured)
    }

    /// Captures the scheduled snapshots whose entries the state has reached, and fails those that it cannot reach.
    fn capture_scheduled(&mut self) {
        let can_progress = matches!(self.health, MachineHealth::Healthy) && self.halt.is_none();
        for (covered_index, purpose, captured) in std::mem::take(&mut self.scheduled_snapshots) {
            if can_progress && (self.applied < covered_index || self.call.is_some()) {
                self.scheduled_snapshots.push((covered_index, purpose, captured));
                continue;
            } else if can_progress && self.applied == covered_index {
                self.capture(purpose, captured);
            } else {
                captured.set(Err(format!("the state machine did not pause at entry {covered_index}")));
            }
            // The waiting snapshot is woken when a call completes, so spawn an empty call in case the result was
            // produced on the shard.
            self.slot.lane().for_snapshots().spawn("snapshot", |_| ());
        }
    }

    fn capture(&mut self, purpose: SnapshotPurpose, captured: CallHandle<CapturedState>) {
        let is_flush = purpose != SnapshotPurpose::Peer && self.is_on_disk();
        let call = if is_flush { "flush" } else { "snapshot" };
        let result = self.slot.call(call, move |guarded| {
            if is_flush {
                let flushed = guarded.flush();
                let result = flushed.clone().map_err(|error| format!("`flush` failed: {error}"));
                captured.set(result.map(|()| None));
                return flushed;
            }
            // An earlier failure is handled with the call that caused it.
            let was_healthy = guarded.failure.is_none();
            captured.set(guarded.snapshot().map(Some));
            if was_healthy { guarded.check() } else { Ok(()) }
        });
        self.pending_captures.push((call, result));
    }
}

/// Caches the results of an entry, so that a retry of its append can get the same ones.
fn cache_results(lane: &Lane, entry: &Entry<'_>, results: &Results) {
    let Applied { partition, position, .. } = entry.applied();
    let results = results.encode(entry.offsets).expect("the entry belongs to the batch");
    lane.results().insert(partition, position, results);
}

fn install(
    request: &InstallRequest,
    guarded: &mut GuardedMachine,
    caller: &mut crate::services::CallingThread<'_, '_>,
) -> InstallOutcome {
    if let Err(
        stop @ (MachineError::Failed(_) | MachineError::StopPartition(_) | MachineError::StopNode(_)),
    ) = guarded.check()
    {
        return InstallOutcome::Rejected(stop);
    }
    let stopping = caller.shutdown_flag();
    let outcome = caller.with_io(|fg| snapshot_files::install(fg, request, &mut *guarded.machine, stopping));
    if matches!(outcome, Ok(InstallOutcome::Done { .. })) {
        guarded.failure = None;
    }
    outcome.unwrap_or_else(|reason| InstallOutcome::Rejected(MachineError::StopNode(reason)))
}
