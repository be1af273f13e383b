//! Kills the processes of a three-node cluster a hundred times, and replaces one node, while clients increment counters
//! through all nodes.
#![allow(clippy::disallowed_methods)] // real processes need real time

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

const CLIENTS: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(120);

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

fn start(mode: &str, dir: &Path, node: u16, base_port: u16) -> Node {
    let mut command = Command::new(env!("CARGO_BIN_EXE_replicated_sqlite"));
    command
        .arg(mode)
        .arg(dir.join(node.to_string()))
        .args([node, base_port].map(|number| number.to_string()));
    let settings = [
        ("WAL_SEGMENT_SIZE", "16MiB"),
        ("SNAPSHOT_EVERY", "1MiB"),
        ("RETENTION_BYTES", "4KiB"),
        ("RETENTION_FOLLOWER_BYTES", "0B"),
    ];
    command.envs(settings.map(|(key, value)| (format!("TIDELOG_{key}"), value)));
    let mut node = Node(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(node.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("takes SQL"), "the node has not started");
    node
}

/// Sends a statement to the nodes round-robin, starting at `first_node`, until one succeeds. Returns the
/// response, and whether the first attempt succeeded.
fn execute(base_port: u16, first_node: u64, sql: &str) -> (String, bool) {
    let started_at = Instant::now();
    for node in first_node.. {
        let attempt = || {
            let mut socket = TcpStream::connect(("127.0.0.1", base_port + 11 + (node % 3) as u16)).ok()?;
            socket.write_all(format!("{sql}\n").as_bytes()).ok()?;
            BufReader::new(socket).lines().next()?.ok()
        };
        match attempt() {
            Some(response) if response.starts_with("OK") => return (response, node == first_node),
            response => assert!(
                started_at.elapsed() < TIMEOUT
                    && !response.as_ref().is_some_and(|it| it.starts_with("ERROR")),
                "{sql}: {response:?}"
            ),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    unreachable!()
}

#[test]
fn results_and_reads_stay_correct_through_100_kills() {
    let dir = tempfile::tempdir().unwrap();
    let is_free =
        |base_port: &u16| (1..=13).all(|offset| TcpListener::bind(("127.0.0.1", base_port + offset)).is_ok());
    let base_port = (20_000 + std::process::id() as u16 % 500 * 20..).step_by(20).find(is_free).unwrap();
    let mut nodes = [1, 2, 3].map(|node| Some(start("new", dir.path(), node, base_port)));
    execute(base_port, 0, "CREATE TABLE IF NOT EXISTS counters (id INTEGER PRIMARY KEY, count, padding)");
    let (stop, increments) = (AtomicBool::new(false), AtomicU64::new(0));
    let count = |id: u64| {
        execute(base_port, id, &format!("INSERT OR IGNORE INTO counters VALUES ({id}, 0, '')"));
        for count in (0..).take_while(|_| !stop.load(SeqCst)) {
            // The `count` condition makes the statement idempotent, so retrying it is safe.
            let padding = format!("{count:>8000}");
            let sql = format!(
                "UPDATE counters SET count = count + 1, padding = '{padding}' WHERE id = {id} AND count = {count}"
            );
            let (response, is_first_attempt) = execute(base_port, count, &sql);
            assert!(response == "OK 1" || response == "OK 0" && !is_first_attempt, "{response}");
            let (read, _) =
                execute(base_port, count + 1, &format!("SELECT count FROM counters WHERE id = {id}"));
            assert_eq!(read, format!("OK {}", count + 1));
            increments.fetch_add(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|id| scope.spawn(move || count(id))).collect();
        let await_progress = || {
            let target = increments.load(SeqCst) + 30;
            while increments.load(SeqCst) < target && !clients.iter().any(|client| client.is_finished()) {
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        for kill in 0..100u16 {
            let node = (kill + kill / 7) % 3 + 1;
            nodes[usize::from(node) - 1] = None;
            await_progress();
            let data_loss = [(33, "state"), (66, "")].into_iter().find(|(at_kill, _)| *at_kill == kill);
            data_loss.inspect(|(_, subdir)| {
                std::fs::remove_dir_all(dir.path().join(node.to_string()).join(subdir)).unwrap()
            });
            nodes[usize::from(node) - 1] =
                Some(start(if kill == 66 { "replace" } else { "start" }, dir.path(), node, base_port));
            // Wait until the node serves a read from its own database before killing the next node.
            while !execute(base_port, u64::from(node) - 1, "SELECT 1").1 {}
            await_progress();
        }
        stop.store(true, SeqCst);
    });
    (0..3).for_each(|node| assert!(execute(base_port, node, "SELECT 1").1));
    drop(nodes);
    let sums = [1, 2, 3].map(|node| {
        let db = rusqlite::Connection::open(dir.path().join(format!("{node}/state/0/db"))).unwrap();
        let sql = "SELECT sum(count), group_concat(count || padding) FROM counters";
        db.query_row(sql, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, String>(1)?))).unwrap()
    });
    assert!(sums[0].0 as u64 == increments.load(SeqCst) && sums[0] == sums[1] && sums[1] == sums[2]);
}
