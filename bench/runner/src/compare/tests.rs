use super::noise::NoisyHost;
use super::*;
use crate::report::DeviceSample;

/// Compares A with a B of the given relative `speed` in interleaved rounds. The second round of each pair is 10 %
/// faster.
fn compare_interleaved(seed: u64, pairs: usize, speed: f64) -> Comparison {
    let mut host = NoisyHost::new(seed, 0.05);
    let mut random = Random::new(!seed);
    let mut rounds_run = 0;
    let mut round = |side: usize| {
        rounds_run += 1;
        Ok::<_, ()>(host.run(1, [1.0, speed][side] * [1.1, 1.0][rounds_run % 2]))
    };
    let reports: Vec<_> = (0..pairs).map(|_| run_pair(&mut random, &mut round).unwrap()).collect();
    Comparison::from_pairs(&reports).unwrap()
}

/// Compares two runs of eight rounds. The host's speed differs between them, with a standard deviation of 7 %.
fn compare_runs(seed: u64, speed: f64, drift_percent: f64) -> ComparisonOutcome {
    let mut host = NoisyHost::new(seed, 0.03);
    let a = host.run(8, 1.0);
    let drift = (0.07 * host.normal()).exp();
    Comparison::from_runs(&[a], &[host.run(8, speed * drift)], drift_percent).unwrap().outcome
}

#[test]
fn interleaved_false_positive_rate_is_about_one_percent() {
    let false_positives = (0..500)
        .filter(|seed| compare_interleaved(*seed, 14, 1.0).outcome != ComparisonOutcome::NoDifference)
        .count();
    assert!(false_positives <= 9, "{false_positives} of 500");
}

#[test]
fn interleaving_detects_and_quantifies_ten_percent_slowdown() {
    let comparisons: Vec<Comparison> = (0..20).map(|seed| compare_interleaved(seed, 60, 0.9)).collect();
    let detected =
        comparisons.iter().filter(|comparison| comparison.outcome == ComparisonOutcome::Worse).count();
    assert!(detected >= 18, "{detected} of 20");
    for rate_estimate in comparisons.iter().map(|comparison| comparison.loads[0].metrics[0].estimate.unwrap())
    {
        assert!(rate_estimate.ratio_low < 0.9 && 0.9 < rate_estimate.ratio_high, "{rate_estimate:?}");
    }
}

/// The resolution is the difference that a comparison claims to detect in about 80 % of cases. This test takes it from
/// comparisons of equal systems, and then makes B faster by exactly that much.
#[test]
fn difference_at_reported_resolution_is_usually_detected() {
    let rate_row = |seed, speed| compare_interleaved(seed, 24, speed).loads.remove(0).metrics.remove(0);
    let resolutions: Vec<f64> =
        (0..30).map(|seed| rate_row(seed, 1.0).estimate.unwrap().resolution_percent).collect();
    let speed = 1.0 + Spread::of(&resolutions).unwrap().median / 100.0;
    let detected =
        (100..200).filter(|seed| rate_row(*seed, speed).outcome == ComparisonOutcome::Better).count();
    assert!((60..=92).contains(&detected), "{detected} of 100 at {speed}");
}

#[test]
fn separate_runs_tolerate_drift_but_detect_large_change() {
    let false_positives = |drift_percent| {
        (0..300)
            .filter(|seed| compare_runs(*seed, 1.0, drift_percent) != ComparisonOutcome::NoDifference)
            .count()
    };
    assert!(
        false_positives(15.0) <= 3 && false_positives(0.0) > 15,
        "{} and {} of 300",
        false_positives(15.0),
        false_positives(0.0)
    );
    let detected = (0..100).filter(|seed| compare_runs(*seed, 0.5, 15.0) == ComparisonOutcome::Worse).count();
    assert!(detected >= 50, "{detected} of 100");
}

/// B is four times as fast, but so is its raw device. On the same host that is a drift of 300 %, whereas on another
/// host the faster device is part of the change.
#[test]
fn device_speed_change_counts_as_drift_only_on_same_host() {
    let run = |speed: f64| {
        let mut report = NoisyHost::new(1, 0.01).run(5, speed);
        let device = DeviceSample { syncs_per_s: 1000.0 * speed, ..DeviceSample::default() };
        report.rounds.iter_mut().for_each(|round| round.device = Some(device));
        [report]
    };
    let a = run(1.0);
    let mut b = run(4.0);
    let same_host = Comparison::from_runs(&a, &b, 15.0).unwrap();
    assert_eq!(
        (same_host.outcome, same_host.loads[0].drift_percent),
        (ComparisonOutcome::NoDifference, 300.0)
    );
    b[0].host.cores += 1;
    assert_eq!(Comparison::from_runs(&a, &b, 15.0).unwrap().outcome, ComparisonOutcome::Better);
}

#[test]
fn reports_are_paired_by_load_and_then_by_name() {
    let run = |name: &str, writers| Report {
        name: name.into(),
        shape: Shape { writers: Some(writers), ..Shape::default() },
        ..NoisyHost::new(1, 0.01).run(1, 1.0)
    };
    let a = [run("x", 1), run("y", 1), run("x", 2), run("x", 3)];
    let b = [run("z", 2), run("y", 1)];
    let comparison = Comparison::from_runs(&a, &b, 15.0).unwrap();
    let names: Vec<String> = comparison.loads.iter().map(|load| load.names.join(" ")).collect();
    assert_eq!(names, ["y y", "x z"]);
    assert_eq!(
        comparison.notes,
        ["2 of the 4 reports of A were skipped: the other file has no matching report"]
    );
    assert_eq!(comparison.outcome, ComparisonOutcome::TooFewRounds);
    let other = Report { workload: Workload::Read, ..run("x", 1) };
    let message = Comparison::from_runs(&a, &[other], 15.0).unwrap_err().to_string();
    assert!(message.contains("append (1 in flight") && message.contains("read (1 in flight"), "{message}");
}

#[test]
fn stalled_rounds_count_against_their_side() {
    let mut host = NoisyHost::new(1, 0.01);
    // B has a speed of zero, so it completes no record in any round.
    let pairs: Vec<_> = (0..PAIRS_MIN).map(|_| [host.run(1, 1.0), host.run(1, 0.0)]).collect();
    assert_eq!(
        ComparisonRow::from_pairs("records_per_s", &pairs, FALSE_POSITIVE_RATE / 5.0).outcome,
        ComparisonOutcome::Worse
    );
}

#[test]
fn conflicting_metrics_give_mixed_outcome() {
    let row = |outcome| ComparisonRow { metric: String::new(), a: 1.0, b: 1.0, estimate: None, outcome };
    let combine = |outcomes: [ComparisonOutcome; 3]| ComparisonOutcome::combine(&outcomes.map(row));
    use ComparisonOutcome::*;
    assert_eq!(combine([Better, NoDifference, Worse]), Mixed);
    assert_eq!(combine([NoDifference, Worse, TooFewRounds]), Worse);
    assert_eq!(combine([TooFewRounds, NoDifference, TooFewRounds]), NoDifference);
}
