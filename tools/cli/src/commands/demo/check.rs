//! Reads replicas back for the demo's final check: from each running node's own replica, and from the WAL files after
//! the nodes have stopped.

use super::{ProgressPrinter, pause};
use crate::commands::read::{ReadParameters, read_all};
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::reads::Start;
use tidelog::status::{NodeStatus, PartitionStatus};
use tidelog::{ConsistencyLevel, Log, Record};
use tidelog_io::{BackEnd, IoOptions, open_back_end};
use tidelog_launcher::LocalCluster;
use tidelog_net::Client;
use tidelog_net::reads::Target;
use tidelog_runner::clock;
use tidelog_types::{Index, NodeId, PartitionId, RecordKind, ShardId};
use tidelog_wal::inspect::{self, Item};

/// How long replicas may take to catch up, or partitions to elect a leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may take to respond to a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The records of one replica, each with its offset.
pub(super) type ReplicaRecords<T> = Vec<(u64, T)>;

/// The demo's log, and a client for it. Partitions are identified by their number within the log, not by their
/// cluster-wide `PartitionId`.
pub(super) struct DemoLog {
    pub(super) client: Client,
    pub(super) log: Log,
    /// The number of shards on each node.
    pub(super) shards: u32,
}

impl DemoLog {
    pub(super) fn partition_count(&self) -> u64 {
        self.log.partition_count().into()
    }

    /// Returns a partition's number within the log, or `None` if it belongs to another log.
    pub(super) fn number_of(&self, partition: PartitionId) -> Option<u64> {
        self.log.info().partitions.number_of(partition).map(u64::from)
    }

    /// Returns a node's replicas of the log, by partition number. The map is empty if the node does not respond.
    fn replicas(&self, cluster: &LocalCluster, node: u64) -> BTreeMap<u64, PartitionStatus> {
        let address = Target::Address(cluster.address(node).into());
        let status: NodeStatus = self.client.status(address).wait_timeout(STATUS_TIMEOUT).unwrap_or_default();
        status
            .partitions
            .into_iter()
            .filter_map(|replica| Some((self.number_of(replica.partition)?, replica)))
            .collect()
    }

    /// Waits until `node` has a replica of each of `partitions`, and `predicate` holds for each partition number and
    /// replica. Returns the node's replicas. `description` names what is awaited, for the error after a timeout.
    pub(super) fn wait_for(
        &self,
        cluster: &LocalCluster,
        (node, partitions): (u64, &[u64]),
        description: &str,
        predicate: impl Fn(u64, &PartitionStatus) -> bool,
    ) -> Result<BTreeMap<u64, PartitionStatus>, Failure> {
        let started_at = clock::now();
        loop {
            let replicas = self.replicas(cluster, node);
            if partitions
                .iter()
                .all(|number| replicas.get(number).is_some_and(|replica| predicate(*number, replica)))
            {
                return Ok(replicas);
            }
            if clock::now().since(started_at) > SETTLE_TIMEOUT {
                return Err(Failure::failed(format!(
                    "timed out after {SETTLE_TIMEOUT:?}: node {node} is still missing {description}"
                )));
            }
            pause(Duration::from_millis(50));
        }
    }

    /// Waits until every node knows a leader for every partition. Returns the leader's node id by partition number.
    pub(super) fn leaders(&self, cluster: &LocalCluster) -> Result<BTreeMap<u64, u64>, Failure> {
        let all_partitions = Vec::from_iter(0..self.partition_count());
        let mut replicas = BTreeMap::new();
        for node in cluster.nodes() {
            // A high-water mark above zero shows that a leader has committed an entry.
            let has_leader =
                |_, replica: &PartitionStatus| replica.leader.is_some() && replica.high_water > Index::ZERO;
            replicas =
                self.wait_for(cluster, (node, &all_partitions), "a leader for a partition", has_leader)?;
        }
        Ok(replicas.iter().filter_map(|(number, replica)| Some((*number, replica.leader?.get()))).collect())
    }

    /// Calls `on_record` for every record in a node's local replica of a partition, in order.
    pub(super) fn read_node(
        &self,
        node: u64,
        partition: u64,
        mut on_record: impl FnMut(Record),
    ) -> Result<(), Failure> {
        let parameters = ReadParameters {
            from: Start::First,
            to: None,
            consistency: ConsistencyLevel::Local,
            target: Target::Node(NodeId(node)),
            timeout: Duration::from_secs(30),
        };
        let result = read_all(&self.log.partition(partition as u32), &parameters, |record| {
            on_record(record);
            Ok(())
        });
        result.map(drop)
    }

    /// Reads the WAL files of a stopped node. Returns the records by partition number, with each payload mapped by
    /// `map_payload`.
    pub(super) fn read_files<T>(
        &self,
        cluster: &LocalCluster,
        node: u64,
        progress: &ProgressPrinter,
        mut map_payload: impl FnMut(&[u8]) -> T,
    ) -> Result<BTreeMap<u64, ReplicaRecords<T>>, Failure> {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(Failure::failed)?;
        // The records by partition number, and then by the Raft index of their entry.
        let mut logs: BTreeMap<u64, BTreeMap<Index, ReplicaRecords<T>>> = BTreeMap::new();
        for shard in (0..self.shards).map(ShardId) {
            let dir = tidelog::internal::DataDir::new(cluster.data_dir(node)).wal(shard);
            let report = inspect::walk(&mut *io, &dir, inspect::InspectOptions::default(), &mut |item| {
                let Item::Record { header, payload, .. } = item else { return };
                let Some(number) = self.number_of(header.partition) else { return };
                let batches = logs.entry(number).or_default();
                match header.kind {
                    RecordKind::Data => {
                        let records = header.batch.records(payload).map(&mut map_payload);
                        batches.insert(header.index, (header.offset.get()..).zip(records).collect());
                    }
                    // The replica has truncated its log after this index, so the later entries no longer count.
                    RecordKind::Truncate => drop(batches.split_off(&header.index.next())),
                    _ => {}
                }
            })
            .map_err(Failure::failed)?;
            for finding in &report.findings {
                progress.println(format!("  node {node}: {finding}"));
            }
            if report.is_corrupt() {
                return Err(Failure::failed(format!(
                    "the files of node {node} are corrupt: for details, run `tidelog wal verify {}`",
                    dir.display()
                )));
            }
        }
        Ok(logs
            .into_iter()
            .map(|(number, batches)| (number, batches.into_values().flatten().collect()))
            .collect())
    }
}
