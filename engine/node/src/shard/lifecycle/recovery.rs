//! The glue between the WAL, the placement and the consensus core when a WAL is opened: the settings of each, and the
//! state of each partition, gathered from the replayed records.

use crate::model::bootstrap::BootstrapRecord;
use crate::model::error::{Error, RecoveryReason};
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::shard::population::origins::{Origins, PartitionOrigin};
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, DamagedRange, RestoredState};
use tidelog_metadata::first_voters;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordKind};
use tidelog_wal::{LostEntries, RecoveryReport, Replay};

/// Gathers what recovery replays, per partition, for the replicas.
pub(crate) struct ReplayCollector {
    node: NodeId,
    partitions: BTreeMap<PartitionId, RestoredState>,
    origins: Origins,
    /// Partitions whose saved state could not be loaded, with the reasons.
    faults: BTreeMap<PartitionId, String>,
}

impl ReplayCollector {
    pub(crate) fn new(node: NodeId) -> ReplayCollector {
        ReplayCollector {
            node,
            partitions: BTreeMap::new(),
            origins: Origins::new(),
            faults: BTreeMap::new(),
        }
    }

    pub(in crate::shard) fn take_origins(&mut self) -> Origins {
        std::mem::take(&mut self.origins)
    }

    /// The partitions that were replayed.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().chain(self.faults.keys()).copied()
    }

    /// A partition's state.
    ///
    /// # Errors
    /// If the partition's state in the checkpoint cannot be decoded, or its log contradicts itself.
    pub(crate) fn take(&mut self, id: PartitionId) -> Result<RestoredState, Error> {
        let corrupt = |why| Error::recovery(RecoveryReason::Damaged, format!("{why}. Nothing was changed"));
        if let Some(fault) = self.faults.remove(&id) {
            return Err(corrupt(format!("the checkpoint of partition {id} cannot be used: {fault}")));
        }
        let restored = self.partitions.remove(&id).unwrap_or_default();
        restored
            .check()
            .map_err(|e| corrupt(format!("the log of partition {id} contradicts itself: {e}")))?;
        Ok(restored)
    }

    fn of(&mut self, partition: PartitionId) -> &mut RestoredState {
        self.partitions.entry(partition).or_default()
    }

    /// Returns a partition's state, unless its replica was removed. The WAL still maintains the entries of a removed
    /// replica, and those records are ignored here.
    fn member(&mut self, partition: PartitionId) -> Option<&mut RestoredState> {
        Some(self.of(partition)).filter(|restored| !restored.is_removed())
    }
}

impl Replay for ReplayCollector {
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        let node = self.node;
        match meta.kind {
            RecordKind::Configuration => self.of(partition).configuration(node, meta, payload),
            _ => self.of(partition).entry(meta),
        }
    }
    fn truncate(&mut self, partition: PartitionId, keep: Position) {
        self.of(partition).truncate(keep);
    }
    fn hard_state(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>) {
        self.of(partition).hard_state(generation, vote);
    }
    fn damaged(&mut self, partition: PartitionId, lost: LostEntries) {
        let LostEntries { first, last, generation, suspect, kind } = lost;
        let Some(restored) = self.member(partition) else { return };
        let range = DamagedRange { first, last, generation };
        if suspect {
            restored.suspect(range)
        } else {
            restored.damaged(range)
        }
        match kind {
            RecordKind::Configuration => restored.lost_configuration(first),
            RecordKind::LogStart | RecordKind::Delete if !suspect => restored.lost_trim(first),
            _ => {}
        }
    }
    fn header_of_corrupt_entry(&mut self, partition: PartitionId, meta: &EntryMeta) {
        self.member(partition).into_iter().for_each(|restored| restored.entry(meta));
    }
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        self.of(partition).moved(meta, payload);
    }
    fn high_water(&mut self, partition: PartitionId, mark: Index) {
        self.member(partition).into_iter().for_each(|restored| restored.high_water(mark));
    }
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]) {
        if state.is_empty() {
            return; // the partition had no replica here
        }
        let Some((origin, state)) = PartitionOrigin::load(state) else {
            self.faults.insert(partition, "its origin is not valid".to_owned());
            return;
        };
        self.origins.extend(origin.map(|origin| (partition, origin)));
        if state.is_empty() {
            return;
        }
        match RestoredState::load(state) {
            Ok(mut restored) => {
                restored.retry_damaged();
                self.partitions.insert(partition, restored);
            }
            Err(fault) => _ = self.faults.insert(partition, fault.to_string()),
        }
    }
    fn created(&mut self, partition: PartitionId, origin: Option<&[u8]>) {
        self.of(partition);
        self.origins.extend(origin.and_then(PartitionOrigin::decode).map(|(origin, _)| (partition, origin)));
    }
    fn forgotten(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.origins.remove(&partition);
        self.faults.remove(&partition);
    }
    fn joined(&mut self, partition: PartitionId, added: Position) {
        self.of(partition).begin(added);
    }
    fn left(&mut self, partition: PartitionId, added: Position) {
        let restored = self.of(partition);
        // An opening may have dropped the record that added this replica.
        if added > restored.added() {
            restored.begin(added);
        }
        restored.remove();
    }
    fn removed(&mut self, partition: PartitionId, added: Position) {
        self.left(partition, added);
    }
    fn base(&mut self, partition: PartitionId, start: Position, keeps: bool, base: Option<&[u8]>) {
        self.of(partition).base(start, keeps, base);
    }
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        self.member(partition).into_iter().for_each(|restored| restored.low_water(first));
    }
    fn snapshot_mark(&mut self, partition: PartitionId, covered: Position) {
        self.member(partition).into_iter().for_each(|restored| restored.snapshot_mark(covered));
    }
}

/// The initial replicas of the consistent core. Every node computes the same from the list of initial members.
#[derive(Debug)]
pub(crate) struct InitialPlacement {
    initial_members: Vec<NodeId>,
    core: Vec<NodeId>,
}

impl InitialPlacement {
    pub(crate) fn new(bootstrapped: &BootstrapRecord) -> InitialPlacement {
        let initial_members: Vec<NodeId> = bootstrapped.members.iter().map(|member| member.node).collect();
        InitialPlacement { core: first_voters(&initial_members), initial_members }
    }

    /// The initial members of the cluster.
    pub(crate) fn initial_members(&self) -> &[NodeId] {
        &self.initial_members
    }

    /// Returns the first voters of the core, or `None` for any other partition.
    pub(crate) fn replicas(&self, partition: PartitionId) -> Option<&[NodeId]> {
        (partition == PartitionId::CORE).then_some(&self.core)
    }
}

pub(crate) fn wal_options(
    options: &Options,
    identity: &Identity,
    bootstrapped: &BootstrapRecord,
) -> tidelog_wal::Options {
    tidelog_wal::Options {
        dir: options.data_dir.wal(options.shard),
        node: options.node,
        shard: options.shard,
        store: identity.incarnation,
        cluster_tag: bootstrapped.cluster.tag(),
        segment_bytes: options.wal.segment_size,
        starts_small: options.starts_small,
        allocate_from: options.wal.allocate_from,
        batch_bytes_max: options.wal.batch_max,
        in_flight_max: options.wal.in_flight,
        spares: options.wal.spare_segments,
        marker_after: options.wal.marker_after,
        cache_bytes_max: options.wal.cache,
        checkpoint_every: options.wal.checkpoint_every,
        log_bytes_target: options.wal.budget,
        steady: true,
        scrub_rate: options.scrub.rate,
        scrub_every: options.scrub.every,
        skip_eras: identity.skip_eras.into(),
        epoch_min: identity.wal_epoch.into(),
    }
}

pub(crate) fn replica_config(
    options: &Options,
    partition: PartitionId,
    configuration: Configuration,
    seed: u64,
) -> tidelog_consensus::Config {
    tidelog_consensus::Config {
        node: options.node,
        partition,
        configuration,
        election_timeout: options.replication.election_timeout,
        stall_timeout: options.replication.stall_timeout,
        heartbeat: options.replication.heartbeat,
        in_flight_messages_max: options.replication.in_flight_messages,
        in_flight_bytes_max: options.replication.in_flight_bytes,
        uncommitted_entries_max: options.replication.uncommitted_entries,
        uncommitted_bytes_max: options.replication.uncommitted_bytes,
        session_expiry: options.limits.session_expiry,
        fences_kept: options.fences_kept,
        seed,
    }
}

/// Whether an entry is in a write that an opening has found interrupted.
pub(crate) fn is_suspect(report: &RecoveryReport, partition: PartitionId, index: Index) -> bool {
    let suspect = report.findings.iter().filter(|finding| finding.verdict == tidelog_wal::Verdict::Suspect);
    let mut spans = suspect.flat_map(|finding| &finding.spans).filter(|span| span.is_of_entries());
    spans.any(|span| span.partition == partition && (span.a..=span.last()).contains(&index))
}

/// Returns a description of where an opening found damage to a partition.
pub(crate) fn place(report: &RecoveryReport, partition: PartitionId) -> String {
    let of = |finding: &&tidelog_wal::Finding| finding.spans.iter().any(|s| s.partition == partition);
    let found: Vec<String> = report.findings.iter().filter(of).take(3).map(ToString::to_string).collect();
    found.join("; ")
}

/// Returns a one-line summary of a recovery report.
pub(crate) fn describe(report: &RecoveryReport) -> String {
    let mut out = format!(
        "epoch {}: {} batches, {} records, {} bytes in {} segments read in {} ms, {} rewritten",
        report.epoch,
        report.batches,
        report.records,
        report.bytes,
        report.segments,
        report.duration.as_millis(),
        report.rewritten
    );
    if let Some(at) = report.checkpoint {
        out.push_str(&format!("; from the checkpoint at LSN {at}"));
    }
    for (lsn, why) in &report.bad_checkpoints {
        out.push_str(&format!("; the checkpoint that ends at LSN {lsn} is bad: {why}"));
    }
    for finding in &report.findings {
        out.push_str(&format!("; {finding}"));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With an older `added`, a late message to the replica that has left would create it again, with an empty log.
    #[test]
    fn a_replica_that_left_keeps_its_number_without_the_record_of_its_beginning() {
        let (partition, added) = (PartitionId(3), Position::new(Index(378), Generation(8)));
        let mut recovering = ReplayCollector::new(NodeId(1));
        recovering.left(partition, added);
        assert_eq!(recovering.take(partition).unwrap().added(), added);
    }
}
