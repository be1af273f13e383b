//! Measures one benchmark round with a warm-up and a measurement window, and with the same definitions as
//! `tidelog bench`: a record counts if it is acknowledged within the window, and the CPU time is that of this process
//! plus the servers.

use crate::{Args, Result};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::json;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

/// A running benchmark round. It starts with a warm-up, and the measurement window lasts from `begin` to `end`.
pub struct Meter {
    begin: Instant,
    end: Instant,
    /// The thread that reads the CPU times at `begin` and at `end`.
    cpu_times: JoinHandle<Result<[CpuTimes; 2]>>,
}

/// The latencies that one thread or task has seen, each with its number of records.
pub struct Samples {
    begin: Instant,
    end: Instant,
    latencies: Vec<(Duration, usize)>,
}

/// A reading of CPU times, in seconds.
struct CpuTimes {
    read_at: SystemTime,
    this_process: f64,
    servers: f64,
    /// The busy time of all cores of the host.
    host: f64,
}

impl Meter {
    /// Starts a round with `warmup` seconds of warm-up and `seconds` of measurement. It counts the CPU time of this
    /// process and of the PIDs in `servers`.
    pub fn start(args: &Args) -> Result<Meter> {
        let begin = Instant::now() + Duration::try_from_secs_f64(args.get("warmup")?)?;
        let end = begin + Duration::try_from_secs_f64(args.get("seconds")?)?;
        let servers: Vec<Pid> = args.list("servers")?.into_iter().map(Pid::from_raw).collect();
        let read_cpu_times_at = move |deadline: Instant| {
            thread::sleep(deadline.saturating_duration_since(Instant::now()));
            CpuTimes::read(&servers)
        };
        Ok(Meter {
            begin,
            end,
            cpu_times: thread::spawn(move || Ok([read_cpu_times_at(begin)?, read_cpu_times_at(end)?])),
        })
    }

    pub fn samples(&self) -> Samples {
        Samples { begin: self.begin, end: self.end, latencies: Vec::new() }
    }

    /// Prints the results of the round as JSON.
    pub fn finish(self, samples: Vec<Samples>) -> Result<()> {
        let [at_begin, at_end] =
            self.cpu_times.join().expect("the thread that reads the CPU times does not panic")?;
        let mut latencies: Vec<_> = samples.into_iter().flat_map(|samples| samples.latencies).collect();
        latencies.sort_unstable();
        let records: usize = latencies.iter().map(|(_, records)| records).sum();
        if records == 0 {
            return Err("nothing was acknowledged in the measured time".into());
        }
        let quantile_us = |fraction: f64| {
            quantile(&latencies, (fraction * records as f64).ceil() as usize).as_secs_f64() * 1e6
        };
        let seconds = (self.end - self.begin).as_secs_f64();
        let server_seconds = at_end.servers - at_begin.servers;
        let cpu_seconds = server_seconds + at_end.this_process - at_begin.this_process;
        // `other_cores` is the average number of cores that unrelated processes kept busy.
        let round = json!({
            "started_ms": at_begin.read_at.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64,
            "seconds": seconds,
            "records": records,
            "records_per_s": records as f64 / seconds,
            "latency_us": { "p50": quantile_us(0.5), "p90": quantile_us(0.9), "p99": quantile_us(0.99), "p999": quantile_us(0.999), "max": quantile_us(1.0) },
            "cpu_us_per_record": cpu_seconds * 1e6 / records as f64,
            "cpu_servers_us_per_record": server_seconds * 1e6 / records as f64,
            "other_cores": (at_end.host - at_begin.host - cpu_seconds).max(0.0) / seconds,
        });
        println!("{round}");
        Ok(())
    }
}

impl Samples {
    /// Records that `records` records, sent at `sent_at`, have just been acknowledged. Returns whether the round is
    /// still running.
    pub fn record_ack(&mut self, sent_at: Instant, records: usize) -> bool {
        let now = Instant::now();
        if (self.begin..self.end).contains(&now) {
            self.latencies.push((now - sent_at, records));
        }
        now < self.end
    }
}

impl CpuTimes {
    fn read(servers: &[Pid]) -> Result<CpuTimes> {
        let cpu_time = |process: &Pid| -> Result<f64> {
            let cpu_time = ClockId::pid_cpu_clock_id(*process).and_then(ClockId::now);
            Ok(Duration::from(cpu_time.map_err(|_| format!("server {process} has exited"))?).as_secs_f64())
        };
        let this_process = cpu_time(&Pid::this())?;
        let servers = servers.iter().map(cpu_time).sum::<Result<f64>>()?;
        // The first line has the times of all cores, in hundredths of a second. The sum takes user, nice, system, irq,
        // softirq and steal time, and omits idle time and I/O wait (columns 3 and 4).
        let stat = std::fs::read_to_string("/proc/stat")?;
        let ticks: Vec<f64> = stat.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
        let host = [0, 1, 2, 5, 6, 7].iter().filter_map(|column| ticks.get(*column)).sum::<f64>() / 100.0;
        Ok(CpuTimes { read_at: SystemTime::now(), this_process, servers, host })
    }
}

/// Returns the latency of the record with the given 1-based rank.
fn quantile(sorted: &[(Duration, usize)], rank: usize) -> Duration {
    let mut cumulative_records = 0;
    let sample = sorted.iter().find(|(_, records)| {
        cumulative_records += records;
        cumulative_records >= rank
    });
    let (latency, _) = sample.expect("the rank is at most the number of records");
    *latency
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_weights_batch_by_record_count() {
        let fast = Duration::from_micros(1);
        let slow = Duration::from_micros(9);
        let sorted = [(fast, 99), (slow, 1)];
        assert_eq!([1, 99, 100].map(|rank| quantile(&sorted, rank)), [fast, fast, slow]);
    }
}
