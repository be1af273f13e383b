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

/// Starts a node process in `mode` (`new`, `start` or `replace`), and waits until it accepts SQL.
fn start(mode: &str, dir: &Path, node_id: u16, base_port: u16) -> Node {
    let mut command = Command::new(env!("CARGO_BIN_EXE_replicated_sqlite"));
    command
        .arg(mode)
        .arg(dir.join(node_id.to_string()))
        .args([node_id, base_port].map(|number| number.to_string()));
    // The log retains very little, so that a restarted node often needs a snapshot to catch up.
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

/// Sends a statement to the nodes round-robin, starting at index `first_node % 3`, until one succeeds. Returns the
/// response, and whether the first attempt succeeded.
fn execute(base_port: u16, first_node: u64, sql: &str) -> (String, bool) {
    let started_at = Instant::now();
    for node in first_node.. {
        let attempt = || {
            // The SQL ports are `base_port` + 11, 12 and 13.
            let mut socket = TcpStream::connect(("127.0.0.1", base_port + 11 + (node % 3) as u16)).ok()?;
            socket.write_all(format!("{sql}\n").as_bytes()).ok()?;
            BufReader::new(socket).lines().next()?.ok()
        };
        match attempt() {
            Some(response) if response.starts_with("OK") => return (response, node == first_node),
            response => assert!(
                started_at.elapsed() < TIMEOUT
                    && !response.as_ref().is_some_and(|it| it.starts_with("ERROR")),
                "{sql} was rejected or timed out: {response:?}"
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
    // Find a free block of 20 ports. The search starts at a block that depends on the process id, so that concurrent
    // test processes rarely collide.
    let base_port = (20_000 + std::process::id() as u16 % 500 * 20..).step_by(20).find(is_free).unwrap();
    let mut nodes = [1, 2, 3].map(|node| Some(start("new", dir.path(), node, base_port)));
    execute(base_port, 0, "CREATE TABLE IF NOT EXISTS counters (id INTEGER PRIMARY KEY, count, padding)");
    let stop = AtomicBool::new(false);
    let increments = AtomicU64::new(0);
    let run_client = |id: u64| {
        execute(base_port, id, &format!("INSERT OR IGNORE INTO counters VALUES ({id}, 0, '')"));
        for count in (0..).take_while(|_| !stop.load(SeqCst)) {
            // The `count` condition makes the statement idempotent, so retrying it is safe. The padding makes the log
            // grow quickly.
            let padding = format!("{count:>8000}");
            let sql = format!(
                "UPDATE counters SET count = count + 1, padding = '{padding}' WHERE id = {id} AND count = {count}"
            );
            let (response, is_first_attempt) = execute(base_port, count, &sql);
            // The response has the number of changed rows. A retry changes none if an earlier attempt was committed.
            assert!(response == "OK 1" || response == "OK 0" && !is_first_attempt, "{response}");
            // A read, normally through a different node, must see the increment.
            let (read_response, _) =
                execute(base_port, count + 1, &format!("SELECT count FROM counters WHERE id = {id}"));
            assert_eq!(read_response, format!("OK {}", count + 1));
            increments.fetch_add(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|id| scope.spawn(move || run_client(id))).collect();
        // Waits for 30 more increments, or until a client has panicked.
        let await_progress = || {
            let target = increments.load(SeqCst) + 30;
            while increments.load(SeqCst) < target && !clients.iter().any(|client| client.is_finished()) {
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        for kill_number in 0..100u16 {
            // Rotate through the nodes, and skip one node after every seventh kill to vary the order.
            let node = (kill_number + kill_number / 7) % 3 + 1;
            // Dropping a node kills its process.
            nodes[usize::from(node) - 1] = None;
            await_progress();
            // After kill 33 the node loses its database, which it must fetch from a peer. After kill 66 it loses its
            // entire directory, so it must be replaced.
            let data_loss =
                [(33, "state"), (66, "")].into_iter().find(|(at_kill, _)| *at_kill == kill_number);
            data_loss.inspect(|(_, subdir)| {
                std::fs::remove_dir_all(dir.path().join(node.to_string()).join(subdir)).unwrap()
            });
            nodes[usize::from(node) - 1] =
                Some(start(if kill_number == 66 { "replace" } else { "start" }, dir.path(), node, base_port));
            // Wait until the node serves a read from its own database (the first attempt succeeds) before killing the
            // next node.
            while !execute(base_port, u64::from(node) - 1, "SELECT 1").1 {}
            await_progress();
        }
        stop.store(true, SeqCst);
    });
    // A linearizable read on each node makes that node apply all writes before it is killed.
    (0..3).for_each(|node| assert!(execute(base_port, node, "SELECT 1").1));
    drop(nodes);
    // The state of each node: the sum of its counters, and the content of all rows.
    let states = [1, 2, 3].map(|node| {
        let db = rusqlite::Connection::open(dir.path().join(format!("{node}/state/0/db"))).unwrap();
        let sql = "SELECT sum(count), group_concat(count || padding) FROM counters";
        db.query_row(sql, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, String>(1)?))).unwrap()
    });
    // The counters add up to the number of acknowledged increments, and all replicas are identical.
    assert!(
        states[0].0 as u64 == increments.load(SeqCst) && states[0] == states[1] && states[1] == states[2]
    );
}
