//! The facts of a host: the machine, and the file system and block device under a directory.
//!
//! Everything comes from `proc` and `sys` below a root, which tests replace. Missing files, as in a container, leave a
//! gap. Nothing here fails, and nothing is written. The attributes are those of Linux's
//! `Documentation/ABI/stable/sysfs-block`.

mod device;
mod mount;
#[cfg(test)]
mod tests;

pub use device::{Device, DeviceCounters, DeviceKind};
pub use mount::Mount;

use serde::{Deserialize, Serialize};
use std::path::Path;

/// The processor, memory and kernel.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// The processor's name.
    pub cpu: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// Bytes of memory.
    pub memory_bytes: u64,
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

    /// The random id that the kernel has drawn at its boot, or nothing if it is not known. Containers share it.
    pub fn boot_id() -> String {
        read(Path::new("/proc/sys/kernel/random/boot_id")).unwrap_or_default()
    }

    /// Describes the machine whose `proc` and `sys` are in `root`.
    pub fn under(root: &Path) -> Machine {
        let field = |file: &str, names: &[&str]| {
            let text = read(&root.join(file))?;
            let mut fields = text.lines().filter_map(|line| line.split_once(':'));
            fields.find(|(name, _)| names.contains(&name.trim())).map(|(_, value)| value.trim().to_owned())
        };
        let memory_kib = field("proc/meminfo", &["MemTotal"])
            .and_then(|text| text.strip_suffix("kB")?.trim().parse::<u64>().ok());
        Machine {
            cpu: field("proc/cpuinfo", &["model name", "Model"]).unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_bytes: memory_kib.unwrap_or(0).saturating_mul(1024),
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
    /// The whole device. There is none for tmpfs, overlayfs and network file systems.
    pub device: Option<Device>,
}

impl Storage {
    /// Describes the storage of `dir`, or that on which it would be created.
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

    /// Like [`Storage::of`], with the `proc` and `sys` in `root`.
    pub fn under(root: &Path, dir: &Path) -> Storage {
        Storage::nested(root, dir, 0)
    }

    /// `depth` is the number of devices that are stacked on this storage.
    fn nested(root: &Path, path: &Path, depth: usize) -> Storage {
        let Some((mount, numbers)) = Mount::of(root, path) else { return Storage::default() };
        let device = Device::at(root, &root.join("sys/dev/block").join(numbers), depth).or_else(|| {
            // btrfs has numbers of its own. Its source is one of its devices, or a link to one.
            let node = root.join("dev").join(mount.source.strip_prefix("/dev/")?);
            let node = node.canonicalize().unwrap_or(node);
            Device::at(root, &root.join("sys/class/block").join(node.file_name()?), depth)
        });
        Storage { mount: Some(mount), device }
    }
}

/// The trimmed text of a file, unless it is missing or empty.
fn read(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim().to_owned()).filter(|text| !text.is_empty())
}
