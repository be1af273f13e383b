//! Many tails of one partition, over the connections of one client.
//!
//! Records are appended at a steady rate. As in any client, a tail is a sequence of reads, each of which waits at the
//! node for its first record.

use crate::clock;
use crate::error::BenchError;
use crate::latency::{Latencies, LatencySummary};
use crate::on_cluster::OnCluster;
use crate::usage::{Meter, ratio};
use core::time::Duration;
use serde::Serialize;
use tidelog_net::client::wire::{ClientRequest, Reply, Request, Until, WaitPolicy};
use tidelog_net::client::{Level, Page};
use tidelog_net::{Client, ClientOptions};
use tidelog_types::At;

/// Bytes of each record. The first eight are the time at which it was sent.
const PAYLOAD_BYTES: usize = 1024;
/// Most bytes of an answer.
const ANSWER_BYTES: u32 = 64 << 10;
/// How long a node keeps a tail waiting for a record.
const WAIT: Duration = Duration::from_secs(20);
/// The tag of all appends. A tail's tag is its number.
const APPEND: u64 = u64::MAX;

/// The options of a measurement of tails.
#[derive(Clone, Debug)]
pub struct TailOptions {
    /// The cluster and partition to measure. The tails read from its target.
    pub on: OnCluster,
    /// How many tails there are.
    pub tails: u32,
    /// Records appended in a second.
    pub rate: u32,
}

/// The result of a measurement of tails.
#[derive(Clone, Debug, Serialize)]
pub struct TailReport {
    /// Records that tails have received in a second, all tails together.
    pub records_per_s: f64,
    /// The delay from the sending of a record to its arrival at a tail.
    pub delay_us: LatencySummary,
    /// Requests that failed.
    pub errors: u64,
    /// The error of the first failed request.
    pub first_error: Option<String>,
    /// Processor time of the servers for each record and tail, the appends included.
    pub cpu_servers_us_per_record: f64,
    /// Cores that other processes kept busy.
    pub other_cores: f64,
}

/// Measures tails.
///
/// # Errors
/// If the first record cannot be appended.
pub fn tails(options: &TailOptions) -> Result<TailReport, BenchError> {
    let failed = |what: &str, why: String| BenchError::Options(format!("{what}: {why}"));
    let in_flight = options.tails as usize + 1024;
    let settings = ClientOptions::at(options.on.addresses.clone()).in_flight_max(in_flight);
    let client = Client::connect(settings).map_err(|e| failed("the client", e.to_string()))?;
    let partition = options.on.partition;
    let first = client.partition_by_id(partition).append(vec![0; PAYLOAD_BYTES]).wait();
    let first = first.map_err(|e| failed("the first record", e.to_string()))?.end();
    let next_of = |from: At| {
        let wait_policy = WaitPolicy { time: WAIT, until: Until::FirstRecord };
        let (to, bytes_max, level) = (None, ANSWER_BYTES, Level::Local);
        let read = Request::Read { partition, from: from.into(), to, bytes_max, level, wait_policy };
        ClientRequest::new(read).at(options.on.target.clone()).within(2 * WAIT)
    };
    let mut queue = client.raw_queue();
    for tail in 0..options.tails {
        queue.request(tail.into(), next_of(first)).map_err(|e| failed("a tail", e.to_string()))?;
    }
    let (start, meter) = (clock::now(), Meter::new(None, options.on.servers.clone()));
    let pause = Duration::from_secs(1) / options.rate.max(1);
    let begin = clock::now().after(Duration::from_secs_f64(options.on.warm_seconds));
    let end = begin.after(Duration::from_secs_f64(options.on.seconds));
    let (mut due, mut before, mut results) = (clock::now(), None, Vec::new());
    let (mut errors, mut first_error) = (0, None);
    let mut delays = Latencies::new(Duration::from_secs_f64(options.on.seconds));
    while clock::now() < end {
        while clock::now() >= due {
            let mut payload = clock::now().nanos_since(start).to_le_bytes().to_vec();
            payload.resize(PAYLOAD_BYTES, 7);
            let append = ClientRequest::append(partition, payload);
            queue.request(APPEND, append).map_err(|e| failed("an append", e.to_string()))?;
            due = due.after(pause);
        }
        queue.wait(Some(due.since(clock::now())), &mut results);
        let now = clock::now();
        if before.is_none() && now >= begin {
            before = Some(meter.read());
        }
        for done in results.drain(..) {
            let read = match done.outcome {
                Ok(Reply::Records(records)) => Page::try_from(&*records).map_err(|e| e.to_string()),
                Ok(_) => continue,
                Err(error) => Err(error.to_string()),
            };
            let from = match read {
                Ok(read) => {
                    let next = read.next;
                    for record in read.records.iter().filter(|_| before.is_some()) {
                        let sent = record.payload.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
                        delays.record(now, now.nanos_since(start).saturating_sub(sent), 1);
                    }
                    next
                }
                Err(error) => {
                    errors += 1;
                    first_error.get_or_insert(error);
                    continue; // this tail has ended
                }
            };
            if done.tag != APPEND {
                queue.request(done.tag, next_of(from)).map_err(|e| failed("a tail", e.to_string()))?;
            }
        }
    }
    let usage = before.map(|before| meter.read().since(&before)).unwrap_or_default();
    let records = delays.count() as f64;
    let hundredths = |value: f64| (value * 100.0).round() / 100.0;
    Ok(TailReport {
        records_per_s: ratio(records, usage.elapsed.as_secs_f64()).round(),
        delay_us: delays.summary(),
        errors,
        first_error,
        cpu_servers_us_per_record: hundredths(ratio(usage.servers_cpu.as_secs_f64() * 1e6, records)),
        other_cores: hundredths(usage.other_cores()),
    })
}
