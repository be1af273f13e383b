//! Random valid steps for a WAL.

use super::Rig;
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

impl Rig {
    /// One random act or wait.
    pub fn random_step(&mut self, random: &mut Random, partitions: u64, payload_max: u64) {
        let partition = random.below(partitions);
        let (last, hard_state) = {
            let part = self.part(partition);
            (part.last(), part.hard_state)
        };
        let mark = self.marks.get(&partition).copied().unwrap_or(0);
        let payload = |random: &mut Random| {
            let len = random.below(payload_max + 1);
            let fill = random.bits() as u8;
            (0..len).map(|i| fill.wrapping_add(i as u8)).collect::<Vec<u8>>()
        };
        let low = self.part(partition).low;
        let kept = self.marked.get(&partition).copied().unwrap_or(0);
        let result = match random.below(21) {
            0..=7 => self.entry(partition, &payload(random)),
            8..=9 if hard_state.0 > 0 => {
                let mut generation = last.generation.0.max(1);
                let mut entries = Vec::new();
                for _ in 0..=random.below(5) {
                    generation += random.below(hard_state.0 - generation + 1);
                    entries.push((generation, payload(random)));
                }
                self.records(partition, &entries)
            }
            10 => self.hard_state(partition, hard_state.0 + 1 + random.below(2), random.below(4)),
            11 if hard_state.0 > 0 && hard_state.1 == 0 => {
                self.hard_state(partition, hard_state.0, 1 + random.below(3))
            }
            12 => self.truncate(partition, random.between((kept.min(last.index.0), last.index.0))),
            13 => {
                self.mark(partition, random.between((mark, last.index.0)));
                Ok(())
            }
            14..=16 => {
                self.flush();
                Ok(())
            }
            20 if hard_state.0 > 0 && last.index.0 > 0 && random.below(3) == 0 => {
                let (base, anew) = (payload(random), kept.max(low) + 1 + random.below(8));
                match random.coin() {
                    true => {
                        let index = random.between((low.max(2) - 1, last.index.0.max(low.max(2) - 1)));
                        self.begin(partition, index.min(last.index.0), true, &base)
                    }
                    false => self.begin(partition, anew, false, &base),
                }
            }
            19 if mark > low => self.low_water(partition, random.between((low, mark))),
            17 => {
                self.rest(Duration::from_millis(random.below(12)));
                Ok(())
            }
            18 if last.index.0 > 0 => {
                let sequenced = self.wal().sequenced(PartitionId(partition)).0;
                if sequenced > 0 {
                    let first = random.between((low.max(1).min(sequenced), sequenced));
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
        if result.is_err() && self.failed.is_none() && self.alive() {
            self.flush();
            if self.wal().stats().in_flight > 0 {
                self.poll(Wait::Forever);
            }
        }
    }
}
