//! Credentials in files. librdkafka reads them only when a client is created.

use rdkafka::ClientConfig;
use sha2::{Digest as _, Sha256};
use synod_proto::secrets;

/// The settings whose files librdkafka reads itself.
const FILE_SETTINGS: [&str; 5] = [
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.crl.location",
    "ssl.key.location",
    "ssl.keystore.location",
];

/// A client's settings, with each `@FILE` replaced by its contents.
pub(super) struct ResolvedConfig {
    pub(super) config: ClientConfig,
    /// Changes when any of the files does.
    pub(super) digest: [u8; 32],
}

impl ResolvedConfig {
    pub(super) fn read(given: &ClientConfig) -> Result<Self, String> {
        let mut config = given.clone();
        let mut digest = Sha256::new();
        for name in given.config_map().into_keys() {
            // The map has a placeholder for the value of each secret.
            let setting = given.get(name).unwrap_or_default();
            if secrets::is_file(setting) {
                let value = secrets::read(&format!("the Kafka setting `{name}`"), setting)?;
                digest.update(&value);
                config.set(name, value);
            } else if FILE_SETTINGS.contains(&name) {
                // The CA's location may be a directory. librdkafka reports other errors.
                digest.update(std::fs::read(setting).unwrap_or_default());
            }
        }
        let digest = digest.finalize().into();
        Ok(Self { config, digest })
    }
}
