//! The history of WAL epochs, from which other nodes detect that a data directory was rolled back.
//!
//! Each time a node opens its WAL, a new WAL epoch begins, which has a number and a random nonce. The identity file
//! lists the most recent epochs, and the node sends this list in its hello. For each epoch, the list also has the last
//! WAL batch that was recovered from it when the next epoch began. Every message to a peer says which batch is durable.
//!
//! A peer remembers the latest epoch that it has seen, in the file `peers`, and the last batch that was durable in that
//! epoch. A directory that was rolled back contradicts this in one of two ways:
//! - it has a different nonce for that epoch, or does not know the epoch at all;
//! - its next epoch recovered less than the peer knows to have been durable.
//!
//! The batch number is not persisted, so a peer that has restarted since does not detect the second kind. Nothing waits
//! for the file to be written, so that a hanging disk does not block a peer's connection.

use std::collections::BTreeMap;
use tidelog_types::envelope::FileFormat;
use tidelog_types::{Incarnation, NodeId, ShardId};

/// The maximum number of epochs that a node lists.
pub const EPOCH_HISTORY_MAX: usize = 64;
/// The maximum number of peers' WALs that are remembered.
const PEERS_MAX: usize = 4096;
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGP", version: 2 };

/// One epoch of a node's WAL: the period from one open of the WAL to the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct WalEpoch {
    /// The epoch number. Numbers increase, and may have gaps.
    pub epoch: u32,
    /// A random value that distinguishes this epoch from one with the same number after a rollback.
    pub nonce: u64,
    /// The last batch of this epoch that the next epoch recovered, or 0 if there is none yet or it is unknown.
    pub recovered_batch: u64,
}

/// Adds a new epoch to a node's history. `recovered_batch` is the last batch that the new epoch recovered from
/// `previous_epoch`.
pub(crate) fn begin_epoch(
    history: &mut Vec<WalEpoch>,
    (previous_epoch, recovered_batch): (u64, u64),
    epoch: u32,
    nonce: u64,
) {
    if let Some(newest) = history.last_mut().filter(|newest| u64::from(newest.epoch) == previous_epoch) {
        newest.recovered_batch = recovered_batch;
    }
    history.retain(|entry| entry.epoch < epoch);
    history.push(WalEpoch { epoch, nonce, recovered_batch: 0 });
    history.drain(..history.len().saturating_sub(EPOCH_HISTORY_MAX));
}

/// How a directory contradicts what a peer remembers of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Contradiction {
    /// The history ends before the remembered epoch. This proves nothing, because a hello from before that epoch can
    /// arrive after a hello from it.
    #[error("the node has already run in a later WAL epoch ({epoch})")]
    StaleHistory {
        /// The epoch that the peer remembers.
        epoch: u32,
    },
    /// The directory has continued from a state before the remembered epoch.
    #[error("the node has already run on a newer state of that directory (WAL epoch {epoch})")]
    Diverged {
        /// The epoch that the peer remembers.
        epoch: u32,
    },
    /// The WAL lost its tail.
    #[error(
        "batch {durable} was durable in WAL epoch {epoch}, but the next recovery only found batches up to \
         {recovered_batch}"
    )]
    LostTail {
        /// The epoch whose tail was lost.
        epoch: u32,
        /// The last batch that was durable in that epoch.
        durable: u64,
        /// The last batch that the next epoch recovered.
        recovered_batch: u64,
    },
}

/// A WAL, identified by the node and shard that write it.
pub type WalId = (NodeId, ShardId);
/// A WAL and the incarnation of its data directory.
pub type WalIncarnation = (WalId, Incarnation);

/// What this node remembers of one peer's WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
struct KnownEpoch {
    incarnation: Incarnation,
    epoch: u32,
    nonce: u64,
    /// The last batch that the peer has reported to this process as durable. It is not persisted.
    #[serde(skip)]
    durable: u64,
}

/// The latest known epoch of each peer's WAL.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerEpochs {
    known: BTreeMap<WalId, KnownEpoch>,
}

impl PeerEpochs {
    /// Validates the epoch history that a node has sent against the remembered epoch.
    ///
    /// # Errors
    /// If the node's directory was rolled back, or the history is out of date.
    pub fn validate(
        &self,
        (wal, incarnation): WalIncarnation,
        history: &[WalEpoch],
    ) -> Result<(), Contradiction> {
        let known = self.known.get(&wal).filter(|known| known.incarnation == incarnation);
        let Some(&KnownEpoch { epoch, nonce, durable, .. }) = known else { return Ok(()) };
        let listed_epoch = history.iter().find(|entry| entry.epoch == epoch);
        match listed_epoch {
            Some(entry) if entry.nonce != nonce => Err(Contradiction::Diverged { epoch }),
            Some(&WalEpoch { recovered_batch, .. }) if recovered_batch != 0 && recovered_batch < durable => {
                Err(Contradiction::LostTail { epoch, durable, recovered_batch })
            }
            Some(_) => Ok(()),
            // The remembered epoch may have dropped out of the node's bounded history.
            None if history.first().is_some_and(|oldest| oldest.epoch > epoch) => Ok(()),
            None if history.last().is_none_or(|newest| newest.epoch < epoch) => {
                Err(Contradiction::StaleHistory { epoch })
            }
            None => Err(Contradiction::Diverged { epoch }),
        }
    }

    /// Records the latest epoch of an accepted node. Returns `true` if it is new, in which case the file must be
    /// written.
    pub fn record(&mut self, (wal, incarnation): WalIncarnation, history: &[WalEpoch]) -> bool {
        let Some(&WalEpoch { epoch, nonce, .. }) = history.last() else { return false };
        let is_same_epoch =
            |known: &KnownEpoch| (known.incarnation, known.epoch, known.nonce) == (incarnation, epoch, nonce);
        if self.known.get(&wal).is_some_and(is_same_epoch)
            || self.known.len() >= PEERS_MAX && !self.known.contains_key(&wal)
        {
            return false;
        }
        self.known.insert(wal, KnownEpoch { incarnation, epoch, nonce, durable: 0 });
        true
    }

    /// Records the batch that a node reports as durable in an epoch of its WAL.
    pub fn record_durable(&mut self, wal: WalId, epoch: u64, batch: u64) {
        if let Some(known) = self.known.get_mut(&wal).filter(|known| u64::from(known.epoch) == epoch) {
            known.durable = known.durable.max(batch);
        }
    }

    /// Encodes the contents of the file `peers`, padded to full pages.
    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode(&self.known)
    }

    /// Decodes the file. Returns `None` if it is corrupt or has an unknown version.
    pub fn decode(file: &[u8]) -> Option<PeerEpochs> {
        let known: BTreeMap<WalId, KnownEpoch> = FORMAT.decode(file).ok()?;
        (known.len() <= PEERS_MAX).then_some(PeerEpochs { known })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::limits::PAGE_BYTES;

    const WAL: WalId = (NodeId(2), ShardId(0));
    const WAL_INCARNATION: WalIncarnation = (WAL, Incarnation(102));

    /// Returns the history of a node that was started `start_count` times. Epoch n has the nonce 100 + n, and 10 * n
    /// batches were recovered from it.
    fn history_after_starts(start_count: u32) -> Vec<WalEpoch> {
        let mut history = Vec::new();
        for epoch in 1..=start_count {
            let previous_epoch = u64::from(epoch - 1);
            begin_epoch(&mut history, (previous_epoch, 10 * previous_epoch), epoch, 100 + u64::from(epoch));
        }
        history
    }

    #[test]
    fn directory_with_continuous_history_is_accepted() {
        let mut peers = PeerEpochs::default();
        for start_count in [1, 2, 2, 5, 300] {
            assert_eq!(
                peers.validate(WAL_INCARNATION, &history_after_starts(start_count)),
                Ok(()),
                "{start_count}"
            );
            peers.record(WAL_INCARNATION, &history_after_starts(start_count));
            peers.record_durable(WAL, u64::from(start_count), 10 * u64::from(start_count));
        }
        assert_eq!(history_after_starts(300).len(), EPOCH_HISTORY_MAX);
        // A peer that was offline for more epochs than the history holds cannot detect a rollback.
        let mut offline_peer = PeerEpochs::default();
        offline_peer.record(WAL_INCARNATION, &history_after_starts(3));
        assert_eq!(offline_peer.validate(WAL_INCARNATION, &history_after_starts(300)), Ok(()));
        // Another directory of the node has its own history.
        assert_eq!(peers.validate((WAL, Incarnation(7)), &history_after_starts(1)), Ok(()));
    }

    #[test]
    fn directory_rolled_back_before_known_epoch_is_rejected() {
        let mut peers = PeerEpochs::default();
        assert!(
            peers.record(WAL_INCARNATION, &history_after_starts(5))
                && !peers.record(WAL_INCARNATION, &history_after_starts(5))
        );
        let diverged = Err(Contradiction::Diverged { epoch: 5 });
        assert_eq!(
            peers.validate(WAL_INCARNATION, &history_after_starts(4)),
            Err(Contradiction::StaleHistory { epoch: 5 })
        );
        assert_eq!(peers.validate(WAL_INCARNATION, &[]), Err(Contradiction::StaleHistory { epoch: 5 }));
        // The directory is rolled back to epoch 4 and started twice, so its epoch 5 has a different nonce.
        let mut rolled_back = history_after_starts(4);
        begin_epoch(&mut rolled_back, (4, 40), 5, 999);
        assert_eq!(peers.validate(WAL_INCARNATION, &rolled_back), diverged);
        begin_epoch(&mut rolled_back, (5, 50), 6, 1000);
        assert_eq!(peers.validate(WAL_INCARNATION, &rolled_back), diverged);
        let reloaded_peers = PeerEpochs::decode(&peers.encode()).unwrap();
        assert_eq!(
            reloaded_peers.validate(WAL_INCARNATION, &rolled_back),
            diverged,
            "after a restart of the peer as well"
        );
    }

    #[test]
    fn wal_that_lost_its_tail_is_rejected() {
        let mut peers = PeerEpochs::default();
        peers.record(WAL_INCARNATION, &history_after_starts(5));
        peers.record_durable(WAL, 5, 50);
        peers.record_durable(WAL, 4, 1000); // a delayed message from an earlier epoch
        assert_eq!(peers.validate(WAL_INCARNATION, &history_after_starts(6)), Ok(()));
        peers.record_durable(WAL, 5, 51);
        let lost_tail = Err(Contradiction::LostTail { epoch: 5, durable: 51, recovered_batch: 50 });
        assert_eq!(peers.validate(WAL_INCARNATION, &history_after_starts(6)), lost_tail);
        // An epoch that could not be recorded is not listed, and what it recovered is unknown.
        let mut with_gap = history_after_starts(5);
        begin_epoch(&mut with_gap, (6, 3), 7, 107);
        assert_eq!(peers.validate(WAL_INCARNATION, &with_gap), Ok(()));
    }

    #[test]
    fn file_matches_documented_format_and_limit() {
        let mut peers = PeerEpochs::default();
        peers.record(WAL_INCARNATION, &history_after_starts(5));
        peers.record_durable(WAL, 5, 50);
        // The version (2) and the payload length (6), followed by the payload: one entry, with node 2, shard 0,
        // incarnation 102, epoch 5 and nonce 105. The durable batch is not stored.
        assert_eq!(peers.encode()[12..26], [2, 0, 0, 0, 6, 0, 0, 0, 1, 2, 0, 102, 5, 105]);
        // A file with more than `PEERS_MAX` entries is rejected.
        let known = peers.known[&WAL];
        peers.known.extend((0..PEERS_MAX as u64).map(|node| ((NodeId(node), ShardId(1)), known)));
        assert_eq!(PeerEpochs::decode(&peers.encode()), None);
    }

    #[test]
    fn corrupt_or_truncated_file_is_rejected() {
        let mut peers = PeerEpochs::default();
        for node in 1..=1000 {
            peers.record(
                ((NodeId(node / 2), ShardId(node as u32 % 2)), Incarnation(1)),
                &history_after_starts(3),
            );
        }
        let file = peers.encode();
        assert_eq!((file.len(), PeerEpochs::decode(&file)), (2 * PAGE_BYTES, Some(peers)));
        for offset in (0..file.len()).step_by(37) {
            let mut corrupt_file = file.clone();
            corrupt_file[offset] ^= 1 << (offset % 8);
            assert_eq!(PeerEpochs::decode(&corrupt_file), None, "byte {offset}");
            assert_eq!(PeerEpochs::decode(&file[..offset]), None, "{offset} bytes");
        }
    }
}
