//! Data-driven tests of the known hard cases of replication. Each *transcript* (`testdata/*.txt`) scripts a scenario
//! event by event, with hand-written expectations. `testdata/README.md` describes the language.
//!
//! The simulated cluster (`World`) also checks its invariants after every line.

use crate::world::disk::{StoredEntry, show_configuration};
use crate::world::last_applicable;
use crate::world::{ELECTION_TIMEOUT, Forgery, Outcome, PartitionKind, World, show};
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_consensus::{ChangeRejected, DiskHealth, DiskState, Proposal, ReadOutcome, Rejection, Role};
use tidelog_types::{
    Authority, Fence, Index, Offset, OffsetAndEpoch, Position, RecoveryEpoch, ResourceId, Sequence,
    SessionId, SessionKey, SessionRef,
};

/// The seed of the replicas' election jitter.
const SEED: u64 = 1;

/// Plays the lines of a transcript.
pub(crate) struct Interpreter {
    pub(crate) world: World,
    /// Maps the name of each read request to its id.
    reads: BTreeMap<String, u64>,
    /// The reads that were rejected at once, by name.
    rejected_reads: BTreeMap<String, Rejection>,
    /// The result of the last membership change request.
    last_change: Option<Result<Position, ChangeRejected>>,
}

pub(crate) type LineResult = Result<(), String>;

pub(crate) fn number<T: core::str::FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word:?} is not a number"))
}

pub(crate) fn numbers(words: &[&str]) -> Result<Vec<u64>, String> {
    words.iter().map(|word| number(word)).collect()
}

/// Parses a list such as `1,2,4`, or `none`.
pub(crate) fn list(words: &str) -> Result<Vec<u64>, String> {
    if words == "none" { Ok(Vec::new()) } else { words.split(',').map(number).collect() }
}

fn format_change_result(result: &Result<Position, ChangeRejected>) -> String {
    match result {
        Ok(position) => format!("at {}", position.index),
        Err(ChangeRejected::NotLeader { .. }) => "rejected not-leader".into(),
        Err(ChangeRejected::LeaderNotReady) => "rejected too-early".into(),
        Err(ChangeRejected::InProgress { index }) => format!("rejected in-progress {index}"),
        Err(ChangeRejected::Transferring) => "rejected transferring".into(),
        Err(ChangeRejected::ConfigurationMismatch { current, .. }) => format!("rejected other {current}"),
        Err(ChangeRejected::Invalid(_)) => "rejected invalid".into(),
        Err(ChangeRejected::NotCaughtUp { node, .. }) => format!("rejected behind {node}"),
        Err(ChangeRejected::NoMajority) => "rejected no-majority".into(),
        Err(ChangeRejected::Corrupt) => "rejected corrupt".into(),
        Err(ChangeRejected::TooFewStateCopies { .. }) => "rejected copies".into(),
    }
}

/// Parses a link such as `1->2`.
fn link(word: &str) -> Result<(u64, u64), String> {
    let (from, to) = word.split_once("->").ok_or_else(|| format!("{word:?} is not a link"))?;
    Ok((number(from)?, number(to)?))
}

/// Parses a pattern such as `x.x`, and repeats it to 64 bits. The first character is the lowest bit, and `x` is a 1.
fn bit_pattern(word: &str) -> Result<u64, String> {
    ensure(!word.is_empty() && word.chars().all(|c| "x.".contains(c)), "a pattern consists of `x` and `.`")?;
    Ok((0..64).zip(word.chars().cycle()).map(|(bit, c)| u64::from(c == 'x') << bit).sum())
}

fn duration(word: &str) -> Result<Duration, String> {
    let ms = word.strip_suffix("ms").ok_or_else(|| format!("{word:?} is not a time in ms"))?;
    Ok(Duration::from_millis(number(ms)?))
}

fn expect_eq(label: &str, expected: &str, found: impl ToString) -> LineResult {
    let found = found.to_string();
    ensure(expected == found, &format!("{label}: expected {expected}, found {found}"))
}

fn ensure(condition: bool, message: &str) -> LineResult {
    if condition { Ok(()) } else { Err(message.into()) }
}

fn format_rejection(rejection: &Rejection) -> String {
    match rejection {
        Rejection::NotLeader { hint: Some(node) } => format!("not-leader {node}"),
        Rejection::NotLeader { hint: None } => "not-leader".into(),
        Rejection::Busy => "busy".into(),
        Rejection::Transferring => "transferring".into(),
        Rejection::SessionExpired => "session-expired".into(),
        Rejection::SequenceGap { expected } => format!("sequence-gap {expected}"),
        Rejection::SequenceTooOld => "sequence-too-old".into(),
        Rejection::SequenceReused { offset } => format!("sequence-reused {offset}"),
        Rejection::SessionsFull { .. } => "sessions-full".into(),
        Rejection::Mismatch { end } => format!("mismatch {end}"),
        Rejection::Diverged { end } => format!("diverged {end}"),
        Rejection::Sealed { end } => format!("sealed {end}"),
        Rejection::TokenTooOld { newest } => format!("token-too-old {newest}"),
        Rejection::FencesFull => "fences-full".into(),
        other => format!("{other:?}"),
    }
}

impl Interpreter {
    pub(crate) fn new() -> Interpreter {
        Interpreter {
            world: World::new(3, SEED),
            reads: BTreeMap::new(),
            rejected_reads: BTreeMap::new(),
            last_change: None,
        }
    }

    /// Plays one line, which has no comment. A violated invariant causes a panic instead of an error.
    pub(crate) fn play(&mut self, line: &str) -> LineResult {
        self.run_line(&Vec::from_iter(line.split_ascii_whitespace()))
    }

    fn run_line(&mut self, words: &[&str]) -> LineResult {
        match words {
            ["nodes", voters] => self.world = World::new(number(voters)?, SEED),
            ["nodes", voters, "spare", spares] => {
                self.world = World::of_kind(PartitionKind::Bare, number(voters)?, number(spares)?, SEED);
            }
            ["nodes", voters, "spare", spares, "kind", kind, "seed", seed] => {
                let (kind, _) =
                    PartitionKind::ALL.into_iter().find(|(_, name)| name == kind).ok_or("unknown kind")?;
                self.world = World::of_kind(kind, number(voters)?, number(spares)?, number(seed)?);
            }
            ["recover", "among", nodes @ ..] => _ = self.world.recover(&numbers(nodes)?),
            ["restore", node, "begin"] => self.world.set_restoring(number(node)?, true),
            ["restore", node, "record"] => self.world.import_record(number(node)?),
            ["restore", node, "epoch"] => self.world.begin_recovery_epoch(number(node)?),
            ["restore", node, "end"] | ["settings", node] => self.world.set_restoring(number(node)?, false),
            ["carry", node] => self.world.carry(number(node)?),
            ["compact", node] => self.world.compact(number(node)?),
            ["change", node, "voters", voters, "learners", learners] => {
                let voters = list(voters)?;
                let learners = list(learners)?;
                self.last_change = self.world.change_membership(number(node)?, None, &voters, &learners);
            }
            ["change", node, "expect", id, "voters", voters, "learners", learners] => {
                let voters = list(voters)?;
                let learners = list(learners)?;
                self.last_change =
                    self.world.change_membership(number(node)?, Some(Index(number(id)?)), &voters, &learners);
            }
            ["prepare-recovery", node, generation, "for", recovering_node, expected] => {
                let outcome = match self.world.prepare_recovery(
                    number(node)?,
                    number(generation)?,
                    number(recovering_node)?,
                ) {
                    Some(Ok(true)) => "done",
                    Some(Ok(false)) => "busy",
                    _ => "rejected",
                };
                expect_eq("answer", expected, outcome)?;
            }
            [
                "finish-recovery",
                node,
                "from",
                prepared_generation,
                "keeps",
                retained_nodes,
                rejected @ ..,
            ] => {
                match (
                    self.world.recover_alone(
                        number(node)?,
                        number(prepared_generation)?,
                        &list(retained_nodes)?,
                    ),
                    rejected,
                ) {
                    (Some(Ok(_)), []) | (Some(Err(_)), ["rejected"]) => {}
                    (other, _) => return Err(format!("unexpected result: {other:?}")),
                }
            }
            ["forget", node] => {
                if self.world.forget(number(node)?) != Some(true) {
                    return Err("no peer has reported the replica as removed".into());
                }
            }
            ["wait", duration_word] => self.world.advance_time(duration(duration_word)?),
            ["tick", node] => {
                let node = number(node)?;
                let deadline = self.world.replica(node).deadline_before(tidelog_types::Monotonic(u64::MAX));
                self.world.now = self.world.now.max(deadline);
                self.world.tick(node);
            }
            ["poke", node] => self.world.tick(number(node)?),
            ["run", duration_word, "among", nodes @ ..] => {
                self.world.run(&numbers(nodes)?, duration(duration_word)?)
            }
            ["exchange", nodes @ ..] => _ = self.world.exchange(&numbers(nodes)?),
            ["settle", nodes @ ..] => self.world.settle(&numbers(nodes)?),
            ["elect", node, "among", nodes @ ..] => {
                // No node hears from a leader for two election timeouts, and then this node campaigns first.
                self.world.advance_time(ELECTION_TIMEOUT * 2);
                self.world.tick(number(node)?);
                self.world.settle(&numbers(nodes)?);
            }
            ["deliver", link_word] => self.deliver(link_word, None)?,
            ["deliver", link_word, nth] => self.deliver(link_word, Some(number::<usize>(nth)?))?,
            ["drop", link_word] => {
                let (from, to) = link(link_word)?;
                self.world.take_packets(from, to, None);
            }
            ["drop", link_word, nth] => {
                let (from, to) = link(link_word)?;
                self.world.take_packets(from, to, Some(number::<usize>(nth)? - 1));
            }
            ["drop-all"] => self.world.wire.clear(),
            ["dup", link_word] => {
                let (from, to) = link(link_word)?;
                let packets = self.world.take_packets(from, to, None);
                self.world.wire.extend(packets.clone());
                self.world.wire.extend(packets);
            }
            ["reorder", link_word] => {
                let (from, to) = link(link_word)?;
                let packets = self.world.take_packets(from, to, None);
                self.world.wire.extend(packets.into_iter().rev());
            }
            ["durable", node, "all"] => _ = self.world.make_durable(number(node)?, usize::MAX),
            ["durable", node, steps] => _ = self.world.make_durable(number(node)?, number(steps)?),
            ["crash", node] => self.world.crash(number(node)?, 0),
            ["crash", node, "after", steps] => {
                let node = number(node)?;
                self.world
                    .crash(node, number::<usize>(steps)?.min(self.world.node(node).disk.pending_count()));
            }
            ["power-loss", fault @ ("torn" | "corrupt"), victims @ ..] => {
                self.world.checker.on_power_loss();
                for victim in victims {
                    let (node, pattern) = victim.split_once(':').ok_or("a victim is NODE:PATTERN")?;
                    self.world.crash_torn(
                        number(node)?,
                        usize::MAX,
                        bit_pattern(pattern)?,
                        *fault == "corrupt",
                    );
                }
            }
            ["lose-state", node] => self.world.lose_state(number(node)?),
            ["checkpoint", node] => self.world.checkpoint(number(node)?),
            ["start", node] => self.world.start(number(node)?),
            ["restart", node] => {
                self.world.crash(number(node)?, 0);
                self.world.start(number(node)?);
            }
            ["save", node] => self.world.save_disk(number(node)?),
            ["rollback", node] => {
                ensure(self.world.roll_back(number(node)?), "no disk was saved")?;
                self.world.start(number(node)?);
            }
            ["snapshot", node, covered_index] => ensure(
                self.world.snapshot(number(node)?, Index(number(covered_index)?)),
                "the sessions as of that index are not known",
            )?,
            ["snapshot", node, covered_index, "rejected"] => ensure(
                !self.world.snapshot(number(node)?, Index(number(covered_index)?)),
                "the snapshot was accepted",
            )?,
            ["snapshot", node] => ensure(self.world.snapshot_applied(number(node)?), "no snapshot is due")?,
            ["fetch-snapshot", node, peer] => {
                ensure(self.world.fetch_snapshot(number(node)?, number(peer)?), "no snapshot is needed")?
            }
            ["install", node] => ensure(self.world.install_download(number(node)?), "no snapshot is ready")?,
            ["release", node] => {
                ensure(self.world.release_entries(number(node)?), "no entry can be removed")?
            }
            ["install", node, peer] => {
                ensure(self.world.install(number(node)?, number(peer)?), "the snapshot is not installed")?
            }
            ["low-water", node, first] => self.world.raise_low_water(number(node)?, Index(number(first)?)),
            ["set", node, "age", duration_word] => {
                self.world.set_retention(number(node)?, number(duration_word.trim_end_matches("ms"))?, 0)
            }
            ["set", node, "bytes", n] => self.world.set_retention(number(node)?, 0, number(n)?),
            ["retain", node] => _ = self.world.apply_retention(number(node)?),
            ["trim", node, offset] => {
                let trim = Proposal::Trim {
                    below: Offset(number(offset)?).into(),
                    hint: Index::ZERO,
                    authority: Authority::Force,
                };
                self.world.submit(number(node)?, "trim", "", trim);
            }
            ["seal", node] => {
                _ = self.world.submit(
                    number(node)?,
                    "seal",
                    "",
                    Proposal::Seal { authority: Authority::Force },
                )
            }
            ["crash", node, "suspect"] => {
                self.world.checker.on_power_loss();
                self.world.crash_torn(number(node)?, 1, u64::MAX, false);
            }
            ["repair", node] => self.world.poll_repairs(number(node)?),
            ["corrupt", node, index] => ensure(
                self.world.corrupt_entry(number(node)?, number(index)?),
                "there is no entry to corrupt",
            )?,
            ["read-corrupt", node, index] => ensure(
                self.world.read_corrupt_entry(number(node)?, number(index)?),
                "the entry is not corrupt",
            )?,
            ["fetch", node, peer] => {
                ensure(self.world.fetch(number(node)?, number(peer)?), "no entry needs repair")?
            }
            ["fetch", node, peer, "from", index] => {
                let from = Index(number(index)?);
                ensure(
                    self.world.fetch_from(number(node)?, number(peer)?, from),
                    "no entry from that index on needs repair",
                )?;
            }
            ["fetch-snapshot-point", node, peer] => ensure(
                self.world.fetch_snapshot_point(number(node)?, number(peer)?),
                "no snapshot point is needed",
            )?,
            ["corrupt-snapshot-point", node] => {
                ensure(self.world.corrupt_snapshot_point(number(node)?), "there is no snapshot point")?
            }
            ["disk", node, health] => self.set_disk_health(node, health, 0)?,
            ["disk", node, health, oldest_write_age] => {
                self.set_disk_health(
                    node,
                    health,
                    u64::try_from(duration(oldest_write_age)?.as_millis()).unwrap_or(u64::MAX),
                )?;
            }
            ["pause", node] => self.world.report_pause(number(node)?),
            ["ended", node, peer] => self.world.report_process_exit(number(node)?, number(peer)?),
            ["beat", node, peer] => self.world.shard_heartbeat_with_mark(number(node)?, number(peer)?),
            ["lease-promise", node, peer, time] => {
                self.world.promise_lease(number(node)?, number(peer)?, duration(time)?);
            }
            ["beats-end", node, peer] => self.world.end_shard_heartbeats(number(node)?, number(peer)?),
            ["over", node, peer, generation] => {
                self.world.report_role_ended(number(node)?, number(peer)?, number(generation)?);
            }
            ["beats-end"] => self.world.end_all_shard_heartbeats(),
            ["down", node, peer] => self.world.set_channel(number(node)?, number(peer)?, false),
            ["up", node, peer] => self.world.set_channel(number(node)?, number(peer)?, true),
            ["cut", node, peer] => self.world.cut_link(number(node)?, number(peer)?),
            ["heal", node, peer] => self.world.heal_link(number(node)?, number(peer)?),
            ["congested", node, peer] => self.world.report_congestion(number(node)?, number(peer)?),
            ["beats", node, "lease", time, "among", nodes @ ..] => {
                self.world.broadcast_shard_heartbeat(number(node)?, &numbers(nodes)?, duration(time)?)
            }
            ["shrink", node] => self.world.shrink(number(node)?),
            ["release-corrupt", node] => self.world.release_corrupt_entries(number(node)?),
            ["try", "forgery", link_word, "generation", generation, "offset", offset] => {
                let (from, to) = link(link_word)?;
                let forgery = Forgery { generation: number(generation)?, offset: number(offset)? };
                self.world.try_forgery(from, to, forgery);
            }
            ["try", "exclusion", node] => self.world.try_exclusion(number(node)?),
            ["try", "rollback", node] => self.world.try_rollback(number(node)?),
            ["try", "recovery", node, "for", chosen, "after", silence, "error", error] => {
                self.world.try_recovery(number(node)?, number(chosen)?, duration(silence)?, number(error)?)
            }
            ["try", "snapshot-points", node] => self.world.try_snapshot_points(number(node)?),
            ["skew", node, duration_word] => {
                let node = number(node)?;
                self.world.node_mut(node).skew_ms = number(duration_word.trim_end_matches("ms"))?;
            }
            ["hints", "none"] => {
                self.world.nodes.values_mut().for_each(|node| node.disk.omits_hints = true);
            }
            ["hints", node, hints @ ("none" | "all")] => {
                self.world.node_mut(number(node)?).disk.omits_hints = *hints == "none";
            }
            ["fit", n] => self.world.append_entries_max = number(n)?,
            ["propose", node, payload] => _ = self.world.propose(number(node)?, payload, None, None),
            ["propose", node, payload, "session", session_id, "sequence", sequence] => {
                let session = SessionRef {
                    session: SessionId(number(session_id)?),
                    sequence: Sequence(number(sequence)?),
                };
                self.world.propose(number(node)?, payload, Some(session), None);
            }
            ["propose", node, payload, "at", end] => {
                let (offset, recovery_epoch) = end
                    .split_once('@')
                    .map_or((*end, None), |(offset, recovery_epoch)| (offset, Some(recovery_epoch)));
                let expected_end = OffsetAndEpoch {
                    offset: Offset(number(offset)?),
                    recovery_epoch: recovery_epoch.map(number).transpose()?.map(RecoveryEpoch),
                };
                self.world.next_conditions = (None, Some(expected_end));
                self.world.propose(number(node)?, payload, None, None);
            }
            ["propose", node, payload, "fence", fence] => {
                let (resource, token) = fence.split_once(':').ok_or("a fence is RESOURCE:TOKEN")?;
                let fence =
                    Fence { resource: ResourceId::numbered(number(resource)?), token: number(token)? };
                self.world.next_conditions = (Some(fence), None);
                self.world.propose(number(node)?, payload, None, None);
            }
            ["propose", node, name, "session", session_id, "sequence", sequence, "again", payload] => {
                let session = SessionRef {
                    session: SessionId(number(session_id)?),
                    sequence: Sequence(number(sequence)?),
                };
                self.world.propose_as(number(node)?, name, payload, Some(session), None);
            }
            ["expiry", duration_word] => self.world.session_expiry = duration(duration_word)?,
            ["open", node, payload, "key", key] => {
                _ = self.world.propose(number(node)?, payload, None, Some(SessionKey(number(key)?)))
            }
            ["transfer", node] => _ = self.world.transfer(number(node)?, None),
            ["transfer", node, "to", to] => _ = self.world.transfer(number(node)?, Some(number(to)?)),
            [verb @ ("read" | "read-anywhere"), node, name] => {
                let id = self.reads.len() as u64 + 1;
                self.reads.insert((*name).into(), id);
                let node = number(node)?;
                let result = match *verb {
                    "read-anywhere" => self.world.read_anywhere(node, id),
                    _ => self.world.read(node, id),
                };
                if let Some(Err(rejected)) = result {
                    self.rejected_reads.insert((*name).into(), rejected);
                }
            }
            ["expect", "progress", "among", nodes @ ..] => self.world.check_progress(&numbers(nodes)?)?,
            ["expect", rest @ ..] => return self.expect(rest),
            _ => return crate::requests::play(&mut self.world, words),
        }
        Ok(())
    }

    fn set_disk_health(&mut self, node: &str, health: &str, oldest_write_age_ms: u64) -> LineResult {
        let health = match health {
            "steady" => DiskHealth::Steady,
            "deprioritized" => DiskHealth::Deprioritized,
            "stalled" => DiskHealth::Stalled,
            _ => return Err(format!("{health:?} is not a disk health state")),
        };
        self.world.node_mut(number(node)?).health = DiskState { oldest_write_age_ms, health };
        Ok(())
    }

    /// Delivers the packets in flight on a link: all of them, or only the `nth`, counted from 1.
    fn deliver(&mut self, word: &str, nth: Option<usize>) -> LineResult {
        let (from, to) = link(word)?;
        let packets = self.world.take_packets(from, to, nth.map(|n| n - 1));
        if packets.is_empty() {
            return Err("nothing to deliver".into());
        }
        for packet in packets {
            self.world.deliver(packet);
        }
        Ok(())
    }

    fn expect(&self, words: &[&str]) -> LineResult {
        match words {
            // The "wire" holds the packets in flight.
            ["wire", link_word, "nothing"] => {
                let found = self.messages_in_flight(link_word)?;
                if found.is_empty() { Ok(()) } else { Err(format!("found {found:?}")) }
            }
            ["wire", link_word, "no", kind] => {
                let found = self.messages_in_flight(link_word)?;
                let of_kind = found.iter().any(|m| m.split(' ').next() == Some(kind));
                if of_kind { Err(format!("found {found:?}")) } else { Ok(()) }
            }
            ["wire", link_word, message @ ..] => {
                let found = self.messages_in_flight(link_word)?;
                let expected = message.join(" ");
                if found.contains(&expected) { Ok(()) } else { Err(format!("found {found:?}")) }
            }
            ["change", expected @ ..] => {
                let result = self.last_change.as_ref().ok_or("no membership change was requested")?;
                expect_eq("change", &expected.join(" "), format_change_result(result))
            }
            ["read", name, outcome @ ..] => {
                let found = match (self.rejected_reads.get(*name), self.reads.get(*name)) {
                    (Some(rejected), _) => format!("rejected {}", format_rejection(rejected)),
                    (None, Some(id)) => match self.world.reads.get(id).and_then(|(_, outcome)| *outcome) {
                        None => "waiting".into(),
                        Some(ReadOutcome::At(index)) => format!("at {index}"),
                        Some(ReadOutcome::NotLeader) => "not-leader".into(),
                    },
                    (None, None) => return Err(format!("there is no read {name}")),
                };
                expect_eq("read", &outcome.join(" "), &found)
            }
            ["transfer", outcome @ ..] => {
                expect_eq("transfer", &outcome.join(" "), &self.world.transfer_outcome)
            }
            ["request", payload, outcome @ ..] => {
                let found = match self.world.outcomes.get(*payload) {
                    None => return Err(format!("nobody proposed {payload}")),
                    Some(Outcome::Waiting) => "waiting".into(),
                    Some(Outcome::Acked(index)) => format!("acked {index}"),
                    Some(Outcome::Unknown) => "unknown".into(),
                    Some(Outcome::Rejected(rejected)) => format!("rejected {}", format_rejection(rejected)),
                };
                expect_eq("outcome", &outcome.join(" "), &found)
            }
            [node, rest @ ..] => self.expect_node(number(node)?, rest),
            [] => Err("`expect` needs an argument".into()),
        }
    }

    fn messages_in_flight(&self, word: &str) -> Result<Vec<String>, String> {
        let (from, to) = link(word)?;
        Ok(self.world.wire.iter().filter(|p| p.from == from && p.to == to).map(show).collect())
    }

    /// Evaluates the boolean property `word` for a node. Returns `None` if `word` is not one of the properties that
    /// `not` can negate.
    fn flag(&self, id: u64, word: &str) -> Option<bool> {
        let replica = self.world.replica(id);
        Some(match word {
            "quiet" => replica.is_quiet(),
            "leased" => replica
                .leading_view()
                .and_then(|leading| leading.lease()?.read_index(self.world.now))
                .is_some(),
            "fresh" => replica.fresh_since(self.world.clock(id)).is_some(),
            "quiesced" => replica.status().quiesced,
            "excluded" => replica.status().excluded,
            _ => return None,
        })
    }

    fn expect_node(&self, id: u64, words: &[&str]) -> LineResult {
        let node = self.world.node(id);
        let format_log =
            |log: &[StoredEntry]| log.iter().map(StoredEntry::show).collect::<Vec<_>>().join(" ");
        match words {
            ["log", entries @ ..] => expect_eq("log", &entries.join(" "), format_log(node.disk.log())),
            ["disk", entries @ ..] => expect_eq("disk", &entries.join(" "), format_log(&node.disk.durable)),
            ["mark", expected] => expect_eq("mark", expected, node.replica().watermarks().high_water),
            ["durable", expected] => expect_eq("durable", expected, node.replica().watermarks().durable),
            ["generation", expected] => expect_eq("generation", expected, node.replica().generation()),
            ["vote", expected] => {
                let vote = node.replica().status().vote.map_or("none".into(), |node_id| node_id.to_string());
                expect_eq("vote", expected, &vote)
            }
            ["leader", expected] => {
                let leader = node.replica().leader().map_or("none".into(), |node_id| node_id.to_string());
                expect_eq("leader", expected, &leader)
            }
            ["configuration", members] => {
                expect_eq("configuration", members, show_configuration(node.replica().configuration()))
            }
            ["configured", expected] => {
                expect_eq("configuration's entry", expected, node.replica().log().configured_at().index)
            }
            ["absent"] => expect_eq("a replica", "false", node.has_replica()),
            ["added", expected] => {
                expect_eq("entry that added the replica", expected, node.replica().member().added_at.index)
            }
            ["corrupt", expected] => expect_eq("corrupt", expected, node.replica().log().corrupt_entries()),
            ["suspect", expected] => expect_eq("suspect", expected, node.replica().log().suspect_entries()),
            ["applied", expected] => expect_eq(
                "applied",
                expected,
                node.machine.as_ref().ok_or("there is no state machine")?.applied,
            ),
            ["applicable", expected] => {
                expect_eq("applicable", expected, last_applicable(node.replica().watermarks()))
            }
            ["malformed", expected] => {
                expect_eq("malformed", expected, node.replica().status().malformed_messages)
            }
            ["low-water", expected] => {
                expect_eq("low-water", expected, node.replica().watermarks().low_water)
            }
            ["offsets", range] => expect_eq(
                "offsets",
                range,
                format!("{}..{}", node.replica().state().start(), node.replica().end_offset()),
            ),
            ["log-start", expected] => {
                expect_eq("log-start", expected, node.replica().durability().log_start())
            }
            ["snapshot", expected] => expect_eq("snapshot", expected, node.replica().log().snapshot().index),
            [property @ ("needs-snapshot" | "lost"), peers @ ..] => {
                let followers = node.replica().followers();
                let found = followers
                    .filter(|peer| if *property == "lost" { peer.lost_entries } else { peer.needs_snapshot });
                let found = Vec::from_iter(found.map(|peer| peer.node.to_string())).join(" ");
                expect_eq(property, &peers.join(" "), if found.is_empty() { "nobody" } else { &found })
            }
            ["not", word] => expect_eq(word, "false", self.flag(id, word).ok_or("unknown property")?),
            [word] if let Some(found) = self.flag(id, word) => expect_eq(word, "true", found),
            ["stamp", index, ms] => {
                let slot = number::<usize>(index)? - 1;
                let entry = node.disk.log().get(slot).ok_or("no such entry")?;
                let true_time_ms = 1_700_000_000_000 + self.world.now.0 / 1_000_000;
                let skew_ms = i128::from(entry.meta.timestamp.0) - i128::from(true_time_ms);
                expect_eq("timestamp relative to true time", ms, format!("{skew_ms}ms"))
            }
            [role] => {
                let found = match node.replica().status().role {
                    Role::Leader => "leads",
                    Role::Follower => "follows",
                    Role::Candidate => "campaigns",
                    other => panic!("the language has no word for a {other}"),
                };
                expect_eq("role", role, found)
            }
            _ => Err("unknown expectation".into()),
        }
    }
}

fn run_transcript(name: &str) {
    let path = format!("{}/tests/testdata/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
    let mut interpreter = Interpreter::new();
    let mut expectations = 0;
    for (line_index, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        if words.is_empty() {
            continue;
        }
        interpreter.world.event = format!("{name}.txt:{}: {}", line_index + 1, line.trim());
        expectations += usize::from(words[0] == "expect");
        if let Err(reason) = interpreter.run_line(&words) {
            let wire: Vec<String> = interpreter
                .world
                .wire
                .iter()
                .map(|p| format!("  {}->{} {}", p.from, p.to, show(p)))
                .collect();
            let nodes = interpreter.world.show_nodes();
            panic!("{}\n{reason}\n{nodes}\non the wire:\n{}", interpreter.world.event, wire.join("\n"));
        }
    }
    assert!(expectations > 0, "{name}.txt expects nothing");
}

/// A log remembers only its newest configurations, so its leader may not know the one at the log start.
#[test]
fn replica_catches_up_after_many_membership_changes() {
    let mut interpreter = Interpreter::new();
    let mut play = |lines: &str| lines.split(", ").for_each(|line| interpreter.play(line).expect(line));
    play("nodes 3 spare 0 kind log seed 1, elect 1 among 1 2 3, crash 3 after 0, propose 1 a, propose 1 b");
    play("settle 1 2, trim 1 1, settle 1 2, release 1, settle 1 2");
    for _ in 0..40 {
        play("change 1 voters 1,2 learners 3, settle 1 2, change 1 voters 1 learners 2,3, settle 1 2");
    }
    play("expect progress among 1 2 3");
}

macro_rules! transcripts {
    ($($name:ident)*) => {
        $(#[test] fn $name() { run_transcript(stringify!($name)); })*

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
    applied_state_counts_as_committed
    candidate_installs_a_snapshot
    check_quorum
    configuration_is_truncated
    corrupt_candidate_is_repaired
    corrupt_candidate_learns_of_commit
    corrupt_candidate_survives_failed_reads
    corrupt_candidate_truncates
    corrupt_configurations_do_not_make_sole_member
    corrupt_follower
    corrupt_follower_is_not_excluded
    corrupt_leader
    corrupt_longest_log
    corruption_below_peer_log_start
    deposed_with_requests_waiting
    divergent_follower
    duplicated_and_reordered
    even_voters
    expected_end_is_truncated
    fence_is_truncated
    fences_reject_stale_tokens
    figure_8
    first_append
    follower_below_leader_snapshot_point
    follower_reads
    follower_reads_across_restart
    follower_reads_and_a_deposed_leader
    follower_without_state_accepts_a_repair
    follower_without_state_helps_a_restarted_leader
    freshness
    helical_corruption
    joint_check_quorum
    joint_commit
    joint_commit_outgoing
    joint_read_rounds
    joint_replicated_time
    joint_votes
    kip_101
    late_acknowledgement_from_removed_replica
    late_reply
    late_vote
    leader_leaves
    leader_pauses_while_follower_declines_entries
    leader_process_ended
    leader_reopened
    leader_with_unapplied_corruption_steps_down
    leader_without_state_steps_down
    learner_becomes_a_voter
    leases
    log_start
    lost_configuration_votes_and_waits
    lost_majority_removes_a_survivor
    lost_majority_returns_early
    lost_messages
    lost_quorum
    lost_snapshot_point_is_fetched
    lost_snapshot_point_is_fetched_from_a_new_member
    low_water_order
    new_voters_cannot_deny_older_entries
    next_leader_ends_a_joint_configuration
    offsets_after_corruption
    old_voters_cannot_deny_a_recovered_entry
    orphaned_replica_is_replaced
    pre_vote
    probe_below_follower_snapshot_point
    quiesced_partition
    quiescence_ends
    read_index
    recovering_replica_ignores_a_fetched_snapshot
    recovery_drops_an_undecidable_entry
    recovery_during_a_transfer
    recovery_is_abandoned
    recovery_is_overruled_by_an_abandoned_one
    recovery_keeps_committed_entries
    recovery_keeps_learners
    recovery_needs_entries_up_to_snapshot_state
    removal_is_truncated
    removed_replica_does_not_disrupt
    removed_replica_with_shard_heartbeats
    repair_below_pending_low_water_mark
    repair_does_not_wait_for_an_offline_peer
    repair_skips_unavailable_entries
    repaired_recovery_entry_restores_the_identity
    replicated_time
    restarted_leader_supplies_a_snapshot_point
    restarted_voter_withholds_vote
    retransmission_backs_off
    rolled_back_between_leaderships
    rolled_back_follower
    seal_is_truncated
    second_recovery
    session_below_snapshot_point
    session_expires
    session_expiry_is_truncated
    session_gap_is_truncated
    session_over_failover
    session_sequence_reused
    single_voter
    single_voter_finds_corruption
    slow_voter
    snapshot_below_a_pending_low_water_mark
    snapshot_point_carries_its_own_configuration
    snapshot_point_commits_its_entry
    snapshot_point_is_installed
    snapshot_point_preserves_committed_entries
    snapshot_point_without_a_configuration
    snapshot_replaces_no_retained_entry
    snapshot_request_names_an_entry_that_the_peer_has
    stale_leader
    stale_rejection_after_acknowledgement
    stale_round
    stalled_leader_keeps_leading
    stalled_leader_transfers
    stalled_replica_campaigns_last
    sticky_leader
    survivor_is_removed_before_it_catches_up
    survivor_keeps_waiting_for_a_torn_recovery
    suspect_entry_is_truncated
    torn_tail_is_given_up
    torn_tail_is_kept_before_a_configuration
    torn_tail_is_kept_if_committed
    torn_tail_waits_for_every_member
    transfer
    transfer_is_aborted
    transfer_is_rejected
    transfer_request_is_late
    transfer_waits_for_the_whole_log
    truncated_and_reused_index
    unknown_new_members_are_accepted
    unreachable_new_voter
    vote_before_reply
    vote_log_check
}
