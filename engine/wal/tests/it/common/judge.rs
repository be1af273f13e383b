//! The rules that must hold after any crash.

use super::{Rig, kept};

/// Checks the rules that must hold after any crash. Each opening also compares the WAL with the model.
pub fn judge(mut rig: Rig, what: &str) {
    rig.open().unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(rig.check_all());
    let before = kept(&rig.now);
    rig.close();
    rig.open().unwrap_or_else(|e| panic!("{what}, again: {e}"));
    assert_eq!(kept(&rig.now), before, "{what}: recovering again gives the same state");
    assert!(rig.check_all());
    rig.close();
    rig.wal = None;
    let report = rig.verify().unwrap();
    // The only damage is the entries that the crash left undecided, which `verify` counts as lost.
    let lost = rig.lost.len() as u64;
    assert_eq!(report.lost, lost, "{what}: {report:?}");
    assert_eq!(report.is_damaged(), lost > 0, "{what}: {report:?}");
}
