//! [`UriConstraints`]: the name constraints of a CA on URIs (RFC 5280, section 4.2.1.10).
//!
//! A CA that may sign only for one cluster has such a constraint. webpki does not implement URI constraints, and
//! rejects every certificate with a URI below such a CA. So this module enforces them instead: it extracts the
//! constraints, and *masks* them in the bytes that webpki gets by changing their tag. Anything that this module cannot
//! parse stays unmasked, so webpki still rejects it.

use crate::der::{SEQUENCE, elements};
use std::ops::Range;

// The DER tags of the X.509 elements that lead to a URI constraint.
const EXTENSIONS: u8 = 0xa3;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;
const URI: u8 = 0x86;
/// The tag of a `registeredID`. webpki applies such a constraint only to names of this kind, which it then rejects.
const MASKED: u8 = 0x88;
/// The encoded object identifier 2.5.29.30.
const NAME_CONSTRAINTS: &[u8] = &[0x06, 3, 85, 29, 30];

/// The hosts of the URIs that a CA may, and may not, sign for.
#[derive(Debug, Default)]
pub(crate) struct UriConstraints {
    permitted: Vec<Vec<u8>>,
    excluded: Vec<Vec<u8>>,
}

impl UriConstraints {
    /// Masks the URI constraints in a certificate, and returns them together with the byte range of its signed part
    /// (`tbsCertificate`).
    pub(crate) fn extract_from_certificate(der: &mut [u8]) -> Option<(UriConstraints, Range<usize>)> {
        let certificate = elements(der, 0..der.len()).next()?;
        let signed_part = certificate.children(der).next()?;
        let extensions =
            signed_part.children(der).find(|element| element.tag == EXTENSIONS)?.children(der).next()?;
        let extension = extensions
            .children(der)
            .find(|element| der[element.content.clone()].starts_with(NAME_CONSTRAINTS))?;
        let subtrees = extension.children(der).last()?.children(der).next()?.content;
        Some((UriConstraints::extract(&mut der[subtrees]), signed_part.start..signed_part.content.end))
    }

    /// Masks the URI constraints in the content of a `NameConstraints` sequence, and returns them.
    pub(crate) fn extract(der: &mut [u8]) -> UriConstraints {
        let mut constraints = UriConstraints::default();
        let mut tag_offsets = Vec::new();
        for list in elements(der, 0..der.len()) {
            let hosts = match list.tag {
                PERMITTED => &mut constraints.permitted,
                EXCLUDED => &mut constraints.excluded,
                _ => continue,
            };
            let names = list
                .children(der)
                .filter(|element| element.tag == SEQUENCE)
                .filter_map(|element| element.children(der).next());
            for name in names.filter(|element| element.tag == URI) {
                hosts.push(der[name.content].to_ascii_lowercase());
                tag_offsets.push(name.start);
            }
        }
        for offset in tag_offsets {
            der[offset] = MASKED;
        }
        constraints
    }

    /// Whether the CA may sign for this URI. A constraint matches one host, or all hosts in a domain if it has a
    /// leading dot.
    pub(crate) fn allows(&self, uri: &str) -> bool {
        if self.permitted.is_empty() && self.excluded.is_empty() {
            return true;
        }
        let Some(host) = host_of(uri) else { return false };
        let matches = |constraint: &Vec<u8>| match constraint.first() {
            None | Some(b'.') => host.ends_with(constraint),
            Some(_) => host == *constraint,
        };
        (self.permitted.is_empty() || self.permitted.iter().any(matches))
            && !self.excluded.iter().any(matches)
    }
}

/// Returns the host of a URI in lower case, or `None` unless the authority is a DNS name with an optional port.
fn host_of(uri: &str) -> Option<Vec<u8>> {
    let authority = uri.split_once(':')?.1.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    (host.split('.').all(is_label) && port.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| host.to_ascii_lowercase().into())
}
