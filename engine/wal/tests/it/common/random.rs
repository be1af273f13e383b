//! Random valid operations on a WAL.

use super::ModelHarness;
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

impl ModelHarness {
    /// Performs one random operation or wait.
    pub fn random_step(&mut self, random: &mut Random, partitions: u64, payload_max: u64) {
        let partition = random.below(partitions);
        let (last, hard_state) = {
            let state = self.partition(partition);
            (state.last(), state.hard_state)
        };
        let high_water = self.high_water_marks.get(&partition).copied().unwrap_or(0);
        let payload = |random: &mut Random| {
            let len = random.below(payload_max + 1);
            let fill = random.bits() as u8;
            (0..len).map(|i| fill.wrapping_add(i as u8)).collect::<Vec<u8>>()
        };
        let low_water = self.partition(partition).low_water;
        let committed = self.max_high_water_marks.get(&partition).copied().unwrap_or(0);
        let result = match random.below(21) {
            0..=7 => self.append_entry(partition, &payload(random)),
            8..=9 if hard_state.0 > 0 => {
                let mut generation = last.generation.0.max(1);
                let mut entries = Vec::new();
                for _ in 0..=random.below(5) {
                    generation += random.below(hard_state.0 - generation + 1);
                    entries.push((generation, payload(random)));
                }
                self.append_records(partition, &entries)
            }
            10 => self.append_hard_state(partition, hard_state.0 + 1 + random.below(2), random.below(4)),
            11 if hard_state.0 > 0 && hard_state.1 == 0 => {
                self.append_hard_state(partition, hard_state.0, 1 + random.below(3))
            }
            12 => self.truncate(partition, random.between((committed.min(last.index.0), last.index.0))),
            13 => {
                self.set_high_water(partition, random.between((high_water, last.index.0)));
                Ok(())
            }
            14..=16 => {
                self.flush();
                Ok(())
            }
            20 if hard_state.0 > 0 && last.index.0 > 0 && random.below(3) == 0 => {
                let (snapshot_point, reset_index) =
                    (payload(random), committed.max(low_water) + 1 + random.below(8));
                match random.coin() {
                    true => {
                        let index =
                            random.between((low_water.max(2) - 1, last.index.0.max(low_water.max(2) - 1)));
                        self.append_snapshot_point(partition, index.min(last.index.0), true, &snapshot_point)
                    }
                    false => self.append_snapshot_point(partition, reset_index, false, &snapshot_point),
                }
            }
            19 if high_water > low_water => {
                self.append_low_water(partition, random.between((low_water, high_water)))
            }
            17 => {
                self.idle_for(Duration::from_millis(random.below(12)));
                Ok(())
            }
            18 if last.index.0 > 0 => {
                let sequenced = self.wal().sequenced(PartitionId(partition)).0;
                if sequenced > 0 {
                    let first = random.between((low_water.max(1).min(sequenced), sequenced));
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
        if result.is_err() && self.failed.is_none() && self.is_alive() {
            self.flush();
            if self.wal().stats().in_flight > 0 {
                self.poll(Wait::Forever);
            }
        }
    }
}
