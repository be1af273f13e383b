//! Appends a record to a cluster and reads it back.
//!
//! Start a node with `tidelog serve --dev --dir data --listen 127.0.0.1:7101`, then run
//! `cargo run -p tidelog-client --example append_and_read 127.0.0.1:7101`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).ok_or("give the address of a node")?;
    let partition = tidelog_client::connect([address])?.open_log("default").wait()?.partition(0);

    let appended = partition.append("hello").wait()?;
    println!("durable on a majority at offset {}", appended.offsets.start);

    for record in partition.read(appended.offsets) {
        let record = record?;
        println!("offset {}: {}", record.offset, String::from_utf8_lossy(&record.payload));
    }
    Ok(())
}
