//! [`Cache`]: the frames that were downloaded recently, and the credit for reading ahead.
//!
//! A client requests several ranges at once, not always in order, and skips the records that an earlier page has
//! included. So the cache does not follow readers, and cannot tell when a download is no longer needed. Any read may use
//! any download, and the least recently used one makes room for the next.
//!
//! A partition earns credit for four thirds of the bytes that it returns, and pays for every download. Reading ahead
//! needs credit, so it wastes at most a third of the returned bytes.

use super::span::Span;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::Shared;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::internal::engine::ArchiveRequest;
use tidelog_types::{Monotonic, Offset, Offsets, PartitionId, RecoveryEpoch};

/// The memory, in chunks, of all downloads. Half of it may have been read ahead, and not used yet.
const CHUNKS_MAX: usize = 8;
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
    /// A read is waiting for the download.
    Read,
    ReadAhead,
}

struct Download {
    start: Offset,
    /// This fails if the download fails.
    span: Shared<oneshot::Receiver<Span>>,
    bytes: usize,
    /// Whether it was read ahead, and no page has come from it yet.
    is_unused: bool,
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

    fn bytes(&self, is_counted: impl Fn(&Download) -> bool) -> usize {
        self.downloads.values().filter(|download| is_counted(download)).map(|download| download.bytes).sum()
    }

    /// Returns the bytes that a partition may read ahead now.
    fn allowance(&self, partition: PartitionId) -> usize {
        let free_bytes = (CHUNKS_MAX / 2 * self.chunk_bytes).saturating_sub(self.bytes(|it| it.is_unused));
        self.credits.get(&partition).map_or(0, |(credit, _)| free_bytes.min(*credit))
    }

    fn make_room(&mut self, bytes: usize) {
        let mut excess = (self.bytes(|_| true) + bytes).saturating_sub(CHUNKS_MAX * self.chunk_bytes);
        while (excess > 0 || self.downloads.len() >= DOWNLOADS_MAX)
            && let Some((&key, oldest)) =
                self.downloads.iter().min_by_key(|(_, it)| (it.is_unused, it.used_at))
        {
            excess = excess.saturating_sub(oldest.bytes);
            self.downloads.remove(&key);
        }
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
        let is_unused = purpose == Purpose::ReadAhead;
        if is_unused
            && (self.holding(request, offsets.start).is_some() || bytes > self.allowance(request.partition))
        {
            return None;
        }
        if let Some((credit, _)) = self.credits.get_mut(&request.partition) {
            *credit = credit.saturating_sub(bytes);
        }
        self.make_room(bytes);
        let (sender, receiver) = oneshot::channel();
        let download =
            Download { start: offsets.start, span: receiver.shared(), bytes, is_unused, used_at: now };
        self.downloads.insert(key(request, offsets.end), download);
        Some(sender)
    }

    pub(super) fn remove(&mut self, request: &ArchiveRequest, end: Offset) {
        self.downloads.remove(&key(request, end));
    }

    /// Accounts for a page of this size from the download that ends at `end`.
    pub(super) fn on_returned(
        &mut self,
        request: &ArchiveRequest,
        end: Offset,
        bytes: usize,
        now: Monotonic,
    ) {
        if let Some(download) = self.downloads.get_mut(&key(request, end)) {
            download.is_unused = false;
            download.used_at = now;
        }
        let (credit, used_at) = self.credits.entry(request.partition).or_default();
        *credit = (*credit + bytes + bytes / 3).min(2 * self.chunk_bytes);
        *used_at = now;
    }

    /// Returns the first offset and the maximum size of the frames to read ahead after a page that ended at `from`.
    pub(super) fn plan_ahead(&self, request: &ArchiveRequest, from: Offset) -> Option<(Offset, usize)> {
        let bytes_max = self.allowance(request.partition).min(self.chunk_bytes);
        // One download is being returned, and the next one should be on its way. The credit is saved meanwhile, so that
        // the downloads grow.
        let mut next = self.holding(request, from).map_or(from, |(end, _)| end);
        let mut ahead_bytes = 0;
        while ahead_bytes < bytes_max / 2 {
            let Some((end, download)) = self.holding(request, next) else {
                return (bytes_max >= request.bytes_max.min(self.chunk_bytes)).then_some((next, bytes_max));
            };
            ahead_bytes += download.bytes;
            next = end;
        }
        None
    }

    pub(super) fn expire(&mut self, now: Monotonic) {
        self.downloads.retain(|_, download| now.since(download.used_at) < TIMEOUT);
        self.credits.retain(|_, (_, used_at)| now.since(*used_at) < TIMEOUT);
    }
}
