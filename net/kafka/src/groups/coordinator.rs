//! The coordinators of a node: one for each partition of the groups' log that it leads.
//!
//! A coordinator takes its partition over, replays it, and then has the only writer. Memory is ahead of the log by the rows in
//! flight. After any failure of the writer, the coordinator is dropped and loaded again.

use super::group::{Context, Group};
use super::rows::{PARTITIONS, Row, StoredGroup, partition_of_group, read_groups};
use crate::gateway::{Catalog, Gateway, leadership};
use crate::lock;
use crate::wire::Code;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tidelog::writes::WriterOptions;
use tidelog::{Error, LocalReplica, Offset, Writer};
use tidelog_types::{Generation, LogName, PrincipalId};

const TICK: Duration = Duration::from_millis(100);
const WRITE_TIME: Duration = Duration::from_secs(10);
/// The most bytes of a coordinator's groups. A client with a certificate gets no more than it leaves free.
const BYTES_MAX: usize = 32 << 20;
/// The log is written anew when it has grown by this many rows, and by as many as are live, or by `BYTES_MAX`.
const REWRITE_ROWS: u64 = 16 << 10;
/// The time for which an empty group without offsets is listed, and between the searches for expired offsets.
const EMPTY_KEPT_MS: u64 = 600_000;

#[derive(Default)]
pub(crate) struct Coordinators([Mutex<Weak<Coordinator>>; PARTITIONS as usize]);

fn led_replica(gateway: &Gateway, number: u32) -> Option<(LocalReplica, Generation)> {
    let id = gateway
        .catalog()
        .partition(LogName::GROUPS, number.cast_signed())
        .filter(|(log, _)| !log.settings.is_restoring())?
        .1;
    let replica = gateway.handles.replica(id);
    leadership(&replica).map(|generation| (replica, generation))
}

impl Coordinators {
    pub(super) fn at(&self, gateway: &Gateway, number: u32) -> Result<Arc<Coordinator>, Code> {
        let loaded = lock(&self.0[number as usize]).upgrade().filter(|it| it.is_in_office());
        loaded.ok_or_else(|| {
            led_replica(gateway, number).map_or(Code::NOT_COORDINATOR, |_| Code::COORDINATOR_LOADING)
        })
    }

    /// A load is usually short, and some clients pause for seconds after hearing of it.
    pub(super) async fn of(&self, gateway: &Gateway, group: &str) -> Result<Arc<Coordinator>, Code> {
        let deadline = gateway.now().after(3 * TICK);
        loop {
            match self.at(gateway, partition_of_group(group)) {
                Err(Code::COORDINATOR_LOADING) if gateway.now() < deadline => {
                    gateway.time.sleep(TICK / 10).await
                }
                found => return found,
            }
        }
    }

    pub(crate) async fn run(&self, gateway: &Gateway) {
        let run = async |(number, slot)| loop {
            gateway.time.sleep(TICK).await;
            let Some((replica, generation)) = led_replica(gateway, number) else { continue };
            match Coordinator::load(gateway, replica, generation).await {
                Ok(coordinator) => {
                    *lock(slot) = Arc::downgrade(&coordinator);
                    _ = coordinator.serve(gateway).await;
                    // This answers the members that wait.
                    *lock(&coordinator.table) = None;
                }
                Err(error) if error.retry() == tidelog::Retry::No => {
                    tracing::warn!(partition = number, %error, "the consumer groups cannot be loaded");
                    gateway.time.sleep(WRITE_TIME).await;
                }
                Err(_) => {}
            }
        };
        join_all((0..).zip(&self.0).map(run)).await;
    }
}

pub(super) struct Coordinator {
    replica: LocalReplica,
    generation: Generation,
    table: Mutex<Option<GroupTable>>,
}

struct GroupTable {
    groups: BTreeMap<String, Group>,
    /// The bytes of the groups by their owners.
    usage: BTreeMap<PrincipalId, usize>,
    log: RowLog,
}

/// The writer, and the extent of its partition once all rows are in.
struct RowLog {
    writer: Writer,
    start: Offset,
    end: Offset,
    new_bytes: usize,
}

impl RowLog {
    fn append(&mut self, group: &str, rows: &mut dyn Iterator<Item = Row>) -> Result<(), Error> {
        for row in rows.map(|row| row.encode(group)) {
            (self.end, self.new_bytes) = (self.end.next(), self.new_bytes + row.len());
            drop(self.writer.try_send(row)?);
        }
        Ok(())
    }
}

impl Coordinator {
    async fn load(
        gateway: &Gateway,
        replica: LocalReplica,
        generation: Generation,
    ) -> Result<Arc<Coordinator>, Error> {
        let writer = replica
            .writer_with(WriterOptions::take_over().timeout(WRITE_TIME).buffer_bytes(8 * BYTES_MAX))
            .await?;
        let log =
            RowLog { start: replica.describe().await?.bounds.start, end: writer.end(), writer, new_bytes: 0 };
        let groups = read_groups(&replica)
            .await?
            .into_iter()
            .map(|(name, stored)| (name, Group::new(stored, gateway.now())));
        let table = GroupTable { groups: groups.collect(), usage: BTreeMap::new(), log };
        Ok(Arc::new(Coordinator { replica, generation, table: Mutex::new(Some(table)) }))
    }

    fn is_in_office(&self) -> bool {
        leadership(&self.replica) == Some(self.generation) && lock(&self.table).is_some()
    }

    /// A failure ends the coordinator, because its memory may then have what its log lacks.
    fn with_table<T>(&self, change: impl FnOnce(&mut GroupTable) -> Result<T, Error>) -> Result<T, Code> {
        let mut table = lock(&self.table);
        change(table.as_mut().ok_or(Code::NOT_COORDINATOR)?)
            .inspect_err(|_| *table = None)
            .or(Err(Code::NOT_COORDINATOR))
    }

    async fn serve(&self, gateway: &Gateway) -> Result<(), Code> {
        let mut swept_ms = gateway.time.wall_ms();
        while self.is_in_office() {
            let cx = Context { now: gateway.now(), wall_ms: gateway.time.wall_ms(), room: 0 };
            let sweeps = cx.wall_ms.abs_diff(swept_ms)
                >= EMPTY_KEPT_MS.min(gateway.options.offsets_retention.as_millis() as u64);
            let catalog = if sweeps {
                swept_ms = cx.wall_ms;
                Some(gateway.fresh_catalog().await)
            } else {
                None
            };
            let obsolete = self.with_table(|table| {
                catalog.iter().for_each(|catalog| {
                    table
                        .groups
                        .values_mut()
                        .for_each(|group| expire(group, cx, catalog, gateway.options.offsets_retention))
                });
                table.tick(cx)?;
                table.rewrite()
            })?;
            self.flush().await?;
            if let Some(before) = obsolete {
                // A backup may hold the records. The next trim then removes them.
                drop(self.with_table(|table| Ok(table.log.writer.trim(before)))?);
            }
            gateway.time.sleep(TICK).await;
        }
        Ok(())
    }

    /// Calls `change` with a group, and sends its rows. One that does not exist is dead, and stays only if that changes.
    pub(super) fn with_group<T>(
        &self,
        gateway: &Gateway,
        name: &str,
        by: PrincipalId,
        change: impl FnOnce(&mut Group, Context) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let (mut change, mut result) = (Some(change), Err(Code::NOT_COORDINATOR));
        self.with_table(|table| {
            table.change(gateway, name, by, &mut |group, cx| {
                change.take().into_iter().for_each(|change| result = change(group, cx))
            })
        })?;
        result
    }

    pub(super) fn visit(&self, mut visit: impl FnMut(&str, &Group)) -> Result<(), Code> {
        self.with_table(|table| {
            table.groups.iter().for_each(|(name, group)| visit(name, group));
            Ok(())
        })
    }

    /// Waits until all rows so far are durable.
    pub(super) async fn flush(&self) -> Result<(), Code> {
        let flushed = self.with_table(|table| Ok(table.log.writer.flush()))?.await;
        flushed.or_else(|error| self.with_table(|_| Err(error)))
    }

    /// Confirms that what was read so far is durable, and that no other coordinator had taken over.
    pub(super) async fn confirm(&self, gateway: &Gateway) -> Result<(), Code> {
        self.flush().await?;
        let token = gateway
            .within(WRITE_TIME, self.replica.describe())
            .await
            .and_then(Result::ok)
            .ok_or(Code::NOT_COORDINATOR)?
            .writer_token;
        self.with_table(|table| {
            (table.log.writer.fence().map(|it| it.token) == token)
                .then_some(())
                .ok_or(tidelog::RequestError::FenceRequired.into())
        })
    }
}

impl GroupTable {
    fn change(
        &mut self,
        gateway: &Gateway,
        name: &str,
        by: PrincipalId,
        change: &mut dyn FnMut(&mut Group, Context),
    ) -> Result<(), Error> {
        let group = self.groups.entry(name.into()).or_insert_with(|| {
            let mut stored = StoredGroup::default();
            stored.membership.owner = by;
            Group::new(stored, gateway.now())
        });
        let (owner, before, free) = (
            group.stored.membership.owner,
            group.bytes(),
            BYTES_MAX.saturating_sub(self.usage.values().sum()),
        );
        let used = self.usage.entry(owner).or_default();
        let room = if owner == PrincipalId::NONE { free } else { free.saturating_sub(*used) / 2 };
        change(group, Context { now: gateway.now(), wall_ms: gateway.time.wall_ms(), room });
        *used = (*used + group.bytes()).saturating_sub(before);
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

    /// Sends all live rows again, if the log is mostly garbage. Returns the offset of the first one.
    fn rewrite(&mut self) -> Result<Option<Offset>, Error> {
        let live: u64 = self.groups.values().map(|group| 1 + group.stored.offsets.len() as u64).sum();
        if self.log.end.0 - self.log.start.0 < 2 * live + REWRITE_ROWS && self.log.new_bytes < BYTES_MAX {
            return Ok(None);
        }
        self.log.start = self.log.end;
        for (name, group) in &self.groups {
            self.log.append(name, &mut group.stored.rows())?;
        }
        self.log.new_bytes = 0;
        Ok(Some(self.log.start))
    }
}

/// Drops the offsets of deleted topics, and a group that has had no member and no commit for `retention`.
fn expire(group: &mut Group, cx: Context, catalog: &Catalog, retention: Duration) {
    let (age, stored) = (|time_ms| cx.wall_ms.saturating_sub(time_ms), &group.stored);
    let used_ms = stored.offsets.values().map(|it| it.time_ms).fold(stored.membership.time_ms, u64::max);
    if group.is_empty()
        && age(used_ms)
            >= if stored.offsets.is_empty() { EMPTY_KEPT_MS } else { retention.as_millis() as u64 }
    {
        return group.delete();
    }
    let orphans = stored.offsets.iter().filter(|((topic, _), commit)| {
        catalog.is_fresh
            && age(commit.time_ms) >= EMPTY_KEPT_MS
            && catalog.topic(topic).is_none_or(|log| log.topic_id() != commit.topic)
    });
    Vec::from_iter(orphans.map(|(key, _)| Row::Offset(key.clone(), None)))
        .into_iter()
        .for_each(|row| group.write(row));
}
