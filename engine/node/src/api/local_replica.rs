//! [`LocalReplica`]: this node's own replica of a partition.

use crate::api::backend::{BackendState, EmbeddedBackend};
use crate::api::waits::wait_for_leader;
use crate::mailbox::watermarks::{Leadership, Watermarks};
use crate::model::state_machine::StateMachine;
use crate::request::{
    Admin, AdminReply, ConsistencyLevel, InvalidReason, QueryBody, Read, Reply, Request, RequestError, Start,
    Until, WaitPolicy,
};
use std::any::type_name;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tidelog_api::backend::SendOptions;
use tidelog_api::{Error, Partition, Pending};
use tidelog_types::{LogId, NodeId, Offset, PartitionId, Position};

/// Makes a read wait for the state machine. A wait time of zero selects the default timeout.
const UNTIL_APPLIED: WaitPolicy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };

/// A handle to this node's replica of a partition, from [`Engine::replica`](crate::Engine::replica). It is cheap to
/// clone and usable from any thread. It does not keep the engine open, and it is valid even before the replica exists.
///
/// It dereferences to a [`Partition`] that never forwards, so a write is rejected with
/// [`NotLeader`](crate::RequestError::NotLeader) unless this replica is the leader.
#[derive(Clone, Debug)]
pub struct LocalReplica {
    partition: Partition,
    backend: Arc<EmbeddedBackend>,
}

impl std::ops::Deref for LocalReplica {
    type Target = Partition;

    fn deref(&self) -> &Partition {
        &self.partition
    }
}

impl LocalReplica {
    pub(crate) fn new(shared: &Arc<BackendState>, id: PartitionId) -> LocalReplica {
        let may_forward = false;
        let backend = EmbeddedBackend::new(shared, id, may_forward);
        LocalReplica {
            partition: Partition::new(backend.clone(), LogId::default(), id, SendOptions::default()),
            backend,
        }
    }

    /// Returns a handle to the partition that never forwards.
    pub fn partition(&self) -> Partition {
        self.partition.clone()
    }

    /// Lends this node's state machine to `read`, once its state is as fresh as `consistency` requires, and returns the
    /// result. `M` is the type that the [factory](crate::machines) has returned for this partition.
    ///
    /// Unlike a query, this needs no encoding and has no size limit. Like a query, `read` runs on the state machine's
    /// thread between two batches, so it delays the next batch, and it must not wait for the node.
    ///
    /// # Errors
    /// [`NoSuchPartition`](crate::RequestError::NoSuchPartition) if this node has no replica of the partition, which
    /// can change at any time in a cluster with more nodes than replicas. [`Invalid`](crate::RequestError::Invalid) if
    /// the state machine has another type, or if `read` panics.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open_with(tidelog::config::Config::single(dir.path()), tidelog::machines(|_| Some(Counter(0)))).wait()?;
    /// # let orders = engine.partition_by_id(tidelog::PartitionId(0));
    /// use tidelog::ConsistencyLevel;
    /// orders.append("two apples").wait()?;
    /// let replica = engine.replica(orders.id());
    /// let count = replica.read_state(ConsistencyLevel::Linearizable, |counter: &Counter| counter.0);
    /// assert_eq!(count.wait()?, 1); // in async code, use .await
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_state<M: StateMachine, T: Send + 'static>(
        &self,
        consistency: ConsistencyLevel,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<T> {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        let read = Mutex::new(Some(read));
        let query = QueryBody::Function(Arc::new(move |machine| {
            let read = read.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some((read, machine)) = read.zip(machine.downcast_ref()) {
                // This fails only if the caller has stopped waiting.
                _ = sender.send(read(machine));
            }
        }));
        let partition = self.id();
        let request = Read::Query { partition, consistency, wait_policy: UNTIL_APPLIED, query };
        let executed = self.local_read(request, |_| Ok(()));
        Pending::from_future(async move {
            executed.await?;
            receiver.try_recv().map_err(|_| {
                let reason =
                    format!("the state machine of partition {partition} is not a `{}`", type_name::<M>());
                RequestError::invalid(InvalidReason::Schema, reason).into()
            })
        })
        .read_only()
    }

    /// Sends a read that only this node may serve. A shard without a replica responds with a redirect, which is of no
    /// use for such a read.
    fn local_read<T: 'static>(&self, read: Read, map_reply: fn(Reply) -> Result<T, Error>) -> Pending<T> {
        let response = self.request(Request::Read(read), map_reply);
        let replica = self.clone();
        Pending::from_future(async move {
            response.await.map_err(|error| match error {
                Error::Rejected(RequestError::NotLeader { .. }) if replica.leadership().is_none() => {
                    RequestError::NoSuchPartition(replica.id()).into()
                }
                error => error,
            })
        })
        .read_only()
    }

    /// Waits until this node's state machine reflects at least what a read at this consistency level would reflect on
    /// any replica. The application can then read a state that it shares with the state machine, without delaying it
    /// as [`Self::read_state`] does. Returns an offset below which every record is applied.
    ///
    /// With [`ConsistencyLevel::Linearizable`], that is everything that any node acknowledged before the call. On a
    /// partition without a state machine, the call waits until those entries are durable on this node, and returns the
    /// committed end.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open_with(tidelog::config::Config::single(dir.path()), tidelog::machines(|_| Some(Counter(0)))).wait()?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// use tidelog::ConsistencyLevel;
    /// let appended = orders.append("two apples").wait()?;
    /// let applied_end = orders.read_barrier(ConsistencyLevel::Linearizable).wait()?; // in async code, use .await
    /// assert!(applied_end >= appended.offsets.end); // the state machine has applied the record
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_barrier(&self, consistency: ConsistencyLevel) -> Pending<Offset> {
        // The barrier is a read of which only the offset in the reply is used.
        let wait_policy = UNTIL_APPLIED;
        let partition = self.id();
        let from = Start::First;
        let to = None;
        let bytes_max = 1;
        self.local_read(
            Read::Records { partition, from, to, bytes_max, is_strict: false, consistency, wait_policy },
            |reply| match reply {
                Reply::Records(records) => Ok(records.offsets.end),
                _ => Err(Error::unexpected_reply()),
            },
        )
    }

    /// Takes a snapshot of the state machine on this node, and returns the last entry that it covers. The call
    /// completes when the snapshot is durable, has been read back, and is recorded in the WAL. The snapshot covers at
    /// least what was applied before the call. A state machine that stores its state on disk is flushed instead of
    /// copied.
    ///
    /// Fails with [`Invalid`](crate::RequestError::Invalid) if the partition has no state machine, and with
    /// [`Unavailable`](crate::RequestError::Unavailable) if no snapshot could be taken.
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open_with(tidelog::config::Config::single(dir.path()), tidelog::machines(|_| Some(Counter(0)))).wait()?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// let appended = orders.append("two apples").wait()?;
    /// let last_covered = orders.snapshot().wait()?;
    /// assert!(last_covered.index >= appended.index);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self) -> Pending<Position> {
        self.request(Request::Admin(Admin::Snapshot { partition: self.id() }), |reply| match reply {
            Reply::Admin(AdminReply::Snapshot { covered, .. }) => Ok(covered),
            _ => Err(Error::unexpected_reply()),
        })
    }

    /// Returns the leader of this partition, as of a recent event-loop tick of its shard. Returns `None` before the
    /// cluster's bootstrap, or if this node has no replica of the partition.
    pub fn leadership(&self) -> Option<Leadership> {
        self.backend.watermarks.leadership()
    }

    /// Whether this is a follower that cannot keep up with its leader until its disk completes a write. Its watermarks
    /// may then stand still, and its reads of records are forwarded to the leader.
    pub fn is_held_back(&self) -> bool {
        self.backend.watermarks.is_held_back()
    }

    /// Waits until this node knows the partition's leader. Fails if the node has stopped.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let orders = engine.replica(tidelog::PartitionId(0));
    /// use std::time::Duration;
    /// let leader = orders.wait_for_leader().wait_timeout(Duration::from_secs(10))?; // in async code, use .await
    /// println!("node {leader} leads");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn wait_for_leader(&self) -> Pending<NodeId> {
        wait_for_leader(Arc::clone(&self.backend))
    }

    /// The partition's watermarks on this node, as of a recent event-loop tick of its shard. The high-water mark is at
    /// or above every entry that this node has reported as committed; the other watermarks may lag by one tick.
    pub fn watermarks(&self) -> Watermarks {
        self.backend.watermarks.load()
    }
}
