//! Random operations on a WAL that obey Raft's rules.

use super::ModelHarness;
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

impl ModelHarness {
    /// Performs one random operation on one of the first `partitions` partitions, or waits. Payloads have at most
    /// `payload_max` bytes.
    pub fn random_step(&mut self, random: &mut Random, partitions: u64, payload_max: u64) {
        let partition = random.below(partitions);
        let (last, (current_generation, vote)) = {
            let state = self.partition(partition);
            (state.last(), state.hard_state)
        };
        let high_water = self.high_water_marks.get(&partition).copied().unwrap_or(0);
        let random_payload = |random: &mut Random| {
            let len = random.below(payload_max + 1);
            let fill = random.bits() as u8;
            (0..len).map(|i| fill.wrapping_add(i as u8)).collect::<Vec<u8>>()
        };
        let low_water = self.partition(partition).low_water;
        let committed = self.max_high_water_marks.get(&partition).copied().unwrap_or(0);
        // An arm whose condition does not hold falls through to the last arm.
        let result = match random.below(21) {
            0..=7 => self.append_entry(partition, &random_payload(random)),
            // Append as a follower, with generations that rise up to the current one.
            8..=9 if current_generation > 0 => {
                let mut generation = last.generation.0.max(1);
                let mut entries = Vec::new();
                for _ in 0..=random.below(5) {
                    generation += random.below(current_generation - generation + 1);
                    entries.push((generation, random_payload(random)));
                }
                self.append_records(partition, &entries)
            }
            // Enter a later generation, with or without a vote.
            10 => {
                self.append_hard_state(partition, current_generation + 1 + random.below(2), random.below(4))
            }
            // Vote in the current generation.
            11 if current_generation > 0 && vote == 0 => {
                self.append_hard_state(partition, current_generation, 1 + random.below(3))
            }
            // Truncate uncommitted entries.
            12 => self.truncate(partition, random.between((committed.min(last.index.0), last.index.0))),
            13 => {
                self.set_high_water(partition, random.between((high_water, last.index.0)));
                Ok(())
            }
            14..=16 => {
                self.flush();
                Ok(())
            }
            // Move the start of the log to a snapshot point.
            20 if current_generation > 0 && last.index.0 > 0 && random.below(3) == 0 => {
                let snapshot_point = random_payload(random);
                let reset_index = committed.max(low_water) + 1 + random.below(8);
                let keeps_entries = random.coin();
                match keeps_entries {
                    true => {
                        let index =
                            random.between((low_water.max(2) - 1, last.index.0.max(low_water.max(2) - 1)));
                        self.append_snapshot_point(
                            partition,
                            index.min(last.index.0),
                            keeps_entries,
                            &snapshot_point,
                        )
                    }
                    false => {
                        self.append_snapshot_point(partition, reset_index, keeps_entries, &snapshot_point)
                    }
                }
            }
            19 if high_water > low_water => {
                self.append_low_water(partition, random.between((low_water, high_water)))
            }
            17 => {
                self.idle_for(Duration::from_millis(random.below(12)));
                Ok(())
            }
            // Start a read of entries whose batches have been submitted, and do not wait for it.
            18 if last.index.0 > 0 => {
                let last_submitted = self.wal().readable(PartitionId(partition)).0;
                if last_submitted > 0 {
                    let first = random.between((low_water.max(1).min(last_submitted), last_submitted));
                    self.start_read(
                        partition,
                        first,
                        first + random.below(20),
                        random.below(30_000) as usize,
                    );
                }
                Ok(())
            }
            _ => {
                self.poll(Wait::No);
                Ok(())
            }
        };
        // The WAL was busy, so let it make progress.
        if result.is_err() && self.failed.is_none() && self.is_alive() {
            self.flush();
            if self.wal().stats().in_flight > 0 {
                self.poll(Wait::Forever);
            }
        }
    }
}
