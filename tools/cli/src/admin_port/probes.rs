//! The checks behind `/livez` and `/readyz`. None of them depends on a quorum.

use super::http::Response;
use std::sync::Arc;
use std::time::Duration;
use tidelog::status::{ShardReport, SymptomKind};

/// The interval between two looks at the shards.
pub(super) const BEAT: Duration = Duration::from_secs(1);
/// A shard hangs if it has made no report for this many beats. A stop of the whole process counts as one beat.
const BEATS_MAX: u32 = 10;

/// The result of a check, with the reason of a failure.
pub(super) type Check = Result<(), String>;

/// For each shard, the time of its last report and the beats since.
#[derive(Default)]
pub(super) struct ShardLiveness(Vec<(u64, u32)>);

impl ShardLiveness {
    pub(super) fn beat(&mut self, reports: &[Arc<ShardReport>]) {
        self.0.resize(reports.len(), (0, 0));
        for ((seen, beats), report) in self.0.iter_mut().zip(reports) {
            *beats =
                if std::mem::replace(seen, report.uptime_ms) == report.uptime_ms { *beats + 1 } else { 0 };
        }
    }

    pub(super) fn check(&self) -> Check {
        let hangs = self.0.iter().enumerate().find(|(_, (_, beats))| *beats >= BEATS_MAX);
        hangs.map_or(Ok(()), |(shard, (_, beats))| {
            Err(format!("shard {shard} has not turned for {:?}", BEAT * *beats))
        })
    }
}

/// The checks of `/readyz`. There are no reports while the node is being opened.
pub(super) fn readiness(
    reports: &[Arc<ShardReport>],
    live: Check,
    waiting: Option<String>,
) -> [(&'static str, Check); 6] {
    let unless = |fails: bool, why: &str| if fails { Err(why.to_owned()) } else { Ok(()) };
    let disk = reports.iter().find_map(|report| {
        let is_unwell = |kind| {
            kind == SymptomKind::DiskFull || kind == SymptomKind::DiskSlow && report.metrics.stalled_ms > 0
        };
        report.symptoms.iter().find(|symptom| is_unwell(symptom.kind))
    });
    [
        ("shards", live),
        ("recovered", unless(reports.is_empty(), "the WAL is being opened")),
        ("admitted", waiting.map_or(Ok(()), Err)),
        (
            "staying",
            unless(reports.iter().any(|report| report.leaves), "the node stops, or leaves its cluster"),
        ),
        (
            "caught_up",
            unless(reports.iter().any(|report| !report.has_caught_up), "replicas lack committed entries"),
        ),
        ("disk", disk.map_or(Ok(()), |symptom| Err(symptom.text.clone()))),
    ]
}

/// A line for each check, as the probes of Kubernetes and etcd have them.
pub(super) fn page(checks: &[(&str, Check)]) -> Response {
    let line = |(name, check): &(&str, Check)| match check {
        Ok(()) => format!("[+] {name} ok\n"),
        Err(why) => format!("[-] {name} failed: {why}\n"),
    };
    let code = if checks.iter().all(|(_, check)| check.is_ok()) { 200 } else { 503 };
    Response::text(code, checks.iter().map(line).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog::status::Symptom;
    use tidelog_types::filled;

    #[test]
    fn one_shard_that_does_not_turn_fails_the_probe() {
        let (mut pulse, at) =
            (ShardLiveness::default(), |uptime_ms| Arc::new(filled!(ShardReport { uptime_ms })));
        for beat in 0..=u64::from(BEATS_MAX) {
            assert_eq!(pulse.check(), Ok(()));
            pulse.beat(&[at(beat + 1), at(1)]);
        }
        assert_eq!(pulse.check(), Err("shard 1 has not turned for 10s".into()));
        pulse.beat(&[at(99), at(99)]);
        assert_eq!(pulse.check(), Ok(()));
    }

    #[test]
    fn readiness_names_the_failing_check_and_ignores_the_peers() {
        let failing = |report: Option<ShardReport>, waiting| {
            let checks = readiness(report.map(Arc::new).as_slice(), Ok(()), waiting);
            Vec::from_iter(checks.into_iter().filter(|(_, check)| check.is_err()).map(|(name, _)| name))
        };
        let with =
            |kind| filled!(ShardReport { has_caught_up: true, symptoms: vec![filled!(Symptom { kind })] });
        assert_eq!(failing(None, None), ["recovered"]);
        assert_eq!(failing(Some(ShardReport::default()), None), ["caught_up"]);
        assert_eq!(failing(Some(with(SymptomKind::PeerUnreachable)), Some("joins".into())), ["admitted"]);
        assert_eq!(failing(Some(with(SymptomKind::DiskFull)), None), ["disk"]);
        assert_eq!(
            failing(Some(filled!(ShardReport { leaves: true, ..with(SymptomKind::DiskSlow) })), None),
            ["staying"]
        );
    }
}
