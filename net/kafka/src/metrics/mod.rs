//! [`Meter`] collects the metrics of a gateway, and publishes them once a second through the report of the node's first
//! shard. That shard also raises the alarms. `docs/internals/design/monitoring.md` explains the design.

mod groups;
mod lag;

use crate::compaction::Progress;
use crate::gateway::Gateway;
use crate::lock;
use crate::wire::{Api, Code};
use futures_util::future::join;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog_protocol::{ApiReport, GroupsReport, Histogram, KafkaReport};
use tidelog_types::filled;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Meter {
    /// The counts by the name of their API. Both the APIs and the error codes are the gateway's own, so a client cannot
    /// make this map grow beyond them.
    apis: Mutex<BTreeMap<&'static str, ApiCounts>>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// The result of the last measurement of the groups.
    groups: Mutex<GroupsReport>,
    pub(crate) compaction: Mutex<Progress>,
}

#[derive(Clone, Default)]
struct ApiCounts {
    duration_us: Histogram,
    errors: BTreeMap<&'static str, u64>,
}

impl Meter {
    /// Counts a request whose response is ready. `errors` are the distinct error codes in that response.
    pub(crate) fn on_response(&self, api: &Api, duration: Duration, errors: &[Code]) {
        let mut apis = lock(&self.apis);
        let counts = apis.entry(api.name).or_default();
        counts.duration_us.add_time(duration);
        errors.iter().for_each(|code| *counts.errors.entry(code.name()).or_default() += 1);
    }

    pub(crate) fn on_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn on_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Keeps measuring the groups and publishing reports. Never returns. The tasks are separate, because a measurement
    /// may have to wait for other nodes.
    pub(crate) async fn run(&self, gateway: &Gateway) {
        let node = &gateway.node;
        let started_at = node.now();
        let publish = async {
            loop {
                node.handles.publish_kafka_report(self.report(gateway, node.now().since(started_at)));
                node.time.sleep(REPORT_INTERVAL).await;
            }
        };
        join(publish, groups::measure(node, &gateway.coordinators, &self.groups)).await;
    }

    fn report(&self, gateway: &Gateway, uptime: Duration) -> KafkaReport {
        // Each lock is released before the next is taken, so that no order between them is needed.
        let apis = lock(&self.apis).clone();
        let groups = lock(&self.groups).clone();
        let compaction = lock(&self.compaction).report();
        let pooled_bytes = gateway.ledger().used_bytes();
        let apis = apis.into_iter().map(|(name, ApiCounts { duration_us, errors })| {
            let errors = errors.into_iter().map(|(code, count)| (code.to_owned(), count)).collect();
            (camel_case(name), filled!(ApiReport { duration_us, errors }))
        });
        filled!(KafkaReport {
            uptime_ms: uptime.as_millis() as u64,
            apis: apis.collect(),
            connections: gateway.connections.load(Ordering::Relaxed) as u64,
            connections_max: gateway.node.options.connections as u64,
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            memory_bytes: (pooled_bytes + gateway.subscriptions.used_bytes()) as u64,
            memory_bytes_max: gateway.node.options.memory as u64,
            groups,
            compaction,
        })
    }
}

/// Converts the name of an API to Kafka's spelling, such as `list_offsets` to `ListOffsets`.
fn camel_case(name: &str) -> String {
    name.split('_').map(|word| word[..1].to_ascii_uppercase() + &word[1..]).collect()
}
