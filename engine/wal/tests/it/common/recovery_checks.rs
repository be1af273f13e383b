//! The invariants that must hold after any crash.

use super::{ModelHarness, retained};

/// Recovers twice, and checks the invariants that must hold after any crash. Each recovery also compares the WAL with
/// the model.
pub fn check_recovery(mut harness: ModelHarness, context: &str) {
    harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
    assert!(harness.check_all_entries());
    let first_recovered_state = retained(&harness.model);
    harness.close();
    harness.open().unwrap_or_else(|e| panic!("{context}, second recovery: {e}"));
    assert_eq!(
        retained(&harness.model),
        first_recovered_state,
        "{context}: recovering again gives the same state"
    );
    assert!(harness.check_all_entries());
    harness.close();
    harness.wal = None;
    let report = harness.verify().unwrap();
    // A crash may leave entries that could be either torn or corrupt. Recovery reports them as lost, and the offline
    // verifier must find no other corruption.
    let lost = harness.lost.len() as u64;
    assert_eq!(report.lost, lost, "{context}: {report:?}");
    assert_eq!(report.is_corrupt(), lost > 0, "{context}: {report:?}");
}
