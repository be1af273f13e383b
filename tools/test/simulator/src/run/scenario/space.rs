//! Disk space comes back: after a deletion on full disks, while a node is offline, and beside a bad file.

use super::*;
use tidelog::status::SymptomKind;
use tidelog_net::client::LogOptions;
use tidelog_net::client::writes::AppendOptions;
use tidelog_sim::FileAccess;

fn is_full(s: &Scenario, node: u64) -> bool {
    let run = s.run.borrow();
    run.cluster.nodes[&node].process.as_ref().unwrap().shard().wal().is_some_and(|wal| wal.is_full())
}

/// Gives a node's disk room for so many more segments.
fn limit_disk(s: &Scenario, node: u64, segments: u64) {
    let room = segments * s.run.borrow().profile.segment_bytes();
    s.world.set_capacity(node, Some(s.world.disk_used(node) + room));
}

/// Regression: nine tenths of each segment stayed live, which no pass found worth its cost.
#[test]
fn deleting_one_of_ten_logs_frees_a_full_disk() {
    let shape = |profile: &mut Profile| {
        single_node(profile);
        profile.log_bytes_target = 1 << 30;
    };
    scenario_with(shape, |s| {
        let (operator, writer, text) = (s.client(), s.client(), "x".repeat(25_000));
        let cluster = operator.handle.cluster();
        let create = |n| s.wait(cluster.create_log(&format!("log{n}"), LogOptions::until_trimmed())).unwrap();
        let logs = Vec::from_iter((0..10).map(create));
        limit_disk(s, 1, 32);
        // Passes first reclaim the padding of the batches.
        for _ in 0..100 {
            while !is_full(s, 1) {
                let append = |log: &tidelog_net::client::Log| {
                    writer.append_with(log.partition(0).id(), AppendOptions::new(), &text)
                };
                let _sent = Vec::from_iter(logs.iter().map(append));
                s.pass(ms(50));
            }
            if !s.advance(secs(3), || !is_full(s, 1)) {
                break;
            }
        }
        s.kill(writer.id());
        assert!(is_full(s, 1));
        s.run.borrow_mut().checkers.catalog.note_deletion_request(logs[0].id(), false);
        s.wait(cluster.delete_log(logs[0].name())).unwrap();
        s.until(secs(10), "space is back", || !is_full(s, 1));
        // The log had three segments, and at least half of them come back.
        s.pass(secs(3));
        (0..80).for_each(|_| _ = s.wait(operator.append_with(P0, AppendOptions::new(), &text)).unwrap());
    });
}

/// Regression: the leader kept trimmed entries for the offline node until its disk had been full for ten seconds.
#[test]
fn an_offline_node_does_not_fill_small_disks() {
    scenario_with(
        |profile| profile.retain(256 << 10),
        |s| {
            let (client, text, offline) = (s.client(), "x".repeat(50_000), s.others(s.leader(P0))[0]);
            s.wait(client.append(P0)).unwrap();
            s.converge();
            s.kill(offline);
            let online = s.others(offline);
            online.iter().for_each(|node| limit_disk(s, *node, 12));
            s.pass(secs(5));
            for _ in 0..500 {
                s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap();
                s.throughout(ms(30), "no disk is full", || !online.iter().any(|node| is_full(s, *node)));
            }
            s.start(offline);
            s.converge();
        },
    );
}

#[test]
fn a_file_that_cannot_be_deleted_is_named_until_it_is_fixed() {
    let shape = |profile: &mut Profile| {
        single_node(profile);
        profile.retain(256 << 10);
    };
    scenario_with(shape, |s| {
        let (client, text) = (s.client(), "x".repeat(50_000));
        // The segment that is written next. The first one stays, because it has the entries of the core.
        let segments =
            s.world.files(1).into_iter().filter(|(path, _)| crate::platter::segment_base(path).is_some());
        let (file, _) = segments.max().unwrap();
        assert!(s.world.set_access(1, &file, FileAccess::Immutable));
        let symptom = || s.status(1).symptoms.into_iter().find(|it| it.kind == SymptomKind::FileInaccessible);
        (0..150).for_each(|_| _ = s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap());
        s.pass(secs(12));
        assert!(symptom().is_some_and(|it| it.text.contains(&file)), "{:?}", s.world.files(1));
        assert!(s.world.set_access(1, &file, FileAccess::Full));
        s.pass(secs(12));
        assert_eq!(symptom(), None);
        assert!(s.world.files(1).iter().all(|(path, _)| *path != file));
    });
}
