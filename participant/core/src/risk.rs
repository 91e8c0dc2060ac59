//! Whether a database or a topic may be used although one of its settings can lose or repeat work (T36).
//!
//! A *risk* is such a setting, such as an asynchronous standby. A *usage* is what the risk endangers, such as two-phase commit.
//! A usage with a risk is rejected the first time, when nothing depends on it yet. Later, a rejection would be an outage, so the
//! risk only raises an alert. An operator can accept a risk, which ends both.
//!
//! The database remembers its usages and its accepted risks as [`Acceptance`]s, so all its processes decide alike.

use alloc::borrow::ToOwned as _;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// The kind of [`Acceptance`] that says which inbox handles a topic.
pub const HANDLER: &str = "handler";

/// The kind of [`Acceptance`] for a subscription that existed before the database recorded its usages.
pub const EARLIER_QUEUE: &str = "earlier-queue";

/// Starts the consumer name of an inbox's queues. A publisher never writes to them.
pub const INBOX_PREFIX: &str = "inbox:";

/// A setting that can lose or repeat work, and that an operator may accept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Risk {
    /// `async-standby`: a PostgreSQL or MySQL server has standbys, of which none is synchronous.
    AsyncStandby,
    /// `mariadb-replicas`: a MariaDB server has replicas, with which XA is not crash-safe.
    MariaDbReplicas,
    /// `online-alter`: on MariaDB 11.2 or later, an `ALTER TABLE` can undo committed branches.
    OnlineAlter,
    /// `fsync-off`: a PostgreSQL server has `fsync = off`. Unlike the others, this risk also stops a database that is in use.
    FsyncOff,
    /// `compacted-topic`: Kafka keeps only the last message of each key.
    CompactedTopic {
        /// The Kafka topic.
        topic: String,
    },
    /// `single-copy`: a Kafka topic has one replica, although its cluster has several brokers.
    SingleCopy {
        /// The Kafka topic.
        topic: String,
    },
    /// `unverified-topic`: the login may not read whether a Kafka topic is compacted.
    UnverifiedTopic {
        /// The Kafka topic.
        topic: String,
    },
    /// `second-consumer`: another inbox in the same database handles the topic too, so both apply each message.
    SecondConsumer {
        /// The name of the second inbox or agent.
        consumer: String,
        /// The topic.
        topic: String,
    },
}

/// A risk that is present.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Finding {
    pub risk: Risk,
    /// What can happen, and how to prevent it.
    pub problem: String,
}

/// What a risk endangers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Two-phase commit. Its first use binds the database to a coordinator.
    Transactions { is_bound: bool },
    /// An SDK's handlers on MariaDB, which run as XA transactions.
    XaHandlers { is_bound: bool },
    /// Relaying the queue of `consumer` and `topic` to a Kafka topic.
    KafkaTopic {
        kafka_topic: String,
        consumer: String,
        topic: String,
    },
    /// Handling a topic under an inbox's name.
    Handler { consumer: String, topic: String },
}

/// A stored row: a usage that has begun, or a risk that an operator has accepted. A field that does not apply is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct Acceptance {
    pub kind: String,
    pub topic: String,
    pub consumer: String,
}

/// All rows of a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Acceptances(pub BTreeSet<Acceptance>);

/// What to do about a usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RiskDecision {
    /// It must not begin, because of these risks.
    Reject(Vec<Finding>),
    /// Store this row unless one has the same kind and topic, and judge again. Another process may have been first.
    Record(Acceptance),
    /// It may continue. These risks raise an alert.
    Proceed(Vec<Finding>),
}

impl Risk {
    /// Returns the risk with this name. A Kafka topic's risks need `topic`, and `second-consumer` needs both arguments.
    #[must_use]
    pub fn from_name(name: &str, topic: Option<&str>, consumer: Option<&str>) -> Option<Self> {
        let candidates = match (topic.map(str::to_owned), consumer.map(str::to_owned)) {
            (None, None) => Vec::from([
                Self::AsyncStandby,
                Self::MariaDbReplicas,
                Self::OnlineAlter,
                Self::FsyncOff,
            ]),
            (Some(topic), None) => Vec::from([
                Self::CompactedTopic { topic: topic.clone() },
                Self::SingleCopy { topic: topic.clone() },
                Self::UnverifiedTopic { topic },
            ]),
            (Some(topic), Some(consumer)) => Vec::from([Self::SecondConsumer { consumer, topic }]),
            (None, Some(_)) => Vec::new(),
        };
        candidates.into_iter().find(|risk| risk.acceptance().kind == name)
    }

    /// Returns the row that accepts this risk.
    #[doc(hidden)]
    #[must_use]
    pub fn acceptance(&self) -> Acceptance {
        match self {
            Self::AsyncStandby => Acceptance::new("async-standby", "", ""),
            Self::MariaDbReplicas => Acceptance::new("mariadb-replicas", "", ""),
            Self::OnlineAlter => Acceptance::new("online-alter", "", ""),
            Self::FsyncOff => Acceptance::new("fsync-off", "", ""),
            Self::CompactedTopic { topic } => Acceptance::new("compacted-topic", topic, ""),
            Self::SingleCopy { topic } => Acceptance::new("single-copy", topic, ""),
            Self::UnverifiedTopic { topic } => Acceptance::new("unverified-topic", topic, ""),
            Self::SecondConsumer { consumer, topic } => Acceptance::new("second-consumer", topic, consumer),
        }
    }
}

/// Writes the risk as the arguments of `synod database accept --risk`.
impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Acceptance {
            kind,
            topic,
            consumer,
        } = self.acceptance();
        f.write_str(&kind)?;
        for (flag, value) in [("topic", topic), ("consumer", consumer)] {
            let is_plain = value
                .chars()
                .all(|one| one.is_ascii_alphanumeric() || "._-".contains(one));
            match is_plain {
                _ if value.is_empty() => {}
                true => write!(f, " --{flag}={value}")?,
                false => write!(f, " --{flag}='{}'", value.replace('\'', r"'\''"))?,
            }
        }
        Ok(())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { risk, problem } = self;
        // Synod creates no tables on such a server until the risk is accepted.
        let initialize = if *risk == Risk::FsyncOff {
            " --initialize"
        } else {
            ""
        };
        write!(
            f,
            "{problem}, or accept the risk with `synod database accept URL --risk {risk}{initialize} --author NAME \
             --reason TEXT`"
        )
    }
}

impl Usage {
    /// Returns the row that stands for this usage.
    #[must_use]
    pub fn acceptance(&self) -> Acceptance {
        match self {
            Self::Transactions { .. } => Acceptance::new("transactions", "", ""),
            Self::XaHandlers { .. } => Acceptance::new("xa-handlers", "", ""),
            Self::KafkaTopic { kafka_topic, .. } => Acceptance::new("kafka-topic", kafka_topic, ""),
            Self::Handler { consumer, topic } => Acceptance::new(HANDLER, topic, consumer),
        }
    }
}

impl Acceptance {
    #[must_use]
    pub fn new(kind: &str, topic: &str, consumer: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
        }
    }
}

impl Acceptances {
    /// Decides on a usage. `findings` has the risks of its server or topic.
    #[must_use]
    pub fn judge(&self, usage: &Usage, mut findings: Vec<Finding>) -> RiskDecision {
        let has_begun = self.has_begun(usage);
        if let Usage::Handler { consumer, topic } = usage {
            if self.is_declared(consumer, topic) {
                return RiskDecision::Proceed(Vec::new());
            }
            findings.extend(self.find_other_handler(consumer, topic, has_begun));
        }
        findings.retain(|finding| !self.is_accepted(&finding.risk));
        if !has_begun && !findings.is_empty() {
            return RiskDecision::Reject(findings);
        }
        let row = usage.acceptance();
        let is_recorded = match usage {
            // The binding is its record.
            Usage::Transactions { .. } => true,
            _ => self.consumers(&row.kind, &row.topic).next().is_some(),
        };
        match is_recorded {
            true => RiskDecision::Proceed(findings),
            false => RiskDecision::Record(row),
        }
    }

    /// Returns whether any process has begun this usage, including one of an earlier release.
    #[must_use]
    pub fn has_begun(&self, usage: &Usage) -> bool {
        let had_queue =
            |consumer: &str, topic| self.0.contains(&Acceptance::new(EARLIER_QUEUE, topic, consumer));
        let is_implied = match usage {
            Usage::Transactions { is_bound } | Usage::XaHandlers { is_bound } => *is_bound,
            Usage::KafkaTopic { consumer, topic, .. } => had_queue(consumer, topic),
            Usage::Handler { consumer, topic } => {
                had_queue(consumer, topic) || had_queue(&format!("{INBOX_PREFIX}{consumer}"), topic)
            }
        };
        is_implied || self.0.contains(&usage.acceptance())
    }

    #[must_use]
    pub fn is_accepted(&self, risk: &Risk) -> bool {
        self.0.contains(&risk.acceptance())
    }

    /// Of two names that are in use, declaring either one settles both. A new name conflicts with every other.
    fn find_other_handler(&self, consumer: &str, topic: &str, has_begun: bool) -> Option<Finding> {
        let is_settled = |other| has_begun && self.is_declared(other, topic);
        let other = self
            .consumers(HANDLER, topic)
            .find(|other| *other != consumer && !is_settled(other))?;
        Some(Finding {
            risk: second_consumer(consumer, topic),
            problem: format!(
                "`{other}` already handles the topic `{topic}` in this database, so `{consumer}` would apply each message a \
                 second time; give all processes of one application the same name"
            ),
        })
    }

    fn is_declared(&self, consumer: &str, topic: &str) -> bool {
        self.is_accepted(&second_consumer(consumer, topic))
    }

    fn consumers<'a>(&'a self, kind: &'a str, topic: &'a str) -> impl Iterator<Item = &'a str> {
        let rows = self.0.range(Acceptance::new(kind, topic, "")..);
        rows.take_while(move |row| row.kind == kind && row.topic == topic)
            .map(|row| &*row.consumer)
    }
}

fn second_consumer(consumer: &str, topic: &str) -> Risk {
    Risk::SecondConsumer {
        consumer: consumer.to_owned(),
        topic: topic.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;
    use alloc::vec;

    use super::*;

    fn finding(risk: Risk) -> Finding {
        let problem = "fix it".into();
        Finding { risk, problem }
    }

    /// Starts a handler of `placed`, and returns what happens to it.
    fn start(rows: &mut Acceptances, consumer: &str) -> &'static str {
        let usage = Usage::Handler {
            consumer: consumer.into(),
            topic: "placed".into(),
        };
        match rows.judge(&usage, Vec::new()) {
            RiskDecision::Reject(_) => "rejected",
            RiskDecision::Proceed(findings) if findings.is_empty() => "runs",
            RiskDecision::Proceed(_) => "alerts",
            RiskDecision::Record(row) => {
                assert!(rows.0.insert(row));
                start(rows, consumer)
            }
        }
    }

    fn declare(rows: &mut Acceptances, consumer: &str) {
        rows.0.insert(second_consumer(consumer, "placed").acceptance());
    }

    #[test] // Covers T36.
    fn risk_rejects_only_a_first_use_and_only_until_that_risk_is_accepted() {
        let findings = vec![finding(Risk::MariaDbReplicas), finding(Risk::OnlineAlter)];
        let mut rows = Acceptances::default();
        let judge =
            |rows: &Acceptances, is_bound| rows.judge(&Usage::Transactions { is_bound }, findings.clone());
        assert_eq!(judge(&rows, false), RiskDecision::Reject(findings.clone()));
        assert_eq!(judge(&rows, true), RiskDecision::Proceed(findings.clone()));
        rows.0.insert(Risk::MariaDbReplicas.acceptance());
        assert_eq!(judge(&rows, false), RiskDecision::Reject(findings[1..].into()));
        rows.0.insert(Risk::OnlineAlter.acceptance());
        assert_eq!(judge(&rows, false), RiskDecision::Proceed(Vec::new()));
    }

    #[test] // Covers T36.
    fn second_name_is_rejected_until_it_is_declared_whichever_starts_first() {
        let mut rows = Acceptances::default();
        declare(&mut rows, "mail");
        let results = ["mail", "web", "worker", "web", "mail"].map(|name| start(&mut rows, name));
        assert_eq!(results, ["runs", "runs", "rejected", "runs", "runs"]);
    }

    #[test] // Covers T36.
    fn names_from_before_an_upgrade_alert_and_still_exclude_a_new_one() {
        let mut rows = Acceptances(BTreeSet::from([
            Acceptance::new(HANDLER, "placed", "web"),
            Acceptance::new(HANDLER, "placed", "worker"),
            Acceptance::new(EARLIER_QUEUE, "placed", "inbox:idle"),
        ]));
        let names = ["web", "worker", "idle", "new"];
        assert_eq!(
            names.map(|name| start(&mut rows, name)),
            ["alerts", "alerts", "alerts", "rejected"]
        );
        declare(&mut rows, "worker");
        assert_eq!(
            names.map(|name| start(&mut rows, name)),
            ["runs", "runs", "alerts", "rejected"]
        );
        declare(&mut rows, "web");
        assert_eq!(start(&mut rows, "new"), "rejected");
    }

    #[test] // Covers T36.
    fn kafka_topic_of_a_queue_from_before_an_upgrade_is_in_use() {
        let usage = |consumer: &str| Usage::KafkaTopic {
            kafka_topic: "shop.placed".into(),
            consumer: consumer.into(),
            topic: "placed".into(),
        };
        let topic = "shop.placed".into();
        let findings = vec![finding(Risk::CompactedTopic { topic })];
        let mut rows = Acceptances(BTreeSet::from([Acceptance::new(EARLIER_QUEUE, "placed", "old")]));
        let judge = |rows: &Acceptances, consumer| rows.judge(&usage(consumer), findings.clone());
        assert_eq!(judge(&rows, "new"), RiskDecision::Reject(findings.clone()));
        assert_eq!(
            judge(&rows, "old"),
            RiskDecision::Record(usage("old").acceptance())
        );
        rows.0.insert(usage("old").acceptance());
        assert_eq!(judge(&rows, "new"), RiskDecision::Proceed(findings.clone()));
    }

    #[test]
    fn risk_is_written_as_a_shell_reads_it() {
        let risk = Risk::from_name("second-consumer", Some("it's $placed"), Some("-web")).unwrap();
        assert_eq!(
            risk.to_string(),
            r"second-consumer --topic='it'\''s $placed' --consumer=-web"
        );
        assert_eq!(Risk::from_name("single-copy", None, None), None);
    }
}
