//! The threads of a load. Each has a driver and a target of its own, and they share nothing during a span.

use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{LoadDriver, Measurements, Target};
use crate::rounds::Span;
use crate::usage::{Meter, ratio};
use core::time::Duration;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Most workers of a run.
pub(crate) const WORKERS_MAX: u32 = 256;

/// Opens the driver and the target of a worker, on that worker's thread.
type Open<'a> = &'a (dyn Fn(u32) -> Result<(LoadDriver, Box<dyn Target>), BenchError> + Sync);

/// The order for one span.
struct Order {
    start: Moment,
    measure: Duration,
    measured: Measurements,
}

/// The workers of a run. The first one is the caller's thread, whose meter counts for the whole process.
pub(crate) struct Workers {
    own: (LoadDriver, Box<dyn Target>),
    others: Vec<OtherWorker>,
}

struct OtherWorker {
    orders: Sender<Order>,
    /// The first result says that the worker is open.
    results: Receiver<Result<Measurements, BenchError>>,
}

impl OtherWorker {
    fn result(&self) -> Result<Measurements, BenchError> {
        self.results
            .recv()
            .unwrap_or_else(|_| Err(BenchError::Target("a worker of the load has ended".into())))
    }
}

/// Opens `count` workers, calls `run`, and ends them.
pub(crate) fn with<T>(
    count: u32,
    open: Open<'_>,
    run: impl FnOnce(&mut Workers) -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    std::thread::scope(|scope| {
        let start = |worker: u32| {
            let ((orders, taken), (done, results)) = (channel::<Order>(), channel());
            let work = move || {
                let (mut worker, meter) = (open(worker), Meter::new(None, Vec::new()));
                let Ok((driver, target)) = &mut worker else {
                    return drop(done.send(worker.map(|_| nothing())));
                };
                drop(done.send(Ok(nothing())));
                for Order { start, measure, mut measured } in taken {
                    let ended =
                        driver.span(&mut **target, &meter, start.since(clock::now()), measure, &mut measured);
                    drop(done.send(ended.map(|()| measured)));
                }
            };
            let thread = std::thread::Builder::new().name("tidelog-load".into()).spawn_scoped(scope, work);
            thread.map_err(|e| BenchError::Target(format!("cannot start a worker's thread: {e}")))?;
            Ok(OtherWorker { orders, results })
        };
        let others = (1..count).map(start).collect::<Result<Vec<_>, BenchError>>()?;
        let own = open(0)?;
        others.iter().try_for_each(|other| other.result().map(drop))?;
        run(&mut Workers { own, others })
    })
}

fn nothing() -> Measurements {
    Measurements::new(Duration::ZERO)
}

impl Workers {
    /// Runs the warm-up and the measured time on all workers.
    pub(crate) fn drive(&mut self, span: &mut Span) -> Result<(), BenchError> {
        let start = clock::now().after(span.warm);
        for other in &self.others {
            drop(other.orders.send(Order { start, measure: span.measure, measured: span.measured.clone() }));
        }
        span.warm = start.since(clock::now());
        span.drive(&mut self.own.0, &mut *self.own.1)?;
        let share =
            |all: &Measurements, time: Duration| ratio(time.as_secs_f64(), all.usage.elapsed.as_secs_f64());
        let all = &mut span.measured;
        all.busiest_worker = share(all, all.usage.thread_cpu);
        for other in &self.others {
            let mut beside = other.result()?;
            beside.busiest_worker = share(&beside, beside.usage.thread_cpu);
            all.merge(beside);
        }
        if span.is_remote {
            // The rest of this process is the client, with a thread for each worker.
            let client =
                all.usage.process_cpu.saturating_sub(all.usage.thread_cpu) / (self.others.len() as u32 + 1);
            all.busiest_worker = all.busiest_worker.max(share(all, client));
        }
        Ok(())
    }
}
