//! A simulated application's watch on the key space of the consistent core. The watch resumes on any node, and
//! occasionally restarts from an earlier version.

use super::{AppRequest, AppResponse};
use crate::checkers::{CheckResult, Checkers, LEASED_KEY_PREFIX, violated};
use tidelog_metadata::{Query, QueryResponse};
use tidelog_sim::Random;

/// The watched prefixes: all keys, the applications' keys, a subset of those, and the keys of the other clients.
const PREFIXES: [&str; 4] = ["", LEASED_KEY_PREFIX, "owned/1", "key"];
/// A response with this many bytes of values may not have had room for all changes.
const LARGE_BYTES: usize = 4 << 10;

/// The state of one watch.
pub(super) struct Watcher {
    /// Whether the watch always covers all keys.
    all_keys: bool,
    prefix: &'static str,
    /// The version from which the next request asks for changes.
    from: u64,
    lagging: bool,
}

impl Watcher {
    pub(super) const fn new(all_keys: bool) -> Watcher {
        Watcher { all_keys, prefix: "", from: 1, lagging: false }
    }

    /// Returns whether more changes may be pending, so that the watch should query again immediately.
    pub(super) const fn is_lagging(&self) -> bool {
        self.lagging
    }

    pub(super) fn next_request(&mut self, random: &mut Random) -> AppRequest {
        if !std::mem::take(&mut self.lagging) && random.below(if self.all_keys { 40 } else { 12 }) == 0 {
            let rewind_versions = if random.below(4) == 0 { self.from } else { random.below(60) };
            self.from = self.from.saturating_sub(rewind_versions).max(1);
            self.prefix = random.pick(&PREFIXES).filter(|_| !self.all_keys).copied().unwrap_or("");
        }
        AppRequest::LongPoll(Query::Changes { prefix: self.prefix.into(), from: self.from })
    }

    pub(super) fn on_response(&mut self, response: AppResponse, checkers: &mut Checkers) -> CheckResult {
        match response {
            AppResponse::NoResult => {}
            AppResponse::Query(QueryResponse::Changes { changes, next }) => {
                checkers.watches.check_response(self.prefix, self.from, &changes, next)?;
                if self.prefix.is_empty() {
                    checkers.leased_keys.apply_changes(
                        &changes,
                        &mut checkers.lease_expiry,
                        checkers.history.now,
                    )?;
                }
                let value_bytes: usize = changes.iter().flat_map(|change| &change.value).map(Vec::len).sum();
                (self.from, self.lagging) = (next, value_bytes >= LARGE_BYTES);
            }
            AppResponse::Query(QueryResponse::Compacted { first }) => {
                checkers.watches.check_compacted(self.from, first)?;
                (self.from, self.lagging) = (first, true);
            }
            response => return violated(35, format!("a watch got the unexpected response {response:?}")),
        }
        Ok(())
    }
}
