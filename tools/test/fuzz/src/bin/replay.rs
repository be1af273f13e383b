//! Runs every target over its corpus and over simple mutations of it, on any compiler: `replay [ROUNDS]`.
//!
//! The run is not coverage-guided. Slow targets get fewer rounds. The mutations come from a fixed seed, so failures are
//! reproducible. The failing input is saved in `replay-input.bin`.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};
use std::path::Path;
use tidelog_fuzz::TARGETS;

struct Rng(SplitMix64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n.max(1) as u64) as usize
    }
}

/// Makes one to three random changes. Each flips a bit, sets a byte to a boundary value, truncates the input, inserts a
/// byte, or overwrites up to eight bytes.
fn mutate(input: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..=rng.below(3) {
        let position = rng.below(input.len());
        match (rng.below(5), input.get_mut(position)) {
            (0, Some(byte)) => *byte ^= 1 << rng.below(8),
            (1, Some(byte)) => *byte = [0, 1, 0x7F, 0x80, 0xFF][rng.below(5)],
            (2, _) => input.truncate(position),
            (3, _) => input.insert(position.min(input.len()), rng.next() as u8),
            (_, _) => {
                let word = [0, 1, u64::MAX, 1 << 32, rng.next()][rng.below(5)].to_le_bytes();
                let end = (position + 8).min(input.len());
                input[position.min(end)..end].copy_from_slice(&word[..end - position.min(end)]);
            }
        }
    }
}

fn main() {
    let rounds: usize = std::env::args().nth(1).and_then(|n| n.parse().ok()).unwrap_or(20_000);
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (name, target, cost) in TARGETS {
        let rounds = rounds / cost;
        let mut files: Vec<_> = std::fs::read_dir(corpus.join(name))
            .expect("each target has a corpus directory")
            .map(|entry| entry.expect("the corpus directory can be listed").path())
            .collect();
        files.sort();
        assert!(!files.is_empty(), "the corpus of {name} is empty");
        let inputs: Vec<Vec<u8>> =
            files.iter().map(|file| std::fs::read(file).expect("a corpus file can be read")).collect();
        inputs.iter().for_each(|input| target(input));
        let mut rng = Rng(SplitMix64::seed_from_u64(1));
        for round in 0..rounds {
            let mut input = inputs[round % inputs.len()].clone();
            mutate(&mut input, &mut rng);
            let mutated = input.clone();
            if std::panic::catch_unwind(|| target(&mutated)).is_err() {
                std::fs::write("replay-input.bin", &input).expect("the failing input can be saved");
                eprintln!("{name}: failed in round {round}; the input is in replay-input.bin");
                std::process::exit(1);
            }
        }
        println!("{name}: {} inputs, {rounds} changed ones", inputs.len());
    }
}
