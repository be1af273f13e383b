//! Replicated time, from which records get their timestamps, when wall clocks jump. In these scenarios, nodes adopt
//! steps of up to twenty minutes without an operator. A running node *slews*: its time runs at most 5% faster or
//! slower until it matches the wall clock. A starting node adopts a forward step at once.

use super::*;
use crate::profile::TIME_STEP_MAX;
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::reads::Target;

const MINUTE_MS: i64 = 60_000;
const YEAR_MS: i64 = 365 * 24 * 60 * MINUTE_MS;

/// Runs a scenario on a single node, and then on three nodes with two shards each.
fn on_one_and_three_nodes(body: impl Fn(&Scenario)) {
    scenario_with(single_node, &body);
    scenario_with(two_shards, &body);
}

impl Scenario {
    fn step_clocks(&self, ms: i64) {
        self.nodes().into_iter().for_each(|node| self.world.jump_wall_clock(node, ms));
    }

    /// Appends to a partition. Returns how far its replicated time is ahead of the wall clock of node 1, in whole seconds.
    #[track_caller]
    fn seconds_ahead_in(&self, partition: PartitionId) -> i64 {
        let client = self.client();
        let offset = self.wait(client.append(partition)).unwrap().offsets.start;
        let read = self
            .wait(client.read(partition, offset, ConsistencyLevel::Linearizable, Target::Leader))
            .unwrap();
        let timestamp = read.records[0].timestamp.0;
        let wall = self.world.clock(1).wall.0;
        // Round the difference in milliseconds to the nearest second.
        (timestamp.cast_signed() - wall.cast_signed() + 500).div_euclid(1000)
    }

    /// Like [`Self::seconds_ahead_in`], for all partitions, which must agree.
    #[track_caller]
    fn seconds_ahead(&self) -> i64 {
        let partitions = self.partitions().into_iter().filter(|id| *id != CORE);
        let skews = Vec::from_iter(partitions.map(|id| self.seconds_ahead_in(id)));
        assert!(skews.iter().all(|skew| skew.abs_diff(skews[0]) <= 1), "the partitions differ: {skews:?}");
        skews[0]
    }

    /// Returns the nodes whose status suggests the `accept-time` command.
    fn nodes_awaiting_time_acceptance(&self) -> Vec<u64> {
        let is_waiting =
            |node: &u64| self.status(*node).waits.iter().any(|wait| wait.command.ends_with("accept-time"));
        self.nodes().into_iter().filter(is_waiting).collect()
    }

    fn accept_time(&self, node: u64) {
        self.testbed.borrow_mut().checkers.timestamps.accept_clock(&self.world, node);
        let accepted = self.wait(self.client().request(ClientRequest::accept_time(NodeId(node))));
        assert!(
            matches!(accepted, Ok(Reply::Admin(AdminReply::TimeAccepted { step_ms })) if step_ms != 0),
            "{accepted:?}"
        );
    }

    fn restart_all(&self, meanwhile: impl FnOnce()) {
        self.run_for(secs(1));
        self.kill_all();
        meanwhile();
        self.start_all();
        self.partitions().into_iter().for_each(|partition| _ = self.leader(partition));
    }
}

/// Regression test: records got timestamps a year ahead. Retention then expired all existing records, and no further
/// record for a year.
#[test]
fn brief_one_year_clock_jump_has_no_effect() {
    on_one_and_three_nodes(|s| {
        s.step_clocks(YEAR_MS);
        s.run_for(secs(2));
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (-YEAR_MS / 1000, s.nodes()));
        s.step_clocks(-YEAR_MS);
        s.run_for(secs(2));
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (0, vec![]));
        s.restart_all(|| ());
        assert_eq!(s.seconds_ahead(), 0);
    });
}

#[test]
fn large_clock_step_at_startup_waits_for_operator() {
    on_one_and_three_nodes(|s| {
        s.restart_all(|| s.step_clocks(YEAR_MS));
        s.restart_all(|| ());
        assert_eq!(s.nodes_awaiting_time_acceptance(), s.nodes());
        let skew = s.seconds_ahead();
        assert!((-YEAR_MS / 1000 - 10..=-YEAR_MS / 1000).contains(&skew), "{skew}");
        s.run_for(secs(10));
        assert!(s.seconds_ahead().abs_diff(skew) <= 1, "replicated time keeps advancing meanwhile");

        s.nodes().into_iter().for_each(|node| s.accept_time(node));
        s.run_for(secs(1));
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (0, vec![]));
        s.restart_all(|| ());
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (0, vec![]));
    });
}

#[test]
fn small_clock_step_is_slewed_live_and_adopted_at_startup() {
    on_one_and_three_nodes(|s| {
        s.step_clocks(10 * MINUTE_MS);
        s.run_for(secs(40));
        // The clocks stepped by 600 s, of which slewing at 5% has made up 2 s in 40 s.
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (2 - 600, vec![]));
        s.restart_all(|| ());
        assert_eq!(s.seconds_ahead(), 0);

        // Replicated time neither goes backwards with the clocks nor stands still.
        s.restart_all(|| s.step_clocks(-10 * MINUTE_MS));
        let ahead = s.seconds_ahead();
        s.run_for(secs(40));
        let slewed = ahead - s.seconds_ahead();
        assert!(ahead > 590 && (1..=3).contains(&slewed), "{ahead} s ahead, and {slewed} s less after 40 s");
    });
}

/// Regression test for seed 38345: the checker allowed a step only at the start of a process, but each shard reads the
/// wall clock when it starts itself.
#[test]
fn shard_that_starts_after_small_clock_step_adopts_it() {
    let configure = |profile: &mut Profile| {
        single_node(profile);
        two_shards(profile);
    };
    scenario_with(configure, |s| {
        s.run_for(secs(1));
        s.kill_all();
        s.start_all();
        s.step_clocks(10 * MINUTE_MS);
        let partitions = s.partitions().into_iter().filter(|id| *id != CORE);
        let mut minutes = Vec::from_iter(partitions.map(|id| (s.seconds_ahead_in(id) + 30).div_euclid(60)));
        minutes.sort_unstable();
        assert_eq!(minutes, [-10, 0]);
    });
}

/// The newest timestamp of an idle log says nothing about the length of a downtime.
#[test]
fn log_idle_beyond_step_limit_restarts_without_operator() {
    scenario_with(single_node, |s| {
        s.run_for(TIME_STEP_MAX + secs(60));
        s.restart_all(|| ());
        assert_eq!((s.seconds_ahead(), s.nodes_awaiting_time_acceptance()), (0, vec![]));
    });
}

#[test]
fn offline_node_adopts_clock_step_accepted_by_others() {
    scenario(|s| {
        s.run_for(secs(1));
        s.kill(3);
        s.step_clocks(YEAR_MS);
        [1, 2].into_iter().for_each(|node| s.accept_time(node));
        s.run_for(secs(2));
        assert_eq!(s.seconds_ahead(), 0);
        s.start(3);
        assert_eq!(s.nodes_awaiting_time_acceptance(), [3]);
        s.run_for(secs(3));
        assert!(s.nodes_awaiting_time_acceptance().is_empty());
    });
}
