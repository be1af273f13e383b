//! Describes the host: the machine, and the file system and block device that hold a directory.
//!
//! All information comes from the `proc` and `sys` directories under a root, which tests replace. If a file is missing,
//! as in some containers, the corresponding field stays empty. Nothing here fails or writes. The attributes are
//! documented in Linux's `Documentation/ABI/stable/sysfs-block`.

mod cgroup;
mod device;
mod mount;
#[cfg(test)]
mod tests;

pub use device::{Device, DeviceCounters, DeviceKind};
pub use mount::Mount;

use serde::{Deserialize, Serialize};
use std::path::Path;

/// The host's CPU, memory and kernel.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// The CPU's model name.
    pub cpu: String,
    /// Cores that this process may use, according to its CPU affinity and the CPU quota of its cgroup.
    pub cores: usize,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// The memory limit of this process's cgroup or of one of its ancestors, if that is below `memory_bytes`.
    pub memory_limit_bytes: Option<u64>,
    /// The kernel's release.
    pub kernel: String,
    /// The frequency governor of the first core, such as `performance`. Virtual machines have none.
    pub cpu_governor: Option<String>,
}

impl Machine {
    /// Describes this machine.
    pub fn read() -> Machine {
        Machine::under(Path::new("/"))
    }

    /// The bytes of memory that this process may use, or 0 if that is unknown.
    pub fn usable_memory_bytes(&self) -> u64 {
        self.memory_limit_bytes.unwrap_or(self.memory_bytes)
    }

    /// The random id that the kernel generated at boot, or an empty string if it is unknown. Containers share the
    /// host's id.
    pub fn boot_id() -> String {
        read(Path::new("/proc/sys/kernel/random/boot_id")).unwrap_or_default()
    }

    /// Describes the machine whose `proc` and `sys` directories are under `root`.
    pub fn under(root: &Path) -> Machine {
        let field = |file: &str, names: &[&str]| {
            let text = read(&root.join(file))?;
            let mut fields = text.lines().filter_map(|line| line.split_once(':'));
            fields.find(|(name, _)| names.contains(&name.trim())).map(|(_, value)| value.trim().to_owned())
        };
        let memory_kib = field("proc/meminfo", &["MemTotal"])
            .and_then(|text| text.strip_suffix("kB")?.trim().parse::<u64>().ok());
        let memory_bytes = memory_kib.unwrap_or(0).saturating_mul(1024);
        Machine {
            cpu: field("proc/cpuinfo", &["model name", "Model"]).unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_bytes,
            memory_limit_bytes: cgroup::memory_limit(root).filter(|limit| *limit < memory_bytes),
            kernel: read(&root.join("proc/sys/kernel/osrelease")).unwrap_or_default(),
            cpu_governor: read(&root.join("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor")),
        }
    }
}

/// The file system and the device that hold a directory.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Storage {
    /// The file system.
    pub mount: Option<Mount>,
    /// The whole device rather than a partition of it. It is `None` for tmpfs, overlayfs and network file systems.
    pub device: Option<Device>,
}

impl Storage {
    /// Describes the storage that holds `dir`, or that would hold it once it is created.
    ///
    /// # Examples
    /// ```
    /// if let Some(device) = tidelog_io::Storage::of("data".as_ref()).device {
    ///     println!("{device}, volatile cache: {:?}", device.volatile_cache);
    /// }
    /// ```
    pub fn of(dir: &Path) -> Storage {
        Storage::under(Path::new("/"), dir)
    }

    /// Like [`Storage::of`], but reads the `proc` and `sys` directories under `root`.
    pub fn under(root: &Path, dir: &Path) -> Storage {
        Storage::nested(root, dir, 0)
    }

    /// Describes the storage that holds `path`. `depth` is the number of loop and other devices that are stacked on
    /// this storage, and bounds the recursion.
    fn nested(root: &Path, path: &Path, depth: usize) -> Storage {
        let Some((mount, major_minor)) = Mount::of(root, path) else { return Storage::default() };
        let device =
            Device::from_sysfs(root, &root.join("sys/dev/block").join(major_minor), depth).or_else(|| {
                // btrfs uses its own device numbers, so fall back to the mount source, which is one of its devices or a
                // link to one.
                let device_node = root.join("dev").join(mount.source.strip_prefix("/dev/")?);
                let device_node = device_node.canonicalize().unwrap_or(device_node);
                Device::from_sysfs(root, &root.join("sys/class/block").join(device_node.file_name()?), depth)
            });
        Storage { mount: Some(mount), device }
    }
}

/// Returns the trimmed contents of a file, or `None` if it is missing or empty.
fn read(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim().to_owned()).filter(|text| !text.is_empty())
}
