//! One node of a three-node replicated SQLite. README.md shows how to run the nodes.
//!
//! The mode `new` is for the first start of a node, `start` for later starts, and `replace` for a node that has lost
//! its log. Node n listens for Tidelog traffic on `BASE_PORT + n`, and for SQL on `BASE_PORT + 10 + n`.

use replicated_sqlite::Database;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use tidelog::client::{Admin, Client, ClientOptions};
use tidelog::{Cluster, Config, ConsistencyLevel, NodeId, Outcome};

/// The database is the state machine of the first partition of this log. The cluster may have other logs.
const LOG: &str = "default";
const USAGE: &str = "usage: replicated_sqlite new|start|replace DIR NODE [BASE_PORT]";

/// Reads one SQL statement per line, and responds to each with one line. Every node accepts both reads and writes.
fn serve(mut socket: &TcpStream, cluster: &Cluster) -> std::io::Result<()> {
    let mut lines = BufReader::new(socket);
    let mut sql = String::new();
    let mut cached_log = None;
    // A line may have up to 1 MiB. A longer line ends the connection.
    while lines.by_ref().take(1 << 20).read_line(&mut sql)? > 0 && sql.ends_with('\n') {
        let sql = std::mem::take(&mut sql);
        // Restoring a backup replaces the log with a new one that has different ids, so the log is opened by name, and
        // reopened after an error.
        let log = cached_log.take().map_or_else(|| Ok(cluster.open_log(LOG).wait()?.partition(0)), Ok);
        let is_query = sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
        let response = log.clone().and_then(|log| match is_query {
            true => log.query(sql, ConsistencyLevel::Linearizable).wait(),
            // A committed write has no result if the leader changed meanwhile. The response is then `DONE`.
            false => log.append(sql).wait().map(|appended| appended.result().unwrap_or("DONE".into())),
        });
        cached_log = log.ok().filter(|_| response.is_ok());
        // `UNKNOWN` means that the write may have been committed, and `RETRY` that the statement had no effect.
        let response = match response {
            Ok(response) => String::from_utf8_lossy(&response).into_owned(),
            Err(error) if error.outcome() == Outcome::Unknown => format!("UNKNOWN {error}"),
            Err(error) => format!("RETRY {error}"),
        };
        socket.write_all((response.replace('\n', " ") + "\n").as_bytes())?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let mode = args.next().filter(|mode| ["new", "start", "replace"].contains(&&mode[..])).ok_or(USAGE)?;
    let dir = PathBuf::from(args.next().ok_or(USAGE)?);
    let id = args.next().ok_or(USAGE)?.parse::<u16>()?;
    let base_port = args.next().map_or(Ok(7100), |port| port.parse())?;
    let address = move |offset: u16| SocketAddr::from(([127, 0, 0, 1], base_port + offset));

    let builder =
        Config::builder("sqlite").node(id.into(), dir.join("log")).set("node.create", mode == "new");
    let builder = (1..=3).fold(builder, |builder, node| builder.initial_member(node.into(), address(node)));
    // The database holds the complete state, so the log retains only the newest statements and those whose effects the
    // database has not fsynced yet.
    let builder = builder.set("retention.bytes", "1MiB");
    let mut config = builder.set("cluster.partitions", 1).set("node.shards", 1).build()?;
    if mode == "replace" {
        config = config.join([]);
    }
    // The state's directory is named after the partition id, which is never reused. So the state of a deleted log
    // cannot be mistaken for the state of a new log with the same name.
    let state_machines = tidelog::machines(move |partition| {
        (partition.log.as_str() == LOG && partition.number == 0)
            .then(|| Database::new(&dir.join(format!("state/{}", partition.id))))
    });
    let engine = tidelog::open_with(config, state_machines).wait()?;

    let listener = TcpListener::bind(address(10 + id))?;
    let cluster = engine.cluster();
    std::thread::spawn(move || {
        if mode == "replace" {
            // Ask the other two nodes to replace this node's old membership with the new, empty node.
            let client_options =
                ClientOptions::new((1..=3).filter(|node| *node != id).map(address).collect());
            let admin = Admin::new(Client::connect(client_options).expect("the admin client starts"));
            if let Err(error) = admin.replace(NodeId(id.into()), address(id).into()).wait() {
                eprintln!("node {id} has not taken the place of its old directory: {error}");
                std::process::exit(1);
            }
        }
        println!("node {id} takes SQL at {}", address(10 + id));
        for (socket, cluster) in listener.incoming().flatten().zip(std::iter::repeat(cluster)) {
            std::thread::spawn(move || serve(&socket, &cluster));
        }
    });
    Ok(engine.ended().wait()?)
}
