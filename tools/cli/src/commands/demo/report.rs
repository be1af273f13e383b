//! The result of a demo, as text, as JSON and as report files.

use super::ProgressPrinter;
use super::disk_hang::DiskHang;
use super::ledger::Findings;
use crate::failure::Failure;
use crate::output::{Output, Printer};
use crate::preflight::Preflight;
use serde::Serialize;
use std::path::Path;
use tidelog::config::Config;
use tidelog_runner::device::{DeviceReport, SingleWriteLatency};
use tidelog_runner::host::Host;
use tidelog_runner::load::Measurements;
use tidelog_runner::page::Page;
use tidelog_runner::results::write_atomically;
use tidelog_runner::{DeploymentSpec, Report, Results, Round, Shape, TimelineMark, Workload};

/// The SIGKILL of a leader, and the recovery from it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Kill {
    /// The node that was killed.
    pub(super) node: u64,
    /// The partitions that it led.
    pub(super) partitions: Vec<u64>,
    /// The time of the kill, measured from the start of the load.
    pub(super) at_ms: u64,
    /// The time until each of these partitions had acknowledged a record sent after the kill; null if one never did.
    pub(super) failover_ms: Option<u64>,
    /// The time from the start of the restarted process until it was ready.
    pub(super) restart_ms: Option<u64>,
}

/// The result of checking one replica's copy of the log.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ReplicaCopy {
    /// The node's id.
    pub(super) node: u64,
    /// Where the copy was read from: `node` for the running node, without forwarding; `files` for its WAL after it has
    /// stopped.
    pub(super) source: &'static str,
    /// How the copy differs from the records that the clients saw acknowledged.
    pub(super) findings: Findings,
}

/// The complete result of a demo.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Outcome {
    /// The percentage of the records sent outside the failover that were acknowledged.
    pub(super) acked_outside_failover_percent: f64,
    pub(super) kill: Option<Kill>,
    /// Present only with `--hang-disk`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disk_hang: Option<DiskHang>,
    pub(super) copies: Vec<ReplicaCopy>,
    #[serde(skip)]
    pub(super) measurements: Measurements,
    /// The events on the timeline, except for `kill`.
    #[serde(skip)]
    pub(super) marks: Vec<TimelineMark>,
}

/// The minimum percentage of the records sent outside the failover that must be acknowledged.
const ACKED_PERCENT_MIN: f64 = 90.0;

impl Outcome {
    pub(super) fn is_ok(&self) -> bool {
        self.are_copies_ok()
            && self.measurements.acked > 0
            && self.acked_outside_failover_percent >= ACKED_PERCENT_MIN
            && self.kill.as_ref().is_none_or(|kill| kill.failover_ms.is_some() && kill.restart_ms.is_some())
    }

    fn are_copies_ok(&self) -> bool {
        self.copies.iter().all(|copy| copy.findings.is_ok())
    }

    /// Returns the measurements of the run as a `tidelog bench` report. `shape` has the parameters of the load, and
    /// `preflight` the measurements of the disk that were taken before the run.
    fn report(&self, shape: Shape, preflight: &Preflight, config: &Config) -> Report {
        let kill_mark = self.kill.iter().map(|kill| TimelineMark {
            at_s: kill.at_ms as f64 / 1000.0,
            label: format!(
                "leader (node {}) killed; failover: {}",
                kill.node,
                format_millis(kill.failover_ms)
            ),
        });
        let (sync_method, latency) = preflight.faster_sync();
        let p50_us = latency.p50_us as f64;
        let p99_us = latency.p99_us as f64;
        let single_write =
            SingleWriteLatency { back_end: "blocking".into(), sync: sync_method.into(), p50_us, p99_us };
        Report {
            rounds: vec![Round::from_measurements(&self.measurements)],
            marks: kill_mark.chain(self.marks.iter().cloned()).collect(),
            device: Some(DeviceReport { single_write: Some(single_write), ..DeviceReport::default() }),
            profile: config.profile.join(", "),
            settings: DeploymentSpec::Embedded(config).settings(),
            host: Host::detect(Some(&config.node.data_dir)),
            ..Report::new(Workload::Demo, "tidelog".into(), shape, &self.measurements)
        }
    }

    /// Returns the summary lines for the faults and the clients, each as a label and a text.
    fn summary(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::from_iter(self.disk_hang.iter().map(|hang| ("hung disk", hang.summary())));
        lines.extend(self.kill.iter().map(|kill| {
            let text = format!(
                "node {} killed at {:.1} s while leading partitions {:?}: acknowledging again after {}; restarted and ready in {}",
                kill.node,
                kill.at_ms as f64 / 1000.0,
                kill.partitions,
                format_millis(kill.failover_ms),
                format_millis(kill.restart_ms)
            );
            ("failover", text)
        }));
        let Measurements { acked, errors, usage, .. } = &self.measurements;
        let clients = format!(
            "{} offered: {acked} acknowledged, {} unknown, {} rejected; {:.1}% acknowledged outside the failover; \
             {:.0} records/s",
            acked + errors.total(),
            errors.unknown,
            errors.rejected,
            self.acked_outside_failover_percent,
            *acked as f64 / usage.elapsed.as_secs_f64()
        );
        lines.push(("clients", clients));
        lines
    }

    /// Returns a table with one row for each replica's copy. The first row is the header.
    fn copies_table(&self) -> Vec<Vec<String>> {
        let header = "node,read from,records,missing,changed,duplicated,out of order,rejected but present,unknown but present";
        let mut rows = vec![Vec::from_iter(header.split(',').map(str::to_owned))];
        for ReplicaCopy { node, source, findings } in &self.copies {
            let counts = [
                findings.records,
                findings.missing,
                findings.changed,
                findings.duplicated,
                findings.out_of_order,
                findings.rejected_but_present,
                findings.unknown_and_present,
            ];
            let mut row = vec![node.to_string(), (*source).to_owned()];
            row.extend(counts.map(|count| count.to_string()));
            rows.push(row);
        }
        rows
    }

    fn result_text(&self) -> String {
        if self.is_ok() {
            "OK: everything acknowledged is on every replica, once, unchanged and in order".to_owned()
        } else if self.are_copies_ok() {
            format!(
                "FAILED: no acknowledged record is lost, but less than {ACKED_PERCENT_MIN}% of the records outside \
                 the failover were acknowledged, or a partition or node did not recover"
            )
        } else {
            "FAILED: a replica differs from what was acknowledged; the data directories are kept".to_owned()
        }
    }
}

fn format_millis(time: Option<u64>) -> String {
    time.map_or("never".into(), |time| format!("{time} ms"))
}

/// The content of `report.json`. It is a result file of `tidelog bench`, with more fields.
#[derive(Serialize)]
struct ReportJson<'a> {
    /// Always `demo`.
    event: &'static str,
    /// `ok` or `failed`.
    result: &'static str,
    #[serde(flatten)]
    outcome: &'a Outcome,
    preflight: &'a Preflight,
    /// The directory of the report.
    report: String,
    #[serde(flatten)]
    results: &'a Results,
}

/// The files of a report. The content of the first file identifies the report as written by a demo.
const FILES: [&str; 4] = ["report.json", "report.html", "config.toml", "latency.hlog"];

/// Rejects a directory in which [`write()`] would overwrite a file that no demo wrote, such as a node's `config.toml`.
pub(super) fn check_replaceable(dir: &Path) -> Result<(), Failure> {
    let paths = FILES.map(|name| dir.join(name));
    let Some(existing) = paths.iter().find(|path| path.exists()) else { return Ok(()) };
    let previous_report = std::fs::read(&paths[0]).unwrap_or_default();
    if serde_json::from_slice::<serde_json::Value>(&previous_report).is_ok_and(|json| json["event"] == "demo")
    {
        return Ok(());
    }
    Err(Failure::usage(format!("{} exists, and `tidelog demo` did not write it", existing.display()))
        .advise("choose another directory with --report"))
}

/// Writes the [`FILES`]. Returns the JSON text.
pub(super) fn write(
    dir: &Path,
    outcome: &Outcome,
    shape: Shape,
    preflight: &Preflight,
    config: &Config,
) -> Result<String, Failure> {
    let results = Results::new(vec![outcome.report(shape, preflight, config)]);
    let document = ReportJson {
        event: "demo",
        result: if outcome.is_ok() { "ok" } else { "failed" },
        outcome,
        preflight,
        report: dir.display().to_string(),
        results: &results,
    };
    let json = serde_json::to_string(&document).map_err(Failure::failed)?;
    let summary = Vec::from_iter([("result", outcome.result_text())].into_iter().chain(outcome.summary()));
    let page = Page::new("Tidelog demo", &results.reports).with_summary(&summary).with_table(
        "Replicas, compared with the acknowledgements that the clients received",
        &outcome.copies_table(),
    );
    let mut latency_log = Vec::new();
    let title = "tidelog demo: acknowledged appends, from their scheduled send time";
    outcome.measurements.latencies.write_log(&mut latency_log, title)?;

    let contents = [format!("{json}\n").into(), page.html().into(), config.to_toml().into(), latency_log];
    FILES.iter().zip(&contents).try_for_each(|(name, bytes)| write_atomically(&dir.join(name), bytes))?;
    Ok(json)
}

/// Prints the final summary. `dir` is the report's directory, and `json` is the text that `write` returned.
pub(super) fn print_summary(
    outcome: &Outcome,
    (dir, json): (&Path, &str),
    output: Output,
    progress: &ProgressPrinter,
) -> Result<(), Failure> {
    if output == Output::Json {
        let mut out = Printer::new();
        out.line(json)?;
        out.flush()?;
        return Ok(());
    }
    progress.println("");
    outcome.summary().iter().for_each(|(name, text)| progress.println(format!("{name:<10} {text}")));
    let latency = outcome.measurements.latencies.summary();
    progress.println("latency    of acknowledged records, from their scheduled send time (ms)");
    progress.println("             p50       p90       p99       p99.9     max");
    let format_ms = |us: f64| format!("{:<9.2}", us / 1000.0);
    progress.println(format!(
        "             {} {} {} {} {}",
        format_ms(latency.p50),
        format_ms(latency.p90),
        format_ms(latency.p99),
        format_ms(latency.p999),
        format_ms(latency.max)
    ));
    progress.println("replicas   compared with the acknowledgements that the clients received");
    let rows = outcome.copies_table();
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0);
    for row in &rows {
        let cells: Vec<String> =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column))).collect();
        progress.println(format!("             {}", cells.join("  ").trim_end()));
    }
    progress.println(format!("result     {}", outcome.result_text()));
    progress.println(format!("report     {} (open it in a browser)", dir.join("report.html").display()));
    progress.println(
        "             other files: report.json, latency.hlog (HdrHistogram), config.toml (effective)",
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_demo_reports_are_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let is_replaceable_with = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            check_replaceable(dir.path()).is_ok()
        };
        assert!(is_replaceable_with("notes.txt", ""));
        assert!(!is_replaceable_with("config.toml", "[node]"));
        assert!(!is_replaceable_with("report.json", "[]"));
        assert!(is_replaceable_with("report.json", r#"{"event": "demo"}"#));
    }
}
