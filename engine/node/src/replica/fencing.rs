//! The checks of a fencing token against the grants of the consistent core: who may use it, and whether it is valid.

use crate::request::RequestError;
use tidelog_metadata::GrantedTokens;
use tidelog_types::{Fence, PrincipalId};

/// Rejects a request of the client `by` that names the token of another client's lease or task. Appends and operations both
/// pass here. Only the partition's leader can decide this, because the node that has the connection may not know the grant yet.
#[inline]
pub(super) fn check_holder(
    fence: Option<Fence>,
    by: PrincipalId,
    granted: &GrantedTokens,
) -> Result<(), RequestError> {
    let newest =
        fence.filter(|fence| by != PrincipalId::NONE && fence.token == granted.newest(fence.resource));
    match newest.and_then(|fence| granted.owner(fence.resource)) {
        Some(holder) if holder != by => Err(RequestError::Denied {
            why: "the fencing token belongs to another principal: acquire the resource yourself".into(),
        }),
        _ => Ok(()),
    }
}

/// The result of checking an append's fencing token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FenceCheck {
    /// The token is valid, unless the log has a higher one.
    Good,
    /// This node has not learned from the core that the token was granted.
    Unheard,
    /// The token's lease has ended, or it never had one.
    Over,
}

/// Checks a fencing token. A token of the consistent core that the log does not have yet must be the newest one that
/// was granted. The core remembers no earlier ones, so it cannot tell them from invented ones. Programs
/// number the tokens of other resources themselves.
///
/// `known` is the newest token that the replica knows for the resource. If it is 0, the replica may have forgotten
/// tokens up to `floor`. Such a token must then be the newest one, according to a state of the core that knows all
/// tokens up to the floor. A core that has lost the end of its log knows this only for the tokens that it granted
/// afterwards.
pub(super) fn check_token(fence: Fence, known: u64, floor: u64, granted: &GrantedTokens) -> FenceCheck {
    let Fence { resource, token } = fence;
    let may_be_forgotten = known == 0 && token <= floor;
    if !resource.is_named() {
        return FenceCheck::Good;
    } else if token == 0 {
        return FenceCheck::Over;
    }
    let newest = granted.newest(resource);
    let good = if may_be_forgotten {
        newest == token && token >= granted.since() && granted.last() >= floor
    } else {
        token <= known || token == newest
    };
    // The core grants tokens in their order, so it knows all up to the last one.
    let is_over = newest != token && granted.last() >= token || token < granted.since();
    match (good, is_over) {
        (true, _) => FenceCheck::Good,
        (false, true) => FenceCheck::Over,
        (false, false) => FenceCheck::Unheard,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use tidelog_metadata::{Command, Core, Outcome};
    use tidelog_types::{Generation, Index, Position};

    /// Two nodes know the core up to different commands. The one that is behind takes the earlier holder for the present one.
    #[test]
    fn an_earlier_holder_of_a_forgotten_resource_is_refused_also_by_a_node_that_is_behind() {
        let mut core = History(vec![Core::bootstrap([], 1)], 1);
        let mut grant = |resource, holder| {
            let fence = core.grant(resource, holder);
            let granted = core.0.last().unwrap().granted().clone();
            core.apply(&Command::Revoke(fence.token));
            (fence, granted)
        };
        let (first, behind) = grant(0, 0);
        let (second, up_to_date) = grant(0, 1);
        let (other, later) = grant(1, 0);

        // The log had `second`, and has forgotten it.
        assert_eq!(check_token(first, 0, second.token, &behind), FenceCheck::Unheard);
        assert_eq!(check_token(first, 0, second.token, &up_to_date), FenceCheck::Over);
        assert_eq!(check_token(second, 0, second.token, &up_to_date), FenceCheck::Good);
        assert_eq!(check_token(first, 0, second.token, &GrantedTokens::default()), FenceCheck::Unheard);
        // It has also forgotten a later token, of another resource.
        assert_eq!(check_token(second, 0, other.token, &up_to_date), FenceCheck::Unheard);
        assert_eq!(check_token(second, 0, other.token, &later), FenceCheck::Good);
        // Only a token that the log has need not be the newest.
        assert_eq!(check_token(first, 0, 0, &up_to_date), FenceCheck::Over);
        assert_eq!(check_token(first, first.token, 0, &up_to_date), FenceCheck::Good);
        assert_eq!(check_token(second, second.token, 0, &behind), FenceCheck::Good);
        assert_eq!(check_token(second, 0, 0, &behind), FenceCheck::Unheard);
    }

    /// The core has lost the grant to the later holder, whose records are in a log that has forgotten them.
    #[test]
    fn an_earlier_holder_does_not_come_back_when_the_core_has_lost_the_later_one() {
        let mut core = Core::bootstrap([], 1);
        let mut grant = |index, generation, resource: &str| {
            let command = Command::Grant { resource: resource.into(), holder: "a".into(), time_ms: 5000 };
            let at = Position::new(Index(index), Generation(generation));
            match core.apply(at, &command.encode()) {
                Outcome::Granted { lease: token, resource } => {
                    (Fence { resource, token }, core.granted().clone())
                }
                other => panic!("{other:?}"),
            }
        };
        let (earlier, then) = grant(13, 1, "disk");
        let floor = 2515; // of the later holder
        assert_eq!(check_token(earlier, 0, floor, &then), FenceCheck::Unheard);
        let (_, recovered) = grant(14, 1 + (1 << 16), "printer");
        assert_eq!(check_token(earlier, 0, floor, &recovered), FenceCheck::Over);
        let (again, now) = grant(15, 1 + (1 << 16), "scanner");
        assert_eq!(check_token(again, 0, floor, &now), FenceCheck::Good);
    }

    /// The states of the core, one for each command.
    struct History(Vec<Core>, u64);

    impl History {
        fn apply(&mut self, command: &Command) -> Outcome {
            let at = Position::new(Index(self.0.len() as u64), Generation(self.1));
            let mut core = self.0[self.0.len() - 1].clone();
            let outcome = core.apply(at, &command.encode());
            self.0.push(core);
            outcome
        }

        /// Another program gets a resource.
        fn grant(&mut self, resource: u8, holder: usize) -> Fence {
            let (resource, holder) = (format!("r{resource}"), format!("h{holder}"));
            let grant = Command::Grant { resource, holder, time_ms: 5000 };
            loop {
                if let Outcome::Granted { lease: token, resource } = self.apply(&grant) {
                    return Fence { resource, token };
                }
                let held: Vec<u64> = self.0[self.0.len() - 1].leases().map(|(id, ..)| id).collect();
                held.into_iter().for_each(|id| _ = self.apply(&Command::Revoke(id)));
            }
        }
    }

    #[test]
    fn a_token_that_was_never_granted_is_refused() {
        let mut core = History(vec![Core::bootstrap([], 1)], 1);
        let [first, other, second] = [(0, 0), (1, 1), (0, 2)].map(|(resource, by)| core.grant(resource, by));
        let granted = core.0[core.0.len() - 1].granted();
        for known in [0, first.token] {
            assert_eq!(
                check_token(Fence { token: other.token, ..first }, known, 0, granted),
                FenceCheck::Over
            );
            assert_eq!(check_token(second, known, 0, granted), FenceCheck::Good);
        }
        let unknown = Fence { resource: tidelog_types::ResourceId::named(7), token: 0 };
        assert_eq!(check_token(unknown, 0, 0, granted), FenceCheck::Over);
    }

    #[derive(Clone, Copy, Debug)]
    enum FenceAction {
        /// Another program gets a resource.
        Grant(u8),
        /// A past or present holder appends, at a node whose copy of the core lags by the given number of commands.
        Append(usize, usize),
        /// The partition forgets the tokens up to this one.
        Forget(usize),
        /// The core loses its last commands, and goes on without them.
        Recover(usize),
    }

    fn step() -> impl Strategy<Value = FenceAction> {
        prop_oneof![
            3 => (0..3u8).prop_map(FenceAction::Grant),
            6 => (0..40usize, 0..6usize).prop_map(|(who, behind)| FenceAction::Append(who, behind)),
            1 => (0..40usize).prop_map(FenceAction::Forget),
            1 => (0..12usize).prop_map(FenceAction::Recover),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        /// No holder appends after a later one, whatever the core loses, a partition forgets or a node has not learned.
        #[test]
        fn holders_append_in_the_order_of_their_tokens(steps in proptest::collection::vec(step(), 1..60)) {
            let mut core = History(vec![Core::bootstrap([], 1)], 1);
            let mut granted = vec![core.grant(0, 0)];
            // The tokens and floor that the partition remembers, and the tokens that are really in its log.
            let (mut tokens, mut floor, mut log) = (BTreeMap::new(), 0, BTreeMap::new());
            for step in steps {
                match step {
                    FenceAction::Grant(resource) => granted.push(core.grant(resource, granted.len())),
                    FenceAction::Append(who, behind) => {
                        let fence = granted[who % granted.len()];
                        let copy = &core.0[core.0.len().saturating_sub(1 + behind)];
                        let known = tokens.get(&fence.resource).copied().unwrap_or(0);
                        let good = check_token(fence, known, floor, copy.granted()) == FenceCheck::Good;
                        if good && fence.token >= known {
                            let last = log.insert(fence.resource, fence.token).unwrap_or(0);
                            prop_assert!(fence.token >= last, "{fence:?} behind {last}");
                            tokens.insert(fence.resource, fence.token);
                        }
                    }
                    FenceAction::Forget(who) => {
                        let limit = granted[who % granted.len()].token;
                        let goes = |_: &_, token: &mut u64| *token <= limit;
                        floor = tokens.extract_if(.., goes).map(|(_, token)| token).fold(floor, u64::max);
                    }
                    FenceAction::Recover(lost) => {
                        core.0.truncate(core.0.len().saturating_sub(lost).max(1));
                        core.1 += 1 << 16;
                    }
                }
            }
        }
    }
}
