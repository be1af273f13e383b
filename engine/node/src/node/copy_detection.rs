//! Detects that a data directory is a copy, by comparing the inode and creation time of an identity file with the values
//! that are recorded in the file.

use crate::model::error::Error;
use crate::model::identity::{Identity, file_name};
use crate::model::options::Options;
use tidelog_io::FileIdentity;
use tidelog_types::ShardId;

/// Checks that one shard's identity file is not a copy, unless the options disable the check.
pub(super) fn check_not_copied(
    identity: &Identity,
    file_identity: FileIdentity,
    options: &Options,
    shard: ShardId,
) -> Result<(), Error> {
    match identity.file_identity {
        Some(recorded) if options.reject_copied_dir && !is_same_file(recorded, file_identity) => Err(options.data_dir.rejection(
            format!(
                "it was copied or restored: its file `{}` was originally {}, but is now {}. A copy is missing any \
                 records that node {} has acknowledged since, so start the node on the original. If the directory was \
                 moved and the original is permanently gone, run `tidelog node adopt {}`",
                file_name(shard),
                describe_file_identity(recorded),
                describe_file_identity(file_identity),
                identity.node,
                options.data_dir.path().display()
            ))),
        _ => Ok(()),
    }
}

/// Whether a recorded file identity and the current one may refer to the same file. If either has no creation time,
/// only the inodes are compared.
pub fn is_same_file(recorded: FileIdentity, current: FileIdentity) -> bool {
    recorded.inode == current.inode
        && recorded.created_ns.zip(current.created_ns).is_none_or(|(recorded, current)| recorded == current)
}

/// Formats an inode and creation time for a message.
pub fn describe_file_identity(file_identity: FileIdentity) -> String {
    match file_identity.created_ns {
        Some(created_ns) => {
            format!(
                "inode {}, created at {}.{:09}",
                file_identity.inode,
                created_ns / 1_000_000_000,
                created_ns % 1_000_000_000
            )
        }
        None => format!("inode {}", file_identity.inode),
    }
}
