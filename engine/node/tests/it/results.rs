//! The result of a state machine reaches the caller that appended the entry, and nobody else.

use crate::fixtures::{config, drain};
use crate::turned::{self, Turned, Work};
use std::io::{Cursor, Read};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::embedded::PartitionName;
use tidelog::positions::Index;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::writes::{Sequence, SessionKey, SessionRef};
use tidelog::{Appended, Engine, EngineError, Error, NoResult, Outcome, PartitionId, RequestError};
use tidelog_sim::World;
use tidelog_types::limits::RESULT_BYTES_MAX;

/// Returns the number of the entry, the sequence that it was appended under, and its payload. Some payloads trigger
/// special behaviour.
#[derive(Clone, Default)]
struct Echo {
    /// Simulated time for each entry.
    each: Duration,
    work: Work,
    /// The applied payloads.
    taken: Arc<Mutex<Vec<Vec<u8>>>>,
    /// If set, the payload "fatal" no longer fails.
    cured: bool,
    on_shard: bool,
}

impl StateMachine for Echo {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for entry in batch {
            self.work.spend(self.each);
            let payload = entry.records().last().unwrap();
            match payload {
                b"empty" => {}
                b"longest" => results.set(entry, vec![7; RESULT_BYTES_MAX]),
                b"too long" => results.set(entry, vec![7; RESULT_BYTES_MAX + 1]),
                b"fatal" if !self.cured => {
                    results.set(entry, "not to be sent");
                    return Err(state_machine::MachineError::StopNode("its index file is gone".into()));
                }
                payload => {
                    let sequence = entry.session.map_or(0, |of| of.sequence.get());
                    let number = self.taken.lock().unwrap().len();
                    results.set(entry, [format!("{number} {sequence} ").as_bytes(), payload].concat());
                }
            }
            self.taken.lock().unwrap().extend(entry.records().map(<[u8]>::to_vec));
        }
        Ok(())
    }
    #[allow(clippy::disallowed_methods, reason = "the query is to be slow on a real thread")]
    fn query(&self, query: &[u8], _: &mut Vec<u8>) -> bool {
        self.taken.lock().unwrap().push(query.into());
        std::thread::sleep(Duration::from_millis(50));
        true
    }
    fn runs_on_shard(&self) -> bool {
        self.on_shard
    }
    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
    fn install(&mut self, _: Applied, _: &mut dyn Read) -> state_machine::Result<()> {
        Ok(())
    }
}

/// The state machine of partition 0.
fn factory(echo: &Echo) -> tidelog::embedded::MachineFactory {
    let echo = echo.clone();
    tidelog::machines(move |name| (name.id == PartitionId(0)).then(|| echo.clone()))
}

/// Two partitions; the first has a state machine.
fn open(dir: &Path, echo: &Echo) -> Engine {
    let mut config = config(dir);
    config.cluster.partitions = 2;
    Engine::open_with(config, factory(echo)).unwrap()
}

fn text(done: &Appended) -> Option<String> {
    done.result.as_ref().ok().map(|result| String::from_utf8(result.to_vec()).unwrap())
}

#[test]
fn many_appends_in_flight_each_get_their_own_result() {
    const EACH: u64 = 3_000;
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let threads: Vec<_> = (0..3)
        .map(|thread| {
            let (log, mut queue) = (log.clone(), engine.request_queue(EACH as usize));
            std::thread::spawn(move || {
                for tag in 0..EACH {
                    queue.append(&log, tag, format!("{thread}/{tag}")).unwrap();
                }
                let of = |tag| format!("{thread}/{tag}");
                drain(&mut queue).into_iter().map(|d| (d.outcome.unwrap(), of(d.tag))).collect::<Vec<_>>()
            })
        })
        .collect();
    let mut all: Vec<_> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    all.sort_by_key(|(done, _)| done.index);
    assert_eq!(all.len() as u64, 3 * EACH);
    for (number, (done, payload)) in all.iter().enumerate() {
        assert_eq!(text(done), Some(format!("{number} 0 {payload}")));
    }
    engine.close().unwrap();
}

#[test]
fn an_empty_result_is_one_and_a_long_one_is_not_sent() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let result = |payload: &'static str| log.append(payload).wait().unwrap().result;
    assert_eq!(result("empty").as_deref(), Ok(&b""[..]));
    assert_eq!(result("longest").map(|bytes| bytes.len()), Ok(RESULT_BYTES_MAX));
    assert_eq!(result("too long"), Err(NoResult::TooLarge));
    assert_eq!(result("next").as_deref(), Ok(&b"3 0 next"[..]));
    let plain = engine.replica(PartitionId(1));
    assert_eq!(plain.append("a").wait().unwrap().result, Err(NoResult::NoStateMachine));
    engine.close().unwrap();
}

#[test]
fn a_retry_gets_the_result_of_its_first_attempt() {
    let echo = Echo { each: Duration::from_millis(2), on_shard: true, ..Echo::default() };
    let mut node = Turned::open_working(World::new(1), turned::options(), factory(&echo), &echo.work);
    let log = node.log();
    let session = node.run(log.open_session(SessionKey(7))).unwrap();
    let append =
        |n: u64| log.append_once(SessionRef { session, sequence: Sequence(n) }, format!("record {n}"));
    let before = log.marks().high_water.get();
    let firsts: Vec<_> = (1..=300).map(append).collect();
    let uncommitted = append(300);
    node.until(|_| (log.marks().high_water.get() == before + 300).then_some(()));
    assert!(echo.taken.lock().unwrap().len() < 200, "the last entry is committed, and far from applied");
    let committed = node.run(append(300)).unwrap();
    assert_eq!(text(&committed).unwrap(), "299 300 record 300");
    assert_eq!(text(&node.run(uncommitted).unwrap()), text(&committed));
    for (n, first) in (1..).zip(firsts) {
        let (first, late) = (node.run(first).unwrap(), node.run(append(n)).unwrap());
        assert_eq!(text(&first), Some(format!("{} {n} record {n}", n - 1)));
        assert_eq!(late, first, "applied before the retry came");
    }
    assert_eq!(committed.position, node.run(append(300)).unwrap().position);
}

/// Sequences begin at 1. A program that numbers from 0 is told so, and not that its record is in the log.
#[test]
fn sequence_zero_is_refused() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), &Echo::default());
    let log = engine.replica(PartitionId(0));
    let session = log.open_session(SessionKey(7)).wait().unwrap();
    let append = |n: u64| log.append_once(SessionRef { session, sequence: Sequence(n) }, "a").wait();
    for next in 1..=2 {
        let refused = append(0).unwrap_err();
        assert_eq!(refused, RequestError::SequenceGap { expected: Sequence(next) });
        assert_eq!(refused.outcome(), Outcome::NotDone);
        append(next).unwrap();
    }
    engine.close().unwrap();
}

#[test]
fn a_state_machine_that_cannot_go_on_ends_the_node_and_loses_nothing() {
    let dir = TempDir::new().unwrap();
    // On the shard a batch has one entry, so exactly those before the fatal one are answered.
    let echo = Echo { on_shard: true, ..Echo::default() };
    let engine = open(dir.path(), &echo);
    let log = engine.replica(PartitionId(0));
    let good = log.append("good").wait().unwrap();
    let mut queue = engine.request_queue(100);
    for tag in 0..100 {
        queue.append(&log, tag, if tag == 10 { "fatal" } else { "more" }).unwrap();
    }
    let mut done = drain(&mut queue);
    done.sort_by_key(|d| d.tag);
    assert!(done[..10].iter().all(|d| d.outcome.as_ref().is_ok_and(|done| done.result.is_ok())));
    for behind in &done[10..] {
        // Appends that the node had not taken in when it ended are refused.
        let error = behind.outcome.as_ref().unwrap_err();
        let is_fit = matches!(error, Error::Unknown { .. }) || behind.tag > 10;
        assert!(is_fit, "{}: {error}", behind.tag);
    }
    let at = Index(good.index.get() + 11);
    match engine.join() {
        Err(EngineError::StateMachine { partition: PartitionId(0), index, why }) => {
            assert_eq!((index, why.as_str()), (at, "`apply` has failed: its index file is gone"));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(echo.taken.lock().unwrap().len(), 11, "the entry does not count, and nothing came after it");

    // The node does not open while the state machine fails. Afterwards it continues where it was.
    let mut config = Config::single(dir.path());
    config.cluster.partitions = 2;
    let ill = Echo::default();
    let opened = Engine::open_with(config, Box::new(move |_: &PartitionName| Some(Box::new(ill.clone()))));
    assert!(matches!(opened, Err(EngineError::StateMachine { .. })), "{opened:?}");
    let cured = Echo { cured: true, ..Echo::default() };
    let engine = open(dir.path(), &cured);
    let log = engine.replica(PartitionId(0));
    log.append("last").wait().unwrap();
    let taken = cured.taken.lock().unwrap().clone();
    assert_eq!((&taken[0][..], &taken[11][..]), (&b"good"[..], &b"fatal"[..]));
    assert!(taken.len() >= 13);
    engine.close().unwrap();
}

#[test]
fn a_batch_in_place_reaches_the_state_machine_and_readers_without_a_copy() {
    let echo = Echo::default();
    let mut node = Turned::open_with(World::new(1), turned::options(), factory(&echo));
    let mut buffer = tidelog::hosting::BufferPool::new(0).take(20_001);
    buffer.truncate(20_001);
    buffer.fill(7);
    let (payload, log) = (buffer.freeze(), node.log());
    let batch = tidelog::Batch::from(payload.clone());
    for pending in [batch.clone().in_place(), "small".into(), batch].map(|batch| log.append(batch)) {
        node.run(pending).unwrap();
    }
    assert!(*echo.taken.lock().unwrap() == [&payload[..], b"small", &payload[..]]);
    let records = node.run(log.read(..).all()).unwrap();
    let places: Vec<_> = records.iter().map(|record| record.payload.as_ptr() == payload.as_ptr()).collect();
    assert_eq!(places, [true, false, false], "memory is kept only with the program's consent");
}

/// Each batch of entries waited for up to 256 queries, and each query for all abandoned ones.
#[test]
fn entries_do_not_wait_for_the_queue_of_queries() {
    let (dir, echo) = (TempDir::new().unwrap(), Echo::default());
    let engine = open(dir.path(), &echo);
    let log = engine.replica(PartitionId(0));
    let mut queries = Vec::from_iter((0..200).map(|_| log.query("slow", tidelog::Level::Local)));
    queries.truncate(100);
    queries.remove(1).wait().unwrap();
    log.append("urgent").wait().unwrap();
    drop(queries);
    log.query("slow", tidelog::Level::Local).wait().unwrap();
    assert!(echo.taken.lock().unwrap().len() < 100);
}
