//! Tests of the addresses that a broker reports on each of its listeners, and of the listeners without SASL.

use crate::fake_tls::{CLOSE_NOTIFY, FakeTls, begin_tls};
use crate::harness::*;
use futures_util::StreamExt;
use std::rc::Rc;
use std::sync::Arc;

fn connect(harness: &Harness, listener: &'static str) -> Connection {
    harness.net.connect_from(1, Origin { listener, host: 1 }, Rc::default())
}

#[test]
fn broker_reports_addresses_that_peers_announce_for_the_clients_listener() {
    let announced = "[{ name = 'outside', listen = '0.0.0.0:9094', advertise = 'peer:{30000+id}' }]";
    let harness =
        &mut Harness::new(1, 3, &[("kafka.listeners", announced), ("kafka.advertise", "inside-{id}:{port}")]);
    // Broker 1 has an address from which those of its peers do not follow. It also has a listener that they do not
    // have.
    let own = "[{ name = 'outside', listen = '0.0.0.0:9094', advertise = 'own:1' }, \
               { name = 'new', listen = '0.0.0.0:9095', advertise = 'new-{id}:{port}' }]";
    harness.gateway_settings.push(("kafka.listeners", own));
    harness.start(1);
    harness.wait(SECOND);
    let mut brokers_on = |listener| {
        let response = harness.run(connect(harness, listener).call(&metadata_request(TOPIC))).unwrap();
        Vec::from_iter(response.brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port)))
    };
    assert_eq!(brokers_on("default"), ["inside-1:9092", "inside-2:9092", "inside-3:9092"]);
    assert_eq!(brokers_on("new"), ["new-1:9095"]);
    let outside = brokers_on("outside");
    assert_eq!(outside, ["own:1", "peer:30002", "peer:30003"]);
    let coordinator = harness.coordinator();
    let request = coordinator_request();
    let response = harness.run(connect(harness, "outside").call(&request)).unwrap().coordinators.remove(0);
    assert_eq!(
        (response.node, &format!("{}:{}", response.host, response.port)),
        (coordinator, &outside[coordinator as usize - 1])
    );
}

#[test]
fn broker_answers_close_notify_and_closes_the_connection() {
    let harness = &mut Harness::new(1, 1, &[]);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(1);
    let mut connection = begin_tls(connect(harness, "default"), "shop");
    assert!(harness.run(connection.call(&metadata_request(TOPIC))).is_some());
    connection.requests.unbounded_send(CLOSE_NOTIFY.into()).unwrap();
    assert_eq!(harness.run(connection.responses.collect::<Vec<_>>()), [CLOSE_NOTIFY]);
}

#[test]
fn each_listener_admits_only_the_clients_of_its_protocol() {
    let files = "listen = '0.0.0.0:1', tls_certificate = 'c', tls_key = 'k'";
    let listeners = format!(
        "[{{ name = 'ssl', protocol = 'ssl', {files}, tls_client_ca = 'ca' }}, \
          {{ name = 'anonymous', protocol = 'ssl_anonymous', {files} }}, \
          {{ name = 'plaintext', protocol = 'plaintext', listen = '0.0.0.0:1' }}]"
    );
    let harness = &mut Harness::new(1, 1, &[("kafka.listeners", &listeners)]);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(1);
    // The client uses no TLS, has no certificate, or has that of a client without permissions.
    for (listener, certificate, expected) in [
        ("ssl", None, None),
        ("ssl", Some(""), None),
        ("ssl", Some("shop"), Some(Code::TOPIC_AUTHORIZATION_FAILED)),
        ("anonymous", None, None),
        ("anonymous", Some(""), Some(Code::NONE)),
        ("plaintext", None, Some(Code::NONE)),
    ] {
        let mut connection = match certificate {
            Some(name) => begin_tls(connect(harness, listener), name),
            None => connect(harness, listener),
        };
        let response = harness.run(connection.call(&metadata_request(TOPIC)));
        assert_eq!(response.map(|it| it.topics[0].code), expected, "{listener} {certificate:?}");
    }
}
