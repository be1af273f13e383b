//! The floor: the least work that a log must do. It is a bound for the others, and no product.
//!
//! A record is copied once and gets a checksum. A batch is one direct, synchronous write over a file that was filled
//! before. There is no index, no new segment, no election and no recovery, and a batch may take a single page.

use crate::disk::Disk;
use crate::hub::Hub;
use crate::{Args, Result, load};
use memmap2::{Advice, MmapMut};
use nix::fcntl::OFlag;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const PAGE: usize = 4096;
const HUGE_PAGE: usize = 2 << 20;
/// Some processors copy slowly to an address that is not aligned to a cache line.
const HEADER: usize = 64;
const FILE_BYTES_MIN: usize = 64 << 20;
/// The most batches that a leader has submitted to its own disk.
const WRITES_MAX: usize = 4;

/// Records in memory that is aligned for direct I/O.
struct Batch {
    memory: MmapMut,
    bytes: usize,
}

impl Batch {
    fn new(capacity: usize) -> Result<Batch> {
        let memory = MmapMut::map_anon(capacity.next_multiple_of(HUGE_PAGE))?;
        // Huge pages make a direct write cheaper. A kernel without them refuses the advice.
        let _ = memory.advise(Advice::HugePage);
        Ok(Batch { memory, bytes: 0 })
    }

    fn push(&mut self, payload: &[u8]) {
        let (header, body) = self.memory[self.bytes..].split_at_mut(HEADER);
        body[..payload.len()].copy_from_slice(payload);
        header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        header[4..8].copy_from_slice(&crc_fast::crc32_iscsi(payload).to_le_bytes());
        self.bytes += HEADER + payload.len();
    }
}

/// A file that is overwritten in a circle.
struct Ring {
    file: File,
    bytes: usize,
    offset: usize,
}

impl Ring {
    fn create(path: &Path, write_bytes_max: usize) -> Result<Ring> {
        let flags = (OFlag::O_DIRECT | OFlag::O_DSYNC).bits();
        let file = File::options().write(true).create_new(true).custom_flags(flags).open(path);
        let mut file =
            file.map_err(|error| format!("cannot create {} for direct I/O: {error}", path.display()))?;
        let zeros = Batch::new(write_bytes_max.max(FILE_BYTES_MIN))?.memory;
        file.write_all(&zeros)?;
        file.sync_all()?;
        Ok(Ring { file, bytes: zeros.len(), offset: 0 })
    }

    /// Returns when the batches are durable.
    fn write(&mut self, batches: &[Batch]) -> Result<()> {
        let pages: Vec<_> =
            batches.iter().map(|b| IoSlice::new(&b.memory[..b.bytes.next_multiple_of(PAGE)])).collect();
        let bytes: usize = pages.iter().map(|pages| pages.len()).sum();
        if self.offset + bytes > self.bytes {
            self.offset = 0;
        }
        if nix::sys::uio::pwritev(self.file.as_raw_fd(), &pages, self.offset.try_into()?)? != bytes {
            return Err("a write was short".into());
        }
        self.offset += bytes;
        Ok(())
    }
}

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
        Ok(move |payloads: &mut load::Payloads| {
            batch.bytes = 0;
            (0..writers).for_each(|_| batch.push(payloads.next()));
            ring.write(std::slice::from_ref(&batch))
        })
    })
}

/// Runs one of three nodes. The one that is given `followers` leads.
pub fn node(args: &Args) -> Result<()> {
    let (capacity, followers) = (capacity(args)?, args.list("followers")?);
    let ring = Ring::create(&args.get::<PathBuf>("dir")?.join("ring"), WRITES_MAX * capacity)?;
    if followers.is_empty() {
        follow(ring, capacity)
    } else {
        lead(Hub::new(&followers)?, ring, capacity, args.get("threads")?)
    }
}

/// Connections 0 and 1 lead to the followers, which answer with the number of batches that they have made durable.
fn lead(mut hub: Hub, mut ring: Ring, capacity: usize, threads: usize) -> Result<()> {
    let mut disk =
        Disk::new((threads > 1).then(|| hub.waker()).transpose()?, Box::new(move |all| ring.write(all)));
    let mut free = (0..WRITES_MAX).map(|_| Batch::new(capacity)).collect::<Result<Vec<_>>>()?;
    let (mut open, mut writers) = (Batch::new(capacity)?, Vec::new());
    // The writers of each batch that is not acknowledged yet, and the count of durable batches on each node.
    let (mut flying, mut acknowledged, mut durable) = (VecDeque::<Vec<usize>>::new(), 0, [0; 3]);
    println!("{}", hub.address()?);
    loop {
        hub.poll(None, |link, frame| {
            if link < 2 {
                durable[link] = u64::from_le_bytes(frame.try_into()?);
            } else {
                open.push(frame);
                writers.push(link);
            }
            Ok(())
        })?;
        loop {
            for mut batch in disk.durable()? {
                durable[2] += 1;
                batch.bytes = 0;
                free.push(batch);
            }
            while durable.iter().filter(|count| **count > acknowledged).count() >= 2 {
                acknowledged += 1;
                flying.pop_front().into_iter().flatten().try_for_each(|writer| hub.send(writer, &[]))?;
            }
            // A thread that writes inline has one batch in flight, and one that does not has two.
            let Some(next) = free.pop_if(|_| !writers.is_empty() && flying.len() < threads) else { break };
            (0..2).try_for_each(|follower| hub.send(follower, &open.memory[..open.bytes]))?;
            flying.push_back(std::mem::take(&mut writers));
            disk.submit(std::mem::replace(&mut open, next));
        }
    }
}

/// Receives frames straight into the memory that is written, and writes all that have arrived at once.
fn follow(mut ring: Ring, capacity: usize) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);
    let (mut leader, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    let (mut batch, mut count) = (Batch::new(WRITES_MAX * capacity)?, 0u64);
    loop {
        // The rest of the memory has room for the end of a frame that begins in this part.
        let mut filled = leader.read(&mut batch.memory[..2 * capacity])?;
        batch.bytes = 0;
        while batch.bytes < filled.max(1) {
            let mut fill = |memory: &mut [u8], end: usize| {
                leader.read_exact(&mut memory[filled.min(end)..end]).map(|()| filled = filled.max(end))
            };
            let start = batch.bytes + 4;
            fill(&mut batch.memory, start)?;
            batch.bytes = start + u32::from_le_bytes(batch.memory[start - 4..start].try_into()?) as usize;
            fill(&mut batch.memory, batch.bytes)?;
            count += 1;
        }
        // A follower must check what it stores.
        std::hint::black_box(crc_fast::crc32_iscsi(&batch.memory[..batch.bytes]));
        ring.write(std::slice::from_ref(&batch))?;
        leader.write_all(&[&8u32.to_le_bytes()[..], &count.to_le_bytes()].concat())?;
    }
}
