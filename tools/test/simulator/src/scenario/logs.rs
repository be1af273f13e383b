//! Logs that are created, written and deleted while nodes are offline, restart or lose their disks.
//!
//! The checkers reject a trim or a seal that they do not expect, so the tests announce each in advance through
//! `forced_trims` and `forced_seal`.

use super::*;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::reads::{Start, TailError, TailEvent};
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{Batch, Log, LogOptions};

/// Creates the log named "wal".
fn create(s: &Scenario, client: &Client, options: LogOptions) -> Log {
    s.wait(client.handle.cluster().create_log("wal", options)).unwrap()
}

/// Tells the checkers to expect the deletion of the log, and deletes it without force.
fn delete(s: &Scenario, client: &Client, log: &Log) {
    s.testbed.borrow_mut().checkers.catalog.record_deletion_by_id(log.id(), false);
    s.wait(client.handle.cluster().delete_log(log.name())).unwrap();
}

/// Waits until no node has anything left of a deleted log.
fn wait_for_cleanup(s: &Scenario) {
    for _ in 0..100 {
        s.run_for(ms(100));
        if check_cleanup(s).is_ok() {
            return;
        }
    }
    check_cleanup(s).unwrap();
}

fn check_cleanup(s: &Scenario) -> Result<(), String> {
    let testbed = s.testbed.borrow();
    testbed.checkers.check_deleted_logs_purged(testbed.cluster.nodes.values())
}

/// Each restart replays the log's creation from the core's log before it reaches the deletion.
#[test]
fn offline_node_drops_deleted_log_and_never_recreates_it() {
    let configure = |profile: &mut Profile| {
        profile.use_shards(2);
        profile.state_machines = true;
    };
    scenario_with(configure, |s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed().partitions(2));
        log.partitions().for_each(|partition| _ = s.wait(client.append(partition.id())).unwrap());
        s.run_for(secs(4));
        s.crash(3);
        s.leader(CORE);
        delete(s, &client, &log);
        s.start(3);
        wait_for_cleanup(s);
        for _ in 0..2 {
            s.nodes().into_iter().for_each(|node| s.crash(node));
            s.start_all();
            let has_replica = |node, id| s.has_replica(node, id);
            let is_recreated =
                || (1..=3).any(|node| log.info().partitions.iter().any(|id| has_replica(node, id)));
            s.assert_throughout(secs(2), "no replica is recreated", || !is_recreated());
            wait_for_cleanup(s);
        }
    });
}

#[test]
fn handles_of_deleted_log_never_reach_recreated_log() {
    scenario(|s| {
        let client = s.client();
        let deleted_error = Error::Rejected(RequestError::LogDeleted);
        let log = create(s, &client, LogOptions::until_trimmed());
        let old_partition = log.partition(0);
        let writer = s.wait(old_partition.acquire_writer()).unwrap();
        let mut tail = old_partition.tail(Start::First);
        assert!(matches!(s.wait(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
        delete(s, &client, &log);
        let new = create(s, &client, LogOptions::until_trimmed()).partition(0);
        assert_eq!(s.wait(client.append(new.id())).unwrap().offsets.start, Offset::ZERO);

        assert_eq!(s.wait(tail.next()), Some(Err(TailError::Failed(deleted_error.clone()))));
        assert_eq!(s.wait(writer.try_send("late").unwrap()), Err(deleted_error.clone()));
        assert_eq!(s.wait(old_partition.append("late")), Err(deleted_error));
        assert_eq!(s.wait(new.describe()).unwrap().bounds.end, Offset(1));
    });
}

/// Regression test: CLI commands used the catalog of the first node that they reached. They reported a live log as
/// deleted, and routed keys to old partitions.
#[test]
fn log_lookup_ignores_stale_catalog_of_isolated_node() {
    scenario(|s| {
        let stale_node = s.others(s.leader(CORE))[0];
        let client = s.client_of(&s.others(stale_node));
        let old_log = create(s, &client, LogOptions::until_trimmed());
        s.wait_for_convergence();
        s.isolate(stale_node);
        let lookup = || {
            let log = s.wait(s.client_of(&[stale_node]).handle.cluster().open_log_cached("wal")).unwrap();
            (log.id(), log.partition_count())
        };
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().partitions(2))).unwrap();
        assert_eq!(lookup(), (old_log.id(), 2));
        delete(s, &client, &old_log);
        let new = create(s, &client, LogOptions::until_trimmed());
        assert_eq!(lookup(), (new.id(), 1));
        s.run_for(secs(1));
        s.kill(s.leader(CORE));
        assert_eq!(lookup(), (new.id(), 1), "without the core");
    });
}

/// Regression test: after a restart of all nodes, the cached catalogs were stale, and commands reported a live log as
/// deleted.
#[test]
fn stale_catalog_never_reports_live_log_as_deleted_or_missing() {
    scenario(|s| {
        let stale_node = s.others(s.leader(CORE))[0];
        let client = s.client_of(&s.others(stale_node));
        let old_log = create(s, &client, LogOptions::until_trimmed());
        s.wait_for_convergence();
        s.isolate(stale_node);
        delete(s, &client, &old_log);
        let new = create(s, &client, LogOptions::until_trimmed());
        s.wait(client.handle.cluster().create_log("later", LogOptions::until_trimmed())).unwrap();
        s.others(stale_node).into_iter().for_each(|node| s.crash(node));

        // The node stays isolated, because packets that are still in flight could update its catalog.
        let new_client = s.client();
        let cluster = new_client.handle.cluster();
        let cached_log = s.wait(cluster.open_log_cached("wal")).unwrap();
        assert_eq!((cached_log.id(), cached_log.uses_cached_catalog()), (old_log.id(), true));
        let lookup_error = s.wait(cluster.clone().within(secs(3)).open_log_cached("later")).unwrap_err();
        assert!(lookup_error.is_transient(), "{lookup_error}");

        s.heal();
        s.start_all();
        s.wait_for_convergence();
        wait_for_cleanup(s);
        let partition = cached_log.partition(0);
        let stale_error = Error::StaleCatalog;
        assert_eq!(s.wait(partition.describe()), Err(stale_error.clone()));
        assert_eq!(s.wait(partition.append("late")), Err(stale_error.clone()));
        assert_eq!(s.wait(partition.acquire_writer()).err(), Some(stale_error.clone()));
        assert_eq!(s.wait(partition.tail(Start::First).next()), Some(Err(TailError::Failed(stale_error))));
        assert_eq!(s.wait(cluster.open_log_cached("wal")).unwrap().id(), new.id());
        assert!(matches!(s.wait(cluster.open_log_cached("never")), Err(Error::NoSuchLog { .. })));
    });
}

/// Two nodes have acknowledged a record, and one of them is wiped. If the wiped node bootstrapped the partition again,
/// it could elect the third node, which is missing the record.
#[test]
fn wiped_node_does_not_bootstrap_existing_partition_again() {
    scenario(|s| {
        let client = s.client();
        s.kill(3);
        s.leader(CORE);
        let id = create(s, &client, LogOptions::until_trimmed().replicas(3)).partition(0).id();
        s.wait(client.append(id)).unwrap();
        s.start(3);
        s.testbed.borrow().cluster.nodes[&3].drop_messages_of(Some(id));
        s.run_for(secs(2));
        s.wipe(2);
        s.start(2);
        s.admit(2, true).unwrap();
        s.run_for(secs(3));
        s.testbed.borrow().cluster.nodes[&3].drop_messages_of(None);
        s.wait_for_moves();
        s.leader(id);
        assert_eq!(s.wait(client.append(id)).unwrap().offsets.start, Offset(1));
    });
}

/// A follower is offline while the writer, the quota and a cursor are set and all 100 records are trimmed. The entries
/// that carried these changes are gone, so the follower can learn them only from the snapshot point.
#[test]
fn partition_state_survives_full_trim_and_replicates_by_snapshot_point() {
    scenario_with(Profile::limit_follower_lag, |s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let id = partition.id();
        let lagging = s.others(s.leader(id))[0];
        s.kill(lagging);
        let writer = s.wait(partition.acquire_writer()).unwrap();
        for _ in 0..20 {
            s.wait(writer.try_send(Batch::from_iter([[7; 1000]; 5])).unwrap()).unwrap();
        }
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().quota(Some(1 << 20)))).unwrap();
        s.wait(partition.set_cursor("consumer", Offset(100))).unwrap();
        s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(100);
        s.wait(writer.trim(Offset(100))).unwrap();
        s.run_for(secs(3));
        let description_before = s.wait(partition.describe()).unwrap();

        s.start(lagging);
        s.wait_for_convergence();
        assert!(s.testbed.borrow().checkers.snapshot_point_restarts() > 0);
        s.kill_all();
        s.start_all();
        s.make_leader(lagging, id);
        let description_after = s.wait(partition.describe()).unwrap();
        assert_eq!(
            (description_after.bounds, description_after.settings),
            (description_before.bounds, description_before.settings)
        );
        assert_eq!(
            (description_after.writer_token, description_after.cursors.len()),
            (description_before.writer_token, 1)
        );
        assert_eq!(s.wait(writer.try_send("next").unwrap()).unwrap().offsets.start, Offset(100));
    });
}

/// A commit hint is a WAL record that stores the high-water mark, and is written only from time to time.
///
/// Regression test: the low-water mark became durable before any commit hint that covered the trim. The restarted
/// leader could not send a snapshot point until it had committed an entry, and that commit needed the replica that was
/// waiting for the snapshot point.
#[test]
fn leader_sends_snapshot_point_after_crash_right_after_trim() {
    for with_state_machines in [false, true] {
        let configure = |profile: &mut Profile| {
            profile.state_machines = with_state_machines;
            profile.limit_follower_lag();
        };
        scenario_with(configure, |s| {
            let client = s.client();
            let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
            let id = partition.id();
            let leader = s.leader(partition.id());
            let lagging = s.others(leader)[0];
            let append = || s.wait(client.append_with(id, AppendOptions::new(), &"x".repeat(1500))).unwrap();
            append();
            s.wait_for_convergence();
            s.kill(lagging);
            s.run_for(secs(1));
            (1..19).for_each(|_| _ = append());
            if with_state_machines {
                let target = tidelog_net::reads::Target::Node(NodeId(leader));
                s.wait(client.request(ClientRequest::snapshot(id, target))).unwrap();
            }
            s.run_for(secs(2));
            append(); // This append writes a commit hint, which delays the next hint.
            s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(10);
            s.wait(partition.trim(Offset(10))).unwrap();
            let low_water = || s.replica(leader, id).expect("the leader is running").watermarks().low_water;
            s.wait_until(WAIT_TIMEOUT, "entries are removed", || low_water().0 > 10);
            s.others(lagging).into_iter().for_each(|node| s.crash(node));
            [leader, lagging].into_iter().for_each(|node| s.start(node));
            let client = s.client();
            assert_eq!(s.wait(client.append(id)).unwrap().offsets.start, Offset(20));
        });
    }
}

/// Regression test: the replica installed a peer's snapshot to replace the corrupt entry, and dropped all records up to
/// the snapshot.
#[test]
fn repair_below_trim_retains_records_covered_by_snapshot() {
    let configure = |profile: &mut Profile| {
        profile.state_machines = true;
        profile.limit_follower_lag();
    };
    scenario_with(configure, |s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let id = partition.id();
        let corrupt_node = s.others(s.leader(partition.id()))[0];
        let append = || s.wait(client.append_with(id, AppendOptions::new(), &"x".repeat(1500))).unwrap();
        let watermarks = |node| s.replica(node, id).expect("the node is running").watermarks();
        s.run_for(secs(1));
        let first_index = append().position.index;
        (1..20).for_each(|_| _ = append());
        s.wait_for_convergence();
        s.kill(corrupt_node);
        let batch =
            s.testbed.borrow().checkers.log(corrupt_node, id.0).unwrap().entry(first_index.0).unwrap().batch;
        super::recovery::corrupt_data_record(s, corrupt_node, batch);

        s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(10);
        s.wait(partition.trim(Offset(10))).unwrap();
        for node in s.others(corrupt_node) {
            s.wait_until(WAIT_TIMEOUT, "the trim is applied", || {
                watermarks(node).high_water.0 > first_index.0 + 19
            });
            let target = tidelog_net::reads::Target::Node(NodeId(node));
            s.wait(client.request(ClientRequest::snapshot(id, target))).unwrap();
            s.wait_until(WAIT_TIMEOUT, "the entry is removed", || watermarks(node).low_water > first_index);
        }
        s.start(corrupt_node);
        s.wait_until(WAIT_TIMEOUT, "the corrupt entry is dropped", || {
            watermarks(corrupt_node).low_water > first_index
        });
        s.wait_for_convergence();
        assert!(watermarks(corrupt_node).low_water <= first_index.plus(10), "{:?}", watermarks(corrupt_node));
    });
}

/// Regression test: the followers' disks are full, so nothing commits. The leader has reached its limit of uncommitted
/// entries, and they span several messages. A trim that comes after all of them must still free space on the followers.
#[test]
fn trim_after_long_uncommitted_tail_frees_full_followers() {
    for one_is_down in [false, true] {
        let configure = |profile: &mut Profile| profile.uncommitted_entries = 16;
        scenario_with(configure, |s| {
            let operator = s.client();
            let writer = s.client();
            let partition = create(s, &operator, LogOptions::until_trimmed()).partition(0);
            let id = partition.id();
            let text = "x".repeat(50_000);
            let append = |client: &Client| client.append_with(id, AppendOptions::new(), &text);
            let leader = s.leader(id);
            let watermarks = || s.replica(leader, id).unwrap().watermarks();
            s.wait(partition.set_cursor("consumer", Offset::ZERO)).unwrap();
            (0..60).for_each(|_| _ = s.wait(append(&writer)).unwrap());
            let followers = s.others(leader);
            if one_is_down {
                s.kill(followers[0]);
            }
            followers.iter().for_each(|node| s.world.set_capacity(*node, Some(s.world.disk_used(*node))));
            while watermarks().last < watermarks().high_water.plus(16) {
                assert!(watermarks().last.0 < 500, "the followers fill up");
                let _sent = append(&writer);
                s.run_for(ms(50));
            }
            s.kill(writer.id());
            let high_water_when_full = watermarks().high_water;
            s.assert_throughout(secs(17), "nothing is committed", || {
                watermarks().high_water == high_water_when_full
            });

            let cursor_deletion = partition.delete_cursor("consumer");
            s.run_for(ms(100));
            s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(60);
            assert_eq!(s.wait_within(secs(5), partition.trim(Offset(60))).unwrap().start, Offset(60));
            s.wait(cursor_deletion).unwrap();
            s.wait(append(&operator)).unwrap();
        });
    }
}

/// Regression test: each follower retained `retention.follower_bytes` of each partition, although no replica needed
/// those entries.
#[test]
fn followers_retain_trimmed_entries_only_for_lagging_replica() {
    scenario(|s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let id = partition.id();
        let leader = s.leader(partition.id());
        let follower = s.others(leader)[0];
        let offline = s.others(leader)[1];
        let low_water =
            |node| s.replica(node, id).map_or(Index::ZERO, |replica| replica.watermarks().low_water);
        let append_and_trim = |end| {
            let last = (0..10).map(|_| s.wait(client.append(id)).unwrap().position.index).last().unwrap();
            s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(end);
            s.wait(partition.trim(Offset(end))).unwrap();
            last
        };
        let first_round_last_index = append_and_trim(10);
        s.wait_until(secs(2), "all replicas release the entries", || {
            (1..=3).all(|node| low_water(node) >= first_round_last_index)
        });

        s.kill(offline);
        let first_missing = s.replica(leader, id).unwrap().watermarks().last.next();
        let second_round_last_index = append_and_trim(20);
        s.assert_throughout(secs(5), "the follower retains the entries", || {
            low_water(follower) <= first_missing
        });
        s.start(offline);
        s.wait_until(secs(5), "all replicas release the entries", || {
            (1..=3).all(|node| low_water(node) >= second_round_last_index)
        });
    });
}

/// Regression test: the core's entries needed disk space, so a full node rejected the deletion that would have freed
/// space.
#[test]
fn log_can_be_deleted_when_every_disk_is_full() {
    assert_frees_space_on_full_disks(delete);
}

#[test]
fn retention_can_be_set_when_every_disk_is_full() {
    assert_frees_space_on_full_disks(|s, operator, _| {
        let change = LogChange::new().retention_bytes(Some(100_000));
        s.wait(operator.handle.cluster().alter_log("wal", change)).unwrap();
    });
}

/// Fills every disk with one log, and asserts that appends succeed again after `free_space`. Runs on a single node, and
/// then on three nodes.
fn assert_frees_space_on_full_disks(free_space: fn(&Scenario, &Client, &Log)) {
    for configure in [single_node, |_: &mut Profile| {}] {
        scenario_with(configure, |s| {
            let operator = s.client();
            let writer = s.client();
            let log = create(s, &operator, LogOptions::until_trimmed());
            let id = log.partition(0).id();
            let text = "x".repeat(50_000);
            let append = |client: &Client, id| client.append_with(id, AppendOptions::new(), &text);
            (0..60).for_each(|_| _ = s.wait(append(&writer, id)).unwrap());
            s.nodes().into_iter().for_each(|node| s.world.set_capacity(node, Some(s.world.disk_used(node))));
            let is_full = |node: u64| {
                let testbed = s.testbed.borrow();
                testbed.cluster.nodes[&node]
                    .process
                    .as_ref()
                    .unwrap()
                    .shard()
                    .wal()
                    .is_some_and(|wal| wal.is_full())
            };
            let is_full_everywhere = (0..500).any(|_| {
                let _sent = append(&writer, id);
                s.run_for(ms(50));
                s.nodes().into_iter().all(is_full)
            });
            assert!(is_full_everywhere);
            s.kill(writer.id());
            free_space(s, &operator, &log);
            s.wait_until(WAIT_TIMEOUT, "space is freed", || !s.nodes().into_iter().any(is_full));
            s.wait(append(&operator, P0)).unwrap();
        });
    }
}

/// Regression test: the follower dropped every message of the core that did not contain the deletion itself.
#[test]
fn follower_full_long_before_deletion_reclaims_space() {
    assert_deletion_frees_full_follower(1, true);
}

/// Regression test: a follower that was missing more than 2 MiB of the core's entries stayed full.
#[test]
fn full_follower_lagging_in_core_learns_deletion_from_peers() {
    assert_deletion_frees_full_follower(40, false);
}

/// Fills a follower's disk, writes `3 * puts` entries of 24 kB to the core, and deletes the log. `follows_core` says
/// whether the follower should learn of the deletion through its own replica of the core.
fn assert_deletion_frees_full_follower(puts: usize, follows_core: bool) {
    scenario(move |s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed());
        let id = log.partition(0).id();
        let text = "x".repeat(50_000);
        let append = || s.wait(client.append_with(id, AppendOptions::new(), &text)).unwrap();
        (0..60).for_each(|_| _ = append());
        let leaders = [s.leader(CORE), s.leader(id)];
        let full_node = s.nodes().into_iter().find(|node| !leaders.contains(node)).unwrap();
        s.world.set_capacity(full_node, Some(s.world.disk_used(full_node)));
        let is_full = || {
            let testbed = s.testbed.borrow();
            testbed.cluster.nodes[&full_node]
                .process
                .as_ref()
                .unwrap()
                .shard()
                .wal()
                .is_some_and(|wal| wal.is_full())
        };
        assert!((0..500).any(|_| {
            append();
            is_full()
        }));
        // Spread the core's entries over several segments, and evict them from the tail cache.
        for key in ["a", "b", "c"] {
            (0..puts).for_each(|_| _ = s.wait(client.core().put(key, &text[..24_000])).unwrap());
            (0..60).for_each(|_| _ = append());
        }
        delete(s, &client, &log);
        // `None` while the replica exists. Afterwards, whether the node's own partition map shows the deletion.
        let removal_is_in_map = || {
            let testbed = s.testbed.borrow();
            let shard = testbed.cluster.nodes[&full_node].process.as_ref().unwrap().shard();
            shard
                .replica(id)
                .is_none()
                .then(|| shard.partition_map().is_some_and(|map| map.entry(id).is_none()))
        };
        s.wait_until(WAIT_TIMEOUT, "the replica is removed", || removal_is_in_map().is_some());
        assert_eq!(removal_is_in_map(), Some(follows_core));
        s.wait_until(WAIT_TIMEOUT, "space is freed", || !is_full());
        s.world.set_capacity(full_node, None);
    });
}

/// The retention in a node's configuration file applies only at the bootstrap, so a shorter value at a later start must
/// not expire any record.
#[test]
fn stale_retention_in_node_config_removes_nothing() {
    scenario(|s| {
        let client = s.client();
        (0..20).for_each(|_| _ = s.wait(client.partition(P0).append(vec![7; 1000])).unwrap());
        s.kill_all();
        s.testbed.borrow_mut().cluster.node_configs.short_retention = [1, 2, 3].into();
        s.start_all();
        s.leader(P0);
        s.run_for(secs(3));
        assert_eq!(s.wait(client.partition(P0).describe()).unwrap().bounds.start, Offset::ZERO);
    });
}

#[test]
fn handle_discovers_partitions_added_by_another_client() {
    scenario(|s| {
        let old_log = create(s, &s.client(), LogOptions::until_trimmed());
        for count in [4, 9] {
            s.run_for(secs(3));
            let new = s
                .wait(s.client().handle.cluster().alter_log("wal", LogChange::new().partitions(count)))
                .unwrap();
            s.run_for(ms(1200));
            assert!((0..100).all(|key| old_log.partition_for([key]).id() == new.partition_for([key]).id()));
        }
    });
}

#[test]
fn seal_covers_undiscovered_partitions_and_prevents_new_ones() {
    scenario(|s| {
        let other_cluster_handle = s.client().handle.cluster();
        let client = s.client();
        let grow = |count| s.wait(other_cluster_handle.alter_log("wal", LogChange::new().partitions(count)));
        let old_log = create(s, &client, LogOptions::until_trimmed().replicas(1));
        for id in grow(3).unwrap().info().partitions.iter() {
            s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_seal = true;
        }
        assert_eq!(old_log.partition_count(), 1, "the handle has not discovered the new partitions yet");
        let ends = s.wait(old_log.seal()).unwrap().all().unwrap();
        assert!(ends.len() == 3 && ends.iter().all(|bounds| bounds.sealed));
        // The rejection does not depend on a response from any partition.
        s.kill(s.leader(old_log.partition(0).id()));
        assert!(matches!(grow(4), Err(Error::Log(tidelog_metadata::LogRejection::Sealed { .. }))));
    });
}

/// Regression test: the log `default` had no settings, so its new replica began at the snapshot, which was past the
/// cursor.
#[test]
fn moving_default_log_retains_records_covered_by_snapshot() {
    let configure = |profile: &mut Profile| (profile.state_machines, profile.replication) = (true, 1);
    scenario_with(configure, |s| {
        let client = s.client();
        let from = s.leader(P0);
        let to = s.others(from)[0];
        (0..20).for_each(|_| _ = s.wait(client.append(P0)).unwrap());
        s.wait(client.partition(P0).set_cursor("reader", Offset(10))).unwrap();
        s.wait(client.request(ClientRequest::snapshot(P0, tidelog_net::reads::Target::Leader))).unwrap();
        s.run_for(secs(2));
        let command = tidelog_metadata::Command::Move { partition: P0, from: NodeId(from), to: NodeId(to) };
        s.retry_request(ClientRequest::command(&command)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the partition has moved", || s.current_leader(P0) == Some(to));
        let bounds = s.wait(client.partition(P0).describe()).unwrap().bounds;
        assert_eq!((bounds.start, bounds.end), (Offset(0), Offset(20)));
    });
}

#[test]
fn seal_without_required_fence_still_allows_new_partitions() {
    scenario(|s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed().require_fence(true));
        assert_eq!(s.wait(log.seal()).unwrap_err(), RequestError::FenceRequired);
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().partitions(2))).unwrap();
    });
}
