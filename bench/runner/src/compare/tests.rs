use super::noise::Noise;
use super::*;
use crate::report::DeviceSample;

/// Lets B, which has the given speed, take turns with A. The second round of each pair is 10 % faster.
fn turns(seed: u64, pairs: usize, speed: f64) -> Comparison {
    let (mut noise, mut coin, mut count) = (Noise::new(seed, 0.05), Random::new(!seed), 0);
    let mut round = |side: usize| {
        count += 1;
        Ok::<_, ()>(noise.run(1, [1.0, speed][side] * [1.1, 1.0][count % 2]))
    };
    let turns: Vec<_> = (0..pairs).map(|_| pair(&mut coin, &mut round).unwrap()).collect();
    Comparison::of_turns(&turns).unwrap()
}

/// Compares two runs of eight rounds. The machine's speed differs between them, with a standard deviation of 7 %.
fn runs(seed: u64, speed: f64, drift_percent: f64) -> Verdict {
    let mut noise = Noise::new(seed, 0.03);
    let a = noise.run(8, 1.0);
    let drift = (0.07 * noise.normal()).exp();
    Comparison::of_runs(&[a], &[noise.run(8, speed * drift)], drift_percent).unwrap().verdict
}

#[test]
fn equal_subjects_in_turns_differ_in_one_comparison_of_100() {
    let alarms = (0..500).filter(|seed| turns(*seed, 14, 1.0).verdict != Verdict::NoDifference).count();
    assert!(alarms <= 9, "{alarms} of 500");
}

#[test]
fn turns_find_a_slowdown_of_a_tenth_and_its_size() {
    let all: Vec<Comparison> = (0..20).map(|seed| turns(seed, 60, 0.9)).collect();
    let found = all.iter().filter(|one| one.verdict == Verdict::Worse).count();
    assert!(found >= 18, "{found} of 20");
    for rate in all.iter().map(|one| one.loads[0].figures[0].estimate.unwrap()) {
        assert!(rate.ratio_low < 0.9 && 0.9 < rate.ratio_high, "{rate:?}");
    }
}

#[test]
fn a_difference_of_the_stated_resolution_is_found_in_about_four_cases_of_five() {
    let rate = |seed, speed| turns(seed, 24, speed).loads.remove(0).figures.remove(0);
    let stated: Vec<f64> = (0..30).map(|seed| rate(seed, 1.0).estimate.unwrap().resolution_percent).collect();
    let speed = 1.0 + Spread::of(&stated).unwrap().median / 100.0;
    let found = (100..200).filter(|seed| rate(*seed, speed).verdict == Verdict::Better).count();
    assert!((60..=92).contains(&found), "{found} of 100 at {speed}");
}

#[test]
fn drift_between_runs_is_no_difference_but_a_large_change_is() {
    let alarms = |drift| (0..300).filter(|seed| runs(*seed, 1.0, drift) != Verdict::NoDifference).count();
    assert!(alarms(15.0) <= 3 && alarms(0.0) > 15, "{} and {} of 300", alarms(15.0), alarms(0.0));
    let found = (0..100).filter(|seed| runs(*seed, 0.5, 15.0) == Verdict::Worse).count();
    assert!(found >= 50, "{found} of 100");
}

#[test]
fn a_change_of_the_raw_device_counts_as_drift_only_on_the_same_host() {
    let run = |speed: f64| {
        let mut report = Noise::new(1, 0.01).run(5, speed);
        let device = DeviceSample { syncs_per_s: 1000.0 * speed, ..DeviceSample::default() };
        report.rounds.iter_mut().for_each(|round| round.device = Some(device));
        [report]
    };
    let (a, mut b) = (run(1.0), run(4.0));
    let same = Comparison::of_runs(&a, &b, 15.0).unwrap();
    assert_eq!((same.verdict, same.loads[0].drift_percent), (Verdict::NoDifference, 300.0));
    b[0].host.cores += 1;
    assert_eq!(Comparison::of_runs(&a, &b, 15.0).unwrap().verdict, Verdict::Better);
}

#[test]
fn reports_are_paired_by_load_and_then_by_name() {
    let run = |name: &str, writers| Report {
        name: name.into(),
        shape: Shape { writers: Some(writers), ..Shape::default() },
        ..Noise::new(1, 0.01).run(1, 1.0)
    };
    let (a, b) = ([run("x", 1), run("y", 1), run("x", 2), run("x", 3)], [run("z", 2), run("y", 1)]);
    let both = Comparison::of_runs(&a, &b, 15.0).unwrap();
    let names: Vec<String> = both.loads.iter().map(|load| load.names.join(" ")).collect();
    assert_eq!(names, ["y y", "x z"]);
    assert_eq!(both.notes, ["2 of the 4 reports of A have no partner"]);
    assert_eq!(both.verdict, Verdict::TooFewRounds);
    let other = Report { workload: Workload::Read, ..run("x", 1) };
    let said = Comparison::of_runs(&a, &[other], 15.0).unwrap_err().to_string();
    assert!(said.contains("append (1 in flight") && said.contains("read (1 in flight"), "{said}");
}

#[test]
fn rounds_that_stall_count_against_their_side() {
    let mut noise = Noise::new(1, 0.01);
    let turns: Vec<_> = (0..PAIRS_MIN).map(|_| [noise.run(1, 1.0), noise.run(1, 0.0)]).collect();
    assert_eq!(Row::of_turns("records_per_s", &turns, FALSE_ALARMS / 5.0).verdict, Verdict::Worse);
}

#[test]
fn figures_that_disagree_are_mixed() {
    let row = |verdict| Row { figure: String::new(), a: 1.0, b: 1.0, estimate: None, verdict };
    let all = |verdicts: [Verdict; 3]| Verdict::of_all(&verdicts.map(row));
    use Verdict::*;
    assert_eq!(all([Better, NoDifference, Worse]), Mixed);
    assert_eq!(all([NoDifference, Worse, TooFewRounds]), Worse);
    assert_eq!(all([TooFewRounds, NoDifference, TooFewRounds]), NoDifference);
}
