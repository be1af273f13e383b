//! [`Client`]: a client on a thread of its own.
//!
//! Handles are cheap to clone and can be sent to any thread. Requests travel to the client's thread through a
//! queue, with one wake-up for each batch. Results come back as futures, or in batches for callers with
//! many requests in flight. A lone caller that blocks does the work of that thread itself.

use crate::commands::{Commands, WorkerCommand};
use crate::consistent_core::ConsistentCore;
use crate::leases::LeaseRenewer;
use crate::placement::Routing;
use crate::reads::Target;
use crate::route::ABANDONED_ALL_MAX;
use crate::turns::SharedTurns;
use crate::worker::{ClientShared, Worker, WorkerHandle};
use crate::writes::RequestQueue;
use crate::{ClientOptions, ClientRequest, Cluster, Error, Partition, Pending};
use core::time::Duration;
use crossbeam_channel::bounded;
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError, Weak};
use tidelog_api::backend::{Clock, Turns, Via, send};
use tidelog_io::{BackEnd, BackEndError, BlockingIo, IoOptions, Waker, open_back_end};
use tidelog_protocol::{InvalidReason, NodeStatus, Reply, RequestError};
use tidelog_types::{Address, NodeId, PartitionId, filled};

/// The most threads of a client.
const THREADS_MAX: usize = 256;
/// The connections for which a thread on a ring has room in any case.
const RING_CONNECTIONS: usize = 1024;

/// Returns the cluster that has nodes at these addresses, each as `host:port`. One is enough: the nodes name each
/// other. The client connects on the first request. [`Client::connect`] takes more options.
///
/// # Errors
/// If there is no address, if one is not valid, or if the client's thread cannot be started.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
/// # let address = node.ready().address.expect("it listens").to_string();
/// use tidelog_client::LogOptions;
/// let cluster = tidelog_client::connect([address])?;
/// let orders = cluster.create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0); // a task: .await
/// let at = orders.append("two apples").wait()?;
/// assert_eq!(orders.read(at.offsets).wait()?[0].payload, "two apples");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn connect(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Cluster, Error> {
    let invalid = |why: String| RequestError::invalid(InvalidReason::Other, why);
    let parsed: Result<Vec<Address>, _> =
        addresses.into_iter().map(|address| address.as_ref().parse()).collect();
    let addresses = parsed.map_err(|error| invalid(error.to_string()))?;
    if addresses.is_empty() {
        return Err(invalid("there is no address: name at least one node of the cluster".into()).into());
    }
    let client = Client::connect(ClientOptions::at(addresses));
    Ok(client.map_err(|error| Error::Unavailable { why: error.to_string() })?.cluster())
}

/// A handle to a client. Clones share the client.
///
/// A request waits for the partition to have a leader, up to its time-out, so callers need not wait for one first.
/// The client lives until the last of its handles, logs, partitions and streams is dropped. No drop waits: the client's
/// thread finishes the requests in flight, and then ends. [`Client::close`] waits for that.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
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
    /// The addresses that the options name.
    pub(crate) contacts: Arc<[Address]>,
    in_flight_max: usize,
    /// The time-out of the requests that name none.
    timeout: Duration,
}

impl core::fmt::Debug for Client {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Creates a client with the blocking I/O back-end, which suits a client's thread. It connects on the first
    /// request.
    ///
    /// # Errors
    /// If the back-end cannot be opened.
    pub fn connect(options: ClientOptions) -> Result<Client, BackEndError> {
        Client::connect_over(BackEnd::Blocking, options)
    }

    /// A client over the given back-end. `BackEnd::Uring` needs the feature `uring` of `tidelog-io`.
    ///
    /// # Errors
    /// If the back-end cannot be opened.
    pub fn connect_over(back_end: BackEnd, options: ClientOptions) -> Result<Client, BackEndError> {
        let cluster = Arc::default();
        let start = |_| start_worker(back_end, options.clone(), Arc::clone(&cluster));
        let workers = (0..options.threads.clamp(1, THREADS_MAX)).map(start).collect::<Result<_, _>>()?;
        Ok(Client::new(workers, cluster, Clock::default(), &options))
    }

    pub(crate) fn new(
        workers: Vec<WorkerHandle>,
        cluster: Arc<OnceLock<u32>>,
        clock: Clock,
        options: &ClientOptions,
    ) -> Client {
        let (keeper, open_logs) = Default::default();
        let shared = Arc::new(ClientShared { workers, cluster, keeper, clock, open_logs });
        Client {
            shared,
            contacts: options.addresses[..].into(),
            in_flight_max: options.in_flight_max,
            timeout: options.timeout,
        }
    }

    /// Drops this handle. If it is the last one, blocks until the requests in flight have ended, each within its time-out.
    /// Long polls, and reads that nobody waits for, end at once.
    pub fn close(mut self) {
        Arc::get_mut(&mut self.shared).into_iter().for_each(ClientShared::join);
    }

    /// Returns a handle whose requests have another time-out.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout, ..self.clone() }
    }

    /// Locks the reference to this client's lease keeper.
    pub(crate) fn keeper(&self) -> MutexGuard<'_, Weak<LeaseRenewer>> {
        self.shared.keeper.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The logs of the cluster.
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
        self.pending(request, Ok)
    }

    /// A queue for any requests of the [protocol](crate::wire), as many at a time as the client's options allow.
    pub fn raw_queue(&self) -> RequestQueue<Reply> {
        RequestQueue::new(self.shared.clone(), self.in_flight_max, Ok)
    }

    /// The state of a node and of its first partitions: see [`ClientRequest::status`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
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

    /// The state of a node and of its partitions from `first` on.
    #[doc(hidden)]
    pub fn status_from(&self, target: Target, first: PartitionId) -> Pending<NodeStatus> {
        self.pending(ClientRequest::status_from(target, first), |reply| match reply {
            Reply::Status(status) => Ok(*status),
            _ => Err(Error::mismatched()),
        })
        .without_effect()
    }

    fn pending<T>(&self, request: ClientRequest, map: fn(Reply) -> Result<T, Error>) -> Pending<T> {
        let (request, mut via): (_, Via) = request.into();
        via.timeout.get_or_insert(self.timeout);
        send(&*self.shared, request, &via, map)
    }

    /// Returns the routing statistics so far.
    pub fn routing(&self) -> Routing {
        let add = |all: Routing, one: Routing| Routing {
            map_version: all.map_version.max(one.map_version),
            redirects: all.redirects + one.redirects,
        };
        self.shared.ask(WorkerCommand::Routing).into_iter().fold(Routing::default(), add)
    }

    /// The nodes of the cluster and their addresses, as far as the client has learned them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.shared.ask(WorkerCommand::Nodes).into_iter().flatten().collect()
    }

    /// The consistent core of the cluster: its nodes, and where its partitions are.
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
    cluster: Arc<OnceLock<u32>>,
) -> Result<WorkerHandle, BackEndError> {
    // The table of the blocking back-end grows on demand, but a ring is allocated whole.
    let on_ring = RING_CONNECTIONS.max(options.connections_per_node as usize * 8) + ABANDONED_ALL_MAX;
    let connections_max =
        u16::try_from(on_ring).ok().filter(|_| back_end != BackEnd::Blocking).unwrap_or(u16::MAX);
    let io_options = filled!(IoOptions { connections_max, ..IoOptions::small() });
    let commands = Arc::new(Commands::new());
    let inbox = Arc::clone(&commands);
    let (opened, ready) = bounded(1);
    let failed = |message: String| BackEndError::System { what: "starting the client's thread", message };
    let thread = std::thread::Builder::new()
        .name("tidelog-client".into())
        .spawn(move || {
            let started = |wakers| drop(opened.send(Ok(wakers)));
            if let Err(error) =
                run_thread(back_end, &io_options, Worker::new(options, inbox, cluster), started)
            {
                drop(opened.send(Err(error)));
            }
        })
        .map_err(|e| failed(e.to_string()))?;
    let (waker, sender) = ready.recv().unwrap_or_else(|e| Err(failed(e.to_string())))?;
    Ok(WorkerHandle { commands, waker, sender, thread: Some(thread) })
}

/// Runs the client's thread. `started` gets [`WorkerHandle::waker`] and [`WorkerHandle::sender`].
fn run_thread(
    back_end: BackEnd,
    options: &IoOptions,
    mut worker: Worker,
    started: impl FnOnce((Waker, Waker)),
) -> Result<(), BackEndError> {
    if back_end == BackEnd::Blocking {
        let turns = SharedTurns::new(BlockingIo::open(options)?, worker)?;
        started((turns.interrupter(), turns.sender()));
        turns.serve();
    } else {
        // A ring has one issuer, so no caller can run its turns.
        let mut io = open_back_end(back_end, options)?;
        started((io.waker(), io.waker()));
        while worker.serve(io.as_mut()) {}
    }
    Ok(())
}
