//! The admission of nodes that wait on empty data directories, as in `docs/operations/add-node.md` and
//! `docs/operations/replace-node.md`.

use super::{Console, QuorumRecovery, Records};
use std::time::Duration;
use tidelog_net::client::Error;
use tidelog_net::client::admin::Nodes;
use tidelog_types::NodeId;

const ADDED: &str = "operator: node added";
const REPLACED: &str = "operator: node replaced";
pub(super) const EVENTS: [&str; 2] = [ADDED, REPLACED];

/// The timeout of one call. It is short, so that calls are often interrupted and repeated.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Starts a node that is not an initial member, and adds it to the cluster.
pub(super) async fn join(console: &Console, node: u64) {
    if !console.is_under_faults().await {
        return;
    }
    console
        .with_testbed(move |testbed| {
            testbed.cluster.joined.insert(node);
            testbed.profile.nodes.push(node);
            testbed.world.set_capacity(node, testbed.profile.disk_bytes);
        })
        .await;
    Admission::new([node].into()).run(console).await;
}

/// The admission of some nodes. It includes the recovery of the partitions that cannot do without them.
pub(crate) struct Admission {
    /// The nodes that are not admitted yet.
    waiting: Nodes,
    recovery: QuorumRecovery,
}

impl Admission {
    pub(crate) fn new(nodes: Nodes) -> Admission {
        Admission { recovery: QuorumRecovery::new(nodes.clone(), Records::Survive), waiting: nodes }
    }

    /// Starts the nodes, and repeats the commands until each node is a member that misses no replica.
    pub(crate) async fn run(mut self, console: &Console) {
        while let Err(reason) = self.attempt(console).await {
            // A replacement waits for every partition of its node, so look for one that has no quorum.
            let reason = match self.recovery.attempt(console).await {
                Ok(()) => reason,
                Err(obstacle) => format!("{reason}; {obstacle}"),
            };
            console.back_off(39, reason).await;
        }
        if self.recovery.has_begun() {
            self.recovery.run(console).await;
        }
        console.admitting.take();
    }

    /// Starts each waiting node that is down, and runs the command for it once.
    pub(super) async fn attempt(&mut self, console: &Console) -> Result<(), String> {
        console.admitting.borrow_mut().extend(&self.waiting);
        let nodes = self.waiting.clone();
        console.act(move |testbed| nodes.into_iter().try_for_each(|node| testbed.boot(node))).await;
        let mut result = Ok(());
        for node in self.waiting.clone() {
            match admit(console, node).await {
                Ok(event) => {
                    self.waiting.remove(&node);
                    console.count(event).await;
                }
                Err(error) => result = Err(format!("node {node} is not admitted: {error}")),
            }
        }
        result
    }
}

/// Replaces a node, or adds it if the cluster does not list it. Returns the event that has occurred.
async fn admit(console: &Console, node: u64) -> Result<&'static str, Error> {
    let address =
        console.with_testbed(move |testbed| testbed.cluster.node_configs.address(&testbed.world, node)).await;
    let admin = console.admin().with_timeout(CALL_TIMEOUT);
    match admin.replace(NodeId(node), address.clone()).await {
        Err(Error::Rejected(_)) => admin.add(NodeId(node), address).await.map(|_| ADDED),
        result => result.map(|_| REPLACED),
    }
}
