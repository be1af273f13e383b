//! The commands for [task groups](crate::groups): applications join a group, and its tasks are assigned and released.

use super::{Leases, free_key, lease_key, member_key, reject_bad_name, reject_bad_ttl};
use crate::claim::{Claim, resource_id, task_id};
use crate::command::ITEMS_MAX;
use crate::epoch::token_at;
use crate::groups::{Assignment, TASKS_MAX, Task, TaskGroup, balance_tasks};
use crate::outcome::Outcome;
use tidelog_types::Position;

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
        let resource = resource_id(&name);
        let membership_key = member_key(&name, &holder);
        // Each task of a new group counts as a new resource. An existing group without members is a candidate for
        // eviction, and `free_since` is then the version under which it is listed in `self.free`.
        let (new_resources, free_since) = match self.groups.get(name.as_bytes()) {
            Some(group) => {
                let task_count = group.tasks.len();
                if tasks != 0 && tasks as usize != task_count {
                    return Outcome::Rejected(format!(
                        "the task group has {task_count} tasks, and that number cannot be changed"
                    ));
                }
                if let Some(id) = self.members.get(&membership_key).copied() {
                    self.leases.update(&lease_key(id), |lease| lease.renew(self.clock, ttl_ms));
                    return Outcome::Granted { lease: id, resource };
                }
                if group.members.len() >= TASKS_MAX as usize {
                    return Outcome::Rejected(format!("a task group can have at most {TASKS_MAX} members"));
                }
                (0, group.members.is_empty().then_some(group.version))
            }
            None if !(1..=TASKS_MAX).contains(&tasks) => {
                return Outcome::Rejected(format!(
                    "the task group does not exist: to create it, specify 1 to {TASKS_MAX} tasks"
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
        // Subtract the group's usage before its members change, and add it again afterwards.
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
                // An assignment needs a free task, and a release request needs a task that is held.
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
        let group_found = self.groups.update(name.as_bytes(), |group| {
            let is_held = |task: &&mut Task| task.token == held_token && task.lease != 0;
            if let Some(task) = group.tasks.get_mut(task as usize).filter(is_held) {
                (task.lease, task.release_requested) = (0, false);
                group.version = version;
                tidelog_types::Branch::TaskReleased.mark();
            }
        });
        match group_found {
            Some(()) => Outcome::Done { version },
            None => Outcome::Rejected(format!("the task group {name:?} does not exist")),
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

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index};

    fn at(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    /// Joins the group `jobs`, which has 7 tasks, with a TTL of 1000 ms. Returns the lease id.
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
            for release in assignments.iter().filter(|assignment| assignment.assignee.is_none()) {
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
        assert!(
            matches!(rejected, Outcome::Rejected(reason) if reason.contains("the task group does not exist"))
        );
        let lease_a = join(&mut leases, 2, "a");
        assert_eq!(settle(&mut leases, 10), (vec![lease_a; 7], 0));
        let lease_b = join(&mut leases, 20, "b");
        assert_eq!(join(&mut leases, 21, "b"), lease_b, "joining again returns the same lease");
        let (holders, releases) = settle(&mut leases, 30);
        assert_eq!(
            (holders.iter().filter(|lease| **lease == lease_b).count(), releases),
            (3, 3),
            "only the necessary tasks move"
        );
        let old_holders = holders;
        let lease_c = join(&mut leases, 40, "c");
        let (holders, releases) = settle(&mut leases, 50);
        assert!(
            old_holders.iter().zip(&holders).all(|(old, new)| new == old || *new == lease_c),
            "{old_holders:?} {holders:?}"
        );
        assert_eq!((holders.iter().filter(|lease| **lease == lease_c).count(), releases), (2, 2));
        // The second member stops renewing its lease.
        assert!(leases.end(at(60), lease_b, Some(7)).is_none(), "the renewal count does not match");
        let renewals = leases.leases.get(&lease_key(lease_b)).unwrap().renewals;
        assert!(leases.end(at(60), lease_b, Some(renewals)).is_some());
        let (holders, releases) = settle(&mut leases, 70);
        assert!(!holders.contains(&lease_b) && !holders.contains(&0) && releases == 0, "{holders:?}");
        let rejected = leases.join(at(80), "jobs".into(), 8, ("d".into(), Default::default()), 1000);
        assert!(matches!(rejected, Outcome::Rejected(reason) if reason.contains("has 7 tasks")));
    }

    #[test]
    fn stale_assignment_changes_nothing() {
        let mut leases = Leases::default();
        let lease_a = join(&mut leases, 1, "a");
        let stale_assignments = leases.assignments();
        leases.assign(at(2), &stale_assignments);
        leases.end(at(3), lease_a, None);
        let lease_b = join(&mut leases, 4, "b");
        let leases_before = leases.clone();
        leases.assign(at(5), &stale_assignments);
        assert_eq!(leases, leases_before, "the member has left, and the tasks have new tokens");
        let fresh_assignments = leases.assignments();
        leases.assign(at(6), &fresh_assignments);
        let leases_before = leases.clone();
        leases.assign(at(7), &fresh_assignments);
        assert_eq!(leases, leases_before, "the same assignment was sent twice");
        assert!(
            leases
                .groups
                .get(b"jobs")
                .unwrap()
                .tasks
                .iter()
                .all(|task| (task.lease, task.token) == (lease_b, 6))
        );
        // A token is the index of the assigning entry: 6 for the current assignment, and 2 for the first.
        leases.release_task(at(7), "jobs", 0, 2);
        assert_eq!(
            leases.groups.get(b"jobs").unwrap().tasks[0].lease,
            lease_b,
            "the release has the token of an earlier assignment"
        );
    }
}
