//! The [risks](crate::risk) of a Kafka topic (T36).

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};

use super::client::{
    KafkaClient, LastError, METADATA_TIMEOUT, TopicError, TopicReplication, fetch_replica_count,
};
use crate::error::BoxError;
use crate::risk::{Finding, Risk};

/// The settings of a topic that decide whether it keeps its messages.
pub(super) struct TopicDurability {
    topic: String,
    replication: TopicReplication,
    /// Unknown if the login lacks the permission `DescribeConfigs`, or the server does not answer that request.
    cleanup_policy: Option<String>,
    min_in_sync_count: Option<u32>,
}

impl TopicDurability {
    pub(super) async fn fetch(config: &ClientConfig, topic: &str) -> Result<Self, BoxError> {
        let admin = KafkaClient::<AdminClient<LastError>>::new(config, &LastError::default())?;
        let (client, name) = (admin.clone(), topic.to_owned());
        let fetched = tokio::task::spawn_blocking(move || fetch_replica_count(client.inner(), &name)).await?;
        let replication =
            fetched.map_err(|(TopicError::Unusable(reason) | TopicError::Unavailable(reason))| reason)?;
        let options = AdminOptions::new().request_timeout(Some(METADATA_TIMEOUT));
        let described = admin
            .describe_configs(&[ResourceSpecifier::Topic(topic)], &options)
            .await;
        let described = described.unwrap_or_else(|error| {
            tracing::debug!(topic, %error, "cannot read the Kafka topic's settings");
            Vec::new()
        });
        let setting = |name| described.first()?.as_ref().ok()?.get(name)?.value.clone();
        Ok(Self {
            topic: topic.to_owned(),
            replication,
            cleanup_policy: setting("cleanup.policy"),
            min_in_sync_count: setting("min.insync.replicas").and_then(|count| count.parse().ok()),
        })
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let (topic, mut findings) = (&self.topic, Vec::new());
        match &self.cleanup_policy {
            Some(policy) if policy.contains("compact") => findings.push(Finding {
                risk: Risk::CompactedTopic { topic: topic.clone() },
                problem: format!(
                    "the Kafka topic `{topic}` is compacted, so a consumer may see only the last message of a key; set \
                     `cleanup.policy=delete`"
                ),
            }),
            Some(_) => {}
            None => findings.push(Finding {
                risk: Risk::UnverifiedTopic { topic: topic.clone() },
                problem: format!("cannot read whether the Kafka topic `{topic}` is compacted; allow `DescribeConfigs` on it"),
            }),
        }
        if self.replication.replica_count < 2 && self.replication.broker_count > 1 {
            findings.push(Finding {
                risk: Risk::SingleCopy { topic: topic.clone() },
                problem: format!(
                    "the Kafka topic `{topic}` has only one replica, so a broker failure can lose delivered messages; give it 3"
                ),
            });
        }
        findings
    }

    /// Logs the weaknesses that every new cluster has, and that are therefore not rejected.
    pub(super) fn warn_about_defaults(&self) {
        let topic = &self.topic;
        if self.replication.broker_count < 2 {
            tracing::warn!(
                topic,
                "the Kafka cluster has only one broker, whose failure can lose delivered messages; use 3 in production"
            );
        } else if self.min_in_sync_count == Some(1) {
            tracing::warn!(
                topic,
                "the Kafka topic's `min.insync.replicas` is 1, so a broker failure can lose delivered messages; set it to 2"
            );
        }
    }
}
