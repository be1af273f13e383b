//! The driver, which runs one seed. First a cluster and its clients run under faults. Then comes the *fault-free
//! phase*, in which the cluster must recover completely and pass further tests, called *trials*.
//!
//! Here and in the submodules, the first argument of `ensure` and `violated` is the number of an invariant in
//! `docs/internals/invariants.md`. An *alarm* is a timer of the simulated world, and *the core* is the consistent core.

mod addresses;
mod consistent_core;
mod disk_replacement;
mod every_copy;
mod fault_free;
mod focus;
mod gray_faults;
mod hostile;
mod identity;
mod joined_node;
mod logs;
mod lone_tail;
mod lost_quorum;
mod members;
mod progress;
mod restarts;
#[cfg(test)]
mod scenario;
#[cfg(test)]
mod scripted;
mod segments;
#[cfg(test)]
mod shards;
mod stalls;
mod triggered_faults;

use crate::SimOptions;
use crate::checkers::{CheckResult, Checkers, Violation, ensure, violated};
use crate::cluster::{Cluster, DISK_ERROR_FAULTS};
use crate::corruption::FaultAtlas;
use crate::faults::{InjectedFault, STALL_NS, Schedule};
use crate::hostile::{Behaviours, HostileMember};
use crate::lone_tail_fault::{self, LoneTailFault};
use crate::measuring_writer::{MEASURING_WRITER_ID, MeasuringWriter};
use crate::node::ProcessExit;
use crate::panics;
use crate::profile::Profile;
use crate::report::{COMMITS_MIN, Failure, NoticedBy, Outcome, RECOVERIES_MIN, SeedReport};
use crate::wire;
use crate::workload::Workload;
use focus::Focus;
use gray_faults::GrayFaults;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_sim::{DiskFault, Random, SimEvent, World};
use tidelog_types::Branch;
use triggered_faults::TriggeredFaults;

/// One second in nanoseconds, the unit of simulated time.
const SECOND: u64 = 1_000_000_000;
/// The invariant that a panic of the product violates.
const PANIC_INVARIANT: u8 = 17;
/// Tags of the alarms that the driver sets in the simulated world. Most are a base to which a node id is added. A tag
/// below `ALARM_BOOT` is the index of a scheduled fault.
const ALARM_BOOT: u64 = 1 << 20;
const ALARM_HEAL_NETWORK: u64 = 2 << 20;
const ALARM_POWER_LOSS: u64 = 3 << 20;
const ALARM_FAULT_PLAN: u64 = 4 << 20;
const ALARM_LONE_TAIL: u64 = 5 << 20;
/// A full disk first gets a little space, and then its former capacity.
const ALARM_SOME_SPACE: u64 = 6 << 20;
const ALARM_RESTORE_SPACE: u64 = 7 << 20;
const ALARM_RESTORE_DISK_SPEED: u64 = 8 << 20;
const ALARM_WIPE: u64 = 9 << 20;
const ALARM_CHANGE_MEMBERS: u64 = 10 << 20;
const ALARM_GRAY_FAULT: u64 = 11 << 20;
/// How often a [lone-tail fault](crate::lone_tail_fault) may be postponed, because it needs a healthy cluster.
const LONE_TAIL_RETRIES_MAX: u64 = 40;
/// A run with at least this many seconds under faults includes every optional trial of the fault-free phase.
const ALL_TRIALS_FROM_SECONDS: u64 = 60;

/// A run in progress.
struct Run {
    world: World,
    profile: Profile,
    schedule: Schedule,
    random: Random,
    cluster: Cluster,
    workload: Workload,
    checkers: Checkers,
    /// Tracks all injected corruption, so that no more is injected than the cluster can repair.
    atlas: FaultAtlas,
    /// The faults that are injected when a node reaches a certain state, and not at a scheduled time.
    fault_triggers: TriggeredFaults,
    gray: GrayFaults,
    /// The client of the check of progress that is running, if any.
    measuring_writer: Option<MeasuringWriter>,
    /// The corrupt entries that no other replica retains any more, as (node, partition, index).
    lost_entries: Vec<(u64, u64, u64)>,
    /// The fault in progress, if any, in which a disk loses a log tail that only some nodes have.
    lone_tail: Option<LoneTailFault>,
    /// How often a lone-tail fault was postponed.
    lone_tail_retries: u64,
    /// How often the driver has injected each fault, by its name in reports.
    fault_counts: BTreeMap<&'static str, u64>,
    /// The number of processes that crashed or were killed.
    crashes: u64,
    /// The nodes that have been ticked since this set was last cleared.
    ticked_nodes: BTreeSet<u64>,
    /// The nodes whose disk a trial has removed. The restart alarm of an earlier crash must not start them.
    diskless: BTreeSet<u64>,
    /// Whether the fault-free phase has begun, in which no operation fails any more.
    fault_free: bool,
    /// Whether the run is shutting down, so that nodes which stop are not restarted.
    shutting_down: bool,
    /// The processes, as (node, boot count), whose disk was observed to record the bootstrap.
    bootstrapped: BTreeSet<(u64, u64)>,
    /// The partition, expected configuration, voters and learners of a membership request that the operator will send
    /// again.
    repeated_change: Option<(u64, u64, Vec<u64>, Vec<u64>)>,
    /// The machines that currently have a wrong data directory in place of their node's own.
    impostors: BTreeMap<u64, identity::Impostor>,
    /// The hostile (Byzantine) member, which sends false messages, while it is active.
    hostile: Option<HostileMember>,
    /// Fixed behaviours for the hostile member, to use instead of random ones.
    hostile_behaviours: Option<Behaviours>,
    hostile_counters: hostile::HostilePhaseCounters,
    /// Whether a partition cannot elect a leader until an operator recovers it, because no replica can tell whether an
    /// entry was committed. See [`crate::undecided`].
    undecided: bool,
    /// The number of disk stalls that the cluster survived in the fault-free phase.
    stalls_survived: u64,
    /// Counts starts on WALs with a missing or truncated segment.
    segments: segments::SegmentLossCounts,
}

/// Runs one seed to completion and returns its report.
pub(crate) fn run_seed(options: &SimOptions) -> SeedReport {
    take_coverage_marks(); // Discard the coverage marks of earlier runs on this thread.
    let world = World::new(options.seed);
    world.retain_trace_lines(options.trace_lines);
    let mut random = Random::new(options.seed ^ 0x5EED_0F7E_5713_0001);
    let focus = Focus::draw(&mut random);
    let profile = focus.profile(&mut random);
    let mut schedule = Schedule::draw(options, &profile.nodes, &mut random);
    if let Some(ppm) = profile.extreme_drift_ppm {
        schedule.plan.drift_ppm_max = ppm;
    }
    if profile.limits_follower_lag() {
        schedule.add_early(&[InjectedFault::IsolateFollower; 2], options.seconds, &mut random);
    }
    focus.add_faults(&mut schedule, options.seconds, &mut random);
    let mut run = Run::new(world, profile, schedule, random);
    run.fault_triggers = TriggeredFaults::draw(focus.required_trigger(), options.seconds, &mut run.random);
    let failure = match panics::catch(|| run.run_all_phases(options.seconds)) {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some((violation.invariant, NoticedBy::Checker, violation.message)),
        Err(panic) => Some((PANIC_INVARIANT, NoticedBy::Panic, panic)),
    };
    let failure = failure.map(|(invariant, noticed_by, message)| Failure {
        invariant,
        noticed_by,
        event: run.world.event_count(),
        at_ms: run.world.now() / 1_000_000,
        message,
        replay: options.replay_command(),
        state: panics::catch(|| run.cluster.describe()).unwrap_or_default(),
        trace: run.world.trace_lines(),
    });
    let report = run.report(options, failure);
    // After a panic, the product may panic again while it is dropped.
    drop(panics::catch(move || drop(run)));
    report
}

/// Returns how often this thread has reached each coverage mark since the last call.
fn take_coverage_marks() -> BTreeMap<String, u64> {
    Branch::ALL.iter().map(|branch| (branch.name().to_owned(), branch.take())).collect()
}

/// Returns the factor by which randomised tests run longer than usual.
#[cfg(test)]
fn test_rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(1)
}

impl Run {
    fn new(world: World, profile: Profile, schedule: Schedule, mut random: Random) -> Run {
        world.set_framing(&profile.all_nodes().collect::<Vec<_>>(), wire::frame_length);
        world.protect_frames(wire::reports_role_end);
        Run {
            cluster: Cluster::new(&world, &profile),
            checkers: Checkers::new(&world, &profile),
            workload: Workload::new(&world, &profile, &mut random),
            gray: GrayFaults::draw(world.seed()),
            measuring_writer: None,
            world,
            profile,
            schedule,
            random,
            atlas: FaultAtlas::default(),
            fault_triggers: TriggeredFaults::default(),
            lost_entries: Vec::new(),
            lone_tail: None,
            lone_tail_retries: 0,
            fault_counts: InjectedFault::names()
                .chain([restarts::CORRUPT_END])
                .chain(GrayFaults::names())
                .chain(progress::TRIALS)
                .map(|name| (name, 0))
                .collect(),
            crashes: 0,
            ticked_nodes: BTreeSet::new(),
            diskless: BTreeSet::new(),
            fault_free: false,
            shutting_down: false,
            bootstrapped: BTreeSet::new(),
            impostors: BTreeMap::new(),
            hostile: None,
            hostile_behaviours: None,
            hostile_counters: hostile::HostilePhaseCounters::default(),
            undecided: false,
            repeated_change: None,
            stalls_survived: 0,
            segments: segments::SegmentLossCounts::default(),
        }
    }

    /// Returns a cluster with the basic profile, adjusted by `adjust`, that has run for two seconds without a fault.
    #[cfg(test)]
    fn warmed_up(seed: u64, adjust: impl FnOnce(&mut Profile)) -> Run {
        let mut random = Random::new(seed);
        let mut profile = Profile::basic(&mut random);
        adjust(&mut profile);
        let mut run = Run::new(World::new(seed), profile, Schedule::none(), random);
        for id in run.profile.nodes.clone() {
            run.boot(id).unwrap();
        }
        run.workload.start();
        run.run_until(2 * SECOND, |_| false).unwrap();
        run.begin_fault_free_phase().unwrap();
        run
    }

    fn report(&self, options: &SimOptions, failure: Option<Failure>) -> SeedReport {
        let (commits, recoveries) = (self.checkers.commits(), self.checkers.recoveries());
        let outcome = match &failure {
            Some(_) => Outcome::Failed,
            None if self.undecided => Outcome::Undecided,
            None if commits < COMMITS_MIN || recoveries < RECOVERIES_MIN => Outcome::Thin,
            None => Outcome::Ok,
        };
        let (app_counts, outcomes) = (self.cluster.app_counters(), self.checkers.history.outcomes);
        let multi_shard_nodes =
            self.profile.nodes.iter().filter(|node| self.profile.shards_of(**node) > 1).count();
        let (truncated_logs, repaired_logs) = self.checkers.corruption_resolutions();
        let rejection_names = [
            "session: expired",
            "session: sequence of another payload",
            "session: gap",
            "append: another end than expected",
            "append: token too old",
        ];
        let mut faults = self.world.fault_counts();
        faults.extend(&self.fault_counts);
        faults.extend([
            ("embedder: answers", app_counts.responses),
            ("embedder: answers of a queue", app_counts.queue_responses),
            ("embedder: askers dropped", app_counts.dropped),
            ("embedder: reads", app_counts.reads),
            ("embedder: state machines waited for", app_counts.barriers),
            ("embedder: records of tails", app_counts.tail_records),
            ("embedder: cursors", app_counts.cursors),
            ("shards: a node with several", multi_shard_nodes as u64),
            ("retention: a later log start", self.checkers.log_start_advances()),
            ("retention: a log begins behind a base", self.checkers.snapshot_point_restarts()),
            ("retention: a log begins behind a peer's snapshot", self.checkers.snapshot_installs()),
            ("retention: a base makes a log whole", self.checkers.snapshot_point_repairs()),
            ("members: changes committed", self.checkers.membership_changes()),
            ("core: moves of partitions", self.checkers.maps.moves()),
            ("core: moves that operators ask for", self.checkers.maps.moves_by_operators()),
            ("core: leases granted", self.checkers.holders.grants),
            ("core: leases of another client before", self.checkers.holders.holder_changes),
            ("core: operations on keys", self.checkers.keys.operations() as u64),
            ("core: versions that watches covered", self.checkers.watches.versions_covered),
            ("transfers: a voter is asked to stand", self.checkers.transfers()),
            ("shard heartbeats: a follower hears its leader by them", self.checkers.quiesced_observations()),
            ("late answers to a leader", self.cluster.late_responses()),
            ("calm: a disk stalls", self.stalls_survived),
            ("session: used first after a lull", self.workload.first_uses_after_idle()),
            ("deciding: a log truncated by denials", truncated_logs),
            ("deciding: entries came back", repaired_logs),
            ("results: told", outcomes.results),
            ("results: missing", outcomes.without_result),
        ]);
        faults.extend(rejection_names.into_iter().zip(self.workload.rejections()));
        faults.extend(self.workload.owner_event_counts());
        faults.extend(self.checkers.rewrite_counts());
        faults.extend(
            self.hostile_counters
                .counts()
                .into_iter()
                .chain(self.segments.counts())
                .chain(self.fault_triggers.counts()),
        );
        for (name, count) in self.cluster.nodes.values().flat_map(|node| node.journal.counts()) {
            *faults.entry(name).or_default() += count;
        }
        SeedReport {
            seed: options.seed,
            outcome,
            trace_hash: format!("{:016x}", self.world.trace_hash()),
            events: self.world.event_count(),
            simulated_ms: self.world.now() / 1_000_000,
            nodes: self.profile.nodes.len() as u64,
            partitions: self.profile.partitions,
            commits,
            elections: self.checkers.elections(),
            crashes: self.crashes,
            recoveries,
            acked: outcomes.acked,
            unknown: outcomes.unknown,
            rejected: outcomes.rejected,
            reads: outcomes.reads,
            faults: faults.into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
            marks: take_coverage_marks(),
            failure,
        }
    }

    /// Runs all phases: `seconds` under faults, the fault-free phase with its trials, and the final checks.
    fn run_all_phases(&mut self, seconds: u64) -> CheckResult {
        self.world.set_alarm(self.schedule.plan_from_ns, ALARM_FAULT_PLAN);
        self.schedule.set_alarms(&self.world);
        self.start_gray_faults();
        if self.profile.membership_changes {
            self.world.set_alarm(2 * SECOND, ALARM_CHANGE_MEMBERS);
        }
        (self.cluster.node_configs.use_host_names, self.cluster.node_configs.randomize) =
            (self.random.coin(), true);
        self.boot_initial_members()?;
        self.workload.start();
        self.run_until(seconds * SECOND, |_| false)?;
        self.clear_zones();
        self.begin_fault_free_phase()?;
        self.settle_members()?;
        self.settle_logs()?;
        self.settle_map()?;
        if !self.undecided {
            self.wait_for_registrations()?;
            self.wait_for_progress()?;
            self.wait_for_catch_up()?;
            self.wait_for_repairs()?;
            self.check_core_liveness()?;
            self.check_progress()?;
            self.maybe_run_trial(seconds, Run::check_disk_stall)?;
            self.maybe_run_trial(seconds, Run::check_wal_space)?;
            self.maybe_run_trial(seconds, Run::check_disk_rollback)?;
        }
        // A disk rollback can also leave a partition undecided, because the other nodes may have lost power while they
        // wrote the same entries.
        if self.undecided {
            self.checkers.check_linearizable()?;
            self.recover_quorum()?;
            self.wait_for_progress()?;
            self.lost_entries = self.atlas.unrepaired_entries(&self.checkers);
            self.lost_entries.extend(self.cluster.corrupt_entries());
        } else {
            self.add_node()?;
            self.maybe_run_trial(seconds, Run::replace_disk)?;
            self.maybe_run_trial(seconds, Run::remove_and_rejoin_node)?;
            self.checkers.check_linearizable()?;
            self.lose_majority()?;
            self.run_hostile_phase()?;
            if self.hostile_counters.runs == 0 {
                self.maybe_run_trial(seconds, Run::corrupt_every_copy)?;
                self.wait_for_convergence()?;
            }
        }
        self.stop_all()?;
        self.checkers.finish(&self.lost_entries)?;
        self.restart_on_corrupt_ends()
    }

    /// Runs an optional test (a *trial*) of the fault-free phase. A trial takes at least as long as the faults of a
    /// short run, so it is included with a probability that rises with the run's `seconds`.
    fn maybe_run_trial(&mut self, seconds: u64, trial: fn(&mut Run) -> CheckResult) -> CheckResult {
        if self.random.below(ALL_TRIALS_FROM_SECONDS) < seconds { trial(self) } else { Ok(()) }
    }

    /// Runs the simulation until the time `deadline_ns`, or until `is_done` returns true. Returns whether `is_done`
    /// ended it.
    fn run_until(
        &mut self,
        deadline_ns: u64,
        mut is_done: impl FnMut(&mut Run) -> bool,
    ) -> Result<bool, Violation> {
        while let Some(event) = self.world.step_until(deadline_ns) {
            self.handle_event(event)?;
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn handle_event(&mut self, event: SimEvent) -> CheckResult {
        self.checkers.history.now = self.world.now();
        match event {
            SimEvent::Tick(id) if self.workload.is_client(id) => {
                let result = self.workload.tick(id, &mut self.checkers);
                if self.hostile_counters.runs == 0 {
                    return result;
                }
                // Responses to clients cannot be checked once a hostile member has sent false messages.
                if result.is_err() {
                    self.world.wake(id);
                }
                Ok(())
            }
            SimEvent::Tick(MEASURING_WRITER_ID) => {
                self.measuring_writer.as_mut().map_or(Ok(()), |writer| writer.tick(&mut self.checkers))
            }
            SimEvent::Tick(id) if self.hostile.as_ref().is_some_and(|hostile| hostile.node().0 == id) => {
                if let Some(hostile) = &mut self.hostile {
                    hostile.tick(&self.cluster);
                }
                Ok(())
            }
            SimEvent::Tick(id) => {
                self.ticked_nodes.insert(id);
                let exit = self.cluster.tick(id);
                self.check_node(id)?;
                if !self.fault_free {
                    self.fault_triggers.inspect(id, &self.cluster, &self.world, &mut self.random);
                }
                let may_send = self.workload.may_send();
                let app_result = self.cluster.tick_app(id, may_send, !self.fault_free, &mut self.checkers);
                if self.checkers.checks_client_responses() {
                    app_result?;
                }
                exit.map_or(Ok(()), |exit| self.on_process_exit(id, exit))
            }
            SimEvent::Down(id) => {
                if !self.world.is_up(id) {
                    self.on_process_lost(id);
                }
                Ok(())
            }
            SimEvent::Alarm(ALARM_FAULT_PLAN) if !self.fault_free => {
                self.world.set_plan(self.schedule.plan.clone());
                Ok(())
            }
            SimEvent::Alarm(tag) if (ALARM_HEAL_NETWORK..ALARM_POWER_LOSS).contains(&tag) => {
                let id = tag - ALARM_HEAL_NETWORK;
                for other in self.profile.nodes.iter().filter(|other| **other != id) {
                    self.world.heal(id, *other);
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if (ALARM_POWER_LOSS..ALARM_FAULT_PLAN).contains(&tag) => {
                if !self.fault_free && self.world.is_up(tag - ALARM_POWER_LOSS) {
                    self.terminate(tag - ALARM_POWER_LOSS, true);
                }
                Ok(())
            }
            SimEvent::Alarm(ALARM_CHANGE_MEMBERS) => {
                self.change_members();
                Ok(())
            }
            SimEvent::Alarm(ALARM_GRAY_FAULT) => {
                self.inject_gray_fault();
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= ALARM_WIPE => self.on_wipe_alarm(tag - ALARM_WIPE),
            SimEvent::Alarm(tag) if tag >= ALARM_RESTORE_DISK_SPEED => {
                self.world.slow_disk(tag - ALARM_RESTORE_DISK_SPEED, 1);
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= ALARM_RESTORE_SPACE => {
                if !self.fault_free {
                    self.world.set_capacity(tag - ALARM_RESTORE_SPACE, self.profile.disk_bytes);
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= ALARM_SOME_SPACE => {
                let (id, segment_bytes) = (tag - ALARM_SOME_SPACE, self.profile.segment_bytes());
                if !self.fault_free {
                    // The added space is sometimes less than the next segment needs.
                    let capacity = self.world.disk_used(id) + self.random.between((0, 2 * segment_bytes));
                    self.world.set_capacity(id, Some(capacity));
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= ALARM_LONE_TAIL && !self.fault_free => {
                let stage = usize::try_from(tag - ALARM_LONE_TAIL)
                    .ok()
                    .and_then(|n| lone_tail_fault::TailStage::ALL.get(n))
                    .copied();
                stage.map_or(Ok(()), |stage| self.advance_lone_tail(stage))
            }
            SimEvent::Alarm(tag) if (ALARM_BOOT..ALARM_HEAL_NETWORK).contains(&tag) => match tag - ALARM_BOOT
            {
                id if self.diskless.contains(&id) => Ok(()),
                id => self.boot(id),
            },
            SimEvent::Alarm(fault_index) if !self.fault_free => self.inject_fault(fault_index),
            SimEvent::Alarm(_) => Ok(()),
        }
    }

    /// Runs the checkers on a node after it was ticked or started.
    fn check_node(&mut self, id: u64) -> CheckResult {
        if self.impostors.contains_key(&id) {
            return self.check_impostor(id);
        }
        self.check_bootstrap(id)?;
        self.cluster.nodes.get_mut(&id).map_or(Ok(()), |node| self.checkers.after_tick(node))?;
        let Some((partition, first_index)) = self.cluster.confirmed_corruption(id) else {
            return Ok(());
        };
        ensure(8, !self.atlas.is_untouched() || self.read_errors() > 0, || {
            format!(
                "node {id} partition {partition}: entry {first_index} is considered corrupt, although no corruption was injected and no read failed"
            )
        })
    }

    fn read_errors(&self) -> u64 {
        self.world.fault_counts().get("read error").copied().unwrap_or(0)
    }

    // Starting and stopping processes.

    fn boot(&mut self, id: u64) -> CheckResult {
        if self.world.is_up(id) {
            return Ok(());
        }
        self.diskless.remove(&id);
        // Data that became durable during a crash belongs to the previous process.
        self.checkers.read_disk(id)?;
        self.randomize_node_config(id);
        if !self.fault_free {
            // WAL recovery is simulated as a single step, so no alarm could end a disk slowdown during it. In seed
            // 425389447 recovery took an hour for that reason.
            self.world.slow_disk(id, 1);
            self.world.slow_flushes(id, Duration::ZERO);
        }
        let crash =
            if self.fault_free { None } else { self.schedule.draw_crash_in_recovery(&mut self.random) };
        let exit = self.start_process(id, crash);
        if !self.fault_free {
            self.world.slow_flushes(id, self.gray.flush_delay(id));
        }
        self.check_node(id)?;
        self.atlas.prune(&self.checkers);
        exit.map_or(Ok(()), |exit| self.on_process_exit(id, exit))
    }

    /// See [`Cluster::boot`].
    fn start_process(
        &mut self,
        id: u64,
        crash: Option<(u64, tidelog_sim::CrashPoint)>,
    ) -> Option<ProcessExit> {
        self.checkers.timestamps.on_node_start(&self.world, self.cluster.nodes.get(&id)?);
        self.cluster.boot(id, crash)
    }

    /// Handles a process that crashed or was killed, and schedules its restart.
    fn on_process_lost(&mut self, id: u64) {
        self.crashes += 1;
        self.cluster.reap_process(id);
        if self.fault_free {
            return;
        }
        let downtime_ns = self.random.between(self.schedule.downtime_ns);
        let planned_restart =
            self.lone_tail.as_ref().and_then(|tail| tail.restart_at(id)).filter(|at| *at > self.world.now());
        self.world.set_alarm(planned_restart.unwrap_or(self.world.now() + downtime_ns), ALARM_BOOT + id);
    }

    /// Handles a process that exited by itself: checks that a fault explains any failure, and schedules its restart.
    fn on_process_exit(&mut self, id: u64, exit: ProcessExit) -> CheckResult {
        if let ProcessExit::Mispredicted(reason) = exit {
            return violated(23, format!("node {id}: {reason}"));
        }
        let disk_errors: u64 = {
            let counts = self.world.fault_counts();
            DISK_ERROR_FAULTS.iter().filter_map(|name| counts.get(name)).sum()
        };
        // No operation fails in the fault-free phase. But a node may only learn of an earlier failure then, and it
        // exits only after its other operations have completed.
        let process = self.cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
        let failed_earlier = matches!((&exit, process), (ProcessExit::Failed(reason), Some(process)) if process.quotes_device_error(reason));
        self.cluster.reap_process(id);
        if exit == ProcessExit::Crashed {
            // The world reports this crash again later, which is harmless.
            *self.fault_counts.entry(InjectedFault::CrashInRecovery.name()).or_insert(0) += 1;
            self.on_process_lost(id);
            return Ok(());
        }
        if let ProcessExit::Failed(reason) = exit {
            ensure(17, disk_errors > 0 && (!self.fault_free || failed_earlier), || {
                format!("node {id} failed, although no injected fault explains it: {reason}")
            })?;
        }
        if !self.shutting_down {
            // This includes a node that was asked to stop before the fault-free phase and stopped late.
            let downtime_ns =
                if self.fault_free { 0 } else { self.random.between(self.schedule.downtime_ns) };
            self.world.set_alarm(self.world.now() + downtime_ns, ALARM_BOOT + id);
        }
        Ok(())
    }

    /// Ends a node's process abruptly: by a power loss, which may lose writes that were not fsynced, if `power_lost` is
    /// true, and otherwise as SIGKILL does.
    fn terminate(&mut self, id: u64, power_lost: bool) {
        if power_lost {
            self.world.crash(id)
        } else {
            self.world.kill(id)
        }
        self.on_process_lost(id);
    }

    // Faults that the driver injects.

    /// Injects the scheduled fault with index `fault_index`.
    fn inject_fault(&mut self, fault_index: u64) -> CheckResult {
        let Some((_, fault)) = usize::try_from(fault_index)
            .ok()
            .and_then(|fault_index| self.schedule.faults.get(fault_index))
            .copied()
        else {
            return Ok(());
        };
        let running_ids = self.cluster.running_nodes();
        let Some(random_node) = self.random.pick(&running_ids).copied() else { return Ok(()) };
        let partition = self.random.below(self.profile.partitions);
        let any_log_partition = self.random.pick(self.checkers.partitions()).copied().unwrap_or(partition);
        let leader = self
            .checkers
            .leader(any_log_partition)
            .filter(|id| running_ids.contains(id))
            .unwrap_or(random_node);
        if fault == InjectedFault::LoneTail {
            if !self.begin_lone_tail(partition) && self.lone_tail_retries < LONE_TAIL_RETRIES_MAX {
                self.lone_tail_retries += 1;
                self.world.set_alarm(self.world.now() + SECOND / 4, fault_index);
            }
            return Ok(());
        }
        if let InjectedFault::CopyDirectory
        | InjectedFault::DuplicateDirectory
        | InjectedFault::WipeDirectory = fault
        {
            return self.inject_directory_fault(fault, random_node);
        }
        if let InjectedFault::LoseSegment | InjectedFault::TruncateSegment = fault {
            return self.inject_segment_loss(fault, random_node);
        }
        if fault == InjectedFault::LoseFile {
            return self.lose_file(random_node);
        }
        *self.fault_counts.entry(fault.name()).or_insert(0) += 1;
        tracing::info!(ms = self.world.now() / 1_000_000, "simulator: {}", fault.name());
        match fault {
            InjectedFault::Crash => self.terminate(random_node, true),
            InjectedFault::Kill => self.terminate(random_node, false),
            InjectedFault::CrashLeader => self.terminate(leader, true),
            InjectedFault::CrashAll => running_ids.iter().for_each(|id| self.terminate(*id, true)),
            InjectedFault::KillAll => running_ids.iter().for_each(|id| self.terminate(*id, false)),
            InjectedFault::PauseLeader => {
                let pause = Schedule::draw_pause(&mut self.random, self.profile.election_timeout);
                self.world.pause(leader, pause);
                self.target_stale_leader(leader, pause);
            }
            InjectedFault::IsolateLeader => {
                for other in self.profile.nodes.iter().filter(|other| **other != leader) {
                    self.world.partition(leader, *other);
                }
                let pause = Schedule::draw_pause(&mut self.random, self.profile.election_timeout);
                let heal_at_ns = self.world.now() + u64::try_from(pause.as_nanos()).unwrap_or(SECOND);
                self.world.set_alarm(heal_at_ns, ALARM_HEAL_NETWORK + leader);
                self.target_stale_leader(leader, pause);
            }
            InjectedFault::IsolateFollower => {
                let followers: Vec<u64> = running_ids.iter().copied().filter(|id| *id != leader).collect();
                let Some(follower) = self.random.pick(&followers).copied() else { return Ok(()) };
                for other in self.profile.nodes.iter().filter(|other| **other != follower) {
                    self.world.partition(follower, *other);
                }
                let heal_at_ns = self.world.now() + Schedule::draw_isolation_ns(&mut self.random);
                self.world.set_alarm(heal_at_ns, ALARM_HEAL_NETWORK + follower);
            }
            InjectedFault::StallAndDepose => self.stall_and_depose(leader, &running_ids),
            InjectedFault::HangDisk => {
                self.world.hang_disk(random_node, Schedule::draw_hang(&mut self.random))
            }
            InjectedFault::HangLeaderDisk => {
                self.world.hang_disk(leader, Schedule::draw_hang(&mut self.random))
            }
            InjectedFault::SlowDisk => {
                self.world.slow_disk(random_node, Schedule::draw_slowdown(&mut self.random));
                let duration_ns =
                    u64::try_from(Schedule::draw_hang(&mut self.random).as_nanos()).unwrap_or(SECOND);
                self.world.set_alarm(self.world.now() + duration_ns, ALARM_RESTORE_DISK_SPEED + random_node);
            }
            InjectedFault::Stop => self.cluster.stop(random_node),
            InjectedFault::RestartWhileFull => {
                let all_nodes = self.random.below(4) == 0;
                for id in if all_nodes { running_ids } else { vec![random_node] } {
                    self.world.set_capacity(id, Some(self.world.disk_used(id)));
                    let power_lost = self.random.coin();
                    self.terminate(id, power_lost);
                    let some_space_at = self.world.now() + self.random.between((SECOND, 5 * SECOND));
                    self.world.set_alarm(some_space_at, ALARM_SOME_SPACE + id);
                    self.world.set_alarm(
                        some_space_at + self.random.between((SECOND / 4, 4 * SECOND)),
                        ALARM_RESTORE_SPACE + id,
                    );
                }
            }
            InjectedFault::CrashAtOperation => {
                let (ops_ahead, crash_point) = Schedule::draw_crash_point(&mut self.random, 12);
                self.world.crash_at(random_node, self.world.disk_ops(random_node) + ops_ahead, crash_point);
            }
            InjectedFault::Corruption => self.inject_corruption(),
            _ => {}
        }
        Ok(())
    }

    /// Makes clients continue to send requests to an unreachable leader, until shortly after it is back.
    fn target_stale_leader(&mut self, leader: u64, pause: Duration) {
        let duration = pause + self.profile.election_timeout;
        self.workload.target_stale_leader(
            leader,
            self.world.now() + u64::try_from(duration.as_nanos()).unwrap_or(SECOND),
        );
    }

    /// Corrupts a few locations on random disks at once. Sometimes one of the affected nodes then restarts twice.
    fn inject_corruption(&mut self) {
        let mut affected_node = None;
        for _ in 0..self.random.between((1, 2 * self.profile.nodes.len() as u64)) {
            let Some(node) = self.random.pick(&self.profile.nodes).copied() else { return };
            let shard = match self.profile.shards_of(node) {
                1 => 0,
                shards => self.random.below(shards.into()) as u32,
            };
            let Run { atlas, world, checkers, random, .. } = self;
            for name in atlas.inject(world, checkers, random, (node, shard)) {
                tracing::info!(node, shard, "simulator: {name}");
                *self.fault_counts.entry(name).or_insert(0) += 1;
                affected_node = Some(node);
            }
            checkers.set_corrupt_batches((node, shard), atlas.corrupt_batches((node, shard)));
        }
        if let Some(node) = affected_node.filter(|_| self.random.below(3) == 0) {
            self.schedule_two_restarts(node);
        }
    }

    /// Partitions `leader` and one stalled follower from the rest, until the rest has another leader.
    fn stall_and_depose(&mut self, leader: u64, running_ids: &[u64]) {
        let followers: Vec<u64> = running_ids.iter().copied().filter(|id| *id != leader).collect();
        let Some(follower) = self.random.pick(&followers).copied() else { return };
        let stall_ns = self.random.between(STALL_NS);
        self.world.fail_next(follower, DiskFault::Stall(stall_ns));
        if self.profile.nodes.len() < 5 {
            // With fewer than five nodes, the rest would not form a quorum. The leader crashes instead, and returns
            // without the entries that only the follower received.
            let delay_ns = self.random.between((1_000_000, 30_000_000));
            self.world.set_alarm(self.world.now() + delay_ns, ALARM_POWER_LOSS + leader);
            return;
        }
        for isolated in [leader, follower] {
            for other in self.profile.nodes.iter().filter(|other| **other != leader && **other != follower) {
                self.world.partition(isolated, *other);
            }
            let duration = Schedule::draw_pause(&mut self.random, self.profile.election_timeout);
            let heal_at_ns = self.world.now() + u64::try_from(duration.as_nanos()).unwrap_or(SECOND);
            self.world.set_alarm(heal_at_ns, ALARM_HEAL_NETWORK + isolated);
        }
    }
}
