//! The handles of logs on real threads: at a client, and at an embedded node that forwards.

use crate::nodes::{LONG, Nodes, P};
use tidelog::logs::LogChange;
use tidelog::reads::{Start, TailEvent};
use tidelog::writes::{AppendOptions, Sequence, SessionKey, SessionRef, WriterOptions};
use tidelog::{Batch, Cluster, Error, LogOptions, Offset, Offsets, RequestError};

fn follower(nodes: &Nodes) -> u64 {
    1 + nodes.leader() % 3
}

/// The life of a log, from its creation to its deletion.
fn live_and_die(cluster: &Cluster) {
    let options = || LogOptions::until_trimmed().partitions(2).replicas(1);
    let log = cluster.create_log("wal", options()).wait().unwrap();
    assert_eq!(cluster.create_log("wal", options()).wait().unwrap().id(), log.id());
    assert!(matches!(cluster.create_log("wal", options().quota(9)).wait(), Err(Error::Log(_))));
    assert!(matches!(cluster.open_log("a/b").wait(), Err(Error::InvalidName(_))));

    let wal = log.partition(1);
    let mut tail = wal.tail(Start::First).into_iter().map(Result::unwrap);
    assert_eq!(tail.next(), Some(TailEvent::CaughtUp { end: Offset(0) }));
    let mut writer = wal.take_over().wait().unwrap();
    let done = writer.send(Batch::from_iter(["a", "b", "c"])).wait().unwrap().wait().unwrap();
    assert_eq!(done.offsets, Offsets::new(Offset(0), 3));
    let checkpoint = wal.token(writer.end_at());
    assert_eq!(writer.seal().wait().unwrap().end, Offset(3));
    assert_eq!(tail.skip(3).collect::<Vec<_>>(), [TailEvent::Sealed { end: Offset(3) }]);
    writer.trim(Offset(1)).wait().unwrap();
    assert_eq!(wal.read(..Offset(2)).wait().unwrap()[0].payload, "b");

    cluster.alter_log("wal", LogChange::new().require_fence(true)).wait().unwrap();
    let described = log.describe().wait().unwrap().all().unwrap();
    assert!(described.iter().all(|partition| partition.settings.require_fence));
    let grow = |partitions| cluster.alter_log("wal", LogChange::new().partitions(partitions)).wait();
    assert_eq!(
        grow(3).unwrap().seal_with(tidelog::writes::Authority::Force).wait().unwrap().all().unwrap().len(),
        3
    );
    assert!(grow(4).unwrap_err().to_string().contains("is sealed"));
    cluster.delete_log("wal").wait().unwrap();
    assert!(matches!(cluster.delete_log("wal").wait(), Err(Error::NoSuchLog { .. })));
    let again = cluster.create_log("wal", options()).wait().unwrap();
    assert_eq!(log.partition(0).append("late").wait(), Err(RequestError::LogDeleted.into()));
    assert!(again.partition(1).resolve(checkpoint).is_err());
    cluster.delete_log("wal").wait().unwrap();
}

#[test]
fn the_same_calls_work_at_a_client_and_at_any_embedded_node() {
    let nodes = Nodes::start(3);
    live_and_die(&nodes.client().cluster().within(LONG));
    (1..=3).for_each(|id| live_and_die(&nodes.engine(id).cluster().within(LONG)));
    nodes.close();
}

#[test]
fn a_follower_forwards_an_append_with_its_session_and_its_fence() {
    let nodes = Nodes::start(3);
    let engine = nodes.engine(follower(&nodes));
    let log = engine.partition_by_id(P).within(LONG);
    assert!(matches!(
        engine.replica(P).append("a").wait(),
        Err(Error::Refused(RequestError::NotLeader { .. }))
    ));
    let session = log.open_session(SessionKey(7)).wait().unwrap();
    let once = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
    let first = log.append_with(once, "a").wait().unwrap();
    assert_eq!(log.append_with(once, "a").wait().unwrap().offsets, first.offsets);
    let [old, new] = [(); 2].map(|()| log.take_over().wait().unwrap().fence().unwrap());
    let fenced =
        |fence| log.append_with(AppendOptions::new().fence(fence), "b").wait().map(|done| done.offsets.start);
    assert_eq!(fenced(old), Err(RequestError::TokenTooOld { newest: new.token }.into()));
    assert_eq!(fenced(new), Ok(Offset(1)));
    nodes.close();
    assert!(matches!(log.append("c").wait(), Err(Error::Refused(RequestError::Unavailable { .. }))));
}

#[test]
fn writers_go_on_in_order_when_the_leader_stops() {
    const SENDS: usize = 3000;
    let mut nodes = Nodes::start(3);
    let (leader, client) = (nodes.leader(), nodes.client());
    let handles = [nodes.engine(follower(&nodes)).partition_by_id(P), client.partition_by_id(P)];
    let options = WriterOptions::shared().timeout(LONG).buffer_bytes(4096);
    let mut writers = handles.map(|log| log.writer_with(options).wait().unwrap());
    let mut send = |numbers: std::ops::Range<usize>| {
        for (number, which) in numbers.flat_map(|number| [(number, 0), (number, 1)]) {
            drop(writers[which].send(format!("{which} {number}")).wait().unwrap());
        }
    };
    std::thread::scope(|scope| {
        send(0..100);
        scope.spawn(|| nodes.stop(leader));
        send(100..SENDS - 100);
    });
    send(SENDS - 100..SENDS);
    // A writer that is dropped completes its sends.
    let flushes = writers.map(|mut writer| writer.flush());
    flushes.into_iter().for_each(|flush| flush.wait().unwrap());
    let records = client.partition_by_id(P).read(..).at_most(4096).wait().unwrap();
    for which in [b'0', b'1'] {
        let own = records
            .iter()
            .filter(|record| record.payload[0] == which)
            .map(|record| record.payload.slice(2..));
        assert!(own.eq((0..SENDS).map(|number| number.to_string())));
    }
    assert!(records.chunk_by(|a, b| a.index == b.index).count() < 2 * SENDS, "sends that wait are packed");
    nodes.close();
}
