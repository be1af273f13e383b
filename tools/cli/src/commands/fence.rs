//! The flags `--fence` and `--force`, with which a command acts on a partition that a fencing token protects.

use super::CommonArgs;
use crate::failure::Failure;
use tidelog::writes::Authority;
use tidelog::{Error, RequestError};
use tidelog_net::Client;
use tidelog_types::{Fence, ResourceId};

/// The value of `--fence`: a resource name or number, and a fencing token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FenceArg {
    resource: String,
    token: u64,
}

/// Parses the value of `--fence`.
pub(super) fn fence(text: &str) -> Result<FenceArg, String> {
    let parsed = text.rsplit_once(':').and_then(|(resource, token)| {
        let token = token.parse().ok().filter(|token| *token > 0)?;
        (!resource.is_empty() && resource.parse() != Ok(0u128))
            .then(|| FenceArg { resource: resource.into(), token })
    });
    parsed.ok_or_else(|| {
        "expected RESOURCE:TOKEN, such as printer:4711. RESOURCE is a name, a positive number or @writer, and TOKEN \
         is a positive number".into()
    })
}

impl FenceArg {
    /// Builds the fence. The resource is given as a numeric id, a name, or `@writer` for the partition's exclusive
    /// writer. A name is looked up in the consistent core.
    pub(super) fn resolve(&self, client: &Client) -> Result<Fence, Failure> {
        let FenceArg { resource, token } = self;
        let id = match resource.parse().ok().and_then(ResourceId::new) {
            _ if resource == "@writer" => ResourceId::WRITER,
            // `parse` accepts a leading `+`, but such a resource is a name.
            Some(id) if !resource.starts_with('+') => id,
            _ => {
                let lookup = match client.consistent_core().resource(resource.as_str()).wait() {
                    // The lookup only catches mistakes early. The id is derived from the name, so a client without
                    // permission to read the resource can compute the id itself.
                    Err(error) if error.is_denied() => Some(tidelog_metadata::resource_id(resource)),
                    lookup => lookup.map_err(Failure::failed)?,
                };
                lookup.ok_or_else(|| {
                    Failure::failed(format!(
                        "unknown resource {resource:?}: acquire a lease on it first with `tidelog lease grant`"
                    ))
                })?
            }
        };
        Ok(Fence { resource: id, token: *token })
    }
}

#[derive(clap::Args, Debug)]
pub(super) struct AuthorityArgs {
    /// Send this fencing token with the request, which is rejected if the token is stale. Use the value that `tidelog
    /// lease grant` prints, or @writer:TOKEN for the partition's exclusive writer
    #[arg(long, value_name = "RESOURCE:TOKEN", value_parser = fence, help_heading = "Advanced")]
    fence: Option<FenceArg>,
    /// Override fencing: proceed without a token, even if a writer or a consumer holds one
    #[arg(long, conflicts_with = "fence", help_heading = "Advanced")]
    force: bool,
}

impl AuthorityArgs {
    /// Returns the authority under which the command acts: a fence, `--force`, or neither.
    pub(super) fn resolve(&self, common: &CommonArgs) -> Result<Authority, Failure> {
        Ok(match &self.fence {
            Some(fence) => fence.resolve(&common.client()?)?.into(),
            None if self.force => Authority::Force,
            None => Authority::None,
        })
    }
}

/// Whether a trim was rejected because a backup's cursor retains the records.
pub(super) fn is_held_for_backup(error: &Error) -> bool {
    matches!(error.rejection(), Some(RequestError::HeldByCursor { name, .. }) if name.is_for_backup())
}

/// Builds the failure for a trim, a seal or a cursor change, with a hint if a fence is missing or a backup holds the
/// records.
pub(super) fn failure_with_hint(action: String, error: &Error) -> Failure {
    if *error == RequestError::FenceRequired {
        Failure::failed(format!("{action}: it is protected by a fencing token")).advise(
            "pass the current token with --fence, or override it with --force. A new token becomes current \
                once it is used to append or to acquire the writer",
        )
    } else if is_held_for_backup(error) {
        Failure::failed(format!("{action}: {error}")).advise(
            "retry after a backup has copied these records. An admin can remove them now with --force, but they are \
             then missing from the backup",
        )
    } else {
        Failure::failed(format!("{action}: {error}"))
    }
}
