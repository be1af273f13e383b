//! Tests of the log lifecycle on simulated nodes: logs are created, altered and deleted while nodes are offline,
//! restart or lose their disks.
//!
//! A log has *settled* when all of its partitions have applied its latest change. A node that has lost its disk returns
//! with a new data directory, which the consistent core must admit in place of the old one.
//!
//! A cluster is started with `Cluster::start(seed, node_count)`. It has the log `default`, whose only partition has the
//! ID 0. `append` returns the offset of its record.

pub(crate) mod cluster;

use crate::common::{MS, PORT, SECOND};
use cluster::Cluster;
use tidelog_metadata::{Command, LogRejection, LogSpec, LogState};
use tidelog_net::client::Error;
use tidelog_net::client::wire::ClientRequest;
use tidelog_protocol::{ConsistencyLevel, Reply, Request, RequestError};
use tidelog_types::{AppendOptions, LogSettings, NodeId, Offset, PartitionId};

/// The result of an append to a deleted log.
const DELETED: Result<u64, Error> = Err(Error::Rejected(RequestError::LogDeleted));

impl Cluster {
    fn has_replica(&self, node: u64, partition: PartitionId) -> bool {
        self.partitions(node).contains(&partition)
    }

    /// Admits a node that is waiting to join, retrying for up to a minute. With `replace`, its new data directory
    /// replaces that of the member with the same ID.
    pub(crate) fn admit(&mut self, node: u64, replace: bool) {
        let admit = ClientRequest::admit(NodeId(node), self.world.address(node, PORT), replace);
        let is_admitted = (0..600).any(|_| {
            self.run_until(100 * MS, |_| false);
            self.request(admit.clone()).is_ok()
        });
        assert!(is_admitted, "node {node} was not admitted");
    }

    /// Admits a wiped node, and waits until it is a voter of the partition again. Node 1 must be running.
    pub(crate) fn replace(&mut self, node: u64, partition: PartitionId) {
        let members = |c: &Cluster| Some(c.map(1)?.entry(partition)?.members.clone());
        self.until("node 1 to have the partition in its map", |c| members(c).is_some());
        let old_members = members(self).unwrap();
        let replace = true;
        self.admit(node, replace);
        self.until("the new directory to become a voter", |c| {
            let new_members = members(c).unwrap();
            assert!(
                new_members.position > old_members.position || !c.has_replica(node, partition),
                "the replica started before a leader had added it"
            );
            new_members.voters.len() == 3
                && new_members.directory(NodeId(node)) != old_members.directory(NodeId(node))
        });
    }

    /// Waits until the committed records of a node's replica end at offset `end`.
    #[track_caller]
    fn wait_for_end_offset(&mut self, node: u64, partition: PartitionId, end: u64) {
        self.until("the replica to reach the end offset", |c| {
            c.replica(node, partition).is_some_and(|it| it.end == Offset(end))
        });
    }
}

#[test]
fn new_log_accepts_first_record_promptly() {
    for node_count in [1, 3] {
        let mut cluster = Cluster::start(node_count, node_count);
        let mut latencies_ns: Vec<u64> = (0..9)
            .map(|number| {
                let started_at = cluster.world.now();
                let (_, partition) = cluster.create_log(&format!("log-{number}"));
                assert_eq!(cluster.append(partition, "a"), Ok(0));
                cluster.world.now() - started_at
            })
            .collect();
        latencies_ns.sort_unstable();
        // The median and the maximum of the nine latencies.
        assert!(
            latencies_ns[4] < 20 * MS && latencies_ns[8] < 100 * MS,
            "{node_count} nodes: {latencies_ns:?}"
        );
        let log = cluster.log("log-8").unwrap().info;
        assert_eq!(cluster.wait_until_settled(log.id).unwrap().state, LogState::Live);
        let too_many_replicas =
            cluster.create_log_command("wide", LogSpec { replicas: Some(4), ..LogSpec::default() });
        assert!(matches!(
            cluster.execute(too_many_replicas),
            Err(LogRejection::TooFewNodes { replicas: 4, .. })
        ));
    }
}

#[test]
fn offline_node_replaces_deleted_log_with_recreated_one() {
    for offline_node in 1..=3 {
        let mut cluster = Cluster::start(offline_node, 3);
        let (log, old_partition) = cluster.create_log("a");
        cluster.append(old_partition, "old").unwrap();
        cluster.wait_for_end_offset(offline_node, old_partition, 1);
        cluster.crash(offline_node);
        cluster.delete_log(log);
        let (_, new_partition) = cluster.create_log("a");
        assert_eq!(
            (cluster.append(new_partition, "new"), cluster.append(old_partition, "late")),
            (Ok(0), DELETED)
        );
        cluster.boot(offline_node);
        cluster.wait_for_end_offset(offline_node, new_partition, 1);
        cluster.until("the old replicas to be removed", |c| {
            (1..=3).all(|node| !c.has_replica(node, old_partition))
        });
        assert_eq!(
            (cluster.append(new_partition, "next"), cluster.append(old_partition, "later")),
            (Ok(1), DELETED)
        );
    }
}

/// After a restart, a node replays the consistent core's log, and so passes through states in which the deleted logs
/// still exist.
#[test]
fn restart_retains_live_logs_and_never_resurrects_deleted_ones() {
    for node_count in [1, 3] {
        let mut cluster = Cluster::start(node_count, node_count);
        let (log, deleted_partition) = cluster.create_log("deleted");
        let (_, live_partition) = cluster.create_log("kept");
        cluster.append(deleted_partition, "a").unwrap();
        cluster.delete_log(log);
        let default_log = cluster.log("default").unwrap().info.id;
        cluster.delete_log(default_log);
        let is_removed = |c: &Cluster| {
            (1..=node_count)
                .all(|node| !c.has_replica(node, deleted_partition) && !c.has_replica(node, PartitionId(0)))
        };
        cluster.until("the replicas to be removed", is_removed);
        assert_eq!(cluster.append(live_partition, "a"), Ok(0));
        (1..=node_count).for_each(|node| cluster.wait_for_end_offset(node, live_partition, 1));
        cluster.run_until(SECOND, |_| false);
        (1..=node_count).for_each(|node| cluster.crash(node));
        (1..=node_count).for_each(|node| cluster.boot(node));
        assert!(!cluster.run_until(3 * SECOND, |c| !is_removed(c)), "a deleted replica is back");
        assert_eq!(
            (cluster.append(live_partition, "b"), cluster.append(deleted_partition, "b")),
            (Ok(1), DELETED)
        );
    }
}

/// Regression test: a node came back with its old data directory, which had been replaced in the meantime. It became
/// the leader of its single-replica partition before it learned of the replacement, and kept acknowledging appends
/// afterwards.
#[test]
fn replaced_directory_stops_leading_single_replica_partition() {
    let mut cluster = Cluster::start(1, 3);
    let create_command =
        cluster.create_log_command("a", LogSpec { partitions: 3, replicas: Some(1), ..LogSpec::default() });
    let log = cluster.execute(create_command).unwrap();
    cluster.wait_until_settled(log.id);
    let partition = (0..3)
        .filter_map(|number| log.partitions.get(number))
        .find(|id| cluster.has_replica(3, *id))
        .unwrap();
    assert_eq!(cluster.append(partition, "before"), Ok(0));
    let old_image = cluster.world.disk_image(3);
    cluster.wipe(3);
    cluster.boot(3);
    cluster.replace(3, PartitionId(0));

    // Restart node 3 from its old disk, cut off from the nodes that could tell it of the replacement.
    cluster.crash(3);
    cluster.wiped.clear();
    cluster.world.restore_image(3, &old_image);
    [1, 2].into_iter().for_each(|peer| cluster.world.partition(3, peer));
    cluster.boot(3);
    cluster.until("node 3 to become the leader", |c| {
        c.replica(3, partition).is_some_and(|it| it.leader == Some(NodeId(3)))
    });
    cluster.world.heal_all();
    cluster.until("node 3 to be excluded", |c| c.replica(3, partition).is_some_and(|it| it.excluded));
    assert!(cluster.append(partition, "after").is_err());
}

/// Only nodes 1 and 2 acknowledge a record. If node 2 recreated its replica on an empty disk, it could elect node 3,
/// which is missing that record.
#[test]
fn wiped_node_does_not_recreate_its_lost_replica() {
    let mut cluster = Cluster::start(1, 3);
    cluster.crash(3);
    let (_, partition) = cluster.create_log("a");
    assert_eq!(cluster.append(partition, "acknowledged"), Ok(0));
    cluster.wipe(2);
    cluster.boot(2);
    cluster.boot(3);
    cluster.replace(2, partition);
    let (_, later_partition) = cluster.create_log("b");
    cluster.crash(1);
    cluster.wait_for_end_offset(2, partition, 1);
    assert_eq!(cluster.describe(partition).bounds.end, Offset(1));
    assert_eq!(cluster.append(later_partition, "on the new directory"), Ok(0));
    // Node 2's replica of the later partition is an initial replica: it was created with the partition, not added by a
    // membership change. It must be replaced like any other, although its directory joined the cluster after the
    // bootstrap.
    cluster.boot(1);
    cluster.wait_for_end_offset(1, later_partition, 1);
    cluster.wipe(2);
    cluster.boot(2);
    cluster.replace(2, later_partition);
    cluster.wait_for_end_offset(2, later_partition, 1);
}

#[test]
fn alter_log_updates_settings_and_replicas_of_every_partition() {
    let mut cluster = Cluster::start(1, 3);
    let single_replica = LogSpec { replicas: Some(1), ..LogSpec::default() };
    let create_command = cluster.create_log_command("a", single_replica);
    let log = cluster.execute(create_command).unwrap();
    let first_partition = log.partitions.get(0).unwrap();
    cluster.append(first_partition, "a").unwrap();
    let settings = LogSettings { record_bytes_max: 4, ..LogSettings::default() };
    for replicas in [3, 1] {
        cluster
            .execute(Command::alter_log(
                log.id,
                None,
                LogSpec { partitions: 2, replicas: Some(replicas), settings },
            ))
            .unwrap();
        let altered = cluster.wait_until_settled(log.id).unwrap();
        for partition in altered.partitions.iter() {
            cluster.until("the new number of replicas", |c| {
                let has_no_pending_moves = c.map(1).is_some_and(|map| map.move_requests().next().is_none());
                has_no_pending_moves
                    && (1..=3).filter(|node| c.has_replica(*node, partition)).count() == replicas as usize
            });
            let description = cluster.describe(partition);
            assert_eq!((description.settings, description.settings_version), (settings, altered.version));
        }
    }
    assert!(matches!(
        cluster.append(first_partition, "large"),
        Err(Error::Rejected(RequestError::TooLarge { .. }))
    ));
    assert_eq!(cluster.append(first_partition, "b"), Ok(1));
}

/// Crashes node 3, and immediately reduces a log from three replicas to one. If `is_detected` is set, the node's
/// connections are reset, so its peers detect the crash at once.
fn shrink_after_crash(seed: u64, is_detected: bool) -> (Cluster, Vec<PartitionId>) {
    let mut cluster = Cluster::start(seed, 3);
    let create_command = cluster.create_log_command("a", LogSpec { partitions: 6, ..LogSpec::default() });
    let log = cluster.execute(create_command).unwrap();
    cluster.wait_until_settled(log.id);
    let partitions = Vec::from_iter(log.partitions.iter());
    partitions.iter().for_each(|partition| assert_eq!(cluster.append(*partition, "a"), Ok(0)));
    if is_detected {
        (1..=2).for_each(|node| cluster.world.break_connections(node, 3));
    }
    cluster.crash(3);
    cluster.execute(Command::alter_log(log.id, None, LogSpec { replicas: Some(1), ..log.spec() })).unwrap();
    (cluster, partitions)
}

#[test]
fn shrinking_after_crash_retains_working_replicas() {
    for seed in 1..=6 {
        let is_detected = true;
        let (mut cluster, partitions) = shrink_after_crash(seed, is_detected);
        for partition in partitions {
            cluster.until("exactly one replica on the running nodes", |c| {
                c.has_replica(1, partition) != c.has_replica(2, partition)
            });
            assert_eq!(cluster.append(partition, "b"), Ok(1));
        }
    }
}

/// An unreachable node still counts as working for one election timeout. A partition may therefore retain the replica
/// on that node, and is then unavailable until the node returns.
#[test]
fn shrinking_after_undetected_crash_completes_when_node_returns() {
    for seed in 1..=4 {
        let is_detected = false;
        let (mut cluster, partitions) = shrink_after_crash(seed, is_detected);
        cluster.run_until(3 * SECOND, |_| false);
        cluster.boot(3);
        for partition in partitions {
            let voters = |c: &Cluster| Some(c.map(1)?.entry(partition)?.members.voters.len());
            cluster.until("one voter", |c| voters(c) == Some(1));
            assert_eq!(cluster.append(partition, "b"), Ok(1));
        }
    }
}

#[test]
fn deletion_waits_for_partition_without_quorum_unless_forced() {
    let mut cluster = Cluster::start(1, 3);
    let create_command =
        cluster.create_log_command("a", LogSpec { partitions: 3, replicas: Some(1), ..LogSpec::default() });
    let log = cluster.execute(create_command).unwrap();
    cluster.wait_until_settled(log.id);
    let (partition_number, unavailable_partition) =
        (0..).zip(log.partitions.iter()).find(|(_, id)| cluster.has_replica(3, *id)).unwrap();
    cluster.crash(3);
    cluster.execute(Command::DeleteLog { log: log.id, force: false }).unwrap();
    cluster.run_until(3 * SECOND, |_| false);
    // The deletion still waits for the partition on node 3.
    assert_eq!(cluster.log("a").unwrap().pending_numbers, [partition_number]);
    cluster.execute(Command::DeleteLog { log: log.id, force: true }).unwrap();
    cluster.boot(3);
    cluster.until("the replica to be removed", |c| {
        c.has_replica(3, PartitionId::CORE) && !c.has_replica(3, unavailable_partition)
    });
    assert_eq!((cluster.log("a"), cluster.append(unavailable_partition, "late")), (None, DELETED));
}

/// Creates, appends to and deletes `count` logs concurrently. Returns the nanoseconds until every log had a record.
fn churn(cluster: &mut Cluster, count: usize) -> u64 {
    let started_at = cluster.world.now();
    let create_commands: Vec<_> =
        (0..count).map(|n| cluster.create_log_command(&format!("log-{n}"), LogSpec::default())).collect();
    let logs: Vec<_> = cluster.execute_all(&create_commands).into_iter().map(Result::unwrap).collect();
    let appends = logs.iter().map(|log| ClientRequest::append(log.partitions.get(0).unwrap(), "a"));
    cluster.request_all(appends).into_iter().for_each(|appended| drop(appended.unwrap()));
    let elapsed_ns = cluster.world.now() - started_at;
    let deletions: Vec<_> = logs.iter().map(|log| Command::DeleteLog { log: log.id, force: false }).collect();
    cluster.execute_all(&deletions);
    // Only the partition of the log `default` remains.
    cluster.until("the logs to be removed", |c| {
        (1..=3).all(|node| c.map(node).is_some_and(|map| map.partition_count() == 1))
    });
    elapsed_ns
}

#[test]
fn core_log_stays_short_under_log_churn() {
    let mut cluster = Cluster::start(1, 3);
    for _ in 0..5 {
        let elapsed_ns = churn(&mut cluster, 1000);
        assert!(elapsed_ns < 2 * SECOND, "{} ms", elapsed_ns / MS);
    }
    cluster.run_until(2 * SECOND, |_| false);
    for node in 1..=3 {
        let core_replica = cluster.replica(node, PartitionId::CORE).unwrap();
        // The node has only the core and the log `default` left, and has trimmed the core's log.
        assert!(cluster.partitions(node).len() == 2 && core_replica.low_water.0 > 1, "{core_replica:?}");
    }
}

#[test]
#[ignore = "it takes a minute: `.ci/long` runs it"]
fn churn_of_100k_logs_leaks_no_files_or_space() {
    let mut cluster = Cluster::start(1, 3);
    let samples = [(); 5].map(|()| {
        (0..20).for_each(|_| _ = churn(&mut cluster, 1000));
        let core_replica = cluster.replica(1, PartitionId::CORE).unwrap();
        let world = &cluster.world;
        [world.disk_used(1), world.files(1).len() as u64, world.open_files(1) as u64, core_replica.bytes]
    });
    println!("bytes on disk, files, open files, bytes of the core's log: {samples:?}");
    // The first three measures have at most doubled from the first sample to the last, and the core's log stays below 4
    // MiB.
    assert!(
        (0..3).all(|i| samples[4][i] <= 2 * samples[0][i])
            && samples.iter().all(|sample| sample[3] < 4 << 20)
    );
}

#[test]
#[ignore = "it takes a minute: `.ci/long` runs it"]
fn log_creation_stays_fast_near_partition_limit() {
    let mut cluster = Cluster::start(1, 3);
    // A cluster has at most 65,536 partitions. With the log `default`, this leaves room for exactly 100 more.
    let create_command =
        cluster.create_log_command("wide", LogSpec { partitions: 65_435, ..LogSpec::default() });
    let wide_log = cluster.execute(create_command).unwrap().id;
    cluster.wait_until_settled(wide_log);
    for number in 0..100 {
        let started_at = cluster.world.now();
        let (_, partition) = cluster.create_log(&format!("log-{number}"));
        assert!(cluster.append(partition, "a") == Ok(0) && cluster.world.now() - started_at < 100 * MS);
    }
    let create_command = cluster.create_log_command("more", LogSpec::default());
    assert_eq!(
        cluster.execute(create_command),
        Err(LogRejection::TooManyPartitions { requested: 1, free: 0 })
    );
    cluster.delete_log(wide_log);
}

#[test]
fn full_pages_of_large_payloads_are_written_without_copying() {
    let mut cluster = Cluster::start(1, 3);
    let (_, partition) = cluster.create_log("pages");
    cluster.append(partition, "first").unwrap();
    let counters_before = [1, 2, 3].map(|node| cluster.payload_bytes(node));
    let payloads =
        [16 << 10, 20_000, 64 << 10].map(|len| (0..len).map(|i| (i % 251) as u8).collect::<Vec<_>>());
    for (offset, payload) in (1..).zip(&payloads) {
        // One append is conditional, because its condition travels in the same frame, and must not break the payload's
        // page alignment.
        let options = if offset == 1 { AppendOptions::new().expect(Offset(1)) } else { AppendOptions::new() };
        cluster
            .request(ClientRequest::new(Request::append(partition, options, payload.clone().into())))
            .unwrap();
    }
    cluster.run_until(SECOND, |_| false);
    for (node, (written_before, copied_before)) in (1..).zip(counters_before) {
        let (written, copied) = cluster.payload_bytes(node);
        // The three payloads have 101,920 bytes in total. Only the partial page of the 20,000-byte payload and a few
        // small pieces may be copied. On a follower, for example, the 64-byte record header pushes the last 64 bytes of
        // each payload onto an extra page.
        assert!(
            written - written_before >= 101_920 && copied - copied_before < 20_000 % 4096 + 1024,
            "node {node}: {written} bytes written and {copied} bytes copied in total"
        );
    }
    let read = ClientRequest::read(partition, Offset(1).., ConsistencyLevel::Linearizable);
    let Ok(Reply::Records(read)) = cluster.request(read) else { panic!("expected a reply with records") };
    assert!(read.decode().unwrap().iter().map(|record| &record.payload).eq(&payloads));
}
