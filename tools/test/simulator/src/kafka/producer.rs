//! A producer for one partition. It pipelines up to five batches, and resends those that have failed, in order. When
//! its delivery timeout has passed, it gives them up, and an idempotent producer then continues in a new epoch.

use super::network::Connection;
use super::{BACKOFF_MS, Host, TopicPartition, event};
use crate::checkers::{BatchOrder, TopicChecker};
use crate::kafka_batch::{self, ProducerFields};
use crate::payload::AppendId;
use bytes::Bytes;
use std::rc::Rc;
use std::time::Duration;
use tidelog_kafka::wire::messages::{init_producer_id, produce};
use tidelog_kafka::wire::{Code, Topic};

/// Kafka's limit of `max.in.flight.requests.per.connection` for an idempotent producer.
const IN_FLIGHT_MAX: u64 = 5;
const RECORDS_MAX: u64 = 4;
const PAUSE_MS: (u64, u64) = (0, 120);
const DELIVERY_TIMEOUT_MS: (u64, u64) = (300, 6_000);

struct Producer<'a> {
    host: &'a Host,
    id: u64,
    partition: TopicPartition,
    /// The fields of the next batch.
    fields: ProducerFields,
    last_number: u64,
    /// The batches that have not been acknowledged, oldest first.
    queue: Vec<(AppendId, Bytes)>,
    /// The offset of the last batch that was acknowledged on the current connection.
    last_offset: Option<i64>,
}

/// Produces for ever.
pub(super) async fn run(host: Rc<Host>, id: u64, partition: TopicPartition, is_idempotent: bool) {
    let host = &*host;
    let name = format!("producer {id}");
    host.expect_progress(&name);
    let fields = if is_idempotent { init_producer(host).await } else { ProducerFields::NONE };
    host.await_topics().await;
    let mut producer =
        Producer { host, id, partition, fields, last_number: 0, queue: Vec::new(), last_offset: None };
    let mut connection = host.connect(host.find_leader(partition).await);
    loop {
        host.sleep(PAUSE_MS).await;
        (0..host.between((1, IN_FLIGHT_MAX))).for_each(|_| producer.enqueue());
        let deadline = host.clock.now().after(Duration::from_millis(host.between(DELIVERY_TIMEOUT_MS)));
        while !producer.queue.is_empty() {
            let is_open = producer.send_queue(&mut connection).await.is_some();
            if is_open && producer.queue.is_empty() {
                host.record_progress(&name);
                break;
            }
            let leader = host.find_leader(partition).await;
            if !is_open || leader != connection.broker {
                (connection, producer.last_offset) = (host.connect(leader), None);
            }
            if host.clock.now() > deadline {
                producer.give_up();
            }
        }
    }
}

async fn init_producer(host: &Host) -> ProducerFields {
    loop {
        host.sleep(BACKOFF_MS).await;
        let response = host.connect_to_any().call(&init_producer_id::Request::default()).await;
        if let Some(response) = response.filter(|response| response.code == Code::NONE) {
            return ProducerFields { id: response.producer, epoch: response.epoch, sequence: 0 };
        }
    }
}

impl Producer<'_> {
    fn is_idempotent(&self) -> bool {
        self.fields.id >= 0
    }

    fn enqueue(&mut self) {
        self.last_number += 1;
        let random = self.host.random.borrow_mut().bits();
        let append_id = AppendId { client: self.id, number: self.last_number, random };
        let parts = self.host.between((1, RECORDS_MAX)) as u16;
        let order = match self.fields.sequence {
            ..0 => BatchOrder::Any,
            0 => BatchOrder::BeginsEpoch,
            1.. => BatchOrder::FollowsPrevious,
        };
        self.host.topics.borrow_mut().record_batch(self.partition, append_id, order);
        self.queue.push((append_id, kafka_batch::encode(append_id, parts, self.fields)));
        if self.is_idempotent() {
            self.fields.sequence += i32::from(parts);
        }
    }

    fn give_up(&mut self) {
        self.queue.clear();
        if self.is_idempotent() {
            self.fields = ProducerFields { epoch: self.fields.epoch + 1, sequence: 0, ..self.fields };
            self.host.count(event::NEW_EPOCH);
        }
    }

    /// Sends all queued batches, and handles their responses. Returns `None` if the connection fails.
    async fn send_queue(&mut self, connection: &mut Connection<'_>) -> Option<()> {
        let host = self.host;
        let batches = self.queue.clone();
        for (append_id, batch) in &batches {
            let partitions =
                vec![produce::Partition { index: self.partition.index, records: Some(batch.clone()) }];
            let request = produce::Request {
                transactional_id: None,
                acks: -1,
                timeout_ms: 1_000,
                topics: vec![Topic { name: self.partition.topic.into(), partitions }],
            };
            connection.send(&request).await?;
            if host.topics.borrow_mut().record_attempt(*append_id) && self.is_idempotent() {
                host.count(event::DEDUPLICATED);
            }
        }
        for (append_id, _) in batches {
            let response = connection.receive::<produce::Request>(0).await?;
            self.on_response(append_id, &response.topics[0].partitions[0])?;
        }
        Some(())
    }

    fn on_response(&mut self, append_id: AppendId, response: &produce::PartitionResponse) -> Option<()> {
        let host = self.host;
        let produce::PartitionResponse { code, base_offset, .. } = *response;
        let topics = &mut *host.topics.borrow_mut();
        if code == Code::NONE {
            // An idempotent retry gets the offset of its first attempt, so only the log shows its order.
            let previous_offset = self.last_offset.replace(base_offset).filter(|_| !self.is_idempotent());
            host.checked(topics.check_acknowledged(append_id, base_offset, previous_offset))??;
            self.queue.retain(|(queued, _)| *queued != append_id);
            host.count(event::ACKNOWLEDGED);
            return Some(());
        } else if code == Code::REQUEST_TIMED_OUT {
            return Some(());
        }
        host.checked(topics.check_rejected(append_id, code.0))?;
        host.count(event::REJECTED);
        let is_oldest = self.queue.first().is_some_and(|(oldest, _)| *oldest == append_id);
        match code {
            Code::NOT_LEADER | Code::NOT_ENOUGH_REPLICAS | Code::STORAGE_ERROR => {}
            // The Java client retries if an earlier batch may have caused the gap.
            Code::OUT_OF_ORDER_SEQUENCE if !is_oldest => {}
            Code::OUT_OF_ORDER_SEQUENCE if topics.may_have_lost_session(append_id) => {
                self.give_up();
                return None;
            }
            _ => {
                host.fatal(TopicChecker::BATCHES, format!("{append_id:?} with {:?}", response.message), code)
            }
        }
        Some(())
    }
}
