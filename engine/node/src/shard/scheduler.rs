//! [`Scheduled`]: decides in which ticks a shard runs its housekeeping, which is all work that appends do not need.
//!
//! The schedule is derived from the state of the services: after each housekeeping, every [`Task`] says when it is due.
//! Asking all tasks in every tick would cost more than an append, so [`Scheduled`] caches the result. It also owns the
//! services, which can be read freely, but are changed through [`Scheduled::modify`]. That method expires the cached
//! schedule, so the work that a change causes cannot be overlooked.

use std::ops::Deref;
use std::time::Duration;
use tidelog_types::Monotonic;

/// A tick runs the housekeeping if no tick has done so for this long. This serves the timers that do not wake the
/// shard.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time for which the shard sleeps after the housekeeping.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A part of the housekeeping, and when it is due according to the state of its owner.
#[derive(Clone, Copy, Debug)]
pub(super) struct Task {
    pub(super) name: &'static str,
    /// The time at which the shard must wake for this task, even without any input.
    pub(super) deadline: Option<Monotonic>,
    /// Whether the task may make progress in any tick. This does not wake the shard.
    pub(super) has_work: bool,
}

impl Task {
    /// A task that is due only at its deadline.
    pub(super) fn timer(name: &'static str, deadline: Option<Monotonic>) -> Task {
        Task { name, deadline, has_work: false }
    }

    /// A task that has no deadline, and is due in every tick while it has work.
    pub(super) fn polled(name: &'static str, has_work: bool) -> Task {
        Task { name, deadline: None, has_work }
    }
}

/// Services, together with the time at which their housekeeping is due. New services are due immediately.
#[derive(Debug)]
pub(super) struct Scheduled<T> {
    services: T,
    /// Any tick from this time on runs the housekeeping.
    due_at: Monotonic,
    /// The time at which the shard must wake for the housekeeping, even without any input. Never before `due_at`.
    deadline: Monotonic,
}

impl<T> Scheduled<T> {
    pub(super) fn new(services: T) -> Scheduled<T> {
        Scheduled { services, due_at: Monotonic(0), deadline: Monotonic(0) }
    }

    /// Borrows the services in order to change them, which expires the schedule.
    #[inline]
    pub(super) fn modify(&mut self) -> &mut T {
        self.expire();
        &mut self.services
    }

    /// Borrows the services for a change that cannot make any task due earlier.
    #[inline]
    pub(super) fn modify_unscheduled(&mut self) -> &mut T {
        &mut self.services
    }

    /// Makes the housekeeping due until the next [`Self::reschedule`]. This does not wake the shard.
    #[inline]
    pub(super) fn expire(&mut self) {
        self.due_at = Monotonic(0);
    }

    /// Whether a tick at this time runs the housekeeping.
    #[inline]
    pub(super) fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// The time at which the shard must wake for its housekeeping.
    #[inline]
    pub(super) fn deadline(&self) -> Monotonic {
        self.deadline
    }

    /// Derives the schedule from all tasks, at the end of the housekeeping.
    pub(super) fn reschedule(&mut self, now: Monotonic, tasks: impl IntoIterator<Item = Task>) {
        let mut deadline = now.after(IDLE_INTERVAL);
        let mut due_at = now.after(BUSY_INTERVAL);
        // Unlike a `for` loop, `for_each` compiles a chain of iterators into one plain loop for each of them.
        tasks.into_iter().for_each(|task| {
            deadline = task.deadline.map_or(deadline, |at| at.min(deadline));
            due_at = if task.has_work { now } else { due_at };
        });
        (self.deadline, self.due_at) = (deadline, due_at.min(deadline));
    }

    /// Returns the name of a task that is due earlier than the schedule says.
    pub(super) fn missed_task(
        &self,
        now: Monotonic,
        tasks: impl IntoIterator<Item = Task>,
    ) -> Option<&'static str> {
        let is_missed = |task: &Task| task.has_work || task.deadline.is_some_and(|at| at < self.deadline);
        tasks.into_iter().find(is_missed).filter(|_| !self.is_due(now)).map(|task| task.name)
    }
}

impl<T> Deref for Scheduled<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.services
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * 1_000_000)
    }

    fn scheduled(tasks: &[Task]) -> Scheduled<u32> {
        let mut scheduled = Scheduled::new(0);
        assert!(scheduled.is_due(at(0)));
        scheduled.reschedule(at(0), tasks.iter().copied());
        scheduled
    }

    #[test]
    fn change_is_due_until_rescheduled_and_does_not_wake_shard() {
        let mut services = scheduled(&[]);
        *services.modify_unscheduled() += 1;
        assert_eq!((*services, services.is_due(at(1))), (1, false));
        *services.modify() += 1;
        assert_eq!((services.is_due(at(1)), services.deadline()), (true, at(1000)));
        assert!(services.is_due(at(2)));
        services.reschedule(at(2), []);
        assert!(!services.is_due(at(3)));
    }

    #[test]
    fn housekeeping_is_due_at_earliest_deadline_or_after_a_period() {
        // The housekeeping is due at the earliest deadline, but after `BUSY_INTERVAL` (10 ms) at the latest.
        for (deadline_ms, due_ms) in [(5, 5), (500, 10)] {
            let services =
                scheduled(&[None, Some(at(deadline_ms)), Some(at(700))].map(|at| Task::timer("timer", at)));
            assert_eq!(services.deadline(), at(deadline_ms));
            assert_eq!([due_ms - 1, due_ms].map(|ms| services.is_due(at(ms))), [false, true]);
        }
    }

    #[test]
    fn task_with_work_is_due_in_every_tick_and_does_not_wake_shard() {
        let services = scheduled(&[Task::polled("busy", true), Task::polled("idle", false)]);
        assert_eq!((services.is_due(at(0)), services.deadline()), (true, at(1000)));
    }

    #[test]
    fn task_that_became_due_earlier_is_missed_unless_schedule_has_expired() {
        let mut services = scheduled(&[Task::timer("timer", Some(at(500)))]);
        let tasks = [
            Task::timer("timer", Some(at(500))),
            Task::timer("early", Some(at(499))),
            Task::polled("busy", true),
        ];
        assert_eq!(
            tasks.map(|task| services.missed_task(at(1), [task])),
            [None, Some("early"), Some("busy")]
        );
        services.expire();
        assert_eq!(services.missed_task(at(1), tasks), None);
    }
}
