//! Answers to appends whose WAL fails between the commit of the entry and its application.

use super::*;
use tidelog_sim::DiskFault;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// A turn gives the state machines on the shard 4 MiB. Here more is committed in one turn, and the WAL fails in the same turn.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn an_entry_that_was_committed_when_the_log_failed_is_acknowledged_without_a_result() {
    let mut between = 0;
    // Writes end in any order: in some of these worlds the one that fails is the last.
    for seed in 0..40 {
        let world = World::new(seed);
        let mut options = options(keep());
        options.wal.in_flight = 4;
        let machine =
            Machine(Arc::new(Mutex::new(AppliedEntries { on_shard: true, ..AppliedEntries::default() })));
        let mut process = Process::open_as(&world, options, true, machine).unwrap().unwrap();
        append_all(&mut process, &mut Vec::new(), 3).unwrap();
        let append = |process: &mut Process| {
            let answer = process.inbox.request(append(None, &vec![7; PAYLOAD_BYTES_MAX]));
            process.wait = Wait::No;
            process.turn().unwrap();
            answer
        };
        world.fail_at(1, world.disk_ops(1) + 3, DiskFault::WriteError);
        let appends: Vec<_> = (0..5).map(|_| append(&mut process)).collect();
        // All of these writes end before the node's next turn.
        let end = world.now() + 1_000_000_000;
        while world.step_until(end).is_some() {}
        process.wait = Wait::No;
        process.turn().unwrap();
        if process.failures() == 0 {
            continue; // there were fewer writes
        }
        let applied = process.machine.0.lock().unwrap().entries.len();
        let mut acked = Vec::new();
        for (number, answer) in (4..).zip(appends) {
            match answer.wait() {
                Ok(Reply::Appended { position, result, .. }) => {
                    let own = (number as u64).to_le_bytes();
                    let expected = (number <= applied).then_some(&own[..]);
                    assert_eq!(
                        result.as_deref().ok(),
                        expected,
                        "seed {seed}: entry {number} of {applied} applied"
                    );
                    between += usize::from(result.is_err());
                    acked.push(position.index.0);
                }
                other => assert_eq!(other, Err(RequestError::Unknown), "seed {seed}: entry {number}"),
            }
        }
        assert!(acked.len() < 5, "seed {seed}: one was not written");
        process.run_for(Duration::from_secs(2)).unwrap();
        let kept = process.machine.0.lock().unwrap();
        let there = |at: &u64| kept.entries.iter().any(|(index, _)| index == at);
        assert!(acked.iter().all(there), "seed {seed}: what was acknowledged is applied later");
    }
    assert!(between > 3, "{between} entries between commit and application");
}
