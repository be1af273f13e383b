//! A synthetic machine for tests: noise, outliers and drift, from a seed.

use crate::latency::LatencySummary;
use crate::random::Random;
use crate::report::{Report, Round};

pub(crate) struct Noise {
    random: Random,
    /// The standard deviation of the logarithm of a figure.
    sigma: f64,
    /// The logarithm of the machine's speed: a random walk.
    level: f64,
}

impl Noise {
    pub(crate) fn new(seed: u64, sigma: f64) -> Noise {
        Noise { random: Random::new(seed), sigma, level: 0.0 }
    }

    /// A normal deviate (Box and Muller).
    pub(crate) fn normal(&mut self) -> f64 {
        (-2.0 * self.random.unit().ln()).sqrt() * (core::f64::consts::TAU * self.random.unit()).cos()
    }

    /// Measures one round of a subject. One round in 25 is three times as slow.
    pub(crate) fn round(&mut self, records_per_s: f64, p50: f64, p99: f64) -> Round {
        self.level += self.sigma / 3.0 * self.normal();
        let speed = self.level.exp() / if self.random.unit() < 0.04 { 3.0 } else { 1.0 };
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

    /// Measures a subject of the given speed.
    pub(crate) fn run(&mut self, rounds: usize, speed: f64) -> Report {
        let rounds = (0..rounds).map(|_| self.round(1e4 * speed, 100.0 / speed, 300.0 / speed)).collect();
        Report { rounds, ..Report::default() }
    }
}
