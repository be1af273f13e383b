//! The tail workload, which appends at a steady rate while many tails follow the log.

use super::{RETENTION_BYTES, payload_generator};
use crate::deployment::{DeploymentSpec, LogRequirements, SystemUnderTest};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Pace};
use crate::payload::Stamp;
use crate::report::{Report, Round, Workload};
use crate::rounds::{Run, load_shape};
use crate::target::TailsTarget;
use tidelog::reads::Target;
use tidelog::{ConsistencyLevel, NodeId};

/// The maximum number of tails. They share one connection, and a node limits the number of requests per connection.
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
    /// Whether the tails read from a replica that is not the leader. This takes precedence over `node`.
    pub follower: bool,
}

impl Tail {
    /// Runs the workload. Latency is the time from a record's intended send time until the last tail has received it.
    /// `cpu_us_per_delivery` is the CPU time per record and tail.
    ///
    /// # Errors
    /// If the options are out of range, the directory has too little space, or a tail fails.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        if !(1..=TAILS_MAX).contains(&self.tails) {
            return Err(BenchError::Options(format!("--tails must be 1 to {TAILS_MAX}, not {}", self.tails)));
        }
        let is_single_node = matches!(
            run.deployment,
            DeploymentSpec::Embedded(_) | DeploymentSpec::Processes { nodes: 1, .. }
        );
        if self.follower && is_single_node {
            return Err(no_follower_error());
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
        let follower = if self.follower { Some(find_follower(&system)?) } else { None };
        let node = follower.or(self.node).map_or(Target::Leader, Target::Node);
        let first_append = partition
            .append(payload_generator(self.payload_bytes)?.generate(Stamp { writer: 0, sequence: 0 }))
            .wait();
        let first_append = first_append.map_err(cannot("append the first record"))?;
        // This read waits until the node has the first record, and fails if there is no such node.
        let read =
            partition.at(node.clone()).read_page(first_append.offsets, ConsistencyLevel::Linearizable).wait();
        read.map_err(cannot("read from the chosen node"))?;
        let start_position = (partition.id(), first_append.end());
        let mut target =
            TailsTarget::open(&system.cluster, start_position, node, self.tails, pace.in_flight_max())?;
        let mut parameters = vec![("tails", self.tails.to_string())];
        parameters.extend(self.node.map(|node| ("node", node.get().to_string())));
        parameters.extend(self.follower.then(|| ("at", "follower".to_owned())));
        let description = (Workload::Tail, "tidelog", load_shape(pace, self.payload_bytes, &parameters));
        let mut report = run.measure(description, Some(&system), |context| {
            context.drive(&mut driver, &mut target)?;
            context.record_metric(
                "cpu_us_per_delivery",
                Round::from_measurements(&context.measurements).cpu_us_per_record / f64::from(self.tails),
            );
            Ok(())
        })?;
        drop(target);
        if follower.is_some() && follower == Some(find_leader(&system)?) {
            report.notes.push("the follower became the leader during the run: measure again".into());
        }
        system.close().map(|()| report)
    }
}

fn find_leader(system: &SystemUnderTest) -> Result<NodeId, BenchError> {
    Ok(system.partitions[0].describe().wait().map_err(cannot("find the leader"))?.leader)
}

/// Returns a voter of the log's partition that is not its leader.
fn find_follower(system: &SystemUnderTest) -> Result<NodeId, BenchError> {
    let client = system.client.as_ref().ok_or_else(no_follower_error)?;
    let views = client.consistent_core().partitions().wait().map_err(cannot("find a follower"))?;
    let partition = system.partitions[0].id();
    let leader = find_leader(system)?;
    let view = views.into_iter().find(|view| view.partition == partition);
    view.and_then(|view| view.members.voters.into_iter().find(|node| *node != leader))
        .ok_or_else(no_follower_error)
}

fn no_follower_error() -> BenchError {
    BenchError::Options("the log has only one replica, so there is no follower: use --nodes 3".into())
}
