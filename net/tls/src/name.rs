//! The identity in a certificate's subject alternative name: a cluster and a principal. A Kafka listener may take a
//! client's name from the subject's common name instead.

use crate::der::elements;
use tidelog_types::{NodeId, Principal};

const SCHEME: &str = "tidelog://";
const SPIFFE: &str = "spiffe://";

/// A principal, and the cluster that it belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CertificateName {
    /// In a SPIFFE ID, this is the trust domain and the path before the principal.
    pub(crate) cluster: String,
    pub(crate) principal: Principal,
    /// Whether this is a SPIFFE ID that names no cluster. Such a workload is a client of all clusters in its trust
    /// domain.
    pub(crate) is_workload: bool,
}

impl CertificateName {
    /// Extracts the single identity from the URIs of a certificate. A SPIFFE ID is accepted only if it is the sole URI,
    /// as the SPIFFE standard requires.
    pub(crate) fn from_uris<'a>(uris: impl Iterator<Item = &'a str>) -> Result<CertificateName, String> {
        let uris = Vec::from_iter(uris);
        let name =
            match (&Vec::from_iter(uris.iter().filter_map(|uri| uri.strip_prefix(SCHEME)))[..], &uris[..]) {
                ([tidelog_uri], _) => CertificateName::parse(tidelog_uri)
                    .filter(|name| !name.is_workload && !name.cluster.contains('/')),
                (_, [only_uri]) => only_uri.strip_prefix(SPIFFE).and_then(CertificateName::parse),
                _ => None,
            };
        name.ok_or_else(|| {
            format!(
                "has no valid name: its subject alternative name (SAN) must have one URI of the form \
                 {SCHEME}CLUSTER/node/ID or {SCHEME}CLUSTER/client/NAME, or a SPIFFE ID as described in \
                 docs/operations/security.md"
            )
        })
    }

    fn parse(text: &str) -> Option<CertificateName> {
        let parts = Vec::from_iter(text.split('/'));
        parts.iter().try_for_each(|part| Principal::check_name(part)).ok()?;
        let (cluster, principal, is_workload) = match &parts[..] {
            [cluster @ .., "node", id] if !cluster.is_empty() => {
                (cluster, Principal::Node(NodeId(id.parse().ok()?)), false)
            }
            [cluster @ .., "client", name] if !cluster.is_empty() => {
                (cluster, Principal::Client((*name).into()), false)
            }
            // The path segments are joined with dots, so a dot within a segment could give two workloads the same name.
            [_, path @ ..] if !path.is_empty() && !path.iter().any(|part| part.contains('.')) => {
                let name = format!("spiffe.{}", path.join("."));
                Principal::check_name(&name).ok()?;
                (&parts[..1], Principal::Client(name), true)
            }
            _ => return None,
        };
        Some(CertificateName { cluster: cluster.join("/"), principal, is_workload })
    }

    /// Whether the holders of the two names may connect to each other.
    pub(crate) fn shares_cluster(&self, other: &CertificateName) -> bool {
        let same_domain = self.cluster.split('/').next() == other.cluster.split('/').next();
        self.cluster == other.cluster || same_domain && (self.is_workload || other.is_workload)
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

/// Returns the client whose name is the common name (CN) in a certificate's `subject`. There must be exactly one CN.
pub(crate) fn client_by_common_name(subject: &[u8]) -> Result<Principal, String> {
    /// The encoded object identifier 2.5.4.3.
    const COMMON_NAME: &[u8] = &[0x06, 3, 85, 4, 3];
    let attributes = elements(subject, 0..subject.len()).flat_map(|set| set.children(subject));
    let values = attributes
        .filter(|attribute| subject[attribute.content.clone()].starts_with(COMMON_NAME))
        .map(|attribute| attribute.children(subject).nth(1));
    let values = Vec::from_iter(values);
    let [Some(value)] = &values[..] else {
        return Err("must have exactly one common name (CN), which is the client's name".into());
    };
    let name = String::from_utf8_lossy(&subject[value.content.clone()]);
    Principal::check_name(&name).map_err(|reason| {
        format!("has the common name \"{:.100}\", but {reason}", name.escape_debug().to_string())
    })?;
    Ok(Principal::Client(name.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(uris: &str) -> Option<CertificateName> {
        CertificateName::from_uris(uris.split(' ')).ok()
    }

    #[test]
    fn spiffe_id_maps_to_principal_in_cluster_or_trust_domain() {
        let node = name("spiffe://example.org/tidelog/orders/node/1").unwrap();
        for (uris, expected) in [
            ("spiffe://example.org/tidelog/orders/node/2", Some("node 2")),
            ("spiffe://example.org/tidelog/orders/client/shop", Some("client shop")),
            ("spiffe://example.org/ns/shop/sa/api", Some("client spiffe.ns.shop.sa.api")),
            ("spiffe://example.org/admin", Some("client spiffe.admin")),
            ("spiffe://example.org/ns/shop.sa/api", None),
            ("spiffe://example.org/tidelog/staging/node/2", None),
            ("spiffe://example.com/ns/shop/sa/api", None),
            ("spiffe://example.org/a spiffe://example.org/b", None),
            ("spiffe://example.org", None),
            ("tidelog://example.org/admin", None),
        ] {
            let accepted = name(uris).filter(|name| name.shares_cluster(&node) && node.shares_cluster(name));
            assert_eq!(accepted.map(|name| name.principal.to_string()).as_deref(), expected, "{uris}");
        }
        assert_eq!(
            name("spiffe://example.org/a tidelog://c/node/3").unwrap().principal,
            Principal::Node(NodeId(3))
        );
    }
}
