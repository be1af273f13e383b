//! Describes a block device, and the devices that it is stacked on, from Linux's sysfs.

use super::{Storage, read};
use core::fmt;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The maximum depth to which stacked devices are followed. It is limited because a loop device's backing file can
/// appear to be on the loop device itself.
const DEPTH_MAX: usize = 8;
/// Substrings of the vendor or model of SCSI and SATA disks that a hypervisor emulates or a cloud provider attaches.
const VIRTUAL_SCSI: [&str; 6] = ["QEMU", "VMware", "VBOX", "Msft", "Google", "Virtual"];
/// Models of the network disks that cloud providers attach as NVMe devices.
const VIRTUAL_NVME: [&str; 3] = ["Amazon Elastic Block Store", "nvme_card-pd", "MSFT NVMe Accelerator"];

/// A whole block device. An attribute that the kernel does not report is `None`.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    /// The kernel's name, such as `nvme0n1`.
    pub name: String,
    /// The name of the disk partition through which the device is used.
    pub partition: Option<String>,
    /// The kind of device.
    pub kind: DeviceKind,
    /// The model name that the device reports.
    pub model: Option<String>,
    /// Whether completed writes may be lost until a flush (`write back`).
    pub volatile_cache: Option<bool>,
    /// Whether a single write can bypass the volatile cache (force unit access).
    pub fua: Option<bool>,
    /// The smallest unit that the device can address.
    pub logical_block_bytes: Option<u32>,
    /// The smallest unit that the device can write without a read-modify-write.
    pub physical_block_bytes: Option<u32>,
    /// The maximum number of requests in each of the kernel's queues for the device.
    pub queue_depth: Option<u32>,
    /// The I/O scheduler in use.
    pub scheduler: Option<String>,
    /// Whether the device has poll queues, which complete requests without interrupts.
    pub poll_queues: Option<bool>,
    /// The kernel's `rotational` flag. Virtual disks set it regardless of their hardware, so prefer `kind`.
    pub rotational: Option<bool>,
    /// The NUMA node that the device is attached to.
    pub numa_node: Option<u32>,
    /// The underlying devices: the members of a device-mapper or RAID device, or the device that holds a loop device's
    /// backing file.
    pub below: Vec<Device>,
}

/// The kinds of block devices.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceKind {
    /// A local NVMe device.
    Nvme,
    /// A solid-state disk other than NVMe.
    Ssd,
    /// A rotating disk.
    Hdd,
    /// A disk provided by a hypervisor or a cloud, whose hardware is hidden.
    Virtual,
    /// A disk that this kernel reaches over a network.
    Network,
    /// A RAM disk.
    Memory,
    /// A file that is used as a disk.
    Loop,
    /// A device of the device mapper, such as a logical volume or an encrypted disk.
    Mapper,
    /// A software RAID.
    Raid,
    /// Any other device.
    #[default]
    Unknown,
}

/// The I/O counters of a device, either since its start or over an interval. They include the I/O of other processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceCounters {
    /// Completed writes.
    pub writes: u64,
    /// The bytes of the completed writes.
    pub bytes_written: u64,
    /// The bytes of the completed reads.
    pub bytes_read: u64,
    /// Flushes of the device's cache.
    pub flushes: u64,
    /// The time during which at least one request was in flight. The kernel samples it at its timer ticks.
    pub busy_ms: u64,
}

impl DeviceCounters {
    /// Parses a `stat` file, as Linux's `Documentation/block/stat.rst` describes it.
    pub(super) fn parse(text: &str) -> Option<DeviceCounters> {
        const SECTOR_BYTES: u64 = 512; // the file's unit, whatever the device's sector size
        let column = |index: usize| text.split_whitespace().nth(index)?.parse::<u64>().ok();
        let bytes = |index| column(index)?.checked_mul(SECTOR_BYTES);
        Some(DeviceCounters {
            writes: column(4)?,
            bytes_written: bytes(6)?,
            bytes_read: bytes(2)?,
            flushes: column(15)?,
            busy_ms: column(9)?,
        })
    }

    /// Combines each counter with its counterpart in `other` using `op`.
    #[must_use]
    pub fn combine(self, other: DeviceCounters, op: fn(u64, u64) -> u64) -> DeviceCounters {
        DeviceCounters {
            writes: op(self.writes, other.writes),
            bytes_written: op(self.bytes_written, other.bytes_written),
            bytes_read: op(self.bytes_read, other.bytes_read),
            flushes: op(self.flushes, other.flushes),
            busy_ms: op(self.busy_ms, other.busy_ms),
        }
    }
}

impl Device {
    /// Describes the device or partition whose sysfs directory `link` points to. `root` contains `sys` and `proc`, and
    /// `depth` is the number of devices that are stacked on this one.
    pub(super) fn from_sysfs(root: &Path, link: &Path, depth: usize) -> Option<Device> {
        let name_of = |dir: &Path| Some(dir.file_name()?.to_string_lossy().into_owned());
        let mut dir = link.canonicalize().ok().filter(|_| depth < DEPTH_MAX)?;
        let partition = name_of(&dir).filter(|_| dir.join("partition").exists());
        if partition.is_some() {
            // A partition's directory is inside that of its device.
            dir.pop();
        }
        let read_text = |name: &str| read(&dir.join(name));
        let read_number = |name: &str| read_text(name)?.parse::<u32>().ok();
        let read_flag = |name: &str| read_number(name).map(|value| value != 0);
        // With NVMe multipath, `device` is the subsystem, which links to its controllers.
        let candidates = [dir.join("device")].into_iter().chain(entries(&dir.join("device")));
        let controller = candidates
            .filter(|path| path.join("transport").is_file())
            .find_map(|path| path.canonicalize().ok());
        let mut device = Device {
            name: name_of(&dir)?,
            partition,
            kind: DeviceKind::Unknown,
            model: read_text("device/model"),
            volatile_cache: read_text("queue/write_cache").map(|mode| mode == "write back"),
            fua: read_flag("queue/fua"),
            logical_block_bytes: read_number("queue/logical_block_size"),
            physical_block_bytes: read_number("queue/physical_block_size"),
            queue_depth: read_number("queue/nr_requests"),
            // The scheduler in use is in brackets (`none [mq-deadline] kyber`), unless the file says only `none`.
            scheduler: read_text("queue/scheduler")
                .map(|schedulers| schedulers.split(['[', ']']).nth(1).unwrap_or(&schedulers).into()),
            poll_queues: read_flag("queue/io_poll"),
            rotational: read_flag("queue/rotational"),
            // The attribute belongs to the controller or its bus, and is -1 without NUMA.
            numa_node: controller
                .as_ref()
                .unwrap_or(&dir)
                .ancestors()
                .find_map(|ancestor| read(&ancestor.join("numa_node"))?.parse().ok()),
            below: underlying_devices(root, &dir, depth + 1),
        };
        device.kind = device
            .classify(read_text("device/vendor"), controller.and_then(|path| read(&path.join("transport"))));
        Some(device)
    }

    /// Derives the kind of the device from its name, model and vendor, and from the transport of its NVMe controller.
    fn classify(&self, vendor: Option<String>, transport: Option<String>) -> DeviceKind {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| self.name.starts_with(prefix));
        let made_by = |makers: &[&str]| {
            vendor.iter().chain(&self.model).any(|text| makers.iter().any(|maker| text.contains(maker)))
        };
        match self.rotational {
            _ if has_prefix(&["loop"]) => DeviceKind::Loop,
            _ if has_prefix(&["dm-"]) => DeviceKind::Mapper,
            _ if has_prefix(&["md"]) => DeviceKind::Raid,
            _ if has_prefix(&["ram", "zram"]) => DeviceKind::Memory,
            _ if has_prefix(&["nbd", "rbd", "drbd"]) => DeviceKind::Network,
            _ if has_prefix(&["vd", "xvd"]) => DeviceKind::Virtual,
            _ if has_prefix(&["nvme"]) && made_by(&VIRTUAL_NVME) => DeviceKind::Virtual,
            _ if has_prefix(&["nvme"]) && transport.is_some_and(|transport| transport != "pcie") => {
                DeviceKind::Network
            }
            _ if has_prefix(&["nvme"]) => DeviceKind::Nvme,
            _ if made_by(&VIRTUAL_SCSI) => DeviceKind::Virtual,
            Some(true) if has_prefix(&["sd"]) => DeviceKind::Hdd,
            Some(false) if has_prefix(&["sd", "mmcblk"]) => DeviceKind::Ssd,
            _ => DeviceKind::Unknown,
        }
    }

    /// Returns the devices at the bottom of the stack, or this one if it is not stacked.
    pub fn leaves(&self) -> Vec<&Device> {
        if self.below.is_empty() { vec![self] } else { self.below.iter().flat_map(Device::leaves).collect() }
    }

    /// Reads the counters of the device with this name on this machine. Linux counts flushes since version 5.5.
    pub fn counters(&self) -> Option<DeviceCounters> {
        DeviceCounters::parse(&read(&Path::new("/sys/class/block").join(&self.name).join("stat"))?)
    }
}

/// Returns the devices underlying the device whose sysfs directory is `dir`, sorted by name.
fn underlying_devices(root: &Path, dir: &Path, depth: usize) -> Vec<Device> {
    if let Some(file) = read(&dir.join("loop/backing_file")) {
        return Storage::nested(root, Path::new(&file), depth).device.into_iter().collect();
    }
    entries(&dir.join("slaves")).iter().filter_map(|link| Device::from_sysfs(root, link, depth)).collect()
}

/// The sorted paths in a directory.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> =
        dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

impl fmt::Display for Device {
    /// Formats the whole stack, such as `dm-0 (device mapper) on nvme0n1 (NVMe, Some Model)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.model {
            Some(model) => write!(f, "{} ({}, {model})", self.name, self.kind)?,
            None => write!(f, "{} ({})", self.name, self.kind)?,
        }
        for (i, member) in self.below.iter().enumerate() {
            write!(f, " {} {member}", if i == 0 { "on" } else { "and" })?;
        }
        Ok(())
    }
}

impl fmt::Display for DeviceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DeviceKind::Nvme => "NVMe",
            DeviceKind::Ssd => "SSD",
            DeviceKind::Hdd => "rotating disk",
            DeviceKind::Virtual => "virtual disk",
            DeviceKind::Network => "network disk",
            DeviceKind::Memory => "memory",
            DeviceKind::Loop => "loop",
            DeviceKind::Mapper => "device mapper",
            DeviceKind::Raid => "software RAID",
            DeviceKind::Unknown => "unknown kind",
        })
    }
}
