//! [`LogPosition`]: a place in a log that a program can store.

use core::fmt;
use core::str::FromStr;
use tidelog_types::{At, Era, LogId, Offset, PartitionId};

/// A place between two records, with the log that it belongs to. A program stores it as text, for example in its
/// checkpoint. [`Partition::resolve`](crate::Partition::resolve) refuses it for any other log, also for a later log of
/// the same name.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
/// let flushed = wal.append("in the checkpoint").wait()?;
/// let checkpoint = wal.position(flushed.end()).to_string();
/// wal.append("not in the checkpoint").wait()?;
/// // After a restart:
/// let replay = wal.read_from(wal.resolve(checkpoint.parse()?)?).wait()?;
/// assert_eq!(replay.len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct LogPosition {
    /// The log. It is zero if the partition was named by its id alone.
    pub log: LogId,
    /// The partition.
    pub partition: PartitionId,
    /// The place in the partition.
    pub at: At,
}

/// The error for a text that is not a [`LogPosition`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this is no position in a log: give back the whole text, LOG:PARTITION:ERA:OFFSET")]
pub struct InvalidLogPosition;

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let era = self.at.era.map_or_else(String::new, |era| era.0.to_string());
        write!(f, "{}:{}:{era}:{}", self.log, self.partition.0, self.at.offset.0)
    }
}

impl FromStr for LogPosition {
    type Err = InvalidLogPosition;

    fn from_str(text: &str) -> Result<LogPosition, InvalidLogPosition> {
        let parse = || {
            let [log, partition, era, offset] = *text.splitn(5, ':').collect::<Vec<_>>() else { return None };
            let era = if era.is_empty() { None } else { Some(Era(era.parse().ok()?)) };
            let at = At { offset: Offset(offset.parse().ok()?), era };
            let log = LogId(u128::from_str_radix(log, 16).ok()?);
            Some(LogPosition { log, partition: PartitionId(partition.parse().ok()?), at })
        };
        // Each position has exactly one text.
        parse().filter(|position| position.to_string() == text).ok_or(InvalidLogPosition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_has_one_text() {
        for at in [At::new(Offset(7), Era(2)), Offset(0).into()] {
            let position = LogPosition { log: LogId(0xabc), partition: PartitionId(1 << 48), at };
            let text = position.to_string();
            assert_eq!(text.parse(), Ok(position));
            for wrong in ["", "7", &text[1..], &format!("{text}:"), &text.to_uppercase()] {
                assert_eq!(wrong.parse::<LogPosition>(), Err(InvalidLogPosition), "{wrong}");
            }
        }
    }
}
