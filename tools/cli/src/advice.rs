//! Derives advice from a host's hardware and settings: warnings, and the built-in profile that suits its storage
//! device.

use serde::Serialize;
use std::time::Duration;
use tidelog_io::{Device, DeviceKind, Machine, Storage};

/// The average rotational latency of a disk that spins at 15,000 RPM.
const HDD_SYNC_MIN: Duration = Duration::from_millis(2);
/// The time that the fastest flash memory needs to program a page, which flushing a volatile cache requires.
const FLASH_SYNC_MIN: Duration = Duration::from_micros(100);
/// About half of the time that the fastest block devices need for any write.
const ANY_DEVICE_SYNC_MIN: Duration = Duration::from_micros(5);
/// A device whose durable writes take at least this long needs the longer timeouts of the `hdd` profile.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(8);

/// The advice for a host, as it is printed and serialized.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Advice {
    /// Reasons to doubt the durability or the performance of this host.
    pub(crate) warnings: Vec<String>,
    /// The built-in profile for the device, or null if the defaults suit it.
    pub(crate) recommended_profile: Option<&'static str>,
}

impl Advice {
    /// Assesses a host on which the median durable write takes `sync_latency`.
    pub(crate) fn for_host(machine: &Machine, storage: &Storage, sync_latency: Duration) -> Advice {
        // The devices at the bottom of a stack such as RAID, or the device itself if it is not stacked.
        let leaf_devices = storage.device.as_ref().map(Device::leaves).unwrap_or_default();
        let has_device = |kind: DeviceKind| leaf_devices.iter().any(|device| device.kind == kind);
        let is_in_memory = has_device(DeviceKind::Memory)
            || storage.mount.as_ref().is_some_and(|mount| matches!(&*mount.file_system, "tmpfs" | "ramfs"));
        let mut warnings = Vec::new();
        if is_in_memory {
            warnings.push("this directory is in memory and not durable: a reboot erases it".into());
        } else {
            warnings.extend(unsafe_mount_warning(storage));
            warnings.extend(too_fast_warning(&leaf_devices, sync_latency));
        }
        if let Some(governor) = machine.cpu_governor.as_ref().filter(|governor| *governor != "performance") {
            warnings.push(format!("the CPU governor is {governor}; `performance` gives steadier latencies"));
        }
        // For stacked devices such as RAID, the slowest member determines the profile.
        let recommended_profile = match () {
            () if has_device(DeviceKind::Hdd) || sync_latency >= SLOW_SYNC_THRESHOLD => Some("hdd"),
            () if has_device(DeviceKind::Virtual) || has_device(DeviceKind::Network) => Some("cloud-ssd"),
            () if has_device(DeviceKind::Nvme) && !has_device(DeviceKind::Ssd) => Some("nvme"),
            () => None,
        };
        Advice { warnings, recommended_profile }
    }
}

/// Warns about mount options that keep an fsync from reaching stable storage.
fn unsafe_mount_warning(storage: &Storage) -> Option<String> {
    let is_unsafe = |option: &&str| {
        ["nobarrier", "barrier=0", "volatile", "fsync=volatile", "fsync_mode=nobarrier"].contains(option)
    };
    let option = storage.mount.as_ref()?.options.split(',').find(is_unsafe)?;
    Some(format!(
        "the file system is mounted with `{option}`, so fsync does not flush the disk, and a power loss can lose \
         acknowledged records. Remount it without that option"
    ))
}

/// Warns if durable writes complete faster than the medium physically allows.
fn too_fast_warning(leaf_devices: &[&Device], sync_latency: Duration) -> Option<String> {
    let physical_limit = |device: &&Device| match device.kind {
        DeviceKind::Hdd => (HDD_SYNC_MIN, "a rotating disk"),
        _ if device.volatile_cache == Some(true) => (FLASH_SYNC_MIN, "a disk that must flush its cache"),
        _ => (ANY_DEVICE_SYNC_MIN, "any disk"),
    };
    // Use the fastest member of a stacked device, because it may be the only one that a write reaches.
    let (min_latency, medium) =
        leaf_devices.iter().map(physical_limit).min().unwrap_or((ANY_DEVICE_SYNC_MIN, "any disk"));
    (sync_latency < min_latency).then(|| {
        format!(
            "a durable write takes {} us, which is too fast for {medium}, so a write cache is acknowledging fsync. \
             Unless that cache has power-loss protection, a power loss can lose acknowledged records: check the disk, \
             its controller and the hypervisor's cache mode",
            sync_latency.as_micros()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_io::Mount;

    fn disk(kind: DeviceKind, volatile_cache: bool) -> Device {
        Device { kind, volatile_cache: Some(volatile_cache), ..Device::default() }
    }

    fn advice(file_system: &str, options: &str, device: Option<Device>, sync_us: u64) -> Advice {
        let mount = Mount { file_system: file_system.into(), options: options.into(), ..Mount::default() };
        Advice::for_host(
            &Machine::default(),
            &Storage { mount: Some(mount), device },
            Duration::from_micros(sync_us),
        )
    }

    #[test]
    fn fsync_faster_than_medium_allows_causes_warning() {
        for (kind, volatile_cache, sync_us, should_warn) in [
            (DeviceKind::Hdd, true, 300, true),
            (DeviceKind::Hdd, true, 8_300, false),
            (DeviceKind::Nvme, true, 20, true),
            (DeviceKind::Nvme, true, 700, false),
            (DeviceKind::Nvme, false, 20, false),
            (DeviceKind::Nvme, false, 2, true),
            (DeviceKind::Virtual, true, 60, true),
        ] {
            let warnings = advice("xfs", "rw", Some(disk(kind, volatile_cache)), sync_us).warnings;
            assert_eq!(
                warnings.concat().contains("too fast"),
                should_warn,
                "{kind} in {sync_us} us: {warnings:?}"
            );
        }
    }

    #[test]
    fn non_durable_file_systems_cause_warnings() {
        assert!(advice("tmpfs", "rw", None, 1).warnings.concat().contains("not durable"));
        assert!(advice("ext4", "rw,nobarrier", None, 900).warnings.concat().contains("`nobarrier`"));
        assert!(advice("ext4", "rw,barrier", None, 900).warnings.is_empty());
    }

    #[test]
    fn slowest_raid_member_determines_profile() {
        let profile = |kinds: &[DeviceKind], sync_us| {
            let below = kinds.iter().map(|kind| disk(*kind, true)).collect();
            let stack = Device { kind: DeviceKind::Raid, below, ..Device::default() };
            let name = advice("xfs", "rw", Some(stack), sync_us).recommended_profile;
            assert!(name.is_none_or(|name| {
                tidelog::config::PROFILES.iter().any(|built_in| built_in.name == name)
            }));
            name
        };
        assert_eq!(profile(&[DeviceKind::Nvme, DeviceKind::Nvme], 500), Some("nvme"));
        assert_eq!(profile(&[DeviceKind::Nvme, DeviceKind::Hdd], 3_000), Some("hdd"));
        assert_eq!(profile(&[DeviceKind::Virtual], 500), Some("cloud-ssd"));
        assert_eq!(profile(&[DeviceKind::Virtual], 12_000), Some("hdd"));
        assert_eq!(profile(&[DeviceKind::Ssd], 500), None);
    }
}
