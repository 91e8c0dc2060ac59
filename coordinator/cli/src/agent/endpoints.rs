//! The destinations and sources of messages. The scheme of a URL selects the transport.

use super::config::{Endpoint, invalid};
use crate::exit::{CliError, cannot_listen};
use axum::Router;
use futures::FutureExt as _;
use std::time::Duration;
use synod::BoxError;
use synod::agent::{Agent, OpenSource, Running};
use synod::cloudevents::{HttpAccess, HttpSink, InboxRoute, SourceOptions};
use synod::outbox::Consumer;
use synod_proto::secrets;
use tokio::net::TcpListener;

impl Endpoint {
    /// Returns the URL's scheme, after checking that the other keys apply to it.
    fn scheme(&self) -> Result<String, BoxError> {
        let url = secrets::read("the URL", &self.url)?;
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let has_http_key =
            self.token.is_some() || self.max_requests.is_some() || self.trust_id || self.insecure;
        let is_unused = match scheme {
            "http" | "https" => self.exchange.is_some() || !self.properties.is_empty(),
            "kafka" => self.exchange.is_some() || has_http_key,
            "amqp" | "amqps" => has_http_key || !self.properties.is_empty(),
            _ => {
                return Err(
                    "`url` must start with `http://`, `https://`, `kafka://`, `amqp://` or `amqps://`".into(),
                );
            }
        };
        if is_unused {
            return Err(
                "`token`, `max_requests`, `trust_id` and `insecure` apply only to HTTP, `exchange` to RabbitMQ, and `properties` to Kafka".into(),
            );
        } else if scheme == "kafka" && !is_address(rest) {
            return Err(
                "the URL must be `kafka://HOST:PORT,…`, without parameters or credentials; put those in \
                        `properties`, for TLS `security.protocol = ssl` or `sasl_ssl`"
                    .into(),
            );
        } else if self.topics.is_empty() {
            return Err("`topics` is missing".into());
        } else if scheme != "http" && !cfg!(feature = "full") {
            return Err(format!(
                "this build has no client for `{scheme}://`; use a release, or build with `--features full`"
            )
            .into());
        }
        Ok(scheme.to_owned())
    }

    /// Returns the URL without its scheme.
    fn address(&self) -> Result<String, BoxError> {
        let url = secrets::read("the URL", &self.url)?;
        let (_, rest) = url.split_once("://").unwrap_or_default();
        Ok(rest.trim_end_matches('/').to_owned())
    }

    pub(super) fn consumer(&self, name: &str) -> Result<Consumer, BoxError> {
        if self.id_header.is_some() || self.trust_id || self.insecure {
            return Err("`id_header`, `trust_id` and `insecure` apply only to a source".into());
        }
        let consumer = match &*self.scheme()? {
            #[cfg(feature = "full")]
            "kafka" => Consumer::new(name, synod::kafka::KafkaSink::new(&self.kafka()?)?),
            #[cfg(feature = "full")]
            "amqp" | "amqps" => {
                let exchange = self.exchange.as_deref().ok_or("`exchange` is missing")?;
                Consumer::new(
                    name,
                    synod::rabbitmq::RabbitMqSink::new(&self.rabbitmq()?, exchange),
                )
            }
            _ => {
                let sink = self
                    .max_requests
                    .into_iter()
                    .fold(self.http_sink()?, HttpSink::max_requests);
                Consumer::new(
                    name,
                    self.token
                        .iter()
                        .try_fold(sink, |sink, token| sink.bearer_token(token))?,
                )
            }
        };
        let consumer = self
            .max_attempts
            .into_iter()
            .fold(consumer, Consumer::max_attempts);
        let timeout = self
            .timeout_ms
            .map(|timeout_ms| Duration::from_millis(timeout_ms.get()));
        let consumer = timeout.into_iter().fold(consumer, Consumer::timeout);
        Ok(self.topics.iter().fold(consumer, Consumer::topic))
    }

    /// Adds a source of each topic. For HTTP, starts a server with the route `/TOPIC` for each, and returns its address.
    pub(super) async fn add_source(&self, name: &str, agent: &Agent) -> Result<Option<String>, CliError> {
        let problem = |error: BoxError| invalid(format!("the source `{name}`: {error}"));
        let scheme = self.scheme().map_err(problem)?;
        let has_consumer_key = self.max_attempts.is_some()
            || self.max_requests.is_some()
            || self.timeout_ms.is_some()
            || self.exchange.is_some();
        if scheme == "https" || has_consumer_key {
            return Err(problem(
                "`https://`, `max_attempts`, `max_requests`, `timeout_ms` and `exchange` apply only to a consumer".into(),
            ));
        }
        let mut routes = Router::new().without_v07_checks();
        for topic in &self.topics {
            let open = self.open_source(topic).map_err(problem)?;
            let inbox = agent
                .add_source(self.database.as_deref(), topic, open)
                .await
                .map_err(problem)?;
            let access = self
                .token
                .clone()
                .map_or(HttpAccess::Insecure, HttpAccess::BearerToken);
            let route = InboxRoute::with_options(&inbox, topic, access, self.source_options())
                .map_err(|error| problem(error.into()))?;
            let route = if self.trust_id { route.trust_id() } else { route };
            routes = routes.route_service(
                &format!("/{}", topic.replace('{', "{{").replace('}', "}}")),
                route,
            );
        }
        if scheme != "http" {
            return Ok(None);
        }
        let address = &self.address().map_err(problem)?;
        if !is_address(address) {
            return Err(problem("the URL must be `http://HOST:PORT`, without parameters or credentials; use `token`, and for \
                                TLS a proxy".into()));
        }
        let listener = TcpListener::bind(address)
            .await
            .map_err(|error| cannot_listen(address, &error))?;
        let bound = listener
            .local_addr()
            .map_err(|error| cannot_listen(address, &error))?;
        if self.token.is_none() && !bound.ip().is_loopback() {
            return Err(problem("beyond loopback it needs a `token`".into()));
        }
        if !self.insecure && !bound.ip().is_loopback() {
            return Err(problem(
                "beyond loopback its token and its messages would cross the network in clear; listen on loopback behind a proxy \
                 that terminates TLS, or set `insecure = true` if the network is trusted or encrypted"
                    .into(),
            ));
        }
        tokio::spawn(axum::serve(listener, routes).into_future());
        Ok(Some(bound.to_string()))
    }

    fn source_options(&self) -> SourceOptions {
        self.id_header
            .iter()
            .fold(SourceOptions::default(), SourceOptions::id_header)
    }

    #[cfg_attr(
        not(feature = "full"),
        expect(unused_variables, reason = "HTTP pushes its messages")
    )]
    fn open_source(&self, topic: &str) -> Result<OpenSource, BoxError> {
        Ok(match &*self.scheme()? {
            #[cfg(feature = "full")]
            "kafka" => {
                let settings = (self.kafka()?, topic.to_owned(), self.source_options());
                Box::new(move |inbox| {
                    let (config, topic, reading) = settings.clone();
                    async move {
                        Ok(Box::new(
                            synod::kafka::KafkaSource::open_with(&config, &inbox, &[&topic], reading).await?,
                        ) as Running)
                    }
                    .boxed()
                })
            }
            #[cfg(feature = "full")]
            "amqp" | "amqps" => {
                let settings = (self.rabbitmq()?, topic.to_owned(), self.source_options());
                Box::new(move |inbox| {
                    let (options, queue, reading) = settings.clone();
                    async move {
                        Ok(Box::new(
                            synod::rabbitmq::RabbitMqSource::open_with(&options, &inbox, &queue, reading)
                                .await?,
                        ) as Running)
                    }
                    .boxed()
                })
            }
            _ => Box::new(|_| async { Ok(Box::new(()) as Running) }.boxed()),
        })
    }

    #[cfg(not(feature = "full"))]
    fn http_sink(&self) -> Result<HttpSink, BoxError> {
        Ok(HttpSink::new(&self.url)?)
    }

    #[cfg(feature = "full")]
    fn http_sink(&self) -> Result<HttpSink, BoxError> {
        #[allow(deprecated, reason = "the provider that `synod-tls` uses")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if an earlier consumer has installed it.
        _ = provider.install_default();
        let client = match &*self.scheme()? {
            "https" => reqwest::Client::builder(),
            // Plain HTTP must also work on a system without CA certificates.
            _ => reqwest::Client::builder().tls_certs_only([]),
        };
        Ok(HttpSink::with_client(&self.url, client)?)
    }

    #[cfg(feature = "full")]
    fn kafka(&self) -> Result<synod::kafka::ClientConfig, BoxError> {
        let mut config = synod::kafka::ClientConfig::from_iter(self.properties.clone());
        config.set("bootstrap.servers", self.address()?);
        Ok(config)
    }

    #[cfg(feature = "full")]
    fn rabbitmq(&self) -> Result<synod::rabbitmq::ConnectOptions, BoxError> {
        synod::rabbitmq::ConnectOptions::new(&self.url)
    }
}

/// Returns whether the part of a URL after its scheme has only hosts and ports.
fn is_address(text: &str) -> bool {
    !text.trim_end_matches('/').contains(['/', '?', '#', '@', '='])
}
