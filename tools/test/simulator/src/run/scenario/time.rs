//! Replicated time under wall clocks that step. The nodes adopt steps of up to twenty minutes.

use super::*;
use crate::profile::TIME_STEP_MAX;
use tidelog_net::client::Level;
use tidelog_net::reads::Target;

const MINUTE: i64 = 60_000;
const YEAR: i64 = 365 * 24 * 60 * MINUTE;

/// Runs a story on a single node, and on three nodes of two shards.
fn on_one_and_three(story: impl Fn(&Scenario)) {
    scenario_with(single_node, &story);
    scenario_with(two_shards, &story);
}

impl Scenario {
    fn step_clocks(&self, ms: i64) {
        self.nodes().into_iter().for_each(|node| self.world.jump_wall(node, ms));
    }

    /// Appends to each partition. Returns how far replicated time is ahead of the wall clock of node 1, in whole seconds.
    #[track_caller]
    fn lead_s(&self) -> i64 {
        let client = self.client();
        let lead = |partition| {
            let at = self.wait(client.append(partition)).unwrap().offsets.start;
            let read = self.wait(client.read(partition, at, Level::Linearizable, Target::Leader)).unwrap();
            let (timestamp, wall) = (read.records[0].timestamp.0, self.world.clock(1).wall.0);
            (timestamp.cast_signed() - wall.cast_signed() + 500).div_euclid(1000)
        };
        let leads = Vec::from_iter(self.partitions().into_iter().filter(|id| *id != CORE).map(lead));
        assert!(leads.iter().all(|lead| lead.abs_diff(leads[0]) <= 1), "the partitions differ: {leads:?}");
        leads[0]
    }

    /// The nodes whose status names the command that accepts their clocks.
    fn waiting_for_time(&self) -> Vec<u64> {
        let waits =
            |node: &u64| self.status(*node).waits.iter().any(|wait| wait.command.ends_with("accept-time"));
        self.nodes().into_iter().filter(waits).collect()
    }

    fn accept_time(&self, node: u64) {
        self.run.borrow_mut().checkers.timestamps.accepts(&self.world, node);
        let accepted = self.wait(self.client().request(ClientRequest::accept_time(NodeId(node))));
        assert!(
            matches!(accepted, Ok(Reply::Admin(AdminReply::TimeAccepted { step_ms })) if step_ms != 0),
            "{accepted:?}"
        );
    }

    fn restart_all(&self, meanwhile: impl FnOnce()) {
        self.pass(secs(1));
        self.kill_all();
        meanwhile();
        self.start_all();
        self.partitions().into_iter().for_each(|partition| _ = self.leader(partition));
    }
}

/// Regression: records got timestamps a year ahead. That expired everything, and then nothing for a year.
#[test]
fn clocks_that_are_a_year_ahead_for_a_moment_leave_no_trace() {
    on_one_and_three(|s| {
        s.step_clocks(YEAR);
        s.pass(secs(2));
        assert_eq!((s.lead_s(), s.waiting_for_time()), (-YEAR / 1000, s.nodes()));
        s.step_clocks(-YEAR);
        s.pass(secs(2));
        assert_eq!((s.lead_s(), s.waiting_for_time()), (0, vec![]));
        s.restart_all(|| ());
        assert_eq!(s.lead_s(), 0);
    });
}

#[test]
fn a_large_step_at_a_start_waits_for_the_operator() {
    on_one_and_three(|s| {
        s.restart_all(|| s.step_clocks(YEAR));
        s.restart_all(|| ());
        assert_eq!(s.waiting_for_time(), s.nodes());
        let held = s.lead_s();
        assert!((-YEAR / 1000 - 10..=-YEAR / 1000).contains(&held), "{held}");
        s.pass(secs(10));
        assert!(s.lead_s().abs_diff(held) <= 1, "time goes on meanwhile");

        s.nodes().into_iter().for_each(|node| s.accept_time(node));
        s.pass(secs(1));
        assert_eq!((s.lead_s(), s.waiting_for_time()), (0, vec![]));
        s.restart_all(|| ());
        assert_eq!((s.lead_s(), s.waiting_for_time()), (0, vec![]));
    });
}

#[test]
fn a_small_step_is_slewed_while_a_node_runs_and_adopted_at_its_start() {
    on_one_and_three(|s| {
        s.step_clocks(10 * MINUTE);
        s.pass(secs(40));
        assert_eq!((s.lead_s(), s.waiting_for_time()), (2 - 600, vec![]));
        s.restart_all(|| ());
        assert_eq!(s.lead_s(), 0);

        // Time neither falls with the clocks nor stands still.
        s.restart_all(|| s.step_clocks(-10 * MINUTE));
        let ahead = s.lead_s();
        s.pass(secs(40));
        let lost = ahead - s.lead_s();
        assert!(ahead > 590 && (1..=3).contains(&lost), "{ahead} s ahead, and {lost} s less after 40 s");
    });
}

/// The newest timestamp of an idle log says nothing about the length of a downtime.
#[test]
fn a_log_that_was_idle_for_longer_than_the_bound_restarts_without_an_operator() {
    scenario_with(single_node, |s| {
        s.pass(TIME_STEP_MAX + secs(60));
        s.restart_all(|| ());
        assert_eq!((s.lead_s(), s.waiting_for_time()), (0, vec![]));
    });
}

#[test]
fn a_node_that_was_away_adopts_the_step_that_the_others_have_accepted() {
    scenario(|s| {
        s.pass(secs(1));
        s.kill(3);
        s.step_clocks(YEAR);
        [1, 2].into_iter().for_each(|node| s.accept_time(node));
        s.pass(secs(2));
        assert_eq!(s.lead_s(), 0);
        s.start(3);
        assert_eq!(s.waiting_for_time(), [3]);
        s.pass(secs(3));
        assert!(s.waiting_for_time().is_empty());
    });
}
