use super::*;
use tidelog_types::WallMs;

const PEER: PeerShard = PeerShard { node: NodeId(2), shard: ShardId(0), shards: 1 };
const INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_millis(100);

fn clock(ms: u64) -> Clock {
    Clock { now: Monotonic(ms * 1_000_000), wall: WallMs(ms) }
}

fn beat(opening: u64, number: u64, answers: u64) -> Beat {
    let (ended, marks, pledge) = (Vec::new(), Vec::new(), Duration::ZERO);
    Beat { opening, number, answers, wall: WallMs(0), disk: Disk::default(), ended, marks, pledge }
}

fn send(beats: &mut Liveness, ms: u64) -> Vec<Beat> {
    let mut sent = Vec::new();
    beats.send(clock(ms), 7, Disk::default(), |_, beat| sent.push(beat));
    sent
}

fn pair() -> Liveness {
    let mut beats = Liveness::new(INTERVAL, TIMEOUT, None);
    beats.connected(PEER);
    beats
}

#[test]
fn beats_are_sent_once_an_interval_and_answered_at_once() {
    let mut beats = pair();
    let sent = send(&mut beats, 10);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 1, 0));
    assert_eq!(send(&mut beats, 13), []);
    let first = Changes { over: false, vouches: true, answers: true };
    assert_eq!(beats.hear(clock(14), PEER, &beat(3, 5, 1)), first);
    let answered = beats.answered(PEER.node, PartitionId(0)).expect("an answer");
    assert_eq!((answered.sent, answered.answered), (clock(10).now, clock(14).now));
    let sent = send(&mut beats, 14);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 0, 5));
    assert_eq!(
        beats.hear(clock(17), PEER, &beat(3, 6, 99)),
        Changes::default(),
        "an answer to no beat of this shard"
    );
    assert_eq!(
        beats.answered(PEER.node, PartitionId(0)).map(|answered| answered.answered),
        Some(clock(14).now)
    );
}

#[test]
fn a_beat_that_is_nearly_due_leaves_with_an_answer() {
    let mut beats = pair();
    send(&mut beats, 10);
    assert_eq!(send(&mut beats, 15), [], "there is nothing to answer");
    beats.hear(clock(16), PEER, &beat(3, 5, 1));
    let sent = send(&mut beats, 16);
    assert_eq!((sent.len(), sent[0].number, sent[0].answers), (1, 2, 5));
    assert_eq!((send(&mut beats, 25).len(), send(&mut beats, 26).len()), (0, 1), "a new interval has begun");
}

/// With reads on a slow network, hundreds of heartbeats are sent before the first answer arrives.
#[test]
fn an_answer_counts_however_many_beats_left_since() {
    let mut beats = pair();
    let mut left = Vec::new();
    for ms in 0..1200 {
        beats.want(PartitionId(ms % 3));
        left.extend(send(&mut beats, ms).first().map(|beat| (beat.number, ms)));
    }
    assert!(left.len() > 2 * TIMES_MAX, "{}", left.len());
    let (number, ms) = left[500];
    beats.hear(clock(1200), PEER, &beat(3, 0, number));
    let answered = *beats.answered(PEER.node, PartitionId(0)).expect("an answer");
    assert_eq!(answered.number, number);
    assert!((ms - 4..=ms).contains(&(answered.sent.0 / 1_000_000)), "{answered:?}, sent at {ms}");
    beats.hear(clock(1201), PEER, &beat(3, 0, number + 1));
    assert_eq!(beats.answered(PEER.node, PartitionId(0)).map(|beat| beat.number), Some(number + 1));
}

/// Clocks may drift by one part in a hundred, so the peer's may gain as much as this one loses.
#[test]
fn a_pledge_counts_from_the_sending_of_the_beat_and_less_the_drift() {
    let mut beats = Liveness::new(INTERVAL, TIMEOUT, Some(Leases::new(TIMEOUT, 10_000)));
    beats.connected(PEER);
    send(&mut beats, 10);
    let pledge = Duration::from_millis(50);
    beats.hear(clock(30), PEER, &Beat { pledge, ..beat(3, 7, 1) });
    let answered = *beats.answered(PEER.node, PartitionId(0)).expect("an answer");
    assert_eq!(answered.pledged, clock(10 + 49).now);
    // This shard's answer gives a lease promise from now on, for an election time-out.
    assert_eq!(beats.pledged(PEER.node), None);
    let sent = send(&mut beats, 30);
    assert_eq!((sent[0].answers, sent[0].pledge), (7, TIMEOUT));
    assert_eq!(beats.pledged(PEER.node), Some(clock(130).now));
    beats.disconnected(PEER);
    assert_eq!(beats.pledged(PEER.node), Some(clock(130).now), "it outlasts the channel");
}

#[test]
fn a_shard_without_lease_reads_pledges_nothing_and_counts_nothing() {
    let mut beats = pair();
    send(&mut beats, 10);
    beats.hear(clock(11), PEER, &Beat { pledge: TIMEOUT, ..beat(3, 7, 1) });
    assert_eq!(beats.answered(PEER.node, PartitionId(0)).map(|beat| beat.pledged), Some(clock(10).now));
    assert_eq!((send(&mut beats, 11)[0].pledge, beats.pledged(PEER.node)), (Duration::ZERO, None));
}

/// With a heartbeat interval of 10 ms, reads wait at most 1.25 ms before their heartbeat is sent.
#[test]
fn reads_share_the_beat_that_follows_the_answer() {
    let mut beats = pair();
    send(&mut beats, 10);
    beats.hear(clock(11), PEER, &beat(3, 0, 1));
    beats.want(PartitionId(0));
    assert_eq!(send(&mut beats, 11)[0].number, 2, "nothing is under way");
    beats.want(PartitionId(0));
    assert_eq!((beats.next_number(), send(&mut beats, 12)), (3, vec![]), "the answer to beat 2 is awaited");
    beats.want(PartitionId(1));
    beats.hear(clock(12), PEER, &beat(3, 0, 2));
    assert_eq!((beats.next_number(), send(&mut beats, 12)[0].number), (3, 3));
    assert_eq!(send(&mut beats, 12), [], "no read waits for another one");
    beats.want(PartitionId(0));
    let due = clock(12).now.after(Duration::from_micros(1250));
    assert_eq!(beats.deadline(), Some(due));
    assert_eq!(send(&mut beats, 14)[0].number, 4, "the answer to beat 3 may be lost");
}

#[test]
fn another_log_of_the_peer_ends_everything_once() {
    let mut beats = pair();
    send(&mut beats, 10);
    beats.hear(clock(11), PEER, &beat(3, 1, 1));
    assert_eq!(beats.hear(clock(12), PEER, &beat(0, 0, 0)), Changes { over: true, ..Changes::default() });
    assert!(beats.answered(PEER.node, PartitionId(0)).is_none() && !beats.vouches(PEER.node, PartitionId(0)));
    let again = Changes { vouches: true, ..Changes::default() };
    assert_eq!(beats.hear(clock(13), PEER, &beat(4, 1, 0)), again);
    assert_eq!(beats.hear(clock(14), PEER, &beat(5, 1, 0)), Changes { over: true, ..again });
}

#[test]
fn silence_is_noticed_once_and_a_pause_excuses_it_once() {
    let mut beats = pair();
    send(&mut beats, 0);
    beats.hear(clock(1), PEER, &beat(3, 1, 1));
    assert_eq!(beats.take_silent(clock(100).now), None);
    beats.paused(clock(100).now);
    assert_eq!(beats.take_silent(clock(199).now), None);
    beats.paused(clock(199).now);
    assert_eq!(beats.take_silent(clock(200).now), Some((PEER, clock(100).now)));
    assert_eq!(beats.take_silent(clock(300).now), None);
    assert_eq!(beats.take_unanswered(clock(99).now), None);
    assert_eq!(beats.take_unanswered(clock(100).now), Some(PEER));
    assert_eq!(
        (beats.take_unanswered(clock(300).now), beats.answered(PEER.node, PartitionId(0))),
        (None, None)
    );
}

#[test]
fn long_lists_travel_in_several_beats_and_the_last_one_has_the_number() {
    let mut beats = pair();
    for partition in 0..2 * ENDED_MAX as u64 + 1 {
        beats.end(PEER.node, PartitionId(partition), Generation(1));
    }
    let sent = send(&mut beats, 10);
    let sizes: Vec<(u64, usize)> = sent.iter().map(|beat| (beat.number, beat.ended.len())).collect();
    assert_eq!(sizes, [(0, ENDED_MAX), (0, ENDED_MAX), (1, 1)]);
    assert_eq!(sent[2].ended, [(PartitionId(2 * ENDED_MAX as u64), Generation(1))]);
}
