//! Tests of idempotent appends through a client, on a single simulated node. An append carries a session and a sequence
//! number, and a retry with the same pair must return the position and the state machine's result of the first attempt.

use crate::nodes::PARTITION;
use std::io::Cursor;
use tidelog::embedded::no_machines;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog_client::{ConsistencyLevel, Error, Outcome, RequestError};
use tidelog_testing::TestCluster;
use tidelog_types::{PartitionId, Sequence, SessionKey, SessionRef};

/// A state machine whose result for each record is the previous record.
struct PreviousPayload(Vec<u8>);

impl StateMachine for PreviousPayload {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
            results.set(offset, std::mem::replace(&mut self.0, record.to_vec()));
        }
        Ok(())
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(Cursor::new(self.0.clone())))
    }
    fn install(&mut self, _: Applied, snapshot: &mut dyn std::io::Read) -> state_machine::Result<()> {
        self.0.clear();
        Ok(snapshot.read_to_end(&mut self.0).map(drop)?)
    }
}

#[test]
fn client_receives_state_machine_results() {
    let state_machines =
        |_| tidelog::machines(|partition| (partition.id == PARTITION).then(|| PreviousPayload(Vec::new())));
    // Only the first of the two partitions has a state machine.
    let seed = 1;
    let node_count = 1;
    let mut cluster = TestCluster::with(seed, node_count, &[("cluster.partitions", "2")], state_machines);
    let log = cluster.client().partition_by_id(PARTITION);
    let mut append_and_get_result =
        |payload: &'static [u8]| cluster.run(log.append(payload)).unwrap().result();
    assert_eq!(
        append_and_get_result(b"first").as_deref(),
        Ok(&b""[..]),
        "an empty result differs from no result"
    );
    assert_eq!(append_and_get_result(b"second").as_deref(), Ok(&b"first"[..]));
    let session = cluster.run(log.open_session(SessionKey(7))).unwrap();
    let session_ref = SessionRef { session, sequence: Sequence(1) };
    let third = cluster.run(log.append_once(session_ref, "third")).unwrap();
    let retry = cluster.run(log.append_once(session_ref, "third")).unwrap();
    assert_eq!(third.result().as_deref(), Ok(&b"second"[..]));
    assert_eq!(
        (retry.position, retry.result()),
        (third.position, third.result()),
        "a retry of an entry that is already applied must return the original result"
    );
    let without_state_machine =
        cluster.run(cluster.client().partition_by_id(PartitionId(1)).append("a")).unwrap();
    assert_eq!(without_state_machine.result(), Err(tidelog_protocol::NoResultReason::NoStateMachine.into()));
}

#[test]
fn client_appends_idempotently_and_reads_back() {
    let mut cluster = TestCluster::new(1, |_| no_machines());
    let log = cluster.client().partition_by_id(PARTITION);
    let first = cluster.run(log.append("first")).unwrap();
    let session = cluster.run(log.open_session(SessionKey(7))).unwrap();
    let session_ref = SessionRef { session, sequence: Sequence(1) };
    let second = cluster.run(log.append_once(session_ref, "second")).unwrap();
    let retry = cluster.run(log.append_once(session_ref, "second")).unwrap();
    assert_eq!(retry, second, "a retry returns the existing record");

    for consistency in [ConsistencyLevel::Linearizable, ConsistencyLevel::Local] {
        let read = cluster.run(log.read_page(.., consistency)).unwrap();
        let records: Vec<_> = read.records.iter().map(|r| (r.index, &r.payload[..])).collect();
        assert_eq!(records, [(first.index, &b"first"[..]), (second.index, b"second")]);
    }

    // The same sequence number with another payload is rejected.
    let error = cluster.run(log.append_once(session_ref, "another")).unwrap_err();
    assert_eq!(error, Error::Rejected(RequestError::SequenceReused { offset: second.offsets.start }));
    assert_eq!(error.outcome(), Outcome::NotDone);
}
