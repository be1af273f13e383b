//! [`LocalReplica`]: this node's own replica of a partition.

use crate::api::backend::{BackendState, EmbeddedBackend};
use crate::api::change::leader_known;
use crate::mailbox::marks::{Leadership, Marks};
use crate::request::{Admin, AdminReply, Level, Read, Reply, Request, Start, Until, WaitPolicy};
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
    local: Arc<EmbeddedBackend>,
}

impl std::ops::Deref for LocalReplica {
    type Target = Partition;

    fn deref(&self) -> &Partition {
        &self.partition
    }
}

impl LocalReplica {
    pub(crate) fn new(shared: &Arc<BackendState>, id: PartitionId) -> LocalReplica {
        let local = EmbeddedBackend::new(shared, id, false);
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
    /// # let engine = tidelog::Engine::open_with(tidelog::config::Config::single(dir.path()), tidelog::machines(|_| Some(Counter(0))))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// use tidelog::Level;
    /// let at = orders.append("two apples").wait()?;
    /// let applied = orders.read_barrier(Level::Linearizable).wait()?; // a task: .await
    /// assert!(applied >= at.offsets.end); // the state machine has counted them
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_barrier(&self, level: Level) -> Pending<Offset> {
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let (partition, from, to, bytes_max) = (self.id(), Start::First, None, 1);
        self.request(
            Request::Read(Read::Records { partition, from, to, bytes_max, level, wait_policy }),
            |reply| match reply {
                Reply::Records(records) => Ok(records.offsets.end),
                _ => Err(Error::mismatched()),
            },
        )
        .without_effect()
    }

    /// Takes a snapshot of the state machine on this node, and returns the last entry that it covers. The answer comes
    /// when the snapshot is durable, read back and marked in the WAL. It covers at least what was applied before the
    /// call. A state on disk is only flushed.
    ///
    /// [`Invalid`](crate::RequestError::Invalid) if the partition has no state machine,
    /// [`Unavailable`](crate::RequestError::Unavailable) if none could be taken.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open_with(tidelog::config::Config::single(dir.path()), tidelog::machines(|_| Some(Counter(0))))?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// let at = orders.append("two apples").wait()?;
    /// let covered = orders.snapshot().wait()?;
    /// assert!(covered.index >= at.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self) -> Pending<Position> {
        self.request(Request::Admin(Admin::Snapshot { partition: self.id() }), |reply| match reply {
            Reply::Admin(AdminReply::Snapshot { covered, .. }) => Ok(covered),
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
