//! Interning of values that replicas have in common, to save memory in shards with tens of thousands of replicas.
//! Nothing here changes behaviour.

use crate::raft::membership::{Configuration, Membership};
use crate::raft::settings::Settings;
use std::sync::Arc;

/// The maximum number of distinct values of one type that are interned.
const SHARED_MAX: usize = 64;

/// Values that many replicas of a shard have in common: see [`crate::raft::Raft::share`].
#[derive(Debug, Default)]
pub struct SharedValues {
    settings: Vec<Arc<Settings>>,
    configurations: Vec<Arc<Configuration>>,
    memberships: Vec<Arc<Membership>>,
}

/// Replaces `value` with an equal value from `interned`. If there is none, adds `value` to `interned` if it has room.
fn intern<T: PartialEq>(value: &mut Arc<T>, interned: &mut Vec<Arc<T>>) {
    if let Some(existing) = interned.iter().find(|candidate| *candidate == value) {
        *value = Arc::clone(existing);
    } else if interned.len() < SHARED_MAX {
        interned.push(Arc::clone(value));
    }
}

impl SharedValues {
    /// Replaces a replica's settings, membership and initial configuration with equal values that other replicas
    /// already use.
    pub(super) fn share(&mut self, settings: &mut Arc<Settings>, membership: &mut Arc<Membership>) {
        intern(settings, &mut self.settings);
        let mut initial = Arc::clone(membership.initial());
        intern(&mut initial, &mut self.configurations);
        *membership = Arc::new(membership.with_shared_initial(initial));
        intern(membership, &mut self.memberships);
    }
}
