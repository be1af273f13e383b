//! Conclusions from the facts of a host: warnings, and the built-in profile that suits its device.

use serde::Serialize;
use std::time::Duration;
use tidelog_io::{Device, DeviceKind, Machine, Storage};

/// A disk at 15,000 revolutions a minute needs this long on average until a sector is under its head.
const PLATTER_MIN: Duration = Duration::from_millis(2);
/// The fastest flash memory needs this long to program a page, which the flush of a volatile cache must do.
const FLASH_MIN: Duration = Duration::from_micros(100);
/// The fastest block devices need about twice as long for any write.
const DEVICE_MIN: Duration = Duration::from_micros(5);
/// From this duration of a durable write on, a device needs the patience of the profile `hdd`.
const SLOW: Duration = Duration::from_millis(8);

/// The conclusions, as they are shown and reported.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Advice {
    /// Reasons to doubt the durability or the speed of this host.
    pub(crate) warnings: Vec<String>,
    /// The built-in profile for the device, or null if the defaults suit it.
    pub(crate) recommended_profile: Option<&'static str>,
}

impl Advice {
    /// Judges a host on which the median durable write takes `sync`.
    pub(crate) fn of(machine: &Machine, storage: &Storage, sync: Duration) -> Advice {
        let leaves = storage.device.as_ref().map(Device::leaves).unwrap_or_default();
        let has = |kind: DeviceKind| leaves.iter().any(|device| device.kind == kind);
        let is_in_memory = has(DeviceKind::Memory)
            || storage.mount.as_ref().is_some_and(|mount| matches!(&*mount.file_system, "tmpfs" | "ramfs"));
        let mut warnings = Vec::new();
        if is_in_memory {
            warnings
                .push("this directory is in memory and not durable: a restart of the host loses it".into());
        } else {
            warnings.extend(without_flushes(storage));
            warnings.extend(too_fast(&leaves, sync));
        }
        if let Some(governor) = machine.cpu_governor.as_ref().filter(|governor| *governor != "performance") {
            warnings.push(format!("the CPU governor is {governor}; `performance` gives steadier latencies"));
        }
        // The slowest member of a stack decides.
        let recommended_profile = match () {
            () if has(DeviceKind::Hdd) || sync >= SLOW => Some("hdd"),
            () if has(DeviceKind::Virtual) || has(DeviceKind::Network) => Some("cloud-ssd"),
            () if has(DeviceKind::Nvme) && !has(DeviceKind::Ssd) => Some("nvme"),
            () => None,
        };
        Advice { warnings, recommended_profile }
    }
}

/// Warns of mount options with which a sync does not reach the medium.
fn without_flushes(storage: &Storage) -> Option<String> {
    let is_unsafe = |option: &&str| {
        ["nobarrier", "barrier=0", "volatile", "fsync=volatile", "fsync_mode=nobarrier"].contains(option)
    };
    let option = storage.mount.as_ref()?.options.split(',').find(is_unsafe)?;
    Some(format!(
        "the file system is mounted with `{option}`, so a sync does not flush the disk, and a power loss can lose acknowledged records. Remove the option"
    ))
}

/// Warns of a durable write that is faster than the medium can be.
fn too_fast(leaves: &[&Device], sync: Duration) -> Option<String> {
    let least = |device: &&Device| match device.kind {
        DeviceKind::Hdd => (PLATTER_MIN, "a rotating disk"),
        _ if device.volatile_cache == Some(true) => (FLASH_MIN, "a disk that must flush its cache"),
        _ => (DEVICE_MIN, "any disk"),
    };
    // The fastest member of a stack may be the only one that a write reaches.
    let (least, medium) = leaves.iter().map(least).min().unwrap_or((DEVICE_MIN, "any disk"));
    (sync < least).then(|| {
        format!(
            "a durable write takes {} us, which is too fast for {medium}. A cache answers in place of the medium. Unless that cache has power-loss protection, a power loss can lose acknowledged records: check the disk, its controller and the hypervisor's cache mode",
            sync.as_micros()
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

    fn advice(file_system: &str, options: &str, device: Option<Device>, micros: u64) -> Advice {
        let mount = Mount { file_system: file_system.into(), options: options.into(), ..Mount::default() };
        Advice::of(
            &Machine::default(),
            &Storage { mount: Some(mount), device },
            Duration::from_micros(micros),
        )
    }

    #[test]
    fn a_sync_is_too_fast_for_its_medium() {
        for (kind, volatile_cache, micros, warns) in [
            (DeviceKind::Hdd, true, 300, true),
            (DeviceKind::Hdd, true, 8_300, false),
            (DeviceKind::Nvme, true, 20, true),
            (DeviceKind::Nvme, true, 700, false),
            (DeviceKind::Nvme, false, 20, false),
            (DeviceKind::Nvme, false, 2, true),
            (DeviceKind::Virtual, true, 60, true),
        ] {
            let warnings = advice("xfs", "rw", Some(disk(kind, volatile_cache)), micros).warnings;
            assert_eq!(warnings.concat().contains("too fast"), warns, "{kind} in {micros} us: {warnings:?}");
        }
    }

    #[test]
    fn file_systems_that_are_not_durable_are_named() {
        assert!(advice("tmpfs", "rw", None, 1).warnings.concat().contains("not durable"));
        assert!(advice("ext4", "rw,nobarrier", None, 900).warnings.concat().contains("`nobarrier`"));
        assert!(advice("ext4", "rw,barrier", None, 900).warnings.is_empty());
    }

    #[test]
    fn the_slowest_member_decides_the_profile() {
        let profile = |kinds: &[DeviceKind], micros| {
            let below = kinds.iter().map(|kind| disk(*kind, true)).collect();
            let stack = Device { kind: DeviceKind::Raid, below, ..Device::default() };
            let name = advice("xfs", "rw", Some(stack), micros).recommended_profile;
            assert!(name.is_none_or(|name| tidelog::config::PROFILES.iter().any(|it| it.name == name)));
            name
        };
        assert_eq!(profile(&[DeviceKind::Nvme, DeviceKind::Nvme], 500), Some("nvme"));
        assert_eq!(profile(&[DeviceKind::Nvme, DeviceKind::Hdd], 3_000), Some("hdd"));
        assert_eq!(profile(&[DeviceKind::Virtual], 500), Some("cloud-ssd"));
        assert_eq!(profile(&[DeviceKind::Virtual], 12_000), Some("hdd"));
        assert_eq!(profile(&[DeviceKind::Ssd], 500), None);
    }
}
