//! The end of a client.

use std::time::Duration;
use tidelog_client::{Client, ClientOptions};

const PATIENCE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(20);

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
