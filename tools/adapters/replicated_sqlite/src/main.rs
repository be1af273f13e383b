//! One of three nodes of a replicated SQLite. README.md shows how to run them.

use replicated_sqlite::Database;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use tidelog_net::{Client, ClientOptions, Cluster, Config, Level, NodeId, Outcome, client::Admin};

/// The database follows the first partition of this log. The cluster may have other logs.
const LOG: &str = "default";
const USAGE: &str = "usage: replicated_sqlite new|start|replace DIR NODE [BASE_PORT]";

/// Answers each line, which is a statement, with one line. Any node takes reads and writes.
fn serve(mut socket: &TcpStream, cluster: &Cluster) -> std::io::Result<()> {
    let (mut lines, mut sql, mut opened) = (BufReader::new(socket), String::new(), None);
    while lines.by_ref().take(1 << 20).read_line(&mut sql)? > 0 && sql.ends_with('\n') {
        let sql = std::mem::take(&mut sql);
        // A restore replaces the log by one with other ids. So it is opened by its name, and again after an error.
        let log = opened.take().map_or_else(|| Ok(cluster.open_log(LOG).wait()?.partition(0)), Ok);
        let is_query = sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
        let answer = log.clone().and_then(|log| match is_query {
            true => log.query(sql, Level::Linearizable).wait(),
            false => log.append(sql).wait().map(|done| done.result.unwrap_or("DONE".into())),
        });
        opened = log.ok().filter(|_| answer.is_ok());
        let answer = match answer {
            Ok(answer) => String::from_utf8_lossy(&answer).into_owned(),
            Err(error) if error.outcome() == Outcome::Unknown => format!("UNKNOWN {error}"),
            Err(error) => format!("RETRY {error}"),
        };
        socket.write_all((answer.replace('\n', " ") + "\n").as_bytes())?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let mode = args.next().filter(|mode| ["new", "start", "replace"].contains(&&mode[..])).ok_or(USAGE)?;
    let (dir, id) = (PathBuf::from(args.next().ok_or(USAGE)?), args.next().ok_or(USAGE)?.parse::<u16>()?);
    let base = args.next().map_or(Ok(7100), |port| port.parse())?;
    let address = move |offset: u16| SocketAddr::from(([127, 0, 0, 1], base + offset));

    let builder =
        Config::builder("sqlite").node(id.into(), dir.join("log")).set("node.create", mode == "new");
    let builder = (1..=3).fold(builder, |builder, node| builder.initial_member(node.into(), address(node)));
    // The database has everything, so the log keeps only its newest statements, and those that are not flushed.
    let builder = builder.set("retention.bytes", "1MiB");
    let mut config = builder.set("cluster.partitions", 1).set("node.shards", 1).build()?;
    config.joins = mode == "replace";
    // The id is never used twice, so the state of a deleted log is not taken for that of its successor.
    let machines = tidelog_net::machines(move |name| {
        (name.log.as_str() == LOG && name.number == 0)
            .then(|| Database::new(&dir.join(format!("state/{}", name.id))))
    });
    let engine = tidelog_net::open_with(config, machines)?;

    let (listener, cluster) = (TcpListener::bind(address(10 + id))?, engine.cluster());
    std::thread::spawn(move || {
        if mode == "replace" {
            let others = ClientOptions::new((1..=3).filter(|node| *node != id).map(address).collect());
            let admin = Admin::new(Client::connect(others).expect("a client"));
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
    Ok(engine.join()?)
}
