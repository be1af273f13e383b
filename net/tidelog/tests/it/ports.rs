//! The ports of an embedded node. Each test has its own loopback address, so that no other test takes a port that it
//! has freed.

use crate::{http_get, small_config, three_configs};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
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
    for (key, value) in [("node.cpus", "0"), ("io.polled", "true"), ("io.spin", "1ms")] {
        let mut config = small_config(&dir);
        config.set(key, value).unwrap();
        let error = tidelog::hosted(config, no_machines()).unwrap_err().to_string();
        assert!(error.starts_with(key), "{error}");
    }
}

/// Regression test: a rolling restart that waited for `/readyz` moved on while the state machine had no state yet.
#[test]
#[allow(clippy::disallowed_methods, reason = "the test polls the HTTP port of a real node")]
fn node_is_not_ready_until_its_snapshot_is_installed() {
    use tidelog::state_machine::*;

    /// Finishes installing a snapshot when the sender of the channel is dropped.
    struct SlowInstall(Arc<Mutex<mpsc::Receiver<()>>>);
    impl StateMachine for SlowInstall {
        fn apply(&mut self, _: &[Entry<'_>], _: &mut Results) -> Result<()> {
            Ok(())
        }
        fn snapshot(&mut self) -> Result<Snapshot> {
            Ok(Box::new(std::io::empty()))
        }
        fn install(&mut self, _: Applied, _: &mut dyn Read) -> Result<()> {
            let _ = self.0.lock().unwrap().recv();
            Ok(())
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let configs = three_configs(&dir, "127.83.2");
    let (release, released) = mpsc::channel();
    let released = Arc::new(Mutex::new(released));
    let open = |config: &tidelog::Config| {
        let released = Arc::clone(&released);
        let machines = tidelog::machines(move |_| Some(SlowInstall(Arc::clone(&released))));
        tidelog::open_with(config.clone(), machines).wait().unwrap()
    };
    configs.iter().for_each(|config| tidelog::init(config).unwrap());
    let [_first, _second, engine] = configs.each_ref().map(open);
    engine.wait_serving(|_| {}).wait().unwrap();
    let log = engine.cluster().open_log("default").wait().unwrap().partition(0);
    log.writer().wait().unwrap().send("a").wait().unwrap().wait().unwrap();
    let replica = engine.replica(tidelog::PartitionId(0));
    replica.read_barrier(tidelog::ConsistencyLevel::Linearizable).wait().unwrap();
    replica.snapshot().wait().unwrap();
    engine.close().wait().unwrap();

    let engine = open(&configs[2]);
    let release: mpsc::Sender<()> = release; // dropped before the engine, even if an assertion fails
    let address = engine.ready().admin_address.unwrap();
    let wait_for = |path: &str, is_expected: &dyn Fn(&str) -> bool| {
        let mut polls = (0..6000).inspect(|_| std::thread::sleep(std::time::Duration::from_millis(10)));
        assert!(polls.any(|_| is_expected(&http_get(address, path))), "{}", http_get(address, path));
    };
    // The replicas are scanned once in a second, so after three seconds the report shows that they have their leaders.
    engine.wait_serving(|_| {}).wait().unwrap();
    let uptime = |page: &str| -> Option<f64> {
        page.lines().find(|line| line.starts_with("tidelog_uptime_seconds"))?.rsplit(' ').next()?.parse().ok()
    };
    wait_for("/metrics", &|page| uptime(page) > Some(3.0));
    assert!(http_get(address, "/readyz").contains("caught_up failed"));
    drop(release);
    wait_for("/readyz", &|page| page.starts_with("HTTP/1.1 200"));
}
