//! A node runs on an older state of its disk. It has lost entries that it acknowledged, so it must neither vote nor
//! acknowledge, and the other nodes must exclude it (invariant 20). The testbed checks it as an [`Impostor`].
//!
//! The guarantees promise this only if the nodes that it meets remember a later start of it. So the disk is rolled back
//! only once all other nodes have that start on their own disks.

use super::Console;
use crate::checkers::{CheckResult, Violation};
use crate::profile::Profile;
use crate::schedule::InjectedFault;
use crate::testbed::{Impostor, Testbed};
use std::rc::Rc;
use tidelog::internal::identity::Identity;
use tidelog::internal::wal_epochs::PeerEpochs;
use tidelog_sim::DiskImage;
use tidelog_types::{NodeId, ShardId};

const EXCLUDED: &str = "operator: rolled-back node excluded";
pub(super) const EVENTS: [&str; 1] = [EXCLUDED];

/// The file in which a node remembers the WAL epochs of its peers.
const PEERS_PATH: &str = "/data/node/peers";

/// A snapshot of a node's disk.
#[derive(Clone)]
pub(super) struct OlderDisk {
    node: u64,
    image: Rc<DiskImage>,
    identity: Rc<Identity>,
}

impl OlderDisk {
    /// Whether every node has one shard, and so remembers the others in one file.
    pub(super) fn is_possible(profile: &Profile) -> bool {
        profile.all_nodes().all(|node| profile.shards_of(node) == 1)
    }

    /// Takes a snapshot of a node's disk during a power cut, as soon as the node is suitable. Returns `None` if the
    /// faults end first.
    pub(super) async fn copy(console: &Console, node: u64) -> Option<OlderDisk> {
        while console.is_under_faults().await {
            if let Some(older_disk) = console.act(move |testbed| OlderDisk::try_copy(testbed, node)).await {
                return Some(older_disk);
            }
            console.sleep(super::RETRY_INTERVAL).await;
        }
        None
    }

    fn try_copy(testbed: &mut Testbed, node: u64) -> Result<Option<OlderDisk>, Violation> {
        // The only voter of a partition acknowledges appends without meeting any other node.
        let process = testbed.cluster.nodes[&node].process.as_ref();
        let mut partitions = process.into_iter().flat_map(|process| process.partitions());
        let may_be_sole_voter = partitions.any(|partition| {
            testbed.checkers.catalog.had_few_replicas(partition)
                || testbed.cluster.voters(node, partition).len() < 2
        });
        drop(partitions);
        if may_be_sole_voter || !testbed.is_running_member(node) {
            return Ok(None);
        }
        testbed.power_off(node)?;
        let image = Rc::new(testbed.world.disk_image(node));
        let identity = testbed.identities().read(node).map(Rc::new);
        testbed.boot(node)?;
        Ok(identity.map(|identity| OlderDisk { node, image, identity }))
    }

    /// Returns a test of whether every other node durably remembers a later start than the snapshot has.
    pub(super) fn is_detectable(&self) -> impl Fn(&Testbed) -> bool + Clone + use<> {
        let OlderDisk { node, identity, .. } = self.clone();
        let wal = ((NodeId(node), ShardId(0)), identity.incarnation);
        move |testbed| {
            testbed.other_nodes(node).all(|other| {
                let file = testbed.world.durable_contents(other, PEERS_PATH);
                let epochs = file.and_then(|file| PeerEpochs::decode(&file));
                epochs.is_some_and(|epochs| epochs.validate(wal, &identity.epoch_history).is_err())
            })
        }
    }

    /// Runs the node, whose disk is empty, on the snapshot until it is excluded. Its disk is then empty again.
    pub(super) async fn run_until_excluded(self, console: &Console) {
        let node = self.node;
        console.count(InjectedFault::RollBackDisk.name()).await;
        let is_excluded = move |testbed: &mut Testbed| {
            let process = testbed.cluster.nodes[&node].process.as_ref();
            process.and_then(|process| process.node().identity()?.excluded).is_some()
        };
        while !console.with_testbed(is_excluded).await {
            // The end of the faults takes the snapshot away, so it may have to be restored twice.
            let older_disk = self.clone();
            console.act(move |testbed| older_disk.restore(testbed)).await;
            console.back_off(20, format!("node {node} runs on an older disk, and is not excluded")).await;
        }
        console.count(EXCLUDED).await;
        console
            .act(move |testbed| {
                testbed.restore_original_disk(node);
                testbed.crash_and_wipe(node)
            })
            .await;
    }

    /// Starts the node on the snapshot, unless it has it already.
    fn restore(&self, testbed: &mut Testbed) -> CheckResult {
        let node = self.node;
        if testbed.impostors.contains(node) {
            return Ok(());
        }
        testbed.crash_and_wipe(node)?;
        testbed.checkers.ignore_disk(node);
        testbed.impostors.insert(node, Impostor::RolledBack(testbed.world.disk_image(node)));
        testbed.world.restore_image(node, &self.image);
        testbed.boot(node)
    }
}
