//! Connects the WAL, the placement and the consensus protocol when a WAL is opened. It builds the options for each of
//! them, and collects the state of each partition from the replayed records. That state includes the partition's origin
//! (see [`origins`]).

pub(super) mod origins;

use crate::model::bootstrap::BootstrapRecord;
use crate::model::error::{Error, RecoveryReason};
use crate::model::identity::Identity;
use crate::model::options::Options;
use origins::{InitialPlacement, Origins, PartitionOrigin};
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, CorruptRange, RestoredState};
use tidelog_io::{Completion, Io};
use tidelog_types::{EntryMeta, Generation, Incarnation, Index, NodeId, PartitionId, Position, RecordKind};
use tidelog_wal::{LostEntries, OpenError, RecoveryReport, Replay, Wal};

/// An open WAL whose replicas have not started yet.
pub(crate) struct OpenedWal {
    pub(super) wal: Wal,
    pub(super) replayed: ReplayCollector,
    pub(super) initial_placement: InitialPlacement,
    pub(super) cluster_tag: u32,
    /// The WAL epoch, which increases each time the WAL is opened.
    epoch: u64,
    /// The previous WAL epoch, and the last batch that was recovered from it.
    last_recovered_batch: (u64, u64),
    /// The incarnation of the data directory if the node joined after the bootstrap, otherwise 0.
    pub(super) incarnation: Incarnation,
}

impl OpenedWal {
    /// Opens and replays the WAL. Unrelated I/O completions that arrive meanwhile are added to `other_completions`.
    pub(super) fn open(
        io: &mut dyn Io,
        options: &Options,
        identity: &Identity,
        other_completions: &mut Vec<Completion>,
    ) -> Result<(OpenedWal, RecoveryReport), OpenError> {
        let bootstrapped =
            identity.bootstrapped.as_ref().expect("the WAL is opened once the cluster is bootstrapped");
        let initial_placement = InitialPlacement::new(bootstrapped);
        let mut replayed = ReplayCollector::new(options.node);
        let options = wal_options(options, identity, bootstrapped);
        let (wal, report) = Wal::open_collecting_completions(io, options, &mut replayed, other_completions)?;
        let cluster_tag = bootstrapped.cluster.tag();
        let epoch = report.epoch;
        let last_recovered_batch = report.last_recovered_batch;
        let incarnation = if identity.joined { identity.incarnation } else { Incarnation(0) };
        Ok((
            OpenedWal {
                wal,
                replayed,
                initial_placement,
                cluster_tag,
                epoch,
                last_recovered_batch,
                incarnation,
            },
            report,
        ))
    }

    /// The WAL epoch that began when the WAL was opened.
    pub(crate) fn epoch(&self) -> u32 {
        u32::try_from(self.epoch).unwrap_or(u32::MAX)
    }

    /// The previous WAL epoch, and the last batch that was recovered from it.
    pub(crate) fn last_recovered_batch(&self) -> (u64, u64) {
        self.last_recovered_batch
    }
}

/// Collects the records that WAL recovery replays into the state from which each partition's replica starts.
pub(crate) struct ReplayCollector {
    node: NodeId,
    partitions: BTreeMap<PartitionId, RestoredState>,
    origins: Origins,
    /// Partitions whose saved state could not be loaded, with the reasons.
    load_errors: BTreeMap<PartitionId, String>,
}

impl ReplayCollector {
    pub(crate) fn new(node: NodeId) -> ReplayCollector {
        ReplayCollector {
            node,
            partitions: BTreeMap::new(),
            origins: Origins::new(),
            load_errors: BTreeMap::new(),
        }
    }

    pub(in crate::shard) fn take_origins(&mut self) -> Origins {
        std::mem::take(&mut self.origins)
    }

    /// The partitions that were replayed.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().chain(self.load_errors.keys()).copied()
    }

    /// Removes and returns a partition's replayed state.
    ///
    /// # Errors
    /// If the partition's state in the checkpoint cannot be decoded, or its log contradicts itself.
    pub(crate) fn take(&mut self, id: PartitionId) -> Result<RestoredState, Error> {
        let corruption_error =
            |reason| Error::recovery(RecoveryReason::Corrupt, format!("{reason}. Nothing was changed"));
        if let Some(load_error) = self.load_errors.remove(&id) {
            return Err(corruption_error(format!(
                "the checkpoint of partition {id} cannot be used: {load_error}"
            )));
        }
        let restored = self.partitions.remove(&id).unwrap_or_default();
        restored
            .check()
            .map_err(|e| corruption_error(format!("the log of partition {id} is inconsistent: {e}")))?;
        Ok(restored)
    }

    fn state_mut(&mut self, partition: PartitionId) -> &mut RestoredState {
        self.partitions.entry(partition).or_default()
    }

    /// Returns a partition's state, unless its replica was removed. The WAL still maintains the entries of a removed
    /// replica, but the records that it writes for them are ignored here.
    fn state_unless_removed(&mut self, partition: PartitionId) -> Option<&mut RestoredState> {
        Some(self.state_mut(partition)).filter(|restored| !restored.is_removed())
    }
}

impl Replay for ReplayCollector {
    fn entry(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        let node = self.node;
        match meta.kind {
            RecordKind::Configuration => self.state_mut(partition).configuration(node, meta, payload),
            _ => self.state_mut(partition).entry(meta),
        }
    }
    fn truncate(&mut self, partition: PartitionId, last_retained: Position) {
        self.state_mut(partition).truncate(last_retained);
    }
    fn hard_state(&mut self, partition: PartitionId, generation: Generation, vote: Option<NodeId>) {
        self.state_mut(partition).hard_state(generation, vote);
    }
    fn corrupt(&mut self, partition: PartitionId, lost: LostEntries) {
        let LostEntries { first, last, generation, suspect, kind } = lost;
        let Some(restored) = self.state_unless_removed(partition) else { return };
        let range = CorruptRange { first, last, generation };
        // Suspect entries belong to a write that is not known to have become durable, so they may be a torn write.
        if suspect {
            restored.suspect_range(range)
        } else {
            restored.corrupt_range(range)
        }
        match kind {
            RecordKind::Configuration => restored.mark_unknown_configuration(first),
            RecordKind::LogStart | RecordKind::Delete if !suspect => restored.mark_corrupt_trim(first),
            _ => {}
        }
    }
    fn torn(&mut self, partition: PartitionId, first: Position, last: Index) {
        let range = CorruptRange { first: first.index, last, generation: first.generation };
        self.state_unless_removed(partition).into_iter().for_each(|restored| restored.torn_range(range));
    }
    fn header_of_corrupt_entry(&mut self, partition: PartitionId, meta: &EntryMeta) {
        self.state_unless_removed(partition).into_iter().for_each(|restored| restored.entry(meta));
    }
    fn moved(&mut self, partition: PartitionId, meta: &EntryMeta, payload: &[u8]) {
        self.state_mut(partition).rewritten_entry(meta, payload);
    }
    fn high_water(&mut self, partition: PartitionId, high_water: Index) {
        self.state_unless_removed(partition).into_iter().for_each(|restored| restored.high_water(high_water));
    }
    fn checkpoint(&mut self, partition: PartitionId, state: &[u8]) {
        if state.is_empty() {
            return; // the partition had no replica here
        }
        let Some((origin, state)) = PartitionOrigin::load(state) else {
            self.load_errors.insert(partition, "the partition's creation metadata is invalid".to_owned());
            return;
        };
        self.origins.extend(origin.map(|origin| (partition, origin)));
        if state.is_empty() {
            return;
        }
        match RestoredState::load(state) {
            Ok(mut restored) => {
                restored.retry_corrupt();
                self.partitions.insert(partition, restored);
            }
            Err(error) => _ = self.load_errors.insert(partition, error.to_string()),
        }
    }
    fn still_corrupt(&mut self, partition: PartitionId, first: Index, last: Index, generation: Generation) {
        if let Some(restored) = self.partitions.get_mut(&partition) {
            restored.still_corrupt(CorruptRange { first, last, generation });
        }
    }
    fn created(&mut self, partition: PartitionId, origin: Option<&[u8]>) {
        self.state_mut(partition); // registers the partition, even if no other record follows
        self.origins.extend(origin.and_then(PartitionOrigin::decode).map(|(origin, _)| (partition, origin)));
    }
    fn forgotten(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.origins.remove(&partition);
        self.load_errors.remove(&partition);
    }
    fn joined(&mut self, partition: PartitionId, added_at: Position) {
        self.state_mut(partition).begin_replica(added_at);
    }
    /// Replays the end of the replica that the configuration entry at `added` had added to the partition.
    fn left(&mut self, partition: PartitionId, added: Position) {
        let restored = self.state_mut(partition);
        // An earlier WAL recovery may have dropped the record that added this replica.
        if added > restored.added() {
            restored.begin_replica(added);
        }
        restored.remove();
    }
    fn removed(&mut self, partition: PartitionId, added_at: Position) {
        self.left(partition, added_at);
    }
    fn snapshot_point(
        &mut self,
        partition: PartitionId,
        start: Position,
        keeps_entries: bool,
        encoded: Option<&[u8]>,
    ) {
        self.state_mut(partition).snapshot_point(start, keeps_entries, encoded);
    }
    fn low_water(&mut self, partition: PartitionId, first: Index) {
        self.state_unless_removed(partition).into_iter().for_each(|restored| restored.low_water(first));
    }
    fn snapshot_mark(&mut self, partition: PartitionId, last_covered: Position) {
        self.state_unless_removed(partition)
            .into_iter()
            .for_each(|restored| restored.snapshot_mark(last_covered));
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
        incarnation: identity.incarnation,
        cluster_tag: bootstrapped.cluster.tag(),
        segment_bytes: options.wal.segment_size,
        starts_small: options.starts_small,
        surplus_retained_for: options.surplus_retained_for,
        allocate_from: options.wal.allocate_from,
        batch_bytes_max: options.wal.batch_max,
        in_flight_max: options.wal.in_flight,
        spares: options.wal.spare_segments,
        marker_after: options.wal.marker_after,
        cache_bytes_max: options.wal.cache,
        checkpoint_every: options.wal.checkpoint_every,
        interleaved_budget: options.wal.budget,
        reclaims_eagerly: true,
        scrub_rate: options.scrub.rate,
        scrub_every: options.scrub.every,
        skip_recovery_epochs: identity.skip_recovery_epochs.into(),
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
        stall_timeout: options.replication.stall_timeout(),
        heartbeat: options.replication.heartbeat,
        in_flight_messages_max: options.replication.in_flight_messages,
        in_flight_bytes_max: options.replication.in_flight_bytes,
        uncommitted_entries_max: options.replication.uncommitted_entries,
        uncommitted_bytes_max: options.replication.uncommitted_bytes,
        session_expiry: options.limits.session_expiry,
        retained_fences_max: options.fences_retained,
        seed,
    }
}

/// Describes the first three places where WAL recovery found corruption in a partition.
pub(crate) fn describe_corruption(report: &RecoveryReport, partition: PartitionId) -> String {
    let concerns_partition =
        |finding: &&tidelog_wal::Finding| finding.spans.iter().any(|span| span.partition == partition);
    let descriptions: Vec<String> =
        report.findings.iter().filter(concerns_partition).take(3).map(ToString::to_string).collect();
    descriptions.join("; ")
}

/// Returns a one-line summary of a recovery report.
pub(crate) fn describe(report: &RecoveryReport) -> String {
    let mut summary = format!(
        "epoch {}: {} batches, {} records, {} bytes in {} segments read in {} ms, {} rewritten",
        report.epoch,
        report.batches,
        report.records,
        report.bytes,
        report.segments,
        report.duration.as_millis(),
        report.rewritten
    );
    if let Some(lsn) = report.checkpoint {
        summary.push_str(&format!("; from the checkpoint at LSN {lsn}"));
    }
    for (lsn, reason) in &report.bad_checkpoints {
        summary.push_str(&format!("; the checkpoint that ends at LSN {lsn} is invalid: {reason}"));
    }
    for finding in &report.findings {
        summary.push_str(&format!("; {finding}"));
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The WAL has the record that ends a replica, but not the record that added it. The position at which the replica
    /// was added must be restored anyway. Otherwise, a delayed message to the removed replica would create it again
    /// with an empty log.
    #[test]
    fn removed_replica_keeps_added_position_without_its_join_record() {
        let partition = PartitionId(3);
        let added = Position::new(Index(378), Generation(8));
        let mut replayed = ReplayCollector::new(NodeId(1));
        replayed.left(partition, added);
        assert_eq!(replayed.take(partition).unwrap().added(), added);
    }
}
