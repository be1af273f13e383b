//! Reads of one key from etcd in a closed loop: the counterpart of `tidelog bench read`.
//!
//! ```text
//! etcd-reads ENDPOINT READERS SECONDS linearizable|serializable
//! ```
//! Each reader waits for the answer to its read before it sends the next. Up to eight connections are shared. The value
//! has 1 KiB. The output line has the fields of `tidelog bench read --output json` that apply to both.

use etcd_client::{Client, GetOptions};
use std::time::{Duration, Instant};

const KEY: &str = "bench/read";
const CONNECTIONS_MAX: usize = 8;
const WARM_UP: Duration = Duration::from_millis(300);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [endpoint, readers, seconds, level] = words.as_slice() else {
        return Err("usage: etcd-reads ENDPOINT READERS SECONDS linearizable|serializable".into());
    };
    let (readers, seconds): (usize, f64) = (readers.parse()?, seconds.parse()?);
    let options = match level.as_str() {
        "linearizable" => GetOptions::new(),
        "serializable" => GetOptions::new().with_serializable(),
        other => return Err(format!("unknown level {other}").into()),
    };
    let mut clients = Vec::new();
    for _ in 0..readers.min(CONNECTIONS_MAX) {
        clients.push(Client::connect([endpoint], None).await?);
    }
    clients[0].put(KEY, "x".repeat(1024), None).await?;
    let begin = Instant::now() + WARM_UP;
    let end = begin + Duration::from_secs_f64(seconds);
    let mut tasks = Vec::new();
    for reader in 0..readers {
        let (mut client, options) = (clients[reader % clients.len()].clone(), options.clone());
        tasks.push(tokio::spawn(async move {
            let mut micros = Vec::new();
            loop {
                let sent = Instant::now();
                let answer = client.get(KEY, Some(options.clone())).await?;
                assert_eq!(answer.kvs().len(), 1, "the key is there");
                let now = Instant::now();
                if now >= end {
                    return Ok::<_, etcd_client::Error>(micros);
                }
                if now >= begin {
                    micros.push(now.duration_since(sent).as_secs_f64() * 1e6);
                }
            }
        }));
    }
    let mut all = Vec::new();
    for task in tasks {
        all.extend(task.await??);
    }
    all.sort_by(f64::total_cmp);
    let at = |part: f64| all.get((part * all.len() as f64) as usize).copied().unwrap_or(f64::NAN);
    println!(
        r#"{{"reads_per_s":{:.0},"latency_us":{{"p50":{:.1},"p99":{:.1}}},"errors":0}}"#,
        all.len() as f64 / seconds,
        at(0.5),
        at(0.99)
    );
    Ok(())
}
