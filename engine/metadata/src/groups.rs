//! Task groups: a fixed set of tasks that is distributed over the live applications.
//!
//! An application joins a group with one lease, and the consistent core's leader assigns it some of the group's tasks.
//! If its lease ends, the tasks go to other members. If another application joins, the leader asks the members to
//! release as few tasks as are needed to balance the load. A task is reassigned only after its holder has released it.
//! A group with a single task acts as a leader election.
//!
//! Every task is a resource with its own fencing tokens: see [`crate::leases`].

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
    /// The position of the log entry that last changed the group, encoded like a fencing token.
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

/// Assigns free tasks to the members that have the fewest, and requests releases while one member has at least two more
/// tasks than another. Members whose lease ids are below `min_valid_token` get nothing, because a forced recovery of
/// the core has invalidated their leases.
pub(crate) fn balance_tasks(name: &str, group: &TaskGroup, min_valid_token: u64) -> Vec<Assignment> {
    let members = group.members.iter().filter(|member| **member >= min_valid_token);
    let mut tasks_by_member: BTreeMap<u64, Vec<(u32, &Task)>> =
        members.map(|member| (*member, Vec::new())).collect();
    // The bound is at least 1, because lease 0 marks a free task.
    let is_held = |task: &Task| task.lease >= min_valid_token.max(1) && !task.release_requested;
    for (number, task) in (0..).zip(&group.tasks).filter(|(_, task)| is_held(task)) {
        tasks_by_member.entry(task.lease).or_default().push((number, task));
    }
    // Each member's number of tasks and its lease id, least loaded first.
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
    while let (Some((min_load, idlest_member)), Some((max_load, busiest_member))) =
        (loads.first().copied(), loads.last().copied())
        && max_load >= min_load + 2
        && let Some((number, task)) = tasks_by_member.get_mut(&busiest_member).and_then(Vec::pop)
    {
        loads.pop_first();
        loads.pop_last();
        loads.extend([(max_load - 1, busiest_member), (min_load + 1, idlest_member)]);
        assignments.push(assignment(number, task, None));
    }
    assignments
}
