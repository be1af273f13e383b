//! A node that loses its disk for good: a new directory takes its place.
//!
//! This happens in the calm, because the other disks must hold everything that the lost one had. The new node
//! crashes now and then before it is a voter again, or loses its disk once more. An operator admits each new
//! directory, and the core does the rest.

use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use tidelog_types::{NodeId, PartitionId};

/// Longest time without progress until nodes with new disks are voters: a log may be long, and is sent at a bounded
/// rate.
const ADMITTED_MAX_NS: u64 = 60 * SECOND;
/// The time for which clients keep appending meanwhile. A log that grows as fast as it is sent would never catch up.
const UNDER_LOAD_NS: u64 = 20 * SECOND;
/// Time between two requests.
const PAUSE_NS: u64 = SECOND / 8;
/// The range of the time after which the new node is interrupted.
const INTERRUPTED_NS: (u64, u64) = (SECOND / 50, 2 * SECOND);

/// The deadline for nodes with new disks. It is extended while entries arrive.
pub(super) struct CatchUpDeadline {
    limit: u64,
    end: u64,
    clients_rest: u64,
    had: u64,
}

impl CatchUpDeadline {
    pub(super) fn new(run: &Run) -> CatchUpDeadline {
        let now = run.world.now();
        let (limit, clients_rest) = (now + ADMITTED_MAX_NS, now + UNDER_LOAD_NS);
        CatchUpDeadline { limit, end: limit + 9 * ADMITTED_MAX_NS, clients_rest, had: 0 }
    }

    /// Whether these nodes have time left. Also pauses the clients after a while; the caller resumes them.
    pub(super) fn lasts(&mut self, run: &mut Run, nodes: &[u64]) -> bool {
        let now = run.world.now();
        if now >= self.clients_rest {
            run.workload.rest(true);
        }
        let replicas = nodes.iter().flat_map(|id| {
            let run = &run;
            (0..run.profile.partitions).filter_map(move |p| run.cluster.replica(*id, PartitionId(p)))
        });
        let has = replicas.map(|replica| replica.marks().last.0).sum::<u64>();
        if has > self.had {
            (self.had, self.limit) = (has, self.end.min(now + ADMITTED_MAX_NS));
        }
        now < self.limit
    }
}

impl Run {
    /// Replaces the disk of a node that every partition can do without.
    pub(super) fn replace_a_disk(&mut self) -> Verdict {
        if !self.profile.takes_new_nodes() {
            return Ok(());
        }
        let voters = |run: &Run, partition: u64| {
            run.checkers
                .leader(partition)
                .map_or_else(Vec::new, |leader| run.cluster.voters(leader, partition))
        };
        let all: Vec<Vec<u64>> = self.checkers.partitions().iter().map(|p| voters(self, *p)).collect();
        let spare = |id: &u64| all.iter().all(|voters| !voters.contains(id) || voters.len() > 2);
        let spares: Vec<u64> = self.profile.nodes.iter().copied().filter(spare).collect();
        let Some(id) = self.random.pick(&spares).copied() else { return Ok(()) };

        self.lose_disk(id)?;
        self.admit_replacement(id)?;
        *self.dealt.entry("members: a disk replaced for good").or_insert(0) += 1;
        self.use_logs_again()?;
        self.progress()
    }

    /// An operator admits a node that waits on a new disk, and waits until it has its replicas. Now and then the
    /// node crashes meanwhile, or loses its disk.
    pub(super) fn admit_replacement(&mut self, id: u64) -> Verdict {
        let mut interruptions = self.random.below(3);
        let mut next = self.world.now() + self.random.between(INTERRUPTED_NS);
        let mut catch_up = CatchUpDeadline::new(self);
        while let Err(why) = self.ask_to_admit(&[id]) {
            ensure(39, catch_up.lasts(self, &[id]), || {
                format!("node {id} has a new disk, and {why}: {}", self.cluster.describe().join("; "))
            })?;
            self.until(self.world.now() + PAUSE_NS, |_| false)?;
            if interruptions > 0 && self.world.now() >= next {
                interruptions -= 1;
                next = self.world.now() + self.random.between(INTERRUPTED_NS);
                if self.random.coin() {
                    self.lose_disk(id)?;
                } else {
                    self.world.crash(id);
                    self.cluster.reap_process(id);
                    self.boot(id)?;
                }
            }
        }
        self.workload.rest(false);
        Ok(())
    }

    /// Restarts the node at once with an empty disk.
    fn lose_disk(&mut self, id: u64) -> Verdict {
        self.take_disk(id)?;
        self.boot(id)
    }

    /// Crashes the node and wipes its disk. At its next start it asks to join.
    pub(super) fn take_disk(&mut self, id: u64) -> Verdict {
        self.world.crash(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)?;
        self.world.wipe(id);
        drop(self.world.take_durable(id));
        self.checkers.disk_is_new(id);
        self.lost.retain(|(node, _, _)| *node != id);
        self.cluster.joined.insert(id);
        self.diskless.insert(id);
        Ok(())
    }

    /// Asks the core to admit each of these nodes whose current directory it does not know. Returns an error until they
    /// are admitted and all partitions have settled with all their replicas.
    pub(super) fn ask_to_admit(&mut self, ids: &[u64]) -> Result<(), String> {
        let map = self.leading_map().ok_or("the core has no leader")?;
        for &id in ids {
            let directory = super::identity::identity(self, id).map(|identity| identity.incarnation);
            if directory.is_none() || map.directory(NodeId(id)) != directory {
                if !self.workload.changes_members() {
                    let address = self.world.address(id, crate::profile::PORT);
                    self.workload.admit(id, address, map.holds(NodeId(id)) || !self.is_new_to_the_core(id));
                }
                return Err(format!("node {id} is not admitted"));
            }
            if self.cluster.replica(id, PartitionId::CORE).is_none() {
                return Err(format!("node {id} has no replica of the core"));
            }
        }
        self.rests()
    }

    /// Whether no leader of the core has the node as a member.
    fn is_new_to_the_core(&self, id: u64) -> bool {
        let mut cores =
            self.profile.nodes.iter().filter_map(|node| self.cluster.replica(*node, PartitionId::CORE));
        !cores.any(|core| core.is_leader() && core.configuration().member(NodeId(id)).is_some())
    }
}
