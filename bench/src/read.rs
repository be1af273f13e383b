//! Reads in a closed loop, over the network.
//!
//! Each reader asks for one record, the same one each time, so the answers come from memory and the figures show
//! the cost of the level.

use crate::clock;
use crate::error::BenchError;
use crate::latency::{Latencies, LatencySummary};
use crate::on_cluster::OnCluster;
use crate::usage::{Meter, ratio};
use core::time::Duration;
use serde::Serialize;
use tidelog_net::client::Level;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::{Client, ClientOptions};

/// Bytes of the record that is read.
const PAYLOAD_BYTES: usize = 1024;
/// Most bytes of an answer: the record with its header.
const ANSWER_BYTES: u32 = 2048;

/// How fresh the reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// Everything that was acknowledged before the read.
    Linearizable,
    /// Like `Linearizable`, but relying on the leader's lease.
    Lease,
    /// Everything that was acknowledged longer ago than this.
    Stale(Duration),
    /// At least the record that is read, by its token.
    Session,
}

/// The options of a measurement of reads.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// The cluster and partition to measure.
    pub on: OnCluster,
    /// How fresh the reads are.
    pub freshness: Freshness,
    /// Reads in flight.
    pub readers: u32,
}

/// The result of a measurement of reads.
#[derive(Clone, Debug, Serialize)]
pub struct ReadReport {
    /// Answered reads in a second.
    pub reads_per_s: f64,
    /// Latencies of the answered reads.
    pub latency_us: LatencySummary,
    /// Reads that were not answered with the record.
    pub errors: u64,
    /// The error of the first failed read.
    pub first_error: Option<String>,
    /// Processor time of the servers for each read.
    pub cpu_servers_us_per_read: f64,
    /// Cores that other processes kept busy.
    pub other_cores: f64,
}

/// Measures reads.
///
/// # Errors
/// If the record that is read cannot be appended.
pub fn read(options: &ReadOptions) -> Result<ReadReport, BenchError> {
    let failed = |what: &str, why: String| BenchError::Options(format!("{what}: {why}"));
    let in_flight = options.readers as usize;
    let settings = ClientOptions::at(options.on.addresses.clone()).in_flight_max(in_flight + 1);
    let client = Client::connect(settings).map_err(|e| failed("the client", e.to_string()))?;
    let partition = options.on.partition;
    let handle = client.partition_by_id(partition);
    let record = handle.append(vec![7; PAYLOAD_BYTES]).wait();
    let at = record.map_err(|e| failed("the record that is to be read", e.to_string()))?;
    let level = match options.freshness {
        Freshness::Linearizable => Level::Linearizable,
        Freshness::Lease => Level::Lease,
        Freshness::Stale(most) => Level::Stale(most),
        Freshness::Session => {
            let token = handle.token(at.position);
            Level::Session(token.ok_or_else(|| failed("the token", "the cluster is not known".into()))?)
        }
    };
    let request = || {
        ClientRequest::read(partition, at.offsets, level).at_most(ANSWER_BYTES).at(options.on.target.clone())
    };
    let meter = Meter::new(None, options.on.servers.clone());
    let mut queue = client.raw_queue();
    let mut sent = vec![clock::now(); in_flight];
    let mut results = Vec::new();
    let (mut errors, mut first_error) = (0, None);
    let mut latencies = Latencies::new(Duration::from_secs_f64(options.on.seconds));
    for (reader, sent) in (0u64..).zip(&mut sent) {
        *sent = clock::now();
        queue.request(reader, request()).map_err(|e| failed("a read", e.to_string()))?;
    }
    let begin = clock::now().after(Duration::from_secs_f64(options.on.warm_seconds));
    let end = begin.after(Duration::from_secs_f64(options.on.seconds));
    let mut before = None;
    while clock::now() < end {
        queue.wait(Some(Duration::from_millis(100)), &mut results);
        let now = clock::now();
        if before.is_none() && now >= begin {
            before = Some(meter.read());
        }
        for done in results.drain(..) {
            let Some(sent) = usize::try_from(done.tag).ok().and_then(|reader| sent.get_mut(reader)) else {
                continue;
            };
            match (&done.outcome, before.is_some()) {
                (Ok(_), true) => latencies.record(now, now.nanos_since(*sent), 1),
                (Err(error), true) => {
                    errors += 1;
                    first_error.get_or_insert_with(|| error.to_string());
                }
                _ => {}
            }
            *sent = now;
            queue.request(done.tag, request()).map_err(|e| failed("a read", e.to_string()))?;
        }
    }
    let usage = before.map(|before| meter.read().since(&before)).unwrap_or_default();
    let reads = latencies.count() as f64;
    Ok(ReadReport {
        reads_per_s: ratio(reads, usage.elapsed.as_secs_f64()).round(),
        latency_us: latencies.summary(),
        errors,
        first_error,
        cpu_servers_us_per_read: (ratio(usage.servers_cpu.as_secs_f64() * 1e6, reads) * 100.0).round()
            / 100.0,
        other_cores: (usage.other_cores() * 100.0).round() / 100.0,
    })
}
