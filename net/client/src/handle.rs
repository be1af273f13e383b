//! [`Client`]: a client on a thread of its own.
//!
//! Handles are cheap to clone and can be sent to any thread. Requests travel to the client's thread through a
//! channel, with one wake-up for each batch. Results come back as futures, or in batches for callers with
//! many requests in flight.

use crate::consistent_core::{ConsistentCore, Steps};
use crate::driver::Host;
use crate::leases::Keeper;
use crate::request_queue::RequestQueue;
use crate::reserve::Reserving;
use crate::route::ABANDONED_ALL_MAX;
use crate::tail::Tail;
use crate::worker::{Command, Outcome, Shared, Worker};
use crate::{ClientError, ClientOptions, ClientRequest, Target};
use bytes::Bytes;
use core::future::Future;
use core::ops::RangeBounds;
use core::pin::Pin;
use core::task::{Context, Poll};
use crossbeam_channel::{Sender, bounded, unbounded};
use futures_channel::oneshot;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use tidelog_cluster::{key_hash, share_of};
use tidelog_io::{BackEnd, BackEndError, IoOptions, Waker, open_back_end, wait_on_this_thread};
use tidelog_protocol::tail::From;
use tidelog_protocol::{Appended, Level, NodeStatus, Read, ReadToken, Reply};
use tidelog_types::{
    Address, AppendOptions, Index, NodeId, PartitionId, Position, SessionId, SessionKey, SessionRef, filled,
};

/// A handle to a client. Clones share the client.
///
/// A request waits for the partition to have a leader, up to its time-out, so callers need not wait for one first.
/// Dropping the last handle waits for the requests in flight. The long polls of tails and watches end at once.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
/// # let address = node.ready().address.expect("it listens");
/// use tidelog_client::{Client, ClientOptions, PartitionId};
/// let client = Client::connect(ClientOptions::new(vec![address]))?;
/// let at = client.append(PartitionId(0), "two apples").wait()?; // a task: .await
/// println!("durable on a majority at index {}", at.index);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    in_flight_max: usize,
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
        let abandoned = u32::try_from(ABANDONED_ALL_MAX).unwrap_or(u32::MAX);
        let connections = options.connections_per_node.saturating_mul(8).saturating_add(64 + abandoned);
        let io_options = filled!(IoOptions {
            connections_max: u16::try_from(connections).unwrap_or(u16::MAX),
            ..IoOptions::small()
        });
        let in_flight_max = options.in_flight_max;
        let (commands, inbox) = unbounded();
        let (opened, ready) = bounded(1);
        let system = |what, message: String| BackEndError::System { what, message };
        let thread = std::thread::Builder::new()
            .name("tidelog-client".into())
            .spawn(move || match open_back_end(back_end, &io_options) {
                Ok(io) => {
                    drop(opened.send(Ok(io.waker())));
                    Worker::new(io, options, inbox).run();
                }
                Err(error) => drop(opened.send(Err(error))),
            })
            .map_err(|e| system("starting the client's thread", e.to_string()))?;
        let waker =
            ready.recv().unwrap_or_else(|e| Err(system("starting the client's thread", e.to_string())))?;
        Ok(Client::new(commands, waker, Some(thread), Host::System, in_flight_max))
    }

    pub(crate) fn new(
        commands: Sender<Command>,
        waker: Waker,
        thread: Option<JoinHandle<()>>,
        host: Host,
        in_flight_max: usize,
    ) -> Client {
        let (commands, cluster, partitions) = (Some(commands), OnceLock::new(), OnceLock::new());
        let (queues, keeper) = (AtomicU64::new(0), Mutex::default());
        let shared = Arc::new(Shared { commands, waker, queues, cluster, partitions, thread, keeper, host });
        Client { shared, in_flight_max }
    }

    /// Locks the reference to this client's lease keeper.
    pub(crate) fn keeper(&self) -> MutexGuard<'_, Weak<Keeper>> {
        self.shared.keeper.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. The other methods are short forms of this one.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use std::time::Duration;
    /// use tidelog_client::{ClientRequest, PartitionId};
    /// let append = ClientRequest::append(PartitionId(0), "two apples");
    /// let reply = client.request(append.within(Duration::from_secs(30))).wait()?;
    /// println!("{reply:?}");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn request(&self, request: ClientRequest) -> Pending<Reply> {
        self.pending(request, Ok)
    }

    /// Appends a record. The answer comes once the record is durable on a majority and, on a partition with a
    /// state machine, applied by the leader: then it holds the state machine's result ([`Appended::result`]).
    pub fn append(&self, partition: PartitionId, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.pending(ClientRequest::append(partition, payload), appended)
    }

    /// Appends a record if conditions hold, such as the end of the log or the token of a resource. Otherwise
    /// nothing is appended, and the error names the end of the log or the highest token.
    ///
    /// An append with an expected end is retried when its outcome is unknown, because only one record can follow that
    /// end. The outcome stays unknown if a record is there already, because it may be this one.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{AppendOptions, ClientError, PartitionId, RequestError};
    /// let read = client.append(PartitionId(0), "two apples").wait()?;
    /// let behind_it = AppendOptions::new().expect(read.position);
    /// let first = client.append_with(PartitionId(0), behind_it, "three apples").wait()?;
    /// let second = client.append_with(PartitionId(0), behind_it, "no apples").wait();
    /// assert_eq!(second, Err(ClientError::Refused(RequestError::Mismatch { end: first.position })));
    /// # drop(client);
    /// # node.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_with(
        &self,
        partition: PartitionId,
        options: AppendOptions,
        payload: impl Into<Bytes>,
    ) -> Pending<Appended> {
        self.pending(ClientRequest::append_with(partition, options, payload), appended)
    }

    /// Appends a record at most once, whatever fails meanwhile. A second call with the same session and
    /// sequence finds the record. It gets the result only if the record has not been applied yet.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{PartitionId, Sequence, SessionKey, SessionRef};
    /// let session = client.open_session(PartitionId(0), SessionKey(7)).wait()?;
    /// let first = SessionRef { session, sequence: Sequence(1) };
    /// let at = client.append_once(PartitionId(0), first, "two apples").wait()?;
    /// let again = client.append_once(PartitionId(0), first, "two apples").wait()?;
    /// assert_eq!(again.index, at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_once(
        &self,
        partition: PartitionId,
        session: SessionRef,
        payload: impl Into<Bytes>,
    ) -> Pending<Appended> {
        self.pending(ClientRequest::append_once(partition, session, payload), appended)
    }

    /// Waits for room for one append of up to `bytes`, so that the append does not fail with [`ClientError::Full`].
    /// Each [`Permit`](crate::Permit) is for one record, and callers get them in order of arrival. While callers wait,
    /// appends without a permit fail with [`ClientError::Full`]. The limits are [`ClientOptions::in_flight_bytes_max`]
    /// and [`ClientOptions::in_flight_max`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::PartitionId;
    /// let payload = "two apples";
    /// let permit = client.reserve(payload.len()).wait()?; // a task: .await
    /// permit.append(PartitionId(0), payload).wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reserve(&self, bytes: usize) -> Reserving {
        Reserving::new(Arc::clone(&self.shared), bytes)
    }

    /// Opens a session, or finds the one that is open under `key`: see [`Self::append_once`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{PartitionId, SessionKey};
    /// let session = client.open_session(PartitionId(0), SessionKey(7)).wait()?;
    /// assert_eq!(client.open_session(PartitionId(0), SessionKey(7)).wait()?, session);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_session(&self, partition: PartitionId, key: SessionKey) -> Pending<SessionId> {
        self.pending(ClientRequest::open_session(partition, key), |reply| match reply {
            Reply::SessionOpened { session, .. } => Ok(session),
            _ => Err(mismatched()),
        })
    }

    /// Reads committed records of a range of indexes, at most about 1 MiB at a time: go on at [`Read::next`]
    /// while it is at or below [`Read::high_water`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{Level, PartitionId, Target};
    /// let at = client.append(PartitionId(0), "two apples").wait()?;
    /// let read = client.read(PartitionId(0), at.index.., Level::Linearizable, Target::Leader).wait()?;
    /// assert_eq!(read.records[0].payload, "two apples");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read(
        &self,
        partition: PartitionId,
        range: impl RangeBounds<Index>,
        level: Level,
        target: Target,
    ) -> Pending<Read> {
        self.pending(ClientRequest::read(partition, range, level).at(target), |reply| match reply {
            Reply::Records(records) => Read::try_from(&records).map_err(ClientError::Refused),
            _ => Err(mismatched()),
        })
    }

    /// Changes the members of a partition: see [`ClientRequest::change_members`]. Returns the entry of the
    /// new configuration.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{Index, NodeId, PartitionId, Target};
    /// let replica = &client.status(Target::Address(address.into())).wait()?.partitions[0];
    /// let follows = Index(replica.configuration);
    /// match client.change_members(PartitionId(0), follows, [NodeId(1)], [NodeId(4)]).wait() {
    ///     Ok(entry) => println!("node 4 is a learner since entry {}", entry.index),
    ///     Err(error) => println!("{error}"), // the members of a single node's partitions cannot change
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn change_members(
        &self,
        partition: PartitionId,
        expect: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> Pending<Position> {
        let request = ClientRequest::change_members(partition, expect, voters, learners);
        self.pending(request, |reply| match reply {
            Reply::Reconfigured { position } => Ok(position),
            _ => Err(mismatched()),
        })
    }

    /// Transfers the leadership of a partition to `to`, or to the best-placed voter if `to` is `None`: see
    /// [`ClientRequest::transfer_leadership`]. Returns the new leader.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// match client.transfer_leadership(tidelog_client::PartitionId(0), None).wait() {
    ///     Ok(leader) => println!("node {leader} leads now"),
    ///     Err(error) => println!("{error}"), // a single node has no other voter
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn transfer_leadership(&self, partition: PartitionId, to: Option<NodeId>) -> Pending<NodeId> {
        self.pending(ClientRequest::transfer_leadership(partition, to), |reply| match reply {
            Reply::Transferred { leader, .. } => Ok(leader),
            _ => Err(mismatched()),
        })
    }

    /// The state of a node and of its first partitions: see [`ClientRequest::status`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// let status = client.status(tidelog_client::Target::Address(address.into())).wait()?;
    /// for partition in status.partitions {
    ///     println!("{}: {}, committed up to {}", partition.partition, partition.role, partition.high_water);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn status(&self, target: Target) -> Pending<NodeStatus> {
        self.pending(ClientRequest::status(target), |reply| match reply {
            Reply::Status(status) => Ok(*status),
            _ => Err(mismatched()),
        })
    }

    fn pending<T>(&self, request: ClientRequest, map: Map<T>) -> Pending<T> {
        let (reply, result) = oneshot::channel();
        self.shared.send(Command::One(request, reply));
        Pending::new(result, map)
    }

    /// The partition that a key belongs to: the same one for all programs, embedding ones included. Only the first call may
    /// have to wait, until a node has said how many partitions the cluster has.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// let partition = client.partition_of("orders").wait()?;
    /// client.append(partition, "two apples").wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn partition_of(&self, key: impl AsRef<[u8]>) -> Steps<PartitionId> {
        let (client, hash) = (self.clone(), key_hash(key.as_ref()));
        Steps::new(async move {
            let mut error = None;
            if client.partitions().is_none() {
                // A node reports the number of partitions in its hello, even if it then refuses the read for lack of a
                // replica.
                error = client.read(PartitionId(0), ..Index(1), Level::Local, Target::Leader).await.err();
            }
            let count = client.partitions().ok_or_else(|| error.unwrap_or_else(stopped))?;
            Ok(share_of(hash, count.get()))
        })
    }

    fn partitions(&self) -> Option<NonZeroU64> {
        let known = &self.shared.partitions;
        known.get().copied().or_else(|| {
            self.shared.ask(Command::Partitions).flatten().map(|partitions| *known.get_or_init(|| partitions))
        })
    }

    /// Returns the routing statistics so far.
    pub fn routing(&self) -> crate::Routing {
        self.shared.ask(Command::Routing).unwrap_or_default()
    }

    /// The nodes of the cluster and their addresses, as far as the client has learned them.
    pub fn nodes(&self) -> BTreeMap<NodeId, Address> {
        self.shared.ask(Command::Nodes).unwrap_or_default()
    }

    /// Streams the committed records of a partition from a given start, and then each new record when it is committed.
    ///
    /// The tail continues through fail-overs, restarts and membership changes, without gaps or duplicates. Any replica
    /// can serve it; [`Target::Node`] chooses one. `.await` [`Tail::next`], or iterate: the iterator blocks its thread.
    /// The tail reports once that it has caught up.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{From, PartitionId, TailEvent, Target};
    /// client.append(PartitionId(0), "two apples").wait()?;
    /// for next in client.tail(PartitionId(0), From::First, Target::Leader) { // a task: tail.next().await
    ///     match next? {
    ///         TailEvent::Record(record) => println!("{}: {:?}", record.index, record.payload),
    ///         _ => break, // it has caught up, and would wait for the next record now
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn tail(&self, partition: PartitionId, from: From, target: Target) -> Tail {
        Tail::new(self.clone(), partition, from, target)
    }

    /// Sends a query to the state machine of a partition, in that machine's own format. Any replica can answer, from a
    /// state that is as fresh as `level` requires.
    pub fn query(&self, partition: PartitionId, query: impl Into<Bytes>, level: Level) -> Pending<Bytes> {
        self.pending(ClientRequest::query(partition, query, level), |reply| match reply {
            Reply::Answer { answer } => Ok(answer),
            _ => Err(mismatched()),
        })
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
        ConsistentCore::new(self.clone())
    }

    /// Returns the token of an acknowledged record, or `None` if the client has reached no node yet. A read at
    /// [`Level::Session`] with the token reflects that record, whichever node serves the read.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let node = tidelog_net::open(tidelog::config::Config::single(dir.path()))?;
    /// # let address = node.ready().address.expect("it listens");
    /// # let client = tidelog_client::Client::connect(tidelog_client::ClientOptions::new(vec![address]))?;
    /// use tidelog_client::{Level, NodeId, PartitionId, Target, ReadToken};
    /// let at = client.append(PartitionId(0), "two apples").wait()?;
    /// let token = client.token(PartitionId(0), at.position).expect("it has met a node").to_string();
    /// // Later, perhaps in another program, and on any node:
    /// let level = Level::Session(token.parse::<ReadToken>()?);
    /// let read = client.read(PartitionId(0), at.index.., level, Target::Node(NodeId(1))).wait()?;
    /// assert_eq!(read.records[0].payload, "two apples");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn token(&self, partition: PartitionId, at: Position) -> Option<ReadToken> {
        let known = self.shared.cluster.get().copied();
        let cluster = known.or_else(|| {
            self.shared
                .ask(Command::Cluster)
                .flatten()
                .map(|cluster| *self.shared.cluster.get_or_init(|| cluster))
        });
        cluster.map(|cluster| ReadToken::new(cluster, partition, at))
    }

    /// A queue for many requests of one thread or task: they leave in batches, and their results come back in
    /// batches.
    pub fn request_queue(&self) -> RequestQueue {
        RequestQueue::new(Arc::clone(&self.shared), self.in_flight_max)
    }
}

/// The result of an append.
pub(crate) fn appended(reply: Reply) -> Result<Appended, ClientError> {
    match reply {
        Reply::Appended { position, result } => Ok(Appended::new(position, result)),
        _ => Err(mismatched()),
    }
}

type Map<T> = fn(Reply) -> Result<T, ClientError>;

/// The pending result of a request. It is a future for any executor; [`Pending::wait`] blocks without one.
#[must_use = "a request's outcome is known only by waiting for it"]
pub struct Pending<T> {
    result: oneshot::Receiver<Outcome>,
    map: Map<T>,
}

impl<T> core::fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Pending")
    }
}

impl<T> Pending<T> {
    pub(crate) fn new(result: oneshot::Receiver<Outcome>, map: Map<T>) -> Pending<T> {
        Pending { result, map }
    }

    /// Blocks this thread until the result is available.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub fn wait(mut self) -> Result<T, ClientError> {
        wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx)).unwrap_or_else(|| Err(stopped()))
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, ClientError>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let map = self.map;
        let outcome = Pin::new(&mut self.result).poll(cx);
        outcome.map(|outcome| outcome.unwrap_or_else(|_| Err(stopped())).and_then(map))
    }
}

pub(crate) fn stopped() -> ClientError {
    ClientError::Unknown { why: "the client's thread has ended".into() }
}

fn mismatched() -> ClientError {
    ClientError::Unknown { why: "the node's answer is of another kind than the request".into() }
}
