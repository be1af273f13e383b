//! A log in the simulated world, beside a model of it that shares no code with it.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_local::internal::{Driver, open_unlocked};
use tidelog_local::{Batch, Bytes, Error, LocalLog, Options};
use tidelog_sim::{Random, World};

pub(crate) const NODE: u64 = 1;
pub(crate) const DIR: &str = "/data/log";
/// With this length a batch of the WAL has 64 KiB, and a chunk 8 KiB.
pub(crate) const SEGMENT_BYTES: u64 = 256 << 10;
const KEYS: [&str; 2] = ["a", "b"];

/// The seeds of a randomised test. `TIDELOG_TEST_ROUNDS` multiplies their number.
pub(crate) fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    1..=count * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap())
}

/// Bytes that no other entry has, in any of their chunks.
pub(crate) fn noise(random: &mut Random, len: usize) -> Bytes {
    let mut bytes = random.bits().to_le_bytes().repeat(len.div_ceil(8));
    bytes.truncate(len);
    bytes.chunks_mut(1000).for_each(|part| part[0] = random.bits() as u8);
    bytes.into()
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Append(u64, Vec<Bytes>),
    Truncate(u64),
    Purge(u64),
    Put(&'static str, Bytes),
    Remove(&'static str),
    Drop,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Group {
    purged: u64,
    pub(crate) entries: BTreeMap<u64, Bytes>,
    pub(crate) keys: BTreeMap<&'static str, Bytes>,
}

impl Group {
    pub(crate) fn bounds(&self) -> std::ops::Range<u64> {
        let ends = self.entries.keys().next().zip(self.entries.keys().next_back());
        ends.map_or(self.purged..self.purged, |(first, last)| *first..last + 1)
    }
}

pub(crate) type Model = BTreeMap<u64, Group>;

fn apply(model: &mut Model, batch: &mut Batch, id: u64, step: Step) {
    let group = model.entry(id).or_default();
    match step {
        Step::Append(first, entries) => {
            batch.append(id, first, entries.clone());
            group.entries.extend((first..).zip(entries));
        }
        Step::Truncate(index) => {
            batch.truncate_from(id, index);
            group.entries.retain(|at, _| *at < index);
        }
        Step::Purge(index) => {
            batch.purge_to(id, index);
            group.entries.retain(|at, _| *at >= index);
            group.purged = group.purged.max(index);
        }
        Step::Put(key, value) => {
            batch.put(id, key, value.clone());
            group.keys.insert(key, value);
        }
        Step::Remove(key) => {
            batch.remove(id, key);
            group.keys.remove(key);
        }
        Step::Drop => {
            batch.drop_group(id);
            model.remove(&id);
        }
    }
}

pub(crate) struct Rig {
    pub(crate) world: World,
    pub(crate) options: Options,
    pub(crate) random: Random,
    open: Option<(LocalLog, Driver)>,
    /// The model at the last opening, and after each write since.
    history: Vec<Model>,
    /// The number of those writes that were reported durable.
    acknowledged: Arc<AtomicUsize>,
}

impl Rig {
    pub(crate) fn new(seed: u64) -> Rig {
        let mut options = Options::new(DIR);
        (options.segment_bytes, options.cache_bytes) = (SEGMENT_BYTES, 4 << 10);
        let (world, random, history) = (World::new(seed), Random::new(seed), vec![Model::new()]);
        Rig { world, options, random, open: None, history, acknowledged: Arc::default() }
    }

    pub(crate) fn opened(seed: u64) -> Rig {
        let mut rig = Rig::new(seed);
        rig.open().unwrap();
        rig
    }

    /// Kills the process if it runs, and opens the log in a new one.
    pub(crate) fn open(&mut self) -> Result<(), Error> {
        self.kill();
        self.open = Some(open_unlocked(Box::new(self.world.node(NODE)), &self.options)?);
        Ok(())
    }

    pub(crate) fn kill(&mut self) {
        self.open = None;
    }

    /// Closes the log cleanly, and cuts the power.
    pub(crate) fn close(&mut self) {
        assert_eq!(self.log().close(), Err(Error::OwnThread));
        while self.turn() {}
        self.cut_power();
    }

    pub(crate) fn cut_power(&mut self) {
        self.world.crash(NODE);
        self.kill();
    }

    pub(crate) fn log(&self) -> LocalLog {
        self.open.as_ref().unwrap().0.clone()
    }

    pub(crate) fn model(&self) -> &Model {
        self.history.last().unwrap()
    }

    pub(crate) fn unacknowledged(&self) -> usize {
        self.history.len() - 1 - self.acknowledged.load(Ordering::Relaxed)
    }

    /// Takes the writes that were not acknowledged out of the model.
    pub(crate) fn expect_loss(&mut self) {
        self.history.truncate(self.history.len() - self.unacknowledged());
    }

    /// Returns whether the log still runs.
    pub(crate) fn turn(&mut self) -> bool {
        self.open.as_mut().unwrap().1.turn(Duration::from_millis(20))
    }

    pub(crate) fn rest(&mut self, time: Duration) {
        let until = self.world.clock(NODE).now.after(time);
        while self.world.is_up(NODE) && self.world.clock(NODE).now < until && self.turn() {}
    }

    /// Turns the log until `future` ends.
    pub(crate) fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        for _ in 0..100_000 {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return value;
            }
            self.turn();
        }
        panic!("a future does not end");
    }

    /// Turns the log until all writes are durable, or it has ended.
    pub(crate) fn settle(&mut self) {
        for _ in 0..100_000 {
            if self.unacknowledged() == 0 || !self.turn() {
                return;
            }
        }
        panic!("a write does not end");
    }

    pub(crate) fn write(&mut self, steps: impl IntoIterator<Item = (u64, Step)>) -> Result<(), Error> {
        let (mut model, mut batch) = (self.model().clone(), Batch::new());
        steps.into_iter().for_each(|(group, step)| apply(&mut model, &mut batch, group, step));
        let (acknowledged, number) = (Arc::clone(&self.acknowledged), self.history.len());
        // A report out of order leaves the count behind, and so fails `settle`.
        self.log().write(batch)?.then(move |result| {
            if result.is_ok() {
                let _ =
                    acknowledged.compare_exchange(number - 1, number, Ordering::Relaxed, Ordering::Relaxed);
            }
        });
        self.history.push(model);
        Ok(())
    }

    pub(crate) fn append(&mut self, group: u64, lens: &[usize]) -> Result<(), Error> {
        let next = self.model().get(&group).map_or(0, |group| group.bounds().end);
        let entries = lens.iter().map(|len| noise(&mut self.random, *len)).collect();
        self.write([(group, Step::Append(next, entries))])
    }

    /// Writes a random batch. Some of them are larger than a batch of the WAL.
    pub(crate) fn write_any(&mut self) -> Result<(), Error> {
        let (mut model, mut steps) = (self.model().clone(), Vec::new());
        let random = &mut self.random;
        for _ in 0..random.between((1, 4)) {
            let group = [0, 1, 2, u64::MAX][random.below(4) as usize];
            let bounds = model.get(&group).map_or(0..0, Group::bounds);
            let near = random.between((bounds.start.saturating_sub(1), bounds.end + 2));
            let key = KEYS[random.below(2) as usize];
            let step = match random.below(20) {
                0..10 => {
                    let first = if bounds.end == 0 && random.coin() { near } else { bounds.end };
                    let entries = (0..random.between((1, 3))).map(|_| {
                        let lens = [0, 1, 40, 700, 700, 3000, 3000, 8192, 8193, 20_000, 70_000];
                        let len = *random.pick(&lens).unwrap();
                        noise(random, len)
                    });
                    Step::Append(first, entries.collect())
                }
                10..12 => Step::Truncate(near),
                12..16 => Step::Purge(near),
                16 => Step::Put(key, noise(random, 10)),
                17 => Step::Put(key, noise(random, 9000)),
                18 => Step::Remove(key),
                _ => Step::Drop,
            };
            apply(&mut model, &mut Batch::new(), group, step.clone());
            steps.push((group, step));
        }
        self.write(steps)
    }

    /// Writes random batches, several at a time and with pauses, until the log ends.
    pub(crate) fn work(&mut self, writes: usize) {
        for _ in 0..writes {
            if self.write_any().is_err() {
                return;
            }
            match self.random.below(8) {
                0 => self.rest(Duration::from_millis(150)),
                1..4 => self.settle(),
                4..6 => _ = self.turn(),
                _ => {}
            }
        }
        self.settle();
    }

    /// Reads everything that the log shows. `purged` is known only for a group without entries.
    pub(crate) fn contents(&mut self) -> Result<Model, Error> {
        let (log, mut model) = (self.log(), Model::new());
        for id in log.groups()? {
            let (bounds, group) = (log.bounds(id)?, model.entry(id).or_default());
            let entries = self.run(log.read(id, bounds.start..u64::MAX, usize::MAX))?;
            group.entries.extend((bounds.start..).zip(entries));
            group.purged = bounds.start;
            assert_eq!(group.bounds(), bounds);
            for key in KEYS {
                group.keys.extend(log.get(id, key)?.map(|value| (key, value.into())));
            }
        }
        Ok(model)
    }

    /// Checks that the log shows every write so far.
    pub(crate) fn check(&mut self) {
        assert!(is_shown(&self.contents().unwrap(), self.model()), "the log differs from its model");
    }

    /// Checks that a log that was just opened has a prefix of the writes with all acknowledged ones. That state must
    /// then survive every further crash. Returns the number of writes that were lost.
    pub(crate) fn judge(&mut self, what: &str) -> usize {
        let found = self.contents().unwrap_or_else(|error| panic!("{what}: {error}"));
        let acknowledged = self.acknowledged.load(Ordering::Relaxed);
        let fits = |at: &usize| is_shown(&found, &self.history[*at]);
        let Some(at) = (acknowledged..self.history.len()).rfind(fits) else {
            let earlier = (0..acknowledged).rfind(fits);
            panic!(
                "{what}: {acknowledged} writes were acknowledged, and the log has the state after {earlier:?}"
            );
        };
        let lost = self.history.len() - 1 - at;
        // States that look alike may differ in `purged`. A purge to the first entry makes them equal.
        let firsts: Vec<_> = found.iter().map(|(id, group)| (*id, group.bounds().start)).collect();
        let are_alike = (acknowledged..at).filter(fits).any(|other| self.history[other] != self.history[at]);
        (self.history, self.acknowledged) = (vec![self.history.swap_remove(at)], Arc::default());
        if are_alike {
            self.write(firsts.into_iter().map(|(id, first)| (id, Step::Purge(first)))).unwrap();
            self.settle();
        }
        lost
    }

    pub(crate) fn recover(&mut self, what: &str) -> usize {
        self.open().unwrap_or_else(|error| panic!("{what}: {error}"));
        self.judge(what)
    }

    /// The paths of the segments, oldest first.
    pub(crate) fn segments(&self) -> Vec<String> {
        let paths = self.world.files(NODE).into_iter().map(|(path, _)| path);
        paths.filter(|path| path.ends_with(".wal") && !path.contains("free-")).collect()
    }

    /// Flips a bit of each copy of `bytes` on the disk.
    pub(crate) fn damage(&self, bytes: &[u8]) {
        self.damage_near(bytes, |at| at);
    }

    /// Flips a bit at the `place` for the offset of each copy of `bytes`.
    pub(crate) fn damage_near(&self, bytes: &[u8], place: fn(u64) -> u64) {
        let mut copies = 0;
        for path in self.segments() {
            let content = self.world.read_raw(NODE, &path).unwrap();
            for (at, _) in content.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes) {
                copies += usize::from(self.world.flip(NODE, &path, place(at as u64)));
            }
        }
        assert!(copies > 0, "the bytes are on the disk");
    }
}

fn is_shown(found: &Model, model: &Model) -> bool {
    let same =
        |(a, b): (&Group, &Group)| a.bounds() == b.bounds() && a.keys == b.keys && a.entries == b.entries;
    found.keys().eq(model.keys()) && found.values().zip(model.values()).all(same)
}
