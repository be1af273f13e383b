//! The result of a demo: for people, for programs, and as files.

use super::ProgressPrinter;
use super::ledger::Findings;
use crate::failure::Failure;
use crate::output::{Output, Printer};
use crate::preflight::Preflight;
use serde::Serialize;
use std::path::Path;
use tidelog::config::Config;
use tidelog_runner::device::{DeviceReport, LoneWrite};
use tidelog_runner::host::Host;
use tidelog_runner::load::Measurements;
use tidelog_runner::page::Page;
use tidelog_runner::results::write_whole;
use tidelog_runner::{Mark, Report, Results, Round, Shape, Site, Workload};

/// The SIGKILL of a leader and what followed.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Kill {
    /// The node killed.
    pub(super) node: u64,
    /// The partitions that it led.
    pub(super) partitions: Vec<u64>,
    /// The time of the kill, from the start of the load.
    pub(super) at_ms: u64,
    /// The time until each of these partitions had acknowledged a record sent after the kill; null if one never did.
    pub(super) fail_over_ms: Option<u64>,
    /// The time from the start of the restarted process until it was ready.
    pub(super) restart_ms: Option<u64>,
}

/// One replica's copy.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ReplicaCopy {
    pub(super) node: u64,
    /// `node` if read from the running node without forwarding; `files` if read from its WAL after the stop.
    pub(super) source: &'static str,
    pub(super) findings: Findings,
    /// With `--input`: SHA-256 of the file put together again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sha256: Option<String>,
}

/// The complete result of a demo.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Outcome {
    /// The acknowledged share of the load outside the fail-over, in percent.
    pub(super) acked_outside_fail_over_percent: f64,
    pub(super) kill: Option<Kill>,
    pub(super) copies: Vec<ReplicaCopy>,
    /// With `--input`: SHA-256 of the file.
    pub(super) input_sha256: Option<String>,
    #[serde(skip)]
    pub(super) measured: Measurements,
    /// The events of the timeline, but for `kill`.
    #[serde(skip)]
    pub(super) marks: Vec<Mark>,
}

/// Least acknowledged part of the load outside the fail-over.
const ACKED_PERCENT_MIN: f64 = 90.0;

impl Outcome {
    pub(super) fn is_good(&self) -> bool {
        self.are_copies_good()
            && self.measured.acked > 0
            && self.acked_outside_fail_over_percent >= ACKED_PERCENT_MIN
            && self.kill.as_ref().is_none_or(|k| k.fail_over_ms.is_some() && k.restart_ms.is_some())
    }

    fn are_copies_good(&self) -> bool {
        self.copies.iter().all(|copy| copy.findings.is_good() && copy.sha256 == self.input_sha256)
    }

    /// Returns the figures of the run, in the form of `tidelog bench`.
    fn report(&self, shape: Shape, preflight: &Preflight, config: &Config) -> Report {
        let killed = self.kill.iter().map(|kill| Mark {
            at_s: kill.at_ms as f64 / 1000.0,
            label: format!("leader (node {}) killed; fail-over: {}", kill.node, millis(kill.fail_over_ms)),
        });
        let (sync, latency) = preflight.faster_sync();
        let (p50_us, p99_us) = (latency.p50_us as f64, latency.p99_us as f64);
        let lone_write = LoneWrite { back_end: "blocking".into(), sync: sync.into(), p50_us, p99_us };
        Report {
            rounds: vec![Round::of(&self.measured)],
            marks: killed.chain(self.marks.iter().cloned()).collect(),
            device: Some(DeviceReport { lone_write: Some(lone_write), ..DeviceReport::default() }),
            profile: config.profile.join(", "),
            settings: Site::Embedded(config).settings(),
            host: Host::of(Some(&config.node.data_dir)),
            ..Report::new(Workload::Demo, "tidelog".into(), shape, &self.measured)
        }
    }

    /// Returns a name and a sentence for the clients and for the fail-over.
    fn summary(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::from_iter(self.kill.iter().map(|kill| {
            let text = format!(
                "node {} killed at {:.1} s while leading partitions {:?}: acknowledging again after {}; restarted and ready in {}",
                kill.node,
                kill.at_ms as f64 / 1000.0,
                kill.partitions,
                millis(kill.fail_over_ms),
                millis(kill.restart_ms)
            );
            ("fail-over", text)
        }));
        let Measurements { acked, errors, usage, .. } = &self.measured;
        let clients = format!(
            "{} offered: {acked} acknowledged, {} unknown, {} refused; {:.1} % acknowledged outside the fail-over; {:.0} records/s",
            acked + errors.total(),
            errors.unknown,
            errors.refused,
            self.acked_outside_fail_over_percent,
            *acked as f64 / usage.elapsed.as_secs_f64()
        );
        lines.push(("clients", clients));
        lines
    }

    /// Returns the table of the copies. Its first row is the header.
    fn copies(&self) -> Vec<Vec<String>> {
        let header =
            "node,read from,records,missing,changed,doubled,out of order,refused but there,unknown and there";
        let mut rows = vec![Vec::from_iter(header.split(',').map(str::to_owned))];
        rows[0].extend(self.input_sha256.iter().map(|_| "sha256".to_owned()));
        for ReplicaCopy { node, source, findings: f, sha256 } in &self.copies {
            let counts = [
                f.records,
                f.missing,
                f.changed,
                f.doubled,
                f.out_of_order,
                f.refused_but_present,
                f.unknown_and_present,
            ];
            let mut row = vec![node.to_string(), (*source).to_owned()];
            row.extend(counts.map(|count| count.to_string()));
            row.extend(sha256.iter().map(|hash| match *sha256 == self.input_sha256 {
                true => "the file's".to_owned(),
                false => format!("NOT the file's: {hash}"),
            }));
            rows.push(row);
        }
        rows
    }

    fn verdict(&self) -> String {
        if self.is_good() {
            "OK: everything acknowledged is on every replica, once, unchanged and in order".to_owned()
        } else if self.are_copies_good() {
            format!(
                "FAILED: nothing acknowledged is lost, but {ACKED_PERCENT_MIN} % of the load outside the fail-over must be acknowledged, and every partition and node must come back"
            )
        } else {
            "FAILED: a copy differs from what was acknowledged; the data directories are kept".to_owned()
        }
    }
}

fn millis(time: Option<u64>) -> String {
    time.map_or("never".into(), |time| format!("{time} ms"))
}

/// The content of `report.json`. It is a result file of `tidelog bench`, with more fields.
#[derive(Serialize)]
struct Document<'a> {
    event: &'static str,
    verdict: &'static str,
    #[serde(flatten)]
    outcome: &'a Outcome,
    preflight: &'a Preflight,
    report: String,
    #[serde(flatten)]
    results: &'a Results,
}

/// The files of a report. The first one shows that a demo wrote them.
const FILES: [&str; 4] = ["report.json", "report.html", "config.toml", "latency.hlog"];

/// Refuses a directory in which [`write()`] would replace a file that no demo wrote, such as a node's `config.toml`.
pub(super) fn check_replaceable(dir: &Path) -> Result<(), Failure> {
    let paths = FILES.map(|name| dir.join(name));
    let Some(taken) = paths.iter().find(|path| path.exists()) else { return Ok(()) };
    let earlier = std::fs::read(&paths[0]).unwrap_or_default();
    if serde_json::from_slice::<serde_json::Value>(&earlier).is_ok_and(|found| found["event"] == "demo") {
        return Ok(());
    }
    Err(Failure::usage(format!("{} exists, and `tidelog demo` did not write it", taken.display()))
        .advise("name another directory with --report"))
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
    let document = Document {
        event: "demo",
        verdict: if outcome.is_good() { "ok" } else { "failed" },
        outcome,
        preflight,
        report: dir.display().to_string(),
        results: &results,
    };
    let json = serde_json::to_string(&document).map_err(Failure::failed)?;
    let summary = Vec::from_iter([("verdict", outcome.verdict())].into_iter().chain(outcome.summary()));
    let page = Page::new("Tidelog demo", &results.reports)
        .summary(&summary)
        .table("The copies, compared with the clients' own list of acknowledgements", &outcome.copies());
    let mut log = Vec::new();
    let title = "tidelog demo: acknowledged appends, from the intended start";
    outcome.measured.latencies.write_log(&mut log, title)?;

    let contents = [format!("{json}\n").into(), page.html().into(), config.to_toml().into(), log];
    FILES.iter().zip(&contents).try_for_each(|(name, bytes)| write_whole(&dir.join(name), bytes))?;
    Ok(json)
}

/// Prints the final summary. `dir` is the report's directory.
pub(super) fn show(
    outcome: &Outcome,
    (dir, json): (&Path, &str),
    output: Output,
    talk: &ProgressPrinter,
) -> Result<(), Failure> {
    if output == Output::Json {
        let mut out = Printer::new();
        out.line(json)?;
        out.flush()?;
        return Ok(());
    }
    talk.say("");
    outcome.summary().iter().for_each(|(name, text)| talk.say(format!("{name:<10} {text}")));
    let l = outcome.measured.latencies.summary();
    talk.say("latency    from the intended start, of acknowledged records (ms)");
    talk.say("             p50       p90       p99       p99.9     max");
    let ms = |us: f64| format!("{:<9.2}", us / 1000.0);
    talk.say(format!("             {} {} {} {} {}", ms(l.p50), ms(l.p90), ms(l.p99), ms(l.p999), ms(l.max)));
    talk.say("copies     compared with the clients' own log of acknowledgements");
    let rows = outcome.copies();
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0);
    for row in &rows {
        let cells: Vec<String> =
            row.iter().enumerate().map(|(at, cell)| format!("{cell:<0$}", width(at))).collect();
        talk.say(format!("             {}", cells.join("  ").trim_end()));
    }
    talk.say(format!("verdict    {}", outcome.verdict()));
    talk.say(format!("report     {} (open it in a browser)", dir.join("report.html").display()));
    talk.say("             beside it: report.json, latency.hlog (HdrHistogram), config.toml (effective)");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_report_of_a_demo_is_replaced() {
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
