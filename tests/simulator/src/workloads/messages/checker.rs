//! The final check of the messaging workload: compares what a sender committed with what a consumer applied.

use crate::actors::service::{MessageHistory, PublishedMessage};
use crate::checkers::{CheckKind, require};
use std::collections::BTreeSet;
use synod_participant_core::relay::DeadLetterPolicy;

/// One committed run of a handler.
#[derive(Clone, Debug)]
pub(super) struct AppliedMessage {
    pub(super) id: String,
    pub(super) is_forced: bool,
}

/// The final state of one sender and one of its consumers.
pub(super) struct Subscription<'a> {
    pub(super) history: &'a MessageHistory,
    pub(super) consumer: &'a str,
    pub(super) policy: DeadLetterPolicy,
    /// The messages that are committed in the sender's database.
    pub(super) committed: &'a BTreeSet<String>,
    /// Those that its audit log lists as discarded for this consumer.
    pub(super) discarded: BTreeSet<String>,
    /// The sender's messages that the consumer has applied, in order.
    pub(super) applied: Vec<AppliedMessage>,
}

impl Subscription<'_> {
    pub(super) fn check(&self) -> CheckKind {
        let consumer = self.consumer;
        let mut seen = BTreeSet::new();
        let mut ordered: Vec<&PublishedMessage> = Vec::new();
        for AppliedMessage { id, is_forced } in &self.applied {
            let message = &self.history.published[id];
            let delivery = self.history.deliveries.get(&(consumer.to_owned(), id.clone()));
            let delivery = delivery.copied().unwrap_or_default();
            let has_survived = self.committed.contains(id);
            require(
                has_survived || self.history.committed_before_rollback.contains(id),
                || format!("{consumer} applied a message that was never committed: {id} {message:?}"),
            )?;
            if !seen.insert(id) {
                require(*is_forced && delivery.was_forced, || {
                    format!("{consumer} applied a message twice: {id} {message:?}")
                })?;
                continue;
            }
            // A message leaves its key's order when its successors stop waiting for it. A late run or a requeue can
            // still apply it.
            let was_skipped = self.policy == DeadLetterPolicy::Skip && delivery.was_dead;
            if message.key.is_empty() || !has_survived || was_skipped || delivery.was_discarded {
                continue;
            }
            let overtaken_by = ordered.iter().find(|other| must_precede(message, other));
            require(overtaken_by.is_none(), || {
                format!("{consumer} applied a message out of order: {id} {message:?} after {overtaken_by:?}")
            })?;
            ordered.push(message);
        }
        let mut expected = self.committed.difference(&self.discarded);
        let lost = expected.find(|id| !seen.contains(id));
        require(lost.is_none(), || {
            let message = lost.map(|id| (id, &self.history.published[id]));
            format!("{consumer} never applied a committed message: {message:?}")
        })
    }
}

/// The messages of a key are applied in commit order, unless the first is scheduled and the second is due earlier.
fn must_precede(first: &PublishedMessage, second: &PublishedMessage) -> bool {
    (first.topic, first.key) == (second.topic, second.key)
        && first.number < second.number
        && first.due_at <= second.due_at
}

#[cfg(test)]
mod tests {
    use super::*;
    use DeadLetterPolicy::{HoldKey, Skip};
    use synod_proto::ids::{ResourceId, UnixMillis};

    /// Messages `a` to `c` of one key are committed, and `d` is not.
    fn history() -> MessageHistory {
        let mut history = MessageHistory::default();
        for (number, id) in (1..).zip('a'..='d') {
            let message = PublishedMessage {
                source: ResourceId([1; 16]),
                topic: "moved",
                key: "key",
                number,
                due_at: None,
            };
            history.published.insert(id.to_string(), message);
        }
        history
    }

    /// Each letter is a message. An upper-case one in `applied` was forced.
    fn passes(history: &MessageHistory, policy: DeadLetterPolicy, applied: &str, discarded: &str) -> bool {
        let applied = applied.chars().map(|id| AppliedMessage {
            id: id.to_lowercase().to_string(),
            is_forced: id.is_uppercase(),
        });
        let subscription = Subscription {
            history,
            consumer: "billing",
            policy,
            committed: &('a'..='c').map(String::from).collect(),
            discarded: discarded.chars().map(String::from).collect(),
            applied: applied.collect(),
        };
        subscription.check().is_ok()
    }

    #[test]
    fn committed_messages_are_applied_exactly_once_in_order() {
        let history = history();
        assert!(passes(&history, HoldKey, "abc", ""));
        assert!(passes(&history, HoldKey, "ac", "b"));
        for applied in ["ab", "abbc", "abBc", "acb", "abcd"] {
            assert!(!passes(&history, Skip, applied, ""), "{applied}");
        }
    }

    #[test]
    fn operators_and_rollbacks_permit_only_their_own_exceptions() {
        let mut history = history();
        let b = ("billing".to_owned(), "b".to_owned());
        let delivery = history.deliveries.entry(b).or_default();
        (delivery.was_dead, delivery.was_forced) = (true, true);
        history.committed_before_rollback.extend(["a".into(), "d".into()]);
        for (policy, applied) in [(Skip, "acb"), (HoldKey, "abcB"), (HoldKey, "adbc")] {
            assert!(passes(&history, policy, applied, ""), "{applied}");
        }
        for applied in ["acb", "abcb", "bc", "abcdd"] {
            assert!(!passes(&history, HoldKey, applied, ""), "{applied}");
        }
    }

    #[test] // Covers H14.
    fn scheduled_messages_are_ordered_by_due_time_and_then_by_publication() {
        let mut history = history();
        for (id, due_at) in [("a", 20), ("b", 10), ("c", 20)] {
            history.published.get_mut(id).unwrap().due_at = Some(UnixMillis(due_at));
        }
        // `a` may have been sent before `b` was published.
        for (applied, is_valid) in [("bac", true), ("abc", true), ("bca", false), ("acb", false)] {
            assert_eq!(passes(&history, HoldKey, applied, ""), is_valid, "{applied}");
        }
    }
}
