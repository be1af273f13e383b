use super::*;
use crate::register::tests::{admission, set_zone};
use crate::{ANSWER_BYTES_MAX, Answer, Command, Core, Members, PartitionLifecycle, Query, Reason, plan};
use std::num::NonZeroU64;
use tidelog_types::{Era, Generation, Index, LogSettings, Position, Suspended};

/// A core whose log `default` has two partitions on the nodes 1 to 3.
#[derive(Clone)]
struct Cluster {
    core: Core,
    at: Position,
    sites: PlacementNodes,
    absent: Vec<NodeId>,
}

impl Cluster {
    fn new(nodes: u64) -> Cluster {
        Cluster {
            core: Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 2], 3),
            at: Position::new(Index(0), Generation(1)),
            sites: (1..=nodes).map(|node| (NodeId(node), PlacementNode { is_up: true })).collect(),
            absent: Vec::new(),
        }
    }

    fn map(&self) -> &PartitionMap {
        self.core.map()
    }

    fn apply(&mut self, mut command: Command) -> Outcome {
        command.sites_mut().into_iter().for_each(|sites| sites.clone_from(&self.sites));
        self.at.index = self.at.index.next();
        self.core.apply(self.at, &command.encode())
    }

    /// Applies a command for a log, and checks that a refusal changes nothing.
    fn order(&mut self, command: Command) -> Result<LogInfo, LogRefusal> {
        let before = self.map().clone();
        match self.apply(command) {
            Outcome::Log(view) => Ok(view.info),
            Outcome::LogRefused(refusal) => {
                assert!(*self.map() == before, "{refusal}");
                Err(refusal)
            }
            other => panic!("{other:?}"),
        }
    }

    fn create(&mut self, id: u128, name: &str, partitions: u32) -> Result<LogInfo, LogRefusal> {
        self.order(Command::create_log(LogId(id), name, LogSpec { partitions, ..LogSpec::default() }))
    }

    fn delete(&mut self, log: LogId) -> Result<LogInfo, LogRefusal> {
        self.order(Command::DeleteLog { log, force: false })
    }

    /// Reports that these partitions have reached their goals.
    fn report_attained(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        let reports = partitions.into_iter().map(|id| (id, self.map().goal(id).unwrap())).collect();
        self.apply(Command::Attained(reports));
    }

    fn describe(&self, name: &str) -> Option<LogView> {
        let Some(Answer::Log(view)) = self.core.answer(&Query::Log(name.into())) else { panic!() };
        view
    }

    /// Goes on in the next era, as after a recovery.
    fn recover(&mut self) {
        self.at.generation = self.at.generation.plus_eras(1);
        self.apply(Command::Draw(0));
    }

    fn plan(&mut self) {
        self.apply(Command::Plan(plan(self.map(), &self.sites, &self.absent)));
    }

    /// Carries out plans until nothing is left to do. Returns the reasons of all moves.
    fn settle(&mut self) -> Vec<Reason> {
        let mut reasons = Vec::new();
        loop {
            self.plan();
            let done = |(id, order): (_, &crate::Order)| (id, Members { at: self.at, ..order.to.clone() });
            let reports: Vec<_> = self.map().orders().map(done).collect();
            if reports.is_empty() {
                return reasons;
            }
            reasons.extend(self.map().orders().map(|(_, order)| order.reason));
            self.apply(Command::Report(reports));
        }
    }

    fn initial(&self, log: &LogInfo) -> Vec<Vec<u64>> {
        let nodes = |id| self.map().held(id).unwrap().initial.iter().map(|(node, _)| node.0).collect();
        log.partitions.iter().map(nodes).collect()
    }
}

fn aged(ms: u64) -> LogSettings {
    LogSettings { retention_age_ms: NonZeroU64::new(ms), ..LogSettings::default() }
}

#[test]
fn a_repeated_creation_is_told_from_another_one_of_the_same_name() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 2).unwrap();
    assert_eq!((log.state, log.replicas), (LogState::Creating, 3));
    assert_eq!(cluster.describe("a").unwrap().pending_numbers, [0, 1]);
    assert_eq!(cluster.create(1, "a", 2), Ok(log.clone()));
    assert_eq!(cluster.create(2, "a", 2), Err(LogRefusal::Exists { name: "a".into(), log: LogId(1) }));
    assert!(matches!(cluster.create(1, "b", 2), Err(LogRefusal::Invalid(_))));
    assert_eq!(cluster.core.answer(&Query::Settled(log.id)), None);
    cluster.report_attained(log.partitions.iter());
    let live = cluster.describe("a").filter(|log| log.info.state == LogState::Live && log.info.pending == 0);
    assert!(live.is_some() && cluster.core.answer(&Query::Settled(log.id)) == Some(Answer::Log(live)));
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::new(3);
    for name in ["", "a/b", "a\n", "__consumer_offsets", &"x".repeat(129)] {
        assert!(matches!(cluster.create(1, name, 1), Err(LogRefusal::BadName(_))), "{name:?}");
    }
    let mut create = |spec| cluster.order(Command::create_log(LogId(1), "a", spec)).unwrap_err();
    let (usual, huge) = (LogSpec::default(), LogSettings { record_bytes_max: u32::MAX, ..aged(0) });
    assert_eq!(
        create(LogSpec { replicas: Some(4), ..usual }),
        LogRefusal::TooFewNodes { replicas: 4, nodes: 3 }
    );
    let too_many = LogRefusal::TooManyPartitions { wanted: 65_535, free: 65_534 };
    assert_eq!(create(LogSpec { partitions: 65_535, ..usual }), too_many);
    for spec in [
        LogSpec { partitions: 0, ..usual },
        LogSpec { replicas: Some(0), ..usual },
        LogSpec { replicas: Some(10), ..usual },
        LogSpec { settings: huge, ..usual },
    ] {
        assert!(matches!(create(spec), LogRefusal::Invalid(_)), "{spec:?}");
    }
    assert!(matches!(cluster.order(Command::alter_log(LogId(0), None, usual)), Err(LogRefusal::Invalid(_))));
    assert_eq!(cluster.order(Command::alter_log(LogId(9), None, usual)), Err(LogRefusal::NotFound));
    assert_eq!(cluster.delete(LogId(9)), Err(LogRefusal::NotFound));
}

#[test]
fn a_log_is_forgotten_only_when_every_partition_has_committed_its_deletion() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 2).unwrap();
    let [first, second] = [0, 1].map(|number| log.partitions.get(number).unwrap());
    let settings = cluster.map().goal(second).unwrap();
    assert_eq!(cluster.delete(log.id), cluster.delete(log.id));
    cluster.report_attained([first]);
    cluster.apply(Command::Attained(vec![(second, settings)]));
    assert_eq!(
        [first, second].map(|id| cluster.map().lifecycle(id)),
        [PartitionLifecycle::Deleted, PartitionLifecycle::Live]
    );
    assert_eq!(cluster.describe("a").unwrap().pending_numbers, [1]);
    assert_eq!(cluster.create(2, "a", 1), Err(LogRefusal::Deleting { name: "a".into() }));
    cluster.report_attained([second]);
    assert_eq!(cluster.core.answer(&Query::Settled(log.id)), Some(Answer::Log(None)));
    assert_eq!(cluster.create(1, "a", 2), Err(LogRefusal::NotFound), "a late copy of its creation");
    let next = cluster.create(2, "a", 1).unwrap();
    assert!(next.partitions.get(0) > Some(second));
    assert_eq!(cluster.order(Command::DeleteLog { log: next.id, force: true }).unwrap().pending, 0);
    assert_eq!((cluster.describe("a"), cluster.map().partitions()), (None, 2));
}

#[test]
fn an_alteration_can_be_repeated_and_does_not_undo_a_later_one() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 1).unwrap();
    cluster.create(2, "b", 1).unwrap();
    let old = (log.partitions.get(0).unwrap(), cluster.map().log(log.id).unwrap().goal());
    let alter = Command::alter_log(log.id, Some(log.version), LogSpec { partitions: 3, ..log.spec() });
    let grown = cluster.order(alter.clone()).unwrap();
    assert_eq!(cluster.order(alter.clone()), Ok(grown.clone()));
    assert!(grown.partitions.iter().map(|id| id.get() - PARTITIONS_MAX).eq([0, 2, 3]));
    cluster.apply(Command::Attained(vec![old]));
    assert_eq!(cluster.describe("a").unwrap().info.pending, 3, "a report of earlier settings");
    let later =
        cluster.order(Command::alter_log(log.id, None, LogSpec { settings: aged(5), ..grown.spec() }));
    assert_eq!(cluster.order(alter), Err(LogRefusal::Changed { version: later.unwrap().version }));
}

#[test]
fn the_first_log_is_created_once_and_before_all_others() {
    let mut cluster = Cluster { core: Core::default(), ..Cluster::new(3) };
    let spec = LogSpec { partitions: 2, replicas: Some(5), settings: aged(5) };
    let bootstrap = |log| Command::Bootstrap { log: LogId(log), spec, nodes: [1, 2, 3].map(NodeId).into() };
    assert!(matches!(cluster.apply(Command::create_log(LogId(9), "early", spec)), Outcome::NotYet(_)));
    assert_eq!(
        cluster.core.answer(&Query::Log("default".into())),
        None,
        "the absence of a log is not known yet"
    );
    cluster.apply(bootstrap(7));
    let first = cluster.describe("default").unwrap().info;
    assert_eq!((first.id, first.replicas, first.settings, first.pending), (LogId(7), 3, aged(5), 2));
    assert!(first.partitions.iter().eq([0, 1].map(PartitionId)));
    cluster.apply(Command::DeleteLog { log: first.id, force: true });
    cluster.apply(bootstrap(8));
    assert_eq!(cluster.describe("default"), None);
}

#[test]
fn a_partition_whose_creation_the_core_has_lost_is_never_called_deleted() {
    let mut cluster = Cluster::new(3);
    let deleted = cluster.create(1, "a", 1).unwrap().partitions.get(0).unwrap();
    cluster.order(Command::DeleteLog { log: LogId(1), force: true }).unwrap();
    let lost = cluster.clone().create(2, "b", 1).unwrap().partitions.get(0).unwrap();
    assert_eq!(
        [deleted, lost].map(|id| cluster.map().lifecycle(id)),
        [PartitionLifecycle::Deleted, PartitionLifecycle::Unknown]
    );
    let mut skipped = cluster.clone();
    skipped.apply(Command::Skip(Index(3)));
    cluster.recover();
    for mut cluster in [cluster, skipped] {
        let later = cluster.create(3, "b", 1).unwrap().partitions.get(0).unwrap();
        let fates = Answer::Fates(vec![
            PartitionLifecycle::Deleted,
            PartitionLifecycle::Orphan,
            PartitionLifecycle::Live,
        ]);
        assert_eq!(cluster.core.answer(&Query::Fates(vec![deleted, lost, later])), Some(fates));
    }
}

#[test]
fn a_recovered_core_takes_the_settings_and_the_deletion_that_it_has_lost_from_the_partitions() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 2, settings: aged(5), ..LogSpec::default() };
    let log = cluster.order(Command::create_log(LogId(1), "a", spec)).unwrap();
    cluster.report_attained(log.partitions.iter());
    let (mut lost, first) = (cluster.clone(), log.partitions.get(0).unwrap());
    lost.order(Command::alter_log(log.id, None, LogSpec { settings: aged(0), ..spec })).unwrap();
    let newer = lost.map().goal(first).unwrap();
    cluster.recover();
    cluster.apply(Command::Attained(vec![(first, newer)]));
    let found = cluster.describe("a").unwrap();
    assert_eq!((found.info.settings, found.pending_numbers), (aged(0), vec![1]));
    cluster.apply(Command::Attained(vec![(first, Goal { deleted: true, ..newer })]));
    let found = cluster.describe("a").unwrap();
    assert_eq!(
        (found.info.state, found.info.pending, found.pending_numbers),
        (LogState::Deleting, 1, vec![1])
    );
}

/// Regression: the suspension had the highest version, so it replaced the settings that had survived.
#[test]
fn a_suspension_yields_to_settings_that_have_survived_in_another_partition() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 2, settings: aged(5), ..LogSpec::default() };
    let log = cluster.order(Command::create_log(LogId(1), "a", spec)).unwrap();
    let (mut lost, [first, second]) = (cluster.clone(), [0, 1].map(|n| log.partitions.get(n).unwrap()));
    let newer = lost.order(Command::alter_log(log.id, None, LogSpec { settings: aged(9), ..spec })).unwrap();
    (0..3).for_each(|_| cluster.recover());
    for (partition, goal) in [(first, log.goal()), (second, newer.goal())] {
        cluster.apply(Command::Attained(vec![(partition, Goal { era: Era(3), ..goal })]));
        let suspended = LogSettings { suspended: Suspended::Retention, ..goal.settings };
        assert_eq!(cluster.describe("a").unwrap().info.settings, suspended);
    }
}

/// Recorded when the format was made. Every version must choose these replicas.
#[test]
fn new_partitions_are_placed_by_fitness_zone_and_load() {
    let mut cluster = Cluster::new(5);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "b"), (4, "c"), (5, "c")] {
        set_zone(&mut cluster.core.map, NodeId(node), zone);
    }
    let log = cluster.create(1, "a", 2).unwrap();
    assert_eq!(cluster.initial(&log), [[2, 4, 1], [3, 5, 1]]);
    cluster.sites.insert(NodeId(1), PlacementNode { is_up: false });
    cluster.apply(Command::Drain { node: NodeId(5), drained: true });
    let log = cluster.create(2, "b", 1).unwrap();
    assert_eq!(cluster.initial(&log), [[4, 2, 3]]);
    cluster.apply(Command::Remove { node: NodeId(4), force: false });
    let log = cluster.order(Command::create_log(LogId(3), "c", LogSpec { replicas: Some(4), ..log.spec() }));
    assert_eq!(cluster.initial(&log.unwrap()), [[2, 3, 5, 1]]);
}

#[test]
fn only_the_directory_that_a_creation_names_begins_a_replica() {
    let mut cluster = Cluster::new(3);
    let before = cluster.create(1, "a", 1).unwrap().partitions.get(0).unwrap();
    cluster.apply(admission(cluster.map(), NodeId(2), Some(77)));
    let after = cluster.create(2, "b", 1).unwrap().partitions.get(0).unwrap();
    let begins = |id| [0, 77].map(|it| cluster.map().held(id).unwrap().begins_on(NodeId(2), Incarnation(it)));
    assert_eq!([before, after].map(begins), [[true, false], [false, true]]);
    let is_lost = |id| cluster.map().is_lost(&cluster.map().held(id).unwrap().members, NodeId(2));
    assert_eq!([before, after].map(is_lost), [true, false]);
}

#[test]
fn the_planner_follows_the_number_of_replicas_of_each_log() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 6, replicas: Some(1), ..LogSpec::default() };
    let log = cluster.order(Command::create_log(LogId(1), "a", spec)).unwrap();
    cluster.report_attained(log.partitions.iter());
    for node in (1..=3).map(NodeId) {
        let usage = crate::DiskUsage::new(1 << 40, 1 << 40, 0);
        cluster
            .apply(Command::ReportDisk { node, report: crate::DiskReport { usage, ..Default::default() } });
    }
    assert_eq!(cluster.settle(), []);
    for (replicas, reason) in [(3, Reason::Missing), (1, Reason::Surplus)] {
        cluster
            .order(Command::alter_log(log.id, None, LogSpec { replicas: Some(replicas), ..spec }))
            .unwrap();
        assert_eq!(cluster.settle(), [reason; 12]);
        let voters = cluster.map().all().map(|(_, held)| u32::try_from(held.members.voters.len()).unwrap());
        assert!(voters.eq([3; 2].into_iter().chain([replicas; 6])));
    }
}

/// Returns a cluster whose log 1 has six partitions, and has just gone from three replicas to one.
fn lowered() -> (Cluster, LogSpec) {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 6).unwrap();
    cluster.order(Command::alter_log(log.id, None, LogSpec { replicas: Some(1), ..log.spec() })).unwrap();
    cluster.report_attained(log.partitions.iter());
    (cluster, log.spec())
}

#[test]
fn fewer_replicas_leave_none_on_a_node_that_has_just_gone() {
    for is_planned_before in [false, true] {
        let (mut cluster, _) = lowered();
        if is_planned_before {
            cluster.plan();
        }
        cluster.absent.push(NodeId(3));
        let reasons = cluster.settle();
        assert_eq!(reasons.contains(&Reason::Cancelled), is_planned_before);
        assert!(reasons.iter().all(|it| matches!(it, Reason::Surplus | Reason::Cancelled)), "{reasons:?}");
        for (_, held) in cluster.map().all().filter(|(_, held)| held.log == LogId(1)) {
            assert!(matches!(held.members.voters[..], [NodeId(1 | 2)]), "{held:?}");
        }
    }
}

#[test]
fn no_replica_is_dropped_after_their_number_was_raised_again() {
    let (mut cluster, before) = lowered();
    cluster.plan();
    cluster.order(Command::alter_log(LogId(1), None, before)).unwrap();
    assert_eq!(cluster.settle(), [Reason::Cancelled; 6]);
}

#[test]
fn logs_are_listed_in_pages_and_a_new_one_is_the_only_change_of_the_map() {
    let mut cluster = Cluster::new(3);
    for number in 1..=400 {
        let before = cluster.map().clone();
        let log = cluster.create(number, &format!("{number:0>128}"), 1).unwrap();
        assert_eq!(cluster.map().changes_since(Some(&before)), Vec::from_iter(log.partitions.iter()));
    }
    let (mut names, mut pages) = (Vec::<String>::new(), 0);
    loop {
        let answer = cluster.core.answer(&Query::Logs { behind: names.last().cloned() }).unwrap();
        assert!(answer.encode().len() <= ANSWER_BYTES_MAX);
        let Answer::Logs { logs, more } = answer else { panic!() };
        names.extend(logs.into_iter().map(|log| log.info.name));
        pages += 1;
        if !more {
            break;
        }
    }
    assert!(pages > 1 && names.len() == 401 && names.is_sorted());
}

#[test]
fn the_state_does_not_grow_with_the_logs_that_were_deleted() {
    let mut cluster = Cluster::new(3);
    let sizes = [0, 1, 2].map(|round| {
        for log in (0..1100).map(|number| LogId(u128::MAX - 1100 * round - number)) {
            cluster.apply(Command::create_log(log, &log.to_string(), LogSpec::default()));
            cluster.apply(Command::DeleteLog { log, force: false });
            cluster.report_attained(cluster.map().log(log).unwrap().partitions.get(0));
        }
        std::io::copy(&mut cluster.core.save(), &mut std::io::sink()).unwrap()
    });
    assert!(sizes[0] == sizes[2] && sizes[0] < 20_000, "{sizes:?}");
}

/// The leader's draw is dropped if its WAL has no room.
#[test]
fn a_new_era_gives_out_no_id_before_its_draw() {
    let mut cluster = Cluster::new(3);
    cluster.at.generation = cluster.at.generation.plus_eras(1);
    let create = Command::create_log(LogId(7), "orders", LogSpec::default());
    assert!(matches!(cluster.apply(create.clone()), Outcome::NotYet(_)));
    cluster.apply(Command::Draw(5));
    cluster.apply(Command::Draw(9));
    let Outcome::Log(view) = cluster.apply(create) else { panic!() };
    assert_eq!(view.info.partitions.get(0), Some(PartitionId((3 << 47) + 5)));
}
