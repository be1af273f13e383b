//! The group coordinators of a node: one for each partition of `__consumer_offsets` that the node leads.
//!
//! A coordinator replays its partition, and acquires the partition's exclusive writer before its first append, which
//! fences any previous coordinator. It needs no append to serve, so it also starts on a full disk. If the outcome of an
//! append is unknown, or somebody else has written to the partition, the coordinator is dropped and loaded again.
//!
//! The decisions are made by [`GroupTable`], which does no I/O. This module passes it the time, and appends its records.

pub(crate) mod assignor;
pub(crate) mod consumers;
pub(crate) mod editor;
mod expiry;
pub(crate) mod group;
mod journal;
pub(crate) mod member_summary;
mod memory;
pub(crate) mod partition_set;
pub(crate) mod records;
mod replication;
mod table;

use crate::lock;
use crate::node::LocalNode;
use crate::reads::read;
use crate::wire::Code;
use expiry::{Expiry, Reading};
use futures_util::future::{join, join_all, try_join4};
use futures_util::task::AtomicWaker;
use group::{Context, Group};
pub(crate) use journal::NOT_STORED;
use records::{Commit, PARTITIONS, TopicPartition, partition_of_group, read_groups};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;
use table::GroupTable;
use tidelog_node::errors::BusyReason;
use tidelog_node::{Batch, ConsistencyLevel, Error, Fence, LocalReplica, Offset, RequestError};
use tidelog_protocol::{Bounds, Start};
use tidelog_types::{AppendOptions, Generation, LogName, PrincipalId, SessionKey};

/// The interval at which a coordinator expires sessions, and at which a node checks which partitions it leads.
const TICK: Duration = Duration::from_millis(100);
/// The interval at which a coordinator checks whether somebody else has written to its partition.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a load is retried after a permanent error.
const LOAD_BACKOFF: Duration = Duration::from_secs(10);

/// The loaded coordinator, if any, for each partition of `__consumer_offsets`.
#[derive(Default)]
pub(crate) struct Coordinators([Mutex<Weak<Coordinator>>; PARTITIONS as usize]);

/// Returns the local replica of a partition of `__consumer_offsets` and its generation, if the replica is the leader
/// and the log is not being restored from a backup.
fn leader_replica(node: &LocalNode, index: u32) -> Option<(LocalReplica, Generation)> {
    let id = node
        .catalog()
        .partition(LogName::GROUPS, index.cast_signed())
        .filter(|(log, _)| !log.settings.is_restoring())?
        .1;
    let replica = node.handles.replica(id);
    node.leader_generation(&replica).map(|generation| (replica, generation))
}

impl Coordinators {
    pub(crate) fn for_partition(&self, node: &LocalNode, index: u32) -> Result<Arc<Coordinator>, Code> {
        let active_coordinator =
            lock(&self.0[index as usize]).upgrade().filter(|coordinator| coordinator.is_active(node));
        active_coordinator.ok_or_else(|| {
            leader_replica(node, index).map_or(Code::NOT_COORDINATOR, |_| Code::COORDINATOR_LOADING)
        })
    }

    /// Returns the coordinator of a group, waiting briefly if it is loading. A load is usually short, whereas some
    /// clients back off for seconds after `COORDINATOR_LOADING`.
    pub(crate) async fn for_group(&self, node: &LocalNode, group: &str) -> Result<Arc<Coordinator>, Code> {
        let deadline = node.now().after(3 * TICK);
        loop {
            match self.for_partition(node, partition_of_group(group)) {
                Err(Code::COORDINATOR_LOADING) if node.now() < deadline => node.time.sleep(TICK / 10).await,
                result => return result,
            }
        }
    }

    /// Loads and runs a coordinator for each partition whenever this node leads it. Never returns.
    pub(crate) async fn run(&self, node: &LocalNode) {
        let run = async |(index, slot)| loop {
            node.time.sleep(TICK).await;
            let Some((replica, generation)) = leader_replica(node, index) else { continue };
            let load = Coordinator::load(node, replica.clone(), generation);
            match node.while_leader(&replica, Duration::MAX, load).await {
                Some(Ok(coordinator)) => {
                    *lock(slot) = Arc::downgrade(&coordinator);
                    coordinator.serve(node).await;
                    // Dropping the groups wakes the waiting requests, which then get `NOT_COORDINATOR`.
                    *lock(&coordinator.table) = None;
                }
                Some(Err(error)) if error.retry() == tidelog_node::Retry::No => {
                    tracing::warn!(partition = index, %error, "the consumer groups cannot be loaded");
                    node.time.sleep(LOAD_BACKOFF).await;
                }
                _ => {}
            }
        };
        join(join_all((0..).zip(&self.0).map(run)), replication::run(node)).await;
    }
}

pub(crate) struct Coordinator {
    replica: LocalReplica,
    /// The generation in which the coordinator was loaded, not a consumer group's generation.
    generation: Generation,
    /// The groups, or `None` once the coordinator has failed or lost its leadership.
    table: Mutex<Option<GroupTable>>,
    /// Wakes [`Self::append_batches`].
    appender: AtomicWaker,
}

/// Returns the bounds and the replicated time of a partition. This waits until its whole log is committed.
async fn read_time(node: &LocalNode, replica: &LocalReplica) -> Result<(Bounds, Reading), Error> {
    let requested_at = node.now();
    let description = replica.describe().await?;
    let time = description.time.ok_or_else(Error::unexpected_reply)?;
    Ok((description.bounds, Reading::new(requested_at, node.now(), time)))
}

impl Coordinator {
    async fn load(
        node: &LocalNode,
        replica: LocalReplica,
        generation: Generation,
    ) -> Result<Arc<Coordinator>, Error> {
        let (bounds, reading) = read_time(node, &replica).await?;
        let groups = read_groups(&replica).await?;
        let expiry = Expiry::new(node.options.offsets_retention, reading);
        let table = Mutex::new(Some(GroupTable::new(node.now(), groups, bounds, expiry)));
        Ok(Arc::new(Coordinator { replica, generation, table, appender: AtomicWaker::new() }))
    }

    fn is_active(&self, node: &LocalNode) -> bool {
        node.leader_generation(&self.replica) == Some(self.generation) && lock(&self.table).is_some()
    }

    /// Calls `f` with the group table, and wakes [`Self::append_batches`] if there are records to append.
    fn with_table<T>(&self, f: impl FnOnce(&mut GroupTable) -> T) -> Result<T, Code> {
        let (result, has_batch) = lock(&self.table)
            .as_mut()
            .map(|table| (f(table), table.journal.has_batch()))
            .ok_or(Code::NOT_COORDINATOR)?;
        if has_batch {
            self.appender.wake();
        }
        Ok(result)
    }

    /// Runs until the coordinator must be dropped. The tasks are separate, because a full disk can block an append or a
    /// reading of the time indefinitely, and sessions must expire nevertheless.
    async fn serve(&self, node: &LocalNode) {
        _ = try_join4(self.tick(node), self.append_batches(node), self.expire(node), self.watch(node)).await;
    }

    async fn tick(&self, node: &LocalNode) -> Result<(), Code> {
        while self.is_active(node) {
            self.with_table(|table| table.tick(node.now()))?;
            node.time.sleep(TICK).await;
        }
        Err(Code::NOT_COORDINATOR)
    }

    /// Drops the table soon after an [`editor`] has written to the partition. Otherwise an idle coordinator would keep
    /// listing a deleted group.
    async fn watch(&self, node: &LocalNode) -> Result<(), Code> {
        let mut confirmed = None;
        loop {
            node.time.sleep(WATCH_INTERVAL).await;
            let high_water = Some(self.replica.watermarks().high_water);
            if high_water != confirmed && self.confirm(node).await.is_ok() {
                confirmed = high_water;
            }
        }
    }

    /// Keeps the table's time up to date, and sweeps the table for expired offsets.
    async fn expire(&self, node: &LocalNode) -> Result<(), Code> {
        loop {
            node.time.sleep(TICK).await;
            if self.with_table(|table| table.is_reading_due(node.now()))?
                && let Ok((_, reading)) = read_time(node, &self.replica).await
                && self.with_table(|table| table.record_reading(node.now(), reading))?
            {
                // An offset is dropped only if an up-to-date catalog shows that its topic was deleted or recreated.
                let catalog = node.fresh_catalog().await;
                let is_orphaned = |topic: &str, commit: &Commit| {
                    catalog.is_fresh && catalog.topic(topic).is_none_or(|log| log.topic_id() != commit.topic)
                };
                self.with_table(|table| table.sweep(node.now(), &is_orphaned))?;
            }
        }
    }

    /// Appends the journal's batches, and reports their outcomes to it.
    async fn append_batches(&self, node: &LocalNode) -> Result<(), Code> {
        let key = SessionKey(node.random());
        let mut fence = None;
        loop {
            let (offset, batch) = std::future::poll_fn(|cx| {
                self.appender.register(cx.waker());
                let batch = self.with_table(|table| table.journal.take_batch(node.now()));
                batch.transpose().map_or(Poll::Pending, Poll::Ready)
            })
            .await?;
            let is_stored = loop {
                match self.append(key, &mut fence, offset, batch.clone()).await {
                    Ok(()) => break true,
                    Err(Error::Rejected(
                        RequestError::Busy { reason: BusyReason::DiskFull, .. }
                        | RequestError::QuotaExceeded { .. },
                    )) => break false,
                    Err(error) if error.is_transient() => node.time.sleep(TICK / 10).await,
                    Err(_) => return Err(Code::NOT_COORDINATOR),
                }
            };
            if !is_stored {
                self.with_table(|table| table.on_rejected(node.now()))?;
            } else if let Some(start) = self.with_table(|table| table.journal.on_appended())? {
                // The result is ignored, because a backup may be holding the records. The next trim then removes them.
                drop(self.replica.trim_with(fence, start));
            }
        }
    }

    /// Appends a batch if the log ends at `offset`. Unless there is a `fence` already, acquires the writer first, with
    /// the session key `key`.
    async fn append(
        &self,
        key: SessionKey,
        fence: &mut Option<Fence>,
        offset: Offset,
        batch: Batch,
    ) -> Result<(), Error> {
        let fence = if let Some(fence) = *fence {
            fence
        } else {
            *fence.insert(editor::acquire_writer(&self.replica, key).await?)
        };
        self.replica.append_with(AppendOptions::new().fence(fence).expect(offset), batch).await.map(drop)
    }

    /// Calls `f` with a group: see [`GroupTable::update`].
    pub(crate) fn with_group<T>(
        &self,
        node: &LocalNode,
        name: &str,
        client: PrincipalId,
        f: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<T, Code> {
        self.with_table(|table| table.update(node.now(), name, client, f))?
    }

    /// Calls `f` with a group, and waits until its changes are durable.
    pub(crate) async fn write<T>(
        &self,
        node: &LocalNode,
        name: &str,
        client: PrincipalId,
        f: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let (result, receipt) =
            self.with_table(|table| table.update_durably(node.now(), name, client, f))??;
        receipt.await.or(Err(Code::NOT_COORDINATOR))?.map(|()| result)
    }

    /// Waits until a group's membership is durable, and returns true. If it cannot be stored now, confirms instead that
    /// this is still the group's coordinator, and returns false.
    pub(crate) async fn await_membership(&self, node: &LocalNode, name: &str) -> Result<bool, Code> {
        let receipt = self.with_table(|table| table.membership_receipt(name))?;
        let is_durable = receipt.await.or(Err(Code::NOT_COORDINATOR))?.is_ok();
        if !is_durable {
            self.confirm(node).await?;
        }
        Ok(is_durable)
    }

    /// Returns the durable offsets of a group, for the partitions that `is_requested` selects. They may be outdated
    /// unless [`Self::confirm`] succeeds afterwards.
    pub(crate) fn durable_offsets(
        &self,
        name: &str,
        is_requested: &dyn Fn(&TopicPartition) -> bool,
    ) -> Result<BTreeMap<TopicPartition, Commit>, Code> {
        self.with_table(|table| table.durable_offsets(name, is_requested))
    }

    pub(crate) fn for_each_group(&self, mut f: impl FnMut(&str, &Group)) -> Result<(), Code> {
        self.with_table(|table| table.groups().for_each(|(name, group)| f(name, group)))
    }

    /// Confirms that no other coordinator has written to the partition. A linearizable read shows this without waiting
    /// for the batch in flight.
    pub(crate) async fn confirm(&self, node: &LocalNode) -> Result<(), Code> {
        let from = Start::At(self.with_table(|table| table.journal.durable_end())?.into());
        let records = read(&self.replica, from, 1, ConsistencyLevel::Linearizable);
        // The read has its own timeout.
        let records = node.while_leader(&self.replica, Duration::MAX, records).await.and_then(Result::ok);
        let end = records.ok_or(Code::NOT_COORDINATOR)?.bounds.end;
        lock(&self.table).take_if(|table| end > table.journal.sent_end());
        self.is_active(node).then_some(()).ok_or(Code::NOT_COORDINATOR)
    }
}
