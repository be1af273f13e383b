//! A committed entry that is corrupt on every replica, so that nobody can repair it.

use super::*;
use crate::rot::RecordPart;
use tidelog_net::ClientRequest;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{Level, LogOptions};
use tidelog_net::reads::Target;
use tidelog_types::{Fence, ResourceId};

/// Runs a story on a single node, and on three. The story gets the partition of a new log.
fn on_one_and_three_nodes(shape: impl Fn(&mut Profile), story: impl Fn(&Scenario, PartitionId)) {
    for nodes in [1, 3] {
        let shape = |profile: &mut Profile| {
            (profile.nodes, profile.replication) = ((1..=nodes as u64).collect(), nodes);
            profile.keep_no_second_copies();
            shape(profile);
        };
        scenario_with(shape, |s| {
            let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
            story(s, log.unwrap().partition(0).id());
        });
    }
}

/// Appends records, each in a batch of its own, and returns the last one.
fn append(s: &Scenario, id: PartitionId, records: usize) -> Appended {
    s.leader(id);
    let (client, text) = (s.client(), "x".repeat(1500));
    let last =
        (0..records).map(|_| s.wait(client.append_with(id, AppendOptions::new(), &text)).unwrap()).last();
    s.kill(client.id());
    last.expect("a record")
}

/// Appends more records, so that the entry is old, and corrupts all its copies.
fn corrupt(s: &Scenario, id: PartitionId, index: Index, part: RecordPart) {
    append(s, id, 12);
    strike(s, id, index, part);
}

fn strike(s: &Scenario, id: PartitionId, index: Index, part: RecordPart) {
    s.pass(secs(1));
    let Run { atlas, world, checkers, lost, .. } = &mut *s.run.borrow_mut();
    let hit =
        atlas.strike_every_copy(world, checkers, (id.0, index.0), part).expect("its batches are proven");
    lost.extend(hit.into_iter().map(|node| (node, id.0, index.0)));
}

fn until_corrupt_entries(s: &Scenario, id: PartitionId, count: u64) {
    let has = |node: u64| s.replica(node, id).is_some_and(|it| it.log().damaged_entries() == count);
    s.until(PATIENCE, "every replica has so many corrupt entries", || s.nodes().into_iter().all(has));
}

fn cut_power(s: &Scenario) {
    s.pass(secs(1));
    s.nodes().into_iter().for_each(|node| s.crash(node));
    s.start_all();
}

/// Trims the log, and waits until every replica has removed the entry `corrupt`.
fn trim_past(s: &Scenario, id: PartitionId, corrupt: &Appended) {
    let before = corrupt.offsets.end;
    s.run.borrow_mut().checkers.commits_mut().ledger(id.0).trims.insert(before.0);
    s.leader(id);
    s.wait(s.client().partition(id).trim(before)).unwrap();
    until_removed(s, id, corrupt);
    assert!(is_readable(s, id, before), "the next record is intact");
}

fn until_removed(s: &Scenario, id: PartitionId, corrupt: &Appended) {
    let is_removed =
        |node: u64| s.replica(node, id).is_some_and(|it| it.marks().low_water > corrupt.position.index);
    s.until(PATIENCE, "every replica has removed the entry", || s.nodes().into_iter().all(is_removed));
}

fn is_readable(s: &Scenario, id: PartitionId, at: Offset) -> bool {
    s.wait(s.client().read(id, at, Level::Local, Target::Node(NodeId(1)))).is_ok()
}

/// Regression: a single replica stepped down for good, and three replicas elected no further leader.
#[test]
fn corrupt_record_blocks_neither_appends_nor_a_trim() {
    for (is_found_while_running, restarts) in [(true, 0), (true, 2), (false, 1), (false, 2)] {
        let shape = |profile: &mut Profile| _ = is_found_while_running.then(|| profile.scrub_often());
        on_one_and_three_nodes(shape, |s, id| {
            let hit = append(s, id, 5);
            corrupt(s, id, hit.position.index, RecordPart::Payload);
            if is_found_while_running {
                until_corrupt_entries(s, id, 1);
            }
            for _ in 0..restarts {
                cut_power(s);
                append(s, id, 1);
                assert!(!is_readable(s, id, hit.offsets.start), "a corrupt record is never served");
                assert!(is_readable(s, id, Offset::ZERO), "the records before it are");
            }
            append(s, id, 1);
            trim_past(s, id, &hit);
            for _ in 0..2 {
                cut_power(s);
                append(s, id, 1);
                until_corrupt_entries(s, id, 0);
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
            let hit = append(s, id, 5);
            append(s, id, 100);
            corrupt(s, id, hit.position.index, RecordPart::Payload);
            cut_power(s);
            until_corrupt_entries(s, id, 1);
            s.leader(CORE);
            s.wait(s.client().handle.cluster().alter_log("wal", change.clone())).unwrap();
            until_removed(s, id, &hit);
        });
    }
}

#[test]
fn session_and_fence_of_a_corrupt_record_stay_in_force() {
    // An opening cannot read a corrupt header, so a checkpoint must save its effects while the node still knows them.
    for part in [RecordPart::Payload, RecordPart::Header] {
        let shape = |profile: &mut Profile| _ = (part == RecordPart::Header).then(|| profile.scrub_often());
        on_one_and_three_nodes(shape, |s, id| {
            let (client, fence) = (s.client(), |token| Fence { resource: ResourceId::own(7), token });
            let session = s.wait(client.partition(id).open_session(SessionKey(1))).unwrap();
            let once = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
            let send = |options| s.wait(s.client().partition(id).append_with(options, "once"));
            let hit = send(once.fence(fence(5))).unwrap();
            corrupt(s, id, hit.position.index, part);
            if part == RecordPart::Header {
                until_corrupt_entries(s, id, 1);
            }
            for _ in 0..2 {
                cut_power(s);
                s.leader(id);
                assert_eq!(
                    send(once.fence(fence(5))).unwrap().offsets,
                    hit.offsets,
                    "the retry is a duplicate"
                );
                let late = send(AppendOptions::new().fence(fence(4)));
                assert_eq!(late, Err(Error::Refused(RequestError::TokenTooOld { newest: 5 })));
            }
        });
    }
}

/// The entry sets a cursor. A leader that does not know this would let a trim pass the cursor.
#[test]
fn entry_with_an_unknown_effect_keeps_every_replica_from_leading() {
    on_one_and_three_nodes(
        |_| {},
        |s, id| {
            let index = append(s, id, 5).position.index.next();
            s.wait(s.client().partition(id).set_cursor("reader", Offset(1))).unwrap();
            corrupt(s, id, index, RecordPart::Header);
            for _ in 0..2 {
                cut_power(s);
                let leads = |node: u64| s.replica(node, id).is_some_and(|it| it.is_leader());
                s.throughout(secs(3), "nobody leads", || !s.nodes().into_iter().any(leads));
            }
        },
    );
}

/// Regression: only a restore or the deletion of the log ended this state.
#[test]
fn recovery_skips_a_committed_entry_with_an_unknown_effect() {
    for is_last in [false, true] {
        on_one_and_three_nodes(
            |_| {},
            |s, id| {
                append(s, id, 5);
                let session = s.wait(s.client().partition(id).open_session(SessionKey(1))).unwrap();
                let once = AppendOptions::new().session(SessionRef { session, sequence: Sequence(1) });
                let send = || s.wait(s.client().partition(id).append_with(once, "once"));
                let hit = send().unwrap();
                // Later batches prove the entry's batch, whichever log they belong to.
                append(s, if is_last { P0 } else { id }, 12);
                strike(s, id, hit.position.index, RecordPart::Header);
                cut_power(s);
                s.pass(secs(10)); // the replicas ask each other for the entry first
                recovery::give_up_records(s);
                recovery::apply(s, []).unwrap();
                // The checker of histories knows no recovery, so these requests bypass it.
                let is_readable = |from: Offset| {
                    let read = ClientRequest::read(id, from.., Level::Local).at(Target::Node(NodeId(1)));
                    s.wait(s.client().request(read)).is_ok()
                };
                let append = || {
                    s.leader(id);
                    s.wait(s.client().partition(id).append("later")).unwrap()
                };
                let first = append();
                assert!(first.offsets.start >= hit.offsets.end, "no offset is used twice");
                for _ in 0..2 {
                    s.pass(secs(10));
                    cut_power(s);
                    append();
                    assert!(!is_readable(hit.offsets.start), "the corrupt record is never served");
                    assert!(is_readable(Offset::ZERO) && is_readable(first.offsets.start));
                    assert!(is_last || is_readable(hit.offsets.end), "later records are kept");
                    assert_eq!(send(), Err(Error::Refused(RequestError::SessionExpired)));
                }
                s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
                s.wait(s.client().partition(id).trim(first.offsets.end)).unwrap();
                until_removed(s, id, &first);
                cut_power(s);
                until_corrupt_entries(s, id, 0);
            },
        );
    }
}

/// Regression: the node had removed the entry, but no checkpoint had saved the recovery, and a second one was rejected.
#[test]
fn skipped_entry_is_no_dead_end_after_a_trim_and_an_immediate_crash() {
    let shape = |profile: &mut Profile| (profile.nodes, profile.replication) = (vec![1], 1);
    scenario_with(shape, |s| {
        let create = |name| s.wait(s.client().handle.cluster().create_log(name, LogOptions::until_trimmed()));
        let [id, other] = ["wal", "other"].map(|name| create(name).unwrap().partition(0).id());
        // The corruption of the other log delays the checkpoint.
        let [hit, other_hit] = [id, other].map(|id| append(s, id, 5));
        append(s, other, 12);
        corrupt(s, id, hit.position.index, RecordPart::Header);
        strike(s, other, other_hit.position.index, RecordPart::Payload);
        cut_power(s);
        recovery::give_up_records(s);
        recovery::apply(s, []).unwrap();
        s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
        s.wait(s.client().partition(id).trim(hit.offsets.end)).unwrap();
        until_removed(s, id, &hit);
        cut_power(s);
        assert!(s.replica(1, id).is_none_or(|it| !it.is_leader()), "no checkpoint has saved the recovery");
        recovery::apply(s, []).unwrap();
        s.leader(id);
        s.wait(s.client().partition(id).append("later")).unwrap();
    });
}

/// Regression: retention removed the records within a second of the recovery.
#[test]
fn records_survive_the_loss_of_the_cursor_that_protected_them() {
    on_one_and_three_nodes(
        |_| {},
        |s, id| {
            let index = append(s, id, 5).position.index.next();
            s.wait(s.client().partition(id).set_cursor("reader", Offset::ZERO)).unwrap();
            let short = LogChange::new().retention_age(Some(secs(1)));
            s.wait(s.client().handle.cluster().alter_log("wal", short)).unwrap();
            corrupt(s, id, index, RecordPart::Header);
            cut_power(s);
            s.pass(secs(10));
            recovery::give_up_records(s);
            recovery::apply(s, []).unwrap();
            let start = || s.replica(s.leader(id), id).expect("it leads").state().start();
            s.pass(secs(10));
            assert_eq!(start(), Offset::ZERO);
            s.wait(s.client().partition(id).delete_cursor("tidelog-recovery")).unwrap();
            s.pass(secs(10));
            assert!(start() > Offset::ZERO, "retention resumes");
        },
    );
}

/// Without its cursor, the recovery would expose the records to retention.
#[test]
fn skip_is_rejected_if_no_further_cursor_fits() {
    let shape = |profile: &mut Profile| (profile.nodes, profile.replication) = (vec![1], 1);
    scenario_with(shape, |s| {
        let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
        let (id, client) = (log.unwrap().partition(0).id(), s.client());
        append(s, id, 1);
        for reader in 0..tidelog_types::limits::CURSORS_MAX {
            s.wait(client.partition(id).set_cursor(&format!("reader-{reader}"), Offset(1))).unwrap();
        }
        corrupt(s, id, append(s, id, 5).position.index, RecordPart::Header);
        cut_power(s);
        s.pass(secs(10));
        recovery::apply_until_blocked(s, "the recovery needs one more");
        assert!(s.replica(1, id).is_none_or(|it| !it.is_leader()));
    });
}

#[test]
fn state_machine_outlives_a_corrupt_record_that_it_has_applied() {
    for on_disk in [0, 4] {
        let shape = |profile: &mut Profile| {
            profile.scrub_often();
            (profile.machines, profile.states.on_disk) = (true, on_disk);
        };
        on_one_and_three_nodes(shape, |s, id| {
            let hit = append(s, id, 5);
            corrupt(s, id, hit.position.index, RecordPart::Payload);
            let is_covered = |node: u64| {
                s.replica(node, id).is_some_and(|it| it.log().snapshot().index >= hit.position.index)
            };
            s.until(PATIENCE, "a snapshot covers the record", || s.nodes().into_iter().all(is_covered));
            for _ in 0..2 {
                cut_power(s);
                assert!(append(s, id, 3).result.is_ok());
            }
            trim_past(s, id, &hit);
        });
    }
}
