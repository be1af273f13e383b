//! The invariants that must hold after any crash.

use super::{ModelHarness, retained};

/// Recovers twice, and checks the invariants that must hold after any crash. Each recovery also compares the WAL with
/// the model.
pub fn check_recovery(mut harness: ModelHarness, context: &str) {
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.check_all());
    let before = retained(&harness.model);
    harness.close();
    harness.open().unwrap_or_else(|e| panic!("{context}, again: {e}"));
    assert_eq!(retained(&harness.model), before, "{context}: recovering again gives the same state");
    assert!(harness.check_all());
    harness.close();
    harness.wal = None;
    let report = harness.verify().unwrap();
    // The only corruption is in the entries whose durability the crash left in doubt, which `verify` counts as lost.
    let lost = harness.lost.len() as u64;
    assert_eq!(report.lost, lost, "{context}: {report:?}");
    assert_eq!(report.is_corrupt(), lost > 0, "{context}: {report:?}");
}
