//! The metadata of tiered storage: the cluster's bucket, and each log's local retention.

use crate::catalog::{LogInfo, Properties};
use serde::{Deserialize, Serialize};

/// The maximum length of a bucket's URL.
const URL_BYTES_MAX: usize = 1024;

/// The bucket in which the cluster archives records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ArchiveBucket {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share.
    pub url: String,
    /// The random number in the bucket's identity file, once a node has first used the bucket. A bucket that lacks this
    /// number is not the one that has the archived records.
    pub id: Option<u64>,
}

impl ArchiveBucket {
    /// Checks the form of a bucket's URL.
    ///
    /// # Errors
    /// A message that says what is wrong. It does not repeat the URL, which may contain credentials.
    pub fn check_url(url: &str) -> Result<(), &'static str> {
        let bucket = url.strip_prefix("s3://").map(|rest| rest.split('/').next().unwrap_or_default());
        if url.len() > URL_BYTES_MAX || url.contains(char::is_control) {
            Err("the location of the archive must have at most 1,024 bytes, and no control characters")
        } else if bucket.is_some() && url.contains(['@', '?']) {
            Err(
                "the location of the archive must not contain credentials: nodes read them from AWS_* variables",
            )
        } else if bucket.map_or(!url.starts_with('/'), str::is_empty) {
            Err("the location of the archive must be s3://BUCKET/PREFIX, or the absolute path of a directory")
        } else if url.split('/').any(|part| matches!(part, "." | "..")) {
            Err("the location of the archive must not contain the path components . and ..")
        } else {
            Ok(())
        }
    }
}

/// How much of a tiered log stays on the nodes' disks. Records that exceed either limit move to the bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LocalRetention {
    /// The age of the records, in milliseconds of replicated time.
    pub age_ms: Option<u64>,
    /// The size of each partition's records, in bytes.
    pub bytes: Option<u64>,
}

impl LocalRetention {
    const ENABLED: &str = "remote.storage.enable";
    /// The property that pauses the uploads.
    pub const PAUSED: &str = "remote.log.copy.disable";
    const AGE_MS: &str = "local.retention.ms";
    const BYTES: &str = "local.retention.bytes";

    /// Reads the limits from the properties of a log. Kafka's negative values mean that there is no separate limit.
    /// Returns `None` unless tiering is enabled.
    pub fn of(properties: &Properties) -> Option<LocalRetention> {
        let limit = |name| properties.get(name)?.parse().ok();
        is_set(properties, Self::ENABLED)
            .then(|| LocalRetention { age_ms: limit(Self::AGE_MS), bytes: limit(Self::BYTES) })
    }

    /// Like [`Self::of`], but without any limits while the uploads are paused.
    pub fn enforced(properties: &Properties) -> Option<LocalRetention> {
        let limits = LocalRetention::of(properties)?;
        Some(if is_set(properties, Self::PAUSED) { LocalRetention::default() } else { limits })
    }

    /// Stores the limits in the properties of a log. Without any limit, tiering is switched off.
    pub fn store(self, properties: &mut Properties) {
        let is_enabled = self != LocalRetention::default();
        let values = [
            (Self::ENABLED, is_enabled.then(|| "true".into())),
            (Self::AGE_MS, self.age_ms.map(|ms| ms.min(i64::MAX as u64).to_string())),
            (Self::BYTES, self.bytes.map(|bytes| bytes.min(i64::MAX as u64).to_string())),
        ];
        for (name, value) in values {
            match value {
                Some(value) => properties.insert(name.into(), value),
                None => properties.remove(name),
            };
        }
    }
}

impl LogInfo {
    /// The log's local retention, if its old records move to the cluster's bucket.
    /// While its uploads are paused, it has no limits.
    pub fn local_retention(&self) -> Option<LocalRetention> {
        LocalRetention::enforced(&self.properties)
    }
}

fn is_set(properties: &Properties, name: &str) -> bool {
    properties.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_names_a_bucket_or_a_directory_and_has_no_credentials() {
        for url in ["s3://logs", "s3://logs/a/b", "/mnt/archive"] {
            assert_eq!(ArchiveBucket::check_url(url), Ok(()));
        }
        for url in
            ["", "archive", "s3://", "s3:///a", "gs://logs", "s3://key:secret@logs", "/a\n", "s3://a/../b"]
        {
            assert!(ArchiveBucket::check_url(url).is_err(), "{url}");
        }
    }

    #[test]
    fn pause_hides_the_limits_but_survives_their_change() {
        let mut log =
            LogInfo::new(tidelog_types::LogId(1), "a".into(), tidelog_types::PrincipalId::NONE, 0, 1);
        log.properties.insert("remote.log.copy.disable".into(), "true".into());
        let limits = LocalRetention { age_ms: Some(5), bytes: None };
        limits.store(&mut log.properties);
        assert_eq!(LocalRetention::of(&log.properties), Some(limits));
        assert_eq!(log.local_retention(), Some(LocalRetention::default()));
    }

    #[test]
    fn limits_apply_only_while_tiering_is_enabled() {
        let mut properties = Properties::from([("local.retention.ms".into(), "-2".into())]);
        assert_eq!(LocalRetention::of(&properties), None);
        properties.insert("remote.storage.enable".into(), "true".into());
        assert_eq!(LocalRetention::of(&properties), Some(LocalRetention::default()));
        let limits = LocalRetention { age_ms: None, bytes: Some(0) };
        limits.store(&mut properties);
        assert_eq!(LocalRetention::of(&properties), Some(limits));
        LocalRetention::default().store(&mut properties);
        assert!(properties.is_empty());
    }
}
