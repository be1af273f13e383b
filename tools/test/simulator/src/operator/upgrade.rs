//! A rolling upgrade, as in `docs/operations/rolling-upgrade.md`, to a version that supports one more feature level.
//!
//! The operator is impatient, and also asks nodes to raise their level while others still run the older version.
//! The checkers verify that no node does so.

use super::Console;
use crate::switches::Switches;
use crate::testbed::Testbed;
use std::time::Duration;
use tidelog::internal::feature_level::SUPPORTED;
use tidelog_net::ClientRequest;
use tidelog_sim::Random;
use tidelog_types::NodeId;

const FINALIZED: &str = "operator: upgrade finalized";
pub(super) const EVENTS: [&str; 1] = [FINALIZED];

/// The range of the number of premature requests between two restarts.
const EARLY_REQUESTS: (u64, u64) = (1, 6);
/// The pause after a premature request, which is also its timeout.
const EARLY_REQUEST_PAUSE: Duration = Duration::from_millis(80);
/// The timeout of the other requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// An upgrade of all nodes.
pub(super) struct Upgrade {
    /// The nodes that have the older version, including one that has yet to join.
    outdated: Vec<u64>,
    upgraded: Vec<u64>,
    random: Random,
}

impl Upgrade {
    /// Returns the procedure if its switch is on.
    pub(super) fn draw(testbed: &Testbed, switches: &Switches) -> Option<Upgrade> {
        switches.is_on("upgrade", 20).then(|| Upgrade {
            outdated: testbed.profile.all_nodes().collect(),
            upgraded: Vec::new(),
            random: switches.random("upgrade"),
        })
    }

    pub(super) async fn run(mut self, console: &Console) {
        if !console.is_under_faults().await {
            return;
        }
        while !self.outdated.is_empty() {
            self.restart_next(console).await;
            for _ in 0..self.random.between(EARLY_REQUESTS) {
                let node = self.upgraded[self.random.below(self.upgraded.len() as u64) as usize];
                let request = ClientRequest::raise_feature_level(NodeId(node)).within(EARLY_REQUEST_PAUSE);
                let _response = console.client.request(request);
                console.sleep(EARLY_REQUEST_PAUSE).await;
            }
        }
        while let Err(reason) = finalize(console).await {
            console.back_off(19, reason).await;
        }
        console.count(FINALIZED).await;
    }

    /// Installs the later version on one more node, and stops its process. The testbed starts it again.
    async fn restart_next(&mut self, console: &Console) {
        let node = self.outdated.swap_remove(self.random.below(self.outdated.len() as u64) as usize);
        self.upgraded.push(node);
        console
            .with_testbed(move |testbed| {
                testbed.cluster.upgraded.insert(node);
                testbed.cluster.stop(node);
            })
            .await;
    }
}

/// Does one round of `tidelog cluster finalize-upgrade`. Succeeds if every member uses the later level.
async fn finalize(console: &Console) -> Result<(), String> {
    let nodes = console.with_testbed(|testbed| testbed.profile.nodes.clone()).await;
    let statuses = console.admin().statuses(nodes.clone()).await.map_err(|error| error.to_string())?;
    if statuses.iter().filter(|status| status.feature_level_supported > SUPPORTED).count() < nodes.len() {
        return Err("a node is unreachable, or runs the older version".into());
    }
    let mut result = Ok(());
    for status in
        statuses.iter().filter(|status| !status.cluster.is_empty() && status.feature_level == SUPPORTED)
    {
        let request = ClientRequest::raise_feature_level(status.node).within(REQUEST_TIMEOUT);
        let error = console.client.request(request).await.err();
        result = Err(format!("node {} has not raised its feature level: {error:?}", status.node));
    }
    result
}
