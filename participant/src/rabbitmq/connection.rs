//! Connects to RabbitMQ.

use std::fmt;
use std::io;
use std::time::Duration;

use lapin::auth::AuthProvider;
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::tcp::OwnedTLSConfig;
use lapin::types::ShortString;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{Connection, ConnectionProperties, ErrorKind};
use synod_proto::secrets;

use crate::error::BoxError;
use crate::url_parameters::{self, Parameter};

/// The timeout of each exchange with the broker. Well below a consumer's default timeout, so that the relay learns the
/// cause of a failure.
const BROKER_TIMEOUT: Duration = Duration::from_secs(15);

/// A silent connection is closed after two intervals.
const HEARTBEAT_SECS: u16 = 10;

/// RabbitMQ's default, which applies with `heartbeat=0`.
const BROKER_HEARTBEAT_SECS: u16 = 60;

/// lapin ignores all others, including the TLS parameters of RabbitMQ's own clients.
const PARAMETERS: &[Parameter] = &[
    &["auth_mechanism"],
    &["channel_max"],
    &["connection_timeout"],
    &["frame_max"],
    &["heartbeat"],
];

/// The address and credentials of a RabbitMQ cluster. Neither errors nor the `Debug` output contain the password.
#[derive(Clone)]
pub struct ConnectOptions {
    /// The URI, or `@FILE`.
    setting: String,
    /// The URI as it was first read.
    uri: AMQPUri,
    tls: Option<OwnedTLSConfig>,
    /// Never enables lapin's automatic recovery, because sinks and sources must know when a channel is lost.
    properties: ConnectionProperties,
}

impl ConnectOptions {
    /// Parses an [AMQP URI](https://www.rabbitmq.com/docs/uri-spec), such as `amqps://user:password@host/vhost`. The
    /// parameter `heartbeat` defaults to 10 s. `@FILE` reads the URI from a file, now and for each connection, so that its
    /// credentials can change.
    ///
    /// # Errors
    /// The URI cannot be read, is invalid, or has an unknown parameter.
    pub fn new(uri: &str) -> Result<Self, BoxError> {
        Ok(Self {
            setting: uri.to_owned(),
            uri: read_uri(uri)?,
            tls: None,
            properties: ConnectionProperties::default().with_connection_name("synod".into()),
        })
    }

    /// Sets the CA certificates and the client certificate for an `amqps` URI.
    #[must_use]
    pub fn tls(mut self, config: OwnedTLSConfig) -> Self {
        self.tls = Some(config);
        self
    }

    /// Replaces the URI's credentials, for example with OAuth 2.0 tokens.
    #[must_use]
    pub fn auth_provider(mut self, provider: impl AuthProvider) -> Self {
        self.properties = self.properties.with_auth_provider(provider);
        self
    }

    pub(super) async fn connect(&self) -> lapin::Result<Connection> {
        let uri = read_uri(&self.setting).map_err(io::Error::other)?;
        // A half-written file can be a valid URI of another virtual host.
        if uri.vhost != self.uri.vhost {
            let text = "the URI's file is incomplete, or now has another virtual host; if that is intended, restart the process";
            return Err(io::Error::other(text).into());
        } else if self.tls.is_some() && uri.scheme != AMQPScheme::AMQPS {
            let text = "the TLS settings would be ignored; use `amqps://`";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        }
        let (properties, tls) = (self.properties.clone(), self.tls.clone().unwrap_or_default());
        let runtime = lapin::runtime::default_runtime()?;
        with_timeout(Connection::connect_uri_with_config(uri, properties, tls, runtime)).await
    }

    pub(super) fn virtual_host(&self) -> &str {
        &self.uri.vhost
    }

    /// Returns the time after which the broker has closed a silent connection. It checks once per heartbeat interval, and
    /// acts if two checks in a row find no data.
    pub(super) fn max_silence(&self) -> Duration {
        let configured = self.uri.query.heartbeat.filter(|&secs| secs > 0);
        3 * Duration::from_secs(configured.unwrap_or(BROKER_HEARTBEAT_SECS).into())
    }

    /// Describes an error, with the broker's address and the likely fix.
    pub(super) fn explain(&self, error: &lapin::Error) -> String {
        let advice = match protocol_error(error) {
            Some(AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED)) => {
                "; check the user name, the password and the user's permissions"
            }
            Some(AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND)) => {
                "; declare it first, because Synod never does"
            }
            _ => "",
        };
        let uri = read_uri(&self.setting).unwrap_or_else(|_| self.uri.clone());
        let (host, port) = (uri.authority.host, uri.authority.port);
        let text = format!("RabbitMQ at {host}:{port}: {error}{advice}");
        crate::error::text::explain_certificate(&text).unwrap_or(text)
    }
}

impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("host", &self.uri.authority.host)
            .field("port", &self.uri.authority.port)
            .field("vhost", &self.uri.vhost)
            .finish_non_exhaustive()
    }
}

fn read_uri(setting: &str) -> Result<AMQPUri, String> {
    let text = secrets::read_url(setting)?;
    url_parameters::parse(&text, PARAMETERS, "`amqps://`")
        .map_err(|error| format!("invalid RabbitMQ URI: {error}"))?;
    let mut uri: AMQPUri = text.parse().map_err(|error| {
        format!("invalid RabbitMQ URI: {error}; the format is amqp://USER:PASSWORD@HOST:PORT/VHOST")
    })?;
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
    Ok(uri)
}

pub(super) async fn with_timeout<T>(operation: impl Future<Output = lapin::Result<T>>) -> lapin::Result<T> {
    let result = tokio::time::timeout(BROKER_TIMEOUT, operation).await;
    result.unwrap_or_else(|_| {
        let text = format!("no response within {BROKER_TIMEOUT:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, text).into())
    })
}

/// Converts a name, which AMQP limits to 255 bytes. lapin's `From` panics on a longer one.
pub(super) fn short_string(text: &str) -> lapin::Result<ShortString> {
    let invalid = |error| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("invalid name {text:?}: {error}"),
        )
    };
    Ok(ShortString::try_new(text).map_err(invalid)?)
}

/// Returns whether an error needs a change to the credentials, the names or the broker's definitions.
pub(super) fn is_configuration_error(error: &lapin::Error) -> bool {
    use AMQPErrorKind::{Hard, Soft};
    match error.kind() {
        ErrorKind::IOError(error) => {
            matches!(
                error.kind(),
                io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
            )
        }
        _ => matches!(
            protocol_error(error),
            Some(
                Soft(AMQPSoftError::ACCESSREFUSED | AMQPSoftError::NOTFOUND)
                    | Hard(AMQPHardError::NOTALLOWED)
            )
        ),
    }
}

/// Returns whether a published message caused an error. The broker does not say which one.
pub(super) fn is_message_error(error: &lapin::Error) -> bool {
    use AMQPErrorKind::{Hard, Soft};
    matches!(error.kind(), ErrorKind::SerialisationError(_))
        || matches!(
            protocol_error(error),
            Some(
                Soft(AMQPSoftError::PRECONDITIONFAILED | AMQPSoftError::CONTENTTOOLARGE)
                    | Hard(AMQPHardError::FRAMEERROR)
            )
        )
}

fn protocol_error(error: &lapin::Error) -> Option<&AMQPErrorKind> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some(error.kind()),
        _ => None,
    }
}
