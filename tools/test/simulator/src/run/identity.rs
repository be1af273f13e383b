//! Faults that give a node the wrong data directory (copied, restored from an older copy, used by two processes, or
//! wiped), and crashes during the bootstrap.
//!
//! A node that lost acknowledged entries must neither vote nor acknowledge (invariant 20). This is checked from its
//! messages and from whether it starts at all. While a machine has a disk that is not its own, it is an *impostor*, and
//! the checkers' models of the disks do not track it.
//!
//! An *incarnation* is the random id that a data directory gets when it is created. The *bootstrap* is the first
//! start of the cluster, in which the initial members record each other's incarnations.

use super::{ALARM_BOOT, Run, SECOND};
use crate::checkers::{CheckResult, ensure, violated};
use crate::faults::InjectedFault;
use crate::node::ProcessExit;
use std::path::Path;
use std::time::Duration;
use tidelog::internal::Shard;
use tidelog::internal::identity::Identity;
use tidelog::internal::transport::PeerBody;
use tidelog_consensus::{AssertingMessage, Message};
use tidelog_sim::{CrashPoint, DiskImage};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, NodeId, PartitionId};

/// A node's duplicate runs on the machine whose ID is the node's ID plus this offset.
const DUPLICATE_ID_OFFSET: u64 = 1 << 20;
/// The range of the time for which a wiped node runs before it gets its original disk back.
const WIPED_NS: (u64, u64) = (SECOND / 10, 3 * SECOND);
/// A crash during the first start hits one of this many initial disk operations. They cover the creation of the
/// directory, the bootstrap, and opening the WAL for the first time.
const BOOTSTRAP_OPERATIONS: u64 = 40;

/// A machine that runs on a different disk than its node's original one.
#[derive(Debug)]
pub(super) enum Impostor {
    /// The disk is empty, so the node must not participate. Holds the node's original disk.
    Wiped(DiskImage),
    /// The disk is rolled back to an earlier state. Holds the node's original disk.
    RolledBack(DiskImage),
}

impl Impostor {
    fn original_disk(&self) -> &DiskImage {
        match self {
            Impostor::Wiped(disk) | Impostor::RolledBack(disk) => disk,
        }
    }
}

/// Reads the identity file of a node's data directory.
pub(super) fn read_identity(run: &Run, id: u64) -> Option<Identity> {
    let bytes = run.world.read_raw(id, Path::new("/data/node/identity"))?;
    bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok())
}

impl Run {
    /// Boots all nodes for the first time. Some crash during the bootstrap.
    pub(super) fn boot_initial_members(&mut self) -> CheckResult {
        for id in self.profile.nodes.clone() {
            self.world.set_capacity(id, self.profile.disk_bytes);
            let crash = (self.random.below(4) == 0).then(|| {
                let crash_point = *self
                    .random
                    .pick(&[CrashPoint::Before, CrashPoint::Inside, CrashPoint::After])
                    .unwrap_or(&CrashPoint::Inside);
                (self.random.below(BOOTSTRAP_OPERATIONS), crash_point)
            });
            match crash {
                None => self.boot(id)?,
                Some(crash) => {
                    self.count_fault(InjectedFault::CrashInBootstrap);
                    let exit = self.start_process(id, Some(crash));
                    self.check_node(id)?;
                    exit.map_or(Ok(()), |exit| self.on_process_exit(id, exit))?;
                }
            }
        }
        if self.random.below(3) == 0 {
            let wipe_at = self.random.between((1, SECOND / 50));
            let victim = self.random.pick(&self.profile.nodes).copied().unwrap_or(1);
            self.world.set_alarm(wipe_at, super::ALARM_WIPE + victim);
        }
        Ok(())
    }

    fn count_fault(&mut self, fault: InjectedFault) {
        *self.fault_counts.entry(fault.name()).or_insert(0) += 1;
    }

    /// Whether any disk records a completed bootstrap.
    fn is_bootstrapped(&self) -> bool {
        self.profile
            .nodes
            .iter()
            .any(|id| read_identity(self, *id).is_some_and(|identity| identity.bootstrapped.is_some()))
    }

    /// Wipes the disk of an initial member before the bootstrap. The node then participates with a new incarnation.
    pub(super) fn wipe_initial_member(&mut self, id: u64) -> CheckResult {
        if self.is_bootstrapped() {
            return Ok(());
        }
        self.count_fault(InjectedFault::WipeInitialMember);
        let original_image = self.world.disk_image(id);
        if self.world.is_up(id) {
            self.terminate(id, true);
        }
        // The other nodes may not have noticed the crash yet. If they bootstrap with the node's old incarnation, it
        // needs its original disk back.
        self.world.wipe(id);
        self.impostors.insert(id, Impostor::Wiped(original_image));
        Ok(())
    }

    /// Copies, duplicates or wipes a node's directory. The node must then fail to start or be unable to participate.
    pub(super) fn inject_directory_fault(&mut self, fault: InjectedFault, id: u64) -> CheckResult {
        let is_member = read_identity(self, id).is_some_and(|identity| identity.bootstrapped.is_some());
        // Until another node has bootstrapped, no node knows the old incarnation of a wiped node, which would then be
        // an initial member of a different cluster.
        let bootstrapped =
            |other: &u64| read_identity(self, *other).is_some_and(|identity| identity.bootstrapped.is_some());
        let wipe_is_undetectable = fault == InjectedFault::WipeDirectory
            && !self.profile.nodes.iter().any(|other| *other != id && bootstrapped(other));
        if !is_member
            || wipe_is_undetectable
            || self.impostors.contains_key(&id)
            || self.cluster.nodes.get(&id).is_none_or(|n| n.process.is_none())
        {
            return Ok(());
        }
        self.count_fault(fault);
        let original_image = self.world.disk_image(id);
        match fault {
            InjectedFault::DuplicateDirectory => {
                let duplicate_id = DUPLICATE_ID_OFFSET + id;
                self.world.wipe(duplicate_id);
                self.world.restore_image_as_copy(duplicate_id, &original_image);
                let exit = self.cluster.boot_duplicate(id, duplicate_id);
                check_copy_rejected(id, &exit)
            }
            InjectedFault::CopyDirectory => {
                self.terminate(id, false);
                self.checkers.read_disk(id)?;
                let original_image = self.world.disk_image(id);
                self.world.restore_image_as_copy(id, &original_image);
                let exit = self.start_process(id, None);
                self.cluster.reap_process(id);
                self.world.kill(id);
                drop(self.world.take_durable(id));
                self.world.restore_image(id, &original_image);
                check_copy_rejected(id, &exit)
            }
            _ => {
                self.terminate(id, true);
                self.checkers.read_disk(id)?;
                let original_image = self.world.disk_image(id);
                self.world.wipe(id);
                self.impostors.insert(id, Impostor::Wiped(original_image));
                let delay = self.random.between(WIPED_NS);
                self.world.set_alarm(self.world.now() + delay, super::ALARM_WIPE + id);
                Ok(())
            }
        }
    }

    /// Restores a node's original disk, if it runs on another one, and schedules its boot.
    pub(super) fn restore_disk_and_reboot(&mut self, id: u64) {
        if self.restore_original_disk(id) {
            self.world.set_alarm(self.world.now() + 1, ALARM_BOOT + id);
        }
    }

    /// If a node runs on a disk other than its original one, crashes it and restores the original disk. Returns whether
    /// it did.
    pub(super) fn restore_original_disk(&mut self, id: u64) -> bool {
        let Some(impostor) = self.impostors.remove(&id) else { return false };
        if matches!(impostor, Impostor::Wiped(_)) && self.is_member_with_current_incarnation(id) {
            return false; // It was wiped before the bootstrap, so the cluster knows its new incarnation.
        }
        if self.world.is_up(id) {
            self.world.crash(id);
        }
        self.cluster.reap_process(id);
        // Discard the durable ranges of the other disk.
        drop(self.world.take_durable(id));
        self.world.restore_image(id, impostor.original_disk());
        true
    }

    /// Cuts a node's power if it is running, and starts it on an earlier state of its disk.
    pub(super) fn start_on_older_disk(&mut self, id: u64, older_image: &DiskImage) -> CheckResult {
        if self.world.is_up(id) {
            self.world.crash(id);
            self.cluster.reap_process(id);
            self.checkers.read_disk(id)?;
        }
        self.impostors.insert(id, Impostor::RolledBack(self.world.disk_image(id)));
        self.world.restore_image(id, older_image);
        self.count_fault(InjectedFault::RollBackDisk);
        let exit = self.start_process(id, None);
        ensure(20, exit.is_none(), || {
            format!("node {id} does not start on an older disk of its own: {exit:?}")
        })
    }

    /// Handles the alarm that wipes an initial member or gives a wiped node its disk back.
    pub(super) fn on_wipe_alarm(&mut self, id: u64) -> CheckResult {
        match self.impostors.get(&id) {
            None if !self.fault_free => self.wipe_initial_member(id),
            None => Ok(()),
            Some(_) => {
                self.restore_disk_and_reboot(id);
                Ok(())
            }
        }
    }

    /// Checks that a node that runs replicas has durably recorded the members, so that a power loss cannot make it
    /// bootstrap again.
    pub(super) fn check_bootstrap(&mut self, id: u64) -> CheckResult {
        let Some(node) = self.cluster.nodes.get(&id) else { return Ok(()) };
        let bootstrapped =
            node.process.as_ref().is_some_and(|process| process.shards().any(Shard::is_bootstrapped));
        if !bootstrapped || !self.bootstrapped.insert((id, node.boots)) {
            return Ok(());
        }
        let page = self.world.durable_range(id, Path::new("/data/node/identity"), 0, PAGE_BYTES);
        let is_durable = page
            .and_then(|page| Identity::decode(&page).ok())
            .is_some_and(|identity| identity.bootstrapped.is_some());
        ensure(9, is_durable, || {
            format!("node {id} runs replicas, and its disk may forget that the cluster was bootstrapped")
        })
    }

    /// Checks the tick of a machine that does not run on its original disk.
    pub(super) fn check_impostor(&mut self, id: u64) -> CheckResult {
        let Some(impostor) = self.impostors.get(&id) else { return Ok(()) };
        let Some(node) = self.cluster.nodes.get_mut(&id) else { return Ok(()) };
        let sent = node.take_sent();
        node.take_applied();
        let bootstrapped =
            node.process.as_ref().is_some_and(|process| process.shards().any(Shard::is_bootstrapped));
        match impostor {
            Impostor::Wiped(_) if bootstrapped => {
                // Before the others have bootstrapped, it is an initial member like any other.
                let other_nodes = self.profile.nodes.iter().filter(|other| **other != id);
                let bootstrap_records = other_nodes
                    .filter_map(|other| read_identity(self, *other)?.bootstrapped)
                    .collect::<Vec<_>>();
                let incarnation = read_identity(self, id).map(|identity| identity.incarnation);
                let is_member = bootstrap_records.iter().all(|bootstrapped| {
                    bootstrapped.members.iter().any(|member| Some(member.incarnation) == incarnation)
                });
                ensure(20, is_member, || format!("node {id} was wiped, but participates"))?;
                self.impostors.remove(&id);
                Ok(())
            }
            Impostor::Wiped(_) => {
                // A wiped node that has not bootstrapped must stay silent. If the others bootstrapped with its old
                // incarnation, it can never take part, so it gets its original disk back.
                let first_message = sent.first().map(|(_, message)| format!("{message:?}"));
                ensure(20, first_message.is_none(), || {
                    format!("node {id} was wiped, but sent {first_message:?}")
                })?;
                if !self.fault_free && self.is_bootstrapped_without(id) {
                    self.restore_disk_and_reboot(id);
                }
                Ok(())
            }
            Impostor::RolledBack(_) => sent.iter().try_for_each(|(to, message)| {
                let (is_forbidden, description) = match &message.message {
                    PeerBody::Raft(Message::Asserting(AssertingMessage::VoteReply { granted, .. })) => {
                        (*granted, "its vote")
                    }
                    PeerBody::Raft(Message::Asserting(AssertingMessage::Vote { .. })) => {
                        (true, "a vote request")
                    }
                    PeerBody::Raft(Message::Asserting(
                        AssertingMessage::AppendReply { matched, .. }
                        | AssertingMessage::HeartbeatReply { matched, .. },
                    )) => (*matched > Index::ZERO, "an acknowledgement"),
                    _ => (false, ""),
                };
                ensure(20, !is_forbidden, || {
                    format!(
                        "node {id} runs on an older disk, and sent {description} to node {to}: {message:?}"
                    )
                })
            }),
        }
    }

    /// Whether the cluster bootstrapped with this node's current incarnation.
    fn is_member_with_current_incarnation(&self, id: u64) -> bool {
        let incarnation = read_identity(self, id).map(|identity| identity.incarnation);
        let bootstrapped =
            self.profile.nodes.iter().filter_map(|other| read_identity(self, *other)?.bootstrapped);
        incarnation.is_some()
            && bootstrapped
                .flat_map(|bootstrapped| bootstrapped.members)
                .any(|member| member.node.0 == id && Some(member.incarnation) == incarnation)
    }

    /// Whether the cluster bootstrapped with another incarnation of this node.
    fn is_bootstrapped_without(&self, id: u64) -> bool {
        let incarnation = read_identity(self, id).map(|identity| identity.incarnation);
        let others = self.profile.nodes.iter().filter(|other| **other != id);
        others.filter_map(|other| read_identity(self, *other)?.bootstrapped).any(|bootstrapped| {
            bootstrapped
                .members
                .iter()
                .any(|member| member.node.0 == id && Some(member.incarnation) != incarnation)
        })
    }

    /// In the fault-free phase, rolls back the disk of a node that leads no partition to a state before its last
    /// acknowledgements. The other nodes must detect this and exclude the node, even if all of them were restarted in
    /// the meantime. Once it has its original disk back, the node must be a voter again.
    pub(super) fn check_disk_rollback(&mut self) -> CheckResult {
        let partitions = (0..self.profile.partitions).map(PartitionId).collect::<Vec<_>>();
        let is_leader = |run: &Run, id: u64| {
            partitions.iter().any(|partition| {
                run.cluster.replica(id, *partition).is_some_and(|replica| replica.is_leader())
            })
        };
        let voter_count = |run: &Run, id: u64| {
            partitions
                .iter()
                .filter(|partition| {
                    run.cluster.replica(id, **partition).is_some_and(|replica| {
                        replica.configuration().voters().len() > 2
                            && replica.configuration().voters().contains(&NodeId(id))
                    })
                })
                .count()
        };
        let nodes = self.profile.nodes.clone();
        let Some(id) = nodes.into_iter().find(|id| !is_leader(self, *id) && voter_count(self, *id) > 0)
        else {
            return Ok(());
        };
        self.world.crash(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)?;
        let older_image = self.world.disk_image(id);
        self.boot(id)?;
        let rejoin_deadline =
            self.world.now() + u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        self.run_until(rejoin_deadline, |run| {
            run.checkers.check_leaders(run.cluster.nodes.values()).is_ok()
        })?;
        let high_water_marks_before: Vec<_> = partitions
            .iter()
            .map(|partition| {
                self.cluster.replica(id, *partition).map(|replica| replica.watermarks().high_water)
            })
            .collect();
        self.wait_for_progress()?;
        let settled_at = self.world.now() + SECOND;
        self.run_until(settled_at, |_| false)?;
        let high_water_marks_after: Vec<_> = partitions
            .iter()
            .map(|partition| {
                self.cluster.replica(id, *partition).map(|replica| replica.watermarks().high_water)
            })
            .collect();
        if high_water_marks_before == high_water_marks_after {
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
        self.start_on_older_disk(id, &older_image)?;
        let timeout = self.profile.election_timeout * 10 + Duration::from_secs(5);
        let deadline = self.world.now() + u64::try_from(timeout.as_nanos()).unwrap_or(SECOND);
        let is_excluded = move |run: &mut Run| {
            let process = run.cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
            process.and_then(|process| process.node().identity()?.excluded).is_some()
        };
        let detected = self.run_until(deadline, is_excluded)?;
        self.restore_disk_and_reboot(id);
        if !detected {
            return violated(20, format!("node {id} runs on an older disk, and the others do not notice"));
        }
        let deadline =
            self.world.now() + u64::try_from(self.cluster.leaderless_timeout().as_nanos()).unwrap_or(SECOND);
        let has_leaders =
            self.run_until(deadline, |run| run.checkers.check_leaders(run.cluster.nodes.values()).is_ok())?;
        if !has_leaders && self.cluster.is_unable_to_elect(self.checkers.partitions()) {
            self.undecided = true;
            return Ok(());
        }
        ensure(18, has_leaders, || {
            format!(
                "node {id} has its original disk again, but does not rejoin: {:?}",
                self.checkers.check_leaders(self.cluster.nodes.values())
            )
        })
    }
}

/// Checks that a node refused to start on a copy of its directory, or failed even earlier.
fn check_copy_rejected(id: u64, exit: &Option<ProcessExit>) -> CheckResult {
    ensure(23, !matches!(exit, Some(ProcessExit::Mispredicted(_))), || {
        format!("a copy of node {id}'s directory: {exit:?}")
    })?;
    ensure(20, exit.is_some(), || format!("a copy of node {id}'s directory was opened"))
}
