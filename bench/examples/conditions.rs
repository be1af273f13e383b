//! Compares conditional appends with plain ones:
//! `cargo run --release -p tidelog-bench --example conditions -- DIR [ROUNDS]`.
//!
//! Prints one line for each kind of condition: the median ratio of records/s with the condition to records/s without
//! it. The two are measured in short alternating turns, because a disk is faster after a pause and the first would win.

use std::time::Duration;
use tidelog::config::Config;
use tidelog::{AppendOptions, Engine, Fence, LogOptions, Partition, ResourceId};
use tidelog_bench::clock::now;

/// The length of a turn, and the number of turns for each side of a pair.
const TURN: Duration = Duration::from_millis(50);
const TURNS: u32 = 14;
const PAYLOAD: [u8; 1024] = [7; 1024];

/// Returns the records/s of one writer that waits for each record.
fn one_writer(orders: &Partition, expect: bool) -> Result<f64, tidelog::Error> {
    let (begin, mut count) = (now(), 0);
    let mut end = orders.append(PAYLOAD.to_vec()).wait()?.end();
    while now().since(begin) < TURN {
        let options = if expect { AppendOptions::new().expect(end) } else { AppendOptions::new() };
        end = orders.append_with(options, PAYLOAD.to_vec()).wait()?.end();
        count += 1;
    }
    Ok(f64::from(count) / now().since(begin).as_secs_f64())
}

/// Returns the records/s with many records in flight.
fn many(engine: &Engine, orders: &Partition, fence: Option<Fence>) -> Result<f64, tidelog::Error> {
    let mut options = AppendOptions::new();
    options.fence = fence;
    let mut queue = engine.request_queue(256);
    let (begin, mut count, mut done) = (now(), 0, Vec::new());
    while now().since(begin) < TURN {
        while queue.in_flight() < 256 {
            queue.append_with(orders, options, 0, PAYLOAD.to_vec())?;
        }
        queue.wait(None, &mut done);
        for record in done.drain(..) {
            record.outcome?;
            count += 1;
        }
    }
    while queue.in_flight() > 0 {
        queue.wait(None, &mut done);
    }
    Ok(f64::from(count) / now().since(begin).as_secs_f64())
}

/// Records/s without the condition and with it.
fn pair(turn: impl Fn(bool) -> Result<f64, tidelog::Error>) -> Result<(f64, f64), tidelog::Error> {
    turn(false)?;
    let mut means = [0.0; 2];
    for with in [false, true, true, false].into_iter().cycle().take(2 * TURNS as usize) {
        means[usize::from(with)] += turn(with)? / f64::from(TURNS);
    }
    Ok(means.into())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut words = std::env::args().skip(1);
    let dir = words.next().ok_or("name a directory on the disk that is to be measured")?;
    let rounds: usize = words.next().map_or(Ok(9), |rounds| rounds.parse())?;
    let data = tempfile::tempdir_in(dir)?;
    let engine = Engine::open(Config::single(data.path()))?;
    let orders = engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
    let mut expecting = Vec::new();
    let mut fenced = Vec::new();
    for _ in 0..rounds {
        expecting.push(pair(|with| one_writer(&orders, with))?);
        let fence = Fence { resource: ResourceId::own(7), token: 3 };
        fenced.push(pair(|with| many(&engine, &orders, with.then_some(fence)))?);
    }
    for (name, mut pairs) in [("expected end, one writer", expecting), ("fence, 256 in flight", fenced)] {
        pairs.sort_by(|a, b| (a.1 / a.0).total_cmp(&(b.1 / b.0)));
        let (plain, with) = pairs[pairs.len() / 2];
        println!("{name}: {:.3} ({with:.0} against {plain:.0} records/s)", with / plain);
    }
    engine.close()?;
    Ok(())
}
