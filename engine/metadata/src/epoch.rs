//! The layout of the numbers that the core issues: fencing tokens, versions and partition ids.
//!
//! The highest 16 bits of each number are the consistent core's recovery epoch, so the numbers keep increasing even
//! after the core has lost the tail of its log. The epoch is computed as the generation divided by 65,536.

use tidelog_types::{Generation, Position, RecoveryEpoch};

/// The number of bits below the recovery epoch. In a fencing token, they hold the index of the granting log entry.
const INDEX_BITS: u32 = 48;

/// Returns the lower bound of all tokens and versions from `generation` on. When the core is recovered without the tail
/// of its log, it skips 65,536 generations, so the bound rises above all numbers issued in the lost part.
pub(crate) fn epoch_floor(generation: Generation) -> u64 {
    (generation.0 >> 16).min(u16::MAX.into()) << INDEX_BITS
}

/// Returns the core's recovery epoch in which a token or a version was issued.
pub(crate) fn recovery_epoch_of(number: u64) -> RecoveryEpoch {
    RecoveryEpoch(number >> INDEX_BITS)
}

/// Returns the fencing token that the log entry at `position` grants. Tokens increase along the log.
pub(crate) fn token_at(position: Position) -> u64 {
    epoch_floor(position.generation) | position.index.0 & ((1 << INDEX_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the recovery epoch overflowed its 16 bits, and tokens started again at 0.
    #[test]
    fn tokens_do_not_wrap_after_last_recovery_epoch() {
        let floors = [0, 1 << 16, (1 << 32) - 1, 1 << 32, u64::MAX]
            .map(|generation| epoch_floor(Generation(generation)));
        assert!(floors.is_sorted() && floors[0] < floors[1], "{floors:?}");
    }
}
