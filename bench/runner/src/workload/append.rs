//! The append workload, which measures durable appends through each of the engine's APIs or through a baseline.

use super::{RETENTION_BYTES, acquire_writers, check_size, writer_target};
use crate::baseline::{self, Baseline};
use crate::bench_log::connect;
use crate::clock;
use crate::deployment::{DeploymentSpec, LogRequirements, SystemUnderTest, prepare_work_dir, shard_count};
use crate::error::BenchError;
use crate::load::{LoadDriver, Outcome, Pace, RecordResult, Target};
use crate::payload::Stamp;
use crate::report::{Report, Shape, Workload};
use crate::rounds::{Run, load_shape};
use crate::target::{HandleTarget, InlineTarget, QueueTarget, ThreadsTarget};
use crate::work_dir::WorkDir;
use crate::workers::{self, WORKERS_MAX};
use core::time::Duration;
use tidelog::config::Config;
use tidelog::{Cluster, Partition, Writer};
use tidelog_types::framed_bytes;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// If a cluster does not respond to an append within this time, the record's outcome counts as unknown.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// A new target must acknowledge a record within this time.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The default number of connections to each node in an open loop.
const OPEN_LOOP_CONNECTIONS: u32 = 4;

/// The API or baseline through which records reach the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendPath {
    /// Individual appends, whose futures are polled by one thread. They go to an embedded node or through a network
    /// client.
    Appends,
    /// A [`Writer`] for each partition. Workers that share a partition use clones of its writer.
    Writer,
    /// A request queue, which returns responses in bulk.
    Queue,
    /// A blocking thread for each writer of a closed loop.
    Threads,
    /// A node in this process on the load generator's own thread.
    Inline,
    /// No engine, but a baseline that writes the same batches.
    Baseline {
        /// The kind of baseline.
        kind: Baseline,
        /// The number of batches in flight, for the raw baseline.
        depth: usize,
    },
}

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Append {
    /// The API or baseline through which records reach the disk.
    pub path: AppendPath,
    /// The load model, which determines when records are sent.
    pub pace: Pace,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The number of records in each append, for [`AppendPath::Appends`] in a closed loop. It must divide the number of
    /// records in flight.
    pub batch_records: u32,
    /// Whether the nodes apply the records to a state machine, which returns a result for each.
    pub has_state_machine: bool,
    /// The number of partitions, which are written round-robin.
    pub partitions: u32,
    /// The number of connections from each worker to each node, for [`AppendPath::Appends`]. `None` means one per
    /// writer in a closed loop, and 4 in an open loop.
    pub connections: Option<u32>,
    /// The number of threads that generate the load. Each has its share of the partitions and of the load, and its own
    /// client thread. With fewer partitions than workers, every worker writes to all partitions.
    pub workers: u32,
    /// The retention limit of the log, across all partitions.
    pub retention_bytes: u64,
}

impl Append {
    /// Returns the options for individual appends to one partition.
    pub const fn new(pace: Pace, payload_bytes: usize) -> Append {
        Append {
            path: AppendPath::Appends,
            pace,
            payload_bytes,
            batch_records: 1,
            has_state_machine: false,
            partitions: 1,
            connections: None,
            workers: 1,
            retention_bytes: RETENTION_BYTES,
        }
    }

    /// Runs the workload and returns its report.
    ///
    /// # Errors
    /// If the options are inconsistent, the directory has too little space, or the system under test cannot be opened
    /// or fails.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        self.validate(&run.deployment)?;
        if self.path == AppendPath::Threads && run.start_at.is_some() {
            return Err(BenchError::Options("--threads cannot be combined with --start-at".into()));
        }
        let mut driver = self.driver(0)?;
        let mut shape =
            Shape { partitions: self.partitions.into(), ..load_shape(self.pace, self.payload_bytes, &[]) };
        if self.retention_bytes != RETENTION_BYTES {
            shape
                .parameters
                .insert("retention".into(), tidelog::config::unit::format_size(self.retention_bytes));
        }
        if self.workers > 1 {
            shape.parameters.insert("workers".into(), self.workers.to_string());
        }
        if self.batch_records > 1 {
            shape.parameters.insert("batch".into(), self.batch_records.to_string());
        }
        if self.has_state_machine {
            shape.parameters.insert("state_machine".into(), "counter".into());
        }
        let requirements = LogRequirements {
            partitions: self.partitions,
            bytes: self.retention_bytes,
            uses_retention: true,
            has_state_machine: self.has_state_machine,
        };
        if let (AppendPath::Inline | AppendPath::Baseline { .. }, DeploymentSpec::Embedded(config)) =
            (self.path, run.deployment)
        {
            let (work_dir, mut target) = self.open_standalone(config, requirements)?;
            wait_ready(&mut *target, self.payload_bytes)?;
            let description = (Workload::Append, self.name(), shape);
            // A baseline has no segments, so there is no segment reuse to wait for.
            let run =
                if self.path == AppendPath::Inline { *run } else { Run { settle_seconds: 0.0, ..*run } };
            let report =
                run.measure(description, None, |context| context.drive(&mut driver, &mut *target))?;
            target.close()?;
            drop(work_dir);
            return Ok(report);
        }
        let system = run.deployment.open(requirements)?;
        shape.connections =
            (self.path == AppendPath::Appends && system.engine.is_none()).then(|| self.connections());
        let description = (Workload::Append, self.name(), shape);
        let report = if self.path == AppendPath::Threads {
            let threads =
                ThreadsTarget::new(system.partitions.clone(), self.pace.in_flight_max(), self.payload_bytes)?;
            run.measure(description, Some(&system), |context| {
                threads.run_round(&context.meter, context.warm_up, context.window, &mut context.measurements)
            })?
        } else {
            let (cluster, partitions) = self.load_handles(&system)?;
            let is_remote = system.engine.is_none();
            // Load generators that start together must not share an arrival schedule.
            let seed = run.start_at.map_or(0, |_| clock::wall().as_nanos() as u64);
            let shared_writers = self.shared_writers(&partitions)?;
            let open_worker = |worker: u32| {
                let pace = self.pace.worker_share(worker, self.workers);
                let connections = Some(self.connections());
                let worker_options = Append { pace, connections, ..*self };
                let driver = self.driver(worker)?.with_seed(seed ^ u64::from(worker) << 32);
                if let Some(writers) = &shared_writers {
                    let mut target: Box<dyn Target> = Box::new(HandleTarget::from_writers(writers.clone()));
                    wait_ready(&mut *target, self.payload_bytes)?;
                    return Ok((driver, target));
                }
                let worker_partitions = self.worker_partitions(worker, &partitions);
                Ok((driver, worker_options.open_target(&cluster, worker_partitions, is_remote)?))
            };
            workers::with_workers(self.workers, &open_worker, |workers| {
                run.measure(description, Some(&system), |context| workers.drive(context))
            })?
        };
        system.close().map(|()| report)
    }

    /// Returns the driver of worker number `worker`. It sends one payload for each append, which the target divides
    /// into records.
    fn driver(&self, worker: u32) -> Result<LoadDriver, BenchError> {
        let appends = match self.pace {
            Pace::Closed { writers } => Pace::Closed { writers: writers / self.batch_records },
            open => open,
        };
        let append_bytes = self.payload_bytes.saturating_mul(self.batch_records as usize);
        let driver = LoadDriver::new(appends.worker_share(worker, self.workers), append_bytes)?;
        Ok(driver.with_batches_of(self.batch_records))
    }

    fn validate(&self, deployment: &DeploymentSpec<'_>) -> Result<(), BenchError> {
        let invalid = |message: &str| Err(BenchError::Options(message.to_owned()));
        if !(1..=tidelog_types::limits::PARTITIONS_MAX).contains(&self.partitions.into()) {
            return invalid("the number of partitions must be 1 to 65536");
        }
        if self.connections == Some(0) {
            return invalid("--connections must be at least 1");
        }
        if !(1..=WORKERS_MAX.min(self.pace.in_flight_max().max(1))).contains(&self.workers) {
            return invalid("--workers must be 1 to 256, and at most the number of records in flight");
        }
        if self.batch_records != 1 {
            self.validate_batches()?;
        }
        match (self.path, self.pace, deployment) {
            (AppendPath::Inline | AppendPath::Baseline { .. }, ..) | (.., DeploymentSpec::Cluster { .. })
                if self.has_state_machine =>
            {
                invalid("--state-machine cannot be combined with --cluster, --inline or --baseline")
            }
            (AppendPath::Threads | AppendPath::Inline | AppendPath::Baseline { .. }, ..)
                if self.workers > 1 =>
            {
                invalid("--threads, --inline and --baseline support only one worker: omit --workers")
            }
            (AppendPath::Threads, Pace::Open { .. }, _) => {
                invalid("--threads requires a closed loop: add --closed")
            }
            (AppendPath::Inline, _, DeploymentSpec::Embedded(config)) if shard_count(config) > 1 => {
                invalid("--inline supports only one shard: set node.shards to 1")
            }
            (
                AppendPath::Inline | AppendPath::Baseline { .. },
                _,
                DeploymentSpec::Processes { .. } | DeploymentSpec::Cluster { .. },
            ) => invalid("--inline and --baseline run only in this process: omit --cluster and --nodes"),
            // The run's administrative client needs a connection as well.
            (AppendPath::Appends, _, DeploymentSpec::Processes { config, .. })
                if self.connections() as usize >= config.limits.client_connections =>
            {
                invalid(
                    "the number of connections must be below the nodes' limits.client_connections: use --pipelined, \
                     which needs few connections",
                )
            }
            _ => check_size(self.retention_bytes),
        }
    }

    fn validate_batches(&self) -> Result<(), BenchError> {
        let invalid = |message: &str| Err(BenchError::Options(message.to_owned()));
        let batches_in_flight = match (self.path, self.pace) {
            (AppendPath::Appends, Pace::Closed { writers }) if writers.is_multiple_of(self.batch_records) => {
                writers.checked_div(self.batch_records).unwrap_or(0)
            }
            _ => {
                return invalid("--batch needs --pipelined, and must divide the number of records in flight");
            }
        };
        if batches_in_flight < self.workers {
            return invalid(
                "each worker needs a batch in flight: raise --pipelined, or lower --batch or --workers",
            );
        }
        let record_bytes = framed_bytes(self.payload_bytes.min(PAYLOAD_BYTES_MAX));
        if record_bytes.saturating_mul(self.batch_records as usize) > PAYLOAD_BYTES_MAX {
            return invalid(&format!(
                "a batch may have at most {PAYLOAD_BYTES_MAX} bytes, including the lengths of its records: lower \
                 --batch or --payload"
            ));
        }
        Ok(())
    }

    fn name(&self) -> &'static str {
        match self.path {
            AppendPath::Appends => "tidelog",
            AppendPath::Writer => "tidelog-writer",
            AppendPath::Queue => "tidelog-queue",
            AppendPath::Threads => "tidelog-threads",
            AppendPath::Inline => "tidelog-inline",
            AppendPath::Baseline { kind, .. } => kind.name(),
        }
    }

    fn connections(&self) -> u32 {
        self.connections.unwrap_or(match self.pace {
            Pace::Closed { writers } => writers.div_ceil(self.workers),
            Pace::Open { .. } => OPEN_LOOP_CONNECTIONS,
        })
    }

    /// Returns the partitions to which worker number `worker` writes.
    fn worker_partitions(&self, worker: u32, partitions: &[Partition]) -> Vec<Partition> {
        if self.partitions < self.workers {
            return partitions.to_vec();
        }
        partitions.iter().skip(worker as usize).step_by(self.workers as usize).cloned().collect()
    }

    /// Acquires the writers that all workers share, or returns `None` if the workers share no writers.
    fn shared_writers(&self, partitions: &[Partition]) -> Result<Option<Vec<Writer>>, BenchError> {
        if self.path != AppendPath::Writer || self.partitions >= self.workers {
            return Ok(None);
        }
        let in_flight = |worker: u32| self.pace.worker_share(worker, self.workers).in_flight_max();
        acquire_writers(partitions, (0..self.workers).map(in_flight).sum(), self.payload_bytes).map(Some)
    }

    /// Opens a baseline or an inline node, which writes to the disk from the load generator's thread.
    fn open_standalone(
        &self,
        config: &Config,
        requirements: LogRequirements,
    ) -> Result<(WorkDir, Box<dyn Target>), BenchError> {
        if let AppendPath::Baseline { kind, depth } = self.path {
            let work_dir =
                WorkDir::new(&config.node.data_dir, baseline::FILE_BYTES + crate::device::FILE_BYTES)?;
            let plan = tidelog::hosting::io_plan(config);
            let target = kind.open(work_dir.path(), plan.back_end, plan.options.sync, depth)?;
            return Ok((work_dir, target));
        }
        let (work_dir, config) = prepare_work_dir(config, 1, requirements)?;
        let target = InlineTarget::open(&config)?;
        Ok((work_dir, Box::new(target)))
    }

    /// Returns the cluster and partition handles for the load. Over the network, they use a dedicated client with one
    /// thread for each worker.
    fn load_handles(&self, system: &SystemUnderTest) -> Result<(Cluster, Vec<Partition>), BenchError> {
        if system.engine.is_some() {
            return Ok((system.cluster.clone(), system.partitions.clone()));
        }
        let uses_individual_appends = self.path == AppendPath::Appends;
        let options = system.client_options.clone().threads(self.workers as usize);
        let cluster = connect(&options.connections_per_node(if uses_individual_appends {
            self.connections()
        } else {
            1
        }))?
        .cluster();
        let partitions = system.partitions.iter().map(|partition| cluster.partition_by_id(partition.id()));
        let partitions = partitions
            .map(
                |partition| {
                    if uses_individual_appends { partition.within(APPEND_TIMEOUT) } else { partition }
                },
            )
            .collect();
        Ok((cluster, partitions))
    }

    fn open_target(
        &self,
        cluster: &Cluster,
        partitions: Vec<Partition>,
        is_remote: bool,
    ) -> Result<Box<dyn Target>, BenchError> {
        let mut target: Box<dyn Target> = match self.path {
            AppendPath::Writer => Box::new(writer_target(&partitions, self.pace, self.payload_bytes)?),
            AppendPath::Queue => Box::new(QueueTarget::new(cluster, partitions, self.pace.in_flight_max())),
            _ => Box::new(HandleTarget::from_partitions(
                partitions,
                if is_remote { self.connections() } else { 1 },
                self.payload_bytes,
            )),
        };
        wait_ready(&mut *target, self.payload_bytes)?;
        Ok(target)
    }
}

/// Waits until the target acknowledges a record, which may first require recovery, an election and a connection.
fn wait_ready(target: &mut dyn Target, payload_bytes: usize) -> Result<(), BenchError> {
    let mut payloads = super::payload_generator(payload_bytes)?;
    let deadline = clock::now().after(READY_TIMEOUT);
    let mut results = Vec::<RecordResult>::new();
    let mut sequence = 0;
    while clock::now() < deadline {
        sequence += 1;
        // No load uses this logical writer id, and the tag's high 32 bits (the round number) differ from those of any
        // load.
        target.submit(u64::from(u32::MAX), payloads.generate(Stamp { writer: u32::MAX - 1, sequence }));
        while results.is_empty() && clock::now() < deadline {
            target.poll(deadline, &mut results)?;
        }
        match results.pop().map(|result| result.outcome) {
            Some(Outcome::Acked) => return Ok(()),
            Some(Outcome::Rejected) => {
                return Err(BenchError::Target("the first record was rejected".into()));
            }
            _ => clock::sleep(Duration::from_millis(20)),
        }
    }
    Err(BenchError::Target(format!("no record was acknowledged within {} s", READY_TIMEOUT.as_secs())))
}
