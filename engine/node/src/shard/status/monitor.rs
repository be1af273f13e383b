//! The monitor of a shard, which completes a report once a second and checks it for alarms.
//!
//! All alarm thresholds are defined here. The node's log output, the metrics, the alerts and `tidelog health` only
//! repeat the monitor's findings. The monitor does not modify the shard, and needs no deadline, because a shard ticks
//! at least once a second.

use super::meter::Delays;
use super::replica_scan::{CatchUp, ReplicaScan, awaits_replicas};
use crate::control::ReplicaSizes;
use crate::mailbox::metrics::SharedMetrics;
use crate::model::options::Options;
use crate::model::space::format_rounded_size;
use crate::request::{Alarm, AlarmKind, CompactionFailure, GroupStall, ShardReport, WaitStatus};
use crate::shard::files::steady_clock::SteadyClock;
use crate::shard::open_wal::OpenWal;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId, filled};

const SCAN_STEP_INTERVAL: Duration = Duration::from_millis(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How much later than its first peer a node may reach the others, beyond the channel timeout. The attempts to connect
/// to each peer back off independently, by up to three seconds.
const RECONNECT_TIME: Duration = Duration::from_secs(4);
/// The number of reports in the sliding window over which ticks, writes and peers are evaluated.
const WINDOW_REPORTS: usize = 10;
/// An alarm is raised when slow ticks or slow writes take up this much of the window. It clears below half of this.
const LOST_TIME_MAX: Duration = Duration::from_secs(3);
/// A peer is unreachable if it had not responded at this many consecutive reports, and slow if it was late at this many
/// reports in the window.
const MISSES_MAX: u32 = 5;
/// A larger clock skew raises an alarm.
const SKEW_MS_MAX: u64 = 1000;
/// How long the alarm stays active after corruption has been repaired.
const CORRUPTION_ALARM_DURATION: Duration = Duration::from_secs(600);
/// A move raises an alarm if it makes no progress this long.
const MOVE_STUCK_AFTER: Duration = Duration::from_secs(10);
/// Compaction raises an alarm once this many attempts in a row have failed. One failure is normal after an election.
const COMPACTION_ATTEMPTS_MAX: u64 = 3;
/// A certificate raises an alarm in the last tenth of its lifetime, but at most two weeks before it expires. Automatic
/// issuers renew it earlier than that.
const RENEW_LIFETIME_DIVISOR: u64 = 10;
const RENEW_MS_MAX: u64 = 14 * 24 * 3_600_000;

/// The parts of the shard that are checked for alarms in addition to its report.
pub(in crate::shard) struct AlarmInputs<'a> {
    pub(in crate::shard) now: Monotonic,
    pub(in crate::shard) open: Option<&'a OpenWal>,
    /// The time of day that the shard uses, which follows the host's wall clock but does not jump with it.
    pub(in crate::shard) steady_clock: &'a SteadyClock,
    /// The number of corrupt small files and snapshots that have not been replaced yet.
    pub(in crate::shard) corrupt_files: u64,
    pub(in crate::shard) delays: Delays,
    pub(in crate::shard) is_disk_full: bool,
    /// Whether the disk has no room for the next segments, or is above its high watermark.
    pub(in crate::shard) is_space_low: bool,
    /// The membership changes that are waiting for something.
    pub(in crate::shard) moves: Vec<WaitStatus>,
}

/// A peer's recent heartbeat responses, with one bit per report. The lowest bit is the newest report.
#[derive(Clone, Copy, Default)]
struct AckHistory {
    /// Set if the response was missing.
    missed: u32,
    /// Set if the response was late or missing.
    late: u32,
    /// The round-trip time of the last late response.
    late_round_trip: Option<Duration>,
}

/// The thresholds and the history from which alarms are derived.
pub(in crate::shard) struct Monitor {
    /// A heartbeat response that takes at least this long counts as late.
    slow_round_trip: Duration,
    /// A cursor raises an alarm if it retains this many bytes.
    cursor_bytes_max: u64,
    backup_age_max: Duration,
    group_stall_max: Duration,
    local_node: NodeId,
    scan: ReplicaScan,
    /// How far the shard is from being ready after the start of its node. It stays `Done` once it has reached that.
    catch_up: CatchUp,
    /// The time of the last report for which the scan found a replica that could still catch up.
    catching_up_at: Monotonic,
    /// How long a node that has just regained its network needs to hear from the leaders.
    leader_contact_time: Duration,
    next_scan_at: Monotonic,
    next_report_at: Monotonic,
    last_report: Arc<ShardReport>,
    /// The delays of each report in the window, newest first.
    delays: VecDeque<Delays>,
    ack_history: BTreeMap<NodeId, AckHistory>,
    /// For each waiting move, the sum of the indexes that its learners have acknowledged, and the time at which that
    /// sum last increased.
    moves: BTreeMap<PartitionId, (u64, Monotonic)>,
    /// The time of the last report that found new corruption.
    corruption_at: Option<Monotonic>,
}

impl Monitor {
    /// Creates a monitor, and publishes an empty report that serves until the first tick ends.
    pub(in crate::shard) fn new(options: &Options, shared: &SharedMetrics) -> Monitor {
        let empty_report = Arc::new(filled!(ShardReport { shard: options.shard.get() }));
        shared.publish_report(&empty_report);
        Monitor {
            slow_round_trip: options.replication.election_timeout / 4,
            cursor_bytes_max: options.admin.cursor_bytes,
            backup_age_max: options.admin.backup_age,
            group_stall_max: options.admin.group_stall,
            local_node: options.node,
            scan: ReplicaScan::default(),
            catch_up: CatchUp::InProgress,
            catching_up_at: Monotonic(0),
            leader_contact_time: options.replication.channel_timeout() + RECONNECT_TIME,
            next_scan_at: Monotonic(0),
            next_report_at: Monotonic(0),
            last_report: empty_report,
            delays: VecDeque::with_capacity(WINDOW_REPORTS),
            ack_history: BTreeMap::new(),
            moves: BTreeMap::new(),
            corruption_at: None,
        }
    }

    pub(in crate::shard) fn last_report(&self) -> &ShardReport {
        &self.last_report
    }

    pub(in crate::shard) fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.last_report.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// The number of corrupt snapshots, as of the last scan of the replicas.
    pub(in crate::shard) fn corrupt_snapshot_count(&self) -> u64 {
        self.scan.last.corrupt_snapshots
    }

    /// The free space that the shard's largest snapshot needs, as of the last scan of the replicas.
    pub(in crate::shard) fn snapshot_room_bytes(&self) -> u64 {
        self.scan.last.snapshot_room_bytes
    }

    /// Whether it is time to call [`Self::step_scan`].
    #[inline]
    pub(in crate::shard) fn is_due(&self, now: Monotonic) -> bool {
        now >= self.next_scan_at
    }

    /// Scans the next few replicas. Returns whether a report is due.
    pub(in crate::shard) fn step_scan(
        &mut self,
        clock @ Clock { now, .. }: Clock,
        open: Option<&OpenWal>,
        map: Option<&PartitionMap>,
    ) -> bool {
        self.next_scan_at = now.after(SCAN_STEP_INTERVAL);
        let is_report_due = now >= self.next_report_at;
        if is_report_due {
            self.next_report_at = now.after(REPORT_INTERVAL);
            self.scan.start();
        }
        self.scan.step(clock, open, map);
        if is_report_due && self.catch_up != CatchUp::Done {
            let has_all_replicas =
                self.scan.last.is_complete && !map.is_some_and(|map| awaits_replicas(self.local_node, map));
            let catch_up = if has_all_replicas { self.scan.last.catch_up } else { CatchUp::InProgress };
            if catch_up == CatchUp::InProgress {
                self.catching_up_at = now;
            }
            // After a time without peers, every partition seems to have lacked a leader for long.
            let may_hear_from_leader =
                now.since(self.catching_up_at) < REPORT_INTERVAL + self.leader_contact_time;
            self.catch_up = match catch_up {
                CatchUp::AwaitsLeader if may_hear_from_leader => CatchUp::InProgress,
                other => other,
            };
        }
        is_report_due
    }

    /// Takes the replica sizes of the last scan, which are returned only once. A shard that is waiting for space to
    /// open its WAL counts as empty.
    pub(in crate::shard) fn take_sizes(&mut self) -> Option<ReplicaSizes> {
        self.scan.last.sizes.take()
    }

    /// Adds the replicas, the peers and the alarms to a report, and logs the alarms that were raised or cleared.
    pub(in crate::shard) fn complete_report(
        &mut self,
        mut report: ShardReport,
        inputs: &AlarmInputs<'_>,
    ) -> &Arc<ShardReport> {
        self.delays.truncate(WINDOW_REPORTS - 1);
        self.delays.push_front(inputs.delays);
        report.replicas = self.scan.last.replicas;
        report.has_caught_up = self.catch_up != CatchUp::InProgress;
        if inputs.is_disk_full && inputs.open.is_none() {
            self.scan.last.sizes.get_or_insert_default();
        }
        self.sample_peers(&mut report, inputs);
        let slow_ticks_alarm = self.check_slow_ticks(report.shard);
        // A shard that rarely gets to run would wrongly conclude that its disk and its peers are slow.
        let is_responsive = slow_ticks_alarm.is_none();
        let free_bytes = report.metrics.free_bytes;
        let local_alarms = [
            (
                AlarmKind::DiskFull,
                inputs.is_disk_full.then(|| {
                    format!(
                        "the disk is full ({} free), so appends are rejected",
                        format_rounded_size(free_bytes)
                    )
                }),
            ),
            (
                AlarmKind::DiskLow,
                (inputs.is_space_low && !inputs.is_disk_full)
                    .then(|| format!("the disk is nearly full ({} free)", format_rounded_size(free_bytes))),
            ),
            (AlarmKind::NodeSlow, slow_ticks_alarm),
            (AlarmKind::DiskSlow, self.check_slow_writes(&report, is_responsive)),
            (AlarmKind::ClockSkew, check_clock_skew(&report, inputs.steady_clock)),
            (AlarmKind::Corruption, self.check_corruption(&report, inputs)),
            (AlarmKind::FileInaccessible, inputs.open.and_then(check_inaccessible_files)),
            (AlarmKind::MoveStuck, self.check_stuck_moves(inputs)),
            (
                AlarmKind::PartitionStuck,
                self.scan.last.stuck.as_ref().map(|(id, reason)| format!("partition {id} is stuck: {reason}")),
            ),
            (AlarmKind::SnapshotStuck, inputs.open.and_then(|open| open.snapshots.problem(inputs.now))),
            (AlarmKind::RetentionSuspended, self.check_suspended_retention(inputs)),
            (AlarmKind::CursorBehind, self.check_cursor_lag(inputs)),
            (
                AlarmKind::CertificateExpires,
                check_certificate_expiry(&report, inputs.steady_clock.wall().get()),
            ),
            (
                AlarmKind::AcceptsPlaintext,
                report.traffic.accepts_plaintext.then(|| {
                    "security.mode = \"prefer_tls\" grants all permissions to anyone who connects without TLS".into()
                }),
            ),
            (AlarmKind::QuotaReached, self.check_quota(inputs)),
            (AlarmKind::BackupOld, self.check_backup_age(&report, inputs)),
            (AlarmKind::PossibleLoss, self.check_possible_loss(inputs)),
            (AlarmKind::CompactionFailing, check_compaction(&report)),
            (AlarmKind::ArchiveFailing, report.archive.as_ref().and_then(|archive| archive.problem.clone())),
            (AlarmKind::GroupStuck, self.check_stuck_group(&report)),
        ];
        let local_alarms =
            local_alarms.into_iter().filter_map(|(kind, text)| Some(filled!(Alarm { kind, text: text? })));
        let peer_alarms = self
            .ack_history
            .iter()
            .filter(|_| is_responsive)
            .filter_map(|(node, history)| self.check_peer(*node, *history));
        report.alarms = local_alarms.chain(peer_alarms).collect();
        self.log_changes(&mut report);
        self.last_report = Arc::new(report);
        &self.last_report
    }

    /// Logs the alarms that were raised or cleared, and updates the age of those that remain active.
    fn log_changes(&self, report: &mut ShardReport) {
        let is_same = |one: &Alarm, other: &Alarm| (one.kind, one.peer) == (other.kind, other.peer);
        let shard = report.shard;
        for alarm in &mut report.alarms {
            match self.last_report.alarms.iter().find(|previous| is_same(previous, alarm)) {
                Some(previous) => {
                    alarm.for_ms =
                        previous.for_ms + report.uptime_ms.saturating_sub(self.last_report.uptime_ms)
                }
                None => tracing::warn!(shard, alarm = alarm.kind.name(), "{}", alarm.text),
            }
        }
        for cleared in self
            .last_report
            .alarms
            .iter()
            .filter(|previous| !report.alarms.iter().any(|alarm| is_same(previous, alarm)))
        {
            let alarm = cleared.kind.name();
            let peer = cleared.peer.map(NodeId::get);
            tracing::info!(shard, alarm, peer, lasted_ms = cleared.for_ms, "the alarm has cleared");
        }
    }

    /// Samples the peers' round-trip times and clocks from their last heartbeat responses.
    fn sample_peers(&mut self, report: &mut ShardReport, inputs: &AlarmInputs<'_>) {
        report.peers.clone_from(&self.scan.last.peers);
        self.ack_history.retain(|node, _| report.peers.iter().any(|peer| peer.node == *node));
        let mut skews = Vec::new();
        for peer in &mut report.peers {
            let ack = inputs.open.and_then(|open| open.liveness.slowest_ack(peer.node));
            let round_trip = ack.map(|ack| ack.acked_at.since(ack.sent_at));
            peer.round_trip_us = round_trip.map(|time| time.as_micros() as u64);
            let history = self.ack_history.entry(peer.node).or_default();
            // The reports that an unreachable peer missed before it came back do not count towards its being slow.
            if ack.is_some() && history.missed.trailing_ones() >= MISSES_MAX {
                *history = AckHistory { missed: history.missed, ..AckHistory::default() };
            }
            history.missed = history.missed << 1 | u32::from(ack.is_none());
            history.late =
                history.late << 1 | u32::from(round_trip.is_none_or(|time| time >= self.slow_round_trip));
            history.late_round_trip =
                round_trip.filter(|time| *time >= self.slow_round_trip).or(history.late_round_trip);
            // The peer read its clock at some time between the heartbeat and the response, so take the smallest skew in
            // that range.
            skews.extend(ack.map(|ack| {
                let skew = i128::from(inputs.steady_clock.wall().get()) - i128::from(ack.wall.get());
                let [min_skew, max_skew] =
                    [ack.sent_at, ack.acked_at].map(|at| skew - inputs.now.since(at).as_millis() as i128);
                i64::try_from(0.max(min_skew).min(max_skew)).unwrap_or(i64::MIN)
            }));
        }
        // Report the median by magnitude, so that one peer with a wrong clock does not raise the alarm on this node.
        skews.sort_unstable_by_key(|skew| skew.unsigned_abs());
        report.clock_skew_ms = skews.get(skews.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    }

    fn check_peer(&self, node: NodeId, history: AckHistory) -> Option<Alarm> {
        let late_count = (history.late % (1 << WINDOW_REPORTS)).count_ones();
        let was_slow = self.last_report.alarms.iter().any(|alarm| alarm.peer == Some(node));
        let (kind, text) = if history.missed.trailing_ones() >= MISSES_MAX {
            (
                AlarmKind::PeerUnreachable,
                format!("node {node} is not responding to heartbeats: the node or the link to it is down"),
            )
        } else if was_slow && late_count >= MISSES_MAX / 2
            || history.missed & 1 == 0 && late_count >= MISSES_MAX
        {
            // An active alarm stays until half the threshold, so that it does not flap. A new alarm needs a response at
            // the newest report, because a silent peer may be about to count as unreachable instead.
            let ms = self.slow_round_trip.as_millis();
            let last = history.late_round_trip.map_or("got no response".to_owned(), |time| {
                format!("had a round trip of {} ms", time.as_millis())
            });
            (
                AlarmKind::PeerSlow,
                format!(
                    "the link to node {node} is slow: {late_count} of {WINDOW_REPORTS} heartbeats took over {ms} ms, \
                     and the last of them {last}"
                ),
            )
        } else {
            return None;
        };
        Some(filled!(Alarm { kind, peer: Some(node), text }))
    }

    /// The time lost in the window, if it is enough to raise the alarm or to keep it active.
    fn lost_time(&self, kind: AlarmKind, field: fn(&Delays) -> Duration) -> Option<Duration> {
        let total = self.delays.iter().map(field).sum();
        (total >= if self.has_alarm(kind) { LOST_TIME_MAX / 2 } else { LOST_TIME_MAX }).then_some(total)
    }

    fn check_slow_ticks(&self, shard: u32) -> Option<String> {
        let lost_seconds = self.lost_time(AlarmKind::NodeSlow, |delays| delays.slow_tick_time)?.as_secs_f64();
        let longest_ms = self.delays.iter().map(|delays| delays.longest_tick).max()?.as_millis();
        Some(format!(
            "the process is slow: shard {shard} recently paused for {lost_seconds:.1} s, up to {longest_ms} ms at a \
             time"
        ))
    }

    fn check_slow_writes(&self, report: &ShardReport, is_responsive: bool) -> Option<String> {
        if report.metrics.stalled_ms > 0 {
            return Some(format!(
                "the disk is slow: a write has been pending for {} ms",
                report.metrics.stalled_ms
            ));
        }
        let sum = |field: fn(&Delays) -> u64| self.delays.iter().map(field).sum::<u64>();
        let writes = sum(|delays| delays.writes);
        let slow_count = sum(|delays| delays.slow_writes);
        let mean_ms = sum(|delays| delays.slow_write_time.as_millis() as u64).checked_div(slow_count)?;
        let exceeds_lost_time =
            self.lost_time(AlarmKind::DiskSlow, |delays| delays.slow_write_time).is_some();
        // A shard that rarely writes loses little time in total, so the disk also counts as slow if most of its writes,
        // and at least three, were slow.
        (is_responsive && (exceeds_lost_time || slow_count >= 3 && slow_count > writes / 2)).then(|| {
            format!(
                "the disk is slow: {slow_count} of the last {writes} durable writes took {mean_ms} ms on average"
            )
        })
    }

    fn check_corruption(&mut self, report: &ShardReport, inputs: &AlarmInputs<'_>) -> Option<String> {
        let AlarmInputs { now, corrupt_files, .. } = *inputs;
        if report.corruption_found > self.last_report.corruption_found {
            self.corruption_at = Some(now);
        }
        let shard = report.shard;
        let entries = report.replicas.corrupt_entries;
        if entries > 0 {
            return Some(format!("the WAL of shard {shard} is corrupt; entries not yet repaired: {entries}"));
        } else if corrupt_files > 0 {
            return Some(format!(
                "shard {shard} has corrupt snapshots or metadata files; files not yet replaced: {corrupt_files}"
            ));
        }
        self.corruption_at.filter(|at| now.since(*at) < CORRUPTION_ALARM_DURATION)?;
        Some(format!(
            "shard {shard} had corruption, but no corrupt entries or files remain; corruptions found since startup: {}",
            report.corruption_found
        ))
    }

    fn check_stuck_moves(&mut self, inputs: &AlarmInputs<'_>) -> Option<String> {
        let previous_moves = std::mem::take(&mut self.moves);
        let open = inputs.open?;
        let mut stuck_move = None;
        // An idle move may merely be queued after other moves. Its leader reports any other reason.
        for wait in inputs.moves.iter().filter(|wait| wait.kind != "move_idle") {
            let mut stuck_for = Duration::from_millis(wait.waited_ms);
            if let Some(local) = wait.partition.and_then(|id| open.replicas.running.get(id)) {
                let id = local.id();
                let replica = local.replica();
                let learners =
                    || replica.followers().filter(|peer| !replica.configuration().is_voter(peer.node));
                let matched_sum = learners().map(|peer| peer.matched.get()).sum();
                let is_fetching_snapshot = learners()
                    .any(|peer| peer.needs_snapshot && open.liveness.last_acked(peer.node, id).is_some());
                let unchanged_progress = previous_moves
                    .get(&id)
                    .filter(|(previous_sum, _)| *previous_sum == matched_sum && !is_fetching_snapshot);
                let since = unchanged_progress.map_or(inputs.now, |(_, since)| *since);
                self.moves.insert(id, (matched_sum, since));
                stuck_for = inputs.now.since(since);
            }
            stuck_move = stuck_move.or((stuck_for >= MOVE_STUCK_AFTER).then_some(wait));
        }
        let WaitStatus { subject, waits_for, waited_ms, command, .. } = stuck_move?;
        Some(format!("{subject} has waited {} s for {waits_for}; to resolve: `{command}`", waited_ms / 1000))
    }

    fn check_quota(&self, inputs: &AlarmInputs<'_>) -> Option<String> {
        let (id, quota) = self.scan.last.at_quota?;
        let origin = inputs.open?.replicas.absent.origin(id)?;
        let log = &origin.log;
        let number = origin.number;
        Some(format!(
            "partition {number} of log {log} has reached its quota of {}, so appends are rejected",
            format_rounded_size(quota)
        ))
    }

    fn check_suspended_retention(&self, inputs: &AlarmInputs<'_>) -> Option<String> {
        let log = &inputs.open?.replicas.absent.origin(self.scan.last.suspended_retention?)?.log;
        Some(format!(
            "log {log} keeps all its records, because a restore or a recovery has suspended its retention"
        ))
    }

    /// Every replica raises this alarm, so that it is also reported while the partition has no leader.
    fn check_possible_loss(&self, inputs: &AlarmInputs<'_>) -> Option<String> {
        let (id, loss) = self.scan.last.possible_loss?;
        // The consistent core has no origin.
        let origin = inputs.open?.replicas.absent.origin(id);
        let (log, number) = origin.map_or(("", 0), |origin| (origin.log.as_str(), origin.number));
        Some(loss.describe(id, log, number))
    }

    /// Checks the age of the last backup. Only the leader of the consistent core raises this alarm, because it concerns
    /// the whole cluster.
    fn check_backup_age(&self, report: &ShardReport, inputs: &AlarmInputs<'_>) -> Option<String> {
        let age = report.backup_age_ms.map(Duration::from_millis).filter(|age| *age > self.backup_age_max)?;
        let is_core_leader = inputs.open?.replicas.running.get(PartitionId::CORE)?.replica().is_leader();
        is_core_leader
            .then(|| format!("the last complete backup began {:.1} h ago", age.as_secs_f64() / 3600.0))
    }

    fn check_stuck_group(&self, report: &ShardReport) -> Option<String> {
        let GroupStall { group, topic, partition, lag_records, stalled_ms, .. } =
            report.kafka.as_ref()?.groups.longest_stall.as_ref()?;
        let stalled_for = Duration::from_millis(*stalled_ms);
        // A client chooses the group's name, so the name is escaped.
        (stalled_for >= self.group_stall_max).then(|| {
            format!(
                "consumer group {group:?} has made no progress in {topic}/{partition} for {} s, and its lag there \
                 is {lag_records}",
                stalled_for.as_secs()
            )
        })
    }

    fn check_cursor_lag(&self, inputs: &AlarmInputs<'_>) -> Option<String> {
        let bytes = self.scan.last.replicas.cursor_bytes;
        let (id, name) = self.scan.last.cursor.filter(|_| bytes >= self.cursor_bytes_max)?;
        let origin = inputs.open?.replicas.absent.origin(id)?;
        let log = &origin.log;
        let number = origin.number;
        Some(format!(
            "cursor {name} prevents {} from being trimmed in partition {number} of log {log}",
            format_rounded_size(bytes)
        ))
    }
}

fn check_compaction(report: &ShardReport) -> Option<String> {
    let CompactionFailure { topic, attempts, error, .. } =
        report.kafka.as_ref()?.compaction.worst_failure.as_ref()?;
    (*attempts >= COMPACTION_ATTEMPTS_MAX)
        .then(|| format!("the compaction of log {topic} has failed {attempts} times in a row: {error}"))
}

fn check_inaccessible_files(open: &OpenWal) -> Option<String> {
    let mut files = open.wal.bad_files();
    let error = &files.next()?.error;
    Some(match files.len() {
        0 => format!("a WAL file is inaccessible: {error}"),
        other_count => format!("{} WAL files are inaccessible; first error: {error}", other_count + 1),
    })
}

fn check_clock_skew(report: &ShardReport, steady_clock: &SteadyClock) -> Option<String> {
    // The steady clock reports a wait while it ignores a large step of the host's clock.
    let (skew_ms, reference) = match steady_clock.wait_status() {
        Some(_) => (steady_clock.step_ms(), "the time that the node uses"),
        None => (report.clock_skew_ms, "the time of its peers"),
    };
    let seconds = skew_ms.unsigned_abs() as f64 / 1e3;
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    (skew_ms.unsigned_abs() > SKEW_MS_MAX)
        .then(|| format!("the clock is {seconds:.1} s {direction} {reference}"))
}

fn check_certificate_expiry(report: &ShardReport, now_ms: u64) -> Option<String> {
    let expiry_ms = report.traffic.certificate_expiry_ms?;
    let lifetime_ms = expiry_ms.saturating_sub(report.traffic.certificate_start_ms);
    match expiry_ms.saturating_sub(now_ms) {
        0 => Some("the certificate has expired, so new connections fail: issue a new one".into()),
        remaining_ms => {
            (remaining_ms <= (lifetime_ms / RENEW_LIFETIME_DIVISOR).min(RENEW_MS_MAX)).then(|| {
                format!(
                    "the certificate expires within {} h: issue a new one",
                    remaining_ms.div_ceil(3_600_000)
                )
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_alarm_depends_on_remaining_share_of_lifetime() {
        const HOUR_MS: u64 = 3_600_000;
        for (lifetime_hours, min_safe_hours) in [(72, 8), (365 * 24, 14 * 24 + 1)] {
            let mut report = ShardReport::default();
            let expiry_ms = 500_000 * HOUR_MS;
            (report.traffic.certificate_start_ms, report.traffic.certificate_expiry_ms) =
                (expiry_ms - lifetime_hours * HOUR_MS, Some(expiry_ms));
            let is_alarm = [lifetime_hours, min_safe_hours, min_safe_hours - 1, 0].map(|remaining_hours| {
                check_certificate_expiry(&report, expiry_ms - remaining_hours * HOUR_MS).is_some()
            });
            assert_eq!(is_alarm, [false, false, true, true]);
        }
    }
}
