//! Replica configuration: a TOML file, environment variables that override it, flags that override both, and
//! their validation.
//!
//! `coordinator/docs/reference.md` describes the keys. An unknown key or an invalid value never falls back to
//! a default. It is rejected with its line number or its variable before anything is opened.

#[cfg(test)]
mod tests;
mod variables;

use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use synod_coordinator::config::{
    DEFAULT_MAX_ELECTION_TIMEOUT_MS, DEFAULT_MAX_OUTCOMES, DEFAULT_MIN_ELECTION_TIMEOUT_MS,
    HEARTBEAT_MS_DEFAULT, ReplicaSettings, SEGMENT_BYTES_DEFAULT,
};
use synod_proto::ids::ReplicaId;
use synod_proto::limits::{DEFAULT_WATERMARK_LAG_MS, MAX_DEADLINE_MS, MAX_REPLICAS};
use toml::Spanned;
use tracing_subscriber::filter::{LevelFilter, Targets};

/// Allowed segment sizes. Small segments are for tests; large ones are slow to create, since they are
/// zero-filled first.
const SEGMENT_BYTES_RANGE: RangeInclusive<u64> = 64 << 10..=1 << 30;
/// Allowed capacities of the outcome table. Below this range a single burst is rejected; above it the table
/// needs 7 GB or more.
const MAX_OUTCOMES_RANGE: RangeInclusive<u64> = 10_000..=250_000_000;

/// A configuration error. The message gives the invalid value, its location and the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(String);

/// Unvalidated values from the file, the environment and the flags.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawConfig {
    pub(crate) cluster: Option<Setting<String>>,
    pub(crate) replica: Option<Setting<u64>>,
    pub(crate) data: Option<Setting<PathBuf>>,
    pub(crate) listen: Option<Setting<String>>,
    pub(crate) metrics_listen: Option<Setting<String>>,
    pub(crate) tls_dir: Option<PathBuf>,
    pub(crate) tls_cert: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
    pub(crate) tls_ca: Option<PathBuf>,
    pub(crate) roles: Option<PathBuf>,
    #[serde(default)]
    peers: BTreeMap<String, Setting<String>>,
    heartbeat_ms: Option<Setting<u64>>,
    min_election_timeout_ms: Option<Setting<u64>>,
    max_election_timeout_ms: Option<Setting<u64>>,
    segment_bytes: Option<Setting<u64>>,
    watermark_lag_ms: Option<Setting<u64>>,
    max_outcomes: Option<Setting<u64>>,
    pub(crate) log: Option<Setting<String>>,
    pub(crate) log_format: Option<LogFormat>,
    #[serde(skip)]
    file: Option<(PathBuf, String)>,
}

/// The format of the output on stderr.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// A value, and the place to name in an error about it.
#[derive(Clone, Debug)]
pub(crate) struct Setting<T> {
    pub(crate) value: T,
    origin: Origin,
}

#[derive(Clone, Copy, Debug)]
enum Origin {
    Flag,
    Variable(&'static str),
    File { offset: usize },
}

pub(crate) fn flag<T>(value: T) -> Setting<T> {
    let origin = Origin::Flag;
    Setting { value, origin }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Setting<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<T>::deserialize(deserializer)?;
        let offset = spanned.span().start;
        Ok(Self {
            value: spanned.into_inner(),
            origin: Origin::File { offset },
        })
    }
}

impl<T: Display> Display for Setting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

impl RawConfig {
    /// Reads and parses a configuration file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not TOML, or has an unknown key or a value of the wrong type.
    pub(crate) fn read(file: &Path) -> Result<Self, ConfigError> {
        let text = synod_proto::files::read_text(file).map_err(|error| {
            ConfigError(format!(
                "{}: cannot read the configuration: {error}",
                file.display()
            ))
        })?;
        Self::parse(file, text)
    }

    fn parse(file: &Path, text: String) -> Result<Self, ConfigError> {
        let parsed = toml::from_str::<Self>(&text);
        let file = Some((file.to_owned(), text));
        match parsed {
            Ok(draft) => Ok(Self { file, ..draft }),
            Err(error) => {
                let offset = error.span().map_or(0, |span| span.start);
                let text = synod_proto::text::redact_urls(error.message()).replace('\n', " ");
                Err(Self {
                    file,
                    ..Self::default()
                }
                .error(Origin::File { offset }, text))
            }
        }
    }

    /// Replaces the whole peer table with the values of the `--peer` flags.
    ///
    /// # Errors
    ///
    /// Fails if an id occurs twice.
    pub(crate) fn set_peers(&mut self, peers: &[(u8, String)]) -> Result<(), ConfigError> {
        let peers = peer_table(peers, Origin::Flag);
        self.peers = peers.map_err(|problem| ConfigError(format!("--peer: {problem}")))?;
        Ok(())
    }

    /// Validates the values and returns the resulting settings.
    ///
    /// # Errors
    ///
    /// Returns the first validation error.
    pub(crate) fn finish(self) -> Result<ReplicaSettings, ConfigError> {
        let missing = |key: &str| {
            ConfigError(format!(
                "`{key}` is missing: pass --{key}, set SYNOD_{}, or set `{key} = ...` in the --config file",
                key.to_uppercase()
            ))
        };
        let cluster = self.cluster.as_ref().ok_or_else(|| missing("cluster"))?;
        let cluster_name = cluster
            .value
            .parse()
            .map_err(|error| self.error(cluster.origin, error))?;
        let replica = self.replica.as_ref().ok_or_else(|| missing("replica"))?;
        let peers = self.peers()?;
        let own = u8::try_from(replica.value).map(ReplicaId).ok();
        let own = own.filter(|id| peers.contains_key(id)).ok_or_else(|| {
            let known: Vec<_> = peers.keys().map(ToString::to_string).collect();
            let known = known.join(", ");
            let text = format!(
                "replica {replica} is not among the peers ({known}); list every replica as a peer, \
                 including this one"
            );
            self.error(replica.origin, text)
        })?;
        let data = self.data.as_ref().ok_or_else(|| missing("data"))?;
        let defaults = ReplicaSettings::new(cluster_name, own, peers, data.value.clone());

        let heartbeat_ms = self.number(&self.heartbeat_ms, HEARTBEAT_MS_DEFAULT, 1..=60_000, "")?;
        let min_election_timeout_ms = self.number(
            &self.min_election_timeout_ms,
            DEFAULT_MIN_ELECTION_TIMEOUT_MS.max(heartbeat_ms * 5),
            heartbeat_ms * 3..=600_000,
            " (three heartbeats: two may be lost)",
        )?;
        let max_election_timeout_ms = self.number(
            &self.max_election_timeout_ms,
            DEFAULT_MAX_ELECTION_TIMEOUT_MS.max(min_election_timeout_ms * 2),
            min_election_timeout_ms + 1..=1_200_000,
            " (above min_election_timeout_ms)",
        )?;
        let segment_bytes = self.number(
            &self.segment_bytes,
            SEGMENT_BYTES_DEFAULT,
            SEGMENT_BYTES_RANGE,
            "",
        )?;
        let watermark_lag_ms = self.number(
            &self.watermark_lag_ms,
            DEFAULT_WATERMARK_LAG_MS,
            2 * MAX_DEADLINE_MS..=365 * 24 * 3_600_000,
            " (at least twice the longest deadline)",
        )?;
        let max_outcomes = self.number(&self.max_outcomes, DEFAULT_MAX_OUTCOMES, MAX_OUTCOMES_RANGE, "")?;
        for listen in self.listen.iter().chain(&self.metrics_listen) {
            self.check_address(listen, 0)?;
        }
        if let Some(filter) = &self.log {
            log_filter(&filter.value).map_err(|text| self.error(filter.origin, text))?;
        }
        Ok(ReplicaSettings {
            listen: self.listen.map_or(defaults.listen, |listen| listen.value),
            heartbeat_ms,
            min_election_timeout_ms,
            max_election_timeout_ms,
            segment_bytes,
            watermark_lag_ms,
            max_outcomes,
            ..defaults
        })
    }

    /// Returns a range-checked value, or the default. `reason` explains the range, unless it is obvious.
    fn number(
        &self,
        written: &Option<Setting<u64>>,
        default: u64,
        range: RangeInclusive<u64>,
        reason: &str,
    ) -> Result<u64, ConfigError> {
        let Some(written) = written else {
            return Ok(default);
        };
        if range.contains(&written.value) {
            return Ok(written.value);
        }
        let text = format!(
            "{written} is out of range: {} to {}{reason}",
            range.start(),
            range.end()
        );
        Err(self.error(written.origin, text))
    }

    fn peers(&self) -> Result<BTreeMap<ReplicaId, String>, ConfigError> {
        if self.peers.is_empty() {
            let text = "`peers` is missing: list every replica, including this one, with --peer ID=HOST:PORT, \
                        in SYNOD_PEERS or in the --config file";
            return Err(ConfigError(text.to_owned()));
        }
        let mut peers = BTreeMap::new();
        for (id, address) in &self.peers {
            let id = id
                .parse()
                .ok()
                .filter(|id| *id != 0)
                .map(ReplicaId)
                .ok_or_else(|| {
                    self.error(
                        address.origin,
                        format!("`{id}` is not a replica id: expected 1 to 255"),
                    )
                })?;
            self.check_address(address, 1)?;
            if let Some((other, _)) = peers.iter().find(|(_, taken)| **taken == address.value) {
                let text = format!("replicas {other} and {id} have the same address {address}");
                return Err(self.error(address.origin, text));
            }
            if peers.insert(id, address.value.clone()).is_some() {
                return Err(self.error(address.origin, format!("replica {id} is specified twice")));
            }
        }
        if peers.len() > MAX_REPLICAS {
            return Err(ConfigError(format!("more than {MAX_REPLICAS} replicas")));
        }
        Ok(peers)
    }

    /// Checks only the syntax, not whether the name resolves.
    fn check_address(&self, address: &Setting<String>, min_port: u16) -> Result<(), ConfigError> {
        let is_valid = address.value.rsplit_once(':').is_some_and(|(host, port)| {
            let is_bare = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
            let is_port = port.parse::<u16>().is_ok_and(|port| port >= min_port);
            !host.is_empty() && is_bare && !host.contains('/') && is_port
        });
        if is_valid {
            return Ok(());
        }
        let text = format!("`{address}` is not HOST:PORT (enclose an IPv6 address in brackets)");
        Err(self.error(address.origin, text))
    }

    fn error(&self, origin: Origin, text: impl Display) -> ConfigError {
        match (origin, &self.file) {
            (Origin::Variable(name), _) => ConfigError(format!("{name}: {text}")),
            (Origin::File { offset }, Some((file, toml))) => {
                let before = toml.bytes().take(offset);
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                ConfigError(format!("{}:{line}: {text}", file.display()))
            }
            _ => ConfigError(text.to_string()),
        }
    }
}

fn peer_table(peers: &[(u8, String)], origin: Origin) -> Result<BTreeMap<String, Setting<String>>, String> {
    let mut table = BTreeMap::new();
    for (id, address) in peers {
        let value = address.clone();
        if table.insert(id.to_string(), Setting { value, origin }).is_some() {
            return Err(format!("replica {id} is specified twice"));
        }
    }
    Ok(table)
}

/// Parses one `ID=HOST:PORT`.
pub(crate) fn parse_peer(peer: &str) -> Result<(u8, String), String> {
    let (id, address) = peer.split_once('=').ok_or("expected ID=HOST:PORT")?;
    let number = id.parse().ok().filter(|id| *id != 0);
    let number = number.ok_or_else(|| format!("`{id}` is not a replica id: expected 1 to 255"))?;
    let checked = RawConfig::default().check_address(&flag(address.to_owned()), 1);
    checked.map_err(|error| error.to_string())?;
    Ok((number, address.to_owned()))
}

pub(crate) fn log_filter(filter: &str) -> Result<Targets, String> {
    // Any other word would be taken for a module's name, and turn the rest of the log off.
    let is_unknown = |directive: &&str| {
        !directive.contains('=')
            && !directive.starts_with("synod")
            && directive.parse::<LevelFilter>().is_err()
    };
    let problem = match (filter.split(',').find(is_unknown), filter.parse::<Targets>()) {
        (None, Ok(targets)) => return Ok(targets),
        (Some(word), _) => format!("`{word}` is none of the levels off, error, warn, info, debug and trace"),
        (None, Err(error)) => error.to_string(),
    };
    Err(format!(
        "invalid log filter `{filter}`: {problem}; expected a value such as `info` or `synod=debug,warn`"
    ))
}
