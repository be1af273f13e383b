//! [`Reader`]: the records of a range, as a stream.
//!
//! The position is kept at the reader, so nodes keep no state for it, and it can continue at any replica.

use crate::backend::{Via, send};
use crate::own_thread::assert_may_wait;
use crate::partition::page;
use crate::{Error, Partition, Pending};
use core::future::{Future, poll_fn};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use futures_core::Stream;
use std::collections::VecDeque;
use tidelog_protocol::{
    Level, Page, Read, Record, Request, RequestError, Start, UnavailableReason, WaitPolicy,
};
use tidelog_types::{At, Offset, ReplicatedMs};

/// A stream of the committed records of a range, from [`Partition::read`]. It ends after its last record, or after an
/// error. It fetches more only when all of its records were consumed. Dropping it cancels its request.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// use tidelog::{Batch, Offset};
/// orders.append(Batch::from_iter(["apples", "pears", "plums"])).wait()?;
/// for record in orders.read(Offset(1)..) { // a task: while let Some(record) = reader.next().await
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
    to: Option<Offset>,
    level: Level,
    bytes_max: u32,
    /// Whether there is nothing more to fetch.
    is_fetched: bool,
}

impl Reader {
    pub(crate) fn new(partition: Partition, from: Start, to: Option<Offset>) -> Reader {
        let (bytes_max, level) = (partition.read_bytes_max(), Level::Linearizable);
        let (fetcher, progress) = (PageFetcher::new(partition), ReadProgress::new(from));
        Reader { fetcher, progress, to, level, bytes_max, is_fetched: false }
    }

    /// Sets how fresh the read must be.
    pub fn level(self, level: Level) -> Reader {
        Reader { level, ..self }
    }

    /// Ends the read before this offset.
    pub fn until(self, end: Offset) -> Reader {
        Reader { to: Some(end), ..self }
    }

    /// Fetches at most this many bytes at a time, or one larger batch.
    pub fn at_most(self, bytes_max: u32) -> Reader {
        Reader { bytes_max, ..self }
    }

    /// The place of the next record, once it is known. Another read can continue there after an error.
    pub fn position(&self) -> Option<At> {
        self.progress.position()
    }

    /// Waits for the next record. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Record, Error>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Collects the remaining records in memory.
    pub fn all(mut self) -> Pending<Vec<Record>> {
        Pending::started(async move {
            let mut all = Vec::new();
            while let Some(record) = self.next().await {
                all.push(record?);
            }
            Ok(all)
        })
        .without_effect()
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

    fn take(&mut self, page: Page) -> Result<(), Error> {
        let is_first = !self.progress.has_begun;
        let (next, end, is_empty) = (page.next.offset, page.bounds.end, page.records.is_empty());
        self.progress.take(page)?;
        let to = self.to.map_or(end, |to| if is_first { to.min(end) } else { to });
        (self.to, self.is_fetched) = (Some(to), next >= to);
        if is_empty && !self.is_fetched {
            return Err(unreadable(format!(
                "the node has no record from offset {next} on: read at the leader"
            )));
        }
        Ok(())
    }
}

impl Stream for Reader {
    type Item = Result<Record, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let reader = self.get_mut();
        while reader.progress.records.is_empty() && !reader.is_fetched {
            let Reader { to, level, bytes_max, .. } = *reader;
            let (from, wait_policy) = (reader.progress.from, WaitPolicy::NONE);
            let page = ready!(reader.fetcher.poll(cx, |partition| {
                let request = Request::Read(Read::Records {
                    partition: partition.id(),
                    from,
                    to,
                    bytes_max,
                    level,
                    wait_policy,
                });
                (request, partition.via().clone())
            }));
            if let Err(error) = page.and_then(|page| reader.take(page)) {
                reader.is_fetched = true;
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(reader.progress.records.pop_front().map(Ok))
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
    /// On a shard's own thread (in a state machine, in a waker), where it would wait for itself.
    fn next(&mut self) -> Option<S::Item> {
        assert_may_wait("the iterator of a read or a tail");
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self.0).poll_next(cx)).flatten()
    }
}

/// The sender of a stream's reads, one at a time. Dropping it cancels the read in flight.
#[derive(Debug)]
pub(crate) struct PageFetcher {
    pub(crate) partition: Partition,
    asked: Option<Pending<Page>>,
}

impl PageFetcher {
    pub(crate) fn new(partition: Partition) -> PageFetcher {
        PageFetcher { partition, asked: None }
    }

    /// Polls the read in flight. Sends one first if there is none.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        read: impl FnOnce(&Partition) -> (Request, Via),
    ) -> Poll<Result<Page, Error>> {
        let asked = self.asked.get_or_insert_with(|| {
            let (request, via) = read(&self.partition);
            send(self.partition.backend(), request, &via, page)
        });
        let page = ready!(Pin::new(asked).poll(cx));
        self.asked = None;
        Poll::Ready(page)
    }
}

impl Drop for PageFetcher {
    fn drop(&mut self) {
        if self.asked.take().is_some() {
            self.partition.backend().note_dropped(self.partition.id());
        }
    }
}

/// The records that a stream has fetched and not returned, and the place of the next ones.
#[derive(Debug)]
pub(crate) struct ReadProgress {
    pub(crate) from: Start,
    pub(crate) records: VecDeque<Record>,
    /// Whether a page has arrived.
    has_begun: bool,
    /// Records before this time are skipped. The log may have had none that late at the first request.
    since: ReplicatedMs,
}

impl ReadProgress {
    pub(crate) fn new(from: Start) -> ReadProgress {
        let since = if let Start::Time(time) = from { time } else { ReplicatedMs(0) };
        ReadProgress { from, records: VecDeque::new(), has_begun: false, since }
    }

    /// The place of the next read, once it is known.
    pub(crate) fn next(&self) -> Option<At> {
        if let Start::At(at) = self.from { Some(at) } else { None }
    }

    /// The place of the next record that the stream returns.
    pub(crate) fn position(&self) -> Option<At> {
        self.records.front().map(|record| At::new(record.offset, record.generation.era())).or(self.next())
    }

    /// Takes the answer to a read from `self.from`. A page that does not continue the stream changes nothing.
    pub(crate) fn take(&mut self, page: Page) -> Result<(), Error> {
        let first = page.records.first().map(|record| record.offset);
        match (self.next(), first) {
            // The place keeps its era: this replica may not have reached it.
            (Some(_), None) => {}
            (Some(at), Some(first)) if first != at.offset => {
                return Err(unreadable(format!(
                    "records from offset {} on were asked for, and others came",
                    at.offset
                )));
            }
            (Some(at), Some(_)) if at.era > Some(page.bounds.era) => {
                return Err(unreadable(
                    "the node has not caught up since a recovery: read at the leader".into(),
                ));
            }
            _ => self.from = page.next.into(),
        }
        self.has_begun = true;
        self.records.extend(page.records.into_iter().filter(|record| record.timestamp >= self.since));
        Ok(())
    }
}

pub(crate) fn unreadable(why: String) -> Error {
    RequestError::unavailable(UnavailableReason::Unreadable, why).into()
}
