//! A committed entry that is corrupt on every replica, so that no replica can repair it.
//!
//! If only the payload is corrupt, the replicas still know the entry's effect on the partition's state (sessions,
//! fencing tokens and cursors). If its header is corrupt, that effect may be unknown, and an operator must then run a
//! recovery that skips the entry.

use super::*;
use crate::corruption::RecordPart;
use tidelog_net::ClientRequest;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{ConsistencyLevel, LogOptions};
use tidelog_net::reads::Target;
use tidelog_types::{Fence, ResourceId};

/// Runs a scenario on a single node, and then on three nodes. `body` receives the partition of a new log.
fn on_one_and_three_nodes(configure: impl Fn(&mut Profile), body: impl Fn(&Scenario, PartitionId)) {
    for nodes in [1, 3] {
        let configure = |profile: &mut Profile| {
            (profile.nodes, profile.replication) = ((1..=nodes as u64).collect(), nodes);
            profile.avoid_redundant_copies();
            configure(profile);
        };
        scenario_with(configure, |s| {
            let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
            body(s, log.unwrap().partition(0).id());
        });
    }
}

/// Appends records, each in a batch of its own, and returns the last one.
fn append(s: &Scenario, id: PartitionId, records: usize) -> Appended {
    s.leader(id);
    let client = s.client();
    let text = "x".repeat(1500);
    let last =
        (0..records).map(|_| s.wait(client.append_with(id, AppendOptions::new(), &text)).unwrap()).last();
    s.kill(client.id());
    last.expect("at least one record is appended")
}

/// Appends more records, so that the entry's batch is known durable, and corrupts all copies of the entry.
fn append_more_and_corrupt(s: &Scenario, id: PartitionId, index: Index, part: RecordPart) {
    append(s, id, 12);
    corrupt_all_copies(s, id, index, part);
}

fn corrupt_all_copies(s: &Scenario, id: PartitionId, index: Index, part: RecordPart) {
    s.run_for(secs(1));
    let Testbed { atlas, world, checkers, lost_entries, .. } = &mut *s.testbed.borrow_mut();
    let nodes = atlas
        .corrupt_every_copy(world, checkers, (id.0, index.0), part)
        .expect("its batches are known durable");
    lost_entries.extend(nodes.into_iter().map(|node| (node, id.0, index.0)));
}

fn wait_for_corrupt_entry_count(s: &Scenario, id: PartitionId, count: u64) {
    let has_count =
        |node: u64| s.replica(node, id).is_some_and(|replica| replica.log().corrupt_entries() == count);
    s.wait_until(WAIT_TIMEOUT, "every replica has the expected number of corrupt entries", || {
        s.nodes().into_iter().all(has_count)
    });
}

fn power_cycle_all(s: &Scenario) {
    s.run_for(secs(1));
    s.nodes().into_iter().for_each(|node| s.crash(node));
    s.start_all();
}

/// Trims the log, and waits until every replica has removed the entry `corrupt`.
fn trim_past(s: &Scenario, id: PartitionId, corrupt: &Appended) {
    let trim_offset = corrupt.offsets.end;
    s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(trim_offset.0);
    s.leader(id);
    s.wait(s.client().partition(id).trim(trim_offset)).unwrap();
    wait_until_removed(s, id, corrupt);
    assert!(is_readable(s, id, trim_offset), "the next record is intact");
}

fn wait_until_removed(s: &Scenario, id: PartitionId, corrupt: &Appended) {
    let is_removed = |node: u64| {
        s.replica(node, id).is_some_and(|replica| replica.watermarks().low_water > corrupt.position.index)
    };
    s.wait_until(WAIT_TIMEOUT, "every replica has removed the entry", || {
        s.nodes().into_iter().all(is_removed)
    });
}

fn is_readable(s: &Scenario, id: PartitionId, at: Offset) -> bool {
    s.wait(s.client().read(id, at, ConsistencyLevel::Local, Target::Node(NodeId(1)))).is_ok()
}

/// Regression test: a single replica stepped down permanently, and three replicas never elected another leader.
#[test]
fn corrupt_record_blocks_neither_appends_nor_a_trim() {
    for (found_by_scrub, restarts) in [(true, 0), (true, 2), (false, 1), (false, 2)] {
        let configure = |profile: &mut Profile| _ = found_by_scrub.then(|| profile.scrub_often());
        on_one_and_three_nodes(configure, |s, id| {
            let corrupt_append = append(s, id, 5);
            append_more_and_corrupt(s, id, corrupt_append.position.index, RecordPart::Payload);
            if found_by_scrub {
                wait_for_corrupt_entry_count(s, id, 1);
            }
            for _ in 0..restarts {
                power_cycle_all(s);
                append(s, id, 1);
                assert!(
                    !is_readable(s, id, corrupt_append.offsets.start),
                    "a corrupt record is never served"
                );
                assert!(is_readable(s, id, Offset::ZERO), "earlier records are served");
            }
            append(s, id, 1);
            trim_past(s, id, &corrupt_append);
            for _ in 0..2 {
                power_cycle_all(s);
                append(s, id, 1);
                wait_for_corrupt_entry_count(s, id, 0);
            }
        });
    }
}

#[test]
fn retention_by_size_and_by_age_removes_a_corrupt_record() {
    let changes =
        [LogChange::new().retention_bytes(Some(64 << 10)), LogChange::new().retention_age(Some(secs(1)))];
    for change in changes {
        on_one_and_three_nodes(Profile::scrub_often, |s, id| {
            let corrupt_append = append(s, id, 5);
            append(s, id, 100);
            append_more_and_corrupt(s, id, corrupt_append.position.index, RecordPart::Payload);
            power_cycle_all(s);
            wait_for_corrupt_entry_count(s, id, 1);
            s.leader(CORE);
            s.wait(s.client().handle.cluster().alter_log("wal", change.clone())).unwrap();
            wait_until_removed(s, id, &corrupt_append);
        });
    }
}

#[test]
fn session_and_fence_of_a_corrupt_record_stay_in_force() {
    // WAL recovery cannot read a corrupt header, so a checkpoint must save the record's effects while the node still
    // knows them.
    for part in [RecordPart::Payload, RecordPart::Header] {
        let configure =
            |profile: &mut Profile| _ = (part == RecordPart::Header).then(|| profile.scrub_often());
        on_one_and_three_nodes(configure, |s, id| {
            let client = s.client();
            let fence = |token| Fence { resource: ResourceId::numbered(7), token };
            let session = s.wait(client.partition(id).open_session(SessionKey(1))).unwrap();
            let idempotent = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
            let send = |options| s.wait(s.client().partition(id).append_with(options, "once"));
            let corrupt_append = send(idempotent.fence(fence(5))).unwrap();
            append_more_and_corrupt(s, id, corrupt_append.position.index, part);
            if part == RecordPart::Header {
                wait_for_corrupt_entry_count(s, id, 1);
            }
            for _ in 0..2 {
                power_cycle_all(s);
                s.leader(id);
                assert_eq!(
                    send(idempotent.fence(fence(5))).unwrap().offsets,
                    corrupt_append.offsets,
                    "the retry is a duplicate"
                );
                let stale_result = send(AppendOptions::new().fence(fence(4)));
                assert_eq!(stale_result, Err(Error::Rejected(RequestError::TokenTooOld { newest: 5 })));
            }
        });
    }
}

/// The corrupt entry sets a cursor. A leader that does not know about it would allow a trim past the cursor.
#[test]
fn entry_with_unknown_effect_prevents_leadership() {
    on_one_and_three_nodes(
        |_| {},
        |s, id| {
            let index = append(s, id, 5).position.index.next();
            s.wait(s.client().partition(id).set_cursor("reader", Offset(1))).unwrap();
            append_more_and_corrupt(s, id, index, RecordPart::Header);
            for _ in 0..2 {
                power_cycle_all(s);
                let is_leading = |node: u64| s.replica(node, id).is_some_and(|replica| replica.is_leader());
                s.assert_throughout(secs(3), "no replica leads", || !s.nodes().into_iter().any(is_leading));
            }
        },
    );
}

/// Regression test: only a restore or the deletion of the log made the partition available again.
#[test]
fn recovery_skips_a_committed_entry_with_an_unknown_effect() {
    for is_last in [false, true] {
        on_one_and_three_nodes(
            |_| {},
            |s, id| {
                append(s, id, 5);
                let session = s.wait(s.client().partition(id).open_session(SessionKey(1))).unwrap();
                let idempotent = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
                let send = || s.wait(s.client().partition(id).append_with(idempotent, "once"));
                let corrupt_append = send().unwrap();
                // Later batches record that the entry's batch was fsynced, whichever log they belong to.
                append(s, if is_last { P0 } else { id }, 12);
                corrupt_all_copies(s, id, corrupt_append.position.index, RecordPart::Header);
                power_cycle_all(s);
                s.run_for(secs(10)); // The replicas first request the entry from each other.
                recovery::apply(s, []).unwrap();
                let is_readable = |from: Offset| {
                    let read =
                        ClientRequest::read(id, from.., ConsistencyLevel::Local).at(Target::Node(NodeId(1)));
                    s.wait(s.client().request(read)).is_ok()
                };
                let append = || {
                    s.leader(id);
                    s.wait(s.client().partition(id).append("later")).unwrap()
                };
                let first_later_append = append();
                assert!(
                    first_later_append.offsets.start >= corrupt_append.offsets.end,
                    "no offset is used twice"
                );
                for _ in 0..2 {
                    s.run_for(secs(10));
                    power_cycle_all(s);
                    append();
                    assert!(!is_readable(corrupt_append.offsets.start), "the corrupt record is never served");
                    assert!(is_readable(Offset::ZERO) && is_readable(first_later_append.offsets.start));
                    assert!(is_last || is_readable(corrupt_append.offsets.end), "later records are retained");
                    assert_eq!(send(), Err(Error::Rejected(RequestError::SessionExpired)));
                }
                s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
                s.testbed
                    .borrow_mut()
                    .checkers
                    .commits_mut()
                    .ledger(id.0)
                    .forced_trims
                    .insert(first_later_append.offsets.end.0);
                s.wait(s.client().partition(id).trim(first_later_append.offsets.end)).unwrap();
                wait_until_removed(s, id, &first_later_append);
                power_cycle_all(s);
                wait_for_corrupt_entry_count(s, id, 0);
            },
        );
    }
}

/// The node has removed the entry, and no checkpoint has saved the recovery, so only the log records the skip.
#[test]
fn skip_survives_trim_and_immediate_crash() {
    let configure = |profile: &mut Profile| (profile.nodes, profile.replication) = (vec![1], 1);
    scenario_with(configure, |s| {
        let create = |name| s.wait(s.client().handle.cluster().create_log(name, LogOptions::until_trimmed()));
        let [id, other] = ["wal", "other"].map(|name| create(name).unwrap().partition(0).id());
        // The corruption of the other log delays the checkpoint.
        let [corrupt_append, other_corrupt_append] = [id, other].map(|id| append(s, id, 5));
        append(s, other, 12);
        append_more_and_corrupt(s, id, corrupt_append.position.index, RecordPart::Header);
        corrupt_all_copies(s, other, other_corrupt_append.position.index, RecordPart::Payload);
        power_cycle_all(s);
        recovery::apply(s, []).unwrap();
        s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
        s.testbed
            .borrow_mut()
            .checkers
            .commits_mut()
            .ledger(id.0)
            .forced_trims
            .insert(corrupt_append.offsets.end.0);
        s.wait(s.client().partition(id).trim(corrupt_append.offsets.end)).unwrap();
        wait_until_removed(s, id, &corrupt_append);
        power_cycle_all(s);
        s.leader(id);
        s.wait(s.client().partition(id).append("later")).unwrap();
    });
}

/// Regression test: retention removed the records within a second of the recovery.
#[test]
fn records_survive_the_loss_of_the_cursor_that_protected_them() {
    on_one_and_three_nodes(
        |_| {},
        |s, id| {
            let index = append(s, id, 5).position.index.next();
            s.wait(s.client().partition(id).set_cursor("reader", Offset::ZERO)).unwrap();
            let short_retention = LogChange::new().retention_age(Some(secs(1)));
            s.wait(s.client().handle.cluster().alter_log("wal", short_retention)).unwrap();
            append_more_and_corrupt(s, id, index, RecordPart::Header);
            power_cycle_all(s);
            s.run_for(secs(10));
            recovery::apply(s, []).unwrap();
            let start = || s.replica(s.leader(id), id).expect("the leader has a replica").state().start();
            s.run_for(secs(10));
            assert_eq!(start(), Offset::ZERO);
            s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
            s.run_for(secs(10));
            assert!(start() > Offset::ZERO, "retention resumes");
        },
    );
}

/// The recovery sets a cursor of its own. Without that cursor, retention could remove the records.
#[test]
fn skip_is_rejected_at_cursor_limit() {
    let configure = |profile: &mut Profile| (profile.nodes, profile.replication) = (vec![1], 1);
    scenario_with(configure, |s| {
        let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
        let id = log.unwrap().partition(0).id();
        let client = s.client();
        append(s, id, 1);
        for reader in 0..tidelog_types::limits::CURSORS_MAX {
            s.wait(client.partition(id).set_cursor(&format!("reader-{reader}"), Offset(1))).unwrap();
        }
        append_more_and_corrupt(s, id, append(s, id, 5).position.index, RecordPart::Header);
        power_cycle_all(s);
        s.run_for(secs(10));
        recovery::apply_until_blocked(s, "the recovery needs one more");
        assert!(s.replica(1, id).is_none_or(|replica| !replica.is_leader()));
    });
}

#[test]
fn state_machine_survives_corruption_of_applied_record() {
    // `on_disk` is the number of replicas out of four that keep their state on disk: here none, and then all.
    for on_disk in [0, 4] {
        let configure = |profile: &mut Profile| {
            profile.scrub_often();
            (profile.state_machines, profile.state_machine_profile.on_disk) = (true, on_disk);
        };
        on_one_and_three_nodes(configure, |s, id| {
            let corrupt_append = append(s, id, 5);
            append_more_and_corrupt(s, id, corrupt_append.position.index, RecordPart::Payload);
            let is_covered = |node: u64| {
                s.replica(node, id)
                    .is_some_and(|replica| replica.log().snapshot().index >= corrupt_append.position.index)
            };
            s.wait_until(WAIT_TIMEOUT, "a snapshot covers the record", || {
                s.nodes().into_iter().all(is_covered)
            });
            for _ in 0..2 {
                power_cycle_all(s);
                assert!(append(s, id, 3).result().is_ok());
            }
            trim_past(s, id, &corrupt_append);
        });
    }
}

/// Regression test (seed 1040701): the peers had trimmed the entry that a replica lost, but only after their snapshots.
/// The replica took the entry for corrupt on every node, and restarted its log after a snapshot, without the records
/// between the trim and the snapshot.
#[test]
fn replica_that_lost_a_trimmed_record_keeps_the_later_records() {
    let configure = |profile: &mut Profile| {
        profile.avoid_redundant_copies();
        profile.scrub_often();
        profile.limit_follower_lag();
        (profile.state_machines, profile.state_machine_profile.on_disk) = (true, 0);
        profile.election_timeout = secs(3);
    };
    scenario_with(configure, |s| {
        let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
        let id = log.unwrap().partition(0).id();
        let corrupt_append = append(s, id, 2);
        append(s, id, 3);
        s.run_for(secs(1));
        let follower = s.others(s.leader(id))[0];
        let peers = s.others(follower);
        let watermarks = |node| s.replica(node, id).map(|replica| replica.watermarks());
        s.stop(follower);

        let first_retained = append(s, id, 2);
        append(s, id, 3);
        corrupt_all_copies(s, id, corrupt_append.position.index, RecordPart::Payload);
        let snapshot = |node| s.replica(node, id).expect("the node is running").log().snapshot().index;
        s.wait_until(WAIT_TIMEOUT, "the peers' snapshots cover a record that will be retained", || {
            peers.iter().all(|peer| snapshot(*peer) >= first_retained.position.index)
        });
        let trim_offset = first_retained.offsets.start;
        s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(trim_offset.0);
        s.wait(s.client().partition(id).trim(trim_offset)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the peers remove the corrupt record", || {
            peers.iter().all(|peer| watermarks(*peer).unwrap().low_water > corrupt_append.position.index)
        });

        // The repair begins before there is a leader, which would report the new log start.
        s.run_for(secs(1));
        peers.iter().for_each(|peer| s.crash(*peer));
        s.start_all();
        let last = append(s, id, 1).position.index;
        s.wait_until(WAIT_TIMEOUT, "the follower catches up", || {
            s.replica(follower, id)
                .is_some_and(|replica| replica.watermarks().high_water >= last && !replica.log().is_corrupt())
        });
        let read = s.client().read(id, trim_offset, ConsistencyLevel::Local, Target::Node(NodeId(follower)));
        s.wait(read).expect("the follower has every retained record");
    });
}

/// Seed 121488: the only intact copy of some entries was on the node that then removed them and lost its snapshot.
#[test]
fn fault_atlas_does_not_rely_on_node_that_may_lose_its_state() {
    for state_loss_node in [None, Some(3)] {
        let configure = |profile: &mut Profile| {
            profile.avoid_redundant_copies();
            profile.state_machine_profile.state_loss_node = state_loss_node;
        };
        unfinished_scenario(configure, |s| {
            append(s, P0, 60);
            s.run_for(secs(1));
            let Testbed { atlas, world, checkers, random, .. } = &mut *s.testbed.borrow_mut();
            for node in [1, 2].repeat(60) {
                atlas.inject(world, checkers, random, (node, 0));
            }
            let corrupt = atlas.unrepaired_entries(checkers);
            let relies_on_node_3 = corrupt
                .iter()
                .any(|(node, partition, index)| *node == 1 && corrupt.contains(&(2, *partition, *index)));
            assert_eq!(relies_on_node_3, state_loss_node.is_none(), "{corrupt:?}");
        });
    }
}
