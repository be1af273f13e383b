//! Transcripts: known hard cases of replication, event by event, with expectations written by hand (`testdata/*.txt`).
//! `testdata/README.md` describes the language.
//!
//! The world checks its invariants after every line as well.

use crate::world::applicable;
use crate::world::disk::{Stored, name};
use crate::world::{ELECTION, Outcome, World, show};
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_consensus::{ChangeRefused, DiskHealth, DiskState, Proposal, ReadOutcome, Refused, Role};
use tidelog_types::{
    At, Authority, Era, Fence, Index, Offset, Position, ResourceId, Sequence, SessionId, SessionKey,
    SessionRef,
};

struct Script {
    world: World,
    /// Read requests by their names.
    reads: BTreeMap<String, u64>,
    refused_reads: BTreeMap<String, Refused>,
    /// The answer to the last request to change the members.
    changed: Option<Result<Position, ChangeRefused>>,
}

type Verdict = Result<(), String>;

fn number<T: core::str::FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word:?} is not a number"))
}

fn numbers(words: &[&str]) -> Result<Vec<u64>, String> {
    words.iter().map(|word| number(word)).collect()
}

/// Parses a list such as `1,2,4`, or `none`.
fn list(words: &str) -> Result<Vec<u64>, String> {
    if words == "none" { Ok(Vec::new()) } else { words.split(',').map(number).collect() }
}

fn answer(changed: &Result<Position, ChangeRefused>) -> String {
    match changed {
        Ok(at) => format!("at {}", at.index),
        Err(ChangeRefused::NotLeader { .. }) => "refused not-leader".into(),
        Err(ChangeRefused::TooEarly) => "refused too-early".into(),
        Err(ChangeRefused::Underway { index }) => format!("refused underway {index}"),
        Err(ChangeRefused::Transferring) => "refused handing-over".into(),
        Err(ChangeRefused::Other { current, .. }) => format!("refused other {current}"),
        Err(ChangeRefused::Invalid(_)) => "refused invalid".into(),
        Err(ChangeRefused::Behind { node, .. }) => format!("refused behind {node}"),
        Err(ChangeRefused::NoMajority) => "refused no-majority".into(),
        Err(ChangeRefused::Damaged) => "refused damaged".into(),
        Err(ChangeRefused::Copies { .. }) => "refused copies".into(),
    }
}

/// Parses a link such as `1->2`.
fn link(word: &str) -> Result<(u64, u64), String> {
    let (from, to) = word.split_once("->").ok_or_else(|| format!("{word:?} is not a link"))?;
    Ok((number(from)?, number(to)?))
}

fn duration(word: &str) -> Result<Duration, String> {
    let ms = word.strip_suffix("ms").ok_or_else(|| format!("{word:?} is not a time in ms"))?;
    Ok(Duration::from_millis(number(ms)?))
}

fn same(what: &str, expected: &str, found: impl ToString) -> Verdict {
    let found = found.to_string();
    ensure(expected == found, &format!("{what}: expected {expected}, found {found}"))
}

fn ensure(holds: bool, otherwise: &str) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

fn refusal(refused: &Refused) -> String {
    match refused {
        Refused::NotLeader { hint: Some(node) } => format!("not-leader {node}"),
        Refused::NotLeader { hint: None } => "not-leader".into(),
        Refused::Busy => "busy".into(),
        Refused::Transferring => "handing-over".into(),
        Refused::SessionExpired => "session-expired".into(),
        Refused::SequenceGap { expected } => format!("sequence-gap {expected}"),
        Refused::SequenceTooOld => "sequence-too-old".into(),
        Refused::SequenceReused { offset } => format!("sequence-reused {offset}"),
        Refused::SessionsFull { .. } => "sessions-full".into(),
        Refused::Mismatch { end } => format!("mismatch {end}"),
        Refused::Diverged { end } => format!("diverged {end}"),
        Refused::Sealed { end } => format!("sealed {end}"),
        Refused::TokenTooOld { newest } => format!("token-too-old {newest}"),
        Refused::FencesFull => "fences-full".into(),
        other => format!("{other:?}"),
    }
}

impl Script {
    fn line(&mut self, words: &[&str]) -> Verdict {
        match words {
            ["nodes", n] => self.world = World::new(number(n)?, 1),
            ["nodes", n, "spare", spares] => {
                self.world = World::with_spares(number(n)?, number(spares)?, 1);
            }
            ["change", node, "voters", voters, "learners", learners] => {
                let (voters, learners) = (list(voters)?, list(learners)?);
                self.changed = self.world.change(number(node)?, None, &voters, &learners);
            }
            ["change", node, "expect", id, "voters", voters, "learners", learners] => {
                let (voters, learners) = (list(voters)?, list(learners)?);
                self.changed = self.world.change(number(node)?, Some(Index(number(id)?)), &voters, &learners);
            }
            ["prepare-recovery", node, generation, "for", chosen, expected] => {
                let answer =
                    match self.world.prepare_recovery(number(node)?, number(generation)?, number(chosen)?) {
                        Some(Ok(true)) => "done",
                        Some(Ok(false)) => "busy",
                        _ => "refused",
                    };
                same("answer", expected, answer)?;
            }
            ["go-on-alone", node, "from", prepared, "keeps", kept, refused @ ..] => {
                match (self.world.recover_alone(number(node)?, number(prepared)?, &list(kept)?), refused) {
                    (Some(Ok(_)), []) | (Some(Err(_)), ["refused"]) => {}
                    (other, _) => return Err(format!("the answer is: {other:?}")),
                }
            }
            ["forget", node] => {
                if self.world.forget(number(node)?) != Some(true) {
                    return Err("nobody says that it was removed".into());
                }
            }
            ["wait", d] => self.world.wait(duration(d)?),
            ["tick", node] => {
                let node = number(node)?;
                let deadline = self.world.replica(node).deadline_before(tidelog_types::Monotonic(u64::MAX));
                self.world.now = self.world.now.max(deadline);
                self.world.tick(node);
            }
            ["poke", node] => self.world.tick(number(node)?),
            ["run", d, "among", nodes @ ..] => self.world.run(&numbers(nodes)?, duration(d)?),
            ["settle", nodes @ ..] => self.world.settle(&numbers(nodes)?),
            ["elect", node, "among", nodes @ ..] => {
                // No node hears a leader for two time-outs, and then this node campaigns first.
                self.world.wait(ELECTION * 2);
                self.world.tick(number(node)?);
                self.world.settle(&numbers(nodes)?);
            }
            ["deliver", l] => self.deliver(l, None)?,
            ["deliver", l, nth] => self.deliver(l, Some(number::<usize>(nth)?))?,
            ["drop", l] => {
                let (from, to) = link(l)?;
                self.world.take(from, to, None);
            }
            ["drop", l, nth] => {
                let (from, to) = link(l)?;
                self.world.take(from, to, Some(number::<usize>(nth)? - 1));
            }
            ["drop-all"] => self.world.wire.clear(),
            ["dup", l] => {
                let (from, to) = link(l)?;
                let packets = self.world.take(from, to, None);
                self.world.wire.extend(packets.clone());
                self.world.wire.extend(packets);
            }
            ["reorder", l] => {
                let (from, to) = link(l)?;
                let packets = self.world.take(from, to, None);
                self.world.wire.extend(packets.into_iter().rev());
            }
            ["durable", node, "all"] => _ = self.world.durable(number(node)?, usize::MAX),
            ["durable", node, steps] => _ = self.world.durable(number(node)?, number(steps)?),
            ["crash", node] => self.world.crash(number(node)?, 0),
            ["start", node] => self.world.start(number(node)?),
            ["restart", node] => {
                self.world.crash(number(node)?, 0);
                self.world.start(number(node)?);
            }
            ["save", node] => self.world.save(number(node)?),
            ["rollback", node] => {
                ensure(self.world.roll_back(number(node)?), "no disk was saved")?;
                self.world.start(number(node)?);
            }
            ["snapshot", node, covered] => ensure(
                self.world.snapshot(number(node)?, Index(number(covered)?)),
                "the sessions as of then are not known",
            )?,
            ["snapshot", node, covered, "refused"] => ensure(
                !self.world.snapshot(number(node)?, Index(number(covered)?)),
                "the snapshot is marked",
            )?,
            ["install", node, peer] => {
                ensure(self.world.install(number(node)?, number(peer)?), "the snapshot is not installed")?
            }
            ["low-water", node, first] => self.world.raise_low_water(number(node)?, Index(number(first)?)),
            ["set", node, "age", d] => {
                self.world.set_retention(number(node)?, number(d.trim_end_matches("ms"))?, 0)
            }
            ["set", node, "bytes", n] => self.world.set_retention(number(node)?, 0, number(n)?),
            ["retain", node] => _ = self.world.retain(number(node)?),
            ["trim", node, offset] => {
                let trim = Proposal::Trim {
                    below: Offset(number(offset)?).into(),
                    hint: Index::ZERO,
                    by: Authority::Force,
                };
                self.world.submit(number(node)?, "trim", "", trim);
            }
            ["seal", node] => {
                _ = self.world.submit(number(node)?, "seal", "", Proposal::Seal { by: Authority::Force })
            }
            ["crash", node, "suspect"] => self.world.crash_suspect(number(node)?),
            ["rot", node, index] => {
                ensure(self.world.rot(number(node)?, number(index)?), "there is nothing to rot")?
            }
            ["fetch", node, peer] => {
                ensure(self.world.fetch(number(node)?, number(peer)?), "nothing is wanted")?
            }
            ["fetch", node, peer, "from", index] => {
                let from = Index(number(index)?);
                ensure(self.world.fetch_from(number(node)?, number(peer)?, from), "nothing is wanted there")?;
            }
            ["fetch-base", node, peer] => {
                ensure(self.world.fetch_base(number(node)?, number(peer)?), "no base is wanted")?
            }
            ["rot-base", node] => ensure(self.world.rot_base(number(node)?), "there is no base")?,
            ["disk", node, health] => self.disk(node, health, 0)?,
            ["disk", node, health, oldest] => {
                self.disk(node, health, u64::try_from(duration(oldest)?.as_millis()).unwrap_or(u64::MAX))?;
            }
            ["pause", node] => self.world.paused(number(node)?),
            ["ended", node, peer] => self.world.process_ended(number(node)?, number(peer)?),
            ["beat", node, peer] => self.world.shard_heartbeat_with_mark(number(node)?, number(peer)?),
            ["pledge", node, peer, time] => {
                self.world.promise_lease(number(node)?, number(peer)?, duration(time)?);
            }
            ["beats-end", node, peer] => self.world.end_shard_heartbeats(number(node)?, number(peer)?),
            ["over", node, peer, generation] => {
                self.world.end_followed_leadership(number(node)?, number(peer)?, number(generation)?);
            }
            ["down", node, peer] => self.world.channel(number(node)?, number(peer)?, false),
            ["up", node, peer] => self.world.channel(number(node)?, number(peer)?, true),
            ["skew", node, d] => {
                let node = number(node)?;
                self.world.node_mut(node).skew_ms = number(d.trim_end_matches("ms"))?;
            }
            ["hints", "none"] => {
                self.world.nodes.values_mut().for_each(|node| node.disk.forgets_marks = true);
            }
            ["fit", n] => self.world.fit_max = number(n)?,
            ["propose", node, payload] => _ = self.world.propose(number(node)?, payload, None, None),
            ["propose", node, payload, "session", s, "sequence", q] => {
                let session = SessionRef { session: SessionId(number(s)?), sequence: Sequence(number(q)?) };
                self.world.propose(number(node)?, payload, Some(session), None);
            }
            ["propose", node, payload, "behind", end] => {
                let (offset, era) =
                    end.split_once('@').map_or((*end, None), |(offset, era)| (offset, Some(era)));
                let expect =
                    At { offset: Offset(number(offset)?), era: era.map(number).transpose()?.map(Era) };
                self.world.conditions = (None, Some(expect));
                self.world.propose(number(node)?, payload, None, None);
            }
            ["propose", node, payload, "fence", fence] => {
                let (resource, token) = fence.split_once(':').ok_or("a fence is RESOURCE:TOKEN")?;
                let fence = Fence { resource: ResourceId::own(number(resource)?), token: number(token)? };
                self.world.conditions = (Some(fence), None);
                self.world.propose(number(node)?, payload, None, None);
            }
            ["propose", node, name, "session", s, "sequence", q, "again", payload] => {
                let session = SessionRef { session: SessionId(number(s)?), sequence: Sequence(number(q)?) };
                self.world.propose_as(number(node)?, name, payload, Some(session), None);
            }
            ["expiry", d] => self.world.session_expiry = duration(d)?,
            ["open", node, payload, "key", key] => {
                _ = self.world.propose(number(node)?, payload, None, Some(SessionKey(number(key)?)))
            }
            ["transfer", node] => _ = self.world.transfer(number(node)?, None),
            ["transfer", node, "to", to] => _ = self.world.transfer(number(node)?, Some(number(to)?)),
            [verb @ ("read" | "ask"), node, name] => {
                let id = self.reads.len() as u64 + 1;
                self.reads.insert((*name).into(), id);
                let node = number(node)?;
                let asked = match *verb {
                    "ask" => self.world.read_anywhere(node, id),
                    _ => self.world.read(node, id),
                };
                if let Some(Err(refused)) = asked {
                    self.refused_reads.insert((*name).into(), refused);
                }
            }
            ["expect", rest @ ..] => return self.expect(rest),
            _ => return Err("not a line of the language".into()),
        }
        Ok(())
    }

    fn disk(&mut self, node: &str, health: &str, oldest_ms: u64) -> Verdict {
        let health = match health {
            "steady" => DiskHealth::Steady,
            "behind" => DiskHealth::Behind,
            "stalled" => DiskHealth::Stalled,
            _ => return Err(format!("{health:?} is nothing that a disk is")),
        };
        self.world.node_mut(number(node)?).health = DiskState { oldest_ms, health };
        Ok(())
    }

    fn deliver(&mut self, word: &str, nth: Option<usize>) -> Verdict {
        let (from, to) = link(word)?;
        let packets = self.world.take(from, to, nth.map(|n| n - 1));
        if packets.is_empty() {
            return Err("nothing to deliver".into());
        }
        for packet in packets {
            self.world.deliver(packet);
        }
        Ok(())
    }

    fn expect(&self, words: &[&str]) -> Verdict {
        match words {
            ["wire", l, "nothing"] => {
                let found = self.on_wire(l)?;
                if found.is_empty() { Ok(()) } else { Err(format!("found {found:?}")) }
            }
            ["wire", l, "no", kind] => {
                let found = self.on_wire(l)?;
                let of_kind = found.iter().any(|m| m.split(' ').next() == Some(kind));
                if of_kind { Err(format!("found {found:?}")) } else { Ok(()) }
            }
            ["wire", l, message @ ..] => {
                let (found, expected) = (self.on_wire(l)?, message.join(" "));
                if found.contains(&expected) { Ok(()) } else { Err(format!("found {found:?}")) }
            }
            ["change", found @ ..] => {
                let changed = self.changed.as_ref().ok_or("nobody asked for other members")?;
                same("change", &found.join(" "), answer(changed))
            }
            ["read", name, answer @ ..] => {
                let found = match (self.refused_reads.get(*name), self.reads.get(*name)) {
                    (Some(refused), _) => format!("refused {}", refusal(refused)),
                    (None, Some(id)) => match self.world.reads.get(id).and_then(|(_, answer)| *answer) {
                        None => "waiting".into(),
                        Some(ReadOutcome::At(index)) => format!("at {index}"),
                        Some(ReadOutcome::NotLeader) => "not-leader".into(),
                    },
                    (None, None) => return Err(format!("there is no read {name}")),
                };
                same("read", &answer.join(" "), &found)
            }
            ["transfer", outcome @ ..] => same("transfer", &outcome.join(" "), &self.world.transferred),
            ["request", payload, outcome @ ..] => {
                let found = match self.world.outcomes.get(*payload) {
                    None => return Err(format!("nobody proposed {payload}")),
                    Some(Outcome::Waiting) => "waiting".into(),
                    Some(Outcome::Acked(index)) => format!("acked {index}"),
                    Some(Outcome::Unknown) => "unknown".into(),
                    Some(Outcome::Refused(refused)) => format!("refused {}", refusal(refused)),
                };
                same("outcome", &outcome.join(" "), &found)
            }
            [node, rest @ ..] => self.expect_node(number(node)?, rest),
            [] => Err("expect what?".into()),
        }
    }

    fn on_wire(&self, word: &str) -> Result<Vec<String>, String> {
        let (from, to) = link(word)?;
        Ok(self.world.wire.iter().filter(|p| p.from == from && p.to == to).map(show).collect())
    }

    /// Returns whether `word` holds for a node, if it is one of the words that `not` can precede.
    fn flag(&self, id: u64, word: &str) -> Option<bool> {
        let replica = self.world.replica(id);
        Some(match word {
            "quiet" => replica.is_quiet(),
            "leased" => replica.lease().and_then(|lease| lease.read_index(self.world.now)).is_some(),
            "fresh" => replica.fresh_since(self.world.clock(id)).is_some(),
            "vouched" => replica.status().quiesced,
            "barred" => replica.status().excluded,
            _ => return None,
        })
    }

    fn expect_node(&self, id: u64, words: &[&str]) -> Verdict {
        let node = self.world.node(id);
        let listed = |log: &[Stored]| log.iter().map(Stored::show).collect::<Vec<_>>().join(" ");
        match words {
            ["log", entries @ ..] => same("log", &entries.join(" "), listed(node.disk.log())),
            ["disk", entries @ ..] => same("disk", &entries.join(" "), listed(&node.disk.durable)),
            ["mark", n] => same("mark", n, node.replica().marks().high_water),
            ["durable", n] => same("durable", n, node.replica().marks().durable),
            ["generation", n] => same("generation", n, node.replica().generation()),
            ["vote", n] => {
                let vote = node.replica().status().vote.map_or("none".into(), |v| v.to_string());
                same("vote", n, &vote)
            }
            ["leader", n] => {
                let leader = node.replica().leader().map_or("none".into(), |v| v.to_string());
                same("leader", n, &leader)
            }
            ["configuration", members] => {
                same("configuration", members, name(node.replica().configuration()))
            }
            ["configured", n] => same("configuration's entry", n, node.replica().log().configured_at().index),
            ["absent"] => same("a replica", "false", node.holds()),
            ["added", n] => same("its number", n, node.replica().member().added.index),
            ["damaged", n] => same("damaged", n, node.replica().log().damaged_entries()),
            ["suspect", n] => same("suspect", n, node.replica().log().suspect_entries()),
            ["applicable", n] => same("applicable", n, applicable(node.replica().marks())),
            ["malformed", n] => same("malformed", n, node.replica().status().malformed_messages),
            ["low-water", n] => same("low-water", n, node.replica().marks().low_water),
            ["offsets", range] => same(
                "offsets",
                range,
                format!("{}..{}", node.replica().state().start(), node.replica().end_offset()),
            ),
            ["log-start", n] => same("log-start", n, node.replica().status().log_start),
            ["snapshot", n] => same("snapshot", n, node.replica().log().snapshot().index),
            [which @ ("short" | "lost"), peers @ ..] => {
                let all = node.replica().followers();
                let found = all.filter(|peer| if *which == "lost" { peer.lost } else { peer.needs_snapshot });
                let found = Vec::from_iter(found.map(|peer| peer.node.to_string())).join(" ");
                same(which, &peers.join(" "), if found.is_empty() { "nobody" } else { &found })
            }
            ["not", word] => same(word, "false", self.flag(id, word).ok_or("not a line of the language")?),
            [word] if let Some(found) = self.flag(id, word) => same(word, "true", found),
            ["stamp", index, ms] => {
                let at = number::<usize>(index)? - 1;
                let entry = node.disk.log().get(at).ok_or("no such entry")?;
                let truth = 1_700_000_000_000 + self.world.now.0 / 1_000_000;
                let off = i128::from(entry.meta.timestamp.0) - i128::from(truth);
                same("stamp, against the true time", ms, format!("{off}ms"))
            }
            [role] => {
                let found = match node.replica().status().role {
                    Role::Leader => "leads",
                    Role::Follower => "follows",
                    Role::Candidate => "campaigns",
                    other => panic!("the language has no word for a {other}"),
                };
                same("role", role, found)
            }
            _ => Err("not a line of the language".into()),
        }
    }
}

fn play(name: &str) {
    let path = format!("{}/tests/testdata/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
    let mut script = Script {
        world: World::new(3, 1),
        reads: BTreeMap::new(),
        refused_reads: BTreeMap::new(),
        changed: None,
    };
    let mut expectations = 0;
    for (at, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        if words.is_empty() {
            continue;
        }
        script.world.event = format!("{name}.txt:{}: {}", at + 1, line.trim());
        expectations += usize::from(words[0] == "expect");
        if let Err(why) = script.line(&words) {
            let wire: Vec<String> =
                script.world.wire.iter().map(|p| format!("  {}->{} {}", p.from, p.to, show(p))).collect();
            panic!("{}\n{why}\non the wire:\n{}", script.world.event, wire.join("\n"));
        }
    }
    assert!(expectations > 0, "{name}.txt expects nothing");
}

macro_rules! transcripts {
    ($($name:ident)*) => {
        $(#[test] fn $name() { play(stringify!($name)); })*

        #[test]
        fn every_transcript_is_played() {
            let dir = format!("{}/tests/testdata", env!("CARGO_MANIFEST_DIR"));
            let mut found: Vec<String> = std::fs::read_dir(dir)
                .unwrap()
                .filter_map(|file| file.unwrap().file_name().into_string().unwrap().strip_suffix(".txt").map(String::from))
                .collect();
            found.sort();
            assert_eq!(found, [$(stringify!($name)),*]);
        }
    };
}

transcripts! {
    acknowledgement_waits_for_the_repair
    base_has_the_members_of_then
    base_is_installed
    base_keeps_what_is_committed
    candidate_installs_a_snapshot
    check_quorum
    configuration_is_cut
    cut_and_reused_index
    damage_below_the_others_logs
    damaged_candidate_cuts
    damaged_candidate_is_healed
    damaged_configurations_are_not_alone
    damaged_follower
    damaged_is_not_lost
    damaged_longest_log
    deposed_with_requests_waiting
    divergent_follower
    duplicated_and_reordered
    even_voters
    expected_end_is_cut
    fence_is_cut
    fences_bar_late_holders
    figure_8
    first_append
    follower_behind_the_base
    follower_below_the_base
    follower_reads
    follower_reads_and_a_deposed_leader
    follower_reads_of_an_earlier_life
    freshness
    hand_over
    hand_over_is_late
    helical_damage
    joint_check_quorum
    joint_commit
    joint_commit_outgoing
    joint_read_rounds
    joint_replicated_time
    joint_votes
    kip_101
    late_confirmation_of_a_removed_replica
    late_reply
    late_vote
    leader_damaged
    leader_leaves
    leader_process_ended
    leader_reopened
    learner_becomes_a_voter
    leases
    log_start
    lost_base_is_asked_for
    lost_configuration_votes_and_waits
    lost_majority_removes_a_survivor
    lost_majority_returns_early
    lost_messages
    lost_quorum
    low_water_order
    mistyped_newcomer
    newcomers_do_not_deny
    next_leader_ends_a_joint_configuration
    offsets_behind_damage
    orphan_gives_way
    pre_vote
    quiet_ends
    quiet_partition
    read_index
    recovery_drops_an_undecidable_entry
    recovery_during_a_transfer
    recovery_is_abandoned
    recovery_keeps_committed_entries
    recovery_keeps_learners
    recovery_needs_what_a_base_tells
    refusals_before_a_confirmation
    removal_is_cut
    removed_replica_does_not_disrupt
    removed_replica_with_beats
    repair_below_a_mark_on_its_way
    repair_goes_round
    repetition_backs_off
    replicated_time
    restarted_voter_is_silent
    rolled_back_between_leaderships
    rolled_back_follower
    seal_is_cut
    second_recovery
    session_below_the_base
    session_expires
    session_expiry_is_cut
    session_gap_is_cut
    session_over_failover
    session_sequence_reused
    single_voter
    single_voter_finds_damage
    snapshot_below_a_pending_low_water_mark
    stale_leader
    stale_round
    stalled_leader_leads_on
    stalled_replica_stands_back
    sticky_leader
    successors_are_heard
    suspect_is_cut
    transfer
    transfer_is_aborted
    transfer_is_refused
    transfer_waits_for_the_whole_log
    vote_before_reply
    vote_log_check
}
