//! The checks that a restore runs before it changes anything.
//!
//! The restore's commands are first applied to a local copy of the consistent core. That way, the core's own rules
//! validate every name, setting, key and account, and its own placement logic determines how much data each disk will
//! receive.

use crate::manifest::SavedCore;
use crate::nodes::ReachableNodes;
use crate::plan::{LogPlan, PartitionPlan, Plan, RestoreOptions, SET_BUCKET, iso_time};
use crate::remote::RemotePartition;
use crate::{COPIES_MAX, Error, Progress, REQUESTS_MAX, Result, Store, run_concurrently};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_client::Client;
use tidelog_client::errors::LogRejection;
use tidelog_metadata::{AccountChange, Command, Core, Outcome, PlacementNode, UserChange};
use tidelog_types::{Control, Import, Index, NodeId, Offset, Position, RecoveryEpoch};

/// The disk space that a restore needs on one node, and the space that is available.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct NodeSpace {
    /// The node.
    pub node: NodeId,
    /// An estimate of the bytes that the node will receive.
    pub needed_bytes: u64,
    /// The bytes that the node can take before it reaches the `disk-high` watermark, or `None` if it has not reported
    /// its disk usage.
    pub available_bytes: Option<u64>,
}

fn reject<T>(reason: String, advice: &str) -> Result<T> {
    Err(Error::Rejected(format!("{reason}. Nothing was changed. {advice}")))
}

/// A local copy of the consistent core, in the state that the core will have after the restore.
pub(crate) struct CorePreview {
    core: Core,
    /// The log position that is passed to the copy with each command.
    position: Position,
}

impl CorePreview {
    /// Applies the plan's commands to a copy of the core. This also adjusts the plan: replica counts are lowered to the
    /// number of nodes, tiered logs count on the cluster's bucket, and a client that the cluster has revoked loses its
    /// grants.
    pub(crate) async fn run(client: &Client, nodes: &ReachableNodes, plan: &mut Plan) -> Result<CorePreview> {
        let (core, snapshot_header) = RemotePartition::core(client).read_core().await?;
        // The recovery epoch is 0 unless the core has been through a disaster recovery or a restore.
        let all_nodes = match snapshot_header.generation.recovery_epoch() {
            RecoveryEpoch(0) => core
                .map()
                .nodes()
                .iter()
                .map(|(node, _)| node)
                .chain(nodes.statuses.keys().copied())
                .collect(),
            // After a forced recovery, the core's partition map still contains the lost nodes, but nothing is placed on
            // them.
            _ => nodes.core_members().await?,
        };
        let placement_nodes = BTreeMap::from_iter(
            all_nodes
                .into_iter()
                .map(|node| (node, PlacementNode { is_up: nodes.statuses.contains_key(&node) })),
        );
        let mut preview = CorePreview { core, position: Position::new(Index(1), snapshot_header.generation) };
        // In a new recovery epoch, the core's leader seeds the counter of partition ids. Any seed will do for the copy.
        preview.apply(&Command::SeedPartitionIds(1))?;
        for log in &mut plan.logs {
            plan.warnings.extend(log.plan_tiering(preview.core.map().archive().is_some(), nodes.now_ms()));
            // Keep a log that an earlier call of this restore created. Any other log of the same name is replaced.
            match preview.core.map().log_named(&log.name).map(|it| it.id) {
                Some(id) if log.has_created(id) => continue,
                Some(log) => _ = preview.apply(&Command::DeleteLog { log, force: true })?,
                None => {}
            }
            let name = &log.name.clone();
            let create_command = |log: &LogPlan| {
                // In the copy, the random half of the log's id is 0.
                let mut command = log.create_command(0);
                command.placement_nodes_mut().into_iter().for_each(|it| it.clone_from(&placement_nodes));
                command
            };
            let mut outcome = preview.apply(&create_command(log))?;
            if let Outcome::LogRejected(LogRejection::TooFewNodes { nodes, .. }) = outcome {
                log.spec.replicas = Some(nodes);
                outcome = preview.apply(&create_command(log))?;
            }
            if let Outcome::LogRejected(reason) = outcome {
                return reject(
                    format!("the log {name} cannot be created: {reason}"),
                    "Use --log to restore the other logs one at a time",
                );
            }
        }
        if let Some(saved) = &mut plan.core {
            let is_revoked =
                |name: &str| preview.core.map().access().account(name).is_some_and(|it| it.revoked);
            saved.accounts.iter_mut().filter(|it| is_revoked(&it.name)).for_each(|it| it.grants.clear());
            saved.revocations().chain(saved.commands()).try_for_each(|it| preview.apply(&it).map(drop))?;
        }
        Ok(preview)
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome> {
        match self.core.apply(self.position, &command.encode()) {
            Outcome::Rejected(reason) | Outcome::NotYet(reason) => reject(
                format!("the cluster would reject the restore: {reason}"),
                "Use --log to restore a single log",
            ),
            outcome => Ok(outcome),
        }
    }

    /// Checks that each node has enough disk space for the data that it will receive.
    pub(crate) async fn check_space(
        &self,
        client: &Client,
        nodes: &ReachableNodes,
        plan: &Plan,
        options: &RestoreOptions,
    ) -> Result<Vec<NodeSpace>> {
        let map = self.core.map();
        let logs = plan.logs.iter().filter_map(|plan| Some((plan, map.log_named(&plan.name)?)));
        // The boolean says whether the log exists in the real cluster. Otherwise it has the id that `run` gave it.
        let partitions = logs.filter(|(_, log)| log.settings.is_restoring()).flat_map(|(plan, log)| {
            plan.partitions
                .iter()
                .zip(RemotePartition::for_log(client, log))
                .map(|plan_and_remote| (plan_and_remote, log.id != plan.id(0)))
        });
        let sizes = partitions.map(async |((plan, remote), exists)| {
            let imported_end = if exists { remote.describe().await?.bounds.end } else { Offset::ZERO };
            Ok((remote.id, plan.disk_bytes(imported_end)))
        });
        let mut bytes_per_node = BTreeMap::<NodeId, u64>::new();
        for (partition, bytes) in run_concurrently(REQUESTS_MAX, sizes).await? {
            let members = map.entry(partition).into_iter().flat_map(|it| it.members.all());
            members.for_each(|node| *bytes_per_node.entry(node).or_default() += bytes);
        }
        let available_bytes = |node| {
            let status = nodes.statuses.get(&node)?;
            // The figures for free and used space are several seconds old. Only the size of the WALs (`disk_log_bytes`)
            // is current. Garbage in the WALs does not count as used, because it can be reclaimed.
            let total_bytes = map.nodes().disk(node).map_or(u64::MAX, |disk| disk.report.usage.total_bytes);
            let one_percent =
                status.disk_free_bytes?.saturating_add(status.disk_log_bytes).min(total_bytes) / 100;
            let garbage_bytes = status.reports.iter().map(|report| report.storage.garbage_bytes).sum();
            let reported_used = one_percent * u64::from(status.disk_used_percent.unwrap_or(0));
            let used = status.disk_log_bytes.saturating_sub(garbage_bytes).max(reported_used);
            Some((one_percent * u64::from(map.settings().disk_high_percent)).saturating_sub(used))
        };
        let spaces = bytes_per_node.into_iter().map(|(node, needed_bytes)| NodeSpace {
            node,
            needed_bytes,
            available_bytes: available_bytes(node),
        });
        let spaces = Vec::from_iter(spaces);
        for &NodeSpace { node, needed_bytes, available_bytes } in
            spaces.iter().filter(|_| !options.ignore_space)
        {
            if let Some(available) = available_bytes.filter(|available| *available < needed_bytes) {
                let needed_mib = needed_bytes.div_ceil(1 << 20);
                let available_mib = available >> 20;
                let advice = match map.archive().is_none() && plan.logs.iter().any(LogPlan::is_tiered) {
                    true => &format!("Tiered logs need less space if the cluster has a bucket. {SET_BUCKET}"),
                    false => "Free space, add nodes, or take the risk of a full disk with --ignore-space",
                };
                return reject(
                    format!(
                        "node {node} needs {needed_mib} MiB for the restore, but has only {available_mib} MiB free \
                         below the disk-high watermark"
                    ),
                    advice,
                );
            }
        }
        Ok(spaces)
    }
}

impl SavedCore {
    /// Returns the commands that revoke clients. They are executed first, so that a revoked client cannot read any
    /// restored key or record.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = Command> {
        let revoked = self.accounts.iter().filter(|account| account.revoked);
        revoked.map(|account| Command::Account { name: account.name.clone(), change: AccountChange::Revoke })
    }

    /// Returns the commands that restore the metadata keys, users, quotas and grants.
    pub(crate) fn commands(&self) -> impl Iterator<Item = Command> {
        let keys = self.keys.iter().map(|(key, (value, owner))| Command::RestoreKey {
            key: key.clone(),
            value: value.clone(),
            owner: *owner,
        });
        let users = self.users.verifiers.iter().map(|(name, verifiers)| Command::User {
            name: name.clone(),
            change: UserChange::Restore(verifiers.clone(), self.users.decoy_key),
        });
        keys.chain(users).chain(self.accounts.iter().flat_map(|account| {
            let limits = AccountChange::Limit(
                account.quotas.iter().map(|(quota, limit)| (*quota, Some(*limit))).collect(),
            );
            let grants = AccountChange::Grant(account.grants.iter().cloned().collect());
            let changes = [(account.quotas.len(), limits), (account.grants.len(), grants)];
            let changes = changes.into_iter().filter(|(count, _)| *count > 0);
            changes.map(|(_, change)| Command::Account { name: account.name.clone(), change })
        }))
    }
}

/// Checks that no record has a timestamp in the cluster's future. A partition's time follows its newest timestamp and
/// never goes back, so such a record would move that time ahead. Leaders tolerate `Import::AHEAD_MS_MAX`, but only half
/// of that is allowed here, which leaves the other half for the skew of their own clocks.
pub(crate) fn check_clocks(nodes: &ReachableNodes, plan: &Plan, options: &RestoreOptions) -> Result<()> {
    let now = nodes.now_ms();
    let until = options.until.map_or(u64::MAX, |until| until.0);
    for log in plan.logs.iter().filter(|_| !options.clamp_times) {
        let newest =
            log.partitions.iter().filter_map(|it| it.chunks.last()).map(|it| it.time_ms.min(until)).max();
        if let Some(newest) = newest.filter(|newest| *newest > now + Import::AHEAD_MS_MAX / 2) {
            let name = &log.name;
            let newest = iso_time(newest);
            let now = iso_time(now);
            return reject(
                format!(
                    "the log {name} has records with timestamps in the future: the newest is {newest}, but the \
                     cluster's time is {now}"
                ),
                "Correct the clocks, or give these records the current time with --clamp-times",
            );
        }
    }
    Ok(())
}

/// Reads every file, and checks that the partition will accept its entries.
pub(crate) async fn check_files(store: &Store, plan: &Plan, progress: &dyn Progress) -> Result<()> {
    let steps = || {
        plan.partitions()
            .flat_map(|partition| partition.steps(Offset::ZERO).map(move |step| (partition, step)))
    };
    progress.begin_stage(
        &format!("verifying backup {}", plan.backup),
        steps().map(|(_, step)| step.file.bytes()).sum(),
    );
    let checks = steps().map(async |(PartitionPlan { saved, chunks, .. }, step)| {
        let headers = store.read_headers(step.file).await?;
        progress.on_transferred(step.file.bytes());
        let is_consistent = match (headers[0].control(), &saved.state) {
            // A part of a snapshot must have its place in the manifest's list, and only the last part may be short.
            (Control::Import(Import::SnapshotChunk { number }), Some(state)) => {
                let is_last = state.chunks.last() == Some(step.file);
                state.chunks.get(number as usize) == Some(step.file)
                    && headers[0].offset == state.end
                    && is_last == ((headers[0].payload_len as usize) < Import::CHUNK_BYTES)
            }
            (Control::Carried(carried), _) => {
                saved.carried.as_ref().is_some_and(|set| set.cycle == carried.cycle.number)
            }
            // A chunk must have an entry boundary at the step's end, and neither timestamps nor recovery epochs may go
            // back from the previous chunk.
            _ => {
                let previous_chunk =
                    chunks[..chunks.partition_point(|it| it.offsets.end <= headers[0].offset)].last();
                !step.offsets.is_empty()
                    && headers.iter().any(|it| it.offsets().end == step.offsets.end)
                    && step.recovery_epoch <= saved.bounds.recovery_epoch
                    && previous_chunk.is_none_or(|it| {
                        it.time_ms <= headers[0].timestamp.0 && it.recovery_epoch <= step.recovery_epoch
                    })
            }
        };
        if is_consistent {
            Ok(())
        } else {
            Err(store.corruption_error(&step.file.0, "does not match its manifest"))
        }
    });
    run_concurrently(COPIES_MAX, checks).await.map(drop)
}
