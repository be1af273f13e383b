//! Tests an embedded node with several shards: its threads, its WALs and its shutdown.

use crate::fixtures::{drain, on_shard_state_machine};
use std::collections::BTreeMap;
use std::sync::{Arc, Barrier};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::embedded::PartitionName;
use tidelog::{Engine, EngineError, PartitionId};

const SHARDS: u32 = 4;
const PARTITIONS: u64 = 10;

fn config(dir: &std::path::Path, shards: u32) -> Config {
    let mut config = Config::single(dir);
    (config.node.shards, config.cluster.partitions) = (shards, PARTITIONS);
    config.wal.segment_size = 16 << 20;
    config
}

/// All payloads of each partition.
fn read_all(engine: &Engine) -> BTreeMap<u64, Vec<Vec<u8>>> {
    let read = |partition: u64| {
        let records = engine.replica(PartitionId(partition)).read(..).wait().expect("the node is the leader");
        (partition, records.into_iter().map(|record| record.payload.to_vec()).collect())
    };
    (0..PARTITIONS).map(read).collect()
}

#[test]
fn appends_from_several_threads_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = tidelog::open(config(dir.path(), SHARDS)).wait().unwrap();
    let appended_count = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..3u64)
            .map(|thread| {
                let engine = &engine;
                scope.spawn(move || {
                    let mut queue = engine.request_queue(64);
                    let mut completions = Vec::new();
                    for number in 0..40u64 {
                        for partition in 0..PARTITIONS {
                            let log = engine.replica(PartitionId(partition));
                            let payload = format!("{thread}/{partition}/{number}");
                            if number % 10 == 0 {
                                log.append(payload).wait().unwrap();
                                continue;
                            }
                            while queue.append(&log, number, payload.clone()).is_err() {
                                queue.wait(None, &mut completions);
                            }
                        }
                    }
                    completions.extend(drain(&mut queue));
                    assert!(completions.iter().all(|completion| completion.outcome.is_ok()));
                    40 * PARTITIONS
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum::<u64>()
    });
    let payloads_before_restart = read_all(&engine);
    assert_eq!(payloads_before_restart.values().map(Vec::len).sum::<usize>() as u64, appended_count);
    for (partition, payloads) in &payloads_before_restart {
        let has_own_records = payloads
            .iter()
            .all(|payload| String::from_utf8_lossy(payload).contains(&format!("/{partition}/")));
        assert!(has_own_records, "partition {partition} has its own records");
    }
    let status = engine.status().wait().unwrap();
    assert_eq!(status.shards, SHARDS);
    let listed_partitions: Vec<u64> =
        status.partitions.iter().map(|partition| partition.partition.get()).collect();
    assert_eq!(
        listed_partitions,
        (0..PARTITIONS).chain([PartitionId::CORE.get()]).collect::<Vec<_>>(),
        "the partitions of all shards, in order"
    );
    assert_eq!(status.scrub.len(), SHARDS as usize);
    engine.close().wait().unwrap();
    // A shard publishes its counters at the end of a tick, which may be after it has sent its responses.
    assert!(engine.metrics().records >= appended_count);
    for shard in 0..SHARDS {
        assert!(dir.path().join(format!("shard-{shard:04}")).is_dir());
    }

    let reopened = tidelog::open(config(dir.path(), SHARDS)).wait().unwrap();
    assert_eq!(read_all(&reopened), payloads_before_restart);
    reopened.close().wait().unwrap();
}

#[test]
fn shard_count_is_fixed_and_shard_identities_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let open_with_shards = |shards| tidelog::open(config(dir.path(), shards)).wait();
    let engine = open_with_shards(2).unwrap();
    engine.replica(PartitionId(3)).append("three").wait().unwrap();
    engine.close().wait().unwrap();
    for other_count in [1, 3] {
        let rejected = open_with_shards(other_count).unwrap_err();
        let message = rejected.to_string();
        assert!(matches!(rejected, EngineError::Directory { .. }), "{message}");
        assert!(message.contains("[node] shards = 2") && message.contains("node replace"), "{message}");
    }
    // A shard count of 0 means "auto", which applies only when the directory is created.
    let engine = open_with_shards(0).unwrap();
    assert_eq!(engine.status().wait().unwrap().shards, 2);
    assert_eq!(read_all(&engine)[&3], [b"three".to_vec()]);
    engine.close().wait().unwrap();

    // Simulate restoring only shard 1 to an older state, whose WAL is missing entries that were acknowledged since.
    let identity_file = dir.path().join("identity-0001");
    std::fs::copy(&identity_file, dir.path().join("copy")).unwrap();
    std::fs::rename(&identity_file, dir.path().join("newest")).unwrap();
    std::fs::rename(dir.path().join("copy"), &identity_file).unwrap();
    let message = open_with_shards(2).unwrap_err().to_string();
    assert!(message.contains("copied or restored") && message.contains("`identity-0001`"), "{message}");
    std::fs::rename(dir.path().join("newest"), &identity_file).unwrap();
    open_with_shards(2).unwrap().close().wait().unwrap();

    // The identity file of another node is not valid for this WAL.
    let other_dir = tempfile::tempdir().unwrap();
    tidelog::open(config(other_dir.path(), 2)).wait().unwrap().close().wait().unwrap();
    std::fs::rename(&identity_file, dir.path().join("newest")).unwrap();
    std::fs::rename(other_dir.path().join("identity-0001"), &identity_file).unwrap();
    let message = open_with_shards(2).unwrap_err().to_string();
    assert!(message.contains("another data directory"), "{message}");
    std::fs::rename(dir.path().join("newest"), &identity_file).unwrap();

    // Without this file, an older WAL of shard 1 could be mistaken for the newest one.
    std::fs::remove_file(dir.path().join("identity-0001")).unwrap();
    let message = open_with_shards(2).unwrap_err().to_string();
    assert!(message.contains("`identity-0001` is missing"), "{message}");
}

#[test]
fn state_machines_of_different_shards_run_at_the_same_time() {
    let dir = tempfile::tempdir().unwrap();
    let barrier = Arc::new(Barrier::new(2));
    let state_machines = move |partition: &PartitionName| {
        let barrier = Arc::clone(&barrier);
        (partition.number < 2).then(|| on_shard_state_machine(move |_| _ = barrier.wait()))
    };
    let engine = tidelog::open_with(config(dir.path(), 2), Box::new(state_machines)).wait().unwrap();
    let [one, other] = [0, 1].map(|id| engine.replica(PartitionId(id)).append("together"));
    one.wait_timeout(Duration::from_secs(60)).unwrap();
    other.wait_timeout(Duration::from_secs(60)).unwrap();
    engine.close().wait().unwrap();
}

#[test]
fn failed_shard_stops_node_and_unlocks_directory() {
    let dir = tempfile::tempdir().unwrap();
    let state_machines = |partition: &PartitionName| {
        (partition.id == PartitionId(3)).then(|| on_shard_state_machine(|_| panic!("deliberate panic")))
    };
    let engine = tidelog::open_with(config(dir.path(), SHARDS), Box::new(state_machines)).wait().unwrap();
    engine.replica(PartitionId(0)).append("kept").wait().unwrap();
    drop(engine.replica(PartitionId(3)).append("the end"));
    let outcome = engine.ended().wait_timeout(Duration::from_secs(60)).expect("the node exits by itself");
    assert!(matches!(outcome, Err(EngineError::Panicked { .. })), "{outcome:?}");
    let rejected = engine.replica(PartitionId(0)).append("late").wait();
    assert!(rejected.is_err());
    let reopened = tidelog::open(config(dir.path(), SHARDS)).wait().unwrap();
    assert_eq!(read_all(&reopened)[&0], [b"kept".to_vec()]);
    reopened.close().wait().unwrap();
}

/// The cores that each thread with this name prefix may run on, as reported by the kernel.
fn cores_of(name_prefix: &str) -> Vec<(String, String)> {
    let mut threads = Vec::new();
    for task in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        // A thread may exit in the meantime.
        let Ok(status) = std::fs::read_to_string(task.path().join("status")) else { continue };
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or_default().trim().to_owned()
        };
        if field("Name:").starts_with(name_prefix) {
            threads.push((field("Name:"), field("Cpus_allowed_list:")));
        }
    }
    threads.sort();
    threads
}

#[test]
fn shards_run_on_configured_cores() {
    let usable_cores = tidelog_io::cores().unwrap();
    let last_core = u16::try_from(*usable_cores.last().unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let open = |cores: Vec<u16>| {
        let mut config = config(dir.path(), 0);
        config.node.cpus = cores;
        tidelog::open(config).wait()
    };
    let error = open(vec![last_core, 1023]).unwrap_err().to_string();
    assert!(error.contains("node.cpus") && error.contains("[1023]"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was created");

    // A shard count of 0 means "auto", which uses one shard for each listed core.
    let engine = open(vec![last_core]).unwrap();
    assert_eq!(engine.status().wait().unwrap().shards, 1);
    let pinned_count =
        cores_of("tidelog-shard-").iter().filter(|(_, cores)| *cores == last_core.to_string()).count();
    assert!(pinned_count >= 1, "{:?}", cores_of("tidelog-shard-"));
    engine.close().wait().unwrap();
}
