//! Choosing an I/O backend and its options for a given host and data directory.
//!
//! The choice is based on properties of the host rather than on a benchmark, so it is the same at every start and
//! writes nothing to disk. None of the choices affects durability.

use crate::backend::try_uring;
use crate::{
    BackEnd, BackEndError, Device, DeviceKind, DisabledFeature, Io, IoOptions, Storage, SyncMode,
    open_back_end,
};

/// A backend and its options, with every automatic choice resolved.
///
/// # Examples
/// ```
/// use tidelog_io::{IoOptions, IoPlan, Storage, SyncMode};
/// let plan = IoPlan::new(None, IoOptions::small(), &Storage::of("data".as_ref()));
/// assert_ne!(plan.options.sync, SyncMode::Auto);
/// let io = plan.open()?;
/// # Ok::<(), tidelog_io::BackEndError>(())
/// ```
#[derive(Clone, Debug)]
pub struct IoPlan {
    /// The backend.
    pub back_end: BackEnd,
    /// The backend's options. `sync` is never `Auto`, and `polled` is set only if it has an effect.
    pub options: IoOptions,
    /// Explains why `options.sync` was chosen.
    pub sync_reason: &'static str,
    /// The requested features that are unavailable. These can be io_uring and polled I/O.
    pub disabled_features: Vec<DisabledFeature>,
    /// Whether the plan chose the backend itself, and so may fall back to blocking calls.
    is_auto: bool,
}

impl IoPlan {
    /// Chooses a backend and options for files on `storage`. If `back_end` is `None`, it chooses io_uring if the
    /// calling thread may use it.
    pub fn new(back_end: Option<BackEnd>, mut options: IoOptions, storage: &Storage) -> IoPlan {
        let mut disabled_features = Vec::new();
        let is_auto = back_end.is_none();
        let back_end = back_end.unwrap_or_else(|| match try_uring(&IoOptions::small()) {
            Ok(_) => BackEnd::Uring,
            Err(error) => {
                disabled_features
                    .push(DisabledFeature { name: DisabledFeature::URING, reason: error.cause() });
                BackEnd::Blocking
            }
        });
        let sync_reason;
        (options.sync, sync_reason) = match options.sync {
            SyncMode::Auto => choose_sync(back_end, storage),
            sync => (sync, "it is configured"),
        };
        if options.polled
            && let Some(reason) = polling_unavailable_reason(back_end, options.sync, storage)
        {
            options.polled = false;
            disabled_features.push(DisabledFeature { name: DisabledFeature::POLLED, reason: reason.into() });
        }
        IoPlan { back_end, options, sync_reason, disabled_features, is_auto }
    }

    /// Opens the backend for the calling thread. If `options.spin` is above its default, threads that this thread wakes
    /// from [`crate::wait_on_this_thread`] also spin before they park.
    ///
    /// # Errors
    /// See [`BackEndError`].
    pub fn open(&self) -> Result<Box<dyn Io>, BackEndError> {
        crate::parking::set_caller_spin_limit(self.options.spin);
        self.open_with(|back_end| open_back_end(back_end, &self.options))
    }

    /// Calls `open` with the planned backend. If an automatically chosen io_uring cannot get enough locked memory,
    /// calls it again with the blocking backend.
    pub(crate) fn open_with<T>(
        &self,
        open: impl Fn(BackEnd) -> Result<T, BackEndError>,
    ) -> Result<T, BackEndError> {
        match open(self.back_end) {
            // Some kernels count rings as locked memory, which other shards may have used up since the plan probed
            // io_uring.
            Err(error @ BackEndError::Memory) if self.is_auto => {
                tracing::warn!(
                    "io_uring is not available: {}. This shard uses blocking calls",
                    error.cause()
                );
                open(BackEnd::Blocking)
            }
            opened => opened,
        }
    }
}

/// Chooses the sync method for `Auto`, and returns it with the reason.
///
/// If a write needs a cache flush, both methods send the same commands to the device. `RWF_DSYNC` then takes less CPU
/// time, but its flush waits for a kernel worker that is bound to one core, which may be busy. The worker of a linked
/// `fdatasync` can run on any core, and its extra cost is negligible next to a flush that takes milliseconds.
fn choose_sync(back_end: BackEnd, storage: &Storage) -> (SyncMode, &'static str) {
    let is_slow = |device: &&Device| matches!(device.kind, DeviceKind::Hdd | DeviceKind::Network);
    match &storage.device {
        None => (SyncMode::Dsync, "the device is not known, and one operation costs less than two"),
        Some(device) if device.volatile_cache == Some(false) => {
            (SyncMode::Dsync, "the device has no volatile cache, so a write needs no flush")
        }
        Some(device) if device.fua == Some(true) => {
            (SyncMode::Dsync, "the device has FUA, so a write needs no flush")
        }
        Some(device) if back_end == BackEnd::Uring && device.leaves().iter().any(is_slow) => {
            (SyncMode::Fdatasync, "each write needs a slow flush, which then does not wait for a busy core")
        }
        Some(_) => (SyncMode::Dsync, "each write needs a flush, and one operation costs less than two"),
    }
}

fn polling_unavailable_reason(back_end: BackEnd, sync: SyncMode, storage: &Storage) -> Option<&'static str> {
    let file_system = storage.mount.as_ref().map(|mount| mount.file_system.as_str());
    let device = storage.device.as_ref().filter(|device| device.poll_queues == Some(true));
    Some(match device {
        _ if back_end != BackEnd::Uring => "it needs io_uring",
        None => {
            "the device has no poll queues; an NVMe disk gets them with the kernel parameter nvme.poll_queues"
        }
        _ if !matches!(file_system, Some("ext4" | "xfs")) => "it needs ext4 or XFS",
        Some(device) if device.volatile_cache != Some(false) && device.fua != Some(true) => {
            "each write to this device needs a flush, which cannot be polled for"
        }
        _ if sync != SyncMode::Dsync => "fdatasync cannot be polled for; use dsync",
        Some(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mount;

    fn storage(file_system: &str, kind: DeviceKind, volatile_cache: bool, fua: bool) -> Storage {
        let (volatile_cache, fua) = (Some(volatile_cache), Some(fua));
        let poll_queues = Some(kind == DeviceKind::Nvme);
        Storage {
            mount: Some(Mount { file_system: file_system.into(), ..Mount::default() }),
            device: Some(Device { kind, volatile_cache, fua, poll_queues, ..Device::default() }),
        }
    }

    fn plan(back_end: BackEnd, sync: SyncMode, polled: bool, storage: &Storage) -> IoPlan {
        IoPlan::new(Some(back_end), IoOptions { sync, polled, ..IoOptions::small() }, storage)
    }

    #[test]
    fn auto_selects_fdatasync_only_for_uring_with_slow_flushes() {
        let auto = |back_end, storage: &Storage| plan(back_end, SyncMode::Auto, false, storage).options.sync;
        let hdd = storage("xfs", DeviceKind::Hdd, true, false);
        let mut volume = storage("xfs", DeviceKind::Mapper, true, false);
        volume.device.as_mut().unwrap().below.extend(hdd.device.clone());
        assert_eq!(auto(BackEnd::Uring, &hdd), SyncMode::Fdatasync);
        assert_eq!(auto(BackEnd::Uring, &volume), SyncMode::Fdatasync);
        assert_eq!(auto(BackEnd::Blocking, &hdd), SyncMode::Dsync);
        assert_eq!(plan(BackEnd::Uring, SyncMode::Dsync, false, &hdd).options.sync, SyncMode::Dsync);
        for other in [
            storage("xfs", DeviceKind::Hdd, false, false),
            storage("xfs", DeviceKind::Hdd, true, true),
            storage("xfs", DeviceKind::Virtual, true, false),
            Storage::default(),
        ] {
            assert_eq!(auto(BackEnd::Uring, &other), SyncMode::Dsync, "{other:?}");
        }
    }

    #[test]
    fn unsupported_polling_is_disabled_with_reason() {
        let nvme = |file_system, cache, fua| storage(file_system, DeviceKind::Nvme, cache, fua);
        for suitable in [nvme("ext4", true, true), nvme("xfs", false, false)] {
            let plan = plan(BackEnd::Uring, SyncMode::Auto, true, &suitable);
            assert!(plan.options.polled && plan.disabled_features.is_empty(), "{plan:?}");
        }
        for (back_end, sync, storage, expected_reason) in [
            (BackEnd::Blocking, SyncMode::Auto, nvme("xfs", true, true), "needs io_uring"),
            (BackEnd::Uring, SyncMode::Fdatasync, nvme("xfs", true, true), "use dsync"),
            (BackEnd::Uring, SyncMode::Auto, nvme("btrfs", true, true), "ext4 or XFS"),
            (BackEnd::Uring, SyncMode::Auto, nvme("xfs", true, false), "needs a flush"),
            (BackEnd::Uring, SyncMode::Auto, storage("xfs", DeviceKind::Ssd, true, true), "nvme.poll_queues"),
            (BackEnd::Uring, SyncMode::Auto, Storage::default(), "no poll queues"),
        ] {
            let polled_plan = plan(back_end, sync, true, &storage);
            assert!(
                !polled_plan.options.polled
                    && polled_plan.disabled_features[0].reason.contains(expected_reason),
                "{polled_plan:?}"
            );
            assert_eq!(plan(back_end, sync, false, &storage).disabled_features, []);
        }
    }
}
