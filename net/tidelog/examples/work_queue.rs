//! A durable work queue with idempotent producers and at-least-once workers.
//! The tutorial `docs/guide/work-queue.md` explains it.

use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};
use tidelog::reads::TailEvent;
use tidelog::writes::{Sequence, SessionKey, SessionRef};
use tidelog::{Cluster, Config, Log, LogOptions, Offset, Outcome, Partition};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const LOG: &str = "work-queue";
const CURSOR: &str = "workers";
const RETENTION: Duration = Duration::from_secs(3600);

/// Opens the queue, and creates its log and its cursors on first use.
fn open_queue(cluster: &Cluster) -> Result<Log> {
    let options = LogOptions::until_trimmed().partitions(2).retention_age(RETENTION);
    let queue = cluster.create_log(LOG, options).wait()?;
    for partition in queue.partitions() {
        if partition.cursor(CURSOR).wait()?.is_none() {
            partition.set_cursor(CURSOR, Offset(0)).wait()?;
        }
    }
    Ok(queue)
}

/// Enqueues each job once, however often it is called with the same producer and the same list.
fn produce(queue: &Log, producer: SessionKey, jobs: &[&str]) -> Result<()> {
    for (number, partition) in (0..).zip(queue.partitions()) {
        let session = partition.open_session(producer).wait()?;
        let own_jobs = jobs.iter().filter(|job| queue.number_for(job) == number);
        for (sequence, job) in (1..).map(Sequence).zip(own_jobs) {
            let request = SessionRef { session, sequence };
            match partition.append_once(request, job.to_string()).wait() {
                Ok(done) => println!("{job}: partition {number}, offset {}", done.offsets.start),
                // The job is in the log, but it is so old that its offset is not remembered.
                Err(error) if error.outcome() == Outcome::Done => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Processes the jobs of one partition in order and at least once, until the log is sealed.
fn work(partition: &Partition, mut process: impl FnMut(&str) -> Result<()>) -> Result<()> {
    let start = partition.cursor(CURSOR).wait()?.ok_or("the cursor was deleted")?;
    for event in partition.tail(start) {
        if let TailEvent::Record(job) = event? {
            process(str::from_utf8(&job.payload)?)?;
            partition.set_cursor(CURSOR, job.end()).wait()?;
        }
    }
    Ok(())
}

/// Runs a worker thread for each partition, and returns the jobs that they have processed.
fn run_workers(queue: &Log) -> Result<Vec<String>> {
    let (sender, processed) = mpsc::channel();
    let mut workers = Vec::new();
    for partition in queue.partitions() {
        let sender = sender.clone();
        let process = move |job: &str| Ok(sender.send(job.to_owned())?); // the real work goes here
        workers.push(thread::spawn(move || work(&partition, process)));
    }
    for worker in workers {
        worker.join().map_err(|_| "a worker has panicked")??;
    }
    Ok(processed.try_iter().collect())
}

const EMAILS: [&str; 4] = ["email ada", "email bob", "email cy", "email di"];
const INVOICES: [&str; 2] = ["invoice 1", "invoice 2"];

fn survive_producer_crash(queue: &Log) -> Result<()> {
    produce(queue, SessionKey(1), &EMAILS[..2])?;
    println!("the producer crashes, and starts again from its first job");
    produce(queue, SessionKey(1), &EMAILS)?;
    println!("a second producer starts");
    produce(queue, SessionKey(2), &INVOICES)?;

    let partitions = queue.describe().wait()?.all()?;
    let records: u64 = partitions.iter().map(|partition| partition.bounds.end.get()).sum();
    assert_eq!(records, 6, "no job was enqueued twice");
    Ok(())
}

fn survive_worker_crash(queue: &Log) -> Result<()> {
    queue.seal().wait()?.all()?; // so that the workers exit after the last job

    // This worker crashes after it has processed its second job, before it moves the cursor.
    let partition = queue.partition(0);
    let mut processed = Vec::new();
    let outcome = work(&partition, |job| {
        processed.push(job.to_owned());
        if processed.len() == 2 { Err("crash".into()) } else { Ok(()) }
    });
    assert!(outcome.is_err());
    assert_eq!(partition.cursor(CURSOR).wait()?, Some(Offset(1)));
    assert!(partition.trim(Offset(2)).wait().is_err(), "the cursor protects the second job");
    let interrupted = processed[1].clone();
    println!("a worker crashes during {interrupted:?}, and the workers start again");

    processed.extend(run_workers(queue)?);
    for job in EMAILS.into_iter().chain(INVOICES) {
        let times = processed.iter().filter(|other| *other == job).count();
        println!("{job}: processed {times}x");
        assert_eq!(times, if job == interrupted { 2 } else { 1 });
    }
    Ok(())
}

fn run(cluster: &Cluster) -> Result<()> {
    let queue = open_queue(cluster)?;
    survive_producer_crash(&queue)?;
    survive_worker_crash(&queue)?;
    Ok(cluster.delete_log(LOG).wait()?) // so that the next run starts afresh
}

fn main() -> Result<()> {
    let dir = std::env::temp_dir().join(format!("work-queue-{}", std::process::id()));
    fs::create_dir(&dir)?;
    let engine = tidelog::open(Config::single(&dir)).wait()?;
    let cluster = engine.cluster(); // for a real cluster: tidelog::connect(["127.0.0.1:7101"])?
    let outcome = run(&cluster);
    engine.close().wait()?;
    fs::remove_dir_all(&dir)?;
    outcome
}

#[test]
fn jobs_are_enqueued_once_and_processed_at_least_once() -> Result<()> {
    main()
}
