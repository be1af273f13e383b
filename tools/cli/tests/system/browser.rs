//! Renders the HTML pages of `demo` and `bench report` in a real browser, and checks the pixels of a screenshot.

use crate::command::{run, tidelog};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// A name that must be shown as text, and not interpreted as HTML.
const HTML_INJECTION: &str = "<img src=x>";

/// Runs Chromium in `dir`, and returns its output. Set `TIDELOG_TEST_CHROMIUM` to use a binary other than Debian's.
fn chromium(dir: &Path, action: &str, page: &str) -> String {
    let program = std::env::var_os("TIDELOG_TEST_CHROMIUM").unwrap_or("chromium-headless-shell".into());
    let mut command = Command::new(program);
    command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    command.args(["--disable-background-networking", "--disable-component-update", "--hide-scrollbars"]);
    command.args(["--allow-file-access-from-files", "--window-size=1000,6000", action]);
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
fn render(dir: &Path, files: &[&str]) -> Value {
    chromium(dir, "--screenshot=page.png", "page.html");
    std::fs::write(dir.join("browser.html"), include_str!("browser.html")).expect("a file");
    let document = chromium(dir, "--dump-dom", &format!("browser.html?{}", files.join("&")));
    let findings_json =
        document.split_once("<pre>").and_then(|(_, rest)| rest.split_once("</pre>")).expect("findings").0;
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
    assert_eq!(findings["foreign"], 0, "the page loads no external resources");
    findings
}

fn contains_text(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

/// Returns a result file as another engine's benchmark driver would write it: two systems under the same load, and a
/// rate sweep.
fn third_party_results() -> Value {
    let report = |name: &str, shape: Value, rate: f64, p50: f64| {
        let latency =
            json!({"p50": p50, "p90": 2.0 * p50, "p99": 4.0 * p50, "p999": 8.0 * p50, "max": 9.0 * p50});
        let round = |factor: f64| json!({"seconds": 1, "records": rate as u64, "records_per_s": factor * rate, "latency_us": latency});
        json!({"workload": "append", "name": name, "shape": shape, "rounds": ([0.9, 1.0, 1.1].map(round))})
    };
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
    let file = path_of("demo-1-kib-records-3-nodes-timeline.svg");
    assert_eq!((output.code, output.stdout.trim()), (0, file.as_str()), "{output:?}");
    assert!(std::fs::metadata(&file).expect("the plot").len() < 10 << 10);

    let findings = render(dir.path(), &[&file]);
    let (timeline, percentiles) = (&findings["plots"][0], &findings["plots"][1]);
    assert!(
        contains_text(timeline, ") killed; fail-over: ") && contains_text(timeline, "raw 4 KiB sync"),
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

    let files: Vec<&str> = output.stdout.lines().skip(1).collect();
    let findings = render(dir.path(), &files);
    assert_eq!((files.len(), findings["plots"].as_array().map(Vec::len)), (3, Some(3)), "{findings}");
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
    let (good, corrupt, page, text) =
        (path_of("good"), path_of("damaged"), path_of("page.html"), third_party_results().to_string());
    std::fs::write(&good, &text).expect("a file");
    std::fs::write(&corrupt, &text[..text.len() / 2]).expect("a file");
    let report = |args: &[&str]| tidelog(&[&["bench", "report", &good], args].concat());
    report(&[&corrupt, "--out", &page]).assert_failure(1, &[&corrupt, "damaged"]);
    report(&[]).assert_failure(2, &["--out"]);
    for other in [&good, &corrupt] {
        report(&["--out", other]).assert_failure(2, &["did not write it"]);
    }
    report(&["--out", &page, "--svg", &path_of("svg"), "--only", "pie"])
        .assert_failure(2, &["\"pie\"", "records-bars"]);
    report(&["--out", &path_of("missing/page.html"), "--svg", &path_of("svg")])
        .assert_failure(1, &["missing/page.html"]);
    assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 2);
}
