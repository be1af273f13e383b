//! Logs that are created, written and deleted while nodes are away, restart or lose their disks.

use super::*;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::reads::{Start, TailError, TailEvent};
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{Batch, Log, LogOptions};

fn create(s: &Scenario, client: &Client, options: LogOptions) -> Log {
    s.wait(client.handle.cluster().create_log("wal", options)).unwrap()
}

fn delete(s: &Scenario, client: &Client, log: &Log) {
    s.run.borrow_mut().checkers.catalog.note_deletion_request(log.id(), false);
    s.wait(client.handle.cluster().delete_log(log.name())).unwrap();
}

fn until_nothing_is_left(s: &Scenario) {
    for _ in 0..100 {
        s.pass(ms(100));
        if left(s).is_ok() {
            return;
        }
    }
    left(s).unwrap();
}

fn left(s: &Scenario) -> Result<(), String> {
    let run = s.run.borrow();
    run.checkers.nothing_is_left(run.cluster.nodes.values())
}

/// Each restart replays the creation from the log of the core, before it reaches the deletion.
#[test]
fn a_node_that_was_away_drops_a_deleted_log_and_never_begins_it_again() {
    let shape = |profile: &mut Profile| {
        profile.use_shards(2);
        profile.machines = true;
    };
    scenario_with(shape, |s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed().partitions(2));
        log.partitions().for_each(|partition| _ = s.wait(client.append(partition.id())).unwrap());
        s.pass(secs(4));
        s.crash(3);
        s.leader(CORE);
        delete(s, &client, &log);
        s.start(3);
        until_nothing_is_left(s);
        for _ in 0..2 {
            s.nodes().into_iter().for_each(|node| s.crash(node));
            s.start_all();
            let has = |node, id| s.has_replica(node, id);
            let is_back = || (1..=3).any(|node| log.info().partitions.iter().any(|id| has(node, id)));
            s.throughout(secs(2), "no replica comes back", || !is_back());
            until_nothing_is_left(s);
        }
    });
}

#[test]
fn handles_writers_and_tails_of_a_deleted_log_never_reach_the_next_log_of_its_name() {
    scenario(|s| {
        let (client, deleted) = (s.client(), Error::Refused(RequestError::LogDeleted));
        let log = create(s, &client, LogOptions::until_trimmed());
        let old = log.partition(0);
        let (mut writer, mut tail) = (s.wait(old.take_over()).unwrap(), old.tail(Start::First));
        assert!(matches!(s.wait(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
        delete(s, &client, &log);
        let new = create(s, &client, LogOptions::until_trimmed()).partition(0);
        assert_eq!(s.wait(client.append(new.id())).unwrap().offsets.start, Offset::ZERO);

        assert_eq!(s.wait(tail.next()), Some(Err(TailError::Failed(deleted.clone()))));
        assert_eq!(s.wait(writer.try_send("late").unwrap()), Err(deleted.clone()));
        assert_eq!(s.wait(old.append("late")), Err(deleted));
        assert_eq!(s.wait(new.describe()).unwrap().bounds.end, Offset(1));
    });
}

/// Regression: commands took the copy of the first node. They called a live log deleted, and sent keys to old partitions.
#[test]
fn a_node_that_is_cut_off_does_not_decide_which_log_has_a_name() {
    scenario(|s| {
        let stale = s.others(s.leader(CORE))[0];
        let client = s.client_of(&s.others(stale));
        let old = create(s, &client, LogOptions::until_trimmed());
        s.converge();
        s.isolate(stale);
        let known = || {
            let log = s.wait(s.client_of(&[stale]).handle.cluster().open_log_known("wal")).unwrap();
            (log.id(), log.partition_count())
        };
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().partitions(2))).unwrap();
        assert_eq!(known(), (old.id(), 2));
        delete(s, &client, &old);
        let new = create(s, &client, LogOptions::until_trimmed());
        assert_eq!(known(), (new.id(), 1));
        s.pass(secs(1));
        s.kill(s.leader(CORE));
        assert_eq!(known(), (new.id(), 1), "without the core");
    });
}

/// Regression: after a restart of all nodes, the cached catalogs were old, and commands reported a live log as deleted.
#[test]
fn an_outdated_catalog_never_reports_a_live_log_as_deleted_or_missing() {
    scenario(|s| {
        let stale = s.others(s.leader(CORE))[0];
        let client = s.client_of(&s.others(stale));
        let old = create(s, &client, LogOptions::until_trimmed());
        s.converge();
        s.isolate(stale);
        delete(s, &client, &old);
        let new = create(s, &client, LogOptions::until_trimmed());
        s.wait(client.handle.cluster().create_log("later", LogOptions::until_trimmed())).unwrap();
        s.others(stale).into_iter().for_each(|node| s.crash(node));

        // The node stays isolated, because packets that are still in flight could update its catalog.
        let late = s.client();
        let cluster = late.handle.cluster();
        let cached = s.wait(cluster.open_log_known("wal")).unwrap();
        assert_eq!((cached.id(), cached.uses_cached_catalog()), (old.id(), true));
        let missing = s.wait(cluster.clone().within(secs(3)).open_log_known("later")).unwrap_err();
        assert!(missing.is_transient(), "{missing}");

        s.heal();
        s.start_all();
        s.converge();
        until_nothing_is_left(s);
        let (partition, stale) = (cached.partition(0), Error::StaleCatalog);
        assert_eq!(s.wait(partition.describe()), Err(stale.clone()));
        assert_eq!(s.wait(partition.append("late")), Err(stale.clone()));
        assert_eq!(s.wait(partition.take_over()).err(), Some(stale.clone()));
        assert_eq!(s.wait(partition.tail(Start::First).next()), Some(Err(TailError::Failed(stale))));
        assert_eq!(s.wait(cluster.open_log_known("wal")).unwrap().id(), new.id());
        assert!(matches!(s.wait(cluster.open_log_known("never")), Err(Error::NoSuchLog { .. })));
    });
}

/// Two nodes have acknowledged a record. If the wiped one began the partition again, it could elect the third.
#[test]
fn a_wiped_node_does_not_begin_a_created_partition_again() {
    scenario(|s| {
        let client = s.client();
        s.kill(3);
        s.leader(CORE);
        let id = create(s, &client, LogOptions::until_trimmed().replicas(3)).partition(0).id();
        s.wait(client.append(id)).unwrap();
        s.start(3);
        s.run.borrow().cluster.drop_messages_of(3, Some(id));
        s.pass(secs(2));
        s.wipe(2);
        s.start(2);
        s.admit(2, true).unwrap();
        s.pass(secs(3));
        s.run.borrow().cluster.drop_messages_of(3, None);
        s.rest();
        s.leader(id);
        assert_eq!(s.wait(client.append(id)).unwrap().offsets.start, Offset(1));
    });
}

#[test]
fn the_state_of_a_partition_outlives_a_trim_of_everything_and_reaches_a_replica_by_a_base() {
    scenario_with(Profile::leave_behind, |s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let id = partition.id();
        let behind = s.others(s.leader(id))[0];
        s.kill(behind);
        let mut writer = s.wait(partition.take_over()).unwrap();
        for _ in 0..20 {
            s.wait(writer.try_send(Batch::from_iter([[7; 1000]; 5])).unwrap()).unwrap();
        }
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().quota(Some(1 << 20)))).unwrap();
        s.wait(partition.set_cursor("consumer", Offset(100))).unwrap();
        s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(100);
        s.wait(writer.trim(Offset(100))).unwrap();
        s.pass(secs(3));
        let before = s.wait(partition.describe()).unwrap();

        s.start(behind);
        s.converge();
        assert!(s.run.borrow().checkers.based() > 0);
        s.kill_all();
        s.start_all();
        s.make_leader(behind, id);
        let after = s.wait(partition.describe()).unwrap();
        assert_eq!((after.bounds, after.settings), (before.bounds, before.settings));
        assert_eq!((after.writer_token, after.cursors.len()), (before.writer_token, 1));
        assert_eq!(s.wait(writer.try_send("next").unwrap()).unwrap().offsets.start, Offset(100));
    });
}

/// Regression: the low-water mark was durable before any hint of the trim's commit. The restarted leader had no base to
/// give until it committed an entry, which needed the replica that waited for the base.
#[test]
fn a_leader_that_crashes_right_after_a_trim_still_gives_a_base() {
    for machines in [false, true] {
        let shape = |profile: &mut Profile| {
            profile.machines = machines;
            profile.leave_behind();
        };
        scenario_with(shape, |s| {
            let client = s.client();
            let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
            let (id, leader) = (partition.id(), s.leader(partition.id()));
            let behind = s.others(leader)[0];
            let append = || s.wait(client.append_with(id, AppendOptions::new(), &"x".repeat(1500))).unwrap();
            append();
            s.converge();
            s.kill(behind);
            s.pass(secs(1));
            (1..19).for_each(|_| _ = append());
            if machines {
                let target = tidelog_net::reads::Target::Node(NodeId(leader));
                s.wait(client.request(ClientRequest::snapshot(id, target))).unwrap();
            }
            s.pass(secs(2));
            append(); // the next hint follows its hint only after a pause
            s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(10);
            s.wait(partition.trim(Offset(10))).unwrap();
            let low_water = || s.replica(leader, id).expect("it runs").marks().low_water;
            s.until(PATIENCE, "entries are removed", || low_water().0 > 10);
            s.others(behind).into_iter().for_each(|node| s.crash(node));
            [leader, behind].into_iter().for_each(|node| s.start(node));
            let client = s.client();
            assert_eq!(s.wait(client.append(id)).unwrap().offsets.start, Offset(20));
        });
    }
}

/// Regression: the replica installed a peer's snapshot in place of the damaged entry, and dropped the records up to it.
#[test]
fn a_replica_with_damage_below_a_trim_keeps_the_records_that_a_snapshot_covers() {
    let shape = |profile: &mut Profile| {
        profile.machines = true;
        profile.leave_behind();
    };
    scenario_with(shape, |s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let (id, damaged) = (partition.id(), s.others(s.leader(partition.id()))[0]);
        let append = || s.wait(client.append_with(id, AppendOptions::new(), &"x".repeat(1500))).unwrap();
        let marks = |node| s.replica(node, id).expect("it runs").marks();
        s.pass(secs(1));
        let first = append().position.index;
        (1..20).for_each(|_| _ = append());
        s.converge();
        s.kill(damaged);
        let batch = s.run.borrow().checkers.log(damaged, id.0).unwrap().entry(first.0).unwrap().batch;
        super::recovery::flip_a_record(s, damaged, batch);

        s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(10);
        s.wait(partition.trim(Offset(10))).unwrap();
        for node in s.others(damaged) {
            s.until(PATIENCE, "the trim is applied", || marks(node).high_water.0 > first.0 + 19);
            let target = tidelog_net::reads::Target::Node(NodeId(node));
            s.wait(client.request(ClientRequest::snapshot(id, target))).unwrap();
            s.until(PATIENCE, "the entry is removed", || marks(node).low_water > first);
        }
        s.start(damaged);
        s.until(PATIENCE, "the damaged entry is dropped", || marks(damaged).low_water > first);
        s.converge();
        assert!(marks(damaged).low_water <= first.plus(10), "{:?}", marks(damaged));
    });
}

/// Regression: the leader has as many uncommitted entries as it admits, and they fill several messages.
#[test]
fn a_trim_frees_a_full_majority_behind_a_long_uncommitted_tail() {
    for one_is_down in [false, true] {
        let shape = |profile: &mut Profile| profile.uncommitted_entries = 16;
        scenario_with(shape, |s| {
            let (operator, writer) = (s.client(), s.client());
            let partition = create(s, &operator, LogOptions::until_trimmed()).partition(0);
            let (id, text) = (partition.id(), "x".repeat(50_000));
            let append = |client: &Client| client.append_with(id, AppendOptions::new(), &text);
            let leader = s.leader(id);
            let marks = || s.replica(leader, id).unwrap().marks();
            s.wait(partition.set_cursor("consumer", Offset::ZERO)).unwrap();
            (0..60).for_each(|_| _ = s.wait(append(&writer)).unwrap());
            let followers = s.others(leader);
            if one_is_down {
                s.kill(followers[0]);
            }
            followers.iter().for_each(|node| s.world.set_capacity(*node, Some(s.world.disk_used(*node))));
            while marks().last < marks().high_water.plus(16) {
                assert!(marks().last.0 < 500, "the followers fill up");
                let _sent = append(&writer);
                s.pass(ms(50));
            }
            s.kill(writer.id());
            let committed = marks().high_water;
            s.throughout(secs(17), "nothing is committed", || marks().high_water == committed);

            let released = partition.delete_cursor("consumer");
            s.pass(ms(100));
            s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(60);
            assert_eq!(s.wait_within(secs(5), partition.trim(Offset(60))).unwrap().start, Offset(60));
            s.wait(released).unwrap();
            s.wait(append(&operator)).unwrap();
        });
    }
}

/// Regression: each follower kept `retention.follower_bytes` of each partition, although no replica needed them.
#[test]
fn followers_keep_trimmed_entries_only_while_a_replica_lacks_them() {
    scenario(|s| {
        let client = s.client();
        let partition = create(s, &client, LogOptions::until_trimmed()).partition(0);
        let (id, leader) = (partition.id(), s.leader(partition.id()));
        let (follower, away) = (s.others(leader)[0], s.others(leader)[1]);
        let low_water = |node| s.replica(node, id).map_or(Index::ZERO, |it| it.marks().low_water);
        let append_and_trim = |end| {
            let last = (0..10).map(|_| s.wait(client.append(id)).unwrap().position.index).last().unwrap();
            s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(end);
            s.wait(partition.trim(Offset(end))).unwrap();
            last
        };
        let first = append_and_trim(10);
        s.until(secs(2), "all release the entries", || (1..=3).all(|node| low_water(node) >= first));

        s.kill(away);
        let lacked = s.replica(leader, id).unwrap().marks().last.next();
        let second = append_and_trim(20);
        s.throughout(secs(5), "the follower keeps them", || low_water(follower) <= lacked);
        s.start(away);
        s.until(secs(5), "all release the entries", || (1..=3).all(|node| low_water(node) >= second));
    });
}

/// Regression: the entries of the core needed space, so a full node refused the deletion that would free it.
#[test]
fn a_log_is_deleted_although_every_disk_is_full() {
    freed_although_every_disk_is_full(delete);
}

#[test]
fn a_retention_is_set_although_every_disk_is_full() {
    freed_although_every_disk_is_full(|s, operator, _| {
        let change = LogChange::new().retention_bytes(Some(100_000));
        s.wait(operator.handle.cluster().alter_log("wal", change)).unwrap();
    });
}

fn freed_although_every_disk_is_full(free: fn(&Scenario, &Client, &Log)) {
    for shape in [single_node, |_: &mut Profile| {}] {
        scenario_with(shape, |s| {
            let (operator, writer) = (s.client(), s.client());
            let log = create(s, &operator, LogOptions::until_trimmed());
            let (id, text) = (log.partition(0).id(), "x".repeat(50_000));
            let append = |client: &Client, id| client.append_with(id, AppendOptions::new(), &text);
            (0..60).for_each(|_| _ = s.wait(append(&writer, id)).unwrap());
            s.nodes().into_iter().for_each(|node| s.world.set_capacity(node, Some(s.world.disk_used(node))));
            let is_full = |node: u64| {
                let run = s.run.borrow();
                run.cluster.nodes[&node]
                    .process
                    .as_ref()
                    .unwrap()
                    .shard()
                    .wal()
                    .is_some_and(|wal| wal.is_full())
            };
            let is_full_everywhere = (0..500).any(|_| {
                let _sent = append(&writer, id);
                s.pass(ms(50));
                s.nodes().into_iter().all(is_full)
            });
            assert!(is_full_everywhere);
            s.kill(writer.id());
            free(s, &operator, &log);
            s.until(PATIENCE, "space is back", || !s.nodes().into_iter().any(is_full));
            s.wait(append(&operator, P0)).unwrap();
        });
    }
}

/// Regression: the follower dropped every message of the core that did not hold the deletion itself.
#[test]
fn a_follower_that_filled_up_long_before_a_deletion_gets_its_space_back() {
    a_full_follower_is_freed(1, true);
}

/// Regression: a follower that lacked over 2 MiB of the core's entries stayed full.
#[test]
fn a_full_follower_far_behind_in_the_core_learns_of_a_deletion_from_its_peers() {
    a_full_follower_is_freed(40, false);
}

/// The core gets three times `puts` entries of 24 kB between the filling of the disk and the deletion.
fn a_full_follower_is_freed(puts: usize, follows_the_core: bool) {
    scenario(move |s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed());
        let (id, text) = (log.partition(0).id(), "x".repeat(50_000));
        let append = || s.wait(client.append_with(id, AppendOptions::new(), &text)).unwrap();
        (0..60).for_each(|_| _ = append());
        let leaders = [s.leader(CORE), s.leader(id)];
        let full = s.nodes().into_iter().find(|node| !leaders.contains(node)).unwrap();
        s.world.set_capacity(full, Some(s.world.disk_used(full)));
        let is_full = || {
            let run = s.run.borrow();
            run.cluster.nodes[&full].process.as_ref().unwrap().shard().wal().is_some_and(|wal| wal.is_full())
        };
        assert!((0..500).any(|_| {
            append();
            is_full()
        }));
        // The entries of the core lie in several files, and have left the tail cache.
        for key in ["a", "b", "c"] {
            (0..puts).for_each(|_| _ = s.wait(client.core().put(key, &text[..24_000])).unwrap());
            (0..60).for_each(|_| _ = append());
        }
        delete(s, &client, &log);
        let knows = || {
            let run = s.run.borrow();
            let shard = run.cluster.nodes[&full].process.as_ref().unwrap().shard();
            shard
                .replica(id)
                .is_none()
                .then(|| shard.partition_map().is_some_and(|map| map.held(id).is_none()))
        };
        s.until(PATIENCE, "the replica ends", || knows().is_some());
        assert_eq!(knows(), Some(follows_the_core));
        s.until(PATIENCE, "space is back", || !is_full());
        s.world.set_capacity(full, None);
    });
}

#[test]
fn the_retention_in_a_node_s_file_removes_nothing() {
    scenario(|s| {
        let client = s.client();
        (0..20).for_each(|_| _ = s.wait(client.partition(P0).append(vec![7; 1000])).unwrap());
        s.kill_all();
        s.run.borrow_mut().cluster.statements.stale_files = [1, 2, 3].into();
        s.start_all();
        s.leader(P0);
        s.pass(secs(3));
        assert_eq!(s.wait(client.partition(P0).describe()).unwrap().bounds.start, Offset::ZERO);
    });
}

#[test]
fn a_handle_learns_of_partitions_that_another_client_has_added() {
    scenario(|s| {
        let old = create(s, &s.client(), LogOptions::until_trimmed());
        for count in [4, 9] {
            s.pass(secs(3));
            let new = s
                .wait(s.client().handle.cluster().alter_log("wal", LogChange::new().partitions(count)))
                .unwrap();
            s.pass(ms(1200));
            assert!((0..100).all(|key| old.partition_for([key]).id() == new.partition_for([key]).id()));
        }
    });
}

#[test]
fn a_seal_bars_new_partitions_and_reaches_those_that_its_handle_did_not_know() {
    scenario(|s| {
        let (other, client) = (s.client().handle.cluster(), s.client());
        let grow = |count| s.wait(other.alter_log("wal", LogChange::new().partitions(count)));
        let old = create(s, &client, LogOptions::until_trimmed().replicas(1));
        for id in grow(3).unwrap().info().partitions.iter() {
            s.run.borrow_mut().checkers.commits_mut().ledger(id.0).may_seal = true;
        }
        assert_eq!(old.partition_count(), 1, "the handle has not heard of them yet");
        let ends = s.wait(old.seal()).unwrap().all().unwrap();
        assert!(ends.len() == 3 && ends.iter().all(|bounds| bounds.sealed));
        // No partition has to answer for the refusal.
        s.kill(s.leader(old.partition(0).id()));
        assert!(matches!(grow(4), Err(Error::Log(tidelog_metadata::LogRefusal::Sealed { .. }))));
    });
}

/// Regression: the log `default` had no settings, so its new replica began at the snapshot, behind the cursor.
#[test]
fn a_move_of_the_first_log_keeps_the_records_behind_its_snapshot() {
    let shape = |profile: &mut Profile| (profile.machines, profile.replication) = (true, 1);
    scenario_with(shape, |s| {
        let (client, from) = (s.client(), s.leader(P0));
        let to = s.others(from)[0];
        (0..20).for_each(|_| _ = s.wait(client.append(P0)).unwrap());
        s.wait(client.partition(P0).set_cursor("reader", Offset(10))).unwrap();
        s.wait(client.request(ClientRequest::snapshot(P0, tidelog_net::reads::Target::Leader))).unwrap();
        s.pass(secs(2));
        let order = tidelog_metadata::Command::Move { partition: P0, from: NodeId(from), to: NodeId(to) };
        s.insist(ClientRequest::command(&order)).unwrap();
        s.until(PATIENCE, "the partition has moved", || s.leading(P0) == Some(to));
        let bounds = s.wait(client.partition(P0).describe()).unwrap().bounds;
        assert_eq!((bounds.start, bounds.end), (Offset(0), Offset(20)));
    });
}

#[test]
fn a_seal_that_lacks_the_fence_bars_no_partition() {
    scenario(|s| {
        let client = s.client();
        let log = create(s, &client, LogOptions::until_trimmed().require_fence(true));
        assert_eq!(s.wait(log.seal()).unwrap_err(), RequestError::FenceRequired);
        s.wait(client.handle.cluster().alter_log("wal", LogChange::new().partitions(2))).unwrap();
    });
}
