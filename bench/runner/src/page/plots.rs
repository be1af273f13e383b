//! The plots of a page, made from reports.

use super::figure::Figure;
use super::section::{PlotGroup, PlottedRun};
use crate::plot::{Axis, Bar, Bars, Chart, ChartSeries, Colour, Unit, nines, stack};
use crate::report::{Report, Spread, Workload};
use crate::{latency::Point, sweep};

/// The width of a plot that fills the page, and of one beside another, in pixels.
pub(super) const WIDE: i32 = 920;
pub(super) const HALF: i32 = 450;
/// The most figures that stand side by side as bars.
const COLUMNS_MAX: usize = 3;
/// The most rounds that get a bar each.
const ROUNDS_MAX: usize = 20;

/// Draws the figures of runs side by side.
pub(super) fn bars(title: &str, figures: &[Figure], groups: &[PlotGroup<'_>]) -> Option<String> {
    // The tail says more than the median, if there is no room for both.
    let is_crowded = figures.len() > COLUMNS_MAX;
    let figures = figures.iter().filter(|figure| !(is_crowded && figure.title.starts_with("p50")));
    let figures: Vec<&Figure> = figures.take(COLUMNS_MAX).collect();
    let bar = |run: &PlottedRun<'_>| Bar {
        label: run.label.clone(),
        colour: run.colour,
        figures: figures.iter().map(|figure| figure.spread(run.report)).collect(),
    };
    let has_grey = groups.iter().flat_map(|(_, runs)| runs).any(|run| run.colour == Colour::GREY);
    let grey = if has_grey { " Grey: writes without an engine." } else { "" };
    let bars = Bars {
        caption: format!("{title}. Bar: median of the rounds. Whisker: their range.{grey}"),
        columns: figures.iter().map(|figure| figure.column()).collect(),
        groups: groups
            .iter()
            .map(|(heading, runs)| (heading.clone(), runs.iter().map(bar).collect()))
            .collect(),
    };
    (!figures.is_empty()).then(|| bars.svg(WIDE))
}

/// Draws the figures of one run, with a bar for each round.
pub(super) fn rounds(title: &str, figures: &[Figure], report: &Report) -> Option<String> {
    let figures = &figures[..figures.len().min(COLUMNS_MAX)];
    let bar = |(round, number): (_, usize)| Bar {
        label: format!("round {number}"),
        colour: Colour::nth(0),
        figures: figures.iter().map(|figure| Spread::of(figure.of(round).as_slice())).collect(),
    };
    let bars = Bars {
        caption: title.to_owned(),
        columns: figures.iter().map(Figure::column).collect(),
        groups: vec![(String::new(), report.rounds.iter().zip(1..).map(bar).collect())],
    };
    (!figures.is_empty() && report.rounds.len() <= ROUNDS_MAX).then(|| bars.svg(WIDE))
}

/// Draws the latency by percentile, if any run has latencies.
pub(super) fn percentiles(runs: &[PlottedRun<'_>], width: i32) -> Option<String> {
    let first_grey = runs.iter().position(|run| run.colour == Colour::GREY);
    let line = |(at, run): (usize, &PlottedRun<'_>)| ChartSeries {
        dots: run.report.percentiles.is_empty(),
        dashed: run.colour == Colour::GREY && Some(at) != first_grey,
        ..ChartSeries::new(if runs.len() > 1 { &run.label } else { "" }, run.colour, curve(run.report))
    };
    let mut lines: Vec<ChartSeries> =
        runs.iter().enumerate().map(line).filter(|line| !line.points.is_empty()).collect();
    if lines.is_empty() {
        return None;
    }
    let x = Axis::percentiles(lines.iter().flat_map(|line| &line.points).map(|point| point.0));
    lines.extend(raw_device(runs.iter().map(|run| run.report)));
    let y = Axis::logarithmic(Unit::Micros, ChartSeries::heights(&lines));
    let height = if width == WIDE { 200 } else { 274 };
    Some(stack(
        width,
        &[Chart { title: "Latency by percentile".into(), height, x, y, lines, marks: Vec::new() }],
    ))
}

/// Returns the latency over [`nines`], without the minimum. The curve ends where less than one record is left above it.
fn curve(report: &Report) -> Vec<(f64, f64)> {
    let latency = &report.latency_us;
    let mut points: Vec<_> =
        report.percentiles.iter().map(|point| (point.percentile / 100.0, point.us)).collect();
    if points.is_empty() {
        points = vec![(0.5, latency.p50), (0.9, latency.p90), (0.99, latency.p99), (0.999, latency.p999)];
    }
    let end = if report.records == 0 { 3.0 } else { (report.records as f64).log10().clamp(1.0, 6.0) } + 1e-6;
    points
        .into_iter()
        .map(|(quantile, us)| (nines(quantile), us))
        .filter(|(x, us)| *x > 0.0 && *x <= end && *us > 0.0)
        .collect()
}

/// Returns the median of one durable write to the raw device, as a line to compare the latency of appends with.
fn raw_device<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<ChartSeries> {
    let writers = reports.filter(|report| !matches!(report.workload, Workload::Read | Workload::Recovery));
    let medians: Vec<f64> =
        writers.filter_map(|r| Some(r.device.as_ref()?.lone_write.as_ref()?.p50_us)).collect();
    let median = Spread::of(&medians)?.median;
    (median > 0.0)
        .then(|| ChartSeries::reference(&format!("raw 4 KiB sync, {}", Unit::Micros.text(median)), median))
}

/// Draws the rate and the latency over time, with the marks, if any run has a timeline.
pub(super) fn timeline(runs: &[PlottedRun<'_>], width: i32) -> Option<String> {
    let runs: Vec<&PlottedRun<'_>> = runs.iter().filter(|run| run.report.timeline.len() > 1).collect();
    let reports = || runs.iter().map(|run| run.report);
    let line = |label: &str, colour, report: &Report, of: fn(&Point) -> f64| {
        ChartSeries::new(
            label,
            colour,
            report.timeline.iter().map(|point| (point.at_s + point.seconds / 2.0, of(point))),
        )
    };
    // An interval without records has no latency.
    let p50 = |point: &Point| if point.p50_us > 0.0 { point.p50_us } else { f64::NAN };
    let p99 = |point: &Point| if point.p99_us > 0.0 { point.p99_us } else { f64::NAN };
    let rate = |point: &Point| point.records_per_s;
    let (rates, mut latencies, title): (Vec<ChartSeries>, Vec<ChartSeries>, _) = match runs[..] {
        [] => return None,
        [PlottedRun { report, colour, .. }] => (
            vec![line("", *colour, report, rate)],
            vec![line("p50", Colour::nth(0), report, p50), line("p99", Colour::nth(1), report, p99)],
            "Latency",
        ),
        _ => (
            runs.iter().map(|run| line(&run.label, run.colour, run.report, rate)).collect(),
            runs.iter().map(|run| line("", run.colour, run.report, p99)).collect(),
            "p99 latency",
        ),
    };
    latencies.extend(raw_device(reports()));
    let ends = reports().flat_map(|report| &report.timeline).map(|point| point.at_s + point.seconds);
    let time = Axis::time(ends.fold(0.0, f64::max), if width == WIDE { 10 } else { 6 });
    let marks = || reports().flat_map(|report| &report.marks);
    let height = if width == WIDE { 130 } else { 104 };
    // On a linear axis, the rate of one writer would be a line at 0 beside that of many.
    let means = Spread::of(&Vec::from_iter(reports().map(|report| report.records_per_s)));
    let rate_axis = match means.is_some_and(|means| means.max > 10.0 * means.min) {
        true => Axis::logarithmic(Unit::Count, ChartSeries::heights(&rates)),
        false => Axis::from_zero(Unit::Count, ChartSeries::heights(&rates)),
    };
    // The timeline of a scan counts its reads, each of many records.
    let counted = if runs[0].report.workload == Workload::Read { "Reads" } else { "Records" };
    let charts = [
        Chart {
            title: format!("{counted} per second"),
            height,
            x: time.clone(),
            y: rate_axis,
            lines: rates,
            marks: marks().map(|mark| (mark.at_s, mark.label.clone())).collect(),
        },
        Chart {
            title: title.into(),
            height,
            x: time,
            y: Axis::logarithmic(Unit::Micros, ChartSeries::heights(&latencies)),
            lines: latencies,
            marks: marks().map(|mark| (mark.at_s, String::new())).collect(),
        },
    ];
    Some(stack(width, &charts))
}

fn offered(report: &Report) -> f64 {
    report.shape.offered_per_s.unwrap_or(0.0)
}

/// Returns the offered rate at the knee of a sweep.
pub(super) fn knee(runs: &[PlottedRun<'_>]) -> Option<f64> {
    sweep::knee(&Vec::from_iter(runs.iter().map(|run| run.report))).map(|at| offered(runs[at].report))
}

/// Draws the latency and the acknowledged share against the offered rate. Each sweep has its runs in rising rate.
pub(super) fn sweeps(sweeps: &[PlotGroup<'_>]) -> String {
    let (mut latencies, mut shares, mut marks) = (Vec::new(), Vec::new(), Vec::new());
    for (name, runs) in sweeps {
        let (name, colour) = match sweeps.len() {
            1 => (String::new(), Colour::nth(0)),
            _ => (format!("{name} "), runs[0].colour),
        };
        let line = |label: String, of: &dyn Fn(&Report) -> f64| ChartSeries {
            dots: true,
            ..ChartSeries::new(&label, colour, runs.iter().map(|run| (offered(run.report), of(run.report))))
        };
        let [p50, p99] = ["p50", "p99"].map(|percentile| {
            let figure = Figure::named(&format!("{percentile}_us"));
            line(format!("{name}{percentile}"), &|report| {
                figure.spread(report).map_or(f64::NAN, |s| s.median)
            })
        });
        latencies.extend(match sweeps.len() {
            1 => [p50, ChartSeries { colour: Colour::nth(1), ..p99 }],
            _ => [p50, ChartSeries { dashed: true, ..p99 }],
        });
        shares.push(line(String::new(), &|report| 100.0 * (1.0 - report.missed())));
        marks.extend(
            knee(runs).map(|rate| (rate, format!("{name}knee: {} records/s", Unit::Count.text(rate)))),
        );
    }
    let reports = || sweeps.iter().flat_map(|(_, runs)| runs).map(|run| run.report);
    latencies.extend(raw_device(reports()));
    let x = Axis::logarithmic(Unit::Count, reports().map(offered));
    let unlabelled = marks.iter().map(|(at, _)| (*at, String::new())).collect();
    let charts = [
        Chart {
            title: "Latency, by offered records/s".into(),
            height: 240,
            x: x.clone(),
            y: Axis::logarithmic(Unit::Micros, ChartSeries::heights(&latencies)),
            lines: latencies,
            marks,
        },
        Chart {
            title: "Share acknowledged in time, by offered records/s".into(),
            height: 70,
            x,
            y: Axis::percent(),
            lines: shares,
            marks: unlabelled,
        },
    ];
    stack(WIDE, &charts)
}
