//! One node process of the three-node openraft cluster that the tests and the benchmark run. It serves Raft messages
//! and client requests on a Unix socket.

use crate::network::{AppendResponse, Network, Request, encode_frame, receive, socket_path};
use crate::raft_log_store::RaftLogStore;
use crate::state_machine::StateMachine;
use crate::{Record, Result, Types};
use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use openraft::type_config::alias::SnapshotOf;
use openraft::{Config, SnapshotPolicy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidelog_openraft::{LocalLog, LogStore, Options};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};

type Raft = openraft::Raft<Types, StateMachine>;

const WARM_UP: Duration = Duration::from_millis(300);

/// The result of one benchmark round: the throughput, and percentiles of the write latency.
#[derive(Serialize, Deserialize)]
pub struct Round {
    pub records_per_s: f64,
    pub p50: Duration,
    pub p99: Duration,
}

/// Runs node `id` in `dir`, on the log store named `store`. The store `tidelog-small` is for tests: its segments and
/// its snapshot interval are so small that it constantly rolls segments and purges its log.
pub async fn run(dir: &Path, id: u64, store: &str) -> Result<()> {
    let mut options = Options::new(dir.join(format!("{id}.log")));
    // The intervals and timeouts are in milliseconds.
    let mut config = Config {
        heartbeat_interval: 200,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        install_snapshot_timeout: 5000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(50_000),
        ..Config::default()
    };
    match store {
        "tidelog" => {}
        "tidelog-small" => {
            (options.segment_bytes, options.cache_bytes) = (1 << 20, 64 << 10);
            (config.election_timeout_min, config.election_timeout_max) = (500, 1000);
            (config.snapshot_policy, config.max_in_snapshot_log_to_keep) =
                (SnapshotPolicy::LogsSinceLast(200), 50);
        }
        "raft-log" => return serve(dir, id, config, RaftLogStore::open(&options.dir, None)?).await,
        "raft-log-no-wait" => {
            return serve(dir, id, config, RaftLogStore::open(&options.dir, Some(Duration::ZERO))?).await;
        }
        #[cfg(feature = "rocksdb")]
        "rocksdb" => return serve(dir, id, config, crate::rocks::RocksStore::open(&options.dir)?).await,
        _ => return Err(format!("there is no store {store:?}").into()),
    }
    serve(dir, id, config, LogStore::new(LocalLog::open(options).await?, /* group */ 1)).await
}

/// Starts openraft on `store`, and accepts connections until openraft fails. Node 1 initializes a new cluster.
async fn serve(dir: &Path, id: u64, config: Config, store: impl RaftLogStorage<Types>) -> Result<()> {
    let machine = StateMachine::open(dir.join(format!("{id}.snapshot")))?;
    let raft =
        Raft::new(id, Arc::new(config.validate()?), Network(dir.into()), store, machine.clone()).await?;
    if id == 1 && !raft.is_initialized().await? {
        raft.initialize(BTreeSet::from([1, 2, 3])).await?;
    }
    let _ = std::fs::remove_file(socket_path(dir, id));
    let listener = UnixListener::bind(socket_path(dir, id))?;
    let metrics_watch = raft.wait(None);
    let mut raft_failure =
        std::pin::pin!(metrics_watch.metrics(|metrics| metrics.running_state.is_err(), "a failure"));
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(serve_connection(accepted?.0, raft.clone(), machine.clone()))),
            metrics = &mut raft_failure => return Err(format!("openraft has stopped: {metrics:?}").into()),
        }
    }
}

async fn serve_connection(mut stream: UnixStream, raft: Raft, machine: StateMachine) -> Result<()> {
    fn encode_response(result: std::result::Result<impl Serialize, impl ToString>) -> Vec<u8> {
        encode_frame(&result.map_err(|error| error.to_string()))
    }
    loop {
        let response = match receive(&mut stream).await? {
            Request::Append(request) => {
                encode_response(raft.append_entries(request).await.map(AppendResponse::from))
            }
            Request::Vote(request) => encode_response(raft.vote(request).await),
            Request::Snapshot(vote, meta, snapshot) => encode_response(
                raft.install_full_snapshot(vote, SnapshotOf::<Types, _> { meta, snapshot }).await,
            ),
            Request::Write(record) => {
                encode_response(raft.client_write(record).await.map(|written| written.data))
            }
            Request::Counts => encode_response(Result::Ok(machine.counts())),
            Request::Measure { writers, time } => encode_response(measure(&raft, writers, time).await),
        };
        stream.write_all(&response).await?;
    }
}

/// Measures a closed-loop workload of 1 KiB records: each of `writers` tasks waits for its record before it sends the
/// next.
async fn measure(raft: &Raft, writers: u64, duration: Duration) -> Result<Round> {
    let measure_from = Instant::now() + WARM_UP;
    let payload = Bytes::from(vec![7; 1024]);
    let spawn_writer = |writer| {
        let raft = raft.clone();
        let payload = payload.clone();
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            let mut number = 0;
            loop {
                let sent_at = Instant::now();
                number += 1;
                raft.client_write(Record { writer, number, payload: payload.clone() }).await?;
                match Instant::now() {
                    now if now >= measure_from + duration => return Result::Ok(latencies),
                    now if now >= measure_from => latencies.push(now - sent_at),
                    _ => {}
                }
            }
        })
    };
    let mut latencies = Vec::new();
    for task in (0..writers).map(spawn_writer).collect::<Vec<_>>() {
        latencies.extend(task.await??);
    }
    latencies.sort_unstable();
    let percentile = |percent: usize| {
        latencies.get(latencies.len() * percent / 100).copied().ok_or("nothing was acknowledged")
    };
    Ok(Round {
        records_per_s: latencies.len() as f64 / duration.as_secs_f64(),
        p50: percentile(50)?,
        p99: percentile(99)?,
    })
}
