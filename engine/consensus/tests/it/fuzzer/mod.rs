//! The protocol fuzzer: random transcripts for the simulated cluster of [`crate::world`].
//!
//! A seed draws a cluster of one to seven voters, a subset of the kinds of [events], and a sequence of such events. The
//! world checks its invariants after every event. At the end the faults stop, and the partition must recover. The
//! checks are general properties, and know nothing of particular bugs. A third of the seeds also send [requests] of the
//! partition layer, with valid and invalid arguments.
//!
//! A failure is shrunk, and printed as a transcript that can be committed to `tests/testdata` as it is. The environment
//! variable `TIDELOG_FUZZ_SEEDS` selects other seeds, as in `0..5000000`.

mod events;
mod requests;

use crate::transcripts::Interpreter;
use events::{Event, Scenario};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

/// A campaign stops once this many seeds have failed.
const FAILURES_MAX: usize = 200;

thread_local! {
    /// Whether a panic on this thread is an expected way for a transcript to fail, and so is not printed.
    static CATCHES_PANICS: Cell<bool> = const { Cell::new(false) };
    /// The source location of the last such panic. It tells the fuzzer's checks from assertions of production code.
    static PANIC_LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs `play`, and returns the message of its error or its panic.
fn failure_of(play: impl FnOnce() -> Result<(), String>) -> Option<String> {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let print_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if CATCHES_PANICS.get() {
                PANIC_LOCATION.set(panic.location().map(ToString::to_string).unwrap_or_default());
            } else {
                print_panic(panic)
            }
        }));
    });
    CATCHES_PANICS.set(true);
    let result = catch_unwind(AssertUnwindSafe(play));
    CATCHES_PANICS.set(false);
    match result {
        Ok(result) => result.err(),
        Err(panic) => {
            let message = panic.downcast_ref::<String>().cloned();
            let message = message.or(panic.downcast_ref::<&str>().map(|message| (*message).to_owned()))?;
            Some(format!("{message}\nIt panicked at {}", PANIC_LOCATION.take()))
        }
    }
}

/// Returns the beginning of a failure's message without its numbers, which is the same for failures of one kind.
fn signature(failure: &str) -> String {
    failure.chars().take_while(|c| !matches!(c, '\n' | '{' | '(')).filter(|c| !c.is_ascii_digit()).collect()
}

/// Plays the events of a scenario. Returns the lines that applied, and the failure if there was one.
fn play_events(scenario: &Scenario, events: &[Event]) -> (Vec<String>, Option<String>) {
    let mut scenario = scenario.clone();
    let mut lines = vec![scenario.setup.clone()];
    let failure = failure_of(|| {
        let mut interpreter = Interpreter::new();
        interpreter.play(&scenario.setup)?;
        for event in events {
            for line in scenario.lines(&interpreter.world, *event) {
                lines.push(line);
                // A line that does not apply returns an error, and changes nothing.
                if interpreter.play(&lines[lines.len() - 1]).is_err() {
                    lines.pop();
                }
            }
        }
        interpreter.play(&scenario.expectation)
    });
    lines.push(scenario.expectation);
    (lines, failure)
}

/// Plays a transcript. Returns its failure, if any, followed by the state of the nodes at that moment.
fn play_lines(lines: &[String]) -> Option<String> {
    let mut interpreter = Interpreter::new();
    let failure = failure_of(|| lines.iter().try_for_each(|line| interpreter.play(line)))?;
    Some(format!("{failure}\n{}", interpreter.world.show_nodes()))
}

/// Removes as many items as it can while `still_fails` holds (Zeller's delta debugging).
fn shrink<T: Clone>(mut items: Vec<T>, still_fails: impl Fn(&[T]) -> bool) -> Vec<T> {
    for chunk in [32, 16, 8, 4, 2, 1, 1, 1] {
        let mut at = 0;
        while at < items.len() {
            let shorter = [&items[..at], &items[items.len().min(at + chunk)..]].concat();
            if still_fails(&shorter) { items = shorter } else { at += chunk }
        }
    }
    items
}

/// Returns a short transcript that fails like the seed.
fn shrunk_transcript(seed: u64, failure: &str) -> String {
    let is_same = |other: Option<String>| other.is_some_and(|other| signature(&other) == signature(failure));
    let (scenario, events) = events::draw(seed);
    let events = shrink(events, |events| is_same(play_events(&scenario, events).1));
    let (lines, _) = play_events(&scenario, &events);
    let [setup, middle @ .., expectation] = &lines[..] else {
        unreachable!("the first and last lines always exist")
    };
    let complete =
        |middle: &[String]| [std::slice::from_ref(setup), middle, std::slice::from_ref(expectation)].concat();
    let lines = complete(&shrink(middle.to_vec(), |middle| is_same(play_lines(&complete(middle)))));
    let failure = play_lines(&lines).expect("a transcript fails like the events that it came from");
    format!("# Fuzzer seed {seed}: {}\n{}\n", failure.replace('\n', "\n# "), lines.join("\n"))
}

/// Runs the seeds, unless the environment selects others. Panics with one transcript for each kind of failure.
fn fuzz(default_seeds: Range<u64>) {
    let seeds = std::env::var("TIDELOG_FUZZ_SEEDS").map_or(default_seeds, |range| {
        let bounds =
            range.split_once("..").and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
        bounds.expect("TIDELOG_FUZZ_SEEDS is a range such as 0..1000")
    });
    let failures = seeds.clone().filter_map(|seed| {
        let (scenario, events) = events::draw(seed);
        Some((seed, play_events(&scenario, &events).1?))
    });
    let mut kinds = BTreeMap::<String, Vec<(u64, String)>>::new();
    for (seed, failure) in failures.take(FAILURES_MAX) {
        kinds.entry(signature(&failure)).or_default().push((seed, failure));
    }
    let reports = Vec::from_iter(kinds.values().map(|failures| {
        let failed_seeds = Vec::from_iter(failures.iter().map(|(seed, _)| seed).take(10));
        let transcript = shrunk_transcript(failures[0].0, &failures[0].1);
        format!("{} seeds fail in this way, such as {failed_seeds:?}:\n{transcript}", failures.len())
    }));
    assert!(reports.is_empty(), "\n{}", reports.join("\n"));
    println!("the fuzzer seeds {seeds:?} have passed");
}

#[test]
fn first_seeds_pass() {
    fuzz(0..3_000);
}

#[test]
#[ignore = "takes half a minute; `cargo xtask sim` runs it"]
fn protocol_fuzzer_finds_no_violation() {
    fuzz(3_000..50_000);
}

/// These seeds are a test of their own, so that they run beside those of the previous test.
#[test]
#[ignore = "takes half a minute; `cargo xtask sim` runs it"]
fn further_seeds_pass() {
    fuzz(50_000..120_000);
}

#[test]
fn shrinker_keeps_only_the_items_that_cause_the_failure() {
    let fails = |items: &[u32]| items.contains(&7) && items.contains(&70);
    assert_eq!(shrink((0..100).collect(), fails), [7, 70]);
}

#[test]
fn lines_of_a_seed_replay_without_errors() {
    for seed in 0..50 {
        let (scenario, events) = events::draw(seed);
        let (lines, failure) = play_events(&scenario, &events);
        assert_eq!((failure, play_lines(&lines)), (None, None), "seed {seed}");
    }
}
