//! A deterministic simulation of disks, network, clocks and their faults, which implements Tidelog's I/O interface.
//!
//! The production code of the WAL, shards, replicas and network runs on [`SimIo`] just as it runs on io_uring, but in a
//! single thread. The seed of a [`World`] determines everything that is nondeterministic in reality, so the same seed
//! and the same code give the same [`World::trace_hash`]. The product's crates depend on this crate only for their
//! tests.
//!
//! A test acts as the *driver*: it steps the world, and runs a node's code whenever the world reports that the node is
//! due for a tick. Random faults come from a [`FaultPlan`], whose [`Nemesis`] (as in Jepsen) crashes, pauses and
//! partitions entire nodes.
//!
//! # What a disk may do
//! - **Power loss** ([`World::crash`]). Of writes that completed but were not fsynced, and of writes in progress, any
//!   subset of their 512-byte sectors survives. Each sector is entirely old or entirely new. Of several unsynced writes
//!   to one sector, any one or none survives. The granularity at which writes tear is random, from all-or-nothing for
//!   each write down to single sectors. A file that grew has its last fsynced size or one of its later sizes.
//! - **A completed `Sync`** makes durable the file size and the writes that had completed when it was *submitted*.
//!   Later writes are still at risk. **A completed `WriteDurable`** is durable, but makes no other write durable.
//! - **Directory entries.** A creation, rename or removal is durable after a `SyncDir` of its directory that was
//!   submitted later. Until then, each change can be lost independently. A rename is atomic. A file whose directory
//!   entry is lost is lost too, and an fsync of the file does not make its entry durable.
//! - **Process exit** ([`World::kill`]). Completed writes stay readable, and are as much at risk as before. A write in
//!   progress is either complete or cut off at its end, so it leaves a prefix of its sectors. Any other operation in
//!   progress may or may not take effect.
//! - **A failed write** leaves any subset of its sectors, which may be impossible to make durable. **A short write**
//!   leaves a prefix of its pages.
//! - **A failed fsync**, alone or as the second half of a durable write, has one of three outcomes, chosen at random.
//!   The data may simply remain unsynced. It may become *unsyncable*: it is still readable, but no later fsync makes it
//!   durable, and the next power loss removes it. Or it may become unsyncable, with a part of it lost immediately.
//! - **A failed directory operation** may or may not have taken effect. **An out-of-space error** changes nothing,
//!   except that an injected one may leave a part of the write.
//! - A read that is concurrent with a write sees any mixture of old and new sectors. Operations in flight complete in
//!   any order.
//! - Corruption happens only when it is injected ([`World::flip_bit`], [`World::write_raw`],
//!   [`World::make_unreadable`], [`DiskFault::Misdirected`]).
//!
//! # What a disk may not do
//! A disk does not lose or change durable data, except by injected corruption. It does not tear a write within a
//! sector, and never contains a write that was not submitted. Changes that completed before an fsync are not lost once
//! that fsync has succeeded.
//!
//! # What the network may do
//! Connections are ordered byte streams that can be split into packets at any byte. Each direction buffers up to
//! [`WorldConfig::window_bytes`], so a receiver that does not read stalls its sender. A connection can break at a
//! crash, after a partition, or at random, with the loss of everything in transit. After a crash, the peer may find out
//! only when it sends its next packet and the machine is back. A partition, in one or both directions, stalls streams
//! and acknowledgements, and makes connection attempts time out. Between the nodes that were passed to
//! [`World::set_framing`], entire frames can be dropped or duplicated. The network neither changes bytes nor reorders
//! them within a connection.
//!
//! A link or a node's network card can be *shaped* ([`World::shape_link`], [`World::shape_card`]), which gives it a
//! finite bandwidth, a round-trip time and packet loss. Connections over it have socket buffers as large as Linux's, so
//! a send completes long before its bytes arrive, and later sends wait behind them.
//!
//! # What clocks may do
//! A node's monotonic clock starts at an arbitrary value and drifts. It never goes backwards until the next power loss,
//! even across process restarts. Wall clocks can jump. A pause stops a process, but not its disk, kernel or clocks.
//!
//! # Modules
//! A module uses only the modules in its own row and in the rows below it.
//!
//! | Modules | Content |
//! |---|---|
//! | `world`, `sim_io` | the interfaces for the driver and for a simulated process |
//! | `event_loop` | submissions, polls, and the order of events and ticks |
//! | `nemesis`, `lifecycle` | random faults of entire nodes; the start and the end of processes |
//! | `network`, `disk_ops` | the execution of operations on sockets and on disks |
//! | `state`, `node` | the state of the world and of each node |
//! | `disk`, `file`, `page`, `socket`, `clock`, `shaping` | the parts of a node; the bottlenecks of the network |
//! | `event`, `completion`, `fault`, `config`, `random`, `trace` | the types that all layers share |

mod clock;
mod completion;
mod config;
pub mod conformance;
mod disk;
mod disk_ops;
mod event;
mod event_loop;
mod fault;
mod fault_record;
mod file;
mod lifecycle;
mod nemesis;
mod network;
mod node;
mod page;
mod random;
mod shaping;
mod sim_io;
mod socket;
mod state;
mod trace;
mod world;

pub use config::WorldConfig;
pub use event::SimEvent;
pub use fault::{DiskFault, DiskFaults, FAULT_NAMES, FaultPlan, Nemesis, NetFaults};
pub use fault_record::{DiskFailure, FaultyRange};
pub use file::FileAccess;
pub use node::{CrashPoint, WriteShape};
pub use page::{SECTOR_BYTES, UNCERTAIN};
pub use random::{Random, Rate};
pub use shaping::{Bandwidth, LinkShape};
pub use sim_io::SimIo;
pub use state::FrameLength;
pub use world::{DiskImage, DurableRange, World};
