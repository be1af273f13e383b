//! Task groups: the consistent core assigns a fixed set of numbered tasks to the members of a group, as Kafka assigns
//! partitions to a consumer group. [`Membership`] is an application's membership in such a group, with the tasks that
//! it holds. It lasts as long as a lease that the client renews.

use crate::Waiting;
use crate::consistent_core::{ConsistentCore, long_poll};
use crate::coordination::ResourceHeld;
use crate::leases::{Lease, milliseconds};
use crate::{ConsistencyLevel, Error, Pending};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_metadata::{Command, GroupView, Query, QueryResponse, task_id};
use tidelog_types::Fence;

/// A task that this application holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldTask {
    /// The task's number in the group, from 0.
    pub number: u32,
    /// The fencing token for appends that rely on holding the task. It lets a partition reject the appends of an
    /// earlier holder.
    pub fence: Fence,
}

/// A change in the tasks that are assigned to this application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TaskEvent {
    /// The application holds this task from now on.
    Assigned(HeldTask),
    /// The task was reassigned to another member. Release it with [`Membership::release_task`] as soon as the work
    /// allows.
    ReleaseRequested(HeldTask),
    /// The application no longer holds any tasks, because its lease has expired or was revoked.
    Ended,
}

/// An application's membership in a task group. See [`ConsistentCore::join`].
#[derive(Debug)]
pub struct Membership {
    core: ConsistentCore,
    group: String,
    lease: Lease,
    /// The version of the group's state that `tasks` reflects.
    seen_version: u64,
    /// The held tasks by number, each with a flag that says whether its release was requested.
    tasks: BTreeMap<u32, (HeldTask, bool)>,
    /// Tasks that this member has released, which the group's state may not reflect yet.
    released: BTreeMap<u32, HeldTask>,
    /// Whether the lease ended early and the group reassigned the tasks.
    ended: bool,
    pending_events: VecDeque<TaskEvent>,
}

impl ConsistentCore {
    /// Joins a group, whose tasks are distributed over its members. Each task has one holder at a time, and is
    /// reassigned when its holder has been unreachable for `ttl`. In a group with a single task, the holder acts as the
    /// group's leader.
    ///
    /// The first member sets the number of tasks, from 1 to 1,024. Later members pass the same number, or 0.
    ///
    /// # Examples
    /// ```no_run
    /// use std::time::Duration;
    /// use tidelog_client::{Client, ClientOptions, coordination::TaskEvent};
    /// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
    /// let mut membership = client.consistent_core().join("index", 16, Duration::from_secs(10)).wait()?;
    /// loop {
    ///     match membership.next_event().wait()? {
    ///         TaskEvent::Assigned(task) => println!("start task {}", task.number),
    ///         TaskEvent::ReleaseRequested(task) => membership.release_task(task).wait()?,
    ///         _ => break,
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn join(&self, group: impl Into<String>, tasks: u32, ttl: Duration) -> Pending<Membership> {
        let core = self.clone();
        let group = group.into();
        Pending::from_future(async move {
            let holder = core.client.shared.random_name();
            let ttl_ms = milliseconds(ttl);
            let join = Command::Join { group: group.clone(), tasks, holder, ttl_ms };
            match core.acquire_and_renew(join, ttl).await? {
                Ok(lease) => Ok(Membership {
                    core,
                    group,
                    lease,
                    seen_version: 0,
                    tasks: BTreeMap::new(),
                    released: BTreeMap::new(),
                    ended: false,
                    pending_events: VecDeque::new(),
                }),
                Err(ResourceHeld { .. }) => Err(Error::unexpected_reply()),
            }
        })
    }

    /// Returns a group with the holders of its tasks, or `None` if there is no such group.
    pub fn group(&self, name: impl Into<String>) -> Pending<Option<GroupView>> {
        self.query(
            Query::Group { name: name.into(), seen_version: 0 },
            ConsistencyLevel::Linearizable,
            |response| match response {
                QueryResponse::Group(group) => Some(group),
                _ => None,
            },
        )
    }
}

impl Membership {
    /// Returns the token of the lease under which the tasks are held, for use with [`ConsistentCore::revoke`].
    pub fn token(&self) -> u64 {
        self.lease.token()
    }

    /// Returns the minimum time for which the tasks are still held: see [`Lease::remaining`].
    pub fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    /// Leaves the group, so that the tasks are reassigned to other members.
    pub fn leave(self) -> Pending<()> {
        self.lease.release()
    }

    /// Returns the tasks that this member holds, as far as it knows.
    pub fn tasks(&self) -> impl Iterator<Item = HeldTask> {
        self.tasks.values().map(|(task, _)| *task)
    }

    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// The call keeps waiting while no node responds, because the application holds its tasks until the lease expires
    /// by its own clock.
    ///
    /// # Errors
    /// If the nodes do not understand the query, perhaps because they run another version.
    pub fn next_event(&mut self) -> Waiting<impl Future<Output = Result<TaskEvent, Error>> + Unpin> {
        Waiting::new(Box::pin(self.poll_group()))
    }

    async fn poll_group(&mut self) -> Result<TaskEvent, Error> {
        loop {
            if self.ended || self.lease.remaining().is_zero() {
                self.tasks.clear();
                return Ok(TaskEvent::Ended);
            }
            if let Some(event) = self.pending_events.pop_front() {
                return Ok(event);
            }
            let query = Query::Group { name: self.group.clone(), seen_version: self.seen_version };
            match self.lease.while_held(long_poll(&self.core.client, query)).await {
                Some(Ok(Some(QueryResponse::Group(Some(group))))) => self.apply_view(&group),
                // The core has lost the group, and the lease with it.
                Some(Ok(Some(QueryResponse::Group(None)))) => self.ended = true,
                // The lease has ended, which the next iteration reports, or the long poll found no change.
                None | Some(Ok(None)) => {}
                Some(Ok(Some(_))) => return Err(Error::unexpected_reply()),
                Some(Err(error)) if error.is_transient() || self.lease.remaining().is_zero() => {}
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// Compares a new state of the group with the held tasks, and queues the resulting events.
    fn apply_view(&mut self, group: &GroupView) {
        self.seen_version = group.version;
        for (number, assignment) in (0..).zip(&group.tasks) {
            if assignment.lease != self.lease.token() {
                self.released.remove(&number);
                // Losing a task without having released it means that the lease has ended.
                self.ended |= self.tasks.remove(&number).is_some();
                continue;
            }
            let fence = Fence { resource: task_id(&self.group, number), token: assignment.token };
            let task = HeldTask { number, fence };
            if self.released.get(&number) == Some(&task) {
                continue;
            }
            let previous = self.tasks.insert(number, (task, assignment.release_requested));
            if previous.is_none_or(|(previous_task, _)| previous_task != task) {
                self.pending_events.push_back(TaskEvent::Assigned(task));
            }
            // Report the release request only once.
            if assignment.release_requested && previous != Some((task, true)) {
                self.pending_events.push_back(TaskEvent::ReleaseRequested(task));
            }
        }
    }

    /// Releases a task that the application has stopped working on. The command is retried until the core acknowledges
    /// it or the lease ends.
    pub fn release_task(&mut self, task: HeldTask) -> Pending<()> {
        if self.tasks.remove(&task.number).is_some() {
            self.released.insert(task.number, task);
        }
        let core = self.core.clone();
        let group = self.group.clone();
        let command = Command::ReleaseTask { group, task: task.number, token: task.fence.token };
        let lease_remaining = self.lease.remaining_fn();
        Pending::from_future(async move {
            loop {
                match core.command(command.clone()).await {
                    Err(error) if error.is_transient() && !lease_remaining().is_zero() => {}
                    result => return result.map(|_| ()),
                }
            }
        })
    }
}
