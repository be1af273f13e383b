//! Conformance checks of polling: time, deadlines, tags, random numbers and wake-ups.

use super::{Check, Harness};
use core::time::Duration;
use std::collections::BTreeSet;
use tidelog_io::{IoTag, Op, Wait};
use tidelog_types::limits::PAGE_BYTES;

pub(super) const CHECKS: &[Check] = &[
    ("time: stands still between polls", time_stands_still),
    ("time: deadlines are honoured", deadlines),
    ("time: a poll without waiting returns", poll_without_waiting),
    ("tags: are returned unchanged", tags),
    ("random: differs", random_differs),
    ("waker: a wake before the wait is not lost", wake_before_wait),
    ("waker: wakes a sleeper", wake_during_wait),
];

fn time_stands_still(h: &mut Harness) {
    h.poll(Wait::No);
    let clock_before = h.setup.io.clock();
    let path = h.path("sub");
    let tag = h.submit(Op::CreateDir { path });
    // Generating 256 pages takes real time, which the backend's clock must not show before the next poll.
    let data = h.pages(256, 1);
    ensure!(h, data.len() == 256 * PAGE_BYTES, "the work between the clock readings was done");
    ensure!(h, h.setup.io.clock() == clock_before, "time advances only in a poll");
    h.wait_ok(tag);
    ensure!(h, h.setup.io.clock().now >= clock_before.now, "time never goes backwards");
}

fn deadlines(h: &mut Harness) {
    h.poll(Wait::No);
    for millis in [1u64, 3, 10] {
        let deadline = h.setup.io.clock().now.after(Duration::from_millis(millis));
        let mut polls = 0;
        while h.setup.io.clock().now < deadline {
            ensure!(h, h.poll(Wait::Until(deadline)) == 0, "nothing was submitted");
            polls += 1;
            ensure!(h, polls < 100, "a wait lasts until its deadline, or nearly");
        }
    }
    // A brief wait (in which a backend may busy-poll) does not end early, however close its deadline is.
    for micros in [0u64, 10, 50, 100, 2000] {
        let deadline = h.setup.io.clock().now.after(Duration::from_micros(micros));
        let mut polls = 0;
        while h.setup.io.clock().now < deadline {
            ensure!(h, h.poll(Wait::Briefly(deadline)) == 0, "nothing was submitted");
            polls += 1;
            ensure!(h, polls < 100, "a wait lasts until its deadline, or nearly");
        }
    }
    // A poll whose deadline has passed does not wait.
    let past_deadline = h.setup.io.clock().now;
    ensure!(h, h.poll(Wait::Until(past_deadline)) == 0, "nothing was submitted");
    // A completion ends the wait before a distant deadline.
    let distant_deadline = h.setup.io.clock().now.after(Duration::from_secs(3600));
    let path = h.path("sub");
    let tag = h.submit(Op::CreateDir { path });
    while !h.completed.contains_key(&tag) {
        h.poll(Wait::Until(distant_deadline));
    }
    ensure!(h, h.setup.io.clock().now < distant_deadline, "completions end a wait");
    h.wait_ok(tag);
}

fn poll_without_waiting(h: &mut Harness) {
    let time_before = h.setup.io.clock().now;
    for _ in 0..10 {
        ensure!(h, h.poll(Wait::No) == 0, "nothing was submitted");
    }
    ensure!(h, h.setup.io.clock().now >= time_before, "time does not go back");
}

/// A completion returns the tag of its operation unchanged, for several I/O classes and for a value that uses 56 bits.
fn tags(h: &mut Harness) {
    let submitted_tags = [IoTag::wal(0), IoTag::net(1), IoTag::engine((1 << 56) - 1)];
    for tag in submitted_tags {
        h.in_flight.insert(tag);
        let path = h.path("sub");
        h.setup.io.submit(tag, Op::CreateDir { path });
    }
    for tag in submitted_tags {
        h.wait_ok(tag);
    }
}

fn random_differs(h: &mut Harness) {
    let numbers: BTreeSet<u64> = (0..100).map(|_| h.setup.io.random()).collect();
    ensure!(h, numbers.len() == 100, "a hundred random numbers are all distinct");
}

fn wake_before_wait(h: &mut Harness) {
    h.setup.io.waker().wake();
    h.setup.io.waker().wake();
    ensure!(h, h.poll(Wait::Forever) == 0, "a wake-up is not a completion");
    // A later wake-up works as well.
    h.setup.io.waker().wake();
    ensure!(h, h.poll(Wait::Forever) == 0, "a wake-up is not a completion");
}

fn wake_during_wait(h: &mut Harness) {
    for _ in 0..200 {
        let waker = h.setup.io.waker();
        let waking_thread = std::thread::spawn(move || waker.wake());
        ensure!(h, h.poll(Wait::Forever) == 0, "a wake-up is not a completion");
        if waking_thread.join().is_err() {
            h.fail("the waking thread panicked");
        }
    }
    // A wake-up also ends a brief wait, however far away its deadline is.
    for micros in [40u64, 3_600_000_000] {
        let waker = h.setup.io.waker();
        let waking_thread = std::thread::spawn(move || waker.wake());
        let deadline = h.setup.io.clock().now.after(Duration::from_micros(micros));
        ensure!(h, h.poll(Wait::Briefly(deadline)) == 0, "a wake-up is not a completion");
        if waking_thread.join().is_err() {
            h.fail("the waking thread panicked");
        }
        h.poll(Wait::No); // The brief wait may have ended before its wake-up.
    }
}
