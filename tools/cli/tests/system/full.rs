//! Full disks under the nodes of a real cluster, on the real kernel's file systems.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::tidelog_with;
use crate::disk::Disk;
use crate::history::{ReportedRecord, judge, judge_all, last_acked, read_local_from};
use crate::kernel::with_data_on;
use crate::node::ProcessExt;
use crate::rig::{FileSystem, NEEDS_ROOT, Rig};
use std::path::Path;
use tidelog_metadata::Query;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::Reply;
use tidelog_net::client::{Level, NodeId, PartitionId};
use tidelog_net::{Client, ClientOptions, ClientRequest};

/// Appends unique records with a time-out of one second. Returns the outcome and error of each.
pub(crate) fn append(
    cluster: &Cluster,
    name: &str,
    records: usize,
    bytes: usize,
) -> Vec<(ReportedRecord, String)> {
    let lines: Vec<String> = (0..records).map(|n| format!("{name}:{n}:{}", "z".repeat(bytes))).collect();
    let said = cluster.append(&lines.join("\n"), &["--in-flight", "4", "--timeout", "1s"]);
    let told = |(line, payload): (&serde_json::Value, String)| {
        (ReportedRecord::of(payload, line), line["error"].as_str().unwrap_or_default().to_owned())
    };
    said.json().iter().zip(lines).map(told).collect()
}

/// Appends one record, with enough time for the cluster to get a leader or space.
pub(crate) fn one_more(cluster: &Cluster, payload: &str) -> ReportedRecord {
    one_more_by(&cluster.contact(), payload)
}

fn one_more_by(contact: &str, payload: &str) -> ReportedRecord {
    let args = ["append", "--cluster", contact, "--output", "json", "--timeout", "40s"];
    let said = tidelog_with(&args, payload.as_bytes().to_vec());
    assert_eq!(said.code, 0, "writing goes on by itself: {said:?}");
    ReportedRecord::of(payload, &said.json()[0])
}

/// Writes a file that takes all free space.
pub(crate) fn fill(path: &Path) {
    use std::io::Write;
    let mut file = std::fs::File::create(path).expect("a file");
    for piece in [1 << 20, 64 << 10, 4 << 10] {
        let bytes = vec![1; piece];
        while file.write_all(&bytes).is_ok() {}
    }
    drop(file.sync_all());
}

/// Bytes of the segments and spares of a node.
pub(crate) fn log_bytes(cluster: &Cluster, node: u64) -> u64 {
    let files = std::fs::read_dir(cluster.place(node).data.join("shard-0000")).expect("a directory");
    // A file may be renamed meanwhile.
    files
        .filter_map(|file| file.ok()?.metadata().ok())
        .filter(|file| file.is_file())
        .map(|file| file.len())
        .sum()
}

/// Appends until an append is refused for a full disk. The prepared segments fill up first.
pub(crate) fn until_refused(cluster: &Cluster, name: &str, told: &mut Vec<ReportedRecord>) {
    let refused = (0..200).find_map(|piece| {
        let outcomes = append(cluster, &format!("{name}:{piece}"), 4, 500_000);
        told.extend(outcomes.iter().map(|(told, _)| told.clone()));
        // A slow host may let the time pass before the node is even asked.
        outcomes.into_iter().find(|(told, why)| told.outcome == "refused" && why.contains("busy"))
    });
    let (_, why) = refused.expect("the disk gets full");
    assert!(why.contains("busy: the disk is full"), "{why}");
}

/// Appends `lines` to a full disk, and returns why the first one was refused.
///
/// The client repeats a busy append until its time is up. If an attempt is on its way just then, the outcome is
/// *unknown*, which says nothing about the node. The command is then given again.
pub(crate) fn refusal(cluster: &Cluster, lines: &str) -> String {
    wait_for("a definite answer to an append", || {
        let said = cluster.append(lines, &["--timeout", "1s"]);
        let first = said.json().remove(0);
        assert!(said.code == 1 && first["outcome"] != "acked", "{said:?}");
        let why = first["error"].as_str().expect("a reason");
        (first["outcome"] == "refused" && why.contains("busy")).then(|| why.to_owned())
    })
}

/// A disk of 256 MiB is filled and freed under load, ten times. Each time appends are refused with the reason, a vote
/// is still possible, and writing resumes by itself.
///
/// Each round fills the segments that were prepared before the filler came, and they stay: 80 MiB after the first
/// round, and 16 more after each. Ten rounds and one restart would make 240, which is the whole disk. So half-way the
/// log gets a retention for a while, as an operator would do, until its WAL is small again. The removed records
/// have been read back before.
#[test]
fn a_disk_filled_and_freed_ten_times() {
    let rig = Rig::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let extra = "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\ncheckpoint_every = \"4MiB\"\n";
    let mut cluster = with_data_on(&rig, &Shape { nodes: 1, extra, ..Shape::default() });
    cluster.start_until_led();
    let filler = rig.at.join("filler");
    let mut told: Vec<ReportedRecord> = Vec::new();
    let mut sizes = Vec::new();
    let mut start = 0;
    for round in 0..10 {
        fill(&filler);
        until_refused(&cluster, &format!("{round}"), &mut told);
        if round == 4 {
            // Restart on the full disk. The election needs a hard state and an entry to be written.
            cluster.kill_and_start(1);
            cluster.wait_leader(0);
        }
        std::fs::remove_file(&filler).expect("it is removed");
        told.push(one_more(&cluster, &format!("round {round} is over")));
        sizes.push(log_bytes(&cluster, 1) >> 20);
        if round == 4 {
            judge_all(&cluster, &told);
            cluster.done(&["log", "alter", "default", "--retention-bytes", "16MiB"]);
            let mut piece = 0;
            wait_for("the log to be small", || {
                piece += 1;
                told.extend(
                    append(&cluster, &format!("small {piece}"), 4, 250_000).into_iter().map(|(told, _)| told),
                );
                (log_bytes(&cluster, 1) <= 96 << 20).then_some(())
            });
            sizes.push(log_bytes(&cluster, 1) >> 20);
            cluster.done(&["log", "alter", "default", "--retention-bytes", "none"]);
            start = log_start(&cluster);
            let last = told.iter().filter_map(|one| one.offset).max();
            assert!(start > 0 && Some(start) <= last, "its beginning was let go, and not all of it");
        }
    }
    eprintln!("the log, in MiB, round by round: {sizes:?}");
    judge_from(&cluster, start, &told);
    cluster.stop();
    cluster.verify(1).succeeded();
    cluster.start_until_led();
    judge_from(&cluster, start, &told);
    cluster.stop();
}

/// Where the log of node 1 begins.
fn log_start(cluster: &Cluster) -> u64 {
    cluster.partition(1, 0).expect("it answers")["start"].as_u64().expect("an offset")
}

/// Checks node 1's log from its start on. Earlier records were removed on purpose.
fn judge_from(cluster: &Cluster, start: u64, told: &[ReportedRecord]) {
    assert_eq!(log_start(cluster), start, "nothing was let go since");
    let log = read_local_from(cluster, 1, Some(start));
    let told: Vec<ReportedRecord> =
        told.iter().filter(|one| one.offset.is_none_or(|offset| offset >= start)).cloned().collect();
    judge(&log, &told);
}

/// Nodes with full disks vote: with one, and then two of three disks full the leader is killed, and another
/// one emerges. Appends go on as soon as a quorum has space, by themselves.
#[test]
fn nodes_with_full_disks_vote() {
    let disks = [(); 3].map(|()| Disk::new(170 << 20).expect(NEEDS_ROOT));
    let mut cluster = Cluster::prepare(&Shape::default());
    let filler = |node: u64| disks[usize::try_from(node).expect("small") - 1].at.join("filler");
    for (node, disk) in (1..).zip(&disks) {
        cluster.move_data(node, disk.at.join("data"));
    }
    cluster.start_all();
    let leader = cluster.wait_leader(0);
    let mut others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    let (full, free) = (others.remove(0), others.remove(0));
    let mut told = vec![one_more(&cluster, "first")];

    // A follower's disk gets full; the other two go on.
    fill(&filler(full));
    fill_log(&mut cluster, full, "one is full", &mut told);
    told.push(one_more(&cluster, "one of three is full"));
    // The full node still answers queries of the consistent core, because they write nothing.
    let client = Client::connect(ClientOptions::new(vec![cluster.address(full)])).expect("a client");
    let question = ClientRequest::query(PartitionId::CORE, Query::Leases(0).encode(), Level::Local);
    let answer = client.request(question.at(Target::Node(NodeId(full)))).wait();
    assert!(matches!(answer, Ok(Reply::Answer { .. })), "{answer:?}");
    // A client that knows only the full node is redirected.
    told.push(one_more_by(&cluster.address(full).to_string(), "asked of the full one"));

    // The leader is killed. The full node votes for the node that has every entry.
    cluster.make_leader(leader, 0);
    let before = generation(&cluster, free);
    cluster.take(leader).kill();
    assert_eq!(cluster.wait_leader_among(0, &[full, free]), free, "the full one lacks entries");
    assert!(generation(&cluster, full) > before, "it has promised a new generation");
    cluster.start_node(leader);
    told.push(one_more(&cluster, "a quorum has space again"));

    // Two nodes are full, and the second of them has every entry.
    let second = leader;
    fill(&filler(second));
    cluster.wait_high_water(second, 0, last_acked(&told));
    fill_log(&mut cluster, second, "two are full", &mut told);
    let acked = last_acked(&told);
    let before = generation(&cluster, second);
    cluster.take(free).kill();
    let last = |cluster: &Cluster, node| cluster.partition(node, 0)?["last"].as_u64();
    assert!(last(&cluster, second) >= Some(acked), "what was acknowledged with its help it has");
    wait_for("one of two full nodes to lead", || {
        let leads = cluster.partition(second, 0)?;
        let follows = cluster.partition(full, 0)?;
        let same =
            leads["generation"] == follows["generation"] && leads["generation"].as_u64() > Some(before);
        (leads["role"] == "leader" && same && follows["leader"] == second).then_some(())
    });
    let outcomes = append(&cluster, "nowhere", 1, 10);
    assert_ne!(outcomes[0].0.outcome, "acked", "no quorum has space: {outcomes:?}");
    told.extend(outcomes.into_iter().map(|(told, _)| told));

    // Both get space and resume by themselves. The third node rejoins.
    for node in [full, second] {
        std::fs::remove_file(filler(node)).expect("it is removed");
    }
    told.push(one_more(&cluster, "both have space"));
    cluster.start_node(free);
    judge_all(&cluster, &told);
    cluster.stop();
    cluster.assert_all_sound();
}

/// Regression: a full node dropped all repairs, so its core never came to a deletion that would have freed the disk.
#[test]
fn a_full_node_repairs_its_consistent_core() {
    const VALUE: &str = "the entry that is damaged";
    let (disk, mut cluster) = (Disk::new(170 << 20).expect(NEEDS_ROOT), Cluster::prepare(&Shape::default()));
    cluster.move_data(3, disk.at.join("data"));
    cluster.start_until_led();
    let client = Client::connect(ClientOptions::new(vec![cluster.address(3)])).expect("a client");
    let is_current = || {
        let question =
            ClientRequest::query(PartitionId::CORE, Query::Leases(0).encode(), Level::Linearizable);
        client.request(question.at(Target::Node(NodeId(3)))).wait().ok()
    };
    cluster.done(&["core", "put", "key", VALUE]);
    wait_for("the entry to reach node 3", is_current);
    fill(&disk.at.join("filler"));
    fill_log(&mut cluster, 3, "full", &mut Vec::new());
    cluster.kill_all();
    let files = std::fs::read_dir(disk.at.join("data/shard-0000"))
        .expect("the WAL")
        .map(|file| file.expect("a file").path());
    let damage = |file: &std::path::PathBuf| {
        let at =
            std::fs::read(file).ok()?.windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes())?;
        crate::aim::try_flip(file, at as u64, 0)
    };
    assert!(files.filter_map(|file| damage(&file)).count() > 0, "the entry is on the disk");

    // The peers come only when the disk counts as full again.
    cluster.begin(3);
    let waits_for_space = |status: serde_json::Value| {
        status["waits"].as_array()?.iter().any(|wait| wait["kind"] == "space").then_some(())
    };
    wait_for("the node to lack space", || waits_for_space(cluster.status(3)?));
    (1..=2).for_each(|node| cluster.begin(node));
    // The node may stay behind in the core, because a full disk takes none of its ordinary entries.
    wait_for("the repair of the core", || {
        cluster.node(3).log().contains("the log is whole again partition=core").then_some(())
    });
    cluster.stop();
}

#[test]
fn init_refuses_a_disk_that_is_smaller_than_the_segments() {
    let (disk, mut cluster) = (Disk::tmpfs(32 << 20).expect(NEEDS_ROOT), Cluster::prepare(&Shape::default()));
    cluster.move_data(1, disk.at.join("data"));
    crate::command::tidelog(&["init", "--config", cluster.place(1).config_name()]).refused(1, &["too small"]);
    assert!(!disk.at.join("data").exists());
}

fn generation(cluster: &Cluster, node: u64) -> u64 {
    let generation = || cluster.partition(node, 0)?["generation"].as_u64();
    wait_for("a node's generation", generation)
}

/// Appends until a node has used up what it had prepared, and says so.
fn fill_log(cluster: &mut Cluster, node: u64, name: &str, told: &mut Vec<ReportedRecord>) {
    const SAYS: &str = "no disk space for another segment";
    let times = |cluster: &mut Cluster| cluster.node(node).log().matches(SAYS).count();
    let before = times(cluster);
    let mut piece = 0;
    wait_for("a node to be full", || {
        piece += 1;
        told.extend(
            append(cluster, &format!("{name} {piece}"), 4, 500_000).into_iter().map(|(told, _)| told),
        );
        (times(cluster) > before).then_some(())
    });
}
