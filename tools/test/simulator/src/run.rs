//! The driver, which runs one seed. First a cluster and its clients run under faults. Then comes the *fault-free
//! phase*, in which the cluster must recover completely and pass further tests, called *trials*.
//!
//! A [`Run`] is a [`Testbed`], the [faults](crate::faults) that act on it, and the event loop that connects them. Each
//! trial is a function in one of the submodules. A function that lets time pass takes the run, so that the faults still
//! get their events meanwhile, and any other takes only the testbed.
//!
//! The first argument of `ensure` and `violated` is the number of an invariant in `docs/internals/invariants.md`.

mod addresses;
mod backups;
mod bare_majority;
mod consistent_core;
mod constant_faults;
mod every_copy;
mod fault_free;
mod focus;
mod hostile;
mod idle_faults;
mod kafka;
mod logs;
mod members;
mod operator;
mod progress;
mod restarts;
mod stalls;
mod unknown_effect;

use crate::SimOptions;
use crate::archives::{self, Archives};
use crate::backups::Backups;
use crate::checkers::{CheckResult, Violation};
use crate::faults::basic::{self, Targets};
use crate::faults::directories;
use crate::faults::gray::GrayFaults;
use crate::faults::hostile_takeover::HostileTakeover;
use crate::faults::lone_tail::LoneTail;
use crate::faults::marked::MarkedFaults;
use crate::faults::member_changes::MemberChanges;
use crate::faults::segment_loss::{self, SegmentLoss};
use crate::faults::snapshot_corruption;
use crate::faults::triggered::TriggeredFaults;
use crate::kafka::KafkaClients;
use crate::operator::{OPERATOR_ID, Operator};
use crate::panics;
use crate::profile::Profile;
use crate::report::{COMMITS_MIN, Failure, NoticedBy, Outcome, RECOVERIES_MIN, SeedReport};
use crate::schedule::{InjectedFault, Pace, Schedule};
use crate::scheduled_event::ScheduledEvent;
use crate::switches::{Overrides, Switches};
use crate::testbed::{RestartPolicy, Testbed};
use crate::time::{MILLISECOND, SECOND};
use focus::Focus;
use std::collections::BTreeMap;
use tidelog_sim::{Random, SimEvent, World};
use tidelog_testing::internal::{EventLoop, HostSet};
use tidelog_types::Branch;

/// The invariant that a panic of the product violates.
pub(crate) const PANIC_INVARIANT: u8 = 17;

/// A run in progress.
struct Run {
    testbed: Testbed,
    switches: Switches,
    schedule: Schedule,
    triggered: TriggeredFaults,
    marked: MarkedFaults,
    gray: GrayFaults,
    lone_tail: LoneTail,
    member_changes: MemberChanges,
    segment_loss: SegmentLoss,
    hostile: HostileTakeover,
    operator: Operator,
    backups: Option<Backups>,
    /// Whether the operator had to recover an [undecided](crate::undecided) partition after the faults had ended.
    was_undecided: bool,
}

/// Runs one seed to completion and returns its report.
pub(crate) fn run_seed(options: &SimOptions) -> SeedReport {
    take_coverage_marks(); // Discard the coverage marks of earlier runs on this thread.
    let world = World::new(options.seed);
    world.retain_trace_lines(options.trace_lines);
    let mut random = Random::new(options.seed ^ 0x5EED_0F7E_5713_0001);
    let focus = Focus::draw(&mut random);
    let mut overrides = focus.switches();
    overrides.extend(options.overrides.clone());
    let switches = Switches::new(options.seed, overrides);
    let mut profile = focus.draw_cluster(&mut random);
    profile.pace = Pace::draw(&switches);
    profile.add_features(&switches);
    let seconds = options.seconds.unwrap_or_else(|| {
        profile.pace.draw_seconds(&switches)
            + Operator::extra_seconds(&profile, &switches).max(Schedule::extra_seconds(&switches))
    });
    let mut schedule = Schedule::draw(&switches, &profile, seconds);
    focus.arrange_faults(&mut schedule);
    let mut run = Run::new(world, profile, schedule, random);
    run.triggered = TriggeredFaults::draw(&switches, seconds);
    run.gray.enable(&switches);
    run.marked = MarkedFaults::draw(&switches);
    KafkaClients::add_to(&mut run.testbed, &switches);
    Archives::add_to(&mut run.testbed, switches.random(archives::SWITCH));
    run.switches = switches;
    let failure = match panics::catch(|| run_all_phases(&mut run, seconds)) {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some((violation.invariant, NoticedBy::Checker, violation.message)),
        Err(panic) => Some((PANIC_INVARIANT, NoticedBy::Panic, panic)),
    };
    let failure = failure.map(|(invariant, noticed_by, message)| Failure {
        invariant,
        noticed_by,
        event: run.testbed.world.event_count(),
        at_ms: run.testbed.world.now() / MILLISECOND,
        message,
        replay: options.replay_command(),
        state: panics::catch(|| run.testbed.cluster.describe()).unwrap_or_default(),
        trace: run.testbed.world.trace_lines(),
    });
    let report = run.report(options.seed, seconds, failure);
    // After a panic, the product may panic again while it is dropped.
    drop(panics::catch(move || drop(run)));
    report
}

/// Returns how often this thread has reached each coverage mark since the last call.
fn take_coverage_marks() -> BTreeMap<String, u64> {
    Branch::ALL.iter().map(|branch| (branch.name().to_owned(), branch.take())).collect()
}

/// Runs all phases: `seconds` under faults, the fault-free phase with its trials, and the final checks.
fn run_all_phases(run: &mut Run, seconds: u64) -> CheckResult {
    run.start_faults();
    directories::boot_initial_members(&mut run.testbed, &run.switches)?;
    run.testbed.workload.start();
    run.backups = Backups::draw(&run.switches, &mut run.testbed);
    run.run_until(seconds * SECOND, |_| false)?;
    basic::clear_zones(&mut run.testbed);

    bare_majority::check_bare_majority(run)?;
    fault_free::begin_fault_free_phase(run)?;
    backups::settle_backups(run)?;
    members::settle_members(run)?;
    logs::settle_logs(run)?;
    consistent_core::settle_map(run)?;
    check_liveness(run)?;
    backups::check_restores(run)?;
    run_destructive_trials(run)?;

    fault_free::stop_all(run)?;
    run.testbed.checkers.finish(&run.testbed.lost_entries)?;
    maybe_run_trial(run, "trial-corrupt-ends", 30, |run| restarts::restart_on_corrupt_ends(&mut run.testbed))
}

/// Checks that the cluster recovers from the faults, and runs the trials that leave its members and its data intact.
fn check_liveness(run: &mut Run) -> CheckResult {
    addresses::wait_for_registrations(run)?;
    fault_free::wait_for_progress(run)?;
    fault_free::wait_for_catch_up(run)?;
    operator::verify_archive(run)?;
    kafka::check_progress(run)?;
    fault_free::wait_for_repairs(run)?;
    fault_free::wait_for_states(run)?;
    backups::take_last_backup(run)?;
    consistent_core::check_core_liveness(run)?;
    progress::check_progress(run)?;
    constant_faults::check_constant_faults(run)?;
    maybe_run_trial(run, "trial-disk-stall", 5, stalls::check_disk_stall)?;
    maybe_run_trial(run, "trial-wal-space", 3, fault_free::check_wal_space)
}

/// Runs the trials that change the cluster's members or destroy data.
fn run_destructive_trials(run: &mut Run) -> CheckResult {
    maybe_run_trial(run, "trial-rejoin", 15, addresses::remove_and_rejoin_node)?;
    run.testbed.checkers.check_linearizable()?;
    kafka::read_everything(run)?;
    hostile::run_hostile_phase(run)?;
    if !run.hostile.has_begun() {
        maybe_run_trial(run, "trial-every-copy", 5, every_copy::corrupt_every_copy)?;
        maybe_run_trial(run, "trial-unknown-effect", 5, unknown_effect::skip_entry_with_unknown_effect)?;
        fault_free::wait_for_convergence(run)?;
        maybe_run_trial(run, "trial-idle-retention", 50, logs::check_idle_retention)?;
        maybe_run_trial(run, "trial-long-idle", 5, fault_free::check_long_idle_period)?;
        maybe_run_trial(run, "trial-idle-corruption", 15, idle_faults::corrupt_idle_files)?;
        maybe_run_trial(run, "trial-foreign-state", 15, idle_faults::restart_with_foreign_states)?;
        maybe_run_trial(run, "trial-deleted-segment", 8, idle_faults::delete_active_segment)?;
    }
    Ok(())
}

/// Runs an optional trial if its switch is on, as it is in `percent` of all seeds.
fn maybe_run_trial(
    run: &mut Run,
    name: &'static str,
    percent: u64,
    trial: fn(&mut Run) -> CheckResult,
) -> CheckResult {
    if run.switches.is_on(name, percent) { trial(run) } else { Ok(()) }
}

impl EventLoop for Run {
    type Error = Violation;

    fn world(&self) -> &World {
        &self.testbed.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        self.testbed.visit_hosts(visit);
    }

    fn on_event(&mut self, event: SimEvent) -> CheckResult {
        self.handle_event(event)?;
        self.marked.after_event(&mut self.testbed, event);
        Ok(())
    }

    fn on_time(&mut self) {
        self.testbed.on_time();
    }
}

impl Run {
    fn new(world: World, profile: Profile, schedule: Schedule, random: Random) -> Run {
        let restart_policy = RestartPolicy::new(schedule.downtime_ns, schedule.crashes_in_recovery);
        let mut testbed = Testbed::new(world, profile, restart_policy, random);
        testbed.fault_counts.declare(InjectedFault::names());
        testbed.fault_counts.declare(GrayFaults::names());
        testbed.fault_counts.declare(MarkedFaults::names());
        testbed.fault_counts.declare(Operator::names().chain([bare_majority::SERVED]));
        testbed.fault_counts.declare(progress::TRIALS);
        testbed.fault_counts.declare(constant_faults::TRIALS);
        testbed.fault_counts.declare(idle_faults::FAULTS);
        testbed.fault_counts.declare([
            restarts::CORRUPT_END,
            stalls::STALL_SURVIVED,
            unknown_effect::SKIPPED,
        ]);
        Run {
            gray: GrayFaults::new(testbed.world.seed()),
            switches: Switches::new(testbed.world.seed(), Overrides::new()),
            operator: Operator::new(&testbed),
            testbed,
            schedule,
            triggered: TriggeredFaults::default(),
            marked: MarkedFaults::default(),
            lone_tail: LoneTail::default(),
            member_changes: MemberChanges::default(),
            segment_loss: SegmentLoss::default(),
            hostile: HostileTakeover::default(),
            backups: None,
            was_undecided: false,
        }
    }

    /// Returns a cluster with the basic profile, adjusted by `adjust`, that has run for two seconds without a fault.
    #[cfg(test)]
    fn warmed_up(seed: u64, adjust: impl FnOnce(&mut Profile)) -> Run {
        let mut random = Random::new(seed);
        let mut profile = Profile::basic(&mut random);
        adjust(&mut profile);
        let mut run = Run::new(World::new(seed), profile, Schedule::none(), random);
        for id in run.testbed.profile.nodes.clone() {
            run.testbed.boot(id).unwrap();
        }
        run.testbed.workload.start();
        run.run_until(2 * SECOND, |_| false).unwrap();
        fault_free::begin_fault_free_phase(&mut run).unwrap();
        run
    }

    /// Runs the simulation until the time `deadline_ns`, or until `is_done` returns true after an event. Returns
    /// whether `is_done` ended it.
    fn run_until(
        &mut self,
        deadline_ns: u64,
        mut is_done: impl FnMut(&Testbed) -> bool,
    ) -> Result<bool, Violation> {
        self.step_until(deadline_ns, |run| is_done(&run.testbed))
    }

    /// Like [`Run::run_until`], with a deadline that is `timeout_ns` from now.
    fn run_within(
        &mut self,
        timeout_ns: u64,
        is_done: impl FnMut(&Testbed) -> bool,
    ) -> Result<bool, Violation> {
        self.run_until(self.testbed.now() + timeout_ns, is_done)
    }

    /// Runs the simulation for `duration_ns`.
    fn run_for(&mut self, duration_ns: u64) -> CheckResult {
        self.run_within(duration_ns, |_| false).map(drop)
    }

    /// Like [`Run::run_for`], but in a short run the clients soon pause, because their load would cost the most.
    fn run_for_mostly_idle(&mut self, duration_ns: u64) -> CheckResult {
        const LOADED_NS: u64 = SECOND / 2;
        if self.testbed.profile.pace == Pace::Long || duration_ns <= LOADED_NS {
            return self.run_for(duration_ns);
        }
        self.run_for(LOADED_NS)?;
        self.testbed.workload.set_paused(true);
        self.run_for(duration_ns - LOADED_NS)?;
        self.testbed.workload.set_paused(false);
        Ok(())
    }

    /// Gives an event to the fault that it belongs to, or else to the testbed.
    fn handle_event(&mut self, event: SimEvent) -> CheckResult {
        match event {
            SimEvent::Tick(OPERATOR_ID) => self.operator.tick(&mut self.testbed),
            SimEvent::Tick(id) if self.hostile.controls(id) => {
                self.hostile.tick(&self.testbed);
                Ok(())
            }
            SimEvent::Tick(id) if let Some(backups) = self.backups.as_mut().filter(|it| it.controls(id)) => {
                backups.tick(id, &mut self.testbed)
            }
            SimEvent::Alarm(tag) if let Some(event) = ScheduledEvent::from_tag(tag) => {
                self.on_scheduled_event(event)
            }
            _ => self.testbed.handle_event(event, |testbed, id| self.triggered.inspect(testbed, id)),
        }
    }

    fn on_scheduled_event(&mut self, event: ScheduledEvent) -> CheckResult {
        let testbed = &mut self.testbed;
        match event {
            ScheduledEvent::Boot(_)
            | ScheduledEvent::HealNetwork(_)
            | ScheduledEvent::PowerLoss(_)
            | ScheduledEvent::RestoreDiskSpeed(_) => testbed.on_scheduled_event(event)?,
            ScheduledEvent::Wipe(id) => directories::on_wipe_event(testbed, id),
            ScheduledEvent::GrayFault => self.gray.inject_next(testbed),
            // The remaining events lapse when the faults end.
            _ if testbed.is_fault_free() => {}
            ScheduledEvent::Fault { index } => self.inject_fault(index)?,
            ScheduledEvent::FaultPlan => testbed.world.set_plan(self.schedule.plan.clone()),
            ScheduledEvent::LoneTail(stage) => self.lone_tail.advance(testbed, stage)?,
            ScheduledEvent::SomeSpace(id) => basic::add_some_space(testbed, id),
            ScheduledEvent::RestoreSpace(id) => basic::restore_space(testbed, id),
            ScheduledEvent::Stop(id) => testbed.cluster.stop(id),
            ScheduledEvent::ChangeMembers => self.member_changes.request_next(testbed),
        }
        Ok(())
    }

    /// Schedules the first event of every fault.
    fn start_faults(&mut self) {
        let testbed = &mut self.testbed;
        testbed.schedule_at(self.schedule.plan_from_ns, ScheduledEvent::FaultPlan);
        for (index, (at_ns, _)) in self.schedule.faults.iter().enumerate() {
            testbed.schedule_at(*at_ns, ScheduledEvent::Fault { index });
        }
        self.gray.start(testbed, self.schedule.plan_from_ns);
        self.member_changes.start(testbed);
        self.operator.start(testbed, &self.switches);
        testbed.cluster.node_configs.use_host_names = self.switches.is_on("host-names", 50);
        testbed.cluster.node_configs.randomize = self.switches.is_on("changed-configs", 40);
    }

    /// Injects the fault that has this index in the schedule.
    fn inject_fault(&mut self, index: usize) -> CheckResult {
        let testbed = &mut self.testbed;
        let (_, fault) = self.schedule.faults[index];
        let Some(targets) = Targets::draw(testbed) else { return Ok(()) };
        match fault {
            InjectedFault::LoneTail => {
                self.lone_tail.begin_or_postpone(testbed, targets.partition, ScheduledEvent::Fault { index })
            }
            InjectedFault::CopyDirectory => directories::copy(testbed, targets.node)?,
            InjectedFault::DuplicateDirectory => directories::duplicate(testbed, targets.node)?,
            InjectedFault::WipeDirectory if self.operator.is_admitting(targets.node) => {}
            InjectedFault::WipeDirectory => directories::wipe(testbed, targets.node)?,
            InjectedFault::LoseSegment | InjectedFault::TruncateSegment => {
                self.segment_loss.inject(testbed, fault, targets.node)?
            }
            InjectedFault::CorruptSnapshot => snapshot_corruption::inject(testbed),
            InjectedFault::LoseFile => segment_loss::lose_file(testbed, targets.node)?,
            _ => basic::inject(testbed, fault, &targets),
        }
        Ok(())
    }

    fn report(&self, seed: u64, seconds: u64, failure: Option<Failure>) -> SeedReport {
        let testbed = &self.testbed;
        let commits = testbed.checkers.commits();
        let recoveries = testbed.checkers.recoveries();
        let outcome = match &failure {
            Some(_) => Outcome::Failed,
            None if self.was_undecided => Outcome::Undecided,
            None if commits < COMMITS_MIN || recoveries < RECOVERIES_MIN => Outcome::Thin,
            None => Outcome::Ok,
        };
        let outcomes = testbed.checkers.history.outcomes;
        SeedReport {
            seed,
            seconds,
            cpu_ms: 0,
            outcome,
            trace_hash: format!("{:016x}", testbed.world.trace_hash()),
            events: testbed.world.event_count(),
            simulated_ms: testbed.world.now() / MILLISECOND,
            nodes: testbed.profile.nodes.len() as u64,
            partitions: testbed.profile.partitions,
            commits,
            elections: testbed.checkers.elections(),
            crashes: testbed.crashes(),
            recoveries,
            acked: outcomes.acked,
            unknown: outcomes.unknown,
            rejected: outcomes.rejected,
            reads: outcomes.reads,
            faults: self.event_counts().into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
            switches: self.switches.turned_on().into_iter().map(String::from).collect(),
            marks: take_coverage_marks(),
            failure,
        }
    }

    /// Returns how often each fault and each notable event has occurred, by its name in reports.
    fn event_counts(&self) -> BTreeMap<&'static str, u64> {
        let Testbed { world, profile, cluster, workload, checkers, fault_counts, .. } = &self.testbed;
        let app_counts = cluster.app_counters();
        let outcomes = checkers.history.outcomes;
        let multi_shard_nodes = profile.nodes.iter().filter(|node| profile.shards_of(**node) > 1).count();
        let (truncated_logs, repaired_logs) = checkers.corruption_resolutions();
        let rejection_names = [
            "session: expired",
            "session: sequence of another payload",
            "session: gap",
            "append: the expected end does not match",
            "append: fencing token too old",
        ];
        let mut faults = world.fault_counts();
        faults.extend(fault_counts.iter());
        faults.extend([
            ("embedded application: responses", app_counts.responses),
            ("embedded application: responses from a queue", app_counts.queue_responses),
            ("embedded application: requests dropped", app_counts.dropped),
            ("embedded application: reads", app_counts.reads),
            ("embedded application: waits for a state machine", app_counts.barriers),
            ("embedded application: records of tails", app_counts.tail_records),
            ("embedded application: cursors", app_counts.cursors),
            ("shards: a node with several", multi_shard_nodes as u64),
            ("retention: the log start advances", checkers.log_start_advances()),
            ("retention: a log restarts after a snapshot point", checkers.snapshot_point_restarts()),
            ("retention: a log restarts after a peer's snapshot", checkers.snapshot_installs()),
            ("retention: a snapshot point repairs a log", checkers.snapshot_point_repairs()),
            ("members: changes committed", checkers.membership_changes()),
            ("core: moves of partitions", checkers.maps.moves()),
            ("core: moves that operators request", checkers.maps.moves_by_operators()),
            ("core: leases granted", checkers.holders.grants),
            ("core: leases that change their holder", checkers.holders.holder_changes),
            ("core: operations on keys", checkers.keys.operations() as u64),
            ("core: versions that watches covered", checkers.watches.versions_covered),
            ("transfers: a voter is requested to campaign", checkers.transfers()),
            ("shard heartbeats: a follower is quiesced", checkers.quiesced_observations()),
            ("network: late responses to a leader", cluster.late_responses()),
            ("session: first used after an idle period", workload.first_uses_after_idle()),
            ("corrupt candidate: log truncated by denials", truncated_logs),
            ("corrupt candidate: entries repaired", repaired_logs),
            ("results: reported", outcomes.results),
            ("results: missing", outcomes.without_result),
        ]);
        faults.extend(rejection_names.into_iter().zip(workload.rejections()));
        faults.extend(workload.owner_event_counts());
        faults.extend(checkers.rewrite_counts());
        faults.extend(self.hostile.counters().counts());
        faults.extend(self.segment_loss.counts());
        faults.extend(self.triggered.counts());
        for (name, count) in cluster.nodes.values().flat_map(|node| node.journal.counts()) {
            *faults.entry(name).or_default() += count;
        }
        faults
    }
}
