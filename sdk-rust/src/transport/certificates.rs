//! Reads certificate files, and tells when they have changed and whether they are usable (RR-20).

use std::path::Path;
use std::time::SystemTime;

use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use crate::options::TlsOptions;
use crate::outage::{Severity, announce};
use crate::transport::causes::{BoxError, root_text};
use crate::transport::options::ConnectOptions;

pub(super) fn tls_config(
    tls: Option<&TlsOptions>,
    host: &str,
) -> Result<ClientTlsConfig, BoxError> {
    let mut config = ClientTlsConfig::new().domain_name(host);
    config = match tls.and_then(|tls| tls.ca.as_deref()) {
        Some(path) => config.ca_certificate(Certificate::from_pem(read(path)?)),
        None => config.with_native_roots(),
    };
    if let Some((cert, key)) = tls.and_then(|tls| tls.cert.as_deref().zip(tls.key.as_deref())) {
        config = config.identity(Identity::from_pem(read(cert)?, read(key)?));
    }
    Ok(config)
}

/// When the files were last changed; one that is being replaced has no time.
pub(super) fn modified_times(options: &ConnectOptions) -> Vec<Option<SystemTime>> {
    paths(options).map(modified).collect()
}

/// Times alone would miss a repair by chmod, or one within a tick of the clock.
type FileState = (Option<SystemTime>, Option<Vec<u8>>);

/// Remembers unusable files, so that they are parsed and reported once per change.
#[derive(Default)]
pub(super) struct CertificateCheck {
    refused: Option<Vec<FileState>>,
}

impl CertificateCheck {
    /// Whether to leave a working connection for these files.
    pub(super) fn passes(&mut self, options: &ConnectOptions) -> bool {
        let state = Some(paths(options).map(|path| (modified(path), read(path).ok())).collect());
        if state == self.refused {
            return false;
        }
        let Err(error) = check(options) else {
            self.refused = None;
            return true;
        };
        self.refused = state;
        let why = root_text(error.as_ref());
        announce(
            Severity::Warning,
            format_args!("cannot use the changed TLS files: {why}; keeping the connection"),
        );
        false
    }
}

/// Fails while a file is missing or incomplete, or the key is not the certificate's.
fn check(options: &ConnectOptions) -> Result<(), BoxError> {
    for path in paths(options) {
        if !is_complete_pem(&String::from_utf8_lossy(&read(path)?)) {
            return Err(format!("{} is not a complete PEM file", path.display()).into());
        }
    }
    let ConnectOptions { endpoint, tls, .. } = options;
    tonic::transport::Endpoint::from_shared(endpoint.to_string())?
        .tls_config(tls_config(tls.as_ref(), &endpoint.host)?)?;
    Ok(())
}

/// True if the last block has ended and no other begins. rustls skips a cut BEGIN line.
fn is_complete_pem(text: &str) -> bool {
    let lines = || text.rsplit(['\n', '\r']);
    let marker =
        lines().find(|line| line.starts_with("-----BEGIN") || line.starts_with("-----END"));
    marker.is_some_and(|line| line.starts_with("-----END") && line.trim_end().ends_with("-----"))
        && lines().next().is_some_and(|last| last.is_empty() || !"-----BEGIN".starts_with(last))
}

fn paths(options: &ConnectOptions) -> impl Iterator<Item = &Path> {
    options.tls.iter().flat_map(|tls| [&tls.ca, &tls.cert, &tls.key]).filter_map(Option::as_deref)
}

fn modified(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|file| file.modified()).ok()
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}
