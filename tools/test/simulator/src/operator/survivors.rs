//! Decides whether the cluster can lose the disks of some nodes at this moment.
//!
//! The guarantees allow the loss of whatever only these nodes had, after which there may be little left to check. So
//! each partition needs a *complete survivor*: a voter that has every committed entry, and the state, on a disk without
//! corruption. The other survivors may lag by any amount. The [fault atlas](crate::corruption) then spares the disks
//! that the cluster depends on, until the lost ones are replaced.
//!
//! With [`Records::MayBeLost`], the partitions of the log `default` need only a survivor that has a state.

use crate::checkers::is_created;
use crate::members::Members;
use crate::profile::with_core;
use crate::testbed::Testbed;
use tidelog_consensus::Replica;
use tidelog_net::client::admin::Nodes;
use tidelog_types::{NodeId, PartitionId};

/// The committed entries that a recovery may give up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Records {
    Survive,
    /// The log `default` may lose entries. The consistent core and the other logs lose none.
    MayBeLost,
    /// An entry of this partition is corrupt on every replica. It may be skipped, or else be lost together with the
    /// later ones if no replica knows that they are committed.
    CorruptIn(u64),
}

impl Records {
    pub(super) fn may_be_lost_in(self, partition: u64) -> bool {
        self == Records::MayBeLost && partition != PartitionId::CORE.get() && !is_created(partition)
    }
}

/// The nodes on which a cluster depends after it has lost some others.
pub(super) struct Survivors {
    /// The nodes whose disks must stay intact.
    pub(super) needed: Nodes,
    /// Whether some partition has lost its quorum.
    pub(super) need_recovery: bool,
}

impl Survivors {
    /// Returns the survivors of the nodes in `lost`, or `None` if the cluster cannot do without these nodes now.
    pub(super) fn of(testbed: &Testbed, lost: &Nodes, records: Records) -> Option<Survivors> {
        let others =
            Nodes::from_iter(testbed.profile.nodes.iter().copied().filter(|node| !lost.contains(node)));
        let mut survivors = Survivors { needed: Nodes::new(), need_recovery: false };
        for partition in with_core(testbed.checkers.partitions()).map(PartitionId) {
            // The nodes that are needed already come first, so that more disks can be corrupted.
            let (node, replica) = survivors.needed.iter().chain(&others).find_map(|node| {
                let replica = testbed.cluster.replica(*node, partition)?;
                is_complete(testbed, *node, replica, records).then_some((*node, replica))
            })?;
            survivors.needed.insert(node);
            if !Members::of(replica.configuration()).is_quorum(&|(voter, _)| others.contains(voter)) {
                survivors.need_recovery = true;
                if others.iter().any(|node| may_commit_unwritten_entries(testbed, *node, partition)) {
                    return None;
                }
            }
        }
        if survivors.need_recovery {
            // The planner may make any survivor the only voter.
            survivors.needed = others;
        }
        let are_reliable = survivors.needed.iter().all(|node| is_reliable(testbed, *node));
        (are_reliable && keeps_common_seed(testbed, lost)).then_some(survivors)
    }
}

/// Whether the replica on `node` is a complete survivor.
fn is_complete(testbed: &Testbed, node: u64, replica: &Replica, records: Records) -> bool {
    let partition = replica.partition();
    let committed_index = testbed.checkers.committed_index(partition.get());
    let committed_generation = testbed.checkers.committed_generation(partition.get(), committed_index);
    let has_entries = testbed.checkers.log(node, partition.get()).is_some_and(|log| {
        committed_index == 0 || log.generation_at(committed_index) == committed_generation
    });
    let needs_state_machine = testbed.profile.state_machines
        && partition != PartitionId::CORE
        && (replica.environment().has_state_machine || !testbed.profile.has_state_machines(node));
    let has_state = !replica.environment().missing_state
        && (!needs_state_machine || testbed.checkers.has_state(node, partition.get()));
    (has_entries || records.may_be_lost_in(partition.get()))
        && has_state
        && replica.configuration().voters().contains(&NodeId(node))
        // A new replica with an empty log has the initial configuration, which may list its predecessor.
        && replica.configuration().contains(replica.member())
        && is_reliable(testbed, node)
}

/// Whether acknowledgements that the lost nodes have sent could make `node` commit entries that its own disk lacks.
fn may_commit_unwritten_entries(testbed: &Testbed, node: u64, partition: PartitionId) -> bool {
    let replica = testbed.cluster.replica(node, partition);
    replica.is_some_and(|replica| {
        replica.is_leader() && replica.watermarks().durable < replica.watermarks().last
    })
}

/// Whether a node can do without its peers: it runs on its own disk, nothing on that disk is corrupt, and its state
/// machines never lose their state.
fn is_reliable(testbed: &Testbed, node: u64) -> bool {
    let profile = &testbed.profile;
    let loses_states = profile.state_machines && profile.state_machine_profile.state_loss_node == Some(node);
    let mut replicas = with_core(testbed.checkers.partitions())
        .filter_map(|partition| testbed.cluster.replica(node, PartitionId(partition)));
    !loses_states
        && !profile.failing_cores.contains(&node)
        && !testbed.impostors.contains(node)
        && testbed.atlas.is_intact(&testbed.checkers, node)
        && replicas.all(|replica| replica.log().corrupt_entries() == 0)
}

/// Whether the survivors can still find each other. Only the first node never changes its address (invariant 38).
fn keeps_common_seed(testbed: &Testbed, lost: &Nodes) -> bool {
    let loses_first_node = testbed.profile.nodes.first().is_some_and(|first| lost.contains(first));
    !loses_first_node || !testbed.cluster.node_configs.use_host_names || testbed.check_registrations().is_ok()
}
