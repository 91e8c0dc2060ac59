//! Errors of files and of handshakes.

use rustls::{AlertDescription, CertificateError, Error};
use std::fmt::{self, Display};
use std::io;
use std::path::Path;

const SUPPORTED_KEYS: &str = "a P-256, P-384, Ed25519 or RSA key";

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
        Error::InvalidCertificate(_) => format!("the other side's certificate is invalid: {}", describe(cause)),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the other side does not trust the CA that issued this side's certificate".to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the other side rejected this side's certificate as expired or not yet valid; renew it, or check the \
             clocks"
                .to_owned()
        }
        Error::AlertReceived(alert) => {
            format!("the other side sent the alert \"{}\"; its log has the reason", in_words(alert))
        }
        other => describe(other),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {text}"))
}

/// Describes an error. rustls itself prints many in their `Debug` form, some with lists of bytes.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(problem) => describe_certificate(problem),
        Error::InconsistentKeys(_) => "the key belongs to another certificate".to_owned(),
        Error::General(text) if text.contains("private key") => format!("expected {SUPPORTED_KEYS}"),
        Error::PeerIncompatible(reason) => {
            format!(
                "the other side needs TLS 1.3 and {SUPPORTED_KEYS} ({})",
                in_words(reason)
            )
        }
        Error::PeerMisbehaved(reason) => {
            format!("the other side violated the protocol ({})", in_words(reason))
        }
        other => other.to_string(),
    }
}

fn describe_certificate(problem: &CertificateError) -> String {
    match problem {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => format!(
            "its CA signs with an unsupported algorithm; use a CA with {SUPPORTED_KEYS}, and SHA-256 or SHA-384"
        ),
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "it does not name the host {}; connect to a host that it names, or add this one to its subject \
             alternative names",
            expected.to_str()
        ),
        CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYetContext { .. }
        | CertificateError::InvalidPurposeContext { .. } => problem.to_string(),
        CertificateError::Other(other) => format!("{}; issue another", in_words(&other.0)),
        other => format!("{}; issue another", in_words(other)),
    }
}

/// Turns the name of an enum's variant into words, such as `unsupported cert version`, and omits its fields.
fn in_words(variant: &impl fmt::Debug) -> String {
    let (mut words, mut is_in_word) = (String::new(), false);
    for letter in format!("{variant:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
    {
        if is_in_word && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        is_in_word = !letter.is_ascii_uppercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// Returns the TLS failure that caused an error, or `None` if the connection itself failed.
pub(crate) fn tls_cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}
