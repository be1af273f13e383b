//! The production Kafka gateways of a cluster, which are [services](crate::services) of its nodes.

use super::network::Network;
use crate::services::ServiceHost;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use std::rc::Rc;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog_kafka::{Gateway, Listener};
use tidelog_sim::Random;

/// Starts and stops the gateways.
pub(crate) struct Gateways {
    network: Rc<Network>,
    random: Random,
}

impl Gateways {
    pub(super) fn new(network: Rc<Network>, random: Random) -> Gateways {
        Gateways { network, random }
    }

    /// Starts the gateway of a process that has just been opened with these options.
    pub(crate) fn start(&mut self, options: &Options, host: &mut ServiceHost) {
        let id = options.node.0;
        let config = self.draw_config(options);
        let time = Box::new(host.time.clone());
        let gateway = Rc::new(Gateway::new(&config, host.handles.clone(), host.cluster(), time));
        let compact: fn(&Gateway) -> LocalBoxFuture<'_, ()> =
            |gateway| gateway.compact(Box::new(|| Ok(Box::new(std::io::Cursor::new(Vec::new())))));
        for background in [Gateway::run, Gateway::wake_fetches, compact] {
            let gateway = Rc::clone(&gateway);
            host.tasks.spawn(async move { background(&gateway).await });
        }
        let settings = config.kafka.all_listeners().next().expect("`kafka.listen` is set");
        let listener = Listener::new(settings, &config.security, None);
        let connections = self.network.listen(id, host.handles.clone());
        host.tasks.spawn(async move {
            let serve = async |socket| gateway.serve(&listener, &socket, ([127, 0, 0, 1], 1).into()).await;
            connections.for_each_concurrent(None, serve).await;
        });
    }

    fn draw_config(&mut self, options: &Options) -> Config {
        let mut config = Config::single("/data/node");
        config.set("kafka.listen", "0.0.0.0:9092").expect("the address is valid");
        config.node.id = options.node;
        config.replication.election_timeout = options.replication.election_timeout;
        config.kafka.rebalance_delay = Duration::from_millis(self.random.below(2) * 100);
        config.kafka.session_timeout = super::heartbeating_member::SESSION_TIMEOUT;
        // Wall clocks jump by years, and no offset is meant to expire.
        config.kafka.offsets_retention = Duration::from_secs(1_000 * 365 * 86_400);
        // With little memory, fetches wait for each other.
        if self.random.coin() {
            config.kafka.memory = 16 << 20;
        }
        config
    }

    /// Ends the gateway of a process that has ended.
    pub(crate) fn stop(&self, id: u64) {
        self.network.stop_listening(id);
    }
}
