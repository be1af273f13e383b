//! The tasks of a group, as its members see them (invariant 33).
//!
//! Each view of the group has a number that rises with each change. So the views of all members have one order, in
//! whatever order they arrive. From one view to the next, a task keeps its holder and its token, unless the holder gave it
//! back or its lease has ended. [`LeaseExpiryChecker`] judges whether the lease could have ended.

use super::tenures::LeaseExpiryChecker;
use super::{Verdict, Violation, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::{GroupView, Task};

/// Compares the views of a task group.
#[derive(Debug, Default)]
pub(crate) struct TaskChecker {
    views: BTreeMap<u64, Vec<Task>>,
    /// Tasks and tokens that their holders have given back, or have tried to.
    given_back: BTreeSet<(u32, u64)>,
}

impl TaskChecker {
    /// Records that the holder is about to give a task back.
    pub(crate) fn gives_back(&mut self, task: u32, token: u64) {
        self.given_back.insert((task, token));
    }

    /// Checks a view of the group that a member received.
    pub(crate) fn seen(&mut self, view: &GroupView, tenures: &mut LeaseExpiryChecker, now: u64) -> Verdict {
        let GroupView { changed, tasks, .. } = view;
        if let Some(known) = self.views.get(changed) {
            return ensure(33, known == tasks, || {
                format!("change {changed} of the group has two results: {known:?} and {tasks:?}")
            });
        }
        if let Some((_, before)) = self.views.range(..changed).next_back() {
            self.follows(before, tasks, tenures, now)?;
        }
        if let Some((_, after)) = self.views.range(changed..).next() {
            self.follows(tasks, after, tenures, now)?;
        }
        self.views.insert(*changed, tasks.clone());
        Ok(())
    }

    fn follows(
        &self,
        before: &[Task],
        after: &[Task],
        tenures: &mut LeaseExpiryChecker,
        now: u64,
    ) -> Verdict {
        ensure(33, before.len() == after.len(), || {
            format!("the group had {} tasks, and has {}", before.len(), after.len())
        })?;
        for (number, (old, new)) in (0..).zip(before.iter().zip(after)) {
            let stays = (old.token, old.lease) == (new.token, new.lease);
            let rises = new.token > old.token || new.token == old.token && new.lease == 0;
            ensure(33, stays || rises, || {
                format!("task {number} went from {old:?} to {new:?}: a new holder needs a higher token")
            })?;
            if !stays && old.lease != 0 && !self.given_back.contains(&(number, old.token)) {
                tenures.ended(old.lease, now, "it lost a task that it had not given back").map_err(
                    |why| {
                        let message = format!("task {number} went from {old:?} to {new:?}: {}", why.message);
                        Violation { invariant: 33, message }
                    },
                )?;
            }
        }
        Ok(())
    }

    /// Whether every task has a holder in the newest view.
    pub(crate) fn are_held(&self) -> bool {
        self.views.last_key_value().is_some_and(|(_, tasks)| tasks.iter().all(|task| task.lease != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lease 5 lasts until 990, and holds the task under token 10 in view 10. Judges one more view.
    fn judged(gives_back: bool, (changed, token, lease): (u64, u64, u64), now: u64) -> Verdict {
        let view = |changed, token, lease| GroupView {
            changed,
            tasks: vec![Task { token, lease, asked_back: false }],
        };
        let (mut tasks, mut tenures) = (TaskChecker::default(), LeaseExpiryChecker::new(false));
        tenures.confirmed(5, 0, 1000, 1).unwrap();
        tasks.seen(&view(10, 10, 5), &mut tenures, 2).unwrap();
        if gives_back {
            tasks.gives_back(0, 10);
        }
        tasks.seen(&view(changed, token, lease), &mut tenures, now)
    }

    #[test]
    fn a_task_that_is_taken_from_a_live_holder_is_found() {
        assert_eq!(judged(false, (20, 20, 6), 500).unwrap_err().invariant, 33);
        assert!(judged(false, (20, 20, 5), 500).is_err(), "its fence would not hold any more");
        judged(false, (20, 10, 5), 500).unwrap();
        judged(false, (20, 20, 6), 990).unwrap();
        judged(true, (20, 20, 6), 500).unwrap();
    }

    #[test]
    fn a_token_that_does_not_rise_is_found() {
        assert!(judged(true, (20, 10, 6), 500).is_err());
        assert!(judged(true, (20, 9, 0), 500).is_err());
        assert!(judged(true, (8, 11, 0), 500).is_err(), "an earlier view that arrives later");
        assert!(judged(true, (10, 10, 0), 500).is_err(), "one change with two results");
        judged(true, (20, 10, 0), 500).unwrap();
    }
}
