//! Compares the typed layer with the byte-level trait, for commands of 100 bytes on three nodes in this process.
//!
//! `cargo bench -p tidelog-runner --bench typed [-- PARTITIONS]`. The logs are created in `TMPDIR`.
//!
//! All state machines add up the lengths of their commands and reply with the sum. The typed side is compared with two
//! byte-level ones. The first is the same application: it encodes a `String`, and decodes it on each replica. The
//! second is the lower bound of any codec: it sends a ready-made record, and decodes nothing.

#![allow(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::typed::{Codec, InMemory, Postcard, Schema};
use tidelog::{Bytes, Config, Engine, LogOptions, Pending, Writer};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const COMMAND_BYTES: usize = 100;
const IN_FLIGHT: usize = 4096;
const ROUNDS: usize = 45;
const TURN: Duration = Duration::from_millis(500);

#[derive(Clone, Default, Serialize, Deserialize)]
struct TypedCounter(u64);

impl Schema for TypedCounter {
    const NAME: &str = "counter";
    type Command = String;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    type Codec = Postcard;
}

impl InMemory for TypedCounter {
    fn apply(&mut self, command: String) -> u64 {
        self.0 += command.len() as u64;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// The same application on the byte-level trait.
struct DecodingCounter(u64);

impl StateMachine for DecodingCounter {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
            self.0 += Postcard::decode::<String>(record)?.len() as u64;
            results.set(offset, self.0.to_le_bytes());
        }
        Ok(())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(std::io::Cursor::new(self.0.to_le_bytes())))
    }

    fn install(&mut self, _: Applied, snapshot: &mut dyn std::io::Read) -> state_machine::Result<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.0 = u64::from_le_bytes(count);
        Ok(())
    }
}

fn start_nodes(dir: &std::path::Path) -> Result<Vec<Engine>> {
    let listeners =
        (0..3).map(|_| std::net::TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    let addresses =
        listeners.into_iter().map(|listener| listener.local_addr()).collect::<std::io::Result<Vec<_>>>()?;
    let start = |id: u64| -> Result<Engine> {
        let builder = Config::builder("typed").node(id, dir.join(id.to_string()));
        let builder = builder.set("node.create", true).set("node.shards", 1);
        let members = (1..).zip(&addresses);
        let config =
            members.fold(builder, |builder, (id, address)| builder.initial_member(id, *address)).build()?;
        let mut byte_level = tidelog_runner::state_machines(true);
        let mut typed = tidelog::machines(|_| Some(TypedCounter::default()));
        let mut decoding = tidelog::machines(|_| Some(DecodingCounter(0)));
        let machines =
            Box::new(move |partition: &tidelog::embedded::PartitionName| match partition.log.as_str() {
                "typed" => typed(partition),
                "decoding" => decoding(partition),
                _ => byte_level(partition),
            });
        Ok(tidelog::open_with(config, machines).wait()?)
    };
    (1..=3).map(start).collect()
}

/// Keeps [`IN_FLIGHT`] commands in flight for one turn, and returns the commands per second.
fn measure<T>(mut send: impl FnMut(u64) -> Pending<T>, check: impl Fn(T) -> Result<()>) -> Result<f64> {
    let started_at = Instant::now();
    let mut in_flight = VecDeque::new();
    let mut count = 0;
    while count % 256 != 0 || started_at.elapsed() < TURN {
        in_flight.push_back(send(count));
        count += 1;
        if in_flight.len() == IN_FLIGHT {
            check(in_flight.pop_front().expect("the queue is full").wait()?)?;
        }
    }
    in_flight.into_iter().try_for_each(|pending| check(pending.wait()?))?;
    Ok(count as f64 / started_at.elapsed().as_secs_f64())
}

fn summarize(mut values: Vec<f64>, digits: usize) -> String {
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|quarter| values[(values.len() - 1) * quarter / 4]);
    format!("{median:.digits$} (quartiles {low:.digits$} and {high:.digits$})")
}

fn main() -> Result<()> {
    let partitions = std::env::args().find_map(|argument| argument.parse().ok()).unwrap_or(1);
    let dir = tempfile::tempdir()?;
    let nodes = start_nodes(dir.path())?;
    nodes.iter().try_for_each(|node| node.wait_serving(|_| {}).wait())?;
    let cluster = tidelog::connect([nodes[0].ready().address.ok_or("the node has no address")?.to_string()])?;
    let create =
        |name| cluster.create_log(name, LogOptions::until_snapshotted().partitions(partitions)).wait();
    let open_writers = |name| create(name)?.partitions().map(|partition| partition.writer().wait()).collect();
    let decoding_writers: std::result::Result<Vec<_>, _> = open_writers("decoding");
    let (decoding_writers, raw_writers) = (decoding_writers?, open_writers("raw")?);
    let typed_log = create("typed")?.typed::<TypedCounter>();
    let command = "x".repeat(COMMAND_BYTES);
    let ready_made = Bytes::from(command.clone());
    let encode = || {
        let mut record = Vec::with_capacity(COMMAND_BYTES + 1);
        Postcard::encode(&command, &mut record).expect("postcard can encode a string");
        Bytes::from(record)
    };

    let measure_bytes = |writers: &[Writer], record: &dyn Fn() -> Bytes| {
        let send = |count: u64| {
            let writer = &writers[typed_log.log().number_for(count.to_le_bytes()) as usize];
            writer.try_send(record()).expect("the buffer has room for the records in flight")
        };
        measure(send, |appended| Ok(appended.result().map(drop)?))
    };
    let mut rounds = Vec::new();
    // The first round only warms up. The order rotates, so that no side always pays for another's snapshots.
    for round in 0..=ROUNDS {
        let mut rates = [0.0; 3];
        for side in (round..round + 3).map(|turn| turn % 3) {
            rates[side] = match side {
                0 => measure(
                    |count| typed_log.partition_for(count.to_le_bytes()).propose(&command),
                    |_| Ok(()),
                ),
                1 => measure_bytes(&decoding_writers, &encode),
                _ => measure_bytes(&raw_writers, &|| ready_made.clone()),
            }?;
        }
        rounds.extend((round > 0).then_some(rates));
    }
    println!("{partitions} partitions, medians of {ROUNDS} rounds");
    println!("typed: {} commands/s", summarize(rounds.iter().map(|rates| rates[0]).collect(), 0));
    for (side, name) in [(1, "the same application in bytes"), (2, "bytes without a codec")] {
        let rate = summarize(rounds.iter().map(|rates| rates[side]).collect(), 0);
        let ratio = summarize(rounds.iter().map(|rates| rates[0] / rates[side]).collect(), 3);
        println!("{name}: {rate} commands/s; typed ÷ this: {ratio}");
    }
    Ok(())
}
