//! Tests of a complete embedded node, through the API that applications see.

mod ports;
mod tutorial;
mod waits;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use tidelog::Config;

fn small_config(dir: &tempfile::TempDir) -> Config {
    let mut config = Config::single(dir.path());
    config.apply_profile("tiny").unwrap();
    config
}

/// Returns the whole HTTP response.
fn http_get(address: SocketAddr, path: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}
