//! A job that is split into parts and processed by any number of worker processes. Run this program several times, and
//! pause, kill and restart some of the processes: every part still gets exactly one result. `worker.rs` explains how.
//!
//! `cargo run --release -p tidelog-net --example worker_pool -- 127.0.0.1:7101 JOB [PARTS]`

mod worker;

use std::time::Duration;
use tidelog_client::{Client, ClientOptions, PartitionId};
use worker::{Job, work};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (Some(address_list), Some(job_name)) = (args.first(), args.get(1)) else {
        return Err("name the address of a node, and a job".into());
    };
    let parts = args.get(2).map_or(Ok(20), |parts| parts.parse())?;
    let addresses = address_list.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let client = Client::connect(ClientOptions::new(addresses))?;
    let timeout = Duration::from_secs(5);
    let job = Job { name: job_name.clone(), parts, partition: PartitionId(0), timeout };
    let completed_parts = work(&client, &job, |part| {
        println!("part {part}");
        std::thread::park_timeout(Duration::from_millis(500)); // stands in for real work
    })?;
    println!("all parts are done, {} of them here: {completed_parts:?}", completed_parts.len());
    Ok(())
}
