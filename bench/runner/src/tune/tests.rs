use super::*;
use crate::compare::noise::Noise;
use crate::progress::Silent;

/// The factors by which a configuration improves the rate, the median latency and the 99th percentile.
type Model = fn(&Config, &Load) -> Result<[f64; 3], BenchError>;

/// A device that writes 500 MB/s with the defaults.
struct Synthetic {
    model: Model,
    noise: Noise,
    now: Duration,
}

impl Rig for Synthetic {
    fn round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        self.now += load.warm + load.measure + Duration::from_millis(200);
        let [rate, p50, p99] = (self.model)(config, load)?;
        let rate = if is_closed(load) { 5e5 * rate } else { 5000.0 };
        let round = self.noise.round(rate, 100.0 / p50, 300.0 / p99);
        Ok(Report { records_per_s: rate, rounds: vec![round], ..Report::default() })
    }

    fn elapsed(&self) -> Duration {
        self.now
    }
}

fn is_closed(load: &Load) -> bool {
    matches!(load.pace, crate::Pace::Closed { .. })
}

fn factor(applies: bool, factor: f64) -> f64 {
    if applies { factor } else { 1.0 }
}

fn options(goal: Goal) -> TuneOptions {
    TuneOptions { goal, seconds: 180, payload_bytes: 1000, offered_per_s: 5000, writers: 256 }
}

/// Searches among the candidates that begin with one of `keys`.
fn search(goal: Goal, keys: &[&str], seed: u64, sigma: f64, model: Model) -> Result<TuneResult, BenchError> {
    let mut device = Synthetic { model, noise: Noise::new(seed, sigma), now: Duration::ZERO };
    let mut candidates = candidate::all();
    candidates.retain(|candidate| keys.iter().any(|key| candidate.values[0].0.starts_with(key)));
    Search::new(Arena::new(&mut device, options(goal), !seed), &Config::single("data"), &Silent)
        .run(candidates)
}

fn fate<'a>(tuned: &'a TuneResult, key: &str, value: &str) -> &'a RaceOutcome {
    &tuned.attempts.iter().find(|attempt| attempt.values.get(key) == Some(&value)).unwrap().fate
}

/// Two batches in flight raise the rate and the latency. Spinning lowers the latency.
fn trade_off(config: &Config, _: &Load) -> Result<[f64; 3], BenchError> {
    let (two, spins) = (config.wal.in_flight == 2, config.io.spin > Duration::from_micros(100));
    let latency = factor(two, 0.7) * factor(spins, 1.4);
    Ok([factor(two, 1.4), latency, latency])
}

#[test]
fn each_goal_gets_its_own_values_within_the_time() {
    let expected = [
        (Goal::Throughput, ("wal.in_flight", "2")),
        (Goal::Latency, ("io.spin", "500us")),
        (Goal::Balanced, ("io.spin", "500us")),
    ];
    for (goal, value) in expected {
        let tuned = search(goal, &["wal", "io"], 1, 0.01, trade_off).unwrap();
        assert_eq!(tuned.values, [value].into(), "{tuned}");
        assert!(tuned.elapsed_s <= 180, "{tuned}");
    }
}

#[test]
fn the_profile_loads_and_has_the_measurements() {
    let tuned = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, trade_off).unwrap();
    let (dir, text) = (tempfile::tempdir().unwrap(), tuned.profile().unwrap());
    let path = dir.path().join("tuned.toml");
    std::fs::write(&path, &text).unwrap();
    let mut config = Config::single("data");
    config.apply_profile(path.to_str().unwrap()).unwrap();
    assert_eq!(config.changed(), [("wal.in_flight", "2".to_owned())]);
    assert!(text.contains(&format!("{}\nin_flight = 2", tuned.attempts[0].figures[0])), "{text}");
    assert!(text.starts_with(&format!("# {PROFILE_HEAD}")) && text.contains("before"), "{text}");
}

#[test]
fn lucky_winners_fail_the_confirmation() {
    let same =
        |seed| search(Goal::Throughput, &["wal.in", "wal.sync", "io.spin"], seed, 0.15, |_, _| Ok([1.0; 3]));
    let all: Vec<TuneResult> = (0..30).map(|seed| same(seed).unwrap()).collect();
    let lucky = all.iter().filter(|tuned| tuned.conclusion != Conclusion::NoWinner).count();
    let kept = all.iter().filter(|tuned| !tuned.values.is_empty()).count();
    assert!(lucky >= 5 && kept <= 1, "{lucky} searches had winners, {kept} kept them");
    let within = all.iter().find(|tuned| tuned.conclusion == Conclusion::WithinNoise).unwrap();
    assert!(within.to_string().contains("within the noise"));
}

#[test]
fn a_real_gain_is_found_in_noise() {
    let found = |seed: &u64| {
        let tuned = search(Goal::Throughput, &["wal.in_flight"], *seed, 0.1, trade_off).unwrap();
        tuned.values.get("wal.in_flight") == Some(&"2")
    };
    let count = (0..20).filter(found).count();
    assert!(count >= 17, "{count} of 20");
}

#[test]
fn a_better_median_does_not_excuse_a_worse_tail() {
    let model: Model = |config, _| Ok(if config.wal.in_flight > 1 { [1.0, 1.3, 0.5] } else { [1.0; 3] });
    let tuned = search(Goal::Latency, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert!(tuned.values.is_empty() && *fate(&tuned, "wal.in_flight", "2") == RaceOutcome::Worse, "{tuned}");
}

#[test]
fn segments_that_were_ready_at_the_start_win_nothing() {
    let model: Model = |config, load| {
        let rate = if is_closed(load) { 5e8 } else { 5e6 };
        let ready = (config.wal.spare_segments as u64 + 1) * config.wal.segment_size;
        let head_start = rate * load.warm.as_secs_f64() < 0.99 * ready as f64;
        // More ready segments hide the cost of rolls for longer.
        let hidden = factor(head_start && (config.wal.spare_segments > 2 || ready > 192 << 20), 2.0);
        Ok([hidden * factor(config.wal.segment_size == 16 << 20 && !head_start, 1.5), hidden, hidden])
    };
    let keys = ["wal.segment_size", "wal.spare_segments"];
    let tuned = search(Goal::Throughput, &keys, 1, 0.01, model).unwrap();
    assert_eq!(tuned.values, [("wal.segment_size", "16MiB")].into(), "{tuned}");
    assert_eq!(*fate(&tuned, "wal.spare_segments", "4"), RaceOutcome::NoGain);
    let tuned = search(Goal::Latency, &keys, 1, 0.01, model).unwrap();
    assert!(tuned.attempts.iter().all(|attempt| attempt.fate == RaceOutcome::RoundsTooShort), "{tuned}");
}

#[test]
fn a_value_that_wins_only_short_rounds_fails_the_confirmation() {
    let model: Model = |config, load| {
        let short = load.warm < Duration::from_millis(200);
        Ok([factor(config.wal.in_flight == 2, if short { 1.5 } else { 0.7 }); 3])
    };
    let tuned = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert!(tuned.conclusion == Conclusion::Loss && tuned.values.is_empty(), "{tuned}");
}

#[test]
fn a_candidate_that_fails_is_left_out_but_the_start_must_run() {
    let model: Model = |config, _| match config.wal.in_flight {
        2 => Err(BenchError::Target("no".into())),
        count => Ok([count as f64; 3]),
    };
    let tuned = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert_eq!(*fate(&tuned, "wal.in_flight", "2"), RaceOutcome::Failed("no".into()));
    assert_eq!(tuned.values, [("wal.in_flight", "4")].into());
    assert!(
        search(Goal::Throughput, &["wal"], 1, 0.01, |_, _| Err(BenchError::Target("no".into()))).is_err()
    );
}

#[test]
fn every_candidate_is_valid_and_reads_back() {
    let base = Config::single("data");
    for candidate in candidate::all() {
        assert!(candidate.is_in(&candidate.on(&base).unwrap()), "{candidate:?}");
        let values = Vec::from_iter(candidate.values.iter().map(|(key, value)| (*key, *value, "")));
        tidelog::config::profile_text("", &values).unwrap();
    }
}

#[test]
fn shards_are_tried_only_with_partitions_and_cores_for_them() {
    let tried = |partitions, cores| {
        let mut base = Config::single("data");
        base.cluster.partitions = partitions;
        let all = candidate::for_host(&base, cores);
        all.iter().filter(|candidate| candidate.values[0].0 == "node.shards").count()
    };
    assert_eq!([tried(1, 16), tried(8, 2), tried(4, 16)], [0, 0, 2]);
}
