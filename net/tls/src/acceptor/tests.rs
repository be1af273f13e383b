//! Handshakes of an ordinary rustls client, which verifies the host name, with an [`Acceptor`].

use super::*;
use crate::der::{SEQUENCE, elements, encode};
use crate::files::replace_file;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair, SanType,
    SigningKey,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, SupportedProtocolVersion};
use std::io::{Read, Write};

/// A certificate in DER, and its key.
type Holder = (Vec<u8>, KeyPair);

struct Ca {
    dir: tempfile::TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    /// Creates a CA, and the files of node 1 of the cluster `orders`, whose host is `broker`.
    fn new() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let ca = Ca { dir: tempfile::tempdir().unwrap(), issuer };
        let mut params = params_for("broker", Some("orders/node/1"));
        let key = KeyPair::generate().unwrap();
        params.subject_alt_names.push(SanType::DnsName("broker".try_into().unwrap()));
        let certificate = params.signed_by(&key, &ca.issuer).unwrap();
        for (name, pem) in
            [("ca", ca.issuer.pem()), ("certificate", certificate.pem()), ("key", key.serialize_pem())]
        {
            replace_file(&ca.path(name), pem.as_bytes(), 0o600).unwrap();
        }
        ca
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn acceptor(&self, clients: ClientCertificates, allow_tls12: bool) -> Arc<Acceptor> {
        let certificate = self.path("certificate");
        let key = self.path("key");
        Acceptor::load(AcceptorSettings { certificate, key, clients, allow_tls12 }).unwrap()
    }

    fn issue(&self, common_name: &str, uri: Option<&str>) -> Holder {
        let key = KeyPair::generate().unwrap();
        (params_for(common_name, uri).signed_by(&key, &self.issuer).unwrap().der().to_vec(), key)
    }

    /// rcgen writes only version 3, so this takes the six fields of version 1 from such a certificate, and signs them.
    fn issue_version_1(&self, common_name: &str) -> Holder {
        let (der, key) = self.issue(common_name, None);
        let parts = Vec::from_iter(elements(&der, 0..der.len()).next().unwrap().children(&der));
        let fields = Vec::from_iter(parts[0].children(&der));
        let signed_part = encode(SEQUENCE, &der[fields[1].start..fields[6].content.end]).unwrap();
        // The signature is a bit string without unused bits.
        let signature =
            encode(0x03, &[vec![0], self.issuer.key().sign(&signed_part).unwrap()].concat()).unwrap();
        let algorithm = der[parts[1].start..parts[1].content.end].to_vec();
        (encode(SEQUENCE, &[signed_part, algorithm, signature].concat()).unwrap(), key)
    }

    /// Connects, and lets the server echo a message. Returns the client's name, or the server's error.
    fn connect(
        &self,
        acceptor: &Acceptor,
        version: &'static SupportedProtocolVersion,
        holder: Option<Holder>,
    ) -> Result<Option<String>, String> {
        let provider = Arc::new(provider());
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let config = match holder {
            Some((der, key)) => {
                let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
                let key =
                    CertifiedKey::new(vec![der.into()], provider.key_provider.load_private_key(key).unwrap());
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
            None => builder.with_no_client_auth(),
        };
        let mut client = ClientConnection::new(Arc::new(config), "broker".try_into().unwrap()).unwrap();
        let mut server = acceptor.accept();
        let mut echo = [0; 5];
        client.writer().write_all(b"hello").unwrap();
        for _ in 0..4 {
            let mut sent = Vec::new();
            let mut frames = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut sent).unwrap();
            }
            server.decode(&sent, &mut |plaintext| frames.push(bytes::Bytes::copy_from_slice(plaintext)))?;
            let received = server.encode(&frames);
            let mut unread = &received[..];
            while !unread.is_empty() {
                client.read_tls(&mut unread).unwrap();
                client.process_new_packets().unwrap();
            }
        }
        client.reader().read_exact(&mut echo).unwrap();
        assert!(server.is_established() && echo == *b"hello");
        Ok(server.verified_identity().map(|identity| identity.principal.to_string()))
    }
}

fn params_for(common_name: &str, uri: Option<&str>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "admin");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
        .subject_alt_names
        .extend(uri.map(|uri| SanType::URI(format!("tidelog://{uri}").try_into().unwrap())));
    params
}

#[test]
fn client_without_certificate_gets_tls_1_2_only_if_allowed() {
    let ca = Ca::new();
    let [strict, lenient] =
        [false, true].map(|allow_tls12| ca.acceptor(ClientCertificates::NotRequested, allow_tls12));
    assert_eq!(ca.connect(&strict, &TLS13, None), Ok(None));
    assert_eq!(ca.connect(&lenient, &TLS12, None), Ok(None));
    assert!(ca.connect(&strict, &TLS12, None).unwrap_err().contains("must support TLS 1.3"));
}

#[test]
fn common_name_identifies_client_of_listeners_own_ca() {
    let ca = Ca::new();
    let client_ca = Ca::new();
    let acceptor = ca.acceptor(ClientCertificates::ByCommonName { ca: client_ca.path("ca") }, true);
    for version in [&TLS12, &TLS13] {
        let connect = |holder| ca.connect(&acceptor, version, holder);
        for holder in
            [client_ca.issue("shop", Some("orders/client/admin")), client_ca.issue_version_1("shop")]
        {
            assert_eq!(connect(Some(holder)), Ok(Some("client shop".into())));
        }
        let (mut forged, key) = client_ca.issue_version_1("shop");
        let name_offset = forged.windows(4).position(|bytes| bytes == b"shop").unwrap();
        forged[name_offset] = b'c';
        for holder in [ca.issue("shop", None), ca.issue_version_1("shop"), (forged, key)] {
            assert!(connect(Some(holder)).unwrap_err().contains("not signed by a CA"));
        }
        assert!(
            connect(Some(client_ca.issue("a shop", None))).unwrap_err().contains("common name \"a shop\"")
        );
        assert!(connect(None).unwrap_err().contains("no certificate"));
    }
}

#[test]
fn clusters_ca_is_not_trusted_for_common_names() {
    let ca = Ca::new();
    let clients =
        ClientCertificates::OfCluster { ca: ca.path("ca"), node_certificate: ca.path("certificate") };
    let acceptor = ca.acceptor(clients, true);
    let connect = |holder| ca.connect(&acceptor, &TLS12, Some(holder));
    assert_eq!(connect(ca.issue("admin", Some("orders/client/shop"))), Ok(Some("client shop".into())));
    assert!(connect(ca.issue("admin", Some("staging/client/shop"))).unwrap_err().contains("is for cluster"));
    assert!(connect(ca.issue("admin", None)).unwrap_err().contains("has no valid name"));
    assert!(connect(ca.issue_version_1("admin")).unwrap_err().contains("X.509 version 3"));
}

#[test]
fn acceptor_switches_to_new_files_only_once_they_match() {
    let old = Ca::new();
    let new = Ca::new();
    let acceptor = old.acceptor(ClientCertificates::NotRequested, false);
    let mut pems = acceptor.settings.read().unwrap();
    std::fs::rename(new.path("certificate"), old.path("certificate")).unwrap();
    assert!(acceptor.reload(&mut pems).unwrap_err().reason.contains("does not match"));
    assert_eq!(old.connect(&acceptor, &TLS13, None), Ok(None));
    std::fs::rename(new.path("key"), old.path("key")).unwrap();
    acceptor.reload(&mut pems).unwrap();
    assert_eq!(new.connect(&acceptor, &TLS13, None), Ok(None));
}
