//! A node embedded in an application. It runs the gateway, which serves Kafka clients, the archive of tiered storage,
//! and a typed state machine for the log named `digest`.
//!
//! Run it as `embedded_broker NODE.toml [SEED...]`. With the addresses of seeds, this node joins their cluster. The
//! chaos test scenario named `together` (see `tools/test/chaos`) runs five of these nodes.

use serde::{Deserialize, Serialize};
use tidelog::config::Config;
use tidelog::typed::{InMemory, Postcard, Schema};

/// A state machine that maintains a running checksum over all commands. It responds to a query with that checksum.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Digest([u8; 4]);

impl Schema for Digest {
    const NAME: &str = "digest";
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = [u8; 4];
    type Codec = Postcard;
}

impl InMemory for Digest {
    fn apply(&mut self, command: String) {
        self.0 = tidelog_types::checksum(&[&self.0, command.as_bytes()].concat()).to_le_bytes();
    }

    fn query(&self, (): ()) -> [u8; 4] {
        self.0
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let mut arguments = std::env::args().skip(1);
    let mut config = Config::load(arguments.next().ok_or("usage: embedded_broker NODE.toml [SEED...]")?)?;
    config.seeds = arguments.map(|seed| seed.parse()).collect::<Result<_, _>>()?;
    config.joins = !config.seeds.is_empty();
    // Only the partitions of the log `digest` get a state machine.
    let machines = tidelog::machines(|partition| (partition.log.as_str() == "digest").then(Digest::default));
    let engine = tidelog_archive::attach(tidelog::open_with(config, machines)).wait()?;
    engine.wait_serving(|reason| tracing::info!("{reason}")).wait()?;
    println!(
        r#"{{"event":"ready","kafka":"{}"}}"#,
        engine.ready().kafka_address.ok_or("the configuration needs kafka.listen")?
    );
    Ok(engine.ended().wait()?)
}
