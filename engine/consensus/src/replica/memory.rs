//! Memory savings and prefetching, for shards with tens of thousands of replicas. Nothing here changes behaviour.

use super::{Replica, State};
use crate::config::Settings;
use crate::membership::{Configuration, Membership};
use std::sync::Arc;
use tidelog_types::memory::Prefetch;

/// The most distinct values of one kind that are shared.
const SHARED_MAX: usize = 64;

/// Values that many replicas of a shard have in common: see [`Replica::share`].
#[derive(Debug, Default)]
pub struct Common {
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

impl Replica {
    /// Shares the settings, the initial configuration and the membership with other replicas that have equal ones.
    pub fn share(&mut self, common: &mut Common) {
        let is_in_force = self.membership.is_of(&self.formed);
        share(&mut self.config, &mut common.settings);
        share(&mut self.formed, &mut common.configurations);
        if is_in_force {
            self.membership = Arc::new(Membership::new(self.member(), Arc::clone(&self.formed)));
        }
        share(&mut self.membership, &mut common.memberships);
    }

    /// Frees the unused memory of queues. Meant for a replica that has been idle for a while.
    pub fn shrink(&mut self) {
        self.tickets.shrink();
        self.log.shrink();
        self.log_size.shrink();
        self.sessions.shrink();
        self.dismissals.shrink_if(|dismissals| dismissals.nodes().len() == 0);
        self.reminds.shrink_if(Vec::is_empty);
        self.ordered.shrink_if(|ordered| ordered.marks() == (None, None));
        if let State::Leader(leader) = &mut self.state {
            leader.uncommitted.shrink_to_fit();
            leader.samples.shrink_to_fit();
            leader.progress.iter_mut().for_each(|(_, peer)| peer.shrink());
        }
    }

    /// Prefetches the memory that an append touches, `depth` pointers away from the replica: 1 to 3. Each depth reads
    /// the memory of the one before.
    pub fn prefetch<P: Prefetch>(&self, depth: usize) {
        if depth == 1 {
            self.tickets.prefetch::<P>();
            self.log.prefetch::<P>();
            self.log_size.prefetch::<P>();
            self.sessions.prefetch::<P>();
        }
        let State::Leader(leader) = &self.state else { return };
        match depth {
            1 => P::part(&**leader),
            2 => {
                P::part(leader.progress.as_slice());
                P::ends(&leader.uncommitted);
                P::ends(&leader.samples);
            }
            _ => leader.progress.iter().for_each(|(_, peer)| peer.prefetch::<P>()),
        }
    }
}
