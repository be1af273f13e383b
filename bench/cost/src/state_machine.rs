//! A replicated state machine with almost no work of its own, so that the benchmark counts only Tidelog's cost of
//! calling it.

use std::io::{Cursor, Read};
use tidelog::StateMachine;
use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot};

/// Counts the applied records, and returns the count so far as the result of each.
pub(crate) struct RecordCounter(pub(crate) u64);

impl StateMachine for RecordCounter {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        for entry in batch {
            for offset in entry.offsets {
                self.0 += 1;
                results.set(offset, self.0.to_le_bytes());
            }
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
