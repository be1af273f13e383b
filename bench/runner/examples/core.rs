//! A load generator for the consistent core (the cluster's metadata and lease service). It is the counterpart of
//! `bench/competitors/src/etcd.rs`:
//!
//! A *resource* is anything that applications lock, such as a device or a role.
//!
//! ```text
//! cargo run --release -p tidelog-runner --example core -- ADDRESS,ADDRESS put|grant|keep|watch|hold WORKERS SECONDS
//! ```
//! Each worker waits for the response to its request before it sends the next one.
//! - `put` sets the worker's own key to 100 bytes.
//! - `grant` alternately acquires and revokes a lease on the worker's own resource.
//! - `keep` renews the worker's own lease.
//! - `watch` measures the time from sending a change until a watcher receives it, while the workers set keys.
//! - `hold` only holds WORKERS one-minute leases for the given time, so that the nodes' cost of idle leases can be
//!   observed.

use serde_json::json;
use std::time::Duration;
use tidelog_metadata::{Command, Outcome};
use tidelog_net::client::wire::{ClientRequest, Reply};
use tidelog_net::{Client, ClientOptions};
use tidelog_runner::clock::now;

const WARM_UP: Duration = Duration::from_millis(300);
/// The lease id that stands for no lease.
const NO_LEASE: u64 = 0;
/// The interval between changes to the watched key.
const CHANGE_INTERVAL: Duration = Duration::from_millis(5);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns a command that sets the worker's key to `sequence`, padded to 100 bytes.
fn put(worker: u64, sequence: u64) -> Command {
    let (key, value) = (format!("load/{worker}").into(), format!("{sequence:0100}").into());
    Command::Put { key, value, expected: None, lease: NO_LEASE }
}

/// Returns a command that requests a one-minute lease on the worker's resource.
fn grant(worker: u64) -> Command {
    let (resource, holder) = (format!("worker {worker}"), format!("{worker}x"));
    Command::Grant { resource, holder, ttl_ms: 60_000 }
}

/// Returns the id of the lease if the result of a command is a grant.
fn granted_lease(result: &[u8]) -> Option<u64> {
    match Outcome::decode(result)? {
        Outcome::Granted { lease, .. } => Some(lease),
        _ => None,
    }
}

/// Runs the load. Returns the latencies, in µs, of the requests that completed within the measured time.
fn run_load(
    client: &Client,
    operation: &str,
    workers: u64,
    duration: Duration,
) -> Result<Vec<f64>, BoxError> {
    // The id of each worker's current lease.
    let mut leases = vec![NO_LEASE; workers as usize];
    for worker in (0..workers).filter(|_| operation == "keep") {
        let Reply::Appended { result, .. } = client.request(ClientRequest::command(&grant(worker))).wait()?
        else {
            return Err("unexpected reply to a lease request".into());
        };
        leases[worker as usize] =
            result.as_deref().ok().and_then(granted_lease).ok_or("a lease was not granted")?;
    }
    let next_command = |worker: u64, sequence: u64, lease: u64| match operation {
        "keep" => Command::Renew(vec![lease]),
        "grant" if lease == NO_LEASE => grant(worker),
        "grant" => Command::Revoke(lease),
        _ => put(worker, sequence),
    };
    let mut queue = client.raw_queue();
    let measure_from = now().after(WARM_UP);
    let (mut sent_at, mut latencies_us, mut responses, mut sequence) =
        (vec![now(); workers as usize], Vec::new(), Vec::new(), 0);
    for worker in 0..workers {
        let command = next_command(worker, 0, leases[worker as usize]);
        queue.request(worker, ClientRequest::command(&command))?;
    }
    while now() < measure_from.after(duration) {
        queue.wait(Some(duration), &mut responses);
        for response in responses.drain(..) {
            let (worker, received_at) = (response.tag, now());
            // The result of a revocation is not a grant, so the worker's next command is a grant again.
            if let (Reply::Appended { result: Ok(result), .. }, "grant") = (response.outcome?, operation) {
                leases[worker as usize] = granted_lease(&result).unwrap_or(NO_LEASE);
            }
            if received_at >= measure_from {
                latencies_us.push(received_at.since(sent_at[worker as usize]).as_secs_f64() * 1e6);
            }
            sequence += 1;
            sent_at[worker as usize] = received_at;
            let command = next_command(worker, sequence, leases[worker as usize]);
            queue.request(worker, ClientRequest::command(&command))?;
        }
    }
    Ok(latencies_us)
}

/// Returns the times, in µs, from sending each change until the watcher receives it.
fn watch(client: &Client, duration: Duration) -> Result<Vec<f64>, BoxError> {
    let core = client.consistent_core();
    let change_count = (duration.as_secs_f64() / CHANGE_INTERVAL.as_secs_f64()) as usize;
    let mut watch = core.watch("watched", core.version().wait()? + 1);
    let watcher = std::thread::spawn(move || -> Result<Vec<_>, BoxError> {
        (0..change_count).map(|_| watch.next().wait().map(|_| now()).map_err(BoxError::from)).collect()
    });
    let mut sent_at = Vec::new();
    for _ in 0..change_count {
        sent_at.push(now());
        core.put("watched", "1").wait()?;
        std::thread::park_timeout(CHANGE_INTERVAL.saturating_sub(now().since(sent_at[sent_at.len() - 1])));
    }
    let received_at = watcher.join().map_err(|_| "the watcher has panicked")??;
    Ok(sent_at
        .into_iter()
        .zip(received_at)
        .map(|(sent_time, received_time)| received_time.since(sent_time).as_secs_f64() * 1e6)
        .collect())
}

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [addresses, operation, workers, seconds] = args.as_slice() else {
        return Err("usage: core ADDRESS,ADDRESS put|grant|keep|watch|hold WORKERS SECONDS".into());
    };
    let addresses = addresses.split(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;
    let (workers, duration): (u64, _) = (workers.parse()?, Duration::from_secs_f64(seconds.parse()?));
    let connect = || Client::connect(ClientOptions::new(addresses.clone()).in_flight_max(1024));
    let client = connect()?;
    if operation == "hold" {
        let (core, ttl) = (client.consistent_core(), Duration::from_secs(60));
        let leases: Result<Vec<_>, _> = (0..workers)
            .map(|n| core.lease(format!("held {n}"), ttl).wait()?.map_err(BoxError::from))
            .collect();
        let leases = leases?;
        println!("{}", json!({ "what": "hold", "leases": leases.len() }));
        std::thread::park_timeout(duration);
        return if leases.iter().all(|lease| !lease.remaining().is_zero()) {
            Ok(())
        } else {
            Err("a lease has expired".into())
        };
    }
    let mut latencies_us = if operation == "watch" {
        let (load_client, load_duration) = (connect()?, duration + WARM_UP);
        let load = std::thread::spawn(move || run_load(&load_client, "put", workers, load_duration));
        let latencies_us = watch(&client, duration)?;
        load.join().map_err(|_| "the load has panicked")??;
        latencies_us
    } else {
        run_load(&client, operation, workers, duration)?
    };
    latencies_us.sort_by(f64::total_cmp);
    let percentile =
        |quantile: f64| latencies_us.get((quantile * latencies_us.len() as f64) as usize).copied();
    let rate = latencies_us.len() as f64 / duration.as_secs_f64();
    println!(
        "{}",
        json!({ "what": operation, "workers": workers, "per_s": rate.round(), "latency_us": { "p50": percentile(0.5), "p99": percentile(0.99) } })
    );
    Ok(())
}
