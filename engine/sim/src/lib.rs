//! A simulated world behind the I/O interface: disks, network, clocks, faults.
//!
//! The production code of WAL, shard, replicas and network runs on [`SimIo`] as it runs on io_uring, in one thread. The
//! seed of a [`World`] decides everything that a real world leaves open. The same seed and the same code give the same
//! [`World::trace_hash`]. Of the product's crates, only tests depend on this one.
//!
//! # What a disk may do
//! - **Power loss** ([`World::crash`]). Writes that completed but were not synced, and writes in progress,
//!   leave any subset of their 512-byte sectors. Each sector is entirely old or entirely new. Of several
//!   unsynced writes to one sector, any or none remains. How finely writes tear is drawn at random, from
//!   all-or-nothing for a write to each sector alone. A file that grew has its last synced size or one of the
//!   later ones.
//! - **A completed `Sync`** saves the writes that had completed when it was *submitted*, and the size. Later
//!   writes are still at risk. **A completed `WriteDurable`** is safe, and saves no other write.
//! - **Names.** A created, renamed or removed name is safe after a `SyncDir` of its directory that was
//!   submitted later. Until then each change can be lost by itself. A rename happens completely or not at
//!   all. A file whose name is lost is lost. Syncing a file does not save its name.
//! - **End of a process** ([`World::kill`]). Completed writes stay readable, and are as much at risk as
//!   before. Of operations in progress, any part happens.
//! - **A failed write** leaves any subset of its sectors, which may be impossible to save. **A short write**
//!   leaves a prefix of pages.
//! - **A failed sync**, alone or as the second half of a durable write, has one of three results, drawn at
//!   random. The data is still only at risk. Or it is *doomed*: still readable, saved by no later sync, and
//!   gone at the next power loss. Or it is doomed and a part of it is gone at once.
//! - **A failed name operation** was done or was not done. **A lack of space** changes nothing, except that an injected
//!   one may leave a part of the write.
//! - A read beside a write in progress sees any mixture of sectors. Operations in flight complete in any
//!   order.
//! - Damage happens only on request ([`World::flip`], [`World::write_raw`], [`World::make_unreadable`],
//!   [`DiskFault::Misdirected`]).
//!
//! # What a disk may not do
//! A disk does not lose or change safe data, except on request. It does not tear within a sector, or hold a
//! write that was never submitted. Changes that completed before a sync are not lost after it.
//!
//! # What the network may do
//! Connections are ordered byte streams that can be cut anywhere. Each direction holds up to
//! [`WorldConfig::window_bytes`], so a receiver that does not read stalls its sender. A connection breaks at
//! a crash, at random with the loss of everything in transit, and after a partition. After a crash the other
//! side may learn of it only by its next packet, when the machine is back. A partition, in one or both
//! directions, stalls streams and acknowledgements, and attempts to connect time out. Between nodes named to
//! [`World::frames`], whole frames are lost or arrive twice. The network does not change bytes and does not
//! reorder them within a connection.
//!
//! # What clocks may do
//! A node's monotonic clock starts anywhere and drifts. It never goes back until the next power loss, also
//! across processes. Wall clocks jump. A pause stops a process, but not its disk, kernel or clocks.

mod clock;
mod config;
pub mod conformance;
mod disk;
mod disk_ops;
mod fault;
mod file;
mod nemesis;
mod network;
mod node;
mod page;
mod random;
mod sim_io;
mod state;
mod trace;
mod world;

pub use config::WorldConfig;
pub use fault::{DiskFault, DiskFaults, FAULT_NAMES, FaultPlan, Nemesis, NetFaults};
pub use file::FileAccess;
pub use node::{CrashPoint, WriteShape};
pub use page::{SECTOR_BYTES, UNCERTAIN};
pub use random::{Random, Rate};
pub use sim_io::SimIo;
pub use state::FrameLength;
pub use world::{DiskImage, DurableRange, SimEvent, World};
