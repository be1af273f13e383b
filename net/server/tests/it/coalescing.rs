//! Tests of append coalescing between a client and complete nodes, mostly in simulated time. When several
//! non-idempotent appends (those without a session for deduplication) are queued together, the client sends them as a
//! single request, which normally becomes a single Raft entry. Each append must still behave as if it had been sent
//! alone.
//!
//! Simulated clusters are started with `TestCluster::new(node_count, ..)` or `TestCluster::with(seed, node_count, ..)`.

use crate::common::requests::PARTITION;
use crate::nodes::{LONG_TIMEOUT, Nodes, wait_for};
use bytes::Bytes;
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::{Appended, Batch, Error, LogOptions, Offset, Offsets, Partition, RequestError};
use tidelog_client::wire::ClientRequest;
use tidelog_protocol::frame::{FrameHeader, decode_request, encode_request};
use tidelog_protocol::{COALESCED_APPENDS_MAX, Request, Write};
use tidelog_testing::TestCluster;

/// Starts a single node, and returns the only partition of a new log with these options.
fn cluster_with_log(options: LogOptions) -> (TestCluster, Partition) {
    let mut cluster = TestCluster::new(1, |_| tidelog::embedded::no_machines());
    let log = cluster.run(cluster.client().cluster().create_log("runs", options)).unwrap();
    (cluster, log.partition(0))
}

/// Appends records of these lengths within one iteration of the client's event loop, so that they can be coalesced.
fn append_all(
    cluster: &mut TestCluster,
    partition: &Partition,
    lengths: &[usize],
) -> Vec<Result<Appended, Error>> {
    let pending = Vec::from_iter(lengths.iter().map(|length| partition.append(vec![7; *length])));
    pending.into_iter().map(|append| cluster.run(append)).collect()
}

fn record_lengths(cluster: &mut TestCluster, partition: &Partition) -> Vec<usize> {
    cluster.run(partition.read(..).all()).unwrap().iter().map(|record| record.payload.len()).collect()
}

#[test]
fn queued_appends_share_entries_and_keep_their_offsets() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed());
    // Only records of at most 4,096 bytes are coalesced, so the one of 20,000 bytes is sent alone.
    let lengths = Vec::from_iter((0..400).chain([4096, 20_000, 1, 2]));
    let appended = Vec::from_iter(append_all(&mut cluster, &log, &lengths).into_iter().map(Result::unwrap));
    assert!(appended.iter().zip(0..).all(|(appended, n)| appended.offsets == Offsets::new(Offset(n), 1)));
    // Appends that were coalesced have the same position (index and term) in the Raft log.
    assert_eq!(appended[0].position, appended[COALESCED_APPENDS_MAX - 1].position);
    assert_eq!(record_lengths(&mut cluster, &log), lengths);
}

#[test]
fn coalescing_preserves_order_despite_dropped_or_corrupt_appends() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed());
    // The results are dropped without being awaited, but the records must still be appended. Each record's length is
    // its expected place in the log.
    drop([
        log.append("1"),
        log.append("22"),
        log.append(Batch::from_iter(["333", "4444"])),
        log.append("55555"),
    ]);
    let mut corrupt_request = ClientRequest::append(log.id(), "corrupt");
    if let Request::Write(Write::Append { payload_crc, .. }) = &mut corrupt_request.request {
        *payload_crc ^= 1;
    }
    let corrupt_append = cluster.client().request(corrupt_request);
    assert!(append_all(&mut cluster, &log, &[6, 7]).iter().all(Result::is_ok));
    assert_eq!(cluster.run(corrupt_append), Err(RequestError::Checksum.into()));
    assert_eq!(record_lengths(&mut cluster, &log), [1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn oversized_record_fails_without_affecting_others() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed().record_bytes_max(2000));
    let appended = append_all(&mut cluster, &log, &[1, 2001, 0, 2000]);
    assert_eq!(appended[1], Err(RequestError::TooLarge { bytes: 2001, limit: 2000 }.into()));
    assert_eq!(Vec::from_iter(appended.iter().flatten().map(|appended| appended.offsets.start.0)), [0, 1, 2]);
    assert_eq!(record_lengths(&mut cluster, &log), [1, 0, 2000]);
}

#[test]
fn quota_rejects_remainder_of_coalesced_appends() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed().quota(10_000));
    // A record is accepted as long as the log is below its quota, so the third is the last.
    let results = append_all(&mut cluster, &log, &[4000; 6]);
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, true, true, false, false, false]);
}

#[test]
fn coalesced_appends_follow_leader_and_keep_own_timeouts() {
    let mut cluster = TestCluster::new(3, |_| tidelog::embedded::no_machines());
    let log = cluster.client().partition_by_id(PARTITION).within(Duration::from_secs(60));
    cluster.run(log.append("1")).unwrap();
    let next_leader = tidelog::NodeId(cluster.leader(PARTITION).0 % 3 + 1);
    cluster.run_for(Duration::from_secs(1));
    cluster
        .run(cluster.client().request(ClientRequest::transfer_leadership(PARTITION, Some(next_leader))))
        .unwrap();
    // The client still sends these appends to the old leader, and is redirected.
    assert!(append_all(&mut cluster, &log, &[2, 3, 4]).iter().all(Result::is_ok));
    assert_eq!(record_lengths(&mut cluster, &log), [1, 2, 3, 4]);

    // Two appends that time out at once are queued together with two that have a long timeout.
    let expiring_appends = [(); 2].map(|()| log.within(Duration::from_nanos(1)).append("hasty"));
    assert!(append_all(&mut cluster, &log, &[5, 6]).iter().all(Result::is_ok));
    assert!(
        expiring_appends.into_iter().all(|append| matches!(cluster.run(append), Err(Error::Unknown { .. })))
    );
}

/// A state machine that returns each record as its result.
pub(crate) struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        batch
            .iter()
            .flat_map(Entry::records_with_offsets)
            .for_each(|(offset, record)| results.set(offset, record));
        Ok(())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(std::io::empty()))
    }

    fn install(&mut self, _: Applied, _: &mut dyn std::io::Read) -> state_machine::Result<()> {
        Ok(())
    }
}

#[test]
fn each_coalesced_append_gets_its_own_result() {
    let mut cluster = TestCluster::new(1, |_| Box::new(|_| Some(Box::new(Echo) as Box<dyn StateMachine>)));
    let log = cluster.client().partition_by_id(PARTITION);
    cluster.run(log.append("first")).unwrap();
    let appended = append_all(&mut cluster, &log, &Vec::from_iter(0..200));
    assert!(appended.into_iter().map(|appended| appended.unwrap().result().unwrap().len()).eq(0..200));
}

/// The results of the batch exceed the usual size of a frame many times over.
#[test]
fn each_record_of_a_batch_gets_a_result_of_the_maximum_size() {
    let mut cluster = TestCluster::new(1, |_| Box::new(|_| Some(Box::new(Echo) as Box<dyn StateMachine>)));
    let log = cluster.client().partition_by_id(PARTITION);
    let records = Vec::from_iter((0..40).map(|number| vec![number; tidelog_types::limits::RESULT_BYTES_MAX]));
    let appended = cluster.run(log.append(tidelog::Batch::from_iter(&records))).unwrap();
    assert!(appended.results().map(Result::unwrap).eq(records));
}

#[test]
fn packed_sends_of_a_writer_get_their_own_results() {
    let mut cluster = TestCluster::new(3, |_| Box::new(|_| Some(Box::new(Echo) as Box<dyn StateMachine>)));
    let log = cluster.client().partition_by_id(PARTITION);
    let writer = cluster.run(log.writer()).unwrap();
    let sends = Vec::from_iter((0..5000).map(|number| writer.try_send(number.to_string()).unwrap()));
    let mut entries = std::collections::BTreeSet::new();
    for (number, send) in sends.into_iter().enumerate() {
        let appended = cluster.run(send).unwrap();
        assert_eq!(appended.result().unwrap(), number.to_string());
        entries.insert(appended.index);
    }
    assert!(entries.len() < 100, "{} entries", entries.len());
}

#[test]
fn only_intact_coalesced_request_within_limits_is_split() {
    // Encodes `count` coalesced appends of 4 bytes each (with their length), applies `mutate` to the five fields of the
    // 64-byte frame header, and decodes the request. Returns `None` if decoding fails, `Some(None)` if the request is
    // not split, and otherwise the number of appends.
    let split = |count: usize, mutate: fn(&mut [u64; 5])| {
        let frame = Bytes::from(encode_request(
            7,
            &Request::coalesced(PARTITION, count, b"\x03abc".repeat(count).into()),
        ));
        let mut header = FrameHeader::decode(&frame).unwrap().unwrap();
        mutate(&mut header.fields);
        let call = decode_request(&header, &[], frame.slice(64..64 + 4 * count)).ok()?;
        Some(call.request.split_coalesced().map(Iterator::count))
    };
    // A coalesced request has 1 to 128 appends.
    assert_eq!([0, 128, 129].map(|count| split(count, |_| {})), [None, Some(Some(128)), None]);
    // Fields 2 and 3 are the session and the sequence number. Field 4 has the checksum in its low half, and the count
    // above it.
    assert_eq!(
        split(2, |fields| fields[2..4].fill(1)),
        None,
        "a coalesced request with a session is invalid"
    );
    assert_eq!(
        split(2, |fields| fields[4] ^= 1),
        Some(None),
        "a request with a wrong checksum must not be split"
    );
    assert_eq!(
        split(2, |fields| fields[4] += 1 << 32),
        Some(None),
        "a request with a wrong count must not be split"
    );
}

#[test]
fn each_coalesced_append_counts_against_uncommitted_limit() {
    let limit = [("test_hooks", "replication.uncommitted_entries=16")];
    let mut cluster = TestCluster::with(1, 3, &limit, |_| tidelog::embedded::no_machines());
    let log = cluster.client().partition_by_id(PARTITION);
    cluster.run(log.append("first")).unwrap();
    let leader = cluster.leader(PARTITION);
    // The isolated leader commits nothing, so the first ten appends leave room for six more.
    cluster.isolate(leader);
    let _first_batch = [(); 10].map(|()| log.append("x"));
    cluster.run_for(Duration::from_millis(2));
    // The second batch crosses the limit, and its timeout is too short for a retry.
    let results = append_all(&mut cluster, &log.within(Duration::from_millis(8)), &[1; 10]);
    assert!(
        results.iter().map(|it| matches!(it, Err(Error::Busy { .. }))).eq((0..10).map(|n| n >= 6)),
        "{results:?}"
    );
}

#[test]
fn wrong_shard_forwards_coalesced_appends_in_order() {
    // One node with two shards, each of which has its own address. Shard 1 owns partition 1.
    let nodes = Nodes::start_with(&[2], |config| (config.node.shards, config.cluster.partitions) = (2, 2));
    let client = nodes.client();
    let log = client.partition_by_id(tidelog::PartitionId(1)).within(LONG_TIMEOUT);
    log.append("first").wait().unwrap();
    let wrong_shard = log.at(tidelog_client::reads::Target::Address(nodes.addresses(1)[0].clone()));
    // Shard 0 redirects the client to shard 1 for a while, and then forwards the requests to that shard itself.
    let first_offset = wait_for("forwarding", || wrong_shard.append("x").wait().ok()).offsets.end.0;
    let mut queue = client.request_queue(16);
    let mut results = Vec::new();
    // `n` is both the tag that identifies the result and the length of the record.
    (0..16).for_each(|n| queue.append(&wrong_shard, n, vec![7; n as usize]).unwrap());
    while results.len() < 16 {
        queue.wait(None, &mut results);
    }
    assert!(
        results
            .into_iter()
            .all(|it| it.outcome.unwrap().offsets == Offsets::new(Offset(first_offset + it.tag), 1))
    );
    assert!(log.read(Offset(first_offset)..).wait().unwrap().iter().map(|it| it.payload.len()).eq(0..16));
    nodes.close();
}

#[test]
fn coalesced_appends_keep_order_at_in_flight_limit() {
    // Without a quota, a coalesced request gets one response. With a quota, the leader splits it, so each append gets
    // its own response.
    for options in [LogOptions::until_trimmed(), LogOptions::until_trimmed().quota(1 << 30)] {
        let mut cluster = TestCluster::with(1, 1, &[("test_hooks", "limits.requests_in_flight=20")], |_| {
            tidelog::embedded::no_machines()
        });
        let log = cluster.run(cluster.client().cluster().create_log("runs", options)).unwrap().partition(0);
        // The first record is too large to be coalesced. The other hundred exceed the limit on requests in flight.
        let lengths = Vec::from_iter([5000].into_iter().chain(0..100));
        let results =
            Vec::from_iter(append_all(&mut cluster, &log, &lengths).into_iter().map(Result::unwrap));
        assert!(results.iter().map(|it| it.offsets.start.0).eq(0..101));
        assert_eq!(record_lengths(&mut cluster, &log), lengths);
    }
}

#[test]
fn client_limit_rejects_only_the_appends_beyond_it() {
    let (mut cluster, log) = cluster_with_log(LogOptions::until_trimmed());
    // The first record shifts the others, so that the limit falls inside a coalesced request.
    let in_flight_max = tidelog_client::ClientOptions::at(Vec::new()).in_flight_max;
    let lengths = Vec::from_iter([5000].into_iter().chain(std::iter::repeat_n(1, in_flight_max + 9)));
    let results = append_all(&mut cluster, &log, &lengths);
    assert!(results[..in_flight_max].iter().all(Result::is_ok));
    assert_eq!(results[in_flight_max..], vec![Err(Error::Full); 10]);
}
