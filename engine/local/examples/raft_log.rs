//! The writes of two Raft groups: votes, entries, a truncation by a new leader, and a purge after a snapshot.
//!
//!     cargo run -p tidelog-local --example raft_log -- NEW_DIRECTORY

use tidelog_local::{Batch, LocalLog, Options};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut options = Options::new(std::env::args().nth(1).ok_or("name a new directory")?);
    options.segment_bytes = 1 << 20;
    let log = LocalLog::open(options)?;

    let mut batch = Batch::new();
    for group in [7, 8] {
        batch.put(group, "vote", "node 1").append(group, 0, ["first", "second", "third"]);
    }
    log.write(batch)?.wait()?;

    let mut batch = Batch::new();
    batch.put(7, "vote", "node 2").truncate_from(7, 2).append(7, 2, ["other"]).purge_to(7, 1);
    log.write(batch)?.wait()?;

    for group in log.groups()? {
        println!("group {group}: {:?}", log.read(group, log.bounds(group)?, usize::MAX).wait()?);
    }
    Ok(log.close()?)
}
