//! Tests of how soon a follower learns of a commit, on complete nodes in simulated time.

use crate::common::requests::PARTITION;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::NodeId;
use tidelog::embedded::MachineFactory;
use tidelog::reads::{Start, TailEvent, Target};
use tidelog::state_machine::StateMachine;
use tidelog_sim::LinkShape;
use tidelog_testing::TestCluster;

const ROUND_TRIP: Duration = Duration::from_millis(2);
/// The pauses between the appends, which meet the heartbeats at different points. The longest outlasts a subscription.
const PAUSES_MS: [u64; 6] = [1000, 3, 71, 117, 12_000, 239];

fn start_cluster(state_machines: fn(NodeId) -> MachineFactory) -> TestCluster {
    let cluster = TestCluster::new(3, state_machines);
    for (first, second) in [(1, 2), (1, 3), (2, 3)] {
        cluster.world().shape_link(
            first,
            second,
            LinkShape { round_trip: ROUND_TRIP, ..LinkShape::default() },
        );
    }
    cluster
}

fn a_follower(cluster: &mut TestCluster) -> NodeId {
    NodeId(cluster.leader(PARTITION).0 % 3 + 1)
}

/// Appends a record after each pause, and returns the longest time from its acknowledgement until `node` has committed it.
fn longest_lag(
    cluster: &mut TestCluster,
    node: NodeId,
    mut after_append: impl FnMut(&mut TestCluster),
) -> Duration {
    let log = cluster.client().partition_by_id(PARTITION);
    let lag = |pause_ms| {
        cluster.run_for(Duration::from_millis(pause_ms));
        let index = cluster.run(log.append("x")).unwrap().position.index;
        let acknowledged_at = cluster.world().now();
        after_append(cluster);
        cluster.until(|it| (it.replica(node, PARTITION).watermarks().high_water >= index).then_some(()));
        Duration::from_nanos(cluster.world().now() - acknowledged_at)
    };
    PAUSES_MS.map(lag).into_iter().max().unwrap()
}

#[test]
fn tail_at_a_follower_gets_each_record_within_a_round_trip_even_after_a_failover() {
    let mut cluster = start_cluster(|_| tidelog::embedded::no_machines());
    let old_leader = cluster.leader(PARTITION);
    let follower = a_follower(&mut cluster);
    let log = cluster.client().partition_by_id(PARTITION);
    let mut tail = log.at(Target::Node(follower)).tail(Start::First);
    assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
    for new_leader in [old_leader, NodeId(6 - old_leader.0 - follower.0)] {
        cluster.run(log.transfer_leadership(Some(new_leader))).unwrap();
        let request_next = |tail: &mut tidelog::reads::Tail| {
            assert!(Pin::new(&mut tail.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        };
        request_next(&mut tail);
        let lag = longest_lag(&mut cluster, follower, |cluster| {
            assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::Record(_)))));
            request_next(&mut tail);
        });
        assert!(lag <= ROUND_TRIP, "{lag:?}");
    }
}

#[test]
fn follower_with_a_state_machine_commits_within_a_round_trip() {
    let mut cluster =
        start_cluster(|_| Box::new(|_| Some(Box::new(crate::coalescing::Echo) as Box<dyn StateMachine>)));
    let follower = a_follower(&mut cluster);
    let lag = longest_lag(&mut cluster, follower, |_| {});
    assert!(lag <= ROUND_TRIP, "{lag:?}");
}

/// Announcing every commit would cost a single writer two further messages for each append.
#[test]
fn follower_without_readers_waits_for_the_next_heartbeat() {
    let mut cluster = start_cluster(|_| tidelog::embedded::no_machines());
    let follower = a_follower(&mut cluster);
    let lag = longest_lag(&mut cluster, follower, |_| {});
    assert!(lag > 5 * ROUND_TRIP, "{lag:?}");
}
