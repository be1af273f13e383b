//! The options for creating a log, and the changes that can be made to an existing log.

use crate::Error;
use core::num::NonZeroU64;
use core::time::Duration;
use tidelog_metadata::{LocalRetention, LogRejection, LogSpec, Properties};
use tidelog_types::{LogSettings, Suspended};

/// The options of a new log: see [`Cluster::create_log`](crate::Cluster::create_log). Sizes are per partition.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// let events = tidelog_api::LogOptions::until_trimmed().partitions(8).retention_age(Duration::from_secs(3600));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct LogOptions(LogChange);

impl LogOptions {
    /// A log with one partition and the cluster's default number of replicas. It retains every record until it is
    /// trimmed.
    pub fn until_trimmed() -> LogOptions {
        LogOptions(LogChange::new())
    }

    /// A log for a state machine, with one partition and the cluster's default number of replicas. Its disk use does not
    /// grow with its history, because it removes the records that a snapshot (or the flush of an on-disk state) covers.
    ///
    /// The leader removes records once its own snapshot covers them, and a majority of the voters could rebuild the state
    /// from their own disks. The state therefore survives the loss of any minority, as the log does. Each replica frees
    /// the space when its own snapshot covers the records. Nothing is removed while no majority runs the state machine.
    ///
    /// Cursors still protect the records at and after them. Records that are appended and removed between two backups
    /// are in neither backup, so a point-in-time restore needs `tidelog log alter LOG --wait-for-backup`. A restore
    /// suspends this retention like any other, until you run `tidelog log alter LOG --resume-retention`.
    pub fn until_snapshotted() -> LogOptions {
        LogOptions(LogChange::new().until_snapshotted(true))
    }

    /// Sets the number of partitions.
    pub fn partitions(self, partitions: u32) -> LogOptions {
        LogOptions(self.0.partitions(partitions))
    }

    /// Sets the number of replicas of each partition.
    pub fn replicas(self, replicas: u32) -> LogOptions {
        LogOptions(self.0.replicas(replicas))
    }

    /// Removes records that are older than this, unless a cursor is at or before them.
    ///
    /// This cannot be combined with [`Self::until_snapshotted`].
    pub fn retention_age(self, age: Duration) -> LogOptions {
        LogOptions(self.0.retention_age(Some(age)))
    }

    /// Removes the oldest records of a partition that exceeds this size, unless a cursor protects them. The internal
    /// log entries that set cursors and open sessions count towards the size too.
    pub fn retention_bytes(self, bytes: u64) -> LogOptions {
        LogOptions(self.0.retention_bytes(Some(bytes)))
    }

    /// Moves records that are older than this from the nodes' disks to the [cluster's
    /// bucket](crate::Cluster::set_archive). Readers still see them, until the log's retention removes them. A log with
    /// a state machine cannot be tiered.
    pub fn local_retention_age(self, age: Duration) -> LogOptions {
        LogOptions(self.0.local_retention_age(Some(age)))
    }

    /// Like [`Self::local_retention_age`], for the oldest records of a partition that exceeds this size on the disks.
    pub fn local_retention_bytes(self, bytes: u64) -> LogOptions {
        LogOptions(self.0.local_retention_bytes(Some(bytes)))
    }

    /// Rejects appends to a partition that has reached this size, counted as for [`Self::retention_bytes`]. Records in
    /// the cluster's bucket do not count.
    pub fn quota(self, bytes: u64) -> LogOptions {
        LogOptions(self.0.quota(Some(bytes)))
    }

    /// Rejects records that are larger than this.
    pub fn record_bytes_max(self, bytes: u32) -> LogOptions {
        LogOptions(self.0.record_bytes_max(Some(bytes)))
    }

    /// Sets whether appends without a fencing token are rejected.
    pub fn require_fence(self, required: bool) -> LogOptions {
        LogOptions(self.0.require_fence(required))
    }

    /// Returns the options in the form in which the cluster's metadata stores them.
    pub(crate) fn spec(&self) -> Result<LogSpec, Error> {
        self.0.applied_to(LogSpec::default())
    }

    /// Returns the options that the cluster's metadata stores as properties.
    pub(crate) fn properties(&self) -> Properties {
        self.0.applied_to_properties(Properties::new())
    }
}

/// A change to a log: see [`Cluster::alter_log`](crate::Cluster::alter_log). Options that are not set keep their
/// current values. `None` removes a limit. [`LogOptions`] explains each option.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct LogChange {
    // In every field, `None` keeps the current value. For a limit, `Some(None)` removes the limit.
    partitions: Option<u32>,
    replicas: Option<u32>,
    retention_age_ms: Option<Option<u64>>,
    retention_bytes: Option<Option<u64>>,
    local_retention_age_ms: Option<Option<u64>>,
    local_retention_bytes: Option<Option<u64>>,
    quota_bytes: Option<Option<u64>>,
    record_bytes_max: Option<u32>,
    require_fence: Option<bool>,
    until_snapshotted: Option<bool>,
    resumes_retention: bool,
    pub(crate) is_forced: bool,
}

impl LogChange {
    /// Creates an empty change.
    pub fn new() -> LogChange {
        LogChange::default()
    }

    /// Increases the number of partitions. Some routing keys then map to the new partitions, but their existing records
    /// are not moved. A log with a state machine therefore rejects this change, unless it is [forced](Self::force).
    pub fn partitions(self, partitions: u32) -> LogChange {
        LogChange { partitions: Some(partitions), ..self }
    }

    /// Adds the partitions even if the log has a state machine. **The keys that then map to the new partitions find
    /// empty states there**, and the change cannot be undone.
    pub fn force(self) -> LogChange {
        LogChange { is_forced: true, ..self }
    }

    /// Sets the number of replicas. The cluster adds or removes them in the background.
    pub fn replicas(self, replicas: u32) -> LogChange {
        LogChange { replicas: Some(replicas), ..self }
    }

    /// Sets the age at which records are removed.
    pub fn retention_age(self, age: Option<Duration>) -> LogChange {
        let age_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        LogChange { retention_age_ms: Some(age_ms), ..self }
    }

    /// Sets whether records are removed once a snapshot covers them. See [`LogOptions::until_snapshotted`].
    pub fn until_snapshotted(self, enabled: bool) -> LogChange {
        LogChange { until_snapshotted: Some(enabled), ..self }
    }

    /// Sets the size above which the oldest records are removed.
    pub fn retention_bytes(self, bytes: Option<u64>) -> LogChange {
        LogChange { retention_bytes: Some(bytes), ..self }
    }

    /// Sets the age at which records move to the cluster's bucket. Records that have moved stay there.
    pub fn local_retention_age(self, age: Option<Duration>) -> LogChange {
        let age_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        LogChange { local_retention_age_ms: Some(age_ms), ..self }
    }

    /// Sets the size above which the oldest records move to the cluster's bucket. Records that have moved stay there.
    pub fn local_retention_bytes(self, bytes: Option<u64>) -> LogChange {
        LogChange { local_retention_bytes: Some(bytes), ..self }
    }

    /// Sets the size at which appends are rejected.
    pub fn quota(self, bytes: Option<u64>) -> LogChange {
        LogChange { quota_bytes: Some(bytes), ..self }
    }

    /// Sets the maximum size of a record. `None` restores the default.
    pub fn record_bytes_max(self, bytes: Option<u32>) -> LogChange {
        LogChange { record_bytes_max: bytes.or(Some(LogSettings::UNTIL_TRIMMED.record_bytes_max)), ..self }
    }

    /// Sets whether appends without a fencing token are rejected.
    pub fn require_fence(self, required: bool) -> LogChange {
        LogChange { require_fence: Some(required), ..self }
    }

    /// Resumes retention after a restore from a backup, which suspends it so that the old records do not expire at
    /// once.
    pub fn resume_retention(self) -> LogChange {
        LogChange { resumes_retention: true, ..self }
    }

    /// Returns the properties of a log with this change applied.
    pub(crate) fn applied_to_properties(&self, mut properties: Properties) -> Properties {
        if self.local_retention_age_ms.or(self.local_retention_bytes).is_some() {
            let old = LocalRetention::of(&properties).unwrap_or_default();
            let age_ms = self.local_retention_age_ms.unwrap_or(old.age_ms);
            LocalRetention { age_ms, bytes: self.local_retention_bytes.unwrap_or(old.bytes) }
                .store(&mut properties);
        }
        properties
    }

    /// Returns `spec` with this change applied.
    #[doc(hidden)]
    pub fn applied_to(&self, spec: LogSpec) -> Result<LogSpec, Error> {
        // A limit of zero is rejected, because it could mean "no limit" or "remove everything", and a wrong guess would
        // lose records.
        let merge_limit = |new: Option<Option<u64>>, old, name: &str| match new {
            Some(Some(0)) => {
                Err(LogRejection::Invalid(format!("{name} must be greater than 0, or unlimited")))
            }
            Some(new) => Ok(new.and_then(NonZeroU64::new)),
            None => Ok(old),
        };
        let old = spec.settings;
        let settings = LogSettings {
            retention_age_ms: merge_limit(self.retention_age_ms, old.retention_age_ms, "the retention age")?,
            retention_bytes: merge_limit(self.retention_bytes, old.retention_bytes, "the retention size")?,
            quota_bytes: merge_limit(self.quota_bytes, old.quota_bytes, "the quota")?,
            record_bytes_max: self.record_bytes_max.unwrap_or(old.record_bytes_max),
            require_fence: self.require_fence.unwrap_or(old.require_fence),
            until_snapshotted: self.until_snapshotted.unwrap_or(old.until_snapshotted),
            suspended: match old.suspended {
                Suspended::Everything if self.resumes_retention => {
                    return Err(LogRejection::Invalid(
                        "the log is still being restored. Wait for `tidelog restore` to finish".into(),
                    )
                    .into());
                }
                _ if self.resumes_retention => Suspended::Nothing,
                suspended => suspended,
            },
        };
        if settings.until_snapshotted && settings.retention_age_ms.is_some() {
            let reason =
                "a log cannot have both a retention age and the retention until snapshotted: turn one off";
            return Err(LogRejection::Invalid(reason.into()).into());
        }
        Ok(LogSpec {
            partitions: self.partitions.unwrap_or(spec.partitions),
            // The cluster keeps the current number of replicas if this is `None`.
            replicas: self.replicas,
            settings,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_keeps_unset_options_and_rejects_zero_limit() {
        let spec = || LogOptions::until_trimmed().partitions(4).quota(9).retention_bytes(5).spec().unwrap();
        let changed = LogChange::new().quota(None).require_fence(true).applied_to(spec()).unwrap();
        let settings = LogSettings { quota_bytes: None, require_fence: true, ..spec().settings };
        assert_eq!((changed.partitions, changed.settings), (4, settings));
        // An age below one millisecond rounds down to a limit of zero.
        assert!(LogOptions::until_trimmed().retention_age(Duration::from_micros(9)).spec().is_err());
    }
}
