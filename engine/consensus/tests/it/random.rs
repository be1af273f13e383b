//! Seeded random runs of one to five replicas. The network loses, duplicates and reorders messages, and delays answers
//! into a later leadership of the same node. Disks are slow, hang and lose data. Nodes crash, pause and have wrong
//! clocks. Invariants 1 to 9, 12 and 14 are checked after every event, the offsets and the partition's state after
//! every commit, and agreement and progress at the end.

use crate::run::{Plan, Totals, run};

const USUAL: Plan =
    Plan { voters: 3, spares: 0, events: 6_000, damage: false, short: false, anywhere: false };

fn campaign(voters: u64, seeds: core::ops::Range<u64>, events: u64, damage: bool) {
    campaign_of(Plan { voters, events, damage, ..USUAL }, seeds);
}

/// Returns the number of seeds: `round` for each of `TIDELOG_TEST_ROUNDS`. The first tier runs a quarter of a round.
fn seed_count(round: u64) -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").map_or(round / 4, |rounds| round * rounds.parse::<u64>().unwrap())
}

fn campaign_of(plan: Plan, seeds: core::ops::Range<u64>) {
    let Plan { voters, spares, damage, short, .. } = plan;
    // A seed that failed is run again by itself.
    if let Some(seed) = std::env::var("TIDELOG_TEST_SEED").ok().and_then(|seed| seed.parse().ok()) {
        return run(plan, seed, &mut Totals::default());
    }
    // A large cluster with damage needs a whole round to meet the rare events that are counted below. So do two
    // replicas with short logs, which seldom need a base, because a corrupt entry with a known effect can be trimmed.
    let round = seeds.end - seeds.start;
    let has_rare_events = if short { voters < 3 } else { voters + spares > 3 };
    let least = if damage && has_rare_events { round } else { 0 };
    let seeds = seeds.start..seeds.start + seed_count(round).max(least);
    let mut totals = Totals::default();
    let count = seeds.end - seeds.start;
    for seed in seeds {
        run(plan, seed, &mut totals);
    }
    println!("{voters} voters, {count} seeds: {totals:?}");
    let Totals { commits, elections, crashes, truncations, reads, retries, operations, .. } = totals;
    let Totals { snapshots, raised, starts, begun, recovered, installed, expired, reused, .. } = totals;
    let Totals { rotted, suspects, decided, hangs, late, by_transfer, transfers, aborted, busy, .. } = totals;
    let Totals { changes, left, joined, joint, .. } = totals;
    // A campaign in which nothing happened proves nothing.
    assert!(operations > count, "{operations}");
    if short {
        // With two replicas none is left behind, because each commit needs both.
        let begins = voters < 3 || begun > count / 10;
        assert!(begins && (!damage || recovered > count / 5), "{begun} {recovered}");
        assert!(damage || installed > count / 10, "{installed}");
        return assert!(commits > 30 * count && crashes > count && (spares == 0 || joined > count / 5));
    }
    assert!(
        commits > 50 * count && elections > 2 * count && crashes > count && reads > count && retries > count
    );
    assert!(expired > count / 50 && reused > count / 10, "{expired} {reused}");
    let shortened = snapshots > count && (spares > 0 || raised > count && starts > count / 4);
    // With damage a leader refuses changes more often, and few are in progress when the next leader is elected.
    let least = if damage { count } else { 4 * count };
    let changed = changes > least && left > least / 4 && joined > least / 4;
    assert!(
        // With damage there is mostly no leader at all.
        spares == 0 || changed && (voters < 3 || joint > count / if damage { 100 } else { 10 }),
        "{changes} {left} {joined} {joint}"
    );
    assert!(damage || shortened, "{snapshots} {raised} {starts}");
    assert!(
        // Damaged replicas are not asked to lead, so there are few leadership transfers with damage.
        hangs > count && late > count && (voters < 3 || damage || by_transfer > count / 10),
        "{hangs} {late} {by_transfer}"
    );
    // A partition that begins with one voter has a single log for much of its time.
    assert!(voters == 1 || truncations > count / 20, "only {truncations} truncations");
    assert!(!damage || (rotted > 10 * count && suspects > count / 10 && (decided > 0 || spares > 0)));
    assert!(
        voters < 3 || (transfers > count / 2 && aborted > count / 10 && busy > count / 10),
        "{transfers} {aborted} {busy}"
    );
}

#[test]
fn three_replicas() {
    campaign(3, 0..300, 6_000, false);
}

#[test]
fn three_replicas_with_damage() {
    campaign(3, 1000..1300, 6_000, true);
}

#[test]
fn four_replicas_with_damage() {
    campaign(4, 1000..1080, 6_000, true);
}

#[test]
fn five_replicas_with_damage() {
    campaign(5, 1000..1100, 8_000, true);
}

#[test]
fn four_replicas() {
    campaign(4, 0..80, 6_000, false);
}

#[test]
fn five_replicas() {
    campaign(5, 0..150, 8_000, false);
}

/// Five nodes, three of which have a replica at first: members come, go and come again.
#[test]
fn members_change() {
    campaign_of(Plan { spares: 2, events: 8_000, ..USUAL }, 0..150);
}

#[test]
fn members_change_with_damage() {
    campaign_of(Plan { spares: 3, events: 8_000, damage: true, ..USUAL }, 1000..1200);
}

#[test]
fn members_of_one_change() {
    campaign_of(Plan { voters: 1, spares: 3, ..USUAL }, 2000..2060);
}

#[test]
fn replicas_are_left_behind() {
    campaign_of(Plan { short: true, ..USUAL }, 0..200);
}

/// Seed 1711: a snapshot was marked after a higher pending low-water mark, and the log became unreadable. Seed 1912: a
/// candidate installed a base before its vote requests were sent.
#[test]
fn seeds_of_short_logs_that_failed() {
    let plan = Plan { short: true, ..USUAL };
    for seed in [1711, 1912] {
        run(plan, seed, &mut Totals::default());
    }
}

#[test]
fn replicas_with_damage_are_left_behind() {
    campaign_of(Plan { damage: true, short: true, ..USUAL }, 1000..1200);
}

#[test]
fn two_replicas_with_damage_are_left_behind() {
    campaign_of(Plan { voters: 2, damage: true, short: true, ..USUAL }, 1000..1100);
}

#[test]
fn members_of_short_logs_change() {
    campaign_of(Plan { spares: 2, events: 8_000, short: true, ..USUAL }, 0..100);
}

#[test]
fn members_of_short_logs_change_with_damage() {
    campaign_of(Plan { spares: 3, events: 8_000, damage: true, short: true, ..USUAL }, 1000..1100);
}

/// Replicas that do not lead are asked for linearizable reads as well.
#[test]
fn reads_on_every_replica() {
    for (voters, spares, damage) in [(3, 0, false), (5, 0, true), (3, 2, false)] {
        let plan = Plan { voters, spares, damage, anywhere: true, ..USUAL };
        let mut totals = Totals::default();
        let count = seed_count(60);
        (0..count).for_each(|seed| run(plan, seed, &mut totals));
        assert!(totals.reads_elsewhere > 5 * count, "{} reads served by followers", totals.reads_elsewhere);
    }
}

#[test]
fn one_replica() {
    let mut totals = Totals::default();
    for seed in 0..20 {
        run(Plan { voters: 1, events: 3_000, ..USUAL }, seed, &mut totals);
    }
    assert!(totals.commits > 1000 && totals.crashes > 10);
}

#[test]
fn a_seed_replays_exactly() {
    let trace = || {
        let mut totals = Totals::default();
        run(Plan { events: 4_000, damage: true, ..USUAL }, 77, &mut totals);
        (totals.commits, totals.elections, totals.crashes, totals.truncations, totals.reads, totals.retries)
    };
    assert_eq!(trace(), trace());
}
