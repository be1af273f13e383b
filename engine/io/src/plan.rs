//! Choosing an I/O backend and its options for a given host and data directory: io_uring or blocking calls, the method
//! that makes writes durable, and whether to use *polled I/O* (`IORING_SETUP_IOPOLL`).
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
            sync => (sync, "set in the configuration"),
        };
        if options.polled
            && let Some(reason) = polling_unavailable_reason(back_end, options.sync, storage)
        {
            options.polled = false;
            disabled_features.push(DisabledFeature { name: DisabledFeature::POLLED, reason: reason.into() });
        }
        IoPlan { back_end, options, sync_reason, disabled_features, is_auto }
    }

    /// Opens the backend for the calling thread. If `options.spin` (the limit on busy-polling) is above its default,
    /// threads that this thread wakes from [`crate::wait_on_this_thread`] also spin before they park.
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
            // Some kernels count rings as locked memory, which the node's other threads may have used up with their own
            // rings since the plan probed io_uring.
            Err(error @ BackEndError::Memory) if self.is_auto => {
                tracing::warn!(
                    "io_uring is not available: {}. This shard falls back to blocking I/O",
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
/// A write needs a cache flush if the device has a volatile cache but no FUA (force unit access). Both methods then
/// send the same commands to the device. `RWF_DSYNC` takes less CPU time, but its flush waits for a kernel worker that
/// is bound to one core, which may be busy. The worker of an `fdatasync` that io_uring links to the write can run on
/// any core, and its extra cost is negligible next to a flush that takes milliseconds.
fn choose_sync(back_end: BackEnd, storage: &Storage) -> (SyncMode, &'static str) {
    let is_slow = |device: &&Device| matches!(device.kind, DeviceKind::Hdd | DeviceKind::Network);
    match &storage.device {
        None => (
            SyncMode::Dsync,
            "the device is unknown, and one O_DSYNC write costs less than a write and an fsync",
        ),
        Some(device) if device.volatile_cache == Some(false) => {
            (SyncMode::Dsync, "the device has no volatile cache, so a write needs no flush")
        }
        Some(device) if device.fua == Some(true) => {
            (SyncMode::Dsync, "the device has FUA, so a write needs no flush")
        }
        Some(device) if back_end == BackEnd::Uring && device.leaves().iter().any(is_slow) => (
            SyncMode::Fdatasync,
            "each write needs a slow flush, and a separate fdatasync starts it without waiting \
                 for a busy CPU core",
        ),
        Some(_) => (
            SyncMode::Dsync,
            "each write needs a flush, and one O_DSYNC write costs less than a write and an fsync",
        ),
    }
}

/// Returns why polled I/O would have no effect, or `None` if it can be used.
fn polling_unavailable_reason(back_end: BackEnd, sync: SyncMode, storage: &Storage) -> Option<&'static str> {
    let file_system = storage.mount.as_ref().map(|mount| mount.file_system.as_str());
    let device = storage.device.as_ref().filter(|device| device.poll_queues == Some(true));
    Some(match device {
        _ if back_end != BackEnd::Uring => "it needs io_uring",
        None => {
            "the device has no poll queues; for an NVMe disk, enable them with the kernel parameter nvme.poll_queues"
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

    /// The write cache of a test device. Only with `Volatile` does a durable write need a flush.
    #[derive(Clone, Copy, PartialEq)]
    enum Cache {
        NonVolatile,
        Volatile,
        VolatileWithFua,
    }

    fn storage(file_system: &str, kind: DeviceKind, cache: Cache) -> Storage {
        let volatile_cache = Some(cache != Cache::NonVolatile);
        let fua = Some(cache == Cache::VolatileWithFua);
        let poll_queues = Some(kind == DeviceKind::Nvme);
        Storage {
            mount: Some(Mount { file_system: file_system.into(), ..Mount::default() }),
            device: Some(Device { kind, volatile_cache, fua, poll_queues, ..Device::default() }),
        }
    }

    fn plan_without_polling(back_end: BackEnd, sync: SyncMode, storage: &Storage) -> IoPlan {
        IoPlan::new(Some(back_end), IoOptions { sync, polled: false, ..IoOptions::small() }, storage)
    }

    fn plan_with_polling(back_end: BackEnd, sync: SyncMode, storage: &Storage) -> IoPlan {
        IoPlan::new(Some(back_end), IoOptions { sync, polled: true, ..IoOptions::small() }, storage)
    }

    #[test]
    fn auto_selects_fdatasync_only_for_uring_with_slow_flushes() {
        let auto_sync = |back_end, storage: &Storage| {
            plan_without_polling(back_end, SyncMode::Auto, storage).options.sync
        };
        let hdd = storage("xfs", DeviceKind::Hdd, Cache::Volatile);
        let mut volume = storage("xfs", DeviceKind::Mapper, Cache::Volatile);
        volume.device.as_mut().unwrap().below.extend(hdd.device.clone());
        assert_eq!(auto_sync(BackEnd::Uring, &hdd), SyncMode::Fdatasync);
        assert_eq!(auto_sync(BackEnd::Uring, &volume), SyncMode::Fdatasync);
        assert_eq!(auto_sync(BackEnd::Blocking, &hdd), SyncMode::Dsync);
        assert_eq!(plan_without_polling(BackEnd::Uring, SyncMode::Dsync, &hdd).options.sync, SyncMode::Dsync);
        for without_slow_flush in [
            storage("xfs", DeviceKind::Hdd, Cache::NonVolatile),
            storage("xfs", DeviceKind::Hdd, Cache::VolatileWithFua),
            storage("xfs", DeviceKind::Virtual, Cache::Volatile),
            Storage::default(),
        ] {
            assert_eq!(
                auto_sync(BackEnd::Uring, &without_slow_flush),
                SyncMode::Dsync,
                "{without_slow_flush:?}"
            );
        }
    }

    #[test]
    fn unsupported_polling_is_disabled_with_reason() {
        let nvme = |file_system, cache| storage(file_system, DeviceKind::Nvme, cache);
        for suitable in [nvme("ext4", Cache::VolatileWithFua), nvme("xfs", Cache::NonVolatile)] {
            let plan = plan_with_polling(BackEnd::Uring, SyncMode::Auto, &suitable);
            assert!(plan.options.polled && plan.disabled_features.is_empty(), "{plan:?}");
        }
        for (back_end, sync, storage, expected_reason) in [
            (BackEnd::Blocking, SyncMode::Auto, nvme("xfs", Cache::VolatileWithFua), "needs io_uring"),
            (BackEnd::Uring, SyncMode::Fdatasync, nvme("xfs", Cache::VolatileWithFua), "use dsync"),
            (BackEnd::Uring, SyncMode::Auto, nvme("btrfs", Cache::VolatileWithFua), "ext4 or XFS"),
            (BackEnd::Uring, SyncMode::Auto, nvme("xfs", Cache::Volatile), "needs a flush"),
            (
                BackEnd::Uring,
                SyncMode::Auto,
                storage("xfs", DeviceKind::Ssd, Cache::VolatileWithFua),
                "nvme.poll_queues",
            ),
            (BackEnd::Uring, SyncMode::Auto, Storage::default(), "no poll queues"),
        ] {
            let polled_plan = plan_with_polling(back_end, sync, &storage);
            assert!(
                !polled_plan.options.polled
                    && polled_plan.disabled_features[0].reason.contains(expected_reason),
                "{polled_plan:?}"
            );
            assert_eq!(plan_without_polling(back_end, sync, &storage).disabled_features, []);
        }
    }
}
