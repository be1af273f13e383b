//! A few short seeds. They break no invariant, and a seed gives the same run within a process and across processes.

use tidelog_simulator::{Outcome, SimOptions, Summary, run_campaign, run_seed};
use tidelog_types::Branch;

const SECONDS: u64 = 8;

fn options(seed: u64) -> SimOptions {
    SimOptions { seed, seconds: SECONDS, ..SimOptions::default() }
}

/// Runs the first seeds, which must all pass.
fn campaign(seeds: u64) -> Summary {
    let (mut broken, mut traces) = (Vec::new(), std::collections::BTreeSet::new());
    let summary = run_campaign(&options(0), 1..=seeds, 2, |report| {
        broken.extend(
            report.failure.clone().map(|f| format!("seed {}: {}: {}", report.seed, f.message, f.replay)),
        );
        traces.insert(report.trace_hash.clone());
        true
    });
    assert!(broken.is_empty(), "{broken:#?}");
    assert_eq!((summary.seeds, traces.len() as u64), (seeds, seeds), "each seed is another run");
    summary
}

#[test]
fn seeds_hold_every_invariant() {
    assert!(campaign(4).commits > 1_000);
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn twelve_seeds_reach_many_faults_and_rare_branches() {
    let summary = campaign(12);
    assert!(summary.commits > 5_000 && summary.recoveries > 20 && summary.elections > 12, "{summary:?}");
    assert!(summary.faults.values().filter(|count| **count > 0).count() > 15, "{:?}", summary.faults);
    for branch in [Branch::TaskGivenBack, Branch::LeaseEndsWithKeys, Branch::WatchAnswerFull] {
        assert!(summary.marks[branch.name()].seeds > 0, "{branch:?} is not among {:?}", summary.marks);
    }
}

#[test]
fn a_seed_is_the_same_run_again_and_in_another_process() {
    let here = run_seed(&options(2));
    assert_eq!(here, run_seed(&options(2)));
    // The shell of `.cargo/rustc` drops Cargo's variable for this program, because its name has a hyphen.
    let program = std::env::current_exe().expect("a path").with_file_name("../tidelog-simulator");
    let output = std::process::Command::new(program)
        .args(["--seed", "2", "--seconds", &SECONDS.to_string()])
        .output()
        .expect("the program starts");
    let there = String::from_utf8_lossy(&output.stdout);
    assert!(there.contains(&format!("trace {}", here.trace_hash)), "{there}");
}

#[test]
fn a_campaign_that_never_sees_a_fault_fails() {
    let report = run_seed(&SimOptions { seed: 1, seconds: 1, ..SimOptions::default() });
    assert_ne!(report.outcome, Outcome::Failed, "{:?}", report.failure);
    let never = "a fault that nothing draws";
    let mut summary = Summary::default();
    for _ in 0..Summary::FAULTS_EXPECTED_FROM {
        let mut report = report.clone();
        report.faults.values_mut().for_each(|count| *count += 1);
        report.faults.insert(never.into(), 0);
        report.faults.insert("misdirected write".into(), 0);
        report.marks = [("often".into(), 2), ("never".into(), 0)].into();
        summary.add(&report);
    }
    summary.close();
    assert_eq!(summary.faults_never_fired, [never]);
    assert!(!summary.passed());
    let often = summary.marks["often"];
    assert_eq!((often.seeds, often.times), (summary.seeds, 2 * summary.seeds));
    assert_eq!(summary.marks_never_reached, ["never"]);
}
