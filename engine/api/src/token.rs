//! [`Token`]: a place in a log that a program can store or pass on.

use core::fmt;
use core::str::FromStr;
use tidelog_protocol::{Appended, Level, ReadToken, Record};
use tidelog_types::{At, Era, LogId, Offset, PartitionId, Position};

/// A place between two records, from [`Partition::token`](crate::Partition::token). A program keeps it as opaque text.
///
/// Unlike an [`Offset`], it names its log and that log's history. So it is refused by a later log of the same name, and by one
/// that has lost records below it.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::Config::single(dir.path()))?;
/// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
/// let done = wal.append("in the checkpoint").wait()?;
/// let text = wal.token(&done).to_string(); // for a checkpoint, or a cookie
/// wal.append("not in the checkpoint").wait()?;
///
/// let token: tidelog::Token = text.parse()?;
/// assert_eq!(wal.read_from(wal.resolve(token)?).wait()?.len(), 1); // the records after it
/// assert_eq!(wal.read(..token.offset()).level(token.level()).wait()?.len(), 1); // on any replica
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Token {
    /// It is zero if the partition was named by its id alone.
    pub(crate) log: LogId,
    pub(crate) partition: PartitionId,
    pub(crate) at: At,
    /// The entry before the place, if it is known.
    pub(crate) entry: Option<ReadToken>,
}

impl Token {
    /// The offset of the next record.
    pub fn offset(&self) -> Offset {
        self.at.offset
    }

    /// The cheapest level at which a read or a query reflects all records before this place, on any replica.
    pub fn level(&self) -> Level {
        self.entry.map_or(Level::Linearizable, Level::Session)
    }

    /// The place without its log. It suits a log that was restored from a backup, and so has another id.
    pub fn in_restored_log(&self) -> At {
        self.at
    }
}

/// The source of a [`Token`]: the place behind an append or a record, or that of a reader or a tail.
#[derive(Clone, Copy, Debug)]
pub struct Place(pub(crate) At, pub(crate) Option<Position>);

impl From<&Appended> for Place {
    fn from(done: &Appended) -> Place {
        Place(done.end(), Some(done.position))
    }
}

impl From<&Record> for Place {
    fn from(record: &Record) -> Place {
        Place(record.end(), Some(Position::new(record.index, record.generation)))
    }
}

impl From<At> for Place {
    fn from(at: At) -> Place {
        Place(at, None)
    }
}

/// The error for a text that is not a [`Token`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this is no token: give back its whole text")]
pub struct InvalidToken;

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let era = self.at.era.map_or_else(String::new, |era| era.0.to_string());
        write!(f, "{}:{}:{era}:{}", self.log, self.partition.0, self.at.offset.0)?;
        self.entry.map_or(Ok(()), |entry| write!(f, ":{entry}"))
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Token, InvalidToken> {
        let parse = || {
            let [log, partition, era, offset, ref entry @ ..] = *text.splitn(5, ':').collect::<Vec<_>>()
            else {
                return None;
            };
            let at = At { offset: Offset(offset.parse().ok()?), era: era.parse().ok().map(Era) };
            let (log, partition) =
                (LogId(u128::from_str_radix(log, 16).ok()?), PartitionId(partition.parse().ok()?));
            Some(Token { log, partition, at, entry: entry.first().and_then(|entry| entry.parse().ok()) })
        };
        // Each token has exactly one text.
        parse().filter(|token| token.to_string() == text).ok_or(InvalidToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_one_text() {
        let partition = PartitionId(1 << 48);
        for (at, entry) in [
            (At::new(Offset(7), Era(2)), Some(ReadToken::new(7, partition, Position::ZERO))),
            (Offset(0).into(), None),
        ] {
            let token = Token { log: LogId(0xabc), partition, at, entry };
            let text = token.to_string();
            assert_eq!(text.parse(), Ok(token));
            for wrong in ["", "7", &text[1..], &format!("{text}:"), &text.to_uppercase()] {
                assert_eq!(wrong.parse::<Token>(), Err(InvalidToken), "{wrong}");
            }
        }
    }
}
