//! Errors of files and of handshakes.

use rustls::{AlertDescription, CertificateError, Error};
use std::fmt::{self, Display};
use std::io;
use std::path::Path;

/// Error returned when a certificate, key, CA bundle or roles file is missing or invalid. The message names
/// the file and says what to fix. It never contains key material.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl TlsError {
    pub(crate) fn in_file(file: &Path, problem: impl Display) -> Self {
        Self(format!("{}: {problem}", file.display()))
    }
}

/// Prints the message, since `main` reports an error with `Debug`.
impl fmt::Debug for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Rewrites a rustls error to say which side is at fault and what to do. Returns other errors unchanged.
pub(crate) fn explain(error: io::Error) -> io::Error {
    let Some(cause) = tls_cause(&error) else {
        return error;
    };
    let text = match cause {
        Error::InvalidMessage(_) => "the other side does not use TLS; enable TLS there, or disable it here".to_owned(),
        Error::NoCertificatesPresented => "the client presented no certificate".to_owned(),
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the other side's certificate was not issued by a CA in this side's bundle".to_owned()
        }
        Error::InvalidCertificate(problem) => format!("the other side's certificate is invalid: {problem}"),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the other side does not trust the CA that issued this side's certificate".to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the other side rejected this side's certificate as expired or not yet valid; renew it, or check the \
             clocks"
                .to_owned()
        }
        Error::AlertReceived(alert) => format!("the other side sent the alert {alert:?}; its log has the reason"),
        other => other.to_string(),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {text}"))
}

/// Returns the TLS failure that caused an error, or `None` if the connection itself failed.
pub(crate) fn tls_cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}
