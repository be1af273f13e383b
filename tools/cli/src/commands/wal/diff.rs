//! `tidelog wal diff`: the differences between the logs of two nodes.
//!
//! Two replicas may differ at their ends: an entry that is not committed can be on one node only. A node that
//! was cut off keeps such an end until a leader reaches it again, even if the other node has committed other
//! entries there.
//!
//! The exit code is 1 if
//! - the logs differ where *both* nodes know that their own entry is committed,
//! - the same index and generation have different contents, or the logs differ and then agree again
//!   (invariants 3 and 5),
//! - either log is damaged, because then it could not be compared completely.
//!
//! Entries below the first one that either node keeps, and the content of state machines, are not compared.
//! Each log is read as a prefix of what its node writes, so running nodes can be compared as well.

use super::entries::{Entries, Logs, take};
use super::look::{is_damage, look};
use super::{DiffArgs, identity, logs, open_io};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer};
use crate::roll_call::ClusterName;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::Io;
use tidelog_types::{Index, PartitionId};
use tidelog_wal::inspect::{InspectOptions, Item, walk};

pub(super) fn run(args: &DiffArgs) -> Result<Exit, Failure> {
    let mut io = open_io()?;
    same_cluster(io.as_mut(), &args.a, &args.b)?;
    let a = Side::read(io.as_mut(), &args.a)?;
    let b = Side::read(io.as_mut(), &args.b)?;
    let partitions: BTreeSet<_> = a.logs.keys().chain(b.logs.keys()).copied().collect();
    let partitions: Vec<PartitionDiff> = partitions
        .into_iter()
        .filter(|partition| args.partitions.is_empty() || args.partitions.contains(&partition.get()))
        .map(|partition| {
            let (a, b) = (a.logs.get(&partition), b.logs.get(&partition));
            PartitionDiff::compare(
                partition.get(),
                a.unwrap_or(&Entries::default()),
                b.unwrap_or(&Entries::default()),
            )
        })
        .collect();
    let damaged = a.damaged.is_some() || b.damaged.is_some();
    let outcome = match () {
        () if partitions.iter().any(|p| p.outcome == "contradiction") => "contradiction",
        () if damaged => "damaged",
        () if partitions.iter().any(|p| p.outcome == "parted") => "parted",
        () => "same",
    };
    let answer = DiffOutput {
        outcome,
        a: args.a.display().to_string(),
        b: args.b.display().to_string(),
        a_damaged: a.damaged,
        b_damaged: b.damaged,
        partitions,
    };
    let mut printer = Printer::new();
    match args.output.output {
        Output::Json => printer.object(&answer)?,
        Output::Text => {
            for line in answer.lines() {
                printer.line(line)?;
            }
        }
    }
    printer.flush()?;
    Ok(if matches!(outcome, "contradiction" | "damaged") { Exit::Failed } else { Exit::Done })
}

/// The most attempts to read a WAL that changes while it is read.
const LOOKS: usize = 3;

/// Fails if the two directories belong to different clusters.
fn same_cluster(io: &mut dyn Io, a: &Path, b: &Path) -> Result<(), Failure> {
    let (Some(Ok(a_is)), Some(Ok(b_is))) = (identity(io, a)?, identity(io, b)?) else { return Ok(()) };
    let (a_is, b_is) = (a_is.identity, b_is.identity);
    let (Some(a_of), Some(b_of)) = (&a_is.bootstrapped, &b_is.bootstrapped) else { return Ok(()) };
    if a_of.cluster != b_of.cluster {
        return Err(Failure::usage(format!(
            "{} is of {}, {} of {}",
            a.display(),
            ClusterName::new(&a_is.cluster_name, Some(a_of.cluster)),
            b.display(),
            ClusterName::new(&b_is.cluster_name, Some(b_of.cluster))
        ))
        .advise("name the data directories of two nodes of one cluster"));
    }
    Ok(())
}

/// One node's log.
struct Side {
    logs: Logs,
    /// A description of the damage in the WAL, if any.
    damaged: Option<String>,
}

impl Side {
    fn read(io: &mut dyn Io, dir: &PathBuf) -> Result<Side, Failure> {
        let mut side = Side { logs: Logs::new(), damaged: None };
        for dir in logs(io, std::slice::from_ref(dir))? {
            let (logs, damaged) = one(io, &dir);
            side.logs.extend(logs);
            side.damaged = side.damaged.or(damaged);
        }
        Ok(side)
    }
}

/// Reads the WAL of one shard. Returns its partitions' logs, and a description of any damage.
fn one(io: &mut dyn Io, dir: &Path) -> (Logs, Option<String>) {
    let mut found = Logs::new();
    for _ in 0..LOOKS {
        found.clear();
        let walked = walk(io, dir, InspectOptions::default(), &mut |item| {
            if let Item::Record { header, .. } = item {
                take(&mut found, header);
            }
        });
        if let Some(report) = walked.ok().filter(|report| !report.is_damaged()) {
            found.retain(|id, entries| report.partitions.get(id).map(|end| entries.limit(end)).is_some());
            return (found, None);
        }
        let looked = look(io, dir, InspectOptions::default());
        if looked.is_damaged() || looked.unread().is_some() {
            let finding = looked.report.findings.iter().find(|finding| is_damage(finding));
            let why = looked.error.or(looked.report.stopped.clone()).map(|error| error.to_string());
            return (found, why.or(finding.map(ToString::to_string)));
        }
    }
    (
        found,
        Some("the WAL changed while it was read, several times in a row: stop the node and try again".into()),
    )
}

#[derive(Serialize)]
struct DiffOutput {
    /// The overall result:
    /// - `same`: one log is a prefix of the other.
    /// - `parted`: the logs differ where they may.
    /// - `contradiction`: the logs differ where they must not.
    /// - `damaged`: not everything could be compared, and the rest has no contradiction.
    outcome: &'static str,
    a: String,
    b: String,
    a_damaged: Option<String>,
    b_damaged: Option<String>,
    partitions: Vec<PartitionDiff>,
}

/// How the two logs of a partition relate.
#[derive(Serialize)]
struct PartitionDiff {
    partition: u64,
    /// `same`, `parted` or `contradiction` as in `DiffOutput`, or `one_sided` if only one node has entries.
    outcome: &'static str,
    /// Entries that both have, and that are the same.
    same_entries: u64,
    first_differing: Option<FirstDifference>,
    /// The reason for a contradiction.
    why: Option<&'static str>,
    a: Marks,
    b: Marks,
}

/// The first entry that is not the same.
#[derive(Serialize)]
struct FirstDifference {
    index: u64,
    /// The offset from which on the records may differ.
    offset: u64,
    a_generation: u64,
    b_generation: u64,
    /// The sides whose high-water mark shows their own entry to be committed: `both`, `a`, `b` or `neither`. If only
    /// one does, the other truncates its log from here when it hears from a leader.
    committed_in: &'static str,
}

#[derive(Serialize)]
struct Marks {
    /// The first index, or 0 if there is no entry.
    first: u64,
    last: u64,
    last_generation: u64,
    /// The offset of the first stored record, and the offset behind the last one. A trim may hide some from readers.
    first_offset: Option<u64>,
    end_offset: Option<u64>,
    high_water: u64,
    /// The number of entries beyond the other side's last index.
    beyond: u64,
    /// The number of indexes between the first and the last one that are absent because of damage.
    missing: u64,
}

impl Marks {
    fn of(own: &Entries, other: &Entries) -> Marks {
        let (first, last) = (own.first(), own.last);
        let (mut beyond, mut there) = (0, 0);
        for (index, _) in own.iter() {
            there += 1;
            beyond += u64::from(index > other.last);
        }
        let span = if first == Index::ZERO { 0 } else { last.get() + 1 - first.get() };
        Marks {
            first: first.get(),
            last: last.get(),
            last_generation: own.get(last).map_or(0, |known| known.generation.get()),
            first_offset: own.get(first).map(|known| known.offset.get()),
            end_offset: own.get(last).map(|known| known.offset.get().saturating_add(known.count.into())),
            high_water: own.high_water.get(),
            beyond,
            missing: span - there,
        }
    }
}

impl PartitionDiff {
    fn compare(partition: u64, a: &Entries, b: &Entries) -> PartitionDiff {
        let (mut same_entries, mut first_differing) = (0, None);
        let (mut rewritten, mut committed, mut met_again) = (false, false, false);
        for (index, ours) in a.iter() {
            let Some(theirs) = b.get(index).filter(|_| index >= b.low_water) else { continue };
            if ours == theirs {
                same_entries += 1;
                met_again |= first_differing.is_some();
                continue;
            }
            rewritten |= ours.generation == theirs.generation;
            let committed_in = match (index <= a.high_water, index <= b.high_water) {
                (true, true) => "both",
                (true, false) => "a",
                (false, true) => "b",
                (false, false) => "neither",
            };
            committed |= committed_in == "both";
            first_differing.get_or_insert(FirstDifference {
                index: index.get(),
                offset: ours.offset.min(theirs.offset).get(),
                a_generation: ours.generation.get(),
                b_generation: theirs.generation.get(),
                committed_in,
            });
        }
        rewritten |= !a.contradictions.is_empty() || !b.contradictions.is_empty();
        let why = if rewritten {
            Some("one (index, generation) has two contents")
        } else if committed {
            Some("entries differ that both know to be committed")
        } else if met_again {
            Some(
                "the logs differ and then agree again, which must not happen: equal entries have equal predecessors",
            )
        } else {
            None
        };
        let empty = |entries: &Entries| entries.first() == Index::ZERO;
        let outcome = match (why, &first_differing) {
            (Some(_), _) => "contradiction",
            (None, Some(_)) => "parted",
            (None, None) if empty(a) != empty(b) => "one_sided",
            (None, None) => "same",
        };
        PartitionDiff {
            partition,
            outcome,
            same_entries,
            first_differing,
            why,
            a: Marks::of(a, b),
            b: Marks::of(b, a),
        }
    }
}

impl DiffOutput {
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("{}: a = {}, b = {}", self.outcome, self.a, self.b)];
        for (name, damaged) in [("a", &self.a_damaged), ("b", &self.b_damaged)] {
            if let Some(why) = damaged {
                lines.push(format!("  {name} is damaged, what is damaged was not compared: {why}"));
            }
        }
        for p in &self.partitions {
            let mut line = format!(
                "  partition {}: {}, {} entries the same",
                PartitionId(p.partition),
                p.outcome,
                p.same_entries
            );
            if let Some(d) = &p.first_differing {
                line += &format!(
                    "; they part at index {}, offset {}: generation {} in a, {} in b, known to be committed in {}",
                    d.index, d.offset, d.a_generation, d.b_generation, d.committed_in
                );
            }
            if let Some(why) = p.why {
                line += &format!("; {why}: this must not happen");
            }
            lines.push(line);
            for (name, m) in [("a", &p.a), ("b", &p.b)] {
                let entries = if m.first == 0 {
                    "no entries".to_owned()
                } else {
                    format!("entries {}..={} (last of generation {})", m.first, m.last, m.last_generation)
                };
                let offsets = m.first_offset.zip(m.end_offset);
                let offsets =
                    offsets.map_or(String::new(), |(first, end)| format!(", offsets {first}..{end}"));
                let beyond = if m.beyond > 0 {
                    format!(", {} beyond the other's end", m.beyond)
                } else {
                    String::new()
                };
                let missing = if m.missing > 0 { format!(", {} missing", m.missing) } else { String::new() };
                lines.push(format!(
                    "    {name}: {entries}{offsets}, high-water hint {}{beyond}{missing}",
                    m.high_water
                ));
            }
        }
        lines
    }
}
