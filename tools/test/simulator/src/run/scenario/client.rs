//! The client of a scenario: the production handle, with tasks in the place of threads.
//!
//! The checkers judge every answer to [`Client::append`], [`Client::read`] and [`Client::tail`].

use crate::checkers::{AwaitedAppend, AwaitedRead, Verdict};
use crate::following::TailChecker;
use crate::payload::{AppendId, IDENT_BYTES};
use crate::run::Run;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_net::client::internal::Driver;
use tidelog_net::client::reads::{Page, Start, TailError, TailEvent};
use tidelog_net::client::wire::Reply;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{Appended, ConsistentCore, Level, Offset, Partition, PartitionId, Pending, Record};
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::World;
use tidelog_types::Monotonic;

/// Panics if a checker objects.
#[track_caller]
pub(super) fn checked(run: &RefCell<Run>, action: impl FnOnce(&mut Run) -> Verdict) {
    let verdict = action(&mut run.borrow_mut());
    if let Err(violation) = verdict {
        panic!("{violation}");
    }
}

/// The text that [`Client::append_with`] put into a record.
pub(super) fn text(record: &Record) -> &str {
    std::str::from_utf8(&record.payload[IDENT_BYTES..]).expect("a scenario appended the record")
}

type Job = Pin<Box<dyn Future<Output = ()>>>;

/// The state that a process shares with the handles to it.
struct Shared {
    id: u64,
    world: World,
    /// Tasks that have not had a turn yet.
    spawned: RefCell<Vec<Job>>,
    /// The earliest end of a sleep.
    alarm: Cell<Option<Monotonic>>,
    appends: Cell<u64>,
}

/// The process of a client. It ends when it is dropped.
pub(super) struct Program {
    driver: Driver,
    tasks: Vec<Job>,
    shared: Rc<Shared>,
}

impl Program {
    pub(super) fn start(id: u64, run: &Rc<RefCell<Run>>, options: ClientOptions) -> (Program, Client) {
        let world = run.borrow().world.clone();
        let driver = Driver::new(Box::new(world.node(id)), options);
        let (spawned, alarm, appends) = Default::default();
        let shared = Rc::new(Shared { id, world, spawned, alarm, appends });
        let client = Client { handle: driver.client().clone(), run: run.clone(), shared: shared.clone() };
        (Program { driver, tasks: Vec::new(), shared }, client)
    }

    pub(super) fn set_time(&self) {
        self.driver.set_time(self.shared.world.clock(self.shared.id).now);
    }

    /// Requests a turn if there are new requests or tasks.
    pub(super) fn wake_if_asked(&self) {
        if self.driver.has_work() || !self.shared.spawned.borrow().is_empty() {
            self.shared.world.wake(self.shared.id);
        }
    }

    pub(super) fn turn(&mut self) {
        let deadline = self.driver.turn();
        // Tasks have no wakers. All are polled again when one has ended, because another one may wait for it.
        loop {
            self.tasks.append(&mut self.shared.spawned.borrow_mut());
            let (before, mut cx) = (self.tasks.len(), Context::from_waker(Waker::noop()));
            self.tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
            if self.tasks.len() == before {
                break;
            }
        }
        let timer = self.driver.client().cluster().backend().clock().next_timer();
        let next = [deadline, timer, self.shared.alarm.take()].into_iter().flatten().min();
        self.shared.world.sleep_until(self.shared.id, next);
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // Tasks hold handles, so they would keep each other alive.
        self.shared.spawned.take();
    }
}

/// A handle to a client. Clones share the client.
#[derive(Clone)]
pub(super) struct Client {
    /// The production handle. Its futures are awaited; a call of `wait` would block for ever.
    pub(super) handle: tidelog_net::Client,
    run: Rc<RefCell<Run>>,
    shared: Rc<Shared>,
}

impl Client {
    pub(super) fn id(&self) -> u64 {
        self.shared.id
    }

    /// Keys, leases, tasks and the partition map.
    pub(super) fn core(&self) -> ConsistentCore {
        self.handle.consistent_core()
    }

    /// The production handle of a partition. The checkers do not judge its answers.
    pub(super) fn partition(&self, id: PartitionId) -> Partition {
        self.handle.partition_by_id(id)
    }

    /// Sends any request.
    pub(super) fn request(&self, request: ClientRequest) -> Pending<Reply> {
        self.handle.request(request)
    }

    /// Sends a plain append.
    pub(super) fn append(&self, partition: PartitionId) -> Task<Result<Appended, Error>> {
        self.append_with(partition, AppendOptions::new(), "")
    }

    /// Sends an append of a record that holds a text. Each call makes another record, so it cannot repeat a sequence.
    pub(super) fn append_with(
        &self,
        partition: PartitionId,
        options: AppendOptions,
        text: &str,
    ) -> Task<Result<Appended, Error>> {
        let number = self.shared.appends.replace(self.shared.appends.get() + 1);
        let ident = AppendId { client: self.id(), number, random: 0 };
        let append = AwaitedAppend {
            session: options.session.map(|at| (at.session.in_log().0, at.sequence.0)),
            expected: options.expected,
            fence: options.fence,
            ..AwaitedAppend::plain(partition.0, ident, &self.run.borrow().checkers.history)
        };
        let payload = [&ident.payload(0), text.as_bytes()].concat();
        let (answer, run) = (self.partition(partition).append_with(options, payload), self.run.clone());
        self.spawn(async move {
            let answer = answer.await;
            checked(&run, |run| match &answer {
                Ok(done) => {
                    let (history, commits) = run.checkers.clients();
                    history.acked(&append, done, commits)
                }
                Err(error) => run.checkers.failed(&append, error),
            });
            answer
        })
    }

    /// Sends a read of the records from an offset on.
    pub(super) fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        level: Level,
        target: Target,
    ) -> Task<Result<Page, Error>> {
        let history = &self.run.borrow().checkers.history;
        let floor = match level {
            Level::Local => 0,
            Level::Stale(most) => {
                history.floor_before(partition.0, most.as_nanos().try_into().unwrap_or(u64::MAX))
            }
            Level::Session(token) => token.position.index.0,
            _ => history.floor(partition.0),
        };
        let (asked_ns, linearizable) = (history.now, level.is_linearizable());
        let reading = AwaitedRead {
            partition: partition.0,
            from: from.into(),
            to: None,
            floor,
            asked_ns,
            linearizable,
        };
        let answer = self.request(ClientRequest::read(partition, from.., level).at(target));
        let run = self.run.clone();
        self.spawn(async move {
            let Reply::Records(records) = answer.await? else {
                panic!("the answer to a read has no records")
            };
            checked(&run, |run| {
                let (history, commits) = run.checkers.clients();
                history.read(&reading, &records, commits)
            });
            Page::try_from(&*records).map_err(Error::Refused)
        })
    }

    /// Tails a partition, and collects all items.
    pub(super) fn tail(
        &self,
        partition: PartitionId,
        from: Start,
        target: Target,
    ) -> Load<Result<TailEvent, TailError>> {
        let mut following = TailChecker::from(partition.0, from, &self.run.borrow().checkers);
        let mut tail = self.partition(partition).at(target).tail(from);
        self.repeat(Duration::ZERO, async move |client| {
            let Some(next) = tail.next().await else { return std::future::pending().await };
            checked(&client.run, |run| following.said(next.clone(), &mut run.checkers).map(drop));
            next
        })
    }

    /// Runs a future in the background, as a thread of the client's process would. It pauses with the process.
    pub(super) fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let result = Rc::new(RefCell::new(None));
        let task = Task(result.clone());
        self.shared.spawned.borrow_mut().push(Box::pin(async move {
            result.replace(Some(future.await));
        }));
        task
    }

    /// Repeats an operation in the background, with a pause after each.
    pub(super) fn repeat<T: 'static, E: 'static>(
        &self,
        pause: Duration,
        mut operation: impl AsyncFnMut(&Client) -> Result<T, E> + 'static,
    ) -> Load<Result<T, E>> {
        let tally =
            Rc::new(Tally { results: RefCell::default(), successes: Cell::new(0), ends: Cell::new(false) });
        let (client, own) = (self.clone(), tally.clone());
        let task = self.spawn(async move {
            while !own.ends.get() {
                let result = operation(&client).await;
                own.successes.set(own.successes.get() + usize::from(result.is_ok()));
                own.results.borrow_mut().push(result);
                client.sleep(pause).await;
            }
        });
        Load { tally, task }
    }

    /// Waits for some time, by the client's clock.
    pub(super) async fn sleep(&self, time: Duration) {
        let Shared { id, world, alarm, .. } = &*self.shared;
        let end = world.clock(*id).now.after(time);
        poll_fn(|_| {
            if world.clock(*id).now >= end {
                return Poll::Ready(());
            }
            alarm.set(Some(alarm.get().map_or(end, |other| other.min(end))));
            Poll::Pending
        })
        .await;
    }
}

/// The result of work in the background. The work goes on whether anybody awaits the result or not.
pub(super) struct Task<T>(Rc<RefCell<Option<T>>>);

impl<T> Task<T> {
    pub(super) fn is_done(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<T> {
        self.0.take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// An operation that a client repeats, and its results.
pub(super) struct Load<T> {
    tally: Rc<Tally<T>>,
    task: Task<()>,
}

struct Tally<T> {
    results: RefCell<Vec<T>>,
    successes: Cell<usize>,
    ends: Cell<bool>,
}

impl<T> Load<T> {
    /// The number of operations that succeeded so far.
    pub(super) fn successes(&self) -> usize {
        self.tally.successes.get()
    }

    /// Takes the results that have come since the last call.
    pub(super) fn take(&self) -> Vec<T> {
        self.tally.results.take()
    }

    /// Begins no further operation. Returns the results once the last operation has ended.
    pub(super) async fn finish(self) -> Vec<T> {
        self.tally.ends.set(true);
        self.task.await;
        self.tally.results.take()
    }
}
