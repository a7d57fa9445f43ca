//! Checks the names in a certificate against an allow list or a host.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use super::fields::common_name_in_certificate;

/// An allow list of names. A certificate must match at least one of them.
///
/// If both lists are empty, any certificate from a trusted issuer is allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllowedNames {
    /// Allowed values of the subject's common name (CN).
    pub common_names: Vec<String>,
    /// Host names or IP addresses. A certificate matches if it is valid for one of them.
    pub hosts: Vec<String>,
}

impl AllowedNames {
    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        let Self { common_names, hosts } = self;
        if common_names.is_empty() && hosts.is_empty() {
            return Ok(());
        }

        let has_common_name = common_name_in_certificate(certificate)
            .is_some_and(|name| common_names.contains(&name));
        if has_common_name || hosts.iter().any(|host| is_valid_for(certificate, host)) {
            return Ok(());
        }
        let names = [&common_names[..], hosts].concat().join(", ");
        Err(format!("its certificate has none of the allowed names: {names}"))
    }
}

/// Returns `true` if a certificate is valid for `host`, which is a host name or an IP address.
pub(crate) fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = EndEntityCert::try_from(certificate) else { return false };
    let Ok(name) = ServerName::try_from(host) else { return false };
    parsed.verify_is_valid_for_subject_name(&name).is_ok()
}
