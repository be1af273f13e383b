//! The encoding of numbers in checkpoints and snapshots: little-endian, eight bytes each.

use tidelog_types::{Generation, Index, Position};

/// The highest generation, index or offset accepted from a peer. No log reaches it, and arithmetic below it cannot
/// overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// An error from decoding a replica's saved state or a log's snapshot point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is too short or too long.
    #[error("the replica state is corrupt: its length does not match its contents")]
    Length,
    /// The bytes have an unknown format version.
    #[error("the replica state has unsupported format version {0}")]
    Version(u64),
    /// The named part is inconsistent with the rest of the state.
    #[error("the replica state is corrupt: inconsistent {0}")]
    Contradiction(&'static str),
}

/// An error in loading a replica's saved state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LoadError {
    /// The state was written in another format version.
    #[error("the saved replica has unsupported format version {0}")]
    Version(u64),
    /// A field contradicts another, or is out of its range.
    #[error("the saved replica is corrupt: inconsistent {0}")]
    Contradiction(&'static str),
    /// An error in a section that snapshots also contain.
    #[error(transparent)]
    Part(#[from] DecodeError),
}

/// Reads consecutive little-endian `u64` values.
pub(crate) struct NumberReader<'a> {
    unread_bytes: &'a [u8],
}

impl<'a> NumberReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> NumberReader<'a> {
        NumberReader { unread_bytes: bytes }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.unread_bytes.is_empty()
    }

    /// Returns the bytes that have not been read yet.
    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.unread_bytes
    }

    pub(crate) fn number(&mut self) -> Result<u64, DecodeError> {
        let (number, unread_bytes) = self.unread_bytes.split_first_chunk::<8>().ok_or(DecodeError::Length)?;
        self.unread_bytes = unread_bytes;
        Ok(u64::from_le_bytes(*number))
    }

    pub(crate) fn numbers<const N: usize>(&mut self) -> Result<[u64; N], DecodeError> {
        let mut numbers = [0; N];
        for number in &mut numbers {
            *number = self.number()?;
        }
        Ok(numbers)
    }

    /// Reads an index and a generation.
    pub(crate) fn position(&mut self) -> Result<Position, DecodeError> {
        Ok(Position::new(Index(self.number()?), Generation(self.number()?)))
    }

    /// Reads a number that must be 0 or 1. `part` names the section that contains the flag, for the error message.
    pub(crate) fn flag(&mut self, part: &'static str) -> Result<bool, DecodeError> {
        match self.number()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Contradiction(part)),
        }
    }

    /// Reads the length of a list whose items take at least `item_bytes` each. Fails if the remaining input is too
    /// short for that many items, so that a corrupt length cannot cause a huge allocation.
    pub(crate) fn count(&mut self, item_bytes: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.number()?).map_err(|_| DecodeError::Length)?;
        let fits =
            count.checked_mul(item_bytes).is_some_and(|list_bytes| list_bytes <= self.unread_bytes.len());
        if fits { Ok(count) } else { Err(DecodeError::Length) }
    }
}

pub(crate) fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}
