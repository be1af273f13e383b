//! Measures one benchmark round, with the same definitions as `tidelog bench`: a record counts if it is acknowledged
//! within the measurement window, and the CPU time is that of this process plus the servers.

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
    at: SystemTime,
    this_process: f64,
    servers: f64,
    host: f64,
}

impl Meter {
    /// Starts a round with `warmup` seconds of warm-up and `seconds` of measurement. It counts the CPU time of this
    /// process and of the PIDs in `servers`.
    pub fn start(args: &Args) -> Result<Meter> {
        let begin = Instant::now() + Duration::try_from_secs_f64(args.get("warmup")?)?;
        let end = begin + Duration::try_from_secs_f64(args.get("seconds")?)?;
        let servers: Vec<Pid> = args.list("servers")?.into_iter().map(Pid::from_raw).collect();
        let read = move |at: Instant| {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            CpuTimes::read(&servers)
        };
        Ok(Meter { begin, end, cpu_times: thread::spawn(move || Ok([read(begin)?, read(end)?])) })
    }

    pub fn samples(&self) -> Samples {
        Samples { begin: self.begin, end: self.end, latencies: Vec::new() }
    }

    /// Prints the results of the round as JSON.
    pub fn finish(self, samples: Vec<Samples>) -> Result<()> {
        let [before, after] = self.cpu_times.join().expect("the meter does not panic")?;
        let mut latencies: Vec<_> = samples.into_iter().flat_map(|samples| samples.latencies).collect();
        latencies.sort_unstable();
        let records: usize = latencies.iter().map(|(_, records)| records).sum();
        if records == 0 {
            return Err("nothing was acknowledged in the measured time".into());
        }
        let quantile_us = |fraction: f64| {
            quantile(&latencies, (fraction * records as f64).ceil() as usize).as_secs_f64() * 1e6
        };
        let (seconds, servers) = ((self.end - self.begin).as_secs_f64(), after.servers - before.servers);
        let cpu_seconds = servers + after.this_process - before.this_process;
        let round = json!({
            "started_ms": before.at.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64,
            "seconds": seconds,
            "records": records,
            "records_per_s": records as f64 / seconds,
            "latency_us": { "p50": quantile_us(0.5), "p90": quantile_us(0.9), "p99": quantile_us(0.99), "p999": quantile_us(0.999), "max": quantile_us(1.0) },
            "cpu_us_per_record": cpu_seconds * 1e6 / records as f64,
            "cpu_servers_us_per_record": servers * 1e6 / records as f64,
            "other_cores": (after.host - before.host - cpu_seconds).max(0.0) / seconds,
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
            Ok(Duration::from(cpu_time.map_err(|_| format!("server {process} has ended"))?).as_secs_f64())
        };
        let (this_process, servers) =
            (cpu_time(&Pid::this())?, servers.iter().map(cpu_time).sum::<Result<f64>>()?);
        // The fields are in hundredths of a second. The sum omits idle time and I/O wait.
        let stat = std::fs::read_to_string("/proc/stat")?;
        let ticks: Vec<f64> = stat.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
        let host = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum::<f64>() / 100.0;
        Ok(CpuTimes { at: SystemTime::now(), this_process, servers, host })
    }
}

/// Returns the latency of the record with the given 1-based rank.
fn quantile(sorted: &[(Duration, usize)], rank: usize) -> Duration {
    let mut seen = 0;
    let found = sorted.iter().find(|(_, records)| {
        seen += records;
        seen >= rank
    });
    found.expect("the rank is at most the number of records").0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_weights_batch_by_record_count() {
        let (fast, slow) = (Duration::from_micros(1), Duration::from_micros(9));
        let sorted = [(fast, 99), (slow, 1)];
        assert_eq!([1, 99, 100].map(|rank| quantile(&sorted, rank)), [fast, fast, slow]);
    }
}
