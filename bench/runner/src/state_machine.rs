//! The state machine of `tidelog bench append --state-machine`. It has almost no work of its own, so that the benchmark
//! measures what Tidelog needs to apply records and to return their results.

use std::io::{Cursor, Read};
use tidelog::StateMachine;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot};

/// Returns the state machines for the nodes of a benchmark: one on each partition, or none at all.
pub fn state_machines(has_state_machine: bool) -> MachineFactory {
    if has_state_machine { tidelog::machines(|_| Some(ByteCounter(0))) } else { no_machines() }
}

/// Counts the bytes of all records, and returns the count so far as the result of each.
struct ByteCounter(u64);

impl StateMachine for ByteCounter {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
            self.0 += record.len() as u64;
            results.set(offset, self.0.to_le_bytes());
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.0 = u64::from_le_bytes(count);
        Ok(())
    }
}
