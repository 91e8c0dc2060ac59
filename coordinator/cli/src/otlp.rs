//! The export of spans with OTLP over gRPC, which OpenTelemetry's standard variables configure.
//!
//! The exporter reads most of them itself, but not those for TLS, and by default it trusts no CA.

use crate::exit::{CliError, ExitKind};
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::trace::SdkTracerProvider;
use synod_proto::files;

/// A variable that is set.
struct Variable {
    name: String,
    value: String,
}

/// Returns `None` unless an endpoint is set. Needs a runtime.
pub(super) fn tracer_provider() -> Result<Option<SdkTracerProvider>, CliError> {
    let Some(endpoint) = Variable::read("ENDPOINT") else {
        return Ok(None);
    };
    let is_insecure = Variable::read("INSECURE").is_some_and(|flag| flag.value.eq_ignore_ascii_case("true"));
    let (scheme, address) = match endpoint.value.split_once("://") {
        Some((scheme, address)) => (scheme.to_ascii_lowercase(), address),
        None if is_insecure => ("http".to_owned(), &*endpoint.value),
        None => ("https".to_owned(), &*endpoint.value),
    };
    let mut exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(format!("{scheme}://{address}"));
    if scheme == "https" {
        exporter = exporter.with_tls_config(tls_config()?);
    }
    let exporter = exporter.build().map_err(|error| endpoint.error(error))?;
    Ok(Some(
        SdkTracerProvider::builder().with_batch_exporter(exporter).build(),
    ))
}

fn tls_config() -> Result<ClientTlsConfig, CliError> {
    let config = match Variable::read("CERTIFICATE") {
        Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca.read_file()?)),
        None => ClientTlsConfig::new().with_native_roots(),
    };
    match (Variable::read("CLIENT_CERTIFICATE"), Variable::read("CLIENT_KEY")) {
        (Some(certificate), Some(key)) => {
            Ok(config.identity(Identity::from_pem(certificate.read_file()?, key.read_file()?)))
        }
        (Some(only), None) | (None, Some(only)) => {
            Err(only.error("set both the client's certificate and its key, or neither"))
        }
        (None, None) => Ok(config),
    }
}

impl Variable {
    /// Reads the variable for traces, or else the one for all signals. As OpenTelemetry specifies, an empty one counts as unset.
    fn read(suffix: &str) -> Option<Self> {
        let names = ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{suffix}"));
        names.into_iter().find_map(|name| {
            let value = std::env::var(&name).ok()?;
            let value = value.trim_start_matches('\u{feff}').trim().to_owned();
            (!value.is_empty()).then_some(Self { name, value })
        })
    }

    fn read_file(&self) -> Result<String, CliError> {
        files::read_text(&self.value)
            .map_err(|error| self.error(format_args!("cannot read {}: {error}", self.value)))
    }

    fn error(&self, problem: impl std::fmt::Display) -> CliError {
        let problem = synod_proto::text::redact_urls(&problem.to_string());
        CliError::new(ExitKind::Configuration, format!("{}: {problem}", self.name))
    }
}
