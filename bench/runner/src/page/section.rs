//! [`Section`], a part of the page that groups the runs of one workload that belong on the same plots.
//!
//! [`crate::sweep`] explains sweeps and their knees.

use super::html::Html;
use super::metric::Metric;
use super::plots::{self, FULL_WIDTH, HALF_WIDTH};
use super::plotted_run::{PlotGroup, PlottedRun};
use super::{distinct, group_by, pluralize, table};
use crate::plot::{Colour, Unit};
use crate::report::{Report, Workload};
use crate::sweep;

/// The names of baselines that only write and fsync. They serve as references for the engines, and are drawn in grey.
/// `baseline` is the minimal log in `bench/competitors`.
const BASELINE_NAMES: [&str; 3] = ["raw", "baseline", "fio"];

/// A heading, which may be empty, and the plots in one row. Each plot has a kind, and an SVG document if there is data
/// for it.
type PlotRow = (String, Vec<(&'static str, Option<String>)>);

/// The runs of one workload that have the same payload size and the same number of nodes.
pub(super) struct Section<'a> {
    pub(super) title: String,
    workload: Workload,
    is_sweep: bool,
    groups: Vec<PlotGroup<'a>>,
}

impl<'a> Section<'a> {
    /// Divides reports into sections, in the order of their first reports.
    pub(super) fn from_reports(reports: &'a [Report]) -> Vec<Section<'a>> {
        let system_names =
            distinct(reports.iter().map(|r| r.name.as_str()).filter(|name| !BASELINE_NAMES.contains(name)));
        let colour = |report: &Report| {
            system_names.iter().position(|name| *name == report.name).map_or(Colour::GREY, Colour::nth)
        };
        let sweeps = sweep::find_sweeps(reports);
        let sweep_of = |report: &Report| {
            sweeps.iter().position(|runs| runs.iter().any(|run| std::ptr::eq(*run, report)))
        };
        let section_key =
            |r: &&Report| (r.workload, r.shape.payload_bytes, r.shape.nodes, sweep_of(r).is_some());
        let section = |((workload, _, _, is_sweep), reports): (_, Vec<&'a Report>)| {
            let run = |label: String, report| PlottedRun { label, colour: colour(report), report };
            let is_single_system = reports.iter().all(|report| report.name == reports[0].name);
            let groups = if is_sweep {
                let sweep_indices = distinct(reports.iter().filter_map(|report| sweep_of(report)));
                let runs = |index: usize| {
                    sweeps[index].iter().map(|report| run(load_label(report), *report)).collect()
                };
                sweep_indices.into_iter().map(|index| (sweeps[index][0].name.clone(), runs(index))).collect()
            } else if is_single_system {
                let run = |(index, report): (usize, &&'a Report)| PlottedRun {
                    label: load_label(report),
                    colour: Colour::nth(index),
                    report,
                };
                vec![(String::new(), reports.iter().enumerate().map(run).collect())]
            } else {
                let runs =
                    |reports: Vec<&'a Report>| reports.into_iter().map(|r| run(r.name.clone(), r)).collect();
                let loads = group_by(reports.iter().copied(), |report| load_label(report));
                loads.into_iter().map(|(load, reports)| (load, runs(reports))).collect()
            };
            // The title omits the name of the page's first system, because it is implied.
            let name = Some(reports[0].name.as_str())
                .filter(|name| is_single_system && system_names.first() != Some(name));
            Section { title: title(reports[0], is_sweep, name), workload, is_sweep, groups }
        };
        group_by(reports, section_key).into_iter().map(section).collect()
    }

    /// Returns the first system's most important metric under each of its loads.
    pub(super) fn headline(&self) -> String {
        let first_runs = &self.groups[0].1;
        if self.is_sweep {
            let knee = plots::knee_rate(first_runs)
                .map(|rate| format!("knee at {} records/s", Unit::Count.format(rate)));
            return knee.unwrap_or("no rate is sustained".to_owned());
        }
        let Some(metric) = first_runs[0].report.metric_names().first().map(|name| Metric::named(name)) else {
            return String::new();
        };
        let values = self.runs().filter(|run| run.report.name == first_runs[0].report.name).map(|run| {
            let value = metric.cell(run.report).text;
            if self.runs().count() > 1 { format!("{value} ({})", load_label(run.report)) } else { value }
        });
        let has_competitors = self.runs().any(|run| run.report.name != first_runs[0].report.name);
        let system_suffix =
            if has_competitors { format!(" of {}", first_runs[0].report.name) } else { String::new() };
        format!("{}{system_suffix}: {}", metric.title, Vec::from_iter(values).join(", "))
    }

    /// Writes the plots, the table and the notes. `on_plot` is called with a descriptive name and the SVG of each plot.
    pub(super) fn write(&self, html: &mut Html, on_plot: &mut dyn FnMut(&str, String)) {
        html.element("p", "dim", self.explanation());
        for (heading, plots) in self.plot_rows() {
            let plots: Vec<_> = plots.into_iter().filter_map(|(kind, svg)| Some((kind, svg?))).collect();
            if !plots.is_empty() {
                html.element("h3", "", &heading);
                html.plots(&Vec::from_iter(plots.iter().map(|(_, svg)| svg.as_str())));
            }
            plots
                .into_iter()
                .for_each(|(kind, svg)| on_plot(&format!("{} {heading} {kind}", self.title), svg));
        }
        table::write(html, self.workload, &self.groups);
    }

    fn plot_rows(&self) -> Vec<PlotRow> {
        let single_plot_row = |kind, svg| (String::new(), vec![(kind, svg)]);
        if self.is_sweep {
            return vec![single_plot_row("knee", Some(plots::sweeps(&self.title, &self.groups)))];
        }
        let metrics = distinct(self.runs().flat_map(|run| run.report.metric_names()));
        let metrics: Vec<Metric> = metrics.iter().map(|name| Metric::named(name)).collect();
        let is_single_run = self.runs().count() == 1;
        let mut rows = Vec::new();
        if !is_single_run {
            rows.push(single_plot_row("bars", plots::bars(&self.title, &metrics, &self.groups)));
        } else if self.workload == Workload::Failover {
            let runs = &self.groups[0].1;
            rows.push(single_plot_row(
                "rounds",
                plots::rounds(&self.caption(runs), &metrics, runs[0].report),
            ));
        }
        for (heading, runs) in &self.groups {
            let caption = self.caption(runs);
            if runs.iter().all(|run| run.report.marks.is_empty()) {
                let timeline = plots::timeline(&caption, runs, HALF_WIDTH);
                let percentiles = plots::percentiles(
                    &caption,
                    runs,
                    if timeline.is_some() { HALF_WIDTH } else { FULL_WIDTH },
                );
                rows.push((heading.clone(), vec![("percentiles", percentiles), ("timeline", timeline)]));
                continue;
            }
            // Event marks, such as the kill of a leader, belong to one run, so each run gets its own timeline.
            for run in runs {
                let heading = if is_single_run { String::new() } else { format!("{} {heading}", run.label) };
                let run = std::slice::from_ref(run);
                rows.push((
                    heading,
                    vec![("timeline", plots::timeline(&self.caption(run), run, FULL_WIDTH))],
                ));
            }
            rows.push((
                heading.clone(),
                vec![("percentiles", plots::percentiles(&caption, runs, FULL_WIDTH))],
            ));
        }
        rows
    }

    /// Says what a plot of `runs` has measured, because its SVG file is also used without the page's headings. If the
    /// loads of the runs differ, the plot's legend names them instead.
    fn caption(&self, runs: &[PlottedRun<'_>]) -> String {
        match distinct(runs.iter().map(|run| load_label(run.report))).as_slice() {
            [load] => format!("{}, {load}", self.title),
            _ => self.title.clone(),
        }
    }

    fn runs(&self) -> impl Iterator<Item = &PlottedRun<'a>> {
        self.groups.iter().flat_map(|(_, runs)| runs)
    }

    fn explanation(&self) -> &'static str {
        match self.workload {
            _ if self.is_sweep => {
                "Records are sent on a fixed schedule, and latency is measured from the scheduled time. The knee is \
                 the highest rate at which the system keeps up and its median latency stays near its lowest."
            }
            Workload::Append => "A record counts when it is acknowledged as durable.",
            Workload::Read => {
                "Latency is the time from a request to its response. For a streamed scan, it is the time to \
                 consume 1 MiB."
            }
            Workload::Tail => {
                "Latency is the time from an append until a tailing reader receives the record."
            }
            Workload::Failover => "The leader is killed once in each round.",
            Workload::Demo => {
                "Each record and its latency count in the interval in which the record is acknowledged."
            }
        }
    }
}

/// Describes what the runs of a section have in common.
fn title(report: &Report, is_sweep: bool, name: Option<&str>) -> String {
    let mut parts = vec![format!("{}{}", report.workload, if is_sweep { " sweep" } else { "" })];
    let bytes = report.shape.payload_bytes;
    parts.extend((bytes > 0).then(|| format!("{} records", Unit::Bytes.format(bytes as f64))));
    parts.extend(report.shape.nodes.map(|nodes| pluralize(nodes.into(), "node")));
    parts.extend(name.map(str::to_owned));
    parts.join(", ")
}

/// Describes the load parameters that the section title omits, except for the connection count, which depends on each
/// system's client.
fn load_label(report: &Report) -> String {
    let shape = &report.shape;
    let mut parts = Vec::new();
    let noun = if report.workload == Workload::Read { "reader" } else { "writer" };
    parts.extend(shape.writers.map(|writers| pluralize(writers.into(), noun)));
    parts.extend(shape.offered_per_s.map(|rate| format!("{}/s offered", Unit::Count.format(rate))));
    parts.extend((shape.partitions > 1).then(|| pluralize(shape.partitions, "partition")));
    parts.extend(shape.parameters.iter().map(|(name, value)| {
        match (value.parse(), name.strip_suffix('s')) {
            (Ok(number), Some(noun)) => pluralize(number, noun),
            _ => format!("{name} {value}"),
        }
    }));
    if parts.is_empty() { report.name.clone() } else { parts.join(", ") }
}
