//! Counts the instructions that a record costs on its way from a Kafka producer to a consumer, and checks how much that
//! grows when the consumer also waits on 1,000 idle partitions. It needs valgrind.
//!
//! The goals are ratios, and the shard and the gateway must each meet them. The result therefore does not depend on how
//! much each of the two is optimised, and CI runs this program from the build of the tests. For the absolute figures,
//! use `cargo run --release -p tidelog-cost --example kafka_fetch`.

mod broker;
#[allow(dead_code, reason = "the main program uses the rest")]
#[path = "../../src/meter.rs"]
mod meter;
#[path = "../../src/subprocess.rs"]
mod subprocess;

use broker::{Broker, Connection, TOPIC};
use bytes::Bytes;
use std::process::{Command, ExitCode};
use tidelog_kafka::wire::messages::{fetch, produce};
use tidelog_kafka::wire::{Code, Topic};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const IDLE_PARTITIONS: i32 = 1000;
/// The goals for the cost beside idle partitions, as a multiple of the cost without them. Without a session, every
/// request and response lists all partitions, so only the shard has a goal.
const SESSION_RATIO_MAX: f64 = 1.5;
const SESSIONLESS_SHARD_RATIO_MAX: f64 = 3.0;
/// The number of records in one measurement. Each is counted separately and the median is used, because the periodic
/// work of the node coincides with some of them.
const RECORDS: usize = 5;
/// Callgrind writes a profile whenever this function returns. The profiles are numbered from 1.
const PHASE: &str = concat!(module_path!(), "::run_phase");

/// Whether the consumer has a session, and its number of idle partitions.
const CASES: [(bool, i32); 4] = [(true, 0), (true, IDLE_PARTITIONS), (false, 0), (false, IDLE_PARTITIONS)];

fn main() -> Result<ExitCode> {
    if std::env::args().nth(1).is_some_and(|argument| argument == "simulated") {
        run_cases();
        return Ok(ExitCode::SUCCESS);
    }
    let dir = std::env::current_exe()?.with_file_name("kafka_fetch-profiles");
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    std::fs::create_dir(&dir)?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["-q", "--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=callgrind"]);
    valgrind.args([meter::COUNTED, meter::UNCOUNTED].map(|name| format!("--toggle-collect={name}")));
    valgrind.arg(format!("--dump-after={PHASE}"));
    subprocess::run(&mut valgrind, &["simulated"], &dir)?;

    let median = |first_profile: usize| -> Result<f64> {
        let total = |number| {
            subprocess::parse_total(&std::fs::read_to_string(dir.join(format!("callgrind.{number}")))?)
        };
        let mut totals = (first_profile..first_profile + RECORDS).map(total).collect::<Result<Vec<u64>>>()?;
        totals.sort_unstable();
        Ok(totals[RECORDS / 2] as f64)
    };
    println!("instructions for a Kafka record{:>25}{:>10}", "shard", "gateway");
    let mut costs = Vec::new();
    for (index, (has_session, idle_partitions)) in CASES.into_iter().enumerate() {
        let setup_profile = 1 + index * (1 + 2 * RECORDS);
        let shard = median(setup_profile + 1)?;
        let gateway = median(setup_profile + 1 + RECORDS)? - shard;
        let session = if has_session { "with a session" } else { "without a session" };
        println!(
            "{:<46}{shard:>10.0}{gateway:>10.0}",
            format!("{session}, {idle_partitions} idle partitions")
        );
        if shard <= 0.0 || gateway <= 0.0 {
            return Err("valgrind counted nothing: build without stripping the symbols".into());
        }
        costs.push((shard, gateway));
    }
    let goals = [
        ("the shard with a session", costs[1].0 / costs[0].0, SESSION_RATIO_MAX),
        ("the gateway with a session", costs[1].1 / costs[0].1, SESSION_RATIO_MAX),
        ("the shard without a session", costs[3].0 / costs[2].0, SESSIONLESS_SHARD_RATIO_MAX),
    ];
    goals.iter().for_each(|(name, ratio, goal)| println!("ratio for {name}: {ratio:.2}, goal {goal}"));
    if goals.iter().all(|(_, ratio, goal)| ratio <= goal) {
        return Ok(ExitCode::SUCCESS);
    }
    println!("error: a ratio exceeds its goal. Find the cause in the profiles in {}.", dir.display());
    Ok(ExitCode::FAILURE)
}

/// Runs each case: its setup, then records for which only the shard is counted, and then records for which the
/// gateway is counted too. All cases share one broker, which starts before valgrind slows the program down.
fn run_cases() {
    let mut broker = Broker::start(1 + IDLE_PARTITIONS as u32);
    let producer = broker.connect();
    let mut end = 0;
    meter::start();
    subprocess::set_instrumentation("on");
    for (has_session, idle_partitions) in CASES {
        let mut consumer = Consumer::subscribe(&mut broker, has_session, idle_partitions, end);
        run_phase(&mut || consumer.await_record(&mut broker, &producer));
        for counts_gateway in [false, true] {
            broker.counts_gateway = counts_gateway;
            (0..RECORDS).for_each(|_| run_phase(&mut || consumer.await_record(&mut broker, &producer)));
        }
        end = consumer.request.topics[0].partitions[0].offset;
        consumer.connection.close();
    }
    // The process is about to exit, so dropping the node would only cost time.
    std::mem::forget(broker);
}

#[inline(never)]
fn run_phase(work: &mut dyn FnMut()) {
    work();
    // Without an instruction after the call, the compiler would jump to `work`, and leave this function at once.
    std::hint::black_box(());
}

/// A consumer of partition 0, which gets the records, and of the idle partitions after it.
struct Consumer {
    connection: Connection,
    /// The next request.
    request: fetch::Request,
}

impl Consumer {
    /// Sends the first request, which subscribes to all partitions. `end` is the end of partition 0.
    fn subscribe(broker: &mut Broker, has_session: bool, idle_partitions: i32, end: i64) -> Consumer {
        let partition = |index| {
            let offset = if index == 0 { end } else { 0 };
            fetch::Partition { index, offset, max_bytes: 1 << 20, ..Default::default() }
        };
        let topic = Topic { name: TOPIC.into(), partitions: (0..=idle_partitions).map(partition).collect() };
        let session_epoch = if has_session { 0 } else { -1 };
        let mut request =
            fetch::Request { max_bytes: 50 << 20, session_epoch, topics: vec![topic], ..Default::default() };
        let connection = broker.connect();
        connection.send(&request);
        let response = broker.receive::<fetch::Request>(&connection);
        let served = response.topics[0].partitions.iter().filter(|partition| partition.code == Code::NONE);
        assert_eq!((served.count() as i32, response.session != 0), (1 + idle_partitions, has_session));
        if has_session {
            request.topics[0].partitions.truncate(1);
            (request.session, request.session_epoch) = (response.session, 1);
        }
        Consumer { connection, request: fetch::Request { min_bytes: 1, max_wait_ms: 500, ..request } }
    }

    /// Sends a request, produces a record while it waits, and receives both responses.
    fn await_record(&mut self, broker: &mut Broker, producer: &Connection) {
        self.connection.send(&self.request);
        broker.poll_gateway();
        let partitions = vec![produce::Partition { index: 0, records: Some(record_batch()) }];
        let topics = vec![Topic { name: TOPIC.into(), partitions }];
        producer.send(&produce::Request { transactional_id: None, acks: -1, timeout_ms: 1000, topics });
        let produced = broker.receive::<produce::Request>(producer);
        let fetched = broker.receive::<fetch::Request>(&self.connection);
        let offset = &mut self.request.topics[0].partitions[0].offset;
        assert_eq!(produced.topics[0].partitions[0].base_offset, *offset);
        assert_eq!(fetched.topics[0].partitions[0].records.len(), record_batch().len());
        *offset += 1;
        self.request.session_epoch += i32::from(self.request.session != 0);
    }
}

/// Returns a batch with one record, which has no key and a value of 48 bytes.
fn record_batch() -> Bytes {
    // The record's length, attributes, timestamp delta, offset delta, key length and value length, as zigzag varints.
    // The value and the number of headers follow.
    let record = [&[2 * 54, 0, 0, 0, 1, 2 * 48][..], &[b'x'; 48], &[0]].concat();
    // The attributes, last offset delta and timestamps are 0, and the fields of the producer are -1.
    let payload = [&[0; 22][..], &[0xff; 14], &1u32.to_be_bytes(), &record].concat();
    let length = payload.len() as u32 + 9;
    let crc = tidelog_types::checksum(&payload);
    let leader_epoch_and_magic = [0, 0, 0, 0, 2];
    [&[0; 8][..], &length.to_be_bytes(), &leader_epoch_and_magic, &crc.to_be_bytes(), &payload]
        .concat()
        .into()
}
