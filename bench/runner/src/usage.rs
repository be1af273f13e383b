//! The cost of a measurement: processor time, and the counters of the device.
//!
//! The counters come from the kernel and the device, not from the subject. A sync that was left out therefore
//! shows as a missing flush (R12, B7). They count everything on the machine, so the report also says how busy
//! others were meanwhile.

use crate::clock::{self, Moment};
use crate::slow::SlowProbe;
use core::time::Duration;
use std::fs;
use std::path::Path;
use tidelog::Engine;
use tidelog_io::{Device, DeviceCounters, Storage};

/// Reads the counters.
#[derive(Debug)]
pub struct Meter {
    disk: Option<Device>,
    servers: Vec<u32>,
    engine: Option<Engine>,
    pub(crate) slow: SlowProbe,
}

/// The counters at one moment.
#[derive(Clone, Debug)]
pub struct UsageSample {
    at: Moment,
    process_cpu: Duration,
    thread_cpu: Duration,
    /// By server, so that one that is killed does not hide the time of the others.
    servers_cpu: Vec<Duration>,
    machine_cpu: Duration,
    disk: Option<DeviceCounters>,
}

/// The resources used between two readings, or during several such spans.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Usage {
    /// Wall time.
    pub elapsed: Duration,
    /// Processor time of this process.
    pub process_cpu: Duration,
    /// The part of `process_cpu` that the load generator's thread used.
    pub thread_cpu: Duration,
    /// Processor time of the server processes that were named.
    pub servers_cpu: Duration,
    /// Processor time of all other processes on the machine.
    pub other_cpu: Duration,
    /// The device's counters, or `None` if the device is not known.
    pub disk: Option<DeviceCounters>,
}

impl Meter {
    /// Creates a meter for the device that holds `dir` and for the server processes `servers`. `dir` is `None` if the
    /// data is elsewhere, and `servers` is empty if this process serves it.
    pub fn new(dir: Option<&Path>, servers: Vec<u32>) -> Meter {
        let disk = dir.and_then(|dir| Storage::of(dir).device);
        Meter { disk, servers, engine: None, slow: SlowProbe::default() }
    }

    /// Adds the node in this process whose batches are counted.
    #[must_use]
    pub fn counting(self, engine: Option<Engine>) -> Meter {
        Meter { engine, ..self }
    }

    /// Returns the durable batches so far of the node in this process.
    pub fn batches(&self) -> Option<u64> {
        self.engine.as_ref().map(|engine| engine.metrics().batches)
    }

    /// Reads the counters. Call it on the load generator's thread.
    pub fn read(&self) -> UsageSample {
        UsageSample {
            at: clock::now(),
            process_cpu: clock::process_cpu(),
            thread_cpu: clock::thread_cpu(),
            servers_cpu: self.servers.iter().map(|pid| process_cpu_of(*pid)).collect(),
            machine_cpu: fs::read_to_string("/proc/stat").map_or(Duration::ZERO, |t| machine_cpu(&t)),
            disk: self.disk.as_ref().and_then(Device::counters),
        }
    }
}

impl UsageSample {
    /// Returns the resources used since `before`.
    pub fn since(&self, before: &UsageSample) -> Usage {
        let process_cpu = self.process_cpu.saturating_sub(before.process_cpu);
        let servers = self.servers_cpu.iter().zip(&before.servers_cpu);
        let servers_cpu = servers.map(|(now, then)| now.saturating_sub(*then)).sum();
        let machine_cpu = self.machine_cpu.saturating_sub(before.machine_cpu);
        Usage {
            elapsed: self.at.since(before.at),
            process_cpu,
            // The two clocks are read one after the other, so the part could come out above the whole.
            thread_cpu: self.thread_cpu.saturating_sub(before.thread_cpu).min(process_cpu),
            servers_cpu,
            other_cpu: machine_cpu.saturating_sub(process_cpu + servers_cpu),
            disk: self.disk.zip(before.disk).map(|(now, then)| now.combine(then, u64::saturating_sub)),
        }
    }
}

impl Usage {
    /// Adds another span.
    pub fn add(&mut self, other: &Usage) {
        let first = self.elapsed.is_zero();
        self.elapsed += other.elapsed;
        self.process_cpu += other.process_cpu;
        self.thread_cpu += other.thread_cpu;
        self.servers_cpu += other.servers_cpu;
        self.other_cpu += other.other_cpu;
        self.disk = match (self.disk, other.disk) {
            (None, disk) if first => disk,
            (Some(a), Some(b)) => Some(a.combine(b, u64::saturating_add)),
            _ => None,
        };
    }

    /// The gigabytes that the device would write in a day at this rate.
    pub fn written_gb_per_day(&self) -> Option<f64> {
        self.disk.map(|disk| ratio(disk.bytes_written as f64 / 1e9 * 86_400.0, self.elapsed.as_secs_f64()))
    }

    /// Cores' worth of processor time that others used.
    pub fn other_cores(&self) -> f64 {
        ratio(self.other_cpu.as_secs_f64(), self.elapsed.as_secs_f64())
    }
}

/// Returns `a / b`, or 0 if `b` is not positive.
pub(crate) fn ratio(a: f64, b: f64) -> f64 {
    if b > 0.0 { a / b } else { 0.0 }
}

/// Processor time of another process's live threads, from the scheduler's nanosecond counters.
fn process_cpu_of(pid: u32) -> Duration {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return Duration::ZERO };
    let of = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split_whitespace().next()?.parse::<u64>().ok()
    };
    Duration::from_nanos(threads.flatten().filter_map(of).sum())
}

/// Busy time of all cores, from the first line of `/proc/stat`: user, nice, system, interrupts, steal.
fn machine_cpu(stat: &str) -> Duration {
    const TICK: Duration = Duration::from_millis(10); // USER_HZ is 100 on every Linux that this runs on
    let Some(line) = stat.lines().next().and_then(|l| l.strip_prefix("cpu ")) else { return Duration::ZERO };
    let fields: Vec<u64> = line.split_whitespace().map_while(|f| f.parse().ok()).collect();
    let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| fields.get(*at)).sum();
    Duration::from_nanos(busy.saturating_mul(TICK.as_nanos() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_and_waiting_are_not_busy() {
        assert_eq!(machine_cpu("cpu  1 2 3 1000 2000 4 5 6 7 8\ncpu0 1 1"), Duration::from_millis(210));
        assert_eq!(machine_cpu("intr 5"), Duration::ZERO);
    }

    #[test]
    fn spans_add_up_and_an_unknown_device_stays_unknown() {
        let disk = |n| {
            Some(DeviceCounters {
                writes: n,
                bytes_written: 10 * n,
                bytes_read: 3 * n,
                flushes: n,
                busy_ms: 2 * n,
            })
        };
        let span = |n, disk| Usage {
            elapsed: Duration::from_secs(1),
            process_cpu: Duration::from_secs(n),
            disk,
            ..Usage::default()
        };
        let mut sum = Usage::default();
        sum.add(&span(1, disk(2)));
        sum.add(&span(2, disk(3)));
        assert_eq!((sum.elapsed, sum.process_cpu), (Duration::from_secs(2), Duration::from_secs(3)));
        assert_eq!(sum.disk, disk(5));
        sum.add(&span(2, None));
        assert_eq!(sum.disk, None);
        sum.add(&span(2, disk(1)));
        assert_eq!(sum.disk, None);
    }

    #[test]
    fn work_shows_in_the_meter() {
        let meter = Meter::new(Some(Path::new("/")), vec![std::process::id()]);
        let before = meter.read();
        let mut x = 1u64;
        while clock::now().since(before.at) < Duration::from_millis(20)
            || clock::thread_cpu() == before.thread_cpu
        {
            x = std::hint::black_box(x.wrapping_mul(3));
        }
        let used = meter.read().since(&before);
        assert!(used.thread_cpu > Duration::ZERO && used.process_cpu > Duration::ZERO, "{used:?}");
    }
}
