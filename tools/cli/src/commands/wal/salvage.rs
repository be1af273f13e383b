//! `tidelog wal repair` for the directory of a `LocalLog`, the embedded log that stores the entries of several Raft
//! groups. It reports what each group would lose and, with `--apply`, copies the rest into a new log. The corrupt log
//! is never modified.

use super::RepairArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer};
use serde::Serialize;
use std::ops::Range;
use tidelog_local::salvage::{self, GroupReport, Report};

const OUTDATED_WARNING: &str = "  writes with unknown contents may be lost: ANY group may have outdated keys (such as \
    its vote), regain removed entries, lose entries, or be missing entirely";
const REJOIN_WARNING: &str = "  a Raft member that has lost any data must rejoin its group as a new member";

/// Whether these are the files of a local log. A local log that has lost its identity file is recognized by the `LOCK`
/// file next to its segments.
pub(super) fn is_local_log(names: &[String]) -> bool {
    let any_name = |predicate: fn(&String) -> bool| names.iter().any(predicate);
    any_name(|name| name.starts_with("local-"))
        || any_name(|name| name == "LOCK") && any_name(|name| name.ends_with(".wal"))
}

pub(super) fn run(args: &RepairArgs) -> Result<Exit, Failure> {
    if args.apply && args.into.is_none() {
        return Err(Failure::usage(
            "--apply needs --into, because a local log is salvaged into a new directory instead \
            of being repaired in place",
        )
        .advise("add --into DIR"));
    }
    crate::owner::switch_to_owner_of(&args.dir)?;
    let report = match &args.into {
        Some(into) => salvage::copy(&args.dir, into),
        None => salvage::survey(&args.dir),
    };
    let output = SalvageOutput::new(args, report.map_err(Failure::failed)?);
    let mut printer = Printer::new();
    match args.output.output {
        Output::Json => printer.object(&output)?,
        Output::Text => output.lines().into_iter().try_for_each(|line| printer.line(line))?,
    }
    printer.flush()?;
    Ok(if output.outcome == "corrupt" { Exit::Failed } else { Exit::Success })
}

/// The printed form of a [`Report`].
#[derive(Serialize)]
struct SalvageOutput {
    dir: String,
    /// `"intact"`, `"corrupt"` or `"salvaged"`.
    outcome: &'static str,
    /// The directory of the new log, or null if nothing was copied.
    into: Option<String>,
    lossless: bool,
    /// The reason why the old log does not open, or null if it opens.
    rejection: Option<String>,
    /// Whether writes with unknown content may be lost, so that any group may be in an older state than reported.
    may_be_outdated: bool,
    groups: Vec<SalvagedGroup>,
}

#[derive(Serialize)]
struct SalvagedGroup {
    group: u64,
    /// The indexes of the entries that the salvage keeps.
    kept: Range<u64>,
    /// The indexes of the entries that the salvage loses.
    lost: Range<u64>,
    /// The keys that lost writes had set or removed.
    outdated_keys: Vec<String>,
    /// Whether a lost write had truncated, purged or dropped the group, so that the removed data reappears.
    undoes_removal: bool,
}

impl SalvageOutput {
    fn new(args: &RepairArgs, report: Report) -> SalvageOutput {
        let lossless = report.is_lossless();
        SalvageOutput {
            dir: args.dir.display().to_string(),
            outcome: match args.into {
                Some(_) => "salvaged",
                None if lossless && report.rejection.is_none() => "intact",
                None => "corrupt",
            },
            into: args.into.as_ref().map(|into| into.display().to_string()),
            lossless,
            rejection: report.rejection,
            may_be_outdated: report.may_be_outdated,
            groups: report.groups.into_iter().map(SalvagedGroup::new).collect(),
        }
    }

    fn lines(&self) -> Vec<String> {
        if self.outcome == "intact" {
            return vec![format!("{}: the log can be opened, and salvaging it would lose nothing", self.dir)];
        }
        let mut lines = vec![format!("{}: {}", self.dir, self.outcome)];
        lines.extend(self.rejection.iter().map(|reason| format!("  the log cannot be opened: {reason}")));
        lines.extend(self.groups.iter().map(SalvagedGroup::line));
        lines.extend(self.may_be_outdated.then(|| OUTDATED_WARNING.to_owned()));
        lines.push(if self.lossless { "  nothing is lost" } else { REJOIN_WARNING }.to_owned());
        lines.push(match &self.into {
            Some(into) => format!("  next: point your application at {into}. The old log is unchanged"),
            None => {
                "  next: run again with --apply --into DIR to copy the intact data into a new log".to_owned()
            }
        });
        lines
    }
}

impl SalvagedGroup {
    fn new((group, report): (u64, GroupReport)) -> SalvagedGroup {
        let GroupReport { kept, lost, outdated_keys, undoes_removal, .. } = report;
        let outdated_keys = outdated_keys.iter().map(|key| key.escape_ascii().to_string()).collect();
        SalvagedGroup { group, kept, lost, outdated_keys, undoes_removal }
    }

    fn line(&self) -> String {
        let describe_entries = |range: &Range<u64>| {
            (!range.is_empty()).then(|| format!("entries {} to {}", range.start, range.end - 1))
        };
        let mut parts =
            vec![format!("keeps {}", describe_entries(&self.kept).as_deref().unwrap_or("no entries"))];
        parts.extend(describe_entries(&self.lost).map(|lost| format!("loses {lost}")));
        parts.extend(self.outdated_keys.iter().map(|key| format!("loses a change to the key \"{key}\"")));
        parts.extend(
            self.undoes_removal
                .then(|| "loses a truncation, a purge or a drop, so removed data reappears".to_owned()),
        );
        format!("  group {}: {}", self.group, parts.join("; "))
    }
}
