//! The monitor of a shard: it completes a report once a second, and judges it for symptoms.
//!
//! This is the only place with thresholds of symptoms. The log, the metrics, the alerts and `tidelog cluster health` repeat its
//! judgement. It changes nothing in the shard, and needs no deadline, because a shard has a turn at least once a second.

use super::census::Census;
use super::meter::Delays;
use crate::control::ReplicaSizes;
use crate::mailbox::metrics::SharedMetrics;
use crate::model::options::Options;
use crate::model::space::about;
use crate::request::{ShardReport, Symptom, SymptomKind, WaitStatus};
use crate::shard::files::steady_clock::SteadyClock;
use crate::shard::lifecycle::open_wal::OpenWal;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId, filled};

const COUNT_EVERY: Duration = Duration::from_millis(10);
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The number of reports over which turns, writes and peers are judged.
const WINDOW: usize = 10;
/// Slow turns or writes that fill this much of the window are a symptom. It ends below half of this.
const LOST_MAX: Duration = Duration::from_secs(3);
/// A peer is unreachable if it was silent at this many reports in a row, and slow if it was late at as many of the window.
const MISSES_MAX: u32 = 5;
const SKEW_MS_MAX: u64 = 1000;
/// The time for which repaired damage stays a symptom.
const DAMAGE_SHOWN: Duration = Duration::from_secs(600);
const MOVE_STANDS_MAX: Duration = Duration::from_secs(10);
/// A certificate is a symptom in the last tenth of its life, and for at most two weeks. Automatic issuers renew it earlier.
const RENEW_PART: u64 = 10;
const RENEW_MS_MAX: u64 = 14 * 24 * 3_600_000;

/// The parts of the shard that are judged beside its report.
pub(in crate::shard) struct SymptomInputs<'a> {
    pub(in crate::shard) now: Monotonic,
    pub(in crate::shard) open: Option<&'a OpenWal>,
    pub(in crate::shard) steady: &'a SteadyClock,
    pub(in crate::shard) delays: Delays,
    pub(in crate::shard) is_full: bool,
    /// Whether the disk lacks room for the next segments, or is above its high watermark.
    pub(in crate::shard) is_space_low: bool,
    /// The waits of changes of members.
    pub(in crate::shard) moves: Vec<WaitStatus>,
}

/// One bit for each of the last reports, the newest in the lowest.
#[derive(Clone, Copy, Default)]
struct ReportBits {
    silent: u32,
    /// Late or silent.
    late: u32,
}

/// The history that symptoms are judged by.
pub(in crate::shard) struct Monitor {
    slow_round_trip: Duration,
    cursor_bytes_max: u64,
    backup_age_max: Duration,
    census: Census,
    count_at: Monotonic,
    report_at: Monotonic,
    last: Arc<ShardReport>,
    delays: VecDeque<Delays>,
    answers: BTreeMap<NodeId, ReportBits>,
    /// For each waiting move, the sum of the indexes that its learners have confirmed, and the time at which it last rose.
    moves: BTreeMap<PartitionId, (u64, Monotonic)>,
    damage_at: Option<Monotonic>,
}

impl Monitor {
    /// Creates a monitor, and publishes an empty report for the time until the first turn ends.
    pub(in crate::shard) fn new(options: &Options, shared: &SharedMetrics) -> Monitor {
        let last = Arc::new(filled!(ShardReport { shard: options.shard.get() }));
        shared.publish_report(&last);
        Monitor {
            slow_round_trip: options.replication.election_timeout / 4,
            cursor_bytes_max: options.admin.cursor_bytes,
            backup_age_max: options.admin.backup_age,
            census: Census::default(),
            count_at: Monotonic(0),
            report_at: Monotonic(0),
            last,
            delays: VecDeque::with_capacity(WINDOW),
            answers: BTreeMap::new(),
            moves: BTreeMap::new(),
            damage_at: None,
        }
    }

    pub(in crate::shard) fn last(&self) -> &ShardReport {
        &self.last
    }

    pub(in crate::shard) fn has(&self, kind: SymptomKind) -> bool {
        self.last.symptoms.iter().any(|symptom| symptom.kind == kind)
    }

    /// Whether [`Self::count`] is to be called.
    #[inline]
    pub(in crate::shard) fn is_due(&self, now: Monotonic) -> bool {
        now >= self.count_at
    }

    /// Counts some replicas. Returns whether a report is due.
    pub(in crate::shard) fn count(
        &mut self,
        clock @ Clock { now, .. }: Clock,
        open: Option<&OpenWal>,
        map: Option<&PartitionMap>,
    ) -> bool {
        self.count_at = now.after(COUNT_EVERY);
        let reports = now >= self.report_at;
        if reports {
            self.report_at = now.after(REPORT_EVERY);
            self.census.begin();
        }
        self.census.step(clock, open, map);
        reports
    }

    /// Takes the sizes of the last count, once. A shard that waits for space to open its WAL counts as empty.
    pub(in crate::shard) fn take_sizes(&mut self) -> Option<ReplicaSizes> {
        self.census.last.sizes.take()
    }

    /// Adds the replicas, the peers and the symptoms to a report, and logs the symptoms that begin or end.
    pub(in crate::shard) fn complete(
        &mut self,
        mut report: ShardReport,
        scene: &SymptomInputs<'_>,
    ) -> &Arc<ShardReport> {
        self.delays.truncate(WINDOW - 1);
        self.delays.push_front(scene.delays);
        report.replicas = self.census.last.replicas;
        report.has_caught_up =
            self.last.has_caught_up || self.census.last.is_whole && !self.census.last.catches_up;
        if scene.is_full && scene.open.is_none() {
            self.census.last.sizes.get_or_insert_default();
        }
        self.sample_peers(&mut report, scene);
        let slow_turns = self.slow_turns(report.shard);
        // A shard that seldom runs finds its disk and its peers slow.
        let runs = slow_turns.is_none();
        let free = report.metrics.free_bytes;
        let own = [
            (
                SymptomKind::DiskFull,
                scene
                    .is_full
                    .then(|| format!("the disk is full ({} free), so appends are refused", about(free))),
            ),
            (
                SymptomKind::DiskLow,
                (scene.is_space_low && !scene.is_full)
                    .then(|| format!("the disk is nearly full ({} free)", about(free))),
            ),
            (SymptomKind::NodeSlow, slow_turns),
            (SymptomKind::DiskSlow, self.slow_writes(&report, runs)),
            (SymptomKind::ClockSkew, wrong_clock(&report, scene.steady)),
            (SymptomKind::Damage, self.damage(&report, scene.now)),
            (SymptomKind::FileInaccessible, scene.open.and_then(inaccessible_files)),
            (SymptomKind::MoveStuck, self.stuck_move(scene)),
            (
                SymptomKind::PartitionStuck,
                self.census.last.stuck.map(|(id, why)| format!("partition {id} is stuck: {why}")),
            ),
            (SymptomKind::CursorBehind, self.cursor(scene)),
            (SymptomKind::CertificateExpires, expiring(&report, scene.steady.wall().get())),
            (
                SymptomKind::AcceptsPlain,
                report
                    .traffic
                    .accepts_plain
                    .then(|| "security.accept_plain gives all rights to anybody without TLS".into()),
            ),
            (SymptomKind::QuotaReached, self.quota(scene)),
            (SymptomKind::BackupOld, self.old_backup(&report, scene)),
        ];
        let own = own.into_iter().filter_map(|(kind, text)| Some(filled!(Symptom { kind, text: text? })));
        let peers =
            self.answers.iter().filter(|_| runs).filter_map(|(node, answers)| self.peer(*node, *answers));
        report.symptoms = own.chain(peers).collect();
        self.log_changes(&mut report);
        self.last = Arc::new(report);
        &self.last
    }

    /// Logs the symptoms that begin or end, and gives the others their age.
    fn log_changes(&self, report: &mut ShardReport) {
        let is_same = |one: &Symptom, other: &Symptom| (one.kind, one.peer) == (other.kind, other.peer);
        let shard = report.shard;
        for symptom in &mut report.symptoms {
            match self.last.symptoms.iter().find(|known| is_same(known, symptom)) {
                Some(known) => {
                    symptom.for_ms = known.for_ms + report.uptime_ms.saturating_sub(self.last.uptime_ms)
                }
                None => tracing::warn!(shard, symptom = symptom.kind.name(), "{}", symptom.text),
            }
        }
        for ended in
            self.last.symptoms.iter().filter(|known| !report.symptoms.iter().any(|it| is_same(known, it)))
        {
            let (symptom, peer) = (ended.kind.name(), ended.peer.map(NodeId::get));
            tracing::info!(shard, symptom, peer, lasted_ms = ended.for_ms, "the symptom has ended");
        }
    }

    /// Takes the round trips and the clocks of the peers from their last answers.
    fn sample_peers(&mut self, report: &mut ShardReport, scene: &SymptomInputs<'_>) {
        report.peers.clone_from(&self.census.last.peers);
        self.answers.retain(|node, _| report.peers.iter().any(|peer| peer.node == *node));
        let mut leads = Vec::new();
        for peer in &mut report.peers {
            let answer = scene.open.and_then(|open| open.liveness.slowest_answer(peer.node));
            let round_trip = answer.map(|answer| answer.answered.since(answer.sent));
            peer.round_trip_us = round_trip.map(|time| time.as_micros() as u64);
            let answers = self.answers.entry(peer.node).or_default();
            // The time before an unreachable peer returns does not make it slow.
            if answer.is_some() && answers.silent.trailing_ones() >= MISSES_MAX {
                answers.late = 0;
            }
            answers.silent = answers.silent << 1 | u32::from(answer.is_none());
            answers.late =
                answers.late << 1 | u32::from(round_trip.is_none_or(|time| time >= self.slow_round_trip));
            // The peer has read its clock at some time between the heartbeat and its answer.
            leads.extend(answer.map(|answer| {
                let lead = i128::from(scene.steady.wall().get()) - i128::from(answer.wall.get());
                let [least, most] =
                    [answer.sent, answer.answered].map(|at| lead - scene.now.since(at).as_millis() as i128);
                i64::try_from(0.max(least).min(most)).unwrap_or(i64::MIN)
            }));
        }
        leads.sort_unstable_by_key(|lead| lead.unsigned_abs());
        report.clock_skew_ms = leads.get(leads.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    }

    fn peer(&self, node: NodeId, answers: ReportBits) -> Option<Symptom> {
        let late = (answers.late % (1 << WINDOW)).count_ones();
        let was_slow = self.last.symptoms.iter().any(|it| it.peer == Some(node));
        let (kind, text) = if answers.silent.trailing_ones() >= MISSES_MAX {
            (SymptomKind::PeerUnreachable, format!("node {node} does not answer heartbeats"))
        } else if was_slow && late >= MISSES_MAX / 2 || answers.silent & 1 == 0 && late >= MISSES_MAX {
            let ms = self.slow_round_trip.as_millis();
            (
                SymptomKind::PeerSlow,
                format!("node {node} is slow: {late} of {WINDOW} heartbeats took over {ms} ms"),
            )
        } else {
            return None;
        };
        Some(filled!(Symptom { kind, peer: Some(node), text }))
    }

    /// The lost time of the window, if it makes or keeps a symptom.
    fn lost(&self, kind: SymptomKind, of: fn(&Delays) -> Duration) -> Option<Duration> {
        let lost = self.delays.iter().map(of).sum();
        (lost >= if self.has(kind) { LOST_MAX / 2 } else { LOST_MAX }).then_some(lost)
    }

    fn slow_turns(&self, shard: u32) -> Option<String> {
        let lost = self.lost(SymptomKind::NodeSlow, |delays| delays.turns)?.as_secs_f64();
        let longest = self.delays.iter().map(|delays| delays.longest_turn).max()?.as_millis();
        Some(format!(
            "the process is slow: shard {shard} has lately stood still for {lost:.1} s, up to {longest} ms at a time"
        ))
    }

    fn slow_writes(&self, report: &ShardReport, runs: bool) -> Option<String> {
        if report.metrics.stalled_ms > 0 {
            return Some(format!(
                "the disk is slow: a write has waited for {} ms",
                report.metrics.stalled_ms
            ));
        }
        let sum = |of: fn(&Delays) -> u64| self.delays.iter().map(of).sum::<u64>();
        let (writes, slow) = (sum(|delays| delays.writes), sum(|delays| delays.slow_writes));
        let mean = sum(|delays| delays.slow_write_time.as_millis() as u64).checked_div(slow)?;
        let fills = self.lost(SymptomKind::DiskSlow, |delays| delays.slow_write_time).is_some();
        (runs && (fills || slow >= 3 && slow > writes / 2)).then(|| {
            format!("the disk is slow: {slow} of the last {writes} durable writes took {mean} ms on average")
        })
    }

    fn damage(&mut self, report: &ShardReport, now: Monotonic) -> Option<String> {
        if report.damage_found > self.last.damage_found {
            self.damage_at = Some(now);
        }
        let (shard, entries) = (report.shard, report.replicas.damaged_entries);
        if entries > 0 {
            return Some(format!(
                "the WAL of shard {shard} is damaged; entries that are not repaired: {entries}"
            ));
        }
        self.damage_at.filter(|at| now.since(*at) < DAMAGE_SHOWN)?;
        Some(format!(
            "the WAL of shard {shard} was damaged, and no entry is corrupt any more; findings since the start: {}",
            report.damage_found
        ))
    }

    fn stuck_move(&mut self, scene: &SymptomInputs<'_>) -> Option<String> {
        let (before, open, mut stuck) = (std::mem::take(&mut self.moves), scene.open?, None);
        // An idle move may only wait for its turn. Its leader reports any other reason.
        for wait in scene.moves.iter().filter(|wait| wait.kind != "move_idle") {
            let mut stands = Duration::from_millis(wait.waited_ms);
            if let Some(local) = wait.partition.and_then(|id| open.replicas.partitions.get(id)) {
                let (id, replica) = (local.id(), local.replica());
                let learners =
                    || replica.followers().filter(|peer| !replica.configuration().is_voter(peer.node));
                let confirmed = learners().map(|peer| peer.matched.get()).sum();
                let fetches = learners()
                    .any(|peer| peer.needs_snapshot && open.liveness.answered(peer.node, id).is_some());
                let unchanged = before.get(&id).filter(|(then, _)| *then == confirmed && !fetches);
                let since = unchanged.map_or(scene.now, |(_, since)| *since);
                self.moves.insert(id, (confirmed, since));
                stands = scene.now.since(since);
            }
            stuck = stuck.or(Some(wait).filter(|_| stands >= MOVE_STANDS_MAX));
        }
        let WaitStatus { subject, waits_for, waited_ms, command, .. } = stuck?;
        Some(format!("{subject} has waited {} s for {waits_for}; way out: `{command}`", waited_ms / 1000))
    }

    fn quota(&self, scene: &SymptomInputs<'_>) -> Option<String> {
        let (id, quota) = self.census.last.at_quota?;
        let origin = scene.open?.replicas.origins.get(&id)?;
        let (log, number) = (&origin.log, origin.number);
        Some(format!(
            "partition {number} of the log {log} has reached its quota of {}, and refuses appends",
            about(quota)
        ))
    }

    /// Only the core's leader reports it, because it concerns the whole cluster.
    fn old_backup(&self, report: &ShardReport, scene: &SymptomInputs<'_>) -> Option<String> {
        let age = report.backup_age_ms.map(Duration::from_millis).filter(|age| *age > self.backup_age_max)?;
        let leads = scene.open?.replicas.partitions.get(PartitionId::CORE)?.replica().is_leader();
        leads.then(|| format!("the last complete backup began {:.1} h ago", age.as_secs_f64() / 3600.0))
    }

    fn cursor(&self, scene: &SymptomInputs<'_>) -> Option<String> {
        let bytes = self.census.last.replicas.cursor_bytes;
        let (id, name) = self.census.last.cursor.filter(|_| bytes >= self.cursor_bytes_max)?;
        let origin = scene.open?.replicas.origins.get(&id)?;
        let (log, number) = (&origin.log, origin.number);
        Some(format!("the cursor {name} holds {} of partition {number} of the log {log}", about(bytes)))
    }
}

fn inaccessible_files(open: &OpenWal) -> Option<String> {
    let mut files = open.wal.bad_files();
    let error = &files.next()?.error;
    Some(match files.len() {
        0 => format!("a file of the WAL is inaccessible: {error}"),
        more => format!("{} files of the WAL are inaccessible; the first: {error}", more + 1),
    })
}

fn wrong_clock(report: &ShardReport, steady: &SteadyClock) -> Option<String> {
    let (lead_ms, reference) = match steady.wait() {
        Some(_) => (steady.step_ms(), "the time that the node uses"),
        None => (report.clock_skew_ms, "the time of its peers"),
    };
    let (seconds, side) =
        (lead_ms.unsigned_abs() as f64 / 1e3, if lead_ms > 0 { "ahead of" } else { "behind" });
    (lead_ms.unsigned_abs() > SKEW_MS_MAX).then(|| format!("the clock is {seconds:.1} s {side} {reference}"))
}

fn expiring(report: &ShardReport, now_ms: u64) -> Option<String> {
    let end = report.traffic.certificate_expiry_ms?;
    let life = end.saturating_sub(report.traffic.certificate_start_ms);
    match end.saturating_sub(now_ms) {
        0 => Some("the certificate has expired, so new connections fail: issue a new one".into()),
        left => (left <= (life / RENEW_PART).min(RENEW_MS_MAX)).then(|| {
            format!("the certificate expires within {} h: issue a new one", left.div_ceil(3_600_000))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_judged_by_the_share_of_its_life_that_is_left() {
        const HOUR: u64 = 3_600_000;
        for (life, last_calm) in [(72, 8), (365 * 24, 14 * 24 + 1)] {
            let (mut report, end) = (ShardReport::default(), 500_000 * HOUR);
            (report.traffic.certificate_start_ms, report.traffic.certificate_expiry_ms) =
                (end - life * HOUR, Some(end));
            let is_symptom = [life, last_calm, last_calm - 1, 0]
                .map(|left| expiring(&report, end - left * HOUR).is_some());
            assert_eq!(is_symptom, [false, false, true, true]);
        }
    }
}
