//! [`LocalNode`] is the node in which the archive runs: its replicas, its catalog and its clock.

use crate::{Failure, Options};
use futures_util::future::{Either, select};
use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_node::embedded::Role;
use tidelog_node::errors::BusyReason;
use tidelog_node::internal::engine::{Caller, Handles};
use tidelog_node::{Cluster, ConsistencyLevel, Error, Pending, RequestError};
use tidelog_protocol::{Description, Operation, Read, Records, Reply, Request, Start, WaitPolicy};
use tidelog_types::{Generation, Monotonic, PartitionId};

/// The time limit for a request to the bucket or to a replica.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The counters of an [`ArchiveReport`](tidelog_protocol::ArchiveReport).
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) uploaded_bytes: Cell<u64>,
    pub(crate) downloaded_bytes: Cell<u64>,
    pub(crate) read_bytes: Cell<u64>,
    pub(crate) requests: Cell<u64>,
    pub(crate) failures: Cell<u64>,
}

pub(crate) fn count(counter: &Cell<u64>, amount: usize) {
    counter.update(|count| count + amount as u64);
}

pub(crate) struct LocalNode {
    /// Handles for the replicas on this node.
    pub(crate) handles: Handles,
    /// A handle that also reaches the other nodes.
    pub(crate) cluster: Cluster,
    pub(crate) options: Options,
    pub(crate) traffic: Traffic,
}

impl LocalNode {
    pub(crate) fn new(handles: Handles, cluster: Cluster, options: Options) -> LocalNode {
        LocalNode {
            handles: handles.for_caller(Caller::Archive),
            cluster,
            options,
            traffic: Traffic::default(),
        }
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.cluster.backend().clock().now()
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.cluster.backend().clock().sleep(duration).await;
    }

    /// Returns `None` if the timeout expires before `future` is ready.
    pub(crate) async fn with_timeout<T>(
        &self,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        match select(pin!(future), pin!(self.sleep(timeout))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Returns the node's copy of the catalog, which may be stale.
    pub(crate) fn catalog(&self) -> Arc<PartitionMap> {
        self.handles.catalog().map.unwrap_or_default()
    }

    /// Returns the name of a partition's log, and the partition's number in it.
    pub(crate) fn name_of(&self, id: PartitionId) -> Option<(String, u32)> {
        let map = self.catalog();
        let entry = map.entry(id)?;
        Some((map.log(entry.log)?.name.clone(), entry.number))
    }

    /// Names a partition in a message.
    pub(crate) fn subject(&self, id: PartitionId) -> String {
        match self.name_of(id) {
            Some((log, number)) => format!("partition {number} of log {log}"),
            None => format!("the partition with id {id}"),
        }
    }

    /// Returns the generation in which this node leads a partition.
    pub(crate) fn leader_generation(&self, id: PartitionId) -> Option<Generation> {
        let leadership = self.handles.replica(id).leadership()?;
        (leadership.role == Role::Leader).then_some(leadership.generation)
    }

    /// Returns the id of the node's cluster.
    pub(crate) async fn cluster_id(&self) -> Result<String, Failure> {
        let request = Request::Read(Read::Status { first: PartitionId::CORE, partitions_max: 0 });
        let cluster_of = |reply| match reply {
            Reply::Status(status) => Ok(status.cluster),
            _ => Err(Error::unexpected_reply()),
        };
        // Unlike a partition's handle, that of a replica never forwards the request.
        let core = self.handles.replica(PartitionId::CORE);
        self.call(|| core.request(request.clone(), cluster_of)).await.map_err(|error| error.to_string())
    }

    /// Sends a request to a local replica, and repeats it while the shard is busy.
    async fn call<T>(&self, send: impl Fn() -> Pending<T>) -> Result<T, Error> {
        let attempts = async {
            loop {
                match send().await {
                    Err(Error::Rejected(RequestError::Busy { retry_after, reason }))
                        if reason != BusyReason::DiskFull =>
                    {
                        self.sleep(retry_after.max(BUSY_PAUSE_MIN)).await;
                    }
                    result => return result,
                }
            }
        };
        let timeout_error =
            || Err(Error::Unavailable { reason: "the replica has not responded in time".into() });
        self.with_timeout(REQUEST_TIMEOUT, attempts).await.unwrap_or_else(timeout_error)
    }

    /// Returns the committed state of a partition that this node leads, as a linearizable read.
    pub(crate) async fn describe(&self, id: PartitionId) -> Result<Description, Failure> {
        self.call(|| self.handles.replica(id).describe()).await.map_err(|error| error.to_string())
    }

    pub(crate) async fn execute(&self, id: PartitionId, operation: Operation) -> Result<(), Failure> {
        let send = || self.handles.replica(id).request(Request::operate(id, operation), |_| Ok(()));
        self.call(send).await.map_err(|error| error.to_string())
    }

    /// Reads committed entries from the local replica.
    pub(crate) async fn read(
        &self,
        id: PartitionId,
        from: Start,
        bytes_max: u32,
    ) -> Result<Box<Records>, Error> {
        let request = Request::Read(Read::Records {
            partition: id,
            from,
            to: None,
            bytes_max,
            is_strict: false,
            consistency: ConsistencyLevel::Local,
            wait_policy: WaitPolicy::of(REQUEST_TIMEOUT),
        });
        let records_of = |reply| match reply {
            Reply::Records(records) => Ok(records),
            _ => Err(Error::unexpected_reply()),
        };
        self.call(|| self.handles.replica(id).request(request.clone(), records_of)).await
    }
}
