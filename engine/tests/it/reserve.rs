//! Room that is reserved for appends: bounded, in order, not given to others, and given back.

use crate::turned::{NODE, Turned, options, ready};
use std::pin::{Pin, pin};
use std::task::{Context, Waker};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::{Engine, Error, PartitionId, Pending, Permit, RequestError, UnavailableReason};
use tidelog_sim::World;

const KIB: usize = 1024;

/// A node that takes 100 KiB that are not committed, and commits nothing for a minute.
fn hanging() -> Turned {
    let node = Turned::open(World::new(1), Options { uncommitted_bytes_max: 100 << 10, ..options() });
    node.world.hang_disk(NODE, Duration::from_secs(60));
    node
}

/// The permit, if it comes within a few turns.
fn soon(node: &mut Turned, reserving: Pin<&mut Pending<Permit>>) -> Option<Permit> {
    let mut reserving = reserving;
    for _ in 0..5 {
        node.turn();
        if let Some(permit) = ready(reserving.as_mut().poll(&mut Context::from_waker(Waker::noop()))) {
            return Some(permit.unwrap());
        }
    }
    None
}

#[test]
fn room_is_bounded_and_comes_back_when_it_is_not_used() {
    let mut node = hanging();
    let log = node.log();
    let first = soon(&mut node, pin!(log.reserve(60 * KIB))).expect("there is room");
    let mut second = pin!(log.reserve(60 * KIB));
    assert!(soon(&mut node, second.as_mut()).is_none());
    drop(first);
    let second = soon(&mut node, second).expect("the first gave its room back");
    // A wait that is dropped keeps no room, neither before nor after it was granted.
    drop(log.reserve(30 * KIB));
    drop(log.reserve(30 * KIB));
    node.turn();
    node.turn();
    let third = soon(&mut node, pin!(log.reserve(30 * KIB))).expect("nobody else holds any");
    drop((second, third));
}

#[test]
fn others_do_not_get_what_is_reserved() {
    let mut node = hanging();
    let log = node.log();
    let permit = soon(&mut node, pin!(log.reserve(60 * KIB))).expect("there is room");
    let refused = log.append(vec![1; 60 * KIB]);
    let small = log.append(vec![2; 10 * KIB]);
    assert!(matches!(node.run(refused), Err(Error::Refused(RequestError::Busy { .. }))));
    let reserved = permit.append(vec![3; 60 * KIB]);
    node.turn();
    let too_much = log.append(vec![4; 60 * KIB]);
    assert!(matches!(node.run(too_much), Err(Error::Refused(RequestError::Busy { .. }))));
    node.world.thaw_disk(NODE);
    let (small, reserved) = (node.run(small).unwrap(), node.run(reserved).unwrap());
    assert!(small.index < reserved.index);
}

#[test]
fn nobody_overtakes_in_a_partition() {
    let mut node = hanging();
    let log = node.log();
    let first = soon(&mut node, pin!(log.reserve(60 * KIB))).expect("there is room");
    let mut large = pin!(log.reserve(90 * KIB));
    let mut small = pin!(log.reserve(KIB));
    assert!(soon(&mut node, large.as_mut()).is_none());
    assert!(soon(&mut node, small.as_mut()).is_none(), "there would be room, but another was first");
    drop(first);
    let large = soon(&mut node, large).expect("it is first now");
    let small = soon(&mut node, small).expect("and there is room beside it");
    drop((large, small));
}

#[test]
fn writers_that_reserve_are_never_told_that_the_node_is_busy() {
    let dir = TempDir::new().unwrap();
    let mut config = Config::single(dir.path());
    (config.wal.segment_size, config.wal.spare_segments) = (16 << 20, 1);
    (config.replication.uncommitted_entries, config.limits.inbox) = (16, 16);
    let engine = Engine::open(config).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..32 {
            let log = engine.replica(PartitionId(0));
            scope.spawn(move || {
                for _ in 0..100 {
                    let pending: Vec<_> =
                        (0..4).map(|_| log.reserve(100).wait().unwrap().append(vec![0; 100])).collect();
                    pending.into_iter().for_each(|append| _ = append.wait().unwrap());
                }
            });
        }
    });
    let log = engine.replica(PartitionId(0));
    let (permit, late) = (log.reserve(10).wait().unwrap(), log.reserve(10).wait().unwrap());
    assert_eq!(
        permit.append("more than ten").wait(),
        Err(RequestError::TooLarge { bytes: 13, limit: 10 }.into())
    );
    engine.close().unwrap();
    assert!(matches!(
        late.append("late").wait(),
        Err(Error::Refused(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. }))
    ));
    assert!(matches!(
        log.reserve(10).wait(),
        Err(Error::Refused(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. }))
    ));
}

/// Callers beyond the first 1,024 were told *busy*.
#[test]
fn any_number_of_callers_waits_for_room() {
    let mut node = Turned::open(World::new(9), options());
    let reserving: Vec<_> = (0..3000).map(|_| node.log().reserve(32 << 10)).collect();
    for permit in reserving {
        drop(node.run(permit).unwrap());
    }
}
