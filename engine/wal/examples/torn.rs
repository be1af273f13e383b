//! Measures how often a batch torn by a power loss is *suspect*: its footer reached the disk, but not all its records.
//!
//! Run `cargo run --release -p tidelog-wal --example torn -- [TRIALS [ROW]]`. The WAL writes a batch to the simulated
//! disk. Then, TRIALS times, some of its sectors are reverted to their old content, and the reader gives its verdict on
//! the tail. Only sectors that differ from their old content count. A trial in
//! which all or none of them arrive tears nothing and is drawn again. Batches of over a thousand sectors get a tenth of
//! the trials. ROW is the first row, counted from 0.

#[path = "../tests/it/common/mod.rs"]
mod common;

use common::{DIR, NODE, Rig, whole};
use std::path::Path;
use tidelog_sim::{Random, SECTOR_BYTES, SimIo, World};
use tidelog_wal::{Options, Verdict, inspect};

/// The model of which sectors reach the disk.
#[derive(Clone, Copy)]
enum Arrival {
    /// A prefix of any length arrives.
    InOrder,
    /// Each sector arrives independently, with this probability in eighths.
    Each(u64),
}

const ARRIVALS: [Arrival; 4] = [Arrival::InOrder, Arrival::Each(1), Arrival::Each(4), Arrival::Each(7)];

/// The last batch of a WAL on the simulated disk.
struct Batch {
    world: World,
    io: SimIo,
    file: String,
    offset: u64,
    bytes: Vec<u8>,
    /// The batch's non-zero sectors. Before the write, all its sectors were zero.
    sectors: Vec<usize>,
}

impl Batch {
    fn of(records: u64, payload_bytes: usize, partitions: u64) -> Batch {
        // The reader examines every page after a bad batch, so keep the segment as small as the batch allows.
        let batch_bytes_max =
            (records as usize * (payload_bytes + 256) * 9 / 8 + 131_072).next_multiple_of(4096);
        let segment_bytes = 2 * batch_bytes_max as u64 + 65_536;
        let options = Options { segment_bytes, batch_bytes_max, ..whole() };
        let mut rig = Rig::new(1, options);
        rig.open().expect("it opens");
        for partition in 0..partitions {
            rig.entry(partition, b"before").expect("there is room");
        }
        rig.drain();
        let batches = rig.wal().stats().batches;
        let mut random = Random::new(records);
        for n in 0..records {
            // No sector of the payload is all zeros.
            let payload: Vec<u8> = (0..payload_bytes).map(|_| random.bits() as u8 | 1).collect();
            rig.entry(n % partitions, &payload).expect("there is room");
        }
        rig.drain();
        assert_eq!(rig.wal().stats().batches, batches + 1, "it is one batch");
        rig.world.crash(NODE);
        let world = rig.world;
        let mut io = world.node(NODE);
        let mut last = None;
        inspect::walk(&mut io, Path::new(DIR), inspect::InspectOptions::default(), &mut |item| {
            if let inspect::Item::Batch { file, offset, header, .. } = item {
                last = Some((file.display().to_string(), offset, header.total_len as usize));
            }
        })
        .expect("the WAL is sound");
        let (file, offset, len) = last.expect("there is a batch");
        let all = world.read_raw(NODE, &file).expect("the file");
        let bytes = all[offset as usize..offset as usize + len].to_vec();
        let sectors =
            bytes.chunks(SECTOR_BYTES).enumerate().filter(|(_, sector)| sector.iter().any(|b| *b != 0));
        let sectors = sectors.map(|(at, _)| at).collect();
        Batch { world, io, file, offset, bytes, sectors }
    }

    /// Draws the sectors that arrive: at least one, but not all.
    fn draw(&self, arrival: Arrival, random: &mut Random) -> Vec<bool> {
        let count = self.sectors.len();
        loop {
            let arrived: Vec<bool> = match arrival {
                Arrival::InOrder => {
                    let reached = random.below(count as u64 + 1) as usize;
                    (0..count).map(|at| at < reached).collect()
                }
                Arrival::Each(odds) => (0..count).map(|_| random.below(8) < odds).collect(),
            };
            if arrived.contains(&true) && arrived.contains(&false) {
                return arrived;
            }
        }
    }

    /// Returns the verdict on the tail if only these sectors arrived. `None` means that the batch is accepted, because
    /// only its footer is torn.
    fn verdict(&mut self, arrived: &[bool]) -> Option<Verdict> {
        let mut torn = vec![0; self.bytes.len()];
        for (at, _) in self.sectors.iter().zip(arrived).filter(|(_, arrived)| **arrived) {
            let range = at * SECTOR_BYTES..(at + 1) * SECTOR_BYTES;
            torn[range.clone()].copy_from_slice(&self.bytes[range]);
        }
        assert!(self.world.write_raw(NODE, &self.file, self.offset, &torn));
        let report = inspect::verify(&mut self.io, Path::new(DIR), inspect::InspectOptions::default())
            .expect("it can be read");
        assert!(report.findings.len() <= 1 && !report.is_damaged(), "{report:?}");
        report.findings.first().map(|finding| {
            assert_eq!(finding.offset, self.offset);
            finding.verdict
        })
    }
}

fn main() {
    let first = std::env::args().nth(2).map_or(0, |n| n.parse().expect("the number of a row"));
    let trials: u64 = std::env::args().nth(1).map_or(2000, |n| n.parse().expect("a number of trials"));
    println!(
        "| Records | Bytes each | Partitions | Sectors | In order | 1/8 arrive | 1/2 arrive | 7/8 arrive |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let mut rows: Vec<(u64, usize, u64)> = Vec::new();
    for payload_bytes in [128, 1 << 10, 16 << 10] {
        rows.extend([1, 4, 16, 64].map(|records| (records, payload_bytes, 1)));
    }
    rows.extend([(16, 1 << 10, 16), (64, 1 << 10, 64)]);
    for (records, payload_bytes, partitions) in rows.into_iter().skip(first) {
        let mut batch = Batch::of(records, payload_bytes, partitions);
        let mut random = Random::new(payload_bytes as u64 + records);
        let trials = if batch.sectors.len() > 1000 { trials / 10 } else { trials };
        let cells = ARRIVALS.map(|arrival| {
            let mut suspect = 0;
            for _ in 0..trials {
                let arrived = batch.draw(arrival, &mut random);
                match batch.verdict(&arrived) {
                    Some(Verdict::Suspect) => suspect += 1,
                    None | Some(Verdict::Torn) => {}
                    Some(other) => panic!("a torn tail is {other}"),
                }
            }
            format!("{:.1} %", suspect as f64 * 100.0 / trials as f64)
        });
        let sectors = batch.sectors.len();
        println!("| {records} | {payload_bytes} | {partitions} | {sectors} | {} |", cells.join(" | "));
    }
}
