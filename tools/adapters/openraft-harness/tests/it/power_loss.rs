//! Runs two openraft log stores that share one log on a simulated disk, and injects a power loss at each disk
//! operation.
//!
//! A model records the expected state after every call. The state that is recovered must be one of these states, and no
//! older than the last state that a store confirmed as durable.

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, OneshotReceiverOf, VoteOf};
use openraft::{EntryPayload, RaftLogReader};
use openraft_harness::{Record, Types};
use std::io;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_local::internal::{Driver, open_unlocked};
use tidelog_openraft::{LogStore, Options};
use tidelog_sim::{CrashPoint, Random, World};

/// The id of the only machine in the simulated world.
const NODE: u64 = 1;

/// The entire observable state of a store.
#[derive(Clone, PartialEq, Debug, Default)]
struct StoreState {
    vote: Option<VoteOf<Types>>,
    committed: Option<LogIdOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: Vec<EntryOf<Types>>,
}

impl StoreState {
    fn last_log_id(&self) -> Option<LogIdOf<Types>> {
        self.entries.last().map(|entry| entry.log_id).or(self.purged)
    }
}

/// The expected states of both stores after each call.
struct History {
    states: Vec<[StoreState; 2]>,
    /// The index in `states` of the last state that was confirmed as durable.
    confirmed_index: usize,
}

/// Boots the simulated machine, and opens the log with a store for each of two Raft groups. The log has no thread of
/// its own, so it makes progress only through the returned driver.
fn open(world: &World) -> io::Result<(Driver, [LogStore<Types>; 2])> {
    let mut options = Options::new("/data/log");
    (options.segment_bytes, options.cache_bytes) = (256 << 10, 0);
    let (log, driver) = open_unlocked(Box::new(world.boot(NODE)), &options).map_err(io::Error::other)?;
    Ok((driver, [0, 1].map(|group| LogStore::new(log.clone(), group))))
}

/// Blocks on `future`, by running ticks of the log's event loop until the future completes.
fn run<T>(driver: &mut Driver, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    for _ in 0..100_000 {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
        driver.tick(Duration::from_millis(20));
    }
    panic!("the future never completed");
}

/// Makes random calls on the stores, until the power fails. Appends are not always awaited.
fn run_workload(world: &World, history: &mut History) -> io::Result<()> {
    let (mut driver, mut stores) = open(world)?;
    let mut random = Random::new(world.seed());
    let mut term = 1;
    for _ in 0..60 {
        let group = random.below(2) as usize;
        let store = &mut stores[group];
        let mut next_states = history.states.last().unwrap().clone();
        let expected = &mut next_states[group];
        let next_index = expected.last_log_id().map_or(0, |id| id.index() + 1);
        let random_log_id = random.pick(&expected.entries).map(|entry| entry.log_id);
        if random.coin() {
            expected.committed = random_log_id;
            run(&mut driver, store.save_committed(random_log_id))?;
        }
        let mut append_flushed: Option<OneshotReceiverOf<Types, _>> = None;
        let result = match random.below(10) {
            0 | 1 => {
                term += random.below(2);
                let vote = *expected.vote.insert(VoteOf::<Types>::new(term, random.below(3)));
                run(&mut driver, store.save_vote(&vote))
            }
            2 => {
                expected.entries.retain(|entry| Some(entry.log_id) <= random_log_id);
                run(&mut driver, store.truncate_after(random_log_id.or(expected.purged)))
            }
            3 | 4 => {
                // Purge up to an existing entry, or sometimes past the end of the log, as after installing a snapshot.
                let purge_to = random_log_id.filter(|_| random.below(4) > 0).unwrap_or(log_id::<Types>(
                    term,
                    /* node_id */ 1,
                    next_index + 3,
                ));
                expected.entries.retain(|entry| entry.log_id > purge_to);
                run(&mut driver, store.purge(*expected.purged.insert(purge_to)))
            }
            _ => {
                let entry = |index| {
                    let len = *random.pick(&[0, 100, 100, 3000, 3000, 9000, 80_000]).unwrap();
                    let record =
                        Record { writer: 0, number: random.bits(), payload: vec![index as u8; len].into() };
                    EntryOf::<Types> {
                        log_id: log_id::<Types>(term, /* node_id */ 1, index),
                        payload: EntryPayload::Normal(record),
                    }
                };
                let entries: Vec<_> = (next_index..next_index + 2).map(entry).collect();
                expected.entries.extend(entries.clone());
                let (sender, receiver) = Types::oneshot();
                append_flushed = Some(receiver);
                run(&mut driver, store.append(entries, IOFlushed::signal(sender)))
            }
        };
        history.states.push(next_states);
        result?;
        // Half of the appends are not awaited, so their state stays unconfirmed. The other calls are durable on return.
        match append_flushed {
            Some(_) if random.coin() => continue,
            Some(append_flushed) => run(&mut driver, append_flushed).expect("the callback is called")?,
            None => {}
        }
        history.confirmed_index = history.states.len() - 1;
    }
    Ok(())
}

async fn read_state(store: &mut LogStore<Types>) -> io::Result<StoreState> {
    let state = store.get_log_state().await?;
    let mut reader = store.get_log_reader().await;
    let vote = reader.read_vote().await?;
    let entries = reader.try_get_log_entries(..).await?;
    let observed = StoreState {
        vote,
        committed: store.read_committed().await?,
        purged: state.last_purged_log_id,
        entries,
    };
    assert_eq!(state.last_log_id, observed.last_log_id());
    Ok(observed)
}

#[test]
fn confirmed_writes_survive_power_loss_at_any_operation() {
    let new_history = || History { states: vec![Default::default()], confirmed_index: 0 };
    let mut power_losses = 0;
    let mut runs_with_lost_calls = 0;
    for seed in 1..=3 {
        // A run without faults counts the disk operations at which the power can fail.
        let fault_free_world = World::new(seed);
        run_workload(&fault_free_world, &mut new_history()).unwrap();
        for operation in 0..fault_free_world.disk_ops(NODE) {
            // `Sectors` is a bit mask of the sectors that reach the disk. `!2` loses only the second sector of a write,
            // so a small WAL batch is torn although the footer at its end is intact.
            for crash_point in
                [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After, CrashPoint::Sectors(!2)]
            {
                let world = World::new(seed);
                let mut history = new_history();
                let context = format!("seed {seed}, {crash_point:?} operation {operation}");
                world.crash_at(NODE, operation, crash_point);
                let _ = run_workload(&world, &mut history);
                world.crash(NODE);
                let (mut driver, mut stores) = open(&world).expect(&context);
                let recovered =
                    stores.each_mut().map(|store| run(&mut driver, read_state(store)).expect(&context));
                let recovered_index = history.states.iter().rposition(|state| *state == recovered);
                assert!(
                    recovered_index >= Some(history.confirmed_index),
                    "{context}: recovered state {recovered_index:?}, but state {} was confirmed as durable",
                    history.confirmed_index
                );
                power_losses += 1;
                runs_with_lost_calls += usize::from(recovered_index < Some(history.states.len() - 1));
            }
        }
    }
    println!("{power_losses} power losses, of which {runs_with_lost_calls} lost unconfirmed calls");
    // The test proves something only if many runs did lose unconfirmed calls.
    assert!(power_losses > 1000 && runs_with_lost_calls > 300);
}
