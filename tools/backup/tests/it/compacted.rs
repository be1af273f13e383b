//! Tests of the backup and the restore of compacted logs.

use crate::harness::{
    Destination, append_batches, create_log, log_content, no_state_machines, open_log, single_log,
    start_cluster,
};
use futures_util::TryStreamExt;
use tidelog_backup::RestoreOptions;
use tidelog_client::wire::ClientRequest;
use tidelog_client::{LogOptions, Offset, Partition};
use tidelog_protocol::carried::{SetBuilder, StoredRecord};
use tidelog_protocol::{Operation, Request, Write};
use tidelog_testing::TestCluster;
use tidelog_types::{Compaction, Index, Offsets};

/// Runs a cycle over the whole log, which keeps every third record in an entry of its own. Returns the last entry of
/// the new set, which the next cycle `replaces`.
fn compact(cluster: &mut TestCluster, log: &Partition, replaces: Index) -> Index {
    let client = cluster.client();
    let description = cluster.run(log.describe()).unwrap();
    let start = description.bounds.start;
    let end = description.bounds.end;
    let mut builder =
        SetBuilder::new(end.0, Offsets { start, end }, description.bounds.recovery_epoch, |_, _| None);
    let records = cluster.run(log.read(..).try_collect::<Vec<_>>()).unwrap();
    for record in records.iter().filter(|record| record.offset.0 % 3 == 2) {
        builder.push(&StoredRecord::native(record.offset, record.timestamp, &record.payload)).unwrap();
        builder.finish(record.offset.next(), record.timestamp).unwrap();
    }
    let settings_version = description.settings_version;
    let compaction =
        Compaction { cycle: end.0, end: end.into(), replaces, settings_version, ..Compaction::default() };
    let import = |entries| Request::Write(Write::Import { partition: log.id(), entries });
    let imports = builder.take_entries().into_iter().map(import);
    for request in imports.chain([Request::operate(log.id(), Operation::Compact(compaction))]) {
        cluster.run(client.request(ClientRequest::new(request))).unwrap();
    }
    cluster.run(log.read(..).try_collect::<Vec<_>>()).unwrap().last().unwrap().index
}

#[test]
fn point_in_time_restore_undoes_a_trim_within_the_set() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "table", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 4, 10);
    compact(&mut source, &log, Index::ZERO);
    destination.back_up(&mut source);
    append_batches(&mut source, &log, 1, 10);
    let expected = log_content(&mut source, &log);
    source.run(log.trim(Offset(7))).unwrap();
    append_batches(&mut source, &log, 1, 10);
    destination.back_up(&mut source);
    let until = expected.last().map(|record| record.timestamp);
    destination.restore(&mut source, RestoreOptions { until, ..single_log("table", "earlier") }).unwrap();
    let restored = open_log(&mut source, "earlier");
    assert_eq!(log_content(&mut source, &restored), expected);
}

#[test]
fn restore_resumes_the_uploads_that_it_has_paused_for_a_set() {
    let mut cluster = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut cluster, "table", LogOptions::until_trimmed().local_retention_bytes(0));
    append_batches(&mut cluster, &log, 4, 10);
    compact(&mut cluster, &log, Index::ZERO);
    destination.back_up(&mut cluster);
    destination.restore(&mut cluster, single_log("table", "copy")).unwrap();
    let logs = cluster.run(cluster.client().cluster().list_logs()).unwrap();
    let restored = logs.iter().find(|log| log.name == "copy").unwrap();
    assert_eq!(restored.local_retention().unwrap().bytes, Some(0));
}

#[test]
fn restore_recovers_the_set_and_the_records_after_it() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let mut target = start_cluster(1, 60, no_state_machines);
    let log = create_log(&mut source, "table", LogOptions::until_trimmed());
    let mut check_backup = |source: &mut TestCluster, name: &str, record_count: usize| {
        destination.back_up(source);
        destination.restore(&mut target, single_log("table", name)).unwrap();
        let restored = open_log(&mut target, name);
        let expected = log_content(source, &log);
        assert_eq!(expected.len(), record_count, "{name}");
        assert_eq!(log_content(&mut target, &restored), expected, "{name}");
        let [actual, expected] = [target.run(restored.describe()), source.run(log.describe())]
            .map(|description| description.map(|it| (it.bounds.start, it.bounds.end)).unwrap());
        assert_eq!(actual, expected, "{name}");
    };

    append_batches(&mut source, &log, 4, 10);
    let set = compact(&mut source, &log, Index::ZERO);
    check_backup(&mut source, "only-set", 4);

    // The set has not changed, so its file is used again.
    append_batches(&mut source, &log, 2, 10);
    source.run(log.trim(Offset(4))).unwrap();
    check_backup(&mut source, "trimmed", 3 + 6);
    assert_eq!(destination.files().iter().filter(|(path, _)| path.contains("carried-")).count(), 1);

    compact(&mut source, &log, set);
    append_batches(&mut source, &log, 1, 10);
    check_backup(&mut source, "second-cycle", 5 + 3);
    destination.prune(&[]).unwrap();
    assert_eq!(destination.faults(), Vec::<String>::new());
}
