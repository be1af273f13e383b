//! The copy of one partition, in the steps that [`crate::create`] orders.

use crate::chain::{Chains, Tip};
use crate::codec::{self, Recipient};
use crate::file::{BackupFile, Chunk, Encoded, Link};
use crate::holds::Holds;
use crate::manifest::{SavedPartition, SavedState};
use crate::remote::{RemotePartition, VerifiedEntry, random, sleep};
use crate::{Error, Progress, Result, Store};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_protocol::{Bounds, BusyReason, Export, InvalidReason, RequestError};
use tidelog_types::{Control, Era, Monotonic, Offset, Offsets, RecordHeader, RecordKind};

/// A chunk ends with the read that brings it to this size.
const CHUNK_BYTES: usize = 8 << 20;
/// The bytes of one read. The node's appends wait while it verifies them.
const READ_BYTES: u32 = 512 << 10;
/// The most files of a partition that are being made or written.
const WRITES_MAX: usize = 3;

/// The writer of a backup's files.
pub(crate) struct Uploader<'a> {
    pub(crate) client: &'a Client,
    pub(crate) store: &'a Store,
    pub(crate) progress: &'a dyn Progress,
    pub(crate) recipients: &'a [Recipient],
    pub(crate) rate: Option<NonZeroU64>,
    /// The number that the backup hopes for.
    pub(crate) run: Cell<u64>,
    pub(crate) new_bytes: Cell<u64>,
    /// The time from which the rate allows the next read.
    pub(crate) read_at: Cell<Monotonic>,
}

impl Uploader<'_> {
    /// The recipients as a manifest has them.
    pub(crate) fn public_keys(&self) -> Vec<String> {
        Vec::from_iter(BTreeSet::from_iter(self.recipients.iter().map(|it| it.text.clone())))
    }

    pub(crate) fn encode(&self, content: &[u8]) -> Result<Encoded> {
        codec::encode(content, self.recipients)
            .map_err(|error| Error::Refused(format!("cannot encrypt: {error}")))
    }

    pub(crate) async fn write(&self, stem: &str, encoded: Encoded) -> Result<BackupFile> {
        let name = || BackupFile::new(stem, self.run.get(), random(self.client), &encoded);
        let file = self.store.put(stem, &name, &encoded.bytes).await?;
        self.new_bytes.update(|bytes| bytes + file.bytes());
        self.progress.moved(file.content_bytes());
        Ok(file)
    }

    /// Waits until the rate allows for the bytes that were just read.
    async fn pace(&self, bytes: usize) {
        let (Some(rate), now) = (self.rate, self.client.cluster().backend().clock().now()) else { return };
        self.read_at
            .update(|at| at.after(Duration::from_secs_f64(bytes as f64 / rate.get() as f64)).max(now));
        sleep(self.client, self.read_at.get().since(now)).await;
    }
}

pub(crate) struct PartitionCopy<'a> {
    pub(crate) remote: RemotePartition,
    uploader: &'a Uploader<'a>,
    /// Each step fills its part in.
    pub(crate) saved: SavedPartition,
    /// The records that the destination has, the latest first.
    stored: Vec<Offsets>,
    /// The entries before the offsets at which a chunk may have to begin.
    links: RefCell<BTreeMap<Offset, Link>>,
    /// An estimate of the bytes to copy.
    pub(crate) missing_bytes: u64,
}

impl<'a> PartitionCopy<'a> {
    /// Compares a partition with the `files` in its directory. `before` is its last backup for the same recipients.
    pub(crate) async fn begin(
        uploader: &'a Uploader<'a>,
        remote: RemotePartition,
        dir: String,
        files: &BTreeSet<BackupFile>,
        before: Option<&SavedPartition>,
    ) -> Result<PartitionCopy<'a>> {
        let (chains, bounds) = (Chains::new(files), remote.bounds().await?);
        let saved = SavedPartition { dir, bounds, ..SavedPartition::default() };
        let mut copy = PartitionCopy {
            remote,
            uploader,
            saved,
            stored: Vec::new(),
            links: RefCell::default(),
            missing_bytes: 0,
        };
        for tip @ (end, link) in chains.tips().take_while(|(end, _)| *end > bounds.start) {
            if end > copy.stored.last().map_or(bounds.end, |above| above.start) || !copy.has(tip).await? {
                continue;
            }
            let chunks = Vec::from_iter(chains.back_from(tip, bounds.start));
            let (start, previous) = chunks.last().map_or(tip, |first| (first.offsets.start, first.previous));
            // A new chunk below them must end with the entry that they name.
            if start <= bounds.start || copy.has((start, previous)).await? {
                copy.stored.push(Offsets { start, end });
                copy.links.get_mut().insert(end, link);
                copy.saved.chain_bytes += chunks.iter().map(|chunk| chunk.file.bytes()).sum::<u64>();
            }
        }
        if let Some(before) = before.filter(|it| it.bounds.era == bounds.era) {
            if copy.link(before.bounds.end) == before.last && before.last != Link::default() {
                copy.saved.state =
                    before.state.clone().filter(|it| it.pieces.iter().all(|piece| files.contains(piece)));
            }
            // Its last entry may be trimmed by now. Only a restore up to a time follows this link.
            copy.links.get_mut().entry(before.bounds.end).or_insert(before.last);
        }
        Ok(copy)
    }

    /// Whether the partition has an entry, and so the history that leads to it. A recovery or an older copy of a data directory
    /// may have given its offsets to new records, the latter even within one era.
    async fn has(&self, (end, link): Tip) -> Result<bool> {
        let answer = match self.remote.read(Offset(end.0 - 1).into(), Some(end), 1).await {
            Err(error) if error.is_trimmed() => return Ok(false),
            answer => answer?,
        };
        let entry = self.remote.entries(answer).next().transpose()?;
        Ok(entry.is_some_and(|entry| Link::of(&entry.header, &self.uploader.public_keys()) == link))
    }

    fn link(&self, end: Offset) -> Link {
        self.links.borrow().get(&end).copied().unwrap_or_default()
    }

    /// The first records from `from` on that the destination lacks.
    fn missing_from(&self, from: Offset) -> Offsets {
        let stored = self.stored.iter().rev();
        let start =
            stored.clone().fold(from, |next, it| if it.start <= next { next.max(it.end) } else { next });
        Offsets {
            start,
            end: stored.map(|it| it.start).find(|it| *it > start).unwrap_or(self.saved.bounds.end),
        }
    }

    /// Fails if the partition has gone on in another era, because it may then have lost records that are copied.
    fn check_era(&self, era: Era) -> Result<()> {
        let why = || format!("{} was recovered during the backup: run it again", self.remote.subject);
        if era == self.saved.bounds.era { Ok(()) } else { Err(Error::Refused(why())) }
    }

    /// Holds the missing records, and so fixes the start. Without room for a hold, a trim makes the backup begin again.
    pub(crate) async fn hold(&mut self, holds: &Holds) -> Result<()> {
        use tidelog_client::Error::{Busy, Refused};
        match holds.hold(&self.remote, self.missing_from(self.saved.bounds.start).start).await {
            Err(Error::Cluster {
                error: Refused(RequestError::CursorsFull { .. }) | Busy { reason: BusyReason::DiskFull, .. },
                ..
            }) => {}
            bounds => self.saved.bounds.start = bounds?.start.max(self.saved.bounds.start),
        }
        Ok(())
    }

    pub(crate) async fn read_cursors(&mut self, holds: &Holds) -> Result<()> {
        let mut cursors = self.remote.cursors().await?;
        self.missing_bytes = cursors.iter().find(|it| it.name == holds.name()).map_or(0, |it| it.bytes);
        cursors.retain(|cursor| !cursor.name.is_hold());
        self.saved.cursors = cursors;
        Ok(())
    }

    /// Copies the state, unless no record has followed that of the last backup. `fed` says that the partition feeds a state
    /// machine. Its leader may not know that yet.
    pub(crate) async fn copy_state(&mut self, fed: bool) -> Result<()> {
        let (remote, uploader, end) = (&self.remote, self.uploader, self.remote.bounds().await?.end);
        if end == self.saved.state.as_ref().map_or(Offset::ZERO, |state| state.end) {
            return Ok(());
        }
        let write = async |(number, VerifiedEntry { header, bytes })| {
            uploader.pace(bytes.len()).await;
            let stem = format!("{}/state-{}-{number}", self.saved.dir, header.offset);
            uploader.write(&stem, uploader.encode(&bytes)?).await.map(|file| (header.offset, file))
        };
        let copy = || {
            remote
                .snapshot(end)
                .map_ok(&write)
                .try_buffered(WRITES_MAX)
                .try_collect::<(Vec<Offset>, Vec<_>)>()
        };
        self.saved.state = match remote.patiently(copy).await {
            Ok((ends, pieces)) => Some(SavedState { end: ends[0], pieces }),
            Err(error) if !error.is_invalid(InvalidReason::NoStateMachine) => return Err(error),
            Err(_) if fed => {
                let why = "feeds a state machine, and its leader runs none: run the backup again";
                return Err(Error::Refused(format!("{} {why}", remote.subject)));
            }
            Err(_) => None,
        };
        Ok(())
    }

    /// Reads the end, and then the tokens, so that no saved record has a higher one.
    pub(crate) async fn read_end(&mut self) -> Result<()> {
        let bounds = self.remote.bounds().await?;
        self.check_era(bounds.era)?;
        self.saved.bounds = Bounds { start: self.saved.bounds.start, ..bounds };
        for VerifiedEntry { header, .. } in self.remote.export(bounds.end, Export::Tokens).await? {
            match header.control() {
                Control::Cursor { name, token: token @ 1.., .. } => {
                    _ = self.saved.cursor_tokens.insert(name.unpack(), token)
                }
                Control::Import(tidelog_types::Import::Token(fence)) => self.saved.tokens.push(fence),
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) fn lacks_records(&self) -> bool {
        self.missing_from(self.saved.bounds.start).start < self.saved.bounds.end
    }

    pub(crate) async fn copy_records(&mut self, holds: &Holds) -> Result<()> {
        let chunks = stream::try_unfold(self.saved.bounds.start, async |next| {
            let wanted = self.missing_from(next);
            holds.advance(self.remote.id, wanted.start);
            if wanted.start >= self.saved.bounds.end {
                return Ok(None);
            }
            let (start, last, content) = self.read_chunk(wanted).await?;
            let (end, link) = (last.offsets().end, Link::of(&last, &self.uploader.public_keys()));
            self.links.borrow_mut().insert(end, link);
            let stem = Chunk::stem(&self.saved.dir, start, &last, [self.link(start), link]);
            Ok(Some(((stem, self.uploader.encode(&content)?), end)))
        });
        let written = chunks
            .map_ok(async |(stem, file): (String, _)| Ok(self.uploader.write(&stem, file).await?.bytes()));
        let sizes: Result<Vec<u64>> = written.try_buffered(WRITES_MAX).try_collect().await;
        self.saved.chain_bytes += sizes?.iter().sum::<u64>();
        self.saved.last = self.link(self.saved.bounds.end);
        drop(holds.release(self.remote.id).await);
        Ok(())
    }

    /// Reads the data entries that have the first of the `wanted` records. Also returns their first offset and last header.
    async fn read_chunk(&self, wanted: Offsets) -> Result<(Offset, RecordHeader, Vec<u8>)> {
        let remote = &self.remote;
        let read = |from: Offset| remote.read(from.into(), Some(wanted.end), READ_BYTES);
        let mut content = Vec::with_capacity(CHUNK_BYTES + READ_BYTES as usize);
        let (mut ends, mut sent) = (None::<(Offset, RecordHeader)>, Some(read(wanted.start)));
        'chunk: while let Some(answer) = sent {
            let answer = answer.await?;
            self.check_era(answer.bounds.era)?;
            let (bytes, next) = (answer.records.iter().map(Bytes::len).sum::<usize>(), answer.offsets.end);
            self.uploader.pace(bytes).await;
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
        let fits = |(start, last): &(Offset, RecordHeader)| {
            [*start, wanted.start].is_sorted()
                && [wanted.start.next(), last.offsets().end, wanted.end].is_sorted()
        };
        ends.filter(fits).map(|(start, last)| (start, last, content)).ok_or_else(|| remote.bad_answer())
    }
}
