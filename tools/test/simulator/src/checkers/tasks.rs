//! Checks the tasks of a task group from the point of view of its members (invariant 33).
//!
//! The consistent core assigns the numbered tasks of a task group to its members, and each member has a lease. A *view*
//! lists the holder (as a lease ID, 0 for none) and the fencing token of every task.
//!
//! Each view of the group has a version that increases with each change, so the views of all members are totally
//! ordered, regardless of the order in which they arrive. From one view to the next, a task keeps its holder and its
//! fencing token, unless the holder released the task or its lease has ended. [`LeaseExpiryChecker`] checks whether the
//! lease could have ended.

use super::lease_expiry::LeaseExpiryChecker;
use super::{CheckResult, Violation, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{GroupView, Task};

/// Compares the views of a task group.
#[derive(Debug, Default)]
pub(crate) struct TaskChecker {
    /// The tasks in each view, by version.
    views: BTreeMap<u64, Vec<Task>>,
    /// The (task, fencing token) pairs that their holders have released, or have tried to release.
    released: BTreeSet<(u32, u64)>,
}

impl TaskChecker {
    /// Records that the holder is about to release a task.
    pub(crate) fn record_release(&mut self, task: u32, token: u64) {
        self.released.insert((task, token));
    }

    /// Checks a view of the group that a member received.
    pub(crate) fn check_view(
        &mut self,
        view: &GroupView,
        lease_checker: &mut LeaseExpiryChecker,
        now: u64,
    ) -> CheckResult {
        let GroupView { version, tasks, .. } = view;
        if let Some(recorded_tasks) = self.views.get(version) {
            return ensure(33, recorded_tasks == tasks, || {
                format!(
                    "version {version} of the group has two different views: {recorded_tasks:?} and {tasks:?}"
                )
            });
        }
        if let Some((_, earlier_tasks)) = self.views.range(..version).next_back() {
            self.check_transition(earlier_tasks, tasks, lease_checker, now)?;
        }
        if let Some((_, later_tasks)) = self.views.range(version..).next() {
            self.check_transition(tasks, later_tasks, lease_checker, now)?;
        }
        self.views.insert(*version, tasks.clone());
        Ok(())
    }

    /// Checks that a view with `later_tasks` can follow a view with `earlier_tasks`.
    fn check_transition(
        &self,
        earlier_tasks: &[Task],
        later_tasks: &[Task],
        lease_checker: &mut LeaseExpiryChecker,
        now: u64,
    ) -> CheckResult {
        ensure(33, earlier_tasks.len() == later_tasks.len(), || {
            format!("the group had {} tasks, and has {}", earlier_tasks.len(), later_tasks.len())
        })?;
        for (number, (old, new)) in (0..).zip(earlier_tasks.iter().zip(later_tasks)) {
            let unchanged = (old.token, old.lease) == (new.token, new.lease);
            let valid_change = new.token > old.token || new.token == old.token && new.lease == 0;
            ensure(33, unchanged || valid_change, || {
                format!("task {number} went from {old:?} to {new:?}: a new holder needs a higher token")
            })?;
            if !unchanged && old.lease != 0 && !self.released.contains(&(number, old.token)) {
                lease_checker
                    .check_ended(old.lease, now, "it lost a task that it had not released")
                    .map_err(|violation| {
                        let message =
                            format!("task {number} went from {old:?} to {new:?}: {}", violation.message);
                        Violation { invariant: 33, message }
                    })?;
            }
        }
        Ok(())
    }

    /// Whether every task has a holder in the newest view.
    pub(crate) fn all_assigned(&self) -> bool {
        self.views.last_key_value().is_some_and(|(_, tasks)| tasks.iter().all(|task| task.lease != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks one more view after this setup: lease 5 lasts until 990, and holds the task with token 10 in view 10.
    /// `released` says whether the holder releases the task before the next view arrives at the time `now`.
    fn check_next_view(released: bool, (version, token, lease): (u64, u64, u64), now: u64) -> CheckResult {
        let view = |version, token, lease| GroupView {
            version,
            tasks: vec![Task { token, lease, release_requested: false }],
        };
        let mut tasks = TaskChecker::default();
        let mut lease_checker = LeaseExpiryChecker::new(false);
        lease_checker.record_renewal(5, 0, 1000, 1).unwrap();
        tasks.check_view(&view(10, 10, 5), &mut lease_checker, 2).unwrap();
        if released {
            tasks.record_release(0, 10);
        }
        tasks.check_view(&view(version, token, lease), &mut lease_checker, now)
    }

    #[test]
    fn detects_task_taken_from_live_holder() {
        assert_eq!(check_next_view(false, (20, 20, 6), 500).unwrap_err().invariant, 33);
        assert!(
            check_next_view(false, (20, 20, 5), 500).is_err(),
            "the holder's fencing token would become invalid"
        );
        check_next_view(false, (20, 10, 5), 500).unwrap(); // The task is unchanged.
        check_next_view(false, (20, 20, 6), 990).unwrap(); // The holder's lease has expired.
        check_next_view(true, (20, 20, 6), 500).unwrap(); // The holder has released the task.
    }

    #[test]
    fn detects_token_that_does_not_increase() {
        assert!(check_next_view(true, (20, 10, 6), 500).is_err(), "a new holder with the same token");
        assert!(check_next_view(true, (20, 9, 0), 500).is_err(), "the token decreases");
        assert!(check_next_view(true, (8, 11, 0), 500).is_err(), "an earlier view that arrives later");
        assert!(check_next_view(true, (10, 10, 0), 500).is_err(), "one version with two different views");
        check_next_view(true, (20, 10, 0), 500).unwrap();
    }
}
