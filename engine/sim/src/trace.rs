//! The trace of a run: a hash over every operation, completion, time, random number and payload checksum. Equal hashes
//! show that two runs behaved identically.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::VecDeque;

/// A rolling hash of a run and, if enabled, its most recent events as text.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    events: u64,
    lines: VecDeque<String>,
    lines_max: usize,
}

fn mix(hash: u64, word: u64) -> u64 {
    SplitMix64::seed_from_u64(hash ^ word).next_u64()
}

impl Trace {
    pub(crate) const fn new(seed: u64) -> Trace {
        Trace { hash: seed, events: 0, lines: VecDeque::new(), lines_max: 0 }
    }

    /// Records an event that happened at `now` on `node`. Both `label` and `values` go into the hash.
    pub(crate) fn note(&mut self, now: u64, node: u64, label: &str, values: &[u64]) {
        self.events += 1;
        let mut hash = mix(mix(self.hash, now), node);
        hash = mix(hash, u64::from(crc32c::crc32c(label.as_bytes())));
        for value in values {
            hash = mix(hash, *value);
        }
        self.hash = hash;
        if self.lines_max > 0 {
            if self.lines.len() == self.lines_max {
                self.lines.pop_front();
            }
            self.lines.push_back(format!("{:>14.6} ms  node {node}  {label} {values:?}", now as f64 / 1e6));
        }
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }
    pub(crate) const fn events(&self) -> u64 {
        self.events
    }
    /// Sets how many of the most recent events are retained as text.
    pub(crate) fn retain_lines(&mut self, lines_max: usize) {
        self.lines_max = lines_max;
        self.lines.truncate(lines_max);
    }
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.iter().cloned().collect()
    }
}
