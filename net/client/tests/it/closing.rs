//! Closing and dropping a client.

use std::time::Duration;
use tidelog_client::{Client, ClientOptions};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// Regression test: a CLI command that stopped waiting for a metadata query after one second exited only after the
/// client's own timeout.
#[test]
fn close_does_not_wait_for_abandoned_read() {
    // The listener never responds, and the client's timeout far exceeds that of the test.
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = ClientOptions::new(vec![unresponsive.local_addr().unwrap()]).timeout(TEST_TIMEOUT * 60);
    let client = Client::connect(options).unwrap();
    assert!(client.cluster().open_log("orders").wait_timeout(SHORT_WAIT).is_err());
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        client.close().wait();
        done_tx.send(())
    });
    done_rx.recv_timeout(TEST_TIMEOUT).expect("closing the client must not wait for the read");
}

/// Regression test: dropping the client blocked an async executor's thread until the append timed out.
#[test]
fn dropping_a_client_does_not_wait_for_an_append() {
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = ClientOptions::new(vec![unresponsive.local_addr().unwrap()]).timeout(TEST_TIMEOUT * 60);
    let client = Client::connect(options).unwrap();
    drop(client.partition_by_id(tidelog_client::PartitionId(0)).append("given up"));
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        drop(client);
        done_tx.send(())
    });
    done_rx.recv_timeout(TEST_TIMEOUT).expect("dropping the client must not wait for the append");
}
