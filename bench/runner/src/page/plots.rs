//! Builds the plots of a page from reports.
//!
//! Baselines are drawn in grey. [`crate::sweep`] explains sweeps and their knees.

use super::metric::Metric;
use super::plotted_run::{PlotGroup, PlottedRun};
use crate::plot::{Axis, Bar, Bars, Chart, ChartSeries, Colour, Unit, nines, stack};
use crate::report::{Report, Spread, Workload};
use crate::{latency::TimelinePoint, sweep};

/// The widths of a full-width plot and of a half-width plot, in pixels.
pub(super) const FULL_WIDTH: i32 = 920;
pub(super) const HALF_WIDTH: i32 = 450;
/// The maximum number of metrics that a bar chart shows side by side.
const COLUMNS_MAX: usize = 3;
/// The maximum number of rounds for which one bar per round is drawn.
const ROUNDS_MAX: usize = 20;

/// Draws a bar chart that compares the metrics of several runs.
pub(super) fn bars(title: &str, metrics: &[Metric], groups: &[PlotGroup<'_>]) -> Option<String> {
    // If there is no room for both, keep the tail latency, which is more informative than the median.
    let is_crowded = metrics.len() > COLUMNS_MAX;
    let metrics = metrics.iter().filter(|metric| !(is_crowded && metric.title.starts_with("p50")));
    let metrics: Vec<&Metric> = metrics.take(COLUMNS_MAX).collect();
    let bar = |run: &PlottedRun<'_>| Bar {
        label: run.label.clone(),
        colour: run.colour,
        metrics: metrics.iter().map(|metric| metric.spread(run.report)).collect(),
    };
    let has_baseline = groups.iter().flat_map(|(_, runs)| runs).any(|run| run.colour == Colour::GREY);
    let grey_note = if has_baseline { " Grey: baseline writes, without a storage engine." } else { "" };
    let bars = Bars {
        caption: format!("{title}. Bar: median of the rounds. Whisker: their range.{grey_note}"),
        columns: metrics.iter().map(|metric| metric.column()).collect(),
        groups: groups
            .iter()
            .map(|(heading, runs)| (heading.clone(), runs.iter().map(bar).collect()))
            .collect(),
    };
    (!metrics.is_empty()).then(|| bars.svg(FULL_WIDTH))
}

/// Draws the metrics of one run, with a bar for each round.
pub(super) fn rounds(caption: &str, metrics: &[Metric], report: &Report) -> Option<String> {
    let metrics = &metrics[..metrics.len().min(COLUMNS_MAX)];
    let bar = |(round, number): (_, usize)| Bar {
        label: format!("round {number}"),
        colour: Colour::nth(0),
        metrics: metrics.iter().map(|metric| Spread::of(metric.value_in(round).as_slice())).collect(),
    };
    let bars = Bars {
        caption: caption.to_owned(),
        columns: metrics.iter().map(Metric::column).collect(),
        groups: vec![(String::new(), report.rounds.iter().zip(1..).map(bar).collect())],
    };
    (!metrics.is_empty() && report.rounds.len() <= ROUNDS_MAX).then(|| bars.svg(FULL_WIDTH))
}

/// Draws the latency by percentile, if any run has latencies.
pub(super) fn percentiles(caption: &str, runs: &[PlottedRun<'_>], width: i32) -> Option<String> {
    let first_baseline_index = runs.iter().position(|run| run.colour == Colour::GREY);
    let line = |(index, run): (usize, &PlottedRun<'_>)| ChartSeries {
        dots: run.report.percentiles.is_empty(),
        dashed: run.colour == Colour::GREY && Some(index) != first_baseline_index,
        ..ChartSeries::new(
            if runs.len() > 1 { &run.label } else { "" },
            run.colour,
            percentile_curve(run.report),
        )
    };
    let mut lines: Vec<ChartSeries> =
        runs.iter().enumerate().map(line).filter(|line| !line.points.is_empty()).collect();
    if lines.is_empty() {
        return None;
    }
    let x = Axis::percentiles(lines.iter().flat_map(|line| &line.points).map(|point| point.0));
    lines.extend(raw_device_line(runs.iter().map(|run| run.report)));
    let y = Axis::logarithmic(Unit::Micros, ChartSeries::y_values(&lines));
    let height = if width == FULL_WIDTH { 200 } else { 274 };
    Some(stack(
        width,
        &[Chart { title: "Latency by percentile".into(), height, x, y, lines, marks: Vec::new() }],
        caption,
    ))
}

/// Returns the percentile curve as pairs of [`nines`] and latency, without the minimum. The curve ends at the
/// percentile above which less than one record remains.
fn percentile_curve(report: &Report) -> Vec<(f64, f64)> {
    let latency = &report.latency_us;
    let mut points: Vec<_> =
        report.percentiles.iter().map(|point| (point.percentile / 100.0, point.us)).collect();
    if points.is_empty() {
        points = vec![(0.5, latency.p50), (0.9, latency.p90), (0.99, latency.p99), (0.999, latency.p999)];
    }
    // 10^n records support n nines. If the count is unknown, the curve ends at p99.9. The 1e-6 absorbs rounding errors.
    let nines_max =
        if report.records == 0 { 3.0 } else { (report.records as f64).log10().clamp(1.0, 6.0) } + 1e-6;
    points
        .into_iter()
        .map(|(quantile, us)| (nines(quantile), us))
        .filter(|(x, us)| *x > 0.0 && *x <= nines_max && *us > 0.0)
        .collect()
}

/// Returns a reference line at the median latency of one durable write to the raw device, for comparison with append
/// latencies.
fn raw_device_line<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<ChartSeries> {
    let write_reports = reports.filter(|report| report.workload != Workload::Read);
    let medians: Vec<f64> =
        write_reports.filter_map(|r| Some(r.device.as_ref()?.single_write.as_ref()?.p50_us)).collect();
    let median = Spread::of(&medians)?.median;
    (median > 0.0)
        .then(|| ChartSeries::reference(&format!("raw 4 KiB fsync, {}", Unit::Micros.format(median)), median))
}

/// Draws the rate and the latency over time, with event marks, if any run has a timeline.
pub(super) fn timeline(caption: &str, runs: &[PlottedRun<'_>], width: i32) -> Option<String> {
    let runs: Vec<&PlottedRun<'_>> = runs.iter().filter(|run| run.report.timeline.len() > 1).collect();
    let reports = || runs.iter().map(|run| run.report);
    let line = |label: &str, colour, report: &Report, value_of: fn(&TimelinePoint) -> f64| {
        ChartSeries::new(
            label,
            colour,
            report.timeline.iter().map(|point| (point.at_s + point.seconds / 2.0, value_of(point))),
        )
    };
    // An interval without records has no latency.
    let p50 = |point: &TimelinePoint| if point.p50_us > 0.0 { point.p50_us } else { f64::NAN };
    let p99 = |point: &TimelinePoint| if point.p99_us > 0.0 { point.p99_us } else { f64::NAN };
    let rate = |point: &TimelinePoint| point.records_per_s;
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
    latencies.extend(raw_device_line(reports()));
    let interval_ends = reports().flat_map(|report| &report.timeline).map(|point| point.at_s + point.seconds);
    let time_axis = Axis::time(interval_ends.fold(0.0, f64::max), if width == FULL_WIDTH { 10 } else { 6 });
    let marks = || reports().flat_map(|report| &report.marks);
    let height = if width == FULL_WIDTH { 130 } else { 104 };
    // On a linear axis, the rate of a single writer would look like zero next to the rate of many writers.
    let mean_rates = Spread::of(&Vec::from_iter(reports().map(|report| report.records_per_s)));
    let rate_axis = match mean_rates.is_some_and(|mean_rates| mean_rates.max > 10.0 * mean_rates.min) {
        true => Axis::logarithmic(Unit::Count, ChartSeries::y_values(&rates)),
        false => Axis::from_zero(Unit::Count, ChartSeries::y_values(&rates)),
    };
    let charts = [
        Chart {
            title: "Records per second".into(),
            height,
            x: time_axis.clone(),
            y: rate_axis,
            lines: rates,
            marks: marks().map(|mark| (mark.at_s, mark.label.clone())).collect(),
        },
        Chart {
            title: title.into(),
            height,
            x: time_axis,
            y: Axis::logarithmic(Unit::Micros, ChartSeries::y_values(&latencies)),
            lines: latencies,
            marks: marks().map(|mark| (mark.at_s, String::new())).collect(),
        },
    ];
    Some(stack(width, &charts, caption))
}

fn offered_rate(report: &Report) -> f64 {
    report.shape.offered_per_s.unwrap_or(0.0)
}

/// Returns the offered rate at the knee of a sweep.
pub(super) fn knee_rate(runs: &[PlottedRun<'_>]) -> Option<f64> {
    sweep::knee(&Vec::from_iter(runs.iter().map(|run| run.report)))
        .map(|index| offered_rate(runs[index].report))
}

/// Plots the latency and the share of acknowledged records against the offered rate. The runs of each sweep are sorted
/// by rate.
pub(super) fn sweeps(caption: &str, sweeps: &[PlotGroup<'_>]) -> String {
    let mut latencies = Vec::new();
    let mut acked_shares = Vec::new();
    let mut marks = Vec::new();
    for (name, runs) in sweeps {
        let (name, colour) = match sweeps.len() {
            1 => (String::new(), Colour::nth(0)),
            _ => (format!("{name} "), runs[0].colour),
        };
        let line = |label: String, value_of: &dyn Fn(&Report) -> f64| ChartSeries {
            dots: true,
            ..ChartSeries::new(
                &label,
                colour,
                runs.iter().map(|run| (offered_rate(run.report), value_of(run.report))),
            )
        };
        let [p50, p99] = ["p50", "p99"].map(|percentile| {
            let metric = Metric::named(&format!("{percentile}_us"));
            line(format!("{name}{percentile}"), &|report| {
                metric.spread(report).map_or(f64::NAN, |s| s.median)
            })
        });
        latencies.extend(match sweeps.len() {
            1 => [p50, ChartSeries { colour: Colour::nth(1), ..p99 }],
            _ => [p50, ChartSeries { dashed: true, ..p99 }],
        });
        acked_shares.push(line(String::new(), &|report| 100.0 * (1.0 - report.missed_fraction())));
        marks.extend(
            knee_rate(runs).map(|rate| (rate, format!("{name}knee: {} records/s", Unit::Count.format(rate)))),
        );
    }
    let reports = || sweeps.iter().flat_map(|(_, runs)| runs).map(|run| run.report);
    latencies.extend(raw_device_line(reports()));
    let x = Axis::logarithmic(Unit::Count, reports().map(offered_rate));
    let unlabelled_marks = marks.iter().map(|(at, _)| (*at, String::new())).collect();
    let charts = [
        Chart {
            title: "Latency, by offered records/s".into(),
            height: 240,
            x: x.clone(),
            y: Axis::logarithmic(Unit::Micros, ChartSeries::y_values(&latencies)),
            lines: latencies,
            marks,
        },
        Chart {
            title: "Share acknowledged in time, by offered records/s".into(),
            height: 70,
            x,
            y: Axis::percent(),
            lines: acked_shares,
            marks: unlabelled_marks,
        },
    ];
    stack(FULL_WIDTH, &charts, caption)
}
