//! The test harness: a local log on the simulator's disk, next to an independent reference model that shares no code
//! with it.
//!
//! The log has no thread of its own here: the test runs its event loop, one tick at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_local::internal::{Driver, open_unlocked};
use tidelog_local::{Batch, Bytes, Error, LocalLog, Options};
use tidelog_sim::{Random, World};

/// The id of the simulated machine on which the log runs.
pub(crate) const NODE: u64 = 1;
pub(crate) const DIR: &str = "/data/log";
/// With this segment size, a WAL batch has 64 KiB, and entries are split into chunks of at most 8 KiB.
pub(crate) const SEGMENT_BYTES: u64 = 256 << 10;
/// The seed of the simulator in tests that need only one.
pub(crate) const SEED: u64 = 1;
/// The number of ticks after which a wait counts as hung.
const TICKS_MAX: u32 = 100_000;
/// The only keys that the model knows.
const KEYS: [&str; 2] = ["a", "b"];

/// The seeds of a randomised test. `TIDELOG_TEST_ROUNDS` multiplies their number.
pub(crate) fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    1..=count * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap())
}

/// Returns random bytes, so that none of an entry's chunks equals a chunk of another entry.
pub(crate) fn random_bytes(random: &mut Random, len: usize) -> Bytes {
    let mut bytes = random.bits().to_le_bytes().repeat(len.div_ceil(8));
    bytes.truncate(len);
    // The bytes repeat one random word, which is fast. Vary one byte in every 1000, so that the chunks of an entry
    // differ too.
    bytes.chunks_mut(1000).for_each(|block| block[0] = random.bits() as u8);
    bytes.into()
}

/// One change to a group, which is applied both to the log and to the model.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// The index of the first entry, and the entries.
    Append(u64, Vec<Bytes>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries below this index.
    Purge(u64),
    Put(&'static str, Bytes),
    Remove(&'static str),
    /// Removes the entire group.
    Drop,
}

/// The expected content of one group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Group {
    /// The highest index to which the group was purged.
    purged: u64,
    pub(crate) entries: BTreeMap<u64, Bytes>,
    pub(crate) keys: BTreeMap<&'static str, Bytes>,
}

impl Group {
    pub(crate) fn bounds(&self) -> std::ops::Range<u64> {
        let first_and_last = self.entries.keys().next().zip(self.entries.keys().next_back());
        first_and_last.map_or(self.purged..self.purged, |(first, last)| *first..last + 1)
    }
}

/// The expected content of the log, by group id.
pub(crate) type Model = BTreeMap<u64, Group>;

/// Applies `change` to the group `id` of the model, and adds it to `batch`.
fn apply(model: &mut Model, batch: &mut Batch, id: u64, change: Change) {
    let group = model.entry(id).or_default();
    match change {
        Change::Append(first, entries) => {
            batch.append(id, first, entries.clone());
            group.entries.extend((first..).zip(entries));
        }
        Change::Truncate(index) => {
            batch.truncate_from(id, index);
            group.entries.retain(|entry_index, _| *entry_index < index);
        }
        Change::Purge(index) => {
            batch.purge_to(id, index);
            group.entries.retain(|entry_index, _| *entry_index >= index);
            group.purged = group.purged.max(index);
        }
        Change::Put(key, value) => {
            batch.put(id, key, value.clone());
            group.keys.insert(key, value);
        }
        Change::Remove(key) => {
            batch.remove(id, key);
            group.keys.remove(key);
        }
        Change::Drop => {
            batch.drop_group(id);
            model.remove(&id);
        }
    }
}

pub(crate) struct Harness {
    /// The simulated disk and clock.
    pub(crate) world: World,
    pub(crate) options: Options,
    pub(crate) random: Random,
    /// The log and the driver of its event loop, while the simulated process is running.
    running: Option<(LocalLog, Driver)>,
    /// The model at the last open, and after each write since then.
    history: Vec<Model>,
    /// The number of those writes that were reported durable.
    acknowledged: Arc<AtomicUsize>,
}

impl Harness {
    /// Creates a harness whose log has not been opened yet.
    pub(crate) fn new(seed: u64) -> Harness {
        let mut options = Options::new(DIR);
        (options.segment_bytes, options.cache_bytes) = (SEGMENT_BYTES, 4 << 10);
        let world = World::new(seed);
        let random = Random::new(seed);
        let history = vec![Model::new()];
        Harness { world, options, random, running: None, history, acknowledged: Arc::default() }
    }

    /// Creates a harness with a new, open log.
    pub(crate) fn opened(seed: u64) -> Harness {
        let mut harness = Harness::new(seed);
        harness.open().unwrap();
        harness
    }

    /// Kills the process if it is running, and opens the log in a new process.
    pub(crate) fn open(&mut self) -> Result<(), Error> {
        self.kill();
        self.running = Some(open_unlocked(Box::new(self.world.boot(NODE)), &self.options)?);
        Ok(())
    }

    /// Kills the process. Unlike a power loss, this keeps the writes that have not been fsynced.
    pub(crate) fn kill(&mut self) {
        self.running = None;
    }

    /// Closes the log cleanly, and then simulates a power loss.
    pub(crate) fn close(&mut self) {
        // The test thread is the log's thread, so `close` cannot wait. It still begins the close, which the ticks
        // finish.
        assert_eq!(self.log().close().wait(), Err(Error::WouldDeadlock));
        while self.tick() {}
        self.lose_power();
    }

    pub(crate) fn lose_power(&mut self) {
        self.world.crash(NODE);
        self.kill();
    }

    pub(crate) fn log(&self) -> LocalLog {
        let (log, _) = self.running.as_ref().unwrap();
        log.clone()
    }

    pub(crate) fn model(&self) -> &Model {
        self.history.last().unwrap()
    }

    /// The number of writes that have not been reported durable yet.
    pub(crate) fn unacknowledged(&self) -> usize {
        self.history.len() - 1 - self.acknowledged.load(Ordering::Relaxed)
    }

    /// Removes the unacknowledged writes from the model.
    pub(crate) fn discard_unacknowledged(&mut self) {
        self.history.truncate(self.history.len() - self.unacknowledged());
    }

    /// Runs one tick. Returns whether the log is still running.
    pub(crate) fn tick(&mut self) -> bool {
        let (_, driver) = self.running.as_mut().unwrap();
        driver.tick(Duration::from_millis(20))
    }

    /// Ticks the log for `duration` of simulated time, or until it stops.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let deadline = self.world.clock(NODE).now.after(duration);
        while self.world.is_up(NODE) && self.world.clock(NODE).now < deadline && self.tick() {}
    }

    /// Ticks the log until `future` completes.
    pub(crate) fn block_on<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        for _ in 0..TICKS_MAX {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return value;
            }
            self.tick();
        }
        panic!("a future never completed");
    }

    /// Ticks the log until all writes are durable, or the log has stopped.
    pub(crate) fn wait_durable(&mut self) {
        for _ in 0..TICKS_MAX {
            if self.unacknowledged() == 0 || !self.tick() {
                return;
            }
        }
        panic!("a write never completed");
    }

    /// Writes one batch of `(group, change)` pairs to the log and the model. It does not wait for durability.
    pub(crate) fn write(&mut self, changes: impl IntoIterator<Item = (u64, Change)>) -> Result<(), Error> {
        let mut model = self.model().clone();
        let mut batch = Batch::new();
        changes.into_iter().for_each(|(group, change)| apply(&mut model, &mut batch, group, change));
        let acknowledged = Arc::clone(&self.acknowledged);
        let write_number = self.history.len();
        // An acknowledgement that arrives out of order does not advance the count, and so fails `wait_durable`.
        self.log().write(batch)?.then(move |result| {
            if result.is_ok() {
                let _ = acknowledged.compare_exchange(
                    write_number - 1,
                    write_number,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
            }
        });
        self.history.push(model);
        Ok(())
    }

    /// Appends one random entry of each of these lengths to `group`. It does not wait for durability.
    pub(crate) fn append(&mut self, group: u64, entry_lengths: &[usize]) -> Result<(), Error> {
        let next_index = self.model().get(&group).map_or(0, |group| group.bounds().end);
        let entries = entry_lengths.iter().map(|len| random_bytes(&mut self.random, *len)).collect();
        self.write([(group, Change::Append(next_index, entries))])
    }

    /// Writes a random batch. Some of these batches are larger than a WAL batch.
    pub(crate) fn write_random(&mut self) -> Result<(), Error> {
        let mut model = self.model().clone();
        let mut changes = Vec::new();
        let random = &mut self.random;
        for _ in 0..random.between((1, 4)) {
            let group = [0, 1, 2, u64::MAX][random.below(4) as usize];
            let bounds = model.get(&group).map_or(0..0, Group::bounds);
            let nearby_index = random.between((bounds.start.saturating_sub(1), bounds.end + 2));
            let key = KEYS[random.below(2) as usize];
            let change = match random.below(20) {
                0..10 => {
                    let first = if bounds.end == 0 && random.coin() { nearby_index } else { bounds.end };
                    let entries = (0..random.between((1, 3))).map(|_| {
                        // The lengths include exactly one chunk, one byte more than a chunk, and more than a WAL batch.
                        let lens = [0, 1, 40, 700, 700, 3000, 3000, 8192, 8193, 20_000, 70_000];
                        let len = *random.pick(&lens).unwrap();
                        random_bytes(random, len)
                    });
                    Change::Append(first, entries.collect())
                }
                10..12 => Change::Truncate(nearby_index),
                12..16 => Change::Purge(nearby_index),
                16 => Change::Put(key, random_bytes(random, 10)),
                // This value makes the record of the changes span several WAL records.
                17 => Change::Put(key, random_bytes(random, 9000)),
                18 => Change::Remove(key),
                _ => Change::Drop,
            };
            apply(&mut model, &mut Batch::new(), group, change.clone());
            changes.push((group, change));
        }
        self.write(changes)
    }

    /// Writes random batches, several at a time and with pauses. Returns early if the log stops.
    pub(crate) fn run_workload(&mut self, writes: usize) {
        for _ in 0..writes {
            if self.write_random().is_err() {
                return;
            }
            // Vary how much of the log's work happens before the next write: all of it, up to durability, one tick, or
            // none.
            match self.random.below(8) {
                0 => self.run_for(Duration::from_millis(150)),
                1..4 => self.wait_durable(),
                4..6 => _ = self.tick(),
                _ => {}
            }
        }
        self.wait_durable();
    }

    /// Reads the entire content of the log. `purged` is accurate only for a group without entries.
    pub(crate) fn contents(&mut self) -> Result<Model, Error> {
        let log = self.log();
        let mut model = Model::new();
        for id in log.groups()? {
            let bounds = log.bounds(id)?;
            let group = model.entry(id).or_default();
            let entries = self.block_on(log.read(id, bounds.start..u64::MAX, usize::MAX))?;
            group.entries.extend((bounds.start..).zip(entries));
            group.purged = bounds.start;
            assert_eq!(group.bounds(), bounds);
            for key in KEYS {
                group.keys.extend(log.get(id, key)?.map(|value| (key, value.into())));
            }
        }
        Ok(model)
    }

    /// Checks that the log reflects every write so far.
    pub(crate) fn assert_matches_model(&mut self) {
        assert!(matches_model(&self.contents().unwrap(), self.model()), "the log differs from its model");
    }

    /// Checks that a freshly opened log contains a prefix of the writes that includes all acknowledged writes. That
    /// state becomes the new start of the history, so it must survive every further crash. Returns the number of
    /// (unacknowledged) writes that were lost.
    pub(crate) fn check_recovered(&mut self, description: &str) -> usize {
        let contents = self.contents().unwrap_or_else(|error| panic!("{description}: {error}"));
        let acknowledged = self.acknowledged.load(Ordering::Relaxed);
        let matches_history = |index: &usize| matches_model(&contents, &self.history[*index]);
        let Some(index) = (acknowledged..self.history.len()).rfind(matches_history) else {
            let earlier_match = (0..acknowledged).rfind(matches_history);
            panic!(
                "{description}: {acknowledged} writes were acknowledged, and the log has the state after write {earlier_match:?}"
            );
        };
        let lost_writes = self.history.len() - 1 - index;
        // Several states of the history may match, and differ only in `purged`, which is not visible. In that case,
        // purge each group up to its first entry, which makes the model agree with the log whichever state it has.
        let first_indexes: Vec<_> = contents.iter().map(|(id, group)| (*id, group.bounds().start)).collect();
        let is_ambiguous = (acknowledged..index)
            .filter(matches_history)
            .any(|other_index| self.history[other_index] != self.history[index]);
        (self.history, self.acknowledged) = (vec![self.history.swap_remove(index)], Arc::default());
        if is_ambiguous {
            self.write(first_indexes.into_iter().map(|(id, first)| (id, Change::Purge(first)))).unwrap();
            self.wait_durable();
        }
        lost_writes
    }

    /// Kills the process, reopens the log, and checks it with `check_recovered`. Returns the number of lost writes.
    pub(crate) fn recover(&mut self, description: &str) -> usize {
        self.open().unwrap_or_else(|error| panic!("{description}: {error}"));
        self.check_recovered(description)
    }

    /// Like `recover`, but also checks that no write was lost, acknowledged or not.
    #[track_caller]
    pub(crate) fn recover_without_loss(&mut self, description: &str) {
        assert_eq!(self.recover(description), 0, "{description}: writes were lost");
    }

    /// The paths of the WAL segments in use, oldest first. Preallocated segments are named `free-*`.
    pub(crate) fn segments(&self) -> Vec<String> {
        let paths = self.world.files(NODE).into_iter().map(|(path, _)| path);
        paths.filter(|path| path.ends_with(".wal") && !path.contains("free-")).collect()
    }

    /// Flips a bit of each copy of `bytes` on the disk.
    pub(crate) fn corrupt(&self, bytes: &[u8]) {
        self.corrupt_near(bytes, |offset| offset);
    }

    /// For each copy of `bytes` on the disk, flips a bit at the offset that `locate` computes from the copy's offset.
    pub(crate) fn corrupt_near(&self, bytes: &[u8], locate: fn(u64) -> u64) {
        let mut copies = 0;
        for path in self.segments() {
            let content = self.world.read_raw(NODE, &path).unwrap();
            for (offset, _) in content.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes)
            {
                copies += usize::from(self.world.flip_bit(NODE, &path, locate(offset as u64)));
            }
        }
        assert!(copies > 0, "the bytes to corrupt were not found in any segment");
    }
}

fn matches_model(contents: &Model, model: &Model) -> bool {
    let is_same_group =
        |(a, b): (&Group, &Group)| a.bounds() == b.bounds() && a.keys == b.keys && a.entries == b.entries;
    contents.keys().eq(model.keys()) && contents.values().zip(model.values()).all(is_same_group)
}
