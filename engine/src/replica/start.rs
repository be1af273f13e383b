//! The one rule for where a state machine begins: with the entries after its own state, or with the partition's
//! snapshot. It holds for a state machine that is attached while the node runs, and for those of the program's factory.

use crate::mailbox::machine::MachineRefusal;
use tidelog_consensus::Replica;
use tidelog_types::{Index, PartitionId, Position};

/// The source from which a state machine starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    /// The log, which has all entries that the state machine lacks.
    Log,
    /// The snapshot that covers this position.
    Snapshot(Position),
}

impl Start {
    /// Returns the start of a state machine that has applied the entries up to `applied`.
    ///
    /// # Errors
    /// If entries that it needs are neither in the log nor in a snapshot.
    pub(crate) fn of(
        partition: PartitionId,
        replica: &Replica,
        applied: Index,
    ) -> Result<Start, MachineRefusal> {
        let (covered, first) = (replica.log().snapshot(), replica.marks().low_water);
        let has = applied.max(covered.index);
        if has.next() < first {
            return Err(MachineRefusal::Truncated { partition, applied: has, first });
        }
        Ok(if applied < covered.index { Start::Snapshot(covered) } else { Start::Log })
    }
}

/// Refuses a state machine that has applied entries which the log does not have. It would skip the entries that get
/// these indexes.
///
/// A replica that was added to its partition is exempt until its log has reached the entry that added it, because the
/// node may have lost its log and kept its state.
pub(crate) fn refuse_ahead(
    partition: PartitionId,
    replica: &Replica,
    applied: Index,
) -> Result<(), MachineRefusal> {
    let last = replica.log().last().index;
    if applied > last && last >= replica.member().added.index {
        return Err(MachineRefusal::Ahead { partition, applied, last });
    }
    Ok(())
}
