//! The search: one race for each candidate, and then the confirmation. It has no I/O and reads no clock.
//!
//! A race ends as soon as its candidate is out (Birattari and others: *A racing algorithm for configuring
//! metaheuristics*, GECCO 2002). It looks at its rounds many times, so its intervals only select. The confirmation
//! looks once.

use super::arena::Arena;
use super::candidate::Candidate;
use super::outcome::{Attempt, CONFIRMATION_ALPHA, Conclusion, RaceOutcome, TuneResult};
use super::{Goal, Loop};
use crate::Load;
use crate::compare::{Row, Verdict};
use crate::error::BenchError;
use crate::progress::Progress;
use crate::report::{Report, Spread};
use crate::rounds::OTHER_CORES_MAX;
use core::time::Duration;
use tidelog::config::Config;

/// A smaller gain is not worth a line in a profile.
const GAIN_MIN: f64 = 1.03;
/// A race ends after this many pairs if none of them showed a gain.
const FIRST_LOOK: usize = 3;
/// The fewest pairs that give an interval at `RACE_ALPHA`.
const RACE_MIN: usize = 5;
const RACE_MAX: usize = 12;
const RACE_ALPHA: f64 = 0.1;
const CONFIRMATION_MIN: usize = 10;
const CONFIRMATION_MAX: usize = 40;
/// A figure that seems worse by more than this factor counts as worse, even if it is too noisy to be sure.
const LOSS_MAX: f64 = 1.1;

pub(super) struct Search<'a> {
    arena: Arena<'a>,
    goal: Goal,
    base: &'a Config,
    /// The starting configuration with all winners so far.
    best: Config,
    progress: &'a dyn Progress,
}

/// The reason why a race has no result.
enum Stop {
    OutOfTime,
    CandidateFailed(BenchError),
    Fatal(BenchError),
}

impl<'a> Search<'a> {
    pub(super) fn new(arena: Arena<'a>, base: &'a Config, progress: &'a dyn Progress) -> Search<'a> {
        Search { goal: arena.options.goal, arena, base, best: base.clone(), progress }
    }

    pub(super) fn run(mut self, mut candidates: Vec<Candidate>) -> Result<TuneResult, BenchError> {
        let loops = self.goal.loops();
        candidates.retain(|one| !one.is_in(self.base) && loops.iter().any(|kind| one.helps.contains(kind)));
        self.progress.stage("measuring the starting configuration", loops.len() as u64);
        let mut first = Vec::new();
        for &kind in loops {
            first.push(self.arena.calibrate(self.base, kind)?);
            self.progress.step("");
        }
        let mut tuned = TuneResult::new(self.arena.options, self.base, &first);

        self.progress.stage("trying values", candidates.len() as u64);
        for candidate in &candidates {
            let (fate, figures) = match self.attempt(candidate) {
                Ok(ended) => ended,
                Err(Stop::OutOfTime) => (RaceOutcome::OutOfTime, Vec::new()),
                Err(Stop::CandidateFailed(error)) => (RaceOutcome::Failed(error.to_string()), Vec::new()),
                Err(Stop::Fatal(error)) => return Err(error),
            };
            let attempt = Attempt { values: candidate.values.iter().copied().collect(), fate, figures };
            self.progress.step(&attempt.to_string());
            tuned.attempts.push(attempt);
        }

        if tuned.attempts.iter().any(|attempt| attempt.fate == RaceOutcome::Won) {
            self.confirm(&mut tuned)?;
        }
        tuned.elapsed_s = self.arena.elapsed().as_secs();
        Ok(tuned)
    }

    /// Lets a candidate race under each load that it can help. A winner becomes part of the best configuration.
    fn attempt(&mut self, candidate: &Candidate) -> Result<(RaceOutcome, Vec<Row>), Stop> {
        let config = candidate.on(&self.best).map_err(|error| Stop::CandidateFailed(error.into()))?;
        let (mut fate, mut rows) = (RaceOutcome::RoundsTooShort, Vec::new());
        let mut unmeasured = self.goal.loops().to_vec();
        for &kind in self.goal.loops().iter().filter(|kind| candidate.helps.contains(kind)) {
            let load = match candidate.concerns_segments() {
                true => self.arena.steady(kind, [&self.best, &config]),
                false => Some(self.arena.short(kind)),
            };
            let Some(load) = load else { continue };
            unmeasured.retain(|other| *other != kind);
            fate = self.race(&config, kind, &load, &mut rows)?;
            if fate != RaceOutcome::NoGain {
                break;
            }
        }
        if fate != RaceOutcome::Won {
            return Ok((fate, rows));
        }
        for kind in unmeasured {
            let load = self.arena.short(kind);
            let turns: Vec<_> = (0..RACE_MIN).map(|_| self.pair(&config, &load)).collect::<Result<_, _>>()?;
            rows.extend(self.rows(kind, &turns, RACE_ALPHA));
        }
        if rows.iter().any(|row| row.verdict == Verdict::Worse) {
            return Ok((RaceOutcome::Worse, rows));
        }
        self.best = config;
        Ok((RaceOutcome::Won, rows))
    }

    /// Measures pairs until the result is clear, and adds the figures to `all`.
    fn race(
        &mut self,
        config: &Config,
        kind: Loop,
        load: &Load,
        all: &mut Vec<Row>,
    ) -> Result<RaceOutcome, Stop> {
        // A race that cannot end would only take the time of shorter ones.
        self.has_time(self.arena.cost(load) * RACE_MIN as u32)?;
        let mut turns = Vec::new();
        loop {
            turns.push(self.pair(config, load)?);
            let early = turns.len() < RACE_MIN;
            // At this level, the interval of three pairs reaches from the worst to the best.
            let rows = self.rows(kind, &turns, if early { 0.25 } else { RACE_ALPHA });
            let [gain, gain_max] = rows[0].gain().unwrap_or([0.0; 2]);
            let fate = match early {
                true if turns.len() < FIRST_LOOK || gain_max >= GAIN_MIN => continue,
                true => RaceOutcome::NoGain,
                false if rows.iter().any(|row| row.verdict == Verdict::Worse) => RaceOutcome::Worse,
                false if gain < GAIN_MIN => RaceOutcome::NoGain,
                false if rows[0].verdict == Verdict::Better => RaceOutcome::Won,
                false if turns.len() == RACE_MAX => RaceOutcome::NoGain,
                false => continue,
            };
            all.extend(rows);
            return Ok(fate);
        }
    }

    fn pair(&mut self, config: &Config, load: &Load) -> Result<[Report; 2], Stop> {
        self.has_time(self.arena.cost(load))?;
        self.arena.pair([&self.best, config], load).map_err(|(side, error)| match side {
            0 => Stop::Fatal(error),
            _ => Stop::CandidateFailed(error),
        })
    }

    /// Fails if `needed` would take time from the confirmation, which gets a quarter to a half of the whole.
    fn has_time(&self, needed: Duration) -> Result<(), Stop> {
        let budget = self.arena.budget();
        let reserved = (self.confirmation().1 * CONFIRMATION_MIN as u32).clamp(budget / 4, budget / 2);
        if self.arena.elapsed() + needed + reserved <= budget { Ok(()) } else { Err(Stop::OutOfTime) }
    }

    /// Returns the loads of the confirmation, each with whether it is steady, and the time for one pair of each.
    fn confirmation(&self) -> (Vec<(Loop, Load, bool)>, Duration) {
        let of = |&kind: &Loop| {
            let steady = self.arena.steady(kind, [self.base, &self.best]);
            (kind, steady.unwrap_or(self.arena.short(kind)), steady.is_some())
        };
        let loads: Vec<_> = self.goal.loops().iter().map(of).collect();
        let cost = loads.iter().map(|(_, load, _)| self.arena.cost(load)).sum();
        (loads, cost)
    }

    /// Measures the best configuration against the starting one, in new rounds.
    fn confirm(&mut self, tuned: &mut TuneResult) -> Result<(), BenchError> {
        let (loads, cost) = self.confirmation();
        let left = self.arena.budget().saturating_sub(self.arena.elapsed());
        let pairs = (left.div_duration_f64(cost) as usize).clamp(CONFIRMATION_MIN, CONFIRMATION_MAX);
        self.progress.stage("confirming the winners in new rounds", (pairs * loads.len()) as u64);
        let (mut rows, mut gained, mut others) = (Vec::new(), false, Vec::new());
        let mut written = Vec::new();
        for (kind, load, steady) in loads {
            let mut turns = Vec::new();
            for _ in 0..pairs {
                turns.push(self.arena.pair([self.base, &self.best], &load).map_err(|(_, error)| error)?);
                self.progress.step("");
            }
            let found = self.rows(kind, &turns, CONFIRMATION_ALPHA);
            gained |= found[0].verdict == Verdict::Better
                && found[0].gain().is_some_and(|[gain, _]| gain >= GAIN_MIN);
            if !steady {
                let figure = &found[0].figure;
                tuned
                    .notes
                    .push(format!("the rounds for {figure} were too short to show the reuse of segments"));
            }
            rows.extend(found);
            written.extend(kind.written(&turns));
            others.extend(turns.iter().flatten().map(|report| report.other_cores));
        }
        if let Some(busy) = Spread::of(&others).filter(|busy| busy.median > OTHER_CORES_MAX) {
            tuned.notes.push(format!("other processes kept {:.1} cores busy", busy.median));
        }
        let lost = |row: &Row| {
            row.verdict == Verdict::Worse || row.gain().is_none_or(|[gain, _]| gain * LOSS_MAX < 1.0)
        };
        let conclusion = match gained {
            _ if rows.iter().any(lost) => Conclusion::Loss,
            true => Conclusion::Gain,
            false => Conclusion::WithinNoise,
        };
        rows.extend(written);
        tuned.conclude(conclusion, pairs, rows);
        Ok(())
    }

    fn rows(&self, kind: Loop, turns: &[[Report; 2]], alpha: f64) -> Vec<Row> {
        self.goal.figures(kind).iter().map(|figure| Row::of_turns(figure, turns, alpha)).collect()
    }
}
