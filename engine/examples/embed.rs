//! A key-value store that survives restarts, on one partition and without a network. A `put` returns the previous value
//! of the key: the state machine's result goes back to the caller that appended the entry.
//!
//! `cargo run --release -p tidelog --example embed -- /tmp/store colour=red colour=blue shape=round`

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use tidelog::config::Config;
use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use tidelog::{Engine, Error, Index, LogOptions, Partition};

/// The state machine: it is given every record of the log, in order.
#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl StateMachine for Store {
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal> {
        // Each record is a line "key=value". A malformed record changes nothing and is no reason to stop the node.
        let line = String::from_utf8_lossy(entry.payload);
        let Some((key, value)) = line.split_once('=') else { return Ok(()) };
        if let Some(previous) = self.0.insert(key.into(), value.into()) {
            result.extend_from_slice(previous.as_bytes());
        }
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
        // A few keys can be written out at once. See examples/kv for a large state.
        let lines: String = self.0.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
        Ok(Box::new(Cursor::new(lines)))
    }

    fn restore(&mut self, _: Index, snapshot: &mut dyn Read) -> std::io::Result<()> {
        let mut lines = String::new();
        snapshot.read_to_string(&mut lines)?;
        let pairs = lines.lines().filter_map(|line| line.split_once('='));
        self.0 = pairs.map(|(key, value)| (key.into(), value.into())).collect();
        Ok(())
    }
}

/// Sets a key. Returns the value that it had before; empty if it had none.
fn put(log: &Partition, key: &str, value: &str) -> Result<String, Error> {
    let done = log.append(format!("{key}={value}")).wait()?;
    // There is no result if the node stopped leading before it applied the entry. The entry
    // is in the log all the same.
    let previous = done.result.as_deref().unwrap_or_default();
    println!("record {}: {key} is {value}", done.offsets.start);
    Ok(String::from_utf8_lossy(previous).into_owned())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let config = Config::single(args.next().ok_or("usage: embed DIR [KEY=VALUE...]")?);
    let engine = Engine::open_with(config, Box::new(|_| Some(Box::new(Store::default()))))?;
    // Older records are removed once a snapshot covers them.
    let options = LogOptions::until_trimmed().retention_bytes(1 << 20);
    let log = engine.cluster().create_log("store", options).wait()?.partition(0);
    for pair in args {
        let (key, value) = pair.split_once('=').ok_or("each argument is KEY=VALUE")?;
        match put(&log, key, value)?.as_str() {
            "" => println!("  it is new"),
            previous => println!("  it was {previous}"),
        }
    }
    engine.close()?;
    Ok(())
}
