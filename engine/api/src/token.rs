//! [`Token`]: a position in a log that an application can store or pass on. It is unrelated to fencing tokens.
//!
//! Besides the offset, a token records the partition's recovery epoch. That is how a position in lost history is
//! detected.

use core::fmt;
use core::str::FromStr;
use tidelog_protocol::{Appended, ConsistencyLevel, ReadToken, Record};
use tidelog_types::{LogId, Offset, OffsetAndEpoch, PartitionId, Position, RecoveryEpoch};

/// A position between two records, from [`Partition::token`](crate::Partition::token). An application stores it as
/// opaque text.
///
/// Unlike an [`Offset`], a token identifies its log and that log's history. It is therefore rejected by a later log
/// with the same name, and by a log that has lost records below the position.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
/// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
/// let done = wal.append("in the checkpoint").wait()?;
/// let text = wal.token(&done).to_string(); // for a checkpoint, or a cookie
/// wal.append("not in the checkpoint").wait()?;
///
/// let token: tidelog::Token = text.parse()?;
/// assert_eq!(wal.read_from(wal.resolve(token)?).wait()?.len(), 1); // the records after it
/// assert_eq!(wal.read(..token.offset()).consistency(token.consistency()).wait()?.len(), 1); // on any replica
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Token {
    /// The id of the log, or zero if the partition was opened by its partition id rather than through its log.
    pub(crate) log: LogId,
    pub(crate) partition: PartitionId,
    pub(crate) position: OffsetAndEpoch,
    /// Identifies the Raft entry just before the position, if it is known. A replica that has caught up to this entry
    /// has all records before the position.
    pub(crate) entry: Option<ReadToken>,
}

impl Token {
    /// The offset of the next record.
    pub fn offset(&self) -> Offset {
        self.position.offset
    }

    /// The cheapest consistency level at which a read or a query on any replica reflects all records before this
    /// position.
    pub fn consistency(&self) -> ConsistencyLevel {
        self.entry.map_or(ConsistencyLevel::Linearizable, ConsistencyLevel::Session)
    }

    /// The position without the id of its log. Use it with a log that was restored from a backup, which has a different
    /// id. The position keeps its recovery epoch, so the restored log still rejects it if the backup ended before it.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
    /// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
    /// # // Another log with the same records stands for the restored one.
    /// # let options = tidelog::LogOptions::until_trimmed();
    /// # let restored = engine.cluster().create_log("restored", options).wait()?.partition(0);
    /// # restored.append("in the checkpoint").wait()?;
    /// # restored.append("not in the checkpoint").wait()?;
    /// let token = wal.token(&wal.append("in the checkpoint").wait()?);
    ///
    /// assert!(restored.resolve(token).is_err()); // the token names the original log
    /// let records = restored.read_from(token.in_restored_log()).wait()?;
    /// assert_eq!(records.len(), 1);
    /// assert_eq!(records[0].payload, "not in the checkpoint");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn in_restored_log(&self) -> OffsetAndEpoch {
        self.position
    }
}

/// The source of a [`Token`]: the position after an append or a record, or the position of a reader or a tail.
///
/// The first field is that position. The second is the Raft index and generation of the entry before it, if known.
#[derive(Clone, Copy, Debug)]
pub struct TokenSource(pub(crate) OffsetAndEpoch, pub(crate) Option<Position>);

impl From<&Appended> for TokenSource {
    fn from(appended: &Appended) -> TokenSource {
        TokenSource(appended.end(), Some(appended.position))
    }
}

impl From<&Record> for TokenSource {
    fn from(record: &Record) -> TokenSource {
        TokenSource(record.end(), Some(Position::new(record.index, record.generation)))
    }
}

impl From<OffsetAndEpoch> for TokenSource {
    fn from(position: OffsetAndEpoch) -> TokenSource {
        TokenSource(position, None)
    }
}

/// The error for a string that is not a valid [`Token`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid read token: pass the complete token, exactly as it was returned")]
pub struct InvalidToken;

/// The text is `log:partition:recovery_epoch:offset`, followed by `:entry` if the entry is known. An unknown recovery
/// epoch is left empty.
impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let recovery_epoch = self
            .position
            .recovery_epoch
            .map_or_else(String::new, |recovery_epoch| recovery_epoch.0.to_string());
        write!(f, "{}:{}:{recovery_epoch}:{}", self.log, self.partition.0, self.position.offset.0)?;
        self.entry.map_or(Ok(()), |entry| write!(f, ":{entry}"))
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Token, InvalidToken> {
        let parse = || {
            let [log, partition, recovery_epoch, offset, ref entry @ ..] =
                *text.splitn(5, ':').collect::<Vec<_>>()
            else {
                return None;
            };
            let position = OffsetAndEpoch {
                offset: Offset(offset.parse().ok()?),
                recovery_epoch: recovery_epoch.parse().ok().map(RecoveryEpoch),
            };
            let log = LogId(u128::from_str_radix(log, 16).ok()?);
            let partition = PartitionId(partition.parse().ok()?);
            Some(Token {
                log,
                partition,
                position,
                entry: entry.first().and_then(|entry| entry.parse().ok()),
            })
        };
        // Accept only the canonical form, so that each token has exactly one text representation.
        parse().filter(|token| token.to_string() == text).ok_or(InvalidToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without the recovery epoch, a restored log could not detect a position that is past the end of its backup.
    #[test]
    fn position_in_restored_log_keeps_recovery_epoch_of_stored_token() {
        let position = OffsetAndEpoch::new(Offset(17), RecoveryEpoch(2));
        let text = Token { log: LogId(0xabc), partition: PartitionId(5), position, entry: None }.to_string();
        assert_eq!(text.parse::<Token>().map(|token| token.in_restored_log()), Ok(position));
    }

    #[test]
    fn token_parses_only_from_canonical_text() {
        let cluster_tag = 7;
        let partition = PartitionId(1 << 48);
        for (position, entry) in [
            (
                OffsetAndEpoch::new(Offset(7), RecoveryEpoch(2)),
                Some(ReadToken::new(cluster_tag, partition, Position::ZERO)),
            ),
            (Offset(0).into(), None),
        ] {
            let token = Token { log: LogId(0xabc), partition, position, entry };
            let text = token.to_string();
            assert_eq!(text.parse(), Ok(token));
            for invalid in ["", "7", &text[1..], &format!("{text}:"), &text.to_uppercase()] {
                assert_eq!(invalid.parse::<Token>(), Err(InvalidToken), "{invalid}");
            }
        }
    }
}
