//! [`Membership`]: a program's membership in a group, with the tasks that it holds.

use crate::consistent_core::{ConsistentCore, await_answer};
use crate::coordination::ResourceHeld;
use crate::leases::{Lease, milliseconds};
use crate::{Error, Level, Pending};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_metadata::{Answer, Command, GroupView, Query, task_id};
use tidelog_types::Fence;

/// A task that this program holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldTask {
    /// The task's number in the group, from 0.
    pub number: u32,
    /// The fence for appends that rely on holding the task.
    pub fence: Fence,
}

/// A change of a program's tasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TaskEvent {
    /// The program holds a task from now on.
    Got(HeldTask),
    /// The task was reassigned. Return it with [`Membership::give_back`] as soon as the work allows.
    AskedBack(HeldTask),
    /// The program holds no tasks any more: its lease has expired or was revoked.
    Ended,
}

/// A program's membership in a group: see [`ConsistentCore::join`].
#[derive(Debug)]
pub struct Membership {
    core: ConsistentCore,
    group: String,
    lease: Lease,
    seen: u64,
    /// The held tasks, each with whether it was asked back.
    tasks: BTreeMap<u32, (HeldTask, bool)>,
    /// Tasks that were given back, which the group's state may not show yet.
    given_back: BTreeMap<u32, HeldTask>,
    /// Whether the lease ended early and the group reassigned the tasks.
    ended: bool,
    news: VecDeque<TaskEvent>,
}

impl ConsistentCore {
    /// Joins a group, whose tasks are spread over its members. Each task has one holder at a time, and is reassigned
    /// when its holder has been silent for `time`. In a group with one task, the holder is the group's leader.
    ///
    /// The first program decides how many tasks there are: 1 to 1,024. The others name the same number, or 0.
    ///
    /// # Examples
    /// ```no_run
    /// use std::time::Duration;
    /// use tidelog_client::{Client, ClientOptions, coordination::TaskEvent};
    /// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
    /// let mut part = client.consistent_core().join("index", 16, Duration::from_secs(10)).wait()?;
    /// loop {
    ///     match part.wait_next()? {
    ///         TaskEvent::Got(task) => println!("begin with part {}", task.number),
    ///         TaskEvent::AskedBack(task) => part.give_back(task).wait()?,
    ///         _ => break,
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn join(&self, group: impl Into<String>, tasks: u32, time: Duration) -> Pending<Membership> {
        let (core, group) = (self.clone(), group.into());
        Pending::from_future(async move {
            let (holder, time_ms) = (core.client.shared.random_name(), milliseconds(time));
            let join = Command::Join { group: group.clone(), tasks, holder, time_ms };
            match core.hold(join, time).await? {
                Ok(lease) => Ok(Membership {
                    core,
                    group,
                    lease,
                    seen: 0,
                    tasks: BTreeMap::new(),
                    given_back: BTreeMap::new(),
                    ended: false,
                    news: VecDeque::new(),
                }),
                Err(ResourceHeld { .. }) => Err(Error::mismatched()),
            }
        })
    }

    /// Returns a group with the holders of its tasks, or `None` if there is no such group.
    pub fn group(&self, name: impl Into<String>) -> Pending<Option<GroupView>> {
        self.query(Query::Group { name: name.into(), seen: 0 }, Level::Linearizable, |answer| match answer {
            Answer::Group(group) => Some(group),
            _ => None,
        })
    }
}

impl Membership {
    /// The token of the lease that keeps the tasks, for [`ConsistentCore::revoke`].
    pub fn token(&self) -> u64 {
        self.lease.token()
    }

    /// Returns the minimum time for which the tasks are still held: see [`Lease::left`].
    pub fn left(&self) -> Duration {
        self.lease.left()
    }

    /// Leaves the group: others get the tasks.
    pub fn leave(self) -> Pending<()> {
        self.lease.release()
    }

    /// Returns the tasks that this member holds, as far as it knows.
    pub fn tasks(&self) -> impl Iterator<Item = HeldTask> {
        self.tasks.values().map(|(task, _)| *task)
    }

    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// The call keeps waiting while no node answers: the program holds its tasks until the lease expires by its own
    /// clock.
    ///
    /// # Errors
    /// If the nodes do not understand the query, perhaps because they run another version.
    pub async fn next_event(&mut self) -> Result<TaskEvent, Error> {
        loop {
            if self.ended || self.lease.left().is_zero() {
                self.tasks.clear();
                return Ok(TaskEvent::Ended);
            }
            if let Some(event) = self.news.pop_front() {
                return Ok(event);
            }
            let query = Query::Group { name: self.group.clone(), seen: self.seen };
            match self.lease.while_held(await_answer(&self.core.client, query)).await {
                Some(Ok(Some(Answer::Group(Some(group))))) => self.apply_view(&group),
                // The core has lost the group, and the lease with it.
                Some(Ok(Some(Answer::Group(None)))) => self.ended = true,
                None | Some(Ok(None)) => {}
                Some(Ok(Some(_))) => return Err(Error::mismatched()),
                Some(Err(error)) if error.is_transient() || self.lease.left().is_zero() => {}
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// Blocks this thread until the next event.
    ///
    /// # Errors
    /// See [`Membership::next_event`].
    pub fn wait_next(&mut self) -> Result<TaskEvent, Error> {
        let mut next = core::pin::pin!(self.next_event());
        tidelog_io::wait_on_this_thread(None, |cx| next.as_mut().poll(cx))
            .unwrap_or_else(|| Err(Error::mismatched()))
    }

    /// Turns a new state of the group into events.
    fn apply_view(&mut self, group: &GroupView) {
        self.seen = group.changed;
        for (number, now) in (0..).zip(&group.tasks) {
            if now.lease != self.lease.token() {
                self.given_back.remove(&number);
                self.ended |= self.tasks.remove(&number).is_some();
                continue;
            }
            let fence = Fence { resource: task_id(&self.group, number), token: now.token };
            let task = HeldTask { number, fence };
            if self.given_back.get(&number) == Some(&task) {
                continue;
            }
            let before = self.tasks.insert(number, (task, now.asked_back));
            if before.is_none_or(|(known, _)| known != task) {
                self.news.push_back(TaskEvent::Got(task));
            }
            if now.asked_back && before != Some((task, true)) {
                self.news.push_back(TaskEvent::AskedBack(task));
            }
        }
    }

    /// Gives back a task that the program has stopped working on. The command is retried until the core acknowledges it
    /// or the lease ends.
    pub fn give_back(&mut self, task: HeldTask) -> Pending<()> {
        if self.tasks.remove(&task.number).is_some() {
            self.given_back.insert(task.number, task);
        }
        let (core, group) = (self.core.clone(), self.group.clone());
        let command = Command::GiveBack { group, task: task.number, token: task.fence.token };
        let left = self.lease.watch_left();
        Pending::from_future(async move {
            loop {
                match core.command(command.clone()).await {
                    Err(error) if error.is_transient() && !left().is_zero() => {}
                    done => return done.map(|_| ()),
                }
            }
        })
    }
}
