//! The random load of the randomised runs, for scenarios that need a busy cluster rather than particular requests.

use super::*;

/// The number of new appends that each partition must acknowledge to count as making progress.
const PROGRESS_ACKS: u64 = 3;

/// Like `scenario_with`, under the random load. Afterwards the cluster must recover from whatever `test` has done.
pub(super) fn scenario_under_load(adjust: impl Fn(&mut Profile), test: impl Fn(&Scenario)) {
    let adjust = |profile: &mut Profile| {
        profile.add_random_load();
        adjust(profile);
    };
    scenario_with(adjust, |s| {
        s.wait_for_random_load();
        test(s);
        s.recover_under_load();
    });
}

impl Scenario {
    /// Waits until every partition has acknowledged further appends of the random load.
    #[track_caller]
    pub(super) fn wait_for_random_load(&self) {
        let acked = || self.testbed.borrow().workload.acked().to_vec();
        let before = acked();
        self.wait_until(secs(15), "the random load makes progress", || {
            acked().iter().zip(&before).all(|(now, before)| *now >= before + PROGRESS_ACKS)
        });
    }

    pub(super) fn set_random_load_paused(&self, is_paused: bool) {
        self.testbed.borrow_mut().workload.set_paused(is_paused);
    }

    /// Waits until no replica is missing entries that its leader has removed.
    #[track_caller]
    pub(super) fn wait_for_catch_up(&self) {
        self.wait_until(WAIT_TIMEOUT, "all replicas catch up", || {
            let testbed = self.testbed.borrow();
            testbed.checkers.check_caught_up(testbed.cluster.nodes.values()).is_ok()
        });
    }

    /// Ends all faults, and checks that the load makes progress. Then stops it, and checks that the replicas converge.
    fn recover_under_load(&self) {
        self.testbed.borrow_mut().workload.disable_idle_periods();
        self.world.clear_faults();
        self.heal();
        self.start_all();
        self.set_random_load_paused(false);
        self.wait_for_random_load();
        self.testbed.borrow_mut().workload.stop();
        self.wait_until(WAIT_TIMEOUT, "every request has a response", || {
            let testbed = self.testbed.borrow();
            testbed.workload.is_idle() && testbed.cluster.apps_are_idle()
        });
        self.wait_for_convergence();
    }
}
