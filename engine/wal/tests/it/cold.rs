//! An idle log beside a busy one. Segments are reclaimed out of order, and the idle log is copied at most once.

use crate::common::{DIR, NODE, Naming, Rig, batches, seeds, segments, tiny};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_sim::{CrashPoint, Random, SimIo, World};
use tidelog_types::{Generation, Monotonic, PartitionId, RecordHeader, RecordKind, Ticket};
use tidelog_wal::{Options, Wal};

const IDLE: u64 = 7;
const BUSY: u64 = 0;

/// A WAL without a model, whose checkpoints would hold every payload.
struct Bare {
    world: World,
    io: SimIo,
    wal: Wal,
    ticket: u64,
    began: Monotonic,
}

impl Bare {
    const SEGMENT: u64 = 2 << 20;
    const PAYLOAD: [u8; 8128] = [5; 8128];

    fn new() -> Bare {
        let world = World::new(1);
        let mut io = world.node(NODE);
        let options = Options {
            segment_bytes: Self::SEGMENT,
            batch_bytes_max: 512 << 10,
            checkpoint_every: 8 << 20,
            ..tiny()
        };
        let (mut wal, ..) =
            Wal::open(&mut io, options, &mut crate::common::ReplayRecorder::default()).unwrap();
        for id in [IDLE, BUSY] {
            wal.append_hard_state(Ticket(1), PartitionId(id), Generation(1), None).unwrap();
        }
        Bare { began: io.clock().now, world, io, wal, ticket: 1 }
    }

    /// Runs turns until the growing batch is durable.
    fn sync(&mut self) {
        let batch = self.wal.growing_batch();
        while self.wal.durable_batch() < batch
            && (self.wal.growing_bytes() > 0 || self.wal.stats().in_flight > 0)
        {
            self.turn();
        }
    }

    fn turn(&mut self) {
        assert!(self.io.clock().now.since(self.began) < Duration::from_secs(60), "the WAL is stuck");
        self.wal.flush_saving(&mut self.io, &mut |_, _| {});
        let (mut got, mut events) = (Vec::new(), Vec::new());
        let until = self.io.clock().now.after(Duration::from_millis(1));
        self.io.poll(Wait::Until(until), &mut got);
        got.into_iter().for_each(|completion| self.wal.complete(&mut self.io, completion, &mut events));
        self.wal.tick(&mut self.io, &mut events);
    }

    /// Appends entries of 8 KiB to both logs, trims the busy one, and waits as a client would.
    fn step(&mut self, idle: usize, busy: usize) {
        for id in [IDLE].repeat(idle).into_iter().chain([BUSY].repeat(busy)).map(PartitionId) {
            let last = self.wal.last(id);
            let header = RecordHeader {
                index: last.index.next(),
                generation: Generation(1),
                prev_generation: last.generation,
                cluster: 77,
                payload_len: Self::PAYLOAD.len() as u32,
                payload_crc: crc32c::crc32c(&Self::PAYLOAD),
                ..RecordHeader::new(RecordKind::Data, id)
            };
            self.ticket += 1;
            while self.wal.append_entry(Ticket(self.ticket), &header, &Self::PAYLOAD).is_err() {
                self.turn();
            }
        }
        self.ticket += 1;
        let first = self.wal.last(PartitionId(BUSY)).index;
        while self.wal.append_low_water(Ticket(self.ticket), PartitionId(BUSY), first).is_err() {
            self.turn();
        }
        self.sync();
    }
}

/// The idle log has sixteen segments, as 1 GiB has by default. It was written alone, or between the busy log's entries.
#[test]
fn an_idle_log_beside_a_busy_one_takes_little_more_than_its_size_and_is_copied_at_most_once() {
    for (busy, copies) in [(0, 0), (16, 1)] {
        let mut bare = Bare::new();
        let live = 16 * Bare::SEGMENT;
        (0..live / (16 << 13)).for_each(|_| bare.step(16, busy));
        let mut most = 0;
        for lap in 0..60 {
            (0..Bare::SEGMENT / (3 << 13)).for_each(|_| bare.step(0, 3));
            most = if lap < 30 { 0 } else { most.max(bare.world.disk_used(NODE)) };
        }
        let stats = bare.wal.stats();
        // The segments of the busy log: two in memory, two behind checkpoints, and the prepared ones.
        assert!(
            most <= live + live / 4 + 8 * Bare::SEGMENT,
            "{busy}: {} segments; {stats:?}",
            most / Bare::SEGMENT
        );
        assert!(stats.moved_bytes <= copies * live + Bare::SEGMENT / 4, "{busy}: {stats:?}");
    }
}

/// Appends to both logs and trims the busy one. Returns `false` if the node is down.
fn step(rig: &mut Rig, idle: usize, busy: usize) -> bool {
    for id in [IDLE].repeat(idle).into_iter().chain([BUSY].repeat(busy)) {
        if rig.works() && rig.entry(id, &[id as u8; 4000]).is_err() {
            rig.rest(Duration::from_millis(3));
        }
    }
    let last = rig.part(BUSY).last().index.0;
    if rig.works() {
        rig.mark(BUSY, last);
        let _ = rig.low_water(BUSY, last);
    }
    rig.drain();
    rig.works()
}

/// A WAL with one dense segment of the idle log, and many reclaimed ones behind it.
fn with_a_gap(options: Options) -> Rig {
    let mut rig = Rig::opened(1, options);
    while rig.wal().stats().segments < 2 {
        step(&mut rig, 4, 0);
    }
    while rig.wal().stats().reclaimed < 30 {
        step(&mut rig, 0, 10);
    }
    assert!(segments(&rig)[0].ends_with("0000000000000000.wal"));
    rig
}

#[test]
fn the_summary_of_a_cold_segment_is_kept() {
    let mut rig = with_a_gap(Options { cache_bytes_max: 0, ..tiny() });
    for _ in 0..2 {
        let before = rig.wal().stats().disk_reads;
        rig.read(IDLE, 1, 1, 1).unwrap();
        assert!(rig.wal().stats().disk_reads - before <= 2);
        rig.rest(Duration::from_millis(50));
        assert_eq!(rig.wal().scrubbed().rewritten, 0);
        rig.crash_and_reopen();
    }
}

#[test]
fn a_lost_cold_segment_is_noticed() {
    let mut rig = with_a_gap(tiny());
    rig.close();
    rig.world.kill(NODE);
    assert!(rig.world.remove(NODE, &segments(&rig)[0]));
    assert!(matches!(rig.open(), Err(tidelog_wal::OpenError::Missing { .. })));
}

/// No later batch says where the batches of a segment before a gap end.
#[test]
fn scrubbing_and_the_tools_find_lost_last_batches_before_a_gap_and_nothing_else() {
    let scrub = |rig: &mut Rig| {
        rig.options.scrub_rate = 64 << 20;
        rig.open().unwrap();
        rig.rest(Duration::from_secs(1));
        assert_eq!(rig.wal().scrubbed().passes, 1);
    };
    let mut rig = with_a_gap(tiny());
    rig.close();
    assert_eq!(rig.verify().unwrap().findings, []);
    scrub(&mut rig);
    assert_eq!(rig.wal().scrubbed().last, "");
    rig.close();
    let cold = segments(&rig)[0].clone();
    let (_, offset, _) = batches(&mut rig)[3].clone();
    rig.world.write_raw(NODE, &cold, offset, &vec![0; (rig.options.segment_bytes - offset) as usize]);
    let report = rig.verify().unwrap();
    assert!(report.is_damaged() && report.lost > 0, "{report:?}");
    rig.foretold = false;
    scrub(&mut rig);
    assert_eq!(rig.lost.len() as u64, report.lost);
    rig.heal();
    assert!(rig.check_all());
}

/// Power fails at random while segments are packed, summaries are copied, and segments go out of order.
#[test]
fn random_lives_of_an_idle_log_beside_a_busy_one() {
    let (mut moved, mut gaps) = (0, 0);
    for seed in seeds(3) {
        let _naming = Naming(seed);
        let mut random = Random::new(seed);
        let mut rig = Rig::opened(seed, Options { in_flight_max: 1 + seed as usize % 2, ..tiny() });
        let share = 1 + seed as usize % 3;
        (0..72 / share).for_each(|_| _ = step(&mut rig, share, 4));
        for _ in 0..8 {
            rig.world.crash_at(NODE, rig.world.disk_ops(NODE) + random.below(900), CrashPoint::Inside);
            while step(&mut rig, 0, 10) {}
            moved += rig.wal().stats().moved_records;
            rig.open().unwrap();
            assert!(rig.check_all());
            let bases: Vec<_> = segments(&rig)
                .iter()
                .map(|f| u64::from_str_radix(&f[DIR.len() + 1..][..16], 16).unwrap())
                .collect();
            gaps += bases.windows(2).filter(|pair| pair[1] - pair[0] > 8 * rig.options.segment_bytes).count();
        }
    }
    assert!(moved > 100 && gaps > 3, "{moved} moved, {gaps} gaps");
}

/// The disk has no room for a second copy of the idle log.
#[test]
fn a_small_disk_frees_the_segments_behind_an_idle_log() {
    let mut bare = Bare::new();
    (0..40).for_each(|_| bare.step(16, 0));
    bare.world.set_capacity(NODE, Some(bare.world.disk_used(NODE) + 4 * Bare::SEGMENT));
    for _ in 0..300 {
        bare.wal.note_space(bare.world.disk_space(NODE).unwrap());
        bare.step(0, 16);
    }
    let stats = bare.wal.stats();
    assert!(stats.reclaimed > 10 && stats.moved_bytes < Bare::SEGMENT / 2, "{stats:?}");
}

/// A full disk gives such a segment up, because it has no room for a copy of the summary.
#[test]
fn a_summary_whose_segment_is_gone_is_rebuilt() {
    let mut rig = with_a_gap(Options { steady: false, ..tiny() });
    assert_eq!(rig.wal().scrubbed().rewritten, 0, "with space left, the summary keeps its segment");
    rig.close();
    let host = rig.find(RecordKind::Summary).rfind(|(.., header)| header.index.0 == 0);
    assert!(rig.world.remove(NODE, host.expect("the summary keeps its segment").0));
    rig.open().unwrap();
    assert!(rig.check_all());
    rig.rest(Duration::from_millis(50));
    assert_eq!(rig.wal().scrubbed().rewritten, 1);
}

/// Regression test: without its successor, the scrubber did not know where the batches of a segment end.
#[test]
fn scrubbing_names_a_bad_header_of_the_last_batch_before_a_gap() {
    let mut rig = with_a_gap(tiny());
    rig.close();
    let cold = segments(&rig)[0].clone();
    let (_, offset, _) = batches(&mut rig).into_iter().rfind(|batch| batch.0 == cold).unwrap();
    assert!(rig.world.flip(NODE, &cold, offset + 1));
    (rig.options.scrub_rate, rig.foretold) = (64 << 20, false);
    rig.open().unwrap();
    rig.rest(Duration::from_secs(1));
    let last = &rig.wal().scrubbed().last;
    assert!(last.starts_with(&format!("{cold}: byte {offset}: ")), "{last}");
}
