//! [`Partition`]: the handle to one log of the cluster, to append to and to read from.

use crate::api::change::LeaderKnown;
use crate::api::engine::Shared;
use crate::api::tail::Tail;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::machine::{Detached, MachineOrder, Moving};
use crate::mailbox::marks::{Leadership, Marks, SharedMarks};
use crate::mailbox::pending::{Pending, appended, mismatched};
use crate::mailbox::pin::{Pin, PinFor};
use crate::mailbox::reserve::Reserving;
use crate::request::tail::From;
use crate::request::{
    Appended, Level, Read, ReadToken, Reply, Request, RequestError, Response, Until, WaitPolicy, index_bounds,
};
use bytes::Bytes;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{AppendOptions, Index, NodeId, PartitionId, Position, SessionId, SessionKey, SessionRef};

/// The longest time for which a read waits until this node's log is fresh enough.
pub(super) const READ_TIME: Duration = Duration::from_secs(30);

/// One log of the cluster: a handle, cheap to clone, usable from any thread. It does not keep the
/// [`Engine`](crate::Engine) open.
#[derive(Clone, Debug)]
pub struct Partition {
    id: PartitionId,
    shared: Arc<Shared>,
    marks: Arc<SharedMarks>,
}

impl Partition {
    pub(crate) fn of(shared: &Arc<Shared>, id: PartitionId) -> Option<Partition> {
        let marks = Arc::clone(shared.marks.get(&id)?);
        Some(Partition { id, shared: Arc::clone(shared), marks })
    }

    fn inbox(&self) -> &Inbox {
        self.shared.inboxes.of(self.id)
    }

    /// The number of the partition.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Appends one record. The answer comes when it is durable on a quorum and, on a partition with a state
    /// machine, applied on this node: then it holds the state machine's result ([`Appended::result`]).
    ///
    /// The error says what to do. After [`RequestError::NotLeader`], ask another node. After [`RequestError::Busy`],
    /// retry later. After [`RequestError::Unknown`], the record may or may not be in the log.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// let at = orders.append("two apples").wait()?; // a task: .await
    /// assert!(orders.marks().high_water >= at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append(&self, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.append_with(AppendOptions::new(), payload)
    }

    /// Queries the partition's state machine on this node ([`StateMachine::query`](crate::StateMachine::query)). The
    /// state is as fresh as `level` says.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// use tidelog::{Engine, Level, StateMachine, config::Config};
    /// let counter = |_partition| Some(Box::new(Counter(0)) as Box<dyn StateMachine>);
    /// let engine = Engine::open_with(Config::single(dir.path()), Box::new(counter))?;
    /// let orders = engine.partition(b"orders");
    /// orders.append("two apples").wait()?;
    /// assert_eq!(orders.query("count", Level::Linearizable).wait()?, "1");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn query(&self, query: impl Into<Bytes>, level: Level) -> Pending<Bytes> {
        let wait_policy = WaitPolicy { time: READ_TIME, until: Until::Applied };
        let request = Request::Query { partition: self.id, level, wait_policy, query: query.into() };
        let answer = |response: Response| match response? {
            Reply::Answer { answer } => Ok(answer),
            _ => Err(mismatched()),
        };
        Pending::new(self.inbox().request(request), answer).without_effect()
    }

    /// Appends one record at most once under (session, sequence). A retry gets the position of the first try,
    /// and its result only if this node has not applied the entry yet.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Sequence, SessionKey, SessionRef};
    /// let session = orders.open_session(SessionKey(7)).wait()?;
    /// let first = SessionRef { session, sequence: Sequence(1) };
    /// let at = orders.append_once(first, "two apples").wait()?;
    /// let again = orders.append_once(first, "two apples").wait()?;
    /// assert_eq!(again.index, at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_once(&self, session: SessionRef, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.append_with(AppendOptions::new().session(session), payload)
    }

    /// Appends one record if the log ends where the caller expects it, or if no later holder of a resource has
    /// appended, or both. Otherwise nothing is appended, and the error names the end of the
    /// log or the highest token: [`RequestError::Mismatch`], [`RequestError::TokenTooOld`].
    ///
    /// # Examples
    /// Two writers that each append after what they have read do not overwrite each other's decisions:
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{AppendOptions, RequestError};
    /// let read = orders.append("two apples").wait()?;
    /// let behind_it = AppendOptions::new().expect(read.position);
    /// let first = orders.append_with(behind_it, "three apples").wait()?;
    /// let second = orders.append_with(behind_it, "no apples").wait();
    /// assert_eq!(second, Err(RequestError::Mismatch { end: first.position }));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    /// The holder of resource 7 under token 1 does not know of its successor, and is refused:
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{AppendOptions, Fence, ResourceId, RequestError};
    /// let held = |token| AppendOptions::new().fence(Fence { resource: ResourceId::own(7), token });
    /// orders.append_with(held(1), "by the first holder").wait()?;
    /// orders.append_with(held(2), "by the second holder").wait()?;
    /// let late = orders.append_with(held(1), "by the first holder").wait();
    /// assert_eq!(late, Err(RequestError::TokenTooOld { newest: 2 }));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_with(&self, options: AppendOptions, payload: impl Into<Bytes>) -> Pending<Appended> {
        let request = Request::append(self.id, options, payload.into());
        Pending::new(self.inbox().request(request), appended)
    }

    /// Waits for room for an append of up to `bytes`, to avoid repeated *busy* answers. The [`Permit`](crate::Permit)
    /// is for one record. It is granted when the node would accept that many bytes, in the order of the partition's
    /// callers. No permit is granted while the disk is full.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// let orders = engine.partition(b"orders");
    /// let payload = "two apples";
    /// let permit = orders.reserve(payload.len()).wait()?; // a task: .await
    /// permit.append(payload).wait()?;
    /// engine.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reserve(&self, bytes: usize) -> Reserving {
        Reserving::new(self.inbox().clone(), self.id, bytes)
    }

    /// Opens a session, or finds the one that is open under this key.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::SessionKey;
    /// let session = orders.open_session(SessionKey(7)).wait()?;
    /// assert_eq!(orders.open_session(SessionKey(7)).wait()?, session);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_session(&self, key: SessionKey) -> Pending<SessionId> {
        let request = Request::OpenSession { partition: self.id, key };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::SessionOpened { session, .. } => Ok(session),
            _ => Err(mismatched()),
        })
    }

    /// Reads committed records of a range of indexes, at most about 3 MiB at a time: go on at [`Read::next`]
    /// while it is at or below [`Read::high_water`].
    ///
    /// Every replica serves every [`Level`]. A read waits until this node's log is as fresh as its level says,
    /// for half a minute at most.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Index, Level};
    /// orders.append("two apples").wait()?;
    /// let mut next = Index(1);
    /// while next <= orders.marks().high_water {
    ///     let read = orders.read(next.., Level::Linearizable).wait()?;
    ///     next = read.next;
    ///     for record in read {
    ///         println!("{}: {:?}", record.index, record.payload);
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read(&self, range: impl RangeBounds<Index>, level: Level) -> Pending<Read> {
        let (from, to) = index_bounds(&range);
        let from = from.unwrap_or_else(|| self.marks().first_readable);
        let bytes_max = APPEND_BYTES_MAX as u32;
        let wait_policy = WaitPolicy::of(READ_TIME);
        let request = Request::Read { partition: self.id, from, to, bytes_max, level, wait_policy };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::Records(records) => Read::try_from(&records),
            _ => Err(mismatched()),
        })
        .without_effect()
    }

    /// Waits until the state machine of this node shows at least what a read of this level would reflect, on any
    /// replica. A program then answers from its own state machine. Returns the last index that is applied.
    ///
    /// With [`Level::Linearizable`] that is everything that was acknowledged before the call, by any node. On a
    /// partition without a state machine, entries count as applied when they are committed and durable here.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::Level;
    /// orders.attach(Counter(0)).wait()?;
    /// let at = orders.append("two apples").wait()?;
    /// let applied = orders.read_barrier(Level::Linearizable).wait()?; // a task: .await
    /// assert!(applied >= at.index); // the state machine has counted them
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_barrier(&self, level: Level) -> Pending<Index> {
        let wait_policy = WaitPolicy { time: READ_TIME, until: Until::Applied };
        let (from, to, bytes_max) = (Index(1), None, 1);
        let request = Request::Read { partition: self.id, from, to, bytes_max, level, wait_policy };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::Records(records) => Ok(records.next.prev()),
            _ => Err(mismatched()),
        })
        .without_effect()
    }

    /// Streams the committed records from `from` on, and each new record when it commits. Any replica serves it.
    ///
    /// `.await` [`Tail::next`], or iterate, which blocks the thread. The tail reports once that it has caught up. It
    /// fetches more only when all of its records were consumed, so a slow reader buffers one response.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{From, TailEvent};
    /// orders.append("two apples").wait()?;
    /// for next in orders.tail(From::First) { // a task: tail.next().await
    ///     match next? {
    ///         TailEvent::Record(record) => println!("{}: {:?}", record.index, record.payload),
    ///         _ => break, // it has caught up, and would wait for the next record now
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn tail(&self, from: From) -> Tail {
        Tail::new(self.clone(), from)
    }

    /// Sends a request to the partition's shard.
    pub(super) fn request<T>(
        &self,
        request: Request,
        map: fn(Response) -> Result<T, RequestError>,
    ) -> Pending<T> {
        Pending::new(self.inbox().request(request), map)
    }

    /// Returns the token of an acknowledged record. A read at [`Level::Session`] with this token reflects that record
    /// on every replica of the cluster. Returns `None` if this node's WAL has never been open.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Level, ReadToken};
    /// let at = orders.append("two apples").wait()?;
    /// let token = orders.token(at.position).expect("the log is open").to_string(); // for a client to keep
    /// let read = orders.read(at.index.., Level::Session(token.parse::<ReadToken>()?)).wait()?;
    /// assert_eq!(read.records[0].payload, "two apples");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn token(&self, at: Position) -> Option<ReadToken> {
        self.marks.cluster().map(|cluster| ReadToken::new(cluster, self.id, at))
    }

    /// Attaches a state machine to the partition on this running node. The wait ends when the state machine is
    /// installed and, if necessary, restored from the partition's snapshot. It then catches up in the background, and
    /// [`Marks::applied`] shows its progress. Until it has caught up, appends are answered without its results.
    ///
    /// A new state machine begins after [`StateMachine::applied`](crate::StateMachine::applied). A [`Detached`] one
    /// resumes where it stopped. Both need the entries that follow, from the log or from a snapshot of the same kind of
    /// state machine; otherwise the answer is [`MachineRefusal::Truncated`](crate::MachineRefusal::Truncated), and
    /// nothing has changed. A refusal gives the state machine back. While the WAL is closed, the call waits until it is
    /// open.
    ///
    /// The state machine stays when the WAL is opened again after a failure. It is gone when the node ends:
    /// the next start asks [`Engine::open_with`](crate::Engine::open_with)'s function, or the program
    /// attaches one again.
    ///
    /// # Examples
    /// ```
    /// # use std::io::{Cursor, Read};
    /// use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
    /// use tidelog::{Engine, Index, config::Config};
    ///
    /// /// Counts records.
    /// struct Counter(u64);
    ///
    /// impl StateMachine for Counter {
    ///     fn apply(&mut self, _: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal> {
    ///         self.0 += 1;
    ///         result.extend(self.0.to_string().bytes());
    ///         Ok(())
    ///     }
    ///     fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
    ///         Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
    ///     }
    ///     fn restore(&mut self, _: Index, snapshot: &mut dyn Read) -> std::io::Result<()> {
    ///         let mut count = [0; 8];
    ///         snapshot.read_exact(&mut count)?;
    ///         self.0 = u64::from_le_bytes(count);
    ///         Ok(())
    ///     }
    /// }
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let engine = Engine::open(Config::single(dir.path()))?;
    /// let orders = engine.partition(b"orders");
    /// orders.append("before it came").wait()?;
    /// orders.attach(Counter(0)).wait()?; // a task: .await
    /// while orders.marks().applied < orders.marks().high_water {
    ///     std::thread::yield_now(); // it catches up
    /// }
    /// let second = orders.append("two apples").wait()?;
    /// assert_eq!(second.result.as_deref(), Some(&b"2"[..]));
    ///
    /// let counter = orders.detach().wait()?;
    /// assert_eq!(orders.append("while it is away").wait()?.result, None);
    /// orders.attach(counter).wait()?; // goes on behind the second record
    /// let counter = orders.detach().wait()?.downcast::<Counter>().expect("the same type");
    /// assert!(counter.0 >= 2);
    /// engine.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn attach(&self, machine: impl Into<Detached>) -> Moving<()> {
        let (partition, machine) = (self.id, machine.into());
        Moving::order(self.inbox(), |answer| MachineOrder::Attach { partition, machine, answer })
    }

    /// Takes the state machine off the partition on this node, and returns it with its state. Appends that
    /// wait for its results are answered without them.
    ///
    /// The partition continues as a plain log: from now on `[retention]` alone decides which entries are removed. The
    /// newest snapshot stays, and so do the entries after it as long as the program keeps the [`Detached`] state
    /// machine, within the bounds of a [`Pin`]. A snapshot that is being taken is finished.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// orders.attach(Counter(0)).wait()?;
    /// let counter = orders.detach().wait()?.downcast::<Counter>().expect("the same type");
    /// assert_eq!(counter.0, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn detach(&self) -> Moving<Detached> {
        let partition = self.id;
        Moving::order(self.inbox(), |answer| MachineOrder::Detach { partition, answer })
    }

    /// Takes a snapshot of the state machine on this node, and returns the last entry that it covers. The answer comes
    /// when the snapshot is durable, read back and marked in the WAL. It covers at least what was applied before the
    /// call.
    ///
    /// [`RequestError::Invalid`] if the partition has no state machine,
    /// [`RequestError::Unavailable`] if none could be taken.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// orders.attach(Counter(0)).wait()?;
    /// let at = orders.append("two apples").wait()?;
    /// let covered = orders.snapshot().wait()?;
    /// assert!(covered.index >= at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self) -> Pending<Position> {
        let request = Request::Snapshot { partition: self.id };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::Snapshot { covered, .. } => Ok(covered),
            _ => Err(mismatched()),
        })
    }

    /// Changes the members of the partition. `expect` is the id of the configuration that the new one follows
    /// ([`PartitionStatus::configuration`](crate::request::PartitionStatus)). Returns the position of the new
    /// configuration's entry when it is committed. If the voters change, the leader completes the change by itself
    /// right after that.
    ///
    /// A node becomes a learner first, and a voter when it has caught up. [`RequestError::MembersUnchanged`]
    /// says why nothing was changed, and whether the same request may succeed later. The number of voters cannot
    /// fall below the cluster's replication factor.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Index, NodeId};
    /// let configuration = Index(engine.status().wait()?.partitions[0].configuration);
    /// match orders.change_members(configuration, [NodeId(1)], [NodeId(4)]).wait() {
    ///     Ok(entry) => println!("node 4 is a learner since entry {}", entry.index),
    ///     Err(error) => println!("{error}"), // the members of a single node's partitions cannot change
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn change_members(
        &self,
        expect: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> Pending<Position> {
        let (voters, learners) = (voters.into(), learners.into());
        let request = Request::Reconfigure { partition: self.id, expect, voters, learners, force: false };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::Reconfigured { position } => Ok(position),
            _ => Err(mismatched()),
        })
    }

    /// Transfers the leadership of this partition to `to`, or to the best-placed voter if `to` is `None`. Returns the
    /// new leader. Writers are told to try again meanwhile ([`crate::BusyReason::Transferring`]), for at most an
    /// election time-out.
    ///
    /// Fails with [`RequestError::NotLeader`] if another node leads; ask that node instead. Fails with
    /// [`RequestError::NotTransferred`] and the reason if this node remains the leader.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{RequestError, TransferReason};
    /// match orders.transfer_leadership(None).wait() {
    ///     Ok(leader) => println!("node {leader} leads now"),
    ///     Err(RequestError::NotTransferred { reason: TransferReason::Behind, .. }) => println!("try later"),
    ///     Err(error) => println!("{error}"), // a single node has no other voter
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn transfer_leadership(&self, to: Option<NodeId>) -> Pending<NodeId> {
        let request = Request::Transfer { partition: self.id, to };
        Pending::new(self.inbox().request(request), |response: Response| match response? {
            Reply::Transferred { leader, .. } => Ok(leader),
            _ => Err(mismatched()),
        })
        .without_effect()
    }

    /// Retains this node's log from `first` on, for a reader or a backup that takes more than one call. The low-water
    /// mark does not rise above the pin. Move the pin with [`Pin::advance`], and drop it to release it. A pin is
    /// bounded by `retention.pin_bytes` and `retention.pin_age`. It does not keep entries readable below the log start
    /// that the replicas agreed on.
    ///
    /// # Errors
    /// [`RequestError::Truncated`] if entries from `first` on are gone or about to go,
    /// [`RequestError::Ahead`] if it is more than one beyond the high-water mark of [`Self::marks`],
    /// [`RequestError::Busy`] if there are 64 already, [`RequestError::Unavailable`] if the node has ended.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use tidelog::{Index, Level, PinFor};
    /// orders.append("two apples").wait()?;
    /// let pin = orders.pin(Index(1), PinFor::Backup)?;
    /// let read = orders.read(Index(1).., Level::Local).wait()?;
    /// assert!(pin.advance(read.next)); // the entries before are not needed any more
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn pin(&self, first: Index, purpose: PinFor) -> Result<Pin, RequestError> {
        if self.shared.inboxes.first().life_cycle().outcome().is_some() {
            return Err(self.shared.inboxes.first().ended());
        }
        let (first, marks) = (first.max(Index(1)), self.marks());
        if first > marks.high_water.next() {
            return Err(RequestError::Ahead { asked: first, high_water: marks.high_water });
        }
        let pin = self.marks.pins.take(first, purpose)?;
        // Also refuse entries that an earlier process had released.
        let marks = self.marks();
        match marks.first_readable.min(marks.applied.next()).max(marks.low_water) {
            low if first < low => Err(RequestError::Truncated { first: low }),
            _ => Ok(pin),
        }
    }

    /// Returns the leader of this partition, as of a recent turn of its shard. Returns `None` before the cluster's
    /// bootstrap, or if this node has no replica of the partition.
    pub fn leadership(&self) -> Option<Leadership> {
        self.marks.leadership()
    }

    /// Waits until this node knows the partition's leader: `.await` it, or [`LeaderKnown::wait`] for it. Its
    /// leader takes appends.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.partition(b"orders");
    /// use std::time::Duration;
    /// let leader = orders.wait_for_leader().wait_timeout(Duration::from_secs(10))?; // a task: .await
    /// println!("node {leader} leads");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn wait_for_leader(&self) -> LeaderKnown {
        LeaderKnown::new(self.clone(), self.inbox().clone())
    }

    /// The partition's marks on this node, as of a recent turn of its shard. The high-water mark is at or
    /// above every entry of which this node has said that it is committed; the others may be a turn behind.
    pub fn marks(&self) -> Marks {
        self.marks.load()
    }
}
