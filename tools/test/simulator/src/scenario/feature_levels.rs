//! A rolling upgrade to a binary with a feature level that only the simulator knows.

use super::*;
use crate::node::ProcessExit;
use tidelog::internal::feature_level::SUPPORTED;

#[test]
fn feature_level_rises_only_after_all_nodes_are_upgraded() {
    scenario(|s| {
        let client = s.client();
        let levels = || [1, 2, 3].map(|node| s.status(node).feature_level);
        let request_raise = |node| {
            client.spawn(client.request(ClientRequest::raise_feature_level(NodeId(node))));
            s.run_for(secs(1));
        };
        for node in [1, 2, 3] {
            s.crash(node);
            s.testbed.borrow_mut().cluster.upgraded.insert(node);
            s.start(node);
            s.run_for(secs(3));
            if node < 3 {
                request_raise(node);
            }
            assert_eq!(levels(), [SUPPORTED; 3], "not all nodes are upgraded, or no raise was requested");
        }
        // A full disk cannot store a new level, and the node continues with the old one.
        s.world.set_capacity(3, Some(0));
        request_raise(3);
        assert_eq!(levels(), [SUPPORTED; 3]);
        s.world.set_capacity(3, None);
        // The first request to node 3 returns the reason for that failure, so node 3 gets two.
        [1, 2, 3, 3].into_iter().for_each(request_raise);
        assert_eq!(levels(), [SUPPORTED + 1; 3]);
        s.leader(P0);
        s.wait(client.append(P0)).unwrap();

        // From now on, the older binary refuses to start.
        s.crash(3);
        s.testbed.borrow_mut().cluster.upgraded.remove(&3);
        let exit = s.testbed.borrow_mut().start_process(3, None);
        assert!(
            matches!(&exit, Some(ProcessExit::Failed(reason)) if reason.contains("is too old")),
            "{exit:?}"
        );
        s.testbed.borrow_mut().cluster.upgraded.insert(3);
        s.start(3);
        s.wait_for_convergence();
    });
}

/// Regression test: every shard required a replica of the consistent core, which only shard 0 has.
#[test]
fn node_with_several_shards_raises_its_feature_level() {
    scenario_with(
        |profile| profile.use_shards(2),
        |s| {
            for node in s.nodes() {
                s.crash(node);
                s.testbed.borrow_mut().cluster.upgraded.insert(node);
                s.start(node);
                s.run_for(secs(3));
            }
            s.wait(s.client().request(ClientRequest::raise_feature_level(NodeId(1)))).unwrap();
            s.wait_until(WAIT_TIMEOUT, "the level is raised", || s.status(1).feature_level == SUPPORTED + 1);
        },
    );
}
