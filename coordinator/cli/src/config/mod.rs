//! Replica configuration: a TOML file, flags that override it, and validation of both.
//!
//! `coordinator/docs/reference.md` describes the keys. An unknown key or an invalid value never falls back to
//! a default. It is rejected with its line number before anything is opened.

#[cfg(test)]
mod tests;

use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use synod_coordinator::config::{
    DEFAULT_MAX_ELECTION_TIMEOUT_MS, DEFAULT_MAX_OUTCOMES, DEFAULT_MIN_ELECTION_TIMEOUT_MS,
    HEARTBEAT_MS_DEFAULT, ReplicaSettings, SEGMENT_BYTES_DEFAULT,
};
use synod_proto::ids::ReplicaId;
use synod_proto::limits::{DEFAULT_WATERMARK_LAG_MS, MAX_DEADLINE_MS, MAX_REPLICAS};
use toml::Spanned;
use tracing_subscriber::filter::Targets;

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

/// Unvalidated values from the file and the flags. A span locates an invalid value in the file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawConfig {
    pub(crate) cluster: Option<Spanned<String>>,
    pub(crate) replica: Option<Spanned<u64>>,
    pub(crate) data: Option<Spanned<PathBuf>>,
    pub(crate) listen: Option<Spanned<String>>,
    pub(crate) tls_dir: Option<PathBuf>,
    pub(crate) tls_cert: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
    pub(crate) tls_ca: Option<PathBuf>,
    pub(crate) roles: Option<PathBuf>,
    #[serde(default)]
    peers: BTreeMap<String, Spanned<String>>,
    heartbeat_ms: Option<Spanned<u64>>,
    min_election_timeout_ms: Option<Spanned<u64>>,
    max_election_timeout_ms: Option<Spanned<u64>>,
    segment_bytes: Option<Spanned<u64>>,
    watermark_lag_ms: Option<Spanned<u64>>,
    max_outcomes: Option<Spanned<u64>>,
    pub(crate) log: Option<Spanned<String>>,
    #[serde(skip)]
    file: Option<(PathBuf, String)>,
}

/// The span of a value that comes from a flag rather than the file.
const NO_SPAN: Range<usize> = 0..0;

pub(crate) fn flag<T>(value: T) -> Spanned<T> {
    Spanned::new(NO_SPAN, value)
}

impl RawConfig {
    /// Reads and parses a configuration file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not TOML, or has an unknown key or a value of the wrong type.
    pub(crate) fn read(file: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(file).map_err(|error| {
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
                let location = Spanned::new(error.span().unwrap_or(0..1), ());
                let text = error.message().replace('\n', " ");
                Err(Self {
                    file,
                    ..Self::default()
                }
                .error(&location, text))
            }
        }
    }

    /// Replaces the whole peer table with the values of the `--peer` flags.
    ///
    /// # Errors
    ///
    /// Fails if an id occurs twice.
    pub(crate) fn set_peers(&mut self, peers: &[(u8, String)]) -> Result<(), ConfigError> {
        self.peers.clear();
        for (id, address) in peers {
            if self
                .peers
                .insert(id.to_string(), flag(address.to_owned()))
                .is_some()
            {
                return Err(ConfigError(format!("--peer: replica {id} is specified twice")));
            }
        }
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
                "`{key}` is missing: pass --{key}, or set `{key} = ...` in the --config file"
            ))
        };
        let cluster = self.cluster.as_ref().ok_or_else(|| missing("cluster"))?;
        let cluster_name = cluster
            .get_ref()
            .parse()
            .map_err(|error| self.error(cluster, error))?;
        let replica = self.replica.as_ref().ok_or_else(|| missing("replica"))?;
        let peers = self.peers()?;
        let own = u8::try_from(*replica.get_ref()).map(ReplicaId).ok();
        let own = own.filter(|id| peers.contains_key(id)).ok_or_else(|| {
            let known: Vec<_> = peers.keys().map(ToString::to_string).collect();
            let known = known.join(", ");
            let text = format!(
                "replica {replica} is not among the peers ({known}); list every replica as a peer, \
                 including this one"
            );
            self.error(replica, text)
        })?;
        let data = self.data.as_ref().ok_or_else(|| missing("data"))?;
        let defaults = ReplicaSettings::new(cluster_name, own, peers, data.get_ref().clone());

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
        if let Some(listen) = &self.listen {
            self.check_address(listen, 0)?;
        }
        if let Some(filter) = &self.log {
            log_filter(filter.get_ref()).map_err(|text| self.error(filter, text))?;
        }
        Ok(ReplicaSettings {
            listen: self.listen.map_or(defaults.listen, Spanned::into_inner),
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
        written: &Option<Spanned<u64>>,
        default: u64,
        range: RangeInclusive<u64>,
        reason: &str,
    ) -> Result<u64, ConfigError> {
        let Some(written) = written else {
            return Ok(default);
        };
        if range.contains(written.get_ref()) {
            return Ok(*written.get_ref());
        }
        let text = format!(
            "{written} is out of range: {} to {}{reason}",
            range.start(),
            range.end()
        );
        Err(self.error(written, text))
    }

    fn peers(&self) -> Result<BTreeMap<ReplicaId, String>, ConfigError> {
        if self.peers.is_empty() {
            let text = "`peers` is missing: pass --peer ID=HOST:PORT for every replica, including this one";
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
                    self.error(address, format!("`{id}` is not a replica id: expected 1 to 255"))
                })?;
            self.check_address(address, 1)?;
            if let Some((other, _)) = peers.iter().find(|(_, taken)| *taken == address.get_ref()) {
                let text = format!("replicas {other} and {id} have the same address {address}");
                return Err(self.error(address, text));
            }
            if peers.insert(id, address.get_ref().clone()).is_some() {
                return Err(self.error(address, format!("replica {id} is specified twice")));
            }
        }
        if peers.len() > MAX_REPLICAS {
            return Err(ConfigError(format!("more than {MAX_REPLICAS} replicas")));
        }
        Ok(peers)
    }

    /// Checks only the syntax, not whether the name resolves.
    fn check_address(&self, address: &Spanned<String>, min_port: u16) -> Result<(), ConfigError> {
        let is_valid = address.get_ref().rsplit_once(':').is_some_and(|(host, port)| {
            let is_bare = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
            let is_port = port.parse::<u16>().is_ok_and(|port| port >= min_port);
            !host.is_empty() && is_bare && !host.contains('/') && is_port
        });
        if is_valid {
            return Ok(());
        }
        let text = format!("`{address}` is not HOST:PORT (enclose an IPv6 address in brackets)");
        Err(self.error(address, text))
    }

    fn error<T>(&self, written: &Spanned<T>, text: impl Display) -> ConfigError {
        match &self.file {
            Some((file, toml)) if written.span() != NO_SPAN => {
                let before = toml.bytes().take(written.span().start);
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                ConfigError(format!("{}:{line}: {text}", file.display()))
            }
            _ => ConfigError(text.to_string()),
        }
    }
}

/// Parses the value of a `--peer` flag.
pub(crate) fn parse_peer(peer: &str) -> Result<(u8, String), String> {
    let (id, address) = peer.split_once('=').ok_or("expected ID=HOST:PORT")?;
    let number = id.parse().ok().filter(|id| *id != 0);
    let number = number.ok_or_else(|| format!("`{id}` is not a replica id: expected 1 to 255"))?;
    let checked = RawConfig::default().check_address(&flag(address.to_owned()), 1);
    checked.map_err(|error| error.to_string())?;
    Ok((number, address.to_owned()))
}

pub(crate) fn log_filter(filter: &str) -> Result<Targets, String> {
    let parsed = filter.parse();
    parsed.map_err(|error| {
        format!(
            "invalid log filter `{filter}`: {error}; expected a value such as `info` or `synod=debug,warn`"
        )
    })
}
