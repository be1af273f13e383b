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

/// A text that is not a valid name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{shown:?} is not a valid name for a {noun}: use 1 to {bytes_max} characters from A-Z, a-z, 0-9, '.', '_' and '-', and begin with a letter, a digit or '_'"
)]
pub struct InvalidName {
    /// The beginning of the text.
    shown: String,
    noun: &'static str,
    bytes_max: usize,
}

/// Names are safe in paths, URLs, shells and the labels of metrics.
fn check_name(name: &str, noun: &'static str, bytes_max: usize) -> Result<(), InvalidName> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=bytes_max).contains(&name.len()) && name.bytes().all(allowed) && !name.starts_with(['.', '-']) {
        return Ok(());
    }
    let mut shown: String = name.chars().take(48).collect();
    if shown.len() < name.len() {
        shown.push_str("...");
    }
    Err(InvalidName { shown, noun, bytes_max })
}

macro_rules! name {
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
name!(LogName);

impl LogName {
    /// Most bytes of a name.
    pub const BYTES_MAX: usize = 128;
    /// The name of the log that the bootstrap creates.
    pub const DEFAULT: &'static str = "default";
    /// The log with the consumer groups of Kafka clients. Only admins have rights on it.
    pub const GROUPS: &'static str = "__consumer_offsets";

    /// The name as text.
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

/// The name of a cursor. It is short enough for the extension of an entry's header, and long enough for a UUID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CursorName([u8; CursorName::BYTES_MAX]);
name!(CursorName);

impl CursorName {
    /// Most bytes of a name.
    pub const BYTES_MAX: usize = 40;
    /// The cursor by which a partition asks that trims and retention wait for the next backup. Each backup moves it to the end
    /// of the saved records.
    pub const NEXT_BACKUP: &'static str = "tidelog-next-backup";
    /// The beginning of the name of a [hold](Self::is_hold).
    pub const HOLD_PREFIX: &'static str = "tidelog-backup-";

    /// Whether this is a *hold*: the cursor of a running backup. Only admins set and delete holds.
    pub fn is_hold(&self) -> bool {
        self.0.starts_with(CursorName::HOLD_PREFIX.as_bytes())
    }

    /// Whether this cursor keeps records for a backup. [`Authority::Admin`](crate::Authority::Admin) passes it.
    pub fn is_for_backup(&self) -> bool {
        self.is_hold() || self.as_str() == CursorName::NEXT_BACKUP
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        core::str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }

    /// The name as entries have it.
    pub fn pack(&self) -> PackedName {
        let digit = |byte: &u8| DIGITS.partition_point(|digit| digit < byte) as u64;
        let number = |part: &[u8]| part.iter().rev().fold(0, |number, byte| number * BASE + digit(byte));
        PackedName(core::array::from_fn(|at| number(&self.0[10 * at..][..10])))
    }
}

/// The filler and the characters of names, ascending.
const DIGITS: &[u8] = b"\0-.0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz";
const BASE: u64 = DIGITS.len() as u64;

/// A valid [`CursorName`] in four numbers of ten characters each. The extension of an entry thus has room for a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(from = "CursorName", into = "CursorName")]
pub struct PackedName([u64; 4]);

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
    /// The name.
    pub fn unpack(self) -> CursorName {
        let digit = |at: usize| self.0[at / 10] / BASE.pow(at as u32 % 10) % BASE;
        CursorName(core::array::from_fn(|at| DIGITS[digit(at) as usize]))
    }

    /// The numbers, as formats have them.
    pub fn to_numbers(self) -> [u64; 4] {
        self.0
    }

    /// Reads the result of [`Self::to_numbers`]. Returns `None` if the numbers are not a valid name.
    pub fn from_numbers(numbers: [u64; 4]) -> Option<PackedName> {
        let name: CursorName = PackedName(numbers).unpack().as_str().parse().ok()?;
        Some(name.pack()).filter(|packed| packed.0 == numbers)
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

/// The settings of a log that its partitions enforce. Sizes count the records of one partition as they are stored. The
/// default removes nothing and refuses nothing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct LogSettings {
    /// Records that are older than this many milliseconds of replicated time are removed.
    pub retention_age_ms: Option<NonZeroU64>,
    /// The oldest records are removed while the partition has more bytes than this.
    pub retention_bytes: Option<NonZeroU64>,
    /// Appends are refused while the partition has this many bytes.
    pub quota_bytes: Option<NonZeroU64>,
    /// The largest record in bytes, at most [`PAYLOAD_BYTES_MAX`].
    pub record_bytes_max: u32,
    /// Whether appends, trims and seals without a fence are refused.
    pub require_fence: bool,
    /// The work of the log that a restore has suspended.
    pub suspended: Suspended,
}

/// The work of a log that a restore has suspended. An alteration can only lessen it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspended {
    /// The log works as its other settings say.
    Nothing,
    /// Retention removes nothing. The restored records are old, and could expire before anybody has read them.
    Retention,
    /// The log is being restored. It takes only the entries of a backup, and serves no read.
    Everything,
}

impl LogSettings {
    /// The default: records stay until they are trimmed.
    pub const UNTIL_TRIMMED: LogSettings = LogSettings {
        retention_age_ms: None,
        retention_bytes: None,
        quota_bytes: None,
        record_bytes_max: PAYLOAD_BYTES_MAX as u32,
        require_fence: false,
        suspended: Suspended::Nothing,
    };

    /// Whether the log is being restored.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.suspended == Suspended::Everything
    }

    /// Whether the age or the size of the log is limited, even if that is suspended.
    pub fn has_retention(&self) -> bool {
        self.retention_age_ms.or(self.retention_bytes).is_some()
    }

    /// The settings as formats have them.
    pub fn to_numbers(&self) -> [u64; 5] {
        let limits = [self.retention_age_ms, self.retention_bytes, self.quota_bytes];
        let [age, bytes, quota] = limits.map(|limit| limit.map_or(0, NonZeroU64::get));
        [
            age,
            bytes,
            quota,
            self.record_bytes_max.into(),
            u64::from(self.require_fence) | (self.suspended as u64) << 1,
        ]
    }

    /// Reads the result of [`Self::to_numbers`]. Returns `None` if a number is out of its bounds.
    pub fn from_numbers([age, bytes, quota, record, flags]: [u64; 5]) -> Option<LogSettings> {
        let suspended = match flags >> 1 {
            0 => Suspended::Nothing,
            1 => Suspended::Retention,
            2 => Suspended::Everything,
            _ => return None,
        };
        Some(LogSettings {
            retention_age_ms: NonZeroU64::new(age),
            retention_bytes: NonZeroU64::new(bytes),
            quota_bytes: NonZeroU64::new(quota),
            record_bytes_max: record.try_into().ok()?,
            require_fence: flags & 1 == 1,
            suspended,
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
    fn names_that_could_mislead_a_path_or_a_terminal_are_refused() {
        for name in ["", "a/b", "..", "-x", "a b", "a\n", "a\0", "\u{1b}[0m", "grün", &"x".repeat(129)] {
            let error = name.parse::<LogName>().unwrap_err().to_string();
            assert!(error.len() < 250 && !error.contains(char::is_control), "{error}");
            assert!(name.parse::<CursorName>().is_err());
        }
        assert!("x".repeat(128).parse::<LogName>().is_ok() && "x".repeat(41).parse::<CursorName>().is_err());
    }

    #[test]
    fn a_cursor_name_has_one_encoding() {
        for name in ["a", "_backup.1", "09-AZ", &"z".repeat(40)] {
            let cursor: CursorName = name.parse().unwrap();
            assert_eq!(
                (
                    cursor.as_str(),
                    PackedName::from_numbers(cursor.pack().to_numbers()).map(PackedName::unpack)
                ),
                (name, Some(cursor))
            );
        }
        for numbers in [[0; 4], [40, 40, 0, 0], [1, 0, 0, 0], [40 + BASE.pow(10), 0, 0, 0]] {
            assert_eq!(PackedName::from_numbers(numbers), None);
        }
    }
}
