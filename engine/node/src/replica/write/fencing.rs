//! Checks a fencing token against the grants of the consistent core: who may use the token, and whether it is still
//! valid.
//!
//! A replica remembers the newest token in its log for each resource, but *evicts* old tokens to bound its memory.

use crate::request::{BusyReason, RequestError};
use std::time::Duration;
use tidelog_consensus::Log;
use tidelog_metadata::GrantedTokens;
use tidelog_types::{Fence, PrincipalId};

/// The retry delay for a writer whose fencing token is not known here yet, because the consistent core may have only
/// just granted it.
const GRANT_RETRY_AFTER: Duration = Duration::from_millis(5);

/// Rejects a request from `principal` that uses the token of another client's lease or task. This applies to both
/// appends and operations. Only the partition's leader can decide it, because the node that holds the connection may
/// not know of the grant yet.
#[inline]
pub(super) fn check_holder(
    fence: Option<Fence>,
    principal: PrincipalId,
    granted: &GrantedTokens,
) -> Result<(), RequestError> {
    let fence_with_newest_token =
        fence.filter(|fence| principal != PrincipalId::NONE && fence.token == granted.newest(fence.resource));
    match fence_with_newest_token.and_then(|fence| granted.owner(fence.resource)) {
        Some(holder) if holder != principal => Err(RequestError::Denied {
            reason: "the fencing token belongs to another principal: acquire the resource yourself".into(),
        }),
        _ => Ok(()),
    }
}

/// Checks a fencing token against the consistent core's grants.
#[inline]
pub(super) fn fencing_token_rejection(
    log: &Log,
    granted: &GrantedTokens,
    fence: Fence,
) -> Option<RequestError> {
    match check_token(fence, log.newest_token(fence.resource), log.token_floor(), granted) {
        FenceCheck::Valid => None,
        FenceCheck::Unknown => {
            Some(RequestError::Busy { retry_after: GRANT_RETRY_AFTER, reason: BusyReason::NotGranted })
        }
        FenceCheck::Expired => Some(RequestError::TokenTooOld { newest: 0 }),
    }
}

/// The result of checking an append's fencing token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FenceCheck {
    /// The token is valid, unless the log has a higher one.
    Valid,
    /// This node has not yet learned from the consistent core that the token was granted.
    Unknown,
    /// The token's lease has ended, or it never had one.
    Expired,
}

/// Checks a fencing token. If the consistent core issued the token and the log does not have it yet, it must be the
/// newest one granted. The core does not remember earlier tokens, so it cannot tell them from forged ones. For other
/// resources, applications number the tokens themselves.
///
/// `newest_in_log` is the newest token that the replica remembers for the resource. If it is 0, the replica may have
/// evicted the resource's token, because it has evicted tokens up to `highest_evicted`. A token in that range is then
/// valid only if it is the newest one granted, according to a state of the core that knows all tokens up to
/// `highest_evicted`. A core that has lost the end of its log can confirm this only for the tokens that it granted
/// afterwards, which begin at `min_valid`.
fn check_token(
    fence: Fence,
    newest_in_log: u64,
    highest_evicted: u64,
    granted: &GrantedTokens,
) -> FenceCheck {
    let Fence { resource, token } = fence;
    let may_be_evicted = newest_in_log == 0 && token <= highest_evicted;
    if !resource.is_named() {
        return FenceCheck::Valid;
    } else if token == 0 {
        return FenceCheck::Expired;
    }
    let newest_granted = granted.newest(resource);
    let is_valid = if may_be_evicted {
        newest_granted == token && token >= granted.min_valid() && granted.last() >= highest_evicted
    } else {
        token <= newest_in_log || token == newest_granted
    };
    // The core grants tokens in increasing order, so it knows all tokens up to its last one.
    let is_expired = newest_granted != token && granted.last() >= token || token < granted.min_valid();
    match (is_valid, is_expired) {
        (true, _) => FenceCheck::Valid,
        (false, true) => FenceCheck::Expired,
        (false, false) => FenceCheck::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use tidelog_metadata::{Command, Core, Outcome};
    use tidelog_types::{Generation, Index, Position};

    /// A forced recovery of the core raises its generation by this much, which begins a new recovery epoch.
    const GENERATIONS_PER_RECOVERY: u64 = 1 << 16;

    /// Two nodes have applied the core's log up to different commands. The lagging node still sees the earlier holder
    /// as the current one.
    #[test]
    fn lagging_node_rejects_earlier_holder_after_token_eviction() {
        let mut core = CoreHistory::new();
        let mut grant = |resource, holder| {
            let fence = core.grant(resource, holder);
            let granted = core.states.last().unwrap().granted_tokens().clone();
            core.apply(&Command::Revoke(fence.token));
            (fence, granted)
        };
        // Each grant returns the holder's fence, and the granted tokens as a node sees them right after that grant.
        let (first, lagging) = grant(0, 0);
        let (second, up_to_date) = grant(0, 1);
        let (other, later) = grant(1, 0);

        // The log had `second`, and has evicted it.
        assert_eq!(check_token(first, 0, second.token, &lagging), FenceCheck::Unknown);
        assert_eq!(check_token(first, 0, second.token, &up_to_date), FenceCheck::Expired);
        assert_eq!(check_token(second, 0, second.token, &up_to_date), FenceCheck::Valid);
        assert_eq!(check_token(first, 0, second.token, &GrantedTokens::default()), FenceCheck::Unknown);
        // It has also evicted a later token, for another resource.
        assert_eq!(check_token(second, 0, other.token, &up_to_date), FenceCheck::Unknown);
        assert_eq!(check_token(second, 0, other.token, &later), FenceCheck::Valid);
        // A token that is not the newest is valid only if the log already has it.
        assert_eq!(check_token(first, 0, 0, &up_to_date), FenceCheck::Expired);
        assert_eq!(check_token(first, first.token, 0, &up_to_date), FenceCheck::Valid);
        assert_eq!(check_token(second, second.token, 0, &lagging), FenceCheck::Valid);
        assert_eq!(check_token(second, 0, 0, &lagging), FenceCheck::Unknown);
    }

    /// The core has lost the grant to the later holder, and the log with that holder's records has evicted its token.
    #[test]
    fn earlier_holder_stays_fenced_after_core_loses_later_grant() {
        let mut core = Core::bootstrap([], 1);
        let mut grant = |index, generation, resource: &str| {
            let command = Command::Grant { resource: resource.into(), holder: "a".into(), ttl_ms: 5000 };
            let at = Position::new(Index(index), Generation(generation));
            match core.apply(at, &command.encode()) {
                Outcome::Granted { lease: token, resource } => {
                    (Fence { resource, token }, core.granted_tokens().clone())
                }
                other => panic!("{other:?}"),
            }
        };
        let (earlier, before_recovery) = grant(13, 1, "disk");
        let highest_evicted = 2515; // the later holder's token
        assert_eq!(check_token(earlier, 0, highest_evicted, &before_recovery), FenceCheck::Unknown);
        let (_, recovered) = grant(14, 1 + GENERATIONS_PER_RECOVERY, "printer");
        assert_eq!(check_token(earlier, 0, highest_evicted, &recovered), FenceCheck::Expired);
        let (fresh, latest) = grant(15, 1 + GENERATIONS_PER_RECOVERY, "scanner");
        assert_eq!(check_token(fresh, 0, highest_evicted, &latest), FenceCheck::Valid);
    }

    /// The state of the core after each command, and the current generation.
    struct CoreHistory {
        states: Vec<Core>,
        generation: u64,
    }

    impl CoreHistory {
        fn new() -> CoreHistory {
            CoreHistory { states: vec![Core::bootstrap([], 1)], generation: 1 }
        }

        fn apply(&mut self, command: &Command) -> Outcome {
            let at = Position::new(Index(self.states.len() as u64), Generation(self.generation));
            let mut core = self.states[self.states.len() - 1].clone();
            let outcome = core.apply(at, &command.encode());
            self.states.push(core);
            outcome
        }

        /// Grants a resource to a new holder, revoking existing leases if necessary.
        fn grant(&mut self, resource: u8, holder: usize) -> Fence {
            let resource = format!("r{resource}");
            let holder = format!("h{holder}");
            let grant = Command::Grant { resource, holder, ttl_ms: 5000 };
            loop {
                if let Outcome::Granted { lease: token, resource } = self.apply(&grant) {
                    return Fence { resource, token };
                }
                let leases: Vec<u64> =
                    self.states[self.states.len() - 1].leases().map(|(id, ..)| id).collect();
                leases.into_iter().for_each(|id| _ = self.apply(&Command::Revoke(id)));
            }
        }
    }

    #[test]
    fn token_that_was_never_granted_is_rejected() {
        let mut core = CoreHistory::new();
        let [first, other_resource_fence, second] =
            [(0, 0), (1, 1), (0, 2)].map(|(resource, holder)| core.grant(resource, holder));
        let granted = core.states[core.states.len() - 1].granted_tokens();
        for newest_in_log in [0, first.token] {
            assert_eq!(
                check_token(Fence { token: other_resource_fence.token, ..first }, newest_in_log, 0, granted),
                FenceCheck::Expired
            );
            assert_eq!(check_token(second, newest_in_log, 0, granted), FenceCheck::Valid);
        }
        let unknown = Fence { resource: tidelog_types::ResourceId::named(7), token: 0 };
        assert_eq!(check_token(unknown, 0, 0, granted), FenceCheck::Expired);
    }

    #[derive(Clone, Copy, Debug)]
    enum FenceAction {
        /// A resource is granted to a new holder.
        Grant(u8),
        /// A past or present holder appends, at a node whose copy of the core lags by the given number of commands.
        Append(usize, usize),
        /// The partition evicts the tokens up to this one.
        Evict(usize),
        /// The core loses its last commands, and continues without them.
        Recover(usize),
    }

    fn any_action() -> impl Strategy<Value = FenceAction> {
        prop_oneof![
            3 => (0..3u8).prop_map(FenceAction::Grant),
            6 => (0..40usize, 0..6usize).prop_map(|(holder, lag)| FenceAction::Append(holder, lag)),
            1 => (0..40usize).prop_map(FenceAction::Evict),
            1 => (0..12usize).prop_map(FenceAction::Recover),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        /// No holder appends after a later holder, regardless of what the core loses, the partition evicts, or a node
        /// has not learned yet.
        #[test]
        fn holders_append_in_the_order_of_their_tokens(steps in proptest::collection::vec(any_action(), 1..60)) {
            let mut core = CoreHistory::new();
            let mut granted_fences = vec![core.grant(0, 0)];
            // The tokens that the partition remembers, the highest evicted token, and the tokens that are actually in
            // its log.
            let mut remembered_tokens = BTreeMap::new();
            let mut highest_evicted = 0;
            let mut tokens_in_log = BTreeMap::new();
            for step in steps {
                match step {
                    FenceAction::Grant(resource) => granted_fences.push(core.grant(resource, granted_fences.len())),
                    FenceAction::Append(holder, lag) => {
                        let fence = granted_fences[holder % granted_fences.len()];
                        let lagging_core = &core.states[core.states.len().saturating_sub(1 + lag)];
                        let newest_in_log = remembered_tokens.get(&fence.resource).copied().unwrap_or(0);
                        let is_valid = check_token(fence, newest_in_log, highest_evicted, lagging_core.granted_tokens()) == FenceCheck::Valid;
                        if is_valid && fence.token >= newest_in_log {
                            let last = tokens_in_log.insert(fence.resource, fence.token).unwrap_or(0);
                            prop_assert!(fence.token >= last, "{fence:?} after {last}");
                            remembered_tokens.insert(fence.resource, fence.token);
                        }
                    }
                    FenceAction::Evict(holder) => {
                        let limit = granted_fences[holder % granted_fences.len()].token;
                        let is_evicted = |_: &_, token: &mut u64| *token <= limit;
                        highest_evicted = remembered_tokens.extract_if(.., is_evicted).map(|(_, token)| token).fold(highest_evicted, u64::max);
                    }
                    FenceAction::Recover(lost_commands) => {
                        core.states.truncate(core.states.len().saturating_sub(lost_commands).max(1));
                        core.generation += GENERATIONS_PER_RECOVERY;
                    }
                }
            }
        }
    }
}
