//! [`MemberSummary`] is a stored member as tools see it. They learn about a group's members only through
//! [`StoredGroup::members`], so they do not depend on how the members are stored.

use super::records::StoredGroup;
use crate::wire::Topic;

/// A member of a group, as of the last stored rebalance.
#[derive(Clone, Debug)]
pub struct MemberSummary {
    /// The member ID.
    pub id: String,
    /// The `group.instance.id` of a static member.
    pub instance: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The member's IP address.
    pub host: String,
    /// The partitions that are assigned to the member. There are none unless the member is a consumer.
    pub assigned: Vec<Topic<i32>>,
}

impl StoredGroup {
    /// Returns all members. A group may be edited only while there are none.
    pub fn members(&self) -> Vec<MemberSummary> {
        let has_consumers = self.membership.protocol_type == "consumer";
        let classic = self.membership.members.iter().map(|(id, member)| MemberSummary {
            id: id.clone(),
            instance: member.instance.clone(),
            client_id: member.client_id.clone(),
            host: member.host.clone(),
            assigned: if has_consumers { member.assigned() } else { Vec::new() },
        });
        let consumers = self.consumers.iter().map(|(id, member)| MemberSummary {
            id: id.clone(),
            instance: member.instance.clone(),
            client_id: member.client_id.clone(),
            host: member.host.clone(),
            assigned: member.assigned(),
        });
        classic.chain(consumers).collect()
    }
}
