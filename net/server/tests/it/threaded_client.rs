//! Tests of the threaded client against a real node, over both I/O backends.

use crate::nodes::{LONG_TIMEOUT, Nodes, P};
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
fn stop(server: Nodes) -> u64 {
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
                client.partition_by_id(P).append(Bytes::from(vec![n as u8; n * 97])).wait().unwrap();
            assert_eq!(appended.offsets.end, Offset(n as u64));
        }
        assert_eq!(
            client.status(Target::Address(server.addresses(1)[0].clone())).wait().unwrap().node,
            NodeId(1)
        );
        assert_eq!(client.status(Target::Node(NodeId(1))).wait().unwrap().node, NodeId(1));
        let large = client.partition_by_id(P).append(Bytes::from(vec![1; 2 << 20])).wait().unwrap();
        assert_eq!(large.offsets.end, Offset(201));
        drop(client);
        assert_eq!(stop(server), 201);
    });
}

#[test]
fn bulk_appends_succeed_over_several_connections() {
    for_each_backend(|back_end, server| {
        let options = server.client_options().connections_per_node(4).in_flight_max(2000);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut queue = client.raw_queue();
        let (mut next, mut completed, mut seen_offsets, mut results) = (0, 0, BTreeSet::new(), Vec::new());
        while completed < 50_000u64 {
            while next < 50_000 {
                let request = ClientRequest::append(P, Bytes::from(vec![7; 100])).on_lane(next as u32);
                if queue.request(next, request).is_err() {
                    break;
                }
                next += 1;
            }
            queue.wait(None, &mut results);
            for result in results.drain(..) {
                let Ok(Reply::Appended { offsets, .. }) = result.outcome else { panic!("{result:?}") };
                assert!(result.at.0 > 0);
                assert!(seen_offsets.insert(offsets.start));
                completed += 1;
            }
        }
        assert_eq!(queue.in_flight(), 0);
        drop(queue);
        drop(client);
        assert_eq!(stop(server), 50_000);
    });
}

#[test]
fn appends_succeed_with_one_in_flight_per_connection() {
    for_each_backend(|back_end, server| {
        let options = server.client_options().connections_per_node(100);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut queue = client.raw_queue();
        let append_on_lane =
            |lane: u64| ClientRequest::append(P, Bytes::from(vec![3; 1024])).on_lane(lane as u32);
        for lane in 0..100 {
            queue.request(lane, append_on_lane(lane)).unwrap();
        }
        let (mut completed, mut results) = (0, Vec::new());
        while completed < 10_000 {
            queue.wait(None, &mut results);
            for result in results.drain(..) {
                assert!(result.outcome.is_ok(), "{result:?}");
                completed += 1;
                if completed + (queue.in_flight() as u64) < 10_000 {
                    queue.request(result.tag, append_on_lane(result.tag)).unwrap();
                }
            }
        }
        drop(queue);
        drop(client);
        assert!(stop(server) >= 10_000);
    });
}

/// A payload that reports which thread drops it. That is the thread that received the response.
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

/// Returns a client whose event loop is driven by the calling thread, which has received the last response itself.
fn caller_driven_client(server: &Nodes) -> Client {
    let day = Duration::from_secs(24 * 3600);
    let client = Client::connect(server.client_options().timeout(day)).unwrap();
    let (drop_sender, drop_receiver) = std::sync::mpsc::channel();
    let has_driven = (0..10_000).any(|_| {
        client
            .partition_by_id(P)
            .append(Bytes::from_owner(DropReporter(drop_sender.clone())))
            .wait()
            .unwrap();
        drop_receiver.recv() == Ok(std::thread::current().id())
    });
    assert!(has_driven);
    client
}

#[test]
fn background_thread_serves_request_that_driving_caller_leaves() {
    let server = start(BackEnd::Blocking);
    for _ in 0..20 {
        let (client, (drop_sender, drop_receiver)) =
            (caller_driven_client(&server), std::sync::mpsc::channel());
        let append = client.partition_by_id(P).append(Bytes::from_owner(DropReporter(drop_sender)));
        drop_receiver.recv_timeout(LONG_TIMEOUT).unwrap();
        append.wait().unwrap();
        let last = client.partition_by_id(P).append("last");
        client.close();
        last.wait_timeout(Duration::ZERO).unwrap();
    }
    server.close();
}

#[test]
fn driving_caller_honours_timeouts_and_is_woken_by_others() {
    let server = start(BackEnd::Blocking);
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let read = ClientRequest::read(P, .., ConsistencyLevel::Local)
        .at(Target::Address(unresponsive.local_addr().unwrap().into()));
    let short_timeout = Duration::from_millis(5);
    for _ in 0..10 {
        let [one, two, three] = [(); 3].map(|()| caller_driven_client(&server));
        let result = one.request(read.clone().within(short_timeout)).wait();
        assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
        assert!(two.request(read.clone()).wait_timeout(short_timeout).is_err());
        // This thread drives the event loop of one client while it waits for a result from another.
        let other_client_read = two.request(read.clone().within(short_timeout));
        let _unanswered = three.request(read.clone());
        assert!(matches!(other_client_read.wait(), Err(Error::Unavailable { .. })));
    }
    server.close();
}

#[test]
fn callers_competing_for_event_loop_lose_no_request() {
    let server = start(BackEnd::Blocking);
    let client = server.client();
    let append = || drop(client.partition_by_id(P).append("x").wait().unwrap());
    for _ in 0..200 {
        std::thread::scope(|scope| {
            scope.spawn(|| (append(), assert_eq!(client.nodes().len(), 1)));
            (0..9).for_each(|_| append());
        });
    }
    assert_eq!(stop(server), 2000);
}

/// Regression test: an application that had dropped its tail blocked until the tail's last request timed out.
#[test]
fn dropped_client_finishes_appends_but_abandons_waiting_reads() {
    let nodes = Nodes::start(1);
    let client = nodes.client();
    let mut read =
        ClientRequest::read(P, Offset(1000).., ConsistencyLevel::Local).within(Duration::from_secs(60));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else { panic!("a read") };
    *wait_policy = WaitPolicy { time: Duration::from_secs(30), until: Until::FirstRecord };
    let (tail_read, append) = (client.request(read), client.partition_by_id(P).append("last"));
    drop(client);
    append.wait().unwrap();
    let tail_read = tail_read.wait();
    assert!(
        matches!(&tail_read, Err(Error::Unknown { reason }) if reason.contains("thread has ended")),
        "{tail_read:?}"
    );
    nodes.close();
}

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
    let mut future = std::pin::pin!(client.partition_by_id(P).append(Bytes::from_static(b"x")));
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
    client.request(ClientRequest::append(P, "x").within(Duration::from_secs(60))).wait().unwrap();
    server.close();
    let error = client.partition_by_id(P).append(Bytes::from_static(b"x")).wait().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. } | Error::Unknown { .. }), "{error}");
    let error = client.partition_by_id(P).append(Bytes::from_static(b"x")).wait().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[test]
fn start_reports_address_in_use() {
    let (server, dir) = (start(BackEnd::Blocking), tempfile::tempdir().unwrap());
    let mut config = Config::single(dir.path());
    config.cluster.nodes[0].addresses = server.addresses(1).to_vec();
    let error = tidelog_net::open(config).unwrap_err().to_string();
    assert!(error.contains(&server.addresses(1)[0].to_string()) && error.contains("in use"), "{error}");
    server.close();
}
