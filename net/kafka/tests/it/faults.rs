//! A randomized test that runs producers and a consumer group through power losses, network partitions and leadership
//! transfers. `TIDELOG_TEST_ROUNDS` multiplies the number of seeds.

use crate::harness::*;
use futures_util::future::{join, join_all, select};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tidelog::NodeId;

pub(crate) fn rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |it| it.parse().unwrap())
}

pub(crate) struct Random(Xoshiro256PlusPlus);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(Xoshiro256PlusPlus::seed_from_u64(seed))
    }
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }
}

/// The state that the test's clients share: what they have produced, consumed and committed.
#[derive(Default)]
struct History {
    acknowledged: RefCell<BTreeMap<i64, String>>,
    consumed: RefCell<BTreeMap<i64, String>>,
    committed: Cell<i64>,
    active_producers: Cell<usize>,
    should_stop: Cell<bool>,
}

/// Runs an idempotent producer that keeps five batches in flight, and resends all five after any failure.
async fn produce(net: &Network, history: &History, producer: i64) {
    let (mut connection, mut next_sequence, mut last_offset) = (net.connect(0), 0, -1);
    while !history.should_stop.get() {
        let (values, mut offsets) = (
            Vec::from_iter(
                (next_sequence..next_sequence + 5).map(|sequence| format!("{producer}/{sequence}")),
            ),
            Vec::new(),
        );
        while offsets.len() < 5 {
            offsets.clear();
            (next_sequence..).zip(&values).for_each(|(sequence, value)| {
                connection.send(&produce_request(batch((producer, 0, sequence), &[value])))
            });
            for _ in 0..5 {
                match connection.receive::<produce::Request>().await.map(produce_result) {
                    Some(Ok(offset)) => offsets.push(offset),
                    None | Some(Err(Code::NOT_LEADER | Code::REQUEST_TIMED_OUT)) => {}
                    Some(Err(code)) => panic!("unexpected produce error {code:?}"),
                }
            }
            if offsets.len() < 5 {
                connection = net.connect(net.leader().await);
            }
        }
        assert!(offsets.iter().all(|offset| std::mem::replace(&mut last_offset, *offset) < *offset));
        history.acknowledged.borrow_mut().extend(offsets.into_iter().zip(values));
        next_sequence += 5;
        net.pause().await;
    }
    history.active_producers.update(|it| it - 1);
}

/// Runs a group member for one generation. Only the leader of the group consumes.
async fn consume(net: &Network, history: &History, id: &mut String) -> Option<()> {
    let coordinator = &mut net.connect(net.coordinator().await);
    let joined = coordinator.call(&join_request(id, None)).await?;
    *id = if joined.code == Code::UNKNOWN_MEMBER_ID { String::new() } else { joined.member.clone() };
    let synced = coordinator.call(&sync_request(to_result(joined.code, &joined).ok()?)).await?;
    assert_eq!(to_result(synced.code, synced.assignment).ok()?, *id);
    let (known_committed, mut next_offset) =
        (history.committed.get(), fetch_committed_offset(coordinator).await?.ok()?.max(0));
    assert!(next_offset >= known_committed, "the committed offset went backwards");
    let leader = &mut net.connect(net.leader().await);
    loop {
        net.pause().await;
        to_result(coordinator.call(&heartbeat_request(&joined)).await?.code, ()).ok()?;
        if joined.leader != *id {
            continue;
        }
        for (offset, value) in fetched_records(leader.call(&fetch_request(next_offset, 1 << 20)).await?)
            .inspect_err(|code| assert_eq!(*code, Code::NOT_LEADER))
            .ok()?
        {
            assert!(
                offset == next_offset
                    && *history.consumed.borrow_mut().entry(offset).or_insert(value.clone()) == value
            );
            next_offset += 1;
        }
        let committed_offset = to_result(
            coordinator.call(&commit_request(&joined, next_offset)).await?.topics[0].partitions[0].code,
            next_offset,
        )
        .ok()?;
        history.committed.update(|it| it.max(committed_offset));
    }
}

#[test]
#[ignore = "a randomized search: `cargo xtask sim` runs it"]
fn acknowledged_records_are_consumed_once_and_commits_never_regress() {
    for seed in 0..3 * rounds() {
        let (mut harness, mut random, history) = (
            Harness::new(seed, 3, &[]),
            Random::new(seed),
            &History { active_producers: 2.into(), ..Default::default() },
        );
        let (net, log) = (&harness.net.clone(), harness.log());
        let member = async |mut id| loop {
            consume(net, history, &mut id).await;
        };
        let clients = &mut only_when_woken(async {
            _ = join(
                join_all([1, 2].map(|it| produce(net, history, it))),
                join_all([""; 2].map(|id| member(id.to_string()))),
            )
            .await
        });
        let mut run_for = |harness: &mut Harness, time| {
            drop(harness.run(select(&mut *clients, Box::pin(net.cluster.backend().clock().sleep(time)))))
        };
        for _ in 0..10 {
            run_for(&mut harness, SECOND / 1000 * random.below(3000) as u32);
            // Wait for a write to become durable, so that the fault hits while batches are in flight.
            let before = harness.cluster.replica(NodeId(1), log.id()).watermarks().durable;
            for _ in 0..1000 {
                if harness.cluster.replica(NodeId(1), log.id()).watermarks().durable == before {
                    run_for(&mut harness, SECOND / 5000);
                }
            }
            let (node, mut down) = (1 + random.below(3) as i32, Vec::new());
            match random.below(4) {
                0 => down.push(node),
                1 => down.extend(1..=3),
                2 => harness.cluster.isolate(NodeId(node as u64)),
                _ => drop(log.transfer_leadership(None)),
            }
            down.iter().for_each(|node| harness.lose_power(*node));
            run_for(&mut harness, SECOND / 1000 * random.below(3000) as u32);
            harness.cluster.heal();
            down.iter().for_each(|node| harness.start(*node));
        }
        history.should_stop.set(true);
        let is_finished = || {
            history.active_producers.get() == 0
                && history.committed.get() >= history.acknowledged.borrow().len() as i64
        };
        assert!(
            (0..60).any(|_| {
                run_for(&mut harness, SECOND);
                is_finished()
            }),
            "seed {seed}"
        );
        assert!(history.committed.get() > 100 && history.consumed == history.acknowledged, "seed {seed}");
    }
}
