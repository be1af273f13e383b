//! The baseline: the minimum work that a log must do. It is a performance bound for the other systems, not a usable
//! product. Its subcommands are `baseline` and `baseline-node`.
//!
//! Each record gets a checksum, and only a small record from the same process is copied. Each batch takes one direct,
//! synchronous write to a preallocated file. There is no index, no segment rollover, no election and no recovery, and a
//! batch may be as small as one page.
//!
//! Each *writer* has one record in flight, and sends its next record when that one is acknowledged.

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
/// The number of acknowledged batches by which the slowest of the three nodes may lag. Beyond that, the leader has no
/// free batch buffer left, and waits.
const LAG_MAX: usize = 4;
/// The number of followers. The leader's connections 0 and 1 go to them, and its other connections are those of
/// writers.
const FOLLOWERS: usize = 2;

/// Returns the size in bytes of a batch with one record from every writer.
fn capacity(args: &Args) -> Result<usize> {
    Ok((args.get::<usize>("writers")? * (HEADER_BYTES + args.get::<usize>("payload")?))
        .next_multiple_of(PAGE_BYTES))
}

/// Benchmarks a single node. With several threads, one thread fills its batch while the others wait for the disk.
pub fn embedded(args: &Args) -> Result<()> {
    let dir: PathBuf = args.get("dir")?;
    let capacity = capacity(args)?;
    load::run_threads(args, |thread, writers| {
        let mut ring = RingFile::create(&dir.join(thread.to_string()), capacity)?;
        let mut batch = Batch::new(capacity)?;
        Ok(move |payloads: &mut Payloads| {
            batch.clear();
            (0..writers).for_each(|_| batch.push(payloads.next()));
            ring.write(batch.pages())
        })
    })
}

/// Runs one of three nodes. The node that is given `followers` is the leader. With `inside=true`, the writers run in
/// the leader's process, which then measures the benchmark and prints the results. Otherwise the leader prints its
/// address, and the writers connect to it.
pub fn node(args: &Args) -> Result<()> {
    let capacity = capacity(args)?;
    let followers = args.list("followers")?;
    let ring = RingFile::create(&args.get::<PathBuf>("dir")?.join("ring"), (LAG_MAX + 2) * capacity)?;
    if followers.is_empty() {
        return run_follower(ring, capacity);
    }
    let mut network = ConnectionSet::new(&followers)?;
    let writer_count = args.get("writers")?;
    let payload_bytes = args.get("payload")?;
    if args.get("inside")? {
        let payloads = Payloads::new(payload_bytes)?;
        let meter = Meter::start(args)?;
        let sent_at = repeat_n(Instant::now(), writer_count).collect();
        let mut writers = LocalWriters { payloads, samples: meter.samples(), sent_at };
        run_leader(args, &mut network, ring, &mut writers)?;
        return meter.finish(vec![writers.samples]);
    }
    println!("{}", network.address()?);
    let mut writers = RemoteWriters {
        payload_bytes,
        connections: VecDeque::new(),
        is_queued: vec![false; FOLLOWERS + writer_count],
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
    /// The connections on which an unacknowledged record has begun to arrive, oldest first.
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
            // An empty frame is the acknowledgement.
            network.send(connection, &[])?;
        }
        Ok(true)
    }
}

/// Writers in the leader's process. Each submits its next record as soon as the previous one is acknowledged.
struct LocalWriters {
    payloads: Payloads,
    samples: Samples,
    /// When each unacknowledged record was submitted, oldest first.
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
/// The records of the writers are divided among `depth` batches in flight, or among more if the batches would exceed
/// `BATCH_BYTES_MAX`. With a depth of 1, the leader writes to its disk inline instead of on a second thread.
fn run_leader(
    args: &Args,
    network: &mut ConnectionSet,
    mut ring: RingFile,
    writers: &mut impl Writers,
) -> Result<()> {
    let writer_count: usize = args.get("writers")?;
    let depth: usize = args.get("depth")?;
    let record_bytes = HEADER_BYTES + args.get::<usize>("payload")?;
    let records_max = writer_count.div_ceil(depth).min(BATCH_BYTES_MAX.div_ceil(record_bytes));
    let write = move |batches: &[Arc<Batch>]| ring.write(batches.iter().flat_map(|batch| batch.pages()));
    let mut disk = Disk::new((depth > 1).then(|| network.waker()).transpose()?, Box::new(write));
    // A pool of batch buffers. A batch is free for reuse when neither the disk nor a connection holds a reference to
    // it.
    let new_batch = |_| Batch::new(records_max * record_bytes).map(Arc::new);
    let mut batches =
        (0..writer_count.div_ceil(records_max) + LAG_MAX).map(new_batch).collect::<Result<Vec<_>>>()?;
    // The record count of each unacknowledged batch, oldest first.
    let mut in_flight = VecDeque::new();
    let mut acknowledged_batches = 0;
    // The number of durable batches on each follower and, in the last slot, on the leader.
    let mut durable_batches = [0; FOLLOWERS + 1];
    loop {
        durable_batches[FOLLOWERS] += disk.take_durable()?.len() as u64;
        // Acknowledge each batch that is durable on a majority: two of the three nodes.
        while durable_batches.iter().filter(|count| **count > acknowledged_batches).count() >= 2 {
            acknowledged_batches += 1;
            if !writers.acknowledge(
                in_flight.pop_front().ok_or("more batches are durable than were sent")?,
                network,
            )? {
                return Ok(());
            }
        }
        let batched_records: usize = in_flight.iter().sum();
        let records = records_max.min(writers.len() - batched_records);
        let should_send = records == records_max || (records > 0 && in_flight.len() < depth);
        if should_send && let Some(batch) = batches.iter_mut().find(|batch| Arc::strong_count(batch) == 1) {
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
                durable_batches[follower] = u64::from_le_bytes(frame.try_into()?);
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
    let mut buffer = alloc_aligned(4 * capacity)?;
    let mut batches_received = 0u64;
    loop {
        // Read only into the first half of the buffer, so that the second half has room for the rest of a frame that
        // begins in the first.
        let mut bytes_read = leader.read(&mut buffer[..2 * capacity])?;
        let mut frames_end = 0;
        // Walk the frames by their 4-byte lengths, and read the rest of the last frame if it is incomplete. With
        // `max(1)`, a closed connection enters the loop too, where `read_exact` fails.
        while frames_end < bytes_read.max(1) {
            let mut read_up_to = |buffer: &mut [u8], end: usize| {
                leader
                    .read_exact(&mut buffer[bytes_read.min(end)..end])
                    .map(|()| bytes_read = bytes_read.max(end))
            };
            let body_start = frames_end + 4;
            read_up_to(&mut buffer, body_start)?;
            frames_end =
                body_start + u32::from_le_bytes(buffer[body_start - 4..body_start].try_into()?) as usize;
            read_up_to(&mut buffer, frames_end)?;
            batches_received += 1;
        }
        // A real follower must verify the checksum of the data that it stores.
        std::hint::black_box(crc_fast::crc32_iscsi(&buffer[..frames_end]));
        ring.write([&buffer[..frames_end.next_multiple_of(PAGE_BYTES)]])?;
        // Respond with a frame of 8 bytes: the number of batches that are now durable.
        leader.write_all(&[&8u32.to_le_bytes()[..], &batches_received.to_le_bytes()].concat())?;
    }
}
