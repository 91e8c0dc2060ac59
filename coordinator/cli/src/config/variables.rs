//! The environment variables of the configuration keys: `SYNOD_`, and the key in upper case.

use super::{ConfigError, Origin, RawConfig, Setting, parse_peer, peer_table};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::str::FromStr;

/// Returns the value of a variable, if it is set.
type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

impl RawConfig {
    /// Overrides the values of the file with the variables that are set.
    ///
    /// # Errors
    ///
    /// Fails if a variable is empty or has the wrong type.
    pub(crate) fn with_variables(self, environment: Environment<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            cluster: read(environment, "SYNOD_CLUSTER")?.or(self.cluster),
            replica: read_replica(environment)?.or(self.replica),
            data: read(environment, "SYNOD_DATA")?.or(self.data),
            listen: read(environment, "SYNOD_LISTEN")?.or(self.listen),
            metrics_listen: read(environment, "SYNOD_METRICS_LISTEN")?.or(self.metrics_listen),
            peers: read_peers(environment)?.unwrap_or(self.peers),
            heartbeat_ms: read(environment, "SYNOD_HEARTBEAT_MS")?.or(self.heartbeat_ms),
            min_election_timeout_ms: read(environment, "SYNOD_MIN_ELECTION_TIMEOUT_MS")?
                .or(self.min_election_timeout_ms),
            max_election_timeout_ms: read(environment, "SYNOD_MAX_ELECTION_TIMEOUT_MS")?
                .or(self.max_election_timeout_ms),
            segment_bytes: read(environment, "SYNOD_SEGMENT_BYTES")?.or(self.segment_bytes),
            watermark_lag_ms: read(environment, "SYNOD_WATERMARK_LAG_MS")?.or(self.watermark_lag_ms),
            max_outcomes: read(environment, "SYNOD_MAX_OUTCOMES")?.or(self.max_outcomes),
            log: read(environment, "SYNOD_LOG")?.or(self.log),
            // The TLS flags and `--log-format`, which clients have too, read their own variables.
            ..self
        })
    }
}

/// Reads the replica id, or derives it from a pod's ordinal. Ordinals start at 0, and ids at 1.
fn read_replica(environment: Environment<'_>) -> Result<Option<Setting<u64>>, ConfigError> {
    let replica = read(environment, "SYNOD_REPLICA")?;
    let Some(Setting { value, origin }) = read::<u32>(environment, "SYNOD_ORDINAL")? else {
        return Ok(replica);
    };
    if replica.is_some() {
        let text = "SYNOD_ORDINAL and SYNOD_REPLICA both set the replica id; unset one of them";
        return Err(ConfigError(text.to_owned()));
    }
    let value = u64::from(value) + 1;
    Ok(Some(Setting { value, origin }))
}

fn read_peers(
    environment: Environment<'_>,
) -> Result<Option<BTreeMap<String, Setting<String>>>, ConfigError> {
    const NAME: &str = "SYNOD_PEERS";
    let Some(list) = read::<String>(environment, NAME)? else {
        return Ok(None);
    };
    let peers: Result<Vec<_>, _> = list.value.split(',').map(str::trim).map(parse_peer).collect();
    let table = peers.and_then(|peers| peer_table(&peers, list.origin));
    table
        .map(Some)
        .map_err(|problem| ConfigError(format!("{NAME}: {problem}")))
}

fn read<T: FromStr<Err: Display>>(
    environment: Environment<'_>,
    name: &'static str,
) -> Result<Option<Setting<T>>, ConfigError> {
    let Some(text) = environment(name) else {
        return Ok(None);
    };
    let value = match text.to_str() {
        None => Err("the value is not UTF-8".to_owned()),
        // Most likely a template or a downward API field that expanded to nothing.
        Some("") => Err("the value is empty; give it one, or unset the variable".to_owned()),
        Some(text) => text
            .parse()
            .map_err(|error| format!("invalid value `{text}`: {error}")),
    };
    Ok(Some(Setting {
        value: value.map_err(|problem| ConfigError(format!("{name}: {problem}")))?,
        origin: Origin::Variable(name),
    }))
}
