//! Executes operations on a node's disk: draws their random durations and faults, and applies their effects.
//!
//! Every change to a disk gets a sequence number, and an fsync covers the changes up to `up_to_seq`, the number at its
//! submission. `subject` is the path that an operation's error messages name, and `at` is the simulation's global time
//! in nanoseconds.

use crate::completion::{cancelled_completion, failed_completion};
use crate::disk::DiskError;
use crate::fault::{self, DiskFault};
use crate::fault_record::DiskFailure;
use crate::file::{ALL_SECTORS, FileAccess, SyncFailure, total_len};
use crate::node::{DiskOp, DiskRequest, InFlight, Node, OpenFile};
use crate::page::SECTOR_BYTES;
use crate::random::Random;
use crate::state::WorldState;
use bytes::Bytes;
use tidelog_io::{Completion, FileId, IoErrorKind, IoTag, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;

const DEVICE_ERROR: DiskError = DiskError::new(IoErrorKind::Device, "input/output error");

/// Whether `fault` can occur in an operation of this kind.
fn applies_to(fault: DiskFault, request: &DiskRequest) -> bool {
    match fault {
        DiskFault::WriteError | DiskFault::ShortWrite | DiskFault::Misdirected => {
            matches!(request, DiskRequest::Write { .. })
        }
        DiskFault::NoSpace => {
            matches!(
                request,
                DiskRequest::Write { .. }
                    | DiskRequest::Allocate { .. }
                    | DiskRequest::Open { mode: OpenMode::Create, .. }
            )
        }
        DiskFault::SyncError => {
            matches!(request, DiskRequest::Sync { .. } | DiskRequest::Write { durable: true, .. })
        }
        DiskFault::ReadError => matches!(request, DiskRequest::Read { .. }),
        DiskFault::NameError => {
            request.changes_disk() && !matches!(request, DiskRequest::Write { .. } | DiskRequest::Sync { .. })
        }
        DiskFault::Stall(_) => true,
    }
}

/// Returns the fault that replaces an injected fault which cannot occur in this kind of operation.
const fn default_fault(request: &DiskRequest) -> DiskFault {
    match request {
        DiskRequest::Write { .. } => DiskFault::WriteError,
        DiskRequest::Sync { .. } => DiskFault::SyncError,
        DiskRequest::Read { .. } => DiskFault::ReadError,
        _ => DiskFault::NameError,
    }
}

/// Chooses the fault of an operation, if any. Explicitly injected faults take precedence over random ones.
fn draw_fault(node: &mut Node, op: &DiskOp, random: &mut Random) -> Option<DiskFault> {
    if let Some(fault) = op.number.and_then(|op_number| node.faults_at.remove(&op_number)) {
        return Some(if applies_to(fault, &op.request) { fault } else { default_fault(&op.request) });
    }
    let is_applicable = |f: &DiskFault| !matches!(f, DiskFault::Stall(_)) && applies_to(*f, &op.request);
    if let Some(i) = node.next_faults.iter().position(is_applicable) {
        return Some(node.next_faults.remove(i));
    }
    let rates = [
        (DiskFault::WriteError, node.faults.write_error),
        (DiskFault::ShortWrite, node.faults.short_write),
        (DiskFault::SyncError, node.faults.sync_error),
        (DiskFault::ReadError, node.faults.read_error),
        (DiskFault::NoSpace, node.faults.no_space),
        (DiskFault::NameError, node.faults.name_error),
    ];
    rates
        .into_iter()
        .find(|(fault, rate)| applies_to(*fault, &op.request) && random.chance(*rate))
        .map(|(fault, _)| fault)
}

/// The first `bytes` bytes of `data`.
fn prefix(data: &[Bytes], mut bytes: usize) -> Vec<Bytes> {
    let mut buffers = Vec::new();
    for buffer in data {
        let take_bytes = buffer.len().min(bytes);
        if take_bytes > 0 {
            buffers.push(buffer.slice(..take_bytes));
        }
        bytes -= take_bytes;
    }
    buffers
}

impl WorldState {
    /// Converts a disk operation into a `DiskRequest` and the path for error messages, or returns its immediate
    /// failure.
    pub(crate) fn build_disk_request(
        &mut self,
        node_id: u64,
        tag: IoTag,
        op: Op,
    ) -> Result<(String, DiskRequest), Completion> {
        let Some(node) = self.nodes.get_mut(&node_id) else {
            return Err(cancelled_completion(tag, "no such node"));
        };
        let up_to_seq = node.disk.seq();
        let files = node.process.as_ref().map(|process| &process.files);
        let open_file = |file: FileId, operation: &'static str| -> Result<OpenFile, Completion> {
            let found = files.and_then(|files| files.get(&file)).cloned();
            found.ok_or_else(|| failed_completion(tag, IoErrorKind::Other, operation, "", "no such file"))
        };
        let misuse = |operation, subject: &str, message| {
            Err(failed_completion(tag, IoErrorKind::Other, operation, subject, message))
        };
        let display = |path: &std::path::Path| path.display().to_string();
        let unaligned_message = "offset, length or memory is not a multiple of a page, or too many pieces";
        let durable = matches!(op, Op::WriteDurable { .. });
        Ok(match op {
            Op::Write { file, offset, data } | Op::WriteDurable { file, offset, data } => {
                let OpenFile { inode, path, writable } = open_file(file, "write")?;
                if !crate::disk::is_aligned(offset, &data) {
                    return misuse("write", &path, unaligned_message);
                }
                if !writable {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Denied,
                        "write",
                        &path,
                        "opened for reading",
                    ));
                }
                (path, DiskRequest::Write { inode, offset, data, durable })
            }
            Op::Sync { file } => {
                let OpenFile { inode, path, .. } = open_file(file, "sync")?;
                (path, DiskRequest::Sync { inode, up_to_seq })
            }
            Op::Allocate { file, bytes, zeroed } => {
                let OpenFile { inode, path, writable } = open_file(file, "allocate")?;
                if !writable {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Denied,
                        "allocate",
                        &path,
                        "opened for reading",
                    ));
                }
                // The model has no extents, so a success would not differ from an ordinary allocation.
                if zeroed {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Unsupported,
                        "allocate",
                        &path,
                        "not supported",
                    ));
                }
                (path, DiskRequest::Allocate { inode, bytes })
            }
            Op::Read { file, offset, buffer } => {
                let OpenFile { inode, path, .. } = open_file(file, "read")?;
                let page = tidelog_types::limits::PAGE_BYTES;
                if !offset.is_multiple_of(page as u64)
                    || buffer.is_empty()
                    || !buffer.len().is_multiple_of(page)
                {
                    return misuse("read", &path, unaligned_message);
                }
                (path, DiskRequest::Read { inode, offset, buffer })
            }
            Op::Open { path, mode } => (display(&path), DiskRequest::Open { path, mode }),
            Op::Identify { file } => {
                let OpenFile { inode, path, .. } = open_file(file, "locate")?;
                (path, DiskRequest::Locate { inode })
            }
            Op::Rename { from, to } => (display(&from), DiskRequest::Rename { from, to }),
            Op::Remove { path } => (display(&path), DiskRequest::Remove { path }),
            Op::CreateDir { path } => (display(&path), DiskRequest::CreateDir { path }),
            Op::SyncDir { path } => (display(&path), DiskRequest::SyncDir { path, up_to_seq }),
            Op::List { path } => (display(&path), DiskRequest::List { path }),
            Op::Space { path } => (display(&path), DiskRequest::Space { path }),
            _ => return misuse("submit", "", "not an operation on the disk"),
        })
    }

    /// Starts an operation, which takes effect when it completes after a random latency.
    pub(crate) fn start_disk_op(
        &mut self,
        at: u64,
        node_id: u64,
        tag: IoTag,
        subject: String,
        request: DiskRequest,
    ) {
        let latency_ns = self.draw_disk_latency(node_id, &request);
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        if let DiskRequest::Write { inode, offset, .. } = request {
            node.record_overwrite(inode, offset, request.bytes());
        }
        let Some(process) = &mut node.process else { return };
        // Operations that change the disk are numbered, so that a test can inject a fault or a crash at a chosen one.
        let number = request.changes_disk().then(|| {
            process.disk_ops += 1;
            process.disk_ops - 1
        });
        self.add_in_flight(
            node_id,
            at + latency_ns,
            InFlight::Disk(DiskOp { tag, number, subject, request }),
        );
    }

    /// Resumes a hung disk. Its operations were postponed to the end of the hang, so the node's events at that time are
    /// moved to the present.
    pub(crate) fn resume_disk(&mut self, node_id: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let hung_until = std::mem::take(&mut node.hung_until);
        if hung_until <= now {
            return;
        }
        let hung_event_keys: Vec<(u64, u64)> =
            node.queue.range((hung_until, 0)..=(hung_until, u64::MAX)).map(|(key, _)| *key).collect();
        for key in hung_event_keys {
            if let Some(event) = self.nodes.get_mut(&node_id).and_then(|node| node.queue.remove(&key)) {
                self.schedule(node_id, now, event);
            }
        }
        self.trace.note(now, node_id, "thaw", &[]);
    }

    /// Draws the duration of an operation, in nanoseconds.
    pub(crate) fn draw_disk_latency(&mut self, node_id: u64, request: &DiskRequest) -> u64 {
        let WorldState { config, nodes, random, fault_counts, .. } = self;
        let Some(node) = nodes.get_mut(&node_id) else { return 0 };
        let base_ns = match request {
            DiskRequest::Read { .. } => random.between(config.read_ns),
            DiskRequest::Write { durable: false, .. } => random.between(config.write_ns),
            DiskRequest::Write { durable: true, .. } => {
                random.between(config.write_ns) + random.between(config.sync_ns)
            }
            DiskRequest::Sync { .. } | DiskRequest::SyncDir { .. } => random.between(config.sync_ns),
            _ => random.between(config.metadata_ns),
        };
        let mut latency_ns =
            (base_ns + request.bytes() / config.disk_bytes_per_us * 1_000) * node.faults.slow_factor.max(1);
        if node.faults.slow_factor > 1 {
            fault_counts.add(fault::SLOW_DISK, 1);
        }
        if node.flush_delay_ns > 0 && request.flushes() {
            latency_ns += node.flush_delay_ns;
            fault_counts.add(fault::SLOW_FLUSH, 1);
        }
        if random.chance(node.faults.stall) {
            latency_ns += random.between(node.faults.stall_ns);
            fault_counts.add(fault::STALL, 1);
        }
        if let Some(i) = node.next_faults.iter().position(|f| matches!(f, DiskFault::Stall(_)))
            && let DiskFault::Stall(ns) = node.next_faults.remove(i)
        {
            latency_ns += ns;
            fault_counts.add(fault::STALL, 1);
        }
        latency_ns
    }

    /// Applies the effect of an operation and queues its completion.
    pub(crate) fn complete_disk_op(&mut self, at: u64, node_id: u64, op: DiskOp) {
        let WorldState { nodes, random, .. } = self;
        let Some(node) = nodes.get_mut(&node_id) else { return };
        let fault = draw_fault(node, &op, random);
        let DiskOp { tag, number, subject, request } = op;
        let operation = request.name();
        // The `Debug` name of the fault is part of the trace hash.
        if let Some(fault) = fault {
            let fault_hash = crc32c::crc32c(format!("{fault:?}").as_bytes());
            self.trace.note(at, node_id, "disk fault", &[number.unwrap_or(u64::MAX), u64::from(fault_hash)]);
        }
        let bytes_to_read = request.bytes_to_read();
        let result = self.apply_disk_op(node_id, fault, &subject, request);
        let completion = match result {
            Ok(output) => Completion { tag, result: Ok(output) },
            Err(error) => failed_completion(tag, error.kind, operation, &subject, error.message),
        };
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        if let (Some(record), Err(error)) = (&mut node.fault_record, &completion.result) {
            record.add_failure(
                DiskFailure { error: error.clone(), is_transient: fault.is_some() },
                bytes_to_read,
            );
        }
        if let Some(process) = &mut node.process {
            process.ready.push_back(completion);
        }
    }

    fn apply_disk_op(
        &mut self,
        node_id: u64,
        fault: Option<DiskFault>,
        subject: &str,
        request: DiskRequest,
    ) -> Result<Output, DiskError> {
        if fault == Some(DiskFault::NameError) {
            self.fault_counts.add(fault::NAME_ERROR, 1);
            // The operation may have taken effect. The caller cannot know.
            if self.random.coin() && !matches!(request, DiskRequest::SyncDir { .. }) {
                let _ = self.apply_disk_op(node_id, None, subject, request);
            }
            return Err(DEVICE_ERROR);
        }
        let WorldState { nodes, random, fault_counts, .. } = self;
        let node = nodes.get_mut(&node_id).ok_or(DEVICE_ERROR)?;
        if is_denied(node, &request) {
            return Err(DiskError::new(IoErrorKind::Denied, "permission denied"));
        }
        match request {
            DiskRequest::Write { inode, offset, data, durable } => {
                self.apply_write(node_id, fault, inode, offset, &data, durable)
            }
            DiskRequest::Sync { inode, up_to_seq } => {
                if fault == Some(DiskFault::SyncError) {
                    fail_sync(node, inode, up_to_seq, random, fault_counts);
                    return Err(DEVICE_ERROR);
                }
                let ranges = node.disk.file_mut(inode).map(|file| file.sync(up_to_seq)).unwrap_or_default();
                node.record_durable(inode, ranges);
                Ok(Output::Done)
            }
            DiskRequest::Allocate { inode, bytes } => {
                if fault != Some(DiskFault::NoSpace) && node.disk.allocate(inode, bytes).is_ok() {
                    return Ok(Output::Done);
                }
                // A failed allocation may still have reserved a part of the space.
                let _ = node.disk.allocate(inode, self.random.below(bytes / PAGE + 1) / 2 * PAGE);
                self.fault_counts.add(fault::NO_SPACE, 1);
                Err(DiskError::NO_SPACE)
            }
            DiskRequest::Read { inode, offset, mut buffer } => {
                let bytes = node.disk.file(inode).and_then(|file| file.read(offset, &mut buffer));
                let Some(bytes) = bytes.filter(|_| fault != Some(DiskFault::ReadError)) else {
                    fault_counts.add(fault::READ_ERROR, 1);
                    return Err(DEVICE_ERROR);
                };
                race_with_writes(node, inode, offset, &mut buffer[..bytes], random);
                Ok(Output::Read { buffer, bytes })
            }
            DiskRequest::Locate { inode } => {
                node.disk.check_linked(inode)?;
                Ok(Output::Identity(node.disk.identity(inode)))
            }
            DiskRequest::Open { path, mode } => {
                self.next_handle += 1;
                let file = FileId(self.next_handle);
                let (inode, bytes) = if mode == OpenMode::Create {
                    if fault == Some(DiskFault::NoSpace) {
                        self.fault_counts.add(fault::NO_SPACE, 1);
                        return Err(DiskError::NO_SPACE);
                    }
                    (node.disk.create(&path)?, 0)
                } else {
                    node.disk.open(&path)?
                };
                let writable = mode != OpenMode::Read;
                let path = subject.to_owned();
                if let Some(process) = &mut node.process {
                    process.files.insert(file, OpenFile { inode, path, writable });
                }
                Ok(Output::Opened { file, bytes })
            }
            directory_request => apply_directory_op(node, directory_request),
        }
    }

    fn apply_write(
        &mut self,
        node_id: u64,
        fault: Option<DiskFault>,
        inode: u64,
        offset: u64,
        data: &[Bytes],
        durable: bool,
    ) -> Result<Output, DiskError> {
        let WorldState { nodes, random, fault_counts, .. } = self;
        let Some(node) = nodes.get_mut(&node_id) else { return Err(DEVICE_ERROR) };
        let bytes = total_len(data);
        match fault {
            // A random subset of the sectors is written, and a later fsync may be unable to make them durable.
            Some(DiskFault::WriteError) => {
                fault_counts.add(fault::WRITE_ERROR, 1);
                let unsyncable = random.coin();
                node.disk.write(inode, offset, data, unsyncable, |_| random.bits() as u8);
                return Err(DEVICE_ERROR);
            }
            Some(DiskFault::ShortWrite) => {
                fault_counts.add(fault::SHORT_WRITE, 1);
                let pages = random.below(bytes / PAGE);
                let written_data = prefix(data, usize::try_from(pages * PAGE).unwrap_or(0));
                node.disk.write(inode, offset, &written_data, false, |_| ALL_SECTORS);
                return Err(DiskError::new(IoErrorKind::ShortWrite, "fewer bytes written than asked"));
            }
            // The write half of a durable write succeeds, and its fsync fails.
            Some(DiskFault::SyncError) => {
                node.disk.write(inode, offset, data, false, |_| ALL_SECTORS);
                let up_to_seq = node.disk.seq();
                fail_sync(node, inode, up_to_seq, random, fault_counts);
                return Err(DEVICE_ERROR);
            }
            _ => {}
        }
        if fault == Some(DiskFault::NoSpace) && random.coin() {
            // A part of the data was written before the space ran out.
            node.disk.write(inode, offset, data, false, |_| random.bits() as u8);
        }
        if fault == Some(DiskFault::NoSpace) || !node.disk.has_room(inode, offset + bytes) {
            fault_counts.add(fault::NO_SPACE, 1);
            return Err(DiskError::NO_SPACE);
        }
        let mut offset = offset;
        if fault == Some(DiskFault::Misdirected) {
            fault_counts.add(fault::MISDIRECTED, 1);
            let pages = node.disk.file(inode).map_or(0, |file| file.size() / PAGE);
            offset = random.below(pages.saturating_sub(bytes / PAGE) + 1) * PAGE;
        }
        if durable {
            let ranges = node.disk.write_durable(inode, offset, data);
            node.record_durable(inode, ranges);
        } else {
            node.disk.write(inode, offset, data, false, |_| ALL_SECTORS);
        }
        Ok(Output::Done)
    }
}

/// Applies an operation that reads or changes directories, and needs no open file.
fn apply_directory_op(node: &mut Node, request: DiskRequest) -> Result<Output, DiskError> {
    match request {
        DiskRequest::Rename { from, to } => {
            node.disk.rename(&from, &to)?;
            // Later errors on an open file must name its new path.
            let from = from.display().to_string();
            let to = to.display().to_string();
            let open_files = node.process.iter_mut().flat_map(|process| process.files.values_mut());
            open_files.filter(|file| file.path == from).for_each(|file| file.path.clone_from(&to));
        }
        DiskRequest::Remove { path } => node.disk.remove(&path)?,
        DiskRequest::CreateDir { path } => node.disk.create_directory(&path)?,
        DiskRequest::SyncDir { path, up_to_seq } => {
            node.disk.sync_directory(&path, up_to_seq)?;
        }
        DiskRequest::Space { path } => {
            node.disk.lookup(&path)?;
            return Ok(Output::Space(node.disk.space()));
        }
        DiskRequest::List { path } => return Ok(Output::Names(node.disk.list(&path)?)),
        _ => {}
    }
    if let Some(process) = &node.process {
        node.disk.free_unreachable(&process.open_inodes());
    }
    Ok(Output::Done)
}

/// Whether the [`FileAccess`] of a file forbids the operation.
fn is_denied(node: &Node, request: &DiskRequest) -> bool {
    let has_access = |path: &std::path::Path, access| {
        node.disk
            .lookup(path)
            .is_ok_and(|inode| node.disk.file(inode).is_some_and(|file| file.access == access))
    };
    match request {
        DiskRequest::Open { path, mode } => {
            has_access(path, FileAccess::NoOpen)
                || *mode != OpenMode::Read && has_access(path, FileAccess::Immutable)
        }
        DiskRequest::Rename { from, to } => {
            has_access(from, FileAccess::Immutable) || has_access(to, FileAccess::Immutable)
        }
        DiskRequest::Remove { path } => has_access(path, FileAccess::Immutable),
        _ => false,
    }
}

/// Applies one of the three possible outcomes of a failed fsync, chosen at random.
fn fail_sync(
    node: &mut Node,
    inode: u64,
    up_to_seq: u64,
    random: &mut Random,
    fault_counts: &mut fault::FaultCounts,
) {
    let choices = [
        (SyncFailure::Retryable, fault::SYNC_RETRYABLE),
        (SyncFailure::Unsyncable, fault::SYNC_UNSYNCABLE),
        (SyncFailure::Dropped, fault::SYNC_DROPPED),
    ];
    let (failure, name) = *random.pick(&choices).unwrap_or(&choices[0]);
    fault_counts.add(name, 1);
    if let Some(file) = node.disk.file_mut(inode) {
        file.on_sync_failure(up_to_seq, failure, random);
    }
}

/// Gives a read that races with writes in flight either the old or the new content of each sector.
fn race_with_writes(node: &Node, inode: u64, offset: u64, read_buffer: &mut [u8], random: &mut Random) {
    let Some(process) = &node.process else { return };
    for in_flight in process.slots.values() {
        let InFlight::Disk(DiskOp {
            request: DiskRequest::Write { inode: write_inode, offset: write_offset, data, .. },
            ..
        }) = in_flight
        else {
            continue;
        };
        if *write_inode != inode {
            continue;
        }
        let mut sector_offset = *write_offset;
        for sector in data.iter().flat_map(|buffer| buffer.chunks(SECTOR_BYTES)) {
            let target = sector_offset
                .checked_sub(offset)
                .and_then(|buffer_offset| usize::try_from(buffer_offset).ok())
                .and_then(|buffer_offset| read_buffer.get_mut(buffer_offset..buffer_offset + SECTOR_BYTES));
            if let Some(target) = target
                && random.coin()
            {
                target.copy_from_slice(sector);
            }
            sector_offset += SECTOR_BYTES as u64;
        }
    }
}

/// Applies a random part of an operation that was in progress when its process ended. A power loss leaves any sectors
/// of a write. Otherwise the kernel finishes the part that it has begun, so the write is at most cut off at its end.
pub(crate) fn apply_interrupted_op(node: &mut Node, op: &DiskOp, power_lost: bool, random: &mut Random) {
    let disk = &mut node.disk;
    match &op.request {
        DiskRequest::Write { inode, offset, data, .. } => {
            if random.coin() {
                disk.write(*inode, *offset, data, false, |_| ALL_SECTORS);
            } else if power_lost {
                disk.write(*inode, *offset, data, false, |_| random.bits() as u8);
            } else {
                let sector_bytes = SECTOR_BYTES as u64;
                let end = offset + random.below(total_len(data) / sector_bytes) * sector_bytes;
                disk.write(*inode, *offset, data, false, |page| {
                    let sectors = end.saturating_sub(page * PAGE).min(PAGE) / sector_bytes;
                    ((1u16 << sectors) - 1) as u8 // a page has eight sectors
                });
            }
        }
        // Every other operation is atomic, and has no effect in half of the cases.
        _ if random.coin() => {}
        DiskRequest::Locate { .. } => {}
        DiskRequest::Allocate { inode, bytes } => drop(disk.allocate(*inode, *bytes)),
        // Errors are ignored, because the process is gone.
        DiskRequest::Open { path, mode: OpenMode::Create } => drop(disk.create(path)),
        DiskRequest::Rename { from, to } => drop(disk.rename(from, to)),
        DiskRequest::Remove { path } => drop(disk.remove(path)),
        DiskRequest::CreateDir { path } => drop(disk.create_directory(path)),
        DiskRequest::SyncDir { path, up_to_seq } => drop(disk.sync_directory(path, *up_to_seq)),
        DiskRequest::Sync { inode, up_to_seq } => {
            if let Some(file) = disk.file_mut(*inode) {
                let ranges = file.sync(*up_to_seq);
                node.record_durable(*inode, ranges);
            }
        }
        DiskRequest::Open { .. } | DiskRequest::Read { .. } => {}
        DiskRequest::List { .. } | DiskRequest::Space { .. } => {}
    }
}
