//! Replicas outside the cluster, on which the rules of a state machine are tried without waiting for the right fault.
//!
//! The *twin* gets each entry in a batch of its own, so the ledger has the state after every entry. It gives snapshots that are
//! read only after further entries. The *copy* installs these, and opens what a crash would leave of another replica.

use crate::files::{self, Image};
use crate::ledger::{RunState, WatchedMachine, lock};
use crate::simulation::Subject;
use std::sync::Arc;
use tidelog::NodeId;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};

pub(crate) const TWIN: NodeId = NodeId(101);
pub(crate) const COPY: NodeId = NodeId(102);
/// The entries from one trial of a snapshot and a flush to the next.
const TRIAL_EVERY: u64 = 128;
/// The number of batches with several entries after which a node's files are opened.
const BATCH_TRIALS: u32 = 8;

pub(crate) struct Spares<S: Subject> {
    twin: WatchedMachine<S>,
    /// `None` until the twin is open.
    is_on_disk: Option<bool>,
    entries: u64,
    records: u64,
    snapshot: Option<(Applied, Snapshot)>,
    batch_trials: u32,
}

impl<S: Subject> Spares<S> {
    pub(crate) fn new(shared: &Arc<RunState<S>>) -> Spares<S> {
        Spares {
            twin: WatchedMachine::new(TWIN, shared),
            is_on_disk: None,
            entries: 0,
            records: 0,
            snapshot: None,
            batch_trials: 0,
        }
    }

    /// Follows a batch that a node has applied.
    pub(crate) fn follow(&mut self, node: NodeId, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        if self.is_on_disk.is_none() {
            self.is_on_disk = Some(self.twin.open()? != Stored::InMemory);
        }
        let (is_on_disk, known) = (self.is_on_disk == Some(true), self.records);
        for entry in batch.iter().filter(|entry| entry.offsets.end.0 > known) {
            self.twin.apply(&[*entry], results)?;
            (self.entries, self.records) = (self.entries + 1, entry.offsets.end.0);
            match self.entries % TRIAL_EVERY {
                8 => self.snapshot = self.twin.snapshot().ok().map(|snapshot| (entry.applied(), snapshot)),
                16 => self.try_snapshot()?,
                24 if is_on_disk => {
                    self.twin.flush()?;
                    self.open_copy(self.image(TWIN, true), self.records, "after a power cut")?;
                }
                _ => {}
            }
        }
        if is_on_disk && batch.len() > 1 && self.batch_trials < BATCH_TRIALS {
            self.batch_trials += 1;
            self.open_copy(
                self.image(node, false),
                0,
                "after a kill that followed a batch of several entries",
            )?;
        }
        Ok(())
    }

    /// Installs the snapshot as a restore does: at a position of another cluster.
    fn try_snapshot(&mut self) -> Result<()> {
        let Some((mut at, mut snapshot)) = self.snapshot.take() else { return Ok(()) };
        at.cluster = !at.cluster;
        let (mut copy, stored) = self.open_copy(Image::new(), 0, "without files")?;
        copy.install(at, &mut snapshot)?;
        if stored == Stored::InMemory {
            return Ok(());
        }
        copy.flush()?;
        let image = self.image(COPY, true);
        drop(copy);
        if self.open_copy(image, at.end.0, "after `install`, `flush` and a power cut")?.1 != Stored::At(at) {
            let why =
                "`install` must store the position that it is given, and not one from inside the snapshot";
            return Err(MachineError::StopNode(why.into()));
        }
        Ok(())
    }

    /// The files that a crash of a replica would leave now, with the paths of the copy.
    fn image(&self, node: NodeId, loses_power: bool) -> Image {
        let files = lock(&self.twin.shared.files);
        let moved = files.image(node).into_iter().filter_map(|(path, (present, synced))| {
            let left = if loses_power { synced } else { present };
            Some((files.dir(COPY).join(path.strip_prefix(files.dir(node)).ok()?), (left, Vec::new())))
        });
        moved.collect()
    }

    fn open_copy(&self, image: Image, flushed: u64, last_end: &str) -> Result<(WatchedMachine<S>, Stored)> {
        let shared = &self.twin.shared;
        let dir = lock(&shared.files).dir(COPY);
        drop(std::fs::remove_dir_all(&dir));
        files::restore(&dir, &image)?;
        lock(&shared.ledger)
            .nodes
            .insert(COPY, crate::ledger::MachineRecord { end: None, flushed, last_end: last_end.into() });
        let mut copy = WatchedMachine::new(COPY, shared);
        copy.open().map(|stored| (copy, stored))
    }
}
