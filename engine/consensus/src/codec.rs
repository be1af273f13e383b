//! The encoding of numbers in checkpoints and snapshots: little-endian, eight bytes each.

use tidelog_types::{Generation, Index, Position};

/// The highest generation, index or offset accepted from a peer. No log reaches it, and arithmetic below it cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// An error in decoding the state of a replica or the base of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// Too few bytes, or too many.
    #[error("a replica's state has another length than it says")]
    Length,
    /// The bytes have an unknown format version.
    #[error("version {0} of a replica's state is not known to this program")]
    Version(u64),
    /// A part contradicts the others.
    #[error("the {0} of a replica's state contradict the rest of it")]
    Contradiction(&'static str),
}

/// A reader of consecutive numbers.
pub(crate) struct NumberReader<'a> {
    rest: &'a [u8],
}

impl<'a> NumberReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> NumberReader<'a> {
        NumberReader { rest: bytes }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn number(&mut self) -> Result<u64, DecodeError> {
        let (number, rest) = self.rest.split_first_chunk::<8>().ok_or(DecodeError::Length)?;
        self.rest = rest;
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

    /// Reads a number that must be 0 or 1. `part` names the owner of the flag in the error.
    pub(crate) fn flag(&mut self, part: &'static str) -> Result<bool, DecodeError> {
        match self.number()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Contradiction(part)),
        }
    }

    /// Reads a count of items of at least `bytes` each. Fails if the remaining input is too short for them.
    pub(crate) fn count(&mut self, bytes: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.number()?).map_err(|_| DecodeError::Length)?;
        let fits = count.checked_mul(bytes).is_some_and(|bytes| bytes <= self.rest.len());
        if fits { Ok(count) } else { Err(DecodeError::Length) }
    }
}

pub(crate) fn put(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}
