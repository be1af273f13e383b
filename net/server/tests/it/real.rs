//! Clients on threads against a real node, over both back-ends.

use crate::nodes::{LONG, Nodes, P};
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
use tidelog_protocol::{Level, Read, Reply, Request, Until, WaitPolicy};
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

fn each(check: fn(BackEnd, Nodes)) {
    for back_end in [BackEnd::Blocking, BackEnd::Uring] {
        check(back_end, start(back_end));
    }
}

#[test]
fn one_at_a_time() {
    each(|back_end, server| {
        let client = Client::connect_over(back_end, server.client_options()).unwrap();
        for n in 1..=200 {
            let done = client.partition_by_id(P).append(Bytes::from(vec![n as u8; n * 97])).wait().unwrap();
            assert_eq!(done.offsets.end, Offset(n as u64));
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
fn in_bulk_over_several_connections() {
    each(|back_end, server| {
        let options = server.client_options().connections_per_node(4).in_flight_max(2000);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut bulk = client.raw_queue();
        let (mut next, mut done, mut seen, mut results) = (0, 0, BTreeSet::new(), Vec::new());
        while done < 50_000u64 {
            while next < 50_000 {
                let request = ClientRequest::append(P, Bytes::from(vec![7; 100])).on_lane(next as u32);
                if bulk.request(next, request).is_err() {
                    break;
                }
                next += 1;
            }
            bulk.wait(None, &mut results);
            for result in results.drain(..) {
                let Ok(Reply::Appended { offsets, .. }) = result.outcome else { panic!("{result:?}") };
                assert!(result.at.0 > 0);
                assert!(seen.insert(offsets.start));
                done += 1;
            }
        }
        assert_eq!(bulk.in_flight(), 0);
        drop(bulk);
        drop(client);
        assert_eq!(stop(server), 50_000);
    });
}

#[test]
fn one_in_flight_on_each_of_many_connections() {
    each(|back_end, server| {
        let options = server.client_options().connections_per_node(100);
        let client = Client::connect_over(back_end, options).unwrap();
        let mut bulk = client.raw_queue();
        let ask = |lane: u64| ClientRequest::append(P, Bytes::from(vec![3; 1024])).on_lane(lane as u32);
        for lane in 0..100 {
            bulk.request(lane, ask(lane)).unwrap();
        }
        let (mut done, mut results) = (0, Vec::new());
        while done < 10_000 {
            bulk.wait(None, &mut results);
            for result in results.drain(..) {
                assert!(result.outcome.is_ok(), "{result:?}");
                done += 1;
                if done + (bulk.in_flight() as u64) < 10_000 {
                    bulk.request(result.tag, ask(result.tag)).unwrap();
                }
            }
        }
        drop(bulk);
        drop(client);
        assert!(stop(server) >= 10_000);
    });
}

/// A payload that reports the thread which drops it. That thread has received the answer.
struct Traced(std::sync::mpsc::Sender<std::thread::ThreadId>);

impl AsRef<[u8]> for Traced {
    fn as_ref(&self) -> &[u8] {
        b"traced"
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        _ = self.0.send(std::thread::current().id());
    }
}

/// Returns a client whose last answer this thread has received itself.
fn driven_client(server: &Nodes) -> Client {
    let day = Duration::from_secs(24 * 3600);
    let client = Client::connect(server.client_options().timeout(day)).unwrap();
    let (dropped, by) = std::sync::mpsc::channel();
    let has_driven = (0..10_000).any(|_| {
        client.partition_by_id(P).append(Bytes::from_owner(Traced(dropped.clone()))).wait().unwrap();
        by.recv() == Ok(std::thread::current().id())
    });
    assert!(has_driven);
    client
}

#[test]
fn a_lone_caller_drives_and_the_thread_serves_a_request_that_it_leaves() {
    let server = start(BackEnd::Blocking);
    for _ in 0..20 {
        let (client, (dropped, answered)) = (driven_client(&server), std::sync::mpsc::channel());
        let append = client.partition_by_id(P).append(Bytes::from_owner(Traced(dropped)));
        answered.recv_timeout(LONG).unwrap();
        append.wait().unwrap();
        let last = client.partition_by_id(P).append("last");
        client.close();
        last.wait_timeout(Duration::ZERO).unwrap();
    }
    server.close();
}

#[test]
fn a_caller_that_drives_keeps_its_time_outs_and_is_woken_by_others() {
    let server = start(BackEnd::Blocking);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let read =
        ClientRequest::read(P, .., Level::Local).at(Target::Address(silent.local_addr().unwrap().into()));
    let moment = Duration::from_millis(5);
    for _ in 0..10 {
        let [one, two, three] = [(); 3].map(|()| driven_client(&server));
        let late = one.request(read.clone().within(moment)).wait();
        assert!(matches!(late, Err(Error::Unavailable { .. })), "{late:?}");
        assert!(two.request(read.clone()).wait_timeout(moment).is_err());
        // This thread runs the turns of one client while it waits for another.
        let elsewhere = two.request(read.clone().within(moment));
        let _unanswered = three.request(read.clone());
        assert!(matches!(elsewhere.wait(), Err(Error::Unavailable { .. })));
    }
    server.close();
}

#[test]
fn callers_that_compete_for_the_turns_lose_no_request() {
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

/// Regression: a program that had dropped its tail blocked until the tail's last request timed out.
#[test]
fn a_client_that_is_dropped_finishes_appends_and_waits_for_no_news() {
    let nodes = Nodes::start(1);
    let client = nodes.client();
    let mut read = ClientRequest::read(P, Offset(1000).., Level::Local).within(Duration::from_secs(60));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else { panic!("a read") };
    *wait_policy = WaitPolicy { time: Duration::from_secs(30), until: Until::FirstRecord };
    let (news, append) = (client.request(read), client.partition_by_id(P).append("last"));
    drop(client);
    append.wait().unwrap();
    let news = news.wait();
    assert!(matches!(&news, Err(Error::Unknown { why }) if why.contains("thread has ended")), "{news:?}");
    nodes.close();
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[test]
fn answers_are_futures_on_any_executor() {
    let server = start(BackEnd::Blocking);
    let client = server.client();
    let mut future = std::pin::pin!(client.partition_by_id(P).append(Bytes::from_static(b"x")));
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let done = loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => break result.unwrap(),
            Poll::Pending => std::thread::park(),
        }
    };
    assert_eq!(done.offsets.end, Offset(1));
    server.close();
}

#[test]
fn nobody_there_is_unavailable_and_a_killed_server_makes_unknown_or_unavailable() {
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
fn an_address_in_use_is_said() {
    let (server, dir) = (start(BackEnd::Blocking), tempfile::tempdir().unwrap());
    let mut config = Config::single(dir.path());
    config.cluster.nodes[0].addresses = server.addresses(1).to_vec();
    let error = tidelog_net::open(config).unwrap_err().to_string();
    assert!(error.contains(&server.addresses(1)[0].to_string()) && error.contains("in use"), "{error}");
    server.close();
}
