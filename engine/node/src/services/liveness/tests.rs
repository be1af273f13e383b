use super::*;
use tidelog_types::{ShardId, WallMs};

const PEER: PeerShard = PeerShard { node: NodeId(2), shard: ShardId(0), shards: 1 };
const P: PartitionId = PartitionId(0);
const INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_millis(100);

fn clock(ms: u64) -> Clock {
    Clock { now: Monotonic(ms * 1_000_000), wall: WallMs(ms) }
}

fn heartbeat(opening: u64, number: u64, answers: u64) -> ShardHeartbeat {
    let (ended, marks, lease_promise) = (Vec::new(), Vec::new(), Duration::ZERO);
    ShardHeartbeat {
        opening,
        number,
        answers,
        wall: WallMs(0),
        disk: DiskState::default(),
        ended,
        marks,
        lease_promise,
    }
}

fn send(liveness: &mut Liveness, ms: u64) -> Vec<ShardHeartbeat> {
    let (mut sent, may_send) = (Vec::new(), liveness.may_send(clock(ms).now));
    liveness.send(clock(ms), 7, DiskState::default(), |_, heartbeat| sent.push(heartbeat));
    assert!(may_send || sent.is_empty(), "a shard would not have sent these: {sent:?}");
    sent
}

fn pair() -> Liveness {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, None);
    liveness.connected(PEER);
    assert!(liveness.is_connected(PEER.node, P));
    liveness
}

#[test]
fn a_channel_without_common_replicas_gets_fewer_beats_and_none_for_reads() {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, None);
    liveness.connected(PEER);
    let times = |liveness: &mut Liveness, from: u64| {
        Vec::from_iter((from..from + 70).filter(|ms| !send(liveness, *ms).is_empty()))
    };
    liveness.want(P);
    assert_eq!(times(&mut liveness, 0), [0, 30, 60]);
    assert!(!liveness.quiesces(PEER.node, P));
    assert_eq!(times(&mut liveness, 70), [70, 80, 90, 100, 110, 120, 130]);
}

#[test]
fn beats_are_sent_once_an_interval_and_answered_at_once() {
    let mut liveness = pair();
    let sent = send(&mut liveness, 10);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 1, 0));
    assert_eq!(send(&mut liveness, 13), []);
    let first = LivenessChanges { over: false, quiesces: true, answers: true };
    assert_eq!(liveness.handle_incoming(clock(14), PEER, &heartbeat(3, 5, 1)), first);
    let answered = liveness.answered(PEER.node, P).expect("an answer");
    assert_eq!((answered.sent, answered.answered), (clock(10).now, clock(14).now));
    let sent = send(&mut liveness, 14);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 0, 5));
    assert_eq!(
        liveness.handle_incoming(clock(17), PEER, &heartbeat(3, 6, 99)),
        LivenessChanges::default(),
        "an answer to no heartbeat of this shard"
    );
    assert_eq!(liveness.answered(PEER.node, P).map(|answered| answered.answered), Some(clock(14).now));
}

#[test]
fn a_beat_that_is_nearly_due_leaves_with_an_answer() {
    let mut liveness = pair();
    send(&mut liveness, 10);
    assert_eq!(send(&mut liveness, 15), [], "there is nothing to answer");
    liveness.handle_incoming(clock(16), PEER, &heartbeat(3, 5, 1));
    let sent = send(&mut liveness, 16);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 2, 5));
    assert_eq!(
        (send(&mut liveness, 25).len(), send(&mut liveness, 26).len()),
        (0, 1),
        "a new interval has begun"
    );
}

/// With reads on a slow network, hundreds of heartbeats are sent before the first answer arrives.
#[test]
fn an_answer_counts_however_many_beats_left_since() {
    let mut liveness = pair();
    let mut left = Vec::new();
    for ms in 0..1200 {
        liveness.want(PartitionId(ms % 3));
        left.extend(send(&mut liveness, ms).first().map(|heartbeat| (heartbeat.number, ms)));
    }
    assert!(left.len() > 2 * TIMES_MAX, "{}", left.len());
    let (number, ms) = left[500];
    liveness.handle_incoming(clock(1200), PEER, &heartbeat(3, 0, number));
    let answered = *liveness.answered(PEER.node, P).expect("an answer");
    assert_eq!(answered.number, number);
    assert!((ms - 4..=ms).contains(&(answered.sent.0 / 1_000_000)), "{answered:?}, sent at {ms}");
    liveness.handle_incoming(clock(1201), PEER, &heartbeat(3, 0, number + 1));
    assert_eq!(liveness.answered(PEER.node, P).map(|heartbeat| heartbeat.number), Some(number + 1));
}

/// Clocks may drift by one part in a hundred, so the peer's may gain as much as this one loses.
#[test]
fn a_pledge_counts_from_the_sending_of_the_beat_and_less_the_drift() {
    let mut liveness = Liveness::new(INTERVAL, TIMEOUT, Some(LeaseSettings::new(TIMEOUT, 10_000)));
    liveness.connected(PEER);
    send(&mut liveness, 10);
    let lease_promise = Duration::from_millis(50);
    liveness.handle_incoming(clock(30), PEER, &ShardHeartbeat { lease_promise, ..heartbeat(3, 7, 1) });
    let answered = *liveness.answered(PEER.node, P).expect("an answer");
    assert_eq!(answered.lease_promised_until, clock(10 + 49).now);
    // This shard's answer gives a lease promise from now on, for an election time-out.
    assert_eq!(liveness.lease_promised_until(PEER.node), None);
    let sent = send(&mut liveness, 30);
    assert_eq!((sent[0].answers, sent[0].lease_promise), (7, TIMEOUT));
    assert_eq!(liveness.lease_promised_until(PEER.node), Some(clock(130).now));
    liveness.disconnected(PEER);
    assert_eq!(liveness.lease_promised_until(PEER.node), Some(clock(130).now), "it outlasts the channel");
}

#[test]
fn a_shard_without_lease_reads_pledges_nothing_and_counts_nothing() {
    let mut liveness = pair();
    send(&mut liveness, 10);
    liveness.handle_incoming(
        clock(11),
        PEER,
        &ShardHeartbeat { lease_promise: TIMEOUT, ..heartbeat(3, 7, 1) },
    );
    assert_eq!(
        liveness.answered(PEER.node, P).map(|heartbeat| heartbeat.lease_promised_until),
        Some(clock(10).now)
    );
    assert_eq!(
        (send(&mut liveness, 11)[0].lease_promise, liveness.lease_promised_until(PEER.node)),
        (Duration::ZERO, None)
    );
}

/// With a heartbeat interval of 10 ms, reads wait at most 1.25 ms before their heartbeat is sent.
#[test]
fn reads_share_the_beat_that_follows_the_answer() {
    let mut liveness = pair();
    send(&mut liveness, 10);
    liveness.handle_incoming(clock(11), PEER, &heartbeat(3, 0, 1));
    liveness.want(P);
    assert_eq!(send(&mut liveness, 11)[0].number, 2, "nothing is under way");
    liveness.want(P);
    assert_eq!(
        (liveness.next_number(), send(&mut liveness, 12)),
        (3, vec![]),
        "the answer to heartbeat 2 is awaited"
    );
    liveness.want(PartitionId(1));
    liveness.handle_incoming(clock(12), PEER, &heartbeat(3, 0, 2));
    assert_eq!((liveness.next_number(), send(&mut liveness, 12)[0].number), (3, 3));
    assert_eq!(send(&mut liveness, 12), [], "no read waits for another one");
    liveness.want(P);
    let due = clock(12).now.after(Duration::from_micros(1250));
    assert_eq!(liveness.deadline(), Some(due));
    assert_eq!(send(&mut liveness, 14)[0].number, 4, "the answer to heartbeat 3 may be lost");
}

#[test]
fn another_log_of_the_peer_ends_everything_once() {
    let mut liveness = pair();
    send(&mut liveness, 10);
    liveness.handle_incoming(clock(11), PEER, &heartbeat(3, 1, 1));
    assert_eq!(
        liveness.handle_incoming(clock(12), PEER, &heartbeat(0, 0, 0)),
        LivenessChanges { over: true, ..LivenessChanges::default() }
    );
    assert!(liveness.answered(PEER.node, P).is_none() && !liveness.quiesces(PEER.node, P));
    let again = LivenessChanges { quiesces: true, ..LivenessChanges::default() };
    assert_eq!(liveness.handle_incoming(clock(13), PEER, &heartbeat(4, 1, 0)), again);
    assert_eq!(
        liveness.handle_incoming(clock(14), PEER, &heartbeat(5, 1, 0)),
        LivenessChanges { over: true, ..again }
    );
}

#[test]
fn silence_is_noticed_once_and_a_pause_excuses_it_once() {
    let mut liveness = pair();
    send(&mut liveness, 0);
    liveness.handle_incoming(clock(1), PEER, &heartbeat(3, 1, 1));
    assert_eq!(liveness.take_silent(clock(100).now), None);
    liveness.paused(clock(100).now);
    assert_eq!(liveness.take_silent(clock(199).now), None);
    liveness.paused(clock(199).now);
    assert_eq!(liveness.take_silent(clock(200).now), Some((PEER, clock(100).now)));
    assert_eq!(liveness.take_silent(clock(300).now), None);
    assert_eq!(liveness.take_unanswered(clock(99).now), None);
    assert_eq!(liveness.take_unanswered(clock(100).now), Some(PEER));
    assert_eq!((liveness.take_unanswered(clock(300).now), liveness.answered(PEER.node, P)), (None, None));
}

#[test]
fn long_lists_travel_in_several_beats_and_the_last_one_has_the_number() {
    let mut liveness = pair();
    for partition in 0..2 * ENDED_MAX as u64 + 1 {
        liveness.end(PEER.node, PartitionId(partition), Generation(1));
    }
    let sent = send(&mut liveness, 10);
    let sizes: Vec<(u64, usize)> =
        sent.iter().map(|heartbeat| (heartbeat.number, heartbeat.ended.len())).collect();
    assert_eq!(sizes, [(0, ENDED_MAX), (0, ENDED_MAX), (1, 1)]);
    assert_eq!(sent[2].ended, [(PartitionId(2 * ENDED_MAX as u64), Generation(1))]);
}
