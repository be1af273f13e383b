//! The operation of tiered storage, as in `docs/operations/tiered-storage.md`.
//!
//! Under faults, the operator gives the cluster a bucket, and keeps changing the local retention of the log `default`
//! and trimming it. Afterwards the uploads must catch up, and every archived record must be readable (invariant 70).

use super::Console;
use crate::archives::URL;
use crate::checkers::{ArchiveChecker, AwaitedRead};
use crate::kafka::is_kafka_log;
use crate::testbed::Testbed;
use std::time::Duration;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{ConsistencyLevel, Error, Partition};
use tidelog_net::reads::Target;
use tidelog_sim::Random;
use tidelog_types::{Authority, LogName, NodeId, Offset, PartitionId};

const READ: &str = "tiering: archived records are read in the end";
const TRIM_REPEATED: &str = "tiering: the operator repeats a lost trim";
pub(super) const EVENTS: [&str; 1] = [READ];

/// Sets up tiering, and changes it until the faults end. A request that fails is not repeated at once.
pub(super) async fn operate(console: &Console, mut random: Random) {
    let cluster = console.client.cluster().within(Duration::from_secs(1));
    let (mut has_bucket, mut is_tiered) = (false, false);
    while console.is_under_faults().await {
        has_bucket = has_bucket || cluster.set_archive(Some(URL)).await.is_ok();
        if !is_tiered || random.below(4) == 0 {
            let is_switched_off = is_tiered && random.below(4) == 0;
            let change = draw_local_retention(&mut random, is_switched_off);
            is_tiered = cluster.alter_log(LogName::DEFAULT, change).await.is_ok() && !is_switched_off;
        } else if random.below(3) == 0 {
            let draw = |testbed: &mut Testbed| {
                let partition = testbed.random.below(testbed.profile.partitions);
                (partition, testbed.random.between((0, testbed.checkers.history.acked_end(partition))))
            };
            let (partition, offset) = console.with_testbed(draw).await;
            drop(trim(console, partition, offset).await);
        }
        let pause_ms_max = if has_bucket && is_tiered { 1_500 } else { 100 };
        console.sleep(Duration::from_millis(random.below(pause_ms_max))).await;
    }
}

/// Returns a change to a random local retention, or to none.
pub(crate) fn draw_local_retention(random: &mut Random, is_switched_off: bool) -> LogChange {
    let age = Duration::from_millis(random.below(1_000));
    let bytes = random.below(4) * random.below(8 << 10);
    let (age, bytes) = match random.below(4) {
        _ if is_switched_off => (None, None),
        0 => (Some(age), None),
        1 => (Some(age), Some(bytes)),
        _ => (None, Some(bytes)),
    };
    LogChange::new().local_retention_age(age).local_retention_bytes(bytes)
}

async fn trim(console: &Console, partition: u64, offset: u64) -> Result<(), Error> {
    let announce = move |testbed: &mut Testbed| {
        testbed.checkers.commits_mut().ledger(partition).announce(Some(offset), Authority::Force)
    };
    console.with_testbed(announce).await;
    let partition = console.client.partition_by_id(PartitionId(partition)).within(Duration::from_secs(1));
    partition.trim_with(Authority::Force, Offset(offset)).await.map(drop)
}

/// Waits until all records that the log `default` has now are archived, and then reads the archived records of all logs.
pub(crate) async fn verify(console: &Console) {
    let ends = |testbed: &mut Testbed| {
        let commits = testbed.checkers.commits_mut();
        Vec::from_iter((0..testbed.profile.partitions).map(|id| (id, commits.end_at(id, u64::MAX))))
    };
    let ends = console.with_testbed(ends).await;
    // A recovery of the consistent core may have lost the settings.
    let cluster = console.client.cluster();
    let change = || LogChange::new().local_retention_age(Some(Duration::ZERO));
    repeat(console, async || cluster.set_archive(Some(URL)).await.map_err(|error| error.to_string())).await;
    repeat(console, async || {
        cluster.alter_log(LogName::DEFAULT, change()).await.map(drop).map_err(|error| error.to_string())
    })
    .await;
    for (id, end) in ends {
        repeat(console, async || console.with_testbed(move |testbed| check_uploaded(testbed, id, end)).await)
            .await;
    }
    // Kafka's topics are read by its own clients.
    let native_partitions = |testbed: &mut Testbed| {
        let map = testbed.leader_map().unwrap_or_default();
        Vec::from_iter(
            map.logs().filter(|log| !is_kafka_log(&log.name)).flat_map(|log| log.partitions.iter()),
        )
    };
    for PartitionId(id) in console.with_testbed(native_partitions).await {
        repeat(console, async || read_archived(console, id).await).await;
    }
}

/// Repeats a step until it succeeds. Meanwhile the operator runs the trims that the alarm `archive_failing` advises.
async fn repeat(console: &Console, step: impl AsyncFn() -> Result<(), String>) {
    while let Err(reason) = step().await {
        let alarms = console.with_testbed(|testbed| alarms(testbed)).await;
        for (log, number, offset) in alarms.iter().filter_map(|alarm| advised_trim(alarm)) {
            let Ok(log) = console.client.cluster().open_log(log).await else { continue };
            let id = log.partition(number).id().0;
            let is_repetition = move |testbed: &mut Testbed| {
                testbed.fault_counts.record(TRIM_REPEATED);
                testbed.checkers.commits_mut().is_trimmed_to(id, offset)
            };
            if console.with_testbed(is_repetition).await {
                drop(trim(console, id, offset).await);
            }
        }
        console.back_off(ArchiveChecker::INVARIANT, format!("{reason}; the alarms are {alarms:?}")).await;
    }
}

fn alarms(testbed: &Testbed) -> Vec<String> {
    let problem_of =
        |handles: &tidelog::internal::engine::Handles| handles.reports()[0].archive.clone()?.problem;
    testbed.cluster.services.handles().filter_map(problem_of).collect()
}

/// Returns the log, the partition's number and the offset in the command that an alarm advises.
fn advised_trim(alarm: &str) -> Option<(&str, u32, u64)> {
    let words = Vec::from_iter(alarm.split_once("tidelog log trim ")?.1.split(' '));
    let [log, "--partition", number, "--before", offset] = words[..] else { return None };
    Some((log, number.parse().ok()?, offset.parse().ok()?))
}

/// Whether a replica of the partition has a corrupt entry that no other can repair. Such an entry may stop the uploads,
/// and may hide a trim from readers.
fn has_lost_entry(testbed: &Testbed, id: u64) -> bool {
    let mut entries = testbed.cluster.corrupt_entries().into_iter();
    entries.any(|(node, other, index)| other == id && !testbed.cluster.is_repairable(node, id, index))
}

fn check_uploaded(testbed: &mut Testbed, id: u64, end: u64) -> Result<(), String> {
    let state = testbed.checkers.commits_mut().state(id).cloned().unwrap_or_default();
    let is_uploaded = state.local_start.unwrap_or(state.start) >= end || has_lost_entry(testbed, id);
    is_uploaded.then_some(()).ok_or_else(|| format!("partition {id} is not archived up to {end}: {state:?}"))
}

/// Reads and checks the archived records of a partition. Each page comes from a random replica.
async fn read_archived(console: &Console, id: u64) -> Result<(), String> {
    let partition = console.client.partition_by_id(PartitionId(id)).within(Duration::from_secs(1));
    let mut next = 0;
    while let Some((from, node)) = console.with_testbed(move |testbed| next_read(testbed, id, next)).await {
        next = read_page(console, &partition.at(Target::Node(NodeId(node))), from).await?;
    }
    Ok(())
}

/// Returns the first archived offset at or after `next`, and a node that has a replica.
fn next_read(testbed: &mut Testbed, id: u64, next: u64) -> Option<(u64, u64)> {
    let state = testbed.checkers.commits_mut().state(id)?.clone();
    let from = next.max(state.start);
    let voters = testbed.cluster.voters(testbed.checkers.leader(id)?, id);
    let node = *testbed.random.pick(&voters)?;
    let is_live =
        !state.deleted && testbed.checkers.partitions().contains(&id) && !has_lost_entry(testbed, id);
    (is_live && from < state.local_start?).then_some((from, node))
}

/// Returns the offset after the page.
async fn read_page(console: &Console, partition: &Partition, from: u64) -> Result<u64, String> {
    let id = partition.id().0;
    let submitted_ns = console.with_testbed(|testbed| testbed.now()).await;
    let page = partition.read_page(Offset(from).., ConsistencyLevel::Local).await;
    let check = move |testbed: &mut Testbed| {
        let (history, commits) = testbed.checkers.history_and_commits();
        let from = Offset(from).into();
        let read =
            AwaitedRead { partition: id, from, to: None, min_index: 0, submitted_ns, linearizable: false };
        match &page {
            Ok(page) => history.check_page(&read, page, commits)?,
            Err(error) => error.rejection().map_or(Ok(()), |it| testbed.checkers.check_rejection(id, it))?,
        }
        testbed.fault_counts.record(READ);
        Ok(page.map(|page| page.next.offset.0))
    };
    match console.act(check).await {
        Ok(next) if next > from => Ok(next),
        result => Err(format!("partition {id} cannot be read from {from}: {result:?}")),
    }
}
