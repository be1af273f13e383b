//! The life of a log on simulated nodes: created, altered and deleted while nodes are away, restart or lose their disks.

pub(crate) mod cluster;

use crate::common::{MS, PORT, SECOND};
use cluster::Cluster;
use tidelog_metadata::{Command, LogRefusal, LogSpec, LogState};
use tidelog_net::client::Error;
use tidelog_net::client::wire::ClientRequest;
use tidelog_protocol::{Level, Reply, Request, RequestError};
use tidelog_types::{AppendOptions, LogSettings, NodeId, Offset, PartitionId};

const DELETED: Result<u64, Error> = Err(Error::Refused(RequestError::LogDeleted));

impl Cluster {
    fn has(&self, node: u64, partition: PartitionId) -> bool {
        self.partitions(node).contains(&partition)
    }

    pub(crate) fn admit(&mut self, node: u64, replace: bool) {
        let admit = ClientRequest::admit(NodeId(node), self.world.address(node, PORT), replace);
        let is_admitted = (0..600).any(|_| {
            self.run_until(100 * MS, |_| false);
            self.ask(admit.clone()).is_ok()
        });
        assert!(is_admitted);
    }

    /// Admits a wiped node, and waits until it votes in the partition again. Node 1 must run.
    pub(crate) fn replace(&mut self, node: u64, partition: PartitionId) {
        let members = |c: &Cluster| Some(c.map(1)?.held(partition)?.members.clone());
        self.until("the map", |c| members(c).is_some());
        let lost = members(self).unwrap();
        self.admit(node, true);
        self.until("the replacement", |c| {
            let now = members(c).unwrap();
            assert!(
                now.at > lost.at || !c.has(node, partition),
                "the replica began before a leader had added it"
            );
            now.voters.len() == 3 && now.directory(NodeId(node)) != lost.directory(NodeId(node))
        });
    }

    /// Waits until a node's replica has so many committed records.
    #[track_caller]
    fn until_end(&mut self, node: u64, partition: PartitionId, end: u64) {
        self.until("the records", |c| c.replica(node, partition).is_some_and(|it| it.end == Offset(end)));
    }
}

#[test]
fn a_new_log_takes_its_first_record_at_once() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size, size);
        let mut times: Vec<u64> = (0..9)
            .map(|number| {
                let begun = cluster.world.now();
                let (_, partition) = cluster.create(&format!("log-{number}"));
                assert_eq!(cluster.append(partition, "a"), Ok(0));
                cluster.world.now() - begun
            })
            .collect();
        times.sort_unstable();
        assert!(times[4] < 20 * MS && times[8] < 100 * MS, "{size} nodes: {times:?}");
        let log = cluster.log("log-8").unwrap().info;
        assert_eq!(cluster.settled(log.id).unwrap().state, LogState::Live);
        let too_many = cluster.creation("wide", LogSpec { replicas: Some(4), ..LogSpec::default() });
        assert!(matches!(cluster.order(too_many), Err(LogRefusal::TooFewNodes { replicas: 4, .. })));
    }
}

#[test]
fn a_node_that_was_away_gets_the_new_log_and_drops_the_deleted_one_of_the_same_name() {
    for away in 1..=3 {
        let mut cluster = Cluster::start(away, 3);
        let (log, old) = cluster.create("a");
        cluster.append(old, "old").unwrap();
        cluster.until_end(away, old, 1);
        cluster.crash(away);
        cluster.delete(log);
        let (_, new) = cluster.create("a");
        assert_eq!((cluster.append(new, "new"), cluster.append(old, "late")), (Ok(0), DELETED));
        cluster.boot(away);
        cluster.until_end(away, new, 1);
        cluster.until("the old replicas to go", |c| (1..=3).all(|node| !c.has(node, old)));
        assert_eq!((cluster.append(new, "next"), cluster.append(old, "later")), (Ok(1), DELETED));
    }
}

/// After a restart, a node applies the core's log again, and passes through states in which the deleted logs exist.
#[test]
fn a_restart_keeps_the_live_logs_and_brings_no_deleted_one_back() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size, size);
        let ((log, deleted), (_, kept)) = (cluster.create("deleted"), cluster.create("kept"));
        cluster.append(deleted, "a").unwrap();
        cluster.delete(log);
        let first = cluster.log("default").unwrap().info.id;
        cluster.delete(first);
        let is_gone =
            |c: &Cluster| (1..=size).all(|node| !c.has(node, deleted) && !c.has(node, PartitionId(0)));
        cluster.until("the replicas to go", is_gone);
        assert_eq!(cluster.append(kept, "a"), Ok(0));
        (1..=size).for_each(|node| cluster.until_end(node, kept, 1));
        cluster.run_until(SECOND, |_| false);
        (1..=size).for_each(|node| cluster.crash(node));
        (1..=size).for_each(|node| cluster.boot(node));
        assert!(!cluster.run_until(3 * SECOND, |c| !is_gone(c)), "a deleted replica is back");
        assert_eq!((cluster.append(kept, "b"), cluster.append(deleted, "b")), (Ok(1), DELETED));
    }
}

/// Regression: the old directory led its sole replica before it heard of its replacement, and went on acknowledging.
#[test]
fn a_replaced_directory_stops_leading_its_sole_replica() {
    let mut cluster = Cluster::start(1, 3);
    let creation = cluster.creation("a", LogSpec { partitions: 3, replicas: Some(1), ..LogSpec::default() });
    let log = cluster.order(creation).unwrap();
    cluster.settled(log.id);
    let partition =
        (0..3).filter_map(|number| log.partitions.get(number)).find(|id| cluster.has(3, *id)).unwrap();
    assert_eq!(cluster.append(partition, "before"), Ok(0));
    let old = cluster.world.disk_image(3);
    cluster.wipe(3);
    cluster.boot(3);
    cluster.replace(3, PartitionId(0));

    cluster.crash(3);
    cluster.wiped.clear();
    cluster.world.put_back(3, &old);
    [1, 2].into_iter().for_each(|peer| cluster.world.partition(3, peer));
    cluster.boot(3);
    cluster.until("its election", |c| c.replica(3, partition).is_some_and(|it| it.leader == Some(NodeId(3))));
    cluster.world.heal_all();
    cluster.until("its exclusion", |c| c.replica(3, partition).is_some_and(|it| it.excluded));
    assert!(cluster.append(partition, "after").is_err());
}

/// Nodes 1 and 2 acknowledge a record. If node 2 began the replica again on its empty disk, it could elect node 3.
#[test]
fn a_wiped_node_does_not_begin_the_replica_of_its_lost_directory() {
    let mut cluster = Cluster::start(1, 3);
    cluster.crash(3);
    let (_, partition) = cluster.create("a");
    assert_eq!(cluster.append(partition, "acknowledged"), Ok(0));
    cluster.wipe(2);
    cluster.boot(2);
    cluster.boot(3);
    cluster.replace(2, partition);
    let (_, later) = cluster.create("b");
    cluster.crash(1);
    cluster.until_end(2, partition, 1);
    assert_eq!(cluster.describe(partition).bounds.end, Offset(1));
    assert_eq!(cluster.append(later, "on the new directory"), Ok(0));
    // An initial replica on a directory that has joined is replaced like any other.
    cluster.boot(1);
    cluster.until_end(1, later, 1);
    cluster.wipe(2);
    cluster.boot(2);
    cluster.replace(2, later);
    cluster.until_end(2, later, 1);
}

#[test]
fn an_alteration_reaches_every_partition_and_changes_its_replicas() {
    let mut cluster = Cluster::start(1, 3);
    let single = LogSpec { replicas: Some(1), ..LogSpec::default() };
    let creation = cluster.creation("a", single);
    let log = cluster.order(creation).unwrap();
    let first = log.partitions.get(0).unwrap();
    cluster.append(first, "a").unwrap();
    let settings = LogSettings { record_bytes_max: 4, ..LogSettings::default() };
    for replicas in [3, 1] {
        cluster
            .order(Command::alter_log(
                log.id,
                None,
                LogSpec { partitions: 2, replicas: Some(replicas), settings },
            ))
            .unwrap();
        let altered = cluster.settled(log.id).unwrap();
        for partition in altered.partitions.iter() {
            cluster.until("the replicas", |c| {
                let is_settled = c.map(1).is_some_and(|map| map.orders().next().is_none());
                is_settled && (1..=3).filter(|node| c.has(*node, partition)).count() == replicas as usize
            });
            let description = cluster.describe(partition);
            assert_eq!((description.settings, description.settings_version), (settings, altered.version));
        }
    }
    assert!(matches!(cluster.append(first, "large"), Err(Error::Refused(RequestError::TooLarge { .. }))));
    assert_eq!(cluster.append(first, "b"), Ok(1));
}

/// Crashes node 3, and at once lowers a log's replicas from three to one. `is_noticed` resets the node's channels.
fn shrink_after_a_crash(seed: u64, is_noticed: bool) -> (Cluster, Vec<PartitionId>) {
    let mut cluster = Cluster::start(seed, 3);
    let creation = cluster.creation("a", LogSpec { partitions: 6, ..LogSpec::default() });
    let log = cluster.order(creation).unwrap();
    cluster.settled(log.id);
    let partitions = Vec::from_iter(log.partitions.iter());
    partitions.iter().for_each(|partition| assert_eq!(cluster.append(*partition, "a"), Ok(0)));
    if is_noticed {
        (1..=2).for_each(|node| cluster.world.break_connections(node, 3));
    }
    cluster.crash(3);
    cluster.order(Command::alter_log(log.id, None, LogSpec { replicas: Some(1), ..log.spec() })).unwrap();
    (cluster, partitions)
}

#[test]
fn a_log_that_gets_fewer_replicas_just_after_a_crash_keeps_those_that_work() {
    for seed in 1..=6 {
        let (mut cluster, partitions) = shrink_after_a_crash(seed, true);
        for partition in partitions {
            cluster.until("one replica", |c| c.has(1, partition) != c.has(2, partition));
            assert_eq!(cluster.append(partition, "b"), Ok(1));
        }
    }
}

/// For one election time-out, a silent node still counts as working. A partition may keep its replica, and then waits.
#[test]
fn a_log_that_gets_fewer_replicas_just_after_a_silent_crash_goes_on_when_the_node_is_back() {
    for seed in 1..=4 {
        let (mut cluster, partitions) = shrink_after_a_crash(seed, false);
        cluster.run_until(3 * SECOND, |_| false);
        cluster.boot(3);
        for partition in partitions {
            let voters = |c: &Cluster| Some(c.map(1)?.held(partition)?.members.voters.len());
            cluster.until("one voter", |c| voters(c) == Some(1));
            assert_eq!(cluster.append(partition, "b"), Ok(1));
        }
    }
}

#[test]
fn a_deletion_waits_for_a_partition_without_a_quorum_unless_it_is_forced() {
    let mut cluster = Cluster::start(1, 3);
    let creation = cluster.creation("a", LogSpec { partitions: 3, replicas: Some(1), ..LogSpec::default() });
    let log = cluster.order(creation).unwrap();
    cluster.settled(log.id);
    let (number, stranded) = (0..).zip(log.partitions.iter()).find(|(_, id)| cluster.has(3, *id)).unwrap();
    cluster.crash(3);
    cluster.order(Command::DeleteLog { log: log.id, force: false }).unwrap();
    cluster.run_until(3 * SECOND, |_| false);
    assert_eq!(cluster.log("a").unwrap().pending_numbers, [number]);
    cluster.order(Command::DeleteLog { log: log.id, force: true }).unwrap();
    cluster.boot(3);
    cluster.until("the replica to go", |c| c.has(3, PartitionId::CORE) && !c.has(3, stranded));
    assert_eq!((cluster.log("a"), cluster.append(stranded, "late")), (None, DELETED));
}

/// Creates, writes and deletes `count` logs at once. Returns the time until all had a record.
fn churn(cluster: &mut Cluster, count: usize) -> u64 {
    let begun = cluster.world.now();
    let creations: Vec<_> =
        (0..count).map(|n| cluster.creation(&format!("log-{n}"), LogSpec::default())).collect();
    let logs: Vec<_> = cluster.order_all(&creations).into_iter().map(Result::unwrap).collect();
    let appends = logs.iter().map(|log| ClientRequest::append(log.partitions.get(0).unwrap(), "a"));
    cluster.ask_all(appends).into_iter().for_each(|appended| drop(appended.unwrap()));
    let took = cluster.world.now() - begun;
    let deletions: Vec<_> = logs.iter().map(|log| Command::DeleteLog { log: log.id, force: false }).collect();
    cluster.order_all(&deletions);
    cluster.until("the logs to go", |c| {
        (1..=3).all(|node| c.map(node).is_some_and(|map| map.partitions() == 1))
    });
    took
}

#[test]
fn thousands_of_logs_come_and_go_and_the_log_of_the_core_stays_short() {
    let mut cluster = Cluster::start(1, 3);
    for _ in 0..5 {
        let took = churn(&mut cluster, 1000);
        assert!(took < 2 * SECOND, "{} ms", took / MS);
    }
    cluster.run_until(2 * SECOND, |_| false);
    for node in 1..=3 {
        let core = cluster.replica(node, PartitionId::CORE).unwrap();
        assert!(cluster.partitions(node).len() == 2 && core.low_water.0 > 1, "{core:?}");
    }
}

#[test]
#[ignore = "it takes a minute: `.ci/long` runs it"]
fn a_hundred_thousand_logs_leave_nothing_behind() {
    let mut cluster = Cluster::start(1, 3);
    let sizes = [(); 5].map(|()| {
        (0..20).for_each(|_| _ = churn(&mut cluster, 1000));
        let core = cluster.replica(1, PartitionId::CORE).unwrap();
        let world = &cluster.world;
        [world.disk_used(1), world.files(1).len() as u64, world.open_files(1) as u64, core.bytes]
    });
    println!("bytes on disk, files, open files, bytes of the core's log: {sizes:?}");
    assert!((0..3).all(|at| sizes[4][at] <= 2 * sizes[0][at]) && sizes.iter().all(|size| size[3] < 4 << 20));
}

#[test]
#[ignore = "it takes a minute: `.ci/long` runs it"]
fn a_log_is_created_at_once_beside_the_most_partitions() {
    let mut cluster = Cluster::start(1, 3);
    let creation = cluster.creation("wide", LogSpec { partitions: 65_435, ..LogSpec::default() });
    let wide = cluster.order(creation).unwrap().id;
    cluster.settled(wide);
    for number in 0..100 {
        let begun = cluster.world.now();
        let (_, partition) = cluster.create(&format!("log-{number}"));
        assert!(cluster.append(partition, "a") == Ok(0) && cluster.world.now() - begun < 100 * MS);
    }
    let creation = cluster.creation("more", LogSpec::default());
    assert_eq!(cluster.order(creation), Err(LogRefusal::TooManyPartitions { wanted: 1, free: 0 }));
    cluster.delete(wide);
}

#[test]
fn no_replica_copies_the_whole_pages_of_a_large_payload() {
    let mut cluster = Cluster::start(1, 3);
    let (_, partition) = cluster.create("pages");
    cluster.append(partition, "first").unwrap();
    let before = [1, 2, 3].map(|node| cluster.payload_bytes(node));
    let payloads =
        [16 << 10, 20_000, 64 << 10].map(|len| (0..len).map(|at| (at % 251) as u8).collect::<Vec<_>>());
    for (offset, payload) in (1..).zip(&payloads) {
        // One append has a condition, which travels beside the payload.
        let options = if offset == 1 { AppendOptions::new().expect(Offset(1)) } else { AppendOptions::new() };
        cluster.ask(ClientRequest::new(Request::append(partition, options, payload.clone().into()))).unwrap();
    }
    cluster.run_until(SECOND, |_| false);
    for (node, (written, copied)) in (1..).zip(before) {
        let now = cluster.payload_bytes(node);
        // On a follower, the 64 bytes of the header move as many bytes of each payload to a further page.
        assert!(now.0 - written >= 101_920 && now.1 - copied < 20_000 % 4096 + 1024, "node {node}: {now:?}");
    }
    let read = ClientRequest::read(partition, Offset(1).., Level::Linearizable);
    let Ok(Reply::Records(read)) = cluster.ask(read) else { panic!("no records") };
    assert!(read.decode().unwrap().iter().map(|record| &record.payload).eq(&payloads));
}
