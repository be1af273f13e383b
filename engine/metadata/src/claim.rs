//! The resources and task groups that leases are granted for: their names, and the ids that identify them in fences.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tidelog_types::ResourceId;

/// The maximum length in bytes of the name of a resource, a task group or a holder.
pub const NAME_BYTES_MAX: usize = 256;

/// The resource or task group that a lease is for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Claim {
    /// The resource with this name.
    Resource(String),
    /// Membership of the task group with this name.
    Group(String),
}

/// Returns the id that identifies a resource in fences: the first 16 bytes of the SHA-256 of its name, with the highest
/// bit set.
///
/// A resource that is created again after the core has lost the tail of its log gets its old id, so partitions still
/// reject its earlier holders. It is infeasible to find a name whose id collides with that of another name.
pub fn resource_id(name: &str) -> ResourceId {
    let hash = Sha256::digest(name);
    ResourceId::named(hash.iter().take(16).fold(0, |number, byte| number << 8 | u128::from(*byte)))
}

/// Returns the id that identifies a task in fences, which is the id of the task's name, such as `jobs#3`. No other name
/// contains a `#`.
pub fn task_id(group: &str, task: u32) -> ResourceId {
    resource_id(&format!("{group}#{task}"))
}

/// Checks the name of a resource, a group or a holder. Numeric names are reserved for resource ids, and names with a
/// `#` for tasks such as `jobs#3`.
///
/// # Errors
/// A description of valid names.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_number = name.trim_start_matches('+').bytes().all(|byte| byte.is_ascii_digit());
    let is_valid =
        name.len() <= NAME_BYTES_MAX && !is_number && !name.contains(|c: char| c.is_control() || c == '#');
    let reason = || {
        format!(
            "a name must have 1 to {NAME_BYTES_MAX} bytes, must not be a number, and must not contain # or control \
             characters"
        )
    };
    if is_valid { Ok(()) } else { Err(reason()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ids are part of the format. `printf printer | sha256sum` gives the first id, except for its highest bit.
    #[test]
    fn resource_ids_are_hashes_of_names() {
        assert_eq!(resource_id("printer").get(), 0xba70_e1da_cc17_e1a7_7072_ce97_05bc_be3b);
        assert_eq!(task_id("jobs", 3).get(), 0xa936_987b_3b20_7ce2_7d3c_5abe_c5a4_a703);
    }
}
