//! [`Reader`]: the records of a range, as a stream.
//!
//! The reader takes one page at a time. It tracks its own position, so nodes keep no state for it and it can continue
//! at any replica.
//!
//! Tails track their position with `ReadProgress` too.

use crate::Waiting;
use crate::pages::{PageFetcher, PageRead};
use crate::shard_thread::assert_may_block;
use crate::{Error, Partition, Pending};
use core::future::{Future, poll_fn};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use futures_core::Stream;
use std::collections::VecDeque;
use tidelog_protocol::{ConsistencyLevel, Page, Record, RequestError, Start, UnavailableReason};
use tidelog_types::{Offset, OffsetAndEpoch, ReplicatedMs};

/// A stream of the committed records of a range, from [`Partition::read`]. It ends after its last record, or after an
/// error. Dropping it cancels its requests.
///
/// A reader fetches its records in pages, one for each request. After its first two pages, it reads ahead over the
/// network: up to 4 MiB if the round trip to its node is short, and otherwise as much as it needs to use the available
/// bandwidth, up to 32 MiB. A batch that is larger than a page counts as only one page, so large batches can exceed
/// these limits.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// use tidelog::{Batch, Offset};
/// orders.append(Batch::from_iter(["apples", "pears", "plums"])).wait()?;
/// for record in orders.read(Offset(1)..) { // in async code: while let Some(record) = reader.next().await
///     let record = record?;
///     println!("{}: {:?}", record.offset, record.payload);
/// }
/// assert_eq!(orders.read(..Offset(2)).wait()?.len(), 2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "nothing is read before it is polled"]
pub struct Reader {
    fetcher: PageFetcher,
    progress: ReadProgress,
    /// The exclusive end of the range. The first page limits it to the end that the log had then.
    to: Option<Offset>,
    /// Whether the caller's range has no end.
    is_open_ended: bool,
    consistency: ConsistencyLevel,
    bytes_max: u32,
    /// Whether there is nothing more to fetch.
    is_exhausted: bool,
}

impl Reader {
    pub(crate) fn new(partition: Partition, from: Start, to: Option<Offset>) -> Reader {
        let bytes_max = partition.read_bytes_max();
        let consistency = ConsistencyLevel::Linearizable;
        let fetcher = PageFetcher::new(partition);
        let progress = ReadProgress::new(from);
        Reader {
            fetcher,
            progress,
            to,
            is_open_ended: to.is_none(),
            consistency,
            bytes_max,
            is_exhausted: false,
        }
    }

    /// Sets the consistency level, which determines how fresh the read must be.
    pub fn consistency(self, consistency: ConsistencyLevel) -> Reader {
        Reader { consistency, ..self }
    }

    /// Ends the read before this offset.
    pub fn until(self, end: Offset) -> Reader {
        Reader { to: Some(end), is_open_ended: false, ..self }
    }

    /// Fetches at most this many bytes per request, or a single larger batch.
    pub fn at_most(self, bytes_max: u32) -> Reader {
        Reader { bytes_max, ..self }
    }

    /// The position of the next record, once it is known. After an error, a new read can resume there.
    pub fn position(&self) -> Option<OffsetAndEpoch> {
        self.progress.position()
    }

    /// Waits for the next record. This is cancel safe: dropping the future loses no record.
    #[allow(clippy::should_implement_trait, reason = "it returns a future, as the method of a stream does")]
    pub fn next(&mut self) -> Waiting<impl Future<Output = Option<Result<Record, Error>>> + Unpin> {
        Waiting::new(poll_fn(move |cx| Pin::new(&mut *self).poll_next(cx)))
    }

    /// Collects the remaining records in memory.
    pub fn all(mut self) -> Pending<Vec<Record>> {
        Pending::start(async move {
            let mut records = Vec::new();
            while let Some(record) = self.next().await {
                records.push(record?);
            }
            Ok(records)
        })
        .read_only()
    }

    /// Blocks this thread until it has [all](Self::all) records.
    ///
    /// # Errors
    /// The first error of the stream.
    ///
    /// # Panics
    /// As [`Pending::wait`].
    pub fn wait(self) -> Result<Vec<Record>, Error> {
        self.all().wait()
    }

    fn on_page(&mut self, page: Page) -> Result<(), Error> {
        let is_first_page = !self.progress.has_first_page;
        let next_offset = page.next.offset;
        let log_end = page.bounds.end;
        let is_empty = page.records.is_empty() && !page.is_compacted;
        // Compaction may have removed records in favour of newer ones after the end that the first page had.
        self.to.take_if(|_| self.is_open_ended && page.is_compacted);
        self.progress.on_page(page)?;
        let to = self.to.map_or(log_end, |to| if is_first_page { to.min(log_end) } else { to });
        (self.to, self.is_exhausted) = (Some(to), next_offset >= to);
        if is_empty && !self.is_exhausted {
            return Err(unreadable_error(format!(
                "it returned no record at offset {next_offset}. Read from the leader"
            )));
        }
        Ok(())
    }
}

impl Stream for Reader {
    type Item = Result<Record, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let reader = self.get_mut();
        while reader.progress.records.is_empty() && !reader.is_exhausted {
            let Reader { to, consistency, bytes_max, .. } = *reader;
            let read = PageRead::new(reader.progress.from, to, bytes_max, consistency);
            let page = ready!(reader.fetcher.poll(cx, &read)).and_then(|page| Ok(Page::try_from(&*page)?));
            if let Err(error) = page.and_then(|page| reader.on_page(page)) {
                reader.is_exhausted = true;
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(reader.progress.records.pop_front().map(Ok))
    }
}

/// Awaiting a reader collects [all](Reader::all) its records.
impl IntoFuture for Reader {
    type Output = Result<Vec<Record>, Error>;
    type IntoFuture = Pending<Vec<Record>>;

    fn into_future(self) -> Pending<Vec<Record>> {
        self.all()
    }
}

impl IntoIterator for Reader {
    type Item = Result<Record, Error>;
    type IntoIter = Blocking<Reader>;

    fn into_iter(self) -> Blocking<Reader> {
        Blocking(self)
    }
}

/// A stream as an iterator that blocks its thread.
#[derive(Debug)]
pub struct Blocking<S>(pub S);

impl<S: Stream + Unpin> Iterator for Blocking<S> {
    type Item = S::Item;

    /// # Panics
    /// On a thread of an embedded node, as in a state machine or a waker, where blocking would deadlock.
    fn next(&mut self) -> Option<S::Item> {
        assert_may_block("the iterator of a read or a tail");
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self.0).poll_next(cx)).flatten()
    }
}

/// The records that a stream has fetched but not yet returned, and the position of the next fetch.
#[derive(Debug)]
pub(crate) struct ReadProgress {
    /// Where the next fetch starts.
    pub(crate) from: Start,
    pub(crate) records: VecDeque<Record>,
    /// Whether a page has arrived.
    has_first_page: bool,
    /// Records older than this are skipped. A read that starts at a time needs this if that time is later than the
    /// log's last record: the node then responds with the end of the log, and the next records may still be too old.
    min_timestamp: ReplicatedMs,
}

impl ReadProgress {
    pub(crate) fn new(from: Start) -> ReadProgress {
        let min_timestamp = if let Start::Time(time) = from { time } else { ReplicatedMs(0) };
        ReadProgress { from, records: VecDeque::new(), has_first_page: false, min_timestamp }
    }

    /// The position of the next fetch, once it is known.
    pub(crate) fn fetch_position(&self) -> Option<OffsetAndEpoch> {
        if let Start::At(position) = self.from { Some(position) } else { None }
    }

    /// The position of the next record that the stream returns.
    pub(crate) fn position(&self) -> Option<OffsetAndEpoch> {
        self.records
            .front()
            .map(|record| OffsetAndEpoch::new(record.offset, record.generation.recovery_epoch()))
            .or(self.fetch_position())
    }

    /// Handles the response to a read from `self.from`. A page that does not continue the stream is an error and
    /// changes nothing.
    pub(crate) fn on_page(&mut self, page: Page) -> Result<(), Error> {
        let mut first_offset = page.records.first().map(|record| record.offset);
        if page.is_compacted {
            // Compaction leaves gaps in the offsets, so any page that begins at or after the position continues the
            // stream.
            let first = first_offset.unwrap_or(page.next.offset);
            let position = self.fetch_position();
            first_offset = Some(position.map_or(first, |position| position.offset.min(first)));
        }
        match (self.fetch_position(), first_offset) {
            // An empty page leaves the position unchanged. That keeps its recovery epoch, which this replica may not
            // have reached yet.
            (Some(_), None) => {}
            (Some(position), Some(first_offset)) if first_offset != position.offset => {
                return Err(unreadable_error(format!(
                    "it returned records that do not start at the requested offset {}",
                    position.offset
                )));
            }
            // The replica is in an older recovery epoch than the position, so its records may have been discarded.
            (Some(position), Some(_)) if position.recovery_epoch > Some(page.bounds.recovery_epoch) => {
                return Err(unreadable_error(
                    "it has not caught up since a disaster recovery. Read from the leader".into(),
                ));
            }
            _ => self.from = page.next.into(),
        }
        self.has_first_page = true;
        self.records.extend(page.records.into_iter().filter(|record| record.timestamp >= self.min_timestamp));
        Ok(())
    }
}

/// The error for a node that cannot serve the requested records.
pub(crate) fn unreadable_error(reason: String) -> Error {
    RequestError::unavailable(UnavailableReason::Unreadable, reason).into()
}
