use super::*;
use tidelog_types::{ShardId, WallMs};

const PEER: PeerShard = PeerShard { node: NodeId(2), shard: ShardId(0), shards: 1 };
const PARTITION: PartitionId = PartitionId(0);
const LOCAL_WAL_EPOCH: u64 = 7;
const INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_millis(100);

fn clock(ms: u64) -> Clock {
    Clock { now: Monotonic(ms * 1_000_000), wall: WallMs(ms) }
}

/// A message from the peer. A `number` of 0 makes it a pure ack, and an `acked_number` of 0 acknowledges nothing.
fn heartbeat(wal_epoch: u64, number: u64, acked_number: u64) -> ShardHeartbeat {
    let ended = Vec::new();
    let watermarks = Vec::new();
    let lease_promise = Duration::ZERO;
    ShardHeartbeat {
        wal_epoch,
        number,
        acked_number,
        wall: WallMs(0),
        disk: DiskState::default(),
        ended,
        watermarks,
        lease_promise,
    }
}

/// Returns the messages that the shard sends at the end of a tick at the time `ms`.
fn send(liveness: &mut Liveness, ms: u64) -> Vec<ShardHeartbeat> {
    let mut sent = Vec::new();
    let may_send = liveness.may_send(clock(ms).now);
    liveness.send(clock(ms), LOCAL_WAL_EPOCH, DiskState::default(), |_, heartbeat| sent.push(heartbeat));
    assert!(may_send || sent.is_empty(), "messages were due although `may_send` was false: {sent:?}");
    sent
}

fn connected_liveness() -> Liveness {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, None);
    liveness.on_connected(PEER);
    assert!(liveness.is_connected(PEER.node, PARTITION));
    liveness
}

#[test]
fn unused_channel_gets_fewer_heartbeats_and_none_for_reads() {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, None);
    liveness.on_connected(PEER);
    let send_times = |liveness: &mut Liveness, from: u64| {
        Vec::from_iter((from..from + 70).filter(|ms| !send(liveness, *ms).is_empty()))
    };
    liveness.request_heartbeat(PARTITION);
    assert_eq!(send_times(&mut liveness, 0), [0, 30, 60]);
    // This query marks the channel as used, so from now on it gets a heartbeat in every interval.
    assert!(!liveness.allows_quiescing(PEER.node, PARTITION));
    assert_eq!(send_times(&mut liveness, 70), [70, 80, 90, 100, 110, 120, 130]);
}

#[test]
fn heartbeats_are_sent_every_interval_and_acked_immediately() {
    let mut liveness = connected_liveness();
    let sent = send(&mut liveness, 10);
    assert_eq!((sent.len(), sent[0].number, sent[0].acked_number), (1, 1, 0));
    assert_eq!(send(&mut liveness, 13), []);
    let first_changes =
        LivenessChanges { wal_epoch_ended: false, heartbeats_resumed: true, acks_started: true };
    assert_eq!(liveness.handle_incoming(clock(14), PEER, &heartbeat(3, 5, 1)), first_changes);
    let acked = liveness.last_acked(PEER.node, PARTITION).expect("the heartbeat was acked");
    assert_eq!((acked.sent_at, acked.acked_at), (clock(10).now, clock(14).now));
    let sent = send(&mut liveness, 14);
    assert_eq!((sent.len(), sent[0].number, sent[0].acked_number), (1, 0, 5));
    assert_eq!(
        liveness.handle_incoming(clock(17), PEER, &heartbeat(3, 6, 99)),
        LivenessChanges::default(),
        "an ack for a heartbeat that was never sent is ignored"
    );
    assert_eq!(liveness.last_acked(PEER.node, PARTITION).map(|acked| acked.acked_at), Some(clock(14).now));
}

#[test]
fn nearly_due_heartbeat_is_piggybacked_on_ack() {
    let mut liveness = connected_liveness();
    send(&mut liveness, 10);
    assert_eq!(send(&mut liveness, 15), [], "there is nothing to acknowledge");
    liveness.handle_incoming(clock(16), PEER, &heartbeat(3, 5, 1));
    let sent = send(&mut liveness, 16);
    assert_eq!((sent.len(), sent[0].number, sent[0].acked_number), (1, 2, 5));
    assert_eq!(
        (send(&mut liveness, 25).len(), send(&mut liveness, 26).len()),
        (0, 1),
        "a new interval has begun"
    );
}

/// With reads on a slow network, hundreds of heartbeats are sent before the first ack arrives.
#[test]
fn late_ack_counts_after_many_later_heartbeats() {
    let mut liveness = connected_liveness();
    let mut sent = Vec::new();
    for ms in 0..1200 {
        liveness.request_heartbeat(PartitionId(ms % 3));
        sent.extend(send(&mut liveness, ms).first().map(|heartbeat| (heartbeat.number, ms)));
    }
    assert!(sent.len() > 2 * SEND_TIMES_MAX, "{}", sent.len());
    // The peer acknowledges an old heartbeat. Its recorded send time may be up to 4 ms too early.
    let (number, ms) = sent[500];
    liveness.handle_incoming(clock(1200), PEER, &heartbeat(3, 0, number));
    let acked = *liveness.last_acked(PEER.node, PARTITION).expect("the heartbeat was acked");
    assert_eq!(acked.number, number);
    assert!((ms - 4..=ms).contains(&(acked.sent_at.0 / 1_000_000)), "{acked:?}, sent at {ms}");
    liveness.handle_incoming(clock(1201), PEER, &heartbeat(3, 0, number + 1));
    assert_eq!(liveness.last_acked(PEER.node, PARTITION).map(|heartbeat| heartbeat.number), Some(number + 1));
}

/// Clocks may drift by 1 %, so the peer's clock may gain as much as the local clock loses.
#[test]
fn lease_promise_counts_from_send_time_minus_drift() {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, Some(LeaseSettings::new(TIMEOUT, 10_000)));
    liveness.on_connected(PEER);
    send(&mut liveness, 10);
    let lease_promise = Duration::from_millis(50);
    liveness.handle_incoming(clock(30), PEER, &ShardHeartbeat { lease_promise, ..heartbeat(3, 7, 1) });
    let acked = *liveness.last_acked(PEER.node, PARTITION).expect("the heartbeat was acked");
    // The promise of 50 ms counts from the send time at 10 ms, and loses 2 % to the drift of both clocks.
    assert_eq!(acked.lease_promised_until, clock(10 + 49).now);
    // This shard's own ack gives a lease promise that starts now and lasts an election timeout.
    assert_eq!(liveness.lease_promised_until(PEER.node), None);
    let sent = send(&mut liveness, 30);
    assert_eq!((sent[0].acked_number, sent[0].lease_promise), (7, TIMEOUT));
    assert_eq!(liveness.lease_promised_until(PEER.node), Some(clock(130).now));
    liveness.on_disconnected(PEER);
    assert_eq!(
        liveness.lease_promised_until(PEER.node),
        Some(clock(130).now),
        "the promise outlasts the channel"
    );
}

#[test]
fn lease_promises_are_neither_given_nor_used_when_disabled() {
    let mut liveness = connected_liveness();
    send(&mut liveness, 10);
    liveness.handle_incoming(
        clock(11),
        PEER,
        &ShardHeartbeat { lease_promise: TIMEOUT, ..heartbeat(3, 7, 1) },
    );
    assert_eq!(
        liveness.last_acked(PEER.node, PARTITION).map(|heartbeat| heartbeat.lease_promised_until),
        Some(clock(10).now)
    );
    assert_eq!(
        (send(&mut liveness, 11)[0].lease_promise, liveness.lease_promised_until(PEER.node)),
        (Duration::ZERO, None)
    );
}

/// With a heartbeat interval of 10 ms, reads wait at most 1.25 ms before their heartbeat is sent.
#[test]
fn reads_share_heartbeat_sent_after_ack() {
    let mut liveness = connected_liveness();
    send(&mut liveness, 10);
    liveness.handle_incoming(clock(11), PEER, &heartbeat(3, 0, 1));
    liveness.request_heartbeat(PARTITION);
    assert_eq!(send(&mut liveness, 11)[0].number, 2, "no heartbeat is in flight");
    liveness.request_heartbeat(PARTITION);
    assert_eq!(
        (liveness.next_number(), send(&mut liveness, 12)),
        (3, vec![]),
        "heartbeat 2 is not acked yet"
    );
    liveness.request_heartbeat(PartitionId(1));
    liveness.handle_incoming(clock(12), PEER, &heartbeat(3, 0, 2));
    assert_eq!((liveness.next_number(), send(&mut liveness, 12)[0].number), (3, 3));
    assert_eq!(send(&mut liveness, 12), [], "no read needs another heartbeat");
    liveness.request_heartbeat(PARTITION);
    let due = clock(12).now.after(Duration::from_micros(1250));
    assert_eq!(liveness.deadline(), Some(due));
    assert_eq!(send(&mut liveness, 14)[0].number, 4, "the ack of heartbeat 3 may be lost");
}

/// The peer closes its WAL of epoch 3 and reopens it with epoch 4. It then reaches epoch 5 without reporting a close.
#[test]
fn new_peer_wal_epoch_ends_all_roles_once() {
    let mut liveness = connected_liveness();
    send(&mut liveness, 10);
    liveness.handle_incoming(clock(11), PEER, &heartbeat(3, 1, 1));
    assert_eq!(
        liveness.handle_incoming(clock(12), PEER, &heartbeat(0, 0, 0)),
        LivenessChanges { wal_epoch_ended: true, ..LivenessChanges::default() }
    );
    assert!(
        liveness.last_acked(PEER.node, PARTITION).is_none()
            && !liveness.allows_quiescing(PEER.node, PARTITION)
    );
    let resumed = LivenessChanges { heartbeats_resumed: true, ..LivenessChanges::default() };
    assert_eq!(liveness.handle_incoming(clock(13), PEER, &heartbeat(4, 1, 0)), resumed);
    assert_eq!(
        liveness.handle_incoming(clock(14), PEER, &heartbeat(5, 1, 0)),
        LivenessChanges { wal_epoch_ended: true, ..resumed }
    );
}

#[test]
fn timeout_is_reported_once_and_pause_extends_it_once() {
    let mut liveness = connected_liveness();
    send(&mut liveness, 0);
    liveness.handle_incoming(clock(1), PEER, &heartbeat(3, 1, 1));
    assert_eq!(liveness.take_heartbeat_timeout(clock(100).now), None);
    liveness.on_process_pause(clock(100).now);
    assert_eq!(liveness.take_heartbeat_timeout(clock(199).now), None);
    liveness.on_process_pause(clock(199).now);
    assert_eq!(liveness.take_heartbeat_timeout(clock(200).now), Some((PEER, clock(100).now)));
    assert_eq!(liveness.take_heartbeat_timeout(clock(300).now), None);
    assert_eq!(liveness.take_ack_timeout(clock(199).now), None);
    assert_eq!(liveness.take_ack_timeout(clock(200).now), Some(PEER));
    assert_eq!(
        (liveness.take_ack_timeout(clock(300).now), liveness.last_acked(PEER.node, PARTITION)),
        (None, None)
    );
}

#[test]
fn long_lists_are_split_and_only_last_message_is_numbered() {
    let mut liveness = connected_liveness();
    for partition in 0..2 * ENDED_LEADERSHIPS_MAX as u64 + 1 {
        liveness.end_following(PEER.node, PartitionId(partition), Generation(1));
    }
    let sent = send(&mut liveness, 10);
    let numbers_and_sizes: Vec<(u64, usize)> =
        sent.iter().map(|heartbeat| (heartbeat.number, heartbeat.ended.len())).collect();
    assert_eq!(numbers_and_sizes, [(0, ENDED_LEADERSHIPS_MAX), (0, ENDED_LEADERSHIPS_MAX), (1, 1)]);
    assert_eq!(sent[2].ended, [(PartitionId(2 * ENDED_LEADERSHIPS_MAX as u64), Generation(1))]);
}
