//! The judgement whether the other end of a TLS connection is the member that it claims to be.

use core::time::Duration;
use tidelog::internal::bootstrap::{Hello, HelloRefused};
use tidelog::internal::roster::Roster;
use tidelog_connection::ProvenIdentity;
use tidelog_types::{Monotonic, NodeId};

/// The time for which an invitation holds. A refused node dials again within seconds.
const INVITED_FOR: Duration = Duration::from_secs(30);

/// The exceptions to the roster. An admin makes each.
#[derive(Debug)]
pub(super) struct Trust {
    /// The node of `security.vouch_for`.
    vouched: Option<NodeId>,
    /// A former member that is being added again. The core admits it only when it is connected.
    invited: Option<(ProvenIdentity, Monotonic)>,
}

impl Trust {
    pub(super) fn new(vouched: Option<NodeId>) -> Trust {
        Trust { vouched, invited: None }
    }

    pub(super) fn invite(&mut self, proven: ProvenIdentity, now: Monotonic) {
        self.invited = Some((proven, now.after(INVITED_FOR)));
    }

    /// Ends an invitation that is used or too old. Returns whether it did.
    pub(super) fn tick(&mut self, roster: &Roster, now: Monotonic) -> bool {
        let is_used = |proven: &ProvenIdentity| {
            proven.node().and_then(|node| roster.directory(node, proven.key)).is_some()
        };
        self.invited.take_if(|(proven, until)| now >= *until || is_used(proven)).is_some()
    }

    /// Whether the other end is a member. A node that has no roster yet has only the certificate to go by.
    pub(super) fn is_member(&self, roster: &Roster, proven: &ProvenIdentity) -> bool {
        proven.node().filter(|_| proven.key.is_some()).is_some_and(|node| {
            roster.members.is_empty()
                || self.vouched == Some(node)
                || roster.directory(node, proven.key).is_some()
                || self.invited.as_ref().is_some_and(|(invited, _)| invited == proven)
        })
    }

    /// Checks a hello whose node is that of the certificate.
    pub(super) fn judge(
        &self,
        roster: &Roster,
        proven: &ProvenIdentity,
        hello: &Hello,
    ) -> Result<(), HelloRefused> {
        let is_own_directory =
            roster.directory(hello.node, proven.key).is_none_or(|it| it == hello.incarnation);
        if self.is_member(roster, proven) && (is_own_directory || self.vouched == Some(hello.node)) {
            Ok(())
        } else {
            Err(HelloRefused::NoMember { node: hello.node })
        }
    }
}
