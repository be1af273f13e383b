//! The measurement of one round, with the definitions of `tidelog bench`: a record counts if its acknowledgement comes
//! in the measured time, and the processor time is that of this process and of the servers.

use crate::{Args, Result};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::json;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

/// A round that has begun with its warm-up.
pub struct Meter {
    begin: Instant,
    end: Instant,
    counters: JoinHandle<Result<[Counters; 2]>>,
}

/// The latencies that one thread or task has seen, each with its number of records.
pub struct Samples {
    begin: Instant,
    end: Instant,
    latencies: Vec<(Duration, usize)>,
}

/// Processor time in seconds, at one moment.
struct Counters {
    at: SystemTime,
    own: f64,
    servers: f64,
    machine: f64,
}

impl Meter {
    /// Starts a round of `warmup` and `seconds`, for this process and the processes `servers`.
    pub fn start(args: &Args) -> Result<Meter> {
        let begin = Instant::now() + Duration::try_from_secs_f64(args.get("warmup")?)?;
        let end = begin + Duration::try_from_secs_f64(args.get("seconds")?)?;
        let servers: Vec<Pid> = args.list("servers")?.into_iter().map(Pid::from_raw).collect();
        let read = move |at: Instant| {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            Counters::read(&servers)
        };
        Ok(Meter { begin, end, counters: thread::spawn(move || Ok([read(begin)?, read(end)?])) })
    }

    pub fn samples(&self) -> Samples {
        Samples { begin: self.begin, end: self.end, latencies: Vec::new() }
    }

    /// Prints the round.
    pub fn finish(self, samples: Vec<Samples>) -> Result<()> {
        let [before, after] = self.counters.join().expect("the meter does not panic")?;
        let mut latencies: Vec<_> = samples.into_iter().flat_map(|samples| samples.latencies).collect();
        latencies.sort_unstable();
        let records: usize = latencies.iter().map(|(_, records)| records).sum();
        if records == 0 {
            return Err("nothing was acknowledged in the measured time".into());
        }
        let at =
            |share: f64| quantile(&latencies, (share * records as f64).ceil() as usize).as_secs_f64() * 1e6;
        let (seconds, servers) = ((self.end - self.begin).as_secs_f64(), after.servers - before.servers);
        let system = servers + after.own - before.own;
        let round = json!({
            "started_ms": before.at.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64,
            "seconds": seconds,
            "records": records,
            "records_per_s": records as f64 / seconds,
            "latency_us": { "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "p999": at(0.999), "max": at(1.0) },
            "cpu_us_per_record": system * 1e6 / records as f64,
            "cpu_servers_us_per_record": servers * 1e6 / records as f64,
            "other_cores": (after.machine - before.machine - system).max(0.0) / seconds,
        });
        println!("{round}");
        Ok(())
    }
}

impl Samples {
    /// Notes that `records`, sent at `sent`, are acknowledged now. Returns whether the round goes on.
    pub fn acknowledged(&mut self, sent: Instant, records: usize) -> bool {
        let now = Instant::now();
        if (self.begin..self.end).contains(&now) {
            self.latencies.push((now - sent, records));
        }
        now < self.end
    }
}

impl Counters {
    fn read(servers: &[Pid]) -> Result<Counters> {
        let used = |process: &Pid| -> Result<f64> {
            let used = ClockId::pid_cpu_clock_id(*process).and_then(ClockId::now);
            Ok(Duration::from(used.map_err(|_| format!("server {process} has ended"))?).as_secs_f64())
        };
        let (own, servers) = (used(&Pid::this())?, servers.iter().map(used).sum::<Result<f64>>()?);
        // The fields are in hundredths of a second. Those left out are idle time and waits for I/O.
        let stat = std::fs::read_to_string("/proc/stat")?;
        let ticks: Vec<f64> = stat.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
        let machine = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum::<f64>() / 100.0;
        Ok(Counters { at: SystemTime::now(), own, servers, machine })
    }
}

/// Returns the latency of the record with this rank, from 1.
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
    fn a_batch_counts_once_for_each_of_its_records() {
        let (fast, slow) = (Duration::from_micros(1), Duration::from_micros(9));
        let sorted = [(fast, 99), (slow, 1)];
        assert_eq!([1, 99, 100].map(|rank| quantile(&sorted, rank)), [fast, fast, slow]);
    }
}
