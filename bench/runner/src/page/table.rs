//! The table and the notes of a section.

use super::figure::{Figure, spread_cell};
use super::html::{Cell, Html};
use super::section::{PlotGroup, PlottedRun, counted};
use super::{distinct, grouped};
use crate::plot::Unit;
use crate::report::{Report, Spread, Workload};
use crate::rounds::OTHER_CORES_MAX;

/// Words of the notes that the caveats at the top of the page replace.
const CAVEATS: [&str; 2] = ["not optimised", "measure again on a quiet"];

/// Writes a row for each run, and the notes below. All runs have the same workload.
pub(super) fn write(html: &mut Html, workload: Workload, groups: &[PlotGroup<'_>]) {
    let runs = || groups.iter().flat_map(|(heading, runs)| runs.iter().map(move |run| (heading, run)));
    let own = runs().flat_map(|(_, run)| &run.report.rounds).flat_map(|round| round.figures.keys());
    let usual = match workload {
        Workload::Recovery => &[][..],
        _ => &["records_per_s", "p50_us", "p99_us", "p999_us"],
    };
    let names = distinct(own.map(String::as_str).chain(usual.iter().copied()));
    let figures: Vec<Figure> = names.into_iter().map(Figure::named).collect();

    let reads = matches!(workload, Workload::Read | Workload::Recovery);
    let rest = [
        "slowest",
        "CPU per record",
        if reads { "raw device reads" } else { "raw device syncs/s" },
        "other cores",
    ];
    let titles = figures.iter().map(|figure| figure.title.trim_end_matches(" latency"));
    let mut rows = vec![[""].into_iter().chain(titles).chain(rest).map(Cell::new).collect()];
    for (heading, runs) in groups {
        rows.extend((groups.len() > 1).then(|| vec![Cell::new(heading)]));
        for PlottedRun { label, report, .. } in runs {
            let mut row = vec![first_cell(label, report)];
            row.extend(figures.iter().map(|figure| figure.cell(report)));
            let slowest = Some(report.latency_us.max).filter(|us| *us > 0.0 && !usual.is_empty());
            row.push(Cell::new(slowest.map(|us| Unit::Micros.text(us)).unwrap_or_default()));
            let cpu = Figure::named("cpu_us_per_record");
            row.push(if usual.is_empty() { Cell::default() } else { cpu.cell(report) });
            let samples = report.rounds.iter().filter_map(|round| round.device);
            let raw =
                Vec::from_iter(samples.map(|raw| if reads { raw.read_bytes_per_s } else { raw.syncs_per_s }));
            let unit = if reads { Unit::BytesPerSecond } else { Unit::Count };
            row.push(spread_cell(unit, Spread::of(&raw).filter(|raw| raw.max > 0.0)));
            let others = other_cores(report);
            let text = if others > 0.0 { format!("{others:.2}") } else { String::new() };
            row.push(Cell { odd: others > OTHER_CORES_MAX, ..Cell::new(text) });
            rows.push(row);
        }
    }
    html.table("numbers runs", rows);

    let notes = runs().flat_map(|(heading, run)| {
        let name = if groups.len() > 1 { format!("{}, {heading}", run.label) } else { run.label.clone() };
        run.report.notes.iter().map(move |note| (note, name.clone()))
    });
    let notes = notes.filter(|(note, _)| !CAVEATS.iter().any(|words| note.contains(words)));
    for (note, noted) in grouped(notes, |(note, _)| *note) {
        let names = Vec::from_iter(noted.iter().map(|(_, name)| name.as_str())).join("; ");
        let names = if noted.len() == runs().count() { String::new() } else { format!(" ({names})") };
        html.element("p", "dim", &format!("Note{names}: {note}"));
    }
}

/// Names a run, with its length and with the records that it did not get through.
fn first_cell(label: &str, report: &Report) -> Cell {
    let length =
        format!("{}, {}", counted(report.rounds.len() as u64, "round"), Unit::Seconds.text(report.seconds));
    let mut troubles = Vec::new();
    // The appends of a recovery only fill the log.
    let is_short = report.shortfall().is_some() && report.workload != Workload::Recovery;
    troubles.extend(is_short.then(|| format!("{} missed", Unit::Percent.text(100.0 * report.missed()))));
    troubles.extend((report.errors > 0).then(|| counted(report.errors, "error")));
    Cell {
        text: label.to_owned(),
        odd: !troubles.is_empty(),
        detail: [vec![length], troubles].concat().join("\n"),
    }
}

/// Returns the cores that other processes kept busy during a run.
pub(super) fn other_cores(report: &Report) -> f64 {
    let rounds: Vec<f64> = report.rounds.iter().map(|round| round.other_cores).collect();
    Spread::of(&rounds).map_or(0.0, |spread| spread.median).max(report.other_cores)
}
