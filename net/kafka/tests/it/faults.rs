//! Producers and a group during power cuts, cuts of the network and transfers. `TIDELOG_TEST_ROUNDS` multiplies the seeds.

use crate::rig::*;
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

#[derive(Default)]
struct Ledger {
    acknowledged: RefCell<BTreeMap<i64, String>>,
    consumed: RefCell<BTreeMap<i64, String>>,
    committed: Cell<i64>,
    producing: Cell<usize>,
    stops: Cell<bool>,
}

/// Has five batches in flight, and repeats them all after any failure.
async fn produce(net: &Network, ledger: &Ledger, producer: i64) {
    let (mut connection, mut next, mut last) = (net.connect(0), 0, -1);
    while !ledger.stops.get() {
        let (values, mut offsets) =
            (Vec::from_iter((next..next + 5).map(|at| format!("{producer}/{at}"))), Vec::new());
        while offsets.len() < 5 {
            offsets.clear();
            (next..)
                .zip(&values)
                .for_each(|(at, value)| connection.send(&producing(batch((producer, 0, at), &[value]))));
            for _ in 0..5 {
                match connection.receive::<produce::Request>().await.map(produced) {
                    Some(Ok(offset)) => offsets.push(offset),
                    None | Some(Err(Code::NOT_LEADER | Code::REQUEST_TIMED_OUT)) => {}
                    Some(Err(code)) => panic!("a producer has got {code:?}"),
                }
            }
            if offsets.len() < 5 {
                connection = net.connect(net.leader().await);
            }
        }
        assert!(offsets.iter().all(|offset| std::mem::replace(&mut last, *offset) < *offset));
        ledger.acknowledged.borrow_mut().extend(offsets.into_iter().zip(values));
        next += 5;
        net.pause().await;
    }
    ledger.producing.update(|it| it - 1);
}

/// One generation of a member. The leader of the group consumes.
async fn consume(net: &Network, ledger: &Ledger, id: &mut String) -> Option<()> {
    let coordinator = &mut net.connect(net.coordinator().await);
    let joined = coordinator.call(&joining(id, None)).await?;
    *id = if joined.code == Code::UNKNOWN_MEMBER_ID { String::new() } else { joined.member.clone() };
    let synced = coordinator.call(&syncing(unless(joined.code, &joined).ok()?)).await?;
    assert_eq!(unless(synced.code, synced.assignment).ok()?, *id);
    let (known, mut next) = (ledger.committed.get(), committed(coordinator).await?.ok()?.max(0));
    assert!(next >= known, "the committed offset has gone back");
    let leader = &mut net.connect(net.leader().await);
    loop {
        net.pause().await;
        unless(coordinator.call(&beating(&joined)).await?.code, ()).ok()?;
        if joined.leader != *id {
            continue;
        }
        for (offset, value) in fetched(leader.call(&fetching(next, 1 << 20)).await?)
            .inspect_err(|code| assert_eq!(*code, Code::NOT_LEADER))
            .ok()?
        {
            assert!(
                offset == next
                    && *ledger.consumed.borrow_mut().entry(offset).or_insert(value.clone()) == value
            );
            next += 1;
        }
        let done =
            unless(coordinator.call(&committing(&joined, next)).await?.topics[0].partitions[0].code, next)
                .ok()?;
        ledger.committed.update(|it| it.max(done));
    }
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn every_acknowledged_record_is_consumed_once_and_no_commit_goes_back() {
    for seed in 0..3 * rounds() {
        let (mut rig, mut random, ledger) = (
            Rig::new(seed, 3, &[]),
            Random::new(seed),
            &Ledger { producing: 2.into(), ..Default::default() },
        );
        let (net, log) = (&rig.net.clone(), rig.log());
        let member = async |mut id| loop {
            consume(net, ledger, &mut id).await;
        };
        let clients = &mut only_when_woken(async {
            _ = join(
                join_all([1, 2].map(|it| produce(net, ledger, it))),
                join_all([""; 2].map(|id| member(id.to_string()))),
            )
            .await
        });
        let mut run_for = |rig: &mut Rig, time| {
            drop(rig.run(select(&mut *clients, Box::pin(net.cluster.backend().clock().sleep(time)))))
        };
        for _ in 0..10 {
            run_for(&mut rig, SECOND / 1000 * random.below(3000) as u32);
            // The fault comes while batches are in flight.
            let before = rig.cluster.replica(NodeId(1), log.id()).marks().durable;
            for _ in 0..1000 {
                if rig.cluster.replica(NodeId(1), log.id()).marks().durable == before {
                    run_for(&mut rig, SECOND / 5000);
                }
            }
            let (node, mut down) = (1 + random.below(3) as i32, Vec::new());
            match random.below(4) {
                0 => down.push(node),
                1 => down.extend(1..=3),
                2 => rig.cluster.isolate(NodeId(node as u64)),
                _ => drop(log.transfer_leadership(None)),
            }
            down.iter().for_each(|node| rig.cut_power(*node));
            run_for(&mut rig, SECOND / 1000 * random.below(3000) as u32);
            rig.cluster.heal();
            down.iter().for_each(|node| rig.start(*node));
        }
        ledger.stops.set(true);
        let is_over = || {
            ledger.producing.get() == 0 && ledger.committed.get() >= ledger.acknowledged.borrow().len() as i64
        };
        assert!(
            (0..60).any(|_| {
                run_for(&mut rig, SECOND);
                is_over()
            }),
            "seed {seed}"
        );
        assert!(ledger.committed.get() > 100 && ledger.consumed == ledger.acknowledged, "seed {seed}");
    }
}
