//! A key-value store that survives restarts, on one partition and without a network. A `put` returns the previous value
//! of the key, because the state machine's result is returned to the caller that appended the record.
//!
//! `cargo run --release -p tidelog --example embed -- /tmp/store colour=red colour=blue shape=round`

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use tidelog::config::Config;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::{LogOptions, Partition};

/// The state machine, which receives every record of the log in order.
#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl StateMachine for Store {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
            // Each record is a line "key=value". A malformed record is skipped, because returning an error would stop
            // the node.
            if let Some((key, value)) = str::from_utf8(record).ok().and_then(|line| line.split_once('=')) {
                results.set(offset, self.0.insert(key.into(), value.into()).unwrap_or_default());
            }
        }
        Ok(())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        // A few keys can be serialized at once. A large state would clone a persistent map instead, or be stored on
        // disk.
        let lines: String = self.0.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
        Ok(Box::new(Cursor::new(lines)))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut lines = String::new();
        snapshot.read_to_string(&mut lines)?;
        let pairs = lines.lines().filter_map(|line| line.split_once('='));
        self.0 = pairs.map(|(key, value)| (key.into(), value.into())).collect();
        Ok(())
    }
}

/// Sets a key. Returns its previous value, or an empty string if it had none.
fn put(log: &Partition, key: &str, value: &str) -> Result<String, Box<dyn std::error::Error>> {
    let appended = log.append(format!("{key}={value}")).wait()?;
    // There is no result if the node lost its leadership before it applied the entry. The entry is still in the log in
    // that case.
    let previous = appended.result()?;
    println!("record {}: {key} is {value}", appended.offsets.start);
    Ok(String::from_utf8_lossy(&previous).into_owned())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let config = Config::single(args.next().ok_or("usage: embed DIR [KEY=VALUE...]")?);
    // The closure creates the state machine for each partition.
    let engine = tidelog::open_with(config, tidelog::machines(|_| Some(Store::default()))).wait()?;
    // Records are removed once a snapshot covers them.
    let options = LogOptions::until_snapshotted();
    let log = engine.cluster().create_log("store", options).wait()?.partition(0);
    for pair in args {
        let (key, value) = pair.split_once('=').ok_or("each argument is KEY=VALUE")?;
        match put(&log, key, value)?.as_str() {
            "" => println!("  it is new"),
            previous => println!("  it was {previous}"),
        }
    }
    engine.close().wait()?;
    Ok(())
}
