//! Tests the responses to appends when the WAL fails after the entry is committed but before it is applied.

use super::*;
use tidelog_sim::DiskFault;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// State machines that run on the shard's thread apply at most 4 MiB per tick. This test commits more than that in one
/// tick, and the WAL fails in the same tick.
#[test]
#[ignore = "slow search: `.ci/long` runs it"]
fn entry_committed_before_wal_failure_is_acknowledged_without_result() {
    let mut unapplied_count = 0;
    // Writes complete in any order, so for some seeds the failing write completes last.
    for seed in 0..40 {
        let world = World::new(seed);
        let mut options = options(default_retention());
        options.wal.in_flight = 4;
        let machine = RecordingMachine(Arc::new(Mutex::new(AppliedEntries {
            on_shard: true,
            ..AppliedEntries::default()
        })));
        let mut process = Process::open_with_state_machine(&world, options, true, machine).unwrap().unwrap();
        append_records(&mut process, &mut Vec::new(), 3).unwrap();
        let append = |process: &mut Process| {
            let pending = process.inbox.request(append(None, &vec![7; PAYLOAD_BYTES_MAX]));
            process.wait = Wait::No;
            process.tick().unwrap();
            pending
        };
        world.fail_at(1, world.disk_ops(1) + 3, DiskFault::WriteError);
        let appends: Vec<_> = (0..5).map(|_| append(&mut process)).collect();
        // All of these writes complete before the node's next tick.
        let end_ns = world.now() + 1_000_000_000;
        while world.step_until(end_ns).is_some() {}
        process.wait = Wait::No;
        process.tick().unwrap();
        if process.failures() == 0 {
            continue; // the appends took too few writes to reach the injected fault
        }
        let applied_count = process.state_machine.0.lock().unwrap().entries.len();
        let mut acked_indexes = Vec::new();
        // The result of an entry is the number of entries applied so far, and three entries precede these appends.
        for (number, pending) in (4..).zip(appends) {
            match pending.wait() {
                Ok(Reply::Appended { position, results, .. }) => {
                    let result = results.last();
                    let expected_result = (number as u64).to_le_bytes();
                    let expected = (number <= applied_count).then_some(&expected_result[..]);
                    assert_eq!(
                        result.as_deref().ok(),
                        expected,
                        "seed {seed}: entry {number} of {applied_count} applied"
                    );
                    unapplied_count += usize::from(result.is_err());
                    acked_indexes.push(position.index.0);
                }
                other => assert_eq!(other, Err(RequestError::Unknown), "seed {seed}: entry {number}"),
            }
        }
        assert!(acked_indexes.len() < 5, "seed {seed}: one append was not written");
        process.run_for(Duration::from_secs(2)).unwrap();
        let applied = process.state_machine.0.lock().unwrap();
        let is_applied = |acked_index: &u64| applied.entries.iter().any(|(index, _)| index == acked_index);
        assert!(acked_indexes.iter().all(is_applied), "seed {seed}: acknowledged entries are applied later");
    }
    assert!(unapplied_count > 3, "{unapplied_count} entries between commit and application");
}
