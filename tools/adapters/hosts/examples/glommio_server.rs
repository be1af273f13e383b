//! A thread-per-core server on glommio. Its arguments are a node's configuration file and the first UDP port.

mod server;

use glommio::net::UdpSocket;
use std::io::Error;
use std::rc::Rc;

fn main() -> server::ServerResult {
    server::main(|shard, opening, address| {
        glommio::LocalExecutor::default().run(async {
            let number = shard.number();
            glommio::spawn_local(tidelog_hosts::glommio::run(shard.start()?)).detach();
            let replica = server::replica_of(number, opening).await?;
            let socket = Rc::new(UdpSocket::bind(address).map_err(Error::from)?);
            let mut buffer = vec![0; server::DATAGRAM_BYTES];
            loop {
                let (len, from) = socket.recv_from(&mut buffer).await.map_err(Error::from)?;
                let (record, replica, socket) = (buffer[..len].to_vec(), replica.clone(), socket.clone());
                let serve = async move {
                    socket.send_to(&server::append_and_respond(&replica, record).await, from).await
                };
                glommio::spawn_local(serve).detach();
            }
        })
    })
}
