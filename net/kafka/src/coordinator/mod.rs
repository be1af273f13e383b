//! The group coordinators of a node: one for each partition of `__consumer_offsets` that the node leads.
//!
//! A coordinator acquires its partition's exclusive writer, which fences any previous coordinator, and then replays the
//! partition. Its in-memory state is ahead of the log by the records in flight, so after any failure of the writer, the
//! coordinator is dropped and loaded again.

pub(crate) mod group;
pub(crate) mod records;

use crate::catalog::Catalog;
use crate::lock;
use crate::node::LocalNode;
use crate::wire::Code;
use futures_util::future::join_all;
use group::{Context, Group};
use records::{GroupRecord, PARTITIONS, StoredGroup, partition_of_group, read_groups};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tidelog_node::writes::WriterOptions;
use tidelog_node::{Error, LocalReplica, Offset, Writer};
use tidelog_types::{Generation, LogName, PrincipalId};

/// The interval at which a coordinator expires sessions, and at which a node checks which partitions it leads.
const TICK: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum total size of a coordinator's groups. The groups of a client with a certificate may use no more than the
/// memory that remains free, so that one client cannot use all of it.
const BYTES_MAX: usize = 32 << 20;
/// The log is not compacted by key. Instead, the live records are appended again and the older records are trimmed.
/// This rewrite happens when the obsolete records outnumber the live records by this many, or when the log has grown by
/// `BYTES_MAX` bytes.
const REWRITE_AFTER_RECORDS: u64 = 16 << 10;
/// How long an empty group without offsets is retained. This is also the longest interval between two *sweeps*, the
/// scans of all groups for expired offsets.
const EMPTY_GROUP_RETENTION_MS: u64 = 600_000;
/// How long after its commit an offset is retained even if its topic has been deleted or recreated.
const ORPHANED_OFFSET_RETENTION_MS: u64 = 600_000;

/// The loaded coordinator, if any, for each partition of `__consumer_offsets`.
#[derive(Default)]
pub(crate) struct Coordinators([Mutex<Weak<Coordinator>>; PARTITIONS as usize]);

/// Returns the local replica of a partition of `__consumer_offsets` and its generation (Raft term), if the replica is
/// the leader and the log is not being restored from a backup.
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
            match Coordinator::load(node, replica, generation).await {
                Ok(coordinator) => {
                    *lock(slot) = Arc::downgrade(&coordinator);
                    _ = coordinator.serve(node).await;
                    // Dropping the groups wakes the waiting members, which then get `NOT_COORDINATOR`.
                    *lock(&coordinator.table) = None;
                }
                Err(error) if error.retry() == tidelog_node::Retry::No => {
                    tracing::warn!(partition = index, %error, "the consumer groups cannot be loaded");
                    node.time.sleep(WRITE_TIMEOUT).await;
                }
                Err(_) => {}
            }
        };
        join_all((0..).zip(&self.0).map(run)).await;
    }
}

pub(crate) struct Coordinator {
    replica: LocalReplica,
    /// The generation (Raft term) in which the coordinator was loaded, not a consumer group's generation.
    generation: Generation,
    /// The groups, or `None` once the coordinator has failed or lost its leadership.
    table: Mutex<Option<GroupTable>>,
}

struct GroupTable {
    groups: BTreeMap<String, Group>,
    /// The bytes that the groups use, by the client that created them.
    usage: BTreeMap<PrincipalId, usize>,
    log: GroupLog,
}

/// The partition's writer, and the partition's bounds once all records in flight are appended.
struct GroupLog {
    writer: Writer,
    start: Offset,
    end: Offset,
    /// The bytes appended since the last rewrite or load.
    appended_bytes: usize,
}

impl GroupLog {
    fn append(&mut self, group: &str, records: &mut dyn Iterator<Item = GroupRecord>) -> Result<(), Error> {
        for record in records.map(|record| record.encode(group)) {
            (self.end, self.appended_bytes) = (self.end.next(), self.appended_bytes + record.len());
            // The result of the append is not awaited here, because `flush` reports any failure.
            drop(self.writer.try_send(record)?);
        }
        Ok(())
    }
}

impl Coordinator {
    async fn load(
        node: &LocalNode,
        replica: LocalReplica,
        generation: Generation,
    ) -> Result<Arc<Coordinator>, Error> {
        let writer = replica
            .writer_with(WriterOptions::exclusive().timeout(WRITE_TIMEOUT).buffer_bytes(8 * BYTES_MAX))
            .await?;
        let log = GroupLog {
            start: replica.describe().await?.bounds.start,
            end: writer.end(),
            writer,
            appended_bytes: 0,
        };
        let groups = read_groups(&replica)
            .await?
            .into_iter()
            .map(|(name, stored)| (name, Group::new(stored, node.now())));
        let table = GroupTable { groups: groups.collect(), usage: BTreeMap::new(), log };
        Ok(Arc::new(Coordinator { replica, generation, table: Mutex::new(Some(table)) }))
    }

    fn is_active(&self, node: &LocalNode) -> bool {
        node.leader_generation(&self.replica) == Some(self.generation) && lock(&self.table).is_some()
    }

    /// Calls `f` with the group table. A failure deactivates the coordinator, because its memory may then hold changes
    /// that are missing from its log.
    fn with_table<T>(&self, f: impl FnOnce(&mut GroupTable) -> Result<T, Error>) -> Result<T, Code> {
        let mut table = lock(&self.table);
        f(table.as_mut().ok_or(Code::NOT_COORDINATOR)?)
            .inspect_err(|_| *table = None)
            .or(Err(Code::NOT_COORDINATOR))
    }

    /// Runs the periodic work until the coordinator is deactivated: expires sessions and offsets, and shrinks the log.
    async fn serve(&self, node: &LocalNode) -> Result<(), Code> {
        let mut last_sweep_ms = node.time.wall_ms();
        while self.is_active(node) {
            let cx = Context { now: node.now(), wall_ms: node.time.wall_ms(), available_bytes: 0 };
            let is_sweep_due = cx.wall_ms.abs_diff(last_sweep_ms)
                >= EMPTY_GROUP_RETENTION_MS.min(node.options.offsets_retention.as_millis() as u64);
            let catalog = if is_sweep_due {
                last_sweep_ms = cx.wall_ms;
                Some(node.fresh_catalog().await)
            } else {
                None
            };
            let trim_before = self.with_table(|table| {
                catalog.iter().for_each(|catalog| {
                    table
                        .groups
                        .values_mut()
                        .for_each(|group| expire(group, cx, catalog, node.options.offsets_retention))
                });
                table.tick(cx)?;
                table.rewrite()
            })?;
            self.flush(node).await?;
            if let Some(first_kept_offset) = trim_before {
                // The result is ignored, because a backup may be holding the records. The next trim then removes them.
                drop(self.with_table(|table| Ok(table.log.writer.trim(first_kept_offset)))?);
            }
            node.time.sleep(TICK).await;
        }
        Ok(())
    }

    /// Calls `f` with a group, and appends the records that it produces. A group that does not exist is created in the
    /// `Dead` state, and is retained only if `f` changes that.
    pub(crate) fn with_group<T>(
        &self,
        node: &LocalNode,
        name: &str,
        principal: PrincipalId,
        f: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let (mut f, mut result) = (Some(f), Err(Code::NOT_COORDINATOR));
        self.with_table(|table| {
            table.update_group(node, name, principal, &mut |group, cx| {
                f.take().into_iter().for_each(|f| result = f(group, cx))
            })
        })?;
        result
    }

    pub(crate) fn for_each_group(&self, mut f: impl FnMut(&str, &Group)) -> Result<(), Code> {
        self.with_table(|table| {
            table.groups.iter().for_each(|(name, group)| f(name, group));
            Ok(())
        })
    }

    /// Waits until all records appended so far are durable, or until the replica has lost its leadership.
    pub(crate) async fn flush(&self, node: &LocalNode) -> Result<(), Code> {
        let flush = self.with_table(|table| Ok(table.log.writer.flush()))?;
        // The writer has its own timeout.
        let flushed =
            node.while_leader(&self.replica, Duration::MAX, flush).await.ok_or(Code::NOT_COORDINATOR)?;
        flushed.or_else(|error| self.with_table(|_| Err(error)))
    }

    /// Confirms that the state read so far is durable, and that no other coordinator has acquired the writer.
    pub(crate) async fn confirm(&self, node: &LocalNode) -> Result<(), Code> {
        self.flush(node).await?;
        let current_token = node
            .while_leader(&self.replica, WRITE_TIMEOUT, self.replica.describe())
            .await
            .and_then(Result::ok)
            .ok_or(Code::NOT_COORDINATOR)?
            .writer_token;
        self.with_table(|table| {
            (table.log.writer.fence().map(|fence| fence.token) == current_token)
                .then_some(())
                .ok_or(tidelog_node::RequestError::FenceRequired.into())
        })
    }
}

impl GroupTable {
    fn update_group(
        &mut self,
        node: &LocalNode,
        name: &str,
        principal: PrincipalId,
        f: &mut dyn FnMut(&mut Group, Context),
    ) -> Result<(), Error> {
        let group = self.groups.entry(name.into()).or_insert_with(|| {
            let mut stored = StoredGroup::default();
            stored.membership.owner = principal;
            Group::new(stored, node.now())
        });
        let (owner, old_bytes, free_bytes) = (
            group.stored.membership.owner,
            group.bytes(),
            BYTES_MAX.saturating_sub(self.usage.values().sum()),
        );
        let owner_bytes = self.usage.entry(owner).or_default();
        // Growing by half of the difference makes the owner's usage equal to the memory that remains free. Plaintext
        // clients have no identity, so they have no such limit.
        let available_bytes =
            if owner == PrincipalId::NONE { free_bytes } else { free_bytes.saturating_sub(*owner_bytes) / 2 };
        f(group, Context { now: node.now(), wall_ms: node.time.wall_ms(), available_bytes });
        *owner_bytes = (*owner_bytes + group.bytes()).saturating_sub(old_bytes);
        self.log.append(name, &mut std::mem::take(&mut group.unwritten).into_iter())?;
        if group.is_dead() {
            self.groups.remove(name);
        }
        Ok(())
    }

    fn tick(&mut self, cx: Context) -> Result<(), Error> {
        self.usage.clear();
        for (name, group) in &mut self.groups {
            group.tick(cx);
            self.log.append(name, &mut std::mem::take(&mut group.unwritten).into_iter())?;
            *self.usage.entry(group.stored.membership.owner).or_default() += group.bytes();
        }
        self.groups.retain(|_, group| !group.is_dead());
        Ok(())
    }

    /// Appends all live records again if the log is mostly garbage. Returns the offset of the first rewritten record,
    /// before which the log can be trimmed.
    fn rewrite(&mut self) -> Result<Option<Offset>, Error> {
        let live_records: u64 = self.groups.values().map(|group| 1 + group.stored.offsets.len() as u64).sum();
        if self.log.end.0 - self.log.start.0 < 2 * live_records + REWRITE_AFTER_RECORDS
            && self.log.appended_bytes < BYTES_MAX
        {
            return Ok(None);
        }
        self.log.start = self.log.end;
        for (name, group) in &self.groups {
            self.log.append(name, &mut group.stored.records())?;
        }
        self.log.appended_bytes = 0;
        Ok(Some(self.log.start))
    }
}

/// Deletes the group if it has had no members and no commits for `retention`, or for `EMPTY_GROUP_RETENTION_MS` if it
/// has no offsets either. Otherwise drops its offsets of deleted topics.
fn expire(group: &mut Group, cx: Context, catalog: &Catalog, retention: Duration) {
    let (age_ms, stored) = (|time_ms| cx.wall_ms.saturating_sub(time_ms), &group.stored);
    let last_used_ms =
        stored.offsets.values().map(|commit| commit.time_ms).fold(stored.membership.time_ms, u64::max);
    if group.is_empty()
        && age_ms(last_used_ms)
            >= if stored.offsets.is_empty() { EMPTY_GROUP_RETENTION_MS } else { retention.as_millis() as u64 }
    {
        return group.delete();
    }
    // An offset is dropped only if an up-to-date catalog shows that its topic was deleted or recreated.
    let orphaned_offsets = stored.offsets.iter().filter(|((topic, _), commit)| {
        catalog.is_fresh
            && age_ms(commit.time_ms) >= ORPHANED_OFFSET_RETENTION_MS
            && catalog.topic(topic).is_none_or(|log| log.topic_id() != commit.topic)
    });
    Vec::from_iter(orphaned_offsets.map(|(key, _)| GroupRecord::Offset(key.clone(), None)))
        .into_iter()
        .for_each(|record| group.write(record));
}
