//! The rate-limited log of denied connections and requests.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The period to which the limits apply.
const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of lines per interval for one identity, and for all clients without one together. Neither a
/// port scan nor a busy client can thus hide what another identity attempts.
const MAX_LINES_PER_IDENTITY: usize = 16;

/// Maximum number of lines per interval in total.
const MAX_LINES: usize = 256;

/// Logs denials as warnings with the target `synod::denied`. Each combination of identity, action and IP
/// address is logged at most once per minute, and each identity at most 16 times. The
/// next line reports the number of suppressed ones. Clones share the limits.
#[derive(Clone, Debug, Default)]
pub struct DenialLog(Arc<Mutex<Window>>);

#[derive(Debug, Default)]
struct Window {
    started_at: Option<Instant>,
    logged: BTreeSet<DenialKey>,
    suppressed_count: u64,
    total_count: u64,
}

type DenialKey = (Option<String>, &'static str, Option<IpAddr>);

impl DenialLog {
    /// Logs that the client at `address` was denied `action`. `identity` is `None` if it has not proved one.
    pub fn record(
        &self,
        identity: Option<&str>,
        action: &'static str,
        address: Option<SocketAddr>,
        reason: &dyn Display,
    ) {
        let key = (identity.map(str::to_owned), action, address.map(|one| one.ip()));
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        window.total_count += 1;
        let Some(suppressed_count) = window.admit(key, Instant::now()) else {
            return;
        };
        drop(window);
        tracing::warn!(
            target: "synod::denied",
            identity = %identity.unwrap_or("none"),
            action,
            address = address.map(tracing::field::display),
            %reason,
            suppressed = (suppressed_count > 0).then_some(suppressed_count),
            "denied"
        );
    }

    /// Returns the number of denials recorded so far, including the suppressed ones.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).total_count
    }
}

impl Window {
    /// Returns the number of lines suppressed since the last one, or `None` if this one is suppressed too.
    fn admit(&mut self, key: DenialKey, now: Instant) -> Option<u64> {
        if self.started_at.is_none_or(|start| now >= start + INTERVAL) {
            self.started_at = Some(now);
            self.logged.clear();
        }
        let own_count = self.logged.iter().filter(|other| other.0 == key.0).count();
        if own_count < MAX_LINES_PER_IDENTITY && self.logged.len() < MAX_LINES && self.logged.insert(key) {
            return Some(std::mem::take(&mut self.suppressed_count));
        }
        self.suppressed_count += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_and_anonymous_denials_do_not_hide_others() {
        let (mut window, now) = (Window::default(), Instant::now());
        let named = |name: &str| (Some(name.to_owned()), "back up", None);
        let scan = |host: u8| (None, "connect", Some(IpAddr::from([10, 0, 0, host])));
        assert_eq!(window.admit(named("orders"), now), Some(0));
        assert_eq!(window.admit(named("orders"), now), None);
        let logged = (0..100).filter_map(|host| window.admit(scan(host), now));
        assert_eq!(logged.count(), MAX_LINES_PER_IDENTITY);
        assert_eq!(
            window.admit(named("stock"), now),
            Some(100 - MAX_LINES_PER_IDENTITY as u64)
        );
        assert_eq!(window.admit(named("orders"), now + INTERVAL), Some(0));
    }
}
