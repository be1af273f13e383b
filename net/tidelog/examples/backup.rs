//! Backs up a partition while it is being written. A cursor protects the records that have not been copied yet: neither
//! a trim nor retention removes a record at or after a cursor. The cursor expires automatically if the backup process
//! dies.
//!
//! `cargo run --release -p tidelog --example backup -- /tmp/log /tmp/copy`

use std::fs::File;
use std::io::{BufWriter, Write};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::{Error, LogOptions, Partition, RequestError};

const CURSOR_NAME: &str = "backup";
const CURSOR_EXPIRY: Duration = Duration::from_secs(600);
/// The number of records after which the cursor is moved and renewed.
const RENEW_EVERY_RECORDS: u64 = 10_000;

/// Copies the offset, length and payload of every record that is committed at the first read. Returns the number of
/// records.
fn back_up(log: &Partition, out: &mut impl Write) -> Result<u64, Box<dyn std::error::Error>> {
    // Start at the first retained record. Retry, because the log may be trimmed concurrently.
    let start = loop {
        let start = log.describe().wait()?.bounds.start;
        match log.set_cursor_for(CURSOR_NAME, start, CURSOR_EXPIRY).wait() {
            Err(Error::Rejected(RequestError::Truncated { .. })) => {}
            result => break result.map(|()| start)?,
        }
    };
    let mut copied_records = 0;
    for record in log.read(start..) {
        let record = record?;
        out.write_all(&record.offset.0.to_le_bytes())?;
        out.write_all(&(record.payload.len() as u64).to_le_bytes())?;
        out.write_all(&record.payload)?;
        copied_records += 1;
        if copied_records % RENEW_EVERY_RECORDS == 0 {
            log.set_cursor_for(CURSOR_NAME, record.end(), CURSOR_EXPIRY).wait()?;
        }
    }
    out.flush()?;
    log.delete_cursor(CURSOR_NAME).wait()?;
    Ok(copied_records)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let (dir, backup_path) = args.next().zip(args.next()).ok_or("usage: backup DIR COPY")?;
    let engine = tidelog::open(Config::single(dir)).wait()?;
    let log = engine.cluster().create_log("events", LogOptions::until_trimmed()).wait()?.partition(0);
    let writer = log.writer().wait()?;
    for number in 0..1000 {
        // The outcome of each record is not needed, because `flush` waits for all records.
        drop(writer.send(format!("record {number}")).wait()?);
    }
    writer.flush().wait()?;
    let copied_records = back_up(&log, &mut BufWriter::new(File::create(&backup_path)?))?;
    println!("{copied_records} records");
    engine.close().wait()?;
    Ok(())
}
