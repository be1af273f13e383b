use super::*;
use crate::registry::tests::{admission, set_zone};
use crate::{
    Command, Core, Members, MoveReason, PartitionLifecycle, Query, QueryResponse, RESPONSE_BYTES_MAX, plan,
};
use std::num::NonZeroU64;
use tidelog_types::{Generation, Index, LogSettings, Position, RecoveryEpoch, Suspended};

/// A core whose initial log (named `default`) has two partitions on nodes 1 to 3.
#[derive(Clone)]
struct Cluster {
    core: Core,
    position: Position,
    placement_nodes: PlacementNodes,
    disconnected: Vec<NodeId>,
}

impl Cluster {
    fn new(nodes: u64) -> Cluster {
        Cluster {
            core: Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 2], 3),
            position: Position::new(Index(0), Generation(1)),
            placement_nodes: (1..=nodes).map(|node| (NodeId(node), PlacementNode { is_up: true })).collect(),
            disconnected: Vec::new(),
        }
    }

    fn map(&self) -> &PartitionMap {
        self.core.map()
    }

    fn apply(&mut self, mut command: Command) -> Outcome {
        command.placement_nodes_mut().into_iter().for_each(|nodes| nodes.clone_from(&self.placement_nodes));
        self.position.index = self.position.index.next();
        self.core.apply(self.position, &command.encode())
    }

    /// Applies a command for a log, and checks that a rejection changes nothing.
    fn submit(&mut self, command: Command) -> Result<LogInfo, LogRejection> {
        let map_before = self.map().clone();
        match self.apply(command) {
            Outcome::Log(view) => Ok(view.info),
            Outcome::LogRejected(rejection) => {
                assert!(*self.map() == map_before, "{rejection}");
                Err(rejection)
            }
            other => panic!("{other:?}"),
        }
    }

    fn create(&mut self, id: u128, name: &str, partitions: u32) -> Result<LogInfo, LogRejection> {
        self.submit(Command::create_log(LogId(id), name, LogSpec { partitions, ..LogSpec::default() }))
    }

    fn delete(&mut self, log: LogId) -> Result<LogInfo, LogRejection> {
        self.submit(Command::DeleteLog { log, force: false })
    }

    /// Reports that these partitions have committed their desired states.
    fn report_committed(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        let reports = partitions.into_iter().map(|id| (id, self.map().desired_state(id).unwrap())).collect();
        self.apply(Command::ReportCommittedState(reports));
    }

    fn describe(&self, name: &str) -> Option<LogView> {
        let Some(QueryResponse::Log(view)) = self.core.query(&Query::Log(name.into())) else {
            panic!("expected a log response")
        };
        view
    }

    /// Continues in the next recovery epoch, as after a recovery in which the core may have lost the tail of its log.
    /// Tests model the lost entries by applying them only to a clone of the cluster.
    fn recover(&mut self) {
        self.position.generation = self.position.generation.plus_recovery_epochs(1);
        self.apply(Command::SeedPartitionIds(0));
    }

    fn plan(&mut self) {
        self.apply(Command::Plan(plan(self.map(), &self.placement_nodes, &self.disconnected)));
    }

    /// Carries out plans until nothing is left to do. Returns the reasons of all moves.
    fn settle(&mut self) -> Vec<MoveReason> {
        let mut reasons = Vec::new();
        loop {
            self.plan();
            let completed = |(id, request): (_, &crate::MoveRequest)| {
                (id, Members { position: self.position, ..request.to.clone() })
            };
            let reports: Vec<_> = self.map().move_requests().map(completed).collect();
            if reports.is_empty() {
                return reasons;
            }
            reasons.extend(self.map().move_requests().map(|(_, request)| request.reason));
            self.apply(Command::ReportMembers(reports));
        }
    }

    fn initial_replicas(&self, log: &LogInfo) -> Vec<Vec<u64>> {
        let nodes =
            |id| self.map().entry(id).unwrap().initial_replicas.iter().map(|(node, _)| node.0).collect();
        log.partitions.iter().map(nodes).collect()
    }
}

/// Returns settings that expire records after `ms` milliseconds, or never if `ms` is 0.
fn with_retention_age(ms: u64) -> LogSettings {
    LogSettings { retention_age_ms: NonZeroU64::new(ms), ..LogSettings::default() }
}

#[test]
fn retried_create_is_distinguished_from_name_conflict() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 2).unwrap();
    assert_eq!((log.state, log.replicas), (LogState::Creating, 3));
    assert_eq!(cluster.describe("a").unwrap().pending_numbers, [0, 1]);
    assert_eq!(cluster.create(1, "a", 2), Ok(log.clone()));
    assert_eq!(cluster.create(2, "a", 2), Err(LogRejection::Exists { name: "a".into(), log: LogId(1) }));
    assert!(matches!(cluster.create(1, "b", 2), Err(LogRejection::Invalid(_))));
    assert_eq!(cluster.core.query(&Query::WaitUntilSettled(log.id)), None);
    cluster.report_committed(log.partitions.iter());
    let live = cluster.describe("a").filter(|log| log.info.state == LogState::Live && log.info.pending == 0);
    assert!(
        live.is_some()
            && cluster.core.query(&Query::WaitUntilSettled(log.id)) == Some(QueryResponse::Log(live))
    );
}

#[test]
fn bad_input_is_rejected_and_changes_nothing() {
    let mut cluster = Cluster::new(3);
    for name in ["", "a/b", "a\n", "__consumer_offsets", &"x".repeat(129)] {
        assert!(matches!(cluster.create(1, name, 1), Err(LogRejection::BadName(_))), "{name:?}");
    }
    let mut create = |spec| cluster.submit(Command::create_log(LogId(1), "a", spec)).unwrap_err();
    let default_spec = LogSpec::default();
    let oversized_record_settings = LogSettings { record_bytes_max: u32::MAX, ..with_retention_age(0) };
    assert_eq!(
        create(LogSpec { replicas: Some(4), ..default_spec }),
        LogRejection::TooFewNodes { replicas: 4, nodes: 3 }
    );
    let too_many = LogRejection::TooManyPartitions { requested: 65_535, free: 65_534 };
    assert_eq!(create(LogSpec { partitions: 65_535, ..default_spec }), too_many);
    for spec in [
        LogSpec { partitions: 0, ..default_spec },
        LogSpec { replicas: Some(0), ..default_spec },
        LogSpec { replicas: Some(10), ..default_spec },
        LogSpec { settings: oversized_record_settings, ..default_spec },
    ] {
        assert!(matches!(create(spec), LogRejection::Invalid(_)), "{spec:?}");
    }
    assert!(matches!(
        cluster.submit(Command::alter_log(LogId(0), None, default_spec)),
        Err(LogRejection::Invalid(_))
    ));
    assert_eq!(cluster.submit(Command::alter_log(LogId(9), None, default_spec)), Err(LogRejection::NotFound));
    assert_eq!(cluster.delete(LogId(9)), Err(LogRejection::NotFound));
}

#[test]
fn log_is_removed_only_after_all_partitions_commit_deletion() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 2).unwrap();
    let [first, second] = [0, 1].map(|number| log.partitions.get(number).unwrap());
    let state_before_deletion = cluster.map().desired_state(second).unwrap();
    assert_eq!(cluster.delete(log.id), cluster.delete(log.id));
    cluster.report_committed([first]);
    cluster.apply(Command::ReportCommittedState(vec![(second, state_before_deletion)]));
    assert_eq!(
        [first, second].map(|id| cluster.map().lifecycle(id)),
        [PartitionLifecycle::Deleted, PartitionLifecycle::Live]
    );
    assert_eq!(cluster.describe("a").unwrap().pending_numbers, [1]);
    assert_eq!(cluster.create(2, "a", 1), Err(LogRejection::Deleting { name: "a".into() }));
    cluster.report_committed([second]);
    assert_eq!(cluster.core.query(&Query::WaitUntilSettled(log.id)), Some(QueryResponse::Log(None)));
    assert_eq!(
        cluster.create(1, "a", 2),
        Err(LogRejection::NotFound),
        "a delayed duplicate of the create command"
    );
    let recreated_log = cluster.create(2, "a", 1).unwrap();
    assert!(recreated_log.partitions.get(0) > Some(second));
    assert_eq!(cluster.submit(Command::DeleteLog { log: recreated_log.id, force: true }).unwrap().pending, 0);
    assert_eq!((cluster.describe("a"), cluster.map().partition_count()), (None, 2));
}

#[test]
fn retried_alteration_does_not_undo_later_one() {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 1).unwrap();
    cluster.create(2, "b", 1).unwrap();
    let stale_report = (log.partitions.get(0).unwrap(), cluster.map().log(log.id).unwrap().desired_state());
    let alter = Command::alter_log(log.id, Some(log.version), LogSpec { partitions: 3, ..log.spec() });
    let grown_log = cluster.submit(alter.clone()).unwrap();
    assert_eq!(cluster.submit(alter.clone()), Ok(grown_log.clone()));
    // Log b has taken the id in between.
    assert!(grown_log.partitions.iter().map(|id| id.get() - PARTITIONS_MAX).eq([0, 2, 3]));
    cluster.apply(Command::ReportCommittedState(vec![stale_report]));
    assert_eq!(cluster.describe("a").unwrap().info.pending, 3, "a report of earlier settings");
    let later = cluster.submit(Command::alter_log(
        log.id,
        None,
        LogSpec { settings: with_retention_age(5), ..grown_log.spec() },
    ));
    assert_eq!(cluster.submit(alter), Err(LogRejection::VersionConflict { version: later.unwrap().version }));
}

#[test]
fn default_log_is_created_once_and_before_all_others() {
    let mut cluster = Cluster { core: Core::default(), ..Cluster::new(3) };
    let spec = LogSpec { partitions: 2, replicas: Some(5), settings: with_retention_age(5) };
    let bootstrap = |log| Command::Bootstrap { log: LogId(log), spec, nodes: [1, 2, 3].map(NodeId).into() };
    assert!(matches!(cluster.apply(Command::create_log(LogId(9), "early", spec)), Outcome::NotYet(_)));
    assert_eq!(
        cluster.core.query(&Query::Log("default".into())),
        None,
        "the absence of a log is not known yet"
    );
    cluster.apply(bootstrap(7));
    let first = cluster.describe("default").unwrap().info;
    assert_eq!(
        (first.id, first.replicas, first.settings, first.pending),
        (LogId(7), 3, with_retention_age(5), 2)
    );
    assert!(first.partitions.iter().eq([0, 1].map(PartitionId)));
    cluster.apply(Command::DeleteLog { log: first.id, force: true });
    cluster.apply(bootstrap(8));
    assert_eq!(cluster.describe("default"), None);
}

#[test]
fn partition_with_lost_creation_is_orphan_not_deleted() {
    let mut cluster = Cluster::new(3);
    let deleted_id = cluster.create(1, "a", 1).unwrap().partitions.get(0).unwrap();
    cluster.submit(Command::DeleteLog { log: LogId(1), force: true }).unwrap();
    let lost_id = cluster.clone().create(2, "b", 1).unwrap().partitions.get(0).unwrap();
    assert_eq!(
        [deleted_id, lost_id].map(|id| cluster.map().lifecycle(id)),
        [PartitionLifecycle::Deleted, PartitionLifecycle::Unknown]
    );
    let mut cluster_after_skip = cluster.clone();
    cluster_after_skip.apply(Command::Skip(Index(3)));
    cluster.recover();
    for mut cluster in [cluster, cluster_after_skip] {
        let later_id = cluster.create(3, "b", 1).unwrap().partitions.get(0).unwrap();
        let lifecycles = QueryResponse::Lifecycles(vec![
            PartitionLifecycle::Deleted,
            PartitionLifecycle::Orphan,
            PartitionLifecycle::Live,
        ]);
        assert_eq!(
            cluster.core.query(&Query::Lifecycles(vec![deleted_id, lost_id, later_id])),
            Some(lifecycles)
        );
    }
}

#[test]
fn recovered_core_relearns_settings_and_deletion_from_partitions() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 2, settings: with_retention_age(5), ..LogSpec::default() };
    let log = cluster.submit(Command::create_log(LogId(1), "a", spec)).unwrap();
    cluster.report_committed(log.partitions.iter());
    let mut lost_history = cluster.clone();
    let first = log.partitions.get(0).unwrap();
    lost_history
        .submit(Command::alter_log(log.id, None, LogSpec { settings: with_retention_age(0), ..spec }))
        .unwrap();
    let newer_state = lost_history.map().desired_state(first).unwrap();
    cluster.recover();
    cluster.apply(Command::ReportCommittedState(vec![(first, newer_state)]));
    let view = cluster.describe("a").unwrap();
    assert_eq!((view.info.settings, view.pending_numbers), (with_retention_age(0), vec![1]));
    cluster
        .apply(Command::ReportCommittedState(vec![(first, DesiredState { deleted: true, ..newer_state })]));
    let view = cluster.describe("a").unwrap();
    assert_eq!((view.info.state, view.info.pending, view.pending_numbers), (LogState::Deleting, 1, vec![1]));
}

/// Regression: the suspension of the retention had the highest version, so it replaced the settings that had survived.
#[test]
fn retention_suspension_yields_to_surviving_newer_settings() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 2, settings: with_retention_age(5), ..LogSpec::default() };
    let log = cluster.submit(Command::create_log(LogId(1), "a", spec)).unwrap();
    let mut lost_history = cluster.clone();
    let [first, second] = [0, 1].map(|n| log.partitions.get(n).unwrap());
    let altered_log = lost_history
        .submit(Command::alter_log(log.id, None, LogSpec { settings: with_retention_age(9), ..spec }))
        .unwrap();
    (0..3).for_each(|_| cluster.recover());
    for (partition, state) in [(first, log.desired_state()), (second, altered_log.desired_state())] {
        cluster.apply(Command::ReportCommittedState(vec![(
            partition,
            DesiredState { recovery_epoch: RecoveryEpoch(3), ..state },
        )]));
        let suspended = LogSettings { suspended: Suspended::Retention, ..state.settings };
        assert_eq!(cluster.describe("a").unwrap().info.settings, suspended);
    }
}

/// These placements were recorded when the format was introduced. Every version must choose the same replicas.
#[test]
fn new_partitions_are_placed_by_health_zone_and_load() {
    let mut cluster = Cluster::new(5);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "b"), (4, "c"), (5, "c")] {
        set_zone(&mut cluster.core.map, NodeId(node), zone);
    }
    let log = cluster.create(1, "a", 2).unwrap();
    assert_eq!(cluster.initial_replicas(&log), [[2, 4, 1], [3, 5, 1]]);
    cluster.placement_nodes.insert(NodeId(1), PlacementNode { is_up: false });
    cluster.apply(Command::Drain { node: NodeId(5), drained: true });
    let log = cluster.create(2, "b", 1).unwrap();
    assert_eq!(cluster.initial_replicas(&log), [[4, 2, 3]]);
    cluster.apply(Command::Remove { node: NodeId(4), force: false });
    let log = cluster.submit(Command::create_log(LogId(3), "c", LogSpec { replicas: Some(4), ..log.spec() }));
    assert_eq!(cluster.initial_replicas(&log.unwrap()), [[2, 3, 5, 1]]);
}

/// Node 2 replaces its data directory from bootstrap (incarnation 0) with directory 77, between two creations.
#[test]
fn replica_starts_only_on_directory_named_at_creation() {
    let mut cluster = Cluster::new(3);
    let created_before_admission = cluster.create(1, "a", 1).unwrap().partitions.get(0).unwrap();
    cluster.apply(admission(cluster.map(), NodeId(2), Some(77)));
    let created_after_admission = cluster.create(2, "b", 1).unwrap().partitions.get(0).unwrap();
    let starts = |id| {
        [0, 77].map(|directory| cluster.map().entry(id).unwrap().starts_on(NodeId(2), Incarnation(directory)))
    };
    assert_eq!(
        [created_before_admission, created_after_admission].map(starts),
        [[true, false], [false, true]]
    );
    let is_lost = |id| cluster.map().is_lost(&cluster.map().entry(id).unwrap().members, NodeId(2));
    assert_eq!([created_before_admission, created_after_admission].map(is_lost), [true, false]);
}

#[test]
fn planner_follows_replica_count_of_each_log() {
    let mut cluster = Cluster::new(3);
    let spec = LogSpec { partitions: 6, replicas: Some(1), ..LogSpec::default() };
    let log = cluster.submit(Command::create_log(LogId(1), "a", spec)).unwrap();
    cluster.report_committed(log.partitions.iter());
    for node in (1..=3).map(NodeId) {
        let usage = crate::DiskUsage::new(1 << 40, 1 << 40, 0);
        cluster
            .apply(Command::ReportDisk { node, report: crate::DiskReport { usage, ..Default::default() } });
    }
    assert_eq!(cluster.settle(), []);
    for (replicas, reason) in [(3, MoveReason::MissingReplica), (1, MoveReason::SurplusReplica)] {
        cluster
            .submit(Command::alter_log(log.id, None, LogSpec { replicas: Some(replicas), ..spec }))
            .unwrap();
        // Each of the six partitions gains or loses two replicas. The two partitions of `default` keep their three.
        assert_eq!(cluster.settle(), [reason; 12]);
        let voters =
            cluster.map().entries().map(|(_, entry)| u32::try_from(entry.members.voters.len()).unwrap());
        assert!(voters.eq([3; 2].into_iter().chain([replicas; 6])));
    }
}

/// Returns a cluster whose log 1 has six partitions, and has just gone from three replicas to one.
fn cluster_with_lowered_replicas() -> (Cluster, LogSpec) {
    let mut cluster = Cluster::new(3);
    let log = cluster.create(1, "a", 6).unwrap();
    cluster.submit(Command::alter_log(log.id, None, LogSpec { replicas: Some(1), ..log.spec() })).unwrap();
    cluster.report_committed(log.partitions.iter());
    (cluster, log.spec())
}

#[test]
fn lowering_replica_count_drops_disconnected_node_first() {
    for is_planned_before in [false, true] {
        let (mut cluster, _) = cluster_with_lowered_replicas();
        if is_planned_before {
            cluster.plan();
        }
        cluster.disconnected.push(NodeId(3));
        let reasons = cluster.settle();
        assert_eq!(reasons.contains(&MoveReason::Cancelled), is_planned_before);
        assert!(
            reasons.iter().all(|reason| matches!(reason, MoveReason::SurplusReplica | MoveReason::Cancelled)),
            "{reasons:?}"
        );
        for (_, entry) in cluster.map().entries().filter(|(_, entry)| entry.log == LogId(1)) {
            assert!(matches!(entry.members.voters[..], [NodeId(1 | 2)]), "{entry:?}");
        }
    }
}

#[test]
fn raising_replica_count_again_cancels_removals() {
    let (mut cluster, original_spec) = cluster_with_lowered_replicas();
    cluster.plan();
    cluster.submit(Command::alter_log(LogId(1), None, original_spec)).unwrap();
    assert_eq!(cluster.settle(), [MoveReason::Cancelled; 6]);
}

#[test]
fn log_list_is_paginated_and_create_changes_only_new_partitions() {
    let mut cluster = Cluster::new(3);
    for number in 1..=400 {
        let map_before = cluster.map().clone();
        let log = cluster.create(number, &format!("{number:0>128}"), 1).unwrap();
        assert_eq!(cluster.map().changes_since(Some(&map_before)), Vec::from_iter(log.partitions.iter()));
    }
    let mut names = Vec::<String>::new();
    let mut pages = 0;
    loop {
        let response = cluster.core.query(&Query::Logs { after: names.last().cloned() }).unwrap();
        assert!(response.encode().len() <= RESPONSE_BYTES_MAX);
        let QueryResponse::Logs { logs, more } = response else { panic!("expected a list of logs") };
        names.extend(logs.into_iter().map(|log| log.info.name));
        pages += 1;
        if !more {
            break;
        }
    }
    assert!(pages > 1 && names.len() == 401 && names.is_sorted());
}

/// Each round creates and deletes 1100 logs, which is more than the 1024 deleted logs that the catalog remembers.
#[test]
fn state_size_does_not_grow_with_deleted_logs() {
    let mut cluster = Cluster::new(3);
    let sizes = [0, 1, 2].map(|round| {
        for log in (0..1100).map(|number| LogId(u128::MAX - 1100 * round - number)) {
            cluster.apply(Command::create_log(log, &log.to_string(), LogSpec::default()));
            cluster.apply(Command::DeleteLog { log, force: false });
            cluster.report_committed(cluster.map().log(log).unwrap().partitions.get(0));
        }
        std::io::copy(&mut cluster.core.save(), &mut std::io::sink()).unwrap()
    });
    assert!(sizes[0] == sizes[2] && sizes[0] < 20_000, "{sizes:?}");
}

/// The leader's command to seed the partition ids is dropped if its WAL has no space, so a creation can arrive first.
#[test]
fn new_recovery_epoch_allocates_no_id_before_seeding() {
    let mut cluster = Cluster::new(3);
    cluster.position.generation = cluster.position.generation.plus_recovery_epochs(1);
    let create = Command::create_log(LogId(7), "orders", LogSpec::default());
    assert!(matches!(cluster.apply(create.clone()), Outcome::NotYet(_)));
    cluster.apply(Command::SeedPartitionIds(5));
    cluster.apply(Command::SeedPartitionIds(9));
    let Outcome::Log(view) = cluster.apply(create) else { panic!("the log was not created") };
    // The id consists of recovery epoch 1 (bit 48), the bit that marks a seeded counter (bit 47), and the first seed.
    assert_eq!(view.info.partitions.get(0), Some(PartitionId((3 << 47) + 5)));
}
