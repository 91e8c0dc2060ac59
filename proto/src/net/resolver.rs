//! Host name resolution that does not depend on the speed of the name server.
//!
//! Every connection starts with a lookup, because a replica may return at another address. But a connection attempt
//! times out after a second or two, and the system's resolver waits 5 s for a lost response or a dead name server. A
//! lookup therefore outlives the attempt that started it, and while one is slow, attempts use the addresses of the
//! last successful one, as in RFC 8767. They do so only for a limited time, because the address of a
//! deleted name may be reused, and a plaintext inbox does not identify itself.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;

/// Longest wait for a lookup if the name has resolved before. It leaves most of a connect timeout for connecting.
const STALE_AFTER: Duration = Duration::from_millis(200);

/// How long addresses are still used after the first of a series of failed lookups.
const MAX_STALENESS: Duration = Duration::from_secs(300);

/// The state of each `host:port` that this process has dialed. They come from its configuration and its cluster, so
/// there are few.
static NAMES: Mutex<BTreeMap<String, NameState>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct NameState {
    /// The result of the last successful lookup.
    addresses: Option<Vec<SocketAddr>>,
    /// When a lookup first failed after that one.
    failing_since: Option<Instant>,
    /// The lookup in progress. All attempts share it, so that a dead name server blocks one thread per name.
    lookup: Option<Lookup>,
}

type Lookup = watch::Receiver<Option<io::Result<Vec<SocketAddr>>>>;

impl NameState {
    /// `addresses` is `None` if the lookup failed.
    fn on_lookup_end(&mut self, now: Instant, addresses: Option<&[SocketAddr]>) {
        self.lookup = None;
        if let Some(addresses) = addresses {
            (self.addresses, self.failing_since) = (Some(addresses.to_vec()), None);
        } else if now - *self.failing_since.get_or_insert(now) > MAX_STALENESS {
            self.addresses = None;
        }
    }
}

/// Returns the addresses of a `host:port`. Cancelling the future does not cancel the lookup.
pub(super) async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }
    let (mut lookup, stale) = {
        let mut names = lock_names();
        let state = names.entry(name.to_owned()).or_default();
        let lookup = match &state.lookup {
            Some(lookup) => lookup,
            None => state.lookup.insert(start_lookup(name.to_owned())?),
        };
        (lookup.clone(), state.addresses.clone())
    };
    let fresh = async {
        let result = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        match result.as_ref().expect("the lookup has ended") {
            Ok(addresses) => Ok(addresses.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    };
    match stale {
        Some(stale) => timeout(STALE_AFTER, fresh).await.unwrap_or(Ok(stale)),
        None => fresh.await,
    }
}

/// Uses a detached thread, because a runtime that shuts down waits for its blocking tasks.
fn start_lookup(name: String) -> io::Result<Lookup> {
    let (sender, lookup) = watch::channel(None);
    thread::Builder::new()
        .name("synod-resolver".to_owned())
        .spawn(move || {
            let result = name.to_socket_addrs().map(Vec::from_iter);
            let mut names = lock_names();
            let state = names.entry(name).or_default();
            state.on_lookup_end(Instant::now(), result.as_deref().ok());
            sender.send_replace(Some(result));
        })?;
    Ok(lookup)
}

fn lock_names() -> MutexGuard<'static, BTreeMap<String, NameState>> {
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_expire_only_after_an_unbroken_series_of_failed_lookups() {
        let (start, mut state) = (Instant::now(), NameState::default());
        let addresses = [SocketAddr::from(([192, 0, 2, 1], 7401))];
        for (seconds, succeeds, is_known) in [
            (0, true, true),
            (1_000, false, true),
            (1_300, false, true),
            (1_301, true, true),
            (1_302, false, true),
            (1_603, false, false),
            (1_604, true, true),
        ] {
            let now = start + Duration::from_secs(seconds);
            state.on_lookup_end(now, succeeds.then_some(&addresses));
            assert_eq!(state.addresses.is_some(), is_known, "after {seconds} s");
        }
    }
}
