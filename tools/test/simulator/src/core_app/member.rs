//! A simulated application's membership in a task group of the consistent core: its lease, and the tasks that it holds.

use super::{AppRequest, AppResponse, MILLI, is_from_before_recovery};
use crate::checkers::{CheckResult, Checkers, violated};
use tidelog_metadata::{Command, Outcome, Query, QueryResponse, Task};
use tidelog_sim::Random;

const GROUP: &str = "jobs";
/// The range of the time for which a member keeps renewing its lease.
const RENEW_PERIOD_NS: (u64, u64) = (500 * MILLI, 6_000 * MILLI);
/// The interval at which the core's leader checks the leases.
const EXPIRY_CHECK_NS: u64 = 250 * MILLI;

/// Joins the group, renews its lease for a while, then revokes the lease or lets it expire, and joins again under
/// another name.
pub(super) struct Member {
    id: u64,
    task_count: u32,
    /// The number of earlier leases. It is part of the member's name.
    past_leases: u64,
    lease: Option<Lease>,
}

/// A member's lease. All times are true (simulator) times in nanoseconds.
struct Lease {
    id: u64,
    /// The send time of the last request that the core confirmed.
    renewed_at: u64,
    /// The time at which the member stops renewing.
    renew_until: u64,
    end: LeaseEnd,
}

/// How a member ends its lease once it stops renewing.
#[derive(Clone, Copy)]
enum LeaseEnd {
    Revoke,
    Expire,
    /// Renews once more, this many nanoseconds after the lease is due to expire. The renewal races with the leader's
    /// decision to end the lease.
    LateRenewal(u64),
}

impl Member {
    pub(super) const fn new(id: u64, task_count: u32) -> Member {
        Member { id, task_count, past_leases: 0, lease: None }
    }

    pub(super) fn lease(&self) -> Option<u64> {
        self.lease.as_ref().map(|lease| lease.id)
    }

    /// Returns the lease's time to live. It is constant for one member name, because otherwise a delayed request could
    /// shorten the lease. The primes only scatter the durations between one and two seconds.
    const fn ttl_ms(&self) -> u64 {
        1000 + (self.id * 7919 + self.past_leases * 104_729) % 1000
    }

    /// Forgets the current lease, so that the next request joins the group under a new name.
    fn leave(&mut self) {
        (self.lease, self.past_leases) = (None, self.past_leases + 1);
    }

    pub(super) fn next_request(
        &mut self,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Option<AppRequest> {
        let now = checkers.history.now;
        let ttl_ns = self.ttl_ms() * MILLI;
        let Some(lease) = &mut self.lease else {
            let holder = format!("program {}.{}", self.id, self.past_leases);
            let group = GROUP.into();
            let tasks = self.task_count;
            let ttl_ms = self.ttl_ms() as u32;
            return random.coin().then_some(AppRequest::Command(Command::Join {
                group,
                tasks,
                holder,
                ttl_ms,
            }));
        };
        let id = lease.id;
        let ns_since_renewal = now - lease.renewed_at;
        let command = match lease.end {
            _ if now < lease.renew_until => {
                (ns_since_renewal >= ttl_ns / 3).then(|| Command::Renew(vec![id]))
            }
            LeaseEnd::Revoke => {
                checkers.lease_expiry.record_revoke(id);
                self.leave();
                Some(Command::Revoke(id))
            }
            LeaseEnd::LateRenewal(delay) if ns_since_renewal >= ttl_ns + delay => {
                lease.end = LeaseEnd::Expire;
                Some(Command::Renew(vec![id]))
            }
            LeaseEnd::Expire if ns_since_renewal >= ttl_ns => {
                self.leave();
                None
            }
            LeaseEnd::LateRenewal(_) | LeaseEnd::Expire => None,
        };
        command.map(AppRequest::Command)
    }

    pub(super) fn on_response(
        &mut self,
        request: &AppRequest,
        sent_at: u64,
        response: AppResponse,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> CheckResult {
        let now = checkers.history.now;
        let ttl_ns = self.ttl_ms() * MILLI;
        match (request, response, &mut self.lease) {
            (_, AppResponse::NoResult, _) => Ok(()),
            (
                AppRequest::Command(Command::Join { .. }),
                AppResponse::Outcome(Outcome::Granted { lease: id, .. }, _),
                _,
            ) => {
                let end = [
                    LeaseEnd::Revoke,
                    LeaseEnd::Expire,
                    LeaseEnd::LateRenewal(random.below(EXPIRY_CHECK_NS)),
                ][random.below(3) as usize];
                self.lease = Some(Lease {
                    id,
                    renewed_at: sent_at,
                    renew_until: now + random.between(RENEW_PERIOD_NS),
                    end,
                });
                checkers.lease_expiry.record_renewal(id, sent_at, ttl_ns, now)
            }
            (
                AppRequest::Command(Command::Renew(_)),
                AppResponse::Outcome(Outcome::LostLeases(lost), generation),
                Some(lease),
            ) => {
                let id = lease.id;
                if lost.is_empty() {
                    lease.renewed_at = sent_at;
                    return checkers.lease_expiry.record_renewal(id, sent_at, ttl_ns, now);
                }
                self.leave();
                if is_from_before_recovery(id, generation) {
                    return Ok(());
                }
                checkers.lease_expiry.check_ended(id, now, "it could not be renewed")
            }
            (AppRequest::Command(Command::Revoke(id)), AppResponse::Outcome(Outcome::Done { .. }, _), _) => {
                checkers.lease_expiry.check_ended(*id, now, "it was revoked")
            }
            (_, response, _) => {
                violated(32, format!("a request about a lease got the unexpected response {response:?}"))
            }
        }
    }
}

/// Watches the group and releases tasks: usually when the core requests it, and occasionally unprompted.
#[derive(Default)]
pub(super) struct TaskHolder {
    /// The version of the last view of the group.
    seen_version: u64,
    tasks: Vec<Task>,
    /// The task that it released last, and its fencing token.
    last_released: Option<(u32, u64)>,
    view_changed: bool,
}

impl TaskHolder {
    /// Returns whether to query the group again immediately, because a task may have the wrong holder for only a
    /// moment.
    pub(super) const fn view_changed(&self) -> bool {
        self.view_changed
    }

    /// Returns a request that waits for the next change of the group.
    pub(super) fn watch_request(&mut self) -> AppRequest {
        self.view_changed = false;
        AppRequest::LongPoll(Query::Group { name: GROUP.into(), seen_version: self.seen_version })
    }

    pub(super) fn next_request(
        &mut self,
        lease: Option<u64>,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Option<AppRequest> {
        let lease = lease?;
        let should_release =
            |task: &Task, random: &mut Random| random.below(32) < if task.release_requested { 16 } else { 1 };
        let mut own_tasks = (0..).zip(&self.tasks).filter(|(_, task)| task.lease == lease);
        let to_release = own_tasks
            .find(|(_, task)| should_release(task, random))
            .map(|(number, task)| (number, task.token));
        // Sometimes repeat the last release, because a duplicate request must not take the task from its next holder.
        let duplicate = self.last_released.filter(|_| random.below(16) == 0);
        let (task, token) = to_release.or(duplicate)?;
        self.last_released = Some((task, token));
        checkers.tasks.record_release(task, token);
        Some(AppRequest::Command(Command::ReleaseTask { group: GROUP.into(), task, token }))
    }

    pub(super) fn on_response(&mut self, response: AppResponse, checkers: &mut Checkers) -> CheckResult {
        match response {
            AppResponse::Query(QueryResponse::Group(Some(view))) if view.version > self.seen_version => {
                checkers.tasks.check_view(&view, &mut checkers.lease_expiry, checkers.history.now)?;
                (self.seen_version, self.tasks, self.view_changed) = (view.version, view.tasks, true);
                Ok(())
            }
            // A stale replica may not have the group yet.
            AppResponse::NoResult
            | AppResponse::Query(QueryResponse::Group(None))
            | AppResponse::Outcome(Outcome::Done { .. }, _) => Ok(()),
            response => violated(
                33,
                format!(
                    "a member that has seen version {} got the unexpected response {response:?}",
                    self.seen_version
                ),
            ),
        }
    }
}
