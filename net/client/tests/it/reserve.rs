//! Reservations at a client with a small in-flight limit, and the end of a client.

use core::future::Future;
use core::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::config::Config;
use tidelog_client::{Client, ClientOptions, Error, Partition, PartitionId, Pending, Permit, RequestError};

const P: PartitionId = PartitionId(0);
const PATIENCE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(20);

/// Runs `check` with a client that has room for 1000 bytes.
fn with_client(check: impl FnOnce(&Client, Partition)) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    config.apply_profile("tiny").unwrap();
    let node = tidelog_net::open(config).unwrap();
    let address = node.ready().address.expect("a node of a cluster listens");
    let client = Client::connect(ClientOptions::new(vec![address]).in_flight_bytes_max(1000)).unwrap();
    check(&client, client.partition_by_id(P));
    node.close().unwrap();
}

fn is_full<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::Full))
}

#[test]
fn a_permit_is_for_its_owner_until_it_is_used_or_dropped() {
    with_client(|_, log| {
        let permit = log.reserve(800).wait_timeout(PATIENCE).unwrap();
        assert!(is_full(log.reserve(300).wait_timeout(MOMENT)));
        assert!(is_full(log.append(vec![0; 300]).wait()));
        log.append(vec![0; 200]).wait().unwrap();
        permit.append(vec![0; 800]).wait().unwrap();

        let unused = log.reserve(1000).wait_timeout(PATIENCE).unwrap();
        drop(unused);
        let permit = log.reserve(1000).wait_timeout(PATIENCE).unwrap();
        let error = permit.append(vec![0; 1001]).wait().unwrap_err();
        assert_eq!(error, Error::Refused(RequestError::TooLarge { bytes: 1001, limit: 1000 }));
        log.append(vec![0; 1000]).wait().unwrap();
        assert!(matches!(log.reserve(1 << 30).wait(), Err(Error::Refused(_))));
    });
}

#[test]
fn callers_get_room_in_their_order_and_before_appends_without_a_permit() {
    fn poll(reserving: &mut Pending<Permit>) -> bool {
        Pin::new(reserving).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }
    with_client(|client, log| {
        let all = log.reserve(1000).wait_timeout(PATIENCE).unwrap();
        let (mut large, mut small) = (log.reserve(900), log.reserve(200));
        drop(all);
        let large_permit =
            tidelog_io::wait_on_this_thread(Some(PATIENCE), |cx| Pin::new(&mut large).poll(cx));
        let large_permit = large_permit.expect("in time").unwrap();
        assert!(!poll(&mut small));
        // This append would fit, but a reservation is waiting.
        assert!(is_full(log.append(vec![0; 50]).wait()));
        client.status(tidelog_client::Target::Node(tidelog_client::NodeId(1))).wait().unwrap();
        // When a caller gives up, the callers behind it get their turn.
        let mut tiny = log.reserve(50);
        assert!(!poll(&mut tiny));
        drop(small);
        tiny.wait_timeout(PATIENCE).unwrap().append("tiny").wait().unwrap();
        large_permit.append(vec![0; 900]).wait().unwrap();
    });
}

/// Room that is granted while the caller gives up is neither lost nor given back twice.
#[test]
fn callers_that_give_up_at_any_moment_leave_the_room_as_it_was() {
    with_client(|_, log| {
        for round in 0..20_000 {
            let mut reserving = log.reserve(1000);
            for _ in 0..round % 400 {
                std::hint::spin_loop();
            }
            if let Poll::Ready(permit) =
                Pin::new(&mut reserving).poll(&mut Context::from_waker(Waker::noop()))
            {
                drop(permit.unwrap());
            }
        }
        log.reserve(1000).wait_timeout(PATIENCE).unwrap().append(vec![0; 1000]).wait().unwrap();
    });
}

/// A command that gave up on the consistent core after one second ended only with the client's own time-out.
#[test]
fn a_closed_client_does_not_wait_for_a_read_that_was_given_up() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = ClientOptions::new(vec![silent.local_addr().unwrap()]).timeout(PATIENCE * 60);
    let client = Client::connect(options).unwrap();
    assert!(client.cluster().open_log("orders").wait_timeout(MOMENT).is_err());
    let (dropped, seen) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        client.close();
        dropped.send(())
    });
    seen.recv_timeout(PATIENCE).expect("the client has ended");
}

/// The drop blocked an executor's thread until the append's time-out.
#[test]
fn dropping_a_client_does_not_wait_for_an_append() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = ClientOptions::new(vec![silent.local_addr().unwrap()]).timeout(PATIENCE * 60);
    let client = Client::connect(options).unwrap();
    drop(client.partition_by_id(tidelog_client::PartitionId(0)).append("given up"));
    let (dropped, seen) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        drop(client);
        dropped.send(())
    });
    seen.recv_timeout(PATIENCE).expect("the drop has returned");
}
