//! Merges the runs of several load generators into one report.
//!
//! Percentiles cannot be averaged, so each generator keeps one histogram per second, and the merge sums the histograms
//! of the seconds that all generators measured. The result is as accurate as that of a single run.

pub use crate::generator::GeneratorData;

use crate::error::BenchError;
use crate::latency::histogram;
use crate::load::Measurements;
use crate::report::{Report, Round};
use crate::seconds::{Counts, SECONDS_MAX};
use core::time::Duration;

/// Merges the runs of several load generators. Each run comes with a name for use in messages.
///
/// # Errors
/// If `runs` is empty, or if a run had no scheduled start time, is listed twice, differs in its load, cluster, start
/// time or version, began more than 100 ms late, or had a clock skew of more than 100 ms relative to the cluster.
pub fn merge(runs: &[(String, Report)]) -> Result<Report, BenchError> {
    let generators = check_compatible(runs)?;
    let first_report = &runs[0].1;
    let generator_count = runs.len() as u32;
    let common_seconds =
        generators.iter().map(|generator| generator.seconds.len() as u64).fold(SECONDS_MAX, u64::min);
    let mut measurements = Measurements::new(Duration::from_secs(1));
    let mut counts = Counts::default();
    for index in 0..common_seconds {
        let mut latencies = histogram();
        for ((name, _), generator) in runs.iter().zip(&generators) {
            let second = &generator.seconds[index as usize];
            second
                .add_latencies_to(&mut latencies)
                .ok_or_else(|| merge_error(name, "a latency histogram is corrupt"))?;
            counts.add(second.counts);
        }
        let start = Duration::from_millis(generators[0].start_at_ms) + Duration::from_secs(index);
        measurements.latencies.push_second(start, latencies);
    }
    (measurements.acked, measurements.late, measurements.errors) =
        (counts.records, counts.late, counts.errors);
    measurements.due = counts.records.saturating_add(counts.late).saturating_add(counts.errors.total());
    // As in a single run, warm-up records that completed within the measurement window count as acknowledged, which
    // offsets the late records.
    for ((_, report), generator) in runs.iter().zip(&generators) {
        let warm_up_records = generator
            .seconds
            .iter()
            .map(|second| second.counts.records)
            .fold(report.records, u64::saturating_sub);
        measurements.acked = measurements.acked.saturating_add(warm_up_records);
    }
    measurements.usage.elapsed = Duration::from_secs(common_seconds);
    let busy_percents = runs.iter().filter_map(|(_, report)| report.busiest_worker_percent);
    measurements.busiest_worker = busy_percents.fold(0.0, f64::max) / 100.0;

    let mut shape = first_report.shape.clone();
    shape.writers = shape.writers.map(|writers| writers.saturating_mul(generator_count));
    shape.offered_per_s = shape.offered_per_s.map(|rate| rate * f64::from(generator_count));
    shape.partitions = shape.partitions.saturating_mul(generator_count.into());
    shape.parameters.insert("generators".into(), generator_count.to_string());
    let notes =
        runs.iter().flat_map(|(name, report)| report.notes.iter().map(move |note| format!("{name}: {note}")));
    Ok(Report {
        host: first_report.host.clone(),
        build: first_report.build.clone(),
        rounds: vec![Round::from_measurements(&measurements)],
        notes: notes.collect(),
        ..Report::new(first_report.workload, first_report.name.clone(), shape, &measurements)
    })
}

fn merge_error(name: &str, reason: &str) -> BenchError {
    BenchError::Merge { name: name.to_owned(), reason: reason.to_owned() }
}

/// Checks that the runs can be merged, and returns the generator data of each run.
fn check_compatible(runs: &[(String, Report)]) -> Result<Vec<&GeneratorData>, BenchError> {
    let Some((first_name, first_report)) = runs.first() else {
        return Err(BenchError::Options("there are no runs to merge".into()));
    };
    let mut generators: Vec<&GeneratorData> = Vec::new();
    for (name, report) in runs {
        let generator = report.generator.as_ref().filter(|generator| !generator.seconds.is_empty());
        let generator = generator.ok_or_else(|| merge_error(name, "it was not run with --start-at"))?;
        let first_generator = generators.first().unwrap_or(&generator);
        let differences = [
            ("cluster", generator.cluster != first_generator.cluster),
            ("--start-at", generator.start_at_ms != first_generator.start_at_ms),
            ("load", (&report.shape, &report.name) != (&first_report.shape, &first_report.name)),
            ("version of Tidelog", report.build.version != first_report.build.version),
        ];
        if let Some((property, _)) = differences.iter().find(|(_, differs)| *differs) {
            return Err(merge_error(
                name,
                &format!(
                    "its {property} differs from that of {first_name}: run the same command on all load generators"
                ),
            ));
        }
        if let Some(index) =
            generators.iter().position(|other| other.first_partition == generator.first_partition)
        {
            return Err(merge_error(
                name,
                &format!("it is the same run as {}: pass each run only once", runs[index].0),
            ));
        }
        generator.timing_error().map_or(Ok(()), |reason| Err(merge_error(name, &reason)))?;
        generators.push(generator);
    }
    Ok(generators)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;
    use crate::seconds::{PerSecondRecorder, RecordOutcome};

    /// Returns a run with two workers, and its samples: the second and the latency of each record.
    fn fake_run(id: u64, seconds: u64, nanos_max: u64) -> ((String, Report), Vec<(u64, u64)>) {
        let mut random = Random::new(id);
        let mut workers = [PerSecondRecorder::default(), PerSecondRecorder::default()];
        // The seconds arrive in random order, so most of them are serialised in many separate parts.
        let samples = Vec::from_iter(
            (0..300 * id).map(|_| (random.next() % seconds, 1000 + random.next() % nanos_max)),
        );
        for (index, (second, nanos)) in samples.iter().enumerate() {
            workers[index % 2].record(*second, RecordOutcome::Acked, *nanos);
        }
        let [mut merged, other] = workers;
        merged.merge(other);
        merged.record(0, RecordOutcome::Unknown, 1);
        let generator = GeneratorData {
            first_partition: id,
            seconds: merged.finish(seconds),
            ..GeneratorData::default()
        };
        let mut report = Report { generator: Some(generator), ..Report::default() };
        report.shape.offered_per_s = Some(100.0);
        let json = serde_json::to_string(&report).unwrap();
        ((format!("run {id}"), serde_json::from_str(&json).unwrap()), samples)
    }

    #[test]
    fn merged_count_and_percentiles_match_samples_of_common_seconds() {
        // The first run lasts six seconds and the others five, so only five are merged. Each run has one error.
        let (runs, samples): (Vec<_>, Vec<_>) =
            [fake_run(1, 6, 90_000_000), fake_run(2, 5, 3_000_000), fake_run(3, 5, 400_000)]
                .into_iter()
                .unzip();
        let mut nanos = Vec::from_iter(
            samples.concat().iter().filter(|(second, _)| *second < 5).map(|(_, nanos)| *nanos),
        );
        nanos.sort_unstable();
        let merged = merge(&runs).unwrap();
        assert_eq!((merged.records, merged.errors, merged.seconds), (nanos.len() as u64, 3, 5.0));
        assert_eq!((merged.shape.offered_per_s, merged.timeline.len()), (Some(300.0), 5));
        let summary = merged.latency_us;
        for (quantile, us) in [
            (0.5, summary.p50),
            (0.9, summary.p90),
            (0.99, summary.p99),
            (0.999, summary.p999),
            (1.0, summary.max),
        ] {
            let exact_us = nanos[(quantile * nanos.len() as f64).ceil() as usize - 1] as f64 / 1e3;
            assert!((us / exact_us - 1.0).abs() < 0.002, "{quantile}: {us} and {exact_us}");
        }
    }

    #[test]
    fn incompatible_runs_are_rejected() {
        type Change = fn(&mut Report, &mut GeneratorData);
        let changes: [(Change, &str); 8] = [
            (|_, generator| generator.first_partition = 1, "the same run as run 1"),
            (|report, _| report.shape.payload_bytes = 9, "its load differs"),
            (|_, generator| generator.cluster = "other".into(), "its cluster differs"),
            (|_, generator| generator.start_at_ms = 1, "its --start-at differs"),
            (|_, generator| generator.late_ms = 101, "101 ms late"),
            (|_, generator| generator.clock_behind_ms = -101, "101 ms off"),
            (|_, generator| generator.seconds.clear(), "not run with --start-at"),
            (|_, generator| generator.seconds[0].histogram.truncate(12), "corrupt"),
        ];
        for (change, reason) in changes {
            let mut runs = [fake_run(1, 1, 10).0, fake_run(2, 1, 10).0];
            let mut generator = runs[1].1.generator.take().unwrap();
            change(&mut runs[1].1, &mut generator);
            runs[1].1.generator = Some(generator);
            let message = merge(&runs).unwrap_err().to_string();
            assert!(message.contains("run 2") && message.contains(reason), "{message}");
        }
    }

    #[test]
    fn merged_report_warns_of_saturated_worker() {
        let mut runs = [fake_run(1, 1, 10).0, fake_run(2, 1, 10).0];
        runs[0].1.busiest_worker_percent = Some(60.0);
        assert_eq!(merge(&runs).unwrap().saturation_warning(), None);
        runs[1].1.busiest_worker_percent = Some(97.0);
        assert!(merge(&runs).unwrap().saturation_warning().unwrap().contains("97 %"));
    }
}
