//! A majority of the nodes loses its disks for good, and an operator has every partition go on with what is
//! left.
//!
//! Entries that only the lost disks had would be lost with them. So the disks are lost at a moment at which one
//! node has everything that was committed. Then nothing may be missing afterwards, and all rules hold as ever. The
//! lost nodes return with empty disks, and become voters again.

use super::replaced::Patience;
use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use crate::profile::with_core;
use std::collections::BTreeMap;
use tidelog_consensus::{GENERATIONS_LEFT_OUT, Replica};
use tidelog_net::ClientRequest;
use tidelog_types::{Generation, NodeId, PartitionId};

/// For so long a moment is waited for at which the node has everything.
const MOMENT_MAX_NS: u64 = 2 * SECOND;
/// Longest until every partition goes on.
const WAIT_MAX_NS: u64 = 60 * SECOND;
/// Time between two requests.
const PAUSE_NS: u64 = SECOND / 8;

impl Run {
    pub(super) fn lose_a_majority(&mut self) -> Verdict {
        let nodes = self.profile.nodes.clone();
        if !self.profile.can_lose_a_majority() {
            return Ok(());
        }
        // A leader is up to date most of the time.
        let partition = self.random.below(self.profile.partitions);
        let Some(kept) = self.checkers.leader(partition) else { return Ok(()) };
        let (partitions, core) = (self.profile.partitions, PartitionId::CORE.get());
        let has_all = move |run: &mut Run| {
            with_core(partitions).all(|partition| {
                let replica = run.cluster.replica(kept, PartitionId(partition));
                let settled = replica.is_some_and(|replica| {
                    let voters = replica.configuration().voters().len();
                    !replica.configuration().is_joint() && voters == 3 && replica.damaged_entries() == 0
                });
                let committed =
                    if partition == core { run.core_mark() } else { run.checkers.committed(partition) };
                settled && replica.map(|r| r.marks().durable.0) >= Some(committed)
            })
        };
        if !self.until(self.world.now() + MOMENT_MAX_NS, has_all)? {
            return Ok(()); // it is never up to date in all partitions at once
        }
        let lost: Vec<u64> = nodes.iter().copied().filter(|id| *id != kept).collect();
        for id in &lost {
            self.take_disk(*id)?;
        }

        let limit = self.world.now() + WAIT_MAX_NS;
        let mut promises = BTreeMap::new();
        loop {
            let alone = |partition: &u64| {
                let replica = self.cluster.replica(kept, PartitionId(*partition));
                // The leader of before does not know for a moment that it has lost the others.
                let alone = |r: &Replica| r.is_leader() && r.configuration().members().len() == 1;
                replica.is_some_and(|r| alone(r) && r.configured_at().index <= r.marks().high_water)
            };
            let Some(partition) = with_core(partitions).find(|partition| !alone(partition)) else {
                break;
            };
            ensure(18, self.world.now() < limit, || {
                format!("partition {partition} does not go on: {}", self.cluster.describe().join("; "))
            })?;
            let replica = self.cluster.replica(kept, PartitionId(partition));
            if let Some(replica) = replica.filter(|_| !self.workload.changes_members()) {
                let name = PartitionId(partition);
                let now = replica.generation();
                let promise =
                    *promises.entry(partition).or_insert(Generation(now.0 + 2 * GENERATIONS_LEFT_OUT));
                self.workload.recover(match now < promise {
                    true => ClientRequest::prepare_recovery(name, NodeId(kept), promise, NodeId(kept)),
                    false => ClientRequest::recover(name, NodeId(kept), replica.last(), now, Vec::new()),
                });
            }
            self.until(self.world.now() + PAUSE_NS, |_| false)?;
        }
        for id in &lost {
            self.boot(*id)?;
        }
        let mut patience = Patience::new(self);
        while let Err(why) = self.ask_to_admit(&lost) {
            ensure(18, patience.lasts(self, &lost), || {
                format!("nodes {lost:?} are no voters again: {why}: {}", self.cluster.describe().join("; "))
            })?;
            self.until(self.world.now() + PAUSE_NS, |_| false)?;
        }
        self.workload.rest(false);
        *self.dealt.entry("members: a majority lost for good").or_insert(0) += 1;
        self.progress()
    }

    /// The last entry of the consistent core that some replica knows to be committed.
    fn core_mark(&self) -> u64 {
        let core = PartitionId::CORE;
        let replicas = self.profile.nodes.iter().filter_map(|node| self.cluster.replica(*node, core));
        replicas.map(|replica| replica.marks().high_water.0).max().unwrap_or(0)
    }
}
