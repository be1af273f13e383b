//! The baseline: the minimum work that a log must do. It is a performance bound for the other systems, not a usable
//! product. Its subcommands are `floor` and `floor-node`.
//!
//! Each record gets a checksum, and only a small record from the same process is copied. A batch is one direct,
//! synchronous write to a preallocated file. There is no index, no segment rollover, no election and no recovery, and a
//! batch may be as small as one page.

use crate::batch::{Batch, HEADER_BYTES, PAGE_BYTES, RingFile, alloc_aligned};
use crate::connections::ConnectionSet;
use crate::disk::Disk;
use crate::load::{self, Payloads};
use crate::meter::{Meter, Samples};
use crate::{Args, Result};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::iter::repeat_n;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

/// A leader closes a batch at this size, so that the followers and its own disk can work while it fills the next batch.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The number of acknowledged batches by which the slowest of the three nodes may lag.
const LAG_MAX: usize = 4;
/// The number of followers. The leader's first connections go to them.
const FOLLOWERS: usize = 2;

/// Returns the size in bytes of a batch with one record from every writer.
fn capacity(args: &Args) -> Result<usize> {
    Ok((args.get::<usize>("writers")? * (HEADER_BYTES + args.get::<usize>("payload")?))
        .next_multiple_of(PAGE_BYTES))
}

/// Benchmarks a single node. With several threads, one thread fills its batch while the others wait for the disk.
pub fn embedded(args: &Args) -> Result<()> {
    let (dir, capacity): (PathBuf, _) = (args.get("dir")?, capacity(args)?);
    load::run_threads(args, |thread, writers| {
        let (mut ring, mut batch) =
            (RingFile::create(&dir.join(thread.to_string()), capacity)?, Batch::new(capacity)?);
        Ok(move |payloads: &mut Payloads| {
            batch.clear();
            (0..writers).for_each(|_| batch.push(payloads.next()));
            ring.write(batch.pages())
        })
    })
}

/// Runs one of three nodes. The node that is given `followers` is the leader. With `inside=true`, the writers run in
/// the leader's process, which then prints the results of the round.
pub fn node(args: &Args) -> Result<()> {
    let (capacity, followers) = (capacity(args)?, args.list("followers")?);
    let ring = RingFile::create(&args.get::<PathBuf>("dir")?.join("ring"), (LAG_MAX + 2) * capacity)?;
    if followers.is_empty() {
        return run_follower(ring, capacity);
    }
    let (mut network, count, payload) =
        (ConnectionSet::new(&followers)?, args.get("writers")?, args.get("payload")?);
    if args.get("inside")? {
        let (payloads, meter) = (Payloads::new(payload)?, Meter::start(args)?);
        let sent_at = repeat_n(Instant::now(), count).collect();
        let mut writers = LocalWriters { payloads, samples: meter.samples(), sent_at };
        run_leader(args, &mut network, ring, &mut writers)?;
        return meter.finish(vec![writers.samples]);
    }
    println!("{}", network.address()?);
    let mut writers = RemoteWriters {
        payload_bytes: payload,
        connections: VecDeque::new(),
        is_queued: vec![false; FOLLOWERS + count],
    };
    run_leader(args, &mut network, ring, &mut writers)
}

/// The source of records: a queue of the records that await acknowledgement, oldest first.
trait Writers {
    fn len(&self) -> usize;

    /// Called when bytes have arrived on a writer's connection.
    fn on_readable(&mut self, _connection: usize) {}

    /// Adds the record at `position` in the queue to a batch.
    fn add_to_batch(&mut self, position: usize, network: &mut ConnectionSet, batch: &mut Batch)
    -> Result<()>;

    /// Acknowledges the oldest `records` records. Returns whether the benchmark is still running.
    fn acknowledge(&mut self, records: usize, network: &mut ConnectionSet) -> Result<bool>;
}

/// Remote writers, each with its own connection. A record stays in its socket until it is read into a batch.
struct RemoteWriters {
    payload_bytes: usize,
    connections: VecDeque<usize>,
    /// Whether each connection is already in `connections`. This prevents duplicates, because a large record arrives in
    /// several parts.
    is_queued: Vec<bool>,
}

impl Writers for RemoteWriters {
    fn len(&self) -> usize {
        self.connections.len()
    }

    fn on_readable(&mut self, connection: usize) {
        if !std::mem::replace(&mut self.is_queued[connection], true) {
            self.connections.push_back(connection);
        }
    }

    fn add_to_batch(
        &mut self,
        position: usize,
        network: &mut ConnectionSet,
        batch: &mut Batch,
    ) -> Result<()> {
        batch.receive(self.payload_bytes, |buffer| network.receive_into(self.connections[position], buffer))
    }

    fn acknowledge(&mut self, records: usize, network: &mut ConnectionSet) -> Result<bool> {
        for connection in self.connections.drain(..records) {
            self.is_queued[connection] = false;
            network.send(connection, &[])?;
        }
        Ok(true)
    }
}

/// Writers in the leader's process. Each submits its next record as soon as the previous one is acknowledged.
struct LocalWriters {
    payloads: Payloads,
    samples: Samples,
    sent_at: VecDeque<Instant>,
}

impl Writers for LocalWriters {
    fn len(&self) -> usize {
        self.sent_at.len()
    }

    fn add_to_batch(&mut self, _: usize, _: &mut ConnectionSet, batch: &mut Batch) -> Result<()> {
        batch.push(self.payloads.next());
        Ok(())
    }

    fn acknowledge(&mut self, records: usize, _: &mut ConnectionSet) -> Result<bool> {
        let is_running = self.samples.record_ack(self.sent_at[0], records);
        self.sent_at.drain(..records);
        self.sent_at.extend(repeat_n(Instant::now(), records));
        Ok(is_running)
    }
}

/// Replicates until the benchmark ends. The followers respond with the number of batches that they have made durable.
///
/// The writers are divided among `depth` batches in flight, or more if those are full. With a depth of 1, the leader
/// writes inline instead of on a second thread.
fn run_leader(
    args: &Args,
    network: &mut ConnectionSet,
    mut ring: RingFile,
    writers: &mut impl Writers,
) -> Result<()> {
    let (count, depth): (usize, usize) = (args.get("writers")?, args.get("depth")?);
    let record_bytes = HEADER_BYTES + args.get::<usize>("payload")?;
    let records_max = count.div_ceil(depth).min(BATCH_BYTES_MAX.div_ceil(record_bytes));
    let write = move |batches: &[Arc<Batch>]| ring.write(batches.iter().flat_map(|batch| batch.pages()));
    let mut disk = Disk::new((depth > 1).then(|| network.waker()).transpose()?, Box::new(write));
    // A batch is free when neither the disk nor a connection holds it.
    let new_batch = |_| Batch::new(records_max * record_bytes).map(Arc::new);
    let mut batches =
        (0..count.div_ceil(records_max) + LAG_MAX).map(new_batch).collect::<Result<Vec<_>>>()?;
    // The record count of each unacknowledged batch, the number of acknowledged batches, and the number of durable
    // batches on each node.
    let (mut in_flight, mut acknowledged, mut durable) = (VecDeque::new(), 0, [0; 3]);
    loop {
        durable[FOLLOWERS] += disk.take_durable()?.len() as u64;
        while durable.iter().filter(|count| **count > acknowledged).count() >= 2 {
            acknowledged += 1;
            if !writers
                .acknowledge(in_flight.pop_front().ok_or("a follower has counted too many")?, network)?
            {
                return Ok(());
            }
        }
        let batched_records: usize = in_flight.iter().sum();
        let records = records_max.min(writers.len() - batched_records);
        let is_due = records == records_max || (records > 0 && in_flight.len() < depth);
        if is_due && let Some(batch) = batches.iter_mut().find(|batch| Arc::strong_count(batch) == 1) {
            let batch_mut = Arc::get_mut(batch).expect("the batch has no other reference");
            batch_mut.clear();
            (batched_records..batched_records + records)
                .try_for_each(|position| writers.add_to_batch(position, network, batch_mut))?;
            let buffers = batch.buffers();
            (0..FOLLOWERS).try_for_each(|follower| network.send(follower, &buffers))?;
            in_flight.push_back(records);
            disk.submit(batch.clone());
            continue;
        }
        let mut have_responded = [false; FOLLOWERS];
        for &connection in network.wait(None)? {
            match have_responded.get_mut(connection) {
                Some(has_responded) => *has_responded = true,
                None => writers.on_readable(connection),
            }
        }
        for follower in (0..FOLLOWERS).filter(|follower| have_responded[*follower]) {
            network.receive(follower, |frame| {
                durable[follower] = u64::from_le_bytes(frame.try_into()?);
                Ok(())
            })?;
        }
    }
}

/// Runs a follower. It receives frames directly into the write buffer, and writes all frames that have arrived with one
/// call. A second thread for the writes was not faster.
fn run_follower(mut ring: RingFile, capacity: usize) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let (mut leader, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    let (mut memory, mut count) = (alloc_aligned(4 * capacity)?, 0u64);
    loop {
        // Read only into the first half of the buffer, so that the second half has room for the rest of a frame that
        // begins in the first.
        let (mut filled, mut bytes) = (leader.read(&mut memory[..2 * capacity])?, 0);
        while bytes < filled.max(1) {
            let mut fill = |memory: &mut [u8], end: usize| {
                leader.read_exact(&mut memory[filled.min(end)..end]).map(|()| filled = filled.max(end))
            };
            let start = bytes + 4;
            fill(&mut memory, start)?;
            bytes = start + u32::from_le_bytes(memory[start - 4..start].try_into()?) as usize;
            fill(&mut memory, bytes)?;
            count += 1;
        }
        // A real follower must verify the checksum of the data that it stores.
        std::hint::black_box(crc_fast::crc32_iscsi(&memory[..bytes]));
        ring.write([&memory[..bytes.next_multiple_of(PAGE_BYTES)]])?;
        leader.write_all(&[&8u32.to_le_bytes()[..], &count.to_le_bytes()].concat())?;
    }
}
