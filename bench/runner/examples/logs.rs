//! Measures named logs on a running cluster, and prints one JSON object for each result:
//!
//! ```text
//! cargo run --release -p tidelog-runner --example logs -- ADDRESS,ADDRESS create|churn|writer N
//! ```
//! - `create` creates a log and appends one record to it, first N times sequentially and then N times concurrently.
//! - `churn` creates, writes and deletes N logs, 1,000 at a time, so that the nodes can be observed.
//! - `writer` sends records of 128 bytes through one `Writer` for N seconds. Unlike `tidelog bench append --writer`, it
//!   does not await individual acknowledgements and measures no latency.

use serde_json::json;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::{Cluster, Error, LogOptions, Pending};
use tidelog_runner::clock::now;

/// The number of logs that exist at the same time during `churn`.
const CONCURRENT_LOGS: u64 = 1000;
static RECORD: [u8; 128] = [7; 128];

/// Runs all calls concurrently. They must all be polled, because a deletion takes several requests and sends the later
/// ones only while it is polled.
fn wait_all<T>(calls: impl Iterator<Item = Pending<T>>) -> Result<Vec<T>, Error> {
    let mut calls: Vec<_> = calls.map(|call| (call, Poll::Pending)).collect();
    tidelog_io::wait_on_this_thread(None, |cx| {
        for (call, result) in calls.iter_mut().filter(|(_, result)| result.is_pending()) {
            *result = Pin::new(call).poll(cx);
        }
        if calls.iter().all(|(_, result)| result.is_ready()) { Poll::Ready(()) } else { Poll::Pending }
    });
    let ready = |(_, result)| if let Poll::Ready(result) = result { Some(result) } else { None };
    calls.into_iter().filter_map(ready).collect()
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

fn create(cluster: &Cluster, logs: u64) -> Result<(), Error> {
    let mut ms = (0..logs)
        .map(|number| create_append_delete(cluster, number..number + 1))
        .collect::<Result<Vec<_>, _>>()?;
    ms.sort_by(f64::total_cmp);
    let (p50, p99) = (ms[ms.len() / 2], ms[ms.len() * 99 / 100]);
    println!(
        "{}",
        json!({ "logs": logs, "p50_ms": p50, "p99_ms": p99, "at_once_ms": create_append_delete(cluster, 0..logs)? })
    );
    Ok(())
}

fn churn(cluster: &Cluster, logs: u64) -> Result<(), Error> {
    for first in (0..logs).step_by(CONCURRENT_LOGS as usize) {
        let end = logs.min(first + CONCURRENT_LOGS);
        println!(
            "{}",
            json!({ "logs": end, "create_and_append_ms": create_append_delete(cluster, first..end)? })
        );
    }
    Ok(())
}

fn writer(cluster: &Cluster, seconds: u64) -> Result<(), Error> {
    let log = cluster.create_log("bench-writer", LogOptions::until_trimmed()).wait()?;
    let mut writer = log.partition(0).acquire_writer().wait()?;
    let (start, first) = (now(), writer.end());
    while now().since(start) < Duration::from_secs(seconds) {
        for _ in 0..1024 {
            drop(writer.send(RECORD.as_slice()).wait()?);
        }
    }
    writer.flush().wait()?;
    let records = (writer.end().get() - first.get()) as f64;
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
