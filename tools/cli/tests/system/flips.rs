//! Flips one bit in one on-disk structure on one node of three. Either the corruption is repaired without an operator,
//! or the node fails to start and reports its location. Corrupt data is never served.
//!
//! Each kind of structure ([`Kind`]) is corrupted both in a stopped node and in a running one. A single corrupt byte is
//! always repaired, because everything that WAL recovery needs is stored twice. The end of the last test corrupts
//! several bytes, so that the node fails to start. The bytes are then restored, as from a backup, and the node must be
//! intact. The two copies of a segment header may be corrupted one after the other, because a bad copy is rewritten.
//!
//! Each WAL batch ends in a footer that lists the contents of both that batch and the previous one.
//!
//! Set `TIDELOG_TEST_ROUNDS` to run more rounds.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::corruption_targets::{Kind, Target, find_targets, flip, try_flip};
use crate::history::{ReportedRecord, check_all_logs};
use crate::node::ProcessExt;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The node whose files are corrupted.
const VICTIM: u64 = 2;

const EXTRA_CONFIG: &str =
    "[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n[scrub]\nrate = \"256MiB\"\n";
/// At least 1 MiB between two checkpoints, so that a few megabytes produce several.
const TEST_HOOKS: &str = "wal.checkpoint_every=1MiB,scrub.every=300ms";

/// The outcome of a flip.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    /// The node started or kept running, and is intact.
    Repaired,
    /// The node failed to start, and reported the location of the corruption.
    Rejected,
}

struct Random(SplitMix64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound.max(1)
    }
}

/// A three-node cluster in which bits of the node `VICTIM` are flipped.
struct FlipTest {
    cluster: Cluster,
    /// The outcome of every append so far.
    history: Vec<ReportedRecord>,
    random: Random,
    /// How often each outcome occurred, by kind of structure and state of the node (stopped or running).
    outcome_counts: BTreeMap<(Kind, &'static str), BTreeMap<String, usize>>,
}

impl FlipTest {
    fn new() -> FlipTest {
        let cluster = Cluster::start(&ClusterSpec {
            extra_config: EXTRA_CONFIG,
            test_hooks: TEST_HOOKS,
            ..ClusterSpec::default()
        });
        FlipTest {
            cluster,
            history: Vec::new(),
            random: Random(SplitMix64::seed_from_u64(11)),
            outcome_counts: BTreeMap::new(),
        }
    }

    /// Appends `records` records of a given size. All must be acknowledged.
    fn append(&mut self, name: &str, records: usize, bytes: usize) {
        let line = |n| format!("{name}:{n}:{}", "x".repeat(bytes));
        let lines: Vec<String> = (0..records).map(line).collect();
        let output = self.cluster.append(&format!("{}\n", lines.join("\n")), &["--in-flight", "4"]);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
        self.history.extend(
            output.json().iter().zip(lines).map(|(line, payload)| ReportedRecord::new(payload, line)),
        );
    }

    fn wait_committed_everywhere(&self) {
        let last = crate::history::last_acked(&self.history);
        for node in self.cluster.running() {
            self.cluster.wait_high_water(node, 0, last);
        }
    }

    /// Produces summaries, checkpoints and hard states in the victim's WAL, by writing more than a segment over several
    /// restarts. The restarts alternate between a kill and a clean shutdown.
    fn populate_wal(&mut self) {
        for run in 0..4 {
            self.append(&format!("life {run}"), 12, 150_000);
            self.append(&format!("small {run}"), 30, 60);
            self.wait_committed_everywhere();
            let process = self.cluster.take(VICTIM);
            if run % 2 == 0 {
                process.kill();
            } else {
                process.signal(nix::sys::signal::Signal::SIGTERM);
                assert_eq!(process.wait_exit().0, Some(0));
            }
            self.cluster.start_node(VICTIM);
            self.cluster.wait_leader(0);
        }
        self.wait_committed_everywhere();
    }

    /// Writes until the node's WAL contains a structure of this kind. This is needed because recovery rewrites a short
    /// WAL, which drops its older records.
    fn ensure_present(&mut self, kind: Kind) {
        for round in 0..8 {
            if find_targets(&self.cluster.paths(VICTIM).data).contains_key(&kind) {
                return;
            }
            // A new generation writes a hard state and a no-op. A few megabytes of appends produce summaries and
            // checkpoints.
            let leader = self.cluster.wait_leader(0);
            self.cluster.take(leader).kill();
            self.cluster.wait_leader_among(0, &self.cluster.running());
            self.cluster.start_node(leader);
            self.cluster.wait_leader(0);
            self.append(&format!("for a {kind:?} {round} of {}", self.history.len()), 12, 150_000);
            self.wait_committed_everywhere();
        }
        panic!("the log of node {VICTIM} never contains a {kind:?}");
    }

    /// Picks a structure of this kind, and returns it with the file offset of one of its bytes and a bit number.
    /// Returns `None` if the last such structure has been reclaimed with its segment.
    fn pick_target(&mut self, kind: Kind) -> Option<(Target, u64, u32)> {
        let mut targets = find_targets(&self.cluster.paths(VICTIM).data);
        let candidates = targets.remove(&kind)?;
        // Half of the time, pick one of the newest structures, which recovery reads and the node depends on.
        let first_candidate = if self.random.below(2) == 0 { candidates.len().saturating_sub(3) } else { 0 };
        let index = first_candidate
            + usize::try_from(self.random.below((candidates.len() - first_candidate) as u64))
                .expect("the index fits");
        let target = candidates[index].clone();
        let byte = target.bytes.start + self.random.below(target.bytes.end - target.bytes.start);
        let bit = u32::try_from(self.random.below(8)).expect("a bit number fits");
        Some((target, byte, bit))
    }

    /// Asserts that every record that the node serves equals the acknowledged one. The read itself may fail.
    fn assert_no_corrupt_reads(&self) {
        let output = self.cluster.subcommand("read", &["--partition", "0", "--node", &VICTIM.to_string()]);
        let payloads_by_offset: BTreeMap<u64, &str> = self
            .history
            .iter()
            .filter_map(|record| Some((record.offset?, record.payload.as_str())))
            .collect();
        use base64::Engine as _;
        for line in output.stdout.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let (Some(offset), Some(payload)) = (line["offset"].as_u64(), line["payload"].as_str()) else {
                continue;
            };
            let payload = base64::engine::general_purpose::STANDARD.decode(payload).expect("base64");
            if let Some(expected) = payloads_by_offset.get(&offset) {
                assert!(payload == expected.as_bytes(), "offset {offset} was served with a corrupt payload");
            }
        }
    }

    /// Returns a field of the victim's scrubber status.
    fn scrub_status(&self, field: &str) -> Option<Value> {
        Some(self.cluster.status(VICTIM)?["scrub"][0][field].clone())
    }

    /// Waits for two more passes of the scrubber, so that all current data has been read, and then until no entry is
    /// corrupt.
    fn wait_repaired(&self) {
        let passes = || self.scrub_status("passes")?.as_u64();
        let passes_before = wait_for("the scrubber's passes", passes);
        wait_for("two more scrub passes", || (passes()? >= passes_before + 2).then_some(()));
        wait_for("the node to repair its corrupt entries", || {
            (self.cluster.partition_status(VICTIM, 0)?["corrupt_entries"] == 0).then_some(())
        });
    }

    fn record_outcome(&mut self, kind: Kind, node_state: &'static str, outcome: String) {
        *self.outcome_counts.entry((kind, node_state)).or_default().entry(outcome).or_default() += 1;
    }

    /// Starts the node. If it fails to start, it must report the location of `target`; `undo` then restores the bytes,
    /// and the node is started again.
    fn start_victim(&mut self, description: &str, target: &Target, undo: &dyn Fn()) -> Outcome {
        self.cluster.spawn_node(VICTIM);
        match self.cluster.node(VICTIM).wait_ready_or_exit() {
            Ok(_) => Outcome::Repaired,
            Err((code, log)) => {
                drop(self.cluster.take(VICTIM));
                assert_eq!(code, Some(1), "{description}: {log}");
                assert!(!log.contains("panicked"), "{description}: {log}");
                let reason = log.lines().rfind(|line| line.starts_with("error: ")).unwrap_or_default();
                let file_name = target.file.to_str().expect("UTF-8");
                eprintln!("{description}: rejected: {reason}");
                assert!(reason.contains(file_name), "{description}: the file is not named: {log}");
                assert!(
                    reason.contains(&target.reported_offset.to_string()),
                    "{description}: the offset is not named: {log}"
                );
                undo();
                self.cluster.start_node(VICTIM);
                Outcome::Rejected
            }
        }
    }

    /// Flips a bit while the node is down. The node is killed if `kill` is set, and otherwise shut down cleanly.
    fn flip_while_stopped(&mut self, kind: Kind, kill: bool) {
        let (target, byte, bit) =
            wait_for("a structure that still exists after the node has stopped", || {
                self.ensure_present(kind);
                let process = self.cluster.take(VICTIM);
                if kill {
                    process.kill();
                } else {
                    process.signal(nix::sys::signal::Signal::SIGTERM);
                    let (code, log) = process.wait_exit();
                    assert_eq!(code, Some(0), "{log}");
                }
                self.pick_target(kind).or_else(|| {
                    self.cluster.start_node(VICTIM);
                    None
                })
            });
        flip(&target.file, byte, bit);
        let description = format!(
            "{kind:?} stopped {}@{byte} bit {bit} (at {})",
            target.file.display(),
            target.reported_offset
        );
        eprintln!("{description}");
        let verify_output = self.cluster.verify(VICTIM);
        let expected_text = match kind {
            Kind::IdentityFirstCopy | Kind::IdentitySecondCopy => "identity: ",
            // Corrupt footers are only counted, because the batch itself is intact.
            Kind::FooterOwn | Kind::FooterEcho => "a corrupt footer",
            _ => target.file.to_str().expect("UTF-8"),
        };
        assert!(
            verify_output.stdout.contains(expected_text),
            "{description}: `wal verify` must report the flip, even if it exits with code 0: {verify_output:?}"
        );
        if matches!(kind, Kind::Payload | Kind::RecordHeader | Kind::NoOp) && verify_output.code == 1 {
            for part in [&format!("byte {}", target.reported_offset), "partition 0", "index"] {
                assert!(verify_output.stdout.contains(part), "{description}: {part}: {verify_output:?}");
            }
        }
        let outcome = self.start_victim(&description, &target, &|| flip(&target.file, byte, bit));
        self.assert_no_corrupt_reads();
        self.assert_recovered(&description);
        assert_eq!(outcome, Outcome::Repaired, "{description}: redundancy must cover a single corrupt byte");
        self.record_outcome(
            kind,
            "stopped",
            format!("{outcome:?}, verify exited with {}", verify_output.code),
        );
    }

    /// Flips a bit in a running node, whose scrubber must find and report the corruption. (For the identity file, it
    /// names no byte.) Then restarts the node.
    fn flip_while_running(&mut self, kind: Kind) {
        let repaired_before = self.scrub_status("repaired").and_then(|n| n.as_u64());
        let rewritten_before = self.scrub_status("rewritten").and_then(|n| n.as_u64());
        let (target, byte, bit) = wait_for("a structure in a segment that is not reclaimed", || {
            self.ensure_present(kind);
            self.pick_target(kind).filter(|(target, byte, bit)| try_flip(&target.file, *byte, *bit).is_some())
        });
        let description = format!(
            "{kind:?} running {}@{byte} bit {bit} (at {})",
            target.file.display(),
            target.reported_offset
        );
        eprintln!("{description}");
        self.assert_no_corrupt_reads();
        if !matches!(kind, Kind::IdentityFirstCopy | Kind::IdentitySecondCopy) {
            // A file that has been reclaimed in the meantime holds no live data.
            let location = format!("{}: byte {}: ", target.file.display(), target.reported_offset);
            wait_for(&format!("the scrubber to report {location}"), || {
                let found = self.cluster.node(VICTIM).log().contains(&location);
                (found || !target.file.exists()).then_some(())
            });
        }
        self.wait_repaired();
        let repaired = self.scrub_status("repaired").and_then(|n| n.as_u64()) > repaired_before;
        let rewritten = self.scrub_status("rewritten").and_then(|n| n.as_u64()) > rewritten_before;
        if matches!(kind, Kind::SegmentHeader | Kind::SegmentHeaderCopy)
            && let Ok(file) = std::fs::read(&target.file)
        {
            // The two copies of the header are the first two pages of the segment.
            assert!(
                rewritten && file[..4096] == file[4096..8192],
                "{description}: the corrupt copy of the segment header must be rewritten"
            );
        }
        self.cluster.take(VICTIM).kill();
        let outcome = self.start_victim(&description, &target, &|| flip(&target.file, byte, bit));
        self.assert_no_corrupt_reads();
        self.assert_recovered(&description);
        let repair_method = match (repaired, rewritten) {
            (true, _) => "repaired, ",
            (false, true) => "rewritten, ",
            (false, false) => "",
        };
        assert_eq!(outcome, Outcome::Repaired, "{description}: redundancy must cover a single corrupt byte");
        self.record_outcome(kind, "running", format!("{repair_method}{outcome:?}"));
    }

    /// Corrupts several bytes at once while the node is down, to cause a failure that no single byte can. Each item of
    /// `flips` is a structure and the file offset of a byte in it. If the node fails to start, it must report `target`.
    fn flip_many_while_stopped(
        &mut self,
        description: &str,
        flips: &[(Target, u64)],
        target: &Target,
    ) -> Outcome {
        let flip_all = || flips.iter().for_each(|(flipped, byte)| flip(&flipped.file, *byte, 3));
        flip_all();
        let verify_output = self.cluster.verify(VICTIM);
        let outcome = self.start_victim(description, target, &flip_all);
        eprintln!("{description}: verify {}, {outcome:?}", verify_output.code);
        self.assert_no_corrupt_reads();
        self.assert_recovered(description);
        if outcome == Outcome::Rejected {
            assert_eq!(
                verify_output.code, 1,
                "{description}: verify must report corruption that prevents a start: {verify_output:?}"
            );
        }
        outcome
    }

    /// Corrupts a batch and both footers that list its contents. The batch was durable, and its contents are then
    /// unknown.
    fn corrupt_batch_and_its_footers(&mut self) -> Outcome {
        // Each of these appends gets its own WAL batch. The third is corrupted, so that later batches prove it was
        // durable.
        for n in 0..6 {
            self.append(&format!("alone {n} of {}", self.history.len()), 1, 50);
        }
        let index = self.history[self.history.len() - 4].index.expect("an index");
        self.cluster.wait_high_water(VICTIM, 0, index + 3);
        self.cluster.take(VICTIM).kill();
        let data = self.cluster.paths(VICTIM).data.clone();
        let targets = find_targets(&data);
        let batch = crate::corruption::batch_of(&data, index);
        let is_in_or_after_batch =
            |candidate: &&Target| candidate.file == batch.file && candidate.reported_offset >= batch.offset;
        let headers: Vec<&Target> = targets[&Kind::BatchHeader].iter().filter(is_in_or_after_batch).collect();
        let footers: Vec<&Target> = targets[&Kind::FooterOwn].iter().filter(is_in_or_after_batch).collect();
        // The second footer is that of the next batch. The offset 9 is just a byte that the checksum covers.
        let flips = [headers[0], footers[0], footers[1]]
            .map(|structure| (structure.clone(), structure.bytes.start + 9));
        let target = headers[0].clone();
        self.flip_many_while_stopped("a batch and both footers that list it", &flips, &target)
    }

    /// Corrupts the end records of the three newest checkpoints. These include both checkpoints that batch headers may
    /// refer to.
    fn corrupt_both_checkpoints(&mut self) -> Outcome {
        self.cluster.take(VICTIM).kill();
        let targets = find_targets(&self.cluster.paths(VICTIM).data);
        let checkpoint_ends = &targets[&Kind::CheckpointEnd];
        let flips: Vec<(Target, u64)> =
            checkpoint_ends.iter().rev().take(3).map(|end| (end.clone(), end.bytes.start + 50)).collect();
        let target = flips[0].0.clone();
        self.flip_many_while_stopped("all new checkpoints", &flips, &target)
    }

    /// Checks that the node is repaired and has every record and an intact WAL, and that the cluster accepts appends.
    fn assert_recovered(&mut self, description: &str) {
        self.wait_repaired();
        self.append(&format!("after {description}"), 1, 40);
        check_all_logs(&self.cluster, &self.history);
        let verify_output = self.cluster.verify(VICTIM);
        assert_eq!(verify_output.code, 0, "{description}: {verify_output:?}");
    }

    /// Stops the cluster, and asserts that every WAL is intact.
    fn finish(mut self) {
        self.cluster.stop();
        self.cluster.assert_wals_intact();
    }

    fn print_outcomes(&self) {
        let mut text = String::new();
        for ((kind, node_state), outcomes) in &self.outcome_counts {
            writeln!(text, "{:<20} {node_state:<8} {outcomes:?}", format!("{kind:?}"))
                .expect("writing to a string succeeds");
        }
        eprintln!("{text}");
    }
}

/// Corrupts each of these structures once in a stopped node and once in a running one.
fn flip_each(kinds: &[Kind]) -> FlipTest {
    let rounds = std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(1);
    let mut test = FlipTest::new();
    test.populate_wal();
    for round in 0..rounds {
        for (n, kind) in kinds.iter().enumerate() {
            let kill = (round + n) % 2 == 0;
            test.flip_while_stopped(*kind, kill);
            test.flip_while_running(*kind);
            test.print_outcomes();
        }
    }
    test
}

#[test]
fn bit_flips_in_identity_and_headers_are_repaired() {
    use Kind::*;
    flip_each(&[
        IdentityFirstCopy,
        IdentitySecondCopy,
        SegmentHeader,
        SegmentHeaderCopy,
        BatchHeader,
        RecordHeader,
    ])
    .finish();
}

#[test]
fn bit_flips_in_records_and_footers_are_repaired() {
    use Kind::*;
    flip_each(&[Payload, FooterOwn, FooterEcho, HardState, NoOp, HighWater]).finish();
}

#[test]
fn bit_flips_in_checkpoints_and_at_epoch_ends_are_repaired() {
    use Kind::*;
    let mut test =
        flip_each(&[Summary, CheckpointChunk, CheckpointEnd, RecoveryBatch, LastBatchOfEpoch, LastBatch]);
    let outcome = test.corrupt_batch_and_its_footers();
    assert_eq!(outcome, Outcome::Rejected, "the batch was durable, and its contents are unknown");
    test.corrupt_both_checkpoints();
    test.finish();
}
