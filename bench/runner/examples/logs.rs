//! Measures the creation, use and deletion of logs on a running cluster, and prints one JSON object for each result:
//!
//! ```text
//! cargo run --release -p tidelog-runner --example logs -- ADDRESS,ADDRESS create|churn|writer N
//! ```
//! - `create` creates a log and appends one record to it, first N times sequentially and then N times concurrently.
//! - `churn` creates, writes and deletes N logs, 1,000 at a time, so that the nodes' resource usage can be observed
//!   meanwhile.
//! - `writer` sends records of 128 bytes through one `Writer` (the exclusive, pipelined appender of a partition) for N
//!   seconds. Unlike `tidelog bench append --writer`, it does not await individual acknowledgements and measures no
//!   latency.

use serde_json::json;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::{Cluster, Error, LogOptions, Pending};
use tidelog_runner::clock::now;

/// The number of logs that exist at the same time during `churn`.
const CONCURRENT_LOGS: u64 = 1000;
static RECORD: [u8; 128] = [7; 128];

/// Runs all calls concurrently, and returns their results. Waiting for the calls one by one would serialise them,
/// because a deletion takes several requests, and sends the later requests only while it is polled.
fn wait_all<T>(calls: impl Iterator<Item = Pending<T>>) -> Result<Vec<T>, Error> {
    let mut calls: Vec<_> = calls.map(|call| (call, Poll::Pending)).collect();
    tidelog_io::wait_on_this_thread(None, |cx| {
        for (call, result) in calls.iter_mut().filter(|(_, result)| result.is_pending()) {
            *result = Pin::new(call).poll(cx);
        }
        if calls.iter().all(|(_, result)| result.is_ready()) { Poll::Ready(()) } else { Poll::Pending }
    });
    let ready_result = |(_, result)| if let Poll::Ready(result) = result { Some(result) } else { None };
    calls.into_iter().filter_map(ready_result).collect()
}

/// Creates logs, appends to each, and deletes them. Returns the milliseconds until all appends were acknowledged.
fn create_append_delete(cluster: &Cluster, numbers: std::ops::Range<u64>) -> Result<f64, Error> {
    let names: Vec<String> = numbers.map(|number| format!("bench-{number}")).collect();
    let start = now();
    let logs = wait_all(names.iter().map(|name| cluster.create_log(name, LogOptions::until_trimmed())))?;
    wait_all(logs.iter().map(|log| log.partition(0).append(RECORD.as_slice())))?;
    let elapsed = now().since(start);
    wait_all(names.iter().map(|name| cluster.delete_log(name)))?;
    Ok(elapsed.as_secs_f64() * 1e3)
}

fn create(cluster: &Cluster, log_count: u64) -> Result<(), Error> {
    let mut latencies_ms = (0..log_count)
        .map(|number| create_append_delete(cluster, number..number + 1))
        .collect::<Result<Vec<_>, _>>()?;
    latencies_ms.sort_by(f64::total_cmp);
    let (p50, p99) = (latencies_ms[latencies_ms.len() / 2], latencies_ms[latencies_ms.len() * 99 / 100]);
    println!(
        "{}",
        json!({ "logs": log_count, "p50_ms": p50, "p99_ms": p99, "at_once_ms": create_append_delete(cluster, 0..log_count)? })
    );
    Ok(())
}

fn churn(cluster: &Cluster, log_count: u64) -> Result<(), Error> {
    for first in (0..log_count).step_by(CONCURRENT_LOGS as usize) {
        let end = log_count.min(first + CONCURRENT_LOGS);
        println!(
            "{}",
            json!({ "logs": end, "create_and_append_ms": create_append_delete(cluster, first..end)? })
        );
    }
    Ok(())
}

fn writer(cluster: &Cluster, seconds: u64) -> Result<(), Error> {
    let log = cluster.create_log("bench-writer", LogOptions::until_trimmed()).wait()?;
    let writer = log.partition(0).acquire_writer().wait()?;
    let (start, first_offset) = (now(), writer.end());
    while now().since(start) < Duration::from_secs(seconds) {
        // Read the clock only once for many records.
        for _ in 0..1024 {
            // This waits only until the writer has accepted the record, and drops the handle for its acknowledgement.
            drop(writer.send(RECORD.as_slice()).wait()?);
        }
    }
    writer.flush().wait()?;
    let records = (writer.end().get() - first_offset.get()) as f64;
    println!("{}", json!({ "records_per_s": (records / now().since(start).as_secs_f64()).round() }));
    cluster.delete_log("bench-writer").wait()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    const USAGE: &str = "usage: logs ADDRESS[,ADDRESS...] create|churn|writer N";
    let [_, addresses, operation, number] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err(USAGE.into());
    };
    let measure = match operation.as_str() {
        "create" => create,
        "churn" => churn,
        "writer" => writer,
        _ => return Err(USAGE.into()),
    };
    let number = number.parse().ok().filter(|number| *number > 0).ok_or(USAGE)?;
    let cluster = tidelog_net::client::connect(addresses.split(','))?.within(Duration::from_secs(60));
    Ok(measure(&cluster, number)?)
}
