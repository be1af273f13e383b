//! The name in a certificate.

use tidelog_types::{NodeId, Principal};

const SCHEME: &str = "tidelog://";

/// A principal, and the cluster that it belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CertificateName {
    pub(crate) cluster: String,
    pub(crate) principal: Principal,
}

impl CertificateName {
    /// Finds the one name among the URIs of a certificate.
    pub(crate) fn among<'a>(uris: impl Iterator<Item = &'a str>) -> Result<CertificateName, String> {
        let mut ours = uris.filter_map(|uri| uri.strip_prefix(SCHEME));
        ours.next().filter(|_| ours.next().is_none()).and_then(CertificateName::parse).ok_or_else(|| {
            format!("has no valid name: it needs one URI {SCHEME}CLUSTER/node/ID or {SCHEME}CLUSTER/client/NAME as an alternative name")
        })
    }

    fn parse(text: &str) -> Option<CertificateName> {
        let (cluster, rest) = text.split_once('/')?;
        let (kind, name) = rest.split_once('/')?;
        Principal::check_name(cluster).and(Principal::check_name(name)).ok()?;
        let principal = match kind {
            "node" => Principal::Node(NodeId(name.parse().ok()?)),
            "client" => Principal::Client(name.into()),
            _ => return None,
        };
        Some(CertificateName { cluster: cluster.into(), principal })
    }
}

impl core::fmt::Display for CertificateName {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match &self.principal {
            Principal::Node(node) => write!(f, "{SCHEME}{}/node/{node}", self.cluster),
            Principal::Client(name) => write!(f, "{SCHEME}{}/client/{name}", self.cluster),
        }
    }
}
