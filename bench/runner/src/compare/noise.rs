//! A simulated host for tests, which generates noise, outliers and drift from a seed.

use crate::latency::LatencySummary;
use crate::random::Random;
use crate::report::{Report, Round};

pub(crate) struct NoisyHost {
    random: Random,
    /// The standard deviation of the logarithm of a metric.
    sigma: f64,
    /// The logarithm of the host's speed, which follows a random walk.
    log_speed: f64,
}

impl NoisyHost {
    pub(crate) fn new(seed: u64, sigma: f64) -> NoisyHost {
        NoisyHost { random: Random::new(seed), sigma, log_speed: 0.0 }
    }

    /// Returns a standard normal deviate (Box-Muller transform).
    pub(crate) fn normal(&mut self) -> f64 {
        (-2.0 * self.random.unit_interval().ln()).sqrt()
            * (core::f64::consts::TAU * self.random.unit_interval()).cos()
    }

    /// Simulates one round of a system with the given true performance. One round in 25 is three times as slow.
    pub(crate) fn round(&mut self, records_per_s: f64, p50: f64, p99: f64) -> Round {
        self.log_speed += self.sigma / 3.0 * self.normal();
        let speed = self.log_speed.exp() / if self.random.unit_interval() < 0.04 { 3.0 } else { 1.0 };
        let mut jitter = |scale: f64| (scale * self.sigma * self.normal()).exp();
        Round {
            seconds: 1.0,
            records_per_s: records_per_s * speed * jitter(1.0),
            latency_us: LatencySummary {
                p50: p50 / speed * jitter(1.0),
                p99: p99 / speed * jitter(2.0),
                ..LatencySummary::default()
            },
            cpu_us_per_record: jitter(1.0),
            ..Round::default()
        }
    }

    /// Simulates a run of a system with the given relative `speed`.
    pub(crate) fn run(&mut self, rounds: usize, speed: f64) -> Report {
        let rounds = (0..rounds).map(|_| self.round(1e4 * speed, 100.0 / speed, 300.0 / speed)).collect();
        Report { rounds, ..Report::default() }
    }
}
