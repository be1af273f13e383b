//! Decides whether the other end of a TLS connection is the cluster member that it claims to be, based on the peer
//! allowlist. The allowlist maps each member to the incarnation of its data directory, and to the public key whose
//! possession the node proves after the TLS handshake. A stolen certificate is thus not enough.

use core::time::Duration;
use tidelog_connection::VerifiedIdentity;
use tidelog_node::internal::bootstrap::{Hello, HelloRejected};
use tidelog_node::internal::peer_allowlist::PeerAllowlist;
use tidelog_types::{Monotonic, NodeId};

/// How long an invitation is valid. A rejected node dials again within seconds.
const INVITATION_TTL: Duration = Duration::from_secs(30);

/// The exceptions to the peer allowlist. Each requires an action by an admin.
#[derive(Debug)]
pub(super) struct Trust {
    /// The node named in `Config::trust_member`, which is trusted on its certificate alone.
    trusted_member: Option<NodeId>,
    /// A former member that is being added again, and the expiry of its invitation. The consistent core admits such a
    /// node only once it is connected, so the node must be allowed to connect before it is on the allowlist.
    invited: Option<(VerifiedIdentity, Monotonic)>,
}

impl Trust {
    pub(super) fn new(trusted_member: Option<NodeId>) -> Trust {
        Trust { trusted_member, invited: None }
    }

    pub(super) fn invite(&mut self, identity: VerifiedIdentity, now: Monotonic) {
        self.invited = Some((identity, now.after(INVITATION_TTL)));
    }

    /// Removes an invitation that has been used or has expired. Returns whether it removed one.
    pub(super) fn expire_invitation(&mut self, allowlist: &PeerAllowlist, now: Monotonic) -> bool {
        let is_used = |identity: &VerifiedIdentity| {
            identity.node().and_then(|node| allowlist.directory(node, identity.key)).is_some()
        };
        self.invited.take_if(|(identity, until)| now >= *until || is_used(identity)).is_some()
    }

    /// Whether the other end is a member. A node that has no allowlist yet can rely only on the certificate.
    pub(super) fn is_member(&self, allowlist: &PeerAllowlist, identity: &VerifiedIdentity) -> bool {
        identity.node().filter(|_| identity.key.is_some()).is_some_and(|node| {
            allowlist.members.is_empty()
                || self.trusted_member == Some(node)
                || allowlist.directory(node, identity.key).is_some()
                || self.invited.as_ref().is_some_and(|(invited, _)| invited == identity)
        })
    }

    /// Checks a hello against the allowlist. The caller has verified that the hello's node id matches the certificate.
    pub(super) fn check_hello(
        &self,
        allowlist: &PeerAllowlist,
        identity: &VerifiedIdentity,
        hello: &Hello,
    ) -> Result<(), HelloRejected> {
        let directory_matches = allowlist
            .directory(hello.node, identity.key)
            .is_none_or(|incarnation| incarnation == hello.incarnation);
        if self.is_member(allowlist, identity)
            && (directory_matches || self.trusted_member == Some(hello.node))
        {
            Ok(())
        } else {
            Err(HelloRejected::NotMember { node: hello.node })
        }
    }
}
