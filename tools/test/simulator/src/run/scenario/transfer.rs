//! Leaderships that move on request, before a node stops, and to spread over the nodes.

use super::*;

/// No append failed or was left unknown: the client repeats by itself what was refused as busy.
#[track_caller]
fn assert_all_acknowledged(s: &Scenario, load: Load<Result<Appended, Error>>) {
    s.progress(&load, 20);
    assert_eq!(s.wait(load.finish()).into_iter().find_map(Result::err), None);
}

/// Asks once for a transfer, which must be refused.
fn refusal(s: &Scenario, to: u64) -> (TransferReason, String) {
    match s.wait(s.client().request(ClientRequest::transfer_leadership(P0, Some(NodeId(to))))) {
        Err(Error::Refused(RequestError::NotTransferred { reason, why })) => (reason, why),
        other => panic!("{other:?}"),
    }
}

fn make_leader_of_all(s: &Scenario, node: u64) {
    for partition in s.partitions() {
        s.make_leader(node, partition);
    }
}

#[test]
fn a_leadership_moves_on_request() {
    scenario_with(of_partitions(3), |s| {
        let (target, before) = (s.others(s.leader(P0))[0], s.generation(P0));
        let load = s.appending(Duration::ZERO);
        assert_eq!(s.make_leader(target, P0), before + 1, "there was one election");
        assert_all_acknowledged(s, load);
        assert_eq!(s.leader(P0), target);
        assert_eq!(s.make_leader(target, P0), before + 1, "a second request finds it done");

        make_leader_of_all(s, target);
        assert!(s.partitions().into_iter().all(|partition| s.leader(partition) == target));

        let (reason, why) = refusal(s, 9);
        assert_eq!(reason, TransferReason::NoVoter);
        assert!(why.contains("node 9 is no voter of the partition"), "{why}");
    });
}

/// `tidelog leader transfer` asks again after such a refusal.
#[test]
fn a_transfer_to_a_node_that_is_down_is_refused_until_it_is_back() {
    scenario(|s| {
        let (leader, generation) = (s.leader(P0), s.generation(P0));
        let target = s.others(leader)[0];
        s.kill(target);
        s.pass(secs(1));
        assert_eq!(refusal(s, target).0, TransferReason::Unsteady);
        assert_eq!((s.leader(P0), s.generation(P0)), (leader, generation));
        s.start(target);
        s.make_leader(target, P0);
    });
}

/// A node that leads everything stops. Each partition gets another leader in one step.
#[test]
fn a_node_that_stops_hands_over_first() {
    scenario_with(of_partitions(4), |s| {
        make_leader_of_all(s, 1);
        let generations = || s.partitions().into_iter().map(|p| s.generation(p)).collect::<Vec<_>>();
        let transfers = || s.run.borrow().checkers.transfers();
        let load = s.appending(Duration::ZERO);
        let (before, transfers_before, stopped) = (generations(), transfers(), s.now());
        s.stop(1);
        assert!(transfers() >= transfers_before + 5, "it asked a successor of each partition to stand");
        assert_eq!(generations(), before.iter().map(|before| before + 1).collect::<Vec<_>>());
        assert!(s.now() - stopped < s.run.borrow().profile.election_timeout, "no election timed out");
        assert_all_acknowledged(s, load);
    });
}

/// Leaderships spread when none has changed for two election time-outs.
fn balanced(partitions: u64) -> impl Fn(&mut Profile) {
    move |profile| (profile.partitions, profile.transfers) = (partitions, true)
}

/// The number of partitions that each node leads, without the core.
fn leads(s: &Scenario) -> [usize; 3] {
    let leaders: Vec<_> = s.partitions().into_iter().filter(|p| *p != CORE).map(|p| s.leading(p)).collect();
    [1, 2, 3].map(|node| leaders.iter().filter(|leader| **leader == Some(node)).count())
}

#[test]
fn a_drained_node_leads_nothing() {
    scenario_with(balanced(4), |s| {
        make_leader_of_all(s, 2);
        let operator = s.client();
        // `tidelog node drain` tells the core and the node.
        let drain = |drained| {
            s.wait(operator.core().drain(NodeId(2), drained)).unwrap();
            s.wait(operator.request(ClientRequest::drain(NodeId(2), drained))).unwrap()
        };
        drain(true);
        assert!(s.status(2).drained);
        s.until(secs(10), "the other two share the leaderships", || leads(s) == [2, 0, 2]);
        s.throughout(secs(3), "node 2 gets nothing back", || leads(s)[1] == 0);
        assert_eq!(drain(true), Reply::Admin(AdminReply::Drained { leads: 0 }));

        drain(false);
        assert!(!s.status(2).drained);
        s.until(secs(10), "node 2 gets its share", || matches!(leads(s), [2, 1, 1] | [1, 2, 1] | [1, 1, 2]));
    });
}

#[test]
fn leaderships_spread_over_the_nodes() {
    scenario_with(balanced(6), |s| {
        make_leader_of_all(s, 1);
        s.until(secs(1), "one node leads everything", || leads(s) == [6, 0, 0]);
        s.until(secs(10), "each node has its share", || leads(s) == [2, 2, 2]);
    });
}
