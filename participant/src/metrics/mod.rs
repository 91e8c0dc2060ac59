//! Metrics for an application's [`prometheus_client`] registry (feature `prometheus`).
//!
//! ```
//! use prometheus_client::encoding::prometheus_text;
//! use prometheus_client::registry::Registry;
//! use synod::metrics::MessageMetrics;
//!
//! # fn run(participant: synod::Participant, store: synod::stores::redb::RedbDatabase) -> std::fmt::Result {
//! let mut registry = Registry::default();
//! registry.register_collector(participant.metrics()); // Transactions, branches and the connection.
//! registry.register_collector(MessageMetrics::of(&store)); // The outbox, steps and inboxes.
//!
//! let mut body = String::new(); // The response to `GET /metrics`.
//! prometheus_text::encode(&mut body, &registry)?;
//! # Ok(())
//! # }
//! ```
//! Register each collector once, in a registry without a prefix, so that Synod's alert rules and dashboard match the
//! names. A scrape reads only memory, and never waits for a database or the coordinator.
//!
//! The label `database` is the database's [name](crate::resource::ResourceManager::name), or its id if it has none.
//! Databases with the same name are reported as one. No label holds a gtid, a topic, a key or a transaction's labels.
//!
//! In the repository, `coordinator/docs/metrics.md` describes each metric.

mod messages;
mod participant;

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::TypedMetric;

pub use messages::MessageMetrics;

/// Encodes a metric with one series for each label set.
pub(crate) fn encode_family<L: EncodeLabelSet, M: EncodeMetric + TypedMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (L, M)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, M::TYPE)?;
    for (labels, metric) in series {
        metric.encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}
