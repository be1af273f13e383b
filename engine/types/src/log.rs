//! The identity and the settings of a log, and the names that users give to logs and cursors.

use crate::limits::PAYLOAD_BYTES_MAX;
use core::fmt;
use core::num::NonZeroU64;
use core::str::FromStr;
use serde::{Deserialize, Serialize};

/// The random id of a log. A later log of the same name has another id. It is shown as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogId(pub u128);

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogId({self})")
    }
}

/// The error returned for an invalid log or cursor name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{excerpt:?} is not a valid name for a {kind}: use 1 to {bytes_max} characters from A-Z, a-z, 0-9, '.', '_' and '-', and begin with a letter, a digit or '_'"
)]
pub struct InvalidName {
    /// The invalid name, shortened for display.
    excerpt: String,
    /// What the name is for: "log" or "cursor".
    kind: &'static str,
    bytes_max: usize,
}

/// Validates a name. The allowed characters are safe in paths, URLs, shells and metric labels.
fn check_name(name: &str, kind: &'static str, bytes_max: usize) -> Result<(), InvalidName> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=bytes_max).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with(['.', '-'])
    {
        return Ok(());
    }
    let mut excerpt: String = name.chars().take(48).collect();
    if excerpt.len() < name.len() {
        excerpt.push_str("...");
    }
    Err(InvalidName { excerpt, kind, bytes_max })
}

/// Implements the string conversions and formatting of a name type, in terms of its `as_str` and `FromStr`.
macro_rules! impl_name_traits {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = InvalidName;
            fn try_from(name: String) -> Result<$name, InvalidName> {
                name.parse()
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }
        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.as_str().fmt(f)
            }
        }
    };
}

/// The name of a log.
///
/// # Examples
/// ```
/// use tidelog_types::LogName;
/// assert_eq!("region-7".parse::<LogName>()?.as_str(), "region-7");
/// assert!("a/b".parse::<LogName>().is_err());
/// # Ok::<(), tidelog_types::InvalidName>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LogName(Box<str>);
impl_name_traits!(LogName);

impl LogName {
    /// Maximum length of a name in bytes.
    pub const BYTES_MAX: usize = 128;
    /// The name of the log created at bootstrap.
    pub const DEFAULT: &'static str = "default";
    /// The log that stores the consumer groups of Kafka clients. Only admins have permissions on it.
    pub const GROUPS: &'static str = "__consumer_offsets";

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for LogName {
    /// Returns [`LogName::DEFAULT`].
    fn default() -> LogName {
        LogName(LogName::DEFAULT.into())
    }
}

impl FromStr for LogName {
    type Err = InvalidName;
    fn from_str(name: &str) -> Result<LogName, InvalidName> {
        check_name(name, "log", LogName::BYTES_MAX).map(|()| LogName(name.into()))
    }
}

/// The name of a cursor, padded with NUL bytes. The name is short enough to fit in an entry's header extension (the
/// seven extra words after its header), and long enough for a UUID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CursorName([u8; CursorName::BYTES_MAX]);
impl_name_traits!(CursorName);

impl CursorName {
    /// Maximum length of a name in bytes.
    pub const BYTES_MAX: usize = 40;
    /// The cursor that makes trims and retention wait for the next backup. Each backup advances it past the records
    /// that it saved.
    pub const NEXT_BACKUP: &'static str = "tidelog-next-backup";
    /// The name prefix of a [hold](Self::is_hold).
    pub const HOLD_PREFIX: &'static str = "tidelog-backup-";

    /// Whether this is a *hold*: the cursor of a running backup. Only admins set and delete holds.
    pub fn is_hold(&self) -> bool {
        self.0.starts_with(CursorName::HOLD_PREFIX.as_bytes())
    }

    /// Whether this cursor retains records for a backup. [`Authority::Admin`](crate::Authority::Admin) can trim past
    /// such a cursor.
    pub fn is_for_backup(&self) -> bool {
        self.is_hold() || self.as_str() == CursorName::NEXT_BACKUP
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        core::str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }

    /// Returns the compact form that log entries store.
    pub fn pack(&self) -> PackedName {
        // Each group of ten characters becomes one number in base `RADIX`, with its first character as the lowest
        // digit.
        let digit = |byte: &u8| DIGITS.partition_point(|digit| digit < byte) as u64;
        let word = |part: &[u8]| part.iter().rev().fold(0, |word, byte| word * RADIX + digit(byte));
        PackedName(core::array::from_fn(|i| word(&self.0[10 * i..][..10])))
    }
}

/// The digits of a packed name in ascending order: the NUL padding, then the characters allowed in names.
const DIGITS: &[u8] = b"\0-.0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz";
const RADIX: u64 = DIGITS.len() as u64;

/// A valid [`CursorName`] packed into four 64-bit words of ten characters each, which leaves room for a fencing token
/// in an entry's header extension.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "CursorName", into = "CursorName")]
pub struct PackedName([u64; 4]);

impl fmt::Debug for PackedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.unpack().fmt(f)
    }
}

impl From<CursorName> for PackedName {
    fn from(name: CursorName) -> PackedName {
        name.pack()
    }
}

impl From<PackedName> for CursorName {
    fn from(name: PackedName) -> CursorName {
        name.unpack()
    }
}

impl PackedName {
    /// Returns the cursor name.
    pub fn unpack(self) -> CursorName {
        let digit = |i: usize| self.0[i / 10] / RADIX.pow(i as u32 % 10) % RADIX;
        CursorName(core::array::from_fn(|i| DIGITS[digit(i) as usize]))
    }

    /// Returns the four words, as the disk and wire formats store them.
    pub fn to_words(self) -> [u64; 4] {
        self.0
    }

    /// The inverse of [`Self::to_words`]. Returns `None` if the words do not encode a valid name.
    pub fn from_words(words: [u64; 4]) -> Option<PackedName> {
        let name: CursorName = PackedName(words).unpack().as_str().parse().ok()?;
        Some(name.pack()).filter(|packed| packed.0 == words)
    }
}

impl FromStr for CursorName {
    type Err = InvalidName;
    fn from_str(name: &str) -> Result<CursorName, InvalidName> {
        check_name(name, "cursor", CursorName::BYTES_MAX)?;
        let mut bytes = [0; CursorName::BYTES_MAX];
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        Ok(CursorName(bytes))
    }
}

/// The settings of a log, which each of its partitions enforces. Sizes refer to the stored bytes of one partition's
/// records. The default settings neither remove records nor reject appends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct LogSettings {
    /// Records that are older than this many milliseconds are removed. Age is measured by the timestamps that leaders
    /// assign to entries, so all replicas agree on it.
    pub retention_age_ms: Option<NonZeroU64>,
    /// The oldest records are removed while the partition is larger than this many bytes.
    pub retention_bytes: Option<NonZeroU64>,
    /// Appends are rejected once the partition has reached this many bytes.
    pub quota_bytes: Option<NonZeroU64>,
    /// The maximum size of a record in bytes, at most [`PAYLOAD_BYTES_MAX`].
    pub record_bytes_max: u32,
    /// Whether appends, trims and seals without a fencing token are rejected.
    pub require_fence: bool,
    /// Which functions of the log a restore from a backup has suspended.
    pub suspended: Suspended,
    /// Whether records are removed once a snapshot of the partition's state machine covers them. This takes the place of
    /// [`Self::retention_age_ms`], which must be `None`.
    pub until_snapshotted: bool,
}

/// Which functions of a log a restore has suspended. Altering the log's settings can only lift a suspension, never
/// extend it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspended {
    /// The log operates normally.
    Nothing,
    /// Retention is suspended, because the restored records are old and could otherwise expire before anyone has read
    /// them.
    Retention,
    /// The log is being restored. It accepts only entries imported from a backup, and serves no reads.
    Everything,
}

impl LogSettings {
    /// The default settings: records are retained until they are trimmed.
    pub const UNTIL_TRIMMED: LogSettings = LogSettings {
        retention_age_ms: None,
        retention_bytes: None,
        quota_bytes: None,
        record_bytes_max: PAYLOAD_BYTES_MAX as u32,
        require_fence: false,
        suspended: Suspended::Nothing,
        until_snapshotted: false,
    };

    /// Whether the log is being restored.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.suspended == Suspended::Everything
    }

    /// Whether the log removes records by itself, even if that is currently suspended.
    pub fn has_retention(&self) -> bool {
        self.until_snapshotted || self.retention_age_ms.or(self.retention_bytes).is_some()
    }

    /// Encodes the settings as five words, as the disk and wire formats store them.
    pub fn to_words(&self) -> [u64; 5] {
        let limits = [self.retention_age_ms, self.retention_bytes, self.quota_bytes];
        let [age, bytes, quota] = limits.map(|limit| limit.map_or(0, NonZeroU64::get));
        let flags = u64::from(self.require_fence)
            | (self.suspended as u64) << 1
            | u64::from(self.until_snapshotted) << 3;
        [age, bytes, quota, self.record_bytes_max.into(), flags]
    }

    /// The inverse of [`Self::to_words`]. Returns `None` if a value is out of range.
    pub fn from_words([age, bytes, quota, record_bytes_max, flags]: [u64; 5]) -> Option<LogSettings> {
        let suspended = match flags >> 1 & 3 {
            0 => Suspended::Nothing,
            1 => Suspended::Retention,
            2 => Suspended::Everything,
            _ => return None,
        };
        if flags >> 4 != 0 {
            return None;
        }
        Some(LogSettings {
            retention_age_ms: NonZeroU64::new(age),
            retention_bytes: NonZeroU64::new(bytes),
            quota_bytes: NonZeroU64::new(quota),
            record_bytes_max: record_bytes_max.try_into().ok()?,
            require_fence: flags & 1 != 0,
            suspended,
            until_snapshotted: flags & 8 != 0,
        })
    }
}

impl Default for LogSettings {
    fn default() -> LogSettings {
        LogSettings::UNTIL_TRIMMED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_settings_have_the_documented_bits() {
        let default = LogSettings::default();
        for (settings, flags) in [
            (LogSettings { require_fence: true, ..default }, 1),
            (LogSettings { suspended: Suspended::Retention, ..default }, 2),
            (LogSettings { suspended: Suspended::Everything, ..default }, 4),
            (LogSettings { until_snapshotted: true, ..default }, 8),
        ] {
            assert_eq!(settings.to_words(), [0, 0, 0, PAYLOAD_BYTES_MAX as u64, flags]);
            assert_eq!(LogSettings::from_words(settings.to_words()), Some(settings));
        }
        assert_eq!([6, 16].map(|flags| LogSettings::from_words([0, 0, 0, 1, flags])), [None; 2]);
    }

    #[test]
    fn names_unsafe_in_paths_or_terminals_are_rejected() {
        for name in ["", "a/b", "..", "-x", "a b", "a\n", "a\0", "\u{1b}[0m", "grün", &"x".repeat(129)] {
            let error = name.parse::<LogName>().unwrap_err().to_string();
            assert!(error.len() < 250 && !error.contains(char::is_control), "{error}");
            assert!(name.parse::<CursorName>().is_err());
        }
        assert!("x".repeat(128).parse::<LogName>().is_ok() && "x".repeat(41).parse::<CursorName>().is_err());
    }

    #[test]
    fn cursor_name_has_exactly_one_encoding() {
        for name in ["a", "_backup.1", "09-AZ", &"z".repeat(40)] {
            let cursor: CursorName = name.parse().unwrap();
            assert_eq!(
                (cursor.as_str(), PackedName::from_words(cursor.pack().to_words()).map(PackedName::unpack)),
                (name, Some(cursor))
            );
            assert_eq!(
                format!("{:?}", cursor.pack()),
                format!("{cursor:?}"),
                "the audit log shows this form"
            );
        }
        // Invalid words: an empty name, a name with padding in the middle, the name "-", and a word with an 11th digit.
        for words in [[0; 4], [40, 40, 0, 0], [1, 0, 0, 0], [40 + RADIX.pow(10), 0, 0, 0]] {
            assert_eq!(PackedName::from_words(words), None);
        }
    }
}
