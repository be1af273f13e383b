//! A work queue whose consumer stores its position in a cursor.
//!
//! ```text
//! seq 10 | cargo run -p tidelog-client --example queue -- 127.0.0.1:7101 produce
//! cargo run -p tidelog-client --example queue -- 127.0.0.1:7101 consume
//! ```
//!
//! The consumer handles each job at least once, because it advances its cursor only after the job. Jobs at or after the
//! cursor are never trimmed or expired. The consumer exits when the log is sealed (`tidelog log seal jobs`).

use std::error::Error;
use tidelog_client::{
    LogOptions, Partition,
    reads::{Start, TailEvent},
};

const CURSOR: &str = "worker";

fn produce(jobs: &Partition) -> Result<(), Box<dyn Error>> {
    let writer = jobs.writer().wait()?; // several producers may share the log
    for line in std::io::stdin().lines() {
        // This waits only for backpressure. The job's own result is dropped, because the flush below reports any
        // failure.
        drop(writer.send(line?).wait()?);
    }
    Ok(writer.flush().wait()?)
}

fn consume(jobs: &Partition) -> Result<(), Box<dyn Error>> {
    let start = jobs.cursor(CURSOR).wait()?.map_or(Start::First, Start::from);
    for event in jobs.tail(start) {
        if let TailEvent::Record(job) = event? {
            println!("job {}: {}", job.offset, String::from_utf8_lossy(&job.payload));
            jobs.set_cursor(CURSOR, job.end()).wait()?;
            if job.offset.next().get().is_multiple_of(1000) {
                jobs.trim(job.end()).wait()?; // delete the handled jobs, which no other consumer needs
            }
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().collect();
    let (nodes, run_role): (_, fn(&Partition) -> _) = match &args[..] {
        [_, nodes, role] if role == "produce" => (nodes, produce),
        [_, nodes, role] if role == "consume" => (nodes, consume),
        _ => return Err("usage: queue ADDRESS[,ADDRESS...] produce|consume".into()),
    };
    let cluster = tidelog_client::connect(nodes.split(','))?;
    run_role(&cluster.create_log("jobs", LogOptions::until_trimmed()).wait()?.partition(0))
}
