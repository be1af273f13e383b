//! [`PageFetcher`]: the read requests of a stream that pages through a partition.
//!
//! A *page* is the response to one read. Readers, tails, `tidelog read` and backups all request one page after the
//! other, and decide from each page what to request next. At first, the fetcher sends exactly those requests. With one
//! request at a time, however, the disk, the network and the application each wait for the other two. So from the third
//! page on, the fetcher [reads ahead](read_ahead) for as long as the log has further committed records, and returns the
//! pages that it has prefetched.

mod page_read;
mod plan;
mod read_ahead;
#[cfg(test)]
mod tests;

pub use page_read::PageRead;

use crate::{Error, Partition, Pending};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use read_ahead::ReadAhead;
use tidelog_protocol::{Records, Start};
use tidelog_types::Monotonic;

/// The most memory that the pages of one stream take while it reads ahead.
const BUFFER_BYTES_MAX: u32 = 32 << 20;

/// Fetches the pages of a stream. Dropping it cancels its reads in flight.
#[derive(Debug)]
pub struct PageFetcher {
    pub(crate) partition: Partition,
    /// The memory that the pages may take together.
    pub(crate) buffer_bytes: u32,
    in_flight: Option<SentRead>,
    /// Exists from the first page that stops before the end of the log, until the next error.
    read_ahead: Option<Box<ReadAhead>>,
}

/// A read that was sent exactly as the stream requested it.
#[derive(Debug)]
struct SentRead {
    from: Start,
    response: Pending<Box<Records>>,
    /// The time of the send, if the latency of the read will be measured.
    sent_at: Option<Monotonic>,
}

impl PageFetcher {
    /// Creates a fetcher that sends its reads through this handle.
    pub fn new(partition: Partition) -> PageFetcher {
        PageFetcher { partition, buffer_bytes: BUFFER_BYTES_MAX, in_flight: None, read_ahead: None }
    }

    /// Makes sure that the page for `read` has been requested, without waiting for it.
    pub fn request(&mut self, read: &PageRead) {
        if self.in_flight.take_if(|sent| sent.from != read.from).is_some() {
            self.partition.backend().on_read_dropped(self.partition.id());
        }
        if self.in_flight.is_none() && !self.read_ahead.as_ref().is_some_and(|ahead| ahead.serves(read)) {
            let is_measured = self.read_ahead.is_some() && !read.is_long_poll();
            let sent_at = is_measured.then(|| self.partition.backend().clock().now());
            self.in_flight =
                Some(SentRead { from: read.from, response: read.send(&self.partition), sent_at });
        }
    }

    /// Polls for the response to `read`. A prefetched page may begin with entries that are entirely before the page's
    /// `offsets`, and the caller must skip those entries.
    pub fn poll(&mut self, cx: &mut Context<'_>, read: &PageRead) -> Poll<Result<Box<Records>, Error>> {
        loop {
            self.request(read);
            if let Some(sent) = &mut self.in_flight {
                let response = ready!(Pin::new(&mut sent.response).poll(cx));
                let sent_at = sent.sent_at;
                self.in_flight = None;
                match &response {
                    Ok(page) => self.on_page(read, page, sent_at),
                    Err(_) => self.read_ahead = None,
                }
                return Poll::Ready(response);
            }
            let read_ahead =
                self.read_ahead.as_mut().expect("a read that was not sent is served by read-ahead");
            match ready!(read_ahead.poll(cx, read)) {
                Ok(Some(page)) => return Poll::Ready(Ok(page)),
                Ok(None) => {}
                Err(timeout) => {
                    self.read_ahead = None;
                    if let Some(error) = timeout {
                        return Poll::Ready(Err(error));
                    }
                }
            }
        }
    }

    fn on_page(&mut self, read: &PageRead, page: &Records, sent_at: Option<Monotonic>) {
        self.read_ahead.take_if(|ahead| ahead.recovery_epoch() != page.bounds.recovery_epoch);
        let is_behind = page.offsets.end < read.to.map_or(page.bounds.end, |to| to.min(page.bounds.end));
        if self.read_ahead.is_none() && is_behind && !self.partition.backend().reads_locally() {
            let partition = self.partition.clone();
            let buffer_bytes = self.buffer_bytes.min(BUFFER_BYTES_MAX);
            self.read_ahead = Some(Box::new(ReadAhead::new(partition, page.bounds, buffer_bytes)));
        }
        if let Some(read_ahead) = &mut self.read_ahead {
            read_ahead.on_ordinary_page(page, sent_at);
        }
    }
}

impl Drop for PageFetcher {
    fn drop(&mut self) {
        if self.in_flight.take().is_some() {
            self.partition.backend().on_read_dropped(self.partition.id());
        }
    }
}
