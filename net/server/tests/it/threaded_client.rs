//! Tests of the threaded client against a real node, over both I/O backends (io_uring and blocking system calls).
//!
//! A background thread normally runs the client's event loop. With the blocking backend, a caller that finds the client
//! idle *drives* the loop itself while it waits for its response, which saves two thread wake-ups.

use crate::nodes::{LONG_TIMEOUT, Nodes, PARTITION};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::time::Duration;
use tidelog::config::{self, Config};
use tidelog_io::BackEnd;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{Client, Error};
use tidelog_protocol::{ConsistencyLevel, Read, Reply, Request, Until, WaitPolicy};
use tidelog_types::{NodeId, Offset};

/// Starts a single node with the default limits.
fn start(back_end: BackEnd) -> Nodes {
    Nodes::start_with(&[1], move |config| {
        config.io.backend =
            if back_end == BackEnd::Uring { config::BackEnd::Uring } else { config::BackEnd::Blocking };
        let defaults = Config::single(&config.node.data_dir);
        config.replication.uncommitted_entries = defaults.replication.uncommitted_entries;
        config.limits = defaults.limits;
    })
}

/// Closes the node, and returns the number of its records.
fn stop_and_count_records(server: Nodes) -> u64 {
    let end = server.partition(1).describe().wait().unwrap().bounds.end;
    server.close();
    end.0
}

fn for_each_backend(check: fn(BackEnd, Nodes)) {
    for back_end in [BackEnd::Blocking, BackEnd::Uring] {
        check(back_end, start(back_end));
    }
}

#[test]
fn sequential_appends_get_consecutive_offsets() {
    for_each_backend(|back_end, server| {
        let client = Client::connect_over(back_end, server.client_options()).unwrap();
        for n in 1..=200 {
            let appended =
                client.partition_by_id(PARTITION).append(Bytes::from(vec![n as u8; n * 97])).wait().unwrap();
            assert_eq!(appended.offsets.end, Offset(n as u64));
        }
        assert_eq!(
            client.status(Target::Address(server.addresses(1)[0].clone())).wait().unwrap().node,
            NodeId(1)
        );
        assert_eq!(client.status(Target::Node(NodeId(1))).wait().unwrap().node, NodeId(1));
        let large = client.partition_by_id(PARTITION).append(Bytes::from(vec![1; 2 << 20])).wait().unwrap();
        assert_eq!(large.offsets.end, Offset(201));
        drop(client);
        assert_eq!(stop_and_count_records(server), 201);
    });
}

#[test]
fn bulk_appends_succeed_over_several_connections() {
    for_each_backend(|back_end, server| {
        let options = server.client_options().connections_per_node(4).in_flight_max(2000);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut queue = client.raw_queue();
        let mut next_tag = 0;
        let mut completed_count = 0;
        let mut seen_offsets = BTreeSet::new();
        let mut results = Vec::new();
        while completed_count < 50_000u64 {
            while next_tag < 50_000 {
                let request =
                    ClientRequest::append(PARTITION, Bytes::from(vec![7; 100])).on_lane(next_tag as u32);
                if queue.request(next_tag, request).is_err() {
                    break;
                }
                next_tag += 1;
            }
            queue.wait(None, &mut results);
            for result in results.drain(..) {
                let Ok(Reply::Appended { offsets, .. }) = result.outcome else { panic!("{result:?}") };
                assert!(result.at.0 > 0, "a result must carry the time at which it was received");
                assert!(seen_offsets.insert(offsets.start), "two appends got the same offset");
                completed_count += 1;
            }
        }
        assert_eq!(queue.in_flight(), 0);
        drop(queue);
        drop(client);
        assert_eq!(stop_and_count_records(server), 50_000);
    });
}

#[test]
fn appends_succeed_with_one_in_flight_per_connection() {
    for_each_backend(|back_end, server| {
        let options = server.client_options().connections_per_node(100);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut queue = client.raw_queue();
        let append_on_lane =
            |lane: u64| ClientRequest::append(PARTITION, Bytes::from(vec![3; 1024])).on_lane(lane as u32);
        for lane in 0..100 {
            queue.request(lane, append_on_lane(lane)).unwrap();
        }
        let mut completed_count = 0;
        let mut results = Vec::new();
        while completed_count < 10_000 {
            queue.wait(None, &mut results);
            for result in results.drain(..) {
                assert!(result.outcome.is_ok(), "{result:?}");
                completed_count += 1;
                if completed_count + (queue.in_flight() as u64) < 10_000 {
                    queue.request(result.tag, append_on_lane(result.tag)).unwrap();
                }
            }
        }
        drop(queue);
        drop(client);
        assert!(stop_and_count_records(server) >= 10_000);
    });
}

/// A payload that reports which thread drops it. The client drops a payload when the response arrives, so that is the
/// thread that ran the event loop.
struct DropReporter(std::sync::mpsc::Sender<std::thread::ThreadId>);

impl AsRef<[u8]> for DropReporter {
    fn as_ref(&self) -> &[u8] {
        b"traced"
    }
}

impl Drop for DropReporter {
    fn drop(&mut self) {
        _ = self.0.send(std::thread::current().id());
    }
}

/// Returns a client whose last request was driven by the calling thread. It appends until that happens.
fn caller_driven_client(server: &Nodes) -> Client {
    // With this timeout, a request that no thread serves hangs the test instead of being rescued by a timer.
    let day = Duration::from_secs(24 * 3600);
    let client = Client::connect(server.client_options().timeout(day)).unwrap();
    let (drop_sender, drop_receiver) = std::sync::mpsc::channel();
    let has_driven = (0..10_000).any(|_| {
        client
            .partition_by_id(PARTITION)
            .append(Bytes::from_owner(DropReporter(drop_sender.clone())))
            .wait()
            .unwrap();
        drop_receiver.recv() == Ok(std::thread::current().id())
    });
    assert!(has_driven, "the calling thread never ran the event loop");
    client
}

#[test]
fn background_thread_serves_request_that_driving_caller_leaves() {
    let server = start(BackEnd::Blocking);
    for _ in 0..20 {
        let client = caller_driven_client(&server);
        let (drop_sender, drop_receiver) = std::sync::mpsc::channel();
        let append = client.partition_by_id(PARTITION).append(Bytes::from_owner(DropReporter(drop_sender)));
        // The caller is not waiting for the append, so only the background thread can receive the response.
        drop_receiver.recv_timeout(LONG_TIMEOUT).unwrap();
        append.wait().unwrap();
        let last_append = client.partition_by_id(PARTITION).append("last");
        client.close().wait();
        last_append.wait_timeout(Duration::ZERO).unwrap();
    }
    server.close();
}

#[test]
fn driving_caller_honours_timeouts_and_is_woken_by_others() {
    let server = start(BackEnd::Blocking);
    let unresponsive_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let read = ClientRequest::read(PARTITION, .., ConsistencyLevel::Local)
        .at(Target::Address(unresponsive_listener.local_addr().unwrap().into()));
    let short_timeout = Duration::from_millis(5);
    for _ in 0..10 {
        let [first_client, second_client, third_client] = [(); 3].map(|()| caller_driven_client(&server));
        // First the request's own timeout ends the wait, and then the timeout of the wait itself.
        let result = first_client.request(read.clone().within(short_timeout)).wait();
        assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
        assert!(second_client.request(read.clone()).wait_timeout(short_timeout).is_err());
        // This thread drives the event loop of one client while it waits for a result from another.
        let other_client_read = second_client.request(read.clone().within(short_timeout));
        let _unanswered = third_client.request(read.clone());
        assert!(matches!(other_client_read.wait(), Err(Error::Unavailable { .. })));
    }
    server.close();
}

#[test]
fn callers_competing_for_event_loop_lose_no_request() {
    let server = start(BackEnd::Blocking);
    let client = server.client();
    let append = || drop(client.partition_by_id(PARTITION).append("x").wait().unwrap());
    for _ in 0..200 {
        std::thread::scope(|scope| {
            // The second thread appends, and then uses the client in another way, while this thread appends nine times.
            scope.spawn(|| (append(), assert_eq!(client.nodes().len(), 1)));
            (0..9).for_each(|_| append());
        });
    }
    assert_eq!(stop_and_count_records(server), 2000);
}

/// Regression test: an application that had dropped its tail blocked on dropping the client, until the tail's last
/// request timed out.
#[test]
fn dropped_client_finishes_appends_but_abandons_waiting_reads() {
    let nodes = Nodes::start(1);
    let client = nodes.client();
    let mut read = ClientRequest::read(PARTITION, Offset(1000).., ConsistencyLevel::Local)
        .within(Duration::from_secs(60));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else {
        panic!("expected a read request")
    };
    *wait_policy = WaitPolicy { time: Duration::from_secs(30), until: Until::FirstRecord };
    let tail_read = client.request(read);
    let append = client.partition_by_id(PARTITION).append("last");
    drop(client);
    append.wait().unwrap();
    let tail_read = tail_read.wait();
    assert!(
        matches!(&tail_read, Err(Error::Unknown { reason }) if reason.contains("thread has stopped")),
        "{tail_read:?}"
    );
    nodes.close();
}

/// A waker that unparks a thread, for a minimal executor.
struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[test]
fn response_futures_work_on_any_executor() {
    let server = start(BackEnd::Blocking);
    let client = server.client();
    let mut future = std::pin::pin!(client.partition_by_id(PARTITION).append(Bytes::from_static(b"x")));
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let appended = loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => break result.unwrap(),
            Poll::Pending => std::thread::park(),
        }
    };
    assert_eq!(appended.offsets.end, Offset(1));
    server.close();
}

#[test]
fn stopped_server_yields_unknown_or_unavailable() {
    let server = start(BackEnd::Blocking);
    let options = server.client_options().timeout(Duration::from_millis(500));
    let client = Client::connect(options).unwrap();
    client.request(ClientRequest::append(PARTITION, "x").within(Duration::from_secs(60))).wait().unwrap();
    server.close();
    // The first append may be sent before the client notices that the connection is closed. The second is never sent.
    let error = client.partition_by_id(PARTITION).append(Bytes::from_static(b"x")).wait().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. } | Error::Unknown { .. }), "{error}");
    let error = client.partition_by_id(PARTITION).append(Bytes::from_static(b"x")).wait().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[test]
fn start_reports_address_in_use() {
    let server = start(BackEnd::Blocking);
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    config.cluster.nodes[0].addresses = server.addresses(1).to_vec();
    let error = tidelog::open(config).wait().unwrap_err().to_string();
    assert!(error.contains(&server.addresses(1)[0].to_string()) && error.contains("in use"), "{error}");
    server.close();
}
