//! A node with several shards inside a program: its threads, its WALs, its end.

use crate::fixtures::{drain, on_shard};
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
fn everything(engine: &Engine) -> BTreeMap<u64, Vec<Vec<u8>>> {
    let read = |partition: u64| {
        let records = engine.replica(PartitionId(partition)).read(..).wait().expect("it leads");
        (partition, records.into_iter().map(|record| record.payload.to_vec()).collect())
    };
    (0..PARTITIONS).map(read).collect()
}

#[test]
fn what_several_threads_append_is_there_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(config(dir.path(), SHARDS)).unwrap();
    let appended = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..3u64)
            .map(|thread| {
                let engine = &engine;
                scope.spawn(move || {
                    let mut queue = engine.request_queue(64);
                    let mut done = Vec::new();
                    for number in 0..40u64 {
                        for partition in 0..PARTITIONS {
                            let log = engine.replica(PartitionId(partition));
                            let payload = format!("{thread}/{partition}/{number}");
                            if number % 10 == 0 {
                                log.append(payload).wait().unwrap();
                                continue;
                            }
                            while queue.append(&log, number, payload.clone()).is_err() {
                                queue.wait(None, &mut done);
                            }
                        }
                    }
                    done.extend(drain(&mut queue));
                    assert!(done.iter().all(|done| done.outcome.is_ok()));
                    40 * PARTITIONS
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum::<u64>()
    });
    let before = everything(&engine);
    assert_eq!(before.values().map(Vec::len).sum::<usize>() as u64, appended);
    for (partition, payloads) in &before {
        let own = payloads.iter().all(|p| String::from_utf8_lossy(p).contains(&format!("/{partition}/")));
        assert!(own, "partition {partition} has its own records");
    }
    let status = engine.status().wait().unwrap();
    assert_eq!(status.shards, SHARDS);
    let listed: Vec<u64> = status.partitions.iter().map(|partition| partition.partition.get()).collect();
    assert_eq!(
        listed,
        (0..PARTITIONS).chain([PartitionId::CORE.get()]).collect::<Vec<_>>(),
        "of all shards, in order"
    );
    assert_eq!(status.scrub.len(), SHARDS as usize);
    engine.close().unwrap();
    // A shard publishes its counters at the end of a turn, which may be after its answers.
    assert!(engine.metrics().records >= appended);
    for shard in 0..SHARDS {
        assert!(dir.path().join(format!("shard-{shard:04}")).is_dir());
    }

    let again = Engine::open(config(dir.path(), SHARDS)).unwrap();
    assert_eq!(everything(&again), before);
    again.close().unwrap();
}

#[test]
fn the_number_of_shards_stays() {
    let dir = tempfile::tempdir().unwrap();
    let at = |shards| Engine::open(config(dir.path(), shards));
    let engine = at(2).unwrap();
    engine.replica(PartitionId(3)).append("three").wait().unwrap();
    engine.close().unwrap();
    for other in [1, 3] {
        let refused = at(other).unwrap_err();
        let said = refused.to_string();
        assert!(matches!(refused, EngineError::Directory { .. }), "{said}");
        assert!(said.contains("[node] shards = 2") && said.contains("member replace"), "{said}");
    }
    // "auto" counts only when the directory is made.
    let engine = at(0).unwrap();
    assert_eq!(engine.status().wait().unwrap().shards, 2);
    assert_eq!(everything(&engine)[&3], [b"three".to_vec()]);
    engine.close().unwrap();

    // An older state of shard 1 alone, whose WAL lacks what was acknowledged since.
    let file = dir.path().join("identity-0001");
    std::fs::copy(&file, dir.path().join("copy")).unwrap();
    std::fs::rename(&file, dir.path().join("newest")).unwrap();
    std::fs::rename(dir.path().join("copy"), &file).unwrap();
    let said = at(2).unwrap_err().to_string();
    assert!(said.contains("copied or restored") && said.contains("`identity-0001`"), "{said}");
    std::fs::rename(dir.path().join("newest"), &file).unwrap();
    at(2).unwrap().close().unwrap();

    // The file of another node says nothing about this WAL.
    let other = tempfile::tempdir().unwrap();
    Engine::open(config(other.path(), 2)).unwrap().close().unwrap();
    std::fs::rename(&file, dir.path().join("newest")).unwrap();
    std::fs::rename(other.path().join("identity-0001"), &file).unwrap();
    let said = at(2).unwrap_err().to_string();
    assert!(said.contains("another data directory"), "{said}");
    std::fs::rename(dir.path().join("newest"), &file).unwrap();

    // Without this file, an older WAL of shard 1 could pass for the newest one.
    std::fs::remove_file(dir.path().join("identity-0001")).unwrap();
    let said = at(2).unwrap_err().to_string();
    assert!(said.contains("`identity-0001` is missing"), "{said}");
}

#[test]
fn state_machines_of_different_shards_run_at_the_same_time() {
    let dir = tempfile::tempdir().unwrap();
    let both = Arc::new(Barrier::new(2));
    let machines = move |partition: &PartitionName| {
        let both = Arc::clone(&both);
        (partition.number < 2).then(|| on_shard(move |_| _ = both.wait()))
    };
    let engine = Engine::open_with(config(dir.path(), 2), Box::new(machines)).unwrap();
    let [one, other] = [0, 1].map(|p| engine.replica(PartitionId(p)).append("together"));
    one.wait_timeout(Duration::from_secs(60)).unwrap();
    other.wait_timeout(Duration::from_secs(60)).unwrap();
    engine.close().unwrap();
}

#[test]
fn a_shard_that_fails_ends_the_node_and_frees_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let machines = |partition: &PartitionName| {
        (partition.id == PartitionId(3)).then(|| on_shard(|_| panic!("it cannot go on")))
    };
    let engine = Engine::open_with(config(dir.path(), SHARDS), Box::new(machines)).unwrap();
    engine.replica(PartitionId(0)).append("kept").wait().unwrap();
    drop(engine.replica(PartitionId(3)).append("the end"));
    let ended = engine.ended().wait_timeout(Duration::from_secs(60)).expect("it ends by itself");
    assert!(matches!(ended, Err(EngineError::Panicked { .. })), "{ended:?}");
    let refused = engine.replica(PartitionId(0)).append("late").wait();
    assert!(refused.is_err());
    let again = Engine::open(config(dir.path(), SHARDS)).unwrap();
    assert_eq!(everything(&again)[&0], [b"kept".to_vec()]);
    again.close().unwrap();
}

/// The cores that each thread of this name may use, as the kernel tells them.
fn cores_of(threads: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for task in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        // A thread may end meanwhile.
        let Ok(status) = std::fs::read_to_string(task.path().join("status")) else { continue };
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or_default().trim().to_owned()
        };
        if field("Name:").starts_with(threads) {
            found.push((field("Name:"), field("Cpus_allowed_list:")));
        }
    }
    found.sort();
    found
}

#[test]
fn shards_run_on_the_cores_that_the_configuration_names() {
    let usable = tidelog_io::cores().unwrap();
    let last = u16::try_from(*usable.last().unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let open = |cores: Vec<u16>| {
        let mut config = config(dir.path(), 0);
        config.node.cores = cores;
        Engine::open(config)
    };
    let error = open(vec![last, 1023]).unwrap_err().to_string();
    assert!(error.contains("node.cores") && error.contains("[1023]"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was made");

    // "auto" counts the list.
    let engine = open(vec![last]).unwrap();
    assert_eq!(engine.status().wait().unwrap().shards, 1);
    let pinned = cores_of("tidelog-shard-").iter().filter(|(_, cores)| *cores == last.to_string()).count();
    assert!(pinned >= 1, "{:?}", cores_of("tidelog-shard-"));
    engine.close().unwrap();
}
