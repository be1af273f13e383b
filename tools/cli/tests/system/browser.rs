//! The pages of `demo` and `bench report` in a real browser, judged by the pixels of a screenshot.

use crate::command::{run, tidelog};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// A name that must stay text.
const HOSTILE: &str = "<img src=x>";

/// Runs Chromium in `dir`, and returns its output. `TIDELOG_TEST_CHROMIUM` names another program than Debian's.
fn chromium(dir: &Path, action: &str, page: &str) -> String {
    let program = std::env::var_os("TIDELOG_TEST_CHROMIUM").unwrap_or("chromium-headless-shell".into());
    let mut command = Command::new(program);
    command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    command.args(["--disable-background-networking", "--disable-component-update", "--hide-scrollbars"]);
    command.args(["--allow-file-access-from-files", "--window-size=1000,6000", action]);
    // Chromium's sandbox refuses to run as root.
    command.args((dir.metadata().expect("a directory").uid() == 0).then_some("--no-sandbox"));
    command
        .arg(format!("--user-data-dir={}/profile", dir.display()))
        .arg(format!("file://{}/{page}", dir.display()));
    let said = run(command.current_dir(dir), Vec::new()).succeeded();
    said.stdout
}

/// Renders `dir/page.html` and these SVG files. Checks what holds for every plot, and returns the findings.
fn render(dir: &Path, files: &[&str]) -> Value {
    chromium(dir, "--screenshot=page.png", "page.html");
    std::fs::write(dir.join("browser.html"), include_str!("browser.html")).expect("a file");
    let document = chromium(dir, "--dump-dom", &format!("browser.html?{}", files.join("&")));
    let findings =
        document.split_once("<pre>").and_then(|(_, rest)| rest.split_once("</pre>")).expect("findings").0;
    let seen: Value = serde_json::from_str(findings).unwrap_or_else(|error| panic!("{error}: {document}"));
    let [plots, files] = ["plots", "files"].map(|list| seen[list].as_array().expect("a list"));
    for picture in plots.iter().chain(files) {
        assert!(picture["blue"].as_u64() > Some(400), "the first series is not drawn: {picture}");
    }
    assert!(
        plots.iter().all(|plot| plot["hidden"] == json!([])),
        "texts are cut or covered: {}",
        seen["plots"]
    );
    assert_eq!(seen["foreign"], 0, "the page loads nothing");
    seen
}

fn has(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

/// Returns a result file, as another engine's driver would write it: two subjects under one load, and a sweep.
fn foreign_results() -> Value {
    let report = |name: &str, shape: Value, rate: f64, p50: f64| {
        let latency =
            json!({"p50": p50, "p90": 2.0 * p50, "p99": 4.0 * p50, "p999": 8.0 * p50, "max": 9.0 * p50});
        let round = |share: f64| json!({"seconds": 1, "records": rate as u64, "records_per_s": share * rate, "latency_us": latency});
        json!({"workload": "append", "name": name, "shape": shape, "rounds": ([0.9, 1.0, 1.1].map(round))})
    };
    let closed = |name, rate| report(name, json!({"writers": 16, "payload_bytes": 100}), rate, 16e6 / rate);
    let open = |rate, p50| report("tidelog", json!({"offered_per_s": rate, "payload_bytes": 100}), rate, p50);
    let reports =
        [closed("tidelog", 5e4), closed(HOSTILE, 2e4), open(1e3, 200.0), open(1e4, 300.0), open(1e5, 9e5)];
    json!({"format": "tidelog-bench/1", "reports": reports})
}

#[test]
fn the_page_of_the_demo_shows_the_timeline_and_the_kill() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let said =
        tidelog(&["demo", "--seconds", "4", "--rate", "200", "--dir", &name("data"), "--report", &name("")]);
    assert!(said.code == 0 && said.stdout.contains(&name("report.html")), "{said:?}");
    std::fs::rename(name("report.html"), name("page.html")).expect("the page");
    let said = tidelog(&["bench", "report", &name("report.json"), "--svg", &name(""), "--only", "timeline"]);
    let file = name("demo-1-kib-records-3-nodes-timeline.svg");
    assert_eq!((said.code, said.stdout.trim()), (0, file.as_str()), "{said:?}");
    assert!(std::fs::metadata(&file).expect("the plot").len() < 10 << 10);

    let seen = render(dir.path(), &[&file]);
    let (timeline, percentiles) = (&seen["plots"][0], &seen["plots"][1]);
    assert!(has(timeline, ") killed; fail-over: ") && has(timeline, "raw 4 KiB sync"), "{timeline}");
    assert!(timeline["red"].as_u64() > Some(200) && seen["files"][0]["red"].as_u64() > Some(200), "{seen}");
    assert!(has(percentiles, "p99") && percentiles["red"].as_u64() < Some(50), "{percentiles}");
    assert!(has(&seen["text"], "OK: everything acknowledged") && has(&seen["text"], "wal.sync = "), "{seen}");
}

#[test]
fn the_page_of_a_result_file_shows_bars_and_the_knee() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    std::fs::write(name("results.json"), foreign_results().to_string()).expect("a file");
    let said = tidelog(&[
        "bench",
        "report",
        &name("results.json"),
        "--out",
        &name("page.html"),
        "--svg",
        &name("svg"),
    ])
    .succeeded();

    let files: Vec<&str> = said.stdout.lines().skip(1).collect();
    let seen = render(dir.path(), &files);
    assert_eq!((files.len(), seen["plots"].as_array().map(Vec::len)), (3, Some(3)), "{seen}");
    assert!(has(&seen["plots"][0], "50k") && has(&seen["plots"][0], "img src=x"), "{seen}");
    assert!(has(&seen["plots"][2], "knee: 10k records/s"), "{seen}");
}

#[test]
fn a_report_that_is_refused_leaves_no_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let (good, damaged, page, text) =
        (name("good"), name("damaged"), name("page.html"), foreign_results().to_string());
    std::fs::write(&good, &text).expect("a file");
    std::fs::write(&damaged, &text[..text.len() / 2]).expect("a file");
    let report = |args: &[&str]| tidelog(&[&["bench", "report", &good], args].concat());
    report(&[&damaged, "--out", &page]).refused(1, &[&damaged, "damaged"]);
    report(&[]).refused(2, &["--out"]);
    for other in [&good, &damaged] {
        report(&["--out", other]).refused(2, &["did not write it"]);
    }
    report(&["--out", &page, "--svg", &name("svg"), "--only", "pie"])
        .refused(2, &["\"pie\"", "records-bars"]);
    report(&["--out", &name("missing/page.html"), "--svg", &name("svg")]).refused(1, &["missing/page.html"]);
    assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 2);
}
