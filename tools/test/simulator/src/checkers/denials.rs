//! Checks how an elected candidate resolves its corrupt entries: it either repairs an entry from a peer, or truncates
//! it because the other replicas deny having it.
//!
//! A truncation must be justified by denials that were actually sent (invariant 8). They must come from so many voters
//! that no majority can have the entry, and each voter's hard state must have the generation in which the truncation
//! happens. Otherwise the candidate must be in a new recovery epoch, and every other member must have reported in its
//! generation that the entry is absent or torn there, and not known to be committed.

use super::content::Contents;
use super::durable_log::DurableLog;
use super::violation::{CheckResult, ensure};
use crate::members::{Member, replica_number};
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::transport::{PeerBody, PeerMessage};
use tidelog_consensus::{MissingReason, RepairMessage, Replica};
use tidelog_types::{Generation, Index, Position};

/// The first corrupt entry of an elected candidate when it was last observed. Only valid within one WAL epoch.
#[derive(Clone, Copy, Debug)]
struct ObservedCorruption {
    /// Identifies the node's process and its WAL epoch, which begins each time the WAL is opened.
    run_id: (u64, u64),
    /// The generation for which the candidate was elected.
    generation: Generation,
    entry: Position,
}

/// The key of a denial: the requesting node, the partition, the generation in the sender's hard state, and the entry.
type DenialKey = (u64, u64, Generation, Position);

/// Tracks the candidates that are resolving corruption, and the denials that all replicas have sent.
#[derive(Debug, Default)]
pub(crate) struct DenialChecker {
    /// The candidates that are resolving corruption, by (node, partition).
    resolving: BTreeMap<(u64, u64), ObservedCorruption>,
    /// The senders of each denial.
    denials: BTreeMap<DenialKey, BTreeSet<Member>>,
    /// The senders of each report that an entry is absent or torn, and not known to be committed.
    without_copy: BTreeMap<DenialKey, BTreeSet<Member>>,
    /// The number of candidates that truncated their log in the generation that they were elected for. No other node
    /// leads that generation.
    pub(crate) truncated: u64,
    /// The number of candidates that became leader with the corrupt entry repaired.
    pub(crate) repaired: u64,
}

impl DenialChecker {
    /// Records `message`, sent by `node` to `to`, if it reports that an entry is absent or torn.
    pub(crate) fn on_sent(&mut self, node: u64, to: u64, message: &PeerMessage) {
        let PeerBody::Repair(RepairMessage::Missing(report)) = message.message else { return };
        let key = (to, message.partition.0, report.durable_generation, report.entry);
        let sender = (node, replica_number(message.replicas.from));
        if report.reason == MissingReason::Absent {
            self.denials.entry(key).or_default().insert(sender);
        }
        if report.reason.is_absent_or_torn() && report.committed < report.entry.index {
            self.without_copy.entry(key).or_default().insert(sender);
        }
    }

    /// Checks a replica's state after a tick.
    pub(crate) fn observe(
        &mut self,
        node: u64,
        run_id: (u64, u64),
        partition: u64,
        replica: &Replica,
        log: &DurableLog,
        contents: &Contents,
    ) -> CheckResult {
        let key = (node, partition);
        let generation = replica.generation();
        if let Some(observed) = self.resolving.remove(&key)
            && (observed.run_id, observed.generation) == (run_id, generation)
        {
            let still_has_entry =
                replica.log().generation_at(observed.entry.index) == Some(observed.entry.generation);
            self.truncated += u64::from(!still_has_entry);
            self.repaired += u64::from(still_has_entry && replica.is_leader());
            // The first truncated entry may be an earlier one whose corruption was only found in this tick.
            let is_denied = |first_truncated: Index| {
                let lowest_key = (node, partition, generation, Position::new(first_truncated, Generation(0)));
                let highest_key =
                    (node, partition, generation, Position::new(first_truncated, Generation(u64::MAX)));
                // Use the configuration in force at that entry, which is the entry's own if it is a membership change.
                self.denials.range(lowest_key..=highest_key).any(|((.., entry), deniers)| {
                    let entry_members = contents.get(partition, entry.generation.0, first_truncated.0);
                    let entry_members = entry_members.and_then(|content| content.members.clone());
                    let members =
                        entry_members.or_else(|| contents.members_at(partition, log, first_truncated.0));
                    contents.is_denied(partition, members.as_deref(), deniers)
                })
            };
            let is_given_up = |first_truncated: Index| {
                let key = |entry_generation| {
                    (node, partition, generation, Position::new(first_truncated, entry_generation))
                };
                let members = replica.configuration();
                let peers = replica.peers().iter().filter_map(|peer| members.member(*peer));
                let peers =
                    BTreeSet::from_iter(peers.map(|peer| (peer.node.0, replica_number(peer.added_at))));
                self.without_copy.range(key(Generation(0))..=key(Generation(u64::MAX))).any(
                    |((.., entry), senders)| {
                        generation.recovery_epoch() > entry.generation.recovery_epoch()
                            && peers.is_subset(senders)
                    },
                )
            };
            let first_uncommitted = replica.watermarks().high_water.0 + 1;
            ensure(
                8,
                still_has_entry
                    || (first_uncommitted.min(observed.entry.index.0)..=observed.entry.index.0)
                        .any(|i| is_denied(Index(i)) || is_given_up(Index(i))),
                || {
                    format!(
                        "node {node} partition {partition}: the candidate of generation {generation} truncated {:?}, although too few voters with that generation in their hard state denied having it",
                        observed.entry
                    )
                },
            )?;
        }
        let first_corrupt = replica.first_blocking_entry().filter(|_| replica.status().resolving_corruption);
        if let Some((index, entry_generation)) =
            first_corrupt.and_then(|index| Some((index, replica.log().generation_at(index)?)))
        {
            self.resolving.insert(
                key,
                ObservedCorruption { run_id, generation, entry: Position::new(index, entry_generation) },
            );
        }
        Ok(())
    }
}
