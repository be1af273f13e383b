//! [`LocalReplica`]: this node's own replica of a partition.

use crate::api::backend::{Embedded, Shared};
use crate::api::change::leader_known;
use crate::mailbox::machine::{Detached, MachineOrder, Moving};
use crate::mailbox::marks::{Leadership, Marks};
use crate::request::{Level, Reply, Request, Start, Until, WaitPolicy};
use std::sync::Arc;
use std::time::Duration;
use tidelog_api::backend::Via;
use tidelog_api::{Error, Partition, Pending};
use tidelog_types::{LogId, NodeId, Offset, PartitionId, Position};

/// This node's replica of a partition, from [`Engine::replica`](crate::Engine::replica): a handle, cheap to clone,
/// usable from any thread. It does not keep the engine open, and it is valid before the replica exists.
///
/// It dereferences to a [`Partition`] that never forwards: a write is refused with
/// [`NotLeader`](crate::RequestError::NotLeader) unless this replica leads.
#[derive(Clone, Debug)]
pub struct LocalReplica {
    partition: Partition,
    local: Arc<Embedded>,
}

impl std::ops::Deref for LocalReplica {
    type Target = Partition;

    fn deref(&self) -> &Partition {
        &self.partition
    }
}

impl LocalReplica {
    pub(crate) fn new(shared: &Arc<Shared>, id: PartitionId) -> LocalReplica {
        let local = Embedded::new(shared, id, false);
        LocalReplica { partition: Partition::new(local.clone(), LogId::default(), id, Via::default()), local }
    }

    /// Returns a handle to the partition that never forwards.
    pub fn partition(&self) -> Partition {
        self.partition.clone()
    }

    /// Waits until the state machine of this node shows at least what a read of this level would reflect, on any
    /// replica. A program then answers from its own state machine. Returns an offset below which every record is applied.
    ///
    /// With [`Level::Linearizable`] that is everything that was acknowledged before the call, by any node. On a
    /// partition without a state machine, the call waits until those entries are durable here, and returns the committed end.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// use tidelog::Level;
    /// orders.attach(Counter(0)).wait()?;
    /// let at = orders.append("two apples").wait()?;
    /// let applied = orders.read_barrier(Level::Linearizable).wait()?; // a task: .await
    /// assert!(applied >= at.offsets.end); // the state machine has counted them
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_barrier(&self, level: Level) -> Pending<Offset> {
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let (partition, from, to, bytes_max) = (self.id(), Start::First, None, 1);
        self.request(
            Request::Read { partition, from, to, bytes_max, level, wait_policy },
            |reply| match reply {
                Reply::Records(records) => Ok(records.offsets.end),
                _ => Err(Error::mismatched()),
            },
        )
        .without_effect()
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
    /// let orders = engine.replica(tidelog::PartitionId(0));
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
        let (partition, machine) = (self.id(), machine.into());
        Moving::order(&self.local.inbox, |answer| MachineOrder::Attach { partition, machine, answer })
    }

    /// Takes the state machine off the partition on this node, and returns it with its state. Appends that
    /// wait for its results are answered without them.
    ///
    /// The partition continues as a plain log: from now on only trims and the log's retention remove entries. The
    /// newest snapshot stays, and so do the entries after it as long as the program keeps the [`Detached`] state
    /// machine, within `retention.pin_bytes` and `retention.pin_age`.
    /// A snapshot that is being taken is finished.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// orders.attach(Counter(0)).wait()?;
    /// let counter = orders.detach().wait()?.downcast::<Counter>().expect("the same type");
    /// assert_eq!(counter.0, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn detach(&self) -> Moving<Detached> {
        let partition = self.id();
        Moving::order(&self.local.inbox, |answer| MachineOrder::Detach { partition, answer })
    }

    /// Takes a snapshot of the state machine on this node, and returns the last entry that it covers. The answer comes
    /// when the snapshot is durable, read back and marked in the WAL. It covers at least what was applied before the
    /// call.
    ///
    /// [`Invalid`](crate::RequestError::Invalid) if the partition has no state machine,
    /// [`Unavailable`](crate::RequestError::Unavailable) if none could be taken.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// orders.attach(Counter(0)).wait()?;
    /// let at = orders.append("two apples").wait()?;
    /// let covered = orders.snapshot().wait()?;
    /// assert!(covered.index >= at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self) -> Pending<Position> {
        self.request(Request::Snapshot { partition: self.id() }, |reply| match reply {
            Reply::Snapshot { covered, .. } => Ok(covered),
            _ => Err(Error::mismatched()),
        })
    }

    /// Returns the leader of this partition, as of a recent turn of its shard. Returns `None` before the cluster's
    /// bootstrap, or if this node has no replica of the partition.
    pub fn leadership(&self) -> Option<Leadership> {
        self.local.marks.leadership()
    }

    /// Waits until this node knows the partition's leader. Fails if the node has ended.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// use std::time::Duration;
    /// let leader = orders.wait_for_leader().wait_timeout(Duration::from_secs(10))?; // a task: .await
    /// println!("node {leader} leads");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn wait_for_leader(&self) -> Pending<NodeId> {
        leader_known(Arc::clone(&self.local))
    }

    /// The partition's marks on this node, as of a recent turn of its shard. The high-water mark is at or
    /// above every entry of which this node has said that it is committed; the others may be a turn behind.
    pub fn marks(&self) -> Marks {
        self.local.marks.load()
    }
}
