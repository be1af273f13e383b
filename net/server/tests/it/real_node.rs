//! A client over blocking calls, and a node of one over the back-end of its
//! configuration: append, retry, read.

use std::io::Cursor;
use std::path::Path;
use std::time::Duration;
use tidelog::Engine;
use tidelog::config::Config;
use tidelog::embedded::MachineFactory;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, ClientOptions, Error, Level, Outcome, RequestError};
use tidelog_protocol::{Read, Request, Until, WaitPolicy};
use tidelog_types::{Offset, PartitionId, Sequence, SessionKey, SessionRef};

const P: PartitionId = PartitionId(0);

/// Starts a node with `partitions` partitions, and a client of it.
fn served(data: &Path, partitions: u64, machines: MachineFactory) -> (Engine, Client) {
    let mut config = Config::single(data);
    config.apply_profile("tiny").unwrap();
    config.cluster.partitions = partitions;
    let node = tidelog_net::open_with(config, machines).unwrap();
    let address = node.ready().address.expect("a node of a cluster listens");
    (node, Client::connect(ClientOptions::new(vec![address]).cluster("dev")).unwrap())
}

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
    let data = tempfile::tempdir().unwrap();
    let machines = |name: &tidelog::embedded::PartitionName| {
        (name.id == P).then(|| Box::new(Previous(Vec::new())) as Box<dyn StateMachine>)
    };
    let (node, client) = served(data.path(), 2, Box::new(machines));
    let result = |payload: &'static [u8]| client.partition_by_id(P).append(payload).wait().unwrap().result;
    assert_eq!(result(b"first").as_deref(), Ok(&b""[..]), "an empty result is not none");
    assert_eq!(result(b"second").as_deref(), Ok(&b"first"[..]));
    let session = client.partition_by_id(P).open_session(SessionKey(7)).wait().unwrap();
    let once = SessionRef { session, sequence: Sequence(1) };
    let third = client.partition_by_id(P).append_once(once, "third").wait().unwrap();
    let again = client.partition_by_id(P).append_once(once, "third").wait().unwrap();
    assert_eq!(third.result.as_deref(), Ok(&b"second"[..]));
    assert_eq!(
        (again.position, again.result),
        (third.position, third.result),
        "the retry came after the entry was applied"
    );
    let plain = client.partition_by_id(PartitionId(1)).append("a").wait().unwrap();
    assert_eq!(plain.result, Err(tidelog::NoResult::NoStateMachine));
    drop(client);
    node.close().unwrap();
}

/// Regression: a program that had dropped its tail blocked until the tail's last request timed out.
#[test]
fn a_client_that_is_dropped_finishes_appends_and_waits_for_no_news() {
    let data = tempfile::tempdir().unwrap();
    let (node, client) = served(data.path(), 1, Box::new(|_| None));
    let mut read = ClientRequest::read(P, Offset(1000).., Level::Local).within(Duration::from_secs(60));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else { panic!("a read") };
    *wait_policy = WaitPolicy { time: Duration::from_secs(30), until: Until::FirstRecord };
    let (news, append) = (client.request(read), client.partition_by_id(P).append("last"));
    drop(client);
    append.wait().unwrap();
    let news = news.wait();
    assert!(matches!(&news, Err(Error::Unknown { why }) if why.contains("thread has ended")), "{news:?}");
    node.close().unwrap();
}

#[test]
fn a_client_appends_and_reads_through_a_node() {
    let data = tempfile::tempdir().unwrap();
    let (node, client) = served(data.path(), 1, Box::new(|_| None));

    let first = client.partition_by_id(P).append("first").wait().unwrap();
    let session = client.partition_by_id(P).open_session(SessionKey(7)).wait().unwrap();
    let once = SessionRef { session, sequence: Sequence(1) };
    let second = client.partition_by_id(P).append_once(once, "second").wait().unwrap();
    let again = client.partition_by_id(P).append_once(once, "second").wait().unwrap();
    assert_eq!(again, second, "a retry finds the record that is there");

    for level in [Level::Linearizable, Level::Local] {
        let read = client.partition_by_id(P).read_page(.., level).wait().unwrap();
        let found: Vec<_> = read.records.iter().map(|r| (r.index, &r.payload[..])).collect();
        assert_eq!(found, [(first.index, &b"first"[..]), (second.index, b"second")]);
    }

    let other = client.partition_by_id(P).append_once(once, "another").wait().unwrap_err();
    assert_eq!(other, Error::Refused(RequestError::SequenceReused { offset: second.offsets.start }));
    assert_eq!(other.outcome(), Outcome::NotDone);
    drop(client);
    node.close().unwrap();
}
