//! A consumer of one partition. It may use a fetch session, and may name a rack, so that it fetches from a follower.

use super::network::Connection;
use super::{Host, TopicPartition, event};
use crate::checkers::{LogView, TopicChecker};
use std::rc::Rc;
use tidelog_kafka::wire::messages::{fetch, list_offsets};
use tidelog_kafka::wire::{Code, Topic};

/// The timestamps with which ListOffsets asks for the bounds of a partition.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;
/// The timestamp with which it asks for the record with the highest timestamp.
const HIGHEST: i64 = -3;
const PAUSE_MS: (u64, u64) = (0, 150);

pub(super) struct Consumer<'a> {
    host: &'a Host,
    partition: TopicPartition,
    rack: &'static str,
    /// The offset of the next record, or `None` if the consumer must look up the start of the partition.
    pub(super) position: Option<u64>,
    /// The end of the partition in the last response.
    high_watermark: Option<u64>,
    link: Option<Link<'a>>,
    /// The broker to which the last response has redirected the consumer.
    preferred_broker: Option<i32>,
}

/// A connection to the broker that serves the partition.
struct Link<'a> {
    connection: Connection<'a>,
    /// The partition as it was before the first request. No response on this connection may be older.
    oldest_view: LogView,
    /// The id and the epoch of the fetch session. The epoch -1 means that the consumer wants none.
    session: (i32, i32),
}

/// Consumes for ever, and now and then seeks to the start, to the end or to a timestamp.
pub(super) async fn run(host: Rc<Host>, partition: TopicPartition) {
    host.await_topics().await;
    let mut consumer = Consumer::new(&host, partition, None);
    loop {
        host.sleep(PAUSE_MS).await;
        match host.between((0, 40)) {
            0 if !host.topics.borrow().has_lost_entries(partition) => {
                consumer = Consumer {
                    rack: host.pick(&["", "a", "b", "c"]),
                    ..Consumer::new(&host, partition, None)
                }
            }
            1 | 2 => consumer.position = None,
            3 | 4 => _ = consumer.seek(LATEST).await,
            5 => _ = consumer.seek(HIGHEST).await,
            // Timestamps are spread evenly below 2^40, so between all records and none are this new.
            6 | 7 => _ = consumer.seek((1 << 40) - (1 << host.between((28, 40)))).await,
            _ => _ = consumer.poll(host.pick(&[0, 100, 500])).await,
        }
    }
}

/// Reads a partition from its start to its end.
pub(super) async fn read_to_end(host: &Host, partition: TopicPartition) {
    let mut consumer = Consumer::new(host, partition, None);
    while consumer.position.is_none() || consumer.position != consumer.high_watermark {
        consumer.poll(0).await;
    }
}

impl<'a> Consumer<'a> {
    pub(super) fn new(host: &'a Host, partition: TopicPartition, position: Option<u64>) -> Consumer<'a> {
        Consumer {
            host,
            partition,
            rack: "",
            position,
            high_watermark: None,
            link: None,
            preferred_broker: None,
        }
    }

    /// Takes the link, which the caller puts back unless its request fails.
    async fn take_link(&mut self) -> Link<'a> {
        if let Some(link) = self.link.take() {
            return link;
        }
        let host = self.host;
        let broker = match self.preferred_broker.take() {
            Some(broker) => broker,
            None => host.find_leader(self.partition).await,
        };
        // A follower may lag behind its leader.
        let oldest_view =
            if self.rack.is_empty() { host.topics.borrow().view(self.partition) } else { LogView::default() };
        Link { connection: host.connect(broker), oldest_view, session: (0, host.pick(&[-1, 0])) }
    }

    /// Moves to the offset that ListOffsets returns for `timestamp`, if there is one.
    async fn seek(&mut self, timestamp: i64) -> Option<()> {
        let host = self.host;
        let mut link = self.take_link().await;
        let partitions =
            vec![list_offsets::Partition { index: self.partition.index, timestamp, ..Default::default() }];
        let topics = vec![Topic { name: self.partition.topic.into(), partitions }];
        let oldest_view = host.topics.borrow().view(self.partition);
        let response = link.connection.call(&list_offsets::Request { topics, ..Default::default() }).await?;
        let found = Some(&response.topics[0].partitions[0]).filter(|found| found.code == Code::NONE)?;
        let offset = found.offset.cast_unsigned();
        let topics = &mut *host.topics.borrow_mut();
        host.checked(match timestamp {
            EARLIEST => topics.check_start(self.partition, offset, oldest_view),
            LATEST => topics.check_end(self.partition, offset, oldest_view),
            _ => {
                let min_ms = (timestamp != HIGHEST).then_some(timestamp);
                let found = (found.offset >= 0).then_some((offset, found.timestamp));
                topics.check_lookup(self.partition, min_ms, found, oldest_view)
            }
        })??;
        self.link = Some(link);
        if found.offset >= 0 {
            self.position = Some(offset);
        }
        Some(())
    }

    /// Sends one request, which may wait for records for `max_wait_ms`. Returns `None` if it fails.
    pub(super) async fn poll(&mut self, max_wait_ms: i32) -> Option<()> {
        let host = self.host;
        let Some(position) = self.position else { return self.seek(EARLIEST).await };
        let mut link = self.take_link().await;
        let max_bytes = host.pick(&[1, 2_000, 1 << 20, 1 << 20]);
        let offset = position.cast_signed();
        let partition =
            fetch::Partition { index: self.partition.index, offset, max_bytes, ..Default::default() };
        let request = fetch::Request {
            max_wait_ms,
            min_bytes: host.pick(&[1, 1, 4_000]),
            max_bytes,
            session: link.session.0,
            session_epoch: link.session.1,
            topics: vec![Topic { name: self.partition.topic.into(), partitions: vec![partition] }],
            rack: self.rack.into(),
            ..Default::default()
        };
        let response = link.connection.long_poll(&request, max_wait_ms).await?;
        if response.code != Code::NONE {
            host.fatal(TopicChecker::FETCHES, format!("{request:?}"), response.code);
        } else if response.session != 0 {
            link.session = (response.session, link.session.1 + 1);
        }
        // A session omits a partition that has not changed.
        if let Some(data) = response.topics.first().and_then(|topic| topic.partitions.first()) {
            self.on_data(position, data, link.oldest_view)?;
        }
        self.link = Some(link);
        Some(())
    }

    fn on_data(&mut self, position: u64, data: &fetch::PartitionData, oldest_view: LogView) -> Option<()> {
        let host = self.host;
        let topics = &mut *host.topics.borrow_mut();
        match data.code {
            _ if data.preferred_replica >= 0 => {
                self.preferred_broker = Some(data.preferred_replica);
                host.count(event::REDIRECTED);
            }
            Code::NONE => {
                let end = data.high_watermark.cast_unsigned();
                host.checked(topics.check_end(self.partition, end, oldest_view))??;
                let next = topics.check_fetched(self.partition, position..end, &data.records, oldest_view);
                (self.position, self.high_watermark) = (Some(host.checked(next)?), Some(end));
                if !data.records.is_empty() {
                    host.count(event::FETCHED);
                }
                return Some(());
            }
            Code::OFFSET_OUT_OF_RANGE => {
                topics.check_out_of_range(self.partition, position);
                self.position = None;
                host.count(event::OUT_OF_RANGE);
            }
            Code::NOT_LEADER | Code::STORAGE_ERROR => {}
            code => host.fatal(TopicChecker::FETCHES, format!("a fetch from {:?}", self.partition), code),
        }
        None
    }
}
