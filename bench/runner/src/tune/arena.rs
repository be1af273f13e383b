//! The rounds of a search: their loads, their lengths, and the time that they take.

use super::{Loop, TuneOptions};
use crate::compare::pair;
use crate::error::BenchError;
use crate::random::Random;
use crate::report::Report;
use crate::workload::KEEP_BYTES;
use crate::{Load, Pace};
use core::time::Duration;
use tidelog::config::Config;
use tidelog_types::limits::PAGE_BYTES;

/// A short round measures for this part of the whole time: 0.3 s of three minutes.
const SHORT_PART: u32 = 600;
const SHORT_MIN: Duration = Duration::from_millis(50);
/// A longer round would mostly need more space.
const SHORT_MAX: Duration = Duration::from_secs(2);
/// A steady round lasts at most as long as this many short ones.
const STEADY_MAX: u32 = 10;

/// The only way of a search to the world.
pub(super) trait Rig {
    /// Measures one round on a new node.
    fn round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError>;

    /// The time since the start.
    fn elapsed(&self) -> Duration;
}

pub(super) struct Arena<'a> {
    rig: &'a mut dyn Rig,
    pub(super) options: TuneOptions,
    coin: Random,
    rounds: u32,
    /// The time that all rounds needed to open and close their nodes.
    overhead: Duration,
    /// The least that the starting configuration writes, for each [`Loop`].
    wal_bytes_per_s: [f64; 2],
}

impl<'a> Arena<'a> {
    pub(super) fn new(rig: &'a mut dyn Rig, options: TuneOptions, seed: u64) -> Arena<'a> {
        let coin = Random::new(seed);
        Arena { rig, options, coin, rounds: 0, overhead: Duration::ZERO, wal_bytes_per_s: [0.0; 2] }
    }

    pub(super) fn budget(&self) -> Duration {
        Duration::from_secs(u64::from(self.options.seconds))
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.rig.elapsed()
    }

    /// Measures the starting configuration three times, and returns the round with the median rate.
    pub(super) fn calibrate(&mut self, base: &Config, kind: Loop) -> Result<Report, BenchError> {
        let load = self.short(kind);
        let mut reports = (0..3).map(|_| self.round(base, &load)).collect::<Result<Vec<_>, _>>()?;
        reports.sort_by(|a, b| a.records_per_s.total_cmp(&b.records_per_s));
        let (offered, best) = (self.options.offered_per_s, reports[2].records_per_s);
        if kind == Loop::Open && best < f64::from(offered) / 2.0 {
            return Err(BenchError::Target(format!(
                "the node acknowledged {best:.0} of {offered} records a second: give a lower rate, or more time"
            )));
        }
        let report = reports.swap_remove(1);
        let pages = report.batches.unwrap_or(0) as f64 * PAGE_BYTES as f64 / load.measure.as_secs_f64();
        let payloads = report.records_per_s * self.options.payload_bytes as f64;
        self.wal_bytes_per_s[kind as usize] = pages.max(payloads);
        Ok(report)
    }

    /// Returns the load of a round in which both sides profit alike from the segments that are ready at its start.
    pub(super) fn short(&self, kind: Loop) -> Load {
        let pace = match kind {
            Loop::Open => Pace::open(f64::from(self.options.offered_per_s)),
            Loop::Closed => Pace::Closed { writers: self.options.writers },
        };
        let measure = (self.budget() / SHORT_PART).clamp(SHORT_MIN, SHORT_MAX);
        Load { pace, payload_bytes: self.options.payload_bytes, warm: measure / 3, measure }
    }

    /// Returns the load of a round that is like a node in service, on both sides. Its warm-up fills the log and the
    /// segments that were ready at the start. Then it measures two rolls. Returns `None` if that takes too long.
    pub(super) fn steady(&self, kind: Loop, sides: [&Config; 2]) -> Option<Load> {
        let short = self.short(kind);
        let fill =
            |bytes: u64| Duration::try_from_secs_f64(bytes as f64 / self.wal_bytes_per_s[kind as usize]).ok();
        let mut load = short;
        for config in sides {
            let roll_bytes = config.wal.segment_size * u64::from(crate::site::shards(config));
            let ready_bytes = (config.wal.spare_segments as u64 + 1) * roll_bytes;
            load.warm = load.warm.max(fill(KEEP_BYTES + ready_bytes)?);
            load.measure = load.measure.max(fill(2 * roll_bytes)?);
        }
        (load.warm.saturating_add(load.measure) <= short.measure * STEADY_MAX).then_some(load)
    }

    /// Estimates the time of one pair of rounds.
    pub(super) fn cost(&self, load: &Load) -> Duration {
        2 * (load.warm + load.measure + self.overhead / self.rounds.max(1))
    }

    /// Measures a round of each side. An error comes with the side that failed.
    pub(super) fn pair(
        &mut self,
        sides: [&Config; 2],
        load: &Load,
    ) -> Result<[Report; 2], (usize, BenchError)> {
        let mut coin = Random::new(self.coin.next());
        pair(&mut coin, |side| self.round(sides[side], load).map_err(|error| (side, error)))
    }

    fn round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        let began = self.elapsed();
        let report = self.rig.round(config, load)?;
        self.overhead += (self.elapsed() - began).saturating_sub(load.warm + load.measure);
        self.rounds += 1;
        match report.errors {
            0 => Ok(report),
            errors => Err(BenchError::Target(format!(
                "{errors} records were not acknowledged: the disk may be full, or the load too high"
            ))),
        }
    }
}
