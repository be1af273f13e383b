//! The public interface of the simulated world, for tests and the simulator.

use crate::config::WorldConfig;
use crate::disk::Inode;
use crate::event::{SimEvent, WorldEvent};
use crate::fault::{self, DiskFault, DiskFaults, FaultPlan, NetFaults};
use crate::fault_record::{DiskFailure, ENTIRE_FILE, FaultyRange};
use crate::file::PageRange;
use crate::network::ip;
use crate::node::{CrashPoint, WriteShape};
use crate::shaping::{Bandwidth, LinkShape, Shaping};
use crate::state::{FrameLength, WorldState};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Clock, Monotonic};

/// A snapshot of a disk.
#[derive(Clone, Debug)]
pub struct DiskImage(crate::disk::Disk);

/// A range of a file that became durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DurableRange {
    /// The current path of the file.
    pub path: String,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: usize,
}

/// A simulated world of nodes, their disks and clocks, and the network between them. Clones are handles to the same
/// world.
///
/// # How a driver uses it
/// ```
/// use tidelog_sim::{SimEvent, World};
/// use tidelog_io::{Io, Op, IoTag, Wait};
///
/// let world = World::new(7);
/// let mut io = world.boot(1);
/// io.submit(IoTag::wal(1), Op::List { path: "/data".into() });
/// let mut out = Vec::new();
/// while let Some(event) = world.step() {
///     if event == SimEvent::Tick(1) {
///         io.poll(Wait::No, &mut out); // the node's tick: poll without waiting, act, return
///         if !out.is_empty() {
///             break;
///         }
///     }
/// }
/// assert_eq!(out[0].tag, IoTag::wal(1));
/// ```
/// - [`World::step`] advances true time (the global simulation time) to the next event that concerns a process, and
///   says which node ticks next. In a tick, the node polls with [`tidelog_io::Wait::No`], submits operations, and
///   returns. Before the driver calls `step` again, it passes the node's next deadline to [`World::sleep_until`],
///   because every tick clears the deadline.
/// - A poll with `Until` or `Forever` *blocks*, and advances only the polling node: its own disk, its timers, and the
///   packets that are already on their way to it. Afterwards the node is ahead of the world, and gets its next tick
///   when the world has caught up, so recovery may block without stopping the other nodes. A poll panics if it would
///   wait forever for an action of another node.
/// - A world with a single node needs no driver, because blocking polls and [`tidelog_io::Foreground`] are enough.
#[derive(Clone, Debug)]
pub struct World {
    pub(crate) state: Rc<RefCell<WorldState>>,
}

impl World {
    /// Creates a world without faults, with the default timing.
    pub fn new(seed: u64) -> World {
        World::with_config(seed, WorldConfig::default())
    }

    /// Creates a world without faults, with the timing and sizes of `config`.
    pub fn with_config(seed: u64, config: WorldConfig) -> World {
        World { state: Rc::new(RefCell::new(WorldState::new(seed, config))) }
    }

    pub(crate) fn with_state<T>(&self, f: impl FnOnce(&mut WorldState) -> T) -> T {
        f(&mut self.state.borrow_mut())
    }

    /// Returns the world's seed.
    pub fn seed(&self) -> u64 {
        self.with_state(|state| state.seed)
    }

    /// Returns the true time, which is the global simulation time, in nanoseconds.
    pub fn now(&self) -> u64 {
        self.with_state(|state| state.now)
    }

    // Nodes.

    /// Whether the node's process is running.
    pub fn is_up(&self, id: u64) -> bool {
        self.with_state(|state| state.nodes.get(&id).is_some_and(|node| node.process.is_some()))
    }

    /// Returns how often the node was booted.
    pub fn boot_count(&self, id: u64) -> u64 {
        self.with_state(|state| state.nodes.get(&id).map_or(0, |node| node.boot_count))
    }

    /// Whether the node was booted before and is down now.
    pub fn is_crashed(&self, id: u64) -> bool {
        self.with_state(|state| {
            state.nodes.get(&id).is_some_and(|node| node.process.is_none() && node.boot_count > 0)
        })
    }

    /// Simulates a power loss of the node's machine. An arbitrary part of the unsynced data survives. After a
    /// [`World::kill`], this affects the unsynced data that the killed process left behind.
    pub fn crash(&self, id: u64) {
        let power_lost = true;
        self.with_state(|state| state.end_process(id, power_lost));
    }

    /// Kills the process, while the machine keeps running. Completed writes remain, and so does an arbitrary prefix of
    /// each write in progress. A later power loss can still lose unsynced data.
    pub fn kill(&self, id: u64) {
        self.with_state(|state| {
            if state.nodes.get(&id).is_some_and(|node| node.process.is_some()) {
                let power_lost = false;
                state.end_process(id, power_lost);
            }
        });
    }

    /// Schedules a power loss at the disk-changing operation `op_number` (counted from 0) of the node's current
    /// process, or of its next process if the node is down. Writes, fsyncs, file creations, renames, removals,
    /// directory creations and directory fsyncs are counted, in order of submission. [`SimEvent::Down`] reports the
    /// crash.
    pub fn crash_at(&self, id: u64, op_number: u64, crash_point: CrashPoint) {
        self.with_state(|state| state.node_mut(id).crash_at = Some((op_number, crash_point)));
    }

    /// Returns the number of disk-changing operations of the node's current process, or of its last process if the node
    /// is down. These are the operations that [`World::crash_at`] and [`World::fail_at`] can target.
    pub fn disk_ops(&self, id: u64) -> u64 {
        self.with_state(|state| {
            state.nodes.get(&id).map_or(0, |node| {
                node.process.as_ref().map_or(node.disk_ops_last, |process| process.disk_ops)
            })
        })
    }

    // Ticks and time.

    /// Runs the world up to the next event for the driver. Returns `None` if nothing will ever happen again.
    pub fn step(&self) -> Option<SimEvent> {
        self.with_state(|state| state.step(u64::MAX))
    }

    /// Like `step`, but stops at true time `limit_ns`. Returns `None` when that time is reached.
    pub fn step_until(&self, limit_ns: u64) -> Option<SimEvent> {
        self.with_state(|state| state.step(limit_ns))
    }

    /// Schedules the node's next tick for `deadline` on its own clock. The node ticks earlier if an operation
    /// completes. Each tick clears the deadline.
    pub fn sleep_until(&self, id: u64, deadline: Option<Monotonic>) {
        self.with_state(|state| {
            if let Some(node) = state.nodes.get_mut(&id) {
                node.deadline = deadline.map(|d| node.clock.true_time(d));
            }
        });
    }

    /// Schedules a tick of the node immediately, as a wake-up by another thread would.
    pub fn wake(&self, id: u64) {
        self.with_state(|state| {
            let now = state.now;
            if let Some(node) = state.nodes.get_mut(&id) {
                node.deadline = Some(now);
                node.tick_pending = false;
            }
        });
    }

    /// Schedules [`SimEvent::Alarm`] for true time `at_ns`, or immediately if that time has passed.
    pub fn set_alarm(&self, at_ns: u64, tag: u64) {
        self.with_state(|state| state.schedule_world_event(at_ns, WorldEvent::Alarm { tag }));
    }

    /// Reads the node's clocks.
    pub fn clock(&self, id: u64) -> Clock {
        self.with_state(|state| state.clock(id))
    }

    /// Pauses the node's process, so that it gets no tick for `duration`. Its disk, clock and kernel keep running.
    pub fn pause(&self, id: u64, duration: Duration) {
        self.with_state(|state| state.pause(id, duration));
    }

    /// Ends the node's pause.
    pub fn resume(&self, id: u64) {
        self.with_state(|state| state.node_mut(id).paused_until = 0);
    }

    /// Makes the node's clocks gain `ppm` parts per million from now on.
    pub fn set_drift(&self, id: u64, ppm: i64) {
        self.with_state(|state| {
            let now = state.node_now(id);
            state.node_mut(id).clock.set_drift(now, ppm);
            state.fault_counts.add(fault::DRIFT, 1);
        });
    }

    /// Moves the node's wall clock by `ms` milliseconds.
    pub fn jump_wall_clock(&self, id: u64, ms: i64) {
        self.with_state(|state| state.jump_wall_clock(id, ms));
    }

    // Network.

    /// Returns the address at which other nodes reach this node. On every node, 127.0.0.1 refers to that node itself.
    pub fn address(&self, id: u64, port: u16) -> SocketAddr {
        SocketAddr::new(ip(id), port)
    }

    /// Makes a host name resolve to this node. With `None`, lookups of the name fail.
    pub fn set_host_name(&self, host_name: &str, node: Option<u64>) {
        self.with_state(|state| match node {
            Some(node) => _ = state.host_names.insert(host_name.to_owned(), node),
            None => _ = state.host_names.remove(host_name),
        });
    }

    /// Declares that connections among `nodes` carry frames, whose boundaries `frame_length` finds. Entire frames are
    /// then dropped and duplicated at the rates of the fault plan.
    pub fn set_framing(&self, nodes: &[u64], frame_length: FrameLength) {
        self.with_state(|state| {
            state.frame_length = Some(frame_length);
            state.framed_nodes = nodes.iter().copied().collect();
        });
    }

    /// Exempts the frames that `is_protected` selects from being dropped. They are still lost if their connection
    /// breaks.
    pub fn protect_frames(&self, is_protected: fn(&[u8]) -> bool) {
        self.with_state(|state| state.is_frame_protected = is_protected);
    }

    /// Gives the link between two nodes a round-trip time, a bandwidth and packet loss, in both directions. This also
    /// applies to the connections that exist already.
    pub fn shape_link(&self, first_node: u64, second_node: u64, shape: LinkShape) {
        self.with_state(|state| state.shaping.set_link(first_node, second_node, shape));
    }

    /// Limits a node's network card to `bandwidth` in each direction. All its connections to other nodes share it.
    pub fn shape_card(&self, id: u64, bandwidth: Bandwidth) {
        self.with_state(|state| state.shaping.set_card(id, bandwidth));
    }

    /// Removes the shapes of all links and cards. Packets that are on their way keep their times of arrival.
    pub fn clear_shapes(&self) {
        self.with_state(|state| state.shaping = Shaping::default());
    }

    /// Blocks the link from `from` to `to`. Streams stall, and attempts to connect time out.
    pub fn partition_one_way(&self, from: u64, to: u64) {
        self.with_state(|state| {
            state.block(from, to);
            state.fault_counts.add(fault::ONE_WAY, 1);
        });
    }

    /// Blocks both directions between two nodes.
    pub fn partition(&self, first_node: u64, second_node: u64) {
        self.with_state(|state| {
            state.block(first_node, second_node);
            state.block(second_node, first_node);
            state.fault_counts.add(fault::PARTITION, 1);
        });
    }

    /// Blocks all links between a node and the other existing nodes.
    pub fn isolate(&self, id: u64) {
        self.with_state(|state| {
            let others: Vec<u64> = state.nodes.keys().copied().filter(|other| *other != id).collect();
            for other in others {
                state.block(id, other);
                state.block(other, id);
            }
            state.fault_counts.add(fault::PARTITION, 1);
        });
    }

    /// Restores both directions between two nodes. Each connection, at random, either delivers its stalled data or
    /// breaks.
    pub fn heal(&self, first_node: u64, second_node: u64) {
        self.with_state(|state| {
            state.unblock(first_node, second_node);
            state.unblock(second_node, first_node);
        });
    }

    /// Restores every link.
    pub fn heal_all(&self) {
        self.with_state(WorldState::heal_all);
    }

    /// Breaks every connection between two nodes. Data in transit is lost.
    pub fn break_connections(&self, first_node: u64, second_node: u64) {
        self.with_state(|state| state.break_between(first_node, second_node));
    }

    // Faults.

    /// Replaces the fault plan, which configures all random faults.
    pub fn set_plan(&self, plan: FaultPlan) {
        self.with_state(|state| {
            state.plan = plan;
            let ids: Vec<u64> = state.nodes.keys().copied().collect();
            for id in ids {
                let disk = if state.plan.nodes.contains(&id) { state.plan.disk } else { DiskFaults::NONE };
                state.node_mut(id).faults = disk;
                state.draw_drift(id);
            }
            state.start_plan();
        });
    }

    /// Ends all faults: random and injected faults, partitions, pauses, and full, slow and hung disks. Nodes that are
    /// down stay down, clocks keep their drift and offset, and links keep their shapes, which are not faults.
    pub fn clear_faults(&self) {
        self.with_state(|state| {
            state.plan = FaultPlan::none();
            state.start_plan();
            for node in state.nodes.values_mut() {
                node.faults = DiskFaults::NONE;
                node.next_faults.clear();
                node.faults_at.clear();
                node.crash_at = None;
                node.paused_until = 0;
                node.flush_delay_ns = 0;
                node.disk.capacity = None;
            }
            state.heal_all();
            let ids: Vec<u64> = state.nodes.keys().copied().collect();
            ids.into_iter().for_each(|id| state.resume_disk(id));
        });
    }

    /// Sets the fault rates of one node's disk.
    pub fn set_disk_faults(&self, id: u64, faults: DiskFaults) {
        self.with_state(|state| state.node_mut(id).faults = faults);
    }

    /// Sets the fault rates of the network.
    pub fn set_net_faults(&self, faults: NetFaults) {
        self.with_state(|state| state.plan.net = faults);
    }

    /// Injects `fault` into the node's next operation that can fail in this way. Injected faults queue up, and are
    /// dropped when the process ends.
    pub fn fail_next(&self, id: u64, fault: DiskFault) {
        self.with_state(|state| state.node_mut(id).next_faults.push(fault));
    }

    /// Injects `fault` into the node's disk-changing operation `number` (counted from 0, as in [`World::crash_at`]). If
    /// that operation cannot fail in this way, it gets the default fault for its kind.
    pub fn fail_at(&self, id: u64, number: u64, fault: DiskFault) {
        self.with_state(|state| state.node_mut(id).faults_at.insert(number, fault));
    }

    /// Sets the capacity of the node's disk in bytes. `None` means unlimited.
    pub fn set_capacity(&self, id: u64, bytes: Option<u64>) {
        self.with_state(|state| state.node_mut(id).disk.capacity = bytes);
    }

    /// Returns the space that the node's file system reports.
    pub fn disk_space(&self, id: u64) -> Option<tidelog_io::Space> {
        self.with_state(|state| state.nodes.get(&id).map(|node| node.disk.space()))
    }

    /// Returns the bytes that the node's files occupy.
    pub fn disk_used(&self, id: u64) -> u64 {
        self.with_state(|state| state.nodes.get(&id).map_or(0, |node| node.disk.used()))
    }

    /// Returns the total bytes that were ever written to the node's disk.
    pub fn disk_written(&self, id: u64) -> u64 {
        self.with_state(|state| state.nodes.get(&id).map_or(0, |node| node.disk.written_bytes))
    }

    /// Returns the number of files that the node's process has open.
    pub fn open_files(&self, id: u64) -> usize {
        let count_open =
            |state: &mut crate::state::WorldState| Some(state.nodes.get(&id)?.process.as_ref()?.files.len());
        self.with_state(|state| count_open(state).unwrap_or(0))
    }

    /// Slows every operation of the node's disk by `factor`.
    pub fn slow_disk(&self, id: u64, factor: u64) {
        self.with_state(|state| state.node_mut(id).faults.slow_factor = factor);
    }

    /// Makes every fsync and durable write that the node submits from now on take `delay` longer. Zero ends this.
    pub fn slow_flushes(&self, id: u64, delay: Duration) {
        let delay_ns = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.with_state(|state| state.node_mut(id).flush_delay_ns = delay_ns);
    }

    /// Hangs the node's disk. For `duration`, no operation completes or fails, including reads.
    pub fn hang_disk(&self, id: u64, duration: Duration) {
        self.with_state(|state| {
            let until = state.now.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
            state.resume_disk(id);
            state.node_mut(id).hung_until = until;
            state.fault_counts.add(fault::HANG, 1);
            state.trace.note(state.now, id, "hang", &[until]);
        });
    }

    /// Whether the node's disk hangs or is slow now.
    pub fn is_disk_delayed(&self, id: u64) -> bool {
        self.with_state(|state| {
            let is_delayed =
                |node: &crate::node::Node| node.hung_until > state.now || node.faults.slow_factor > 1;
            state.nodes.get(&id).is_some_and(is_delayed)
        })
    }

    /// Ends the hang of the node's disk early.
    pub fn resume_disk(&self, id: u64) {
        self.with_state(|state| state.resume_disk(id));
    }

    /// Returns how often each fault has occurred, including faults with a count of zero.
    pub fn fault_counts(&self) -> BTreeMap<&'static str, u64> {
        self.with_state(|state| state.fault_counts.all())
    }

    // Direct access to disks, bypassing the node's process.

    /// Creates a directory and its ancestors durably, as if they existed before the simulation. `/data` always exists.
    pub fn make_directory(&self, id: u64, path: impl AsRef<Path>) {
        self.with_state(|state| state.node_mut(id).disk.make_durable_directory(path.as_ref()));
    }

    /// Takes a snapshot of the node's disk, which can be restored later.
    pub fn disk_image(&self, id: u64) -> DiskImage {
        self.with_state(|state| DiskImage(state.node_mut(id).disk.clone()))
    }

    /// Replaces the disk of a machine that is down with an image, like a rollback to a device snapshot. The files keep
    /// their identity, and the disk keeps its capacity.
    ///
    /// # Panics
    /// If the node's process is running.
    pub fn restore_image(&self, id: u64, image: &DiskImage) {
        self.replace_disk(id, |disk| image.0.clone().with_capacity_of(disk));
    }

    /// Replaces the disk of a machine that is down with a copy of an image. The copy has the same names and bytes, but
    /// new inodes.
    ///
    /// # Panics
    /// If the node's process is running.
    pub fn restore_image_as_copy(&self, id: u64, image: &DiskImage) {
        self.replace_disk(id, |disk| image.0.copied().with_capacity_of(disk));
    }

    /// Empties the disk of a machine that is down.
    ///
    /// # Panics
    /// If the node's process is running.
    pub fn wipe(&self, id: u64) {
        self.replace_disk(id, |disk| disk.wiped());
    }

    fn replace_disk(&self, id: u64, replacement: impl FnOnce(&crate::disk::Disk) -> crate::disk::Disk) {
        self.with_state(|state| {
            let node = state.node_mut(id);
            assert!(node.process.is_none(), "node {id} is running, so its disk cannot be replaced");
            node.disk = replacement(&node.disk);
            if let Some(record) = &mut node.fault_record {
                record.ranges.clear();
            }
        });
    }

    /// Sets whether the node's file system records birth times of files.
    pub fn set_birth_times(&self, id: u64, enabled: bool) {
        self.with_state(|state| state.node_mut(id).disk.has_birth_times = enabled);
    }

    /// Returns the path and size of every file of a node.
    pub fn files(&self, id: u64) -> Vec<(String, u64)> {
        self.with_state(|state| {
            let disk = &state.node_mut(id).disk;
            let size = |inode: Inode| disk.file(inode).map_or(0, crate::file::File::size);
            disk.files().into_iter().map(|(path, inode)| (path, size(inode))).collect()
        })
    }

    /// Returns a file's contents as a reader sees them now, except for unreadable parts.
    pub fn read_raw(&self, id: u64, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        self.with_state(|state| {
            let disk = &state.node_mut(id).disk;
            let (inode, bytes) = disk.open(path.as_ref()).ok()?;
            let mut out = vec![0; usize::try_from(bytes).ok()?];
            for (page, chunk) in out.chunks_mut(PAGE_BYTES).enumerate() {
                let _ = disk.file(inode)?.read((page * PAGE_BYTES) as u64, chunk);
            }
            Some(out)
        })
    }

    /// Applies `f` to a file, and records that it has corrupted `bytes`. Returns false if the file does not exist.
    fn tamper_with_file(
        &self,
        id: u64,
        path: &Path,
        bytes: Range<u64>,
        f: impl FnOnce(&mut crate::file::File),
    ) -> bool {
        self.with_state(|state| {
            state.fault_counts.add(fault::CORRUPTION, 1);
            let node = state.node_mut(id);
            let Ok((inode, _)) = node.disk.open(path) else { return false };
            node.record_faulty(path, bytes);
            node.disk.file_mut(inode).map(f).is_some()
        })
    }

    /// Overwrites bytes durably, without the process noticing. Returns false if the file does not exist.
    pub fn write_raw(&self, id: u64, path: impl AsRef<Path>, offset: u64, bytes: &[u8]) -> bool {
        let range = offset..offset + bytes.len() as u64;
        self.tamper_with_file(id, path.as_ref(), range, |file| file.write_raw(offset, bytes))
    }

    /// Durably flips one bit of the byte at `offset`. Returns false if the file does not exist.
    pub fn flip_bit(&self, id: u64, path: impl AsRef<Path>, offset: u64) -> bool {
        self.tamper_with_file(id, path.as_ref(), offset..offset + 1, |file| file.flip_bit(offset))
    }

    /// Makes reads of the pages that contain these bytes fail, until the pages are written again. Returns false if the
    /// file does not exist.
    pub fn make_unreadable(&self, id: u64, path: impl AsRef<Path>, offset: u64, len: u64) -> bool {
        self.tamper_with_file(id, path.as_ref(), offset..offset.saturating_add(len), |file| {
            file.make_unreadable(offset, len)
        })
    }

    /// Sets the operations that are permitted on a file. Returns false if the file does not exist.
    pub fn set_access(&self, id: u64, path: impl AsRef<Path>, access: crate::FileAccess) -> bool {
        self.tamper_with_file(id, path.as_ref(), ENTIRE_FILE, |file| file.access = access)
    }

    /// Durably removes a file. Returns false if the file does not exist. A process that has the file open can still use
    /// it.
    pub fn remove(&self, id: u64, path: impl AsRef<Path>) -> bool {
        let path = path.as_ref();
        self.with_state(|state| {
            state.fault_counts.add(fault::CORRUPTION, 1);
            let node = state.node_mut(id);
            node.record_faulty(path, ENTIRE_FILE);
            let parent = path.parent().unwrap_or(path);
            node.disk.remove(path).and_then(|()| node.disk.sync_directory(parent, u64::MAX)).is_ok()
        })
    }

    /// Truncates a file durably. Returns false if the file does not exist.
    pub fn truncate(&self, id: u64, path: impl AsRef<Path>, bytes: u64) -> bool {
        self.tamper_with_file(id, path.as_ref(), bytes..u64::MAX, |file| file.truncate(bytes))
    }

    /// Returns the contents of a file that would be certain to survive a power loss now, with [`crate::UNCERTAIN`] in
    /// all other sectors. Returns `None` if the file does not exist, or if its directory entry may be lost.
    pub fn durable_contents(&self, id: u64, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        self.durable_range(id, path, 0, usize::MAX)
    }

    /// Like `durable_contents`, for a range of the file. The result stops at the file's durable size.
    pub fn durable_range(&self, id: u64, path: impl AsRef<Path>, offset: u64, len: usize) -> Option<Vec<u8>> {
        self.with_state(|state| {
            let file = state.node_mut(id).disk.durable_lookup(path.as_ref())?;
            let remaining = usize::try_from(file.durable_size().saturating_sub(offset)).ok()?;
            Some(file.durable_bytes(offset, len.min(remaining)))
        })
    }

    /// Starts collecting the ranges that become durable, for [`World::take_durable`].
    pub fn watch_durable(&self, id: u64) {
        self.with_state(|state| {
            state.node_mut(id).durable_log.get_or_insert_default();
        });
    }

    /// Returns the ranges that became durable since the last call, in order. Unlinked files are left out. So are pages
    /// that a later write has begun to change; those pages are reported when that write is durable.
    pub fn take_durable(&self, id: u64) -> Vec<DurableRange> {
        self.with_state(|state| {
            let node = state.node_mut(id);
            let Some(log) = node.durable_log.as_mut().map(std::mem::take) else { return Vec::new() };
            if log.is_empty() {
                return Vec::new();
            }
            let to_durable_range = |(inode, pages): (Inode, PageRange)| {
                let path = node.disk.path_of(inode)?;
                let len = usize::try_from(pages.count).ok()? * PAGE_BYTES;
                Some(DurableRange { path, offset: pages.first * PAGE_BYTES as u64, len })
            };
            log.into_iter().filter_map(to_durable_range).collect()
        })
    }

    /// Starts recording what the faults of the node's disk touch, for [`World::take_faulty_ranges`] and
    /// [`World::disk_failures`].
    pub fn watch_faults(&self, id: u64) {
        self.with_state(|state| {
            state.node_mut(id).fault_record.get_or_insert_default();
        });
    }

    /// Returns the ranges of the current disk that were corrupted or could not be read since the last call.
    pub fn take_faulty_ranges(&self, id: u64) -> Vec<FaultyRange> {
        self.with_state(|state| {
            let record = state.node_mut(id).fault_record.as_mut();
            record.map(|record| std::mem::take(&mut record.ranges)).unwrap_or_default()
        })
    }

    /// Returns the distinct errors that the disk has returned to the node's latest process, which may have ended.
    pub fn disk_failures(&self, id: u64) -> Vec<DiskFailure> {
        self.with_state(|state| {
            state.node_mut(id).fault_record.as_ref().map(|record| record.failures.clone()).unwrap_or_default()
        })
    }

    /// Starts collecting the shapes of completed writes, for [`World::take_writes`].
    pub fn watch_writes(&self, id: u64) {
        self.with_state(|state| {
            state.node_mut(id).write_log.get_or_insert_default();
        });
    }

    /// Returns the writes that completed since the last call, in order of completion.
    pub fn take_writes(&self, id: u64) -> Vec<WriteShape> {
        self.with_state(|state| state.node_mut(id).write_log.as_mut().map(std::mem::take).unwrap_or_default())
    }

    // The trace.

    /// Returns a hash of everything that has happened so far. Two runs with the same hash behaved identically.
    pub fn trace_hash(&self) -> u64 {
        self.with_state(|state| state.trace.hash())
    }

    /// Returns the number of events so far.
    pub fn event_count(&self) -> u64 {
        self.with_state(|state| state.trace.events())
    }

    /// Adds an event of the driver to the trace. Both `label` and `values` go into the trace hash.
    pub fn note(&self, node: u64, label: &str, values: &[u64]) {
        self.with_state(|state| state.trace.note(state.now, node, label, values));
    }

    /// Retains the last `lines` events of the trace as text. The default is 0.
    pub fn retain_trace_lines(&self, lines: usize) {
        self.with_state(|state| state.trace.retain_lines(lines));
    }

    /// Returns the events that were retained as text.
    pub fn trace_lines(&self) -> Vec<String> {
        self.with_state(|state| state.trace.lines())
    }
}
