//! Leadership transfers: on request, before a node stops, and to balance the leaders across the nodes.

use super::*;

/// Asserts that no append failed or had an unknown outcome. The client automatically retries appends that were rejected
/// as busy.
#[track_caller]
fn assert_all_acknowledged(s: &Scenario, load: Load<Result<Appended, Error>>) {
    s.wait_for_progress(&load, 20);
    assert_eq!(s.wait(load.finish()).into_iter().find_map(Result::err), None);
}

/// Requests a transfer once, and returns the reason and the message of its expected rejection.
fn transfer_rejection(s: &Scenario, to: u64) -> (TransferReason, String) {
    match s.wait(s.client().request(ClientRequest::transfer_leadership(P0, Some(NodeId(to))))) {
        Err(Error::Rejected(RequestError::NotTransferred { reason, message })) => (reason, message),
        other => panic!("{other:?}"),
    }
}

fn make_leader_of_all(s: &Scenario, node: u64) {
    for partition in s.partitions() {
        s.make_leader(node, partition);
    }
}

/// Seed 231114: a checker blamed a stall for the handover of a leader whose replica was being moved.
#[test]
fn only_moved_replica_excuses_its_handover() {
    scenario_with(with_nodes(4), |s| {
        let core = s.client().core();
        s.wait(core.set_balancing(false)).unwrap();
        s.wait_for_moves();
        let leader = s.leader(P0);
        let spare = (1..=4).find(|node| !s.has_replica(*node, P0)).expect("there are three replicas");
        let moved_nodes =
            || Vec::from_iter((1..=4).filter(|node| s.testbed.borrow().is_moved_away(*node, P0)));
        assert_eq!(moved_nodes(), [spare]);
        s.wait(core.move_replica(P0, NodeId(leader), NodeId(spare))).unwrap();
        assert_eq!(moved_nodes(), [leader]);
        s.wait_for_moves();
        assert_eq!(moved_nodes(), [leader]);
        assert_ne!(s.leader(P0), leader);
    });
}

#[test]
fn leadership_is_transferred_on_request() {
    scenario_with(with_partitions(3), |s| {
        let target = s.others(s.leader(P0))[0];
        let generation_before = s.generation(P0);
        let load = s.start_appending(Duration::ZERO);
        assert_eq!(s.make_leader(target, P0), generation_before + 1, "there was one election");
        assert_all_acknowledged(s, load);
        assert_eq!(s.leader(P0), target);
        assert_eq!(s.make_leader(target, P0), generation_before + 1, "a second request changes nothing");

        make_leader_of_all(s, target);
        assert!(s.partitions().into_iter().all(|partition| s.leader(partition) == target));

        // The cluster has no node 9.
        let (reason, message) = transfer_rejection(s, 9);
        assert_eq!(reason, TransferReason::NotVoter);
        assert!(message.contains("node 9 is not a voter of the partition"), "{message}");
    });
}

/// `tidelog partition transfer-leader` retries after this kind of rejection.
#[test]
fn transfer_to_offline_node_is_rejected_until_it_returns() {
    scenario(|s| {
        let leader = s.leader(P0);
        let generation = s.generation(P0);
        let target = s.others(leader)[0];
        s.kill(target);
        s.run_for(secs(1));
        assert_eq!(transfer_rejection(s, target).0, TransferReason::Unhealthy);
        assert_eq!((s.leader(P0), s.generation(P0)), (leader, generation));
        s.start(target);
        s.make_leader(target, P0);
    });
}

/// A node that leads every partition shuts down. Each partition gets a new leader in a single election.
#[test]
fn node_transfers_leadership_before_shutdown() {
    scenario_with(with_partitions(4), |s| {
        make_leader_of_all(s, 1);
        let generations = || s.partitions().into_iter().map(|p| s.generation(p)).collect::<Vec<_>>();
        let transfers = || s.testbed.borrow().checkers.transfers();
        let load = s.start_appending(Duration::ZERO);
        let generations_before = generations();
        let transfers_before = transfers();
        let stopped_at = s.now();
        s.stop(1);
        // There are five transfers: four data partitions and the consistent core.
        assert!(
            transfers() >= transfers_before + 5,
            "the node asked a successor in each partition to campaign"
        );
        assert_eq!(
            generations(),
            generations_before.iter().map(|generation| generation + 1).collect::<Vec<_>>()
        );
        assert!(s.now() - stopped_at < s.testbed.borrow().profile.election_timeout, "no election timed out");
        assert_all_acknowledged(s, load);
    });
}

/// Enables leader balancing, which starts once no leader has changed for two election timeouts.
fn balanced(partitions: u64) -> impl Fn(&mut Profile) {
    move |profile| (profile.partitions, profile.leader_transfers) = (partitions, true)
}

/// Returns the number of partitions that each node leads, excluding the core.
fn leader_counts(s: &Scenario) -> [usize; 3] {
    let leaders: Vec<_> =
        s.partitions().into_iter().filter(|p| *p != CORE).map(|p| s.current_leader(p)).collect();
    [1, 2, 3].map(|node| leaders.iter().filter(|leader| **leader == Some(node)).count())
}

#[test]
fn drained_node_leads_no_partition() {
    scenario_with(balanced(4), |s| {
        make_leader_of_all(s, 2);
        let operator = s.client();
        // `tidelog node drain` notifies both the core and the node.
        let drain = |drained| {
            s.wait(operator.core().drain(NodeId(2), drained)).unwrap();
            s.wait(operator.request(ClientRequest::drain(NodeId(2), drained))).unwrap()
        };
        drain(true);
        assert!(s.status(2).drained);
        s.wait_until(secs(10), "the other two share the leaderships", || leader_counts(s) == [2, 0, 2]);
        s.assert_throughout(secs(3), "node 2 regains no leadership", || leader_counts(s)[1] == 0);
        assert_eq!(drain(true), Reply::Admin(AdminReply::Drained { partitions_led: 0 }));

        drain(false);
        assert!(!s.status(2).drained);
        s.wait_until(secs(10), "node 2 gets its share", || {
            matches!(leader_counts(s), [2, 1, 1] | [1, 2, 1] | [1, 1, 2])
        });
    });
}

#[test]
fn leaders_are_balanced_across_nodes() {
    scenario_with(balanced(6), |s| {
        make_leader_of_all(s, 1);
        s.wait_until(secs(1), "one node leads everything", || leader_counts(s) == [6, 0, 0]);
        s.wait_until(secs(10), "each node has its share", || leader_counts(s) == [2, 2, 2]);
    });
}
