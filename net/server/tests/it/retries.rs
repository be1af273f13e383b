//! A retry in a session gets the position and the result of its first attempt, through a client.

use crate::nodes::P;
use std::io::Cursor;
use tidelog::embedded::no_machines;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog_client::{Error, Level, Outcome, RequestError};
use tidelog_testing::TestCluster;
use tidelog_types::{PartitionId, Sequence, SessionKey, SessionRef};

/// A state machine that returns the previous payload.
struct Previous(Vec<u8>);

impl StateMachine for Previous {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for entry in batch {
            results.set(entry, std::mem::replace(&mut self.0, entry.records().flatten().copied().collect()));
        }
        Ok(())
    }
    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        Ok(Box::new(Cursor::new(self.0.clone())))
    }
    fn install(&mut self, _: Applied, snapshot: &mut dyn std::io::Read) -> state_machine::Result<()> {
        self.0.clear();
        Ok(snapshot.read_to_end(&mut self.0).map(drop)?)
    }
}

#[test]
fn a_client_gets_the_results_of_a_state_machine() {
    let machines = |_| tidelog::machines(|name| (name.id == P).then(|| Previous(Vec::new())));
    let mut cluster = TestCluster::with(1, 1, &[("cluster.partitions", "2")], machines);
    let log = cluster.client().partition_by_id(P);
    let mut result = |payload: &'static [u8]| cluster.run(log.append(payload)).unwrap().result;
    assert_eq!(result(b"first").as_deref(), Ok(&b""[..]), "an empty result is not none");
    assert_eq!(result(b"second").as_deref(), Ok(&b"first"[..]));
    let session = cluster.run(log.open_session(SessionKey(7))).unwrap();
    let once = SessionRef { session, sequence: Sequence(1) };
    let third = cluster.run(log.append_once(once, "third")).unwrap();
    let again = cluster.run(log.append_once(once, "third")).unwrap();
    assert_eq!(third.result.as_deref(), Ok(&b"second"[..]));
    assert_eq!(
        (again.position, again.result),
        (third.position, third.result),
        "the retry came after the entry was applied"
    );
    let plain = cluster.run(cluster.client().partition_by_id(PartitionId(1)).append("a")).unwrap();
    assert_eq!(plain.result, Err(tidelog::NoResult::NoStateMachine));
}

#[test]
fn a_client_appends_and_reads_through_a_node() {
    let mut cluster = TestCluster::new(1, |_| no_machines());
    let log = cluster.client().partition_by_id(P);
    let first = cluster.run(log.append("first")).unwrap();
    let session = cluster.run(log.open_session(SessionKey(7))).unwrap();
    let once = SessionRef { session, sequence: Sequence(1) };
    let second = cluster.run(log.append_once(once, "second")).unwrap();
    let again = cluster.run(log.append_once(once, "second")).unwrap();
    assert_eq!(again, second, "a retry finds the record that is there");

    for level in [Level::Linearizable, Level::Local] {
        let read = cluster.run(log.read_page(.., level)).unwrap();
        let found: Vec<_> = read.records.iter().map(|r| (r.index, &r.payload[..])).collect();
        assert_eq!(found, [(first.index, &b"first"[..]), (second.index, b"second")]);
    }

    let other = cluster.run(log.append_once(once, "another")).unwrap_err();
    assert_eq!(other, Error::Refused(RequestError::SequenceReused { offset: second.offsets.start }));
    assert_eq!(other.outcome(), Outcome::NotDone);
}
