use super::*;
use crate::coordinator::group::{JoinRequest, is_provisional};
use crate::coordinator::journal::{APPEND_TIMEOUT, RETRY_INTERVAL, REWRITE_AFTER_RECORDS, REWRITE_BACKOFF};
use crate::coordinator::memory::ABANDONED_AFTER;
use crate::coordinator::records::{StoredMember, replay};
use crate::wire::messages::{join_group, sync_group};
use tidelog_node::Offset;
use tidelog_types::{LogId, RecoveryEpoch, ReplicatedMs};

const DAY: Duration = Duration::from_secs(86_400);
const RETENTION: Duration = Duration::from_secs(7 * 86_400);
const ALICE: PrincipalId = PrincipalId(1);
const BOB: PrincipalId = PrincipalId(2);
/// A commit with this much metadata takes about 1 MiB, so that a few groups fill the memory.
const MIB: usize = 1 << 20;

/// A coordinator's table, with its partition and its clocks.
struct Rig {
    table: GroupTable,
    /// Each record that was ever appended, with its timestamp and recovery epoch.
    log: Vec<(Vec<u8>, ReplicatedMs, RecoveryEpoch)>,
    bounds: Bounds,
    now: Monotonic,
    time: ReplicatedMs,
    /// The client that sends the requests.
    client: PrincipalId,
    next_member_id: u32,
}

impl Rig {
    fn new() -> Rig {
        let now = Monotonic(0);
        let time = ReplicatedMs(1_000_000);
        let expiry = Expiry::new(RETENTION, Reading::new(now, now, time));
        let table = GroupTable::new(now, BTreeMap::new(), Bounds::default(), expiry);
        let log = Vec::new();
        let bounds = Bounds::default();
        let client = PrincipalId::NONE;
        Rig { table, log, bounds, now, time, client, next_member_id: 0 }
    }

    fn reading(&self) -> Reading {
        Reading::new(self.now, self.now, self.time)
    }

    /// Replaces the table with one that is loaded from the log.
    fn fail_over(&mut self) {
        let mut groups = BTreeMap::new();
        for (payload, time, epoch) in &self.log[self.bounds.start.0 as usize..] {
            replay(&mut groups, payload, *time, *epoch).unwrap();
        }
        self.table = GroupTable::new(self.now, groups, self.bounds, Expiry::new(RETENTION, self.reading()));
    }

    /// Appends all pending records.
    fn store(&mut self) {
        while let Some((offset, batch)) = self.table.journal.take_batch(self.now) {
            assert_eq!(offset, self.bounds.end);
            let records =
                batch.records().map(|record| (record.to_vec(), self.time, self.bounds.recovery_epoch));
            self.log.extend(records);
            self.bounds.end = Offset(self.log.len() as u64);
            self.bounds.start = self.table.journal.on_appended().unwrap_or(self.bounds.start);
        }
    }

    /// Rejects the next batch, as a full disk does.
    fn reject(&mut self) {
        self.table.journal.take_batch(self.now).unwrap();
        self.table.on_rejected(self.now);
    }

    /// Advances both clocks, and does the periodic work once.
    fn elapse(&mut self, time: Duration) {
        (self.now, self.time) = (self.now.after(time), ReplicatedMs(self.time.0 + time.as_millis() as u64));
        if self.table.is_reading_due(self.now) && self.table.record_reading(self.now, self.reading()) {
            self.table.sweep(self.now, &|_, _| false);
        }
        self.table.tick(self.now);
    }

    fn begin_commit(&mut self, group: &str, offset: i64, metadata_bytes: usize) -> Result<Receipt, Code> {
        let commit = |group: &mut Group, cx: Context| {
            let metadata = "m".repeat(metadata_bytes);
            let time_ms = cx.time_ms;
            let commit = Commit { topic: 1, log: LogId(1), offset, leader_epoch: 0, metadata, time_ms };
            group.commit(cx, vec![(("orders".into(), 0), commit)])
        };
        self.table.update_durably(self.now, group, self.client, commit).map(|((), receipt)| receipt)
    }

    fn commit(&mut self, group: &str, offset: i64, metadata_bytes: usize) -> Result<(), Code> {
        let mut receipt = self.begin_commit(group, offset, metadata_bytes)?;
        self.store();
        receipt.try_recv().unwrap().unwrap()
    }

    fn offset(&self, group: &str) -> Option<i64> {
        self.table.durable_offsets(group, &|_| true).values().next().map(|commit| commit.offset)
    }

    /// Joins a new member, which is the group's only one or replaces it, and completes the rebalance.
    fn join(&mut self, group: &str, instance: Option<&str>) -> Result<join_group::Response, Code> {
        self.next_member_id += 1;
        let info = StoredMember {
            instance: instance.map(String::from),
            session_timeout_ms: 30_000,
            protocols: vec![("range".into(), Vec::new())],
            ..Default::default()
        };
        let request = JoinRequest {
            id: format!("member-{}", self.next_member_id),
            is_new: true,
            requires_member_id: false,
            can_skip_assignment: true,
            protocol_type: "consumer".into(),
            info,
        };
        self.table.update(self.now, group, self.client, |group, cx| {
            let joined = group.join(cx, request, Duration::ZERO)?.try_recv().unwrap().unwrap()?;
            let generation = joined.generation;
            let member = joined.member.clone();
            let mut synced =
                group.sync(cx, &sync_group::Request { generation, member, ..Default::default() })?;
            synced.try_recv().unwrap().unwrap().map(|_| joined)
        })
    }

    fn heartbeat(&mut self, joined: &join_group::Response, instance: Option<&str>) -> Result<(), Code> {
        self.table.update(self.now, "billing", self.client, |group, cx| {
            group.heartbeat(cx, &joined.member, instance, joined.generation)
        })
    }

    /// Lets one consumer join a group, commit and leave.
    fn run_consumer(&mut self, group: &str, metadata_bytes: usize) -> Result<(), Code> {
        let joined = self.join(group, None)?;
        let result = self.commit(group, 7, metadata_bytes);
        self.table.update(self.now, group, self.client, |group, cx| group.leave(cx, &joined.member, None))?;
        self.store();
        result
    }

    /// Commits 1 MiB to one new group after another, until that is rejected. Returns the number of groups.
    fn fill_memory(&mut self, prefix: &str) -> usize {
        (0..).take_while(|n| self.commit(&format!("{prefix}-{n}"), 1, MIB).is_ok()).count()
    }

    fn count(&self, prefix: &str) -> usize {
        self.table.groups().filter(|(name, _)| name.starts_with(prefix)).count()
    }
}

#[test]
fn only_unused_group_expires_and_failover_does_not_delay_it() {
    let mut rig = Rig::new();
    ["unused", "active"].into_iter().for_each(|group| rig.commit(group, 7, 0).unwrap());
    rig.elapse(6 * DAY);
    rig.commit("active", 8, 0).unwrap();
    rig.fail_over();
    assert_eq!(rig.offset("unused"), Some(7));
    rig.elapse(DAY);
    rig.store();
    assert_eq!([rig.offset("unused"), rig.offset("active")], [None, Some(8)]);
}

#[test]
fn offsets_committed_while_replicated_time_lagged_survive_its_leap() {
    let mut rig = Rig::new();
    rig.commit("unused", 7, 0).unwrap();
    rig.elapse(DAY);
    rig.fail_over();
    rig.commit("billing", 7, 0).unwrap();
    rig.time.0 += 30 * DAY.as_millis() as u64;
    rig.elapse(DAY);
    rig.store();
    rig.fail_over();
    rig.elapse(DAY);
    rig.store();
    assert_eq!([rig.offset("unused"), rig.offset("billing")], [None, Some(7)]);
}

#[test]
fn commit_time_in_the_future_does_not_prevent_expiry() {
    let mut rig = Rig::new();
    // The coordinator's time is far ahead of the log's.
    rig.table.record_reading(rig.now, Reading::new(rig.now, rig.now, ReplicatedMs(u64::MAX / 2)));
    rig.commit("billing", 7, 0).unwrap();
    rig.fail_over();
    rig.elapse(RETENTION);
    rig.store();
    assert_eq!(rig.offset("billing"), None);
}

#[test]
fn restored_offsets_get_one_fresh_retention_period() {
    let mut rig = Rig::new();
    rig.commit("billing", 7, 0).unwrap();
    rig.time.0 += 30 * DAY.as_millis() as u64;
    rig.bounds.recovery_epoch = RecoveryEpoch(16);
    let offsets = [6 * DAY, DAY].map(|time| {
        rig.fail_over();
        rig.store();
        rig.elapse(time);
        rig.store();
        rig.offset("billing")
    });
    assert_eq!(offsets, [Some(7), None]);
}

#[test]
fn groups_with_members_work_when_recent_groups_fill_the_memory() {
    let mut rig = Rig::new();
    rig.run_consumer("billing", 0).unwrap();
    rig.elapse(DAY);
    assert_eq!(rig.fill_memory("job"), 31);
    // The only abandoned group is too small to have caused the shortage, so it is not evicted.
    rig.elapse(EVICTION_INTERVAL);
    rig.store();
    assert_eq!((rig.offset("billing"), rig.count("job")), (Some(7), 31));
    // New groups with members use up the reserve. Even then an existing group takes members and commits.
    let new_groups = (0..).take_while(|n| rig.run_consumer(&format!("new-{n}"), MIB).is_ok()).count();
    assert_eq!((new_groups, rig.run_consumer("billing", 0)), (4, Ok(())));
}

#[test]
fn demand_evicts_abandoned_single_use_groups_first() {
    let mut rig = Rig::new();
    (0..2).for_each(|_| rig.run_consumer("billing", 0).unwrap());
    rig.elapse(DAY);
    rig.commit("oldest-job", 1, MIB).unwrap();
    rig.elapse(DAY);
    rig.fill_memory("job");
    rig.elapse(EVICTION_INTERVAL);
    rig.elapse(ABANDONED_AFTER);
    assert_eq!(rig.count("job"), 30, "nothing is evicted without demand");
    assert_eq!(rig.commit("new", 1, MIB).unwrap_err(), NO_ROOM);
    rig.elapse(EVICTION_INTERVAL);
    assert_eq!(rig.commit("new", 1, MIB), Ok(()));
    rig.fail_over();
    assert_eq!((rig.offset("billing"), rig.offset("oldest-job"), rig.count("job")), (Some(7), None, 29));
}

#[test]
fn client_cannot_evict_groups_of_another_client() {
    let mut rig = Rig { client: ALICE, ..Rig::new() };
    assert_eq!(rig.fill_memory("alice"), 15);
    rig.elapse(EVICTION_INTERVAL);
    rig.elapse(DAY);
    rig.client = BOB;
    assert_eq!(rig.fill_memory("bob"), 8);
    // Bob may even write to one of Alice's groups, which counts against her share.
    assert_eq!(rig.commit("alice-0", 1, 2 * MIB), Err(NO_ROOM));
    rig.elapse(EVICTION_INTERVAL);
    assert_eq!(rig.count("alice"), 15);
    rig.client = ALICE;
    assert_eq!(rig.commit("new", 1, 0), Err(NO_ROOM));
    rig.elapse(EVICTION_INTERVAL);
    assert_eq!((rig.commit("new", 1, 0), rig.count("bob")), (Ok(()), 8));
}

#[test]
fn rejected_changes_are_never_visible_and_are_undone() {
    let mut rig = Rig::new();
    ["billing", "deleted"].into_iter().for_each(|group| rig.commit(group, 1, 0).unwrap());
    let receipts = [("billing", 2), ("billing", 3), ("new", 4)]
        .map(|(group, offset)| rig.begin_commit(group, offset, 0).unwrap());
    let delete = |group: &mut Group, _| {
        group.delete();
        Ok(())
    };
    rig.table.update(rig.now, "deleted", rig.client, delete).unwrap();
    let offsets = |rig: &Rig| ["billing", "deleted", "new"].map(|group| rig.offset(group));
    assert_eq!(offsets(&rig), [Some(1), Some(1), None]);
    rig.reject();
    assert_eq!(receipts.map(|mut receipt| receipt.try_recv().unwrap()), [Some(Err(NOT_STORED)); 3]);
    assert_eq!((offsets(&rig), rig.count("new")), ([Some(1), Some(1), None], 0));
    assert_eq!(rig.commit("billing", 5, 0), Err(NOT_STORED));
    rig.elapse(RETRY_INTERVAL);
    assert_eq!(rig.commit("billing", 5, 0), Ok(()));
    rig.fail_over();
    assert_eq!(offsets(&rig), [Some(5), Some(1), None]);
}

#[test]
fn stuck_batch_blocks_no_request_and_only_it_is_stored_later() {
    let mut rig = Rig::new();
    rig.commit("billing", 1, 0).unwrap();
    let stuck = rig.begin_commit("billing", 2, 0).unwrap();
    rig.table.journal.take_batch(rig.now).unwrap();
    let queued = rig.begin_commit("billing", 3, 0).unwrap();
    rig.elapse(APPEND_TIMEOUT);
    rig.join("billing", None).unwrap();
    let receipts = [stuck, queued, rig.table.membership_receipt("billing")];
    assert_eq!(receipts.map(|mut receipt| receipt.try_recv().unwrap()), [Some(Err(NOT_STORED)); 3]);
    assert_eq!((rig.begin_commit("billing", 4, 0).err(), rig.offset("billing")), (Some(NOT_STORED), Some(1)));
    rig.table.journal.on_appended();
    assert_eq!(rig.offset("billing"), Some(2));
}

#[test]
fn unsaved_membership_is_stored_before_the_next_commit_or_by_a_retry() {
    for has_commit in [true, false] {
        let mut rig = Rig::new();
        let joined = rig.join("billing", None).unwrap();
        rig.reject();
        assert_eq!(rig.heartbeat(&joined, None), Ok(()));
        rig.now = rig.now.after(RETRY_INTERVAL);
        if has_commit {
            rig.commit("billing", 1, 0).unwrap();
        } else {
            rig.table.tick(rig.now);
            rig.store();
        }
        rig.fail_over();
        assert_eq!(rig.heartbeat(&joined, None), Ok(()));
    }
}

#[test]
fn static_member_with_unsaved_id_is_not_fenced_after_failover() {
    let mut rig = Rig::new();
    let pod = Some("pod");
    let first = rig.join("billing", pod).unwrap();
    rig.store();
    drop(rig.begin_commit("billing", 1, 0).unwrap());
    rig.reject();
    let second = rig.join("billing", pod).unwrap();
    assert!(!is_provisional(&first.member) && is_provisional(&second.member));
    rig.fail_over();
    assert_eq!(rig.heartbeat(&second, pod), Err(Code::UNKNOWN_MEMBER_ID));
    // Once the instance has a live holder, every other ID is fenced.
    rig.join("billing", pod).unwrap();
    assert_eq!([first, second].map(|old| rig.heartbeat(&old, pod)), [Err(Code::FENCED_INSTANCE_ID); 2]);
}

#[test]
fn static_member_cannot_continue_in_a_generation_that_began_without_it() {
    let mut rig = Rig::new();
    let absent = rig.join("billing", Some("absent")).unwrap();
    // The rebalance timeout is 0, so the next generation begins at once.
    let generation = rig.join("billing", Some("present")).unwrap().generation;
    let guessed = join_group::Response { generation, ..absent };
    assert_eq!(rig.heartbeat(&guessed, Some("absent")), Err(Code::ILLEGAL_GENERATION));
}

#[test]
fn log_is_trimmed_only_after_a_complete_rewrite() {
    let mut rig = Rig::new();
    // The rewrite needs more than one batch.
    ["first", "second"].into_iter().for_each(|group| rig.commit(group, 7, MIB).unwrap());
    (0..REWRITE_AFTER_RECORDS + 12).for_each(|_| drop(rig.begin_commit("busy", 1, 0)));
    rig.store();
    rig.elapse(Duration::ZERO);
    rig.table.journal.take_batch(rig.now).unwrap();
    assert_eq!(rig.table.journal.on_appended(), None);
    rig.reject();
    rig.elapse(RETRY_INTERVAL);
    assert!(!rig.table.journal.has_batch(), "a failed rewrite is not repeated at once");
    rig.elapse(REWRITE_BACKOFF);
    assert!(rig.table.journal.has_batch());
    rig.fail_over();
    rig.elapse(Duration::ZERO);
    rig.store();
    rig.fail_over();
    assert_eq!(rig.bounds.end.0 - rig.bounds.start.0, 6);
    assert_eq!(["first", "second", "busy"].map(|group| rig.offset(group)), [Some(7), Some(7), Some(1)]);
}
