//! Faults that give a node the wrong data directory (copied, used by two processes, or wiped), and crashes during the
//! bootstrap.
//!
//! A node that lost acknowledged entries must neither vote nor acknowledge (invariant 20). A copy must therefore fail
//! to start, which is checked here. A wiped node does start, and the testbed checks it as an
//! [impostor](crate::testbed::Impostor).

use crate::checkers::{CheckResult, ensure};
use crate::node::ProcessExit;
use crate::schedule::InjectedFault;
use crate::scheduled_event::ScheduledEvent;
use crate::switches::Switches;
use crate::testbed::{Impostor, Testbed};
use crate::time::SECOND;
use tidelog_sim::CrashPoint;

/// A node's duplicate runs on the machine whose ID is the node's ID plus this offset.
const DUPLICATE_ID_OFFSET: u64 = 1 << 20;
/// The range of the time for which a wiped node runs before it gets its original disk back.
const WIPED_NS: (u64, u64) = (SECOND / 10, 3 * SECOND);
/// A crash during the first start hits one of this many initial disk operations. They cover the creation of the
/// directory, the bootstrap, and opening the WAL for the first time.
const BOOTSTRAP_OPERATIONS: u64 = 40;

/// Boots all nodes for the first time. Some crash during the bootstrap, and one may be wiped.
pub(crate) fn boot_initial_members(testbed: &mut Testbed, switches: &Switches) -> CheckResult {
    let has_crashes = switches.is_on("crash-in-bootstrap", 30);
    for id in testbed.profile.nodes.clone() {
        testbed.world.set_capacity(id, testbed.profile.disk_bytes);
        if has_crashes && testbed.random.coin() {
            crash_in_bootstrap(testbed, id)?;
        } else {
            testbed.boot(id)?;
        }
    }
    if switches.is_on("wipe-initial-member", 20) {
        let wipe_at = testbed.random.between((1, SECOND / 50));
        let victim = testbed.random.pick(&testbed.profile.nodes).copied().unwrap_or(1);
        testbed.schedule_at(wipe_at, ScheduledEvent::Wipe(victim));
    }
    Ok(())
}

fn crash_in_bootstrap(testbed: &mut Testbed, id: u64) -> CheckResult {
    let crash_points = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];
    let crash_point = *testbed.random.pick(&crash_points).unwrap_or(&CrashPoint::Inside);
    let operation = testbed.random.below(BOOTSTRAP_OPERATIONS);
    testbed.fault_counts.record(InjectedFault::CrashInBootstrap.name());
    let exit = testbed.start_process(id, Some((operation, crash_point)));
    testbed.check_node(id)?;
    exit.map_or(Ok(()), |exit| testbed.on_process_exit(id, exit))
}

/// Handles [`ScheduledEvent::Wipe`], which wipes an initial member or gives a wiped node its disk back.
pub(crate) fn on_wipe_event(testbed: &mut Testbed, id: u64) {
    if testbed.impostors.contains(id) {
        testbed.restore_disk_and_reboot(id);
    } else if !testbed.is_fault_free() {
        wipe_initial_member(testbed, id);
    }
}

/// Wipes the disk of an initial member before the bootstrap. The node then participates with a new incarnation.
fn wipe_initial_member(testbed: &mut Testbed, id: u64) {
    if testbed.profile.nodes.iter().any(|node| testbed.identities().is_bootstrapped(*node)) {
        return;
    }
    testbed.fault_counts.record(InjectedFault::WipeInitialMember.name());
    let original_disk = testbed.world.disk_image(id);
    if testbed.world.is_up(id) {
        testbed.terminate(id, true);
    }
    // The other nodes may not have noticed the crash yet. If they bootstrap with the node's old incarnation, it needs
    // its original disk back.
    testbed.world.wipe(id);
    testbed.impostors.insert(id, Impostor::Wiped(original_disk));
}

/// Starts a second process on a copy of a running node's directory. That start must fail.
pub(crate) fn duplicate(testbed: &mut Testbed, id: u64) -> CheckResult {
    if !testbed.is_running_member(id) {
        return Ok(());
    }
    testbed.fault_counts.record(InjectedFault::DuplicateDirectory.name());
    let original_disk = testbed.world.disk_image(id);
    let duplicate_id = DUPLICATE_ID_OFFSET + id;
    testbed.world.wipe(duplicate_id);
    testbed.world.restore_image_as_copy(duplicate_id, &original_disk);
    let exit = testbed.cluster.boot_duplicate(id, duplicate_id);
    check_copy_rejected(id, &exit)
}

/// Kills a node, and starts it on a copy of its directory. That start must fail. The node then gets its disk back.
pub(crate) fn copy(testbed: &mut Testbed, id: u64) -> CheckResult {
    if !testbed.is_running_member(id) {
        return Ok(());
    }
    testbed.fault_counts.record(InjectedFault::CopyDirectory.name());
    testbed.terminate(id, false);
    testbed.checkers.read_disk(id)?;
    let original_disk = testbed.world.disk_image(id);
    testbed.world.restore_image_as_copy(id, &original_disk);
    let exit = testbed.start_process(id, None);
    testbed.cluster.reap_process(id);
    testbed.world.kill(id);
    drop(testbed.world.take_durable(id));
    testbed.world.restore_image(id, &original_disk);
    check_copy_rejected(id, &exit)
}

/// Crashes a node, and leaves it with an empty disk for a while. It must be unable to participate meanwhile.
pub(crate) fn wipe(testbed: &mut Testbed, id: u64) -> CheckResult {
    // Until another node has bootstrapped, no node knows the old incarnation of a wiped node, which would then be an
    // initial member of a different cluster.
    let is_detectable = testbed.other_nodes(id).any(|other| testbed.identities().is_bootstrapped(other));
    if !is_detectable || !testbed.is_running_member(id) {
        return Ok(());
    }
    testbed.fault_counts.record(InjectedFault::WipeDirectory.name());
    testbed.terminate(id, true);
    testbed.checkers.read_disk(id)?;
    testbed.wipe_temporarily(id);
    let delay_ns = testbed.profile.pace.draw_ns(WIPED_NS, &mut testbed.random);
    testbed.schedule_after(delay_ns, ScheduledEvent::Wipe(id));
    Ok(())
}

/// Checks that a node refused to start on a copy of its directory, or failed even earlier.
fn check_copy_rejected(id: u64, exit: &Option<ProcessExit>) -> CheckResult {
    ensure(23, !matches!(exit, Some(ProcessExit::Mispredicted(_))), || {
        format!("a copy of node {id}'s directory: {exit:?}")
    })?;
    ensure(20, exit.is_some(), || format!("a copy of node {id}'s directory was opened"))
}
