//! Copies one partition into a backup. [`crate::create`] calls the steps in order.
//!
//! The name of a chunk has the fingerprints of its last entry and of the entry before its first, so chunks form chains.
//! A copy reuses the chains that match the partition's history, and reads only the remaining ranges.

use crate::carried::SetCopy;
use crate::chain::{Chains, Tip};
use crate::file::{BackupFile, Chunk, Fingerprint};
use crate::holds::Holds;
use crate::manifest::{SavedPartition, SavedState};
use crate::remote::{RemotePartition, VerifiedEntry};
use crate::uploader::{CHUNK_BYTES, Uploader};
use crate::{Error, Result};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use tidelog_client::internal::PageFetcher;
use tidelog_protocol::{Bounds, Export, InvalidReason};
use tidelog_types::{Control, Offset, Offsets, RecordHeader, RecordKind, RecoveryEpoch};

/// The size of one read. It is limited because the node's appends wait while the node verifies the bytes.
const READ_BYTES: u32 = 512 << 10;
/// The maximum number of files of one partition that are being built or uploaded concurrently.
const WRITES_MAX: usize = 3;

/// The state of copying one partition.
pub(crate) struct PartitionCopy<'a> {
    pub(crate) remote: RemotePartition,
    uploader: &'a Uploader<'a>,
    /// The partition's part of the manifest. Each step fills in some of its fields.
    pub(crate) saved: SavedPartition,
    /// The carried set of a compacted log. The chunks then begin at its end, which is `saved.bounds.start`.
    set: Option<SetCopy>,
    /// The offset ranges that the destination already has, latest first.
    stored_ranges: Vec<Offsets>,
    /// The end offset and the size of each chunk in these ranges.
    stored_chunks: Vec<(Offset, u64)>,
    /// For each offset at which a new chunk may have to begin, the fingerprint of the entry before that offset.
    fingerprints: RefCell<BTreeMap<Offset, Fingerprint>>,
    /// An estimate of the bytes to copy.
    pub(crate) missing_bytes: u64,
}

impl<'a> PartitionCopy<'a> {
    /// Starts the copy by comparing the partition with the `files` in its backup directory. `last_backup` is the
    /// partition's most recent backup for the same recipients.
    pub(crate) async fn begin(
        uploader: &'a Uploader<'a>,
        remote: RemotePartition,
        dir: String,
        files: &BTreeSet<BackupFile>,
        last_backup: Option<&SavedPartition>,
    ) -> Result<PartitionCopy<'a>> {
        let chains = Chains::new(files);
        let mut bounds = remote.bounds().await?;
        let set = SetCopy::begin(uploader, &remote, bounds, files).await?;
        bounds.start = set.as_ref().map_or(bounds.start, SetCopy::end);
        let saved = SavedPartition { dir, bounds, ..SavedPartition::default() };
        let mut copy = PartitionCopy {
            remote,
            uploader,
            saved,
            set,
            stored_ranges: Vec::new(),
            stored_chunks: Vec::new(),
            fingerprints: RefCell::default(),
            missing_bytes: 0,
        };
        for tip @ (end, fingerprint) in chains.tips().take_while(|(end, _)| *end > bounds.start) {
            // Skip a chain that ends beyond the partition or overlaps an accepted range, or that is from another
            // history.
            if end > copy.stored_ranges.last().map_or(bounds.end, |next_range| next_range.start)
                || !copy.contains_entry(tip).await?
            {
                continue;
            }
            let chunks = Vec::from_iter(chains.walk_back(tip, bounds.start));
            let (start, previous_fingerprint) =
                chunks.last().map_or(tip, |first| (first.offsets.start, first.previous));
            // A new chunk before this chain must end with the entry that the chain's first chunk refers to.
            if start <= bounds.start || copy.contains_entry((start, previous_fingerprint)).await? {
                copy.stored_ranges.push(Offsets { start, end });
                copy.fingerprints.get_mut().insert(end, fingerprint);
                copy.stored_chunks.extend(chunks.iter().map(|chunk| (chunk.offsets.end, chunk.file.bytes())));
            }
        }
        if let Some(last_backup) = last_backup.filter(|it| it.bounds.recovery_epoch == bounds.recovery_epoch)
        {
            // If the last backup belongs to the same history, its snapshot can be reused, provided that all its files
            // still exist.
            if copy.fingerprint_before(last_backup.bounds.end) == last_backup.last
                && last_backup.last != Fingerprint::default()
            {
                copy.saved.state =
                    last_backup.state.clone().filter(|it| it.chunks.iter().all(|file| files.contains(file)));
            }
            // The last backup's final entry may have been trimmed by now, so take its fingerprint from that backup's
            // manifest. Only a point-in-time restore follows this fingerprint.
            copy.fingerprints.get_mut().entry(last_backup.bounds.end).or_insert(last_backup.last);
        }
        Ok(copy)
    }

    /// Whether the partition contains the entry at the given tip, and therefore the history that leads to it. The
    /// offset alone does not prove this, because it may belong to a different record after a disaster recovery, or
    /// after a restart from an older copy of a data directory. The latter does not even change the recovery epoch.
    async fn contains_entry(&self, (end, fingerprint): Tip) -> Result<bool> {
        let response = match self.remote.read(Offset(end.0 - 1).into(), Some(end), /* bytes_max */ 1).await {
            Err(error) if error.is_trimmed() => return Ok(false),
            response => response?,
        };
        let entry = self.remote.entries(response).next().transpose()?;
        Ok(entry.is_some_and(|entry| {
            Fingerprint::from_entry(&entry.header, &self.uploader.public_keys()) == fingerprint
        }))
    }

    /// Returns the fingerprint of the entry that ends at `end`, or the default fingerprint if that entry is unknown.
    fn fingerprint_before(&self, end: Offset) -> Fingerprint {
        self.fingerprints.borrow().get(&end).copied().unwrap_or_default()
    }

    /// Returns the first range of offsets at or after `from` that is missing from the destination.
    fn missing_from(&self, from: Offset) -> Offsets {
        let ascending_ranges = self.stored_ranges.iter().rev();
        let start = ascending_ranges
            .clone()
            .fold(from, |offset, range| if range.start <= offset { offset.max(range.end) } else { offset });
        Offsets {
            start,
            end: ascending_ranges
                .map(|range| range.start)
                .find(|offset| *offset > start)
                .unwrap_or(self.saved.bounds.end),
        }
    }

    /// Fails if the partition has moved to another recovery epoch, because it may then have lost records that were
    /// already copied.
    fn check_recovery_epoch(&self, recovery_epoch: RecoveryEpoch) -> Result<()> {
        let reason = || {
            format!(
                "{} went through a disaster recovery during the backup: run the backup again",
                self.remote.subject
            )
        };
        if recovery_epoch == self.saved.bounds.recovery_epoch {
            Ok(())
        } else {
            Err(Error::Rejected(reason()))
        }
    }

    /// Sets a hold that protects the missing records from trimming, which fixes the backup's start offset. If there is
    /// no room for a hold, the copy continues without one, and a trim then restarts the backup.
    pub(crate) async fn acquire_hold(&mut self, holds: &Holds) -> Result<()> {
        let first_missing = self.set.as_ref().and_then(SetCopy::first_missing);
        let from = first_missing.unwrap_or(self.missing_from(self.saved.bounds.start).start);
        if let Some(Bounds { start, .. }) = holds.try_hold(&self.remote, from).await? {
            self.saved.bounds.start = start.max(self.saved.bounds.start);
            self.set = self.set.take().and_then(|set| set.trimmed_to(start));
        }
        Ok(())
    }

    /// Saves the partition's cursors, except for holds. The bytes that this backup's own hold retains are the estimate
    /// of the bytes to copy.
    pub(crate) async fn read_cursors(&mut self, holds: &Holds) -> Result<()> {
        let mut cursors = self.remote.cursors().await?;
        self.missing_bytes = cursors.iter().find(|it| it.name == holds.name()).map_or(0, |it| it.bytes);
        cursors.retain(|cursor| !cursor.name.is_hold());
        self.saved.cursors = cursors;
        Ok(())
    }

    /// Copies the state machine's snapshot, unless no record was appended after the last backup's snapshot.
    /// `has_state_machine` is set if the partition is known to feed a state machine, which its leader may not know yet.
    pub(crate) async fn copy_state(&mut self, has_state_machine: bool) -> Result<()> {
        let remote = &self.remote;
        let uploader = self.uploader;
        let end = self.remote.bounds().await?.end;
        if end == self.saved.state.as_ref().map_or(Offset::ZERO, |state| state.end) {
            return Ok(());
        }
        let upload_snapshot_chunk = async |(number, VerifiedEntry { header, bytes })| {
            uploader.throttle(bytes.len()).await;
            let stem = format!("{}/state-{}-{number}", self.saved.dir, header.offset);
            uploader.write(&stem, uploader.encode(&bytes)?).await.map(|file| (header.offset, file))
        };
        let copy_snapshot = || {
            remote
                .snapshot(end)
                .map_ok(&upload_snapshot_chunk)
                .try_buffered(WRITES_MAX)
                .try_collect::<(Vec<Offset>, Vec<_>)>()
        };
        self.saved.state = match remote.retry_snapshot(copy_snapshot).await {
            // Every chunk of a snapshot carries the same offset: the end of the records that the snapshot covers.
            Ok((ends, files)) => Some(SavedState { end: ends[0], chunks: files }),
            Err(error) if !error.is_invalid(InvalidReason::NoStateMachine) => return Err(error),
            Err(_) if has_state_machine => {
                let reason = "has a state machine that its leader does not run: run the backup again";
                return Err(Error::Rejected(format!("{} {reason}", remote.subject)));
            }
            Err(_) => None,
        };
        Ok(())
    }

    /// Reads the end offset first and the fencing tokens afterwards, so that no saved record was written with a higher
    /// token than the saved tokens.
    pub(crate) async fn read_end(&mut self) -> Result<()> {
        let bounds = self.remote.bounds().await?;
        self.check_recovery_epoch(bounds.recovery_epoch)?;
        self.saved.bounds = Bounds { start: self.saved.bounds.start, ..bounds };
        for VerifiedEntry { header, .. } in self.remote.export(bounds.end, Export::Tokens).await? {
            match header.control() {
                // Token 0 means that the cursor has no fencing token.
                Control::Cursor { name, token: token @ 1.., .. } => {
                    _ = self.saved.cursor_tokens.insert(name.unpack(), token)
                }
                Control::Import(tidelog_types::Import::Token(fence)) => self.saved.tokens.push(fence),
                _ => {}
            }
        }
        Ok(())
    }

    /// The first offset that the backup will have.
    pub(crate) fn log_start(&self) -> Offset {
        self.set.as_ref().map_or(self.saved.log_start(), SetCopy::start)
    }

    pub(crate) fn has_missing_records(&self) -> bool {
        self.missing_from(self.saved.bounds.start).start < self.saved.bounds.end
            || self.set.as_ref().is_some_and(|set| set.first_missing().is_some())
    }

    /// Copies the missing ranges as new chunks. Advances the partition's hold on the way, and releases it at the end.
    pub(crate) async fn copy_records(&mut self, holds: &Holds) -> Result<()> {
        if let Some(set) = self.set.take() {
            self.saved.carried = Some(set.copy(self.uploader, &self.remote, &self.saved.dir).await?);
        }
        let first = (self.saved.bounds.start, self.remote.page_fetcher());
        let chunks = stream::try_unfold(first, async |(next_offset, mut fetcher)| {
            let missing = self.missing_from(next_offset);
            holds.advance(self.remote.id, missing.start);
            if missing.start >= self.saved.bounds.end {
                return Ok(None);
            }
            let (start, last_header, content) = self.read_chunk(&mut fetcher, missing).await?;
            let end = last_header.offsets().end;
            let fingerprint = Fingerprint::from_entry(&last_header, &self.uploader.public_keys());
            self.fingerprints.borrow_mut().insert(end, fingerprint);
            let stem = Chunk::stem(
                &self.saved.dir,
                start,
                &last_header,
                [self.fingerprint_before(start), fingerprint],
            );
            Ok(Some(((stem, self.uploader.encode(&content)?), (end, fetcher))))
        });
        let uploads = chunks
            .map_ok(async |(stem, file): (String, _)| Ok(self.uploader.write(&stem, file).await?.bytes()));
        let sizes: Result<Vec<u64>> = uploads.try_buffered(WRITES_MAX).try_collect().await;
        // A trim before the hold was set may have made some of the stored chunks unnecessary.
        let reused = self.stored_chunks.iter().filter(|(end, _)| *end > self.saved.bounds.start);
        self.saved.chain_bytes = reused.map(|(_, bytes)| *bytes).chain(sizes?).sum();
        self.saved.last = self.fingerprint_before(self.saved.bounds.end);
        drop(holds.release(self.remote.id).await);
        Ok(())
    }

    /// Reads one chunk of data entries, starting with the entry that contains the first `requested` record. Returns the
    /// chunk's first offset, the header of its last entry, and its bytes.
    async fn read_chunk(
        &self,
        fetcher: &mut PageFetcher,
        requested: Offsets,
    ) -> Result<(Offset, RecordHeader, Vec<u8>)> {
        let remote = &self.remote;
        let read = |from: Offset| remote.page_read(from, requested.end, READ_BYTES);
        let mut content = Vec::with_capacity(CHUNK_BYTES + READ_BYTES as usize);
        // `extent` holds the first offset and the last header of the entries that have been read so far.
        let mut extent = None::<(Offset, RecordHeader)>;
        let mut pending_read = Some(read(requested.start));
        'chunk: while let Some(this_read) = pending_read {
            let response = poll_fn(|cx| fetcher.poll(cx, &this_read)).await;
            let response = *response.map_err(Error::with_subject(&remote.subject))?;
            self.check_recovery_epoch(response.bounds.recovery_epoch)?;
            if response.is_compacted() {
                return Err(remote.compacted_error(response.offsets.end));
            }
            let response_bytes = response.records.iter().map(Bytes::len).sum::<usize>();
            let next_offset = response.offsets.end;
            self.uploader.throttle(response_bytes).await;
            let should_continue = next_offset < requested.end
                && content.len() + response_bytes < CHUNK_BYTES
                && !response.offsets.is_empty();
            pending_read = should_continue.then(|| read(next_offset));
            // The next page travels while this one is verified.
            pending_read.iter().for_each(|next_read| fetcher.request(next_read));
            let first_offset = response.offsets.start;
            for entry in remote.entries(response) {
                let VerifiedEntry { header, bytes } = entry?;
                match extent {
                    _ if header.kind != RecordKind::Data || header.offsets().end <= first_offset => continue,
                    // A chunk holds entries of only one recovery epoch.
                    Some((_, last))
                        if last.generation.recovery_epoch() != header.generation.recovery_epoch() =>
                    {
                        break 'chunk;
                    }
                    Some((_, last)) if last.offsets().end != header.offset => {
                        return Err(remote.bad_response());
                    }
                    _ => extent.get_or_insert((header.offset, header)).1 = header,
                }
                content.extend_from_slice(&bytes);
            }
        }
        // The chunk must contain the first requested record, and must not reach past the requested end.
        let is_valid_range = |(start, last): &(Offset, RecordHeader)| {
            [*start, requested.start].is_sorted()
                && [requested.start.next(), last.offsets().end, requested.end].is_sorted()
        };
        extent
            .filter(is_valid_range)
            .map(|(start, last)| (start, last, content))
            .ok_or_else(|| remote.bad_response())
    }
}
