//! The commands `read` and `tail`, and conditional appends. The semantics of reads are tested by the simulator's
//! scenarios.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{BackgroundCommand, tidelog};
use crate::node::ProcessExt;

#[test]
fn read_accepts_every_consistency_level() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let ack = cluster.append("one\n", &[]).json().remove(0);
    let (offset, token) = (ack["offset"].to_string(), ack["token"].as_str().expect("a token"));
    let follower = (cluster.wait_leader(0) % 3 + 1).to_string();
    let levels: [&[&str]; 5] = [
        &["--level", "linearizable"],
        &["--level", "lease"],
        &["--level", "session", "--token", token],
        &["--token", token],
        &["--level", "stale", "--max-staleness", "0s"],
    ];
    for level in levels {
        let lines = cluster.run_ok(&[&["read", "--node", &follower, "--from", &offset][..], level].concat());
        assert_eq!((lines.len(), &lines[0]["index"]), (2, &ack["index"]), "{level:?}: {lines:?}");
    }
    let stale_read = cluster.run_ok(&["read", "--node", &follower, "--max-staleness", "1h"]);
    assert!(stale_read.last().expect("an end")["staleness_ms"].is_u64(), "{stale_read:?}");
    let invalid_args: [(&[&str], &str); 4] = [
        (&["--level", "session"], "--token"),
        (&["--token", "t1-0"], "no token"),
        (&["--level", "linearizable", "--max-staleness", "1s"], "--max-staleness is for --level stale"),
        (&["--level", "newest"], "newest"),
    ];
    for (args, part) in invalid_args {
        cluster.subcommand("read", args).assert_failure(2, &[part]);
    }
    cluster.stop();
}

/// Regression: the tail ended when its node had been readmitted and had no replica yet.
#[test]
fn tail_of_one_node_waits_while_it_has_no_replica() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let before = cluster.append_acked("before\n", &[])[0];
    let contact = cluster.cluster_addresses();
    let run = |args: &[&str]| {
        tidelog(&[args, &["--cluster", &contact]].concat()).assert_success();
    };
    let mut tail = BackgroundCommand::start(&[
        "tail",
        "--node",
        "3",
        "--from",
        "first",
        "--cluster",
        &contact,
        "--output",
        "json",
    ]);
    assert_eq!(tail.next_line()["index"], before);
    assert_eq!(tail.next_line()["event"], "caught_up");
    cluster.wipe(3);
    cluster.spawn_joining(3);
    // At first, the node must serve without a replica of partition 0.
    run(&["partition", "balance", "off"]);
    run(&["partition", "reconfigure", "0", "--expect", "0", "--voters", "1,2", "--force"]);
    run(&["member", "replace", "3"]);
    cluster.node(3).wait_ready();
    let after = cluster.append_acked("after\n", &[])[0];
    run(&["partition", "balance", "on"]);
    assert_eq!(tail.next_line()["index"], after);
    assert_eq!(tail.stop_reading(), Some(0));
    cluster.stop();
    cluster.subcommand("tail", &["--timeout", "300ms"]).assert_failure(1, &["300 ms"]);
}

/// Regression: the retry read the entry that had opened its session, and failed because retention had removed it.
#[test]
fn conditional_append_retry_is_deduplicated_after_retention() {
    let mut cluster = Cluster::start(&ClusterSpec {
        nodes: 1,
        extra_config: "[retention]\nage = \"1s\"\n",
        ..ClusterSpec::default()
    });
    let session = ["--session", "s", "--first-sequence", "1", "--expect"];
    let append = |end: &str| cluster.append_acked("once\n", &[&session[..], &[end]].concat());
    let first = append("0@0");
    wait_for("retention", || {
        cluster.append_acked("more\n", &[]);
        (cluster.partition_status(1, 0)?["first_readable"].as_u64() > Some(first[0])).then_some(())
    });
    for end in ["0@0", "0", "18446744073709551615"] {
        assert_eq!(append(end), first, "{end}");
    }
    cluster.stop();
}
