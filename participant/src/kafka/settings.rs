//! The client settings that the guarantees depend on. The module's documentation gives the reasons.

use std::time::Duration;

use rdkafka::ClientConfig;

/// The value of `message.timeout.ms`.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// A setting's names and its accepted values, with all their aliases. The first of each is the one that is set.
type ForcedSetting = (&'static [&'static str], &'static [&'static str]);

const OPENSSL_CA_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

const TRUE: &[&str] = &["true", "t", "1"];
const FALSE: &[&str] = &["false", "f", "0"];

const PRODUCER: &[ForcedSetting] = &[
    (&["acks", "request.required.acks"], &["all", "-1"]),
    (&["enable.idempotence"], TRUE),
    (&["delivery.report.only.error"], FALSE),
    (
        &["max.in.flight", "max.in.flight.requests.per.connection"],
        &["1"],
    ),
    (&["enable.gapless.guarantee"], FALSE),
    (&["partitioner"], &["murmur2_random"]),
    (&["message.timeout.ms", "delivery.timeout.ms"], &["15000"]),
    (&["allow.auto.create.topics"], FALSE),
];

const CONSUMER: &[ForcedSetting] = &[
    (&["enable.auto.offset.store"], FALSE),
    (&["enable.auto.commit"], TRUE),
    (&["auto.offset.reset"], &["earliest", "smallest", "beginning"]),
    (&["isolation.level"], &["read_committed"]),
    (&["allow.auto.create.topics"], FALSE),
];

pub(super) fn producer_config(config: &ClientConfig) -> Result<ClientConfig, String> {
    if config.get("transactional.id").is_some() {
        return Err("the Kafka setting `transactional.id` is not supported; remove it".into());
    }
    let mut config = with_forced(config, PRODUCER)?;
    if config
        .get("linger.ms")
        .or(config.get("queue.buffering.max.ms"))
        .is_none()
    {
        config.set("linger.ms", "0");
    }
    Ok(config)
}

/// Returns the settings of a producer that stops at its first rejected message, instead of storing later ones. That
/// guarantee does not cover a message that times out or exhausts its retries, so neither has a limit.
pub(super) fn gapless_config(producer: &ClientConfig) -> ClientConfig {
    let mut config = producer.clone();
    for alias in [
        "delivery.timeout.ms",
        "topic.delivery.timeout.ms",
        "topic.message.timeout.ms",
        "retries",
    ] {
        config.remove(alias);
    }
    config
        .set("enable.gapless.guarantee", "true")
        .set("message.timeout.ms", "0");
    config.set("message.send.max.retries", i32::MAX.to_string());
    config
}

pub(super) fn consumer_config(
    config: &ClientConfig,
    default_group: &str,
    topic: &str,
) -> Result<ClientConfig, String> {
    let mut config = with_forced(config, CONSUMER)?;
    if config.get("group.id").is_none() {
        config.set("group.id", default_group);
    }
    if let Some(instance) = config
        .get("group.instance.id")
        .map(|instance| format!("{instance}-{topic}"))
    {
        config.set("group.instance.id", instance);
    }
    Ok(config)
}

fn with_forced(config: &ClientConfig, settings: &[ForcedSetting]) -> Result<ClientConfig, String> {
    let Some(servers) = config
        .get("bootstrap.servers")
        .or(config.get("metadata.broker.list"))
    else {
        return Err("the Kafka setting `bootstrap.servers` is missing; set it to HOST:PORT".into());
    };
    // librdkafka would take credentials for part of the host name, which it logs.
    if servers.contains('@') {
        return Err(
            "the Kafka setting `bootstrap.servers` contains `@`; set credentials with `sasl.username` \
                    and `sasl.password`"
                .into(),
        );
    }
    // librdkafka would ignore these settings, and connect without TLS or a login.
    let protocol = config.get("security.protocol");
    let asks_for_security = |name: &&str| name.starts_with("ssl.") || name.starts_with("sasl.");
    if let (None, Some(name)) = (protocol, config.config_map().into_keys().find(asks_for_security)) {
        return Err(format!(
            "the Kafka setting `{name}` has no effect without `security.protocol`; set that to `ssl` or `sasl_ssl`"
        ));
    }
    let given = config.config_map();
    let mut forced = config.clone();
    // The OpenSSL in a static binary does not know where this system keeps its CAs.
    let uses_tls = protocol.is_some_and(|protocol| protocol.to_ascii_lowercase().ends_with("ssl"));
    let names_ca = given.keys().any(|name| name.starts_with("ssl.ca."))
        || OPENSSL_CA_VARIABLES
            .iter()
            .any(|name| std::env::var_os(name).is_some());
    if uses_tls && !names_ca {
        forced.set("ssl.ca.location", "probe");
    }
    for (names, values) in settings {
        for (&name, &value) in &given {
            // librdkafka accepts a per-topic setting with or without this prefix.
            let is_forced = names.contains(&name.strip_prefix("topic.").unwrap_or(name));
            if is_forced && !values.iter().any(|accepted| accepted.eq_ignore_ascii_case(value)) {
                return Err(format!(
                    "the Kafka setting `{name}` is `{value}`, but Synod's guarantees require `{}`; remove it",
                    values[0]
                ));
            }
        }
        forced.set(names[0], values[0]);
    }
    Ok(forced)
}
