//! The consistent core under load, the counterpart of `bench/competitors/src/etcd.rs`:
//!
//! ```text
//! cargo run --release -p tidelog-runner --example core -- ADDRESS,ADDRESS put|grant|keep|watch|hold WORKERS SECONDS
//! ```
//! Each worker waits for the answer to its request before it sends the next.
//! - `put` sets the worker's own key to 100 bytes.
//! - `grant` alternately acquires and revokes a lease on the worker's own resource.
//! - `keep` renews the worker's own lease.
//! - `watch` measures the time from sending a change until a watcher has it, while the workers set keys.
//! - `hold` only holds WORKERS one-minute leases for the given time, so that the nodes can be observed.

use serde_json::json;
use std::time::Duration;
use tidelog_metadata::{Command, Outcome};
use tidelog_net::client::wire::{ClientRequest, Reply};
use tidelog_net::{Client, ClientOptions};
use tidelog_runner::clock::now;

const WARM_UP: Duration = Duration::from_millis(300);
/// Time between two changes that are watched.
const CHANGE_EVERY: Duration = Duration::from_millis(5);

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn put(worker: u64, round: u64) -> Command {
    let (key, value) = (format!("load/{worker}").into(), format!("{round:0100}").into());
    Command::Put { key, value, expected: None, lease: 0 }
}

fn grant(worker: u64) -> Command {
    let (resource, holder) = (format!("worker {worker}"), format!("{worker}x"));
    Command::Grant { resource, holder, time_ms: 60_000 }
}

/// Returns the lease if the result is a grant.
fn granted(result: &[u8]) -> Option<u64> {
    match Outcome::decode(result)? {
        Outcome::Granted { lease, .. } => Some(lease),
        _ => None,
    }
}

/// Runs the load. Returns the latencies in µs of the requests answered within the run.
fn load(client: &Client, what: &str, workers: u64, run: Duration) -> Result<Vec<f64>, Failure> {
    let mut leases = vec![0; workers as usize];
    for worker in (0..workers).filter(|_| what == "keep") {
        let Reply::Appended { result, .. } = client.request(ClientRequest::command(&grant(worker))).wait()?
        else {
            return Err("no lease".into());
        };
        leases[worker as usize] = result.as_deref().ok().and_then(granted).ok_or("no lease")?;
    }
    let command = |worker: u64, round: u64, lease: u64| match what {
        "keep" => Command::Keep(vec![lease]),
        "grant" if lease == 0 => grant(worker),
        "grant" => Command::Revoke(lease),
        _ => put(worker, round),
    };
    let mut queue = client.raw_queue();
    let begin = now().after(WARM_UP);
    let (mut sent, mut micros, mut done, mut round) =
        (vec![now(); workers as usize], Vec::new(), Vec::new(), 0);
    for worker in 0..workers {
        let command = command(worker, 0, leases[worker as usize]);
        queue.request(worker, ClientRequest::command(&command))?;
    }
    while now() < begin.after(run) {
        queue.wait(Some(run), &mut done);
        for answer in done.drain(..) {
            let (worker, at) = (answer.tag, now());
            if let (Reply::Appended { result: Ok(result), .. }, "grant") = (answer.outcome?, what) {
                leases[worker as usize] = granted(&result).unwrap_or(0);
            }
            if at >= begin {
                micros.push(at.since(sent[worker as usize]).as_secs_f64() * 1e6);
            }
            round += 1;
            sent[worker as usize] = at;
            let command = command(worker, round, leases[worker as usize]);
            queue.request(worker, ClientRequest::command(&command))?;
        }
    }
    Ok(micros)
}

/// Times from sending a change until the program that watches has it, in µs.
fn watch(client: &Client, run: Duration) -> Result<Vec<f64>, Failure> {
    let core = client.consistent_core();
    let count = (run.as_secs_f64() / CHANGE_EVERY.as_secs_f64()) as usize;
    let mut watch = core.watch("watched", core.version().wait()? + 1);
    let watcher = std::thread::spawn(move || -> Result<Vec<_>, Failure> {
        (0..count).map(|_| watch.wait_next().map(|_| now()).map_err(Failure::from)).collect()
    });
    let mut sent = Vec::new();
    for _ in 0..count {
        sent.push(now());
        core.put("watched", "1").wait()?;
        std::thread::park_timeout(CHANGE_EVERY.saturating_sub(now().since(sent[sent.len() - 1])));
    }
    let came = watcher.join().map_err(|_| "the watcher has panicked")??;
    Ok(sent.into_iter().zip(came).map(|(sent, came)| came.since(sent).as_secs_f64() * 1e6).collect())
}

fn main() -> Result<(), Failure> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [addresses, what, workers, seconds] = words.as_slice() else {
        return Err("usage: core ADDRESS,ADDRESS put|grant|keep|watch|hold WORKERS SECONDS".into());
    };
    let addresses = addresses.split(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;
    let (workers, run): (u64, _) = (workers.parse()?, Duration::from_secs_f64(seconds.parse()?));
    let connect = || Client::connect(ClientOptions::new(addresses.clone()).in_flight_max(1024));
    let client = connect()?;
    if what == "hold" {
        let (core, time) = (client.consistent_core(), Duration::from_secs(60));
        let leases: Result<Vec<_>, _> = (0..workers)
            .map(|n| core.lease(format!("held {n}"), time).wait()?.map_err(Failure::from))
            .collect();
        let leases = leases?;
        println!("{}", json!({ "what": "hold", "leases": leases.len() }));
        std::thread::park_timeout(run);
        return if leases.iter().all(|lease| !lease.left().is_zero()) {
            Ok(())
        } else {
            Err("a lease has ended".into())
        };
    }
    let mut micros = if what == "watch" {
        let (other, stops) = (connect()?, run + WARM_UP);
        let load = std::thread::spawn(move || load(&other, "put", workers, stops));
        let micros = watch(&client, run)?;
        load.join().map_err(|_| "the load has panicked")??;
        micros
    } else {
        load(&client, what, workers, run)?
    };
    micros.sort_by(f64::total_cmp);
    let at = |part: f64| micros.get((part * micros.len() as f64) as usize).copied();
    let rate = micros.len() as f64 / run.as_secs_f64();
    println!(
        "{}",
        json!({ "what": what, "workers": workers, "per_s": rate.round(), "latency_us": { "p50": at(0.5), "p99": at(0.99) } })
    );
    Ok(())
}
