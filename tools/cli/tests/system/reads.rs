//! The commands `read` and `tail`, and conditions of `append`. The rules of reads are tested by scenarios of the simulator.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{Running, tidelog};
use crate::node::ProcessExt;

#[test]
fn a_read_takes_every_level() {
    let mut cluster = Cluster::start(&Shape::default());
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
        let lines = cluster.done(&[&["read", "--node", &follower, "--from", &offset][..], level].concat());
        assert_eq!((lines.len(), &lines[0]["index"]), (2, &ack["index"]), "{level:?}: {lines:?}");
    }
    let old = cluster.done(&["read", "--node", &follower, "--max-staleness", "1h"]);
    assert!(old.last().expect("an end")["staleness_ms"].is_u64(), "{old:?}");
    let wrong: [(&[&str], &str); 4] = [
        (&["--level", "session"], "--token"),
        (&["--token", "t1-0"], "no token"),
        (&["--level", "linearizable", "--max-staleness", "1s"], "--max-staleness is for --level stale"),
        (&["--level", "newest"], "newest"),
    ];
    for (args, part) in wrong {
        cluster.tidelog("read", args).refused(2, &[part]);
    }
    cluster.stop();
}

/// Regression: the tail ended when its node had been admitted again and had no replica yet.
#[test]
fn a_tail_of_one_node_waits_while_that_node_has_no_replica() {
    let mut cluster = Cluster::start(&Shape::default());
    let before = cluster.append_all("before\n", &[])[0];
    let contact = cluster.contact();
    let run = |args: &[&str]| {
        tidelog(&[args, &["--cluster", &contact]].concat()).succeeded();
    };
    let mut tail = Running::start(&[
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
    cluster.begin_joining(3);
    // The node is to serve without partition 0 at first.
    run(&["partition", "balance", "off"]);
    run(&["partition", "reconfigure", "0", "--expect", "0", "--voters", "1,2", "--force"]);
    run(&["member", "replace", "3"]);
    cluster.node(3).wait_ready();
    let after = cluster.append_all("after\n", &[])[0];
    run(&["partition", "balance", "on"]);
    assert_eq!(tail.next_line()["index"], after);
    assert_eq!(tail.stop_reading(), Some(0));
    cluster.stop();
    cluster.tidelog("tail", &["--timeout", "300ms"]).refused(1, &["300 ms"]);
}

/// Regression: the retry read the entry that had opened its session, and failed because retention had removed it.
#[test]
fn a_conditional_append_is_found_again_after_its_entries_were_removed() {
    let mut cluster =
        Cluster::start(&Shape { nodes: 1, extra: "[retention]\nage = \"1s\"\n", ..Shape::default() });
    let session = ["--session", "s", "--first-sequence", "1", "--expect"];
    let append = |end: &str| cluster.append_all("once\n", &[&session[..], &[end]].concat());
    let first = append("0@0");
    wait_for("retention", || {
        cluster.append_all("more\n", &[]);
        (cluster.partition(1, 0)?["first_readable"].as_u64() > Some(first[0])).then_some(())
    });
    for end in ["0@0", "0", "18446744073709551615"] {
        assert_eq!(append(end), first, "{end}");
    }
    cluster.stop();
}
