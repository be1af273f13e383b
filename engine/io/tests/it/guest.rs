//! Runs both I/O backends inside a `Guest`. Whenever the guest would sleep, it returns to the host, which waits for the
//! guest's eventfd and then resumes the guest with `tick`. The host in these tests sleeps in `ppoll(2)`.

use crate::scratch_dir;
use std::time::Duration;
use tidelog_io::{
    BackEnd, Foreground, Guest, GuestHandle, Io, IoClass, IoOptions, IoPlan, IoTag, Next, Op, Output,
    RecvBuffer, Storage, TaskWork, Wait, wait_readable,
};
use tidelog_sim::conformance::{Setup, run_all};
use tidelog_types::filled;

/// The backend configurations to test: io_uring in each task work mode, and the blocking backend, which ignores the
/// mode.
fn backend_plans() -> impl Iterator<Item = IoPlan> {
    let uring_variants =
        [TaskWork::Deferred, TaskWork::Cooperative, TaskWork::Interrupting].map(|it| (BackEnd::Uring, it));
    uring_variants.into_iter().chain([(BackEnd::Blocking, TaskWork::Deferred)]).map(
        |(back_end, task_work)| {
            let options = filled!(IoOptions { task_work, connections_max: 256, ..IoOptions::small() });
            IoPlan::new(Some(back_end), options, &Storage::default())
        },
    )
}

/// Runs `body` to completion as a guest, which returns to the host at its first poll after `tick_budget` has elapsed.
/// If a signal of the eventfd is lost, the host sleeps until the guest's deadline.
fn run_guest(tick_budget: Duration, body: impl FnOnce(&GuestHandle<'_>) + 'static) {
    let mut guest = Guest::new(body).unwrap();
    loop {
        match guest.tick(tick_budget) {
            Next::Again => {}
            Next::IdleUntil(time) => _ = wait_readable(guest.readiness(), time),
            Next::Ended => return,
        }
    }
}

#[test]
fn every_backend_conforms_inside_guest() {
    std::thread::scope(|scope| {
        // Alternate between a guest that yields only when it would sleep, and one that yields at every poll.
        for (plan, tick_budget) in backend_plans().zip([Duration::MAX, Duration::ZERO].into_iter().cycle()) {
            let run_suite = move |handle: &GuestHandle<'_>| {
                run_all(&mut || {
                    let temp_dir = scratch_dir();
                    Setup {
                        io: handle.open(&plan).unwrap(),
                        dir: temp_dir.path().join("data"),
                        listen: Some("127.0.0.1:0".parse().unwrap()),
                        has_waker: true,
                        guard: Box::new(temp_dir),
                    }
                });
            };
            scope.spawn(move || run_guest(tick_budget, run_suite));
        }
    });
}

/// Accepts `count` connections and leaves a receive in flight on each. Returns the client ends.
fn accept_with_pending_receives(io: &mut dyn Io, count: u64) -> Vec<std::net::TcpStream> {
    let mut foreground = Foreground::new(io);
    let listening = foreground.run(Op::Listen { address: "127.0.0.1:0".parse().unwrap() });
    let Ok(Output::Listening { listener, address }) = listening else { panic!("{listening:?}") };
    let connect_one = |tag_value| {
        let stream = std::net::TcpStream::connect(address).unwrap();
        let accepted = foreground.run(Op::Accept { listener });
        let Ok(Output::Connected { conn, .. }) = accepted else { panic!("{accepted:?}") };
        let buffer = RecvBuffer::new(16);
        foreground.io().submit(IoTag { class: IoClass::Net, value: tag_value }, Op::Recv { conn, buffer });
        stream
    };
    (0..count).map(connect_one).collect()
}

/// One `io_uring_enter` runs only about twenty items of deferred task work, and only the first item signals the
/// eventfd. So when 200 receives become ready at once, the guest must not let the host sleep before it has run them
/// all.
#[test]
fn guest_receives_every_completion_of_burst() {
    for plan in backend_plans() {
        run_guest(Duration::MAX, move |handle| {
            let mut io = handle.open(&plan).unwrap();
            let streams = accept_with_pending_receives(&mut *io, 200);
            let mut completions = Vec::new();
            io.poll(Wait::No, &mut completions);
            streams.iter().for_each(|mut stream| std::io::Write::write_all(&mut stream, b"x").unwrap());
            let deadline = io.clock().now.after(Duration::from_secs(60));
            while completions.len() < streams.len() {
                io.poll(Wait::Until(deadline), &mut completions);
                assert!(
                    io.clock().now < deadline,
                    "the host slept until the deadline, after only {} completions: {plan:?}",
                    completions.len()
                );
            }
            assert!(io.shutdown(), "an operation did not finish during the shutdown");
        });
    }
}
