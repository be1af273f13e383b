//! The checks of a restore before it changes anything.
//!
//! The restore's commands are rehearsed on a copy of the consistent core. So the core's own rules judge every name, setting, key
//! and account, and its own placement says which disk gets how much.

use crate::manifest::SavedCore;
use crate::nodes::Nodes;
use crate::plan::{LogPlan, PartitionPlan, Plan, RestoreOptions, iso_time};
use crate::remote::RemotePartition;
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, each};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_client::Client;
use tidelog_client::errors::LogRefusal;
use tidelog_metadata::{AccountChange, Command, Core, Outcome, PlacementNode};
use tidelog_types::{Control, Era, Import, Index, NodeId, Offset, Position};

/// The space of a node for a restore.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct NodeSpace {
    /// The node.
    pub node: NodeId,
    /// An estimate of the bytes that it gets.
    pub needed_bytes: u64,
    /// The bytes that it can take up to the mark `disk-high`, or `None` if it has not said so.
    pub room_bytes: Option<u64>,
}

fn refuse<T>(why: String, advice: &str) -> Result<T> {
    Err(Error::Refused(format!("{why}. Nothing was changed. {advice}")))
}

/// The core as it will be after the restore.
pub(crate) struct Rehearsal {
    core: Core,
    at: Position,
}

impl Rehearsal {
    /// Lowers the plan's replicas to the number of hosts. A client that the cluster has revoked loses its grants in the plan.
    pub(crate) async fn run(client: &Client, nodes: &Nodes, plan: &mut Plan) -> Result<Rehearsal> {
        let (core, taken) = RemotePartition::core(client).read_core().await?;
        let all = match taken.generation.era() {
            Era(0) => {
                core.map().nodes().iter().map(|(node, _)| node).chain(nodes.up.keys().copied()).collect()
            }
            // A recovered core still has the lost nodes in its map, but places nothing there.
            _ => nodes.members().await?,
        };
        let sites = BTreeMap::from_iter(
            all.into_iter().map(|node| (node, PlacementNode { is_up: nodes.up.contains_key(&node) })),
        );
        let mut rehearsal = Rehearsal { core, at: Position::new(Index(1), taken.generation) };
        rehearsal.apply(&Command::Draw(1))?;
        for log in &mut plan.logs {
            match rehearsal.core.map().log_named(&log.name).map(|it| it.id) {
                Some(id) if log.has_made(id) => continue,
                Some(log) => _ = rehearsal.apply(&Command::DeleteLog { log, force: true })?,
                None => {}
            }
            let name = &log.name.clone();
            let create = |log: &LogPlan| {
                let mut command = log.creation(0);
                command.sites_mut().into_iter().for_each(|it| it.clone_from(&sites));
                command
            };
            let mut created = rehearsal.apply(&create(log))?;
            if let Outcome::LogRefused(LogRefusal::TooFewNodes { nodes, .. }) = created {
                log.spec.replicas = Some(nodes);
                created = rehearsal.apply(&create(log))?;
            }
            if let Outcome::LogRefused(why) = created {
                return refuse(
                    format!("the log {name} cannot be created: {why}"),
                    "--log restores the others",
                );
            }
        }
        if let Some(saved) = &mut plan.core {
            let is_revoked =
                |name: &str| rehearsal.core.map().access().account(name).is_some_and(|it| it.revoked);
            saved.accounts.iter_mut().filter(|it| is_revoked(&it.name)).for_each(|it| it.grants.clear());
            saved.revocations().chain(saved.commands()).try_for_each(|it| rehearsal.apply(&it).map(drop))?;
        }
        Ok(rehearsal)
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome> {
        match self.core.apply(self.at, &command.encode()) {
            Outcome::Refused(why) | Outcome::NotYet(why) => {
                refuse(format!("the cluster would refuse the backup: {why}"), "--log restores a log alone")
            }
            outcome => Ok(outcome),
        }
    }

    /// Compares the bytes that each node will get with its disk.
    pub(crate) async fn check_space(
        &self,
        client: &Client,
        nodes: &Nodes,
        plan: &Plan,
        options: &RestoreOptions,
    ) -> Result<Vec<NodeSpace>> {
        let map = self.core.map();
        let logs = plan.logs.iter().filter_map(|plan| Some((plan, map.log_named(&plan.name)?)));
        let partitions = logs.filter(|(_, log)| log.settings.is_restoring()).flat_map(|(plan, log)| {
            plan.partitions
                .iter()
                .zip(RemotePartition::all_of(client, log))
                .map(|it| (it, log.id != plan.id(0)))
        });
        let sizes = partitions.map(async |((plan, remote), exists)| {
            let had = if exists { remote.describe().await?.bounds.end } else { Offset::ZERO };
            Ok((remote.id, plan.disk_bytes(had)))
        });
        let mut needs = BTreeMap::<NodeId, u64>::new();
        for (partition, bytes) in each(REQUESTS_MAX, sizes).await? {
            let members = map.held(partition).into_iter().flat_map(|it| it.members.all());
            members.for_each(|node| *needs.entry(node).or_default() += bytes);
        }
        let room = |node| {
            let status = nodes.up.get(&node)?;
            // The free and the used space are seconds old, and only the length of the WALs is of this moment.
            let total = map.nodes().disk(node).map_or(u64::MAX, |disk| disk.report.usage.total_bytes);
            let percent = status.disk_free_bytes?.saturating_add(status.disk_log_bytes).min(total) / 100;
            let garbage = status.reports.iter().map(|report| report.storage.garbage_bytes).sum();
            let counted = percent * u64::from(status.disk_used_percent.unwrap_or(0));
            let used = status.disk_log_bytes.saturating_sub(garbage).max(counted);
            Some((percent * u64::from(map.settings().disk_high_percent)).saturating_sub(used))
        };
        let spaces = needs.into_iter().map(|(node, needed_bytes)| NodeSpace {
            node,
            needed_bytes,
            room_bytes: room(node),
        });
        let spaces = Vec::from_iter(spaces);
        for &NodeSpace { node, needed_bytes, room_bytes } in spaces.iter().filter(|_| !options.ignore_space) {
            if let Some(room) = room_bytes.filter(|room| *room < needed_bytes) {
                let (needed, room) = (needed_bytes.div_ceil(1 << 20), room >> 20);
                return refuse(
                    format!(
                        "node {node} would get {needed} MiB, and its disk has space for {room} MiB below disk-high"
                    ),
                    "Free space, add nodes, or take the risk of a full disk with --ignore-space",
                );
            }
        }
        Ok(spaces)
    }
}

impl SavedCore {
    /// The commands that shut revoked clients out. They come first, so that such a client reads no restored key or record.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = Command> {
        let revoked = self.accounts.iter().filter(|account| account.revoked);
        revoked.map(|account| Command::Account { name: account.name.clone(), change: AccountChange::Revoke })
    }

    /// The commands for the keys, quotas and grants.
    pub(crate) fn commands(&self) -> impl Iterator<Item = Command> {
        let keys = self.keys.iter().map(|(key, (value, owner))| Command::RestoreKey {
            key: key.clone(),
            value: value.clone(),
            owner: *owner,
        });
        keys.chain(self.accounts.iter().flat_map(|account| {
            let limits =
                AccountChange::Limit(account.quotas.iter().map(|(quota, it)| (*quota, Some(*it))).collect());
            let grants = AccountChange::Grant(account.grants.iter().cloned().collect());
            let changes = [(account.quotas.len(), limits), (account.grants.len(), grants)];
            let changes = changes.into_iter().filter(|(count, _)| *count > 0);
            changes.map(|(_, change)| Command::Account { name: account.name.clone(), change })
        }))
    }
}

/// Checks that no record is from the cluster's future. Its timestamp would become its partition's time. Half of the leaders'
/// tolerance is left for their own clocks.
pub(crate) fn check_clocks(nodes: &Nodes, plan: &Plan, options: &RestoreOptions) -> Result<()> {
    let (now, until) = (nodes.now_ms(), options.until.map_or(u64::MAX, |until| until.0));
    for log in plan.logs.iter().filter(|_| !options.clamp_times) {
        let newest =
            log.partitions.iter().filter_map(|it| it.chunks.last()).map(|it| it.time_ms.min(until)).max();
        if let Some(newest) = newest.filter(|newest| *newest > now + Import::AHEAD_MS_MAX / 2) {
            let (name, newest, now) = (&log.name, iso_time(newest), iso_time(now));
            return refuse(
                format!("the log {name} has records of {newest}, and the cluster's clocks show {now}"),
                "Correct the clocks, or give these records the present time with --clamp-times",
            );
        }
    }
    Ok(())
}

/// Reads every file, and checks that a partition will take its entries.
pub(crate) async fn check_files(store: &Store, plan: &Plan, progress: &dyn Progress) -> Result<()> {
    let steps = || plan.partitions().flat_map(|it| it.steps(Offset::ZERO).map(move |step| (it, step)));
    progress.stage(
        &format!("verifying backup {}", plan.backup),
        steps().map(|(_, step)| step.file.bytes()).sum(),
    );
    let checks = steps().map(async |(PartitionPlan { saved, chunks, .. }, step)| {
        let headers = store.headers(step.file).await?;
        progress.moved(step.file.bytes());
        let fits = match (headers[0].control(), &saved.state) {
            (Control::Import(Import::Piece { number }), Some(state)) => {
                let is_last = state.pieces.last() == Some(step.file);
                state.pieces.get(number as usize) == Some(step.file)
                    && headers[0].offset == state.end
                    && is_last == ((headers[0].payload_len as usize) < Import::PIECE_BYTES)
            }
            _ => {
                let before =
                    chunks[..chunks.partition_point(|it| it.offsets.end <= headers[0].offset)].last();
                !step.offsets.is_empty()
                    && headers.iter().any(|it| it.offsets().end == step.offsets.end)
                    && step.era <= saved.bounds.era
                    && before.is_none_or(|it| it.time_ms <= headers[0].timestamp.0 && it.era <= step.era)
            }
        };
        if fits { Ok(()) } else { Err(store.damaged(&step.file.0, "does not fit its manifest")) }
    });
    each(COPIES_MAX, checks).await.map(drop)
}
