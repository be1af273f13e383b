//! Two stores on one simulated disk, whose power is cut at each of its operations.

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

const NODE: u64 = 1;

/// Everything that a store shows.
#[derive(Clone, PartialEq, Debug, Default)]
struct Shown {
    vote: Option<VoteOf<Types>>,
    committed: Option<LogIdOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: Vec<EntryOf<Types>>,
}

impl Shown {
    fn last(&self) -> Option<LogIdOf<Types>> {
        self.entries.last().map(|entry| entry.log_id).or(self.purged)
    }
}

/// The expected states after each call, and the last of them that was confirmed.
struct History {
    states: Vec<[Shown; 2]>,
    confirmed: usize,
}

fn open(world: &World) -> io::Result<(Driver, [LogStore<Types>; 2])> {
    let mut options = Options::new("/data/log");
    (options.segment_bytes, options.cache_bytes) = (256 << 10, 0);
    let (log, driver) = open_unlocked(Box::new(world.node(NODE)), &options).map_err(io::Error::other)?;
    Ok((driver, [0, 1].map(|group| LogStore::new(log.clone(), group))))
}

fn run<T>(driver: &mut Driver, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    for _ in 0..100_000 {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
        driver.turn(Duration::from_millis(20));
    }
    panic!("a future does not end");
}

/// Makes random calls, until the power fails. Appends are not always awaited.
fn script(world: &World, history: &mut History) -> io::Result<()> {
    let (mut driver, mut stores) = open(world)?;
    let (mut random, mut term) = (Random::new(world.seed()), 1);
    for _ in 0..60 {
        let group = random.below(2) as usize;
        let (store, mut state) = (&mut stores[group], history.states.last().unwrap().clone());
        let own = &mut state[group];
        let next = own.last().map_or(0, |id| id.index() + 1);
        let some = random.pick(&own.entries).map(|entry| entry.log_id);
        if random.coin() {
            own.committed = some;
            run(&mut driver, store.save_committed(some))?;
        }
        let mut flushed: Option<OneshotReceiverOf<Types, _>> = None;
        let result = match random.below(10) {
            0 | 1 => {
                term += random.below(2);
                let vote = *own.vote.insert(VoteOf::<Types>::new(term, random.below(3)));
                run(&mut driver, store.save_vote(&vote))
            }
            2 => {
                own.entries.retain(|entry| Some(entry.log_id) <= some);
                run(&mut driver, store.truncate_after(some.or(own.purged)))
            }
            3 | 4 => {
                let last = some.filter(|_| random.below(4) > 0).unwrap_or(log_id::<Types>(term, 1, next + 3));
                own.entries.retain(|entry| entry.log_id > last);
                run(&mut driver, store.purge(*own.purged.insert(last)))
            }
            _ => {
                let entry = |index| {
                    let len = *random.pick(&[0, 100, 100, 3000, 3000, 9000, 80_000]).unwrap();
                    let record =
                        Record { writer: 0, number: random.bits(), payload: vec![index as u8; len].into() };
                    EntryOf::<Types> {
                        log_id: log_id::<Types>(term, 1, index),
                        payload: EntryPayload::Normal(record),
                    }
                };
                let entries: Vec<_> = (next..next + 2).map(entry).collect();
                own.entries.extend(entries.clone());
                let (sender, receiver) = Types::oneshot();
                flushed = Some(receiver);
                run(&mut driver, store.append(entries, IOFlushed::signal(sender)))
            }
        };
        history.states.push(state);
        result?;
        match flushed {
            Some(_) if random.coin() => continue,
            Some(flushed) => run(&mut driver, flushed).expect("the callback is called")?,
            None => {}
        }
        history.confirmed = history.states.len() - 1;
    }
    Ok(())
}

async fn shown(store: &mut LogStore<Types>) -> io::Result<Shown> {
    let (state, mut reader) = (store.get_log_state().await?, store.get_log_reader().await);
    let (vote, entries) = (reader.read_vote().await?, reader.try_get_log_entries(..).await?);
    let shown =
        Shown { vote, committed: store.read_committed().await?, purged: state.last_purged_log_id, entries };
    assert_eq!(state.last_log_id, shown.last());
    Ok(shown)
}

#[test]
fn a_power_cut_at_any_operation_keeps_all_that_openraft_was_told() {
    let fresh = || History { states: vec![Default::default()], confirmed: 0 };
    let (mut cuts, mut with_losses) = (0, 0);
    for seed in 1..=3 {
        let whole = World::new(seed);
        script(&whole, &mut fresh()).unwrap();
        for boundary in 0..whole.disk_ops(NODE) {
            // The last moment loses one sector of a write, and keeps a small batch's footer.
            for moment in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After, CrashPoint::Sectors(!2)]
            {
                let (world, mut history) = (World::new(seed), fresh());
                let what = format!("seed {seed}, {moment:?} operation {boundary}");
                world.crash_at(NODE, boundary, moment);
                let _ = script(&world, &mut history);
                world.crash(NODE);
                let (mut driver, mut stores) = open(&world).expect(&what);
                let found = stores.each_mut().map(|store| run(&mut driver, shown(store)).expect(&what));
                let at = history.states.iter().rposition(|state| *state == found);
                assert!(
                    at >= Some(history.confirmed),
                    "{what}: state {at:?}, confirmed {}",
                    history.confirmed
                );
                cuts += 1;
                with_losses += usize::from(at < Some(history.states.len() - 1));
            }
        }
    }
    println!("{cuts} power cuts, of which {with_losses} took calls that were not confirmed");
    assert!(cuts > 1000 && with_losses > 300);
}
