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
    // The token names the position of the append. A read that passes it must see that record (read-your-writes).
    let offset = ack["offset"].to_string();
    let token = ack["token"].as_str().expect("a token");
    let follower = (cluster.wait_leader(0) % 3 + 1).to_string();
    let levels: [&[&str]; 5] = [
        &["--consistency", "linearizable"],
        &["--consistency", "lease"],
        &["--consistency", "session", "--token", token],
        &["--token", token],
        &["--consistency", "stale", "--max-staleness", "0s"],
    ];
    for level in levels {
        let lines = cluster.run_ok(&[&["read", "--node", &follower, "--from", &offset][..], level].concat());
        // The output is the record and a closing line.
        assert_eq!((lines.len(), &lines[0]["index"]), (2, &ack["index"]), "{level:?}: {lines:?}");
    }
    let stale_read = cluster.run_ok(&["read", "--node", &follower, "--max-staleness", "1h"]);
    assert!(stale_read.last().expect("an end")["staleness_ms"].is_u64(), "{stale_read:?}");
    let invalid_args: [(&[&str], &str); 4] = [
        (&["--consistency", "session"], "--token"),
        (&["--token", "t1-0"], "invalid read token"),
        (
            &["--consistency", "linearizable", "--max-staleness", "1s"],
            "--max-staleness can only be used with --consistency stale",
        ),
        (&["--consistency", "newest"], "newest"),
    ];
    for (args, expected_error) in invalid_args {
        cluster.subcommand("read", args).assert_failure(2, &[expected_error]);
    }
    cluster.stop();
}

/// Regression: `tail --node` exited when that node had been wiped and readmitted, and had no replica of the partition
/// yet.
#[test]
fn tail_of_one_node_waits_while_it_has_no_replica() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let first_index = cluster.append_acked("before\n", &[])[0];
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
    assert_eq!(tail.next_line()["index"], first_index);
    assert_eq!(tail.next_line()["event"], "caught_up");
    cluster.wipe(3);
    cluster.spawn_joining(3);
    // At first, the node must serve without a replica of partition 0. For `reconfigure`, `--expect` is the id of the
    // Raft configuration to replace, and the initial configuration has the id 0.
    run(&["cluster", "set", "--balancing", "off"]);
    run(&["partition", "reconfigure", "0", "--expect", "0", "--voters", "1,2", "--force"]);
    run(&["node", "replace", "3"]);
    cluster.node(3).wait_ready();
    let second_index = cluster.append_acked("after\n", &[])[0];
    run(&["cluster", "set", "--balancing", "on"]);
    assert_eq!(tail.next_line()["index"], second_index);
    assert_eq!(tail.stop_reading(), Some(0));
    cluster.stop();
    cluster.subcommand("tail", &["--timeout", "300ms"]).assert_failure(1, &["connection refused"]);
}

/// Regression: a client retried an append with the same session and sequence number. To handle the retry, the node read
/// the entry that had opened the session, and failed because retention had removed that entry.
#[test]
fn conditional_append_retry_is_deduplicated_after_retention() {
    let mut cluster = Cluster::start(&ClusterSpec {
        nodes: 1,
        extra_config: "[retention]\nage = \"1s\"\n",
        ..ClusterSpec::default()
    });
    let session_args = ["--session", "s", "--first-sequence", "1", "--expect"];
    // `--expect` makes the append conditional on the log's end: an offset, optionally followed by `@` and the recovery
    // epoch, which changes when a disaster recovery discards records.
    let append =
        |expected_end: &str| cluster.append_acked("once\n", &[&session_args[..], &[expected_end]].concat());
    let original_indexes = append("0@0");
    wait_for("retention", || {
        cluster.append_acked("more\n", &[]);
        (cluster.partition_status(1, 0)?["first_readable"].as_u64() > Some(original_indexes[0])).then_some(())
    });
    // The retry is recognized as a duplicate, whatever its condition says.
    for expected_end in ["0@0", "0", "18446744073709551615"] {
        assert_eq!(append(expected_end), original_indexes, "{expected_end}");
    }
    cluster.stop();
}
