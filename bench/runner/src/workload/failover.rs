//! The failover workload, which appends at a steady rate through a `Writer` and kills the leader once in each round.

use super::{RETENTION_BYTES, processes, writer_target};
use crate::clock::{self, Moment};
use crate::deployment::{DeploymentSpec, LogRequirements, Processes};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Outcome, Pace, RecordResult, Target};
use crate::report::{Report, Workload};
use crate::rounds::{Run, load_shape};
use bytes::Bytes;
use core::time::Duration;
use nix::sys::signal::Signal;
use tidelog::{ConsistencyLevel, NodeId};

/// The minimum rate, in records per second. The outage is measured between acknowledgements, so its precision depends
/// on their spacing.
const RATE_MIN: f64 = 100.0;
/// A restarted node must catch up within this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    /// Records appended per second.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Whether the leader is frozen (SIGSTOP) instead of killed. The followers detect a killed leader by its closed
    /// connections, but a frozen leader only by their election timeout.
    pub freeze_leader: bool,
}

impl Failover {
    /// Runs the workload. The leader is killed a quarter of the way into each round, and restarted after the round. The
    /// metric `gap_ms` is the longest time without an acknowledgement after the kill.
    ///
    /// # Errors
    /// If the run does not start three or more node processes itself, no new leader is elected, or a node fails to
    /// restart.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        if !matches!(run.deployment, DeploymentSpec::Processes { nodes: 3.., .. }) {
            return Err(BenchError::Options(
                "the failover benchmark must start three or more nodes itself: use --dir with --nodes 3"
                    .into(),
            ));
        }
        // `RATE_MIN / 5.0` is the minimum of 20 records in each round.
        if self.per_second < RATE_MIN
            || self.per_second * run.seconds / f64::from(run.rounds) < RATE_MIN / 5.0
        {
            return Err(BenchError::Options(
                "the failover benchmark needs at least 100 records/s and 20 records per round: raise --rate"
                    .into(),
            ));
        }
        let pace = Pace::open(self.per_second);
        let mut driver = LoadDriver::new(pace, self.payload_bytes)?;
        let system = run.deployment.open(LogRequirements {
            partitions: 1,
            bytes: RETENTION_BYTES,
            uses_retention: true,
            has_state_machine: false,
        })?;
        let partition = &system.partitions[0];
        let nodes = processes(&system);
        let mut writer = writer_target(&system.partitions, pace, self.payload_bytes)?;
        let fault = if self.freeze_leader { "frozen" } else { "killed" };
        let description = (
            Workload::Failover,
            "tidelog",
            load_shape(pace, self.payload_bytes, &[("leader", fault.into())]),
        );
        let report = run.measure(description, Some(&system), |context| {
            let partition_info = partition.describe().wait().map_err(cannot("find the leader"))?;
            let leader = partition_info.leader;
            let kill_at = clock::now().after(context.warm_up + context.window / 4);
            let mut target = LeaderKiller {
                writer: &mut writer,
                nodes,
                leader,
                freeze_leader: self.freeze_leader,
                kill_at,
                gap: None,
            };
            context.drive(&mut driver, &mut target)?;
            // The gap is meaningless if the writer has failed, because no acknowledgement would ever end it.
            let failed_records = context.measurements.errors.total();
            let gap = target.gap.filter(|_| failed_records == 0).ok_or_else(|| {
                BenchError::Target(format!(
                    "the writer did not resume after node {} was {fault}: {failed_records} records were not \
                     acknowledged",
                    leader.get()
                ))
            })?;
            context.record_metric("gap_ms", gap.longest.as_secs_f64() * 1e3);
            context.add_mark(kill_at, format!("node {} {fault}", leader.get()));
            // The leader has only been sent a signal so far. It can be restarted once its process is gone.
            nodes.kill(leader);
            nodes.restart()?;
            // A linearizable read on the restarted node waits until that node has caught up.
            let end = partition.describe().wait().map_err(cannot("find the new leader"))?.bounds.end;
            let restarted_replica =
                partition.at(tidelog::reads::Target::Node(leader)).within(CATCH_UP_TIMEOUT);
            restarted_replica
                .read_page(end.., ConsistencyLevel::Linearizable)
                .wait()
                .map(drop)
                .map_err(cannot("read from the restarted node"))
        })?;
        system.close().map(|()| report)
    }
}

/// A target that kills the leader at a set time, and then watches the acknowledgements.
struct LeaderKiller<'a> {
    writer: &'a mut dyn Target,
    nodes: &'a dyn Processes,
    leader: NodeId,
    freeze_leader: bool,
    kill_at: Moment,
    /// `None` before the kill.
    gap: Option<AckGap>,
}

/// Tracks the longest time without an acknowledgement since the kill.
#[derive(Clone, Copy)]
struct AckGap {
    /// The time of the last acknowledgement, or of the kill if there has been none since.
    since: Moment,
    longest: Duration,
}

impl Target for LeaderKiller<'_> {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.writer.submit(tag, payload);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        if self.gap.is_none() && clock::now() >= self.kill_at {
            self.gap = Some(AckGap { since: clock::now(), longest: Duration::ZERO });
            // Do not wait for the process to exit, because that would delay the old leader's last responses and so
            // split the gap in two.
            self.nodes
                .signal(self.leader, if self.freeze_leader { Signal::SIGSTOP } else { Signal::SIGKILL });
        }
        self.writer.poll(if self.gap.is_none() { deadline.min(self.kill_at) } else { deadline }, results)?;
        if let Some(gap) = &mut self.gap
            && results.iter().any(|result| result.outcome == Outcome::Acked)
        {
            let now = clock::now();
            *gap = AckGap { since: now, longest: gap.longest.max(now.since(gap.since)) };
        }
        Ok(())
    }
}
