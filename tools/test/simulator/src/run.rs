//! The run of one seed: a cluster and its clients under faults, then a period without faults (the *calm*) in which the
//! cluster must recover completely.

mod addresses;
mod ambush;
mod calm;
mod consistent_core;
mod every_copy;
mod focus;
mod hostile;
mod identity;
mod joined_node;
mod logs;
mod lone_tail;
mod lost_quorum;
mod members;
mod replaced;
mod restarts;
#[cfg(test)]
mod scenario;
#[cfg(test)]
mod scripted;
mod segments;
#[cfg(test)]
mod shards;
mod stalls;

use crate::SimOptions;
use crate::checkers::{Checkers, Verdict, Violation, broken, ensure};
use crate::cluster::{Cluster, DISK_TROUBLE, ProcessExit};
use crate::faults::{InjectedFault, STALL_NS, Schedule};
use crate::hostile::{Behaviours, HostileMember};
use crate::panics;
use crate::profile::Profile;
use crate::report::{COMMITS_MIN, Failure, NoticedBy, Outcome, RECOVERIES_MIN, SeedReport};
use crate::rot::FaultAtlas;
use crate::tail::{self, LoneTailFault};
use crate::wire;
use crate::workload::Workload;
use ambush::Ambush;
use focus::Focus;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_sim::{DiskFault, Random, SimEvent, World};
use tidelog_types::Branch;

const SECOND: u64 = 1_000_000_000;
/// Alarm tags. A tag below `BOOT` is the index of a scheduled fault.
const BOOT: u64 = 1 << 20;
const HEAL: u64 = 2 << 20;
const LOSE: u64 = 3 << 20;
const PLAN: u64 = 4 << 20;
const TAIL: u64 = 5 << 20;
/// A full disk first gets a little space, and then its former capacity.
const SOME_SPACE: u64 = 6 << 20;
const SPACE_BACK: u64 = 7 << 20;
const SPEED_UP: u64 = 8 << 20;
const WIPE: u64 = 9 << 20;
const MEMBERS: u64 = 10 << 20;
/// How often a fault that needs a healthy cluster may be postponed.
const TAIL_TRIES: u64 = 40;
/// A run with at least this many seconds under faults has all trials of the calm.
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
    atlas: FaultAtlas,
    ambush: Ambush,
    /// Damaged entries that no other replica keeps any more, as (node, partition, index).
    lost: Vec<(u64, u64, u64)>,
    /// The lone-tail fault in progress.
    tail: Option<LoneTailFault>,
    /// How often a lone-tail fault was postponed.
    tail_tries: u64,
    /// The counts of the driver's faults, by name.
    dealt: BTreeMap<&'static str, u64>,
    /// The number of processes that crashed or were killed.
    crashes: u64,
    /// Nodes that had a turn since this was emptied.
    turned: BTreeSet<u64>,
    /// The nodes whose disk a trial has taken. The alarm of an earlier crash does not start them.
    diskless: BTreeSet<u64>,
    /// Whether the faults are over. No operation fails any more.
    calm: bool,
    /// Whether nodes that stop stay down.
    closing: bool,
    /// The processes, as (node, boot), whose disk was seen to record the bootstrap.
    bootstrapped: BTreeSet<(u64, u64)>,
    /// The partition, configuration, voters and learners of a request that the operator sends once more.
    repeated_change: Option<(u64, u64, Vec<u64>, Vec<u64>)>,
    /// Machines whose disk is not their node's own.
    impostors: BTreeMap<u64, identity::Impostor>,
    /// The hostile member, while it is active.
    hostile: Option<HostileMember>,
    /// Fixed behaviours of the hostile member, instead of random ones.
    habits: Option<Behaviours>,
    outlived: hostile::HostilePhaseCounters,
    /// Whether a partition cannot have a leader without an operator's recovery. See [`crate::undecided`].
    undecided: bool,
    /// The number of disk stalls survived in the calm.
    stalls_outlived: u64,
    /// Counts starts on WALs with a missing or truncated segment.
    segments: segments::Segments,
}

/// Runs one seed from its beginning to its end.
pub(crate) fn run_seed(options: &SimOptions) -> SeedReport {
    take_marks(); // Discard the marks of earlier runs on this thread.
    let world = World::new(options.seed);
    world.keep_log(options.trace_lines);
    let mut random = Random::new(options.seed ^ 0x5EED_0F7E_5713_0001);
    let focus = Focus::draw(&mut random);
    let profile = focus.profile(&mut random);
    let mut schedule = Schedule::draw(options, &profile.nodes, &mut random);
    if let Some(ppm) = profile.wild_clocks {
        schedule.plan.drift_ppm_max = ppm;
    }
    if profile.leaves_behind() {
        schedule.add_early(&[InjectedFault::IsolateFollower; 2], options.seconds, &mut random);
    }
    focus.arrange(&mut schedule, options.seconds, &mut random);
    let mut run = Run::new(world, profile, schedule, random);
    run.ambush = Ambush::draw(focus.prey(), options.seconds, &mut run.random);
    let failure = match panics::catch(|| run.all(options.seconds)) {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some((violation.invariant, NoticedBy::Checker, violation.message)),
        Err(panic) => Some((17, NoticedBy::Panic, panic)),
    };
    let failure = failure.map(|(invariant, noticed_by, message)| Failure {
        invariant,
        noticed_by,
        event: run.world.events(),
        at_ms: run.world.now() / 1_000_000,
        message,
        replay: options.replay(),
        state: panics::catch(|| run.cluster.describe()).unwrap_or_default(),
        trace: run.world.log(),
    });
    let report = run.report(options, failure);
    // A product that panicked may panic again as it is taken down.
    drop(panics::catch(move || drop(run)));
    report
}

/// How often this thread has reached each coverage mark since the last call.
fn take_marks() -> BTreeMap<String, u64> {
    Branch::ALL.iter().map(|branch| (branch.name().to_owned(), branch.take())).collect()
}

/// Returns the factor by which randomised tests run longer than usual.
#[cfg(test)]
fn rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(1)
}

impl Run {
    fn new(world: World, profile: Profile, schedule: Schedule, mut random: Random) -> Run {
        world.frames(&profile.all_nodes().collect::<Vec<_>>(), wire::frame_length);
        world.keep_frames(wire::ends_a_role);
        Run {
            cluster: Cluster::new(&world, &profile),
            checkers: Checkers::new(&world, &profile),
            workload: Workload::new(&world, &profile, &mut random),
            world,
            profile,
            schedule,
            random,
            atlas: FaultAtlas::default(),
            ambush: Ambush::default(),
            lost: Vec::new(),
            tail: None,
            tail_tries: 0,
            dealt: InjectedFault::names().chain([restarts::CORRUPT_END]).map(|name| (name, 0)).collect(),
            crashes: 0,
            turned: BTreeSet::new(),
            diskless: BTreeSet::new(),
            calm: false,
            closing: false,
            bootstrapped: BTreeSet::new(),
            impostors: BTreeMap::new(),
            hostile: None,
            habits: None,
            outlived: hostile::HostilePhaseCounters::default(),
            undecided: false,
            repeated_change: None,
            stalls_outlived: 0,
            segments: segments::Segments::default(),
        }
    }

    /// Returns a plain cluster, adjusted by `change`, that has run for two seconds without a fault.
    #[cfg(test)]
    fn calmed(seed: u64, change: impl FnOnce(&mut Profile)) -> Run {
        let mut random = Random::new(seed);
        let mut profile = Profile::plain(&mut random);
        change(&mut profile);
        let mut run = Run::new(World::new(seed), profile, Schedule::none(), random);
        for id in run.profile.nodes.clone() {
            run.boot(id).unwrap();
        }
        run.workload.start();
        run.until(2 * SECOND, |_| false).unwrap();
        run.settle_down().unwrap();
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
        let (embedded, clients) = (self.cluster.embedded(), self.checkers.history.outcomes);
        let several = self.profile.nodes.iter().filter(|node| self.profile.shards_of(**node) > 1).count();
        let (truncated, healed) = self.checkers.decided();
        let refusals = [
            "session: expired",
            "session: sequence of another payload",
            "session: gap",
            "append: another end than expected",
            "append: token too old",
        ];
        let mut faults = self.world.fault_counts();
        faults.extend(&self.dealt);
        faults.extend([
            ("embedder: answers", embedded.answers),
            ("embedder: answers of a queue", embedded.queued),
            ("embedder: askers dropped", embedded.dropped),
            ("embedder: reads", embedded.reads),
            ("embedder: state machines waited for", embedded.barriers),
            ("embedder: records of tails", embedded.tailed),
            ("embedder: cursors", embedded.cursors),
            ("shards: a node with several", several as u64),
            ("retention: a later log start", self.checkers.later_starts()),
            ("retention: a log begins behind a base", self.checkers.based()),
            ("retention: a log begins behind a peer's snapshot", self.checkers.installed()),
            ("retention: a base makes a log whole", self.checkers.made_whole()),
            ("members: changes committed", self.checkers.changes()),
            ("core: moves of partitions", self.checkers.maps.moves()),
            ("core: moves that operators ask for", self.checkers.maps.moves_by_operators()),
            ("core: leases granted", self.checkers.holders.grants),
            ("core: leases of another client before", self.checkers.holders.successions),
            ("core: operations on keys", self.checkers.keys.operations() as u64),
            ("core: versions that watches covered", self.checkers.watches.covered),
            ("transfers: a voter is asked to stand", self.checkers.transfers()),
            ("shard heartbeats: a follower hears its leader by them", self.checkers.slept()),
            ("late answers to a leader", self.cluster.late_answers()),
            ("calm: a disk stalls", self.stalls_outlived),
            ("session: used first after a lull", self.workload.used_after_lulls()),
            ("deciding: a log truncated by denials", truncated),
            ("deciding: entries came back", healed),
            ("results: told", clients.results),
            ("results: missing", clients.without_result),
        ]);
        faults.extend(refusals.into_iter().zip(self.workload.refusals()));
        faults.extend(self.workload.deeds());
        faults.extend(self.checkers.sorting());
        faults.extend(
            self.outlived.counts().into_iter().chain(self.segments.counts()).chain(self.ambush.counts()),
        );
        for (name, count) in self.cluster.nodes.values().flat_map(|node| node.journal.counts()) {
            *faults.entry(name).or_default() += count;
        }
        SeedReport {
            seed: options.seed,
            outcome,
            trace_hash: format!("{:016x}", self.world.trace_hash()),
            events: self.world.events(),
            simulated_ms: self.world.now() / 1_000_000,
            nodes: self.profile.nodes.len() as u64,
            partitions: self.profile.partitions,
            commits,
            elections: self.checkers.elections(),
            crashes: self.crashes,
            recoveries,
            acked: clients.acked,
            unknown: clients.unknown,
            refused: clients.refused,
            reads: clients.reads,
            faults: faults.into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
            marks: take_marks(),
            failure,
        }
    }

    fn all(&mut self, seconds: u64) -> Verdict {
        self.world.alarm(self.schedule.plan_from_ns, PLAN);
        self.schedule.arm(&self.world);
        if self.profile.moves {
            self.world.alarm(2 * SECOND, MEMBERS);
        }
        (self.cluster.statements.named, self.cluster.statements.are_drawn) = (self.random.coin(), true);
        self.first_boots()?;
        self.workload.start();
        self.until(seconds * SECOND, |_| false)?;
        self.take_zones_back();
        self.settle_down()?;
        self.settle_members()?;
        self.settle_logs()?;
        self.settle_map()?;
        if !self.undecided {
            self.settle_statements()?;
            self.progress()?;
            self.catch_up()?;
            self.heal()?;
            self.serve_programs()?;
            self.sometimes(seconds, Run::outlive_stalls)?;
            self.sometimes(seconds, Run::stay_small)?;
            self.sometimes(seconds, Run::roll_back_a_disk)?;
        }
        // The other nodes may have lost power while they wrote the same entries.
        if self.undecided {
            self.checkers.judge_histories()?;
            self.recover()?;
            self.progress()?;
            self.lost = self.atlas.unhealed(&self.checkers);
            self.lost.extend(self.cluster.every_damaged());
        } else {
            self.add_a_node()?;
            self.sometimes(seconds, Run::replace_a_disk)?;
            self.sometimes(seconds, Run::join_again)?;
            self.checkers.judge_histories()?;
            self.lose_a_majority()?;
            self.run_hostile_phase()?;
            if self.outlived.runs == 0 {
                self.sometimes(seconds, Run::corrupt_every_copy)?;
                self.converge()?;
            }
        }
        self.stop_all()?;
        self.checkers.finish(&self.lost)?;
        self.restart_on_corrupt_ends()
    }

    /// A trial of the calm takes as long as the faults of a short run, or longer. So a run has it with a chance that
    /// rises with its `seconds`.
    fn sometimes(&mut self, seconds: u64, trial: fn(&mut Run) -> Verdict) -> Verdict {
        if self.random.below(ALL_TRIALS_FROM_SECONDS) < seconds { trial(self) } else { Ok(()) }
    }

    /// Runs the world to `limit`, or until `done`. Returns whether `done` ended it.
    fn until(&mut self, limit: u64, mut done: impl FnMut(&mut Run) -> bool) -> Result<bool, Violation> {
        while let Some(step) = self.world.step_until(limit) {
            self.step(step)?;
            if done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn step(&mut self, step: SimEvent) -> Verdict {
        self.checkers.history.now = self.world.now();
        match step {
            SimEvent::Node(id) if self.workload.is_client(id) => {
                let verdict = self.workload.turn(id, &mut self.checkers);
                if self.outlived.runs == 0 {
                    return verdict;
                }
                // Answers to clients cannot be checked once a member lies.
                if verdict.is_err() {
                    self.world.wake(id);
                }
                Ok(())
            }
            SimEvent::Node(id) if self.hostile.as_ref().is_some_and(|hostile| hostile.node().0 == id) => {
                if let Some(hostile) = &mut self.hostile {
                    hostile.turn(&self.cluster);
                }
                Ok(())
            }
            SimEvent::Node(id) => {
                self.turned.insert(id);
                let end = self.cluster.turn(id);
                self.check(id)?;
                if !self.calm {
                    self.ambush.look_at(id, &self.cluster, &self.world, &mut self.random);
                }
                let asks = self.workload.asks();
                let told = self.cluster.embed(id, asks, !self.calm, &mut self.checkers);
                if self.checkers.believes_clients() {
                    told?;
                }
                end.map_or(Ok(()), |end| self.ended(id, end))
            }
            SimEvent::Down(id) => {
                if !self.world.is_up(id) {
                    self.lost(id);
                }
                Ok(())
            }
            SimEvent::Alarm(PLAN) if !self.calm => {
                self.world.set_plan(self.schedule.plan.clone());
                Ok(())
            }
            SimEvent::Alarm(tag) if (HEAL..LOSE).contains(&tag) => {
                let id = tag - HEAL;
                for other in self.profile.nodes.iter().filter(|other| **other != id) {
                    self.world.heal(id, *other);
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if (LOSE..PLAN).contains(&tag) => {
                if !self.calm && self.world.is_up(tag - LOSE) {
                    self.end(tag - LOSE, true);
                }
                Ok(())
            }
            SimEvent::Alarm(MEMBERS) => {
                self.change_members();
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= WIPE => self.wipe_alarm(tag - WIPE),
            SimEvent::Alarm(tag) if tag >= SPEED_UP => {
                self.world.slow_disk(tag - SPEED_UP, 1);
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= SPACE_BACK => {
                if !self.calm {
                    self.world.set_capacity(tag - SPACE_BACK, self.profile.disk_bytes);
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= SOME_SPACE => {
                let (id, segment) = (tag - SOME_SPACE, self.profile.segment_bytes());
                if !self.calm {
                    // Sometimes less than the next segment needs.
                    let some = self.world.disk_used(id) + self.random.between((0, 2 * segment));
                    self.world.set_capacity(id, Some(some));
                }
                Ok(())
            }
            SimEvent::Alarm(tag) if tag >= TAIL && !self.calm => {
                let step =
                    usize::try_from(tag - TAIL).ok().and_then(|n| tail::TailStage::ALL.get(n)).copied();
                step.map_or(Ok(()), |step| self.advance_lone_tail(step))
            }
            SimEvent::Alarm(tag) if (BOOT..HEAL).contains(&tag) => match tag - BOOT {
                id if self.diskless.contains(&id) => Ok(()),
                id => self.boot(id),
            },
            SimEvent::Alarm(n) if !self.calm => self.strike(n),
            SimEvent::Alarm(_) => Ok(()),
        }
    }

    fn check(&mut self, id: u64) -> Verdict {
        if self.impostors.contains_key(&id) {
            return self.check_impostor(id);
        }
        self.check_bootstrap(id)?;
        self.cluster.nodes.get_mut(&id).map_or(Ok(()), |node| self.checkers.after_turn(node))?;
        let Some((partition, first)) = self.cluster.proven_damage(id) else {
            return Ok(());
        };
        ensure(8, !self.atlas.is_untouched() || self.read_errors() > 0, || {
            format!(
                "node {id} partition {partition}: entry {first} is taken for damaged, though no disk was touched, and none refused a read"
            )
        })
    }

    fn read_errors(&self) -> u64 {
        self.world.fault_counts().get("read error").copied().unwrap_or(0)
    }

    // Starts and ends of processes.

    fn boot(&mut self, id: u64) -> Verdict {
        if self.world.is_up(id) {
            return Ok(());
        }
        self.diskless.remove(&id);
        // Data that became durable during a crash belongs to the previous process.
        self.checkers.read_disk(id)?;
        self.draw_statement(id);
        if !self.calm {
            // An opening is simulated in one piece, so no alarm could end a crawl. It took an hour in seed 425389447.
            self.world.slow_disk(id, 1);
        }
        let crash = if self.calm { None } else { self.schedule.crash_in_opening(&mut self.random) };
        let end = self.start_process(id, crash);
        self.check(id)?;
        self.atlas.forget(&self.checkers);
        end.map_or(Ok(()), |end| self.ended(id, end))
    }

    /// See [`Cluster::boot`].
    fn start_process(
        &mut self,
        id: u64,
        crash: Option<(u64, tidelog_sim::CrashPoint)>,
    ) -> Option<ProcessExit> {
        self.checkers.timestamps.starts(&self.world, self.cluster.nodes.get(&id)?);
        self.cluster.boot(id, crash)
    }

    /// Handles a process that crashed or was killed.
    fn lost(&mut self, id: u64) {
        self.crashes += 1;
        self.cluster.reap_process(id);
        if self.calm {
            return;
        }
        let after = self.random.between(self.schedule.down_ns);
        let planned =
            self.tail.as_ref().and_then(|tail| tail.back_at(id)).filter(|at| *at > self.world.now());
        self.world.alarm(planned.unwrap_or(self.world.now() + after), BOOT + id);
    }

    /// Handles a process that ended by itself.
    fn ended(&mut self, id: u64, end: ProcessExit) -> Verdict {
        if let ProcessExit::Misjudged(why) = end {
            return broken(23, format!("node {id}: {why}"));
        }
        let trouble: u64 = {
            let counts = self.world.fault_counts();
            DISK_TROUBLE.iter().filter_map(|name| counts.get(name)).sum()
        };
        // No operation fails in the calm. But a node may learn of an earlier failure only then, and it ends only
        // when its other operations have ended.
        let process = self.cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
        let failed_earlier =
            matches!((&end, process), (ProcessExit::Failed(why), Some(process)) if process.explains(why));
        self.cluster.reap_process(id);
        if end == ProcessExit::Crashed {
            // The world reports this crash again later, which is harmless.
            *self.dealt.entry(InjectedFault::CrashInOpening.name()).or_insert(0) += 1;
            self.lost(id);
            return Ok(());
        }
        if let ProcessExit::Failed(why) = end {
            ensure(17, trouble > 0 && (!self.calm || failed_earlier), || {
                format!("node {id} gave up, though nothing explains it: {why}")
            })?;
        }
        if !self.closing {
            // This includes a node that was asked to stop before the calm and stopped late.
            let after = if self.calm { 0 } else { self.random.between(self.schedule.down_ns) };
            self.world.alarm(self.world.now() + after, BOOT + id);
        }
        Ok(())
    }

    fn end(&mut self, id: u64, power_lost: bool) {
        if power_lost {
            self.world.crash(id)
        } else {
            self.world.kill(id)
        }
        self.lost(id);
    }

    // Faults of the driver.

    fn strike(&mut self, n: u64) -> Verdict {
        let Some((_, blow)) = usize::try_from(n).ok().and_then(|n| self.schedule.blows.get(n)).copied()
        else {
            return Ok(());
        };
        let up = self.cluster.up();
        let Some(any) = self.random.pick(&up).copied() else { return Ok(()) };
        let partition = self.random.below(self.profile.partitions);
        let of_any_log = self.random.pick(self.checkers.partitions()).copied().unwrap_or(partition);
        let leader = self.checkers.leader(of_any_log).filter(|id| up.contains(id)).unwrap_or(any);
        if blow == InjectedFault::LoneTail {
            if !self.begin_tail(partition) && self.tail_tries < TAIL_TRIES {
                self.tail_tries += 1;
                self.world.alarm(self.world.now() + SECOND / 4, n);
            }
            return Ok(());
        }
        if let InjectedFault::CopyDirectory | InjectedFault::DoubleDirectory | InjectedFault::WipeDirectory =
            blow
        {
            return self.spoil_directory(blow, any);
        }
        if let InjectedFault::LoseSegment | InjectedFault::CutSegment = blow {
            return self.take_segment(blow, any);
        }
        if blow == InjectedFault::LoseFile {
            return self.lose_file(any);
        }
        *self.dealt.entry(blow.name()).or_insert(0) += 1;
        tracing::info!(ms = self.world.now() / 1_000_000, "simulator: {}", blow.name());
        match blow {
            InjectedFault::Crash => self.end(any, true),
            InjectedFault::Kill => self.end(any, false),
            InjectedFault::CrashLeader => self.end(leader, true),
            InjectedFault::CrashAll => up.iter().for_each(|id| self.end(*id, true)),
            InjectedFault::KillAll => up.iter().for_each(|id| self.end(*id, false)),
            InjectedFault::PauseLeader => {
                let pause = Schedule::pause(&mut self.random, self.profile.election_timeout);
                self.world.pause(leader, pause);
                self.leader_lost(leader, pause);
            }
            InjectedFault::IsolateLeader => {
                for other in self.profile.nodes.iter().filter(|other| **other != leader) {
                    self.world.partition(leader, *other);
                }
                let pause = Schedule::pause(&mut self.random, self.profile.election_timeout);
                let until = self.world.now() + u64::try_from(pause.as_nanos()).unwrap_or(SECOND);
                self.world.alarm(until, HEAL + leader);
                self.leader_lost(leader, pause);
            }
            InjectedFault::IsolateFollower => {
                let followers: Vec<u64> = up.iter().copied().filter(|id| *id != leader).collect();
                let Some(follower) = self.random.pick(&followers).copied() else { return Ok(()) };
                for other in self.profile.nodes.iter().filter(|other| **other != follower) {
                    self.world.partition(follower, *other);
                }
                let until = self.world.now() + Schedule::absence(&mut self.random);
                self.world.alarm(until, HEAL + follower);
            }
            InjectedFault::StallAndDepose => self.stall_and_depose(leader, &up),
            InjectedFault::HangDisk => self.world.hang_disk(any, Schedule::hang(&mut self.random)),
            InjectedFault::HangLeaderDisk => self.world.hang_disk(leader, Schedule::hang(&mut self.random)),
            InjectedFault::CrawlingDisk => {
                self.world.slow_disk(any, Schedule::draw_slowdown(&mut self.random));
                let long = u64::try_from(Schedule::hang(&mut self.random).as_nanos()).unwrap_or(SECOND);
                self.world.alarm(self.world.now() + long, SPEED_UP + any);
            }
            InjectedFault::Stop => self.cluster.stop(any),
            InjectedFault::RestartWhileFull => {
                let all = self.random.below(4) == 0;
                for id in if all { up } else { vec![any] } {
                    self.world.set_capacity(id, Some(self.world.disk_used(id)));
                    let power_lost = self.random.coin();
                    self.end(id, power_lost);
                    let some = self.world.now() + self.random.between((SECOND, 5 * SECOND));
                    self.world.alarm(some, SOME_SPACE + id);
                    self.world.alarm(some + self.random.between((SECOND / 4, 4 * SECOND)), SPACE_BACK + id);
                }
            }
            InjectedFault::CrashAtOperation => {
                let (ahead, moment) = Schedule::crash_point(&mut self.random, 12);
                self.world.crash_at(any, self.world.disk_ops(any) + ahead, moment);
            }
            InjectedFault::Damage => self.damage(),
            _ => {}
        }
        Ok(())
    }

    /// Makes clients keep asking an unreachable leader, until shortly after it is back.
    fn leader_lost(&mut self, leader: u64, pause: Duration) {
        let time = pause + self.profile.election_timeout;
        self.workload
            .leader_lost(leader, self.world.now() + u64::try_from(time.as_nanos()).unwrap_or(SECOND));
    }

    /// Corrupts a few places on random disks at once. Sometimes one of these nodes then restarts twice.
    fn damage(&mut self) {
        let mut corrupt = None;
        for _ in 0..self.random.between((1, 2 * self.profile.nodes.len() as u64)) {
            let Some(node) = self.random.pick(&self.profile.nodes).copied() else { return };
            let shard = match self.profile.shards_of(node) {
                1 => 0,
                shards => self.random.below(shards.into()) as u32,
            };
            let Run { atlas, world, checkers, random, .. } = self;
            for name in atlas.strike(world, checkers, random, (node, shard)) {
                tracing::info!(node, shard, "simulator: {name}");
                *self.dealt.entry(name).or_insert(0) += 1;
                corrupt = Some(node);
            }
            checkers.note_damaged((node, shard), atlas.bad_batches((node, shard)));
        }
        if let Some(node) = corrupt.filter(|_| self.random.below(3) == 0) {
            self.schedule_two_restarts(node);
        }
    }

    /// Partitions `leader` and one stalled follower from the rest, until the rest has another leader.
    fn stall_and_depose(&mut self, leader: u64, up: &[u64]) {
        let followers: Vec<u64> = up.iter().copied().filter(|id| *id != leader).collect();
        let Some(follower) = self.random.pick(&followers).copied() else { return };
        let stall = self.random.between(STALL_NS);
        self.world.fail_next(follower, DiskFault::Stall(stall));
        if self.profile.nodes.len() < 5 {
            // With fewer than five nodes the rest is no quorum. The leader crashes instead, and returns without the
            // entries that only the follower got.
            let after = self.random.between((1_000_000, 30_000_000));
            self.world.alarm(self.world.now() + after, LOSE + leader);
            return;
        }
        for one in [leader, follower] {
            for other in self.profile.nodes.iter().filter(|other| **other != leader && **other != follower) {
                self.world.partition(one, *other);
            }
            let apart = Schedule::pause(&mut self.random, self.profile.election_timeout);
            let until = self.world.now() + u64::try_from(apart.as_nanos()).unwrap_or(SECOND);
            self.world.alarm(until, HEAL + one);
        }
    }
}
