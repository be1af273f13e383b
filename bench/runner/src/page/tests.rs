use super::*;
use crate::latency::{LatencySummary, Percentile, TimelinePoint};
use crate::report::{Round, Shape, TimelineMark, Workload};

/// Returns the report of a closed loop with three rounds whose rates are close to `rate`.
fn fake_report(name: &str, writers: u32, rate: f64) -> Report {
    let latency_us = LatencySummary { p50: 200.0, p90: 300.0, p99: 900.0, p999: 2000.0, max: 5000.0 };
    let round = |factor: f64| Round {
        seconds: 1.0,
        records: 5000,
        records_per_s: rate * factor,
        latency_us,
        ..Round::default()
    };
    let shape = Shape { writers: Some(writers), payload_bytes: 1024, ..Shape::default() };
    let mut report =
        Report { name: name.into(), shape, rounds: [0.9, 1.0, 1.2].map(round).to_vec(), ..Report::default() };
    report.fill_missing_totals();
    report
}

fn with_timeline(report: Report, mark: &str) -> Report {
    let point = |at: u32| TimelinePoint {
        at_s: at.into(),
        seconds: 1.0,
        records_per_s: 9.0,
        p50_us: 9.0,
        p99_us: 99.0,
    };
    Report {
        timeline: (0..4).map(point).collect(),
        marks: vec![TimelineMark { at_s: 2.0, label: mark.into() }],
        ..report
    }
}

fn plot_names(page: &Page) -> Vec<&str> {
    page.plots().iter().map(|plot| plot.name.as_str()).collect()
}

#[test]
fn systems_with_same_load_are_shown_side_by_side() {
    let mut competitor = fake_report("competitor", 16, 20_000.0);
    competitor.shape.connections = Some(4);
    let page =
        Page::new("", &[fake_report("tidelog", 1, 4000.0), fake_report("tidelog", 16, 50_000.0), competitor]);
    let expected = ["bars", "1-writer-percentiles", "16-writers-percentiles"];
    assert_eq!(plot_names(&page), expected.map(|name| format!("append-1-kib-records-{name}")));
    assert!(page.plots()[2].svg.contains(">competitor<") && !page.plots()[1].svg.contains(">competitor<"));
    assert!(page.html().contains("<td>50k<small>45k–60k</small></td>"), "{}", page.html());
    assert!(!page.html().contains("CPU per record"), "no round measured the CPU time");
}

#[test]
fn every_plot_of_single_run_names_its_load() {
    let report = with_timeline(fake_report("tidelog", 16, 4000.0), "kill");
    let without_marks = Report { marks: Vec::new(), ..report.clone() };
    let mut failover = Report { workload: Workload::Failover, ..report };
    failover.rounds[0].metrics.insert("outage_ms".into(), 100.0);
    for (report, plot_count) in [(without_marks, 2), (failover, 3)] {
        let caption = format!(">{}, 1 KiB records, 16 writers<", report.workload);
        let page = Page::new("", &[report]);
        assert_eq!(page.plots().len(), plot_count, "{:?}", plot_names(&page));
        for plot in page.plots() {
            assert!(plot.svg.contains(&caption), "{}", plot.svg);
        }
    }
}

#[test]
fn stalled_round_has_rate_but_no_latency() {
    let mut report = fake_report("tidelog", 1, 4000.0);
    report.rounds[..2].fill(Round::default());
    let html = Page::new("", &[report]).html();
    assert!(html.contains("<td>0<small>0–4.8k</small></td><td>200 µs</td>"), "{html}");
}

/// At 4,000 records/s, 5,000 of the 20,000 due records are late, so the knee is at 2,000.
#[test]
fn sweep_plot_marks_knee() {
    let run_at_rate = |(offered, late): (f64, u64)| {
        let mut report =
            Report { due: Some(15_000 + late), late: Some(late), ..fake_report("tidelog", 0, offered) };
        (report.shape.writers, report.shape.offered_per_s) = (None, Some(offered));
        report
    };
    let page = Page::new("", &[(4000.0, 5000), (1000.0, 0), (2000.0, 0)].map(run_at_rate));
    assert_eq!(plot_names(&page), ["append-sweep-1-kib-records-knee"]);
    assert!(page.plots()[0].svg.contains(">knee: 2k records/s<"), "{}", page.plots()[0].svg);
    assert_eq!(page.html().matches("25 % missed").count(), 1);
}

#[test]
fn report_text_cannot_inject_markup_or_paths() {
    const HOSTILE_TEXT: &str = "../<x y=\"'>&z";
    let text = || HOSTILE_TEXT.to_owned();
    let mut report = with_timeline(fake_report(HOSTILE_TEXT, 1, 9.0), HOSTILE_TEXT);
    (report.profile, report.notes, report.build.version, report.build.id) =
        (text(), vec![text()], text(), text());
    (report.host.cores, report.host.cpu, report.host.device) = (1, text(), Some(text()));
    report.settings.insert(text(), text());
    report.shape.parameters.insert(text(), text());
    report.rounds[0].metrics.insert(text(), 1.0);
    let reports = [report.clone(), report, fake_report("other", 1, 9.0)];
    let page = Page::new(HOSTILE_TEXT, &reports)
        .with_summary(&[(HOSTILE_TEXT, text())])
        .with_table(HOSTILE_TEXT, &[vec![text()], vec![text()]]);
    let html = page.html();
    assert!(html.matches("&lt;x y=&quot;").count() > 20, "{html}");
    assert!(!html.contains("<x") && !html.contains("&z") && !html.contains("y=\"'"), "{html}");
    assert_eq!(distinct(plot_names(&page)), plot_names(&page));
    assert!(
        plot_names(&page).concat().chars().all(|c| c.is_ascii_alphanumeric() || c == '-'),
        "{:?}",
        plot_names(&page)
    );
}

#[test]
fn extreme_values_still_render() {
    for number in [0.0, -1.0, 1e-300, f64::MAX, f64::MIN] {
        let mut report = with_timeline(fake_report("a", u32::MAX, number), "kill");
        report.percentiles =
            [0.0, 99.0, 100.0, 200.0, number].map(|percentile| Percentile { percentile, us: 5.0 }).to_vec();
        report.timeline.push(TimelinePoint {
            at_s: number,
            seconds: number,
            records_per_s: number,
            p50_us: number,
            p99_us: number,
        });
        (report.marks[0].at_s, report.rounds[0].started_ms, report.records) = (number, u64::MAX, u64::MAX);
        let page = Page::new("", &[report.clone(), report]);
        assert!(
            page.plots().len() >= 4 && page.plots().iter().all(|plot| !plot.svg.contains("=\"-")),
            "{number}"
        );
    }
    assert!(Page::new("", &[]).plots().is_empty() && Page::new("", &[Report::default()]).plots().is_empty());
}

#[test]
fn timeline_of_read_workload_counts_records() {
    let report = Report { workload: Workload::Read, ..with_timeline(fake_report("a", 1, 9.0), "mark") };
    assert!(Page::new("", &[report]).plots().iter().any(|plot| plot.svg.contains("Records per second")));
}

#[test]
fn caveats_flag_unreliable_runs() {
    let mut reports = [fake_report("a", 1, 9.0), fake_report("b", 1, 9.0)];
    assert_eq!(setup::caveats(&reports), [""; 0]);
    (reports[0].host.cores, reports[1].host.cores) = (2, 64);
    (reports[0].build.optimised, reports[1].other_cores) = (Some(false), 0.9);
    let caveats = setup::caveats(&reports).concat();
    assert!(
        ["not optimised", "different hosts", "1 of 2 runs"].iter().all(|part| caveats.contains(part)),
        "{caveats}"
    );
}

#[test]
fn dates_are_in_utc() {
    assert_eq!(setup::format_date(0), "1970-01-01 00:00 UTC");
    assert_eq!(setup::format_date(1_709_251_199_000), "2024-02-29 23:59 UTC");
}
