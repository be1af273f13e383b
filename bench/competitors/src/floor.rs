//! The floor: the least work that a log must do. It is a bound for the others, and no product.
//!
//! A record gets a checksum, and only a small one from the same process is copied. A batch is one direct, synchronous
//! write over a file that was filled before. There is no index, no new segment, no election and no recovery, and a batch
//! may take a single page.

use crate::batch::{Batch, HEADER, PAGE, Ring, memory};
use crate::disk::Disk;
use crate::hub::Hub;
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

/// A leader ends a batch at this size, so that the followers and its disk work while it fills the next.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The acknowledged batches by which the slowest of the three nodes may lag.
const LAG_MAX: usize = 4;
/// The leader's first connections lead to the followers.
const FOLLOWERS: usize = 2;

/// The size of a batch with a record of every writer.
fn capacity(args: &Args) -> Result<usize> {
    Ok((args.get::<usize>("writers")? * (HEADER + args.get::<usize>("payload")?)).next_multiple_of(PAGE))
}

/// Measures one node. With several threads, one fills its batch while others wait for the disk.
pub fn embedded(args: &Args) -> Result<()> {
    let (dir, capacity): (PathBuf, _) = (args.get("dir")?, capacity(args)?);
    load::threads(args, |thread, writers| {
        let (mut ring, mut batch) =
            (Ring::create(&dir.join(thread.to_string()), capacity)?, Batch::new(capacity)?);
        Ok(move |payloads: &mut Payloads| {
            batch.clear();
            (0..writers).for_each(|_| batch.push(payloads.next()));
            ring.write(batch.pages())
        })
    })
}

/// Runs one of three nodes. The one that is given `followers` leads. With `inside=true`, the writers are in its process,
/// and it prints their round.
pub fn node(args: &Args) -> Result<()> {
    let (capacity, followers) = (capacity(args)?, args.list("followers")?);
    let ring = Ring::create(&args.get::<PathBuf>("dir")?.join("ring"), (LAG_MAX + 2) * capacity)?;
    if followers.is_empty() {
        return follow(ring, capacity);
    }
    let (mut hub, count, payload) = (Hub::new(&followers)?, args.get("writers")?, args.get("payload")?);
    if args.get("inside")? {
        let (payloads, meter) = (Payloads::new(payload)?, Meter::start(args)?);
        let sent = repeat_n(Instant::now(), count).collect();
        let mut writers = LocalWriters { payloads, samples: meter.samples(), sent };
        lead(args, &mut hub, ring, &mut writers)?;
        return meter.finish(vec![writers.samples]);
    }
    println!("{}", hub.address()?);
    let mut writers = Connected { payload, links: VecDeque::new(), is_busy: vec![false; FOLLOWERS + count] };
    lead(args, &mut hub, ring, &mut writers)
}

/// The records that wait for their acknowledgement, oldest first.
trait Writers {
    fn len(&self) -> usize;

    /// Notes that bytes have arrived on a writer's connection.
    fn arrived(&mut self, _link: usize) {}

    /// Adds the record at `place` to a batch.
    fn take(&mut self, place: usize, hub: &mut Hub, batch: &mut Batch) -> Result<()>;

    /// Acknowledges the oldest records. Returns whether the load goes on.
    fn acknowledge(&mut self, records: usize, hub: &mut Hub) -> Result<bool>;
}

/// Writers with a connection each. A record stays in its socket until a batch takes it.
struct Connected {
    payload: usize,
    links: VecDeque<usize>,
    /// Whether a connection is in `links`. A large record arrives in parts.
    is_busy: Vec<bool>,
}

impl Writers for Connected {
    fn len(&self) -> usize {
        self.links.len()
    }

    fn arrived(&mut self, link: usize) {
        if !std::mem::replace(&mut self.is_busy[link], true) {
            self.links.push_back(link);
        }
    }

    fn take(&mut self, place: usize, hub: &mut Hub, batch: &mut Batch) -> Result<()> {
        batch.receive(self.payload, |room| hub.receive_into(self.links[place], room))
    }

    fn acknowledge(&mut self, records: usize, hub: &mut Hub) -> Result<bool> {
        for link in self.links.drain(..records) {
            self.is_busy[link] = false;
            hub.send(link, &[])?;
        }
        Ok(true)
    }
}

/// Writers in the leader's process. Each has its next record as soon as one is acknowledged.
struct LocalWriters {
    payloads: Payloads,
    samples: Samples,
    sent: VecDeque<Instant>,
}

impl Writers for LocalWriters {
    fn len(&self) -> usize {
        self.sent.len()
    }

    fn take(&mut self, _: usize, _: &mut Hub, batch: &mut Batch) -> Result<()> {
        batch.push(self.payloads.next());
        Ok(())
    }

    fn acknowledge(&mut self, records: usize, _: &mut Hub) -> Result<bool> {
        let goes_on = self.samples.acknowledged(self.sent[0], records);
        self.sent.drain(..records);
        self.sent.extend(repeat_n(Instant::now(), records));
        Ok(goes_on)
    }
}

/// Replicates until the load ends. The followers answer with the number of batches that they have made durable.
///
/// The writers are divided among `depth` batches in flight, or more if these are full. With a depth of 1, the leader
/// writes on its own thread.
fn lead(args: &Args, hub: &mut Hub, mut ring: Ring, writers: &mut impl Writers) -> Result<()> {
    let (count, depth): (usize, usize) = (args.get("writers")?, args.get("depth")?);
    let record_bytes = HEADER + args.get::<usize>("payload")?;
    let records_max = count.div_ceil(depth).min(BATCH_BYTES_MAX.div_ceil(record_bytes));
    let write = move |all: &[Arc<Batch>]| ring.write(all.iter().flat_map(|batch| batch.pages()));
    let mut disk = Disk::new((depth > 1).then(|| hub.waker()).transpose()?, Box::new(write));
    // A batch is free when neither the disk nor a connection holds it.
    let new = |_| Batch::new(records_max * record_bytes).map(Arc::new);
    let mut batches = (0..count.div_ceil(records_max) + LAG_MAX).map(new).collect::<Result<Vec<_>>>()?;
    // The records of each batch that is not acknowledged yet, and the count of durable batches on each node.
    let (mut flying, mut acknowledged, mut durable) = (VecDeque::new(), 0, [0; 3]);
    loop {
        durable[FOLLOWERS] += disk.durable()?.len() as u64;
        while durable.iter().filter(|count| **count > acknowledged).count() >= 2 {
            acknowledged += 1;
            if !writers.acknowledge(flying.pop_front().ok_or("a follower has counted too many")?, hub)? {
                return Ok(());
            }
        }
        let taken: usize = flying.iter().sum();
        let records = records_max.min(writers.len() - taken);
        let is_due = records == records_max || (records > 0 && flying.len() < depth);
        if is_due && let Some(batch) = batches.iter_mut().find(|batch| Arc::strong_count(batch) == 1) {
            let open = Arc::get_mut(batch).expect("nothing else holds it");
            open.clear();
            (taken..taken + records).try_for_each(|place| writers.take(place, hub, open))?;
            let pieces = batch.pieces();
            (0..FOLLOWERS).try_for_each(|follower| hub.send(follower, &pieces))?;
            flying.push_back(records);
            disk.submit(batch.clone());
            continue;
        }
        let mut have_answered = [false; FOLLOWERS];
        for &link in hub.wait(None)? {
            match have_answered.get_mut(link) {
                Some(has_answered) => *has_answered = true,
                None => writers.arrived(link),
            }
        }
        for follower in (0..FOLLOWERS).filter(|follower| have_answered[*follower]) {
            hub.receive(follower, |frame| {
                durable[follower] = u64::from_le_bytes(frame.try_into()?);
                Ok(())
            })?;
        }
    }
}

/// Receives frames straight into the memory that is written, and writes all that have arrived at once. A second thread
/// for the writes was not faster.
fn follow(mut ring: Ring, capacity: usize) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let (mut leader, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    let (mut memory, mut count) = (memory(4 * capacity)?, 0u64);
    loop {
        // The rest of the memory has room for the end of a frame that begins in this part.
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
        // A follower must check what it stores.
        std::hint::black_box(crc_fast::crc32_iscsi(&memory[..bytes]));
        ring.write([&memory[..bytes.next_multiple_of(PAGE)]])?;
        leader.write_all(&[&8u32.to_le_bytes()[..], &count.to_le_bytes()].concat())?;
    }
}
