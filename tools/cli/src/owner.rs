//! The user who writes to a data directory. Files that root leaves there would lock the service out.

use crate::failure::Failure;
use nix::unistd::{Gid, Uid, User, setgid, setgroups, setuid};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Makes a process of root the owner of `dir`, for the rest of its life. Does nothing for other users, or if there is
/// no such directory.
pub(crate) fn become_owner_of(dir: &Path) -> Result<(), Failure> {
    let Some(found) = dir.metadata().ok().filter(|dir| Uid::effective().is_root() && dir.uid() != 0) else {
        return Ok(());
    };
    let (uid, dir) = (Uid::from_raw(found.uid()), dir.display());
    let user = User::from_uid(uid).ok().flatten();
    let (name, gid) =
        user.map_or((uid.to_string(), Gid::from_raw(found.gid())), |user| (user.name, user.gid));
    setgroups(&[]).and_then(|()| setgid(gid)).and_then(|()| setuid(uid)).map_err(|error| {
        Failure::failed(format!("cannot become the user {name}, who owns {dir}: {error}"))
            .advise("run the command as that user")
    })?;
    tracing::warn!("running as the user {name}, who owns {dir}");
    Ok(())
}
