//! The limit on a connection's unsent bytes, and its congestion window, on real sockets.

use bytes::Bytes;
use std::io::Read;
use std::net::TcpListener;
use tidelog_io::{BackEnd, Foreground, IoOptions, Op, Output, open_back_end};

/// A limit this small also changes the flags of each send.
#[test]
fn connection_with_small_unsent_limit_sends_everything_and_reports_its_window() {
    for back_end in [BackEnd::Blocking, BackEnd::Uring] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut io = open_back_end(back_end, &IoOptions::small()).unwrap();
        let address = listener.local_addr().unwrap().into();
        let Ok(Output::Connected { conn, .. }) = Foreground::new(&mut *io).run(Op::Connect { address })
        else {
            panic!("not connected")
        };
        let (mut peer, _) = listener.accept().unwrap();
        let reader = std::thread::spawn(move || {
            let mut received = Vec::new();
            peer.read_to_end(&mut received).map(|_| received)
        });
        io.limit_unsent(conn, 4096);
        let payload: Bytes = (0..500_000u32).map(|i| (i % 251) as u8).collect();
        for _ in 0..4 {
            Foreground::new(&mut *io).run(Op::Send { conn, data: [payload.clone()].into() }).unwrap();
        }
        let window = io.congestion_window(conn).expect("Linux reports the window");
        assert!(window.segment_bytes >= 536 && window.bytes >= window.segment_bytes.into(), "{window:?}");
        Foreground::new(&mut *io).run(Op::Close { conn }).unwrap();
        assert_eq!(io.congestion_window(conn), None);
        assert!(reader.join().unwrap().unwrap() == payload.repeat(4));
    }
}
