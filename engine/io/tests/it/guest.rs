//! Both back-ends inside a guest, under a host that sleeps in `ppoll(2)`.

use crate::scratch;
use std::time::Duration;
use tidelog_io::{
    BackEnd, Foreground, Guest, GuestHandle, Io, IoClass, IoOptions, IoPlan, IoTag, Next, Op, Output,
    RecvBuffer, Storage, TaskWork, Wait, wait_readable,
};
use tidelog_sim::conformance::{Setup, run_all};
use tidelog_types::filled;

fn plans() -> impl Iterator<Item = IoPlan> {
    let rings =
        [TaskWork::Deferred, TaskWork::Cooperative, TaskWork::Interrupting].map(|it| (BackEnd::Uring, it));
    rings.into_iter().chain([(BackEnd::Blocking, TaskWork::Deferred)]).map(|(back_end, task_work)| {
        let options = filled!(IoOptions { task_work, connections_max: 256, ..IoOptions::small() });
        IoPlan::new(Some(back_end), options, &Storage::default())
    })
}

/// Runs `body` to its end. A signal that is lost leaves the host asleep until the guest's deadline.
fn host(budget: Duration, body: impl FnOnce(&GuestHandle<'_>) + 'static) {
    let mut guest = Guest::new(body).unwrap();
    loop {
        match guest.turn(budget) {
            Next::Again => {}
            Next::IdleUntil(time) => _ = wait_readable(guest.readiness(), time),
            Next::Ended => return,
        }
    }
}

#[test]
fn every_back_end_conforms_inside_a_guest() {
    std::thread::scope(|scope| {
        for (plan, budget) in plans().zip([Duration::MAX, Duration::ZERO].into_iter().cycle()) {
            let check = move |visit: &GuestHandle<'_>| {
                run_all(&mut || {
                    let keep = scratch();
                    Setup {
                        io: visit.open(&plan).unwrap(),
                        dir: keep.path().join("data"),
                        listen: Some("127.0.0.1:0".parse().unwrap()),
                        wakes: true,
                        keep: Box::new(keep),
                    }
                });
            };
            scope.spawn(move || host(budget, check));
        }
    });
}

/// Accepts `count` connections, and leaves a receive in flight on each. Returns their other ends.
fn receive_on(io: &mut dyn Io, count: u64) -> Vec<std::net::TcpStream> {
    let mut fg = Foreground::new(io);
    let listening = fg.run(Op::Listen { address: "127.0.0.1:0".parse().unwrap() });
    let Ok(Output::Listening { listener, address }) = listening else { panic!("{listening:?}") };
    let connect = |value| {
        let stream = std::net::TcpStream::connect(address).unwrap();
        let accepted = fg.run(Op::Accept { listener });
        let Ok(Output::Connected { conn, .. }) = accepted else { panic!("{accepted:?}") };
        let buffer = RecvBuffer::new(16);
        fg.io().submit(IoTag { class: IoClass::Net, value }, Op::Recv { conn, buffer });
        stream
    };
    (0..count).map(connect).collect()
}

/// One enter of a ring runs only about twenty pieces of deferred work, and only the first piece signals.
#[test]
fn a_burst_of_completions_arrives_whole() {
    for plan in plans() {
        host(Duration::MAX, move |visit| {
            let mut io = visit.open(&plan).unwrap();
            let (streams, mut got) = (receive_on(&mut *io, 200), Vec::new());
            io.poll(Wait::No, &mut got);
            streams.iter().for_each(|mut stream| std::io::Write::write_all(&mut stream, b"x").unwrap());
            let deadline = io.clock().now.after(Duration::from_secs(60));
            while got.len() < streams.len() {
                io.poll(Wait::Until(deadline), &mut got);
                assert!(io.clock().now < deadline, "the host slept with {} completions: {plan:?}", got.len());
            }
            assert!(io.end());
        });
    }
}
