//! Shadow replicas, which run outside the cluster. They exercise the state machine's contract directly, so that a bug
//! is found without waiting for the right fault to occur.
//!
//! The *twin* applies each entry in a batch of its own, so the checker has a reference state after every entry. It also
//! takes snapshots, which are read only after it has applied further entries. The *copy* installs those snapshots, and
//! opens the files that a crash of another replica would leave.

use crate::checked_machine::{CheckedMachine, RunState};
use crate::checker::{COPY_NODE, MachineStatus, TWIN_NODE};
use crate::files::{self, DiskImage};
use crate::lock;
use crate::subject::Subject;
use std::sync::{Arc, Mutex};
use tidelog::NodeId;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};

/// The snapshot check and the flush check each run once per this many entries. Within each interval, the twin takes a
/// snapshot after entry 8, the copy installs it after entry 16, and the twin flushes after entry 24.
const CHECK_INTERVAL_ENTRIES: u64 = 128;
/// How many times a node's files are copied and opened after it has applied a batch of several entries.
const BATCH_CHECKS_MAX: u32 = 8;

/// The shadow replicas of a run, which all nodes feed with their batches. `None` once they have stopped.
pub(crate) type SharedShadows<S> = Arc<Mutex<Option<ShadowReplicas<S>>>>;

/// Passes a batch that `node` has applied to the shadow replicas, and stops them if they fail.
pub(crate) fn feed<S: Subject>(
    shared: &SharedShadows<S>,
    node: NodeId,
    batch: &[Entry<'_>],
    results: &mut Results,
) {
    let Some(mut shadows) = lock(shared).take() else { return };
    match shadows.on_batch_applied(node, batch, results) {
        Ok(()) => *lock(shared) = Some(shadows),
        // Shadow replicas cannot wait for a retry, so the run continues without them.
        Err(MachineError::RetryAfter(_)) => {}
        Err(error) => {
            lock(&shadows.twin.shared.checker).report_violation(format!("a replica has failed: {error}"))
        }
    }
}

pub(crate) struct ShadowReplicas<S: Subject> {
    twin: CheckedMachine<S>,
    /// Whether the state machine keeps its state on disk. `None` until the twin is open.
    is_on_disk: Option<bool>,
    /// The numbers of entries and of records that the twin has applied.
    entries: u64,
    records: u64,
    /// The twin's snapshot that the copy has not installed yet.
    snapshot: Option<(Applied, Snapshot)>,
    /// The number of checks so far that count against [`BATCH_CHECKS_MAX`].
    batch_checks: u32,
}

impl<S: Subject> ShadowReplicas<S> {
    pub(crate) fn new(shared: &Arc<RunState<S>>) -> ShadowReplicas<S> {
        ShadowReplicas {
            twin: CheckedMachine::new(TWIN_NODE, shared),
            is_on_disk: None,
            entries: 0,
            records: 0,
            snapshot: None,
            batch_checks: 0,
        }
    }

    /// Replays a batch that `node` has applied, and runs the checks that are due.
    fn on_batch_applied(&mut self, node: NodeId, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        if self.is_on_disk.is_none() {
            self.is_on_disk = Some(self.twin.open()? != Stored::InMemory);
        }
        let is_on_disk = self.is_on_disk == Some(true);
        let applied_records = self.records;
        for entry in batch.iter().filter(|entry| entry.offsets.end.0 > applied_records) {
            self.twin.apply(&[*entry], results)?;
            (self.entries, self.records) = (self.entries + 1, entry.offsets.end.0);
            match self.entries % CHECK_INTERVAL_ENTRIES {
                8 => self.snapshot = self.twin.snapshot().ok().map(|snapshot| (entry.applied(), snapshot)),
                16 => self.check_snapshot()?,
                24 if is_on_disk => {
                    self.twin.flush()?;
                    self.open_copy(self.crash_image(TWIN_NODE, true), self.records, "after a power cut")?;
                }
                _ => {}
            }
        }
        if is_on_disk && batch.len() > 1 && self.batch_checks < BATCH_CHECKS_MAX {
            self.batch_checks += 1;
            self.open_copy(
                self.crash_image(node, false),
                0,
                "after a kill that followed a batch of several entries",
            )?;
        }
        Ok(())
    }

    /// Installs the twin's snapshot on the copy the way a restore does, that is, at a position that belongs to another
    /// cluster.
    fn check_snapshot(&mut self) -> Result<()> {
        let Some((mut at, mut snapshot)) = self.snapshot.take() else { return Ok(()) };
        at.cluster = !at.cluster;
        let (mut copy, stored) = self.open_copy(DiskImage::new(), 0, "without files")?;
        copy.install(at, &mut snapshot)?;
        if stored == Stored::InMemory {
            return Ok(());
        }
        copy.flush()?;
        let image = self.crash_image(COPY_NODE, true);
        drop(copy);
        if self.open_copy(image, at.end.0, "after `install`, `flush` and a power cut")?.1 != Stored::At(at) {
            let reason =
                "`install` must store the position that it is given, and not one from inside the snapshot";
            return Err(MachineError::StopNode(reason.into()));
        }
        Ok(())
    }

    /// Returns the files that a crash of `node` would leave right now, with their paths moved to the copy's directory.
    fn crash_image(&self, node: NodeId, loses_power: bool) -> DiskImage {
        let files = lock(&self.twin.shared.files);
        let relocated = files.image(node).into_iter().filter_map(|(path, (current, synced))| {
            let surviving = if loses_power { synced } else { current };
            Some((
                files.dir(COPY_NODE).join(path.strip_prefix(files.dir(node)).ok()?),
                (surviving, Vec::new()),
            ))
        });
        relocated.collect()
    }

    /// Opens a new copy on the files of `image`. The checker requires its state to reflect at least `flushed` records.
    /// `last_exit` describes the simulated crash in error messages.
    fn open_copy(
        &self,
        image: DiskImage,
        flushed: u64,
        last_exit: &str,
    ) -> Result<(CheckedMachine<S>, Stored)> {
        let shared = &self.twin.shared;
        let dir = lock(&shared.files).dir(COPY_NODE);
        drop(std::fs::remove_dir_all(&dir));
        files::restore(&dir, &image)?;
        lock(&shared.checker)
            .nodes
            .insert(COPY_NODE, MachineStatus { end: None, flushed, last_exit: last_exit.into() });
        let mut copy = CheckedMachine::new(COPY_NODE, shared);
        copy.open().map(|stored| (copy, stored))
    }
}
