//! Appends at a steady rate through a writer, while the leader is killed once in each round.

use super::{KEEP_BYTES, processes, writers};
use crate::clock::{self, Moment};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Outcome, Pace, RecordResult, Target};
use crate::report::{Report, Workload};
use crate::rounds::{Run, shape};
use crate::site::{LogRequirements, Processes, Site};
use bytes::Bytes;
use core::time::Duration;
use nix::sys::signal::Signal;
use tidelog::{Level, NodeId};

/// The lowest rate. The gap is measured between acknowledgements, so it is only as exact as their spacing.
const RATE_MIN: f64 = 100.0;
/// A restarted node must catch up within this time.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    /// Records appended per second.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Whether the leader is frozen instead of killed. The others notice a kill by its closed connections, but a
    /// frozen leader only by their election time-out.
    pub freezes: bool,
}

impl Failover {
    /// Measures. The leader is killed after a quarter of each round, and restarted after the round. `gap_ms` is the
    /// longest time without an acknowledgement after the kill.
    ///
    /// # Errors
    /// If the site is not three or more processes of the run, no leader takes over, or a node does not come back.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        if !matches!(run.site, Site::Processes { nodes: 3.., .. }) {
            return Err(BenchError::Options(
                "a fail-over needs three or more nodes that the run starts".into(),
            ));
        }
        if self.per_second < RATE_MIN
            || self.per_second * run.seconds / f64::from(run.rounds) < RATE_MIN / 5.0
        {
            return Err(BenchError::Options(
                "a fail-over needs 100 records/s, and 20 records in each round".into(),
            ));
        }
        let pace = Pace::open(self.per_second);
        let mut driver = LoadDriver::new(pace, self.payload_bytes)?;
        let subject = run.site.open(LogRequirements { partitions: 1, bytes: KEEP_BYTES, trims: true })?;
        let (partition, nodes) = (&subject.partitions[0], processes(&subject));
        let mut writer = writers(&subject.partitions, pace, self.payload_bytes)?;
        let fate = if self.freezes { "frozen" } else { "killed" };
        let load =
            (Workload::Failover, "tidelog", shape(pace, self.payload_bytes, &[("leader", fate.into())]));
        let report = run.measure(load, Some(&subject), |span| {
            let described = partition.describe().wait().map_err(cannot("find the leader"))?;
            let (leader, at) = (described.leader, clock::now().after(span.warm + span.measure / 4));
            let mut target =
                LeaderKiller { writer: &mut writer, nodes, leader, freezes: self.freezes, at, gap: None };
            span.drive(&mut driver, &mut target)?;
            // A writer that has failed gets no acknowledgement that would end its gap.
            let failed = span.measured.errors.total();
            let gap = target.gap.filter(|_| failed == 0).ok_or_else(|| {
                BenchError::Target(format!(
                    "the writer did not go on after node {} was {fate}: {failed} records were not acknowledged",
                    leader.get()
                ))
            })?;
            span.figure("gap_ms", gap.longest.as_secs_f64() * 1e3);
            span.mark(at, format!("node {} {fate}", leader.get()));
            nodes.kill(leader);
            nodes.restart()?;
            // A linearizable read at the node waits until it has caught up.
            let end = partition.describe().wait().map_err(cannot("find the new leader"))?.bounds.end;
            let back = partition.at(tidelog::reads::Target::Node(leader)).within(CATCH_UP_MAX);
            back.read_page(end.., Level::Linearizable)
                .wait()
                .map(drop)
                .map_err(cannot("read at the restarted node"))
        })?;
        subject.close().map(|()| report)
    }
}

/// A target that kills the leader at a set time, and then watches the acknowledgements.
struct LeaderKiller<'a> {
    writer: &'a mut dyn Target,
    nodes: &'a dyn Processes,
    leader: NodeId,
    freezes: bool,
    at: Moment,
    /// `None` before the kill.
    gap: Option<Gap>,
}

#[derive(Clone, Copy)]
struct Gap {
    /// The last acknowledgement, or the kill.
    since: Moment,
    longest: Duration,
}

impl Target for LeaderKiller<'_> {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.writer.submit(tag, payload);
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        if self.gap.is_none() && clock::now() >= self.at {
            self.gap = Some(Gap { since: clock::now(), longest: Duration::ZERO });
            // A wait for the end of the process would delay the old leader's last answers, and so split the gap.
            self.nodes.signal(self.leader, if self.freezes { Signal::SIGSTOP } else { Signal::SIGKILL });
        }
        self.writer.poll(if self.gap.is_none() { until.min(self.at) } else { until }, done)?;
        if let Some(gap) = &mut self.gap
            && done.iter().any(|done| done.outcome == Outcome::Acked)
        {
            let now = clock::now();
            *gap = Gap { since: now, longest: gap.longest.max(now.since(gap.since)) };
        }
        Ok(())
    }
}
