//! Restores the backups of a run into a new cluster, which has a world and a [`Testbed`] of its own.
//!
//! A restore begins under faults: the nodes crash and are partitioned, the bucket fails, and the command is killed and
//! run again. Once these faults have ended, it must succeed. A client then reads everything back, so that the
//! [checker](crate::checkers::backups) can compare it with the original cluster.
//!
//! The model of a committed log does not know imports, so the usual checkers observe each new node only in isolation.

use super::tool_process::ToolProcess;
use super::{Backups, NoProgress, limit_snapshots};
use crate::archives::{self, Archives};
use crate::bucket::Bucket;
use crate::checkers::backups::restored::{RestorePoint, RestoredLog, RestoredPartition};
use crate::checkers::backups::{CHECKPOINT_PREFIX, FINISHES, LISTED_IS_INTACT};
use crate::checkers::{CheckResult, Violation, ensure, violated};
use crate::kafka::{RESTORED_TOPIC, is_kafka_log};
use crate::node::Process;
use crate::schedule::Schedule;
use crate::state_machine::StateMachineProfile;
use crate::testbed::{RestartPolicy, Testbed};
use crate::time::{MILLISECOND, SECOND};
use tidelog_backup::{BackupKind, Error, ListedBackup, RestoreOptions, RestoreOutcome};
use tidelog_net::client::coordination::KeyView;
use tidelog_net::client::{Client, ConsistencyLevel};
use tidelog_sim::{FaultPlan, Random, SimEvent, World};
use tidelog_types::ReplicatedMs;

const WHOLE: &str = "restores: a whole cluster";
const SINGLE_LOG: &str = "restores: a single log";
const POINT_IN_TIME: &str = "restores: to a point in time";
const REJECTED: &str = "restores: a point in time is rejected";
const RESUMED: &str = "restores: run again";
const NODE_FAULT: &str = "restores: a node fails";
const WITH_STATE: &str = "restores: a state";
const COMPACTED: &str = "restores: a compacted partition";
const TRIMMED: &str = "restores: a trimmed partition";
const ARCHIVED: &str = "restores: a partition with archived records";
const ARCHIVED_MEANWHILE: &str = "restores: records are archived during the restore";
/// The names of the events of restores in reports.
pub(super) const EVENT_NAMES: [&str; 9] =
    [WHOLE, SINGLE_LOG, POINT_IN_TIME, REJECTED, RESUMED, NODE_FAULT, WITH_STATE, COMPACTED, TRIMMED];

const CLIENT_ID: u64 = 101;
/// The time limit for a command, and for the state machines to apply the restored records.
const STEP_MAX_NS: u64 = 60 * SECOND;
/// How often a command may fail after the faults, while the nodes are still starting and electing leaders.
const FAILURES_MAX: u32 = 2;
/// The name under which a single log is restored.
const COPY_NAME: &str = "copy";

impl Backups {
    /// Restores one backup into a new cluster, and then a single log of another. `source` is the original cluster.
    pub(crate) fn check_restores(&mut self, source: &mut Testbed) -> CheckResult {
        let listing = self.check_listing()?;
        if listing.is_empty() {
            return Ok(());
        }
        let mut target = Target::start(source, &self.bucket, &mut self.random)?;
        let result = self.restore_into(&mut target, &listing, source);
        source.world.note(0, "restores", &[target.testbed.world.trace_hash()]);
        target.events.into_iter().for_each(|name| source.fault_counts.record(name));
        result.map_err(|Violation { invariant, message }| {
            tracing::info!("simulator: the new cluster:\n{}", target.testbed.cluster.describe().join("\n"));
            Violation { invariant, message: format!("in the restored cluster: {message}") }
        })
    }

    fn restore_into(
        &mut self,
        target: &mut Target,
        listing: &[ListedBackup],
        source: &mut Testbed,
    ) -> CheckResult {
        for is_whole in [true, false] {
            let mut options = self.draw_options(listing, is_whole);
            // A backup may have no log at all.
            if !is_whole && options.log.is_none() {
                continue;
            }
            let bucket = self.bucket.fork(Random::new(self.random.bits()));
            let mut outcome = target.restore(&bucket, &options)?;
            if outcome.is_none() {
                options.until = None;
                outcome = target.restore(&bucket, &options)?;
            }
            let Some(outcome) = outcome else { continue };
            target.events.push(if is_whole { WHOLE } else { SINGLE_LOG });
            target.events.extend(options.until.map(|_| POINT_IN_TIME));
            let attempt_of = |backup| match self.bucket.writer_of(backup) {
                Some(attempt) => Ok(attempt),
                None => violated(LISTED_IS_INTACT, format!("nobody wrote the restored backup {backup}")),
            };
            let point = RestorePoint {
                attempt: attempt_of(outcome.backup)?,
                base_attempt: attempt_of(outcome.base_backup.unwrap_or(outcome.backup))?,
                until_ms: options.until.map(|until| until.0),
                only_log: options.log.as_ref().map(|(name, _)| name.clone()),
            };
            let (logs, keys) = target.read_back(&outcome)?;
            let may_skip = |partition, from, to| {
                source.kafka.as_ref().and_then(|kafka| kafka.may_skip(partition, from..to))
            };
            self.checker.check_restored(&point, &logs, &keys, &source.checkers, &may_skip).map_err(
                |violation| {
                    let message = format!("backup {} as {point:?}: {}", outcome.backup, violation.message);
                    Violation { message, ..violation }
                },
            )?;
        }
        Ok(())
    }

    fn draw_options(&mut self, listing: &[ListedBackup], is_whole: bool) -> RestoreOptions {
        let random = &mut self.random;
        let summary = &listing[random.below(listing.len() as u64) as usize].summary;
        let copy_name = |name: &str| if is_kafka_log(name) { RESTORED_TOPIC } else { COPY_NAME };
        let log = random
            .pick(&summary.logs)
            .filter(|_| !is_whole)
            .map(|name| (name.clone(), copy_name(name).into()));
        let mut options = RestoreOptions { backup: Some(summary.backup), log, ..RestoreOptions::default() };
        if summary.kind == BackupKind::Complete && random.below(3) == 0 {
            let earliest_ms = listing[0].summary.began_ms.min(summary.began_ms).saturating_sub(200);
            options.until = Some(ReplicatedMs(random.between((earliest_ms, summary.began_ms))));
            options.backup = options.backup.filter(|_| options.log.is_some() || random.coin());
        }
        options
    }
}

/// The cluster into which backups are restored.
struct Target {
    testbed: Testbed,
    /// The events for the report of the run, once for each occurrence.
    events: Vec<&'static str>,
}

impl Target {
    /// Starts an empty cluster of one or three nodes, whose clocks are ahead of all timestamps in `source`.
    fn start(source: &Testbed, bucket: &Bucket, random: &mut Random) -> Result<Target, Violation> {
        let mut profile = source.profile.clone();
        profile.nodes = if random.below(4) == 0 { vec![1] } else { vec![1, 2, 3] };
        profile.replication = profile.nodes.len();
        profile.partitions = 1;
        profile.state_machine_profile = StateMachineProfile {
            state_loss_node: None,
            log_only_from: None,
            ..profile.state_machine_profile
        };
        profile.clients = 0;
        profile.core_apps.count = 0;
        profile.embedded = false;
        profile.joined_node = None;
        profile.disk_bytes = None;
        profile.failing_cores.clear();
        // One import request may hold a whole file.
        profile.fit_requests_of(bucket.content_bytes_max());
        let world = World::new(random.bits());
        let ahead_ms = source.checkers.newest_timestamp().saturating_sub(world.clock(1).wall.0);
        profile.nodes.iter().for_each(|node| world.jump_wall_clock(*node, ahead_ms.cast_signed()));
        let restart_policy = RestartPolicy::new((10 * MILLISECOND, SECOND / 2), random.coin());
        let mut testbed = Testbed::new(world, profile, restart_policy, Random::new(random.bits()));
        testbed.checkers.check_nodes_in_isolation();
        limit_snapshots(&testbed);
        if testbed.profile.is_tiered {
            Archives::add_to(&mut testbed, Random::new(random.bits()));
        }
        for node in testbed.profile.nodes.clone() {
            testbed.boot(node)?;
        }
        let mut target = Target { testbed, events: Vec::new() };
        if target.testbed.profile.is_tiered {
            target.set_bucket()?;
        }
        Ok(target)
    }

    fn set_bucket(&mut self) -> CheckResult {
        let mut process = ToolProcess::boot(CLIENT_ID, &self.testbed.world, &self.testbed.profile);
        let cluster = process.client().cluster();
        process.start(async move { while cluster.set_archive(Some(archives::URL)).await.is_err() {} });
        let deadline = self.testbed.now() + STEP_MAX_NS;
        while self.run_until_client_tick(deadline)? {
            if process.tick().is_some() {
                return Ok(());
            }
        }
        violated(FINISHES, "the bucket cannot be set")
    }

    /// Lets the archives catch up with a restore, which is much faster than their timers.
    fn pause_if_tiered(&mut self) -> CheckResult {
        if !self.testbed.profile.is_tiered {
            return Ok(());
        }
        let deadline = self.testbed.now() + self.testbed.random.below(3 * SECOND);
        while self.run_until_client_tick(deadline)? {}
        let processes = self.testbed.cluster.nodes.values().filter_map(|node| node.process.as_ref());
        let mut states = processes.flat_map(Process::data_replicas).map(|(_, replica)| replica.state());
        let is_archived = states.any(|state| state.is_restoring() && state.archived().is_some());
        self.events.extend(is_archived.then_some(ARCHIVED_MEANWHILE));
        Ok(())
    }

    /// Runs a restore until it succeeds. Returns `None` if its point in time is rejected.
    fn restore(
        &mut self,
        bucket: &Bucket,
        options: &RestoreOptions,
    ) -> Result<Option<RestoreOutcome>, Violation> {
        let Testbed { world, profile, random, .. } = &mut self.testbed;
        world.set_net_faults(FaultPlan::from_seed(random.bits(), &profile.nodes).net);
        let mut faults_left = random.below(7);
        let mut failures = 0;
        loop {
            let has_faults = faults_left > 0;
            if !has_faults {
                self.testbed.world.clear_faults();
                bucket.end_faults();
            }
            let result = self.run_restore(bucket, options, &mut faults_left)?;
            tracing::info!(
                ms = self.testbed.now() / MILLISECOND,
                "simulator: {options:?} ends with {result:?}"
            );
            match result {
                Some(Ok(outcome)) => {
                    self.testbed.world.clear_faults();
                    Archives::end_faults(&self.testbed);
                    self.pause_if_tiered()?;
                    return Ok(Some(outcome));
                }
                Some(Err(error @ Error::Corrupt { .. })) => {
                    return violated(LISTED_IS_INTACT, error.to_string());
                }
                Some(Err(Error::Rejected(reason)))
                    if options.until.is_some() && reason.contains("--until") =>
                {
                    self.events.push(REJECTED);
                    return Ok(None);
                }
                _ => {}
            }
            failures += u32::from(!has_faults);
            ensure(FINISHES, failures <= FAILURES_MAX, || {
                format!("{options:?} fails without faults: {result:?}")
            })?;
            faults_left = faults_left.saturating_sub(1);
            self.pause_if_tiered()?;
            self.check_incomplete_partition()?;
            self.events.push(RESUMED);
        }
    }

    /// Tries to read a partition whose restore was interrupted. A reader would mistake its end for the end of the log,
    /// so the read must not succeed (invariant 14).
    fn check_incomplete_partition(&mut self) -> CheckResult {
        let incomplete = |testbed: &Testbed| {
            let processes = testbed.cluster.nodes.values().filter_map(|node| node.process.as_ref());
            let leaders =
                processes.flat_map(Process::data_replicas).filter(|(_, replica)| replica.is_leader());
            let incomplete = leaders.filter(|(_, replica)| replica.state().is_restoring());
            Vec::from_iter(incomplete.map(|(_, replica)| (replica.partition(), replica.generation())))
        };
        let Some(leadership) = incomplete(&self.testbed).pop() else { return Ok(()) };
        let mut process = ToolProcess::boot(CLIENT_ID, &self.testbed.world, &self.testbed.profile);
        let partition = process.client().partition_by_id(leadership.0);
        process.start(async move { partition.read_page(.., ConsistencyLevel::Linearizable).await.is_ok() });
        let deadline = self.testbed.now() + SECOND / 10;
        while self.run_until_client_tick(deadline)? {
            let Some(has_read) = process.tick() else { continue };
            return ensure(14, !has_read || !incomplete(&self.testbed).contains(&leadership), || {
                format!("partition {} was read during its restore", leadership.0)
            });
        }
        Ok(())
    }

    /// Runs the command once, and injects up to `faults_left` faults. Returns `None` if it is killed or does not end.
    fn run_restore(
        &mut self,
        bucket: &Bucket,
        options: &RestoreOptions,
        faults_left: &mut u64,
    ) -> Result<Option<Result<RestoreOutcome, Error>>, Violation> {
        let mut process = ToolProcess::boot(CLIENT_ID, &self.testbed.world, &self.testbed.profile);
        let client = process.client();
        let store = bucket.connect(&client, usize::MAX);
        let options = options.clone();
        process.start(async move { tidelog_backup::restore(&client, &store, &options, &NoProgress).await });
        let mut fault_at_step = self.testbed.random.between((20, 120));
        let deadline = self.testbed.now() + STEP_MAX_NS;
        while self.run_until_client_tick(deadline)? {
            bucket.set_time(self.testbed.now());
            if let Some(result) = process.tick() {
                return Ok(Some(result));
            }
            if *faults_left > 0 && process.steps() >= fault_at_step {
                if self.testbed.random.below(3) == 0 {
                    break;
                }
                *faults_left -= 1;
                fault_at_step += self.testbed.random.between((1, 30));
                self.inject_node_fault();
            }
        }
        Ok(None)
    }

    fn inject_node_fault(&mut self) {
        let testbed = &mut self.testbed;
        let running = testbed.cluster.running_nodes();
        let Some(node) = testbed.random.pick(&running).copied() else { return };
        self.events.push(NODE_FAULT);
        match testbed.random.below(5) {
            0 => running.into_iter().for_each(|node| testbed.terminate(node, true)),
            1 => testbed.terminate(node, false),
            2 => {
                let duration_ns = testbed.random.below(SECOND);
                testbed.isolate_for(node, duration_ns);
            }
            _ => {
                let (ops_ahead, crash_point) = Schedule::draw_crash_point(&mut testbed.random, 4);
                testbed.world.crash_at(node, testbed.world.disk_ops(node) + ops_ahead, crash_point);
            }
        }
    }

    /// Runs the cluster until the client must be ticked. Returns false if the deadline comes first.
    fn run_until_client_tick(&mut self, deadline_ns: u64) -> Result<bool, Violation> {
        while let Some(event) = self.testbed.next_event(deadline_ns) {
            if matches!(event, SimEvent::Tick(CLIENT_ID)) {
                return Ok(true);
            }
            self.testbed.handle_event(event, |_, _| {})?;
        }
        Ok(false)
    }

    /// Returns the logs and the checkpoints that a restore has left. All nodes may lose power first.
    fn read_back(&mut self, outcome: &RestoreOutcome) -> Result<(Vec<RestoredLog>, Vec<KeyView>), Violation> {
        if self.testbed.random.below(4) == 0 {
            self.testbed
                .cluster
                .running_nodes()
                .into_iter()
                .for_each(|node| self.testbed.terminate(node, true));
        }
        let names = Vec::from_iter(outcome.logs.iter().map(|log| log.name.clone()));
        let mut failures = 0;
        let (mut logs, keys) = loop {
            let mut process = ToolProcess::boot(CLIENT_ID, &self.testbed.world, &self.testbed.profile);
            process.start(read_cluster(process.client(), names.clone()));
            let deadline = self.testbed.now() + STEP_MAX_NS;
            let mut result = None;
            while result.is_none() && self.run_until_client_tick(deadline)? {
                result = process.tick();
            }
            let error = match result {
                Some(Ok(contents)) => break contents,
                result => result.and_then(Result::err),
            };
            failures += 1;
            ensure(FINISHES, failures <= FAILURES_MAX, || format!("the logs cannot be read: {error:?}"))?;
        };
        for log in logs.iter_mut().filter(|log| !is_kafka_log(&log.info.name)) {
            log.partitions.iter_mut().try_for_each(|partition| self.wait_for_states(partition))?;
        }
        for partition in logs.iter().flat_map(|log| &log.partitions) {
            self.events.extend((!partition.states.is_empty()).then_some(WITH_STATE));
            self.events.extend(partition.description.archived.map(|_| ARCHIVED));
            self.events.extend(partition.is_compacted.then_some(COMPACTED));
            self.events.extend((partition.description.bounds.start.0 > 0).then_some(TRIMMED));
        }
        Ok((logs, keys))
    }

    /// Waits until all nodes run and all state machines of a partition have reached its end, and records their states.
    fn wait_for_states(&mut self, partition: &mut RestoredPartition) -> CheckResult {
        let deadline = self.testbed.now() + STEP_MAX_NS;
        while self.testbed.profile.state_machines && self.testbed.now() < deadline {
            let cluster = &self.testbed.cluster;
            let hosts =
                cluster.nodes.values().filter(|node| cluster.replica(node.id, partition.id).is_some());
            partition.states = hosts.map(|node| node.journal.state_of(partition.id)).collect();
            let has_all_records = |(end, _): &(u64, u32)| *end == partition.description.bounds.end.0;
            if cluster.running_nodes() == self.testbed.profile.nodes
                && partition.states.iter().all(has_all_records)
            {
                break;
            }
            self.run_until_client_tick(self.testbed.now() + 20 * MILLISECOND)?;
        }
        Ok(())
    }
}

/// Reads the logs with these names, and all checkpoints.
async fn read_cluster(
    client: Client,
    names: Vec<String>,
) -> Result<(Vec<RestoredLog>, Vec<KeyView>), tidelog_net::Error> {
    let mut logs = Vec::new();
    for name in names {
        let log = client.cluster().open_log(&name).await?;
        let mut partitions = Vec::new();
        for partition in (0..log.partition_count()).map(|number| log.partition(number)) {
            let description = partition.describe().await?;
            let mut from = description.bounds.start;
            let mut records = Vec::new();
            let mut is_compacted = false;
            while from < description.bounds.end {
                let page = partition.read_page(from.., ConsistencyLevel::Linearizable).await?;
                if page.next.offset <= from {
                    break;
                }
                from = page.next.offset;
                is_compacted |= page.is_compacted;
                records.extend(page.records.into_iter().map(|record| (record, page.is_compacted)));
            }
            let id = partition.id();
            partitions.push(RestoredPartition { id, description, records, is_compacted, states: Vec::new() });
        }
        logs.push(RestoredLog { info: log.info().clone(), partitions });
    }
    Ok((logs, client.consistent_core().list(CHECKPOINT_PREFIX).await?))
}
