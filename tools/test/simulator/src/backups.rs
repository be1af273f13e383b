//! The backups of a run: the production code of `tidelog-backup`, as clients of the cluster under faults.
//!
//! Three machines take backups into one [bucket], and prune it. They run at the same time, and their processes
//! are killed at random. A fourth machine is an application that stores checkpoints in metadata keys. After the faults,
//! some of the backups are [restored](restore) into a new cluster. The [`BackupChecker`] judges the results.

mod restore;
mod tool_process;

use crate::bucket::{self, Bucket, immediately};
use crate::checkers::backups::{BackupChecker, FINISHES, LISTED_IS_INTACT, checkpoint_key, holds};
use crate::checkers::{CheckResult, Violation, ensure, violated};
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::MILLISECOND;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use tidelog_backup::{
    BackupOptions, BackupOutcome, Error, ListedBackup, Progress, PruneOptions, PruneOutcome,
};
use tidelog_net::ClientRequest;
use tidelog_protocol::{Operation, Request};
use tidelog_sim::Random;
use tidelog_types::{Authority, PartitionId};
use tool_process::ToolProcess;

const SWITCH: &str = "backups";
/// The id of the machine that stores checkpoints. The machines that take backups follow it.
const APPLICATION_ID: u64 = 241;
const FIRST_OPERATOR_ID: u64 = APPLICATION_ID + 1;
const OPERATORS: u64 = 3;

const FULL: &str = "backups: the first one under faults";
const INCREMENTAL: &str = "backups: a later one under faults";
const FAILED: &str = "backups: a command fails";
const KILLED: &str = "backups: a command is killed";
const PRUNED: &str = "backups: a prune deletes files";
const HOLD_LEFT: &str = "backups: a hold is left behind";

/// Makes each snapshot as large as the largest record. A restore imports it through the log, and most simulated WALs
/// have smaller batches than a production configuration allows.
fn limit_snapshots(testbed: &Testbed) {
    testbed
        .cluster
        .nodes
        .values()
        .for_each(|node| node.journal.set_snapshot_bytes(testbed.profile.payload_max));
}

struct NoProgress;

impl Progress for NoProgress {
    fn begin_stage(&self, _: &str, _: u64) {}
    fn on_transferred(&self, _: u64) {}
}

/// How a command ended.
enum Outcome {
    /// A pause, or a command whose result does not matter.
    Ignored,
    Backup(Result<BackupOutcome, Error>),
    Prune(Result<PruneOutcome, Error>),
    /// The checkpoint with this number was acknowledged.
    Checkpoint(usize),
}

/// A machine, and the command that it runs.
struct Machine {
    process: ToolProcess<Outcome>,
    /// Whether the command is the pause between two others.
    is_pausing: bool,
    /// The checker's number for the command, if it is a backup.
    attempt: Option<usize>,
    /// The number of the command's steps after which the process is killed.
    kill_after: Option<u64>,
}

/// The backups of one run.
pub(crate) struct Backups {
    machines: BTreeMap<u64, Machine>,
    bucket: Bucket,
    checker: BackupChecker,
    random: Random,
    /// The longest pause between two commands of an operator.
    pause_ms_max: u64,
    /// The result of the last backup that has ended.
    last_result: Result<u64, String>,
}

impl Backups {
    /// Starts the machines, if the seed has backups.
    pub(crate) fn draw(switches: &Switches, testbed: &mut Testbed) -> Option<Backups> {
        testbed.fault_counts.declare([FULL, INCREMENTAL, FAILED, KILLED, PRUNED, HOLD_LEFT]);
        testbed.fault_counts.declare(bucket::FAULT_NAMES);
        testbed.fault_counts.declare(restore::EVENT_NAMES);
        // Only log owners trim, compact and delete logs, so their seeds get most of the backups.
        if !switches.is_on(SWITCH, if testbed.profile.owners > 0 { 50 } else { 10 }) {
            return None;
        }
        limit_snapshots(testbed);
        let mut random = switches.random(SWITCH);
        let mut backups = Backups {
            machines: BTreeMap::new(),
            bucket: Bucket::new(Random::new(random.bits())),
            checker: BackupChecker::default(),
            pause_ms_max: random.between((300, 2_000)),
            random,
            last_result: Err("no backup has ended".into()),
        };
        (APPLICATION_ID..FIRST_OPERATOR_ID + OPERATORS).for_each(|id| backups.boot(id, testbed));
        Some(backups)
    }

    /// Whether `id` is one of the machines.
    pub(crate) fn controls(&self, id: u64) -> bool {
        self.machines.contains_key(&id)
    }

    /// Runs one tick of a machine. Until the faults end, it starts one command after another.
    pub(crate) fn tick(&mut self, id: u64, testbed: &mut Testbed) -> CheckResult {
        self.bucket.set_time(testbed.now());
        let machine = self.machine(id);
        let outcome = machine.process.tick();
        let is_killed = machine.kill_after.is_some_and(|steps| steps <= machine.process.steps());
        self.bucket.take_faults().into_iter().for_each(|name| testbed.fault_counts.record(name));
        match outcome {
            Some(outcome) => self.on_outcome(id, outcome, testbed)?,
            None if is_killed => self.kill(id, testbed)?,
            None => {}
        }
        if self.machine(id).process.is_idle() && !testbed.is_fault_free() {
            self.start_next_command(id, testbed);
        }
        Ok(())
    }

    fn machine(&mut self, id: u64) -> &mut Machine {
        self.machines.get_mut(&id).expect("the machine exists")
    }

    fn boot(&mut self, id: u64, testbed: &Testbed) {
        let process = ToolProcess::boot(id, &testbed.world, &testbed.profile);
        self.machines.insert(id, Machine { process, is_pausing: false, attempt: None, kill_after: None });
        testbed.world.wake(id);
    }

    fn kill(&mut self, id: u64, testbed: &mut Testbed) -> CheckResult {
        tracing::info!(id, ms = testbed.now() / MILLISECOND, "simulator: {KILLED}");
        testbed.fault_counts.record(KILLED);
        if let Some(attempt) = self.machines.remove(&id).and_then(|machine| machine.attempt) {
            self.checker.end_attempt(attempt, &testbed.checkers);
        }
        self.boot(id, testbed);
        self.check_listing().map(drop)
    }

    fn start_next_command(&mut self, id: u64, testbed: &mut Testbed) {
        let was_pausing = self.machine(id).is_pausing;
        self.machine(id).is_pausing = !was_pausing;
        if !was_pausing {
            // The pauses grow in a long run, because each command makes the checker read all backups again.
            let pause_ms_max = self.pause_ms_max.max(testbed.now() / MILLISECOND / 3);
            let pause_ms = self.random.below(pause_ms_max / if id == APPLICATION_ID { 6 } else { 1 });
            let process = &mut self.machine(id).process;
            let cluster = process.client().cluster();
            return process.start(async move {
                cluster.backend().clock().sleep(Duration::from_millis(pause_ms)).await;
                Outcome::Ignored
            });
        } else if id == APPLICATION_ID {
            return self.start_checkpoint(testbed);
        }
        let steps_max = if self.random.below(5) < 2 {
            self.start_prune(id, testbed);
            40
        } else {
            let kind = self.random.below(10);
            let skip = Vec::from_iter((kind == 0).then(|| "default".to_owned()));
            self.start_backup(id, BackupOptions { skip, stale: kind == 1, ..Default::default() }, testbed);
            120
        };
        self.machine(id).kill_after = (self.random.below(3) == 0).then(|| self.random.below(steps_max));
    }

    /// Stores the end offset of a random partition in a new metadata key.
    fn start_checkpoint(&mut self, testbed: &mut Testbed) {
        let partition = self.random.below(testbed.profile.partitions);
        let (number, value) = self.checker.begin_checkpoint(partition, &testbed.checkers);
        let process = &mut self.machine(APPLICATION_ID).process;
        let core = process.client().consistent_core();
        process.start(async move {
            core.put(checkpoint_key(number), value)
                .await
                .map_or(Outcome::Ignored, |_| Outcome::Checkpoint(number))
        });
    }

    fn start_backup(&mut self, id: u64, options: BackupOptions, testbed: &mut Testbed) {
        tracing::info!(id, ms = testbed.now() / MILLISECOND, "simulator: a backup begins: {options:?}");
        let attempt = self.checker.begin_attempt(&options, &testbed.checkers);
        let client = self.machine(id).process.client();
        let store = self.bucket.connect(&client, attempt);
        self.machine(id).attempt = Some(attempt);
        self.machine(id).process.start(async move {
            let interrupted = pin!(std::future::pending());
            Outcome::Backup(tidelog_backup::create(&client, &store, &options, &NoProgress, interrupted).await)
        });
    }

    fn start_prune(&mut self, id: u64, testbed: &Testbed) {
        let keep = Duration::from_millis(if self.random.coin() { 0 } else { self.random.below(4_000) });
        let options = PruneOptions { keep, now_ms: testbed.world.clock(id).wall.0, ..Default::default() };
        tracing::info!(id, ms = testbed.now() / MILLISECOND, "simulator: a prune begins: {options:?}");
        self.checker.begin_prune(&options);
        let client = self.machine(id).process.client();
        let store = self.bucket.connect(&client, usize::MAX);
        let prune = async move { Outcome::Prune(tidelog_backup::prune(&store, &options, &NoProgress).await) };
        self.machine(id).process.start(prune);
    }

    fn on_outcome(&mut self, id: u64, outcome: Outcome, testbed: &mut Testbed) -> CheckResult {
        let ms = testbed.now() / MILLISECOND;
        let attempt = self.machine(id).attempt.take();
        self.machine(id).kill_after = None;
        attempt.into_iter().for_each(|attempt| self.checker.end_attempt(attempt, &testbed.checkers));
        match outcome {
            Outcome::Ignored => return Ok(()),
            Outcome::Checkpoint(number) => {
                self.checker.acknowledge_checkpoint(number, testbed.now());
                return Ok(());
            }
            Outcome::Backup(Ok(BackupOutcome { summary, new_bytes, .. })) => {
                tracing::info!(id, ms, "simulator: a backup ends: {summary:?}");
                testbed.world.note(id, "backup", &[summary.backup, summary.bytes, new_bytes]);
                if !testbed.is_fault_free() {
                    testbed.fault_counts.record(if summary.backup == 1 { FULL } else { INCREMENTAL });
                }
                self.last_result = Ok(summary.bytes);
                self.checker.record_success(summary)?;
            }
            Outcome::Prune(Ok(outcome)) => {
                tracing::info!(id, ms, "simulator: a prune ends: {outcome:?}");
                testbed.world.note(id, "prune", &[outcome.files, outcome.bytes]);
                if outcome.files > 0 {
                    testbed.fault_counts.record(PRUNED);
                }
            }
            Outcome::Backup(Err(error)) | Outcome::Prune(Err(error)) => {
                tracing::info!(id, ms, "simulator: {FAILED}: {error}");
                testbed.fault_counts.record(FAILED);
                ensure(LISTED_IS_INTACT, !matches!(error, Error::Corrupt { .. }), || error.to_string())?;
                self.last_result = Err(error.to_string());
            }
        }
        self.check_listing().map(drop)
    }

    /// Verifies all backups in the bucket, and returns them.
    fn check_listing(&self) -> Result<Vec<ListedBackup>, Violation> {
        let store = self.bucket.inspect();
        let mut listing = immediately(tidelog_backup::list(&store));
        if listing.as_ref().is_ok_and(|listing| !listing.is_empty()) {
            listing = immediately(tidelog_backup::verify(&store, None, &NoProgress));
        }
        let listing = listing.or_else(|error| violated(LISTED_IS_INTACT, error.to_string()))?;
        self.checker.check_listing(&listing)?;
        Ok(listing)
    }

    // The fault-free phase.

    /// Whether no machine runs a command other than a pause.
    pub(crate) fn is_idle(&self) -> bool {
        self.machines.values().all(|machine| machine.is_pausing || machine.process.is_idle())
    }

    /// Ends the bucket's faults. The running commands continue.
    pub(crate) fn end_faults(&self) {
        self.bucket.end_faults();
    }

    /// Kills the commands that still run.
    pub(crate) fn kill_commands(&mut self, testbed: &mut Testbed) -> CheckResult {
        for id in FIRST_OPERATOR_ID..FIRST_OPERATOR_ID + OPERATORS {
            let machine = self.machine(id);
            if std::mem::take(&mut machine.is_pausing) {
                machine.process.start(async { Outcome::Ignored });
            } else if !machine.process.is_idle() {
                self.kill(id, testbed)?;
            }
        }
        Ok(())
    }

    /// Starts to delete the holds that earlier backups have left behind, as an admin may. Otherwise they would stop the
    /// retention for two minutes. Returns whether there are any.
    pub(crate) fn start_deleting_holds(&mut self, testbed: &mut Testbed) -> Result<bool, Violation> {
        let holds = holds(&testbed.checkers)?;
        let has_holds = !holds.is_empty();
        holds.iter().for_each(|_| testbed.fault_counts.record(HOLD_LEFT));
        let process = &mut self.machine(FIRST_OPERATOR_ID).process;
        let client = process.client();
        process.start(async move {
            let delete = |(partition, name)| {
                let operation = Operation::DeleteCursor { name, by: Authority::Force };
                client.request(ClientRequest::new(Request::operate(PartitionId(partition), operation)))
            };
            futures_util::future::join_all(holds.into_iter().map(delete)).await;
            Outcome::Ignored
        });
        Ok(has_holds)
    }

    /// Starts a complete backup, whose result [`Backups::last_error`] gives.
    pub(crate) fn start_last_backup(&mut self, testbed: &mut Testbed) {
        self.last_result = Err("it does not end".into());
        self.start_backup(FIRST_OPERATOR_ID, BackupOptions::default(), testbed);
    }

    pub(crate) fn last_error(&self) -> Option<&String> {
        self.last_result.as_ref().err()
    }

    /// Checks that the last backup has released its holds, and that a prune of a copy of the bucket leaves nothing but
    /// the files of that backup.
    pub(crate) fn check_nothing_is_left(&self, testbed: &mut Testbed) -> CheckResult {
        let holds = holds(&testbed.checkers)?;
        ensure(FINISHES, holds.is_empty(), || {
            format!("a backup without faults has left the holds {holds:?}")
        })?;
        let bucket = self.bucket.fork(Random::new(0));
        let options = PruneOptions { now_ms: u64::MAX, ..Default::default() };
        let outcome = immediately(tidelog_backup::prune(&bucket.inspect(), &options, &NoProgress))
            .or_else(|error| violated(FINISHES, format!("a prune without faults fails: {error}")))?;
        // A clock that was ahead can make a prune keep an earlier backup too.
        ensure(FINISHES, outcome.kept.len() > 1 || self.last_result == Ok(bucket.data_bytes()), || {
            format!("{outcome:?} leaves {} bytes for a backup of {:?}", bucket.data_bytes(), self.last_result)
        })
    }
}
