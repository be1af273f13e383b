//! Reading the log, and comparing with the model.

use super::{DIR, NODE, Rig, keys};
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_io::Wait;
use tidelog_sim::SimIo;
use tidelog_types::{Index, Offset, PartitionId, RecordHeader, RecordKind, record};
use tidelog_wal::format::BatchHeader;
use tidelog_wal::{OpenError, ReadError, ReadId, RecordRun, Seek, inspect};

/// The batches of a closed WAL, as (file, offset, header).
pub fn batches(rig: &mut Rig) -> Vec<(String, u64, BatchHeader)> {
    batches_on(&mut rig.boot())
}

pub(super) fn batches_on(io: &mut SimIo) -> Vec<(String, u64, BatchHeader)> {
    let mut found = Vec::new();
    let mut visit = |item: inspect::Item<'_>| {
        if let inspect::Item::Batch { file, offset, header, .. } = item {
            found.push((file.display().to_string(), offset, *header));
        }
    };
    inspect::walk(io, Path::new(DIR), Default::default(), &mut visit).unwrap();
    found
}

/// The names of a WAL's segments, in order.
pub fn segments(rig: &Rig) -> Vec<String> {
    let ours = |f: &str| f.starts_with(DIR) && f.ends_with(".wal") && !f.contains("free-");
    let mut files: Vec<_> = rig.world.files(NODE).into_iter().map(|f| f.0).filter(|f| ours(f)).collect();
    files.sort_unstable();
    files
}

/// The names of the summaries of a WAL's segments, in order.
pub fn summaries(rig: &Rig) -> Vec<String> {
    let mut files: Vec<_> =
        rig.world.files(NODE).into_iter().map(|f| f.0).filter(|f| f.ends_with(".summary")).collect();
    files.sort_unstable();
    files
}

/// The checkpoints that the WAL's batches name or contain.
#[derive(Default, Debug)]
pub struct Checkpoints {
    /// The checkpoint that the first batch of the newest written segment names, by the batch that ends it.
    pub first: u64,
    /// The two checkpoints that the last batch names.
    pub last: (u64, u64),
    /// The position of each checkpoint whose end record exists, by the batch that ends it.
    pub at: BTreeMap<u64, u64>,
    /// The chunks, as (checkpoint position, file, offset).
    pub chunks: Vec<(u64, String, u64)>,
}

pub fn checkpoints(rig: &mut Rig) -> Checkpoints {
    rig.wal = None;
    let (mut named, mut batch) = (Checkpoints::default(), 0);
    rig.walk(|item| match item {
        inspect::Item::Batch { header, offset, .. } => {
            batch = header.lsn.0;
            named.last = (header.checkpoint.0, header.older_checkpoint.0);
            if offset == 8192 {
                named.first = header.checkpoint.0;
            }
        }
        inspect::Item::Record { header, file, offset, .. } => match header.kind {
            RecordKind::CheckpointEnd => _ = named.at.insert(batch, header.generation.0),
            RecordKind::CheckpointChunk => {
                named.chunks.push((header.generation.0, file.display().to_string(), offset));
            }
            _ => {}
        },
        _ => {}
    });
    named
}

impl Checkpoints {
    /// Flips a bit in every chunk of the checkpoints at these positions.
    pub fn damage(&self, rig: &Rig, positions: &[u64]) {
        for (_, file, offset) in self.chunks.iter().filter(|chunk| positions.contains(&chunk.0)) {
            assert!(rig.world.flip(NODE, file, offset + 70));
        }
    }
}

impl Rig {
    /// Ends the node's process, and starts another one.
    pub fn boot(&mut self) -> SimIo {
        self.io = None;
        self.world.node(NODE)
    }

    /// Verifies the directory in a new process.
    pub fn verify(&mut self) -> Result<inspect::Report, OpenError> {
        inspect::verify(&mut self.boot(), Path::new(DIR), Default::default())
    }

    /// Visits everything in the directory, in a new process.
    pub fn walk(&mut self, mut visit: impl FnMut(inspect::Item<'_>)) -> inspect::Report {
        inspect::walk(&mut self.boot(), Path::new(DIR), Default::default(), &mut visit).unwrap()
    }

    /// The records of one kind that a walk finds, as (file, offset, header).
    pub fn find(&mut self, kind: RecordKind) -> std::vec::IntoIter<(String, u64, RecordHeader)> {
        let mut found = Vec::new();
        self.walk(|item| {
            if let inspect::Item::Record { file, offset, header, .. } = item
                && header.kind == kind
            {
                found.push((file.display().to_string(), offset, *header));
            }
        });
        found.into_iter()
    }

    /// Starts a read; the result is in `reads` under the number returned.
    pub fn start_read(&mut self, partition: u64, first: u64, last: u64, bytes_max: usize) -> u64 {
        self.next_read += 1;
        let (wal, io) = (self.wal.as_mut().unwrap(), self.io.as_mut().unwrap());
        wal.read(io, ReadId(self.next_read), PartitionId(partition), Index(first), Index(last), bytes_max);
        self.next_read
    }

    /// Reads and waits.
    pub fn read(
        &mut self,
        partition: u64,
        first: u64,
        last: u64,
        bytes_max: usize,
    ) -> Result<RecordRun, tidelog_wal::ReadError> {
        let read = self.start_read(partition, first, last, bytes_max);
        self.wait_for(read)
    }

    /// Reads from an offset or a time on, and waits.
    pub fn read_at(&mut self, partition: u64, seek: Seek, bytes_max: usize) -> Result<RecordRun, ReadError> {
        self.next_read += 1;
        let (wal, io) = (self.wal.as_mut().unwrap(), self.io.as_mut().unwrap());
        wal.read_at(io, ReadId(self.next_read), PartitionId(partition), seek, Index(u64::MAX), bytes_max);
        self.wait_for(self.next_read)
    }

    /// The searches for an entry's last record and for its time, each with the entry that it must find.
    pub fn seeks(&self, partition: u64, index: u64) -> [(Seek, u64); 2] {
        let part = &self.now[&partition];
        let (offset, time) = keys(part.position(index));
        let shares_time = index > part.low.max(1) && keys(part.position(index - 1)).1 == time;
        [(Seek::Offset(Offset(offset.0 + 2)), index), (Seek::Time(time), index - u64::from(shares_time))]
    }

    /// Finds an entry by offset and by time. Returns `false` if the node went down meanwhile.
    pub fn check_seeks(&mut self, partition: u64, index: u64) -> bool {
        for (seek, wanted) in self.seeks(partition, index) {
            assert!(self.wal().floor(PartitionId(partition), seek).0 <= wanted, "{seek:?}");
            let found = self.wal().find_cached(PartitionId(partition), seek);
            assert!(
                found.map_or_else(|from| from.0 <= wanted, |found| found.0 == wanted),
                "{seek:?}: {found:?}"
            );
            match self.read_at(partition, seek, 1) {
                Ok(run) => assert_eq!(run.first.0, wanted, "partition {partition}: {seek:?}"),
                Err(_) if !self.alive() => return false,
                // The time of a lost entry is unknown, so it may be the target.
                Err(ReadError::Damaged { index, through, .. })
                    if self.lost.contains_key(&(partition, index.0))
                        && (index.0..=through.0 + 1).contains(&wanted) => {}
                Err(e) => panic!("partition {partition}: {seek:?}, index {wanted}: {e}"),
            }
        }
        true
    }

    fn wait_for(&mut self, read: u64) -> Result<RecordRun, ReadError> {
        loop {
            self.tick();
            if let Some(result) = self.reads.remove(&read) {
                return result;
            }
            self.poll(Wait::Forever);
        }
    }

    /// Compares a run with the model.
    pub fn check_run(&mut self, partition: u64, run: &RecordRun) {
        let part = self.now[&partition].clone();
        assert_eq!(run.prev_generation, part.position(run.first.0 - 1).generation);
        let mut index = run.first.0;
        for item in record::in_pieces(&run.pieces) {
            let (header, _, payload) = item.expect("pieces hold whole records");
            assert_eq!(header.check(payload), Ok(()));
            let (generation, expected) = &part.entries[index as usize - 1];
            assert_eq!(
                (header.partition.0, header.index.0, header.generation.0),
                (partition, index, *generation)
            );
            assert!(payload == expected, "partition {partition} index {index}: payload");
            index += 1;
        }
        assert_eq!(index, run.last.0 + 1);
        assert_eq!(run.bytes, run.pieces.iter().map(bytes::Bytes::len).sum::<usize>());
    }

    /// Reads every entry back. Returns `false` if the node went down meanwhile.
    pub fn check_all(&mut self) -> bool {
        for (partition, part) in self.now.clone() {
            let sequenced = self.wal().sequenced(PartitionId(partition)).0;
            assert!(sequenced <= part.entries.len() as u64);
            let mut next = part.low.max(1);
            while next <= sequenced {
                if self.lost.contains_key(&(partition, next)) {
                    match self.read(partition, next, sequenced, 20 << 10) {
                        Err(ReadError::Damaged { index, .. }) => assert_eq!(index, Index(next)),
                        Err(_) if !self.alive() => return false,
                        other => panic!("partition {partition} index {next} is lost, and read: {other:?}"),
                    }
                    next += 1;
                    continue;
                }
                let run = match self.read(partition, next, sequenced, 20 << 10) {
                    Ok(run) => run,
                    Err(_) if !self.alive() => return false,
                    Err(e) => panic!("partition {partition} index {next}: {e}"),
                };
                assert_eq!(run.first.0, next);
                assert!(run.last.0 <= sequenced);
                self.check_run(partition, &run);
                next = run.last.0 + 1;
            }
            let first = part.low.max(1);
            let whole = !self.lost.keys().any(|at| at.0 == partition);
            if whole && first <= sequenced && !self.check_seeks(partition, first.midpoint(sequenced)) {
                return false;
            }
        }
        true
    }
}
