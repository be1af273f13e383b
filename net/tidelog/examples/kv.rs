//! A replicated key-value store, in which each process is one node. The module `tidelog::tutorial` explains it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog::typed::{InMemory, Postcard, Schema, TypedLog};
use tidelog::{Config, ConsistencyLevel, Engine, LogOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const LOG: &str = "kv";

/// The state, of which every node has a copy.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Store(pub(crate) BTreeMap<String, String>);

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Put { key: String, value: String },
    Delete { key: String },
}

impl Schema for Store {
    const NAME: &str = "kv";
    type Command = Command;
    type Reply = bool; // whether the key existed
    type Query = String;
    type Answer = Option<String>;
    type Codec = Postcard;
}

impl InMemory for Store {
    fn apply(&mut self, command: Command) -> bool {
        match command {
            Command::Put { key, value } => self.0.insert(key, value).is_some(),
            Command::Delete { key } => self.0.remove(&key).is_some(),
        }
    }

    fn query(&self, key: String) -> Option<String> {
        self.0.get(&key).cloned()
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
    let admin = tidelog::client::Admin::new(connect(&config)?);
    // The node finds its peers through `cluster.nodes`, so it needs no further addresses.
    let engine = start(config.join([]))?;
    admin.replace(id, address).wait()?;
    Ok(engine)
}

fn connect(config: &Config) -> Result<tidelog::client::Client> {
    let addresses = config.cluster.nodes.iter().map(|node| node.addresses[0].clone());
    Ok(tidelog::client::Client::connect(tidelog::client::ClientOptions::at(addresses.collect()))?)
}

/// Returns a handle to the store, and creates its log on first use.
pub(crate) fn open_store(config: &Config) -> Result<TypedLog<Store>> {
    let cluster = connect(config)?.cluster(); // inside a node, use engine.cluster()
    Ok(cluster.create_log(LOG, LogOptions::until_snapshotted()).wait()?.typed())
}

/// Returns when the change is durable on a majority. It is retried through a failover, without duplicates.
pub(crate) fn change(store: TypedLog<Store>, command: Command) -> Result<bool> {
    let existed = store.partition(0).propose(&command).wait()?;
    store.close().wait()?; // a long-running application keeps its handle instead
    Ok(existed)
}

pub(crate) fn get(store: &TypedLog<Store>, key: &str) -> Result<Option<String>> {
    Ok(store.partition(0).query(&key.into(), ConsistencyLevel::Linearizable).wait()?)
}

fn run(arguments: &[&str]) -> Result<()> {
    let open = |file: &str| open_store(&Config::load(file)?);
    match *arguments {
        ["init", file] => tidelog::init(&Config::load(file)?)?,
        [command @ ("run" | "replace"), file] => {
            let config = Config::load(file)?;
            let engine = if command == "run" { start(config)? } else { replace(config)? };
            engine.wait_serving(|reason| println!("waiting: {reason}")).wait()?;
            println!("serving");
            engine.ended().wait()?;
        }
        ["put", file, key, value] => {
            change(open(file)?, Command::Put { key: key.into(), value: value.into() })?;
        }
        ["delete", file, key] => {
            change(open(file)?, Command::Delete { key: key.into() })?.then_some(()).ok_or("no such key")?;
        }
        ["get", file, key] => println!("{}", get(&open(file)?, key)?.ok_or("no such key")?),
        _ => {
            return Err(
                "usage: kv init|run|replace FILE, kv get|delete FILE KEY, or kv put FILE KEY VALUE".into()
            );
        }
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
