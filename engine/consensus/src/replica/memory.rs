//! Values that replicas share, to save memory in shards with tens of thousands of replicas. Nothing here changes behaviour.

use crate::config::Settings;
use crate::membership::{Configuration, Membership};
use std::sync::Arc;

/// The most distinct values of one kind that are shared.
const SHARED_MAX: usize = 64;

/// Values that many replicas of a shard have in common: see [`crate::Replica::share`].
#[derive(Debug, Default)]
pub struct SharedValues {
    settings: Vec<Arc<Settings>>,
    configurations: Vec<Arc<Configuration>>,
    memberships: Vec<Arc<Membership>>,
}

fn share<T: PartialEq>(own: &mut Arc<T>, known: &mut Vec<Arc<T>>) {
    if let Some(same) = known.iter().find(|known| *known == own) {
        *own = Arc::clone(same);
    } else if known.len() < SHARED_MAX {
        known.push(Arc::clone(own));
    }
}

impl SharedValues {
    /// Replaces a replica's settings, membership and initial configuration by equal ones that other replicas use.
    pub(super) fn share(&mut self, settings: &mut Arc<Settings>, membership: &mut Arc<Membership>) {
        share(settings, &mut self.settings);
        let mut initial = Arc::clone(membership.initial());
        share(&mut initial, &mut self.configurations);
        *membership = Arc::new(membership.sharing(initial));
        share(membership, &mut self.memberships);
    }
}
