//! `tidelog wal verify --compare`: compares the partition logs of nodes, two at a time.
//!
//! The tails of two replicas may legitimately differ, because an uncommitted entry can exist on one node only. A node
//! that was partitioned away keeps such a tail until a leader reaches it again, even if the other node has committed
//! different entries at those indexes.
//!
//! The exit code is 1 if
//! - the logs differ at an index at which *both* nodes know that their own entry is committed,
//! - two entries with the same index and generation have different contents, or the logs differ and then agree again
//!   (both violate Raft's log matching property, invariant 3 in `docs/internals/invariants.md`),
//! - either log is corrupt, because it then could not be compared completely.
//!
//! Entries that either node has already trimmed are not compared, and neither is the content of state machines. Each
//! log is read as a prefix of what its node is writing, so running nodes can be compared as well.

use super::entries::{Entries, Logs, replay_record};
use super::inspection::{inspect_wal, is_corruption};
use super::{find_wal_dirs, load_identity};
use crate::failure::Failure;
use crate::node_survey::ClusterName;
use crate::output::{Output, Printer, ignore_broken_pipe};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::Io;
use tidelog_types::{Index, PartitionId};
use tidelog_wal::inspect::{InspectOptions, Item, walk};

/// Compares each pair of the data directories, and prints the results. Returns whether all pairs are consistent.
pub(super) fn compare_pairs(io: &mut dyn Io, dirs: &[PathBuf], format: Output) -> Result<bool, Failure> {
    let mut are_consistent = true;
    for (index, a_dir) in dirs.iter().enumerate() {
        for b_dir in &dirs[index + 1..] {
            are_consistent &= compare(io, a_dir, b_dir, format)?;
        }
    }
    Ok(are_consistent)
}

fn compare(io: &mut dyn Io, a_dir: &PathBuf, b_dir: &PathBuf, format: Output) -> Result<bool, Failure> {
    check_same_cluster(io, a_dir, b_dir)?;
    let a = NodeLogs::read(io, a_dir)?;
    let b = NodeLogs::read(io, b_dir)?;
    let partitions: BTreeSet<_> = a.logs.keys().chain(b.logs.keys()).copied().collect();
    let partitions: Vec<PartitionDiff> = partitions
        .into_iter()
        .map(|partition| {
            let a = a.logs.get(&partition);
            let b = b.logs.get(&partition);
            PartitionDiff::compare(
                partition.get(),
                a.unwrap_or(&Entries::default()),
                b.unwrap_or(&Entries::default()),
            )
        })
        .collect();
    let is_corrupt = a.corruption.is_some() || b.corruption.is_some();
    let outcome = match () {
        () if partitions.iter().any(|diff| diff.outcome == "contradiction") => "contradiction",
        () if is_corrupt => "corrupt",
        () if partitions.iter().any(|diff| diff.outcome == "diverged") => "diverged",
        () => "same",
    };
    let output = DiffOutput {
        outcome,
        a: a_dir.display().to_string(),
        b: b_dir.display().to_string(),
        a_corruption: a.corruption,
        b_corruption: b.corruption,
        partitions,
    };
    let mut printer = Printer::new();
    let write_result = match format {
        Output::Json => printer.object(&output),
        Output::Text => output.lines().into_iter().try_for_each(|line| printer.line(line)),
    };
    ignore_broken_pipe(write_result.and_then(|()| printer.flush()))?;
    Ok(!is_corrupt && outcome != "contradiction")
}

/// The maximum number of attempts to read a WAL that changes while it is being read.
const READ_ATTEMPTS_MAX: usize = 3;

/// Fails if the two directories belong to different clusters.
fn check_same_cluster(io: &mut dyn Io, a: &Path, b: &Path) -> Result<(), Failure> {
    let (Some(Ok(a_identity)), Some(Ok(b_identity))) = (load_identity(io, a)?, load_identity(io, b)?) else {
        return Ok(());
    };
    let a_identity = a_identity.identity;
    let b_identity = b_identity.identity;
    let (Some(a_bootstrap), Some(b_bootstrap)) = (&a_identity.bootstrapped, &b_identity.bootstrapped) else {
        return Ok(());
    };
    if a_bootstrap.cluster != b_bootstrap.cluster {
        return Err(Failure::usage(format!(
            "the directories are from different clusters: {} belongs to {}, but {} belongs to {}",
            a.display(),
            ClusterName::new(&a_identity.cluster_name, Some(a_bootstrap.cluster)),
            b.display(),
            ClusterName::new(&b_identity.cluster_name, Some(b_bootstrap.cluster))
        ))
        .advise("pass the data directories of two nodes of the same cluster"));
    }
    Ok(())
}

/// The partition logs of one node.
struct NodeLogs {
    logs: Logs,
    /// A description of the corruption in the node's WALs, if any.
    corruption: Option<String>,
}

impl NodeLogs {
    fn read(io: &mut dyn Io, dir: &PathBuf) -> Result<NodeLogs, Failure> {
        let mut node_logs = NodeLogs { logs: Logs::new(), corruption: None };
        for dir in find_wal_dirs(io, std::slice::from_ref(dir))? {
            let (logs, corruption) = read_shard(io, &dir);
            node_logs.logs.extend(logs);
            node_logs.corruption = node_logs.corruption.or(corruption);
        }
        Ok(node_logs)
    }
}

/// Reads the WAL of one shard. Returns the logs of its partitions, and a description of any corruption.
fn read_shard(io: &mut dyn Io, dir: &Path) -> (Logs, Option<String>) {
    let mut logs = Logs::new();
    for _ in 0..READ_ATTEMPTS_MAX {
        logs.clear();
        let walk_result = walk(io, dir, InspectOptions::default(), &mut |item| {
            if let Item::Record { header, .. } = item {
                replay_record(&mut logs, header);
            }
        });
        if let Some(report) = walk_result.ok().filter(|report| !report.is_corrupt()) {
            // Keep only the partitions and the entries that WAL recovery would restore.
            logs.retain(|id, entries| report.partitions.get(id).map(|end| entries.clamp_to(end)).is_some());
            return (logs, None);
        }
        // A running node may have changed the files during the walk, so check whether the WAL is really corrupt, and
        // try again if it is not.
        let inspection = inspect_wal(io, dir, InspectOptions::default());
        if inspection.is_corrupt() || inspection.read_error().is_some() {
            let finding = inspection.report.findings.iter().find(|finding| is_corruption(finding));
            let reason =
                inspection.error.or(inspection.report.open_error.clone()).map(|error| error.to_string());
            return (logs, reason.or(finding.map(ToString::to_string)));
        }
    }
    (logs, Some("the WAL kept changing while it was being read; stop the node and try again".into()))
}

#[derive(Serialize)]
struct DiffOutput {
    /// The overall result:
    /// - `"same"`: one log is a prefix of the other.
    /// - `"diverged"`: the logs have diverged, but only where that is allowed.
    /// - `"contradiction"`: the logs differ where they must not.
    /// - `"corrupt"`: corruption prevented a complete comparison, and the rest has no contradiction.
    outcome: &'static str,
    a: String,
    b: String,
    a_corruption: Option<String>,
    b_corruption: Option<String>,
    partitions: Vec<PartitionDiff>,
}

/// The result of comparing the two replicas of one partition.
#[derive(Serialize)]
struct PartitionDiff {
    partition: u64,
    /// `"same"`, `"diverged"` or `"contradiction"` as in `DiffOutput`, or `"one_sided"` if only one node has entries.
    outcome: &'static str,
    /// The number of entries that are identical on both nodes.
    same_entries: u64,
    first_differing: Option<FirstDifference>,
    /// The reason for a contradiction.
    reason: Option<&'static str>,
    a: LogExtent,
    b: LogExtent,
}

/// The first entry that differs between the two logs.
#[derive(Serialize)]
struct FirstDifference {
    index: u64,
    /// The first offset at which the records may differ.
    offset: u64,
    a_generation: u64,
    b_generation: u64,
    /// The sides whose high-water mark shows that their own entry is committed: `"both"`, `"a"`, `"b"` or `"neither"`.
    /// If only one side's does, the other side truncates its log from here when it hears from a leader.
    committed_in: &'static str,
}

/// The extent of one node's log of a partition.
#[derive(Serialize)]
struct LogExtent {
    /// The first index, or 0 if there is no entry.
    first: u64,
    last: u64,
    last_generation: u64,
    /// The offset of the first stored record, and the offset after the last one. A trim may hide some of these records
    /// from readers.
    first_offset: Option<u64>,
    end_offset: Option<u64>,
    high_water: u64,
    /// The number of entries after the other side's last index.
    beyond: u64,
    /// The number of indexes between `first` and `last` whose entries are missing because of corruption.
    missing: u64,
}

impl LogExtent {
    fn new(entries: &Entries, other: &Entries) -> LogExtent {
        let first = entries.first();
        let last = entries.last;
        let mut beyond = 0;
        let mut present_count = 0;
        for (index, _) in entries.iter() {
            present_count += 1;
            beyond += u64::from(index > other.last);
        }
        let index_count = if first == Index::ZERO { 0 } else { last.get() + 1 - first.get() };
        LogExtent {
            first: first.get(),
            last: last.get(),
            last_generation: entries.get(last).map_or(0, |entry| entry.generation.get()),
            first_offset: entries.get(first).map(|entry| entry.offset.get()),
            end_offset: entries.get(last).map(|entry| entry.offset.get().saturating_add(entry.count.into())),
            high_water: entries.high_water.get(),
            beyond,
            missing: index_count - present_count,
        }
    }
}

impl PartitionDiff {
    fn compare(partition: u64, a: &Entries, b: &Entries) -> PartitionDiff {
        let mut same_entries = 0;
        let mut first_differing = None;
        let mut content_conflict = false;
        let mut committed_conflict = false;
        let mut reconverged = false;
        for (index, a_entry) in a.iter() {
            let Some(b_entry) = b.get(index).filter(|_| index >= b.low_water) else { continue };
            if a_entry == b_entry {
                same_entries += 1;
                reconverged |= first_differing.is_some();
                continue;
            }
            content_conflict |= a_entry.generation == b_entry.generation;
            let committed_in = match (index <= a.high_water, index <= b.high_water) {
                (true, true) => "both",
                (true, false) => "a",
                (false, true) => "b",
                (false, false) => "neither",
            };
            committed_conflict |= committed_in == "both";
            first_differing.get_or_insert(FirstDifference {
                index: index.get(),
                offset: a_entry.offset.min(b_entry.offset).get(),
                a_generation: a_entry.generation.get(),
                b_generation: b_entry.generation.get(),
                committed_in,
            });
        }
        content_conflict |= !a.contradictions.is_empty() || !b.contradictions.is_empty();
        let reason = if content_conflict {
            Some("two entries with the same index and generation have different contents")
        } else if committed_conflict {
            Some("the nodes have committed different entries at the same index")
        } else if reconverged {
            Some("the logs diverge and then match again at a later index")
        } else {
            None
        };
        let is_empty = |entries: &Entries| entries.first() == Index::ZERO;
        let outcome = match (reason, &first_differing) {
            (Some(_), _) => "contradiction",
            (None, Some(_)) => "diverged",
            (None, None) if is_empty(a) != is_empty(b) => "one_sided",
            (None, None) => "same",
        };
        PartitionDiff {
            partition,
            outcome,
            same_entries,
            first_differing,
            reason,
            a: LogExtent::new(a, b),
            b: LogExtent::new(b, a),
        }
    }
}

impl DiffOutput {
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("{}: a = {}, b = {}", self.outcome, self.a, self.b)];
        for (name, corruption) in [("a", &self.a_corruption), ("b", &self.b_corruption)] {
            if let Some(reason) = corruption {
                lines.push(format!(
                    "  the WAL of {name} is corrupt, so the comparison is incomplete: {reason}"
                ));
            }
        }
        for diff in &self.partitions {
            let mut line = format!(
                "  partition {}: {}, {} identical entries",
                PartitionId(diff.partition),
                diff.outcome,
                diff.same_entries
            );
            if let Some(difference) = &diff.first_differing {
                line += &format!(
                    "; the logs diverge at index {}, offset {}: generation {} in a, {} in b, known to be committed \
                     in {}",
                    difference.index,
                    difference.offset,
                    difference.a_generation,
                    difference.b_generation,
                    difference.committed_in
                );
            }
            if let Some(reason) = diff.reason {
                line += &format!("; {reason}, which violates Raft's safety guarantees");
            }
            lines.push(line);
            for (name, extent) in [("a", &diff.a), ("b", &diff.b)] {
                let entries = if extent.first == 0 {
                    "no entries".to_owned()
                } else {
                    format!(
                        "entries {}..={} (the last from generation {})",
                        extent.first, extent.last, extent.last_generation
                    )
                };
                let offsets = extent.first_offset.zip(extent.end_offset);
                let offsets =
                    offsets.map_or(String::new(), |(first, end)| format!(", offsets {first}..{end}"));
                let beyond = if extent.beyond > 0 {
                    format!(", {} past the end of the other log", extent.beyond)
                } else {
                    String::new()
                };
                let missing =
                    if extent.missing > 0 { format!(", {} missing", extent.missing) } else { String::new() };
                lines.push(format!(
                    "    {name}: {entries}{offsets}, high-water mark at least {}{beyond}{missing}",
                    extent.high_water
                ));
            }
        }
        lines
    }
}
