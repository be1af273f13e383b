//! A program's part in the group: its lease, and the tasks that it holds.

use super::{MILLI, ProgramAnswer, ProgramRequest, is_from_before_recovery};
use crate::checkers::{Checkers, Verdict, broken};
use tidelog_metadata::{Answer, Command, Outcome, Query, Task};
use tidelog_sim::Random;

const GROUP: &str = "jobs";
/// The range of the time for which a member renews its lease.
const STAYS_NS: (u64, u64) = (500 * MILLI, 6_000 * MILLI);
/// The interval at which the core's leader checks the leases.
const LOOK_NS: u64 = 250 * MILLI;

/// Joins the group, keeps its lease for a while, leaves or falls silent, and joins again under another name.
pub(super) struct Member {
    id: u64,
    tasks: u32,
    /// The number of earlier leases. It is part of the member's name.
    earlier: u64,
    lease: Option<Lease>,
}

/// A member's lease. All times are true times.
struct Lease {
    id: u64,
    /// The send time of the last request that the core confirmed.
    kept: u64,
    /// The time at which the member stops renewing.
    stays_until: u64,
    end: End,
}

#[derive(Clone, Copy)]
enum End {
    Revoke,
    Silence,
    /// One more renewal, this long after the lease is due. It races with the leader's decision to end the lease.
    Late(u64),
}

impl Member {
    pub(super) const fn new(id: u64, tasks: u32) -> Member {
        Member { id, tasks, earlier: 0, lease: None }
    }

    pub(super) fn lease(&self) -> Option<u64> {
        self.lease.as_ref().map(|lease| lease.id)
    }

    /// Returns the lease duration. It is constant for one name; otherwise a late request could shorten the lease.
    const fn time_ms(&self) -> u64 {
        1000 + (self.id * 7919 + self.earlier * 104_729) % 1000
    }

    fn leave(&mut self) {
        (self.lease, self.earlier) = (None, self.earlier + 1);
    }

    pub(super) fn ask(&mut self, random: &mut Random, checkers: &mut Checkers) -> Option<ProgramRequest> {
        let (now, time) = (checkers.history.now, self.time_ms() * MILLI);
        let Some(lease) = &mut self.lease else {
            let holder = format!("program {}.{}", self.id, self.earlier);
            let (group, tasks, time_ms) = (GROUP.into(), self.tasks, self.time_ms() as u32);
            return random.coin().then_some(ProgramRequest::Command(Command::Join {
                group,
                tasks,
                holder,
                time_ms,
            }));
        };
        let (id, unkept) = (lease.id, now - lease.kept);
        let command = match lease.end {
            _ if now < lease.stays_until => (unkept >= time / 3).then(|| Command::Keep(vec![id])),
            End::Revoke => {
                checkers.tenures.revokes(id);
                self.leave();
                Some(Command::Revoke(id))
            }
            End::Late(by) if unkept >= time + by => {
                lease.end = End::Silence;
                Some(Command::Keep(vec![id]))
            }
            End::Silence if unkept >= time => {
                self.leave();
                None
            }
            End::Late(_) | End::Silence => None,
        };
        command.map(ProgramRequest::Command)
    }

    pub(super) fn hear(
        &mut self,
        ask: &ProgramRequest,
        sent: u64,
        told: ProgramAnswer,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Verdict {
        let (now, time) = (checkers.history.now, self.time_ms() * MILLI);
        match (ask, told, &mut self.lease) {
            (_, ProgramAnswer::Nothing, _) => Ok(()),
            (
                ProgramRequest::Command(Command::Join { .. }),
                ProgramAnswer::Outcome(Outcome::Granted { lease: id, .. }, _),
                _,
            ) => {
                let end =
                    [End::Revoke, End::Silence, End::Late(random.below(LOOK_NS))][random.below(3) as usize];
                self.lease = Some(Lease { id, kept: sent, stays_until: now + random.between(STAYS_NS), end });
                checkers.tenures.confirmed(id, sent, time, now)
            }
            (
                ProgramRequest::Command(Command::Keep(_)),
                ProgramAnswer::Outcome(Outcome::Lost(lost), generation),
                Some(lease),
            ) => {
                let id = lease.id;
                if lost.is_empty() {
                    lease.kept = sent;
                    return checkers.tenures.confirmed(id, sent, time, now);
                }
                self.leave();
                if is_from_before_recovery(id, generation) {
                    return Ok(());
                }
                checkers.tenures.ended(id, now, "it could not be kept")
            }
            (
                ProgramRequest::Command(Command::Revoke(id)),
                ProgramAnswer::Outcome(Outcome::Done { .. }, _),
                _,
            ) => checkers.tenures.ended(*id, now, "it was revoked"),
            (_, told, _) => broken(32, format!("a request about a lease was answered with {told:?}")),
        }
    }
}

/// Follows the group, and gives tasks back: mostly when it is asked to, and now and then of its own accord.
#[derive(Default)]
pub(super) struct Holder {
    /// The change number of the last view of the group.
    seen: u64,
    tasks: Vec<Task>,
    /// The task that it gave back last, and the token.
    given_back: Option<(u32, u64)>,
    has_news: bool,
}

impl Holder {
    /// Whether to query the group again without a pause. A wrong holder may last only a moment.
    pub(super) const fn has_news(&self) -> bool {
        self.has_news
    }

    /// Waits for the next change of the group.
    pub(super) fn look(&mut self) -> ProgramRequest {
        self.has_news = false;
        ProgramRequest::Await(Query::Group { name: GROUP.into(), seen: self.seen })
    }

    pub(super) fn ask(
        &mut self,
        lease: Option<u64>,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Option<ProgramRequest> {
        let lease = lease?;
        let gives =
            |task: &Task, random: &mut Random| random.below(32) < if task.asked_back { 16 } else { 1 };
        let mut held = (0..).zip(&self.tasks).filter(|(_, task)| task.lease == lease);
        let due = held.find(|(_, task)| gives(task, random)).map(|(number, task)| (number, task.token));
        // A request that comes twice must not take the task from its next holder.
        let again = self.given_back.filter(|_| random.below(16) == 0);
        let (task, token) = due.or(again)?;
        self.given_back = Some((task, token));
        checkers.tasks.gives_back(task, token);
        Some(ProgramRequest::Command(Command::GiveBack { group: GROUP.into(), task, token }))
    }

    pub(super) fn hear(&mut self, told: ProgramAnswer, checkers: &mut Checkers) -> Verdict {
        match told {
            ProgramAnswer::Answer(Answer::Group(Some(view))) if view.changed > self.seen => {
                checkers.tasks.seen(&view, &mut checkers.tenures, checkers.history.now)?;
                (self.seen, self.tasks, self.has_news) = (view.changed, view.tasks, true);
                Ok(())
            }
            // An old state may not have the group yet.
            ProgramAnswer::Nothing
            | ProgramAnswer::Answer(Answer::Group(None))
            | ProgramAnswer::Outcome(Outcome::Done { .. }, _) => Ok(()),
            told => broken(33, format!("a member that has seen change {} was told {told:?}", self.seen)),
        }
    }
}
