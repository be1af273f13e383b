//! [`Section`]: the runs of one workload that belong on the same plots.

use super::figure::Figure;
use super::html::Html;
use super::plots::{self, HALF, WIDE};
use super::{distinct, grouped, table};
use crate::plot::{Colour, Unit};
use crate::report::{Report, Workload};
use crate::sweep;
use crate::workload::shards::SHARDS;

/// Subjects that only write and sync. They are references for the engines, and are drawn in grey.
const REFERENCES: [&str; 3] = ["raw", "floor", "fio"];

/// The runs that share a plot, under a heading that may be empty. It has at least one run.
pub(super) type PlotGroup<'a> = (String, Vec<PlottedRun<'a>>);

/// Plots beside each other, under a heading that may be empty. Each has a kind, and a document if it has data.
type PlotRow = (String, Vec<(&'static str, Option<String>)>);

/// A report with its place on a plot.
pub(super) struct PlottedRun<'a> {
    /// The difference from the other runs of its group: the subject's name, or the load.
    pub(super) label: String,
    pub(super) colour: Colour,
    pub(super) report: &'a Report,
}

/// The runs of one workload with one payload size and one number of nodes.
pub(super) struct Section<'a> {
    pub(super) title: String,
    workload: Workload,
    is_sweep: bool,
    groups: Vec<PlotGroup<'a>>,
}

impl<'a> Section<'a> {
    /// Divides reports into sections, in the order of their first reports.
    pub(super) fn all(reports: &'a [Report]) -> Vec<Section<'a>> {
        let names =
            distinct(reports.iter().map(|r| r.name.as_str()).filter(|name| !REFERENCES.contains(name)));
        let colour = |report: &Report| {
            names.iter().position(|name| *name == report.name).map_or(Colour::GREY, Colour::nth)
        };
        let sweeps = sweep::sweeps(reports);
        let sweep_of = |report: &Report| {
            sweeps.iter().position(|runs| runs.iter().any(|run| std::ptr::eq(*run, report)))
        };
        let key = |r: &&Report| {
            (r.workload, r.shape.payload_bytes, r.shape.nodes, is_scaling(r), sweep_of(r).is_some())
        };
        let section = |((workload, _, _, _, is_sweep), reports): (_, Vec<&'a Report>)| {
            let run = |label: String, report| PlottedRun { label, colour: colour(report), report };
            let is_one_subject = reports.iter().all(|report| report.name == reports[0].name);
            let groups = if is_sweep {
                let members = distinct(reports.iter().filter_map(|report| sweep_of(report)));
                let runs = |at: usize| sweeps[at].iter().map(|report| run(load(report), *report)).collect();
                members.into_iter().map(|at| (sweeps[at][0].name.clone(), runs(at))).collect()
            } else if is_one_subject {
                let run = |(at, report): (usize, &&'a Report)| PlottedRun {
                    label: load(report),
                    colour: Colour::nth(at),
                    report,
                };
                vec![(String::new(), reports.iter().enumerate().map(run).collect())]
            } else {
                let runs =
                    |reports: Vec<&'a Report>| reports.into_iter().map(|r| run(r.name.clone(), r)).collect();
                let loads = grouped(reports.iter().copied(), |report| load(report));
                loads.into_iter().map(|(load, reports)| (load, runs(reports))).collect()
            };
            // The first subject of the page goes without saying.
            let name =
                Some(reports[0].name.as_str()).filter(|name| is_one_subject && names.first() != Some(name));
            Section { title: title(reports[0], is_sweep, name), workload, is_sweep, groups }
        };
        grouped(reports, key).into_iter().map(section).collect()
    }

    /// Returns the most important figure of the first subject, for each of its loads.
    pub(super) fn headline(&self) -> String {
        let first = &self.groups[0].1;
        if self.is_sweep {
            let knee = plots::knee(first).map(|rate| format!("knee at {} records/s", Unit::Count.text(rate)));
            return knee.unwrap_or("no rate is sustained".to_owned());
        }
        let Some(figure) = first[0].report.figures().first().map(|name| Figure::named(name)) else {
            return String::new();
        };
        let values = self.runs().filter(|run| run.report.name == first[0].report.name).map(|run| {
            let value = figure.cell(run.report).text;
            if self.runs().count() > 1 { format!("{value} ({})", load(run.report)) } else { value }
        });
        let has_rivals = self.runs().any(|run| run.report.name != first[0].report.name);
        let subject = if has_rivals { format!(" of {}", first[0].report.name) } else { String::new() };
        format!("{}{subject}: {}", figure.title, Vec::from_iter(values).join(", "))
    }

    /// Writes the plots, the table and the notes. `keep` gets each plot with words for its name.
    pub(super) fn write(&self, html: &mut Html, keep: &mut dyn FnMut(&str, String)) {
        html.element("p", "dim", self.explanation());
        for (heading, plots) in self.rows_of_plots() {
            let plots: Vec<_> = plots.into_iter().filter_map(|(kind, svg)| Some((kind, svg?))).collect();
            if !plots.is_empty() {
                html.element("h3", "", &heading);
                html.plots(&Vec::from_iter(plots.iter().map(|(_, svg)| svg.as_str())));
            }
            plots.into_iter().for_each(|(kind, svg)| keep(&format!("{} {heading} {kind}", self.title), svg));
        }
        table::write(html, self.workload, &self.groups);
    }

    fn rows_of_plots(&self) -> Vec<PlotRow> {
        let alone = |kind, svg| (String::new(), vec![(kind, svg)]);
        if self.is_sweep {
            return vec![alone("knee", Some(plots::sweeps(&self.groups)))];
        }
        let figures = distinct(self.runs().flat_map(|run| run.report.figures()));
        let figures: Vec<Figure> = figures.iter().map(|name| Figure::named(name)).collect();
        let is_one_run = self.runs().count() == 1;
        let mut rows = Vec::new();
        if !is_one_run {
            rows.push(alone("bars", plots::bars(&self.title, &figures, &self.groups)));
        } else if matches!(self.workload, Workload::Failover | Workload::Recovery) {
            rows.push(alone("rounds", plots::rounds(&self.title, &figures, self.groups[0].1[0].report)));
        }
        // The latencies of a recovery are those of the appends that fill the log.
        for (heading, runs) in self.groups.iter().filter(|_| self.workload != Workload::Recovery) {
            if runs.iter().all(|run| run.report.marks.is_empty()) {
                let timeline = plots::timeline(runs, HALF);
                let percentiles = plots::percentiles(runs, if timeline.is_some() { HALF } else { WIDE });
                rows.push((heading.clone(), vec![("percentiles", percentiles), ("timeline", timeline)]));
                continue;
            }
            // Marks belong to one run, so each run gets its own timeline.
            for run in runs {
                let heading = if is_one_run { String::new() } else { format!("{} {heading}", run.label) };
                rows.push((heading, vec![("timeline", plots::timeline(std::slice::from_ref(run), WIDE))]));
            }
            rows.push((heading.clone(), vec![("percentiles", plots::percentiles(runs, WIDE))]));
        }
        rows
    }

    fn runs(&self) -> impl Iterator<Item = &PlottedRun<'a>> {
        self.groups.iter().flat_map(|(_, runs)| runs)
    }

    fn explanation(&self) -> &'static str {
        match self.workload {
            _ if self.is_sweep => {
                "Records are due by a schedule, and a latency counts from the intended start. The knee is the highest rate \
                 at which the subject keeps up and its median latency stays near its lowest."
            }
            Workload::Append => "A record counts when it is acknowledged as durable.",
            Workload::Read => "A latency is the time from the request to its answer.",
            Workload::Tail => "A latency is the time from the append to the arrival at a tail.",
            Workload::Mixed => {
                "The rate and the latencies are those of appends, while scans read from the disk."
            }
            Workload::Failover => "The leader is killed once in each round.",
            Workload::Recovery => "A node is killed and started again in each round.",
            Workload::Demo => {
                "A record counts in the interval in which it is acknowledged, with the time that it waited."
            }
        }
    }
}

fn is_scaling(report: &Report) -> bool {
    report.shape.parameters.contains_key(SHARDS)
}

/// Describes what the runs of a section have in common.
fn title(report: &Report, is_sweep: bool, name: Option<&str>) -> String {
    let mut parts = vec![format!("{}{}", report.workload, if is_sweep { " sweep" } else { "" })];
    parts.extend(is_scaling(report).then(|| "scaling over shards".to_owned()));
    let bytes = report.shape.payload_bytes;
    parts.extend((bytes > 0).then(|| format!("{} records", Unit::Bytes.text(bytes as f64))));
    parts.extend(report.shape.nodes.map(|nodes| counted(nodes.into(), "node")));
    parts.extend(name.map(str::to_owned));
    parts.join(", ")
}

/// Describes the rest of the shape, but for the connections: those depend on a subject's client.
fn load(report: &Report) -> String {
    let (shape, mut parts) = (&report.shape, Vec::new());
    // The rest of the load follows from the number of shards.
    if let Some(shards) = shape.parameters.get(SHARDS).and_then(|shards| shards.parse().ok()) {
        return counted(shards, "shard");
    }
    let noun = if report.workload == Workload::Read { "reader" } else { "writer" };
    parts.extend(shape.writers.map(|writers| counted(writers.into(), noun)));
    parts.extend(shape.offered_per_s.map(|rate| format!("{}/s offered", Unit::Count.text(rate))));
    parts.extend((shape.partitions > 1).then(|| counted(shape.partitions, "partition")));
    parts.extend(shape.parameters.iter().map(|(name, value)| {
        match (value.parse(), name.strip_suffix('s')) {
            (Ok(number), Some(noun)) => counted(number, noun),
            _ => format!("{name} {value}"),
        }
    }));
    if parts.is_empty() { report.name.clone() } else { parts.join(", ") }
}

pub(super) fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
