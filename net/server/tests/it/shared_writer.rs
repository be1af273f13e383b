//! Tests of a `Writer` whose clones are used by many tasks, on complete nodes in simulated time.

use crate::common::requests::PARTITION;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::writes::WriterOptions;
use tidelog::{Error, Partition, Writer};
use tidelog_testing::TestCluster;

fn cluster_with_writer(options: WriterOptions) -> (TestCluster, Partition, Writer) {
    let mut cluster = TestCluster::new(3, |_| tidelog::embedded::no_machines());
    let log = cluster.client().partition_by_id(PARTITION);
    let writer = cluster.run(log.writer_with(options)).unwrap();
    (cluster, log, writer)
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn record_lengths(cluster: &mut TestCluster, log: &Partition) -> Vec<usize> {
    cluster.run(log.read(..).all()).unwrap().iter().map(|record| record.payload.len()).collect()
}

#[test]
fn clones_share_entries_and_write_each_record_once_through_a_failover() {
    let (mut cluster, log, writer) = cluster_with_writer(WriterOptions::shared());
    let clones = vec![writer; 256];
    let mut appended = Vec::new();
    for round in 0..3 {
        let sends = clones.iter().zip(round * 256..).map(|(clone, n)| clone.try_send(vec![7; n]).unwrap());
        let sends = Vec::from_iter(sends);
        if round == 1 {
            // The leader has sent the first entries to its followers, but has not acknowledged them.
            let leader = cluster.leader(PARTITION);
            let end = cluster.replica(leader, PARTITION).watermarks().durable;
            cluster.until(|it| (it.replica(leader, PARTITION).watermarks().durable > end).then_some(()));
            cluster.kill(leader);
        }
        appended.extend(sends.into_iter().map(|send| cluster.run(send).unwrap()));
    }
    assert!(appended.iter().map(|appended| appended.offsets.start.0).eq(0..768));
    assert!(record_lengths(&mut cluster, &log).into_iter().eq(0..768));
    appended.dedup_by_key(|appended| appended.position);
    assert!(appended.len() <= 3 * 9, "eight entries fill the window, and one more has all other sends");
}

#[test]
fn writer_stays_open_until_its_last_clone_is_closed() {
    let (mut cluster, log, writer) = cluster_with_writer(WriterOptions::exclusive());
    let closed_first = writer.clone();
    let dropped = writer.clone();
    drop(dropped.try_send("1").unwrap());
    drop(dropped);
    cluster.run(closed_first.close()).unwrap();
    assert_eq!(writer.end().0, 1, "closing a clone flushes the sends of all clones");
    cluster.run_for(Duration::from_secs(1));
    let entry_before = cluster.run(writer.try_send("22").unwrap()).unwrap().position.index;
    drop(writer.clone().try_send("333").unwrap());
    cluster.run(writer.close()).unwrap();
    assert_eq!(record_lengths(&mut cluster, &log), [1, 2, 3]);
    let leader = cluster.leader(PARTITION);
    let last = cluster.replica(leader, PARTITION).watermarks().high_water;
    assert_eq!(
        last,
        entry_before.plus(2),
        "the last record is followed by the entry that closes the session"
    );
}

#[test]
fn waiting_sends_get_space_in_order_and_a_dropped_one_passes_its_space_on() {
    let (mut cluster, log, writer) = cluster_with_writer(WriterOptions::shared().buffer_bytes(1000));
    let first = writer.try_send(vec![7; 500]).unwrap();
    let [mut dropped, mut large, mut small] = [901, 900, 100].map(|bytes| writer.send(vec![7; bytes]));
    assert!([&mut dropped, &mut large, &mut small].map(poll).iter().all(Poll::is_pending));
    assert_eq!(writer.try_send("x").err(), Some(Error::Full), "it would fit, but must not overtake");
    cluster.run(first).unwrap();
    assert!(poll(&mut large).is_pending(), "the space is reserved for the oldest send");
    drop(dropped);
    assert!(poll(&mut small).is_pending());
    drop(cluster.run(large).unwrap());
    drop(cluster.run(small).unwrap());
    cluster.run(writer.flush()).unwrap();
    assert_eq!(record_lengths(&mut cluster, &log), [500, 900, 100]);
}

#[test]
fn failure_ends_every_waiting_send() {
    let (mut cluster, log, writer) = cluster_with_writer(WriterOptions::exclusive().buffer_bytes(1000));
    let _successor = cluster.run(log.acquire_writer()).unwrap();
    let fenced = writer.try_send(vec![7; 900]).unwrap();
    let [mut never_polled_again, mut last] = [(); 2].map(|()| writer.send(vec![7; 900]));
    assert!(poll(&mut never_polled_again).is_pending() && poll(&mut last).is_pending());
    assert!(cluster.run(fenced).is_err());
    assert!(matches!(poll(&mut last), Poll::Ready(Err(_))));
}
