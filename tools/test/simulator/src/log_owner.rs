//! Log owners: simulated applications that create, write, trim and delete logs through the production client handles,
//! as a database would.
//!
//! Two owners use the same two log names, so they fence each other's writers and delete logs for which the other still
//! has handles. Each retains its stale handles and continues to use them. A third application of this type only tails
//! the log `default`.
//!
//! The work is written as async tasks. They have no wakers, because every tick polls all of them.

mod actions;
mod compactor;
mod reader;
mod writer;

use crate::checkers::{CheckResult, Checkers, Violation};
use crate::payload::AppendId;
use crate::profile::Profile;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_net::ClientOptions;
use tidelog_net::client::internal::Driver;
use tidelog_net::client::{Client, Error, Log, Partition, RequestError};
use tidelog_sim::{Random, World};
use tidelog_types::{Monotonic, Offset};

/// The id of the first of these applications in the simulated world.
const FIRST_OWNER_ID: u64 = 171;
/// The names of the logs.
const LOG_NAMES: [&str; 2] = ["orders", "users"];
/// The number of log handles that an owner retains. Some of them refer to deleted logs.
const HANDLES_MAX: usize = 4;

/// An operation that an owner completed, or a rejection that it received. Counted for reports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum OwnerEvent {
    Created,
    Recreated,
    Altered,
    Deleted,
    ForceDeleted,
    Moved,
    Trimmed,
    TrimmedInsideBatch,
    TrimBlockedByCursor,
    CursorSet,
    Compacted,
    ReadCompacted,
    Sealed,
    WriterAcquired,
    Written,
    Fenced,
    RejectedBySeal,
    RejectedByDeletion,
    RejectedBySettings,
    Read,
    Tailed,
    TailEnded,
}

impl OwnerEvent {
    /// All events, with their names in reports.
    pub(crate) const ALL: [(OwnerEvent, &'static str); 22] = [
        (OwnerEvent::Created, "logs: created"),
        (OwnerEvent::Recreated, "logs: a name is created again"),
        (OwnerEvent::Altered, "logs: altered"),
        (OwnerEvent::Deleted, "logs: deleted"),
        (OwnerEvent::ForceDeleted, "logs: deleted by force"),
        (OwnerEvent::Moved, "logs: a replica's move is requested"),
        (OwnerEvent::Trimmed, "logs: trimmed"),
        (OwnerEvent::TrimmedInsideBatch, "logs: trimmed inside a batch"),
        (OwnerEvent::TrimBlockedByCursor, "logs: a cursor rejects a trim"),
        (OwnerEvent::CursorSet, "logs: a cursor is set"),
        (OwnerEvent::Compacted, "logs: compacted"),
        (OwnerEvent::ReadCompacted, "logs: reads of a carried set"),
        (OwnerEvent::Sealed, "logs: sealed"),
        (OwnerEvent::WriterAcquired, "writer: acquired"),
        (OwnerEvent::Written, "writer: batches"),
        (OwnerEvent::Fenced, "writer: fenced by another writer"),
        (OwnerEvent::RejectedBySeal, "logs: an append to a sealed log"),
        (OwnerEvent::RejectedByDeletion, "logs: a handle of a deleted log is used"),
        (OwnerEvent::RejectedBySettings, "logs: the settings reject an append"),
        (OwnerEvent::Read, "logs: reads"),
        (OwnerEvent::Tailed, "tails: records"),
        (OwnerEvent::TailEnded, "tails: ended by a seal or a deletion"),
    ];
}

type Task = Pin<Box<dyn Future<Output = ()>>>;
/// A closure that a task has queued, because only `LogOwner::tick` has access to the invariant checkers.
type Check = Box<dyn FnOnce(&mut Checkers) -> CheckResult>;

/// The state that the tasks of one owner share.
struct OwnerState {
    id: u64,
    world: World,
    profile: Profile,
    client: Client,
    random: RefCell<Random>,
    /// One in this many attempts to delete or seal a log is carried out, which determines how long logs live.
    delete_one_in: u64,
    /// The handles, oldest first.
    logs: RefCell<VecDeque<Log>>,
    /// Whether clients in general may send new requests.
    may_send: Cell<bool>,
    /// Whether owners may start new operations.
    may_operate: Cell<bool>,
    /// The number of tasks that are in the middle of their work.
    busy_tasks: Cell<u32>,
    /// The last number that was assigned to an append or a writer.
    last_number: Cell<u64>,
    /// The earliest time at which a sleeping task must be polled again.
    wake_at: Cell<Option<Monotonic>>,
    /// The checks that the tasks have queued, and that the current tick has yet to run.
    checks: RefCell<Vec<Check>>,
    event_counts: RefCell<BTreeMap<OwnerEvent, u64>>,
}

/// One simulated application, with its own client and its async tasks.
pub(crate) struct LogOwner {
    driver: Driver,
    tasks: Vec<Task>,
    state: Rc<OwnerState>,
}

impl LogOwner {
    /// Creates the application that tails the log `default` and the log owners, keyed by their ids.
    pub(crate) fn draw_all(world: &World, profile: &Profile, random: &mut Random) -> BTreeMap<u64, LogOwner> {
        // Use a separate random stream, so that the other draws of the run do not depend on the owners.
        let mut random = Random::new(random.clone().bits() ^ 0x0_1065);
        let delete_one_in = 1 << (2 * random.below(3));
        let mut owners = BTreeMap::new();
        for id in (FIRST_OWNER_ID..=FIRST_OWNER_ID + profile.owners).filter(|_| profile.clients > 0) {
            let mut owner = LogOwner::new(id, world, profile, delete_one_in, Random::new(random.bits()));
            if id == FIRST_OWNER_ID {
                for _ in 0..profile.clients.min(profile.tails) {
                    owner.tasks.push(Box::pin(reader::follow_default(owner.state.clone())));
                }
            } else {
                owner.spawn_loop((10, 150), actions::random_action);
                owner.spawn_loop((20, 400), writer::write);
                owner.spawn_loop((20, 400), reader::follow);
                // A partition with a state machine is never compacted.
                if !profile.state_machines {
                    owner.spawn_loop((100, 1_000), compactor::compact);
                }
            }
            owners.insert(id, owner);
        }
        owners
    }

    fn new(id: u64, world: &World, profile: &Profile, delete_one_in: u64, mut random: Random) -> LogOwner {
        let addresses = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let timeout = Duration::from_millis(random.between((500, 3_000)));
        let options = ClientOptions::new(addresses).cluster("simulated").timeout(timeout);
        let driver = Driver::new(Box::new(world.boot(id)), options);
        let state = OwnerState {
            id,
            world: world.clone(),
            profile: profile.clone(),
            client: driver.client().clone(),
            random: RefCell::new(random),
            delete_one_in,
            logs: RefCell::default(),
            may_send: Cell::default(),
            may_operate: Cell::default(),
            busy_tasks: Cell::default(),
            last_number: Cell::default(),
            wake_at: Cell::default(),
            checks: RefCell::default(),
            event_counts: RefCell::default(),
        };
        LogOwner { driver, tasks: Vec::new(), state: Rc::new(state) }
    }

    /// Adds a task that repeats `work` while owners may operate, with a random pause in the range `pause_ms` before
    /// each round.
    fn spawn_loop(&mut self, pause_ms: (u64, u64), work: impl AsyncFn(&OwnerState) + 'static) {
        let state = self.state.clone();
        self.tasks.push(Box::pin(async move {
            loop {
                state.sleep(pause_ms).await;
                state.wait_for(|state| state.may_operate.get()).await;
                state.busy_tasks.update(|busy| busy + 1);
                work(&state).await;
                state.busy_tasks.update(|busy| busy - 1);
            }
        }));
    }

    /// Acquires the writer of every partition of every existing log and reads the partition, retrying until this
    /// succeeds.
    pub(crate) fn verify_logs(&mut self) {
        let state = self.state.clone();
        state.busy_tasks.update(|busy| busy + 1);
        self.tasks.push(Box::pin(async move {
            writer::verify_partitions(&state).await;
            state.busy_tasks.update(|busy| busy - 1);
        }));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state.busy_tasks.get() == 0
    }

    pub(crate) fn count(&self, event: OwnerEvent) -> u64 {
        self.state.event_counts.borrow().get(&event).copied().unwrap_or(0)
    }

    /// Runs one tick. `may_send` allows new tails of the log `default`. All other operations also require
    /// `may_operate`.
    pub(crate) fn tick(&mut self, may_send: bool, may_operate: bool, checkers: &mut Checkers) -> CheckResult {
        let LogOwner { driver, tasks, state } = self;
        state.may_send.set(may_send);
        state.may_operate.set(may_send && may_operate);
        driver.set_time(state.now());
        let deadline = driver.tick();
        let mut result = Ok(());
        loop {
            state.wake_at.take();
            tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            let checks = state.checks.take();
            if checks.is_empty() {
                break;
            }
            result = checks.into_iter().map(|check| check(checkers)).fold(result, Result::and);
        }
        let immediate_tick_at = driver.has_work().then(|| state.now());
        let timer = state.client.cluster().backend().clock().next_timer();
        state.world.sleep_until(
            state.id,
            [deadline, state.wake_at.get(), timer, immediate_tick_at].into_iter().flatten().min(),
        );
        result
    }
}

impl OwnerState {
    fn now(&self) -> Monotonic {
        self.world.clock(self.id).now
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    fn between(&self, range: (u64, u64)) -> u64 {
        self.random.borrow_mut().between(range)
    }

    fn one_in(&self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        self.random.borrow_mut().pick(items).cloned()
    }

    fn new_append_id(&self, client: u64, number: u64) -> AppendId {
        AppendId { client, number, random: self.random.borrow_mut().bits() }
    }

    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    fn count_event(&self, event: OwnerEvent) {
        *self.event_counts.borrow_mut().entry(event).or_default() += 1;
    }

    /// Picks a random partition of a log, usually through one of the two newest handles.
    fn pick_partition(&self) -> Option<Partition> {
        let logs = self.logs.borrow();
        let candidate_count = if self.one_in(6) { logs.len() } else { logs.len().min(LOG_NAMES.len()) };
        let log = logs.iter().nth_back(self.below(candidate_count.max(1) as u64) as usize)?;
        Some(log.partition(self.below(log.partition_count().into()) as u32))
    }

    /// Retains the handle of a log, replacing an older handle of the same log. Returns true if there was none.
    fn retain_handle(&self, log: Log) -> bool {
        let mut logs = self.logs.borrow_mut();
        let replaced = logs.iter().position(|other| other.id() == log.id()).and_then(|at| logs.remove(at));
        logs.push_back(log);
        if logs.len() > HANDLES_MAX {
            logs.pop_front();
        }
        replaced.is_none()
    }

    /// Runs `check` on the checkers within this tick, and returns its value. If it reports a violation, the task never
    /// resumes.
    async fn check<T: 'static>(
        &self,
        check: impl FnOnce(&mut Checkers) -> Result<T, Violation> + 'static,
    ) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = result.clone();
        self.checks
            .borrow_mut()
            .push(Box::new(move |checkers| check(checkers).map(|value| slot.set(Some(value)))));
        poll_fn(|_| result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Picks a random offset of a partition, which is sometimes below its start or past its end.
    async fn random_offset(&self, partition: &Partition) -> Offset {
        let id = partition.id().0;
        let (start, end) = self
            .check(move |checkers| {
                Ok((
                    checkers.commits_mut().state(id).map_or(0, |state| state.start),
                    checkers.history.acked_end(id),
                ))
            })
            .await;
        Offset(if self.one_in(8) { end } else { self.between((start.saturating_sub(2), end.max(start) + 2)) })
    }

    /// Checks the error of any request to a partition, and counts the rejections that the state of its log causes.
    async fn check_error(&self, partition: u64, error: Error) {
        let Error::Rejected(rejection) = error else { return };
        match rejection {
            RequestError::LogDeleted => self.count_event(OwnerEvent::RejectedByDeletion),
            RequestError::Sealed { .. } => self.count_event(OwnerEvent::RejectedBySeal),
            RequestError::HeldByCursor { .. } => self.count_event(OwnerEvent::TrimBlockedByCursor),
            RequestError::QuotaExceeded { .. } | RequestError::TooLarge { .. } => {
                self.count_event(OwnerEvent::RejectedBySettings)
            }
            _ => {}
        }
        self.check(move |checkers| checkers.check_rejection(partition, &rejection)).await;
    }

    async fn wait_for(&self, condition: impl Fn(&OwnerState) -> bool) {
        poll_fn(|_| if condition(self) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Whether `time` has been reached. If not, schedules a tick for that time.
    fn is_due(&self, time: Monotonic) -> bool {
        let is_due = self.now() >= time;
        if !is_due {
            self.wake_at.update(|wake_at| Some(wake_at.map_or(time, |other| other.min(time))));
        }
        is_due
    }

    /// Draws a time within this range of milliseconds from now.
    fn draw_deadline(&self, range_ms: (u64, u64)) -> Monotonic {
        self.now().after(Duration::from_millis(self.between(range_ms)))
    }

    async fn sleep(&self, range_ms: (u64, u64)) {
        let end = self.draw_deadline(range_ms);
        self.wait_for(|state| state.is_due(end)).await;
    }

    /// Runs `future`, but drops it and returns `None` as soon as `condition` holds.
    async fn cancel_when<T>(
        &self,
        condition: impl Fn(&OwnerState) -> bool,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|cx| if condition(self) { Poll::Ready(None) } else { future.as_mut().poll(cx).map(Some) })
            .await
    }
}
