//! Runs of plain appends between a client and whole nodes, in simulated time.

use crate::common::requests::P;
use crate::nodes::{LONG, Nodes, wait_for};
use bytes::Bytes;
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::{Appended, Batch, Error, LogOptions, Offset, Offsets, Partition, RequestError};
use tidelog_client::wire::ClientRequest;
use tidelog_protocol::frame::{FrameHeader, decode_request, encode_request};
use tidelog_protocol::{RUN_APPENDS_MAX, Request, Write};
use tidelog_testing::TestCluster;

fn cluster_with_log(options: LogOptions) -> (TestCluster, Partition) {
    let mut cluster = TestCluster::new(1, |_| tidelog::embedded::no_machines());
    let log = cluster.run(cluster.client().cluster().create_log("runs", options)).unwrap();
    (cluster, log.partition(0))
}

/// Appends records of these lengths within one turn of the client.
fn append_all(cluster: &mut TestCluster, to: &Partition, lengths: &[usize]) -> Vec<Result<Appended, Error>> {
    let pending = Vec::from_iter(lengths.iter().map(|length| to.append(vec![7; *length])));
    pending.into_iter().map(|append| cluster.run(append)).collect()
}

fn lengths_in(cluster: &mut TestCluster, partition: &Partition) -> Vec<usize> {
    cluster.run(partition.read(..).all()).unwrap().iter().map(|record| record.payload.len()).collect()
}

#[test]
fn appends_that_wait_together_share_entries_and_keep_their_offsets() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed());
    let lengths = Vec::from_iter((0..400).chain([4096, 20_000, 1, 2]));
    let done = Vec::from_iter(append_all(&mut cluster, &log, &lengths).into_iter().map(Result::unwrap));
    assert!(done.iter().zip(0..).all(|(done, n)| done.offsets == Offsets::new(Offset(n), 1)));
    assert_eq!(done[0].position, done[RUN_APPENDS_MAX - 1].position);
    assert_eq!(lengths_in(&mut cluster, &log), lengths);
}

#[test]
fn no_append_overtakes_another_request_or_depends_on_a_dropped_or_damaged_one() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed());
    drop([
        log.append("1"),
        log.append("22"),
        log.append(Batch::from_iter(["333", "4444"])),
        log.append("55555"),
    ]);
    let mut damaged = ClientRequest::append(log.id(), "damaged");
    if let Request::Write(Write::Append { payload_crc, .. }) = &mut damaged.request {
        *payload_crc ^= 1;
    }
    let damaged = cluster.client().request(damaged);
    assert!(append_all(&mut cluster, &log, &[6, 7]).iter().all(Result::is_ok));
    assert_eq!(cluster.run(damaged), Err(RequestError::Checksum.into()));
    assert_eq!(lengths_in(&mut cluster, &log), [1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn a_record_over_the_limit_fails_alone() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed().record_bytes_max(2000));
    let done = append_all(&mut cluster, &log, &[1, 2001, 0, 2000]);
    assert_eq!(done[1], Err(RequestError::TooLarge { bytes: 2001, limit: 2000 }.into()));
    assert_eq!(Vec::from_iter(done.iter().flatten().map(|done| done.offsets.start.0)), [0, 1, 2]);
    assert_eq!(lengths_in(&mut cluster, &log), [1, 0, 2000]);
}

#[test]
fn a_quota_stops_a_run_in_its_middle() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed().quota(10_000));
    let done = append_all(&mut cluster, &log, &[4000; 6]);
    assert_eq!(Vec::from_iter(done.iter().map(Result::is_ok)), [true, true, true, false, false, false]);
}

#[test]
fn a_run_follows_the_leader_and_each_append_keeps_its_time_out() {
    let mut cluster = TestCluster::new(3, |_| tidelog::embedded::no_machines());
    let log = cluster.client().partition_by_id(P).within(Duration::from_secs(60));
    cluster.run(log.append("1")).unwrap();
    let next = tidelog::NodeId(cluster.leader(P).0 % 3 + 1);
    cluster.run_for(Duration::from_secs(1));
    cluster.run(cluster.client().request(ClientRequest::transfer_leadership(P, Some(next)))).unwrap();
    assert!(append_all(&mut cluster, &log, &[2, 3, 4]).iter().all(Result::is_ok));
    assert_eq!(lengths_in(&mut cluster, &log), [1, 2, 3, 4]);

    let hasty = [(); 2].map(|()| log.within(Duration::from_nanos(1)).append("hasty"));
    assert!(append_all(&mut cluster, &log, &[5, 6]).iter().all(Result::is_ok));
    assert!(hasty.into_iter().all(|append| matches!(cluster.run(append), Err(Error::Unknown { .. }))));
}

/// Answers each entry with its records.
struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        batch.iter().for_each(|entry| results.set(entry, Vec::from_iter(entry.records()).concat()));
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        Ok(Box::new(std::io::empty()))
    }

    fn install(&mut self, _: Applied, _: &mut dyn std::io::Read) -> state_machine::Result<()> {
        Ok(())
    }
}

#[test]
fn a_state_machine_answers_each_append_of_a_run() {
    let mut cluster = TestCluster::new(1, |_| Box::new(|_| Some(Box::new(Echo) as Box<dyn StateMachine>)));
    let log = cluster.client().partition_by_id(P);
    cluster.run(log.append("first")).unwrap();
    let done = append_all(&mut cluster, &log, &Vec::from_iter(0..200));
    assert!(done.into_iter().map(|done| done.unwrap().result.unwrap().len()).eq(0..200));
}

#[test]
fn only_an_intact_run_within_the_limits_is_split() {
    let split = |count: usize, change: fn(&mut [u64; 5])| {
        let frame =
            Bytes::from(encode_request(7, &Request::run_of(P, std::iter::repeat_n(&b"abc"[..], count))));
        let mut header = FrameHeader::decode(&frame).unwrap().unwrap();
        change(&mut header.fields);
        let call = decode_request(&header, &[], frame.slice(64..64 + 4 * count)).ok()?;
        Some(call.request.split_run().map(Iterator::count))
    };
    assert_eq!([0, 128, 129].map(|count| split(count, |_| {})), [None, Some(Some(128)), None]);
    assert_eq!(split(2, |fields| fields[2..4].fill(1)), None, "a session");
    assert_eq!(split(2, |fields| fields[4] ^= 1), Some(None), "a wrong checksum");
    assert_eq!(split(2, |fields| fields[4] += 1 << 32), Some(None), "a wrong count");
}

#[test]
fn each_append_of_a_run_counts_against_the_limit_on_uncommitted_entries() {
    let limit = [("replication.uncommitted_entries", "16")];
    let mut cluster = TestCluster::with(1, 3, &limit, |_| tidelog::embedded::no_machines());
    let log = cluster.client().partition_by_id(P);
    cluster.run(log.append("first")).unwrap();
    let leader = cluster.leader(P);
    cluster.isolate(leader);
    let _first_run = [(); 10].map(|()| log.append("x"));
    cluster.run_for(Duration::from_millis(2));
    // The second run crosses the limit, and has no time for a retry.
    let done = append_all(&mut cluster, &log.within(Duration::from_millis(8)), &[1; 10]);
    assert!(
        done.iter().map(|it| matches!(it, Err(Error::Busy { .. }))).eq((0..10).map(|n| n >= 6)),
        "{done:?}"
    );
}

#[test]
fn a_run_at_the_wrong_shard_is_forwarded_in_its_order() {
    let nodes = Nodes::start_with(&[2], |config| (config.node.shards, config.cluster.partitions) = (2, 2));
    let client = nodes.client();
    let log = client.partition_by_id(tidelog::PartitionId(1)).within(LONG);
    log.append("first").wait().unwrap();
    let wrong = log.at(tidelog_client::reads::Target::Address(nodes.addresses(1)[0].clone()));
    // Shard 0 redirects for a while, and then forwards.
    let first = wait_for("forwarding", || wrong.append("x").wait().ok()).offsets.end.0;
    let (mut queue, mut done) = (client.request_queue(16), Vec::new());
    (0..16).for_each(|n| queue.append(&wrong, n, vec![7; n as usize]).unwrap());
    while done.len() < 16 {
        queue.wait(None, &mut done);
    }
    assert!(
        done.into_iter().all(|it| it.outcome.unwrap().offsets == Offsets::new(Offset(first + it.tag), 1))
    );
    assert!(log.read(Offset(first)..).wait().unwrap().iter().map(|it| it.payload.len()).eq(0..16));
    nodes.close();
}

#[test]
fn runs_wait_at_the_limit_of_their_connection_and_keep_their_order() {
    // With a quota, each append has its own answer.
    for options in [LogOptions::until_trimmed(), LogOptions::until_trimmed().quota(1 << 30)] {
        let mut cluster = TestCluster::with(1, 1, &[("limits.requests_in_flight", "20")], |_| {
            tidelog::embedded::no_machines()
        });
        let log = cluster.run(cluster.client().cluster().create_log("runs", options)).unwrap().partition(0);
        let lengths = Vec::from_iter([5000].into_iter().chain(0..100));
        let done = Vec::from_iter(append_all(&mut cluster, &log, &lengths).into_iter().map(Result::unwrap));
        assert!(done.iter().map(|it| it.offsets.start.0).eq(0..101));
        assert_eq!(lengths_in(&mut cluster, &log), lengths);
    }
}
