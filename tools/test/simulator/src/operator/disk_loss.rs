//! Nodes lose their disks for good, and the operator brings the cluster back to full strength.

use super::rollback::OlderDisk;
use super::survivors::{Records, Survivors};
use super::{Admission, Console, QuorumRecovery};
use crate::checkers::Violation;
use crate::profile::{Profile, with_core};
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::SECOND;
use std::time::Duration;
use tidelog_net::client::admin::Nodes;
use tidelog_sim::Random;

const DISK_LOST: &str = "operator: disk lost";
const LOST_AGAIN: &str = "operator: replacement disk lost";
const QUORUM_LOST: &str = "operator: quorum lost";
const UNEQUAL_SURVIVORS: &str = "operator: quorum lost with unequal survivors";
pub(super) const EVENTS: [&str; 4] = [DISK_LOST, LOST_AGAIN, QUORUM_LOST, UNEQUAL_SURVIVORS];

/// The interval at which the loss is attempted, until the cluster can tolerate it.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(3);
/// The range of the time for which a survivor is cut off before a majority is lost.
const LAG_NS: (u64, u64) = (SECOND / 10, SECOND);

/// The kinds of loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loss {
    /// At least half of the nodes lose their disks at once.
    Majority,
    /// One disk is rolled back to an older state.
    Rollback,
    /// One node loses its disk.
    One,
}

impl Loss {
    pub(super) const ALL: [Loss; 3] = [Loss::Majority, Loss::Rollback, Loss::One];

    /// Whether the cluster can have this loss, and its switch is on.
    pub(super) fn is_on(self, profile: &Profile, switches: &Switches) -> bool {
        let (name, percent) = self.switch();
        let is_possible =
            profile.can_add_nodes() && (self != Loss::Rollback || OlderDisk::is_possible(profile));
        is_possible && switches.is_on(name, percent)
    }

    /// Returns the name of the switch, and the percentage of the seeds that turn it on.
    fn switch(self) -> (&'static str, u64) {
        match self {
            Loss::Majority => ("lost-majority", 10),
            Loss::Rollback => ("rollback", 15),
            Loss::One => ("replacement", 20),
        }
    }
}

/// One loss, and the procedure that follows it.
pub(super) struct DiskLoss {
    loss: Loss,
    records: Records,
    random: Random,
}

impl DiskLoss {
    /// Returns the procedure if the cluster can have it and its switch is on.
    pub(super) fn draw(loss: Loss, profile: &Profile, switches: &Switches) -> Option<DiskLoss> {
        if !loss.is_on(profile, switches) {
            return None;
        }
        let loses_records = loss == Loss::Majority && switches.is_on("lost-records", 50);
        let records = if loses_records { Records::MayBeLost } else { Records::Survive };
        Some(DiskLoss { loss, records, random: switches.random(loss.switch().0) })
    }

    pub(super) async fn run(mut self, console: &Console) {
        let nodes = console.with_testbed(|testbed| testbed.profile.nodes.clone()).await;
        let lost = match self.loss {
            Loss::Majority => self.lose_majority(console, nodes).await,
            Loss::Rollback => self.roll_back(console, &nodes).await,
            Loss::One => self.lose(console, nodes, 1, |_| true).await,
        };
        let Some(lost) = lost else { return };
        if self.random.coin() {
            self.lose_replacement(console, &lost).await;
        }
        Admission::new(lost.clone()).run(console).await;
        // Seed 152711: a membership change may have made a lost learner a voter. If that has cost the partition its
        // quorum, the core never learns of the new voter, so the replacement has not waited for this partition.
        if console.with_testbed(|testbed| testbed.profile.membership_changes).await {
            QuorumRecovery::new(lost, Records::Survive).run(console).await;
        }
        console.with_testbed(|testbed| testbed.atlas.spare(Nodes::new())).await;
    }

    /// Loses at least half of the nodes, and recovers the partitions. One survivor lags, unless it must have everything.
    async fn lose_majority(&mut self, console: &Console, mut nodes: Vec<u64>) -> Option<Nodes> {
        let count = nodes.len().div_ceil(2);
        let has_lagging_survivor = nodes.len() - count > 1 || self.records == Records::MayBeLost;
        if has_lagging_survivor && console.is_under_faults().await {
            let lagging = nodes.swap_remove(self.random.below(nodes.len() as u64) as usize);
            let lag_ns = self.random.between(LAG_NS);
            console.with_testbed(move |testbed| testbed.isolate_for(lagging, lag_ns)).await;
            console.sleep(Duration::from_nanos(lag_ns / 2)).await;
        }
        let lost = self.lose(console, nodes, count, |_| true).await?;
        QuorumRecovery::new(lost.clone(), self.records).run(console).await;
        Some(lost)
    }

    /// Runs a node on an older state of its disk until it is excluded, and then empties that disk.
    async fn roll_back(&mut self, console: &Console, nodes: &[u64]) -> Option<Nodes> {
        let node = *self.random.pick(nodes)?;
        let older_disk = OlderDisk::copy(console, node).await?;
        let lost = self.lose(console, vec![node], 1, older_disk.is_detectable()).await?;
        older_disk.run_until_excluded(console).await;
        Some(lost)
    }

    /// Begins to admit the lost nodes, and then empties their disks once more.
    async fn lose_replacement(&mut self, console: &Console, lost: &Nodes) {
        // The result does not matter, because the admission starts over.
        _ = Admission::new(lost.clone()).attempt(console).await;
        let lost = lost.clone();
        if console.act(move |testbed| lose_if_tolerated(testbed, &lost, Records::Survive)).await.is_some() {
            console.count(LOST_AGAIN).await;
        }
    }

    /// Empties the disks of `count` of the `candidates`, as soon as `is_ready` holds and the cluster can tolerate it.
    /// Returns these nodes, or `None` if the faults end first.
    async fn lose(
        &mut self,
        console: &Console,
        candidates: Vec<u64>,
        count: usize,
        is_ready: impl Fn(&Testbed) -> bool + Clone + 'static,
    ) -> Option<Nodes> {
        while console.is_under_faults().await {
            let mut lost = Nodes::new();
            while lost.len() < count {
                lost.extend(self.random.pick(&candidates));
            }
            let nodes = lost.clone();
            let records = self.records;
            let is_ready = is_ready.clone();
            let attempt = move |testbed: &mut Testbed| match is_ready(testbed) {
                true => lose_if_tolerated(testbed, &nodes, records),
                false => Ok(None),
            };
            if let Some(events) = console.act(attempt).await {
                for event in events {
                    console.count(event).await;
                }
                return Some(lost);
            }
            console.sleep(ATTEMPT_INTERVAL).await;
        }
        None
    }
}

/// Crashes the nodes and empties their disks, if the cluster can tolerate that now. Returns the events to count.
fn lose_if_tolerated(
    testbed: &mut Testbed,
    lost: &Nodes,
    records: Records,
) -> Result<Option<Vec<&'static str>>, Violation> {
    if testbed.is_fault_free() || lost.iter().any(|node| testbed.impostors.contains(*node)) {
        return Ok(None);
    }
    let Some(survivors) = Survivors::of(testbed, lost, records) else { return Ok(None) };
    let mut events = vec![DISK_LOST];
    if survivors.need_recovery {
        events.push(QUORUM_LOST);
        events.extend(have_unequal_logs(testbed, &survivors.needed).then_some(UNEQUAL_SURVIVORS));
    }
    testbed.atlas.spare(survivors.needed);
    testbed.cluster.node_configs.update_node_lists();
    for &node in lost {
        testbed.crash_and_wipe(node)?;
        testbed.cluster.nodes[&node].journal.wipe();
    }
    Ok(Some(events))
}

/// Whether two of the nodes have logs of the same partition that differ in length.
fn have_unequal_logs(testbed: &Testbed, nodes: &Nodes) -> bool {
    with_core(testbed.checkers.partitions()).any(|partition| {
        let ends = nodes.iter().filter_map(|node| Some(testbed.checkers.log(*node, partition)?.last()));
        let ends = ends.filter(|end| *end > 0);
        ends.clone().min() != ends.max()
    })
}
