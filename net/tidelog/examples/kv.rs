//! A replicated key-value store, in which each process is one node. The module `tidelog::tutorial` explains it.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use tidelog::client::{Admin, Client, ClientOptions};
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot};
use tidelog::{Config, ConsistencyLevel, Engine, Error, LogOptions, Partition, StateMachine};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const LOG: &str = "kv";

/// The state. Each record of the log, and each line of a snapshot, is `key=value`.
#[derive(Default)]
struct Store(BTreeMap<String, String>);

impl StateMachine for Store {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
            let line = str::from_utf8(record).ok().filter(|line| !line.contains('\n'));
            match line.and_then(|line| line.split_once('=')) {
                Some((key, value)) => drop(self.0.insert(key.into(), value.into())),
                // An invalid command gets a result. Returning an error would stop every node at this entry.
                None => results.set(offset, "a command must be one line of the form key=value"),
            }
        }
        Ok(())
    }

    /// Responds with `=value`, or with nothing if the key is not set.
    fn query(&self, key: &[u8]) -> state_machine::Result<Vec<u8>> {
        let value = self.0.get(str::from_utf8(key)?);
        Ok(value.map(|value| format!("={value}")).unwrap_or_default().into())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        let lines: String = self.0.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
        Ok(Box::new(Cursor::new(lines)))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let lines = std::io::read_to_string(snapshot)?;
        let pairs = lines.split('\n').filter_map(|line| line.split_once('='));
        self.0 = pairs.map(|(key, value)| (key.into(), value.into())).collect();
        Ok(())
    }
}

/// Starts the node, with its port for peers and clients, and its `/metrics`.
pub(crate) fn start(config: Config) -> Result<Engine> {
    let machines = tidelog::machines(|partition| (partition.log.as_str() == LOG).then(Store::default));
    Ok(tidelog::open_with(config, machines).wait()?)
}

/// Starts a node whose data directory is lost, and waits until it has copied the state from its peers.
pub(crate) fn replace(config: Config) -> Result<Engine> {
    let id = config.node.id;
    let address = config.advertised_address().ok_or("the node has no address")?;
    let admin = Admin::new(connect(&config)?);
    // The node finds its peers through `cluster.nodes`, so it needs no further addresses.
    let engine = start(config.join([]))?;
    admin.replace(id, address).wait()?;
    Ok(engine)
}

fn connect(config: &Config) -> Result<Client> {
    let addresses = config.cluster.nodes.iter().map(|node| node.addresses[0].clone());
    Ok(Client::connect(ClientOptions::at(addresses.collect()))?)
}

/// Returns the only partition of the store's log, and creates the log on first use.
pub(crate) fn open_store(config: &Config) -> Result<Partition> {
    let cluster = connect(config)?.cluster(); // inside a node, use engine.cluster()
    let log = match cluster.open_log(LOG).wait() {
        Err(Error::NoSuchLog { .. }) => cluster.create_log(LOG, LogOptions::until_snapshotted()).wait()?,
        log => log?,
    };
    Ok(log.partition(0))
}

/// Returns when the change is durable on a majority. The writer retries through a failover without duplicates.
pub(crate) fn put(store: &Partition, key: &str, value: &str) -> Result<()> {
    if key.contains('=') {
        return Err("a key must not contain `=`".into());
    }
    let writer = store.writer().wait()?; // a long-running application keeps its writer
    let appended = writer.send(format!("{key}={value}")).wait()?.wait()?;
    writer.close().wait()?;
    match appended.result() {
        Ok(rejection) if !rejection.is_empty() => Err(String::from_utf8_lossy(&rejection).into()),
        // After a failover the result may be missing, but the record is in the log in any case.
        _ => Ok(()),
    }
}

pub(crate) fn get(store: &Partition, key: &str) -> Result<Option<String>> {
    let response = store.query(key.to_owned(), ConsistencyLevel::Linearizable).wait()?;
    Ok(str::from_utf8(&response)?.strip_prefix('=').map(String::from))
}

fn run(arguments: &[&str]) -> Result<()> {
    match *arguments {
        ["init", file] => tidelog::init(&Config::load(file)?)?,
        [command @ ("run" | "replace"), file] => {
            let config = Config::load(file)?;
            let engine = if command == "run" { start(config)? } else { replace(config)? };
            engine.wait_serving(|reason| println!("waiting: {reason}")).wait()?;
            println!("serving");
            engine.ended().wait()?;
        }
        ["put", file, key, value] => put(&open_store(&Config::load(file)?)?, key, value)?,
        ["get", file, key] => {
            println!("{}", get(&open_store(&Config::load(file)?)?, key)?.ok_or("no such key")?)
        }
        _ => return Err("usage: kv init|run|replace FILE, kv put FILE KEY VALUE, or kv get FILE KEY".into()),
    }
    Ok(())
}

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    if let Err(error) = run(&Vec::from_iter(arguments.iter().map(String::as_str))) {
        eprintln!("error: {error}");
        std::process::exit(1);
    }
}
