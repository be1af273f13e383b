//! The state machine of every simulated replica. It records the applied entries for the checkers, and keeps a
//! hash over all of them. Its snapshots hold this hash. Its results follow from it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{Index, PartitionId};

/// One applied record, or a restored snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Step {
    pub(crate) partition: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) offset: u64,
    pub(crate) ends_batch: bool,
    /// The CRC32C of the payload. For a restore, the hash over all payloads so far.
    pub(crate) payload_crc: u32,
    /// Whether this step restored everything up to `index` from a snapshot.
    pub(crate) restored: bool,
}

/// Extends the hash over all payloads by one payload.
pub(crate) fn hashed(hash: u32, payload_crc: u32) -> u32 {
    crc32c::crc32c_append(hash, &payload_crc.to_le_bytes())
}

/// Writes the result of the entry that produced `hash`, which identifies that entry. Some results are empty, have the
/// maximum length, or exceed it.
pub(crate) fn result_of(hash: u32, out: &mut Vec<u8>) {
    let len = match hash % 256 {
        0..=7 => 0,
        8 => RESULT_BYTES_MAX,
        9 => RESULT_BYTES_MAX + 1,
        more => more as usize / 4 + 4,
    };
    out.extend(hash.to_le_bytes().into_iter().cycle().take(len));
}

/// The record of a process's state machines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal(Arc<Mutex<Noted>>);

#[derive(Debug, Default)]
struct Noted {
    /// The steps applied since the last `take`.
    steps: Vec<Step>,
    /// The number of state machines that the node has requested, by partition.
    made: BTreeMap<PartitionId, u64>,
}

impl Journal {
    /// Takes the steps applied since the last call.
    pub(crate) fn take(&self) -> Vec<Step> {
        std::mem::take(&mut self.lock().steps)
    }

    /// How many state machines were made for a partition: one for each replica that began in this process.
    pub(crate) fn made(&self, partition: PartitionId) -> u64 {
        self.lock().made.get(&partition).copied().unwrap_or(0)
    }

    /// Creates a state machine that reports to this journal.
    pub(crate) fn machine(&self, partition: PartitionId) -> Box<dyn StateMachine> {
        *self.lock().made.entry(partition).or_default() += 1;
        Box::new(Reporter { partition: partition.0, last: Index::ZERO, hash: 0, journal: self.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, Noted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Reporter {
    partition: u64,
    last: Index,
    hash: u32,
    journal: Journal,
}

impl StateMachine for Reporter {
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal> {
        self.last = entry.index;
        let step = Step {
            partition: self.partition,
            index: entry.index.0,
            generation: entry.generation.0,
            offset: entry.offset.0,
            ends_batch: entry.ends_batch,
            payload_crc: crc32c::crc32c(entry.payload),
            restored: false,
        };
        self.hash = hashed(self.hash, step.payload_crc);
        result_of(self.hash, result);
        self.journal.lock().steps.push(step);
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
        // Pad the snapshot, so that its transfer takes more than one piece.
        let mut bytes = self.last.0.to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.hash.to_le_bytes());
        bytes.resize(200_000, self.hash as u8);
        Ok(Box::new(std::io::Cursor::new(bytes)))
    }

    fn restore(&mut self, covered: Index, snapshot: &mut dyn std::io::Read) -> std::io::Result<()> {
        let (mut last, mut hash) = ([0; 8], [0; 4]);
        snapshot.read_exact(&mut last)?;
        snapshot.read_exact(&mut hash)?;
        self.last = Index(u64::from_le_bytes(last));
        self.hash = u32::from_le_bytes(hash);
        if self.last > covered {
            return Err(std::io::Error::other("the snapshot holds more than it covers"));
        }
        let (partition, index) = (self.partition, covered.0);
        let step = Step {
            partition,
            index,
            generation: 0,
            offset: 0,
            ends_batch: true,
            payload_crc: self.hash,
            restored: true,
        };
        self.journal.lock().steps.push(step);
        Ok(())
    }
}
