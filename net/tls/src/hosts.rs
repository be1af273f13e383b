//! [`Hosts`]: the host names and IP addresses in a certificate. Tidelog does not verify them, but Kafka clients and
//! HTTP clients do, so the tools warn when a name is missing.

use crate::crypto::parse_certificates;
use crate::der::elements;
use crate::files::{TlsError, read};
use rustls::pki_types::{CertificateDer, ServerName};
use std::net::IpAddr;
use std::path::Path;

/// The tag of a certificate's extensions, and the object identifier of the extension `subjectAltName` (RFC 5280).
const EXTENSIONS: u8 = 0xa3;
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
/// The tags of two kinds of `GeneralName`.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// The hosts for which a certificate is valid.
#[derive(Debug)]
pub struct Hosts(CertificateDer<'static>);

impl Hosts {
    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// If the file cannot be read, or contains no certificate.
    pub fn read(certificate: &Path) -> Result<Hosts, TlsError> {
        Ok(Hosts(parse_certificates(certificate, &read(certificate)?)?.swap_remove(0)))
    }

    /// Whether a client that connects to `host` accepts the certificate's names, which may contain wildcards.
    pub fn covers(&self, host: &str) -> bool {
        let certificate = webpki::EndEntityCert::try_from(&self.0);
        let host = ServerName::try_from(host);
        matches!((certificate, host), (Ok(certificate), Ok(host)) if certificate.verify_is_valid_for_subject_name(&host).is_ok())
    }

    /// Returns the host names and IP addresses. webpki lists only the former.
    pub fn list(&self) -> Vec<String> {
        let der: &[u8] = &self.0;
        let names = || {
            let signed_part = elements(der, 0..der.len()).next()?.children(der).next()?;
            let extensions =
                signed_part.children(der).find(|it| it.tag == EXTENSIONS)?.children(der).next()?;
            let extension = extensions.children(der).find(|extension| {
                extension.children(der).next().is_some_and(|id| der[id.content] == *SUBJECT_ALT_NAME)
            })?;
            Some(extension.children(der).last()?.children(der).next()?.children(der))
        };
        let host = |tag, bytes: &[u8]| match tag {
            DNS_NAME => Some(String::from_utf8_lossy(bytes).into_owned()),
            IP_ADDRESS => {
                let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                Some(address.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
            }
            _ => None,
        };
        names().into_iter().flatten().filter_map(|name| host(name.tag, &der[name.content])).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_addresses_and_wildcards_are_listed_and_matched() {
        let names = ["db1.example.org", "*.kafka.example.org", "10.0.0.1", "::1"].map(String::from);
        let hosts = Hosts(rcgen::generate_simple_self_signed(names.clone()).unwrap().cert.der().clone());
        assert_eq!(hosts.list(), names);
        assert!(
            ["DB1.example.org", "a.kafka.example.org", "10.0.0.1", "::1"].iter().all(|it| hosts.covers(it))
        );
        assert!(!["db2.example.org", "10.0.0.2", ""].iter().any(|it| hosts.covers(it)));
    }
}
