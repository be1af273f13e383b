//! The logs of removed replicas, which are retained for a while. They used to be deleted immediately, so one wrong
//! membership change erased every copy.

use super::*;
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::reads::Target;

/// Runs a scenario in which a follower has just been removed from the partition. `body` receives the removed node and
/// the index of its last record.
fn with_removed_follower(body: impl Fn(&Scenario, u64, Index)) {
    let configure = |profile: &mut Profile| profile.removed_age = secs(30);
    scenario_with(configure, |s| {
        let client = s.client();
        // Otherwise the balancer would give the node its replica back.
        s.wait(client.core().set_balancing(false)).unwrap();
        let last_index = s.wait(client.append(P0)).unwrap().index;
        s.wait_for_convergence();
        let removed_node = s.others(s.leader(P0))[0];
        s.set_members(&s.others(removed_node), &[removed_node]);
        // The follower was demoted to a learner above. Now remove it.
        s.set_members(&s.others(removed_node), &[]);
        s.wait_until(WAIT_TIMEOUT, "the replica is removed", || !s.has_replica(removed_node, P0));
        s.run_for(secs(1));
        body(s, removed_node, last_index);
    });
}

impl Scenario {
    fn set_members(&self, voters: &[u64], learners: &[u64]) {
        let current_configuration = self.configuration(P0);
        let ids = |nodes: &[u64]| Vec::from_iter(nodes.iter().copied().map(NodeId));
        let request = ClientRequest::change_members(P0, current_configuration, ids(voters), ids(learners));
        self.wait(self.client().request(request.forced())).unwrap();
        self.run_for(secs(1));
    }

    /// Returns the index of the partition's last entry on a node's disk.
    fn last_on_disk(&self, node: u64) -> Index {
        Index(self.testbed.borrow().checkers.log(node, P0.0).expect("the node has a disk").last())
    }
}

/// Regression test: the client tried the node without a replica a few times in a row, and then failed the read as if
/// the partition did not exist.
#[test]
fn local_read_waits_while_only_non_replica_node_responds() {
    with_removed_follower(|s, removed_node, _| {
        s.others(removed_node).into_iter().for_each(|node| s.kill(node));
        let client = s.client();
        let read = client.read(P0, Offset::ZERO, ConsistencyLevel::Local, Target::Leader);
        s.run_for(secs(1));
        s.others(removed_node).into_iter().for_each(|node| s.start(node));
        s.wait(read).unwrap();
    });
}

#[test]
fn removed_log_is_retained_unserved_until_it_expires() {
    with_removed_follower(|s, removed_node, last_index| {
        for restart in [Scenario::crash, Scenario::stop] {
            restart(s, removed_node);
            s.start(removed_node);
            s.assert_throughout(secs(10), "the node has no replica", || !s.has_replica(removed_node, P0));
            assert!(s.last_on_disk(removed_node) >= last_index);
            let read = s.client().read(
                P0,
                Offset::ZERO,
                ConsistencyLevel::Local,
                Target::Node(NodeId(removed_node)),
            );
            assert!(matches!(s.wait(read), Err(Error::Rejected(RequestError::NoSuchPartition(_)))));
        }
        s.wait_until(secs(25), "the log is deleted", || s.last_on_disk(removed_node) == Index::ZERO);
    });
}

#[test]
fn new_replica_replaces_retained_log_and_survives_its_expiry() {
    with_removed_follower(|s, removed_node, last_index| {
        s.set_members(&s.others(removed_node), &[removed_node]);
        s.wait_for_convergence();
        s.assert_throughout(secs(35), "the new replica retains its log", || {
            s.last_on_disk(removed_node) > last_index
        });
    });
}

#[test]
fn retained_log_is_deleted_when_disk_is_full() {
    with_removed_follower(|s, removed_node, last_index| {
        assert!(s.last_on_disk(removed_node) >= last_index);
        s.world.set_capacity(removed_node, Some(s.world.disk_used(removed_node)));
        s.wait_until(secs(10), "the log is deleted", || s.last_on_disk(removed_node) == Index::ZERO);
    });
}
