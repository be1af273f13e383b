//! Runs the rounds of a tuning search: chooses their loads and lengths, and tracks the time that they take.
//!
//! A *pair* is one round of each of two configurations, the *sides*. Most rounds are *short*. A *steady-state* round is
//! long enough to use up the spare segments that the WAL prepared at startup, and to include segment rolls (switches
//! from a full segment to the next).

use super::{LoopKind, TuneOptions};
use crate::compare::run_pair;
use crate::error::BenchError;
use crate::random::Random;
use crate::report::Report;
use crate::workload::RETENTION_BYTES;
use crate::{Load, Pace};
use core::time::Duration;
use tidelog::config::Config;
use tidelog_types::limits::PAGE_BYTES;

/// A short round measures for the time budget divided by this number, for example 0.3 s of three minutes.
const SHORT_ROUND_DIVISOR: u32 = 600;
const SHORT_ROUND_MIN: Duration = Duration::from_millis(50);
/// The upper limit for a short round, because a longer round would mostly just need more disk space.
const SHORT_ROUND_MAX: Duration = Duration::from_secs(2);
/// A steady-state round lasts at most as long as this many short rounds.
const STEADY_ROUND_FACTOR_MAX: u32 = 10;

/// The search's only access to real nodes and to the clock, so that tests can substitute a model.
pub(super) trait Harness {
    /// Measures one round on a new node.
    fn run_round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError>;

    /// Returns the time since the search began.
    fn elapsed(&self) -> Duration;
}

/// Runs rounds and pairs of rounds on a harness, and estimates how long they take.
pub(super) struct RoundRunner<'a> {
    harness: &'a mut dyn Harness,
    pub(super) options: TuneOptions,
    random: Random,
    rounds: u32,
    /// The total time that the rounds spent opening and closing their nodes.
    overhead: Duration,
    /// A lower bound on the WAL write rate of the starting configuration, for each [`LoopKind`].
    wal_bytes_per_s: [f64; 2],
}

impl<'a> RoundRunner<'a> {
    pub(super) fn new(harness: &'a mut dyn Harness, options: TuneOptions, seed: u64) -> RoundRunner<'a> {
        let random = Random::new(seed);
        RoundRunner {
            harness,
            options,
            random,
            rounds: 0,
            overhead: Duration::ZERO,
            wal_bytes_per_s: [0.0; 2],
        }
    }

    pub(super) fn budget(&self) -> Duration {
        Duration::from_secs(u64::from(self.options.seconds))
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.harness.elapsed()
    }

    /// Measures the starting configuration three times, and returns the round with the median rate.
    pub(super) fn calibrate(&mut self, base: &Config, kind: LoopKind) -> Result<Report, BenchError> {
        let load = self.short_load(kind);
        let mut reports = (0..3).map(|_| self.measure_round(base, &load)).collect::<Result<Vec<_>, _>>()?;
        reports.sort_by(|a, b| a.records_per_s.total_cmp(&b.records_per_s));
        let (offered_rate, best_rate) = (self.options.offered_per_s, reports[2].records_per_s);
        if kind == LoopKind::Open && best_rate < f64::from(offered_rate) / 2.0 {
            return Err(BenchError::Target(format!(
                "the node acknowledged only {best_rate:.0} of {offered_rate} records/s: lower --rate, or raise \
                 --seconds"
            )));
        }
        let report = reports.swap_remove(1);
        // Each batch occupies at least one page, so both the batches and the payloads give a lower bound.
        let page_bytes_per_s =
            report.batches.unwrap_or(0) as f64 * PAGE_BYTES as f64 / load.window.as_secs_f64();
        let payload_bytes_per_s = report.records_per_s * self.options.payload_bytes as f64;
        self.wal_bytes_per_s[kind as usize] = page_bytes_per_s.max(payload_bytes_per_s);
        Ok(report)
    }

    /// Returns the load for a short round, in which both sides benefit equally from the segments that were prepared
    /// before it began.
    pub(super) fn short_load(&self, kind: LoopKind) -> Load {
        let pace = match kind {
            LoopKind::Open => Pace::open(f64::from(self.options.offered_per_s)),
            LoopKind::Closed => Pace::Closed { writers: self.options.writers },
        };
        let window = (self.budget() / SHORT_ROUND_DIVISOR).clamp(SHORT_ROUND_MIN, SHORT_ROUND_MAX);
        Load { pace, payload_bytes: self.options.payload_bytes, warm_up: window / 3, window }
    }

    /// Returns the load for a round in which both sides are in steady state. The warm-up fills the log and the segments
    /// that were prepared at startup, and the measurement then covers two segment rolls. Returns `None` if that would
    /// take too long.
    pub(super) fn steady_state_load(&self, kind: LoopKind, sides: [&Config; 2]) -> Option<Load> {
        let short_load = self.short_load(kind);
        let time_to_write =
            |bytes: u64| Duration::try_from_secs_f64(bytes as f64 / self.wal_bytes_per_s[kind as usize]).ok();
        let mut load = short_load;
        for config in sides {
            let roll_bytes = config.wal.segment_size * u64::from(crate::deployment::shard_count(config));
            let prepared_bytes = (config.wal.spare_segments as u64 + 1) * roll_bytes;
            load.warm_up = load.warm_up.max(time_to_write(RETENTION_BYTES + prepared_bytes)?);
            load.window = load.window.max(time_to_write(2 * roll_bytes)?);
        }
        (load.warm_up.saturating_add(load.window) <= short_load.window * STEADY_ROUND_FACTOR_MAX)
            .then_some(load)
    }

    /// Estimates how long one pair of rounds takes.
    pub(super) fn pair_duration(&self, load: &Load) -> Duration {
        2 * (load.warm_up + load.window + self.overhead / self.rounds.max(1))
    }

    /// Measures one round of each side, in random order. An error includes the index of the side that failed.
    pub(super) fn measure_pair(
        &mut self,
        sides: [&Config; 2],
        load: &Load,
    ) -> Result<[Report; 2], (usize, BenchError)> {
        let mut random = Random::new(self.random.next());
        run_pair(&mut random, |side| self.measure_round(sides[side], load).map_err(|error| (side, error)))
    }

    fn measure_round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        let start = self.elapsed();
        let report = self.harness.run_round(config, load)?;
        self.overhead += (self.elapsed() - start).saturating_sub(load.warm_up + load.window);
        self.rounds += 1;
        match report.errors {
            0 => Ok(report),
            errors => Err(BenchError::Target(format!(
                "{errors} records were not acknowledged: the disk may be full, or the load too high"
            ))),
        }
    }
}
