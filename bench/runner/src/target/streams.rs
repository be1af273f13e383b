//! A target whose readers each stream a partition through a [`Reader`], like lagging consumers of one log.
//!
//! Each record that the load generator submits makes one reader consume its next chunk of `records_per_read` records.
//! All readers start at the first record together, and start again when the last of them has reached the end. They
//! therefore stay about as close to each other as they would on one long log.

use super::ReadOptions;
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::pin::Pin;
use core::task::{Context, Poll};
use tidelog::reads::{Reader, Stream};
use tidelog::{Cluster, Offset, Partition};

/// Streaming readers of one partition, which one thread polls.
pub struct StreamsTarget {
    partition: Partition,
    options: ReadOptions,
    consumers: Vec<Consumer>,
}

#[derive(Default)]
struct Consumer {
    /// `None` while the consumer waits for the next scan to begin.
    reader: Option<Reader>,
    /// The number of records of this scan that have not been consumed yet.
    remaining_records: u64,
    /// The tag of the chunk that the load generator waits for.
    tag: Option<u64>,
}

impl StreamsTarget {
    /// Prepares a closed loop with `readers` readers. A [`Reader`] chooses the size of its requests itself, so
    /// `options.response_bytes_max` does not apply.
    pub fn new(cluster: &Cluster, options: ReadOptions, readers: u32) -> StreamsTarget {
        StreamsTarget {
            partition: cluster.partition_by_id(options.partition).at(options.node.clone()),
            options,
            consumers: (0..readers).map(|_| Consumer::default()).collect(),
        }
    }

    /// Moves all consumers to the first record.
    fn restart(&mut self) {
        let record_count = self.options.range_count * self.options.records_per_read;
        for consumer in &mut self.consumers {
            let reader = self.partition.read(Offset(0)..Offset(record_count));
            consumer.reader = Some(reader.consistency(self.options.consistency));
            consumer.remaining_records = record_count;
        }
    }
}

impl Consumer {
    /// Consumes the available records of the requested chunk, and returns the result once the chunk is complete.
    fn consume(
        &mut self,
        cx: &mut Context<'_>,
        chunk_records: u64,
    ) -> Result<Option<RecordResult>, BenchError> {
        let (Some(tag), Some(reader)) = (self.tag, &mut self.reader) else { return Ok(None) };
        loop {
            match Pin::new(&mut *reader).poll_next(cx) {
                Poll::Pending => return Ok(None),
                Poll::Ready(None) => return Err(BenchError::Target("the scanned log ended early".into())),
                Poll::Ready(Some(Err(error))) => return Err(cannot("scan the log")(error)),
                Poll::Ready(Some(Ok(_))) => self.remaining_records -= 1,
            }
            if self.remaining_records.is_multiple_of(chunk_records) {
                break;
            }
        }
        if self.remaining_records == 0 {
            self.reader = None;
        }
        self.tag = None;
        Ok(Some(RecordResult { tag, outcome: Outcome::Acked }))
    }
}

impl Target for StreamsTarget {
    fn submit(&mut self, tag: u64, _: Bytes) {
        // The low 32 bits of a tag are the reader's number.
        self.consumers[tag as u32 as usize].tag = Some(tag);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        // At the end of a round, the slower consumers get no further requests, so the others must not wait for them.
        if self.consumers.iter().all(|consumer| consumer.reader.is_none() || consumer.tag.is_none()) {
            self.restart();
        }
        let chunk_records = self.options.records_per_read;
        let poll_consumers = |cx: &mut Context<'_>| {
            for consumer in &mut self.consumers {
                match consumer.consume(cx, chunk_records) {
                    Ok(result) => results.extend(result),
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }
            if results.is_empty() { Poll::Pending } else { Poll::Ready(Ok(())) }
        };
        tidelog_io::wait_on_this_thread(Some(deadline.since(clock::now())), poll_consumers).unwrap_or(Ok(()))
    }
}
