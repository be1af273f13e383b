mod watches;

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, LogId, PartitionId, ResourceId};

fn core() -> Core {
    Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 4], 3)
}

/// Returns the state that a snapshot of `saved` restores.
fn restored(saved: &Core) -> Core {
    let mut core = core();
    core.restore(&mut saved.save()).unwrap();
    core
}

/// The state, and the index of its last entry.
struct Log(Core, u64);

impl Log {
    fn new() -> Log {
        Log(core(), 0)
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.1 += 1;
        self.0.apply(Position::new(Index(self.1), Generation(1)), &command.encode())
    }

    fn grant(&mut self, resource: &str, holder: &str) -> Outcome {
        self.apply(&Command::Grant { resource: resource.into(), holder: holder.into(), time_ms: 5000 })
    }

    fn put(&mut self, key: &str, lease: u64) -> Outcome {
        self.apply(&Command::Put { key: key.into(), value: b"1".to_vec(), expected: None, lease })
    }

    fn changes(&self, prefix: &str, from: u64) -> Option<Answer> {
        self.0.answer(&Query::Changes { prefix: prefix.into(), from })
    }
}

#[test]
fn a_saved_state_comes_back() {
    let mut changed = Log::new();
    let zone = register::tests::in_zone(changed.0.map(), NodeId(2), "rack 7");
    assert!(matches!(changed.apply(&zone), Outcome::Done { version: 1 }));
    for number in 0..300u64 {
        let put = Command::Put {
            key: number.to_be_bytes().to_vec(),
            value: vec![7; 50],
            expected: Some(0),
            lease: 0,
        };
        assert_eq!(changed.apply(&put), Outcome::Done { version: number + 1 });
        assert!(matches!(changed.grant(&format!("resource {number}"), "a"), Outcome::Granted { .. }));
    }
    changed.apply(&Command::Join { group: "jobs".into(), tasks: 4, holder: "a".into(), time_ms: 5000 });
    changed.apply(&Command::Assign(changed.0.assignments()));
    let mut create = Command::create_log(LogId(1), "a", LogSpec { partitions: 300, ..LogSpec::default() });
    create.sites_mut().unwrap().insert(NodeId(1), PlacementNode { is_up: true });
    assert!(matches!(changed.apply(&create), Outcome::Log(_)));
    let mut saved = changed.0.save();
    let then = changed.0.clone();
    changed.apply(&Command::Delete { key: vec![0; 8], expected: Some(1) });
    let mut restored = core();
    restored.restore(&mut saved).unwrap();
    assert_eq!(restored, then, "commands after the snapshot began are not in it");
    restored.restore(&mut changed.0.save()).unwrap();
    assert_eq!(restored, changed.0);
}

#[test]
fn nodes_with_full_disks_are_known() {
    let mut log = Log::new();
    let full = |log: &Log| log.0.answer(&Query::FullNodes);
    let report = |is_full| DiskReport {
        usage: DiskUsage { is_full, ..DiskUsage::default() },
        ..DiskReport::default()
    };
    log.apply(&Command::ReportDisk { node: NodeId(2), report: report(true) });
    assert_eq!(restored(&log.0), log.0);
    assert_eq!(full(&log), Some(Answer::FullNodes(vec![NodeId(2)])));
    log.apply(&Command::ReportDisk { node: NodeId(2), report: report(false) });
    assert_eq!(full(&log), Some(Answer::FullNodes(vec![])));
}

#[test]
fn a_resource_has_one_holder_and_rising_tokens() {
    let mut log = Log::new();
    let Outcome::Granted { lease: first, resource } = log.grant("disk", "a") else { panic!() };
    assert_eq!(log.grant("disk", "b"), Outcome::Held { holder: "a".into() });
    assert_eq!(log.grant("disk", "a"), Outcome::Granted { lease: first, resource }, "it asks again");
    assert_eq!(log.0.leases().next(), Some((first, 1, 5000)), "and is there");
    log.apply(&Command::Expire(vec![(first, 0)]));
    assert_eq!(log.grant("disk", "b"), Outcome::Held { holder: "a".into() }, "it was kept since");
    log.apply(&Command::Expire(vec![(first, 1)]));
    assert_eq!(log.apply(&Command::Keep(vec![first])), Outcome::Lost(vec![first]));
    let Outcome::Granted { lease: second, resource: same } = log.grant("disk", "b") else { panic!() };
    assert!(second > first && same == resource && log.0.granted().newest(resource) == second);
    assert_eq!(log.0.granted().newest(resource_id("other")), 0);
    for number in ["17", "+17", "", "007"] {
        assert!(matches!(log.grant(number, "b"), Outcome::Refused(why) if why.contains("is no number")));
    }
}

/// The core is recovered without the end of its log. A resource that was first granted there gets its old number again,
/// and a higher token, so partitions refuse the earlier holder.
#[test]
fn a_resource_that_the_core_has_lost_has_its_number_and_a_higher_token() {
    let mut log = Log(core(), 1000);
    let Outcome::Granted { lease: before, resource } = log.grant("disk", "a") else { panic!() };
    let mut recovered = Log(core(), 0);
    let mut grant = |resource: &str| {
        recovered.1 += 1;
        let at = Position::new(Index(recovered.1), Generation(1 + (1 << 16)));
        let grant = Command::Grant { resource: resource.into(), holder: "b".into(), time_ms: 5000 };
        match recovered.0.apply(at, &grant.encode()) {
            Outcome::Granted { lease, resource } => (lease, resource),
            other => panic!("{other:?}"),
        }
    };
    let (_, other) = grant("printer");
    let (after, same) = grant("disk");
    assert!(after > before && same == resource && other != resource, "{after} {before}");
}

/// The core is recovered without the end of its log, in which leases passed to new holders. The earlier holders used to
/// continue, with tokens that partitions refuse.
#[test]
fn leases_from_before_a_recovery_are_over() {
    let (mut core, mut index) = (core(), 0);
    let mut apply = |generation, command: Command| {
        index += 1;
        let outcome = core.apply(Position::new(Index(index), Generation(generation)), &command.encode());
        (outcome, core.clone())
    };
    let grant =
        |holder: &str| Command::Grant { resource: "disk".into(), holder: holder.into(), time_ms: 5000 };
    let join =
        |holder: &str| Command::Join { group: "jobs".into(), tasks: 2, holder: holder.into(), time_ms: 5000 };
    let Outcome::Granted { lease: disk, .. } = apply(1, grant("a")).0 else { panic!() };
    let Outcome::Granted { lease: part, .. } = apply(1, join("a")).0 else { panic!() };
    let (_, before) = apply(1, Command::Keep(vec![disk, part]));
    apply(1, Command::Assign(before.assignments()));

    let after = 1 + (1 << 16);
    let (lost, core) = apply(after, Command::Keep(vec![disk, part]));
    assert_eq!(lost, Outcome::Lost(vec![disk, part]), "the holder hears it");
    assert!(core.granted().since() > part && core.assignments().is_empty());
    assert_eq!(apply(after, grant("b")).0, Outcome::Held { holder: "a".into() }, "its clock may still run");
    let (again, _) = apply(after, grant("a"));
    assert!(matches!(again, Outcome::Granted { lease, .. } if lease > core.granted().since()), "{again:?}");
    // Others get its tasks when its lease has timed out.
    let Outcome::Granted { lease: other, .. } = apply(after, join("b")).0 else { panic!() };
    let (_, core) = apply(after, Command::Expire(vec![(part, 1)]));
    assert!(core.assignments().iter().all(|decided| decided.to == Some(other)));
    assert_eq!(core.assignments().len(), 2);
    assert_eq!(restored(&core), core);
}

#[test]
fn the_seconds_of_all_leaders_add_up() {
    let mut log = Log::new();
    let Outcome::Granted { lease, .. } = log.grant("disk", "a") else { panic!() };
    let tick = |log: &mut Log, generation| {
        log.1 += 1;
        log.0.apply(Position::new(Index(log.1), Generation(generation)), &Command::Tick.encode());
        log.0.overdue(Generation(generation)).next()
    };
    assert_eq!([1; 3].map(|generation| tick(&mut log, generation)), [None; 3]);
    log.apply(&Command::Keep(vec![lease]));
    assert_eq!(
        [1, 1, 2, 3, 4].map(|generation| tick(&mut log, generation)),
        [None; 5],
        "four seconds are certain"
    );
    assert_eq!(tick(&mut log, 5), Some((lease, 1)));
    // The lease may have been renewed in the lost end of the log.
    let recovered = 5 + (1 << 16);
    assert_eq!(log.0.overdue(Generation(recovered)).next(), None);
    assert_eq!([recovered; 5].map(|generation| tick(&mut log, generation)), [None; 5]);
    assert_eq!(tick(&mut log, recovered), Some((lease, 1)));
}

/// Versions that the core has lost are not reused. A client that saw one gets a conflict, and a watcher is told to read
/// the keys again.
#[test]
fn versions_that_the_core_has_lost_are_not_given_again() {
    let mut core = core();
    let mut put = |generation, value: &str, expected| {
        let at = Position::new(Index(1), Generation(generation));
        let value = value.as_bytes().to_vec();
        (
            core.apply(at, &Command::Put { key: b"k".to_vec(), value, expected, lease: 0 }.encode()),
            core.clone(),
        )
    };
    assert_eq!(put(1, "zero", None).0, Outcome::Done { version: 1 });
    // Versions 2 to 4 are lost.
    let (outcome, after) = put(1 + (1 << 16), "a", Some(1));
    let Outcome::Done { version } = outcome else { panic!("{outcome:?}") };
    assert!(version > 1 << 40 && after.map().version() > 1 << 40);
    put(1 + (1 << 16), "b", Some(version));
    assert_eq!(put(1 + (1 << 16), "late", Some(4)).0, Outcome::Conflict { version: version + 1 });
    let (_, core) = put(1 + (1 << 16), "c", None);
    let watch = |from| core.answer(&Query::Changes { prefix: vec![], from });
    assert_eq!(watch(5), Some(Answer::Compacted { first: version }));
    assert!(matches!(watch(version), Some(Answer::Changes { changes, .. }) if changes.len() == 3));
}

/// Regression: names that were used once filled the table for ever.
#[test]
#[ignore = "it takes long: `.ci/long` runs it"]
fn free_resources_are_forgotten_when_there_is_no_room() {
    let mut log = Log::new();
    let Outcome::Granted { lease: kept, resource } = log.grant("kept", "a") else { panic!("not granted") };
    let mut last = 0;
    for round in 0..3 * RESOURCES_MAX / u64::from(TASKS_MAX) {
        let (group, holder) = (format!("mistyped {round}"), "a".to_owned());
        let joined = log.apply(&Command::Join { group, tasks: TASKS_MAX, holder, time_ms: 5000 });
        let Outcome::Granted { lease, .. } = joined else { panic!("{joined:?}") };
        log.apply(&Command::Assign(log.0.assignments()));
        log.apply(&Command::Revoke(lease));
        let Outcome::Granted { lease, .. } = log.grant("once", "b") else { panic!("not granted") };
        assert!(lease > last, "tokens rise, also when the name was forgotten");
        last = lease;
        log.apply(&Command::Revoke(lease));
    }
    assert_eq!(log.0.granted().newest(resource), kept, "what is held is not forgotten");
    assert!(log.0.granted().newest(task_id("mistyped 0", 7)) == 0 && log.0.granted().last() > kept);
    assert_eq!(restored(&log.0), log.0);

    // A held resource is never evicted for a new name.
    let mut held = 0;
    let refused = loop {
        match log.grant(&format!("held {held}"), "a") {
            Outcome::Granted { .. } => held += 1,
            other => break other,
        }
    };
    let full = matches!(&refused, Outcome::Refused(why) if why.contains("wait until some are free"));
    assert!(full || matches!(&refused, Outcome::Refused(why) if why.contains("leases")), "{refused:?}");
    assert!(held + 8 > LEASES_MAX, "{held}");
}

/// The tasks of this group had the last 1,024 numbers, and counting them overflowed on every node.
#[test]
fn no_name_of_a_group_overflows_the_numbers_of_its_tasks() {
    let (mut log, name) = (Log::new(), "jobs065-OqDsqVvp");
    let Outcome::Granted { lease, resource } = log.grant(name, "a") else { panic!() };
    let join = Command::Join { group: name.into(), tasks: TASKS_MAX, holder: "a".into(), time_ms: 5000 };
    assert!(matches!(log.apply(&join), Outcome::Granted { .. }), "a group may have the name of a resource");
    log.apply(&Command::Assign(log.0.assignments()));
    assert!((0..TASKS_MAX).all(|task| log.0.granted().newest(task_id(name, task)) == log.1));
    assert_eq!(log.0.granted().newest(resource), lease);
    let last = log.0.answer(&Query::Resource(format!("{name}#1023")));
    assert_eq!(last, Some(Answer::Resource { number: Some(task_id(name, 1023)), lease: lease + 1 }));
}

/// One more name made the core forget 32,768 others in one command, and every node stood still for half a second.
#[test]
fn a_new_name_takes_the_place_of_the_one_that_was_free_for_longest() {
    let mut log = Log::new();
    let use_once = |log: &mut Log, name: &str| {
        let Outcome::Granted { lease, .. } = log.grant(name, "a") else { panic!("not granted") };
        log.apply(&Command::Revoke(lease));
    };
    (0..RESOURCES_MAX).for_each(|number| use_once(&mut log, &format!("job-{number}")));
    let forgotten = |log: &Log| -> Vec<u64> {
        (0..RESOURCES_MAX)
            .filter(|number| log.0.leases.resources.get(format!("job-{number}").as_bytes()).is_none())
            .collect()
    };
    use_once(&mut log, "job-0");
    use_once(&mut log, "one more");
    assert_eq!(forgotten(&log), [1]);
    log.apply(&Command::Join { group: "jobs".into(), tasks: 3, holder: "a".into(), time_ms: 5000 });
    assert_eq!(forgotten(&log), [1, 2, 3, 4]);
    assert_eq!(log.0.granted().newest(resource_id("job-4")), 0);
}

#[test]
fn long_lists_are_not_carried_out_at_once() {
    let mut log = Log::new();
    let leases: Vec<u64> = (0..ITEMS_MAX + 3)
        .map(|number| match log.grant(&format!("r{number}"), "a") {
            Outcome::Granted { lease, .. } => lease,
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(
        matches!(log.apply(&Command::Keep(leases.clone())), Outcome::Refused(why) if why.contains("at most 1024"))
    );
    for lease in &leases[ITEMS_MAX..] {
        (0..ATTACHED_MAX / 2).for_each(|key| _ = log.put(&format!("{lease}/{key}"), *lease));
    }
    let mut left_by_expiry = || {
        log.apply(&Command::Expire(log.0.leases().map(|lease| (lease.0, 0)).collect()));
        log.0.leases().count()
    };
    assert_eq!(
        [(); 3].map(|()| left_by_expiry()),
        [3, 1, 0],
        "first the list is too long, then there are too many keys"
    );
}

#[test]
fn keys_go_with_their_lease_in_one_change() {
    let mut log = Log::new();
    let Outcome::Granted { lease, .. } = log.grant("disk", "a") else { panic!() };
    for key in ["a/1", "a/2", "b"] {
        assert!(matches!(log.put(key, lease), Outcome::Done { .. }));
    }
    assert_eq!(log.put("a/2", 0), Outcome::Done { version: 4 }, "it stays now");
    assert!(matches!(log.put("c", lease + 1), Outcome::Refused(why) if why.contains("no lease")));
    assert_eq!(log.changes("a/", 5), None, "nothing yet");
    log.apply(&Command::Revoke(lease));
    let Some(Answer::Changes { changes, next: 6 }) = log.changes("", 5) else { panic!() };
    let gone = |key: &str| Change { version: 5, key: key.into(), value: None };
    assert_eq!(changes, [gone("a/1"), gone("b")]);
    assert!(
        matches!(log.0.answer(&Query::Get(b"a/2".to_vec())), Some(Answer::Keys { keys, .. }) if keys.len() == 1)
    );
    let Some(Answer::Changes { changes, next: 6 }) = log.changes("a/", 1) else { panic!() };
    assert_eq!(changes.iter().map(|change| change.version).collect::<Vec<_>>(), [1, 2, 4, 5]);
}

/// A watcher gets every version once, in answers of any length, or is told that the changes were compacted.
#[test]
fn a_watch_misses_nothing() {
    let mut log = Log::new();
    let mut seen = Vec::new();
    let mut from = 1;
    for round in 0..300u32 {
        for key in 0..20u32 {
            let value = vec![0; (round * 7 + key * 97) as usize % 3000];
            log.apply(&Command::Put { key: format!("k{}", key % 3).into(), value, expected: None, lease: 0 });
        }
        while round % 3 == 0
            && let Some(Answer::Changes { changes, next }) = log.changes("k1", from)
        {
            seen.extend(changes.iter().map(|change| change.version));
            from = next;
        }
    }
    let expected: Vec<u64> = (0..298 * 20).filter(|n| n % 20 % 3 == 1).map(|n| n + 1).collect();
    assert_eq!(seen, expected);
    let Some(Answer::Compacted { first }) = log.changes("k1", 1) else { panic!() };
    assert!(matches!(log.changes("k1", first), Some(Answer::Changes { .. })));
    assert!(
        matches!(log.changes("none", first), Some(Answer::Changes { changes, .. }) if changes.is_empty())
    );
}

/// Regression: other keys changed faster than the watch asked, and it was ended as compacted though it had missed
/// nothing.
#[test]
fn changes_of_other_keys_do_not_end_a_watch() {
    let mut log = Log::new();
    log.put("quiet/a", 0);
    for number in 0..40_000u32 {
        let (folder, name) =
            (["busy", "quiet", "rest"][number as usize % 3], number.wrapping_mul(0x9e37_79b9));
        log.put(&format!("{folder}-{name:x}"), 0);
    }
    log.put("quiet/b", 0);
    let mut restored = Log::new();
    restored.0.restore(&mut log.0.save()).unwrap();
    let (mut from, mut versions) = (2, Vec::new());
    while from != 40_003 {
        let Some(Answer::Changes { changes, next }) = restored.changes("quiet/", from) else {
            panic!("{from}")
        };
        assert!(next > from);
        versions.extend(changes.iter().map(|change| change.version));
        from = next;
    }
    assert_eq!(versions, [40_002]);
    for (prefix, from) in [("quiet/", 1), ("quiet", 2), ("", 2)] {
        assert!(matches!(restored.changes(prefix, from), Some(Answer::Compacted { .. })), "{prefix}");
    }
}

/// The summary may not distinguish a quiet prefix from its busy neighbours, so a watch advances before changes are
/// dropped.
#[test]
fn a_watch_is_moved_on_by_few_large_changes() {
    let mut log = Log::new();
    let put = Command::Put { key: b"busy".into(), value: vec![0; VALUE_BYTES_MAX], expected: None, lease: 0 };
    (0..10).for_each(|_| _ = log.apply(&put));
    assert_eq!(log.changes("quiet/", 1), None);
    log.apply(&put);
    assert_eq!(log.changes("quiet/", 1), Some(Answer::Changes { changes: vec![], next: 12 }));
}

fn commands() -> impl Strategy<Value = Command> {
    let name = prop_oneof!["[ab]", "jobs"];
    let holder = "[xyz]";
    let lease = 0..60u64;
    prop_oneof![
        (name.clone(), holder).prop_map(|(resource, holder)| Command::Grant {
            resource,
            holder,
            time_ms: 1000
        }),
        (name.clone(), 0..4u32, holder).prop_map(|(group, tasks, holder)| Command::Join {
            group,
            tasks,
            holder,
            time_ms: 1000
        }),
        proptest::collection::vec(lease.clone(), 0..4).prop_map(Command::Keep),
        lease.clone().prop_map(Command::Revoke),
        (name, 0..4u32, 0..60u64).prop_map(|(group, task, token)| Command::GiveBack { group, task, token }),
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
        at: Position::new(Index(index), Generation(generation)),
        directories: learners.iter().map(|node| (*node, index as u32)).collect(),
        voters,
        learners,
    })
}

fn extreme_commands() -> impl Strategy<Value = Command> {
    let partition = || prop_oneof![0..5u64, extreme()].prop_map(PartitionId);
    let node = || extreme().prop_map(NodeId);
    let short = || extreme().prop_map(|number| number as u32);
    let lease = || prop_oneof![1..20u64, extreme()];
    prop_oneof![
        (partition(), extreme_members())
            .prop_map(|(partition, members)| Command::Report(vec![(partition, members)])),
        (partition(), extreme_members(), prop::option::of(extreme())).prop_map(
            |(partition, members, replaces)| {
                let Members { at: after, voters, learners, .. } = members;
                Command::Plan(vec![PlannedChange {
                    partition,
                    after,
                    replaces,
                    voters,
                    learners,
                    reason: Reason::Load,
                }])
            }
        ),
        prop_oneof![
            node().prop_map(Command::Left),
            node().prop_map(Command::Joined),
            (node(), any::<bool>()).prop_map(|(node, force)| Command::Remove { node, force }),
            (node(), [extreme(), extreme(), extreme()], any::<[bool; 2]>()).prop_map(
                |(node, numbers, [joined, admits])| {
                    let [incarnation, replaces, _] = numbers.map(tidelog_types::Incarnation);
                    let statement = Statement {
                        number: numbers[2],
                        address: "db:1".parse().unwrap(),
                        site: Site {
                            zone: "a".into(),
                            host: (numbers[0] % 2).to_string(),
                            shards: numbers[1] as u32,
                        },
                        key: None,
                    };
                    let stated = DirectoryStatement { node, incarnation, joined, statement };
                    match admits {
                        true => Command::Admit { stated, replaces: Some(replaces).filter(|it| it.0 != 0) },
                        false => Command::Record(vec![stated]),
                    }
                }
            ),
            (partition(), extreme()).prop_map(|order| Command::Confirm(vec![order]))
        ],
        (node(), any::<bool>()).prop_map(|(node, drained)| Command::Drain { node, drained }),
        prop_oneof![
            (node(), [extreme(), extreme(), extreme()], any::<(u8, bool)>()).prop_map(
                |(node, [total_bytes, size_bytes, gained], (used_percent, is_full))| {
                    let usage = DiskUsage { total_bytes, size_bytes, used_percent, is_full };
                    Command::ReportDisk {
                        node,
                        report: DiskReport { usage, includes: MovedBytes { gained, lost: gained } },
                    }
                }
            ),
            (partition(), extreme()).prop_map(|size| Command::ReportSizes(vec![size])),
            (partition(), node()).prop_map(|leader| Command::Prefer(vec![leader])),
            prop::collection::vec(node(), 0..3).prop_map(Command::Absent),
            (partition(), extreme(), node()).prop_map(|(partition, order, node)| Command::Refuse {
                partition,
                order,
                node
            }),
            (node(), extreme()).prop_map(|(node, time_ms)| Command::Maintain { nodes: vec![node], time_ms }),
            (prop::option::of(extreme()), any::<Option<u8>>()).prop_map(
                |(heal_after_ms, disk_high_percent)| Command::Set { heal_after_ms, disk_high_percent }
            ),
        ],
        partition().prop_map(Command::Cancel),
        (partition(), node(), node()).prop_map(|(partition, from, to)| Command::Move { partition, from, to }),
        (prop::option::of(extreme()), lease()).prop_map(|(expected, lease)| Command::Put {
            key: vec![1],
            value: vec![],
            expected,
            lease
        }),
        prop::option::of(extreme()).prop_map(|expected| Command::Delete { key: vec![1], expected }),
        short().prop_map(|time_ms| Command::Grant { resource: "a".into(), holder: "b".into(), time_ms }),
        (short(), 1000..3000u32).prop_map(|(tasks, time_ms)| Command::Join {
            group: "a".into(),
            tasks,
            holder: "b".into(),
            time_ms
        }),
        proptest::collection::vec(lease(), 0..3).prop_map(Command::Keep),
        lease().prop_map(Command::Revoke),
        (short(), lease()).prop_map(|(task, token)| Command::GiveBack { group: "a".into(), task, token }),
        (lease(), extreme()).prop_map(|lease| Command::Expire(vec![lease])),
        (short(), extreme(), prop::option::of(lease())).prop_map(|(task, token, to)| {
            Command::Assign(vec![Assignment { group: "a".into(), task, token, to }])
        }),
    ]
}

/// Commands for a few logs, which often meet each other.
fn log_commands() -> impl Strategy<Value = Command> {
    let log = || (0..3u128).prop_map(LogId);
    let sites = || (1..=3).map(|node| (NodeId(node), PlacementNode { is_up: node > 1 })).collect();
    let spec = || {
        (prop_oneof![4 => 0..7u32, 1 => Just(u32::MAX)], prop::option::of(0..5u32))
            .prop_map(|(partitions, replicas)| LogSpec { partitions, replicas, ..LogSpec::default() })
    };
    let partition = prop_oneof![0..4u64, 65_536..65_542u64].prop_map(PartitionId);
    prop_oneof![
        any::<u64>().prop_map(Command::Draw),
        (log(), "[ab]", spec()).prop_map(move |(log, name, spec)| Command::CreateLog {
            log,
            name,
            spec,
            sites: sites()
        }),
        (log(), spec()).prop_map(move |(log, spec)| Command::GrowLog {
            log,
            expected: None,
            spec,
            sites: sites(),
            cursors: [("a".parse().unwrap(), 5)].into()
        }),
        (log(), any::<bool>()).prop_map(|(log, force)| Command::DeleteLog { log, force }),
        (partition, prop_oneof![0..6u64, extreme()], prop::bool::weighted(0.3)).prop_map(
            |(id, version, deleted)| {
                Command::Attained(vec![(id, Goal { version, deleted, ..Goal::default() })])
            }
        ),
    ]
}

/// Payloads of entries. A short list of small bytes is often a command, also of a kind that the lists above lack.
fn payloads() -> impl Strategy<Value = Vec<u8>> {
    let sound =
        || prop_oneof![commands(), extreme_commands(), log_commands()].prop_map(|command| command.encode());
    let changed = (sound(), any::<prop::sample::Index>(), any::<u8>()).prop_map(|(mut bytes, at, byte)| {
        *at.get_mut(&mut bytes) = byte;
        bytes
    });
    let short = (0..32u8, proptest::collection::vec(0..3u8, 0..6))
        .prop_map(|(kind, rest)| [vec![kind], rest].concat());
    prop_oneof![3 => sound(), 1 => changed, 1 => short]
}

fn extreme_queries() -> impl Strategy<Value = Query> {
    prop_oneof![
        extreme().prop_map(|first| Query::Partitions(PartitionId(first))),
        extreme().prop_map(|first| Query::Nodes(NodeId(first))),
        extreme().prop_map(|from| Query::Changes { prefix: vec![], from }),
        extreme().prop_map(|from| Query::Changes { prefix: vec![1], from }),
        extreme().prop_map(Query::Leases),
        prop_oneof![Just(Query::FullNodes), Just(Query::Logs { behind: None }), "[ab]".prop_map(Query::Log)],
        extreme().prop_map(|task| Query::Resource(format!("a#{task}"))),
        extreme().prop_map(|seen| Query::Group { name: "a".into(), seen }),
    ]
}

proptest! {
    /// No number in a command or a query crashes a node.
    #[test]
    fn any_number_is_answered(
        steps in proptest::collection::vec((extreme_commands(), extreme_queries()), 1..40),
    ) {
        let mut log = Log::new();
        for (command, query) in steps {
            log.apply(&command);
            log.0.answer(&query);
            log.0.assignments();
        }
    }

    /// Runs valid and corrupted commands and queries of every kind, with changes of leader and recoveries. A node that
    /// restarts from a snapshot now and then has the same outcomes and answers as one that never does.
    #[test]
    fn a_restart_changes_nothing_that_follows(
        steps in proptest::collection::vec((payloads(), extreme_queries(), 0..16u8), 1..80),
    ) {
        let (mut steady, mut restarted, mut at) = (core(), core(), Position::new(Index(0), Generation(1)));
        for (payload, query, event) in steps {
            at.index = at.index.next();
            at.generation.0 += match event { 0 => 1 << 16, 1 => 1, _ => 0 };
            let payload = if event == 2 { Command::Assign(steady.assignments()).encode() } else { payload };
            if event >= 12 {
                restarted = restored(&restarted);
            }
            let (outcome, mut result) = (steady.apply(at, &payload), Vec::new());
            outcome.encode(&mut result);
            prop_assert!(result.len() <= ANSWER_BYTES_MAX);
            prop_assert_eq!(Outcome::decode(&result), Some(restarted.apply(at, &payload)));
            let answer = steady.answer(&query).map(|answer| answer.encode());
            prop_assert_eq!(answer.and_then(|answer| Answer::decode(&answer)), restarted.answer(&query));
            prop_assert_eq!(&steady, &restarted);
            if let Some(command) = Command::decode(&payload) {
                prop_assert_eq!(Command::decode(&command.encode()), Some(command));
            }
        }
    }

    /// The catalog and the partitions agree after any commands.
    #[test]
    fn a_log_counts_its_pending_partitions(commands in proptest::collection::vec(log_commands(), 1..40)) {
        let mut log = Log::new();
        for command in commands {
            log.apply(&command);
            let map = log.0.map();
            for log in map.logs() {
                let held = || log.partitions.iter().filter_map(|id| map.held(id));
                prop_assert_eq!(held().filter(|held| held.pending).count(), log.pending as usize);
                let is_whole = held().count() == log.partitions.len() as usize;
                let is_sound = if log.state == LogState::Deleting { log.pending > 0 } else { is_whole };
                prop_assert!(is_sound);
            }
            for (id, held) in map.all() {
                prop_assert_eq!(map.log(held.log).and_then(|log| log.partitions.get(held.number)), Some(id));
            }
        }
    }

    /// Arbitrary bytes in the core's log cannot crash a node, or change anything without a command.
    #[test]
    fn any_bytes_are_answered(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
        let mut core = core();
        let before = core.clone();
        let outcome = core.apply(Position::new(Index(1), Generation(1)), &bytes);
        if matches!(outcome, Outcome::Refused(_)) {
            prop_assert_eq!(&core, &before);
        }
        let before = core.clone();
        prop_assert!(core.restore(&mut &bytes[..]).is_ok() || core == before);
    }

    /// After any commands, each resource has one holder at a time, the next holder has a higher token, and an ended
    /// lease leaves nothing behind.
    #[test]
    fn holdings_follow_each_other(steps in proptest::collection::vec((commands(), any::<bool>()), 0..80)) {
        let mut log = Log::new();
        let mut tokens: BTreeMap<ResourceId, u64> = BTreeMap::new();
        for (command, assigns) in steps {
            log.apply(&command);
            if assigns {
                log.apply(&Command::Assign(log.0.assignments()));
            }
            let Core { keys, leases, .. } = &log.0;
            let live = |lease: u64| lease == 0 || leases.leases.get(&lease.to_be_bytes()).is_some();
            let text = |name| str::from_utf8(name).unwrap();
            let mut held: Vec<(ResourceId, u64, u64)> =
                leases.resources.from(b"").map(|(name, r)| (resource_id(text(name)), r.lease, r.lease)).collect();
            for (name, group) in leases.groups.from(b"") {
                held.extend((0..).zip(&group.tasks).map(|(n, task)| (task_id(text(name), n), task.lease, task.token)));
                prop_assert!(group.members.iter().all(|member| live(*member)));
                prop_assert!(group.tasks.iter().all(|t| t.lease == 0 || group.members.contains(&t.lease)));
            }
            for (number, lease, token) in held {
                prop_assert!(live(lease));
                let newest = leases.granted.newest(number);
                let before = tokens.insert(number, newest).unwrap_or(0);
                prop_assert!(newest >= before && (lease == 0 || token == newest));
            }
            prop_assert!(leases.count == leases.behind(0).count() as u64);
            for (key, value) in keys.values.from(b"") {
                let lease = leases.leases.get(&value.lease.to_be_bytes());
                prop_assert!(value.lease == 0 || lease.is_some_and(|lease| lease.keys.contains(key)));
            }
            for (_, lease) in leases.behind(0) {
                prop_assert!(lease.keys.iter().all(|key| keys.values.get(key).is_some()));
            }
            prop_assert_eq!(&restored(&log.0), &log.0);
        }
    }
}
