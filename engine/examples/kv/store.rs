//! The store of the key-value examples, and the load that they measure.
//!
//! The map is a persistent one: its clone is a stable view that costs nothing, however large the state is, and is
//! then written out piece by piece while the next entries are applied to the original.

use imbl::OrdMap;
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Result};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidelog::Index;
use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};

type Value = Arc<[u8]>;
/// Appends in flight while the store is filled.
pub(crate) const FILLING: usize = 4096;

#[derive(Default)]
struct Store {
    map: OrdMap<u64, Value>,
    restored: u64,
    applied: u64,
}

/// A state machine that keeps the newest value of each key. The result of an entry is the round of the value that it
/// replaced, and empty for a new key.
#[derive(Clone, Default)]
pub(crate) struct Kv(Arc<Mutex<Store>>);

impl StateMachine for Kv {
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> std::result::Result<(), Fatal> {
        let mut store = self.0.lock().unwrap();
        if let Some((key, value)) = entry.payload.split_first_chunk::<8>() {
            let before = store.map.insert(u64::from_le_bytes(*key), value.into());
            result.extend(before.iter().flat_map(|value| value.iter().take(8)));
        }
        store.applied += 1;
        Ok(())
    }

    fn snapshot(&mut self) -> Result<SnapshotView> {
        // The clone shares everything with the original until either is changed.
        Ok(Box::new(View { map: self.0.lock().unwrap().map.clone(), next: Some(0), line: Vec::new(), at: 0 }))
    }

    fn restore(&mut self, _: Index, snapshot: &mut dyn Read) -> Result<()> {
        let mut store = Store::default();
        let mut key = [0; 8];
        // The snapshot ends where no further key begins.
        while snapshot.read(&mut key[..1])? > 0 {
            snapshot.read_exact(&mut key[1..])?;
            let mut len = [0; 4];
            snapshot.read_exact(&mut len)?;
            let mut value = vec![0; u32::from_le_bytes(len) as usize];
            snapshot.read_exact(&mut value)?;
            store.map.insert(u64::from_le_bytes(key), value.into());
        }
        store.restored = store.map.len() as u64;
        *self.0.lock().unwrap() = store;
        Ok(())
    }
}

/// A frozen copy of the map, read in key order.
struct View {
    map: OrdMap<u64, Value>,
    next: Option<u64>,
    line: Vec<u8>,
    at: usize,
}

impl Read for View {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        if self.at == self.line.len() {
            self.line.clear();
            self.at = 0;
            let Some(from) = self.next else { return Ok(0) };
            let mut keys = self.map.range(from..);
            while self.line.len() < out.len() {
                let Some((key, value)) = keys.next() else { break };
                self.line.extend_from_slice(&key.to_le_bytes());
                let len = u32::try_from(value.len()).map_err(|_| ErrorKind::InvalidData)?;
                self.line.extend_from_slice(&len.to_le_bytes());
                self.line.extend_from_slice(value);
                self.next = key.checked_add(1);
            }
        }
        let bytes = out.len().min(self.line.len() - self.at);
        out[..bytes].copy_from_slice(&self.line[self.at..self.at + bytes]);
        self.at += bytes;
        Ok(bytes)
    }
}

impl Kv {
    /// Returns the number of keys, a hash of the whole map, the keys restored and the entries applied.
    pub(crate) fn state(&self) -> (usize, u32, u64, u64) {
        let store = self.0.lock().unwrap();
        let hash = store.map.iter().fold(0, |hash, (key, value)| {
            crc32c::crc32c_append(crc32c::crc32c_append(hash, &key.to_le_bytes()), value)
        });
        (store.map.len(), hash, store.restored, store.applied)
    }
}

/// Returns an entry that sets `key` to a value of `value_bytes`. The value differs in each round.
pub(crate) fn set(key: u64, round: u64, value_bytes: usize) -> Vec<u8> {
    let mut bytes = key.to_le_bytes().to_vec();
    bytes.resize(8 + value_bytes.max(8), round as u8);
    bytes[8..16].copy_from_slice(&round.to_le_bytes());
    bytes
}

/// Appends `rate` entries per second and returns the sorted latencies. Each latency counts from when the entry was due,
/// so that a stall counts for every append that it delayed. `append` returns a wait for the acknowledgement.
pub(crate) fn measured<W: FnOnce() -> Result<()>>(
    append: impl Fn(u64) -> W,
    rate: u64,
    mut goes_on: impl FnMut(Duration) -> bool,
) -> Result<Vec<Duration>> {
    let began = Instant::now();
    let mut due = VecDeque::new();
    let (mut times, mut sent, mut on) = (Vec::new(), 0u64, true);
    while on || !due.is_empty() {
        let elapsed = began.elapsed();
        on = on && goes_on(elapsed);
        let until = elapsed.as_micros() as u64 * rate / 1_000_000;
        while on && sent < until {
            sent += 1;
            let at = began + Duration::from_micros(sent * 1_000_000 / rate);
            due.push_back((at, append(sent)));
        }
        match due.pop_front() {
            Some((at, acknowledged)) => {
                acknowledged()?;
                times.push(at.elapsed());
            }
            None => std::thread::sleep(Duration::from_micros(100)),
        }
    }
    times.sort_unstable();
    Ok(times)
}

/// Prints the percentiles, and returns the 99th in microseconds.
pub(crate) fn show(what: &str, times: &[Duration]) -> f64 {
    let at = |per_mille: usize| times[(times.len() - 1) * per_mille / 1000].as_micros();
    println!(
        "{what}: {} appends, p50 {} us, p99 {} us, p99.9 {} us, max {} us",
        times.len(),
        at(500),
        at(990),
        at(999),
        at(1000)
    );
    at(990) as f64
}
