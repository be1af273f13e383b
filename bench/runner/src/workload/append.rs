//! Durable appends, by each way into the engine, or by a baseline.

use super::{KEEP_BYTES, check_size, writers};
use crate::baseline::{self, Baseline};
use crate::clock;
use crate::error::BenchError;
use crate::load::{LoadDriver, Outcome, Pace, RecordResult, Target};
use crate::own_log::connect;
use crate::payload::Stamp;
use crate::report::{Report, Shape, Workload};
use crate::rounds::{Run, shape};
use crate::site::{LogRequirements, Site, SystemUnderTest, prepare, shards};
use crate::target::{HandleTarget, InlineTarget, QueueTarget, ThreadsTarget};
use crate::workers::{self, WORKERS_MAX};
use crate::workplace::WorkDir;
use core::time::Duration;
use tidelog::config::Config;
use tidelog::{Cluster, Partition};

/// A record that a cluster does not answer in this time counts as unknown.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A new target must acknowledge a record within this time.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// The connections of an open loop to each node.
const CONNECTIONS: u32 = 4;

/// The way by which records reach the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendPath {
    /// Single appends: futures of one thread, from a node in this process or from a client.
    Appends,
    /// A [`Writer`](tidelog::Writer) for each partition.
    Writer,
    /// A request queue, which returns answers in bulk.
    Queue,
    /// A blocking thread for each writer of a closed loop.
    Threads,
    /// A node in this process on the load generator's own thread.
    Inline,
    /// No engine, but another way to write the same batches.
    Baseline {
        /// The kind of baseline.
        which: Baseline,
        /// Batches in flight, for the raw one.
        depth: usize,
    },
}

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Append {
    /// The way by which records reach the disk.
    pub way: AppendPath,
    /// The rule for when records are sent.
    pub pace: Pace,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// Partitions written to, one after the other.
    pub partitions: u32,
    /// Each worker's connections to each node, for [`AppendPath::Appends`]. `None` is one for each writer of a closed loop, and 4 otherwise.
    pub connections: Option<u32>,
    /// The threads that generate the load. Each has its share of the partitions and of the load, and a thread of the client.
    pub workers: u32,
    /// The bytes that the log keeps, in all partitions together.
    pub keep_bytes: u64,
}

impl Append {
    /// Single appends to one partition.
    pub const fn new(pace: Pace, payload_bytes: usize) -> Append {
        Append {
            way: AppendPath::Appends,
            pace,
            payload_bytes,
            partitions: 1,
            connections: None,
            workers: 1,
            keep_bytes: KEEP_BYTES,
        }
    }

    /// Measures.
    ///
    /// # Errors
    /// If the options do not fit together, the directory lacks space, or the subject cannot be opened or goes away.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        self.check(&run.site)?;
        if self.way == AppendPath::Threads && run.start_at.is_some() {
            return Err(BenchError::Options("blocking writers cannot start at a given time".into()));
        }
        let mut driver = LoadDriver::new(self.pace, self.payload_bytes)?;
        let mut shape =
            Shape { partitions: self.partitions.into(), ..shape(self.pace, self.payload_bytes, &[]) };
        if self.keep_bytes != KEEP_BYTES {
            shape.parameters.insert("keep".into(), tidelog::config::unit::size_text(self.keep_bytes));
        }
        if self.workers > 1 {
            shape.parameters.insert("workers".into(), self.workers.to_string());
        }
        let needs = LogRequirements { partitions: self.partitions, bytes: self.keep_bytes, trims: true };
        if let (AppendPath::Inline | AppendPath::Baseline { .. }, Site::Embedded(config)) =
            (self.way, run.site)
        {
            let (workplace, mut target) = self.open_alone(config, needs)?;
            wait_ready(&mut *target, self.payload_bytes)?;
            let load = (Workload::Append, self.name(), shape);
            // A baseline has no segments.
            let run = if self.way == AppendPath::Inline { *run } else { Run { settle_seconds: 0.0, ..*run } };
            let report = run.measure(load, None, |span| span.drive(&mut driver, &mut *target))?;
            target.close()?;
            drop(workplace);
            return Ok(report);
        }
        let subject = run.site.open(needs)?;
        shape.connections =
            (self.way == AppendPath::Appends && subject.engine.is_none()).then(|| self.connections());
        let load = (Workload::Append, self.name(), shape);
        let report = if self.way == AppendPath::Threads {
            let threads = ThreadsTarget::new(
                subject.partitions.clone(),
                self.pace.in_flight_max(),
                self.payload_bytes,
            )?;
            run.measure(load, Some(&subject), |s| threads.span(&s.meter, s.warm, s.measure, &mut s.measured))?
        } else {
            let ((cluster, partitions), is_remote) = (self.way_to(&subject)?, subject.engine.is_none());
            // Generators that start together must not send at the same moments.
            let seed = run.start_at.map_or(0, |_| clock::wall().as_nanos() as u64);
            let open = |worker: u32| {
                let (pace, connections) = (self.pace.share(worker, self.workers), Some(self.connections()));
                let share = Append { pace, connections, ..*self };
                let own = partitions.iter().skip(worker as usize).step_by(self.workers as usize).cloned();
                let driver =
                    LoadDriver::new(share.pace, self.payload_bytes)?.seeded(seed ^ u64::from(worker) << 32);
                Ok((driver, share.target_of(&cluster, own.collect(), is_remote)?))
            };
            workers::with(self.workers, &open, |workers| {
                run.measure(load, Some(&subject), |span| workers.drive(span))
            })?
        };
        subject.close().map(|()| report)
    }

    fn check(&self, site: &Site<'_>) -> Result<(), BenchError> {
        let wrong = |what: &str| Err(BenchError::Options(what.to_owned()));
        if !(1..=tidelog_types::limits::PARTITIONS_MAX).contains(&self.partitions.into()) {
            return wrong("a log has 1 to 65536 partitions");
        }
        if self.connections == Some(0) {
            return wrong("a client needs a connection to each node");
        }
        if !(1..=WORKERS_MAX.min(self.partitions).min(self.pace.in_flight_max().max(1)))
            .contains(&self.workers)
        {
            return wrong(
                "a run has 1 to 256 workers, and each needs a partition and a record in flight: raise --partitions",
            );
        }
        match (self.way, self.pace, site) {
            (AppendPath::Threads | AppendPath::Inline | AppendPath::Baseline { .. }, ..)
                if self.workers > 1 =>
            {
                wrong("blocking writers, an inline node and a baseline have no workers")
            }
            (AppendPath::Threads, Pace::Open { .. }, _) => {
                wrong("a thread for each writer needs a closed loop")
            }
            (AppendPath::Inline, _, Site::Embedded(config)) if shards(config) > 1 => {
                wrong("a node on the load generator's thread has one shard")
            }
            (
                AppendPath::Inline | AppendPath::Baseline { .. },
                _,
                Site::Processes { .. } | Site::Cluster { .. },
            ) => wrong("an inline node and a baseline run only in this process"),
            // The run's other client needs a connection as well.
            (AppendPath::Appends, _, Site::Processes { config, .. })
                if self.connections() as usize >= config.limits.client_connections =>
            {
                wrong(
                    "the connections must be fewer than the nodes' limits.client_connections: use a pipelined load",
                )
            }
            _ => check_size(self.keep_bytes),
        }
    }

    fn name(&self) -> &'static str {
        match self.way {
            AppendPath::Appends => "tidelog",
            AppendPath::Writer => "tidelog-writer",
            AppendPath::Queue => "tidelog-queue",
            AppendPath::Threads => "tidelog-threads",
            AppendPath::Inline => "tidelog-inline",
            AppendPath::Baseline { which, .. } => which.name(),
        }
    }

    fn connections(&self) -> u32 {
        self.connections.unwrap_or(match self.pace {
            Pace::Closed { writers } => writers.div_ceil(self.workers),
            Pace::Open { .. } => CONNECTIONS,
        })
    }

    /// Opens a target that writes to the disk by itself.
    fn open_alone(
        &self,
        config: &Config,
        needs: LogRequirements,
    ) -> Result<(WorkDir, Box<dyn Target>), BenchError> {
        if let AppendPath::Baseline { which, depth } = self.way {
            let workplace =
                WorkDir::new(&config.node.data_dir, baseline::FILE_BYTES + crate::device::FILE_BYTES)?;
            let plan = tidelog::hosting::io_plan(config);
            let target = which.open(workplace.path(), plan.back_end, plan.options.sync, depth)?;
            return Ok((workplace, target));
        }
        let (workplace, config) = prepare(config, 1, needs)?;
        let target = InlineTarget::open(&config)?;
        Ok((workplace, Box::new(target)))
    }

    /// Opens a target that appends to the log of `subject`.
    pub(super) fn target(&self, subject: &SystemUnderTest) -> Result<Box<dyn Target>, BenchError> {
        let (cluster, partitions) = self.way_to(subject)?;
        self.target_of(&cluster, partitions, subject.engine.is_none())
    }

    /// Returns the handles of the load. Over the network they have a client of their own, with a thread for each worker.
    fn way_to(&self, subject: &SystemUnderTest) -> Result<(Cluster, Vec<Partition>), BenchError> {
        if subject.engine.is_some() {
            return Ok((subject.cluster.clone(), subject.partitions.clone()));
        }
        let is_single = self.way == AppendPath::Appends;
        let options = subject.options.clone().threads(self.workers as usize);
        let cluster =
            connect(&options.connections_per_node(if is_single { self.connections() } else { 1 }))?.cluster();
        let own = subject.partitions.iter().map(|partition| cluster.partition_by_id(partition.id()));
        let own =
            own.map(|partition| if is_single { partition.within(TIMEOUT) } else { partition }).collect();
        Ok((cluster, own))
    }

    fn target_of(
        &self,
        cluster: &Cluster,
        partitions: Vec<Partition>,
        is_remote: bool,
    ) -> Result<Box<dyn Target>, BenchError> {
        let mut target: Box<dyn Target> = match self.way {
            AppendPath::Writer => Box::new(writers(&partitions, self.pace, self.payload_bytes)?),
            AppendPath::Queue => Box::new(QueueTarget::new(cluster, partitions, self.pace.in_flight_max())),
            _ => Box::new(HandleTarget::of_partitions(
                partitions,
                if is_remote { self.connections() } else { 1 },
            )),
        };
        wait_ready(&mut *target, self.payload_bytes)?;
        Ok(target)
    }
}

/// Waits until the target acknowledges a record, which may take recovery, an election and a connection.
fn wait_ready(target: &mut dyn Target, payload_bytes: usize) -> Result<(), BenchError> {
    let mut payloads = super::payloads(payload_bytes)?;
    let limit = clock::now().after(READY_WITHIN);
    let (mut done, mut sequence) = (Vec::<RecordResult>::new(), 0);
    while clock::now() < limit {
        sequence += 1;
        // No load uses this writer, and the tag's high half differs from that of every load.
        target.submit(u64::from(u32::MAX), payloads.make(Stamp { writer: u32::MAX - 1, sequence }));
        while done.is_empty() && clock::now() < limit {
            target.poll(limit, &mut done)?;
        }
        match done.pop().map(|done| done.outcome) {
            Some(Outcome::Acked) => return Ok(()),
            Some(Outcome::Refused) => return Err(BenchError::Target("the first record was refused".into())),
            _ => clock::pause(Duration::from_millis(20)),
        }
    }
    Err(BenchError::Target(format!("no record was acknowledged within {} s", READY_WITHIN.as_secs())))
}

/// The load of [`one_round`].
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The rule for when records are sent.
    pub pace: Pace,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The unmeasured time.
    pub warm: Duration,
    /// The measured time.
    pub measure: Duration,
}

/// Measures one round of appends to all partitions of a new node with this configuration. Its data is in a new directory
/// below `node.data_dir`, which is removed afterwards. The load has a worker for every two partitions, on up to a
/// quarter of the cores.
///
/// # Errors
/// As [`Append::run`].
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
/// use tidelog_runner::{Load, Pace, one_round};
/// let (warm, measure) = (Duration::from_millis(100), Duration::from_secs(1));
/// let load = Load { pace: Pace::Closed { writers: 16 }, payload_bytes: 1024, warm, measure };
/// println!("{}", one_round(&tidelog::config::Config::single("data"), &load)?.records_per_s);
/// # Ok::<(), tidelog_runner::BenchError>(())
/// ```
pub fn one_round(config: &Config, load: &Load) -> Result<Report, BenchError> {
    let partitions = u32::try_from(config.cluster.partitions).unwrap_or(u32::MAX);
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u32;
    let workers = (partitions / 2).min(cores / 4).min(load.pace.in_flight_max()).max(1);
    let append = Append { partitions, workers, ..Append::new(load.pace, load.payload_bytes) };
    append.run(&Run::once(Site::Embedded(config), load.warm, load.measure))
}
