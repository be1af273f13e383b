//! [`Subject`] is the trait through which an application gives its state machine and workload to the simulation.

use std::path::Path;
use tidelog::StateMachine;
use tidelog_sim::Random;

/// A state machine under test, with its workload.
pub trait Subject: Send + Sync + 'static {
    /// The application's state machine.
    type Machine: StateMachine;

    /// Creates the state machine for a node that is starting. A persistent state machine must keep all of its files
    /// below `dir`, which already exists.
    fn machine(&self, dir: &Path) -> Self::Machine;

    /// Generates the next random record to append. Keep the state small, because it is described after every batch.
    fn record(&self, random: &mut Random) -> Vec<u8>;

    /// Describes the entire state as text, with one line per item. Equal states must produce equal text.
    fn describe(&self, machine: &Self::Machine) -> String;

    /// Checks the state of each replica at the end of a run. `records` contains all committed records, in order. This
    /// is the only check that finds a bug that affects all replicas in the same way, such as skipping a record.
    ///
    /// # Errors
    /// Returns a message that describes what is wrong.
    fn check(&self, machine: &Self::Machine, records: &[&[u8]]) -> Result<(), String> {
        let _ = (machine, records);
        Ok(())
    }
}
