//! [`Cache`]: the frames that are being downloaded or have not been returned yet, and the credit for reading ahead.
//!
//! A client requests several ranges at once, and not always in order, so the cache does not follow readers. Any read may
//! use any download, which is dropped once as many records were returned as it has.
//!
//! A partition earns credit for a third of the bytes that it returns. Reading ahead costs credit, which comes back when
//! the records are returned. So reading ahead wastes at most a third of the returned bytes.

use super::span::Span;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::Shared;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::internal::engine::ArchiveRequest;
use tidelog_types::{Monotonic, Offset, Offsets, PartitionId, RecoveryEpoch};

/// The memory, in chunks, of the downloads for each [`Purpose`].
const CHUNKS_MAX: usize = 4;
const DOWNLOADS_MAX: usize = 4096;
/// The time after which an unused download or credit is dropped.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The history to which a download belongs, and the offset after its last record.
type Key = (PartitionId, RecoveryEpoch, Offset);

fn key(request: &ArchiveRequest, end: Offset) -> Key {
    (request.partition, request.epochs.current(), end)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A read is waiting for the download, and may leave the rest of its last frame.
    Read,
    ReadAhead,
}

struct Download {
    start: Offset,
    /// This fails if the download fails.
    span: Shared<oneshot::Receiver<Span>>,
    purpose: Purpose,
    bytes: usize,
    unread_records: u64,
    used_at: Monotonic,
}

pub(super) struct Cache {
    chunk_bytes: usize,
    downloads: BTreeMap<Key, Download>,
    /// The bytes that each partition may read ahead, and the time of its last read.
    credits: BTreeMap<PartitionId, (usize, Monotonic)>,
}

impl Cache {
    pub(super) fn new(chunk_bytes: usize) -> Cache {
        Cache { chunk_bytes, downloads: BTreeMap::new(), credits: BTreeMap::new() }
    }

    fn holding(&self, request: &ArchiveRequest, offset: Offset) -> Option<(Offset, &Download)> {
        let mut later = self.downloads.range(key(request, offset.next())..=key(request, Offset(u64::MAX)));
        later.find(|(_, download)| download.start <= offset).map(|((.., end), download)| (*end, download))
    }

    fn free_bytes(&self, purpose: Purpose) -> Option<usize> {
        let downloads = self.downloads.values().filter(|download| download.purpose == purpose);
        let free_bytes = (CHUNKS_MAX * self.chunk_bytes).checked_sub(downloads.map(|it| it.bytes).sum());
        free_bytes.filter(|_| self.downloads.len() < DOWNLOADS_MAX)
    }

    /// Returns the end and the frames of a download that has this offset.
    pub(super) fn find(
        &self,
        request: &ArchiveRequest,
        offset: Offset,
    ) -> Option<(Offset, Shared<oneshot::Receiver<Span>>)> {
        self.holding(request, offset).map(|(end, download)| (end, download.span.clone()))
    }

    /// Adds a download that is about to begin. Returns `None` if it would read ahead, and is no longer useful or allowed.
    pub(super) fn begin(
        &mut self,
        request: &ArchiveRequest,
        (offsets, bytes): (Offsets, usize),
        purpose: Purpose,
        now: Monotonic,
    ) -> Option<oneshot::Sender<Span>> {
        if purpose == Purpose::ReadAhead {
            let is_wanted =
                self.holding(request, offsets.start).is_none() && self.free_bytes(purpose) >= Some(bytes);
            let (credit, _) = self.credits.get_mut(&request.partition).filter(|_| is_wanted)?;
            *credit = credit.checked_sub(bytes)?;
        }
        let (sender, receiver) = oneshot::channel();
        let (start, span, unread_records) = (offsets.start, receiver.shared(), offsets.len());
        let download = Download { start, span, purpose, bytes, unread_records, used_at: now };
        self.downloads.insert(key(request, offsets.end), download);
        Some(sender)
    }

    pub(super) fn remove(&mut self, request: &ArchiveRequest, end: Offset) {
        self.downloads.remove(&key(request, end));
    }

    /// Accounts for a page from the download that ends at `end`.
    pub(super) fn on_returned(
        &mut self,
        request: &ArchiveRequest,
        end: Offset,
        (offsets, bytes): (Offsets, usize),
        now: Monotonic,
    ) {
        let mut earned_bytes = bytes / 3;
        if let Some(download) = self.downloads.get_mut(&key(request, end)) {
            download.unread_records = download.unread_records.saturating_sub(offsets.len());
            download.used_at = now;
            let (purpose, is_exhausted) = (download.purpose, download.unread_records == 0);
            earned_bytes += if purpose == Purpose::ReadAhead { bytes } else { 0 };
            if is_exhausted || purpose == Purpose::Read && self.free_bytes(purpose).is_none() {
                self.remove(request, end);
            }
        }
        let (credit, used_at) = self.credits.entry(request.partition).or_default();
        (*credit, *used_at) = ((*credit + earned_bytes).min(CHUNKS_MAX * self.chunk_bytes), now);
    }

    /// Returns the first offset and the maximum size of the frames to read ahead after a page that ended at `from`.
    pub(super) fn plan_ahead(&self, request: &ArchiveRequest, mut from: Offset) -> Option<(Offset, usize)> {
        // One download is being returned, and the next one is on its way.
        let mut ahead_count = 0;
        while let Some((end, download)) = self.holding(request, from) {
            ahead_count += usize::from(download.bytes >= self.chunk_bytes / 2);
            from = (ahead_count < 2).then_some(end)?;
        }
        let (credit, _) = *self.credits.get(&request.partition)?;
        let bytes_max = credit.min(self.free_bytes(Purpose::ReadAhead)?);
        (bytes_max >= request.bytes_max.min(self.chunk_bytes)).then_some((from, bytes_max))
    }

    pub(super) fn expire(&mut self, now: Monotonic) {
        self.downloads.retain(|_, download| now.since(download.used_at) < TIMEOUT);
        self.credits.retain(|_, (_, used_at)| now.since(*used_at) < TIMEOUT);
    }
}
