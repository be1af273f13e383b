//! Numbers as bytes: little-endian, eight bytes each. Checkpoints and snapshots are made of them.

/// Generations and indexes of peers above this are not believed: no log gets there, and arithmetic below it
/// cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// Why bytes are not the state of a replica, or of a log's beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// Too few bytes, or too many.
    #[error("a replica's state has another length than it says")]
    Length,
    /// A newer program wrote it.
    #[error("version {0} of a replica's state is not known to this program")]
    Version(u64),
    /// A part contradicts the others.
    #[error("the {0} of a replica's state contradict the rest of it")]
    Contradiction(&'static str),
}

/// Reads numbers one behind the other.
pub(crate) struct Input<'a> {
    rest: &'a [u8],
}

impl<'a> Input<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Input<'a> {
        Input { rest: bytes }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// All that is left.
    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn number(&mut self) -> Result<u64, DecodeError> {
        let (number, rest) = self.rest.split_first_chunk::<8>().ok_or(DecodeError::Length)?;
        self.rest = rest;
        Ok(u64::from_le_bytes(*number))
    }

    /// A number that is 0 or 1. `part` names the owner of the flag in the error.
    pub(crate) fn flag(&mut self, part: &'static str) -> Result<bool, DecodeError> {
        match self.number()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Contradiction(part)),
        }
    }

    /// A count of things that take at least `bytes` each: never more than there can be.
    pub(crate) fn count(&mut self, bytes: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.number()?).map_err(|_| DecodeError::Length)?;
        let fits = count.checked_mul(bytes).is_some_and(|bytes| bytes <= self.rest.len());
        if fits { Ok(count) } else { Err(DecodeError::Length) }
    }
}

pub(crate) fn put(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}
