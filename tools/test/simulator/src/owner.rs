//! Owners: programs that create, write, trim and delete logs through the production handles, as databases do.
//!
//! Two owners share two names, so they take each other's partitions over, and delete logs under each other's handles.
//! Each keeps old handles and goes on using them. A third program of this kind only follows the log `default`.
//!
//! The work is written as asynchronous tasks. They have no wakers: every turn polls them all.

mod keeper;
mod reader;
mod writer;

use crate::checkers::{Checkers, Verdict, Violation};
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
use tidelog_net::client::{Client, Log, Partition};
use tidelog_sim::{Random, World};
use tidelog_types::Monotonic;

/// The id of the first of these programs in the world.
const OWNERS_FROM: u64 = 171;
/// The names of the logs.
const NAMES: [&str; 2] = ["orders", "users"];
/// The number of handles that an owner keeps. Some are of deleted logs.
const HANDLES_MAX: usize = 4;

/// A thing that an owner has done, or was told.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum OwnerEvent {
    Created,
    CreatedAgain,
    Altered,
    Deleted,
    Forced,
    Moved,
    Trimmed,
    TrimmedInside,
    Held,
    CursorSet,
    Sealed,
    TookOver,
    Written,
    Fenced,
    MetSeal,
    MetDeletion,
    MetSettings,
    Read,
    Tailed,
    TailEnded,
}

impl OwnerEvent {
    /// All deeds, with their names in reports.
    pub(crate) const ALL: [(OwnerEvent, &'static str); 20] = [
        (OwnerEvent::Created, "logs: created"),
        (OwnerEvent::CreatedAgain, "logs: a name is created again"),
        (OwnerEvent::Altered, "logs: altered"),
        (OwnerEvent::Deleted, "logs: deleted"),
        (OwnerEvent::Forced, "logs: deleted by force"),
        (OwnerEvent::Moved, "logs: a replica is told to move"),
        (OwnerEvent::Trimmed, "logs: trimmed"),
        (OwnerEvent::TrimmedInside, "logs: trimmed inside a batch"),
        (OwnerEvent::Held, "logs: a cursor refuses a trim"),
        (OwnerEvent::CursorSet, "logs: a cursor is set"),
        (OwnerEvent::Sealed, "logs: sealed"),
        (OwnerEvent::TookOver, "writer: takes over"),
        (OwnerEvent::Written, "writer: batches"),
        (OwnerEvent::Fenced, "writer: fenced by another one"),
        (OwnerEvent::MetSeal, "logs: an append meets a seal"),
        (OwnerEvent::MetDeletion, "logs: an old handle meets a deletion"),
        (OwnerEvent::MetSettings, "logs: the settings refuse an append"),
        (OwnerEvent::Read, "logs: reads"),
        (OwnerEvent::Tailed, "tails: records"),
        (OwnerEvent::TailEnded, "tails: ended by a seal or a deletion"),
    ];
}

type Task = Pin<Box<dyn Future<Output = ()>>>;
type Check = Box<dyn FnOnce(&mut Checkers) -> Verdict>;

/// The state that the tasks of one program share.
struct OwnerState {
    id: u64,
    world: World,
    profile: Profile,
    client: Client,
    random: RefCell<Random>,
    /// One in so many attempts to delete or seal a log is carried out. It sets how long logs live.
    patience: u64,
    /// The handles, oldest first.
    logs: RefCell<VecDeque<Log>>,
    /// Whether clients send new requests, and whether owners do.
    asks: Cell<bool>,
    acts: Cell<bool>,
    /// The number of tasks that are in the middle of their work.
    busy: Cell<u32>,
    /// The last number that was given to an append or a writer.
    number: Cell<u64>,
    /// The earliest end of a sleep.
    alarm: Cell<Option<Monotonic>>,
    checks: RefCell<Vec<Check>>,
    deeds: RefCell<BTreeMap<OwnerEvent, u64>>,
}

/// One program.
pub(crate) struct Owner {
    driver: Driver,
    tasks: Vec<Task>,
    desk: Rc<OwnerState>,
}

impl Owner {
    /// Creates the follower of the log `default` and the owners, by their ids.
    pub(crate) fn draw_all(world: &World, profile: &Profile, random: &mut Random) -> BTreeMap<u64, Owner> {
        let mut random = Random::new(random.clone().bits() ^ 0x0_1065);
        let patience = 1 << (2 * random.below(3));
        let mut all = BTreeMap::new();
        for id in (OWNERS_FROM..=OWNERS_FROM + profile.owners).filter(|_| profile.clients > 0) {
            let mut owner = Owner::new(id, world, profile, patience, Random::new(random.bits()));
            if id == OWNERS_FROM {
                for _ in 0..profile.clients {
                    owner.tasks.push(Box::pin(reader::follow_default(owner.desk.clone())));
                }
            } else {
                owner.repeat((10, 150), keeper::act);
                owner.repeat((20, 400), writer::write);
                owner.repeat((20, 400), reader::follow);
            }
            all.insert(id, owner);
        }
        all
    }

    fn new(id: u64, world: &World, profile: &Profile, patience: u64, mut random: Random) -> Owner {
        let addresses = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let timeout = Duration::from_millis(random.between((500, 3_000)));
        let options = ClientOptions::new(addresses).cluster("simulated").timeout(timeout);
        let driver = Driver::new(Box::new(world.node(id)), options);
        let desk = OwnerState {
            id,
            world: world.clone(),
            profile: profile.clone(),
            client: driver.client().clone(),
            random: RefCell::new(random),
            patience,
            logs: RefCell::default(),
            asks: Cell::default(),
            acts: Cell::default(),
            busy: Cell::default(),
            number: Cell::default(),
            alarm: Cell::default(),
            checks: RefCell::default(),
            deeds: RefCell::default(),
        };
        Owner { driver, tasks: Vec::new(), desk: Rc::new(desk) }
    }

    /// Adds a task that does some work again and again while owners act, with pauses in this range of milliseconds.
    fn repeat(&mut self, pause_ms: (u64, u64), work: impl AsyncFn(&OwnerState) + 'static) {
        let desk = self.desk.clone();
        self.tasks.push(Box::pin(async move {
            loop {
                desk.pause(pause_ms).await;
                desk.wait_for(|desk| desk.acts.get()).await;
                desk.busy.update(|busy| busy + 1);
                work(&desk).await;
                desk.busy.update(|busy| busy - 1);
            }
        }));
    }

    /// Takes over and reads every partition of the logs that exist, however many attempts that needs.
    pub(crate) fn prove(&mut self) {
        let desk = self.desk.clone();
        desk.busy.update(|busy| busy + 1);
        self.tasks.push(Box::pin(async move {
            writer::prove(&desk).await;
            desk.busy.update(|busy| busy - 1);
        }));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.desk.busy.get() == 0
    }

    pub(crate) fn count(&self, deed: OwnerEvent) -> u64 {
        self.desk.deeds.borrow().get(&deed).copied().unwrap_or(0)
    }

    /// Runs one turn. `asks` allows new tails of the log `default`; together with `acts` it allows everything.
    pub(crate) fn turn(&mut self, asks: bool, acts: bool, checkers: &mut Checkers) -> Verdict {
        let Owner { driver, tasks, desk } = self;
        desk.asks.set(asks);
        desk.acts.set(asks && acts);
        driver.set_time(desk.now());
        let (deadline, mut verdict) = (driver.turn(), Ok(()));
        loop {
            desk.alarm.take();
            tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            let checks = desk.checks.take();
            if checks.is_empty() {
                break;
            }
            verdict = checks.into_iter().map(|check| check(checkers)).fold(verdict, Result::and);
        }
        let now = driver.has_work().then(|| desk.now());
        let timer = desk.client.cluster().backend().clock().next_timer();
        desk.world.sleep_until(desk.id, [deadline, desk.alarm.get(), timer, now].into_iter().flatten().min());
        verdict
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

    fn one_in(&self, chances: u64) -> bool {
        self.below(chances) == 0
    }

    fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        self.random.borrow_mut().pick(items).cloned()
    }

    fn ident(&self, client: u64, number: u64) -> AppendId {
        AppendId { client, number, random: self.random.borrow_mut().bits() }
    }

    fn next_number(&self) -> u64 {
        self.number.update(|number| number + 1);
        self.number.get()
    }

    fn count_event(&self, deed: OwnerEvent) {
        *self.deeds.borrow_mut().entry(deed).or_default() += 1;
    }

    /// Picks a partition of a log. Most are of the two newest handles.
    fn partition(&self) -> Option<Partition> {
        let logs = self.logs.borrow();
        let among = if self.one_in(6) { logs.len() } else { logs.len().min(NAMES.len()) };
        let log = logs.iter().nth_back(self.below(among.max(1) as u64) as usize)?;
        Some(log.partition(self.below(log.partition_count().into()) as u32))
    }

    /// Keeps the handle of a log. Returns whether it is the first one of that log.
    fn keep(&self, log: Log) -> bool {
        let mut logs = self.logs.borrow_mut();
        let known = logs.iter().position(|other| other.id() == log.id()).and_then(|at| logs.remove(at));
        logs.push_back(log);
        if logs.len() > HANDLES_MAX {
            logs.pop_front();
        }
        known.is_none()
    }

    /// Lets the checkers judge or tell something, within this turn. After a violation the task goes no further.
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

    async fn wait_for(&self, condition: impl Fn(&OwnerState) -> bool) {
        poll_fn(|_| if condition(self) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Whether the time has come. If not, the program gets a turn then.
    fn has_come(&self, time: Monotonic) -> bool {
        let has_come = self.now() >= time;
        if !has_come {
            self.alarm.update(|alarm| Some(alarm.map_or(time, |other| other.min(time))));
        }
        has_come
    }

    /// Draws a time within this range of milliseconds from now.
    fn soon(&self, ms: (u64, u64)) -> Monotonic {
        self.now().after(Duration::from_millis(self.between(ms)))
    }

    async fn pause(&self, ms: (u64, u64)) {
        let end = self.soon(ms);
        self.wait_for(|desk| desk.has_come(end)).await;
    }

    /// Runs a future, and drops it as soon as the condition holds.
    async fn unless<T>(
        &self,
        condition: impl Fn(&OwnerState) -> bool,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|cx| if condition(self) { Poll::Ready(None) } else { future.as_mut().poll(cx).map(Some) })
            .await
    }
}
