//! A simulated cluster whose nodes run archives with small chunks. Each record's payload follows from its offset, so
//! any read can be checked.

use crate::bucket::FaultyBucket;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidelog::reads::Target;
use tidelog::status::{AlarmKind, ArchiveReport};
use tidelog::{Cluster, ConsistencyLevel, Error, LogOptions, NodeId, Offset, Partition, RequestError};
use tidelog_archive::Options;
use tidelog_archive::store::Store;
use tidelog_protocol::{Batch, Description, Record};
use tidelog_testing::TestCluster;
use tidelog_types::AppendOptions;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const LOG: &str = "events";
pub(crate) const OPTIONS: Options = Options {
    chunk_bytes: 16 << 10,
    frame_bytes: 2 << 10,
    listing_len: 4,
    deletion_delay: Duration::from_secs(24),
    check_interval: Duration::from_secs(10),
};

/// About 200 bytes. The payloads of every other hundred offsets can be compressed.
pub(crate) fn payload(offset: u64) -> Bytes {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(offset);
    let mut bytes = vec![offset as u8; 8 + random.next_u32() as usize % 400];
    let random_len = if (offset / 100).is_multiple_of(2) { bytes.len() } else { 8 };
    random.fill_bytes(&mut bytes[..random_len]);
    bytes.into()
}

/// Asserts that these are the records from the offset `from` on.
#[track_caller]
pub(crate) fn check(records: &[Record], from: u64) {
    for (offset, record) in (from..).zip(records) {
        assert!((record.offset.0, &record.payload) == (offset, &payload(offset)), "{offset} is {record:?}");
    }
}

/// A log that keeps about 8 KiB on the nodes.
pub(crate) fn tiered() -> LogOptions {
    LogOptions::until_trimmed().local_retention_bytes(8 << 10)
}

pub(crate) struct Harness {
    pub(crate) nodes: TestCluster,
    pub(crate) cluster: Cluster,
    pub(crate) bucket: FaultyBucket,
    pub(crate) log: Partition,
    /// The end of the acknowledged records.
    pub(crate) end: u64,
    archives: BTreeMap<u64, AbortHandle>,
}

impl Harness {
    /// Starts a cluster with a bucket and with the log `LOG`.
    pub(crate) fn new(seed: u64, node_count: u64, options: LogOptions) -> Harness {
        let nodes = TestCluster::with(seed, node_count, &[], |_| tidelog::embedded::no_machines());
        Harness::on(nodes, seed, node_count, options)
    }

    /// Like [`Self::new`], but on the nodes `1..=node_count` of an existing cluster.
    pub(crate) fn on(mut nodes: TestCluster, seed: u64, node_count: u64, options: LogOptions) -> Harness {
        let cluster = nodes.client().cluster();
        nodes.run(cluster.set_archive(Some("s3://bucket"))).unwrap();
        let log = nodes.run(cluster.create_log(LOG, options)).unwrap().partition(0);
        let bucket = FaultyBucket::new(cluster.clone(), seed);
        let mut harness = Harness { nodes, cluster, bucket, log, end: 0, archives: BTreeMap::new() };
        (1..=node_count).for_each(|node| harness.start(node));
        harness
    }

    /// Starts a node and its archive, unless they are running.
    pub(crate) fn start(&mut self, node: u64) {
        self.nodes.start(NodeId(node));
        if self.archives.contains_key(&node) {
            return;
        }
        let engine = self.nodes.engine(NodeId(node));
        let (handles, cluster) = (engine.handles(), engine.cluster());
        let store = Store { objects: Arc::new(self.bucket.seen_by(node)), directory: None };
        let (archive, abort) =
            abortable(tidelog_archive::run(handles, cluster, OPTIONS, move |_| Ok(store.clone()))());
        // The set polls the archive only when it was woken.
        drop(self.nodes.spawn(FuturesUnordered::from_iter([archive]).count()));
        self.archives.insert(node, abort);
    }

    pub(crate) fn stop_archive(&mut self, node: u64) {
        self.archives.remove(&node).inspect(|archive| archive.abort());
    }

    pub(crate) fn cut_power(&mut self, node: u64) {
        self.stop_archive(node);
        self.nodes.cut_power(NodeId(node));
    }

    pub(crate) fn replace(&mut self, node: u64) {
        self.stop_archive(node);
        self.nodes.replace(NodeId(node)).unwrap();
        self.start(node);
    }

    pub(crate) fn wait(&mut self, seconds: u32) {
        self.nodes.run_for(seconds * SECOND);
    }

    pub(crate) fn leader(&mut self) -> u64 {
        self.nodes.leader(self.log.id()).0
    }

    /// Appends one batch. It is conditional, so an attempt with an unknown outcome stores the right payloads or none.
    fn try_append(&mut self, count: u64) -> Result<(), Error> {
        let batch = Batch::from_iter((self.end..self.end + count).map(payload));
        let options = AppendOptions::new().expect(Offset(self.end));
        match self.nodes.run(self.log.within(2 * SECOND).append_with(options, batch)) {
            Ok(appended) => self.end = appended.offsets.end.0,
            Err(Error::Rejected(RequestError::Mismatch { end, .. })) => {
                assert!(end.0 > self.end, "acknowledged records are lost");
                self.end = end.0;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Appends records in batches of up to five.
    pub(crate) fn append(&mut self, count: u64) {
        let end = self.end + count;
        while self.end < end {
            let batch_len = (end - self.end).min(1 + self.end % 5);
            assert!((0..30).any(|_| self.try_append(batch_len).is_ok()), "appends keep failing");
        }
    }

    pub(crate) fn describe(&mut self) -> Description {
        self.nodes.run(self.log.describe()).unwrap()
    }

    pub(crate) fn local_start(&mut self) -> u64 {
        let description = self.describe();
        description.archived.map_or(description.bounds.start, |archived| archived.end).0
    }

    /// Returns the partition's handle for the replica on a node.
    pub(crate) fn replica(&self, node: u64) -> Partition {
        self.nodes.replica(NodeId(node), self.log.id()).partition()
    }

    /// Reads one page from a node's own replica.
    pub(crate) fn read_page(&mut self, node: u64, from: u64) -> Result<Vec<Record>, Error> {
        let page = self.nodes.run(self.replica(node).read_page(Offset(from).., ConsistencyLevel::Local))?;
        check(&page.records, from);
        Ok(page.records)
    }

    /// Asserts that a network client gets exactly the records from `start` to the end from a node.
    #[track_caller]
    pub(crate) fn check_log(&mut self, node: u64, start: u64) {
        let records = self.nodes.run(self.log.at(Target::Node(NodeId(node))).read(..).all()).unwrap();
        check(&records, start);
        assert_eq!(start + records.len() as u64, self.end);
    }

    pub(crate) fn report(&self, node: u64) -> ArchiveReport {
        self.nodes.config_and_handles(NodeId(node)).1.reports()[0].archive.clone().unwrap()
    }

    pub(crate) fn alarm(&self, node: u64) -> Option<String> {
        let report = Arc::clone(&self.nodes.config_and_handles(NodeId(node)).1.reports()[0]);
        report
            .alarms
            .iter()
            .find(|alarm| alarm.kind == AlarmKind::ArchiveFailing)
            .map(|alarm| alarm.text.clone())
    }

    #[track_caller]
    pub(crate) fn expect_alarm(&self, node: u64, cause: &str) {
        let alarm = self.alarm(node);
        assert!(
            alarm.as_ref().is_some_and(|text| text.contains(cause)),
            "no alarm about {cause:?}: {alarm:?}"
        );
    }
}

/// Asserts that a read has failed in a way that makes no reader skip records.
#[track_caller]
pub(crate) fn expect_unavailable(result: Result<Vec<Record>, Error>) {
    assert!(
        matches!(result, Err(Error::Rejected(RequestError::Unavailable { .. }) | Error::Unavailable { .. })),
        "{result:?}"
    );
}
