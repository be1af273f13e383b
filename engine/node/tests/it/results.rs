//! Tests that the result of a state machine reaches the caller that appended the record, and nobody else.

use crate::fixtures::{config, drain};
use crate::sim_node::{self, CpuTime, SimNode};
use std::io::{Cursor, Read};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::embedded::PartitionName;
use tidelog::internal::request::NoResultReason;
use tidelog::positions::Index;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::writes::{Sequence, SessionKey, SessionRef};
use tidelog::{Appended, Engine, EngineError, Error, Outcome, PartitionId, RequestError};
use tidelog_sim::World;
use tidelog_types::limits::RESULT_BYTES_MAX;

/// A state machine whose result is the record's number, its session sequence number, and its payload. Some payloads
/// trigger special behaviour.
#[derive(Clone, Default)]
struct Echo {
    /// The simulated time that applying each record takes.
    time_per_record: Duration,
    cpu_time: CpuTime,
    /// The payloads of the applied records and of the queries.
    payloads: Arc<Mutex<Vec<Vec<u8>>>>,
    /// If set, the payload "fatal" no longer fails.
    is_fixed: bool,
    /// Whether the state machine runs on the shard's thread instead of an apply thread.
    on_shard: bool,
}

impl StateMachine for Echo {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for (entry, (offset, payload)) in
            batch.iter().flat_map(|entry| std::iter::repeat(entry).zip(entry.records_with_offsets()))
        {
            self.cpu_time.spend(self.time_per_record);
            match payload {
                b"empty" => {}
                b"longest" => results.set(offset, vec![7; RESULT_BYTES_MAX]),
                b"too long" => results.set(offset, vec![7; RESULT_BYTES_MAX + 1]),
                b"fatal" if !self.is_fixed => {
                    results.set(offset, "not to be sent");
                    return Err(state_machine::MachineError::StopNode("its index file is gone".into()));
                }
                payload => {
                    let sequence = entry.session.map_or(0, |session| session.sequence.get());
                    let number = self.payloads.lock().unwrap().len();
                    results.set(offset, [format!("{number} {sequence} ").as_bytes(), payload].concat());
                }
            }
            self.payloads.lock().unwrap().push(payload.to_vec());
        }
        Ok(())
    }
    #[allow(clippy::disallowed_methods, reason = "the query must be slow on a real thread")]
    fn query(&self, query: &[u8]) -> state_machine::Result<Vec<u8>> {
        self.payloads.lock().unwrap().push(query.into());
        std::thread::sleep(Duration::from_millis(50));
        Ok(Vec::new())
    }
    fn runs_on_shard(&self) -> bool {
        self.on_shard
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
    fn install(&mut self, _: Applied, _: &mut dyn Read) -> state_machine::Result<()> {
        Ok(())
    }
}

/// A factory that gives only partition 0 a state machine.
fn factory(echo: &Echo) -> tidelog::embedded::MachineFactory {
    let echo = echo.clone();
    tidelog::machines(move |name| (name.id == PartitionId(0)).then(|| echo.clone()))
}

/// Opens an engine with two partitions, the first of which has a state machine.
fn open(dir: &Path, echo: &Echo) -> Engine {
    let mut config = config(dir);
    config.cluster.partitions = 2;
    tidelog::open_with(config, factory(echo)).wait().unwrap()
}

fn result_text(appended: &Appended) -> Option<String> {
    appended.result().ok().map(|result| String::from_utf8(result.to_vec()).unwrap())
}

#[test]
fn many_appends_in_flight_each_get_their_own_result() {
    const APPENDS_PER_THREAD: u64 = 3_000;
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let threads: Vec<_> = (0..3)
        .map(|thread| {
            let log = log.clone();
            let mut queue = engine.request_queue(APPENDS_PER_THREAD as usize);
            std::thread::spawn(move || {
                for tag in 0..APPENDS_PER_THREAD {
                    queue.append(&log, tag, format!("{thread}/{tag}")).unwrap();
                }
                let payload_for = |tag| format!("{thread}/{tag}");
                drain(&mut queue)
                    .into_iter()
                    .map(|completion| (completion.outcome.unwrap(), payload_for(completion.tag)))
                    .collect::<Vec<_>>()
            })
        })
        .collect();
    let mut responses: Vec<_> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    responses.sort_by_key(|(appended, _)| appended.offsets.start);
    assert_eq!(responses.len() as u64, 3 * APPENDS_PER_THREAD);
    for (number, (appended, payload)) in responses.iter().enumerate() {
        assert_eq!(result_text(appended), Some(format!("{number} 0 {payload}")));
    }
    engine.close().wait().unwrap();
}

#[test]
fn empty_result_is_returned_and_oversized_result_is_not() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let result = |payload: &'static str| log.append(payload).wait().unwrap().result();
    assert_eq!(result("empty").as_deref(), Ok(&b""[..]));
    assert_eq!(result("longest").map(|bytes| bytes.len()), Ok(RESULT_BYTES_MAX));
    assert_eq!(result("too long"), Err(NoResultReason::TooLarge.into()));
    assert_eq!(result("next").as_deref(), Ok(&b"3 0 next"[..]));
    let log_only = engine.replica(PartitionId(1));
    assert_eq!(log_only.append("a").wait().unwrap().result(), Err(NoResultReason::NoStateMachine.into()));
    engine.close().wait().unwrap();
}

/// The state machine is slow, so retries can arrive before the entry is committed, between its commit and its
/// application, and after its application.
#[test]
fn retry_gets_result_of_first_attempt() {
    let echo = Echo { time_per_record: Duration::from_millis(2), on_shard: true, ..Echo::default() };
    let mut node =
        SimNode::open_with_cpu_time(World::new(1), sim_node::options(), factory(&echo), &echo.cpu_time);
    let log = node.log();
    let session = node.run(log.open_session(SessionKey(7))).unwrap();
    let append =
        |n: u64| log.append_once(SessionRef { session, sequence: Sequence(n) }, format!("record {n}"));
    let high_water_before = log.watermarks().high_water.get();
    let first_attempts: Vec<_> = (1..=300).map(append).collect();
    let retry_before_commit = append(300);
    node.run_until(|_| (log.watermarks().high_water.get() == high_water_before + 300).then_some(()));
    assert!(echo.payloads.lock().unwrap().len() < 200, "the last entry is committed, and far from applied");
    let retry_after_commit = node.run(append(300)).unwrap();
    assert_eq!(result_text(&retry_after_commit).unwrap(), "299 300 record 300");
    assert_eq!(result_text(&node.run(retry_before_commit).unwrap()), result_text(&retry_after_commit));
    for (n, first) in (1..).zip(first_attempts) {
        let first = node.run(first).unwrap();
        let retry = node.run(append(n)).unwrap();
        assert_eq!(result_text(&first), Some(format!("{} {n} record {n}", n - 1)));
        assert_eq!(retry, first, "applied before the retry arrived");
    }
    assert_eq!(retry_after_commit.position, node.run(append(300)).unwrap().position);
}

/// Sequence numbers start at 1. An application that numbers from 0 must get an error, not a response that its record is
/// a duplicate.
#[test]
fn sequence_zero_is_rejected() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let session = log.open_session(SessionKey(7)).wait().unwrap();
    let append = |n: u64| log.append_once(SessionRef { session, sequence: Sequence(n) }, "a").wait();
    for next in 1..=2 {
        let rejected = append(0).unwrap_err();
        assert_eq!(rejected, RequestError::SequenceGap { expected: Sequence(next) });
        assert_eq!(rejected.outcome(), Outcome::NotDone);
        append(next).unwrap();
    }
    engine.close().wait().unwrap();
}

#[test]
fn fatal_state_machine_error_stops_node_without_data_loss() {
    let dir = TempDir::new().unwrap();
    // On the shard's thread each batch has one entry, so exactly the entries before the fatal one are acknowledged.
    let echo = Echo { on_shard: true, ..Echo::default() };
    let engine = open(dir.path(), &echo);
    let log = engine.replica(PartitionId(0));
    let good_append = log.append("good").wait().unwrap();
    let mut queue = engine.request_queue(100);
    for tag in 0..100 {
        queue.append(&log, tag, if tag == 10 { "fatal" } else { "more" }).unwrap();
    }
    let mut completions = drain(&mut queue);
    completions.sort_by_key(|completion| completion.tag);
    assert!(
        completions[..10]
            .iter()
            .all(|completion| completion.outcome.as_ref().is_ok_and(|appended| appended.result().is_ok()))
    );
    for later in &completions[10..] {
        // Appends that the node had not accepted yet when it stopped are rejected.
        let error = later.outcome.as_ref().unwrap_err();
        let is_expected = matches!(error, Error::Unknown { .. }) || later.tag > 10;
        assert!(is_expected, "{}: {error}", later.tag);
    }
    let fatal_index = Index(good_append.index.get() + 11);
    match engine.ended().wait() {
        Err(EngineError::StateMachine { partition: PartitionId(0), index, reason }) => {
            assert_eq!((index, reason.as_str()), (fatal_index, "`apply` failed: its index file is gone"));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(
        echo.payloads.lock().unwrap().len(),
        11,
        "neither the fatal entry nor any later one was applied"
    );

    // The node does not open while the state machine keeps failing. Once that is fixed, it continues where it stopped.
    let mut config = Config::single(dir.path());
    config.cluster.partitions = 2;
    let failing_echo = Echo::default();
    let opened =
        tidelog::open_with(config, Box::new(move |_: &PartitionName| Some(Box::new(failing_echo.clone()))))
            .wait();
    assert!(matches!(opened, Err(EngineError::StateMachine { .. })), "{opened:?}");
    let fixed_echo = Echo { is_fixed: true, ..Echo::default() };
    let engine = open(dir.path(), &fixed_echo);
    let log = engine.replica(PartitionId(0));
    log.append("last").wait().unwrap();
    let payloads = fixed_echo.payloads.lock().unwrap().clone();
    assert_eq!((&payloads[0][..], &payloads[11][..]), (&b"good"[..], &b"fatal"[..]));
    assert!(payloads.len() >= 13);
    engine.close().wait().unwrap();
}

#[test]
fn in_place_batch_reaches_state_machine_and_readers_without_copy() {
    let echo = Echo::default();
    let mut node = SimNode::open_with(World::new(1), sim_node::options(), factory(&echo));
    let mut buffer = tidelog::hosting::BufferPool::new(0).take(20_001);
    buffer.truncate(20_001);
    buffer.fill(7);
    let payload = buffer.freeze();
    let log = node.log();
    let batch = tidelog::Batch::from(payload.clone());
    for pending in [batch.clone().in_place(), "small".into(), batch].map(|batch| log.append(batch)) {
        node.run(pending).unwrap();
    }
    assert!(*echo.payloads.lock().unwrap() == [&payload[..], b"small", &payload[..]]);
    let records = node.run(log.read(..).all()).unwrap();
    let is_same_buffer: Vec<_> =
        records.iter().map(|record| record.payload.as_ptr() == payload.as_ptr()).collect();
    assert_eq!(
        is_same_buffer,
        [true, false, false],
        "the application's buffer is retained only if it opts in"
    );
}

/// Regression test: each batch of entries waited for up to 256 queries, and each query waited for all abandoned
/// queries.
#[test]
fn entries_do_not_wait_for_queued_queries() {
    let dir = TempDir::new().unwrap();
    let echo = Echo::default();
    let engine = open(dir.path(), &echo);
    let log = engine.replica(PartitionId(0));
    let mut queries = Vec::from_iter((0..200).map(|_| log.query("slow", tidelog::ConsistencyLevel::Local)));
    queries.truncate(100);
    queries.remove(1).wait().unwrap();
    log.append("urgent").wait().unwrap();
    drop(queries);
    log.query("slow", tidelog::ConsistencyLevel::Local).wait().unwrap();
    // Most queries were dropped before they ran, so the append cannot have waited for them.
    assert!(echo.payloads.lock().unwrap().len() < 100);
}
