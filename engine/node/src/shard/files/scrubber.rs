//! [`FileScrubber`]: finds corruption in the files beside the WAL that the next start needs, while the node can still
//! replace them from its memory.
//!
//! A pass checks the shard's small files, and then the marked snapshot of each replica. It follows the settings of the
//! WAL's scrubber: the first pass begins when the WAL is opened, passes begin `scrub.every` apart, and reads are
//! limited to `scrub.rate`. A tick submits at most one operation, and looks at a bounded number of replicas.
//!
//! The scrubber writes nothing itself. It tells the owner of a corrupt file, which replaces the file atomically. It
//! pins nothing either, so a snapshot may be superseded or removed during its check. The check is then abandoned,
//! because a missing file is corruption only as long as the replica's snapshot mark names it.

use super::SmallFileKind;
use super::file_check::{CheckResult, Content, FileCheck};
use super::peer_files::PeerFiles;
use super::small_file::{RETRY_DELAY, SmallFile};
use crate::model::options::Options;
use crate::model::snapshot_format::{SnapshotHeader, SnapshotVerifier};
use crate::replica::{PartitionReplica, snapshot_files};
use crate::shard::open_wal::OpenWal;
use std::time::Duration;
use tidelog_io::{Io, IoClass, IoError, IoTag, Op, Output};
use tidelog_types::{Index, Monotonic, PartitionId};

/// The I/O tag of the scrubber's operations. Its class is that of the small files, whose completions the shard handles
/// in every state of the WAL. [`IoTag`] defines the lower values.
pub(in crate::shard) const SCRUB_TAG: IoTag = IoTag { class: IoClass::Peers, value: 3 };
/// The maximum number of replicas that one tick searches for a snapshot, and the pause after such a search.
const REPLICAS_PER_STEP: usize = 256;
const SEARCH_PAUSE: Duration = Duration::from_millis(1);
/// Opening a file counts against the rate like a read of this size, so that many tiny files do not flood the disk.
const OPEN_COST_BYTES: usize = 16 << 10;

/// The owners of the files that are scrubbed.
pub(in crate::shard) struct FileOwners<'a> {
    pub(in crate::shard) options: &'a Options,
    pub(in crate::shard) peer_files: &'a mut PeerFiles,
    pub(in crate::shard) time_file: &'a mut SmallFile,
    pub(in crate::shard) open: &'a mut OpenWal,
}

impl FileOwners<'_> {
    /// Returns the writer of a small file. The identity file has none, because it belongs to the node.
    fn writer(&mut self, kind: SmallFileKind) -> Option<&mut SmallFile> {
        match kind {
            SmallFileKind::Identity => None,
            SmallFileKind::Peers => Some(&mut self.peer_files.peers),
            SmallFileKind::Addresses => Some(&mut self.peer_files.addresses),
            SmallFileKind::Time => Some(self.time_file),
        }
    }

    /// Whether the snapshot mark of a replica on this shard names this snapshot.
    fn is_marked(&self, header: &SnapshotHeader) -> bool {
        let local = self.open.replicas.running.get(header.partition);
        local.is_some_and(|local| local.replica().log().snapshot() == header.covered)
    }
}

/// The file with which a pass continues.
#[derive(Clone, Copy, Debug, Default)]
enum NextFile {
    /// No pass is in progress.
    #[default]
    NewPass,
    /// The small file at this position in [`SmallFileKind::ALL`].
    Small(usize),
    /// The first snapshot of a partition from this one on.
    Snapshot(PartitionId),
    /// The check of the last file has begun.
    EndOfPass,
}

/// The scrubber of one shard's small files and snapshots.
#[derive(Debug, Default)]
pub(in crate::shard) struct FileScrubber {
    /// The bytes that may be read per second. Zero turns scrubbing off.
    rate: u64,
    next_file: NextFile,
    check: Option<FileCheck>,
    is_in_flight: bool,
    /// The earliest time of the next step.
    next_at: Monotonic,
    pass_started_at: Monotonic,
    /// If the identity file is corrupt, the time of the node's next attempt to replace it.
    replace_identity_at: Option<Monotonic>,
    /// A description of the most recently found corruption.
    last_corruption: String,
}

impl FileScrubber {
    pub(in crate::shard) fn new(options: &Options) -> FileScrubber {
        FileScrubber { rate: options.scrub.rate, ..FileScrubber::default() }
    }

    /// The time of the next step that is not triggered by an I/O completion, while the WAL is open.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        (self.rate > 0 && !self.is_in_flight).then_some(self.next_at)
    }

    pub(in crate::shard) fn last_corruption(&self) -> &str {
        &self.last_corruption
    }

    pub(in crate::shard) fn is_identity_corrupt(&self) -> bool {
        self.replace_identity_at.is_some()
    }

    /// Whether the node should replace the identity file now.
    pub(in crate::shard) fn should_replace_identity(&self, now: Monotonic) -> bool {
        self.replace_identity_at.is_some_and(|at| now >= at)
    }

    /// Records an attempt to replace the identity file.
    pub(in crate::shard) fn on_identity_written(&mut self, now: Monotonic, has_succeeded: bool) {
        self.replace_identity_at = (!has_succeeded).then(|| now.after(RETRY_DELAY));
    }

    /// Handles the completion of the scrubber's operation.
    pub(in crate::shard) fn complete(&mut self, result: Result<Output, IoError>) {
        self.is_in_flight = false;
        if let Some(check) = &mut self.check {
            check.complete(result);
        }
    }

    /// Ends the pass, because the WAL is not open. A new pass begins as soon as the WAL is open again.
    pub(in crate::shard) fn suspend(&mut self, io: &mut dyn Io) {
        (self.next_file, self.next_at) = (NextFile::NewPass, Monotonic(0));
        let Some(check) = &mut self.check else { return };
        check.abandon();
        if !self.is_in_flight
            && let Some(close_op) = check.next_op(&io.buffers())
        {
            self.submit(io, close_op);
        }
    }

    /// Takes the next step of the pass, if one is due.
    pub(in crate::shard) fn run(&mut self, io: &mut dyn Io, now: Monotonic, mut owners: FileOwners<'_>) {
        if let Some(check) = &mut self.check
            && matches!(check.content(), Content::Snapshot(header, _) if !owners.is_marked(header))
        {
            check.abandon();
        }
        // Closing a file does not wait for the rate, because an open file that was removed still occupies its space.
        let is_closing = self.check.as_ref().is_some_and(|check| check.result().is_some());
        if self.deadline().is_none_or(|at| now < at && !is_closing) {
            return;
        }
        if self.check.is_none() {
            self.check = self.next_check(now, &mut owners);
        }
        let Some(op) = self.check.as_mut().and_then(|check| check.next_op(&io.buffers())) else {
            if let Some(check) = self.check.take() {
                self.finish(io, now, &check, &mut owners);
            }
            return;
        };
        let cost_bytes = match &op {
            Op::Open { .. } => OPEN_COST_BYTES,
            Op::Read { buffer, .. } => buffer.len(),
            _ => 0,
        };
        let pause = Duration::from_nanos(cost_bytes as u64 * 1_000_000_000 / self.rate);
        self.next_at = self.next_at.max(now).after(pause);
        self.submit(io, op);
    }

    fn submit(&mut self, io: &mut dyn Io, op: Op) {
        self.is_in_flight = true;
        io.submit(SCRUB_TAG, op);
    }

    /// Begins the check of the next file. Returns `None` if the pass has ended, or if the search must continue later.
    fn next_check(&mut self, now: Monotonic, owners: &mut FileOwners<'_>) -> Option<FileCheck> {
        loop {
            match self.next_file {
                NextFile::NewPass => (self.pass_started_at, self.next_file) = (now, NextFile::Small(0)),
                NextFile::Small(position) => {
                    let Some(&kind) = SmallFileKind::ALL.get(position) else {
                        self.next_file = NextFile::Snapshot(PartitionId(0));
                        continue;
                    };
                    self.next_file = NextFile::Small(position + 1);
                    if owners.writer(kind).map_or(!self.is_identity_corrupt(), |file| file.should_be_intact())
                    {
                        let options = owners.options;
                        let path = options.data_dir.file(kind.stem(), options.shard);
                        return Some(FileCheck::new(path, Content::Small(kind, options.node, Vec::new())));
                    }
                }
                NextFile::Snapshot(first) => return self.next_snapshot_check(now, first, owners),
                NextFile::EndOfPass => {
                    self.next_file = NextFile::NewPass;
                    self.next_at = self.pass_started_at.after(owners.options.scrub.every).max(now);
                    return None;
                }
            }
        }
    }

    fn next_snapshot_check(
        &mut self,
        now: Monotonic,
        first: PartitionId,
        owners: &mut FileOwners<'_>,
    ) -> Option<FileCheck> {
        let mut replicas = owners.open.replicas.running.starting_at(first);
        let found = replicas.by_ref().take(REPLICAS_PER_STEP).find(|(_, local)| has_needed_snapshot(local));
        self.next_file = replicas.next().map_or(NextFile::EndOfPass, |(next, _)| NextFile::Snapshot(next));
        self.next_at = now.after(SEARCH_PAUSE);
        let (partition, local) = found?;
        if local.machine().is_snapshot_corrupt() {
            // The file is not read again. Its replacement may have been abandoned when the WAL was reopened.
            owners.open.snapshots.schedule(partition);
            return None;
        }
        let covered = local.replica().log().snapshot();
        let header = SnapshotHeader { partition, covered, cluster: owners.open.cluster_tag };
        let path = owners.options.data_dir.snapshots(partition).join(snapshot_files::file_name(covered));
        Some(FileCheck::new(path, Content::Snapshot(header, SnapshotVerifier::default())))
    }

    /// Reports a corrupt file to its owner and to the operator.
    fn finish(&mut self, io: &mut dyn Io, now: Monotonic, check: &FileCheck, owners: &mut FileOwners<'_>) {
        let Some(CheckResult::Corrupt(reason)) = check.result() else { return };
        tracing::warn!(file = %check.path().display(), %reason, "scrubber found a corrupt file");
        self.last_corruption = format!("{}: {reason}", check.path().display());
        owners.open.outbox.metrics.corruption_found += 1;
        match *check.content() {
            Content::Small(kind, ..) => match owners.writer(kind) {
                Some(file) => file.replace_corrupt(io),
                None => self.replace_identity_at = Some(now),
            },
            Content::Snapshot(SnapshotHeader { partition, .. }, _) => {
                if let Some(local) = owners.open.replicas.running.touch(partition) {
                    local.on_snapshot_corrupt();
                    owners.open.snapshots.schedule(partition);
                }
            }
        }
    }
}

/// Whether a replica has a snapshot that may be needed. Without a state machine, a snapshot that an earlier process has
/// left is useful only as long as the log continues from it.
fn has_needed_snapshot(local: &PartitionReplica) -> bool {
    let snapshot_mark = local.replica().log().snapshot().index;
    let log_continues = snapshot_mark.next() >= local.replica().watermarks().low_water;
    snapshot_mark > Index::ZERO && (local.machine().applied().is_some() || log_continues)
}
