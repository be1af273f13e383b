//! Taking a backup.
//!
//! 1. One snapshot of the consistent core gives the logs and the keys.
//! 2. Each partition is compared with the files that the destination has of it, and a cursor holds the records that are missing.
//! 3. Each partition gives its state machine's snapshot, then its end and its cursors, and then the missing records.
//! 4. The manifest is written.

use crate::holds::{self, BackupCursors};
use crate::manifest::{BackupFile, Chunk, Manifest, SavedLog, SavedPartition, SavedState, Summary};
use crate::remote::{RemotePartition, VerifiedEntry};
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, each};
use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::pin::pin;
use std::time::Duration;
use tidelog_client::{Client, LogInfo, LogState, Target};
use tidelog_metadata::Core;
use tidelog_protocol::{Bounds, Export, InvalidReason, RequestError, Start};
use tidelog_types::{Control, Era, Fence, Monotonic, Offset, Offsets, PartitionId, RecordHeader, RecordKind};

/// A chunk ends with the read that brings it to this size.
const CHUNK_BYTES: usize = 8 << 20;
/// The bytes of one read. The node's appends wait while it verifies them.
const READ_BYTES: u32 = 512 << 10;
/// The most files of a partition that are being made or written.
const WRITES_MAX: usize = 3;
/// The most attempts at a snapshot whose leader changes, and at a cursor that retention overtakes.
const ATTEMPTS_MAX: u32 = 8;

/// The result of a backup.
#[derive(Clone, Debug, Serialize)]
pub struct BackupOutcome {
    /// The new backup.
    #[serde(flatten)]
    pub summary: Summary,
    /// The bytes of the files that this call has written, without the manifest.
    pub new_bytes: u64,
    /// The logs that were skipped, or were being deleted or restored, and are not in the backup.
    pub left_out: Vec<String>,
}

/// Takes a backup that has every record which was acknowledged before this call. `began_ms` is the time since 1970,
/// `rate` the most bytes to read in a second, and `skipped` the names of the logs to leave out.
///
/// # Errors
/// If a partition or the store fails. There is no new backup then, but the next call uses the files of this one.
pub async fn create(
    client: &Client,
    store: &Store,
    began_ms: u64,
    rate: Option<NonZeroU64>,
    skipped: &[String],
    progress: &dyn Progress,
) -> Result<BackupOutcome> {
    let (holds, new_bytes, read_at) =
        (BackupCursors::new(store.destination()), Cell::new(0), Cell::new(Monotonic(0)));
    let backup = Backup { client, store, progress, holds, new_bytes, rate, read_at };
    let created = match select(pin!(backup.run(began_ms, skipped)), pin!(backup.holds.renew(client))).await {
        Either::Left((created, _)) => created,
    };
    backup.holds.release_all().await;
    created
}

struct Backup<'a> {
    client: &'a Client,
    store: &'a Store,
    progress: &'a dyn Progress,
    holds: BackupCursors,
    new_bytes: Cell<u64>,
    rate: Option<NonZeroU64>,
    /// The time from which the rate allows the next read.
    read_at: Cell<Monotonic>,
}

/// A partition whose missing records are held.
struct HeldPartition {
    remote: RemotePartition,
    dir: String,
    bounds: Bounds,
    /// The chunks in the store whose records the partition still has, by their first offsets.
    chunks: BTreeMap<Offset, Chunk>,
    /// The snapshot of the last backup, if no record has followed it.
    state: Option<SavedState>,
    /// An estimate of the bytes to copy.
    bytes: u64,
}

impl HeldPartition {
    /// Returns the stored chunk with which the backup goes on at `next`. Only the first one may begin earlier.
    fn chunk_at(&self, next: Offset, is_first: bool) -> Option<&Chunk> {
        let before = self.chunks.range(if is_first { Offset::ZERO } else { next }..=next);
        before.map(|(_, chunk)| chunk).rfind(|chunk| chunk.offsets.end > next)
    }

    fn first_missing(&self) -> Offset {
        let first = self.chunk_at(self.bounds.start, true);
        let stored = std::iter::successors(first, |chunk| self.chunk_at(chunk.offsets.end, false));
        stored.last().map_or(self.bounds.start, |chunk| chunk.offsets.end)
    }

    /// Fails if the partition has gone on in another era, because it may then have lost records that are copied.
    fn check_era(&self, era: Era) -> Result<()> {
        let why = || format!("{} was recovered during the backup: run it again", self.remote.subject);
        if era == self.bounds.era { Ok(()) } else { Err(Error::Refused(why())) }
    }
}

impl Backup<'_> {
    async fn run(&self, began_ms: u64, skipped: &[String]) -> Result<BackupOutcome> {
        let last = self.store.numbers().await?.pop_last().unwrap_or(0);
        let before = self.store.manifest_if_whole(last).await?;
        let (core, taken) = self.read_core().await?;
        let cluster = format!("{:08x}", taken.cluster);
        // The newest backup of a destination is the one that is restored, so a new, empty cluster must not add one.
        if let Some(Manifest { cluster, cluster_name, .. }) =
            before.as_ref().filter(|it| it.cluster != cluster)
        {
            let destination = self.store.destination();
            return Err(Error::Refused(format!(
                "{destination} has the backups of another cluster, {cluster_name:?} ({cluster}): give this one a destination of its own"
            )));
        }
        let before: BTreeMap<_, _> =
            before.iter().flat_map(Manifest::partitions).map(|it| (&it.dir, it)).collect();
        let cluster_name = self.cluster_name(&core).await;
        let is_served = |log: &&LogInfo| {
            !skipped.contains(&log.name) && log.state != LogState::Deleting && !log.settings.is_restoring()
        };
        let (served, mut left_out): (Vec<_>, Vec<_>) = core.map().logs().partition(is_served);
        if served.is_empty() && left_out.iter().any(|log| log.settings.is_restoring()) {
            return Err(Error::Refused(
                "the cluster is being restored: let `tidelog restore` end first".into(),
            ));
        }

        let partitions = served
            .iter()
            .flat_map(|log| RemotePartition::all_of(self.client, log).zip(0u32..).map(|it| (log.id, it)));
        let holding = partitions.map(async |(log, (remote, number))| {
            let dir = format!("{cluster}/{log}/{number}");
            unless_deleted(repeat(is_overtaken, || self.hold(&remote, &dir, before.get(&dir).copied())).await)
        });
        let held = each(REQUESTS_MAX, holding).await?;
        self.progress.stage("copying", held.iter().flatten().map(|held| held.bytes).sum());
        let saving = held.iter().map(async |held| match held {
            Some(held) => {
                let fed = core.map().held(held.remote.id).is_some_and(|it| it.machines.fed);
                unless_deleted(self.save(held, fed).await)
            }
            None => Ok(None),
        });
        let (mut saved, mut logs) = (each(COPIES_MAX, saving).await?.into_iter(), Vec::new());
        for log @ &LogInfo { replicas, settings, .. } in served {
            let partitions = Vec::from_iter(saved.by_ref().take(log.partitions.len() as usize));
            match partitions.into_iter().collect() {
                Some(partitions) => {
                    logs.push(SavedLog { name: log.name.clone(), replicas, settings, partitions })
                }
                None => left_out.push(log),
            }
        }

        let (keys, era) = (self.save_keys(&core, &cluster).await?, taken.generation.era());
        let manifest =
            Manifest { number: last.saturating_add(1), cluster, cluster_name, began_ms, era, keys, logs };
        self.store.publish(&manifest).await?;
        let left_out = left_out.into_iter().map(|log| log.name.clone()).collect();
        Ok(BackupOutcome { summary: manifest.summary(), new_bytes: self.new_bytes.get(), left_out })
    }

    /// Returns a state of the core that has every acknowledged command, and the header of its pieces.
    async fn read_core(&self) -> Result<(Core, RecordHeader)> {
        let remote = RemotePartition::core(self.client);
        let end = remote.read(Start::End, None, 1).await?.bounds.end;
        let pieces: Vec<_> = repeat(is_lost, || remote.snapshot(end).try_collect()).await?;
        let bytes = Vec::from_iter(pieces.iter().map(|(_, piece)| piece.payload())).concat();
        let mut core = Core::default();
        let other =
            |error| Error::Refused(format!("{error}: take the backup with the version that the nodes run"));
        core.restore(&mut &bytes[..]).map_err(other)?;
        Ok((core, pieces[0].1.header))
    }

    /// Asks all nodes with replicas, because any may be down. The name is only for people, so a backup can do without it.
    async fn cluster_name(&self, core: &Core) -> String {
        let nodes = BTreeSet::from_iter(core.map().all().flat_map(|(_, held)| held.members.all()));
        let ask = |node| self.client.status_from(Target::Node(node), PartitionId::CORE);
        let mut answers = FuturesUnordered::from_iter(nodes.into_iter().map(ask));
        while let Some(answer) = answers.next().await {
            if let Some(status) = answer.ok().filter(|status| !status.cluster_name.is_empty()) {
                return status.cluster_name;
            }
        }
        String::new()
    }

    async fn save_keys(&self, core: &Core, cluster: &str) -> Result<BackupFile> {
        let keys =
            postcard::to_allocvec(&Vec::from_iter(core.unleased_keys())).expect("keys are lists of bytes");
        let file = BackupFile::new(&format!("{cluster}/core/keys-{}", core.keys_version()), &keys);
        if !self.store.files(&format!("{cluster}/core")).await?.contains(&file) {
            self.write(&file, keys.into()).await?;
        }
        Ok(file)
    }

    async fn hold(
        &self,
        remote: &RemotePartition,
        dir: &str,
        before: Option<&SavedPartition>,
    ) -> Result<HeldPartition> {
        let files = self.store.files(dir).await?;
        let first = remote.read(Start::First, None, 1).await?;
        let bounds = Bounds { start: first.offsets.start, ..first.bounds };
        // The last backup is of one history, so its last entry speaks for all of it.
        let before = match before.and_then(|it| it.chunks.last()) {
            Some(last) if has_chunk(remote, last, bounds).await? => before,
            _ => None,
        };
        let state = before.and_then(|it| it.state.clone());
        let state =
            state.filter(|it| it.end == bounds.end && it.pieces.iter().all(|piece| files.contains(piece)));
        let chunks = shared_chunks(remote, &files, before, bounds).await?;
        let held = HeldPartition { remote: remote.clone(), dir: dir.into(), bounds, chunks, state, bytes: 0 };
        let missing = held.first_missing();
        self.holds.hold(remote, missing).await?;
        let cursors = remote.describe().await?.cursors;
        Ok(HeldPartition {
            bytes: cursors.iter().find(|it| it.offset == missing).map_or(0, |it| it.bytes),
            ..held
        })
    }

    /// `fed` says that the partition feeds a state machine. Its leader may not know that yet.
    async fn save(&self, held: &HeldPartition, fed: bool) -> Result<SavedPartition> {
        let remote = &held.remote;
        let state = match &held.state {
            Some(state) => Some(state.clone()),
            None => repeat(is_lost, || self.save_state(held)).await?,
        };
        if fed && state.is_none() && held.bounds.end > Offset::ZERO {
            return Err(Error::Refused(format!(
                "{} feeds a state machine, and its leader runs none: run the backup again",
                remote.subject
            )));
        }
        let mut now = remote.describe().await?;
        held.check_era(now.bounds.era)?;
        let bounds = Bounds { start: held.bounds.start, ..now.bounds };
        now.cursors.retain(|cursor| !cursor.name.as_str().starts_with(holds::PREFIX));
        let tokens = remote.export(bounds.end, Export::Tokens).await?;
        let cursor_tokens = tokens
            .iter()
            .filter_map(|it| match it.header.control() {
                Control::Cursor { name, token, .. } => Some((name.unpack(), token)),
                _ => None,
            })
            .collect();
        let tokens = tokens
            .iter()
            .filter_map(|it| it.header.fence())
            .chain(now.writer_token.map(Fence::writer))
            .collect();

        let parts = stream::try_unfold(bounds.start, async |next| {
            let (chunk, content) = match held.chunk_at(next, next == bounds.start) {
                _ if next >= bounds.end => return Ok(None),
                Some(stored) => (stored.clone(), None),
                None => {
                    let end = held.chunks.range(next..).next().map_or(bounds.end, |(first, _)| *first);
                    self.read_chunk(held, Offsets { start: next, end })
                        .await
                        .map(|(it, bytes)| (it, Some(bytes)))?
                }
            };
            let end = chunk.offsets.end;
            self.holds.advance(remote.id, end);
            Ok(Some(((chunk, content), end)))
        });
        let stored = parts.map_ok(async |(chunk, content): (Chunk, _)| match content {
            Some(content) => self.write(&chunk.file, content).await.map(|()| chunk),
            None => Ok(chunk),
        });
        let chunks = stored.try_buffered(WRITES_MAX).try_collect().await?;
        self.holds.release(remote).await?;
        let saved = SavedPartition {
            dir: held.dir.clone(),
            bounds,
            tokens,
            cursors: now.cursors,
            cursor_tokens,
            chunks,
            state,
        };
        if saved.is_whole() { Ok(saved) } else { Err(remote.bad_answer()) }
    }

    /// Reads the data entries that have the first of the `wanted` records.
    async fn read_chunk(&self, held: &HeldPartition, wanted: Offsets) -> Result<(Chunk, Bytes)> {
        let remote = &held.remote;
        let read = |from: Offset| remote.read(from.into(), Some(wanted.end), READ_BYTES);
        let mut content = Vec::with_capacity(CHUNK_BYTES + READ_BYTES as usize);
        let (mut ends, mut sent) = (None::<(Offset, RecordHeader)>, Some(read(wanted.start)));
        'chunk: while let Some(answer) = sent {
            let answer = answer.await?;
            held.check_era(answer.bounds.era)?;
            let (bytes, next) = (answer.records.iter().map(Bytes::len).sum::<usize>(), answer.offsets.end);
            self.pace(bytes).await;
            let goes_on =
                next < wanted.end && content.len() + bytes < CHUNK_BYTES && !answer.offsets.is_empty();
            sent = goes_on.then(|| read(next));
            for entry in remote.entries(answer) {
                let VerifiedEntry { header, bytes } = entry?;
                match ends {
                    _ if header.kind != RecordKind::Data => continue,
                    Some((_, last)) if last.generation.era() != header.generation.era() => break 'chunk,
                    Some((_, last)) if last.offsets().end != header.offset => return Err(remote.bad_answer()),
                    _ => ends.get_or_insert((header.offset, header)).1 = header,
                }
                content.extend_from_slice(&bytes);
            }
        }
        let (start, last) =
            ends.filter(|(_, last)| last.offsets().end > wanted.start).ok_or_else(|| remote.bad_answer())?;
        Ok((Chunk::new(&held.dir, start, &last, &content), content.into()))
    }

    /// Returns `None` if the partition has no state machine, or has never had a record.
    async fn save_state(&self, held: &HeldPartition) -> Result<Option<SavedState>> {
        if held.bounds.end == Offset::ZERO {
            return Ok(None);
        }
        let pieces = held.remote.snapshot(held.bounds.end).map_ok(
            async |(number, VerifiedEntry { header, bytes })| {
                self.pace(bytes.len()).await;
                let file = BackupFile::new(
                    &format!("{}/state-{}-{:016x}-{number}", held.dir, header.offset, header.index.0),
                    &bytes,
                );
                self.write(&file, bytes).await.map(|()| (header, file))
            },
        );
        match pieces.try_buffered(WRITES_MAX).try_collect::<(Vec<RecordHeader>, Vec<BackupFile>)>().await {
            Ok((headers, pieces)) => {
                Ok(Some(SavedState { end: headers[0].offset, time_ms: headers[0].timestamp.0, pieces }))
            }
            Err(error) if is_invalid(&error, InvalidReason::NoStateMachine) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write(&self, file: &BackupFile, content: Bytes) -> Result<()> {
        self.store.put(file, content).await?;
        self.new_bytes.update(|bytes| bytes + file.bytes());
        self.progress.moved(file.bytes());
        Ok(())
    }

    /// Waits until the rate allows for the bytes that were just read.
    async fn pace(&self, bytes: usize) {
        let (Some(rate), cluster) = (self.rate, self.client.cluster()) else { return };
        let (clock, share) =
            (cluster.backend().clock(), Duration::from_secs_f64(bytes as f64 / rate.get() as f64));
        self.read_at.update(|at| at.after(share).max(clock.now()));
        clock.sleep(self.read_at.get().since(clock.now())).await;
    }
}

/// Whether the partition has the last entry of a chunk, and so the history that leads to it. A recovery or an older copy of a
/// data directory may have given its offsets to new records, the latter even within one era.
async fn has_chunk(remote: &RemotePartition, chunk: &Chunk, bounds: Bounds) -> Result<bool> {
    let end = chunk.offsets.end;
    if end <= bounds.start || end > bounds.end {
        return Ok(false);
    }
    let entry =
        remote.entries(remote.read(Offset(end.0 - 1).into(), Some(end), 1).await?).next().transpose()?;
    Ok(entry.is_some_and(|entry| chunk.ends_with(&entry.header)))
}

/// Returns the longest chunk at each offset among those that are part of the partition, as those of `checked` are.
async fn shared_chunks(
    remote: &RemotePartition,
    files: &BTreeSet<BackupFile>,
    checked: Option<&SavedPartition>,
    bounds: Bounds,
) -> Result<BTreeMap<Offset, Chunk>> {
    let checked = BTreeSet::from_iter(checked.iter().flat_map(|it| &it.chunks).map(|chunk| &chunk.file));
    let mut chunks = Vec::new();
    for chunk in files.iter().filter_map(Chunk::of).filter(|chunk| chunk.offsets.end > bounds.start) {
        if checked.contains(&chunk.file) || has_chunk(remote, &chunk, bounds).await? {
            chunks.push(chunk);
        }
    }
    chunks.sort_by_key(|chunk| chunk.offsets.end);
    Ok(chunks.into_iter().map(|chunk| (chunk.offsets.start, chunk)).collect())
}

async fn repeat<T, F: Future<Output = Result<T>>>(
    is_retryable: fn(&Error) -> bool,
    attempt: impl Fn() -> F,
) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(error) if is_retryable(&error) => {}
            ended => return ended,
        }
    }
    attempt().await
}

fn is_invalid(error: &Error, expected: InvalidReason) -> bool {
    matches!(error.refusal(), Some(RequestError::Invalid { reason, .. }) if *reason == expected)
}

/// Whether a node no longer has the snapshot that was being read.
fn is_lost(error: &Error) -> bool {
    is_invalid(error, InvalidReason::Other)
}

fn is_overtaken(error: &Error) -> bool {
    matches!(error.refusal(), Some(RequestError::Truncated { .. }))
}

fn unless_deleted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.refusal() == Some(&RequestError::LogDeleted) => Ok(None),
        result => result.map(Some),
    }
}
