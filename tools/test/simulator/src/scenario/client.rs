//! The client of a scenario: the production client, driven by cooperative tasks instead of threads.
//!
//! The invariant checkers validate every response to [`Client::append`], [`Client::read`] and [`Client::tail`].

use crate::checkers::{AwaitedAppend, AwaitedRead, CheckResult};
use crate::payload::{AppendId, LABEL_BYTES};
use crate::tail_checker::TailChecker;
use crate::testbed::Testbed;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_net::client::internal::Driver;
use tidelog_net::client::reads::{Page, Start, TailError, TailEvent};
use tidelog_net::client::wire::Reply;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{
    Appended, ConsistencyLevel, ConsistentCore, Offset, Partition, PartitionId, Pending, Record,
};
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::World;
use tidelog_testing::internal::Host;
use tidelog_types::Monotonic;

/// Runs `action`, and panics if it returns an invariant violation.
#[track_caller]
pub(super) fn checked(testbed: &RefCell<Testbed>, action: impl FnOnce(&mut Testbed) -> CheckResult) {
    let result = action(&mut testbed.borrow_mut());
    if let Err(violation) = result {
        panic!("{violation}");
    }
}

/// The text that [`Client::append_with`] put into a record.
pub(super) fn text(record: &Record) -> &str {
    std::str::from_utf8(&record.payload[LABEL_BYTES..]).expect("a scenario appended the record")
}

type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

/// The state that a client process shares with its handles.
struct Shared {
    id: u64,
    world: World,
    /// Tasks that have not been polled yet.
    spawned_tasks: RefCell<Vec<BoxedTask>>,
    /// The earliest time at which a sleeping task must wake up.
    wake_at: Cell<Option<Monotonic>>,
    /// The number of appends sent so far, which also numbers them.
    append_count: Cell<u64>,
}

/// The simulated process of a client. Dropping it ends the process.
pub(super) struct ClientProcess {
    driver: Driver,
    tasks: Vec<BoxedTask>,
    shared: Rc<Shared>,
}

impl ClientProcess {
    pub(super) fn start(
        id: u64,
        testbed: &Rc<RefCell<Testbed>>,
        options: ClientOptions,
    ) -> (ClientProcess, Client) {
        let world = testbed.borrow().world.clone();
        let driver = Driver::new(Box::new(world.boot(id)), options);
        let (spawned_tasks, wake_at, append_count) = Default::default();
        let shared = Rc::new(Shared { id, world, spawned_tasks, wake_at, append_count });
        let client =
            Client { handle: driver.client().clone(), testbed: testbed.clone(), shared: shared.clone() };
        (ClientProcess { driver, tasks: Vec::new(), shared }, client)
    }
}

impl Host for ClientProcess {
    type Exit = Infallible;

    fn has_work(&self) -> bool {
        self.driver.has_work() || !self.shared.spawned_tasks.borrow().is_empty()
    }

    fn advance_clock(&self, now: impl FnOnce() -> Monotonic) {
        self.driver.advance_clock(now);
    }

    fn tick(&mut self) -> Result<Option<Monotonic>, Infallible> {
        let deadline = self.driver.tick();
        // Tasks have no wakers. Whenever a task completes, all tasks are polled again, because one may be waiting for
        // it.
        loop {
            self.tasks.append(&mut self.shared.spawned_tasks.borrow_mut());
            let task_count_before = self.tasks.len();
            let mut cx = Context::from_waker(Waker::noop());
            self.tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
            if self.tasks.len() == task_count_before {
                break;
            }
        }
        let timer = self.driver.client().cluster().backend().clock().next_timer();
        Ok([deadline, timer, self.shared.wake_at.take()].into_iter().flatten().min())
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        // Tasks hold handles to the shared state, so they must be dropped to break the reference cycle.
        self.shared.spawned_tasks.take();
    }
}

/// A handle to a client. Clones share the client.
#[derive(Clone)]
pub(super) struct Client {
    /// The production client. Always await its futures, because a call to `wait` would block forever.
    pub(super) handle: tidelog_net::Client,
    testbed: Rc<RefCell<Testbed>>,
    shared: Rc<Shared>,
}

impl Client {
    pub(super) fn id(&self) -> u64 {
        self.shared.id
    }

    /// Returns a handle to the consistent core.
    pub(super) fn core(&self) -> ConsistentCore {
        self.handle.consistent_core()
    }

    /// Returns the production handle of a partition. The checkers do not validate its responses.
    pub(super) fn partition(&self, id: PartitionId) -> Partition {
        self.handle.partition_by_id(id)
    }

    /// Sends an arbitrary request.
    pub(super) fn request(&self, request: ClientRequest) -> Pending<Reply> {
        self.handle.request(request)
    }

    /// Sends a non-idempotent append.
    pub(super) fn append(&self, partition: PartitionId) -> Task<Result<Appended, Error>> {
        self.append_with(partition, AppendOptions::new(), "")
    }

    /// Appends a record that contains `text`. Each call creates a different record, so this method cannot be used to
    /// retry a sequence number.
    pub(super) fn append_with(
        &self,
        partition: PartitionId,
        options: AppendOptions,
        text: &str,
    ) -> Task<Result<Appended, Error>> {
        let number = self.shared.append_count.replace(self.shared.append_count.get() + 1);
        let append_id = AppendId { client: self.id(), number, random: 0 };
        let append = AwaitedAppend {
            session: options.session.map(|at| (at.session.without_recovery_epoch().0, at.sequence.0)),
            expected: options.expected,
            fence: options.fence,
            ..AwaitedAppend::non_idempotent(partition.0, append_id, &self.testbed.borrow().checkers.history)
        };
        let payload = [&append_id.payload(0), text.as_bytes()].concat();
        let response = self.partition(partition).append_with(options, payload);
        let testbed = self.testbed.clone();
        self.spawn(async move {
            let response = response.await;
            checked(&testbed, |testbed| match &response {
                Ok(appended) => {
                    let (history, commits) = testbed.checkers.history_and_commits();
                    history.check_append(&append, appended, commits)
                }
                Err(error) => testbed.checkers.check_append_error(&append, error),
            });
            response
        })
    }

    /// Reads the records from offset `from` onwards.
    pub(super) fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        consistency: ConsistencyLevel,
        target: Target,
    ) -> Task<Result<Page, Error>> {
        let history = &self.testbed.borrow().checkers.history;
        let min_index = match consistency {
            ConsistencyLevel::Local => 0,
            ConsistencyLevel::Stale(staleness_max) => history
                .acked_index_before(partition.0, staleness_max.as_nanos().try_into().unwrap_or(u64::MAX)),
            ConsistencyLevel::Session(token) => token.position.index.0,
            _ => history.acked_index(partition.0),
        };
        let submitted_ns = history.now;
        let linearizable = consistency.is_linearizable();
        let read = AwaitedRead {
            partition: partition.0,
            from: from.into(),
            to: None,
            min_index,
            submitted_ns,
            linearizable,
        };
        let response = self.request(ClientRequest::read(partition, from.., consistency).at(target));
        let testbed = self.testbed.clone();
        self.spawn(async move {
            let Reply::Records(records) = response.await? else {
                panic!("the response to a read has no records")
            };
            checked(&testbed, |testbed| {
                let (history, commits) = testbed.checkers.history_and_commits();
                history.check_read(&read, &records, commits)
            });
            Page::try_from(&*records).map_err(Error::Rejected)
        })
    }

    /// Tails a partition in the background, and collects all events.
    pub(super) fn tail(
        &self,
        partition: PartitionId,
        from: Start,
        target: Target,
    ) -> Load<Result<TailEvent, TailError>> {
        let mut checker = TailChecker::new(partition.0, from, &self.testbed.borrow().checkers);
        let mut tail = self.partition(partition).at(target).tail(from);
        self.repeat(Duration::ZERO, async move |client| {
            let Some(next) = tail.next().await else { return std::future::pending().await };
            checked(&client.testbed, |testbed| {
                checker.check_event(next.clone(), &mut testbed.checkers).map(drop)
            });
            next
        })
    }

    /// Runs a future in the background, like a thread of the client's process. The task is paused whenever the process
    /// is.
    pub(super) fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let result = Rc::new(RefCell::new(None));
        let task = Task(result.clone());
        self.shared.spawned_tasks.borrow_mut().push(Box::pin(async move {
            result.replace(Some(future.await));
        }));
        task
    }

    /// Repeats an operation in the background, with a pause after each attempt.
    pub(super) fn repeat<T: 'static, E: 'static>(
        &self,
        pause: Duration,
        mut operation: impl AsyncFnMut(&Client) -> Result<T, E> + 'static,
    ) -> Load<Result<T, E>> {
        let state = Rc::new(LoadState {
            results: RefCell::default(),
            successes: Cell::new(0),
            stop_requested: Cell::new(false),
        });
        let client = self.clone();
        let task_state = state.clone();
        let task = self.spawn(async move {
            while !task_state.stop_requested.get() {
                let result = operation(&client).await;
                task_state.successes.set(task_state.successes.get() + usize::from(result.is_ok()));
                task_state.results.borrow_mut().push(result);
                client.sleep(pause).await;
            }
        });
        Load { state, task }
    }

    /// Sleeps for `time`, as measured by the client's clock.
    pub(super) async fn sleep(&self, time: Duration) {
        let Shared { id, world, wake_at, .. } = &*self.shared;
        let end = world.clock(*id).now.after(time);
        poll_fn(|_| {
            if world.clock(*id).now >= end {
                return Poll::Ready(());
            }
            wake_at.set(Some(wake_at.get().map_or(end, |other| other.min(end))));
            Poll::Pending
        })
        .await;
    }
}

/// The result of a background task. The task keeps running whether or not the result is awaited.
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
    state: Rc<LoadState<T>>,
    task: Task<()>,
}

struct LoadState<T> {
    results: RefCell<Vec<T>>,
    successes: Cell<usize>,
    stop_requested: Cell<bool>,
}

impl<T> Load<T> {
    /// The number of operations that succeeded so far.
    pub(super) fn successes(&self) -> usize {
        self.state.successes.get()
    }

    /// Takes the results that have arrived since the last call.
    pub(super) fn take(&self) -> Vec<T> {
        self.state.results.take()
    }

    /// Stops starting new operations. Returns the results once the last operation has completed.
    pub(super) async fn finish(self) -> Vec<T> {
        self.state.stop_requested.set(true);
        self.task.await;
        self.state.results.take()
    }
}
