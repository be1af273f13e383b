//! A thread-per-core server on glommio. Its arguments are a node's configuration file and the first UDP port.
//!
//! Each thread runs one shard and appends the datagrams that arrive at the thread's port. `server/mod.rs` has the code
//! that does not depend on the runtime.

mod server;

use glommio::net::UdpSocket;
use std::io::Error;
use std::rc::Rc;

fn main() -> server::ServerResult {
    server::main(|shard, engine_future, address| {
        glommio::LocalExecutor::default().run(async {
            let shard_number = shard.number();
            glommio::spawn_local(tidelog_hosts::glommio::run(shard.start()?)).detach();
            let replica = server::replica_of(shard_number, engine_future).await?;
            let socket = Rc::new(UdpSocket::bind(address).map_err(Error::from)?);
            let mut buffer = vec![0; server::DATAGRAM_BYTES];
            loop {
                let (len, client_address) = socket.recv_from(&mut buffer).await.map_err(Error::from)?;
                let record = buffer[..len].to_vec();
                let replica = replica.clone();
                let socket = socket.clone();
                let serve = async move {
                    socket.send_to(&server::append_and_respond(&replica, record).await, client_address).await
                };
                glommio::spawn_local(serve).detach();
            }
        })
    })
}
