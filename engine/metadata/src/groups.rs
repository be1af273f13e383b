//! Groups of tasks: work that is spread over the live programs.
//!
//! A program joins a group with one lease, and the core's leader assigns it some of the group's tasks. If its lease
//! ends, others get them. If another program joins, the leader asks for as few tasks back as are needed to balance the
//! loads. A task is reassigned only after its holder has given it back. A group with one task elects a leader.
//!
//! Every task is a resource with tokens of its own: see [`crate::leases`].

use crate::command::{ITEMS_MAX, Outcome};
use crate::leases::{
    Claim, Leases, free_key, key, member, refuse_bad_ttl, resource_id, task_id, token, unusable,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::Position;

/// Most tasks of a group, and most members.
pub const TASKS_MAX: u32 = 1024;

/// Part of the work of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Task {
    /// The token of the task's last assignment, or 0 if it was never assigned.
    pub token: u64,
    /// The lease of the member that holds the task, or 0 if it is free.
    pub lease: u64,
    /// Whether the holder was asked to give the task back.
    pub asked_back: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TaskGroup {
    /// The token of the last change.
    pub(crate) changed: u64,
    pub(crate) tasks: Vec<Task>,
    /// The leases of its members, in ascending order.
    pub(crate) members: Vec<u64>,
}

impl TaskGroup {
    /// Removes a member, and returns the number of remaining members.
    pub(crate) fn leave(&mut self, lease: u64, changed: u64) -> usize {
        self.members.retain(|member| *member != lease);
        for task in self.tasks.iter_mut().filter(|task| task.lease == lease) {
            (task.lease, task.asked_back) = (0, false);
        }
        self.changed = changed;
        self.members.len()
    }
}

/// A decision of the core's leader about a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The group.
    pub group: String,
    /// The number of the task in it.
    pub task: u32,
    /// The token that the task had when this was decided.
    pub token: u64,
    /// The lease of the member that gets the task. `None` asks the holder to give it back.
    pub to: Option<u64>,
}

impl Leases {
    /// Adds a program to a group, which is created with its first member. `tasks` is 0 if the program does not know
    /// their number.
    pub(crate) fn join(
        &mut self,
        at: Position,
        name: String,
        tasks: u32,
        (holder, owner): (String, tidelog_types::PrincipalId),
        time_ms: u32,
    ) -> Outcome {
        if let Some(refused) = unusable("group", &name).or_else(|| refuse_bad_ttl(time_ms)) {
            return refused;
        }
        let claim = Claim::Group(name.clone());
        let (resource, member) = (resource_id(&name), member(&name, &holder));
        let (new, freed) = match self.groups.get(name.as_bytes()) {
            Some(group) => {
                let has = group.tasks.len();
                if tasks != 0 && tasks as usize != has {
                    return Outcome::Refused(format!("the group has {has} tasks, and keeps that number"));
                }
                if let Some(id) = self.members.get(&member).copied() {
                    self.leases.change(&key(id), |lease| lease.keep(self.seconds, time_ms));
                    return Outcome::Granted { lease: id, resource };
                }
                if group.members.len() >= TASKS_MAX as usize {
                    return Outcome::Refused(format!("a group has at most {TASKS_MAX} members"));
                }
                (0, group.members.is_empty().then_some(group.changed))
            }
            None if !(1..=TASKS_MAX).contains(&tasks) => {
                return Outcome::Refused(format!(
                    "there is no such group: a new one has 1 to {TASKS_MAX} tasks"
                ));
            }
            None => (tasks.into(), None),
        };
        let id = match self.add(at, claim.clone(), (holder, owner), time_ms, new) {
            Ok(id) => id,
            Err(refused) => return refused,
        };
        if let Some(changed) = freed {
            self.free.remove(&free_key(changed, &claim));
        }
        self.held.count(self.holding(&claim), -1);
        let name = name.into_bytes();
        if new > 0 {
            let tasks = vec![Task::default(); tasks as usize];
            self.groups.insert(name.clone(), TaskGroup { changed: id, tasks, members: vec![] });
        }
        self.members.insert(member, id);
        self.groups.change(&name, |group| {
            group.members.push(id);
            group.changed = id;
        });
        self.held.count(self.holding(&claim), 1);
        Outcome::Granted { lease: id, resource }
    }

    /// Applies the leader's assignments, except for tasks that have changed since it decided.
    pub(crate) fn assign(&mut self, at: Position, all: &[Assignment]) {
        let new = token(at);
        for Assignment { group: name, task: number, token, to } in all {
            let given = self.groups.change(name.as_bytes(), |group| {
                let is_member = to.is_none_or(|to| group.members.binary_search(&to).is_ok());
                let task = group.tasks.get_mut(*number as usize)?;
                tidelog_types::Branch::LateAssignment.mark_if(task.token != *token);
                if task.token != *token || !is_member || to.is_some() != (task.lease == 0) {
                    return None;
                }
                group.changed = new;
                tidelog_types::Branch::TaskAskedBack.mark_if(to.is_none());
                match to {
                    Some(to) => *task = Task { token: new, lease: *to, asked_back: false },
                    None => task.asked_back = true,
                }
                *to
            });
            if let Some(lease) = given.flatten() {
                let owner = self.leases.get(&key(lease)).map(|lease| lease.owner).unwrap_or_default();
                self.granted.note(task_id(name, *number), new, owner);
            }
        }
    }

    /// A member gives a task back. If nobody holds the task under this token any more, nothing changes.
    pub(crate) fn give_back(&mut self, at: Position, name: &str, task: u32, held: u64) -> Outcome {
        if let Some(refused) = unusable("group", name) {
            return refused;
        }
        let changed = token(at);
        let found = self.groups.change(name.as_bytes(), |group| {
            let is_held = |task: &&mut Task| task.token == held && task.lease != 0;
            if let Some(task) = group.tasks.get_mut(task as usize).filter(is_held) {
                (task.lease, task.asked_back) = (0, false);
                group.changed = changed;
                tidelog_types::Branch::TaskGivenBack.mark();
            }
        });
        match found {
            Some(()) => Outcome::Done { version: changed },
            None => Outcome::Refused(format!("there is no group {name:?}")),
        }
    }

    /// Returns the leader's next assignments, as many as fit into one command.
    pub(crate) fn assignments(&self) -> Vec<Assignment> {
        let groups = self.groups.from(b"").filter(|(_, group)| !group.members.is_empty());
        groups
            .flat_map(|(name, group)| spread(&String::from_utf8_lossy(name), group, self.granted.since()))
            .take(ITEMS_MAX)
            .collect()
    }
}

/// Gives free tasks to the members that have the fewest, and asks for tasks back while one member has two more than another.
/// Members whose leases are older than `since` get nothing.
fn spread(name: &str, group: &TaskGroup, since: u64) -> Vec<Assignment> {
    let members = group.members.iter().filter(|member| **member >= since);
    let mut held: BTreeMap<u64, Vec<(u32, &Task)>> = members.map(|member| (*member, Vec::new())).collect();
    let is_held = |task: &Task| task.lease >= since.max(1) && !task.asked_back;
    for (number, task) in (0..).zip(&group.tasks).filter(|(_, task)| is_held(task)) {
        held.entry(task.lease).or_default().push((number, task));
    }
    // Members in the order of their loads.
    let mut loads: BTreeSet<(usize, u64)> =
        held.iter().map(|(member, tasks)| (tasks.len(), *member)).collect();
    let mut decided = Vec::new();
    let tasks = || (0u32..).zip(&group.tasks);
    let assignment =
        |number, task: &Task, to| Assignment { group: name.to_owned(), task: number, token: task.token, to };
    // Tasks that were asked back count as free.
    for (number, task) in tasks().filter(|(_, task)| task.lease == 0 || task.asked_back) {
        let Some((load, member)) = loads.pop_first() else { break };
        loads.insert((load + 1, member));
        if task.lease == 0 {
            decided.push(assignment(number, task, Some(member)));
        }
    }
    // Always take from the most loaded member. Otherwise tasks would move between members that have enough.
    while let (Some((load, member)), Some((has, most))) = (loads.first().copied(), loads.last().copied())
        && has >= load + 2
        && let Some((number, task)) = held.get_mut(&most).and_then(Vec::pop)
    {
        loads.pop_first();
        loads.pop_last();
        loads.extend([(has - 1, most), (load + 1, member)]);
        decided.push(assignment(number, task, None));
    }
    decided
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

    /// Lets the leader decide until it has nothing to do. Members give back what they are asked for.
    fn settle(leases: &mut Leases, from: u64) -> (Vec<u64>, usize) {
        let mut asked = 0;
        for index in from.. {
            let decided = leases.assignments();
            if decided.is_empty() {
                break;
            }
            leases.assign(at(index), &decided);
            for back in decided.iter().filter(|decided| decided.to.is_none()) {
                asked += 1;
                leases.give_back(at(index), "jobs", back.task, back.token);
            }
        }
        (leases.groups.get(b"jobs").unwrap().tasks.iter().map(|task| task.lease).collect(), asked)
    }

    #[test]
    fn tasks_are_spread_over_those_who_are_there() {
        let mut leases = Leases::default();
        let refused = leases.join(at(1), "jobs".into(), 0, ("a".into(), Default::default()), 1000);
        assert!(matches!(refused, Outcome::Refused(why) if why.contains("no such group")));
        let one = join(&mut leases, 2, "a");
        assert_eq!(settle(&mut leases, 10), (vec![one; 7], 0));
        let two = join(&mut leases, 20, "b");
        assert_eq!(join(&mut leases, 21, "b"), two, "a member that asks again is the same");
        let (held, asked) = settle(&mut leases, 30);
        assert_eq!(
            (held.iter().filter(|lease| **lease == two).count(), asked),
            (3, 3),
            "no more than needed move"
        );
        let before = held;
        let three = join(&mut leases, 40, "c");
        let (held, asked) = settle(&mut leases, 50);
        assert!(
            before.iter().zip(&held).all(|(before, now)| now == before || *now == three),
            "{before:?} {held:?}"
        );
        assert_eq!((held.iter().filter(|lease| **lease == three).count(), asked), (2, 2));
        // The second member is silent.
        assert!(leases.end(at(60), two, Some(7)).is_none(), "it was kept once more");
        let kept = leases.leases.get(&key(two)).unwrap().kept;
        assert!(leases.end(at(60), two, Some(kept)).is_some());
        let (held, asked) = settle(&mut leases, 70);
        assert!(!held.contains(&two) && !held.contains(&0) && asked == 0, "{held:?}");
        let refused = leases.join(at(80), "jobs".into(), 8, ("d".into(), Default::default()), 1000);
        assert!(matches!(refused, Outcome::Refused(why) if why.contains("has 7 tasks")));
    }

    #[test]
    fn a_late_decision_changes_nothing() {
        let mut leases = Leases::default();
        let one = join(&mut leases, 1, "a");
        let late = leases.assignments();
        leases.assign(at(2), &late);
        leases.end(at(3), one, None);
        let two = join(&mut leases, 4, "b");
        let before = leases.clone();
        leases.assign(at(5), &late);
        assert_eq!(leases, before, "the member is gone, and the tasks have other tokens");
        let new = leases.assignments();
        leases.assign(at(6), &new);
        let before = leases.clone();
        leases.assign(at(7), &new);
        assert_eq!(leases, before, "the same decision was sent twice");
        assert!(
            leases.groups.get(b"jobs").unwrap().tasks.iter().all(|task| (task.lease, task.token) == (two, 6))
        );
        leases.give_back(at(7), "jobs", 0, 2);
        assert_eq!(
            leases.groups.get(b"jobs").unwrap().tasks[0].lease,
            two,
            "an earlier holding was given back"
        );
    }
}
