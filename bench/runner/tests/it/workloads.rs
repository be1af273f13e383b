//! Tests that every workload of the benchmark runner produces a complete report and leaves no files behind. The tests
//! check that the counts add up, not the performance.
//!
//! A run consists of rounds, each with a warm-up and a measurement window. In a closed loop, each writer waits for its
//! acknowledgement before it sends again. In an open loop, records are sent at a fixed rate, and a record is *due* if
//! its scheduled time falls within the window.

use core::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog_runner::workload::append::{Append, AppendPath};
use tidelog_runner::workload::read::{Read, ReadConsistency};
use tidelog_runner::workload::{failover::Failover, tail::Tail};
use tidelog_runner::{Baseline, BenchError, BenchLog, DeploymentSpec, Pace, Report, Results, Run, Spacing};

/// A closed loop of 8 writers with payloads of 300 bytes. The tests vary its fields.
const CLOSED_LOOP: Append = Append::new(Pace::Closed { writers: 8 }, 300);
const READ: Read = Read {
    consistency: ReadConsistency::Session,
    node: None,
    readers: 3,
    payload_bytes: 300,
    scan_bytes: None,
    stream: false,
};
const TAIL: Tail = Tail { per_second: 200.0, payload_bytes: 300, tails: 5, node: None, follower: false };

/// Returns a temporary directory, and the configuration of a node that keeps small files in it.
fn small_config() -> (TempDir, Config) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    for (key, value) in [("wal.segment_size", "16MiB"), ("wal.spare_segments", "1"), ("wal.cache", "8MiB")] {
        config.set(key, value).unwrap();
    }
    config.wal.allocate_from = 0;
    (dir, config)
}

/// Returns a run of one round, with 10 ms of warm-up and 100 ms of measurement.
fn short_run(deployment: DeploymentSpec<'_>) -> Run<'_> {
    Run::once(deployment, Duration::from_millis(10), Duration::from_millis(100))
}

/// Runs a workload, and checks the properties that every report must have.
fn measure(mut run: Run<'_>, workload: impl Fn(&Run<'_>) -> Result<Report, BenchError>) -> Report {
    let mut report = workload(&run).unwrap();
    // Only records acknowledged within the measurement window count, and on a busy host a single fsync can outlast the
    // window, so retry with a longer one.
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
    assert!(report.rounds[0].started_ms > 0 && !report.percentiles.is_empty());
    assert_eq!(report.build.id.len(), 8, "the build id is a CRC-32C in hexadecimal");
    assert!(
        run.deployment.dir().is_none_or(|dir| dir.read_dir().unwrap().count() == 0),
        "nothing is left behind"
    );
    report
}

#[test]
fn batches_count_as_their_records_and_get_results() {
    let (_dir, config) = small_config();
    let append = Append {
        pace: Pace::Closed { writers: 14 },
        batch_records: 7,
        has_state_machine: true,
        ..CLOSED_LOOP
    };
    let run = short_run(DeploymentSpec::Embedded(&config));
    assert_eq!(measure(run, |run| append.run(run)).records % 7, 0);
    // Seven such records fit into an append only without their lengths.
    let payload_bytes = tidelog_types::limits::PAYLOAD_BYTES_MAX / 7;
    for invalid in [Append { batch_records: 4, ..append }, Append { payload_bytes, ..append }] {
        assert!(
            matches!(invalid.run(&run), Err(BenchError::Options(message)) if message.contains("--batch"))
        );
    }
}

#[test]
fn append_works_through_every_embedded_api() {
    let (_dir, config) = small_config();
    for (path, name) in [
        (AppendPath::Appends, "tidelog"),
        (AppendPath::Writer, "tidelog-writer"),
        (AppendPath::Queue, "tidelog-queue"),
        (AppendPath::Threads, "tidelog-threads"),
    ] {
        let report = measure(short_run(DeploymentSpec::Embedded(&config)), |run| {
            Append { path, partitions: 2, ..CLOSED_LOOP }.run(run)
        });
        // `shape` holds the parameters of the load. An embedded run reports no node count.
        assert_eq!((report.name.as_str(), report.shape.writers, report.shape.nodes), (name, Some(8), None));
        assert!(report.batches.is_some() && report.settings["wal.segment_size"] == "16MiB", "{report}");
        // The report shows the value to which `auto` was resolved, and omits a setting that has its default value.
        assert!(
            report.settings["wal.sync"] != "auto" && !report.settings.contains_key("wal.in_flight"),
            "{report}"
        );
    }
}

#[test]
fn inline_run_measures_device_and_report_round_trips() {
    let (dir, config) = small_config();
    // With `measure_device`, the raw disk is measured before each round. `Inline` runs the node on the load generator's
    // own thread.
    let run = Run { rounds: 2, measure_device: true, ..short_run(DeploymentSpec::Embedded(&config)) };
    let report =
        measure(run, |run| Append { path: AppendPath::Inline, partitions: 5, ..CLOSED_LOOP }.run(run));
    assert_eq!((report.device.as_ref().unwrap().rounds, report.rounds.len()), (2, 2));
    assert!(report.rounds.iter().all(|round| round.device.is_some()) && !report.timeline.is_empty());
    let file = dir.path().join("results.json");
    Results::new(vec![report.clone()]).save(&file).unwrap();
    assert_eq!(Results::load(&file).unwrap().reports[0].to_string(), report.to_string());
}

#[test]
fn wait_for_segment_roll_is_bounded_and_noted() {
    let (_dir, config) = small_config();
    let latency_dir = tempfile::tempdir().unwrap();
    let latency_log = latency_dir.path().join("latency.hlog");
    // The run waits up to 1 s for the WAL to reuse a segment, and then adds rounds until it has filled a segment, up to
    // six times its one round. The load is far too small for either, so both waits hit their limit and leave a note.
    let run = Run {
        until_roll: true,
        settle_seconds: 1.0,
        seconds: 0.04,
        latency_log: Some(&latency_log),
        ..short_run(DeploymentSpec::Embedded(&config))
    };
    let pace = Pace::Open { per_second: 500.0, spacing: Spacing::Uniform, in_flight_max: 1000 };
    let report = measure(run, |run| Append { pace, ..CLOSED_LOOP }.run(run));
    assert!(
        report.rounds.len() == 6 && report.notes.iter().any(|note| note.contains("less than one segment")),
        "{report}"
    );
    assert!(report.notes.iter().any(|note| note.contains("before the WAL reused")), "{report}");
    // Each of the 6 rounds has about 20 due records: 500 per second for 0.04 s.
    assert!(report.due.unwrap() >= 6 * 19, "every record is counted, whether it was fast or slow: {report}");
    // The HdrHistogram log has at least one histogram line for each round.
    assert!(
        std::fs::read_to_string(&latency_log).unwrap().lines().filter(|line| line.contains("HIST")).count()
            >= 6
    );
}

#[test]
fn rounds_begin_after_wal_reuses_segments() {
    let (_dir, config) = small_config();
    // Large records with little retention make the WAL reuse a segment well within `settle_seconds`.
    let run = Run { settle_seconds: 120.0, ..short_run(DeploymentSpec::Embedded(&config)) };
    let report = measure(run, |run| {
        Append { payload_bytes: 64 << 10, retention_bytes: 1 << 20, ..CLOSED_LOOP }.run(run)
    });
    assert!(!report.notes.iter().any(|note| note.contains("before the WAL reused")), "{report}");
}

#[test]
fn baseline_produces_report() {
    let (_dir, config) = small_config();
    let path = AppendPath::Baseline { kind: Baseline::Blocking, depth: 1 };
    let report =
        measure(short_run(DeploymentSpec::Embedded(&config)), |run| Append { path, ..CLOSED_LOOP }.run(run));
    assert!(report.batches.unwrap() > 0 && report.name == "blocking");
}

#[test]
fn scan_counts_records_and_not_requests() {
    let (_dir, config) = small_config();
    let run = short_run(DeploymentSpec::Embedded(&config));
    let scan = Read { scan_bytes: Some(2 << 20), payload_bytes: 100 << 10, ..READ };
    let report = measure(run, |run| scan.run(run));
    assert_eq!(report.records % 10, 0, "a read of 1 MiB has ten records");
    let peak_records_per_s = report.timeline.iter().map(|point| point.records_per_s).fold(0.0, f64::max);
    assert!(
        peak_records_per_s > report.records_per_s / 2.0,
        "the timeline counts records, not read requests: {report:?}"
    );
}

#[test]
fn streamed_scan_counts_records_and_reports_throughput() {
    let (_dir, config) = small_config();
    // The range has only two chunks, so the readers restart often, and the rounds end in the middle of a scan.
    let scan = Read { scan_bytes: Some(2 << 20), payload_bytes: 100 << 10, stream: true, ..READ };
    let run = Run { rounds: 2, ..short_run(DeploymentSpec::Embedded(&config)) };
    let report = measure(run, |run| scan.run(run));
    assert_eq!(report.records % 10, 0, "a chunk of 1 MiB has ten records");
    assert_eq!(report.shape.parameters["mode"], "stream");
    for round in &report.rounds {
        let expected = round.records_per_s * 100.0 / 1024.0;
        assert!((round.metric("mib_per_s").unwrap() - expected).abs() < 0.1, "{report}");
    }
    assert!(report.to_string().contains("mib_per_s"), "{report}");
    assert!(tidelog_runner::page::Page::new("", &[report]).html().contains("payload MiB/s"));
}

#[test]
fn run_on_cluster_creates_and_deletes_own_log() {
    let (_dir, config) = small_config();
    let node = tidelog::open(config.with_network()).wait().unwrap();
    let log_names =
        || Vec::from_iter(node.cluster().list_logs().wait().unwrap().into_iter().map(|log| log.name));
    let log =
        BenchLog::connect(tidelog_net::ClientOptions::new(vec![node.ready().address.unwrap()])).unwrap();
    let run = short_run(DeploymentSpec::Cluster { log: &log, server_pids: &[], dir: None });
    // By default, each of the 8 writers has its own connection.
    for (connections, expected_connections) in [(None, 8), (Some(2), 2)] {
        let report = measure(run, |run| Append { connections, ..CLOSED_LOOP }.run(run));
        assert_eq!((report.shape.connections, report.shape.nodes), (Some(expected_connections), Some(1)));
    }
    // `level` is the consistency level of the reads.
    assert_eq!(measure(run, |run| READ.run(run)).shape.parameters["consistency"], "session");
    // The cluster has a single node, so it has no follower.
    assert!(matches!(Tail { follower: true, ..TAIL }.run(&run), Err(BenchError::Options(_))));
    assert!(measure(run, |run| TAIL.run(run)).metric_names().contains(&"cpu_us_per_delivery".to_owned()));
    assert!(log_names().iter().any(|name| name == log.name()));
    log.close().unwrap();
    assert!(CLOSED_LOOP.run(&run).is_err(), "a closed log is not created again");
    assert_eq!(log_names(), ["default"]);
    // The benchmark has written nothing to the cluster's own log.
    let default_partition = node.cluster().open_log("default").wait().unwrap().partition(0);
    assert_eq!(default_partition.describe().wait().unwrap().bounds.end.get(), 0);
    node.close().wait().unwrap();
}

#[test]
fn workers_share_partitions_and_load() {
    let (_dir, config) = small_config();
    let run = short_run(DeploymentSpec::Embedded(&config));
    for path in [AppendPath::Appends, AppendPath::Writer, AppendPath::Queue] {
        measure(run, |run| Append { path, partitions: 4, workers: 3, ..CLOSED_LOOP }.run(run));
        // Two exclusive writers of one partition would fence each other, so the workers must share the writer.
        measure(run, |run| Append { path, workers: 2, ..CLOSED_LOOP }.run(run));
    }
    // Uniform spacing makes the number of due records exact (3,000 per second for 100 ms), give or take one per worker
    // (a load-generating thread).
    let pace = Pace::Open { per_second: 3000.0, spacing: Spacing::Uniform, in_flight_max: 4096 };
    let report = Append { pace, partitions: 3, workers: 3, ..CLOSED_LOOP }.run(&run).unwrap();
    assert!(report.due.unwrap().abs_diff(300) <= 3 && report.busiest_worker_percent.is_some(), "{report}");
}

#[test]
fn scheduled_run_counts_every_record_per_second() {
    let (_dir, config) = small_config();
    let node = tidelog::open(config.with_network()).wait().unwrap();
    let log =
        BenchLog::connect(tidelog_net::ClientOptions::new(vec![node.ready().address.unwrap()])).unwrap();
    let scheduled_in = |delay| Run {
        seconds: 1.0,
        start_at: Some(tidelog_runner::clock::wall() + delay),
        ..short_run(DeploymentSpec::Cluster { log: &log, server_pids: &[], dir: None })
    };
    let append = Append { pace: Pace::open(500.0), partitions: 2, workers: 2, ..CLOSED_LOOP };
    // The start time must lie in the future.
    assert!(
        matches!(append.run(&scheduled_in(Duration::ZERO)), Err(BenchError::Options(reason)) if reason.contains("next hour"))
    );
    let report = append.run(&scheduled_in(Duration::from_secs(1))).unwrap();
    let counts_per_second = report.generator.as_ref().unwrap().seconds.iter().map(|second| second.counts);
    let counted_records: u64 =
        counts_per_second.map(|counts| counts.records + counts.late + counts.errors.total()).sum();
    assert!(
        counted_records > 0 && Some(counted_records) == report.due,
        "the per-second counts ({counted_records}) add up to the due records: {report}"
    );
    log.close().unwrap();
    node.close().wait().unwrap();
}

#[test]
fn invalid_options_are_rejected_before_creating_files() {
    let (dir, config) = small_config();
    let run = short_run(DeploymentSpec::Embedded(&config));
    let open_loop = Pace::open(1000.0);
    for (case, result) in [
        CLOSED_LOOP.run(&Run { seconds: 0.0, ..run }),
        CLOSED_LOOP.run(&Run { seconds: f64::NAN, ..run }),
        CLOSED_LOOP.run(&Run { warm_up_seconds: -1.0, ..run }),
        CLOSED_LOOP.run(&Run { rounds: 0, ..run }),
        Append { payload_bytes: 3, ..CLOSED_LOOP }.run(&run),
        Append { partitions: 0, ..CLOSED_LOOP }.run(&run),
        Append { retention_bytes: 0, ..CLOSED_LOOP }.run(&run),
        Append { pace: Pace::Closed { writers: 0 }, ..CLOSED_LOOP }.run(&run),
        Append { path: AppendPath::Threads, pace: open_loop, ..CLOSED_LOOP }.run(&run),
        Read { payload_bytes: 0, ..READ }.run(&run),
        Read { scan_bytes: Some(u64::MAX), ..READ }.run(&run),
        Read { stream: true, ..READ }.run(&run),
        Append { workers: 9, ..CLOSED_LOOP }.run(&run),
        Tail { tails: 0, ..TAIL }.run(&run),
        Tail { follower: true, ..TAIL }.run(&run),
        // This workload is invalid here because it needs node processes that the run starts.
        Failover { per_second: 1000.0, payload_bytes: 300, freeze_leader: false }.run(&run),
    ]
    .into_iter()
    .enumerate()
    {
        assert!(matches!(result, Err(BenchError::Options(_))), "case {case}: {result:?}");
    }
    // With 16-byte payloads, one terabyte of payload takes several terabytes in the WAL.
    let huge = Read { payload_bytes: 16, scan_bytes: Some(1 << 40), ..READ };
    assert!(matches!(huge.run(&run), Err(BenchError::Space { .. })));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}
