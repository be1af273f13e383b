//! The liveness (`/livez`) and readiness (`/readyz`) checks. None of them depends on a quorum.

use crate::http::Response;
use std::sync::Arc;
use std::time::Duration;
use tidelog_node::status::{AlarmKind, ShardReport};

/// The interval at which the shards' reports are sampled.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A shard counts as hung once its report is unchanged for this many samples. Because samples are counted instead of
/// time, a pause of the whole process counts as only one sample, and is not mistaken for a hung shard.
const STALE_SAMPLES_MAX: u32 = 10;

/// The result of a check, with the reason if it failed.
pub(crate) type Check = Result<(), String>;

/// For each shard, the uptime in its last report, and the number of samples since that report changed.
#[derive(Default)]
pub struct ShardLiveness(Vec<(u64, u32)>);

impl ShardLiveness {
    /// Records the current reports of the shards. Call it once in each [`SAMPLE_INTERVAL`].
    pub fn sample(&mut self, reports: &[Arc<ShardReport>]) {
        self.0.resize(reports.len(), (0, 0));
        for ((last_uptime_ms, stale_samples), report) in self.0.iter_mut().zip(reports) {
            *stale_samples = if std::mem::replace(last_uptime_ms, report.uptime_ms) == report.uptime_ms {
                *stale_samples + 1
            } else {
                0
            };
        }
    }

    /// Checks that every shard has reported recently.
    ///
    /// # Errors
    /// Names a shard that hangs.
    pub fn check(&self) -> Result<(), String> {
        let hung_shard =
            self.0.iter().enumerate().find(|(_, (_, stale_samples))| *stale_samples >= STALE_SAMPLES_MAX);
        hung_shard.map_or(Ok(()), |(shard, (_, stale_samples))| {
            Err(format!(
                "shard {shard} is hung: its event loop has not run for {:?}",
                SAMPLE_INTERVAL * *stale_samples
            ))
        })
    }
}

/// Runs the checks of `/readyz`, and returns the name and the result of each. `reports` is empty while the node is
/// still starting up. `waiting_reason` says why the node does not serve, for example because the cluster has not
/// admitted it yet.
pub(crate) fn readiness(
    reports: &[Arc<ShardReport>],
    liveness: Check,
    waiting_reason: Option<String>,
) -> [(&'static str, Check); 6] {
    let fail_if = |fails: bool, reason: &str| if fails { Err(reason.to_owned()) } else { Ok(()) };
    let disk_alarm = reports.iter().find_map(|report| {
        let blocks_readiness = |kind| {
            kind == AlarmKind::DiskFull || kind == AlarmKind::DiskSlow && report.metrics.stalled_ms > 0
        };
        report.alarms.iter().find(|alarm| blocks_readiness(alarm.kind))
    });
    [
        ("shards", liveness),
        ("recovered", fail_if(reports.is_empty(), "WAL recovery is in progress")),
        ("admitted", waiting_reason.map_or(Ok(()), Err)),
        (
            "staying",
            fail_if(
                reports.iter().any(|report| report.is_leaving),
                "the node is shutting down or leaving the cluster",
            ),
        ),
        (
            "caught_up",
            fail_if(
                reports.iter().any(|report| !report.has_caught_up),
                "some replicas are still catching up",
            ),
        ),
        ("disk", disk_alarm.map_or(Ok(()), |alarm| Err(alarm.text.clone()))),
    ]
}

/// Renders one line per check, in the format of the Kubernetes and etcd health endpoints.
pub(crate) fn render(checks: &[(&str, Check)]) -> Response {
    let line = |(name, check): &(&str, Check)| match check {
        Ok(()) => format!("[+] {name} ok\n"),
        Err(reason) => format!("[-] {name} failed: {reason}\n"),
    };
    let code = if checks.iter().all(|(_, check)| check.is_ok()) { 200 } else { 503 };
    Response::text(code, checks.iter().map(line).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_node::status::Alarm;
    use tidelog_types::filled;

    #[test]
    fn one_hung_shard_fails_liveness_probe() {
        let mut liveness = ShardLiveness::default();
        let report_at = |uptime_ms| Arc::new(filled!(ShardReport { uptime_ms }));
        // Shard 0 reports a new uptime in each sample, while the report of shard 1 never changes.
        for sample in 0..=u64::from(STALE_SAMPLES_MAX) {
            assert_eq!(liveness.check(), Ok(()));
            liveness.sample(&[report_at(sample + 1), report_at(1)]);
        }
        assert_eq!(liveness.check(), Err("shard 1 is hung: its event loop has not run for 10s".into()));
        liveness.sample(&[report_at(99), report_at(99)]);
        assert_eq!(liveness.check(), Ok(()));
    }

    #[test]
    fn readiness_names_failing_check_and_ignores_peers() {
        let failing_checks = |report: Option<ShardReport>, waiting_reason| {
            let checks = readiness(report.map(Arc::new).as_slice(), Ok(()), waiting_reason);
            Vec::from_iter(checks.into_iter().filter(|(_, check)| check.is_err()).map(|(name, _)| name))
        };
        let with_alarm =
            |kind| filled!(ShardReport { has_caught_up: true, alarms: vec![filled!(Alarm { kind })] });
        assert_eq!(failing_checks(None, None), ["recovered"]);
        assert_eq!(failing_checks(Some(ShardReport::default()), None), ["caught_up"]);
        assert_eq!(
            failing_checks(Some(with_alarm(AlarmKind::PeerUnreachable)), Some("joins".into())),
            ["admitted"]
        );
        assert_eq!(failing_checks(Some(with_alarm(AlarmKind::DiskFull)), None), ["disk"]);
        assert_eq!(
            failing_checks(
                Some(filled!(ShardReport { is_leaving: true, ..with_alarm(AlarmKind::DiskSlow) })),
                None
            ),
            ["staying"]
        );
    }
}
