//! A minimal certificate authority (CA) that is stored in one directory. Its keys are ECDSA on P-256, because a
//! handshake with P-384 takes many times as long.

use crate::files::{Files, TlsError, read, read_secret, replace_file};
use crate::name::CertificateName;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog_types::Principal;

/// A certificate authority. Its directory contains `ca.pem`, `ca.key`, the cluster's name in the file `cluster`, and
/// the issued certificates.
pub struct Authority {
    dir: PathBuf,
    cluster: String,
    key: KeyPair,
}

impl Authority {
    /// Creates a CA in `dir`. The CA's own certificate does not expire.
    ///
    /// # Errors
    /// If the directory already contains a CA or cannot be written, or if the cluster name is invalid.
    pub fn create(dir: &Path, cluster: &str) -> Result<Authority, TlsError> {
        Principal::check_name(cluster).map_err(TlsError::for_file(dir))?;
        if ["ca.key", "ca.pem"].iter().any(|name| dir.join(name).exists()) {
            return Err(TlsError::for_file(dir)("it already contains a CA: choose another directory"));
        }
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(TlsError::for_file(dir))?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(TlsError::for_file(dir))?;
        let authority = Authority { dir: dir.to_owned(), cluster: cluster.into(), key };
        let certificate =
            authority.ca_params().self_signed(&authority.key).map_err(TlsError::for_file(dir))?;
        replace_file(&dir.join("cluster"), format!("{cluster}\n").as_bytes(), 0o644)?;
        replace_file(&dir.join("ca.key"), authority.key.serialize_pem().as_bytes(), 0o600)?;
        replace_file(&dir.join("ca.pem"), certificate.pem().as_bytes(), 0o644)?;
        Ok(authority)
    }

    /// Opens a CA that was created by [`Self::create`].
    ///
    /// # Errors
    /// If its files cannot be read.
    pub fn open(dir: &Path) -> Result<Authority, TlsError> {
        let path = dir.join("ca.key");
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&read_secret(&path)?))
            .map_err(TlsError::for_file(&path))?;
        let cluster = String::from_utf8_lossy(&read(&dir.join("cluster"))?).trim().into();
        Ok(Authority { dir: dir.to_owned(), cluster, key })
    }

    /// Returns the paths of the files of a principal in the CA directory `dir`.
    pub fn files(dir: &Path, principal: &Principal) -> Files {
        let file = |extension| dir.join(format!("{principal}.{extension}").replace(' ', "-"));
        Files { ca: dir.join("ca.pem"), certificate: file("pem"), key: file("key") }
    }

    /// Writes a new key and certificate for `principal`, replacing any earlier ones. `validity` is the validity period,
    /// measured from the Unix epoch. `hosts` are host names and addresses for tools that verify them, such as curl.
    ///
    /// # Errors
    /// If a name is not valid, or a file cannot be written.
    ///
    /// # Panics
    /// If a time is after the year 9999.
    pub fn issue(
        &self,
        principal: &Principal,
        hosts: &[String],
        validity: Range<Duration>,
    ) -> Result<Files, TlsError> {
        let uri = CertificateName {
            cluster: self.cluster.clone(),
            principal: principal.clone(),
            is_workload: false,
        }
        .to_string();
        let files = Authority::files(&self.dir, principal);
        CertificateName::from_uris([&*uri].into_iter())
            .map_err(|reason| TlsError::for_file(&files.certificate)(format!("it {reason}")))?;
        let sign = || {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            let mut params = CertificateParams::new(hosts)?;
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
            params.distinguished_name = common_name(principal.to_string());
            [params.not_before, params.not_after] = [validity.start, validity.end]
                .map(|since_epoch| rcgen::date_time_ymd(1970, 1, 1) + since_epoch);
            (params.is_ca, params.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            if let Principal::Node(_) = principal {
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            }
            params
                .signed_by(&key, &Issuer::new(self.ca_params(), &self.key))
                .map(|certificate| (certificate, key))
        };
        let (certificate, key) = sign().map_err(TlsError::for_file(&files.certificate))?;
        replace_file(&files.key, key.serialize_pem().as_bytes(), 0o600)?;
        replace_file(&files.certificate, certificate.pem().as_bytes(), 0o644)?;
        Ok(files)
    }

    /// Returns the parameters of the CA's own certificate. Its name is derived from its key, so that different CAs have
    /// different names.
    fn ca_params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name =
            common_name(format!("Tidelog CA {:08x}", tidelog_types::checksum(self.key.public_key_raw())));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }
}

fn common_name(text: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}
