//! Tests how a replica handles peers that have lost data or send false messages: leaders that contradict committed
//! entries, false reports of exclusion or removal, and generations too high for any election to explain.

use crate::fixtures::{ELECTION_TIMEOUT_MS, clock_at, entries, position, replica};
use tidelog_consensus::{
    Anomaly, Append, AssertingMessage, DiskState, Effects, Entries, ImmediateMessage, Input, Member, Message,
    Replica, Role,
};
use tidelog_types::{Generation, Index, NodeId, Position, WallMs};

/// The most by which a replica raises its generation per election timeout on the word of a single peer.
const GENERATION_STEP: u64 = 1 << 20;

/// Delivers a message without entries from node `from`, at the time `now_ms`.
fn deliver(replica: &mut Replica, now_ms: u64, from: u64, message: Message) -> Effects {
    let mut effects = Effects::default();
    replica.step(clock_at(now_ms), Member::initial(NodeId(from)), message, Entries::default(), &mut effects);
    effects
}

/// Delivers a message, and completes the writes that it causes.
fn deliver_and_sync(replica: &mut Replica, now_ms: u64, from: u64, message: ImmediateMessage) -> Effects {
    let effects = deliver(replica, now_ms, from, Message::Immediate(message));
    if let Some(op) = effects.log_ops.last() {
        replica.on_durable(clock_at(now_ms), op.ticket, &mut Effects::default());
    }
    effects
}

/// Delivers an append from node `from`, as the leader of `generation`, with `count` entries after `prev`.
fn append(
    replica: &mut Replica,
    from: u64,
    generation: u64,
    prev: Position,
    count: u64,
    high_water_mark: u64,
) -> Effects {
    let mut effects = Effects::default();
    let entries = entries(prev, generation, count);
    let high_water = Index(high_water_mark);
    let append =
        Append { generation: Generation(generation), prev, count, high_water, round: 1, frees_space: false };
    let from = Member::initial(NodeId(from));
    let received = Entries::from_metas(&entries);
    replica.step(
        clock_at(1),
        from,
        Message::Immediate(ImmediateMessage::Append(append)),
        received,
        &mut effects,
    );
    effects
}

/// Regression test: a voter's data directory was restored from an older copy. Together with a node that had been
/// offline, it elected a leader that was missing acknowledged entries. The old leader, which had the last copy,
/// panicked when it returned.
#[test]
fn leader_missing_committed_entries_cannot_truncate_follower() {
    let mut replica = replica();
    // Node 2 commits five entries in generation 1. Then node 3, as the leader of generation 2, tries to overwrite them.
    append(&mut replica, 2, 1, Position::ZERO, 5, 5);
    assert_eq!(replica.watermarks().high_water, Index(5));
    for prev in [position(2, 1), Position::ZERO, position(4, 1)] {
        let effects = append(&mut replica, 3, 2, prev, 3, 9);
        assert!(effects.log_ops.is_empty() && effects.send_when_durable.is_empty(), "{effects:?}");
        assert_eq!(
            (replica.watermarks().last, replica.log().generation_at(Index(5))),
            (Index(5), Some(Generation(1)))
        );
        assert!(replica.status().contradicted);
    }
    // The contradiction is reported once per generation, not once per message. An append's `prev` can trigger it too.
    assert!(append(&mut replica, 3, 2, position(3, 1), 1, 0).anomalies.is_empty());
    let effects = append(&mut replica, 3, 3, position(3, 2), 0, 0);
    let leader = NodeId(3);
    let generation = Generation(3);
    let contradicted = Anomaly::Contradicted { leader, generation, index: Index(3), high_water: Index(5) };
    assert_eq!(effects.anomalies, [contradicted]);
    // A leader that has all committed entries is followed.
    let effects = append(&mut replica, 2, 4, position(5, 1), 1, 5);
    assert!(!replica.status().contradicted && replica.watermarks().last == Index(6));
    let is_append_reply = |(_, out): &(_, tidelog_consensus::Outgoing<AssertingMessage>)| {
        matches!(out.message, AssertingMessage::AppendReply { .. })
    };
    assert!(effects.send_when_durable.iter().any(is_append_reply));
}

/// Regression test: a single reply with generation 2^62 was persisted, and left a partition permanently without a
/// leader.
#[test]
fn single_message_cannot_exhaust_generations() {
    let wall = WallMs(0);
    let huge_generation = Generation(1 << 62);
    let messages = [
        Message::Asserting(AssertingMessage::HeartbeatReply {
            generation: huge_generation,
            round: 1,
            matched: Index(0),
            wall,
            disk: DiskState::default(),
        }),
        Message::Asserting(AssertingMessage::AppendReply {
            generation: huge_generation,
            matched: Index(0),
            round: 1,
        }),
        Message::Asserting(AssertingMessage::VoteReply { generation: huge_generation, granted: false, wall }),
        Message::Asserting(AssertingMessage::Vote {
            generation: huge_generation,
            last: position(9, 9),
            by_transfer: false,
        }),
        Message::Immediate(ImmediateMessage::PreVoteReply { generation: huge_generation, granted: false }),
        Message::Immediate(ImmediateMessage::Heartbeat {
            generation: huge_generation,
            high_water: Index(0),
            round: 1,
        }),
    ];
    let mut replica = replica();
    for message in messages.iter().cycle().take(600) {
        let effects = deliver(&mut replica, 5, 2, message.clone());
        assert!(matches!(effects.anomalies[..], [Anomaly::GenerationJump { .. }]));
        assert_eq!(replica.leader(), None, "the message's content is ignored");
    }
    assert_eq!(
        (replica.status().generation_jumps, replica.generation()),
        (600, Generation(GENERATION_STEP)),
        "at most one step per election timeout"
    );
}

/// A replica raises its generation by at most one step of 2^20 per election timeout, so replicas that are several steps
/// apart still converge.
#[test]
fn replica_catches_up_after_missing_millions_of_elections() {
    let mut replica = replica();
    let high_generation = 5 * GENERATION_STEP + 7;
    for round in 0..10 {
        let heartbeat = ImmediateMessage::Heartbeat {
            generation: Generation(high_generation),
            high_water: Index(0),
            round: 1,
        };
        deliver_and_sync(&mut replica, round * ELECTION_TIMEOUT_MS, 2, heartbeat);
    }
    assert_eq!((replica.generation(), replica.leader()), (Generation(high_generation), Some(NodeId(2))));
    assert_eq!(replica.status().role, Role::Follower);
    assert_eq!(replica.status().generation_jumps, 5);
}

/// Regression test: after a one-minute attack, a replica that had been down during the attack needed a minute to
/// rejoin.
#[test]
fn generation_jump_confirmed_by_two_members_is_adopted() {
    let mut replica = replica();
    let high_generation = Generation(90 * GENERATION_STEP);
    let mut receive = |from: u64, message: ImmediateMessage| {
        let effects = deliver_and_sync(&mut replica, 5, from, message);
        let pre_votes =
            effects.send_now.iter().filter(|sent| matches!(sent.message, ImmediateMessage::PreVote { .. }));
        (replica.generation(), replica.leader(), pre_votes.count())
    };
    let heartbeat =
        ImmediateMessage::Heartbeat { generation: high_generation, high_water: Index(0), round: 1 };
    // `receive` returns the replica's generation, its leader, and the number of pre-votes that it has sent.
    assert_eq!(
        receive(2, heartbeat.clone()),
        (Generation(GENERATION_STEP), None, 2),
        "pre-votes to both peers"
    );
    assert_eq!(receive(2, heartbeat.clone()), (Generation(GENERATION_STEP), None, 0), "same peer again");
    let rejected = ImmediateMessage::PreVoteReply { generation: high_generation, granted: false };
    assert_eq!(receive(3, rejected), (high_generation, None, 0));
    assert_eq!(receive(2, heartbeat), (high_generation, Some(NodeId(2)), 0));
}

/// Regression test: an attacker that impersonated one stopped node, and later another, made every replica delete
/// itself.
#[test]
fn removal_reports_far_apart_do_not_remove_replica() {
    let mut replica = replica();
    let mut receive = |now_ms: u64, from: u64, message: ImmediateMessage| {
        deliver_and_sync(&mut replica, now_ms, from, message);
        (replica.status().removed, replica.removal_reporters().map(|node| node.0).collect::<Vec<_>>())
    };
    let removed = || ImmediateMessage::Removed { entry: position(1 << 61, 1) };
    let heartbeat =
        || ImmediateMessage::Heartbeat { generation: Generation(1), high_water: Index(0), round: 1 };
    // `receive` returns whether the replica is removed, and the nodes whose reports currently count.
    // At first a leader counts the replica as a member, so the report of another node is ignored.
    assert_eq!(receive(0, 2, heartbeat()), (false, vec![]));
    assert_eq!(receive(1, 3, removed()), (false, vec![]));
    // The replica has no leader for a while, and then has one again.
    assert_eq!(receive(2 * ELECTION_TIMEOUT_MS, 3, removed()), (false, vec![3]));
    assert_eq!(receive(2 * ELECTION_TIMEOUT_MS, 2, heartbeat()), (false, vec![]));
    // Two nodes report the removal, but not at the same time.
    assert_eq!(receive(10 * ELECTION_TIMEOUT_MS, 3, removed()), (false, vec![3]));
    assert_eq!(receive(20 * ELECTION_TIMEOUT_MS, 2, removed()), (false, vec![2]));
    assert_eq!(receive(21 * ELECTION_TIMEOUT_MS, 3, removed()), (true, vec![2, 3]), "two recent reports");
}

/// A replica accepts a report that it has lost entries only from its current leader, and only if the entry is really
/// missing.
#[test]
fn exclusion_requires_current_leader_and_missing_entry() {
    let report_lost = |replica: &mut Replica, from: u64, generation: u64, confirmed: Position| {
        let message = ImmediateMessage::EntriesLost { generation: Generation(generation), confirmed };
        deliver(replica, 2, from, Message::Immediate(message)).anomalies
    };
    let mut replica = replica();
    // Node 2 leads generation 3, and has sent four entries. A report names an entry that the replica once acknowledged.
    append(&mut replica, 2, 3, Position::ZERO, 4, 2);
    for (from, generation, confirmed) in [
        (2, 3, position(4, 3)), // the replica has the entry
        (2, 3, position(1, 3)),
        (3, 3, position(7, 3)), // not from its leader
        (2, 2, position(7, 2)), // from an earlier generation
        (2, 4, position(7, 4)), // from a later generation
        (2, 3, position(7, 9)), // no leader has entries of a later generation
    ] {
        assert_eq!(report_lost(&mut replica, from, generation, confirmed), [], "{confirmed:?}");
        assert!(!replica.status().excluded);
    }
    let confirmed = position(7, 3);
    assert_eq!(report_lost(&mut replica, 2, 3, confirmed), [Anomaly::Excluded { confirmed }]);
    assert!(replica.status().excluded);
    let effects = append(&mut replica, 2, 3, position(4, 3), 1, 0);
    assert!(effects.is_empty(), "an excluded replica neither appends nor responds");
}

/// A commit notice can arrive although the append with its entries was lost.
#[test]
fn commit_notice_commits_only_verified_entries() {
    let mut replica = replica();
    // Node 2 leaves five uncommitted entries. Node 3, the next leader, has only shown that it has the first two.
    append(&mut replica, 2, 1, Position::ZERO, 5, 0);
    append(&mut replica, 3, 2, position(2, 1), 0, 0);
    let notice = Input::HighWater(NodeId(3), Generation(2), Index(5));
    replica.handle(clock_at(2), notice, &mut Effects::default());
    let marks = replica.watermarks();
    assert_eq!((marks.high_water, marks.last), (Index(2), Index(5)));
}
