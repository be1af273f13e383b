//! Faults that are triggered by a short-lived state of the protocol.
//!
//! A joint configuration or a transfer lasts a few milliseconds, so faults at random times hardly ever meet one. An
//! ambush inspects a node after each of its turns. When it sees such a state, it injects a fault into a node that the
//! state depends on.

use super::{HEAL, LOSE, SECOND};
use crate::checkers::is_created;
use crate::cluster::Cluster;
use crate::faults::Schedule;
use tidelog_consensus::Replica;
use tidelog_sim::{Random, World};
use tidelog_types::PartitionId;

/// The range of the pause between two faults, which lets the cluster make progress.
const REST_NS: (u64, u64) = (SECOND, 4 * SECOND);
/// A node loses power within this time.
const CRASH_WITHIN_NS: u64 = 3_000_000;

/// A state that an ambush waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AmbushTrigger {
    /// A follower has a joint configuration. The fault hits its leader.
    Joint,
    /// A leader has an uncommitted configuration. The fault hits that leader.
    Change,
    /// A leader transfers leadership. The fault hits it or its target.
    Transfer,
    /// A new leader has committed nothing of its own generation. The fault hits that leader.
    NewLeader,
    /// A created partition has not committed its first settings. The fault hits any of its replicas.
    Creation,
    /// A leader has an uncommitted trim, seal, take-over, cursor or change of settings. The fault hits that leader.
    Control,
    /// A replica has the entry that deletes its partition. The fault hits that replica.
    Deletion,
}

impl AmbushTrigger {
    const ALL: [AmbushTrigger; 7] = [
        AmbushTrigger::Joint,
        AmbushTrigger::Change,
        AmbushTrigger::Transfer,
        AmbushTrigger::NewLeader,
        AmbushTrigger::Creation,
        AmbushTrigger::Control,
        AmbushTrigger::Deletion,
    ];

    const fn name(self) -> &'static str {
        match self {
            AmbushTrigger::Joint => "ambush: a joint configuration",
            AmbushTrigger::Change => "ambush: an uncommitted configuration",
            AmbushTrigger::Transfer => "ambush: a transfer",
            AmbushTrigger::NewLeader => "ambush: a new leader",
            AmbushTrigger::Creation => "ambush: a creation",
            AmbushTrigger::Control => "ambush: an uncommitted change of a log's state",
            AmbushTrigger::Deletion => "ambush: a deletion",
        }
    }

    /// Returns the node to hit, if the replica is in this state.
    fn victim(self, partition: u64, replica: &Replica, random: &mut Random) -> Option<u64> {
        let (leads, committed) = (replica.is_leader(), || replica.marks().high_water);
        let (own, state, newest) =
            (Some(replica.member().node.0), replica.state(), replica.log().newest_state());
        let is_there = match self {
            // Each turn is a chance, so that the fault falls into any step.
            AmbushTrigger::Creation => {
                return own.filter(|_| {
                    is_created(partition) && state.settings_version().is_none() && random.below(8) == 0
                });
            }
            AmbushTrigger::Deletion => return own.filter(|_| newest.is_deleted() && random.below(8) == 0),
            AmbushTrigger::Control => leads && is_created(partition) && newest != state,
            AmbushTrigger::Joint => !leads && replica.configuration().is_joint(),
            AmbushTrigger::Change => leads && replica.log().configured_at().index > committed(),
            AmbushTrigger::Transfer => match replica.status().transferring_to {
                Some(target) if random.coin() => return Some(target.0),
                target => target.is_some(),
            },
            AmbushTrigger::NewLeader => {
                leads && replica.log().generation_at(committed()) != Some(replica.generation())
            }
        };
        replica.leader().filter(|_| is_there).map(|leader| leader.0)
    }
}

/// The state-triggered faults of a run.
#[derive(Default)]
pub(super) struct Ambush {
    /// The awaited states, each with its number of remaining faults.
    waits: Vec<(AmbushTrigger, u64)>,
    rests_until: u64,
    struck: [u64; AmbushTrigger::ALL.len()],
}

impl Ambush {
    /// Waits for a subset of the states, and for `certain` in any case.
    pub(super) fn draw(certain: Option<AmbushTrigger>, seconds: u64, random: &mut Random) -> Ambush {
        let mut waits = Vec::new();
        for prey in AmbushTrigger::ALL {
            if certain == Some(prey) {
                waits.push((prey, 2 + seconds / 5));
            } else if random.below(3) == 0 {
                waits.push((prey, 1 + seconds / 20));
            }
        }
        Ambush { waits, rests_until: 2 * SECOND, ..Ambush::default() }
    }

    /// Returns the number of injected faults, by the name of the state.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        AmbushTrigger::ALL.map(AmbushTrigger::name).into_iter().zip(self.struck)
    }

    /// Inspects a node after its turn, and may inject a fault.
    pub(super) fn look_at(&mut self, id: u64, cluster: &Cluster, world: &World, random: &mut Random) {
        if world.now() < self.rests_until {
            return;
        }
        for (prey, left) in self.waits.iter_mut().filter(|(_, left)| *left > 0) {
            let Some(process) = cluster.nodes.get(&id).and_then(|node| node.process.as_ref()) else { return };
            let victim = |partition| prey.victim(partition, process.replica(PartitionId(partition))?, random);
            let victim = process.partitions().find_map(victim);
            if let Some(victim) = victim {
                *left -= 1;
                self.struck[*prey as usize] += 1;
                self.rests_until = world.now() + random.between(REST_NS);
                return strike(victim, cluster, world, random);
            }
        }
    }
}

/// Crashes, pauses or isolates the node.
fn strike(victim: u64, cluster: &Cluster, world: &World, random: &mut Random) {
    let time =
        Schedule::pause(random, cluster.profile.election_timeout).min(cluster.profile.election_timeout * 8);
    match random.below(3) {
        0 => world.alarm(world.now() + random.below(CRASH_WITHIN_NS), LOSE + victim),
        1 => world.pause(victim, time),
        _ => {
            for other in cluster.profile.nodes.iter().filter(|other| **other != victim) {
                world.partition(victim, *other);
            }
            world.alarm(world.now() + time.as_nanos() as u64, HEAL + victim);
        }
    }
}
