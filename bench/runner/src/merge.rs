//! One report from the runs of several load generators.
//!
//! Percentiles cannot be averaged. So each generator keeps one histogram for each second, and the merge adds the histograms
//! of the seconds that all generators have. The result is as exact as a single run's.

use crate::clock;
use crate::error::{BenchError, cannot};
use crate::latency::histogram;
use crate::load::Measurements;
use crate::report::{Report, Round};
use crate::seconds::{Counts, SECONDS_MAX, Second};
use crate::site::SystemUnderTest;
use core::time::Duration;
use serde::{Deserialize, Serialize};
use tidelog_net::reads::Target;

/// The most that a generator's start or its clock may be off, in milliseconds.
const OFF_MS_MAX: u64 = 100;

/// The part of a report that a merge needs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Generator {
    /// The id of the cluster.
    pub cluster: String,
    /// The id of the first partition of the run's log. No other run on the cluster has it.
    pub first_partition: u64,
    /// The intended start of the measured time, in milliseconds since 1970.
    pub start_at_ms: u64,
    /// How much later the measured time began.
    pub late_ms: u64,
    /// How far the generator's clock was behind the median of the nodes' clocks, at the least. Negative if it was ahead.
    pub clock_behind_ms: i64,
    /// Each second of the measured time.
    pub seconds: Vec<Second>,
}

impl Generator {
    /// Takes the seconds out of the measurements of a run that was to start `at`, and compares the clocks.
    pub(crate) fn of(
        at: Duration,
        subject: &SystemUnderTest,
        all: &mut Measurements,
    ) -> Result<Generator, BenchError> {
        let client = subject.client.as_ref().expect("the run has checked its site");
        let (mut behind, mut cluster, mut error) = (Vec::new(), String::new(), None);
        for node in client.nodes().into_keys() {
            let before = clock::wall().as_millis() as i64;
            match client.with_timeout(Duration::from_secs(1)).status(Target::Node(node)).wait() {
                Ok(status) => {
                    // The node has read its clock at some time during the request.
                    let (theirs, after) = (status.wall_ms as i64, clock::wall().as_millis() as i64);
                    behind.push(theirs - theirs.clamp(before, after.max(before)));
                    cluster = status.cluster;
                }
                Err(failed) => error = Some(failed),
            }
        }
        if let Some(error) = error.filter(|_| behind.is_empty()) {
            return Err(cannot("read the clock of any node")(error));
        }
        behind.sort_unstable();
        Ok(Generator {
            cluster,
            first_partition: subject.partitions[0].id().0,
            start_at_ms: at.as_millis() as u64,
            late_ms: all.latencies.started().saturating_sub(at).as_millis() as u64,
            clock_behind_ms: behind.get(behind.len() / 2).copied().unwrap_or(0),
            seconds: all
                .seconds
                .take()
                .unwrap_or_default()
                .finish(all.usage.elapsed.as_secs_f64().round() as u64),
        })
    }

    /// Returns the reason why the seconds of this generator are not those of the others.
    pub(crate) fn defect(&self) -> Option<String> {
        let off_ms = self.clock_behind_ms.unsigned_abs();
        if self.late_ms > OFF_MS_MAX {
            return Some(format!("the run began {} ms late: start it earlier before its time", self.late_ms));
        }
        (off_ms > OFF_MS_MAX).then(|| {
            format!("the generator's clock is {off_ms} ms off the cluster's: synchronise the clocks")
        })
    }
}

/// Adds up the runs of several generators. Each comes with its name for messages.
///
/// # Errors
/// If there is no run, or a run had no time to start at, is there twice, differs in its load, cluster, time or version,
/// began more than 100 ms late, or had a clock more than 100 ms off the cluster's.
pub fn merge(runs: &[(String, Report)]) -> Result<Report, BenchError> {
    let generators = check(runs)?;
    let (first, count) = (&runs[0].1, runs.len() as u32);
    let common = generators.iter().map(|it| it.seconds.len() as u64).fold(SECONDS_MAX, u64::min);
    let (mut measured, mut counts) = (Measurements::new(Duration::from_secs(1)), Counts::default());
    for at in 0..common {
        let mut latencies = histogram();
        for ((name, _), generator) in runs.iter().zip(&generators) {
            let second = &generator.seconds[at as usize];
            second.add_latencies_to(&mut latencies).ok_or_else(|| refused(name, "a histogram is damaged"))?;
            counts.add(second.counts);
        }
        let began = Duration::from_millis(generators[0].start_at_ms) + Duration::from_secs(at);
        measured.latencies.push_second(began, latencies);
    }
    (measured.acked, measured.late, measured.errors) = (counts.records, counts.late, counts.errors);
    measured.due = counts.records.saturating_add(counts.late).saturating_add(counts.errors.total());
    // As in a single run, the records of the warm-up that ended in the measured time make up for the late ones.
    for ((_, report), generator) in runs.iter().zip(&generators) {
        let of_warm_up =
            generator.seconds.iter().map(|it| it.counts.records).fold(report.records, u64::saturating_sub);
        measured.acked = measured.acked.saturating_add(of_warm_up);
    }
    measured.usage.elapsed = Duration::from_secs(common);
    let busy = runs.iter().filter_map(|(_, report)| report.busiest_worker_percent);
    measured.busiest_worker = busy.fold(0.0, f64::max) / 100.0;

    let mut shape = first.shape.clone();
    shape.writers = shape.writers.map(|writers| writers.saturating_mul(count));
    shape.offered_per_s = shape.offered_per_s.map(|rate| rate * f64::from(count));
    shape.partitions = shape.partitions.saturating_mul(count.into());
    shape.parameters.insert("generators".into(), count.to_string());
    let notes =
        runs.iter().flat_map(|(name, report)| report.notes.iter().map(move |note| format!("{name}: {note}")));
    Ok(Report {
        host: first.host.clone(),
        build: first.build.clone(),
        rounds: vec![Round::of(&measured)],
        notes: notes.collect(),
        ..Report::new(first.workload, first.name.clone(), shape, &measured)
    })
}

fn refused(name: &str, why: &str) -> BenchError {
    BenchError::Merge { name: name.to_owned(), why: why.to_owned() }
}

/// Returns the generator of each run, if the runs fit together.
fn check(runs: &[(String, Report)]) -> Result<Vec<&Generator>, BenchError> {
    let Some((first_name, first)) = runs.first() else {
        return Err(BenchError::Options("there is no run".into()));
    };
    let mut generators: Vec<&Generator> = Vec::new();
    for (name, report) in runs {
        let generator = report.generator.as_ref().filter(|generator| !generator.seconds.is_empty());
        let generator = generator.ok_or_else(|| refused(name, "it is not a run with --start-at"))?;
        let leading = generators.first().unwrap_or(&generator);
        let differences = [
            ("cluster", generator.cluster != leading.cluster),
            ("--start-at", generator.start_at_ms != leading.start_at_ms),
            ("load", (&report.shape, &report.name) != (&first.shape, &first.name)),
            ("version of Tidelog", report.build.version != first.build.version),
        ];
        if let Some((what, _)) = differences.iter().find(|(_, differs)| *differs) {
            return Err(refused(
                name,
                &format!(
                    "its {what} differs from that of {first_name}: give all generators the same command"
                ),
            ));
        }
        if let Some(at) =
            generators.iter().position(|other| other.first_partition == generator.first_partition)
        {
            return Err(refused(name, &format!("it is the same run as {}: name each run once", runs[at].0)));
        }
        generator.defect().map_or(Ok(()), |why| Err(refused(name, &why)))?;
        generators.push(generator);
    }
    Ok(generators)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;
    use crate::seconds::{RecordOutcome, Seconds};

    /// A run of two workers, and its samples: the second and the latency of each record.
    fn run(id: u64, seconds: u64, nanos_max: u64) -> ((String, Report), Vec<(u64, u64)>) {
        let (mut random, mut workers) = (Random::new(id), [Seconds::default(), Seconds::default()]);
        // The seconds come in any order, so most of them are packed in many parts.
        let samples = Vec::from_iter(
            (0..300 * id).map(|_| (random.next() % seconds, 1000 + random.next() % nanos_max)),
        );
        for (at, (second, nanos)) in samples.iter().enumerate() {
            workers[at % 2].record(*second, RecordOutcome::Acked, *nanos);
        }
        let [mut all, other] = workers;
        all.merge(other);
        all.record(0, RecordOutcome::Unknown, 1);
        let generator =
            Generator { first_partition: id, seconds: all.finish(seconds), ..Generator::default() };
        let mut report = Report { generator: Some(generator), ..Report::default() };
        report.shape.offered_per_s = Some(100.0);
        let saved = serde_json::to_string(&report).unwrap();
        ((format!("run {id}"), serde_json::from_str(&saved).unwrap()), samples)
    }

    #[test]
    fn the_count_and_the_percentiles_are_those_of_the_samples_in_the_common_seconds() {
        let (runs, samples): (Vec<_>, Vec<_>) =
            [run(1, 6, 90_000_000), run(2, 5, 3_000_000), run(3, 5, 400_000)].into_iter().unzip();
        let mut nanos =
            Vec::from_iter(samples.concat().iter().filter(|(second, _)| *second < 5).map(|it| it.1));
        nanos.sort_unstable();
        let merged = merge(&runs).unwrap();
        assert_eq!((merged.records, merged.errors, merged.seconds), (nanos.len() as u64, 3, 5.0));
        assert_eq!((merged.shape.offered_per_s, merged.timeline.len()), (Some(300.0), 5));
        let us = merged.latency_us;
        for (quantile, us) in [(0.5, us.p50), (0.9, us.p90), (0.99, us.p99), (0.999, us.p999), (1.0, us.max)]
        {
            let exact = nanos[(quantile * nanos.len() as f64).ceil() as usize - 1] as f64 / 1e3;
            assert!((us / exact - 1.0).abs() < 0.002, "{quantile}: {us} and {exact}");
        }
    }

    #[test]
    fn runs_that_do_not_fit_are_refused() {
        type Change = fn(&mut Report, &mut Generator);
        let changes: [(Change, &str); 8] = [
            (|_, generator| generator.first_partition = 1, "the same run as run 1"),
            (|report, _| report.shape.payload_bytes = 9, "its load differs"),
            (|_, generator| generator.cluster = "other".into(), "its cluster differs"),
            (|_, generator| generator.start_at_ms = 1, "its --start-at differs"),
            (|_, generator| generator.late_ms = 101, "101 ms late"),
            (|_, generator| generator.clock_behind_ms = -101, "101 ms off"),
            (|_, generator| generator.seconds.clear(), "not a run with --start-at"),
            (|_, generator| generator.seconds[0].histogram.truncate(12), "damaged"),
        ];
        for (change, why) in changes {
            let mut runs = [run(1, 1, 10).0, run(2, 1, 10).0];
            let mut generator = runs[1].1.generator.take().unwrap();
            change(&mut runs[1].1, &mut generator);
            runs[1].1.generator = Some(generator);
            let said = merge(&runs).unwrap_err().to_string();
            assert!(said.contains("run 2") && said.contains(why), "{said}");
        }
    }

    #[test]
    fn a_saturated_worker_shows_in_the_sum() {
        let mut runs = [run(1, 1, 10).0, run(2, 1, 10).0];
        runs[0].1.busiest_worker_percent = Some(60.0);
        assert_eq!(merge(&runs).unwrap().saturation(), None);
        runs[1].1.busiest_worker_percent = Some(97.0);
        assert!(merge(&runs).unwrap().saturation().unwrap().contains("97 %"));
    }
}
