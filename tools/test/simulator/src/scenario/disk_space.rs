//! Reclaiming disk space: after a deletion on full disks, while a node is offline, and when a file cannot be deleted.
//!
//! All logs of a shard share its WAL segments. The space of a deleted log is therefore freed by a segment rewrite.

use super::*;
use tidelog::status::AlarmKind;
use tidelog_net::client::LogOptions;
use tidelog_net::client::writes::AppendOptions;
use tidelog_sim::FileAccess;

fn is_full(s: &Scenario, node: u64) -> bool {
    let testbed = s.testbed.borrow();
    testbed.cluster.nodes[&node].process.as_ref().unwrap().shard().wal().is_some_and(|wal| wal.is_full())
}

/// Limits a node's disk to its current usage plus `segments` more segments.
fn limit_disk(s: &Scenario, node: u64, segments: u64) {
    let free_bytes = segments * s.testbed.borrow().profile.segment_bytes();
    s.world.set_capacity(node, Some(s.world.disk_used(node) + free_bytes));
}

/// Regression test: nine tenths of each segment stayed live, so no segment rewrite was considered worth its cost.
#[test]
fn deleting_one_of_ten_logs_frees_a_full_disk() {
    let configure = |profile: &mut Profile| {
        single_node(profile);
        profile.wal_budget_bytes = 1 << 30;
    };
    scenario_with(configure, |s| {
        let operator = s.client();
        let writer = s.client();
        let text = "x".repeat(25_000);
        let cluster = operator.handle.cluster();
        let create = |n| s.wait(cluster.create_log(&format!("log{n}"), LogOptions::until_trimmed())).unwrap();
        let logs = Vec::from_iter((0..10).map(create));
        limit_disk(s, 1, 32);
        // Segment rewrites first reclaim the padding of the WAL batches, so keep filling the disk until it stays full.
        for _ in 0..100 {
            while !is_full(s, 1) {
                let append = |log: &tidelog_net::client::Log| {
                    writer.append_with(log.partition(0).id(), AppendOptions::new(), &text)
                };
                let _sent = Vec::from_iter(logs.iter().map(append));
                s.run_for(ms(50));
            }
            if !s.advance(secs(3), || !is_full(s, 1)) {
                break;
            }
        }
        s.kill(writer.id());
        assert!(is_full(s, 1));
        let force = false;
        s.testbed.borrow_mut().checkers.catalog.record_deletion_by_id(logs[0].id(), force);
        s.wait(cluster.delete_log(logs[0].name())).unwrap();
        s.wait_until(secs(10), "space is freed", || !is_full(s, 1));
        // The deleted log filled three segments, and at least half of that space must be reclaimed.
        s.run_for(secs(3));
        (0..80).for_each(|_| _ = s.wait(operator.append_with(P0, AppendOptions::new(), &text)).unwrap());
    });
}

/// Regression test: the leader retained trimmed entries for the offline node until its own disk had been full for ten
/// seconds.
#[test]
fn offline_node_does_not_fill_small_disks() {
    scenario_with(
        |profile| profile.set_retention_bytes(256 << 10),
        |s| {
            let client = s.client();
            let text = "x".repeat(50_000);
            let offline_node = s.others(s.leader(P0))[0];
            s.wait(client.append(P0)).unwrap();
            s.wait_for_convergence();
            s.kill(offline_node);
            let online_nodes = s.others(offline_node);
            online_nodes.iter().for_each(|node| limit_disk(s, *node, 12));
            s.run_for(secs(5));
            for _ in 0..500 {
                s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap();
                s.assert_throughout(ms(30), "no disk is full", || {
                    !online_nodes.iter().any(|node| is_full(s, *node))
                });
            }
            s.start(offline_node);
            s.wait_for_convergence();
        },
    );
}

#[test]
fn undeletable_file_raises_alarm_until_fixed() {
    let configure = |profile: &mut Profile| {
        single_node(profile);
        profile.set_retention_bytes(256 << 10);
    };
    scenario_with(configure, |s| {
        let client = s.client();
        let text = "x".repeat(50_000);
        // Pick the segment that is written next. The first segment is never deleted, because it contains the core's
        // entries.
        let segments =
            s.world.files(1).into_iter().filter(|(path, _)| crate::wal_reader::segment_base(path).is_some());
        let (file, _) = segments.max().unwrap();
        assert!(s.world.set_access(1, &file, FileAccess::Immutable));
        let file_alarm =
            || s.status(1).alarms.into_iter().find(|alarm| alarm.kind == AlarmKind::FileInaccessible);
        (0..150).for_each(|_| _ = s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap());
        s.run_for(secs(12));
        assert!(file_alarm().is_some_and(|alarm| alarm.text.contains(&file)), "{:?}", s.world.files(1));
        assert!(s.world.set_access(1, &file, FileAccess::Full));
        s.run_for(secs(12));
        assert_eq!(file_alarm(), None);
        assert!(s.world.files(1).iter().all(|(path, _)| *path != file));
    });
}

/// No replica is lagging, so no entries have to be retained for followers. A disk of the size that the configuration
/// requires is therefore sufficient indefinitely.
#[test]
fn small_disk_suffices_when_no_follower_lags() {
    random_load::scenario_under_load(Profile::use_small_disks, |s| {
        let disk_bytes = s.testbed.borrow().profile.disk_bytes.unwrap();
        s.nodes().into_iter().for_each(|node| s.world.set_capacity(node, Some(disk_bytes)));
        for _ in 0..6 {
            let written = [1, 2, 3].map(|node| (node, s.world.disk_written(node)));
            s.wait_until(secs(120), "every node writes as much as its disk holds", || {
                written.iter().all(|(node, before)| s.world.disk_written(*node) > before + disk_bytes)
            });
            s.wait_for_random_load();
        }
        s.wait_for_catch_up();
    });
}

/// A follower's disk fills up while it is lagging, and only then is retention configured. The entry that advances the
/// log start comes after more entries than one message can carry.
#[test]
fn lagging_replica_with_full_disk_receives_log_start() {
    let configure = |profile: &mut Profile| (profile.payload_min, profile.wal_budget_bytes) = (16 << 10, 0);
    random_load::scenario_under_load(configure, |s| {
        let leader = s.leader(P0);
        let [full_node, _] = s.followers_of(leader);
        let watermarks = |node| s.replica(node, P0).unwrap().watermarks();
        s.wait_until(secs(120), "the follower's log grows to 8 MiB", || {
            s.replica(full_node, P0).unwrap().log().bytes_from(Index(1)) > 8 << 20
        });
        s.world.set_capacity(full_node, Some(s.world.disk_used(full_node)));
        let is_full_and_lagging = || {
            watermarks(leader).high_water.0 > watermarks(full_node).last.0 + 30
                && s.status(full_node).disk_shortfall.contains("full")
        };
        // While the load is paused, the lag does not change. At first, a segment rewrite may still find padding to free.
        let stays_full = (0..8).any(|_| {
            s.set_random_load_paused(false);
            s.wait_until(secs(120), "the follower's disk fills up", is_full_and_lagging);
            s.set_random_load_paused(true);
            s.run_for(secs(5));
            is_full_and_lagging()
        });
        assert!(stays_full, "the follower stays full and lagging");

        let change = tidelog_net::client::logs::LogChange::new().retention_bytes(Some(64 << 10));
        let operator = s.client();
        operator.spawn(operator.handle.cluster().alter_log("default", change));
        s.wait_until(secs(5), "the leader has the new settings", || {
            s.replica(leader, P0).unwrap().state().settings().retention_bytes.is_some()
        });
        s.kill(operator.id());
        s.nodes().into_iter().for_each(|node| s.crash(node));
        s.start_all();
        // A node with a full disk may open its WAL late.
        s.wait_until(WAIT_TIMEOUT, "the follower catches up", || {
            [leader, full_node].iter().all(|node| s.has_replica(*node, P0))
                && watermarks(full_node).low_water > Index(1)
                && watermarks(full_node).last == watermarks(leader).last
        });
    });
}
