//! The worker threads that generate a load. Each has its own driver and target.

use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{LoadDriver, Measurements, Target};
use crate::rounds::RoundContext;
use crate::statistics::ratio;
use crate::usage::Meter;
use core::time::Duration;
use std::sync::mpsc::{Receiver, Sender, channel};

/// The maximum number of workers in a run.
pub(crate) const WORKERS_MAX: u32 = 256;

/// Opens the driver and the target of a worker, on that worker's thread.
type OpenWorker<'a> = &'a (dyn Fn(u32) -> Result<(LoadDriver, Box<dyn Target>), BenchError> + Sync);

/// A request for a worker to run one round.
struct RoundRequest {
    /// The end of the warm-up and the start of the measurement window.
    window_start: Moment,
    window: Duration,
    measurements: Measurements,
}

/// The workers of a run. The first worker runs on the caller's thread, and its meter covers the whole process.
pub(crate) struct Workers {
    local_worker: (LoadDriver, Box<dyn Target>),
    spawned_workers: Vec<WorkerThread>,
}

struct WorkerThread {
    requests: Sender<RoundRequest>,
    /// The result of each round, preceded by one result that reports whether the worker opened successfully.
    results: Receiver<Result<Measurements, BenchError>>,
}

impl WorkerThread {
    fn recv_result(&self) -> Result<Measurements, BenchError> {
        self.results.recv().unwrap_or_else(|_| {
            Err(BenchError::Target("a worker thread of the load generator exited unexpectedly".into()))
        })
    }
}

/// Starts `count` workers, calls `run` with them, and then stops them.
pub(crate) fn with_workers<T>(
    count: u32,
    open: OpenWorker<'_>,
    run: impl FnOnce(&mut Workers) -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    std::thread::scope(|scope| {
        let spawn_worker = |worker: u32| {
            let (requests, request_receiver) = channel::<RoundRequest>();
            let (result_sender, results) = channel();
            let work = move || {
                let mut open_result = open(worker);
                let meter = Meter::new(None, Vec::new());
                let Ok((driver, target)) = &mut open_result else {
                    return drop(result_sender.send(open_result.map(|_| empty_measurements())));
                };
                drop(result_sender.send(Ok(empty_measurements())));
                for RoundRequest { window_start, window, mut measurements } in request_receiver {
                    let result = driver.run_round(
                        &mut **target,
                        &meter,
                        window_start.since(clock::now()),
                        window,
                        &mut measurements,
                    );
                    drop(result_sender.send(result.map(|()| measurements)));
                }
            };
            let thread = std::thread::Builder::new().name("tidelog-load".into()).spawn_scoped(scope, work);
            thread.map_err(|e| BenchError::Target(format!("cannot start a worker thread: {e}")))?;
            Ok(WorkerThread { requests, results })
        };
        let spawned_workers = (1..count).map(spawn_worker).collect::<Result<Vec<_>, BenchError>>()?;
        let local_worker = open(0)?;
        spawned_workers.iter().try_for_each(|worker_thread| worker_thread.recv_result().map(drop))?;
        run(&mut Workers { local_worker, spawned_workers })
    })
}

fn empty_measurements() -> Measurements {
    Measurements::new(Duration::ZERO)
}

impl Workers {
    /// Runs the warm-up and the measurement window on all workers.
    pub(crate) fn drive(&mut self, context: &mut RoundContext) -> Result<(), BenchError> {
        let window_start = clock::now().after(context.warm_up);
        for worker in &self.spawned_workers {
            drop(worker.requests.send(RoundRequest {
                window_start,
                window: context.window,
                measurements: context.measurements.clone(),
            }));
        }
        // Sending the requests took time, so shorten the warm-up to begin the window together with the other workers.
        context.warm_up = window_start.since(clock::now());
        context.drive(&mut self.local_worker.0, &mut *self.local_worker.1)?;
        let utilisation = |totals: &Measurements, cpu_time: Duration| {
            ratio(cpu_time.as_secs_f64(), totals.usage.elapsed.as_secs_f64())
        };
        let totals = &mut context.measurements;
        totals.busiest_worker = utilisation(totals, totals.usage.thread_cpu);
        for worker in &self.spawned_workers {
            let mut worker_measurements = worker.recv_result()?;
            worker_measurements.busiest_worker =
                utilisation(&worker_measurements, worker_measurements.usage.thread_cpu);
            totals.merge(worker_measurements);
        }
        if context.is_remote {
            // The remaining CPU time of this process belongs to the client library, which has one thread for each
            // worker.
            let client_cpu = totals.usage.process_cpu.saturating_sub(totals.usage.thread_cpu)
                / (self.spawned_workers.len() as u32 + 1);
            totals.busiest_worker = totals.busiest_worker.max(utilisation(totals, client_cpu));
        }
        Ok(())
    }
}
