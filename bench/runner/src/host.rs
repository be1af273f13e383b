//! A description of the host: its CPU, its kernel, and the block device that holds a directory.
//!
//! Collecting it never fails. If the host does not expose a property, as is common in containers, the field stays
//! empty.

use serde::{Deserialize, Serialize};
use std::path::Path;
use tidelog_io::{Machine, Storage};

/// The host on which a run was measured.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// The CPU model.
    pub cpu: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// The kernel's CPU frequency governor.
    pub cpu_governor: Option<String>,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// The memory limit of the process's cgroup in bytes, if it is lower than the host's memory.
    pub memory_limit_bytes: Option<u64>,
    /// The kernel's release.
    pub kernel: String,
    /// Name of the device that holds the directory.
    pub device: Option<String>,
    /// The model name that the device reports.
    pub device_model: Option<String>,
    /// The cache mode. With `write back`, acknowledged writes may be lost until a flush; with `write through` they
    /// cannot.
    pub write_cache: Option<String>,
    /// Whether the device supports FUA (force unit access), that is, writes that bypass its cache.
    pub fua: Option<bool>,
    /// The filesystem that holds the directory.
    pub filesystem: Option<String>,
    /// The filesystem's mount options.
    pub mount_options: Option<String>,
}

impl Host {
    /// Describes this machine and, if `dir` is given, the device that holds it.
    pub fn detect(dir: Option<&Path>) -> Host {
        let machine = Machine::read();
        let storage = dir.map(Storage::of).unwrap_or_default();
        let device = storage.device.as_ref();
        let mount = storage.mount.as_ref();
        let has_volatile_cache = device.and_then(|device| device.volatile_cache);
        Host {
            cpu: machine.cpu,
            cores: machine.cores,
            cpu_governor: machine.cpu_governor,
            memory_bytes: machine.memory_bytes,
            memory_limit_bytes: machine.memory_limit_bytes,
            kernel: machine.kernel,
            device: device.map(|device| device.name.clone()),
            device_model: device.and_then(|device| device.model.clone()),
            write_cache: has_volatile_cache
                .map(|volatile| if volatile { "write back" } else { "write through" }.to_owned()),
            fua: device.and_then(|device| device.fua),
            filesystem: mount.map(|mount| mount.file_system.clone()),
            mount_options: mount.map(|mount| mount.options.clone()),
        }
    }
}
