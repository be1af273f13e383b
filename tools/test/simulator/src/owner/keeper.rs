//! The work of an owner on whole logs, and on the state of their partitions.

use super::{NAMES, OwnerEvent, OwnerState, reader, writer};
use crate::checkers::ensure;
use crate::platter::kind;
use std::time::Duration;
use tidelog_metadata::Command;
use tidelog_net::ClientRequest;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{Error, Log, LogOptions, Partition, RequestError};
use tidelog_types::{Authority, CursorName, Fence, NodeId, Offset, PartitionId};

/// The most partitions of a log.
const PARTITIONS_MAX: u32 = 3;
/// The range of the quotas and of the retention by size, in bytes.
const BYTES: (u64, u64) = (16 << 10, 256 << 10);
/// The range of the retention by age and of the lives of cursors, in milliseconds.
const AGE_MS: (u64, u64) = (200, 3_000);
/// The range of the largest record, in bytes. Few records of a writer are larger.
const RECORD_BYTES: (u64, u64) = (2 << 10, 16 << 10);

/// Carries out one random action.
pub(super) async fn act(desk: &OwnerState) {
    let name = desk.pick(&NAMES).unwrap_or_default();
    let Some(partition) = desk.partition() else { return create(desk, name).await };
    match desk.below(100) {
        0..=17 => create(desk, name).await,
        18..=23 if desk.one_in(desk.patience) => delete(desk, name).await,
        24..=31 => alter(desk, name).await,
        32..=34 if desk.one_in(desk.patience) => seal(desk, &partition).await,
        35..=51 => trim(desk, &partition).await,
        52..=54 if desk.profile.has_retention() => {
            let of_default = PartitionId(desk.below(desk.profile.partitions));
            trim(desk, &desk.client.partition_by_id(of_default)).await;
        }
        55..=66 => cursor(desk, &partition).await,
        67..=72 => describe(desk, &partition).await,
        73..=84 => reader::read(desk, &partition).await,
        85..=94 => writer::append(desk, &partition).await,
        95..=99 => move_replica(desk, partition.id()).await,
        _ => {}
    }
}

fn millis(desk: &OwnerState) -> Duration {
    Duration::from_millis(desk.between(AGE_MS))
}

/// Creates a log with random options, or opens the one that has the name.
async fn create(desk: &OwnerState, name: &'static str) {
    let mut options = LogOptions::until_trimmed().require_fence(desk.one_in(6));
    if desk.one_in(3) {
        options = options.partitions(desk.between((2, PARTITIONS_MAX.into())) as u32);
    }
    if desk.one_in(3) {
        // A node that loses its state needs peers that have it.
        let least =
            if desk.profile.states.loser.or(desk.profile.states.plain_from).is_some() { 3 } else { 1 };
        options = options.replicas(desk.between((least, desk.profile.nodes.len() as u64)) as u32);
    }
    options = match desk.below(6) {
        0 => options.retention_age(millis(desk)),
        1 => options.retention_bytes(desk.between(BYTES)),
        2 => options.record_bytes_max(desk.between(RECORD_BYTES) as u32),
        _ => options,
    };
    if desk.profile.disk_bytes.is_some() || desk.one_in(6) {
        options = options.quota(desk.between(BYTES));
    }
    let had_one = desk.logs.borrow().iter().any(|log| log.name() == name);
    match desk.client.cluster().create_log(name, options).await {
        Ok(log) => {
            if desk.keep(log) {
                desk.count_event(if had_one { OwnerEvent::CreatedAgain } else { OwnerEvent::Created });
            }
        }
        Err(_) => drop(open(desk, name).await),
    }
}

async fn open(desk: &OwnerState, name: &str) -> Option<Log> {
    let log = desk.client.cluster().open_log(name).await.ok()?;
    desk.keep(log.clone());
    Some(log)
}

async fn delete(desk: &OwnerState, name: &'static str) {
    if desk.one_in(5) {
        let Some(log) = open(desk, name).await.map(|log| log.id()) else { return };
        desk.check(move |checkers| {
            checkers.catalog.note_deletion_request(log, true);
            Ok(())
        })
        .await;
        if desk.client.request(ClientRequest::command(&Command::DeleteLog { log, force: true })).await.is_ok()
        {
            desk.count_event(OwnerEvent::Forced);
        }
        return;
    }
    let asked_ns = desk.world.now();
    desk.check(move |checkers| {
        checkers.catalog.deletes(name);
        Ok(())
    })
    .await;
    let done = desk.client.cluster().delete_log(name).await.is_ok();
    desk.check(move |checkers| {
        let (catalog, commits) = checkers.logs();
        catalog.deleted(name, asked_ns, done, commits)
    })
    .await;
    if done {
        desk.count_event(OwnerEvent::Deleted);
    }
}

/// Changes one setting. After a success, every partition has committed it.
async fn alter(desk: &OwnerState, name: &'static str) {
    let (change, nodes) = (LogChange::new(), desk.profile.nodes.len() as u64);
    let bytes = Some(desk.between(BYTES));
    let change = match desk.below(7) {
        0 => change.partitions(desk.between((1, PARTITIONS_MAX.into())) as u32),
        // With fewer replicas, only a damaged copy might be left.
        1 => change.replicas(desk.between((nodes.min(3), nodes)) as u32),
        2 => change.retention_age(desk.one_in(2).then(|| millis(desk))),
        3 => change.retention_bytes(bytes.filter(|_| desk.one_in(2))),
        4 => change.quota(bytes.filter(|_| desk.profile.disk_bytes.is_some() || desk.one_in(2))),
        5 => change.record_bytes_max(desk.one_in(2).then(|| desk.between(RECORD_BYTES) as u32)),
        _ => change.require_fence(desk.one_in(2)),
    };
    let Ok(log) = desk.client.cluster().alter_log(name, change).await else { return };
    let (info, wanted) = (log.info().clone(), log.info().settings.to_numbers());
    desk.check(move |checkers| {
        info.partitions.iter().try_for_each(|id| {
            let has = |(kind, _, numbers): (u8, u64, [u64; 7])| {
                kind == kind::SETTINGS && (numbers[0] > info.version || numbers[1..6] == wanted)
            };
            let is_there = checkers.commits_mut().proves(id.0, has)
                || checkers.catalog.check_deletion_requested(id.0, "").is_ok();
            ensure(46, is_there, || {
                format!("partition {id} has not committed the successful change to {info:?}")
            })
        })
    })
    .await;
    desk.keep(log);
    desk.count_event(OwnerEvent::Altered);
}

/// Draws an offset of a partition. Some are below its start or above its end.
pub(super) async fn offset(desk: &OwnerState, partition: &Partition) -> Offset {
    let id = partition.id().0;
    let (start, end) = desk
        .check(move |checkers| {
            Ok((checkers.commits_mut().state(id).map_or(0, |it| it.start), checkers.history.end(id)))
        })
        .await;
    Offset(if desk.one_in(8) { end } else { desk.between((start.saturating_sub(2), end.max(start) + 2)) })
}

/// Draws force, no token, or the token of the present writer or of an earlier one.
async fn authority(desk: &OwnerState, id: u64) -> Authority {
    let writer =
        desk.check(move |checkers| Ok(checkers.commits_mut().state(id).and_then(|it| it.writer))).await;
    match desk.below(6) {
        0 => Authority::None,
        1 => writer.map(|token| Fence::writer(token - 1)).into(),
        2 | 3 => writer.map(Fence::writer).into(),
        _ => Authority::Force,
    }
}

async fn trim(desk: &OwnerState, partition: &Partition) {
    let (id, before) = (partition.id().0, offset(desk, partition).await);
    let by = authority(desk, id).await;
    desk.check(move |checkers| {
        checkers.commits_mut().ledger(id).announce(Some(before.0), by);
        Ok(())
    })
    .await;
    let bounds = match partition.trim_with(by, before).await {
        Ok(bounds) => bounds,
        Err(error) => return failed(desk, id, error).await,
    };
    let is_inside = desk
        .check(move |checkers| {
            let (history, commits) = checkers.clients();
            history.extends(id, 0, bounds, commits)?;
            ensure(42, bounds.start >= before && commits.is_trimmed_to(id, before.0), || {
                format!(
                    "partition {id}: a trim to {before} succeeded with {bounds:?}; committed is {:?}",
                    commits.state(id)
                )
            })?;
            Ok(commits.record(id, before.0).is_some_and(|(_, entry, _)| entry.offset < before.0))
        })
        .await;
    desk.count_event(if is_inside { OwnerEvent::TrimmedInside } else { OwnerEvent::Trimmed });
}

async fn seal(desk: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let by = authority(desk, id).await;
    let floor = desk
        .check(move |checkers| {
            checkers.commits_mut().ledger(id).announce(None, by);
            Ok(checkers.history.floor(id))
        })
        .await;
    let bounds = match partition.seal_with(by).await {
        Ok(bounds) => bounds,
        Err(error) => return failed(desk, id, error).await,
    };
    desk.check(move |checkers| {
        ensure(43, bounds.sealed, || format!("partition {id}: a seal succeeded with {bounds:?}"))?;
        let (history, commits) = checkers.clients();
        history.extends(id, floor, bounds, commits)
    })
    .await;
    desk.count_event(OwnerEvent::Sealed);
    // Few other appends would meet the seal before the log is deleted.
    writer::append(desk, partition).await;
}

/// Sets or deletes a cursor. Half of the cursors expire.
async fn cursor(desk: &OwnerState, partition: &Partition) {
    let (id, name) = (partition.id().0, desk.pick(&["backup", "consumer"]).unwrap_or_default());
    let (at, by) = (offset(desk, partition).await, authority(desk, id).await);
    let result = match desk.below(3) {
        0 => return drop(partition.delete_cursor_with(by, name).await),
        1 => partition.set_cursor_with(by, name, at, None).await,
        _ => partition.set_cursor_with(by, name, at, Some(millis(desk))).await,
    };
    if let Err(error) = result {
        return failed(desk, id, error).await;
    }
    let name: CursorName = name.parse().expect("the name is valid");
    desk.check(move |checkers| {
        let sets = |(kind, _, numbers): (u8, u64, [u64; 7])| {
            kind == kind::CURSOR && numbers[0] == at.0 && numbers[2..6] == name.pack().to_numbers()
        };
        ensure(42, checkers.commits_mut().proves(id, sets), || {
            format!("partition {id}: the cursor {name} was set to {at}, and no committed entry says so")
        })
    })
    .await;
    desk.count_event(OwnerEvent::CursorSet);
}

async fn describe(desk: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let floor = desk.check(move |checkers| Ok(checkers.history.floor(id))).await;
    match partition.describe().await {
        Ok(description) => {
            desk.check(move |checkers| {
                let (history, commits) = checkers.clients();
                history.extends(id, floor, description.bounds, commits)
            })
            .await;
        }
        Err(error) => failed(desk, id, error).await,
    }
}

/// Asks the core to move a replica between two random nodes. It refuses many such moves.
async fn move_replica(desk: &OwnerState, partition: PartitionId) {
    let node = || NodeId(desk.pick(&desk.profile.nodes).unwrap_or(1));
    if desk.client.consistent_core().move_replica(partition, node(), node()).await.is_ok() {
        desk.count_event(OwnerEvent::Moved);
    }
}

/// Checks the error of any request to a partition, and counts the refusals that the state of its log causes.
pub(super) async fn failed(desk: &OwnerState, partition: u64, error: Error) {
    let Error::Refused(refusal) = error else { return };
    match refusal {
        RequestError::LogDeleted => desk.count_event(OwnerEvent::MetDeletion),
        RequestError::Sealed { .. } => desk.count_event(OwnerEvent::MetSeal),
        RequestError::HeldByCursor { .. } => desk.count_event(OwnerEvent::Held),
        RequestError::QuotaExceeded { .. } | RequestError::TooLarge { .. } => {
            desk.count_event(OwnerEvent::MetSettings)
        }
        _ => {}
    }
    desk.check(move |checkers| checkers.refused(partition, &refusal)).await;
}
