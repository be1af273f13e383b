//! Appends at a steady rate, which many tails follow.

use super::{KEEP_BYTES, payloads};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Pace};
use crate::payload::Stamp;
use crate::report::{Report, Round, Workload};
use crate::rounds::{Run, shape};
use crate::site::LogRequirements;
use crate::target::TailsTarget;
use tidelog::reads::Target;
use tidelog::{Level, NodeId};

/// Most tails. They share one connection, whose requests a node limits.
pub const TAILS_MAX: u32 = 4000;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Tail {
    /// Records appended per second.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The number of tails.
    pub tails: u32,
    /// The node that the tails follow, or `None` for the leader.
    pub node: Option<NodeId>,
}

impl Tail {
    /// Measures. A latency is the time from a record's intended start until the last tail has it.
    /// `cpu_us_per_delivery` is the processor time for each record and tail.
    ///
    /// # Errors
    /// If the options are out of bounds, the directory lacks space, or a tail fails.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        if !(1..=TAILS_MAX).contains(&self.tails) {
            return Err(BenchError::Options(format!("{} tails: 1 to {TAILS_MAX} are possible", self.tails)));
        }
        let pace = Pace::open(self.per_second);
        let mut driver = LoadDriver::new(pace, self.payload_bytes)?;
        let subject = run.site.open(LogRequirements { partitions: 1, bytes: KEEP_BYTES, trims: true })?;
        let (partition, node) = (&subject.partitions[0], self.node.map_or(Target::Leader, Target::Node));
        let first =
            partition.append(payloads(self.payload_bytes)?.make(Stamp { writer: 0, sequence: 0 })).wait();
        let first = first.map_err(cannot("append the first record"))?;
        let read = partition.at(node.clone()).read_page(first.offsets, Level::Linearizable).wait();
        read.map_err(cannot("read at the chosen node"))?;
        let from = (partition.id(), first.end());
        let mut target = TailsTarget::open(&subject.cluster, from, node, self.tails, pace.in_flight_max())?;
        let mut parameters = vec![("tails", self.tails.to_string())];
        parameters.extend(self.node.map(|node| ("node", node.get().to_string())));
        let load = (Workload::Tail, "tidelog", shape(pace, self.payload_bytes, &parameters));
        let report = run.measure(load, Some(&subject), |span| {
            span.drive(&mut driver, &mut target)?;
            span.figure(
                "cpu_us_per_delivery",
                Round::of(&span.measured).cpu_us_per_record / f64::from(self.tails),
            );
            Ok(())
        })?;
        drop(target);
        subject.close().map(|()| report)
    }
}
