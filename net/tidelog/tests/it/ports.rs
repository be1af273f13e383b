//! The ports of an embedded node. Each test has its own loopback address, so that no other test takes a port that it
//! has freed.

use crate::{http_get, small_config};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use tidelog::embedded::no_machines;

#[test]
fn single_node_opens_no_port_unless_asked() {
    let dir = tempfile::tempdir().unwrap();
    let address_with = |config| tidelog::open(config).wait().unwrap().ready().address;
    assert_eq!(address_with(small_config(&dir)), None);
    assert_eq!(address_with(small_config(&dir).validated().unwrap()), None);
    assert!(address_with(small_config(&dir).with_network()).is_some());
    let mut config = small_config(&dir);
    config.set("node.listen", "127.0.0.1:0").unwrap();
    assert!(address_with(config).is_some());
}

#[test]
fn admin_port_serves_metrics_until_node_is_closed_or_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small_config(&dir);
    config.set("admin.listen", "127.83.0.1:0").unwrap();
    let engine = tidelog::open(config.clone()).wait().unwrap();
    let address = engine.ready().admin_address.unwrap();
    assert!(http_get(address, "/metrics").contains("tidelog_live{"));
    engine.close().wait().unwrap();
    assert!(TcpStream::connect(address).is_err());

    // The port is free at once, although the closed engine still exists.
    config.admin.listen = Some(address.into());
    let reopened = tidelog::open(config).wait().unwrap();
    assert!(http_get(address, "/livez").starts_with("HTTP/1.1 200"));
    drop(reopened);
    assert!(TcpStream::connect(address).is_err(), "the port's threads must not keep the node open");
}

#[test]
fn kafka_port_serves_clients_until_node_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small_config(&dir);
    config.set("kafka.listen", "127.83.0.2:0").unwrap();
    let engine = tidelog::open(config).wait().unwrap();
    let address = engine.ready().kafka_address.unwrap();
    let mut client = TcpStream::connect(address).unwrap();
    // ApiVersions v0 with the correlation id 7 and no client id.
    client.write_all(&[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 7, 255, 255]).unwrap();
    let mut head = [0; 10];
    client.read_exact(&mut head).unwrap();
    assert_eq!(head[4..], [0, 0, 0, 7, 0, 0], "the correlation id, and no error");
    drop(engine);
    assert!(TcpStream::connect(address).is_err());
    client.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    client.read_to_end(&mut Vec::new()).expect("the node closes its connections");
}

#[test]
fn port_in_use_fails_start_and_releases_everything() {
    let dir = tempfile::tempdir().unwrap();
    let [free, taken] = [0; 2].map(|_| TcpListener::bind("127.83.0.3:0").unwrap());
    let mut config = small_config(&dir);
    config.admin.listen = Some(free.local_addr().unwrap().into());
    config.kafka.listen = Some(taken.local_addr().unwrap().into());
    drop(free);
    let error = tidelog::open(config.clone()).wait().unwrap_err().to_string();
    assert!(error.contains("kafka.listen") && error.contains("in use"), "{error}");
    drop(taken);
    tidelog::open(config).wait().unwrap();
}

#[test]
fn hosted_node_rejects_settings_for_its_own_threads() {
    let dir = tempfile::tempdir().unwrap();
    for (key, value) in [("node.cores", "0"), ("io.polled", "true"), ("io.spin", "1ms")] {
        let mut config = small_config(&dir);
        config.set(key, value).unwrap();
        let error = tidelog::hosted(config, no_machines()).unwrap_err().to_string();
        assert!(error.starts_with(key), "{error}");
    }
}
