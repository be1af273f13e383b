//! Renders the HTML pages of `demo` and `bench report` in a real browser, and checks the pixels of a screenshot.
//!
//! The script in `browser.html` inspects a rendered page and returns JSON. For each plot, `blue` counts the pixels of
//! the first data series, `red` counts those of event markers such as a kill, and `hidden` lists unreadable labels.
//! `foreign` counts the elements that could load an external resource.

use crate::command::{run, tidelog};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// A name that must be shown as text, and not interpreted as HTML.
const HTML_INJECTION: &str = "<img src=x>";

/// Runs Chromium in `dir` with the flag `action_flag`, and returns its output. Set `TIDELOG_TEST_CHROMIUM` to use a
/// binary other than Debian's.
fn chromium(dir: &Path, action_flag: &str, page: &str) -> String {
    let program = std::env::var_os("TIDELOG_TEST_CHROMIUM").unwrap_or("chromium-headless-shell".into());
    let mut command = Command::new(program);
    command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    command.args(["--disable-background-networking", "--disable-component-update", "--hide-scrollbars"]);
    command.args(["--allow-file-access-from-files", "--window-size=1000,6000", action_flag]);
    // Chromium's sandbox does not work as root.
    command.args((dir.metadata().expect("a directory").uid() == 0).then_some("--no-sandbox"));
    command
        .arg(format!("--user-data-dir={}/profile", dir.display()))
        .arg(format!("file://{}/{page}", dir.display()));
    let output = run(command.current_dir(dir), Vec::new()).assert_success();
    output.stdout
}

/// Renders `dir/page.html` and the given SVG files. Checks the properties that every plot must have, and returns the
/// findings of `browser.html`, which inspects the rendered page.
fn render(dir: &Path, svg_files: &[&str]) -> Value {
    chromium(dir, "--screenshot=page.png", "page.html");
    std::fs::write(dir.join("browser.html"), include_str!("browser.html")).expect("a file");
    let document = chromium(dir, "--dump-dom", &format!("browser.html?{}", svg_files.join("&")));
    let (findings_json, _) = document
        .split_once("<pre>")
        .and_then(|(_, rest)| rest.split_once("</pre>"))
        .expect("the script prints its findings");
    let findings: Value =
        serde_json::from_str(findings_json).unwrap_or_else(|error| panic!("{error}: {document}"));
    let [plots, files] = ["plots", "files"].map(|list| findings[list].as_array().expect("a list"));
    for picture in plots.iter().chain(files) {
        assert!(picture["blue"].as_u64() > Some(400), "the first series is not drawn: {picture}");
    }
    assert!(
        plots.iter().all(|plot| plot["hidden"] == json!([])),
        "labels are clipped or covered: {}",
        findings["plots"]
    );
    assert_eq!(findings["foreign"], 0, "the page must load no external resources");
    findings
}

fn contains_text(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

/// Returns a result file as another engine's benchmark driver would write it: two systems under the same closed-loop
/// load, and one system at three increasing rates, the last of which overloads it.
fn third_party_results() -> Value {
    // `shape` describes the workload. The latencies are in microseconds.
    let report = |name: &str, shape: Value, rate: f64, p50: f64| {
        let latency =
            json!({"p50": p50, "p90": 2.0 * p50, "p99": 4.0 * p50, "p999": 8.0 * p50, "max": 9.0 * p50});
        let round = |factor: f64| json!({"seconds": 1, "records": rate as u64, "records_per_s": factor * rate, "latency_us": latency});
        json!({"workload": "append", "name": name, "shape": shape, "rounds": ([0.9, 1.0, 1.1].map(round))})
    };
    // With 16 writers that each wait for their response, the latency is 16 / rate seconds.
    let closed_loop =
        |name, rate| report(name, json!({"writers": 16, "payload_bytes": 100}), rate, 16e6 / rate);
    let open_loop =
        |rate, p50| report("tidelog", json!({"offered_per_s": rate, "payload_bytes": 100}), rate, p50);
    let reports = [
        closed_loop("tidelog", 5e4),
        closed_loop(HTML_INJECTION, 2e4),
        open_loop(1e3, 200.0),
        open_loop(1e4, 300.0),
        open_loop(1e5, 9e5),
    ];
    json!({"format": "tidelog-bench/1", "reports": reports})
}

#[test]
fn demo_page_shows_timeline_and_kill() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let output = tidelog(&[
        "demo",
        "--seconds",
        "4",
        "--rate",
        "200",
        "--dir",
        &path_of("data"),
        "--report",
        &path_of(""),
    ]);
    assert!(output.code == 0 && output.stdout.contains(&path_of("report.html")), "{output:?}");
    std::fs::rename(path_of("report.html"), path_of("page.html")).expect("the page");
    let output =
        tidelog(&["bench", "report", &path_of("report.json"), "--svg", &path_of(""), "--only", "timeline"]);
    let svg_file = path_of("demo-1-kib-records-3-nodes-timeline.svg");
    assert_eq!((output.code, output.stdout.trim()), (0, svg_file.as_str()), "{output:?}");
    // The plot is smaller than 10 KiB.
    assert!(std::fs::metadata(&svg_file).expect("the plot").len() < 10 << 10);

    let findings = render(dir.path(), &[&svg_file]);
    let timeline = &findings["plots"][0];
    let percentiles = &findings["plots"][1];
    // The timeline labels the leader's kill, and shows the raw disk's fsync latency for comparison.
    assert!(
        contains_text(timeline, ") killed; failover: ") && contains_text(timeline, "raw 4 KiB fsync"),
        "{timeline}"
    );
    assert!(
        timeline["red"].as_u64() > Some(200) && findings["files"][0]["red"].as_u64() > Some(200),
        "{findings}"
    );
    assert!(contains_text(percentiles, "p99") && percentiles["red"].as_u64() < Some(50), "{percentiles}");
    assert!(
        contains_text(&findings["text"], "OK: everything acknowledged")
            && contains_text(&findings["text"], "wal.sync = "),
        "{findings}"
    );
}

#[test]
fn result_page_shows_bars_and_latency_knee() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    std::fs::write(path_of("results.json"), third_party_results().to_string()).expect("a file");
    let output = tidelog(&[
        "bench",
        "report",
        &path_of("results.json"),
        "--out",
        &path_of("page.html"),
        "--svg",
        &path_of("svg"),
    ])
    .assert_success();

    // The first line names the page.
    let svg_files: Vec<&str> = output.stdout.lines().skip(1).collect();
    let findings = render(dir.path(), &svg_files);
    assert_eq!((svg_files.len(), findings["plots"].as_array().map(Vec::len)), (3, Some(3)), "{findings}");
    assert!(
        contains_text(&findings["plots"][0], "50k") && contains_text(&findings["plots"][0], "img src=x"),
        "{findings}"
    );
    assert!(contains_text(&findings["plots"][2], "knee: 10k records/s"), "{findings}");
}

#[test]
fn rejected_report_leaves_no_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let valid = path_of("good");
    let truncated = path_of("corrupt");
    let page = path_of("page.html");
    let text = third_party_results().to_string();
    std::fs::write(&valid, &text).expect("a file");
    std::fs::write(&truncated, &text[..text.len() / 2]).expect("a file");
    let report = |args: &[&str]| tidelog(&[&["bench", "report", &valid], args].concat());
    report(&[&truncated, "--out", &page]).assert_failure(1, &[&truncated, "corrupt"]);
    report(&[]).assert_failure(2, &["--out"]);
    // The page must not overwrite a file that is not an earlier page.
    for input_file in [&valid, &truncated] {
        report(&["--out", input_file]).assert_failure(2, &["was not written by this command"]);
    }
    // An unknown plot name is rejected, with a list of the valid ones.
    report(&["--out", &page, "--svg", &path_of("svg"), "--only", "pie"])
        .assert_failure(2, &["\"pie\"", "records-bars"]);
    report(&["--out", &path_of("missing/page.html"), "--svg", &path_of("svg")])
        .assert_failure(1, &["missing/page.html"]);
    assert_eq!(
        std::fs::read_dir(dir.path()).expect("a directory").count(),
        2,
        "only the two input files may exist"
    );
}
