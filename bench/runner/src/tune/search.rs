//! The tuning search, which runs one *race* for each candidate and then a final confirmation. It does no I/O and reads
//! no clock.
//!
//! A race measures pairs of rounds of the candidate and the best configuration so far, and ends as soon as the
//! candidate is eliminated (Birattari et al.: *A racing algorithm for configuring metaheuristics*, GECCO 2002). Because
//! a race tests its data repeatedly, its confidence intervals are only valid for selecting candidates. The confirmation
//! measures all winners together against the starting configuration in new rounds, and tests its data only once.
//!
//! A *candidate* is a set of configuration values. Its *gain* is the factor by which it improves the goal's first
//! metric for a load, and *alpha* is the significance level of a comparison.

use super::candidate::Candidate;
use super::outcome::{Attempt, CONFIRMATION_ALPHA, Conclusion, RaceOutcome, TuneResult};
use super::round_runner::RoundRunner;
use super::{Goal, LoopKind};
use crate::Load;
use crate::compare::{ComparisonOutcome, ComparisonRow};
use crate::error::BenchError;
use crate::progress::Progress;
use crate::report::{Report, Spread};
use crate::rounds::OTHER_CORES_MAX;
use core::time::Duration;
use tidelog::config::Config;

/// The minimum gain factor. A smaller gain is not worth a line in a profile.
const GAIN_MIN: f64 = 1.03;
/// A race ends after this many pairs if none of them showed a gain.
const EARLY_STOP_PAIRS: usize = 3;
/// The minimum number of pairs that yields a confidence interval at `RACE_ALPHA`.
const RACE_PAIRS_MIN: usize = 5;
const RACE_PAIRS_MAX: usize = 12;
const RACE_ALPHA: f64 = 0.1;
const CONFIRMATION_PAIRS_MIN: usize = 10;
const CONFIRMATION_PAIRS_MAX: usize = 40;
/// A metric that appears worse by more than this factor counts as a regression, even if it is too noisy to be
/// significant.
const LOSS_FACTOR_MAX: f64 = 1.1;

pub(super) struct Search<'a> {
    runner: RoundRunner<'a>,
    goal: Goal,
    base: &'a Config,
    /// The starting configuration with all winners so far.
    best: Config,
    progress: &'a dyn Progress,
}

/// The reason why a race has no result.
enum RaceAbort {
    OutOfTime,
    CandidateFailed(BenchError),
    Fatal(BenchError),
}

impl<'a> Search<'a> {
    pub(super) fn new(runner: RoundRunner<'a>, base: &'a Config, progress: &'a dyn Progress) -> Search<'a> {
        Search { goal: runner.options.goal, runner, base, best: base.clone(), progress }
    }

    pub(super) fn run(mut self, mut candidates: Vec<Candidate>) -> Result<TuneResult, BenchError> {
        let loop_kinds = self.goal.loop_kinds();
        candidates.retain(|candidate| {
            !candidate.is_applied_in(self.base)
                && loop_kinds.iter().any(|kind| candidate.loop_kinds.contains(kind))
        });
        self.progress.begin_stage("measuring the starting configuration", loop_kinds.len() as u64);
        let mut initial_reports = Vec::new();
        for &kind in loop_kinds {
            initial_reports.push(self.runner.calibrate(self.base, kind)?);
            self.progress.step("");
        }
        let mut tune_result = TuneResult::new(self.runner.options, self.base, &initial_reports);

        self.progress.begin_stage("trying values", candidates.len() as u64);
        for candidate in &candidates {
            let (outcome, metrics) = match self.try_candidate(candidate) {
                Ok(outcome_and_metrics) => outcome_and_metrics,
                Err(RaceAbort::OutOfTime) => (RaceOutcome::OutOfTime, Vec::new()),
                Err(RaceAbort::CandidateFailed(error)) => {
                    (RaceOutcome::Failed(error.to_string()), Vec::new())
                }
                Err(RaceAbort::Fatal(error)) => return Err(error),
            };
            let attempt = Attempt { values: candidate.values.iter().copied().collect(), outcome, metrics };
            self.progress.step(&attempt.to_string());
            tune_result.attempts.push(attempt);
        }

        if tune_result.attempts.iter().any(|attempt| attempt.outcome == RaceOutcome::Won) {
            self.confirm(&mut tune_result)?;
        }
        tune_result.elapsed_s = self.runner.elapsed().as_secs();
        Ok(tune_result)
    }

    /// Races a candidate under each load that it can improve. A winner becomes part of the best configuration.
    fn try_candidate(
        &mut self,
        candidate: &Candidate,
    ) -> Result<(RaceOutcome, Vec<ComparisonRow>), RaceAbort> {
        let config =
            candidate.apply_to(&self.best).map_err(|error| RaceAbort::CandidateFailed(error.into()))?;
        // This outcome remains only if every load is skipped below.
        let (mut outcome, mut rows) = (RaceOutcome::RoundsTooShort, Vec::new());
        let mut unmeasured_kinds = self.goal.loop_kinds().to_vec();
        for &kind in self.goal.loop_kinds().iter().filter(|kind| candidate.loop_kinds.contains(kind)) {
            let load = match candidate.affects_segment_rolls() {
                true => self.runner.steady_state_load(kind, [&self.best, &config]),
                false => Some(self.runner.short_load(kind)),
            };
            let Some(load) = load else { continue };
            unmeasured_kinds.retain(|other| *other != kind);
            outcome = self.race(&config, kind, &load, &mut rows)?;
            if outcome != RaceOutcome::NoGain {
                break;
            }
        }
        if outcome != RaceOutcome::Won {
            return Ok((outcome, rows));
        }
        // The winner must not make the goal's other loads worse, so measure those that it has not raced under.
        for kind in unmeasured_kinds {
            let load = self.runner.short_load(kind);
            let pairs: Vec<_> =
                (0..RACE_PAIRS_MIN).map(|_| self.measure_pair(&config, &load)).collect::<Result<_, _>>()?;
            rows.extend(self.compare_metrics(kind, &pairs, RACE_ALPHA));
        }
        if rows.iter().any(|row| row.outcome == ComparisonOutcome::Worse) {
            return Ok((RaceOutcome::Worse, rows));
        }
        self.best = config;
        Ok((RaceOutcome::Won, rows))
    }

    /// Measures pairs until the outcome is clear, and appends the compared metrics to `all_rows`.
    fn race(
        &mut self,
        config: &Config,
        kind: LoopKind,
        load: &Load,
        all_rows: &mut Vec<ComparisonRow>,
    ) -> Result<RaceOutcome, RaceAbort> {
        // A race that cannot finish would only take time away from shorter races.
        self.check_budget(self.runner.pair_duration(load) * RACE_PAIRS_MIN as u32)?;
        let mut pairs = Vec::new();
        loop {
            pairs.push(self.measure_pair(config, load)?);
            let is_early = pairs.len() < RACE_PAIRS_MIN;
            // With an alpha of 0.25, the interval for three pairs extends from the worst pair to the best.
            let rows = self.compare_metrics(kind, &pairs, if is_early { 0.25 } else { RACE_ALPHA });
            let [gain, gain_max] = rows[0].gain().unwrap_or([0.0; 2]);
            let outcome = match is_early {
                true if pairs.len() < EARLY_STOP_PAIRS || gain_max >= GAIN_MIN => continue,
                true => RaceOutcome::NoGain,
                false if rows.iter().any(|row| row.outcome == ComparisonOutcome::Worse) => RaceOutcome::Worse,
                false if gain < GAIN_MIN => RaceOutcome::NoGain,
                false if rows[0].outcome == ComparisonOutcome::Better => RaceOutcome::Won,
                false if pairs.len() == RACE_PAIRS_MAX => RaceOutcome::NoGain,
                false => continue,
            };
            all_rows.extend(rows);
            return Ok(outcome);
        }
    }

    /// Measures the best configuration so far (side 0) and the candidate's `config` (side 1). A failure of the best
    /// configuration is fatal, because every race needs it.
    fn measure_pair(&mut self, config: &Config, load: &Load) -> Result<[Report; 2], RaceAbort> {
        self.check_budget(self.runner.pair_duration(load))?;
        self.runner.measure_pair([&self.best, config], load).map_err(|(side, error)| match side {
            0 => RaceAbort::Fatal(error),
            _ => RaceAbort::CandidateFailed(error),
        })
    }

    /// Fails if spending `time_needed` would cut into the time reserved for the confirmation, which is a quarter to a
    /// half of the budget.
    fn check_budget(&self, time_needed: Duration) -> Result<(), RaceAbort> {
        let budget = self.runner.budget();
        let time_reserved =
            (self.confirmation_plan().1 * CONFIRMATION_PAIRS_MIN as u32).clamp(budget / 4, budget / 2);
        if self.runner.elapsed() + time_needed + time_reserved <= budget {
            Ok(())
        } else {
            Err(RaceAbort::OutOfTime)
        }
    }

    /// Returns the loads of the confirmation, each with a flag for whether it reaches steady state, and the time that
    /// one pair of each load takes in total.
    fn confirmation_plan(&self) -> (Vec<(LoopKind, Load, bool)>, Duration) {
        let load_for = |&kind: &LoopKind| {
            let steady_load = self.runner.steady_state_load(kind, [self.base, &self.best]);
            (kind, steady_load.unwrap_or(self.runner.short_load(kind)), steady_load.is_some())
        };
        let loads: Vec<_> = self.goal.loop_kinds().iter().map(load_for).collect();
        let pair_duration = loads.iter().map(|(_, load, _)| self.runner.pair_duration(load)).sum();
        (loads, pair_duration)
    }

    /// Measures the best configuration against the starting one, in new rounds.
    fn confirm(&mut self, tune_result: &mut TuneResult) -> Result<(), BenchError> {
        let (loads, pair_duration) = self.confirmation_plan();
        let time_left = self.runner.budget().saturating_sub(self.runner.elapsed());
        let pair_count = (time_left.div_duration_f64(pair_duration) as usize)
            .clamp(CONFIRMATION_PAIRS_MIN, CONFIRMATION_PAIRS_MAX);
        self.progress.begin_stage("confirming the winners in new rounds", (pair_count * loads.len()) as u64);
        let (mut rows, mut has_gain, mut other_cores) = (Vec::new(), false, Vec::new());
        let mut write_volume_rows = Vec::new();
        for (kind, load, is_steady) in loads {
            let mut pairs = Vec::new();
            for _ in 0..pair_count {
                pairs.push(
                    self.runner.measure_pair([self.base, &self.best], &load).map_err(|(_, error)| error)?,
                );
                self.progress.step("");
            }
            let load_rows = self.compare_metrics(kind, &pairs, CONFIRMATION_ALPHA);
            has_gain |= load_rows[0].outcome == ComparisonOutcome::Better
                && load_rows[0].gain().is_some_and(|[gain, _]| gain >= GAIN_MIN);
            if !is_steady {
                let metric = &load_rows[0].metric;
                tune_result.notes.push(format!(
                    "the rounds for {metric} were too short for the WAL to start reusing segments"
                ));
            }
            rows.extend(load_rows);
            write_volume_rows.extend(kind.write_volume_row(&pairs));
            other_cores.extend(pairs.iter().flatten().map(|report| report.other_cores));
        }
        if let Some(busy_cores) =
            Spread::of(&other_cores).filter(|busy_cores| busy_cores.median > OTHER_CORES_MAX)
        {
            tune_result.notes.push(format!("other processes kept {:.1} cores busy", busy_cores.median));
        }
        let is_regression = |row: &ComparisonRow| {
            row.outcome == ComparisonOutcome::Worse
                || row.gain().is_none_or(|[gain, _]| gain * LOSS_FACTOR_MAX < 1.0)
        };
        let conclusion = match has_gain {
            _ if rows.iter().any(is_regression) => Conclusion::Loss,
            true => Conclusion::Gain,
            false => Conclusion::WithinNoise,
        };
        rows.extend(write_volume_rows);
        tune_result.conclude(conclusion, pair_count, rows);
        Ok(())
    }

    fn compare_metrics(&self, kind: LoopKind, pairs: &[[Report; 2]], alpha: f64) -> Vec<ComparisonRow> {
        self.goal.metrics(kind).iter().map(|metric| ComparisonRow::from_pairs(metric, pairs, alpha)).collect()
    }
}
