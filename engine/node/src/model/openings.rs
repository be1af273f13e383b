//! The names of WAL openings, by which other nodes detect that a data directory was rolled back.
//!
//! Each opening of a node's WAL has a number, its epoch, and a random name. The identity file lists the newest
//! openings, and the node sends this list in its hello. For each opening the list also has the last batch that the next
//! opening recovered from it. Every message says which batch is durable.
//!
//! A peer remembers the newest opening that it has heard of, in the file `peers`, and the last batch that was durable
//! in it. A directory that was rolled back contradicts this in one of two ways:
//! - it has another name for that opening, or does not know the opening at all;
//! - its next opening recovered less than the peer knows to have been durable.
//!
//! The batch is not stored, so a peer that has restarted since does not detect the second kind. Nothing waits for the
//! write of the file, so that a hanging disk does not block a peer's connection.

use std::collections::BTreeMap;
use tidelog_types::envelope::FileFormat;
use tidelog_types::{Incarnation, NodeId, ShardId};

/// The maximum number of openings that a node lists.
pub const OPENINGS_MAX: usize = 64;
/// The maximum number of peers' WALs that are remembered.
const PEERS_MAX: usize = 4096;
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGP", version: 2 };

/// An opening of a node's WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct WalOpening {
    /// The number of the opening. Numbers rise, and may have gaps.
    pub epoch: u32,
    /// The random name of the opening.
    pub name: u64,
    /// The last batch that the next opening recovered from this one. 0 if there is none yet, or it is unknown.
    pub taken: u64,
}

/// Adds an opening to a node's list. `taken` is an earlier epoch and the last batch that this opening recovered from
/// it.
pub(crate) fn begin(openings: &mut Vec<WalOpening>, taken: (u64, u64), epoch: u32, name: u64) {
    if let Some(last) = openings.last_mut().filter(|last| u64::from(last.epoch) == taken.0) {
        last.taken = taken.1;
    }
    openings.retain(|opening| opening.epoch < epoch);
    openings.push(WalOpening { epoch, name, taken: 0 });
    openings.drain(..openings.len().saturating_sub(OPENINGS_MAX));
}

/// How a directory contradicts what a peer remembers of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Contradiction {
    /// The list ends before the remembered opening. This proves nothing: a hello from before that opening can arrive
    /// after one from it.
    #[error("the node has started since that hello's state (opening {epoch} of its WAL)")]
    Earlier {
        /// The opening that the peer remembers.
        epoch: u32,
    },
    /// The directory has gone on from a state before the remembered opening.
    #[error("the node has started since on a newer state of that directory (opening {epoch} of its WAL)")]
    Opening {
        /// The opening that the peer remembers.
        epoch: u32,
    },
    /// The WAL lost its end.
    #[error(
        "batch {durable} of its WAL was durable in opening {epoch}, and the next opening found no more than batch {taken}"
    )]
    Batch {
        /// The opening.
        epoch: u32,
        /// The last batch that was durable there.
        durable: u64,
        /// The last batch that the next opening recovered.
        taken: u64,
    },
}

/// A WAL, identified by the node and shard that write it.
pub type WalId = (NodeId, ShardId);
/// A WAL and the incarnation of its data directory.
pub type WalIncarnation = (WalId, Incarnation);

#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
struct KnownOpening {
    incarnation: Incarnation,
    epoch: u32,
    name: u64,
    /// The last batch that this process has heard to be durable. It is not stored.
    #[serde(skip)]
    durable: u64,
}

/// The newest known opening of each peer's WAL.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerOpenings {
    known: BTreeMap<WalId, KnownOpening>,
}

impl PeerOpenings {
    /// Compares the openings that a node lists with what is known.
    ///
    /// # Errors
    /// If the node's directory was rolled back, or the list is out of date.
    pub fn judge(
        &self,
        (log, incarnation): WalIncarnation,
        openings: &[WalOpening],
    ) -> Result<(), Contradiction> {
        let known = self.known.get(&log).filter(|known| known.incarnation == incarnation);
        let Some(&KnownOpening { epoch, name, durable, .. }) = known else { return Ok(()) };
        let listed = openings.iter().find(|opening| opening.epoch == epoch);
        match listed {
            Some(opening) if opening.name != name => Err(Contradiction::Opening { epoch }),
            Some(&WalOpening { taken, .. }) if taken != 0 && taken < durable => {
                Err(Contradiction::Batch { epoch, durable, taken })
            }
            Some(_) => Ok(()),
            // The node may have had more openings since than it lists.
            None if openings.first().is_some_and(|oldest| oldest.epoch > epoch) => Ok(()),
            None if openings.last().is_none_or(|newest| newest.epoch < epoch) => {
                Err(Contradiction::Earlier { epoch })
            }
            None => Err(Contradiction::Opening { epoch }),
        }
    }

    /// Records the newest opening of an accepted node. Returns `true` if it is new, so that the file must be written.
    pub fn note(&mut self, (log, incarnation): WalIncarnation, openings: &[WalOpening]) -> bool {
        let Some(&WalOpening { epoch, name, .. }) = openings.last() else { return false };
        let same =
            |known: &KnownOpening| (known.incarnation, known.epoch, known.name) == (incarnation, epoch, name);
        if self.known.get(&log).is_some_and(same)
            || self.known.len() >= PEERS_MAX && !self.known.contains_key(&log)
        {
            return false;
        }
        self.known.insert(log, KnownOpening { incarnation, epoch, name, durable: 0 });
        true
    }

    /// Records the batch that a node reports as durable in an opening of its WAL.
    pub fn note_durable(&mut self, log: WalId, epoch: u64, batch: u64) {
        if let Some(known) = self.known.get_mut(&log).filter(|known| u64::from(known.epoch) == epoch) {
            known.durable = known.durable.max(batch);
        }
    }

    /// The bytes of the file `peers`: whole pages.
    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode(&self.known)
    }

    /// Decodes the file. Returns `None` if it is damaged or has an unknown version.
    pub fn decode(file: &[u8]) -> Option<PeerOpenings> {
        let known: BTreeMap<WalId, KnownOpening> = FORMAT.decode(file).ok()?;
        (known.len() <= PEERS_MAX).then_some(PeerOpenings { known })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::limits::PAGE_BYTES;

    const LOG: WalId = (NodeId(2), ShardId(0));
    const OWN: WalIncarnation = (LOG, Incarnation(102));

    /// Returns the list of a node that was started `times` times. Opening n is named 100 + n, and 10 n batches were
    /// recovered from it.
    fn started(times: u32) -> Vec<WalOpening> {
        let mut openings = Vec::new();
        for epoch in 1..=times {
            let before = u64::from(epoch - 1);
            begin(&mut openings, (before, 10 * before), epoch, 100 + u64::from(epoch));
        }
        openings
    }

    #[test]
    fn a_directory_that_goes_on_is_accepted() {
        let mut peers = PeerOpenings::default();
        for times in [1, 2, 2, 5, 300] {
            assert_eq!(peers.judge(OWN, &started(times)), Ok(()), "{times}");
            peers.note(OWN, &started(times));
            peers.note_durable(LOG, u64::from(times), 10 * u64::from(times));
        }
        assert_eq!(started(300).len(), OPENINGS_MAX);
        // A peer that was away during more openings than are listed cannot tell.
        let mut away = PeerOpenings::default();
        away.note(OWN, &started(3));
        assert_eq!(away.judge(OWN, &started(300)), Ok(()));
        // Another directory of the node has its own history.
        assert_eq!(peers.judge((LOG, Incarnation(7)), &started(1)), Ok(()));
    }

    #[test]
    fn a_directory_from_before_an_opening_is_refused() {
        let mut peers = PeerOpenings::default();
        assert!(peers.note(OWN, &started(5)) && !peers.note(OWN, &started(5)));
        let older = Err(Contradiction::Opening { epoch: 5 });
        assert_eq!(peers.judge(OWN, &started(4)), Err(Contradiction::Earlier { epoch: 5 }));
        assert_eq!(peers.judge(OWN, &[]), Err(Contradiction::Earlier { epoch: 5 }));
        let mut again = started(4);
        begin(&mut again, (4, 40), 5, 999);
        assert_eq!(peers.judge(OWN, &again), older);
        begin(&mut again, (5, 50), 6, 1000);
        assert_eq!(peers.judge(OWN, &again), older);
        let stored = PeerOpenings::decode(&peers.encode()).unwrap();
        assert_eq!(stored.judge(OWN, &again), older, "after a restart of the peer as well");
    }

    #[test]
    fn a_log_that_lost_its_end_is_refused() {
        let mut peers = PeerOpenings::default();
        peers.note(OWN, &started(5));
        peers.note_durable(LOG, 5, 50);
        peers.note_durable(LOG, 4, 1000); // a late message of an earlier opening
        assert_eq!(peers.judge(OWN, &started(6)), Ok(()));
        peers.note_durable(LOG, 5, 51);
        let lost = Err(Contradiction::Batch { epoch: 5, durable: 51, taken: 50 });
        assert_eq!(peers.judge(OWN, &started(6)), lost);
        // An opening that could not be recorded is not listed, and what it recovered is unknown.
        let mut unnamed = started(5);
        begin(&mut unnamed, (6, 3), 7, 107);
        assert_eq!(peers.judge(OWN, &unnamed), Ok(()));
    }

    #[test]
    fn the_file_has_the_documented_bytes_and_bound() {
        let mut peers = PeerOpenings::default();
        peers.note(OWN, &started(5));
        peers.note_durable(LOG, 5, 50);
        assert_eq!(peers.encode()[12..26], [2, 0, 0, 0, 6, 0, 0, 0, 1, 2, 0, 102, 5, 105]);
        let known = peers.known[&LOG];
        peers.known.extend((0..PEERS_MAX as u64).map(|node| ((NodeId(node), ShardId(1)), known)));
        assert_eq!(PeerOpenings::decode(&peers.encode()), None);
    }

    #[test]
    fn a_damaged_file_is_nobodys_memory() {
        let mut peers = PeerOpenings::default();
        for node in 1..=1000 {
            peers.note(((NodeId(node / 2), ShardId(node as u32 % 2)), Incarnation(1)), &started(3));
        }
        let file = peers.encode();
        assert_eq!((file.len(), PeerOpenings::decode(&file)), (2 * PAGE_BYTES, Some(peers)));
        for at in (0..file.len()).step_by(37) {
            let mut bad = file.clone();
            bad[at] ^= 1 << (at % 8);
            assert_eq!(PeerOpenings::decode(&bad), None, "byte {at}");
            assert_eq!(PeerOpenings::decode(&file[..at]), None, "{at} bytes");
        }
    }
}
