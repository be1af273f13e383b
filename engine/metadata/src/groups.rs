//! Task groups: a fixed set of tasks that is distributed over the live applications.
//!
//! An application joins a group with one lease, and the consistent core's leader assigns it some of the group's tasks.
//! If its lease ends, the tasks go to other members. If another application joins, the leader asks the members to
//! release as few tasks as are needed to balance the load. A task is reassigned only after its holder has released it.
//! A group with a single task acts as a leader election.
//!
//! Every task is a resource with its own fencing tokens: see [`crate::leases`].

use crate::command::{ITEMS_MAX, Outcome};
use crate::leases::{
    Claim, Leases, free_key, lease_key, member_key, reject_bad_name, reject_bad_ttl, resource_id, task_id,
    token_at,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::Position;

/// The maximum number of tasks in a group, and also of members.
pub const TASKS_MAX: u32 = 1024;

/// A unit of work in a task group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Task {
    /// The fencing token of the task's last assignment, or 0 if it was never assigned.
    pub token: u64,
    /// The lease of the member that holds the task, or 0 if it is free.
    pub lease: u64,
    /// Whether the holder has been asked to release the task.
    pub release_requested: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TaskGroup {
    /// The token of the log entry that last changed the group.
    pub(crate) version: u64,
    pub(crate) tasks: Vec<Task>,
    /// The leases of the group's members, in ascending order.
    pub(crate) members: Vec<u64>,
}

impl TaskGroup {
    /// Removes a member, and returns the number of remaining members.
    pub(crate) fn leave(&mut self, lease: u64, version: u64) -> usize {
        self.members.retain(|member| *member != lease);
        for task in self.tasks.iter_mut().filter(|task| task.lease == lease) {
            (task.lease, task.release_requested) = (0, false);
        }
        self.version = version;
        self.members.len()
    }
}

/// A decision of the core's leader to assign a task, or to ask for its release.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The name of the group.
    pub group: String,
    /// The task's number in the group.
    pub task: u32,
    /// The token that the task had when the leader made the decision.
    pub token: u64,
    /// The lease of the member that gets the task, or `None` to ask the current holder to release it.
    pub assignee: Option<u64>,
}

impl Leases {
    /// Adds an application to a group, and creates the group if it does not exist. `tasks` is the number of tasks, or 0
    /// if the application does not know it.
    pub(crate) fn join(
        &mut self,
        position: Position,
        name: String,
        tasks: u32,
        (holder, owner): (String, tidelog_types::PrincipalId),
        ttl_ms: u32,
    ) -> Outcome {
        if let Some(rejected) = reject_bad_name("group", &name).or_else(|| reject_bad_ttl(ttl_ms)) {
            return rejected;
        }
        let claim = Claim::Group(name.clone());
        let (resource, membership_key) = (resource_id(&name), member_key(&name, &holder));
        let (new_resources, free_since) = match self.groups.get(name.as_bytes()) {
            Some(group) => {
                let task_count = group.tasks.len();
                if tasks != 0 && tasks as usize != task_count {
                    return Outcome::Rejected(format!(
                        "the group has {task_count} tasks, and keeps that number"
                    ));
                }
                if let Some(id) = self.members.get(&membership_key).copied() {
                    self.leases.update(&lease_key(id), |lease| lease.renew(self.clock, ttl_ms));
                    return Outcome::Granted { lease: id, resource };
                }
                if group.members.len() >= TASKS_MAX as usize {
                    return Outcome::Rejected(format!("a group has at most {TASKS_MAX} members"));
                }
                (0, group.members.is_empty().then_some(group.version))
            }
            None if !(1..=TASKS_MAX).contains(&tasks) => {
                return Outcome::Rejected(format!(
                    "there is no such group: a new one has 1 to {TASKS_MAX} tasks"
                ));
            }
            None => (tasks.into(), None),
        };
        let id = match self.add(position, claim.clone(), (holder, owner), ttl_ms, new_resources) {
            Ok(id) => id,
            Err(rejected) => return rejected,
        };
        if let Some(version) = free_since {
            self.free.remove(&free_key(version, &claim));
        }
        self.held_resources.adjust(self.claim_usage(&claim), -1);
        let name = name.into_bytes();
        if new_resources > 0 {
            let tasks = vec![Task::default(); tasks as usize];
            self.groups.insert(name.clone(), TaskGroup { version: id, tasks, members: vec![] });
        }
        self.members.insert(membership_key, id);
        self.groups.update(&name, |group| {
            group.members.push(id);
            group.version = id;
        });
        self.held_resources.adjust(self.claim_usage(&claim), 1);
        Outcome::Granted { lease: id, resource }
    }

    /// Applies the leader's assignments, except for tasks that have changed since it made them.
    pub(crate) fn assign(&mut self, position: Position, assignments: &[Assignment]) {
        let new_token = token_at(position);
        for Assignment { group: name, task: number, token, assignee } in assignments {
            let assigned_lease = self.groups.update(name.as_bytes(), |group| {
                let is_member =
                    assignee.is_none_or(|assignee| group.members.binary_search(&assignee).is_ok());
                let task = group.tasks.get_mut(*number as usize)?;
                tidelog_types::Branch::LateAssignment.mark_if(task.token != *token);
                if task.token != *token || !is_member || assignee.is_some() != (task.lease == 0) {
                    return None;
                }
                group.version = new_token;
                tidelog_types::Branch::TaskRevocationRequested.mark_if(assignee.is_none());
                match assignee {
                    Some(assignee) => {
                        *task = Task { token: new_token, lease: *assignee, release_requested: false }
                    }
                    None => task.release_requested = true,
                }
                *assignee
            });
            if let Some(lease) = assigned_lease.flatten() {
                let owner = self.leases.get(&lease_key(lease)).map(|lease| lease.owner).unwrap_or_default();
                self.granted.record(task_id(name, *number), new_token, owner);
            }
        }
    }

    /// Releases a task at its holder's request. If the task is no longer held under `held_token`, nothing changes.
    pub(crate) fn release_task(
        &mut self,
        position: Position,
        name: &str,
        task: u32,
        held_token: u64,
    ) -> Outcome {
        if let Some(rejected) = reject_bad_name("group", name) {
            return rejected;
        }
        let version = token_at(position);
        let found = self.groups.update(name.as_bytes(), |group| {
            let is_held = |task: &&mut Task| task.token == held_token && task.lease != 0;
            if let Some(task) = group.tasks.get_mut(task as usize).filter(is_held) {
                (task.lease, task.release_requested) = (0, false);
                group.version = version;
                tidelog_types::Branch::TaskReleased.mark();
            }
        });
        match found {
            Some(()) => Outcome::Done { version },
            None => Outcome::Rejected(format!("there is no group {name:?}")),
        }
    }

    /// Returns the leader's next assignments, as many as fit into one command.
    pub(crate) fn assignments(&self) -> Vec<Assignment> {
        let groups = self.groups.iter_from(b"").filter(|(_, group)| !group.members.is_empty());
        groups
            .flat_map(|(name, group)| {
                balance_tasks(&String::from_utf8_lossy(name), group, self.granted.min_valid())
            })
            .take(ITEMS_MAX)
            .collect()
    }
}

/// Assigns free tasks to the members that have the fewest, and requests releases while one member has at least two more
/// tasks than another. Members whose leases are older than `min_valid_token` get nothing.
fn balance_tasks(name: &str, group: &TaskGroup, min_valid_token: u64) -> Vec<Assignment> {
    let members = group.members.iter().filter(|member| **member >= min_valid_token);
    let mut tasks_by_member: BTreeMap<u64, Vec<(u32, &Task)>> =
        members.map(|member| (*member, Vec::new())).collect();
    let is_held = |task: &Task| task.lease >= min_valid_token.max(1) && !task.release_requested;
    for (number, task) in (0..).zip(&group.tasks).filter(|(_, task)| is_held(task)) {
        tasks_by_member.entry(task.lease).or_default().push((number, task));
    }
    // The members, ordered by their number of tasks.
    let mut loads: BTreeSet<(usize, u64)> =
        tasks_by_member.iter().map(|(member, tasks)| (tasks.len(), *member)).collect();
    let mut assignments = Vec::new();
    let tasks = || (0u32..).zip(&group.tasks);
    let assignment = |number, task: &Task, assignee| Assignment {
        group: name.to_owned(),
        task: number,
        token: task.token,
        assignee,
    };
    // Tasks whose release was already requested count as free.
    for (number, task) in tasks().filter(|(_, task)| task.lease == 0 || task.release_requested) {
        let Some((load, member)) = loads.pop_first() else { break };
        loads.insert((load + 1, member));
        if task.lease == 0 {
            assignments.push(assignment(number, task, Some(member)));
        }
    }
    // Always take from the most loaded member, because otherwise tasks would move between members that already have
    // their share.
    while let (Some((load, member)), Some((max_load, busiest))) =
        (loads.first().copied(), loads.last().copied())
        && max_load >= load + 2
        && let Some((number, task)) = tasks_by_member.get_mut(&busiest).and_then(Vec::pop)
    {
        loads.pop_first();
        loads.pop_last();
        loads.extend([(max_load - 1, busiest), (load + 1, member)]);
        assignments.push(assignment(number, task, None));
    }
    assignments
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index};

    fn at(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    fn join(leases: &mut Leases, index: u64, holder: &str) -> u64 {
        match leases.join(at(index), "jobs".into(), 7, (holder.into(), Default::default()), 1000) {
            Outcome::Granted { lease, .. } => lease,
            other => panic!("{other:?}"),
        }
    }

    /// Applies the leader's assignments until it has none left. Members release every task that they are asked to.
    /// Returns the lease that holds each task, and the number of releases.
    fn settle(leases: &mut Leases, first_index: u64) -> (Vec<u64>, usize) {
        let mut releases = 0;
        for index in first_index.. {
            let assignments = leases.assignments();
            if assignments.is_empty() {
                break;
            }
            leases.assign(at(index), &assignments);
            for release in assignments.iter().filter(|assignments| assignments.assignee.is_none()) {
                releases += 1;
                leases.release_task(at(index), "jobs", release.task, release.token);
            }
        }
        (leases.groups.get(b"jobs").unwrap().tasks.iter().map(|task| task.lease).collect(), releases)
    }

    #[test]
    fn tasks_are_balanced_over_live_members() {
        let mut leases = Leases::default();
        let rejected = leases.join(at(1), "jobs".into(), 0, ("a".into(), Default::default()), 1000);
        assert!(matches!(rejected, Outcome::Rejected(reason) if reason.contains("no such group")));
        let one = join(&mut leases, 2, "a");
        assert_eq!(settle(&mut leases, 10), (vec![one; 7], 0));
        let two = join(&mut leases, 20, "b");
        assert_eq!(join(&mut leases, 21, "b"), two, "joining again returns the same lease");
        let (holders, releases) = settle(&mut leases, 30);
        assert_eq!(
            (holders.iter().filter(|lease| **lease == two).count(), releases),
            (3, 3),
            "only the necessary tasks move"
        );
        let before = holders;
        let three = join(&mut leases, 40, "c");
        let (holders, releases) = settle(&mut leases, 50);
        assert!(
            before.iter().zip(&holders).all(|(before, now)| now == before || *now == three),
            "{before:?} {holders:?}"
        );
        assert_eq!((holders.iter().filter(|lease| **lease == three).count(), releases), (2, 2));
        // The second member stops renewing its lease.
        assert!(leases.end(at(60), two, Some(7)).is_none(), "the renewal count does not match");
        let renewals = leases.leases.get(&lease_key(two)).unwrap().renewals;
        assert!(leases.end(at(60), two, Some(renewals)).is_some());
        let (holders, releases) = settle(&mut leases, 70);
        assert!(!holders.contains(&two) && !holders.contains(&0) && releases == 0, "{holders:?}");
        let rejected = leases.join(at(80), "jobs".into(), 8, ("d".into(), Default::default()), 1000);
        assert!(matches!(rejected, Outcome::Rejected(reason) if reason.contains("has 7 tasks")));
    }

    #[test]
    fn stale_assignment_changes_nothing() {
        let mut leases = Leases::default();
        let one = join(&mut leases, 1, "a");
        let stale = leases.assignments();
        leases.assign(at(2), &stale);
        leases.end(at(3), one, None);
        let two = join(&mut leases, 4, "b");
        let before = leases.clone();
        leases.assign(at(5), &stale);
        assert_eq!(leases, before, "the member has left, and the tasks have new tokens");
        let fresh = leases.assignments();
        leases.assign(at(6), &fresh);
        let before = leases.clone();
        leases.assign(at(7), &fresh);
        assert_eq!(leases, before, "the same assignment was sent twice");
        assert!(
            leases.groups.get(b"jobs").unwrap().tasks.iter().all(|task| (task.lease, task.token) == (two, 6))
        );
        leases.release_task(at(7), "jobs", 0, 2);
        assert_eq!(
            leases.groups.get(b"jobs").unwrap().tasks[0].lease,
            two,
            "the release has the token of an earlier assignment"
        );
    }
}
