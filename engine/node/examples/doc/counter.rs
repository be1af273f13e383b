// A state machine for the documentation examples, which include this file.

/// Counts records.
pub struct Counter(pub u64);

impl tidelog::StateMachine for Counter {
    fn apply(
        &mut self,
        batch: &[tidelog::state_machine::Entry<'_>],
        results: &mut tidelog::state_machine::Results,
    ) -> tidelog::state_machine::Result<()> {
        for (offset, _) in batch.iter().flat_map(tidelog::state_machine::Entry::records_with_offsets) {
            self.0 += 1;
            results.set(offset, self.0.to_string());
        }
        Ok(())
    }

    fn query(&self, query: &[u8]) -> tidelog::state_machine::Result<Vec<u8>> {
        match query {
            b"count" => Ok(self.0.to_string().into()),
            _ => Err(tidelog::state_machine::MachineError::Failed("the only query is `count`".into())),
        }
    }

    fn snapshot(&mut self) -> tidelog::state_machine::Result<tidelog::state_machine::Snapshot> {
        Ok(Box::new(std::io::Cursor::new(self.0.to_le_bytes())))
    }

    fn install(
        &mut self,
        _: tidelog::state_machine::Applied,
        snapshot: &mut dyn std::io::Read,
    ) -> tidelog::state_machine::Result<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.0 = u64::from_le_bytes(count);
        Ok(())
    }
}
