//! A thread-per-core server on tokio-uring. Its arguments are a node's configuration file and the first UDP port.
//!
//! Each thread runs one shard and appends the datagrams that arrive at the thread's port. `server/mod.rs` has the code
//! that does not depend on the runtime.

mod server;

use std::rc::Rc;
use tokio_uring::net::UdpSocket;

fn main() -> server::ServerResult {
    server::main(|shard, engine_future, address| {
        tokio_uring::start(async {
            let shard_number = shard.number();
            tokio_uring::spawn(tidelog_hosts::tokio::run(shard.start()?));
            let replica = server::replica_of(shard_number, engine_future).await?;
            let socket = Rc::new(UdpSocket::bind(address).await?);
            let mut buffer = vec![0; server::DATAGRAM_BYTES];
            loop {
                let received;
                (received, buffer) = socket.recv_from(buffer).await;
                let (len, client_address) = received?;
                let record = buffer[..len].to_vec();
                let replica = replica.clone();
                let socket = socket.clone();
                tokio_uring::spawn(async move {
                    socket.send_to(server::append_and_respond(&replica, record).await, client_address).await
                });
            }
        })
    })
}
