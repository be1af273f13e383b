//! The progress of a state machine through its partition's log. It outlasts a reopening of the WAL.
//!
//! 1. The state is **opened**. A state on disk names its last entry.
//! 2. That entry is **checked** against the log, once the log is committed up to it. A state of another log ends the node.
//! 3. A state that is behind the node's snapshot **installs** it, unless it has all of its records. If that snapshot is
//!    damaged or holds no state, the log serves instead. If the log does not reach back, the state *lacks* a peer's snapshot.
//! 4. Entries are **applied**, one batch at a time.
//!
//! The *floor* of a replica is the last entry that its log cannot give to the state machine.

use super::apply_share::ApplyPace;
use super::core_machine::CoreMachine;
use super::imported_state;
use super::slot::{GuardedMachine, MachineSlot};
use super::snapshot_files::{self, InstallOutcome, InstallRequest};
use super::stall::CoreStall;
use crate::model::error::{Error, RecoveryReason};
use crate::model::snapshot_format::SnapshotHeader;
use crate::model::state_machine::{
    Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored,
};
use crate::request::NoResult;
use crate::services::{CallHandle, Lane, STALLS_AFTER};
use std::any::Any;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_consensus::{ImportedState, Lineage, Replica};
use tidelog_types::{At, Index, Monotonic, Offset, PartitionId, Position, RecordHeader, RecordKind, record};
use tidelog_wal::RecordRun;

/// The limits of a batch on an apply thread.
const BATCH_ENTRIES_MAX: u64 = 1024;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The shortest and longest time between two leadership transfers. If all replicas fail, the transfers back off.
const TRANSFER_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The maximum number of snapshots that wait for their entries.
const PLANNED_MAX: usize = 16;
/// A count of applied bytes with which a snapshot is due at once.
const SNAPSHOT_DUE: u64 = u64::MAX / 2;

/// The state part of a snapshot, or the reason why there is none. A state on disk that was only flushed gives `None`.
pub(crate) type CapturedState = std::result::Result<Option<Snapshot>, String>;

/// The use of a snapshot.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SnapshotPurpose {
    /// It lets a restart do without old entries. A state on disk is only flushed.
    Restart,
    Peer,
}

/// A state machine and its progress. Its applied index may be ahead of the replica's marks.
pub(crate) struct Machine {
    slot: MachineSlot,
    partition: PartitionId,
    cluster: u32,
    /// The directory of the partition's snapshots.
    dir: PathBuf,
    /// Whether the state lives on disk. `None` until it is open.
    is_on_disk: Option<bool>,
    applied: Index,
    /// The offset after the last applied record.
    end: Offset,
    /// The last entry of an opened state, until the log has confirmed it.
    unchecked: Option<Applied>,
    /// Whether the log does not have that entry yet.
    is_ahead: bool,
    /// The mark of a snapshot of this node that cannot restore the state, and the reason.
    useless: (Index, String),
    /// A peer's snapshot below that mark. No restart finds it, so it counts only when the state that it gave is flushed.
    unmarked: Option<Position>,
    health: MachineHealth,
    call: Option<MachineCall>,
    /// The result of the last flush, until it is heeded.
    flush: Option<CallHandle<Result<()>>>,
    /// The snapshots that are made when the state has reached their entries, in that order. A batch ends at the first.
    planned: Vec<(Index, SnapshotPurpose, CallHandle<CapturedState>)>,
    /// The time before which the state machine wants no call.
    retry_at: Option<Monotonic>,
    /// Record bytes applied since the last snapshot began.
    bytes: u64,
    pace: ApplyPace,
    /// Set if this is the consistent core's state machine and it has failed at an entry.
    stall: Option<Box<CoreStall>>,
    /// The time since which the state machine cannot serve, and that of the next leadership transfer.
    unfit: Option<(Monotonic, Monotonic)>,
    /// The time since which its calls say "later", or since which its replica leads before the state is open.
    put_off: Option<Monotonic>,
}

enum MachineHealth {
    Sound,
    /// The state is damaged, and only a snapshot can replace it.
    Broken(String),
    Stopped(String),
    /// The node must end with this error. It is `None` once the shard has it.
    Failed(Option<Error>),
}

/// The call in flight.
enum MachineCall {
    Open(CallHandle<Result<Stored>>),
    /// It installs the snapshot that covers this entry.
    Install(Index, CallHandle<InstallOutcome>),
    /// It flushes the state of an unmarked snapshot.
    Flush(CallHandle<Result<()>>),
    /// It takes entries that lead to an imported state.
    Import(CallHandle<Result<(Index, Offset)>>),
    Apply {
        last: Index,
        bytes: usize,
        since: Monotonic,
        task: CallHandle<Result<(Offset, Results)>>,
    },
}

impl Machine {
    /// Begins to open a state machine. `dir` has the snapshots of its partition.
    pub(crate) fn new(
        machine: Box<dyn StateMachine>,
        lane: Lane,
        (cluster, partition): (u32, PartitionId),
        dir: PathBuf,
    ) -> Machine {
        let mut slot = MachineSlot::new(machine, lane);
        Machine {
            call: Some(MachineCall::Open(slot.call("open", GuardedMachine::open))),
            slot,
            partition,
            cluster,
            dir,
            is_on_disk: None,
            applied: Index::ZERO,
            end: Offset::ZERO,
            unchecked: None,
            is_ahead: false,
            useless: Default::default(),
            unmarked: None,
            health: MachineHealth::Sound,
            flush: None,
            planned: Vec::new(),
            retry_at: None,
            bytes: 0,
            pace: ApplyPace::default(),
            stall: None,
            unfit: None,
            put_off: None,
        }
    }

    // --- state ----------------------------------------------------------------------------------------------

    /// The last entry that the state holds.
    pub(super) fn applied(&self) -> Index {
        self.applied
    }

    /// The offset after the last record that the state holds.
    pub(super) fn end(&self) -> Offset {
        self.end
    }

    /// The last entry that was applied or, during a stall, scanned.
    pub(super) fn processed_to(&self) -> Index {
        self.stall.as_ref().map_or(self.applied, |stall| stall.scanned())
    }

    /// The record bytes applied since the last snapshot began.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_on_disk(&self) -> bool {
        self.is_on_disk == Some(true)
    }

    /// The result of an entry that is not part of the last batch.
    #[cold]
    pub(super) fn result_of(&self, entry: Position) -> std::result::Result<bytes::Bytes, NoResult> {
        if entry.index > self.applied {
            Err(NoResult::NotApplied)
        } else {
            self.slot.lane().results().get(self.partition, entry)
        }
    }

    pub(super) fn is_put_off(&self) -> bool {
        self.put_off.is_some()
    }

    pub(super) fn retry_at(&self) -> Option<Monotonic> {
        self.retry_at
    }

    pub(super) fn stall(&self) -> Option<&CoreStall> {
        self.stall.as_deref()
    }

    /// The state machine, if it may be called on the shard now.
    pub(super) fn on_shard(&self) -> Option<&dyn StateMachine> {
        self.slot.on_shard()
    }

    pub(super) fn slot(&mut self) -> &mut MachineSlot {
        &mut self.slot
    }

    /// Tells the state machine that its replica is gone.
    pub(crate) fn remove(mut self) {
        self.slot.note_removed();
    }

    /// Returns the last entry that a restart does not need, given the `mark` of the node's snapshot.
    pub(super) fn flushed(&self, mark: Index) -> Index {
        if self.is_on_disk.is_some() && mark > self.useless.0 { mark } else { Index::ZERO }
    }

    /// Whether the node ends because of this state machine.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self.health, MachineHealth::Failed(_))
    }

    /// Takes the error with which the node must end.
    pub(super) fn take_failure(&mut self) -> Option<Error> {
        if let MachineHealth::Failed(error) = &mut self.health { error.take() } else { None }
    }

    /// Whether the state machine gets no further call, although the node goes on.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.health, MachineHealth::Stopped(_))
    }

    fn is_halted(&self) -> bool {
        matches!(self.health, MachineHealth::Stopped(_) | MachineHealth::Failed(_))
    }

    fn needs_snapshot(&self, floor: Index) -> bool {
        match self.health {
            MachineHealth::Sound => self.is_on_disk.is_some() && self.applied < floor,
            MachineHealth::Broken(_) => true,
            MachineHealth::Stopped(_) | MachineHealth::Failed(_) => false,
        }
    }

    /// Whether the node's snapshot with this mark may restore the state.
    fn can_use(&self, mark: Index, floor: Index) -> bool {
        mark > self.useless.0 && mark >= floor.max(self.applied)
    }

    pub(super) fn is_opening(&self) -> bool {
        self.is_on_disk.is_none() && !self.is_halted()
    }

    /// Whether a peer's snapshot below the node's mark is being installed or flushed.
    pub(super) fn has_unmarked(&self) -> bool {
        self.unmarked.is_some() && !self.is_halted()
    }

    /// Whether the state is being opened or installed, or waits for a snapshot.
    pub(super) fn is_restoring(&self, floor: Index) -> bool {
        self.is_opening()
            || matches!(self.call, Some(MachineCall::Install(..) | MachineCall::Import(_)))
            || self.needs_snapshot(floor)
    }

    /// Whether the state may not be read, and takes no entries.
    pub(super) fn is_unavailable(&self, floor: Index) -> bool {
        self.is_restoring(floor) || self.is_halted() || self.is_ahead
    }

    /// Whether only the snapshot of a peer can restore the state. `mark` is that of this node's snapshot.
    pub(super) fn lacks(&self, mark: Index, floor: Index) -> bool {
        self.needs_snapshot(floor)
            && !self.can_use(mark, floor)
            && !matches!(self.call, Some(MachineCall::Install(..)))
    }

    /// Describes why the state machine applies nothing until a peer or an operator helps.
    pub(super) fn trouble(&self, mark: Index, floor: Index) -> Option<String> {
        match &self.health {
            MachineHealth::Stopped(why) => Some(format!("has stopped until the node restarts: {why}")),
            MachineHealth::Broken(why) => Some(format!("is rebuilt from the snapshot of a peer: {why}")),
            _ if self.lacks(mark, floor) => Some(format!(
                "has the entries up to {}, and the log begins at {}. It is rebuilt from the snapshot of a peer",
                self.applied,
                floor.next()
            )),
            _ => None,
        }
    }

    /// The time for which the state machine has not taken its next entries, if that counts as a stall.
    pub(super) fn stalled_for(&self, now: Monotonic) -> Option<Duration> {
        let began = if let Some(MachineCall::Apply { since, .. }) = self.call { Some(since) } else { None };
        self.put_off.or(began).map(|since| now.since(since)).filter(|time| *time >= STALLS_AFTER)
    }

    /// Returns whether a leader is to try a transfer now, because its state machine cannot serve.
    pub(super) fn wants_transfer(&mut self, mark: Index, floor: Index, now: Monotonic) -> bool {
        if self.is_opening() {
            self.put_off.get_or_insert(now);
        }
        let hangs = self.stalled_for(now).is_some();
        if !(hangs || self.stall.is_some() || self.is_halted() || self.lacks(mark, floor)) {
            self.unfit = None;
            return false;
        }
        let (since, transfer_at) = self.unfit.get_or_insert((now, now));
        let is_due = now >= *transfer_at;
        if is_due {
            *transfer_at = now.after(now.since(*since).clamp(TRANSFER_PAUSE.0, TRANSFER_PAUSE.1));
        }
        is_due
    }

    // --- opening and installing -----------------------------------------------------------------------------

    /// Takes the result of the call in flight, and begins a call that must precede further entries. Returns the results of
    /// a batch that has ended.
    pub(super) fn advance(&mut self, replica: &Replica, floor: Index, now: Monotonic) -> Option<Results> {
        if let Some(flushed) = self.flush.as_ref().and_then(CallHandle::take) {
            self.flush = None;
            // The snapshots repeat a flush by themselves.
            if let Some(error) = flushed.err().filter(|error| !matches!(error, MachineError::RetryAfter(_))) {
                self.handle_machine_error("flush", error, replica, now);
            }
        }
        let results = self.collect(replica, now);
        self.retry_at = self.retry_at.filter(|at| *at > now);
        if self.call.is_none() && self.retry_at.is_none() && !self.is_halted() {
            self.prepare(replica, floor);
        }
        if !self.planned.is_empty() {
            self.make_planned();
        }
        results
    }

    fn collect(&mut self, replica: &Replica, now: Monotonic) -> Option<Results> {
        let (name, error) = match self.call.as_ref()? {
            MachineCall::Open(task) => ("open", task.take()?.map(|stored| self.opened(stored)).err()),
            &MachineCall::Install(mark, ref task) => {
                ("install", task.take().map(|it| self.installed(mark, it))?.err())
            }
            MachineCall::Flush(task) => ("flush", task.take()?.map(|()| self.unmarked = None).err()),
            MachineCall::Import(task) => {
                let taken = task.take()?;
                self.slot.return_to_shard();
                ("install", taken.map(|reached| self.imported(reached)).err())
            }
            &MachineCall::Apply { last, bytes, ref task, .. } => match task.take()? {
                Ok((end, results)) => {
                    (self.call, self.put_off, self.applied, self.end) = (None, None, last, end);
                    self.bytes += bytes as u64;
                    return Some(results);
                }
                Err(error) => ("apply", Some(error)),
            },
        };
        self.call = None;
        self.put_off.take_if(|_| error.is_none());
        error.into_iter().for_each(|error| self.handle_machine_error(name, error, replica, now));
        None
    }

    /// Does what the state machine asks for with an error of a call.
    #[cold]
    fn handle_machine_error(&mut self, call: &str, error: MachineError, replica: &Replica, now: Monotonic) {
        let (partition, index) = (self.partition, self.applied.next());
        match error {
            _ if self.is_halted() => {}
            MachineError::RetryAfter(pause) => {
                self.put_off.get_or_insert(now);
                self.retry_at = Some(now.after(pause.max(Duration::from_millis(1))))
            }
            MachineError::Rebuild(why) => {
                tracing::warn!(%partition, call, %why, "the state machine asks for the snapshot of a peer");
                self.useless = (replica.log().snapshot().index, format!("`{call}` reports damage: {why}"));
                self.unmarked = None;
                self.is_on_disk.get_or_insert(true);
                (self.health, self.unchecked, self.is_ahead) = (MachineHealth::Broken(why), None, false);
            }
            MachineError::StopPartition(why) => {
                tracing::error!(%partition, call, %why, "the state machine has stopped. It gets no call until the node restarts");
                self.health = MachineHealth::Stopped(why);
            }
            MachineError::StopNode(why) => {
                let why = format!("`{call}` has failed: {why}");
                self.health = MachineHealth::Failed(Some(Error::StateMachine { partition, index, why }));
            }
        }
    }

    /// Ends the node, because the state does not fit its log.
    #[cold]
    fn refuse(&mut self, reason: RecoveryReason, why: String) {
        let why = format!("partition {}: {why}", self.partition);
        self.health = MachineHealth::Failed(Some(Error::recovery(reason, why)));
    }

    fn opened(&mut self, stored: Stored) {
        self.is_on_disk = Some(stored != Stored::InMemory);
        let Stored::At(state) = stored else { return };
        if (state.cluster, state.partition) == (self.cluster, self.partition) {
            // The state may be ahead of a log that has lost its end. The peers can still bring that back.
            (self.applied, self.end, self.unchecked) = (state.position.index, state.end, Some(state));
            return;
        }
        let why = format!(
            "the state machine holds the state of partition {} of cluster {:08x}, and this is cluster {:08x}. Start with the state that belongs to this log, or with an empty state",
            state.partition, state.cluster, self.cluster
        );
        self.refuse(RecoveryReason::StateMachine, why);
    }

    /// Compares the last entry of an opened state with the log, if that is committed so far. A leader has every committed
    /// entry, and no entry of an earlier generation follows a committed one.
    fn check(&mut self, state: Applied, replica: &Replica) {
        let (log, position) = (replica.log(), state.position);
        self.is_ahead = log.denies(position);
        let high_water = replica.marks().high_water;
        let is_overtaken = log.generation_at(high_water) > Some(position.generation);
        if high_water < position.index && !(self.is_ahead && (replica.is_leader() || is_overtaken)) {
            return;
        }
        let lineage = match log.generation_at(position.index) {
            Some(_) => Lineage::Shared,
            None => replica.state().judge(At::new(state.end, position.generation.era())),
        };
        let has_other_end = log.end_after(position.index).is_some_and(|end| end != state.end);
        if position.index > log.last().index {
            let why = format!(
                "the state machine has applied entries up to {}, but the log of this node ends at {}. It holds a newer state of this log. Start with the log that belongs to this state, or with an empty state",
                position.index,
                log.last().index
            );
            self.refuse(RecoveryReason::StateMachine, why);
        } else if self.is_ahead || has_other_end || matches!(lineage, Lineage::Diverged { .. }) {
            let why = format!(
                "the state machine has applied entry {} of generation {}, which this log does not have. A recovery or a restored backup has lost that entry. Start with an empty state",
                position.index, position.generation
            );
            self.refuse(RecoveryReason::StateMachine, why);
        } else if lineage == Lineage::Later {
            self.health = MachineHealth::Broken(
                "the log no longer tells whether it had the entries of the state".into(),
            );
        }
        (self.unchecked, self.is_ahead) = (None, false);
    }

    /// Opens, checks or restores the state, whichever is due.
    fn prepare(&mut self, replica: &Replica, floor: Index) {
        if self.is_on_disk.is_none() {
            self.call = Some(MachineCall::Open(self.slot.call("open", GuardedMachine::open)));
            return;
        }
        if let Some(state) = self.unchecked {
            self.check(state, replica);
        }
        let (mark, is_sound) = (replica.log().snapshot(), matches!(self.health, MachineHealth::Sound));
        // A base may have overtaken the snapshot.
        self.unmarked.take_if(|covered| covered.index < floor);
        match self.unmarked.filter(|_| !self.is_halted()) {
            Some(covered) if self.needs_snapshot(floor) => return self.begin_install(covered, None, false),
            Some(_) => {
                return self.call = Some(MachineCall::Flush(self.slot.call("flush", GuardedMachine::flush)));
            }
            None => {}
        }
        let lags = self.applied < floor.max(mark.index) || !is_sound;
        if !lags || self.unchecked.is_some() || self.is_halted() || replica.status().marking {
            return;
        }
        // Only entries without records may lie between a state on disk and the beginning of the log.
        let holds = Some(self.end).filter(|_| is_sound && self.is_on_disk());
        let is_current = |index: &Index| holds.is_some() && replica.log().end_after(*index) == holds;
        self.applied = [floor, mark.index].into_iter().filter(is_current).fold(self.applied, Index::max);
        if (self.applied < mark.index || !is_sound) && self.can_use(mark.index, floor) {
            self.begin_install(mark, holds, is_sound && self.applied >= floor);
        } else if self.needs_snapshot(floor) && replica.is_alone() {
            self.give_up(mark.index, floor);
        }
    }

    /// See [`InstallRequest`].
    fn begin_install(&mut self, covered: Position, holds: Option<Offset>, spares_state: bool) {
        let header = SnapshotHeader { partition: self.partition, covered, cluster: self.cluster };
        let order = InstallRequest { dir: self.dir.clone(), header, holds, spares_state };
        let task =
            self.slot.call_on_thread("install", move |guarded, caller| install(&order, guarded, caller));
        self.call = Some(MachineCall::Install(covered.index, task));
    }

    /// Ends the node, because neither the log nor a snapshot can restore the state, and there is no peer.
    #[cold]
    fn give_up(&mut self, mark: Index, floor: Index) {
        let has = format!(
            "the state machine has the entries up to {}, the log begins at {}",
            self.applied,
            floor.next()
        );
        let (reason, why) = match &self.health {
            MachineHealth::Broken(why) => {
                (RecoveryReason::StateMachine, format!("the state is damaged: {why}"))
            }
            _ if mark < floor => {
                (RecoveryReason::StateMachine, format!("{has}, and no snapshot covers those between"))
            }
            _ if self.is_on_disk() => {
                (RecoveryReason::StateMachine, format!("{has}, and {}", self.useless.1))
            }
            _ => (RecoveryReason::Snapshot, format!("{has}, and {}", self.useless.1)),
        };
        let advice = if floor == Index::ZERO {
            "Start with an empty state"
        } else {
            "Restore the state from a backup"
        };
        self.refuse(reason, format!("{why}. No other replica can help. {advice}"));
    }

    fn installed(&mut self, mark: Index, installed: InstallOutcome) -> Result<()> {
        self.slot.return_to_shard();
        match installed {
            _ if self.is_halted() => {}
            InstallOutcome::Unneeded => self.applied = mark,
            InstallOutcome::Done(end) => {
                (self.applied, self.end, self.health, self.stall) = (mark, end, MachineHealth::Sound, None);
                // A flush replaces the copy of a state on disk.
                self.bytes = if self.is_on_disk() { SNAPSHOT_DUE } else { 0 };
            }
            InstallOutcome::Unusable { why, has_begun } => {
                tracing::warn!(partition = %self.partition, %why, "the state machine needs the log or the snapshot of a peer");
                if has_begun {
                    self.health = MachineHealth::Broken(why.clone());
                }
                self.useless = (mark.max(self.useless.0), why);
                (self.unmarked, self.bytes) = (None, SNAPSHOT_DUE);
            }
            InstallOutcome::Refused(error) => return Err(error),
        }
        Ok(())
    }

    /// Records a peer's snapshot that does not pass the node's `mark`. One at the mark has replaced the node's file.
    pub(super) fn fetched(&mut self, covered: Position, mark: Position) {
        if covered == mark {
            self.useless = Default::default();
        } else {
            self.unmarked = Some(covered);
        }
    }

    /// Records that the entries up to `floor` will not be applied. A stall at one of them ends.
    pub(super) fn skip_to(&mut self, floor: Index) {
        self.stall.take_if(|_| self.applied < floor);
    }

    /// The state that a restore has put into the log, if it is not installed yet. The state machine is empty until then.
    pub(super) fn awaited(&self, replica: &Replica) -> Option<ImportedState> {
        replica.state().imported().filter(|imported| self.end < imported.end)
    }

    /// Gives the entries of a run to an apply thread, which collects the `awaited` state from them.
    #[cold]
    pub(super) fn begin_import(&mut self, run: RecordRun, awaited: ImportedState) {
        let dir = self.dir.clone();
        self.call = Some(MachineCall::Import(self.slot.call_on_thread("install", move |guarded, caller| {
            let ending = caller.ending();
            let taken = caller.with_io(|fg| imported_state::take(fg, (&dir, awaited), &run, guarded, ending));
            taken.map_err(MachineError::StopNode)?
        })));
    }

    fn imported(&mut self, (last, end): (Index, Offset)) {
        (self.applied, self.end) = (last, end);
        if end > Offset::ZERO {
            self.bytes = SNAPSHOT_DUE;
        }
    }

    // --- applying -------------------------------------------------------------------------------------------

    /// The first and the last index and the maximum bytes of the next run, if the state machine can take entries up to
    /// `limit` now.
    pub(super) fn next_run(&self, floor: Index, limit: Index) -> Option<(Index, Index, usize)> {
        let first = self.processed_to().next();
        let limit = self.planned.iter().fold(limit, |limit, (covered, ..)| limit.min(*covered));
        let is_free = self.call.is_none() && self.retry_at.is_none() && self.unchecked.is_none();
        (first <= limit && is_free && !self.is_unavailable(floor)).then(|| match self.slot.runs_on_shard() {
            true => (first, limit, self.pace.bytes()),
            false => (first, limit.min(Index(first.0 + BATCH_ENTRIES_MAX - 1)), BATCH_BYTES_MAX),
        })
    }

    /// Adapts the size of the next run on the shard to the duration of the last one.
    pub(super) fn note_pace(&mut self, took: Duration) {
        self.pace.note(took);
    }

    /// Gives the entries of a run to the apply threads.
    pub(super) fn begin_batch(&mut self, run: RecordRun, now: Monotonic) {
        assert!(run.first == self.applied.next(), "applied without a gap (invariant 5)");
        let (last, bytes, lane) = (run.last, run.bytes, self.slot.lane().clone());
        let task = self.slot.call("apply", move |guarded| {
            let (mut batch, mut results, mut end) = (Vec::new(), Results::default(), Offset::ZERO);
            for record in record::in_pieces(&run.pieces) {
                let (header, _, payload) = record.expect("runs hold verified records");
                batch.extend((header.kind == RecordKind::Data).then(|| Entry::new(&header, payload)));
                end = header.offsets().end;
            }
            results.begin(run.first, run.last);
            batch.iter().try_for_each(Entry::check_format)?;
            guarded.apply(&batch, &mut results)?;
            batch
                .iter()
                .filter(|entry| entry.session.is_some())
                .for_each(|entry| keep_result(&lane, entry, &results));
            Ok((end, results))
        });
        self.call = Some(MachineCall::Apply { last, bytes, since: now, task });
    }

    /// Applies the next entry on the shard. Returns whether further entries may follow. `results` has that of the entry if
    /// it was applied, and is otherwise empty.
    pub(super) fn apply_on_shard(
        &mut self,
        (header, payload): (&RecordHeader, &[u8]),
        results: &mut Results,
        (replica, now): (&Replica, Monotonic),
    ) -> bool {
        let index = header.index;
        if self.stall.is_some() && !self.resumes_at(header, payload) {
            results.begin(index, index.prev());
            return true;
        }
        assert!(index == self.applied.next(), "applied without a gap (invariant 5)");
        results.begin(index, index);
        let machine = self.slot.on_shard_mut().expect("the state machine is on the shard");
        if header.kind == RecordKind::Data
            && let entry = Entry::new(header, payload)
            && let Err(error) = entry.check_format().and_then(|()| machine.apply(&[entry], results))
        {
            results.begin(index, index.prev());
            match self.partition {
                PartitionId::CORE => {
                    self.stall = Some(Box::new(CoreStall::begin(index, error.to_string(), now)))
                }
                _ => self.handle_machine_error("apply", error, replica, now),
            }
            return self.stall.is_some();
        }
        if header.kind == RecordKind::Data && header.session().is_some() {
            keep_result(self.slot.lane(), &Entry::new(header, payload), results);
        }
        (self.applied, self.end, self.put_off) = (index, header.offsets().end, None);
        self.bytes += header.record_bytes() as u64;
        true
    }

    /// Scans the next entry during a stall. Returns whether the state machine resumes with this entry.
    #[cold]
    fn resumes_at(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        let Some(stall) = self.stall.take_if(|stall| stall.ends_with(header, payload)) else { return false };
        tracing::warn!(first = %stall.index(), last = %header.index.prev(), "the consistent core skips these entries");
        let core = self
            .slot
            .on_shard_mut()
            .and_then(|machine| (machine as &mut dyn Any).downcast_mut::<CoreMachine>());
        core.expect("only the consistent core stalls").skip(stall.index());
        // After an update, a start could apply the skipped entries.
        (self.applied, self.bytes) = (header.index.prev(), SNAPSHOT_DUE);
        true
    }

    // --- snapshots ------------------------------------------------------------------------------------------

    /// The last entry that a snapshot covers if it is queued now. A flush also follows a batch that has said "later".
    pub(super) fn covers(&self, purpose: SnapshotPurpose) -> Index {
        match self.call {
            Some(MachineCall::Apply { last, .. })
                if purpose == SnapshotPurpose::Peer || !self.is_on_disk() =>
            {
                last
            }
            _ => self.applied,
        }
    }

    /// Orders a snapshot up to `covered`, which is [`Self::covers`] or a later entry. Returns `None` if it cannot wait for
    /// that entry.
    pub(super) fn order(
        &mut self,
        covered: Index,
        purpose: SnapshotPurpose,
    ) -> Option<CallHandle<CapturedState>> {
        let captured = CallHandle::default();
        if covered == self.covers(purpose) {
            self.make(purpose, captured.clone());
        } else if self.planned.len() < PLANNED_MAX && self.stall.is_none() {
            self.planned.push((covered, purpose, captured.clone()));
        } else {
            return None;
        }
        if purpose == SnapshotPurpose::Restart {
            self.bytes = 0;
        }
        Some(captured)
    }

    #[cold]
    fn make_planned(&mut self) {
        let goes_on = matches!(self.health, MachineHealth::Sound) && self.stall.is_none();
        for (covered, purpose, captured) in std::mem::take(&mut self.planned) {
            if goes_on && (self.applied < covered || self.call.is_some()) {
                self.planned.push((covered, purpose, captured));
                continue;
            } else if goes_on && self.applied == covered {
                self.make(purpose, captured);
            } else {
                captured.put(Err(format!("the state machine has not stopped at entry {covered}")));
            }
            // The end of a call wakes the snapshot that waits, also if the result was made on the shard.
            self.slot.lane().for_snapshots().spawn("snapshot", |_| ());
        }
    }

    fn make(&mut self, purpose: SnapshotPurpose, captured: CallHandle<CapturedState>) {
        if purpose == SnapshotPurpose::Peer || !self.is_on_disk() {
            self.slot.call("snapshot", move |guarded| captured.put(guarded.snapshot().map(Some)));
            return;
        }
        self.flush = Some(self.slot.call("flush", move |guarded| {
            let flushed = guarded.flush();
            let result = flushed.clone().map_err(|error| format!("`flush` has failed: {error}"));
            captured.put(result.map(|()| None));
            flushed
        }));
    }
}

#[inline(never)]
fn keep_result(lane: &Lane, entry: &Entry<'_>, results: &Results) {
    let Applied { partition, position, .. } = entry.applied();
    lane.results().keep(partition, position, results.get(position.index));
}

fn install(
    order: &InstallRequest,
    guarded: &mut GuardedMachine,
    caller: &mut crate::services::CallingThread<'_, '_>,
) -> InstallOutcome {
    if let Err(stop @ (MachineError::StopPartition(_) | MachineError::StopNode(_))) = guarded.check() {
        return InstallOutcome::Refused(stop);
    }
    let ending = caller.ending();
    let installed = caller.with_io(|fg| snapshot_files::install(fg, order, &mut *guarded.machine, ending));
    if matches!(installed, Ok(InstallOutcome::Done(_))) {
        guarded.failure = None;
    }
    installed.unwrap_or_else(|why| InstallOutcome::Refused(MachineError::StopNode(why)))
}
