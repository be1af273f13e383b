//! The administrative actions of a log owner (a simulated application): it creates, alters and deletes logs, and trims,
//! seals and describes their partitions. Each response is checked against the committed entries.
//!
//! The first argument of `ensure` is the number of an invariant in `docs/internals/invariants.md`.

use super::{LOG_NAMES, OwnerEvent, OwnerState, reader, writer};
use crate::checkers::ensure;
use crate::operator::tiering::draw_local_retention;
use crate::wal_reader::kind;
use std::time::Duration;
use tidelog_metadata::Command;
use tidelog_net::ClientRequest;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{Log, LogOptions, Partition};
use tidelog_types::{Authority, CursorName, Fence, NodeId, PartitionId};

/// The maximum number of partitions of a log.
const PARTITIONS_MAX: u32 = 3;
/// The range of the quotas and of the retention by size, in bytes.
const SIZE_LIMIT_BYTES: (u64, u64) = (16 << 10, 256 << 10);
/// The range of the retention by age and of the time to live of cursors, in milliseconds.
const AGE_MS: (u64, u64) = (200, 3_000);
/// The range of the maximum record size, in bytes. Few of a writer's records exceed it.
const RECORD_BYTES: (u64, u64) = (1 << 10, 6 << 10);

/// Carries out one random action.
pub(super) async fn random_action(owner: &OwnerState) {
    let name = owner.pick(&LOG_NAMES).unwrap_or_default();
    let Some(partition) = owner.pick_partition() else { return create(owner, name).await };
    match owner.below(100) {
        0..=17 => create(owner, name).await,
        18..=23 if owner.one_in(owner.delete_one_in) => delete(owner, name).await,
        24..=31 => alter(owner, name).await,
        32..=34 if owner.one_in(owner.delete_one_in) => seal(owner, &partition).await,
        35..=51 => trim(owner, &partition).await,
        52..=54 if owner.profile.has_retention() => {
            let default_partition = PartitionId(owner.below(owner.profile.partitions));
            trim(owner, &owner.client.partition_by_id(default_partition)).await;
        }
        55..=66 => update_cursor(owner, &partition).await,
        67..=72 => describe(owner, &partition).await,
        73..=84 => reader::read(owner, &partition).await,
        85..=89 => writer::append(owner, &partition).await,
        90..=94 => writer::append_burst(owner, &partition).await,
        95..=99 => move_replica(owner, partition.id()).await,
        _ => {}
    }
}

fn random_age(owner: &OwnerState) -> Duration {
    Duration::from_millis(owner.between(AGE_MS))
}

/// Creates a log with random options, or opens the existing log with that name.
async fn create(owner: &OwnerState, name: &'static str) {
    let is_until_snapshotted = owner.profile.state_machines && owner.one_in(2);
    let retention =
        if is_until_snapshotted { LogOptions::until_snapshotted() } else { LogOptions::until_trimmed() };
    let mut options = retention.require_fence(owner.one_in(6));
    if owner.one_in(3) {
        options = options.partitions(owner.between((2, PARTITIONS_MAX.into())) as u32);
    }
    if owner.one_in(3) {
        // A node that loses its state machine's state needs peers that still have it.
        let min_replicas = if owner
            .profile
            .state_machine_profile
            .state_loss_node
            .or(owner.profile.state_machine_profile.log_only_from)
            .is_some()
        {
            3
        } else {
            1
        };
        options = options.replicas(owner.between((min_replicas, owner.profile.nodes.len() as u64)) as u32);
    }
    options = match owner.below(6) {
        0 if !is_until_snapshotted => options.retention_age(random_age(owner)),
        1 => options.retention_bytes(owner.between(SIZE_LIMIT_BYTES)),
        2 | 3 => options.record_bytes_max(owner.between(RECORD_BYTES) as u32),
        _ => options,
    };
    if owner.profile.disk_bytes.is_some() || owner.one_in(6) {
        options = options.quota(owner.between(SIZE_LIMIT_BYTES));
    }
    if owner.profile.is_tiered && !owner.one_in(4) {
        options = options.local_retention_bytes(owner.below(8 << 10));
    }
    let existed_before = owner.logs.borrow().iter().any(|log| log.name() == name);
    match owner.client.cluster().create_log(name, options).await {
        Ok(log) => {
            // Later, a writer usually has the log to itself.
            if owner.one_in(2) {
                writer::append_burst(owner, &log.partition(0)).await;
            }
            if owner.retain_handle(log) {
                owner.count_event(if existed_before { OwnerEvent::Recreated } else { OwnerEvent::Created });
            }
        }
        Err(_) => drop(open(owner, name).await),
    }
}

async fn open(owner: &OwnerState, name: &str) -> Option<Log> {
    let log = owner.client.cluster().open_log(name).await.ok()?;
    owner.retain_handle(log.clone());
    Some(log)
}

async fn delete(owner: &OwnerState, name: &'static str) {
    if owner.one_in(5) {
        let Some(log) = open(owner, name).await.map(|log| log.id()) else { return };
        owner
            .check(move |checkers| {
                let force = true;
                checkers.catalog.record_deletion_by_id(log, force);
                Ok(())
            })
            .await;
        if owner
            .client
            .request(ClientRequest::command(&Command::DeleteLog { log, force: true }))
            .await
            .is_ok()
        {
            owner.count_event(OwnerEvent::ForceDeleted);
        }
        return;
    }
    let requested_ns = owner.world.now();
    owner
        .check(move |checkers| {
            checkers.catalog.record_deletion_by_name(name);
            Ok(())
        })
        .await;
    let succeeded = owner.client.cluster().delete_log(name).await.is_ok();
    owner
        .check(move |checkers| {
            let (catalog, commits) = checkers.catalog_and_commits();
            catalog.check_deletion_response(name, requested_ns, succeeded, commits)
        })
        .await;
    if succeeded {
        owner.count_event(OwnerEvent::Deleted);
    }
}

/// Changes one setting. If that succeeds, every partition must have committed the change.
async fn alter(owner: &OwnerState, name: &'static str) {
    let change = LogChange::new();
    let node_count = owner.profile.nodes.len() as u64;
    let bytes = Some(owner.between(SIZE_LIMIT_BYTES));
    let change = match owner.below(7) {
        _ if owner.profile.is_tiered && owner.one_in(3) => {
            let is_switched_off = owner.one_in(3);
            draw_local_retention(&mut owner.random.borrow_mut(), is_switched_off)
        }
        0 => change.partitions(owner.between((1, PARTITIONS_MAX.into())) as u32).force(),
        // With fewer replicas, the only remaining copy might be corrupt.
        1 => change.replicas(owner.between((node_count.min(3), node_count)) as u32),
        2 if owner.profile.state_machines && owner.one_in(2) => {
            change.retention_age(None).until_snapshotted(owner.one_in(2))
        }
        2 => change.retention_age(owner.one_in(2).then(|| random_age(owner))),
        3 => change.retention_bytes(bytes.filter(|_| owner.one_in(2))),
        4 => change.quota(bytes.filter(|_| owner.profile.disk_bytes.is_some() || owner.one_in(2))),
        5 => change.record_bytes_max(owner.one_in(2).then(|| owner.between(RECORD_BYTES) as u32)),
        _ => change.require_fence(owner.one_in(2)),
    };
    let Ok(log) = owner.client.cluster().alter_log(name, change).await else { return };
    let info = log.info().clone();
    let settings_words = log.info().settings.to_words();
    owner
        .check(move |checkers| {
            info.partitions.iter().try_for_each(|id| {
                // In a settings entry, word 0 is the version and words 1 to 5 are the settings. A higher version means
                // that a later change has superseded this one.
                let has_settings = |(kind, _, words): (u8, u64, [u64; 7])| {
                    kind == kind::SETTINGS && (words[0] > info.version || words[1..6] == settings_words)
                };
                let is_committed = checkers.commits_mut().has_evidence(id.0, has_settings)
                    || checkers.catalog.check_deletion_requested(id.0, "").is_ok();
                ensure(46, is_committed, || {
                    format!("partition {id} has not committed the successful change to {info:?}")
                })
            })
        })
        .await;
    owner.retain_handle(log);
    owner.count_event(OwnerEvent::Altered);
}

/// Picks a random authority, with which a request proves that it may change a partition that has an exclusive writer:
/// forced, none, the current writer's fencing token, or a stale token.
async fn random_authority(owner: &OwnerState, id: u64) -> Authority {
    let writer_token = owner
        .check(move |checkers| Ok(checkers.commits_mut().state(id).and_then(|state| state.writer)))
        .await;
    match owner.below(6) {
        0 => Authority::None,
        1 => writer_token.map(|token| Fence::writer(token - 1)).into(),
        2 | 3 => writer_token.map(Fence::writer).into(),
        _ => Authority::Force,
    }
}

async fn trim(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let trim_offset = owner.random_offset(partition).await;
    let authority = random_authority(owner, id).await;
    owner
        .check(move |checkers| {
            checkers.commits_mut().ledger(id).announce(Some(trim_offset.0), authority);
            Ok(())
        })
        .await;
    let bounds = match partition.trim_with(authority, trim_offset).await {
        Ok(bounds) => bounds,
        Err(error) => return owner.check_error(id, error).await,
    };
    let is_inside_batch = owner
        .check(move |checkers| {
            let (history, commits) = checkers.history_and_commits();
            history.check_bounds(id, 0, bounds, commits)?;
            ensure(42, bounds.start >= trim_offset && commits.is_trimmed_to(id, trim_offset.0), || {
                format!(
                    "partition {id}: a trim to {trim_offset} succeeded with {bounds:?}; committed is {:?}",
                    commits.state(id)
                )
            })?;
            Ok(commits.record(id, trim_offset.0).is_some_and(|(_, entry, _)| entry.offset < trim_offset.0))
        })
        .await;
    owner.count_event(if is_inside_batch { OwnerEvent::TrimmedInsideBatch } else { OwnerEvent::Trimmed });
}

async fn seal(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let authority = random_authority(owner, id).await;
    let min_index = owner
        .check(move |checkers| {
            checkers.commits_mut().ledger(id).announce(None, authority);
            Ok(checkers.history.acked_index(id))
        })
        .await;
    let bounds = match partition.seal_with(authority).await {
        Ok(bounds) => bounds,
        Err(error) => return owner.check_error(id, error).await,
    };
    owner
        .check(move |checkers| {
            ensure(43, bounds.sealed, || format!("partition {id}: a seal succeeded with {bounds:?}"))?;
            let (history, commits) = checkers.history_and_commits();
            history.check_bounds(id, min_index, bounds, commits)
        })
        .await;
    owner.count_event(OwnerEvent::Sealed);
    // Append right away, because few other appends would hit the seal before the log is deleted.
    writer::append(owner, partition).await;
}

/// Sets or deletes a cursor. Half of the cursors expire.
async fn update_cursor(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let name = owner.pick(&["backup", "consumer"]).unwrap_or_default();
    let offset = owner.random_offset(partition).await;
    let authority = random_authority(owner, id).await;
    let result = match owner.below(3) {
        0 => return drop(partition.delete_cursor_with(authority, name).await),
        1 => partition.set_cursor_with(authority, name, offset, None).await,
        _ => partition.set_cursor_with(authority, name, offset, Some(random_age(owner))).await,
    };
    if let Err(error) = result {
        return owner.check_error(id, error).await;
    }
    let name: CursorName = name.parse().expect("the name is valid");
    owner.check(move |checkers| {
        // In a cursor entry, word 0 is the offset and words 2 to 5 are the name.
        let sets_cursor = |(kind, _, words): (u8, u64, [u64; 7])| {
            kind == kind::CURSOR && words[0] == offset.0 && words[2..6] == name.pack().to_words()
        };
        ensure(42, checkers.commits_mut().has_evidence(id, sets_cursor), || {
            format!("partition {id}: the cursor {name} was set to {offset}, and no committed entry records that")
        })
    })
    .await;
    owner.count_event(OwnerEvent::CursorSet);
}

async fn describe(owner: &OwnerState, partition: &Partition) {
    let id = partition.id().0;
    let min_index = owner.check(move |checkers| Ok(checkers.history.acked_index(id))).await;
    match partition.describe().await {
        Ok(description) => {
            owner
                .check(move |checkers| {
                    let (history, commits) = checkers.history_and_commits();
                    history.check_bounds(id, min_index, description.bounds, commits)
                })
                .await;
        }
        Err(error) => owner.check_error(id, error).await,
    }
}

/// Requests that the consistent core move a replica between two random nodes. It rejects many such moves.
async fn move_replica(owner: &OwnerState, partition: PartitionId) {
    let node = || NodeId(owner.pick(&owner.profile.nodes).unwrap_or(1));
    if owner.client.consistent_core().move_replica(partition, node(), node()).await.is_ok() {
        owner.count_event(OwnerEvent::Moved);
    }
}
