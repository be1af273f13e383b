//! Every workload produces a complete report and leaves nothing behind. The tests check that the counts add up, not the
//! performance.

use core::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog_runner::workload::append::{Append, AppendPath};
use tidelog_runner::workload::read::{Freshness, Read};
use tidelog_runner::workload::{
    failover::Failover, mixed::Mixed, recovery::Recovery, shards::Shards, tail::Tail,
};
use tidelog_runner::{Baseline, BenchError, OwnLog, Pace, Report, Results, Run, Site, Spacing};

const CLOSED: Append = Append::new(Pace::Closed { writers: 8 }, 300);
const READ: Read =
    Read { freshness: Freshness::Session, node: None, readers: 3, payload_bytes: 300, scan_bytes: None };

/// A directory, and the configuration of a node with small files in it.
fn small() -> (TempDir, Config) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    for (key, value) in [
        ("wal.segment_size", "16MiB"),
        ("wal.spare_segments", "1"),
        ("wal.cache", "8MiB"),
        ("wal.allocate_from", "0B"),
    ] {
        config.set(key, value).unwrap();
    }
    (dir, config)
}

fn short(site: Site<'_>) -> Run<'_> {
    Run::once(site, Duration::from_millis(10), Duration::from_millis(100))
}

/// Runs a workload, and checks the properties that every report must have.
fn measure(mut run: Run<'_>, workload: impl Fn(&Run<'_>) -> Result<Report, BenchError>) -> Report {
    let mut report = workload(&run).unwrap();
    // Only records that are acknowledged in the measured time count. One sync of a busy host can outlast it.
    while report.records == 0 && report.errors == 0 && run.seconds < 10.0 {
        run.seconds *= 2.0;
        report = workload(&run).unwrap();
    }
    assert!(report.records > 0 && report.errors == 0, "{report}");
    assert!(report.latency_us.p50 > 0.0 && report.latency_us.p50 <= report.latency_us.max, "{report}");
    assert!(
        report.cpu_us_per_record > 0.0 && report.cpu_load_us_per_record <= report.cpu_us_per_record,
        "{report}"
    );
    assert_eq!(report.rounds.iter().map(|round| round.records).sum::<u64>(), report.records);
    assert!(report.rounds[0].started_ms > 0 && !report.percentiles.is_empty() && report.build.id.len() == 8);
    assert!(run.site.dir().is_none_or(|dir| dir.read_dir().unwrap().count() == 0), "nothing is left behind");
    report
}

#[test]
fn every_way_into_an_embedded_node() {
    let (_dir, config) = small();
    for (way, name) in [
        (AppendPath::Appends, "tidelog"),
        (AppendPath::Writer, "tidelog-writer"),
        (AppendPath::Queue, "tidelog-queue"),
        (AppendPath::Threads, "tidelog-threads"),
    ] {
        let report =
            measure(short(Site::Embedded(&config)), |run| Append { way, partitions: 2, ..CLOSED }.run(run));
        assert_eq!((report.name.as_str(), report.shape.writers, report.shape.nodes), (name, Some(8), None));
        assert!(report.batches.is_some() && report.settings["wal.segment_size"] == "16MiB", "{report}");
        assert!(
            report.settings["wal.sync"] != "auto" && !report.settings.contains_key("wal.in_flight"),
            "{report}"
        );
    }
}

#[test]
fn an_inline_node_in_several_rounds_beside_the_device_and_through_a_file() {
    let (dir, config) = small();
    let run = Run { rounds: 2, device: true, ..short(Site::Embedded(&config)) };
    let report = measure(run, |run| Append { way: AppendPath::Inline, partitions: 5, ..CLOSED }.run(run));
    assert_eq!((report.device.as_ref().unwrap().rounds, report.rounds.len()), (2, 2));
    assert!(report.rounds.iter().all(|round| round.device.is_some()) && !report.timeline.is_empty());
    let file = dir.path().join("results.json");
    Results::new(vec![report.clone()]).save(&file).unwrap();
    assert_eq!(Results::load(&file).unwrap().reports[0].to_string(), report.to_string());
}

#[test]
fn a_run_that_waits_for_a_roll_is_bounded_and_says_what_it_lacks() {
    let ((_dir, config), logs) = (small(), tempfile::tempdir().unwrap());
    let log = logs.path().join("latency.hlog");
    let run = Run {
        until_roll: true,
        settle_seconds: 1.0,
        seconds: 0.04,
        latency_log: Some(&log),
        ..short(Site::Embedded(&config))
    };
    let pace = Pace::Open { per_second: 500.0, spacing: Spacing::Uniform, in_flight_max: 1000 };
    let report = measure(run, |run| Append { pace, ..CLOSED }.run(run));
    assert!(
        report.rounds.len() == 6 && report.notes.iter().any(|note| note.contains("less than one segment")),
        "{report}"
    );
    assert!(report.notes.iter().any(|note| note.contains("before the WAL reused")), "{report}");
    assert!(report.due.unwrap() >= 6 * 19, "every record is counted, whether it was fast or slow: {report}");
    assert!(std::fs::read_to_string(&log).unwrap().lines().filter(|line| line.contains("HIST")).count() >= 6);
}

#[test]
fn the_rounds_begin_when_the_wal_reuses_segments() {
    let (_dir, config) = small();
    let run = Run { settle_seconds: 120.0, ..short(Site::Embedded(&config)) };
    let report =
        measure(run, |run| Append { payload_bytes: 64 << 10, keep_bytes: 1 << 20, ..CLOSED }.run(run));
    assert!(!report.notes.iter().any(|note| note.contains("before the WAL reused")), "{report}");
}

#[test]
fn a_baseline() {
    let (_dir, config) = small();
    let way = AppendPath::Baseline { which: Baseline::Blocking, depth: 1 };
    let report = measure(short(Site::Embedded(&config)), |run| Append { way, ..CLOSED }.run(run));
    assert!(report.batches.unwrap() > 0 && report.name == "blocking");
}

#[test]
fn scans_alone_and_beside_appends() {
    let (_dir, config) = small();
    let run = short(Site::Embedded(&config));
    let scan = Read { scan_bytes: Some(2 << 20), payload_bytes: 100 << 10, ..READ };
    let report = measure(run, |run| scan.run(run));
    assert_eq!(report.records % 10, 0, "a read of 1 MiB has ten records");
    let peak = report.timeline.iter().map(|point| point.records_per_s).fold(0.0, f64::max);
    assert!(peak > report.records_per_s / 2.0, "the timeline counts records too: {report:?}");
    let mixed = Mixed { per_second: 500.0, payload_bytes: 100 << 10, readers: 1, scan_bytes: 1 << 20 };
    assert!(measure(run, |run| mixed.run(run)).rounds[0].figure("scan_bytes_per_s").is_some());
}

#[test]
fn a_running_cluster_gets_a_log_of_the_run_s_own_and_loses_it_again() {
    let (_dir, config) = small();
    let node = tidelog_net::open(config).unwrap();
    let logs = || Vec::from_iter(node.cluster().list_logs().wait().unwrap().into_iter().map(|log| log.name));
    let log = OwnLog::connect(tidelog_net::ClientOptions::new(vec![node.ready().address.unwrap()])).unwrap();
    let run = short(Site::Cluster { log: &log, servers: &[], dir: None });
    for (connections, used) in [(None, 8), (Some(2), 2)] {
        let report = measure(run, |run| Append { connections, ..CLOSED }.run(run));
        assert_eq!((report.shape.connections, report.shape.nodes), (Some(used), Some(1)));
    }
    assert_eq!(measure(run, |run| READ.run(run)).shape.parameters["level"], "session");
    let tail = Tail { per_second: 200.0, payload_bytes: 300, tails: 5, node: None };
    assert!(measure(run, |run| tail.run(run)).figures().contains(&"cpu_us_per_delivery".to_owned()));
    assert!(logs().iter().any(|name| name == log.name()));
    log.close().unwrap();
    assert!(CLOSED.run(&run).is_err(), "a closed log is not created again");
    assert_eq!(logs(), ["default"]);
    let default = node.cluster().open_log("default").wait().unwrap().partition(0);
    assert_eq!(default.describe().wait().unwrap().bounds.end.get(), 0);
    node.close().unwrap();
}

#[test]
fn workers_share_the_partitions_and_the_load() {
    let (_dir, config) = small();
    let run = short(Site::Embedded(&config));
    for way in [AppendPath::Appends, AppendPath::Writer, AppendPath::Queue] {
        measure(run, |run| Append { way, partitions: 4, workers: 3, ..CLOSED }.run(run));
    }
    // Equal gaps make the number of due records exact, but for one of each worker.
    let pace = Pace::Open { per_second: 3000.0, spacing: Spacing::Uniform, in_flight_max: 4096 };
    let report = Append { pace, partitions: 3, workers: 3, ..CLOSED }.run(&run).unwrap();
    assert!(report.due.unwrap().abs_diff(300) <= 3 && report.busiest_worker_percent.is_some(), "{report}");
    assert!(matches!(Append { workers: 2, ..CLOSED }.run(&run), Err(BenchError::Options(_))));
}

#[test]
fn each_number_of_shards_has_a_run_and_all_share_a_plot() {
    let (_dir, config) = small();
    let reports = Shards { to: Some(3), in_flight: 4, payload_bytes: 300 }
        .run(&short(Site::Embedded(&config)))
        .unwrap();
    assert_eq!(
        Vec::from_iter(reports.iter().map(|report| &report.shape.parameters["shards"])),
        ["1", "2", "3"]
    );
    assert_eq!(reports[2].settings["node.shards"], "3");
    let page = tidelog_runner::page::Page::new("", &reports).html();
    assert!(page.contains("scaling over shards") && page.contains("3 shards"));
}

#[test]
fn a_run_at_a_given_time_counts_each_record_in_a_second() {
    let (_dir, config) = small();
    let node = tidelog_net::open(config).unwrap();
    let log = OwnLog::connect(tidelog_net::ClientOptions::new(vec![node.ready().address.unwrap()])).unwrap();
    let at = |wait| Run {
        seconds: 1.0,
        start_at: Some(tidelog_runner::clock::wall() + wait),
        ..short(Site::Cluster { log: &log, servers: &[], dir: None })
    };
    let append = Append { pace: Pace::open(500.0), partitions: 2, workers: 2, ..CLOSED };
    assert!(
        matches!(append.run(&at(Duration::ZERO)), Err(BenchError::Options(why)) if why.contains("next hour"))
    );
    let report = append.run(&at(Duration::from_secs(1))).unwrap();
    let seconds = report.generator.as_ref().unwrap().seconds.iter().map(|second| second.counts);
    let counted: u64 = seconds.map(|counts| counts.records + counts.late + counts.errors.total()).sum();
    assert!(counted > 0 && Some(counted) == report.due, "{counted}: {report}");
    log.close().unwrap();
    node.close().unwrap();
}

#[test]
fn options_that_do_not_fit_are_refused_before_anything_is_made() {
    let (dir, config) = small();
    let run = short(Site::Embedded(&config));
    let open = Pace::open(1000.0);
    for (case, result) in [
        CLOSED.run(&Run { seconds: 0.0, ..run }),
        CLOSED.run(&Run { seconds: f64::NAN, ..run }),
        CLOSED.run(&Run { warm_seconds: -1.0, ..run }),
        CLOSED.run(&Run { rounds: 0, ..run }),
        Append { payload_bytes: 3, ..CLOSED }.run(&run),
        Append { partitions: 0, ..CLOSED }.run(&run),
        Append { keep_bytes: 0, ..CLOSED }.run(&run),
        Append { pace: Pace::Closed { writers: 0 }, ..CLOSED }.run(&run),
        Append { way: AppendPath::Threads, pace: open, ..CLOSED }.run(&run),
        Read { payload_bytes: 0, ..READ }.run(&run),
        Read { scan_bytes: Some(u64::MAX), ..READ }.run(&run),
        Tail { per_second: 1.0, payload_bytes: 300, tails: 0, node: None }.run(&run),
        Failover { per_second: 1000.0, payload_bytes: 300, freezes: false }.run(&run),
        Recovery { per_second: 1000.0, payload_bytes: 300, log_bytes: 1 << 20 }.run(&run),
    ]
    .into_iter()
    .enumerate()
    {
        assert!(matches!(result, Err(BenchError::Options(_))), "case {case}: {result:?}");
    }
    // Records of 16 bytes take several terabytes for one of payloads.
    let huge = Mixed { per_second: 1e7, payload_bytes: 16, readers: 1, scan_bytes: 1 << 40 };
    assert!(matches!(huge.run(&Run { seconds: 86_400.0, ..run }), Err(BenchError::Space { .. })));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}
