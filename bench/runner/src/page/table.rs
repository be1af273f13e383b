//! The results table and the notes of one section of the page.

use super::html::{Cell, Html};
use super::metric::{Metric, spread_cell};
use super::plotted_run::{PlotGroup, PlottedRun};
use super::{distinct, group_by, pluralize};
use crate::plot::Unit;
use crate::report::{Report, Spread, Workload};
use crate::rounds::OTHER_CORES_MAX;

/// Notes that contain one of these phrases are omitted, because the caveats at the top of the page already cover them.
const CAVEAT_PHRASES: [&str; 2] = ["not optimised", "measure again on a quiet"];
/// The metrics that every table has, after those of its workload.
const STANDARD_METRICS: [&str; 4] = ["records_per_s", "p50_us", "p99_us", "p999_us"];

/// Writes a row for each run, and the notes below. All runs have the same workload.
pub(super) fn write(html: &mut Html, workload: Workload, groups: &[PlotGroup<'_>]) {
    let runs = || groups.iter().flat_map(|(heading, runs)| runs.iter().map(move |run| (heading, run)));
    let workload_metrics =
        runs().flat_map(|(_, run)| &run.report.rounds).flat_map(|round| round.metrics.keys());
    let names = distinct(workload_metrics.map(String::as_str).chain(STANDARD_METRICS));
    let metrics: Vec<Metric> = names.into_iter().map(Metric::named).collect();

    let is_read_workload = workload == Workload::Read;
    let extra_titles = [
        "slowest",
        "CPU per record",
        if is_read_workload { "raw device reads" } else { "raw device fsyncs/s" },
        "other cores",
    ];
    let titles = metrics.iter().map(|metric| metric.title.trim_end_matches(" latency"));
    let mut rows = vec![[""].into_iter().chain(titles).chain(extra_titles).map(Cell::new).collect()];
    for (heading, runs) in groups {
        rows.extend((groups.len() > 1).then(|| vec![Cell::new(heading)]));
        for PlottedRun { label, report, .. } in runs {
            let mut row = vec![label_cell(label, report)];
            row.extend(metrics.iter().map(|metric| metric.cell(report)));
            let max_latency_us = Some(report.latency_us.max).filter(|us| *us > 0.0);
            row.push(Cell::new(max_latency_us.map(|us| Unit::Micros.format(us)).unwrap_or_default()));
            let cpu = Metric::named("cpu_us_per_record");
            row.push(cpu.cell(report));
            let device_samples = report.rounds.iter().filter_map(|round| round.device);
            let device_rates =
                Vec::from_iter(device_samples.map(|sample| {
                    if is_read_workload { sample.read_bytes_per_s } else { sample.syncs_per_s }
                }));
            let unit = if is_read_workload { Unit::BytesPerSecond } else { Unit::Count };
            row.push(spread_cell(unit, Spread::of(&device_rates).filter(|spread| spread.max > 0.0)));
            let busy_cores = other_cores(report);
            let text = if busy_cores > 0.0 { format!("{busy_cores:.2}") } else { String::new() };
            row.push(Cell { highlighted: busy_cores > OTHER_CORES_MAX, ..Cell::new(text) });
            rows.push(row);
        }
    }
    html.table("numbers runs", rows);

    let notes = runs().flat_map(|(heading, run)| {
        let name = if groups.len() > 1 { format!("{}, {heading}", run.label) } else { run.label.clone() };
        run.report.notes.iter().map(move |note| (note, name.clone()))
    });
    let notes = notes.filter(|(note, _)| !CAVEAT_PHRASES.iter().any(|words| note.contains(words)));
    for (note, affected_runs) in group_by(notes, |(note, _)| *note) {
        let names = Vec::from_iter(affected_runs.iter().map(|(_, name)| name.as_str())).join("; ");
        let names = if affected_runs.len() == runs().count() { String::new() } else { format!(" ({names})") };
        html.element("p", "dim", &format!("Note{names}: {note}"));
    }
}

/// Returns the cell that names a run, with its duration and any missed or failed records.
fn label_cell(label: &str, report: &Report) -> Cell {
    let duration_text = format!(
        "{}, {}",
        pluralize(report.rounds.len() as u64, "round"),
        Unit::Seconds.format(report.seconds)
    );
    let mut problems = Vec::new();
    let has_shortfall = report.shortfall_warning().is_some();
    problems.extend(
        has_shortfall.then(|| format!("{} missed", Unit::Percent.format(100.0 * report.missed_fraction()))),
    );
    problems.extend((report.errors > 0).then(|| pluralize(report.errors, "error")));
    Cell {
        text: label.to_owned(),
        highlighted: !problems.is_empty(),
        detail: [vec![duration_text], problems].concat().join("\n"),
    }
}

/// Returns the cores that other processes kept busy during a run.
pub(super) fn other_cores(report: &Report) -> f64 {
    let rounds: Vec<f64> = report.rounds.iter().map(|round| round.other_cores).collect();
    Spread::of(&rounds).map_or(0.0, |spread| spread.median).max(report.other_cores)
}
