//! A node embedded in an application. It runs the gateway, which serves Kafka clients, and a state machine for the log
//! named `digest`.
//!
//! Run it as `embedded_broker NODE.toml [SEED...]`. With the addresses of seeds, this node joins their cluster. The
//! chaos test scenario named `together` (see `tools/test/chaos`) runs five of these nodes.

use std::io::{self, Read};
use tidelog::config::Config;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};

/// A state machine that maintains a running checksum over all records. It responds to any query with that checksum.
struct Digest([u8; 4]);

impl StateMachine for Digest {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        for record in batch.iter().flat_map(Entry::records) {
            self.0 = tidelog_types::checksum(&[&self.0, record].concat()).to_le_bytes();
        }
        Ok(())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(io::Cursor::new(self.0)))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        Ok(snapshot.read_exact(&mut self.0)?)
    }

    fn query(&self, _: &[u8]) -> state_machine::Result<Vec<u8>> {
        Ok(self.0.into())
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let mut arguments = std::env::args().skip(1);
    let mut config = Config::load(arguments.next().ok_or("usage: embedded_broker NODE.toml [SEED...]")?)?;
    config.seeds = arguments.map(|seed| seed.parse()).collect::<Result<_, _>>()?;
    config.joins = !config.seeds.is_empty();
    let engine = tidelog::open_with(
        config,
        // Only the partitions of the log `digest` get a state machine.
        tidelog::machines(|partition| (partition.log.as_str() == "digest").then_some(Digest([0; 4]))),
    )
    .wait()?;
    engine.wait_serving(|reason| tracing::info!("{reason}")).wait()?;
    println!(
        r#"{{"event":"ready","kafka":"{}"}}"#,
        engine.ready().kafka_address.ok_or("the configuration needs kafka.listen")?
    );
    Ok(engine.ended().wait()?)
}
