//! Drops root privileges to the owner of a data directory, because root-owned files there would lock the service out.

use crate::failure::Failure;
use nix::unistd::{Gid, Uid, User, setgid, setgroups, setuid};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// If the process runs as root, switches it permanently to the user who owns `dir`. Does nothing for other users, or if
/// the directory belongs to root or does not exist.
pub(crate) fn switch_to_owner_of(dir: &Path) -> Result<(), Failure> {
    let Some(metadata) =
        dir.metadata().ok().filter(|metadata| Uid::effective().is_root() && metadata.uid() != 0)
    else {
        return Ok(());
    };
    let uid = Uid::from_raw(metadata.uid());
    let dir = dir.display();
    let user = User::from_uid(uid).ok().flatten();
    let (name, gid) =
        user.map_or((uid.to_string(), Gid::from_raw(metadata.gid())), |user| (user.name, user.gid));
    setgroups(&[]).and_then(|()| setgid(gid)).and_then(|()| setuid(uid)).map_err(|error| {
        Failure::failed(format!("cannot switch to the user {name}, who owns {dir}: {error}"))
            .advise("run the command as that user")
    })?;
    tracing::warn!("running as the user {name}, who owns {dir}");
    Ok(())
}
