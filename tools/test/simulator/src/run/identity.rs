//! Wrong data directories (copied, restored from an older copy, used by two processes, emptied), and crashes during the
//! bootstrap.
//!
//! A node that lost acknowledged entries neither votes nor acknowledges (invariant 20). This is judged by its messages
//! and by whether it opens at all. While a machine has a disk that is not its own, the disk models do not follow it.

use super::{BOOT, Run, SECOND};
use crate::checkers::{Verdict, broken, ensure};
use crate::cluster::ProcessExit;
use crate::faults::InjectedFault;
use std::path::Path;
use std::time::Duration;
use tidelog::internal::Shard;
use tidelog::internal::identity::Identity;
use tidelog::internal::transport::PeerBody;
use tidelog_consensus::{AssertingMessage, Message};
use tidelog_sim::{CrashPoint, DiskImage};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, NodeId, PartitionId};

/// A node's duplicate runs on the machine whose id is the node's id plus this offset.
const DOUBLE: u64 = 1 << 20;
/// The range of the time for which an emptied node runs before it gets its own disk back.
const WIPED_NS: (u64, u64) = (SECOND / 10, 3 * SECOND);
/// The number of disk operations of a first start among which a crash may fall. They cover the creation of the
/// directory, the bootstrap, and the first opening of the WAL.
const BOOTSTRAP_OPERATIONS: u64 = 40;

/// A machine whose disk is not its node's own.
#[derive(Debug)]
pub(super) enum Impostor {
    /// The disk is empty, so the node must not take part. Holds the node's own disk.
    Wiped(DiskImage),
    /// The disk is in an earlier state. Holds the node's own disk.
    RolledBack(DiskImage),
}

impl Impostor {
    fn own(&self) -> &DiskImage {
        match self {
            Impostor::Wiped(own) | Impostor::RolledBack(own) => own,
        }
    }
}

pub(super) fn identity(run: &Run, id: u64) -> Option<Identity> {
    let bytes = run.world.read_raw(id, Path::new("/data/node/identity"))?;
    bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok())
}

impl Run {
    /// Boots all nodes for the first time. Some crash during the bootstrap.
    pub(super) fn first_boots(&mut self) -> Verdict {
        for id in self.profile.nodes.clone() {
            self.world.set_capacity(id, self.profile.disk_bytes);
            let crash = (self.random.below(4) == 0).then(|| {
                let moment = *self
                    .random
                    .pick(&[CrashPoint::Before, CrashPoint::Inside, CrashPoint::After])
                    .unwrap_or(&CrashPoint::Inside);
                (self.random.below(BOOTSTRAP_OPERATIONS), moment)
            });
            match crash {
                None => self.boot(id)?,
                Some(crash) => {
                    self.count_fault(InjectedFault::CrashInBootstrap);
                    let end = self.start_process(id, Some(crash));
                    self.check(id)?;
                    end.map_or(Ok(()), |end| self.ended(id, end))?;
                }
            }
        }
        if self.random.below(3) == 0 {
            let at = self.random.between((1, SECOND / 50));
            let victim = self.random.pick(&self.profile.nodes).copied().unwrap_or(1);
            self.world.alarm(at, super::WIPE + victim);
        }
        Ok(())
    }

    fn count_fault(&mut self, blow: InjectedFault) {
        *self.dealt.entry(blow.name()).or_insert(0) += 1;
    }

    /// Whether any disk records a completed bootstrap.
    fn is_bootstrapped(&self) -> bool {
        self.profile
            .nodes
            .iter()
            .any(|id| identity(self, *id).is_some_and(|identity| identity.bootstrapped.is_some()))
    }

    /// Empties the disk of an initial member before the bootstrap. It then takes part with a new incarnation.
    pub(super) fn wipe_initial_member(&mut self, id: u64) -> Verdict {
        if self.is_bootstrapped() {
            return Ok(());
        }
        self.count_fault(InjectedFault::WipeInitialMember);
        let own = self.world.disk_image(id);
        if self.world.is_up(id) {
            self.end(id, true);
        }
        // The others may not know of its end yet. If they bootstrap with its old incarnation, it needs its old disk
        // back.
        self.world.wipe(id);
        self.impostors.insert(id, Impostor::Wiped(own));
        Ok(())
    }

    /// Copies, duplicates or wipes a node's directory. The node must then be refused or unable to act.
    pub(super) fn spoil_directory(&mut self, blow: InjectedFault, id: u64) -> Verdict {
        let settled = identity(self, id).is_some_and(|identity| identity.bootstrapped.is_some());
        // While no other node has bootstrapped, none knows the old incarnation of an emptied node. It would be an
        // initial member of another cluster.
        let bootstrapped =
            |other: &u64| identity(self, *other).is_some_and(|identity| identity.bootstrapped.is_some());
        let alone = blow == InjectedFault::WipeDirectory
            && !self.profile.nodes.iter().any(|other| *other != id && bootstrapped(other));
        if !settled
            || alone
            || self.impostors.contains_key(&id)
            || self.cluster.nodes.get(&id).is_none_or(|n| n.process.is_none())
        {
            return Ok(());
        }
        self.count_fault(blow);
        let own = self.world.disk_image(id);
        match blow {
            InjectedFault::DoubleDirectory => {
                let double = DOUBLE + id;
                self.world.wipe(double);
                self.world.put_copy(double, &own);
                let end = self.cluster.boot_double(id, double);
                refused(id, &end)
            }
            InjectedFault::CopyDirectory => {
                self.end(id, false);
                self.checkers.read_disk(id)?;
                let own = self.world.disk_image(id);
                self.world.put_copy(id, &own);
                let end = self.start_process(id, None);
                self.cluster.reap_process(id);
                self.world.kill(id);
                drop(self.world.take_durable(id));
                self.world.put_back(id, &own);
                refused(id, &end)
            }
            _ => {
                self.end(id, true);
                self.checkers.read_disk(id)?;
                let own = self.world.disk_image(id);
                self.world.wipe(id);
                self.impostors.insert(id, Impostor::Wiped(own));
                let after = self.random.between(WIPED_NS);
                self.world.alarm(self.world.now() + after, super::WIPE + id);
                Ok(())
            }
        }
    }

    /// Gives a machine its node's own disk back. It boots later.
    pub(super) fn put_own_disk_back(&mut self, id: u64) {
        if self.take_own_disk_back(id) {
            self.world.alarm(self.world.now() + 1, BOOT + id);
        }
    }

    /// Ends a machine that has another disk than its node's own, and gives it that back. Returns whether it did.
    pub(super) fn take_own_disk_back(&mut self, id: u64) -> bool {
        let Some(impostor) = self.impostors.remove(&id) else { return false };
        if matches!(impostor, Impostor::Wiped(_)) && self.is_member_as_it_is(id) {
            return false; // It was emptied before the bootstrap, and the cluster has its new incarnation.
        }
        if self.world.is_up(id) {
            self.world.crash(id);
        }
        self.cluster.reap_process(id);
        // Discard the durable ranges of the other disk.
        drop(self.world.take_durable(id));
        self.world.put_back(id, impostor.own());
        true
    }

    /// Cuts the power of a node if it runs, and starts it on an earlier state of its disk.
    pub(super) fn start_on_older_disk(&mut self, id: u64, older: &DiskImage) -> Verdict {
        if self.world.is_up(id) {
            self.world.crash(id);
            self.cluster.reap_process(id);
            self.checkers.read_disk(id)?;
        }
        self.impostors.insert(id, Impostor::RolledBack(self.world.disk_image(id)));
        self.world.put_back(id, older);
        self.count_fault(InjectedFault::RollBackDisk);
        let end = self.start_process(id, None);
        ensure(20, end.is_none(), || format!("node {id} does not start on an older disk of its own: {end:?}"))
    }

    /// Handles the alarm that wipes an initial member or gives a wiped node its disk back.
    pub(super) fn wipe_alarm(&mut self, id: u64) -> Verdict {
        match self.impostors.get(&id) {
            None if !self.calm => self.wipe_initial_member(id),
            None => Ok(()),
            Some(_) => {
                self.put_own_disk_back(id);
                Ok(())
            }
        }
    }

    /// Checks that a node that runs replicas has durably recorded the members, so that a power loss cannot make it
    /// bootstrap again.
    pub(super) fn check_bootstrap(&mut self, id: u64) -> Verdict {
        let Some(node) = self.cluster.nodes.get(&id) else { return Ok(()) };
        let bootstrapped =
            node.process.as_ref().is_some_and(|process| process.shards().any(Shard::is_bootstrapped));
        if !bootstrapped || !self.bootstrapped.insert((id, node.boots)) {
            return Ok(());
        }
        let page = self.world.durable_range(id, Path::new("/data/node/identity"), 0, PAGE_BYTES);
        let durable = page
            .and_then(|page| Identity::decode(&page).ok())
            .is_some_and(|found| found.bootstrapped.is_some());
        ensure(9, durable, || {
            format!("node {id} runs replicas, and its disk may forget that the cluster was bootstrapped")
        })
    }

    /// Checks the turn of a machine whose disk is not its own.
    pub(super) fn check_impostor(&mut self, id: u64) -> Verdict {
        let Some(impostor) = self.impostors.get(&id) else { return Ok(()) };
        let Some(node) = self.cluster.nodes.get_mut(&id) else { return Ok(()) };
        let sent = node.take_sent();
        node.take_applied();
        let bootstrapped =
            node.process.as_ref().is_some_and(|process| process.shards().any(Shard::is_bootstrapped));
        match impostor {
            Impostor::Wiped(_) if bootstrapped => {
                // Before the others have bootstrapped, it is an initial member like any other.
                let known = self.profile.nodes.iter().filter(|other| **other != id);
                let known =
                    known.filter_map(|other| identity(self, *other)?.bootstrapped).collect::<Vec<_>>();
                let own = identity(self, id).map(|identity| identity.incarnation);
                let counts = known
                    .iter()
                    .all(|bootstrapped| bootstrapped.members.iter().any(|m| Some(m.incarnation) == own));
                ensure(20, counts, || format!("node {id} was emptied, and takes part"))?;
                self.impostors.remove(&id);
                Ok(())
            }
            Impostor::Wiped(_) => {
                // The others bootstrapped with its old incarnation.
                let lost = sent.first().map(|(_, message)| format!("{message:?}"));
                ensure(20, lost.is_none(), || format!("node {id} was emptied, and sent {lost:?}"))?;
                if !self.calm && self.is_bootstrapped_without(id) {
                    self.put_own_disk_back(id);
                }
                Ok(())
            }
            Impostor::RolledBack(_) => sent.iter().try_for_each(|(to, message)| {
                let (says, what) = match &message.message {
                    PeerBody::Raft(Message::Asserting(AssertingMessage::VoteReply { granted, .. })) => {
                        (*granted, "its vote")
                    }
                    PeerBody::Raft(Message::Asserting(AssertingMessage::Vote { .. })) => {
                        (true, "a vote request")
                    }
                    PeerBody::Raft(Message::Asserting(
                        AssertingMessage::AppendReply { matched, .. }
                        | AssertingMessage::HeartbeatReply { matched, .. },
                    )) => (*matched > Index::ZERO, "a confirmation"),
                    _ => (false, ""),
                };
                ensure(20, !says, || {
                    format!("node {id} runs on an older disk, and sent {what} to node {to}: {message:?}")
                })
            }),
        }
    }

    /// Whether the cluster bootstrapped with this node's current incarnation.
    fn is_member_as_it_is(&self, id: u64) -> bool {
        let own = identity(self, id).map(|identity| identity.incarnation);
        let bootstrapped = self.profile.nodes.iter().filter_map(|other| identity(self, *other)?.bootstrapped);
        own.is_some()
            && bootstrapped
                .flat_map(|bootstrapped| bootstrapped.members)
                .any(|m| m.node.0 == id && Some(m.incarnation) == own)
    }

    /// Whether the cluster bootstrapped with another incarnation of this node.
    fn is_bootstrapped_without(&self, id: u64) -> bool {
        let own = identity(self, id).map(|identity| identity.incarnation);
        let others = self.profile.nodes.iter().filter(|other| **other != id);
        others.filter_map(|other| identity(self, *other)?.bootstrapped).any(|bootstrapped| {
            bootstrapped.members.iter().any(|m| m.node.0 == id && Some(m.incarnation) != own)
        })
    }

    /// In the calm, rolls back the disk of a node that leads no partition to before its last acknowledgements. The
    /// other nodes must detect this, even if all of them were restarted meanwhile, and exclude the node. With its own
    /// disk it must be a voter again.
    pub(super) fn roll_back_a_disk(&mut self) -> Verdict {
        let partitions = (0..self.profile.partitions).map(PartitionId).collect::<Vec<_>>();
        let leads = |run: &Run, id: u64| {
            partitions.iter().any(|p| run.cluster.replica(id, *p).is_some_and(|replica| replica.is_leader()))
        };
        let holds = |run: &Run, id: u64| {
            partitions
                .iter()
                .filter(|p| {
                    run.cluster.replica(id, **p).is_some_and(|r| {
                        r.configuration().voters().len() > 2
                            && r.configuration().voters().contains(&NodeId(id))
                    })
                })
                .count()
        };
        let nodes = self.profile.nodes.clone();
        let Some(id) = nodes.into_iter().find(|id| !leads(self, *id) && holds(self, *id) > 0) else {
            return Ok(());
        };
        self.world.crash(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)?;
        let older = self.world.disk_image(id);
        self.boot(id)?;
        let back = self.world.now() + u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        self.until(back, |run| run.checkers.led(run.cluster.nodes.values()).is_ok())?;
        let had: Vec<_> =
            partitions.iter().map(|p| self.cluster.replica(id, *p).map(|r| r.marks().high_water)).collect();
        self.progress()?;
        let settle = self.world.now() + SECOND;
        self.until(settle, |_| false)?;
        let has: Vec<_> =
            partitions.iter().map(|p| self.cluster.replica(id, *p).map(|r| r.marks().high_water)).collect();
        if had == has {
            return Ok(()); // The node has acknowledged nothing since.
        }
        self.world.crash(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)?;
        if self.random.below(2) == 0 {
            let others = self.profile.nodes.clone().into_iter().filter(|other| *other != id);
            for other in others.filter(|other| self.world.is_up(*other)).collect::<Vec<_>>() {
                self.world.crash(other);
                self.cluster.reap_process(other);
                self.checkers.read_disk(other)?;
                self.boot(other)?;
            }
        }
        self.start_on_older_disk(id, &older)?;
        let patience = self.profile.election_timeout * 10 + Duration::from_secs(5);
        let limit = self.world.now() + u64::try_from(patience.as_nanos()).unwrap_or(SECOND);
        let excluded = move |run: &mut Run| {
            let process = run.cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
            process.and_then(|process| process.node().identity()?.excluded).is_some()
        };
        let found_out = self.until(limit, excluded)?;
        self.put_own_disk_back(id);
        if !found_out {
            return broken(20, format!("node {id} runs on an older disk, and the others do not notice"));
        }
        let limit = self.world.now() + u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        let led = self.until(limit, |run| run.checkers.led(run.cluster.nodes.values()).is_ok())?;
        if !led && self.cluster.is_unable_to_elect(self.checkers.partitions()) {
            self.undecided = true;
            return Ok(());
        }
        ensure(18, led, || {
            format!(
                "node {id} has its own disk again, and is not back: {:?}",
                self.checkers.led(self.cluster.nodes.values())
            )
        })
    }
}

/// Checks that a copy of a directory was refused, or failed before that.
fn refused(id: u64, end: &Option<ProcessExit>) -> Verdict {
    ensure(23, !matches!(end, Some(ProcessExit::Misjudged(_))), || {
        format!("a copy of node {id}'s directory: {end:?}")
    })?;
    ensure(20, end.is_some(), || format!("a copy of node {id}'s directory was opened"))
}
