//! Read tokens for read-your-writes consistency: the position of an acknowledged record that a later read must reflect.

use core::fmt;
use core::str::FromStr;
use tidelog_types::{Generation, Index, PartitionId, Position};

/// The version prefix of the string format. A different format would use a different prefix.
const PREFIX: &str = "t1";

/// The position of an acknowledged record. A read at [`ConsistencyLevel::Session`](crate::ConsistencyLevel::Session)
/// with this token reflects the record and everything before it, whichever replica serves the read.
///
/// In string form, a token is opaque: applications store it and pass it back unchanged. It identifies its cluster and
/// partition, so a token from a different cluster or partition is rejected.
///
/// # Examples
/// ```
/// use tidelog_protocol::ReadToken;
/// use tidelog_types::{Generation, Index, PartitionId, Position};
/// let token = ReadToken::new(7, PartitionId(3), Position::new(Index(41), Generation(2)));
/// let text = token.to_string(); // into a cookie, for example
/// assert_eq!(text.parse(), Ok(token));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadToken {
    /// The cluster's tag: a 32-bit digest of the cluster ID.
    pub cluster: u32,
    /// The partition.
    pub partition: PartitionId,
    /// The index and generation of the log entry that holds the record.
    pub position: Position,
}

/// The error returned when a string is not a valid read token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid read token: pass the complete token that an acknowledged append returned")]
pub struct InvalidReadToken;

impl ReadToken {
    /// The token of the record at `position`.
    pub const fn new(cluster: u32, partition: PartitionId, position: Position) -> ReadToken {
        ReadToken { cluster, partition, position }
    }

    /// Returns the checksum that detects a truncated or mistyped token.
    fn checksum(self) -> u32 {
        let ReadToken { cluster, partition, position } = self;
        let words = [u64::from(cluster), partition.0, position.generation.0, position.index.0];
        tidelog_types::checksum(words.map(u64::to_le_bytes).as_flattened())
    }
}

impl fmt::Display for ReadToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReadToken { cluster, partition, position } = self;
        let generation = position.generation.0;
        let index = position.index.0;
        write!(f, "{PREFIX}-{cluster:x}-{:x}-{generation:x}-{index:x}-{:x}", partition.0, self.checksum())
    }
}

impl FromStr for ReadToken {
    type Err = InvalidReadToken;

    fn from_str(text: &str) -> Result<ReadToken, InvalidReadToken> {
        let mut parts = text.split('-');
        if parts.next() != Some(PREFIX) {
            return Err(InvalidReadToken);
        }
        let mut next_number =
            || u64::from_str_radix(parts.next().unwrap_or_default(), 16).map_err(|_| InvalidReadToken);
        let cluster = next_number()?;
        let partition = PartitionId(next_number()?);
        let generation = Generation(next_number()?);
        let index = Index(next_number()?);
        let checksum = next_number()?;
        let cluster = u32::try_from(cluster).map_err(|_| InvalidReadToken)?;
        let token = ReadToken::new(cluster, partition, Position::new(index, generation));
        let is_intact = parts.next().is_none() && u64::from(token.checksum()) == checksum;
        // Each token has exactly one string form, so signs and leading zeros are rejected too.
        if is_intact && token.to_string() == text { Ok(token) } else { Err(InvalidReadToken) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_token_is_rejected() {
        let token = ReadToken::new(u32::MAX, PartitionId(3), Position::new(Index(u64::MAX), Generation(2)));
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token));
        // Truncate the text at each position, and change the character at that position.
        for i in 0..text.len() {
            assert_eq!(text[..i].parse::<ReadToken>(), Err(InvalidReadToken));
            let mut changed = text.clone();
            changed.replace_range(i..=i, if &text[i..=i] == "1" { "2" } else { "1" });
            assert_eq!(changed.parse::<ReadToken>(), Err(InvalidReadToken), "{changed}");
        }
        for invalid in ["", "t1", "t1-+1-3-2-1-0", &format!("{text}-"), &text.to_uppercase()] {
            assert_eq!(invalid.parse::<ReadToken>(), Err(InvalidReadToken), "{invalid}");
        }
    }
}
