//! The logs of removed replicas. They used to be deleted at once, so one wrong membership change erased every copy.

use super::*;
use tidelog_net::client::Level;
use tidelog_net::reads::Target;

/// Runs a story in which a follower has just been removed from the partition, with the node and its last record.
fn after_a_removal(story: impl Fn(&Scenario, u64, Index)) {
    let shape = |profile: &mut Profile| profile.removed_age = secs(30);
    scenario_with(shape, |s| {
        let client = s.client();
        // The core would give the node its replica back.
        s.wait(client.core().set_balancing(false)).unwrap();
        let last = s.wait(client.append(P0)).unwrap().index;
        s.converge();
        let removed = s.others(s.leader(P0))[0];
        s.set_members(&s.others(removed), &[removed]);
        s.set_members(&s.others(removed), &[]);
        s.until(PATIENCE, "the replica ends", || !s.has_replica(removed, P0));
        s.pass(secs(1));
        story(s, removed, last);
    });
}

impl Scenario {
    fn set_members(&self, voters: &[u64], learners: &[u64]) {
        let expect = self.configuration(P0);
        let ids = |nodes: &[u64]| Vec::from_iter(nodes.iter().copied().map(NodeId));
        let request = ClientRequest::change_members(P0, expect, ids(voters), ids(learners));
        self.wait(self.client().request(request.forced())).unwrap();
        self.pass(secs(1));
    }

    /// The last entry of the partition on a node's disk.
    fn last_on_disk(&self, node: u64) -> Index {
        Index(self.run.borrow().checkers.log(node, P0.0).expect("the node has a disk").last())
    }
}

/// The node without a replica was asked a few times in a row, and the read then failed as if the partition did not exist.
#[test]
fn a_local_read_waits_while_only_a_node_without_a_replica_answers() {
    after_a_removal(|s, removed, _| {
        s.others(removed).into_iter().for_each(|node| s.kill(node));
        let client = s.client();
        let read = client.read(P0, Offset::ZERO, Level::Local, Target::Leader);
        s.pass(secs(1));
        s.others(removed).into_iter().for_each(|node| s.start(node));
        s.wait(read).unwrap();
    });
}

#[test]
fn the_log_of_a_removed_replica_is_kept_and_serves_nobody_until_its_time_is_over() {
    after_a_removal(|s, removed, last| {
        for restart in [Scenario::crash, Scenario::stop] {
            restart(s, removed);
            s.start(removed);
            s.throughout(secs(10), "the node has no replica", || !s.has_replica(removed, P0));
            assert!(s.last_on_disk(removed) >= last);
            let read = s.client().read(P0, Offset::ZERO, Level::Local, Target::Node(NodeId(removed)));
            assert!(matches!(s.wait(read), Err(Error::Refused(RequestError::NoSuchPartition(_)))));
        }
        s.until(secs(25), "the log is deleted", || s.last_on_disk(removed) == Index::ZERO);
    });
}

#[test]
fn a_new_replica_replaces_the_kept_log_and_outlives_its_time() {
    after_a_removal(|s, removed, last| {
        s.set_members(&s.others(removed), &[removed]);
        s.converge();
        s.throughout(secs(35), "the new replica keeps its log", || s.last_on_disk(removed) > last);
    });
}

#[test]
fn the_kept_log_yields_to_lack_of_space() {
    after_a_removal(|s, removed, last| {
        assert!(s.last_on_disk(removed) >= last);
        s.world.set_capacity(removed, Some(s.world.disk_used(removed)));
        s.until(secs(10), "the log is deleted", || s.last_on_disk(removed) == Index::ZERO);
    });
}
