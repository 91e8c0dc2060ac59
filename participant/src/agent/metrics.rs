//! The metrics of the agent's databases, which follow its current list.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::gauge::ConstGauge;

use super::databases::DatabaseHealth;
use super::service::Service;
use crate::metrics::{MessageMetrics, encode_family};

pub(super) struct DatabaseMetrics(pub(super) Arc<Service>);

impl fmt::Debug for DatabaseMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseMetrics").finish_non_exhaustive()
    }
}

impl Collector for DatabaseMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let databases = self.0.databases();
        let availability = databases.entries().map(|entry| {
            let optional = if entry.is_optional() { "true" } else { "false" };
            let is_available = entry.health == DatabaseHealth::Available;
            (
                [("database", entry.name()), ("optional", optional)],
                ConstGauge::new(i64::from(is_available)),
            )
        });
        encode_family(
            &mut encoder,
            "synod_agent_database_up",
            "Whether the agent has opened the database, and its last check has passed.",
            availability,
        )?;

        let mut removing = self.0.databases.removing().clone();
        removing.sort();
        removing.dedup();
        encode_family(
            &mut encoder,
            "synod_agent_database_removing",
            "Is 1 for a database that has left the configuration, until its prepared branches are finished.",
            removing
                .iter()
                .map(|name| ([("database", &**name)], ConstGauge::new(1))),
        )?;

        let served = databases.entries().filter_map(|entry| entry.served.as_ref());
        MessageMetrics::combine(served.map(|served| served.metrics())).encode(encoder)
    }
}
