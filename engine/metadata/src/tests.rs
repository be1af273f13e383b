//! Tests of the consistent core's state machine: snapshots, leases, keys and watches, and recovery from a lost log
//! tail.
//!
//! A lease's id is also its fencing token, and is derived from the position of the entry that granted it. In a command,
//! `lease: 0` means no lease.

mod watches;

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, LogId, PartitionId, ResourceId};

/// The number of generations that the core skips when it is recovered without the tail of its log.
const RECOVERY_GENERATIONS: u64 = 1 << 16;

/// Returns a core whose map has four partitions, each with replicas on nodes 1 to 3.
fn core() -> Core {
    Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 4], 3)
}

/// Returns the state that a snapshot of `saved` restores.
fn restored(saved: &Core) -> Core {
    let mut core = core();
    core.restore(&mut saved.save()).unwrap();
    core
}

/// The core's state, and the index of the last applied entry.
struct Harness {
    core: Core,
    last_index: u64,
}

impl Harness {
    fn new() -> Harness {
        Harness { core: core(), last_index: 0 }
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.last_index += 1;
        self.core.apply(Position::new(Index(self.last_index), Generation(1)), &command.encode())
    }

    fn grant(&mut self, resource: &str, holder: &str) -> Outcome {
        self.apply(&Command::Grant { resource: resource.into(), holder: holder.into(), ttl_ms: 5000 })
    }

    fn put(&mut self, key: &str, lease: u64) -> Outcome {
        self.apply(&Command::Put { key: key.into(), value: b"1".to_vec(), expected: None, lease })
    }

    fn changes(&self, prefix: &str, from: u64) -> Option<QueryResponse> {
        self.core.query(&Query::Changes { prefix: prefix.into(), from })
    }
}

#[test]
fn snapshot_restores_state_at_time_of_save() {
    let mut harness = Harness::new();
    let zone = registry::tests::zone_command(harness.core.map(), NodeId(2), "rack 7");
    assert!(matches!(harness.apply(&zone), Outcome::Done { version: 1 }));
    for number in 0..300u64 {
        let put = Command::Put {
            key: number.to_be_bytes().to_vec(),
            value: vec![7; 50],
            expected: Some(0),
            lease: 0,
        };
        assert_eq!(harness.apply(&put), Outcome::Done { version: number + 1 });
        assert!(matches!(harness.grant(&format!("resource {number}"), "a"), Outcome::Granted { .. }));
    }
    harness.apply(&Command::Join { group: "jobs".into(), tasks: 4, holder: "a".into(), ttl_ms: 5000 });
    harness.apply(&Command::Assign(harness.core.assignments()));
    let mut create = Command::create_log(LogId(1), "a", LogSpec { partitions: 300, ..LogSpec::default() });
    create.placement_nodes_mut().unwrap().insert(NodeId(1), PlacementNode { is_up: true });
    assert!(matches!(harness.apply(&create), Outcome::Log(_)));
    // The snapshot is read lazily, so a command is applied before it is read.
    let mut saved = harness.core.save();
    let state_at_save = harness.core.clone();
    harness.apply(&Command::Delete { key: vec![0; 8], expected: Some(1) });
    let mut restored = core();
    restored.restore(&mut saved).unwrap();
    assert_eq!(restored, state_at_save, "commands after the snapshot began are not in it");
    restored.restore(&mut harness.core.save()).unwrap();
    assert_eq!(restored, harness.core);
}

#[test]
fn query_lists_nodes_with_full_disks() {
    let mut harness = Harness::new();
    let full_nodes = |harness: &Harness| harness.core.query(&Query::FullNodes);
    let report = |is_full| DiskReport {
        usage: DiskUsage { is_full, ..DiskUsage::default() },
        ..DiskReport::default()
    };
    harness.apply(&Command::ReportDisk { node: NodeId(2), report: report(true) });
    assert_eq!(restored(&harness.core), harness.core);
    assert_eq!(full_nodes(&harness), Some(QueryResponse::FullNodes(vec![NodeId(2)])));
    harness.apply(&Command::ReportDisk { node: NodeId(2), report: report(false) });
    assert_eq!(full_nodes(&harness), Some(QueryResponse::FullNodes(vec![])));
}

#[test]
fn resource_has_one_holder_and_increasing_tokens() {
    let mut harness = Harness::new();
    let Outcome::Granted { lease: first_lease, resource } = harness.grant("disk", "a") else {
        panic!("not granted")
    };
    assert_eq!(harness.grant("disk", "b"), Outcome::AlreadyHeld { holder: "a".into() });
    assert_eq!(
        harness.grant("disk", "a"),
        Outcome::Granted { lease: first_lease, resource },
        "a retry returns the same lease"
    );
    // `leases` yields `(id, renewal count, TTL)`, and `Expire` names a lease with the renewal count that the leader
    // saw.
    assert_eq!(harness.core.leases().next(), Some((first_lease, 1, 5000)), "the retry counts as a renewal");
    harness.apply(&Command::Expire(vec![(first_lease, 0)]));
    assert_eq!(
        harness.grant("disk", "b"),
        Outcome::AlreadyHeld { holder: "a".into() },
        "the lease was renewed in the meantime"
    );
    harness.apply(&Command::Expire(vec![(first_lease, 1)]));
    assert_eq!(harness.apply(&Command::Renew(vec![first_lease])), Outcome::LostLeases(vec![first_lease]));
    let Outcome::Granted { lease: second_lease, resource: same_resource } = harness.grant("disk", "b") else {
        panic!("not granted")
    };
    assert!(
        second_lease > first_lease
            && same_resource == resource
            && harness.core.granted_tokens().newest(resource) == second_lease
    );
    assert_eq!(harness.core.granted_tokens().newest(resource_id("other")), 0);
    // A resource's name must not be empty or a number.
    for invalid_name in ["17", "+17", "", "007"] {
        assert!(
            matches!(harness.grant(invalid_name, "b"), Outcome::Rejected(reason) if reason.contains("must not be a number"))
        );
    }
}

/// The core is recovered without the tail of its log. A resource that was first granted in the lost tail gets its old
/// id again, and a higher token, so partitions reject the earlier holder.
#[test]
fn resource_lost_in_recovery_keeps_id_and_gets_higher_token() {
    let mut harness = Harness { core: core(), last_index: 1000 };
    let Outcome::Granted { lease: old_token, resource } = harness.grant("disk", "a") else {
        panic!("not granted")
    };
    let mut recovered = Harness { core: core(), last_index: 0 };
    let mut grant = |resource: &str| {
        recovered.last_index += 1;
        let position = Position::new(Index(recovered.last_index), Generation(1 + RECOVERY_GENERATIONS));
        let grant = Command::Grant { resource: resource.into(), holder: "b".into(), ttl_ms: 5000 };
        match recovered.core.apply(position, &grant.encode()) {
            Outcome::Granted { lease, resource } => (lease, resource),
            other => panic!("{other:?}"),
        }
    };
    let (_, other_resource) = grant("printer");
    let (new_token, same_resource) = grant("disk");
    assert!(
        new_token > old_token && same_resource == resource && other_resource != resource,
        "token {new_token} follows {old_token}"
    );
}

/// Regression: the core was recovered without the tail of its log, in which leases had passed to new holders. The
/// earlier holders carried on, with tokens that partitions reject.
#[test]
fn recovery_invalidates_earlier_leases() {
    let mut core = core();
    let mut index = 0;
    let mut apply = |generation, command: Command| {
        index += 1;
        let outcome = core.apply(Position::new(Index(index), Generation(generation)), &command.encode());
        (outcome, core.clone())
    };
    let grant =
        |holder: &str| Command::Grant { resource: "disk".into(), holder: holder.into(), ttl_ms: 5000 };
    let join =
        |holder: &str| Command::Join { group: "jobs".into(), tasks: 2, holder: holder.into(), ttl_ms: 5000 };
    let Outcome::Granted { lease: disk_lease, .. } = apply(1, grant("a")).0 else { panic!("not granted") };
    let Outcome::Granted { lease: group_lease, .. } = apply(1, join("a")).0 else { panic!("not granted") };
    let (_, core_before) = apply(1, Command::Renew(vec![disk_lease, group_lease]));
    apply(1, Command::Assign(core_before.assignments()));

    let recovered_generation = 1 + RECOVERY_GENERATIONS;
    let (renewal, core) = apply(recovered_generation, Command::Renew(vec![disk_lease, group_lease]));
    assert_eq!(
        renewal,
        Outcome::LostLeases(vec![disk_lease, group_lease]),
        "the holder learns that its leases are lost"
    );
    assert!(core.granted_tokens().min_valid() > group_lease && core.assignments().is_empty());
    assert_eq!(
        apply(recovered_generation, grant("b")).0,
        Outcome::AlreadyHeld { holder: "a".into() },
        "the old holder may still consider its lease valid"
    );
    let (regrant, _) = apply(recovered_generation, grant("a"));
    assert!(
        matches!(regrant, Outcome::Granted { lease, .. } if lease > core.granted_tokens().min_valid()),
        "{regrant:?}"
    );
    // Other members get the old holder's tasks once its lease has timed out.
    let Outcome::Granted { lease: new_member_lease, .. } = apply(recovered_generation, join("b")).0 else {
        panic!("not granted")
    };
    let (_, core) = apply(recovered_generation, Command::Expire(vec![(group_lease, 1)]));
    assert!(core.assignments().iter().all(|assignment| assignment.assignee == Some(new_member_lease)));
    assert_eq!(core.assignments().len(), 2);
    assert_eq!(restored(&core), core);
}

/// Each `Tick` entry proves that a second has passed. The lease's TTL is five seconds, so it is overdue at the sixth
/// tick after its last renewal, whichever leaders wrote the ticks.
#[test]
fn lease_clock_accumulates_ticks_across_leaders() {
    let mut harness = Harness::new();
    let Outcome::Granted { lease, .. } = harness.grant("disk", "a") else { panic!("not granted") };
    let tick = |harness: &mut Harness, generation| {
        harness.last_index += 1;
        harness
            .core
            .apply(Position::new(Index(harness.last_index), Generation(generation)), &Command::Tick.encode());
        harness.core.overdue(Generation(generation)).next()
    };
    assert_eq!([1; 3].map(|generation| tick(&mut harness, generation)), [None; 3]);
    harness.apply(&Command::Renew(vec![lease]));
    assert_eq!(
        [1, 1, 2, 3, 4].map(|generation| tick(&mut harness, generation)),
        [None; 5],
        "five ticks prove only four seconds"
    );
    assert_eq!(tick(&mut harness, 5), Some((lease, 1)));
    // The lease may have been renewed in the lost tail of the log.
    let recovered_generation = 5 + RECOVERY_GENERATIONS;
    assert_eq!(harness.core.overdue(Generation(recovered_generation)).next(), None);
    assert_eq!([recovered_generation; 5].map(|generation| tick(&mut harness, generation)), [None; 5]);
    assert_eq!(tick(&mut harness, recovered_generation), Some((lease, 1)));
}

/// Versions that the core has lost are not reused. A client that saw such a version gets a conflict, and a watcher must
/// read the keys again.
#[test]
fn versions_lost_in_recovery_are_not_reused() {
    let mut core = core();
    let mut put = |generation, value: &str, expected| {
        let position = Position::new(Index(1), Generation(generation));
        let value = value.as_bytes().to_vec();
        (
            core.apply(position, &Command::Put { key: b"k".to_vec(), value, expected, lease: 0 }.encode()),
            core.clone(),
        )
    };
    assert_eq!(put(1, "zero", None).0, Outcome::Done { version: 1 });
    // Versions 2 to 4 are lost.
    let (outcome, recovered_core) = put(1 + RECOVERY_GENERATIONS, "a", Some(1));
    let Outcome::Done { version } = outcome else { panic!("{outcome:?}") };
    // The recovery epoch is in the high bits of a version, so the versions have jumped past any that were lost.
    assert!(version > 1 << 40 && recovered_core.map().version() > 1 << 40);
    put(1 + RECOVERY_GENERATIONS, "b", Some(version));
    assert_eq!(put(1 + RECOVERY_GENERATIONS, "late", Some(4)).0, Outcome::Conflict { version: version + 1 });
    let (_, core) = put(1 + RECOVERY_GENERATIONS, "c", None);
    let watch = |from| core.query(&Query::Changes { prefix: vec![], from });
    assert_eq!(watch(5), Some(QueryResponse::Compacted { first: version }));
    assert!(matches!(watch(version), Some(QueryResponse::Changes { changes, .. }) if changes.len() == 3));
}

/// Regression: names that were used only once filled the table forever.
#[test]
#[ignore = "slow: `.ci/long` runs it"]
fn free_resources_are_evicted_when_table_is_full() {
    let mut harness = Harness::new();
    let Outcome::Granted { lease: held_lease, resource } = harness.grant("kept", "a") else {
        panic!("not granted")
    };
    let mut last_lease = 0;
    for round in 0..3 * RESOURCES_MAX / u64::from(TASKS_MAX) {
        let group = format!("mistyped {round}");
        let holder = "a".to_owned();
        let joined = harness.apply(&Command::Join { group, tasks: TASKS_MAX, holder, ttl_ms: 5000 });
        let Outcome::Granted { lease, .. } = joined else { panic!("{joined:?}") };
        harness.apply(&Command::Assign(harness.core.assignments()));
        harness.apply(&Command::Revoke(lease));
        let Outcome::Granted { lease, .. } = harness.grant("once", "b") else { panic!("not granted") };
        assert!(lease > last_lease, "tokens increase even if the name was evicted");
        last_lease = lease;
        harness.apply(&Command::Revoke(lease));
    }
    assert_eq!(harness.core.granted_tokens().newest(resource), held_lease, "a held resource is not evicted");
    assert!(
        harness.core.granted_tokens().newest(task_id("mistyped 0", 7)) == 0
            && harness.core.granted_tokens().last() > held_lease
    );
    assert_eq!(restored(&harness.core), harness.core);

    // A held resource is never evicted for a new name.
    let mut held_count = 0;
    let rejected = loop {
        match harness.grant(&format!("held {held_count}"), "a") {
            Outcome::Granted { .. } => held_count += 1,
            other => break other,
        }
    };
    let is_table_full =
        matches!(&rejected, Outcome::Rejected(reason) if reason.contains("wait until some are released"));
    assert!(
        is_table_full || matches!(&rejected, Outcome::Rejected(reason) if reason.contains("leases")),
        "{rejected:?}"
    );
    assert!(held_count + 8 > LEASES_MAX, "{held_count}");
}

/// Regression: the tasks of this group had the last 1,024 resource ids, and counting them overflowed on every node.
#[test]
fn task_ids_do_not_overflow_for_any_group_name() {
    let mut harness = Harness::new();
    let name = "jobs065-OqDsqVvp";
    let Outcome::Granted { lease, resource } = harness.grant(name, "a") else { panic!("not granted") };
    let join = Command::Join { group: name.into(), tasks: TASKS_MAX, holder: "a".into(), ttl_ms: 5000 };
    assert!(
        matches!(harness.apply(&join), Outcome::Granted { .. }),
        "a group may have the name of a resource"
    );
    harness.apply(&Command::Assign(harness.core.assignments()));
    assert!(
        (0..TASKS_MAX)
            .all(|task| harness.core.granted_tokens().newest(task_id(name, task)) == harness.last_index)
    );
    assert_eq!(harness.core.granted_tokens().newest(resource), lease);
    let last_task = harness.core.query(&Query::Resource(format!("{name}#1023")));
    assert_eq!(last_task, Some(QueryResponse::Resource { id: Some(task_id(name, 1023)), lease: lease + 1 }));
}

/// Regression: one more name made the core evict 32,768 others in one command, and every node paused for half a
/// second.
#[test]
fn new_resource_evicts_only_longest_free_resource() {
    let mut harness = Harness::new();
    let use_once = |harness: &mut Harness, name: &str| {
        let Outcome::Granted { lease, .. } = harness.grant(name, "a") else { panic!("not granted") };
        harness.apply(&Command::Revoke(lease));
    };
    (0..RESOURCES_MAX).for_each(|number| use_once(&mut harness, &format!("job-{number}")));
    let evicted = |harness: &Harness| -> Vec<u64> {
        (0..RESOURCES_MAX)
            .filter(|number| harness.core.leases.resources.get(format!("job-{number}").as_bytes()).is_none())
            .collect()
    };
    use_once(&mut harness, "job-0");
    use_once(&mut harness, "one more");
    assert_eq!(evicted(&harness), [1]);
    harness.apply(&Command::Join { group: "jobs".into(), tasks: 3, holder: "a".into(), ttl_ms: 5000 });
    assert_eq!(evicted(&harness), [1, 2, 3, 4]);
    assert_eq!(harness.core.granted_tokens().newest(resource_id("job-4")), 0);
}

#[test]
fn commands_with_long_lists_do_bounded_work() {
    let mut harness = Harness::new();
    let leases: Vec<u64> = (0..ITEMS_MAX + 3)
        .map(|number| match harness.grant(&format!("r{number}"), "a") {
            Outcome::Granted { lease, .. } => lease,
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(
        matches!(harness.apply(&Command::Renew(leases.clone())), Outcome::Rejected(reason) if reason.contains("at most 1024"))
    );
    for lease in &leases[ITEMS_MAX..] {
        (0..ATTACHED_KEYS_MAX / 2).for_each(|key| _ = harness.put(&format!("{lease}/{key}"), *lease));
    }
    let mut remaining_after_expiry = || {
        harness.apply(&Command::Expire(harness.core.leases().map(|lease| (lease.0, 0)).collect()));
        harness.core.leases().count()
    };
    assert_eq!(
        [(); 3].map(|()| remaining_after_expiry()),
        [3, 1, 0],
        "the first command is cut off by the length of its list, and the second by the number of attached keys"
    );
}

#[test]
fn attached_keys_are_deleted_with_lease_in_one_change() {
    let mut harness = Harness::new();
    let Outcome::Granted { lease, .. } = harness.grant("disk", "a") else { panic!("not granted") };
    for key in ["a/1", "a/2", "b"] {
        assert!(matches!(harness.put(key, lease), Outcome::Done { .. }));
    }
    assert_eq!(harness.put("a/2", 0), Outcome::Done { version: 4 }, "the key is now detached from the lease");
    assert!(
        matches!(harness.put("c", lease + 1), Outcome::Rejected(reason) if reason.contains("does not exist or has ended"))
    );
    assert_eq!(harness.changes("a/", 5), None, "nothing yet");
    harness.apply(&Command::Revoke(lease));
    let Some(QueryResponse::Changes { changes, next: 6 }) = harness.changes("", 5) else {
        panic!("unexpected result")
    };
    let deleted = |key: &str| Change { version: 5, key: key.into(), value: None };
    assert_eq!(changes, [deleted("a/1"), deleted("b")]);
    assert!(
        matches!(harness.core.query(&Query::Get(b"a/2".to_vec())), Some(QueryResponse::Keys { keys, .. }) if keys.len() == 1)
    );
    let Some(QueryResponse::Changes { changes, next: 6 }) = harness.changes("a/", 1) else {
        panic!("unexpected result")
    };
    assert_eq!(changes.iter().map(|change| change.version).collect::<Vec<_>>(), [1, 2, 4, 5]);
}

/// A watcher gets every version exactly once, however the responses are split, or learns that the changes were
/// compacted.
#[test]
fn watch_misses_no_changes() {
    let mut harness = Harness::new();
    let mut seen = Vec::new();
    let mut from = 1;
    for round in 0..300u32 {
        for key in 0..20u32 {
            let value = vec![0; (round * 7 + key * 97) as usize % 3000];
            harness.apply(&Command::Put {
                key: format!("k{}", key % 3).into(),
                value,
                expected: None,
                lease: 0,
            });
        }
        while round % 3 == 0
            && let Some(QueryResponse::Changes { changes, next }) = harness.changes("k1", from)
        {
            seen.extend(changes.iter().map(|change| change.version));
            from = next;
        }
    }
    // The last poll was in round 297. Each round has 20 versions, and `k1` is every third key of a round.
    let expected: Vec<u64> = (0..298 * 20).filter(|n| n % 20 % 3 == 1).map(|n| n + 1).collect();
    assert_eq!(seen, expected);
    let Some(QueryResponse::Compacted { first }) = harness.changes("k1", 1) else {
        panic!("unexpected result")
    };
    assert!(matches!(harness.changes("k1", first), Some(QueryResponse::Changes { .. })));
    assert!(
        matches!(harness.changes("none", first), Some(QueryResponse::Changes { changes, .. }) if changes.is_empty())
    );
}

/// Regression: other keys changed faster than the watch polled, and it was ended as compacted although it had missed
/// nothing.
#[test]
fn changes_to_other_keys_do_not_end_watch() {
    let mut harness = Harness::new();
    harness.put("quiet/a", 0);
    for number in 0..40_000u32 {
        let folder = ["busy", "quiet", "rest"][number as usize % 3];
        let name = number.wrapping_mul(0x9e37_79b9);
        harness.put(&format!("{folder}-{name:x}"), 0);
    }
    harness.put("quiet/b", 0);
    let mut restored = Harness::new();
    restored.core.restore(&mut harness.core.save()).unwrap();
    let mut from = 2;
    let mut versions = Vec::new();
    // Version 1 is `quiet/a`, 40,000 unrelated changes follow, and version 40,002 is `quiet/b`.
    while from != 40_003 {
        let Some(QueryResponse::Changes { changes, next }) = restored.changes("quiet/", from) else {
            panic!("{from}")
        };
        assert!(next > from);
        versions.extend(changes.iter().map(|change| change.version));
        from = next;
    }
    assert_eq!(versions, [40_002]);
    // Each of these watches would have matched a change that was dropped from the history.
    for (prefix, from) in [("quiet/", 1), ("quiet", 2), ("", 2)] {
        assert!(matches!(restored.changes(prefix, from), Some(QueryResponse::Compacted { .. })), "{prefix}");
    }
}

/// The summary of dropped changes may not distinguish a quiet prefix from its busy neighbours, so a watch must advance
/// before changes are dropped.
#[test]
fn few_large_changes_advance_idle_watch() {
    let mut harness = Harness::new();
    let put = Command::Put { key: b"busy".into(), value: vec![0; VALUE_BYTES_MAX], expected: None, lease: 0 };
    // The eleventh value brings the unread changes to a sixteenth of the history's capacity.
    (0..10).for_each(|_| _ = harness.apply(&put));
    assert_eq!(harness.changes("quiet/", 1), None);
    harness.apply(&put);
    assert_eq!(harness.changes("quiet/", 1), Some(QueryResponse::Changes { changes: vec![], next: 12 }));
}

/// Commands on leases, task groups and keys, with so few names that they often conflict.
fn commands() -> impl Strategy<Value = Command> {
    let name = prop_oneof!["[ab]", "jobs"];
    let holder = "[xyz]";
    let lease = 0..60u64;
    prop_oneof![
        (name.clone(), holder).prop_map(|(resource, holder)| Command::Grant {
            resource,
            holder,
            ttl_ms: 1000
        }),
        (name.clone(), 0..4u32, holder).prop_map(|(group, tasks, holder)| Command::Join {
            group,
            tasks,
            holder,
            ttl_ms: 1000
        }),
        proptest::collection::vec(lease.clone(), 0..4).prop_map(Command::Renew),
        lease.clone().prop_map(Command::Revoke),
        (name, 0..4u32, 0..60u64).prop_map(|(group, task, token)| Command::ReleaseTask {
            group,
            task,
            token
        }),
        proptest::collection::vec((lease.clone(), 0..2u64), 0..4).prop_map(Command::Expire),
        ("[kl][0-3]", lease).prop_map(|(key, lease)| Command::Put {
            key: key.into(),
            value: vec![],
            expected: None,
            lease
        }),
    ]
}

/// Numbers at the ends of their range, where sums overflow.
fn extreme() -> impl Strategy<Value = u64> {
    prop_oneof![0..3u64, Just(1 << 63), u64::MAX - 3..=u64::MAX, any::<u64>()]
}

fn extreme_members() -> impl Strategy<Value = Members> {
    let nodes = || proptest::collection::vec(extreme().prop_map(NodeId), 0..4);
    (extreme(), extreme(), nodes(), nodes()).prop_map(|(index, generation, voters, learners)| Members {
        position: Position::new(Index(index), Generation(generation)),
        directories: learners.iter().map(|node| (*node, index as u32)).collect(),
        voters,
        learners,
    })
}

fn extreme_commands() -> impl Strategy<Value = Command> {
    let partition = || prop_oneof![0..5u64, extreme()].prop_map(PartitionId);
    let node = || extreme().prop_map(NodeId);
    let extreme_u32 = || extreme().prop_map(|number| number as u32);
    let lease = || prop_oneof![1..20u64, extreme()];
    prop_oneof![
        (partition(), extreme_members())
            .prop_map(|(partition, members)| Command::ReportMembers(vec![(partition, members)])),
        (partition(), extreme_members(), prop::option::of(extreme())).prop_map(
            |(partition, members, replaces)| {
                let Members { position: based_on, voters, learners, .. } = members;
                Command::Plan(vec![PlannedChange {
                    partition,
                    based_on,
                    replaces,
                    voters,
                    learners,
                    reason: MoveReason::Load,
                }])
            }
        ),
        prop_oneof![
            node().prop_map(Command::NodeLeft),
            node().prop_map(Command::NodeJoined),
            (node(), any::<bool>()).prop_map(|(node, force)| Command::Remove { node, force }),
            (node(), [extreme(), extreme(), extreme()], any::<[bool; 2]>()).prop_map(
                |(node, numbers, [joined, is_admission])| {
                    let [incarnation, replaces, _] = numbers.map(tidelog_types::Incarnation);
                    let registration = Registration {
                        version: numbers[2],
                        address: "db:1".parse().unwrap(),
                        topology: Topology {
                            zone: "a".into(),
                            host: (numbers[0] % 2).to_string(),
                            shards: numbers[1] as u32,
                        },
                        key: None,
                    };
                    let directory_registration =
                        DirectoryRegistration { node, incarnation, joined, registration };
                    match is_admission {
                        true => Command::Admit {
                            registration: directory_registration,
                            replaces: Some(replaces).filter(|incarnation| incarnation.0 != 0),
                        },
                        false => Command::RegisterNodes(vec![directory_registration]),
                    }
                }
            ),
            (partition(), extreme()).prop_map(|confirmed_move| Command::ConfirmMoves(vec![confirmed_move]))
        ],
        (node(), any::<bool>()).prop_map(|(node, drained)| Command::Drain { node, drained }),
        prop_oneof![
            (node(), [extreme(), extreme(), extreme()], any::<(u8, bool)>()).prop_map(
                |(node, [total_bytes, size_bytes, moved_bytes], (used_percent, is_full))| {
                    let usage = DiskUsage { total_bytes, size_bytes, used_percent, is_full };
                    Command::ReportDisk {
                        node,
                        report: DiskReport {
                            usage,
                            included_moves: MovedBytes { added: moved_bytes, removed: moved_bytes },
                        },
                    }
                }
            ),
            (partition(), extreme()).prop_map(|size| Command::ReportSizes(vec![size])),
            (partition(), node()).prop_map(|leader| Command::SetPreferredLeaders(vec![leader])),
            prop::collection::vec(node(), 0..3).prop_map(Command::CountAbsences),
            (partition(), extreme(), node()).prop_map(|(partition, request_number, node)| {
                Command::RejectMove { partition, request_number, node }
            }),
            (node(), extreme()).prop_map(|(node, millis)| Command::SetMaintenance {
                nodes: vec![node],
                duration_ms: millis
            }),
            (prop::option::of(extreme()), any::<Option<u8>>()).prop_map(
                |(rereplicate_after_ms, disk_high_percent)| Command::SetClusterSettings {
                    rereplicate_after_ms,
                    disk_high_percent
                }
            ),
        ],
        partition().prop_map(Command::CancelMove),
        (partition(), node(), node()).prop_map(|(partition, from, to)| Command::Move { partition, from, to }),
        (prop::option::of(extreme()), lease()).prop_map(|(expected, lease)| Command::Put {
            key: vec![1],
            value: vec![],
            expected,
            lease
        }),
        prop::option::of(extreme()).prop_map(|expected| Command::Delete { key: vec![1], expected }),
        extreme_u32().prop_map(|millis| Command::Grant {
            resource: "a".into(),
            holder: "b".into(),
            ttl_ms: millis
        }),
        (extreme_u32(), 1000..3000u32).prop_map(|(tasks, millis)| Command::Join {
            group: "a".into(),
            tasks,
            holder: "b".into(),
            ttl_ms: millis
        }),
        proptest::collection::vec(lease(), 0..3).prop_map(Command::Renew),
        lease().prop_map(Command::Revoke),
        (extreme_u32(), lease()).prop_map(|(task, token)| Command::ReleaseTask {
            group: "a".into(),
            task,
            token
        }),
        (lease(), extreme()).prop_map(|lease| Command::Expire(vec![lease])),
        (extreme_u32(), extreme(), prop::option::of(lease())).prop_map(|(task, token, assignee)| {
            Command::Assign(vec![Assignment { group: "a".into(), task, token, assignee }])
        }),
    ]
}

/// Commands for only a few logs, so that they often conflict.
fn log_commands() -> impl Strategy<Value = Command> {
    let log_id = || (0..3u128).prop_map(LogId);
    let placement_nodes = || (1..=3).map(|node| (NodeId(node), PlacementNode { is_up: node > 1 })).collect();
    let spec = || {
        (prop_oneof![4 => 0..7u32, 1 => Just(u32::MAX)], prop::option::of(0..5u32))
            .prop_map(|(partitions, replicas)| LogSpec { partitions, replicas, ..LogSpec::default() })
    };
    let partition = prop_oneof![0..4u64, 65_536..65_542u64].prop_map(PartitionId);
    prop_oneof![
        any::<u64>().prop_map(Command::SeedPartitionIds),
        (log_id(), "[ab]", spec()).prop_map(move |(log, name, spec)| Command::CreateLog {
            log,
            name,
            spec,
            placement_nodes: placement_nodes()
        }),
        (log_id(), spec(), any::<bool>()).prop_map(move |(log, spec, force)| Command::GrowLog {
            force,
            log,
            expected: None,
            spec,
            placement_nodes: placement_nodes(),
            cursors: [("a".parse().unwrap(), 5)].into()
        }),
        (log_id(), any::<bool>()).prop_map(|(log, force)| Command::DeleteLog { log, force }),
        (partition, prop_oneof![0..6u64, extreme()], prop::bool::weighted(0.3)).prop_map(
            |(id, version, deleted)| {
                Command::ReportCommittedState(vec![(
                    id,
                    DesiredState { version, deleted, ..DesiredState::default() },
                )])
            }
        ),
    ]
}

/// Payloads of log entries. A short list of small bytes often decodes as a command, including kinds that the strategies
/// above do not generate.
fn payloads() -> impl Strategy<Value = Vec<u8>> {
    let valid =
        || prop_oneof![commands(), extreme_commands(), log_commands()].prop_map(|command| command.encode());
    let corrupted =
        (valid(), any::<prop::sample::Index>(), any::<u8>()).prop_map(|(mut bytes, index, byte)| {
            *index.get_mut(&mut bytes) = byte;
            bytes
        });
    let short = (0..32u8, proptest::collection::vec(0..3u8, 0..6))
        .prop_map(|(kind, fields)| [vec![kind], fields].concat());
    prop_oneof![3 => valid(), 1 => corrupted, 1 => short]
}

fn extreme_queries() -> impl Strategy<Value = Query> {
    prop_oneof![
        extreme().prop_map(|first| Query::Partitions(PartitionId(first))),
        extreme().prop_map(|first| Query::Nodes(NodeId(first))),
        extreme().prop_map(|from| Query::Changes { prefix: vec![], from }),
        extreme().prop_map(|from| Query::Changes { prefix: vec![1], from }),
        extreme().prop_map(Query::Leases),
        prop_oneof![Just(Query::FullNodes), Just(Query::Logs { after: None }), "[ab]".prop_map(Query::Log)],
        extreme().prop_map(|task| Query::Resource(format!("a#{task}"))),
        extreme().prop_map(|seen_version| Query::Group { name: "a".into(), seen_version }),
    ]
}

proptest! {
    /// No number in a command or a query crashes a node.
    #[test]
    fn extreme_numbers_do_not_panic(
        steps in proptest::collection::vec((extreme_commands(), extreme_queries()), 1..40),
    ) {
        let mut harness = Harness::new();
        for (command, query) in steps {
            harness.apply(&command);
            harness.core.query(&query);
            harness.core.assignments();
        }
    }

    /// Runs valid and corrupt commands and queries of every kind, with leader changes and recoveries. A node that
    /// occasionally restarts from a snapshot has the same outcomes and responses as a node that never restarts.
    #[test]
    fn restart_from_snapshot_does_not_change_results(
        steps in proptest::collection::vec((payloads(), extreme_queries(), 0..16u8), 1..80),
    ) {
        let mut uninterrupted = core();
        let mut restarted = core();
        let mut position = Position::new(Index(0), Generation(1));
        for (payload, query, event) in steps {
            position.index = position.index.next();
            // `event` selects what happens in this step: 0 is a recovery, 1 a leader change, 2 an assignment of tasks,
            // and 12 or more a restart.
            position.generation.0 += match event { 0 => RECOVERY_GENERATIONS, 1 => 1, _ => 0 };
            let payload = if event == 2 { Command::Assign(uninterrupted.assignments()).encode() } else { payload };
            if event >= 12 {
                restarted = restored(&restarted);
            }
            let outcome = uninterrupted.apply(position, &payload);
            let mut result = Vec::new();
            outcome.encode(&mut result);
            prop_assert!(result.len() <= RESPONSE_BYTES_MAX);
            prop_assert_eq!(Outcome::decode(&result), Some(restarted.apply(position, &payload)));
            let response = uninterrupted.query(&query).map(|response| response.encode());
            prop_assert_eq!(response.and_then(|response| QueryResponse::decode(&response)), restarted.query(&query));
            prop_assert_eq!(&uninterrupted, &restarted);
            if let Some(command) = Command::decode(&payload) {
                prop_assert_eq!(Command::decode(&command.encode()), Some(command));
            }
        }
    }

    /// The catalog and the partition table agree after any commands.
    #[test]
    fn catalog_pending_counts_match_partition_table(commands in proptest::collection::vec(log_commands(), 1..40)) {
        let mut harness = Harness::new();
        for command in commands {
            harness.apply(&command);
            let map = harness.core.map();
            for log in map.logs() {
                let entries = || log.partitions.iter().filter_map(|id| map.entry(id));
                prop_assert_eq!(entries().filter(|entry| entry.pending).count(), log.pending as usize);
                let has_all_partitions = entries().count() == log.partitions.len() as usize;
                let is_consistent = if log.state == LogState::Deleting { log.pending > 0 } else { has_all_partitions };
                prop_assert!(is_consistent);
            }
            for (id, entry) in map.entries() {
                prop_assert_eq!(map.log(entry.log).and_then(|log| log.partitions.get(entry.number)), Some(id));
            }
        }
    }

    /// Arbitrary bytes in the core's log cannot crash a node, or change anything without a command.
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
        let mut core = core();
        let core_before = core.clone();
        let outcome = core.apply(Position::new(Index(1), Generation(1)), &bytes);
        if matches!(outcome, Outcome::Rejected(_)) {
            prop_assert_eq!(&core, &core_before);
        }
        let core_before = core.clone();
        prop_assert!(core.restore(&mut &bytes[..]).is_ok() || core == core_before);
    }

    /// After any commands, each resource has one holder at a time, the next holder has a higher token, and an ended
    /// lease leaves nothing behind.
    #[test]
    fn resources_have_one_holder_at_a_time(steps in proptest::collection::vec((commands(), any::<bool>()), 0..80)) {
        let mut harness = Harness::new();
        let mut tokens: BTreeMap<ResourceId, u64> = BTreeMap::new();
        for (command, assign_tasks) in steps {
            harness.apply(&command);
            if assign_tasks {
                harness.apply(&Command::Assign(harness.core.assignments()));
            }
            let Core { keys, leases, .. } = &harness.core;
            let is_live_or_none = |lease: u64| lease == 0 || leases.leases.get(&lease.to_be_bytes()).is_some();
            let text = |name| str::from_utf8(name).unwrap();
            // The id, the holder's lease and the fencing token of each resource and task.
            let mut holdings: Vec<(ResourceId, u64, u64)> =
                leases.resources.iter_from(b"")
                    .map(|(name, resource)| (resource_id(text(name)), resource.lease, resource.lease)).collect();
            for (name, group) in leases.groups.iter_from(b"") {
                holdings.extend((0..).zip(&group.tasks).map(|(n, task)| (task_id(text(name), n), task.lease, task.token)));
                prop_assert!(group.members.iter().all(|member| is_live_or_none(*member)));
                prop_assert!(group.tasks.iter().all(|task| task.lease == 0 || group.members.contains(&task.lease)));
            }
            for (id, lease, token) in holdings {
                prop_assert!(is_live_or_none(lease));
                let newest = leases.granted.newest(id);
                let previous_token = tokens.insert(id, newest).unwrap_or(0);
                prop_assert!(newest >= previous_token && (lease == 0 || token == newest));
            }
            prop_assert!(leases.lease_count == leases.iter_after(0).count() as u64);
            for (key, value) in keys.values.iter_from(b"") {
                let lease = leases.leases.get(&value.lease.to_be_bytes());
                prop_assert!(value.lease == 0 || lease.is_some_and(|lease| lease.keys.contains(key)));
            }
            for (_, lease) in leases.iter_after(0) {
                prop_assert!(lease.keys.iter().all(|key| keys.values.get(key).is_some()));
            }
            prop_assert_eq!(&restored(&harness.core), &harness.core);
        }
    }
}
