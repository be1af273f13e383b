//! Tests of leaders that contradict committed entries, of exclusion, and of generations that no election explains.

use crate::fixtures::{TIMEOUT_MS, at, entries, position, replica};
use tidelog_consensus::{
    Append, AssertingMessage, DiskState, Effects, Entries, FreeMessage, Member, Message, Replica, Role,
    TroubleEvent,
};
use tidelog_types::{Generation, Index, NodeId, Position, WallMs};

/// Delivers a message without entries.
fn tell(replica: &mut Replica, ms: u64, from: u64, message: Message) -> Effects {
    let mut effects = Effects::default();
    replica.step(at(ms), Member::initial(NodeId(from)), message, Entries::default(), &mut effects);
    effects
}

/// Delivers a message, and completes the writes that it causes.
fn tell_and_sync(replica: &mut Replica, ms: u64, from: u64, message: FreeMessage) -> Effects {
    let effects = tell(replica, ms, from, Message::Free(message));
    if let Some(op) = effects.append.last() {
        replica.durable(at(ms), op.ticket, &mut Effects::default());
    }
    effects
}

/// An append of node `from`.
fn append(
    replica: &mut Replica,
    from: u64,
    generation: u64,
    prev: Position,
    count: u64,
    mark: u64,
) -> Effects {
    let mut effects = Effects::default();
    let entries = entries(prev, generation, count);
    let high_water = Index(mark);
    let append =
        Append { generation: Generation(generation), prev, count, high_water, round: 1, frees: false };
    let (from, came) = (Member::initial(NodeId(from)), Entries::plain(&entries));
    replica.step(at(1), from, Message::Free(FreeMessage::Append(append)), came, &mut effects);
    effects
}

/// A voter's directory was restored from an older copy. It and a node that was away elected a leader that lacks
/// acknowledged entries. The returning old leader, which has the last copy, used to panic.
#[test]
fn a_leader_that_lacks_what_is_committed_here_is_not_followed_and_cuts_nothing() {
    let mut replica = replica();
    append(&mut replica, 2, 1, Position::ZERO, 5, 5);
    assert_eq!(replica.marks().high_water, Index(5));
    for prev in [position(2, 1), Position::ZERO, position(4, 1)] {
        let effects = append(&mut replica, 3, 2, prev, 3, 9);
        assert!(effects.append.is_empty() && effects.send_when_durable.is_empty(), "{effects:?}");
        assert_eq!(
            (replica.marks().last, replica.log().generation_at(Index(5))),
            (Index(5), Some(Generation(1)))
        );
        assert!(replica.status().contradicted);
    }
    // The report comes once per generation, not per message. An append's `prev` can trigger it too.
    assert!(append(&mut replica, 3, 2, position(3, 1), 1, 0).trouble.is_empty());
    let effects = append(&mut replica, 3, 3, position(3, 2), 0, 0);
    let (leader, generation) = (NodeId(3), Generation(3));
    let contradicted =
        TroubleEvent::Contradicted { leader, generation, index: Index(3), high_water: Index(5) };
    assert_eq!(effects.trouble, [contradicted]);
    // A leader that has all committed entries is followed.
    let effects = append(&mut replica, 2, 4, position(5, 1), 1, 5);
    assert!(!replica.status().contradicted && replica.marks().last == Index(6));
    let confirms = |(_, out): &(_, tidelog_consensus::Outgoing<AssertingMessage>)| {
        matches!(out.message, AssertingMessage::AppendReply { .. })
    };
    assert!(effects.send_when_durable.iter().any(confirms));
}

/// One reply of generation 2^62 used to leave a partition without a leader for good, on disk.
#[test]
fn one_message_does_not_use_up_the_generations() {
    let wall = WallMs(0);
    let huge = Generation(1 << 62);
    let messages = [
        Message::Asserting(AssertingMessage::HeartbeatReply {
            generation: huge,
            round: 1,
            matched: Index(0),
            wall,
            disk: DiskState::default(),
        }),
        Message::Asserting(AssertingMessage::AppendReply { generation: huge, matched: Index(0), round: 1 }),
        Message::Asserting(AssertingMessage::VoteReply { generation: huge, granted: false, wall }),
        Message::Asserting(AssertingMessage::Vote {
            generation: huge,
            last: position(9, 9),
            by_transfer: false,
        }),
        Message::Free(FreeMessage::PreVoteReply { generation: huge, granted: false }),
        Message::Free(FreeMessage::Heartbeat { generation: huge, high_water: Index(0), round: 1 }),
    ];
    let mut replica = replica();
    for message in messages.iter().cycle().take(600) {
        let effects = tell(&mut replica, 5, 2, message.clone());
        assert!(matches!(effects.trouble[..], [TroubleEvent::Jump { .. }]));
        assert_eq!(replica.leader(), None, "what it says is not looked at");
    }
    assert_eq!(
        (replica.status().generation_jumps, replica.generation()),
        (600, Generation(1 << 20)),
        "one step in one time-out"
    );
}

/// Replicas that are more than one step apart still converge: the lower one takes a step in each election time-out.
#[test]
fn a_replica_that_was_away_for_millions_of_elections_catches_up() {
    let mut replica = replica();
    let far = 5 * (1u64 << 20) + 7;
    for round in 0..10 {
        let heartbeat =
            FreeMessage::Heartbeat { generation: Generation(far), high_water: Index(0), round: 1 };
        tell_and_sync(&mut replica, round * TIMEOUT_MS, 2, heartbeat);
    }
    assert_eq!((replica.generation(), replica.leader()), (Generation(far), Some(NodeId(2))));
    assert_eq!(replica.status().role, Role::Follower);
    assert_eq!(replica.status().generation_jumps, 5);
}

/// A one-minute attack used to keep out, for a minute, a replica that had been down meanwhile.
#[test]
fn a_replica_believes_two_members_how_far_the_others_are() {
    let mut replica = replica();
    let far = Generation(90 << 20);
    let mut says = |from: u64, message: FreeMessage| {
        let effects = tell_and_sync(&mut replica, 5, from, message);
        let asked =
            effects.send_now.iter().filter(|sent| matches!(sent.message, FreeMessage::PreVote { .. }));
        (replica.generation(), replica.leader(), asked.count())
    };
    let heartbeat = FreeMessage::Heartbeat { generation: far, high_water: Index(0), round: 1 };
    assert_eq!(says(2, heartbeat.clone()), (Generation(1 << 20), None, 2), "it asks the two others");
    assert_eq!(says(2, heartbeat.clone()), (Generation(1 << 20), None, 0), "one says it twice");
    let refused = FreeMessage::PreVoteReply { generation: far, granted: false };
    assert_eq!(says(3, refused), (far, None, 0));
    assert_eq!(says(2, heartbeat), (far, Some(NodeId(2)), 0));
}

/// An attacker that impersonated one stopped node and later another used to make every replica delete itself.
#[test]
fn what_single_nodes_say_over_time_removes_no_replica() {
    let mut replica = replica();
    let mut says = |ms: u64, from: u64, message: FreeMessage| {
        tell_and_sync(&mut replica, ms, from, message);
        (replica.status().removed, replica.dismissed_by().map(|node| node.0).collect::<Vec<_>>())
    };
    let removed = || FreeMessage::Removed { by: position(1 << 61, 1) };
    let heartbeat = || FreeMessage::Heartbeat { generation: Generation(1), high_water: Index(0), round: 1 };
    // A leader counts the replica as a member.
    assert_eq!(says(0, 2, heartbeat()), (false, vec![]));
    assert_eq!(says(1, 3, removed()), (false, vec![]));
    // It has no leader for a while, and then it has one again.
    assert_eq!(says(2 * TIMEOUT_MS, 3, removed()), (false, vec![3]));
    assert_eq!(says(2 * TIMEOUT_MS, 2, heartbeat()), (false, vec![]));
    // Two nodes report the removal, but not at the same time.
    assert_eq!(says(10 * TIMEOUT_MS, 3, removed()), (false, vec![3]));
    assert_eq!(says(20 * TIMEOUT_MS, 2, removed()), (false, vec![2]));
    assert_eq!(says(21 * TIMEOUT_MS, 3, removed()), (true, vec![2, 3]), "now they do");
}

/// A replica believes a report of lost entries only from its current leader, and only if it lacks the entry.
#[test]
fn a_bar_is_believed_only_where_it_is_so() {
    let lost = |replica: &mut Replica, from: u64, generation: u64, confirmed: Position| {
        let message = FreeMessage::Lost { generation: Generation(generation), confirmed };
        tell(replica, 2, from, Message::Free(message)).trouble
    };
    let mut replica = replica();
    append(&mut replica, 2, 3, Position::ZERO, 4, 2);
    for (from, generation, confirmed) in [
        (2, 3, position(4, 3)), // it has it
        (2, 3, position(1, 3)),
        (3, 3, position(7, 3)), // not its leader
        (2, 2, position(7, 2)), // not any more
        (2, 4, position(7, 4)), // not yet
        (2, 3, position(7, 9)), // no leader has entries of a later generation
    ] {
        assert_eq!(lost(&mut replica, from, generation, confirmed), [], "{confirmed:?}");
        assert!(!replica.status().excluded);
    }
    let confirmed = position(7, 3);
    assert_eq!(lost(&mut replica, 2, 3, confirmed), [TroubleEvent::Excluded { confirmed }]);
    assert!(replica.status().excluded);
    let effects = append(&mut replica, 2, 3, position(4, 3), 1, 0);
    assert!(effects.is_empty(), "it takes nothing and says nothing");
}
