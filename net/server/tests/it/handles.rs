//! Tests of the handles `Cluster`, `Log`, `Partition` and `Writer` on real threads. An application gets them either
//! from a network client or from a node embedded in its process, which forwards requests to the leader.

use crate::nodes::{LONG_TIMEOUT, Nodes, PARTITION};
use tidelog::logs::LogChange;
use tidelog::reads::{Start, TailEvent};
use tidelog::writes::{AppendOptions, Sequence, SessionKey, SessionRef, WriterOptions};
use tidelog::{Batch, Cluster, Error, LogOptions, Offset, Offsets, RequestError};

/// Returns the ID of a node that is not the leader, in a cluster of three.
fn follower(nodes: &Nodes) -> u64 {
    1 + nodes.leader() % 3
}

/// Exercises the lifecycle of a log, from its creation to its deletion.
fn run_log_lifecycle(cluster: &Cluster) {
    let options = || LogOptions::until_trimmed().partitions(2).replicas(1);
    let log = cluster.create_log("wal", options()).wait().unwrap();
    // Creating the log again returns it, unless it has too few partitions.
    assert_eq!(cluster.create_log("wal", options().quota(9)).wait().unwrap().id(), log.id());
    assert!(matches!(cluster.create_log("wal", options().partitions(9)).wait(), Err(Error::Log(_))));
    assert!(matches!(cluster.open_log("a/b").wait(), Err(Error::InvalidName(_))));

    let partition = log.partition(1);
    let mut tail = partition.tail(Start::First).into_iter().map(Result::unwrap);
    assert_eq!(tail.next(), Some(TailEvent::CaughtUp { end: Offset(0) }));
    let writer = partition.acquire_writer().wait().unwrap();
    let appended = writer.send(Batch::from_iter(["a", "b", "c"])).wait().unwrap().wait().unwrap();
    assert_eq!(appended.offsets, Offsets::new(Offset(0), 3));
    let checkpoint = partition.token(writer.end_at());
    // Sealing makes the partition reject further appends, and ends its tails.
    assert_eq!(writer.seal().wait().unwrap().end, Offset(3));
    assert_eq!(tail.skip(3).collect::<Vec<_>>(), [TailEvent::Sealed { end: Offset(3) }]);
    writer.trim(Offset(1)).wait().unwrap();
    assert_eq!(partition.read(..Offset(2)).wait().unwrap()[0].payload, "b");

    cluster.alter_log("wal", LogChange::new().require_fence(true)).wait().unwrap();
    let descriptions = log.describe().wait().unwrap().all().unwrap();
    assert!(descriptions.iter().all(|description| description.settings.require_fence));
    let grow = |partitions| cluster.alter_log("wal", LogChange::new().partitions(partitions)).wait();
    // The log can gain partitions only until the whole log is sealed.
    assert_eq!(
        grow(3).unwrap().seal_with(tidelog::writes::Authority::Force).wait().unwrap().all().unwrap().len(),
        3
    );
    assert!(grow(4).unwrap_err().to_string().contains("is sealed"));
    cluster.delete_log("wal").wait().unwrap();
    assert!(matches!(cluster.delete_log("wal").wait(), Err(Error::NoSuchLog { .. })));
    let recreated = cluster.create_log("wal", options()).wait().unwrap();
    // Handles and tokens of the deleted log do not refer to the new log of the same name.
    assert_eq!(log.partition(0).append("late").wait(), Err(RequestError::LogDeleted.into()));
    assert!(recreated.partition(1).resolve(checkpoint).is_err());
    cluster.delete_log("wal").wait().unwrap();
}

#[test]
fn same_api_works_through_client_and_any_embedded_node() {
    let nodes = Nodes::start(3);
    run_log_lifecycle(&nodes.client().cluster().within(LONG_TIMEOUT));
    (1..=3).for_each(|id| run_log_lifecycle(&nodes.engine(id).cluster().within(LONG_TIMEOUT)));
    nodes.close();
}

#[test]
fn follower_forwards_append_with_session_and_fence() {
    let nodes = Nodes::start(3);
    let engine = nodes.engine(follower(&nodes));
    let log = engine.partition_by_id(PARTITION).within(LONG_TIMEOUT);
    // The handle of the local replica does not forward, unlike `log`.
    assert!(matches!(
        engine.replica(PARTITION).append("a").wait(),
        Err(Error::Rejected(RequestError::NotLeader { .. }))
    ));
    let session = log.open_session(SessionKey(7)).wait().unwrap();
    let session_options = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
    let first_attempt = log.append_with(session_options, "a").wait().unwrap();
    assert_eq!(log.append_with(session_options, "a").wait().unwrap().offsets, first_attempt.offsets);
    // Acquiring the writer again gives a higher fencing token, which fences the previous writer.
    let [old_fence, new_fence] = [(); 2].map(|()| log.acquire_writer().wait().unwrap().fence().unwrap());
    let append_with_fence =
        |fence| log.append_with(AppendOptions::new().fence(fence), "b").wait().map(|done| done.offsets.start);
    assert_eq!(
        append_with_fence(old_fence),
        Err(RequestError::TokenTooOld { newest: new_fence.token }.into())
    );
    assert_eq!(append_with_fence(new_fence), Ok(Offset(1)));
    nodes.close();
    assert!(matches!(log.append("c").wait(), Err(Error::Rejected(RequestError::Unavailable { .. }))));
}

/// The appends have no session, so nothing but the node itself can take them to the next leader.
#[test]
fn embedded_appends_succeed_while_their_node_transfers_its_leadership() {
    let nodes = Nodes::start(3);
    let admin = nodes.client().partition_by_id(PARTITION).within(LONG_TIMEOUT);
    for _ in 0..3 {
        let log = nodes.engine(nodes.leader()).partition_by_id(PARTITION).within(LONG_TIMEOUT);
        std::thread::scope(|scope| {
            let transfer = scope.spawn(|| admin.transfer_leadership(None).wait().unwrap());
            while !transfer.is_finished() {
                let appends = [(); 4].map(|()| log.append("a"));
                appends.into_iter().for_each(|append| drop(append.wait().unwrap()));
            }
        });
    }
    nodes.close();
}

#[test]
fn writers_preserve_order_across_leader_failover() {
    const SENDS: usize = 3000;
    let mut nodes = Nodes::start(3);
    let leader = nodes.leader();
    let client = nodes.client();
    let handles =
        [nodes.engine(follower(&nodes)).partition_by_id(PARTITION), client.partition_by_id(PARTITION)];
    // The writers are shared, so neither fences the other.
    let options = WriterOptions::shared().timeout(LONG_TIMEOUT).buffer_bytes(4096);
    let writers = handles.map(|log| log.writer_with(options).wait().unwrap());
    let send = |numbers: std::ops::Range<usize>| {
        for (number, writer_id) in numbers.flat_map(|number| [(number, 0), (number, 1)]) {
            drop(writers[writer_id].send(format!("{writer_id} {number}")).wait().unwrap());
        }
    };
    std::thread::scope(|scope| {
        send(0..100);
        // The leader stops while both writers are sending.
        scope.spawn(|| nodes.stop(leader));
        send(100..SENDS - 100);
    });
    send(SENDS - 100..SENDS);
    // `map` drops each writer right after it starts its flush. The sends must still complete.
    let flushes = writers.map(|writer| writer.flush());
    flushes.into_iter().for_each(|flush| flush.wait().unwrap());
    let records = client.partition_by_id(PARTITION).read(..).at_most(4096).wait().unwrap();
    for writer_id in *b"01" {
        let payloads = records
            .iter()
            .filter(|record| record.payload[0] == writer_id)
            // A payload is the writer's digit, a space, and the number of the send.
            .map(|record| record.payload.slice(2..));
        assert!(payloads.eq((0..SENDS).map(|number| number.to_string())));
    }
    assert!(
        records.chunk_by(|a, b| a.index == b.index).count() < 2 * SENDS,
        "queued sends must share log entries"
    );
    nodes.close();
}
