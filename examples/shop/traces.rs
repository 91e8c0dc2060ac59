//! Exports a service's spans with OTLP over gRPC, and writes its log. See *Traces* in `README.md`.

use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use synod::BoxError;
use tokio::runtime::{Builder, Runtime};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Exports the remaining spans when it is dropped.
pub(crate) struct TraceExport {
    provider: SdkTracerProvider,
    /// Runs the exporter's connection, which must outlive the service's runtime.
    _runtime: Runtime,
}

/// Installs the subscriber if `OTEL_EXPORTER_OTLP_ENDPOINT` is set. Call it before the service's runtime starts.
pub(crate) fn export(service: &str) -> Result<Option<TraceExport>, BoxError> {
    if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_none() {
        return Ok(None);
    }
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let exporter = runtime.block_on(async { SpanExporter::builder().with_tonic().build() })?;
    let resource = Resource::builder().with_service_name(service.to_owned()).build();
    let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();

    // Each layer has its own filter, so that Synod's spans are exported but do not appear in the log.
    let exported = Targets::new().with_default(LevelFilter::INFO).with_target("synod::trace", LevelFilter::DEBUG);
    tracing_subscriber::registry()
        .with(tracing_opentelemetry::layer().with_tracer(provider.tracer("shop")).with_filter(exported))
        .with(tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_filter(LevelFilter::INFO))
        .try_init()?;
    Ok(Some(TraceExport { provider, _runtime: runtime }))
}

impl Drop for TraceExport {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "cannot export the last spans");
        }
    }
}
