//! [`Client`] is the handle to a client that runs on its own thread.
//!
//! Handles are cheap to clone and can be sent to any thread. Requests reach the client's thread through a queue, with
//! one wake-up per batch. Results come back as futures, or in batches for callers with many requests in flight. A
//! single caller that blocks on its result runs the client's event loop itself, which saves the handoff to that thread.

use crate::Waiting;
use crate::commands::{CommandQueue, WorkerCommand};
use crate::consistent_core::ConsistentCore;
use crate::event_loop::SharedEventLoop;
use crate::leases::LeaseRenewer;
use crate::placement::RoutingStats;
use crate::reads::Target;
use crate::route::ABANDONED_TOTAL_MAX;
use crate::worker::{ClientShared, Worker, WorkerHandle};
use crate::writes::RequestQueue;
use crate::{ClientOptions, ClientRequest, Cluster, ConnectError, Error, Partition, Pending};
use core::time::Duration;
use crossbeam_channel::bounded;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError, Weak};
use tidelog_api::backend::{Clock, EventLoop, SendOptions, send};
use tidelog_io::{BackEnd, BackEndError, BlockingIo, IoOptions, Waker, open_back_end};
use tidelog_protocol::{InvalidReason, NodeStatus, Reply, RequestError};
use tidelog_types::{Address, NodeId, PartitionId, filled};

/// The maximum number of threads in a client.
const THREADS_MAX: usize = 256;
/// The minimum connection capacity of a client thread that uses io_uring.
const RING_CONNECTIONS_MIN: usize = 1024;

/// Returns a handle to the cluster that has nodes at these addresses, each given as `host:port`. One address is enough,
/// because the client discovers the other nodes from it. The client connects on the first request. Use
/// [`Client::connect`] for more options.
///
/// # Errors
/// If no address is given, if an address is invalid, or if the client's thread cannot be started.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog::open(tidelog::config::Config::single(dir.path()).with_network()).wait()?;
/// # let address = node.ready().address.expect("it listens").to_string();
/// use tidelog_client::LogOptions;
/// let cluster = tidelog_client::connect([address])?;
/// let orders = cluster.create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0); // a task: .await
/// let appended = orders.append("two apples").wait()?;
/// assert_eq!(orders.read(appended.offsets).wait()?[0].payload, "two apples");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn connect(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Cluster, Error> {
    let invalid = |reason: String| RequestError::invalid(InvalidReason::Other, reason);
    let parsed: Result<Vec<Address>, _> =
        addresses.into_iter().map(|address| address.as_ref().parse()).collect();
    let addresses = parsed.map_err(|error| invalid(error.to_string()))?;
    if addresses.is_empty() {
        return Err(invalid("no address given: pass the address of at least one node".into()).into());
    }
    let client = Client::connect(ClientOptions::at(addresses));
    Ok(client.map_err(|error| Error::Unavailable { reason: error.to_string() })?.cluster())
}

/// A handle to a client. Clones share the client.
///
/// A request waits up to its timeout for the partition to have a leader, so callers need not wait for one first. The
/// client lives until the last of its handles, logs, partitions and streams is dropped. Dropping never blocks: the
/// client's thread finishes the requests in flight and then exits. Use [`Client::close`] to wait for that.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog::open(tidelog::config::Config::single(dir.path()).with_network()).wait()?;
/// # let address = node.ready().address.expect("it listens");
/// use tidelog_client::{Client, ClientOptions};
/// let client = Client::connect(ClientOptions::new(vec![address]))?;
/// let orders = client.cluster().open_log("default").wait()?.partition_for("orders"); // a task: .await
/// println!("durable on a majority at offsets {}", orders.append("two apples").wait()?.offsets);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<ClientShared>,
    /// The addresses that the client was configured with.
    pub(crate) seeds: Arc<[Address]>,
    in_flight_max: usize,
    /// The timeout of requests that do not set their own.
    timeout: Duration,
}

impl core::fmt::Debug for Client {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Creates a client with the blocking I/O backend, which is well suited to a client thread. It connects on the
    /// first request.
    ///
    /// # Errors
    /// If the backend cannot be opened.
    pub fn connect(options: ClientOptions) -> Result<Client, BackEndError> {
        Client::connect_over(BackEnd::Blocking, options)
    }

    /// Creates a client that uses the given I/O backend. `BackEnd::Uring` needs the `uring` feature of `tidelog-io`.
    ///
    /// # Errors
    /// If the backend cannot be opened.
    pub fn connect_over(back_end: BackEnd, options: ClientOptions) -> Result<Client, BackEndError> {
        let cluster_tag = Arc::default();
        let start = |_| start_worker(back_end, options.clone(), Arc::clone(&cluster_tag));
        let workers = (0..options.threads.clamp(1, THREADS_MAX)).map(start).collect::<Result<_, _>>()?;
        Ok(Client::new(workers, cluster_tag, Clock::default(), &options))
    }

    /// Creates a handle to running workers. The first worker that connects sets `cluster_tag` to a digest of the
    /// cluster's ID, which keeps the others in the same cluster.
    pub(crate) fn new(
        workers: Vec<WorkerHandle>,
        cluster_tag: Arc<OnceLock<u32>>,
        clock: Clock,
        options: &ClientOptions,
    ) -> Client {
        let (renewer, open_logs) = Default::default();
        let shared = Arc::new(ClientShared { workers, cluster_tag, renewer, clock, open_logs });
        Client {
            shared,
            seeds: options.addresses[..].into(),
            in_flight_max: options.in_flight_max,
            timeout: options.timeout,
        }
    }

    /// Drops this handle. If it is the last one, waits until the requests in flight have finished or timed out. Long
    /// polls, and reads that no caller waits for, end immediately.
    pub fn close(mut self) -> Waiting<impl Future<Output = ()> + Unpin> {
        let exits = Arc::get_mut(&mut self.shared).map(ClientShared::take_exits).unwrap_or_default();
        Waiting::new(Box::pin(async {
            for exit in exits {
                _ = exit.await;
            }
        }))
    }

    /// Returns a handle to the same client whose requests use a different timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Locks the reference to this client's lease renewer.
    pub(crate) fn lock_renewer(&self) -> MutexGuard<'_, Weak<LeaseRenewer>> {
        self.shared.renewer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the handle through which the cluster's logs are created and opened.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.shared.clone(), self.timeout)
    }

    /// Short for [`Cluster::partition_by_id`].
    pub fn partition_by_id(&self, id: PartitionId) -> Partition {
        self.cluster().partition_by_id(id)
    }

    /// Short for [`Cluster::request_queue`].
    pub fn request_queue(&self, in_flight_max: usize) -> RequestQueue {
        self.cluster().request_queue(in_flight_max)
    }

    /// Sends any request of the [protocol](crate::wire).
    pub fn request(&self, request: ClientRequest) -> Pending<Reply> {
        self.submit(request, Ok)
    }

    /// Returns a queue for arbitrary requests of the [protocol](crate::wire), with as many in flight as the client's
    /// options allow.
    pub fn raw_queue(&self) -> RequestQueue<Reply> {
        RequestQueue::new(self.shared.clone(), self.in_flight_max, Ok)
    }

    /// Returns the status of a node and of its first partitions. See [`ClientRequest::status`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog::open(tidelog::config::Config::single(dir.path()).with_network()).wait()?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// let status = client.status(tidelog_client::reads::Target::Address(address.into())).wait()?;
    /// for partition in status.partitions {
    ///     println!("{}: {}, committed up to {}", partition.partition, partition.role, partition.high_water);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn status(&self, target: Target) -> Pending<NodeStatus> {
        self.status_from(target, PartitionId(0))
    }

    /// Returns the status of a node and of its partitions, starting at `first`.
    #[doc(hidden)]
    pub fn status_from(&self, target: Target, first: PartitionId) -> Pending<NodeStatus> {
        self.submit(ClientRequest::status_from(target, first), |reply| match reply {
            Reply::Status(status) => Ok(*status),
            _ => Err(Error::unexpected_reply()),
        })
        .read_only()
    }

    /// Queues a request with this handle's default timeout. `map` converts the reply into the result.
    fn submit<T>(&self, request: ClientRequest, map: fn(Reply) -> Result<T, Error>) -> Pending<T> {
        let (request, mut send_options): (_, SendOptions) = request.into();
        send_options.timeout.get_or_insert(self.timeout);
        send(&*self.shared, request, &send_options, map)
    }

    /// Returns the name of the cluster if the client is connected to one of its nodes. Otherwise it starts to connect,
    /// and returns without waiting for the result.
    ///
    /// Requests do not need this, because they connect and retry until they time out. Call it repeatedly to fail early
    /// on a wrong address, or to notice an outage while a tail waits.
    ///
    /// # Errors
    /// If no connection is established. [`ConnectError::is_definite`] tells whether waiting is likely to help.
    ///
    /// # Examples
    /// ```no_run
    /// use tidelog_client::{Client, ClientOptions};
    /// let client = Client::connect(ClientOptions::at(vec!["db1:7101".parse()?]))?;
    /// while let Err(error) = client.check_connection() {
    ///     if !error.is_pending() {
    ///         return Err(error.into()); // cannot connect to db1:7101: connection refused
    ///     }
    ///     std::thread::park_timeout(std::time::Duration::from_millis(10));
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn check_connection(&self) -> Result<String, ConnectError> {
        let results = self.shared.query_workers(WorkerCommand::CheckConnection);
        results.into_iter().reduce(Result::or).unwrap_or(Err(ConnectError { attempts: Vec::new() }))
    }

    /// Returns the routing statistics so far.
    pub fn routing(&self) -> RoutingStats {
        let add = |total: RoutingStats, worker: RoutingStats| RoutingStats {
            map_version: total.map_version.max(worker.map_version),
            redirects: total.redirects + worker.redirects,
        };
        self.shared.query_workers(WorkerCommand::Routing).into_iter().fold(RoutingStats::default(), add)
    }

    /// Returns the nodes of the cluster and their addresses, as far as the client has discovered them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.shared.query_workers(WorkerCommand::Nodes).into_iter().flatten().collect()
    }

    /// Returns a handle to the consistent core.
    ///
    /// # Examples
    /// ```no_run
    /// use tidelog_client::{Client, ClientOptions, NodeId};
    /// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
    /// let core = client.consistent_core();
    /// core.drain(NodeId(2), true).wait()?; // a task: .await
    /// for partition in core.partitions().wait()? {
    ///     println!("partition {} is on {:?}", partition.partition, partition.members.voters);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn consistent_core(&self) -> ConsistentCore {
        ConsistentCore { client: self.clone() }
    }
}

/// Starts one of the client's threads.
fn start_worker(
    back_end: BackEnd,
    options: ClientOptions,
    cluster_tag: Arc<OnceLock<u32>>,
) -> Result<WorkerHandle, BackEndError> {
    // The connection table of the blocking backend grows on demand, but that of an io_uring is allocated up front. It
    // also needs room for connects that the client has given up on but that are still pending in the kernel.
    let ring_connections =
        RING_CONNECTIONS_MIN.max(options.connections_per_node as usize * 8) + ABANDONED_TOTAL_MAX;
    let connections_max =
        u16::try_from(ring_connections).ok().filter(|_| back_end != BackEnd::Blocking).unwrap_or(u16::MAX);
    let io_options = filled!(IoOptions { connections_max, ..IoOptions::small() });
    let commands = Arc::new(CommandQueue::new(&options));
    let worker_commands = Arc::clone(&commands);
    let (started_tx, started_rx) = bounded(1);
    let start_error =
        |message: String| BackEndError::System { operation: "starting the client's thread", message };
    let (exit_guard, exit) = futures_channel::oneshot::channel::<()>();
    let thread = std::thread::Builder::new()
        .name("tidelog-client".into())
        .spawn(move || {
            let _exit_guard = exit_guard;
            let on_started = |wakers| drop(started_tx.send(Ok(wakers)));
            if let Err(error) = run_thread(
                back_end,
                &io_options,
                Worker::new(options, worker_commands, cluster_tag),
                on_started,
            ) {
                drop(started_tx.send(Err(error)));
            }
        })
        .map_err(|e| start_error(e.to_string()))?;
    let (waker, send_waker) = started_rx.recv().unwrap_or_else(|e| Err(start_error(e.to_string())))?;
    Ok(WorkerHandle { commands, waker, send_waker, thread: Some(thread), exit: Some(exit) })
}

/// Runs the client's thread. Once the backend is open, `on_started` gets [`WorkerHandle::waker`] and
/// [`WorkerHandle::send_waker`].
fn run_thread(
    back_end: BackEnd,
    options: &IoOptions,
    mut worker: Worker,
    on_started: impl FnOnce((Waker, Waker)),
) -> Result<(), BackEndError> {
    if back_end == BackEnd::Blocking {
        let event_loop = SharedEventLoop::new(BlockingIo::open(options)?, worker)?;
        on_started((event_loop.interrupt_waker(), event_loop.send_waker()));
        event_loop.serve();
    } else {
        // Only one thread may submit to the ring, so callers cannot run the event loop themselves.
        let mut io = open_back_end(back_end, options)?;
        on_started((io.waker(), io.waker()));
        while worker.serve(io.as_mut()) {}
    }
    Ok(())
}
