//! The start and the end of a node's process, by a boot, an exit, a kill or a power loss.

use crate::disk_ops::apply_interrupted_op;
use crate::fault;
use crate::node::{InFlight, Process};
use crate::state::WorldState;
use std::collections::BTreeSet;

impl WorldState {
    /// Starts a process and returns its ID.
    pub(crate) fn boot(&mut self, node_id: u64) -> u64 {
        self.node_mut(node_id); // Creates the node on first use.
        // After a power loss, the monotonic clock restarts at an arbitrary reading between 1 s and 60 s.
        let boot_clock_ns = self.random.between((1_000_000_000, 60_000_000_000));
        let now = self.node_now(node_id);
        let node = self.node_mut(node_id);
        assert!(
            node.process.is_none(),
            "node {node_id} still runs: crash it, kill it, or drop its SimIo first"
        );
        if !node.powered && node.boot_count > 0 {
            node.clock.reboot(now, boot_clock_ns);
        }
        node.powered = true;
        node.boot_count += 1;
        node.tick_pending = false;
        node.deadline = Some(now);
        node.paused_until = 0;
        if let Some(record) = &mut node.fault_record {
            record.failures.clear();
        }
        node.process = Some(Process { id: node.boot_count, ..Process::default() });
        let boot_count = node.boot_count;
        self.trace.note(now, node_id, "boot", &[boot_count]);
        boot_count
    }

    /// Ends a process, with or without a power loss.
    pub(crate) fn end_process(&mut self, node_id: u64, power_lost: bool) {
        let at = self.node_now(node_id);
        self.drop_connections(at, node_id, power_lost);
        let WorldState { nodes, random, fault_counts, trace, .. } = self;
        let Some(node) = nodes.get_mut(&node_id) else { return };
        let process = node.process.take();
        if let Some(process) = process {
            // Operations in progress may have happened in part.
            for in_flight in process.slots.values() {
                if let InFlight::Disk(op) = in_flight {
                    apply_interrupted_op(node, op, power_lost, random);
                }
            }
            node.reap_process(&process);
        }
        if power_lost {
            let losses = node.disk.power_loss(random);
            node.powered = false;
            fault_counts.add(fault::CRASH, 1);
            fault_counts.add(fault::LOST_SECTORS, losses.sectors);
            fault_counts.add(fault::LOST_DIRECTORY_CHANGE, losses.directory_changes);
            trace.note(at, node_id, "crash", &[losses.sectors, losses.directory_changes]);
        } else {
            node.disk.free_unreachable(&BTreeSet::new());
            fault_counts.add(fault::KILL, 1);
            trace.note(at, node_id, "kill", &[]);
        }
    }

    /// Handles a process that returned from its main function. For the disk, this is the same as a kill.
    pub(crate) fn exit(&mut self, node_id: u64, process_id: u64) {
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        node.orphaned_completions.remove(&process_id);
        if node.is_current_process(process_id) {
            self.end_process(node_id, false);
            // Ending the process has cancelled its operations, but nobody will poll for their completions any more.
            if let Some(node) = self.nodes.get_mut(&node_id) {
                node.orphaned_completions.remove(&process_id);
            }
        }
    }
}
