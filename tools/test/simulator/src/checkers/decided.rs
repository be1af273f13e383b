//! Checks the decisions of candidates with damaged entries: entries that were truncated because the other replicas
//! denied having them, and entries that were repaired.
//!
//! A truncation must follow from denials that were sent (invariant 8). They must come from so many voters that no
//! majority can have the entry. Each voter's hard state must have the generation of the truncation.

use super::content::Contents;
use super::durable_log::DurableLog;
use super::violation::{Verdict, ensure};
use crate::members::{Member, number};
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::transport::{PeerBody, PeerMessage};
use tidelog_consensus::{RepairMessage, Replica};
use tidelog_types::{Generation, Index, Position};

/// The first damaged entry of an elected candidate when it was last observed, within one opening of its WAL.
#[derive(Clone, Copy, Debug)]
struct ObservedDamage {
    run_id: (u64, u64),
    generation: Generation,
    lost: Position,
}

/// The key of a denial: the asking node, the partition, the generation in the sender's hard state, and the entry.
type DenialKey = (u64, u64, Generation, Position);

/// The pending decisions and the denials of all replicas.
#[derive(Debug, Default)]
pub(crate) struct DenialChecker {
    deciding: BTreeMap<(u64, u64), ObservedDamage>,
    /// The senders of each denial.
    denials: BTreeMap<DenialKey, BTreeSet<Member>>,
    /// The number of candidates that truncated their log in the generation that they were elected for. No other node
    /// leads that generation.
    pub(crate) truncated: u64,
    /// The number of candidates that became leader with the damaged entry repaired.
    pub(crate) healed: u64,
}

impl DenialChecker {
    /// Records a denial that `node` sent to `to`.
    pub(crate) fn sent(&mut self, node: u64, to: u64, message: &PeerMessage) {
        let PeerBody::Repair(RepairMessage::Missing { generation, first, damaged: false, promised }) =
            message.message
        else {
            return;
        };
        let denied = (to, message.partition.0, promised, Position::new(first, generation));
        self.denials.entry(denied).or_default().insert((node, number(message.ends.from)));
    }

    /// Checks a replica's state after a turn.
    pub(crate) fn observe(
        &mut self,
        node: u64,
        run_id: (u64, u64),
        partition: u64,
        replica: &Replica,
        log: &DurableLog,
        contents: &Contents,
    ) -> Verdict {
        let key = (node, partition);
        let generation = replica.generation();
        if let Some(seen) = self.deciding.remove(&key)
            && (seen.run_id, seen.generation) == (run_id, generation)
        {
            let there = replica.log().generation_at(seen.lost.index) == Some(seen.lost.generation);
            self.truncated += u64::from(!there);
            self.healed += u64::from(there && replica.is_leader());
            // The first truncated entry may be an earlier one that was found damaged only in this turn.
            let denied = |first: Index| {
                let from = (node, partition, generation, Position::new(first, Generation(0)));
                let to = (node, partition, generation, Position::new(first, Generation(u64::MAX)));
                // Use the members at that entry, which are its own if it is a membership change.
                self.denials.range(from..=to).any(|((.., entry), by)| {
                    let own = contents.get(partition, entry.generation.0, first.0);
                    let own = own.and_then(|content| content.members.clone());
                    let members = own.or_else(|| contents.members_at(partition, log, first.0));
                    contents.is_denied(partition, members.as_deref(), by)
                })
            };
            let low = replica.marks().high_water.0 + 1;
            ensure(
                8,
                there || (low.min(seen.lost.index.0)..=seen.lost.index.0).any(|i| denied(Index(i))),
                || {
                    format!(
                        "node {node} partition {partition}: the candidate of generation {generation} truncated {:?}, which no blocking set of voters has denied under a promise of that generation",
                        seen.lost
                    )
                },
            )?;
        }
        let lost = replica.status().deciding.then(|| replica.log().damaged_from(Index(1))).flatten();
        if let Some((index, of)) = lost.and_then(|index| Some((index, replica.log().generation_at(index)?))) {
            self.deciding.insert(key, ObservedDamage { run_id, generation, lost: Position::new(index, of) });
        }
        Ok(())
    }
}
