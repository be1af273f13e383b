use super::*;
use crate::compare::noise::NoisyHost;
use crate::progress::NoProgress;

/// Models the factors by which a configuration improves the rate, the median latency and the 99th percentile.
type Model = fn(&Config, &Load) -> Result<[f64; 3], BenchError>;

/// A simulated harness whose device writes 500 MB/s with the default configuration.
struct FakeHarness {
    model: Model,
    host: NoisyHost,
    now: Duration,
}

impl Harness for FakeHarness {
    fn run_round(&mut self, config: &Config, load: &Load) -> Result<Report, BenchError> {
        // The 200 ms stand for opening and closing the node.
        self.now += load.warm_up + load.window + Duration::from_millis(200);
        let [rate, p50, p99] = (self.model)(config, load)?;
        let rate = if is_closed(load) { 5e5 * rate } else { 5000.0 };
        let round = self.host.round(rate, 100.0 / p50, 300.0 / p99);
        Ok(Report { records_per_s: rate, rounds: vec![round], ..Report::default() })
    }

    fn elapsed(&self) -> Duration {
        self.now
    }
}

fn is_closed(load: &Load) -> bool {
    matches!(load.pace, crate::Pace::Closed { .. })
}

fn factor_if(applies: bool, value: f64) -> f64 {
    if applies { value } else { 1.0 }
}

fn options(goal: Goal) -> TuneOptions {
    TuneOptions { goal, seconds: 180, payload_bytes: 1000, offered_per_s: 5000, writers: 256 }
}

/// Runs a search over the candidates whose first key starts with one of `keys`. `sigma` is the simulated host's
/// relative noise.
fn search(goal: Goal, keys: &[&str], seed: u64, sigma: f64, model: Model) -> Result<TuneResult, BenchError> {
    let mut harness = FakeHarness { model, host: NoisyHost::new(seed, sigma), now: Duration::ZERO };
    let mut candidates = candidate::all();
    candidates.retain(|candidate| keys.iter().any(|key| candidate.values[0].0.starts_with(key)));
    Search::new(RoundRunner::new(&mut harness, options(goal), !seed), &Config::single("data"), &NoProgress)
        .run(candidates)
}

fn outcome_of<'a>(tune_result: &'a TuneResult, key: &str, value: &str) -> &'a RaceOutcome {
    &tune_result.attempts.iter().find(|attempt| attempt.values.get(key) == Some(&value)).unwrap().outcome
}

/// Two batches in flight raise the rate and the latency. Spinning lowers the latency.
fn trade_off(config: &Config, _: &Load) -> Result<[f64; 3], BenchError> {
    let (two_in_flight, spins) = (config.wal.in_flight == 2, config.io.spin > Duration::from_micros(100));
    let latency = factor_if(two_in_flight, 0.7) * factor_if(spins, 1.4);
    Ok([factor_if(two_in_flight, 1.4), latency, latency])
}

#[test]
fn each_goal_finds_its_values_within_budget() {
    let expected = [
        (Goal::Throughput, ("wal.in_flight", "2")),
        (Goal::Latency, ("io.spin", "500us")),
        (Goal::Balanced, ("io.spin", "500us")),
    ];
    for (goal, value) in expected {
        let tune_result = search(goal, &["wal", "io"], 1, 0.01, trade_off).unwrap();
        assert_eq!(tune_result.values, [value].into(), "{tune_result}");
        assert!(tune_result.elapsed_s <= 180, "{tune_result}");
    }
}

#[test]
fn profile_loads_and_includes_measurements() {
    let tune_result = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, trade_off).unwrap();
    let (dir, text) = (tempfile::tempdir().unwrap(), tune_result.profile().unwrap());
    let path = dir.path().join("tuned.toml");
    std::fs::write(&path, &text).unwrap();
    let mut config = Config::single("data");
    config.apply_profile(path.to_str().unwrap()).unwrap();
    assert_eq!(config.changed_tunables(), [("wal.in_flight", "2".to_owned())]);
    assert!(text.contains(&format!("{}\nin_flight = 2", tune_result.attempts[0].metrics[0])), "{text}");
    assert!(text.starts_with(&format!("# {PROFILE_HEADER}")) && text.contains("before"), "{text}");
}

/// No candidate has any effect, but the host is so noisy that some of them win their race by chance.
#[test]
fn chance_winners_fail_confirmation() {
    let search_without_effect =
        |seed| search(Goal::Throughput, &["wal.in", "wal.sync", "io.spin"], seed, 0.15, |_, _| Ok([1.0; 3]));
    let results: Vec<TuneResult> = (0..30).map(|seed| search_without_effect(seed).unwrap()).collect();
    let with_winners =
        results.iter().filter(|tune_result| tune_result.conclusion != Conclusion::NoWinner).count();
    let confirmed = results.iter().filter(|tune_result| !tune_result.values.is_empty()).count();
    assert!(
        with_winners >= 5 && confirmed <= 1,
        "{with_winners} searches had winners, {confirmed} kept them"
    );
    let within_noise =
        results.iter().find(|tune_result| tune_result.conclusion == Conclusion::WithinNoise).unwrap();
    assert!(within_noise.to_string().contains("within the noise"));
}

#[test]
fn real_gain_is_found_despite_noise() {
    let finds_gain = |seed: &u64| {
        let tune_result = search(Goal::Throughput, &["wal.in_flight"], *seed, 0.1, trade_off).unwrap();
        tune_result.values.get("wal.in_flight") == Some(&"2")
    };
    let count = (0..20).filter(finds_gain).count();
    assert!(count >= 17, "{count} of 20");
}

#[test]
fn worse_tail_latency_disqualifies_better_median() {
    let model: Model = |config, _| Ok(if config.wal.in_flight > 1 { [1.0, 1.3, 0.5] } else { [1.0; 3] });
    let tune_result = search(Goal::Latency, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert!(
        tune_result.values.is_empty()
            && *outcome_of(&tune_result, "wal.in_flight", "2") == RaceOutcome::Worse,
        "{tune_result}"
    );
}

/// In this model, more or larger prepared segments double the speed, but only until they are used up, whereas 16 MiB
/// segments give a lasting gain. The search must find only the lasting gain. The latency load writes too slowly to use
/// up the segments, so its candidates are not tried.
#[test]
fn segments_prepared_at_startup_give_no_advantage() {
    let model: Model = |config, load| {
        let bytes_per_s = if is_closed(load) { 5e8 } else { 5e6 };
        let prepared_bytes = (config.wal.spare_segments as u64 + 1) * config.wal.segment_size;
        let has_prepared_segments_left =
            bytes_per_s * load.warm_up.as_secs_f64() < 0.99 * prepared_bytes as f64;
        // More prepared segments hide the cost of segment rolls for longer.
        let apparent_gain = factor_if(
            has_prepared_segments_left && (config.wal.spare_segments > 2 || prepared_bytes > 192 << 20),
            2.0,
        );
        Ok([
            apparent_gain
                * factor_if(config.wal.segment_size == 16 << 20 && !has_prepared_segments_left, 1.5),
            apparent_gain,
            apparent_gain,
        ])
    };
    let keys = ["wal.segment_size", "wal.spare_segments"];
    let tune_result = search(Goal::Throughput, &keys, 1, 0.01, model).unwrap();
    assert_eq!(tune_result.values, [("wal.segment_size", "16MiB")].into(), "{tune_result}");
    assert_eq!(*outcome_of(&tune_result, "wal.spare_segments", "4"), RaceOutcome::NoGain);
    let tune_result = search(Goal::Latency, &keys, 1, 0.01, model).unwrap();
    assert!(
        tune_result.attempts.iter().all(|attempt| attempt.outcome == RaceOutcome::RoundsTooShort),
        "{tune_result}"
    );
}

/// The candidate is faster in the short rounds of its race, but slower in the longer rounds of the confirmation.
#[test]
fn winner_of_short_rounds_only_fails_confirmation() {
    let model: Model = |config, load| {
        let is_short_round = load.warm_up < Duration::from_millis(200);
        Ok([factor_if(config.wal.in_flight == 2, if is_short_round { 1.5 } else { 0.7 }); 3])
    };
    let tune_result = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert!(tune_result.conclusion == Conclusion::Loss && tune_result.values.is_empty(), "{tune_result}");
}

#[test]
fn failing_candidate_is_skipped_but_failing_base_is_fatal() {
    let model: Model = |config, _| match config.wal.in_flight {
        2 => Err(BenchError::Target("no".into())),
        count => Ok([count as f64; 3]),
    };
    let tune_result = search(Goal::Throughput, &["wal.in_flight"], 1, 0.01, model).unwrap();
    assert_eq!(*outcome_of(&tune_result, "wal.in_flight", "2"), RaceOutcome::Failed("no".into()));
    assert_eq!(tune_result.values, [("wal.in_flight", "4")].into());
    assert!(
        search(Goal::Throughput, &["wal"], 1, 0.01, |_, _| Err(BenchError::Target("no".into()))).is_err()
    );
}

#[test]
fn every_candidate_is_valid_and_reads_back() {
    let base = Config::single("data");
    for candidate in candidate::all() {
        assert!(candidate.is_applied_in(&candidate.apply_to(&base).unwrap()), "{candidate:?}");
        let values = Vec::from_iter(candidate.values.iter().map(|(key, value)| (*key, *value, "")));
        tidelog::config::profile_text("", &values).unwrap();
    }
}

#[test]
fn shard_candidates_need_enough_partitions_and_cores() {
    let shard_candidates = |partitions, cores| {
        let mut base = Config::single("data");
        base.cluster.partitions = partitions;
        let candidates = candidate::for_host(&base, cores);
        candidates.iter().filter(|candidate| candidate.values[0].0 == "node.shards").count()
    };
    assert_eq!([shard_candidates(1, 16), shard_candidates(8, 2), shard_candidates(4, 16)], [0, 0, 2]);
}
