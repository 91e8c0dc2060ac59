//! An operator who requeues, forces and discards a service's dead letters through the real [`Admin`].

use super::Messaging;
use crate::actors::service::process_state::ProcessState;
use std::rc::Rc;
use synod::outbox::{Admin, MessageFilter, MessageState, StoredMessage};

/// Starts the audited reason of a discard. The consumer and the message's id follow, for the checker.
pub(crate) const DISCARD_REASON: &str = "obsolete for";

const AUTHOR: &str = "an operator";

impl Messaging {
    /// Resolves dead letters until no new ones appear.
    pub(super) fn process_dead_letters(self: &Rc<Self>, process: &Rc<ProcessState>) {
        if self.is_known_empty() || self.is_operator_busy.replace(true) {
            return;
        }
        self.spawn(process, async |own, process| {
            let dead = MessageFilter::default().state(MessageState::Dead);
            while let Ok(letters) = Admin::outbox(&own.store()).list(&dead).await
                && !letters.is_empty()
            {
                for letter in letters {
                    process.disk_latency().await;
                    own.resolve(&process, letter).await;
                }
                process.clock.sleep(500_000).await;
            }
            own.is_operator_busy.set(false);
        });
    }

    async fn resolve(&self, process: &ProcessState, letter: StoredMessage) {
        let admin = Admin::outbox(&self.store());
        let (id, consumer) = (letter.id, letter.queue.consumer);
        let mut consumers = self.setup.consumers.iter();
        let may_discard = consumers.any(|setup| setup.name == consumer && setup.may_discard);
        // The history is updated first, because a call that fails may have taken effect.
        let (result, action) = if may_discard && process.happens(350_000) {
            self.history().delivery(&consumer, &id).was_discarded = true;
            let reason = format!("{DISCARD_REASON} {consumer} {id}");
            let discarded = admin.discard(&id, Some(&consumer), AUTHOR, &reason).await;
            (discarded, "dead letter discarded")
        } else {
            let force = process.happens(if letter.reason.contains("horizon") {
                700_000
            } else {
                100_000
            });
            self.history().delivery(&consumer, &id).was_forced |= force;
            self.history().delivery(&consumer, &id).is_fixed |= process.happens(700_000);
            let filter = MessageFilter::default().consumer(consumer).id(id);
            let requeued = admin.requeue(&filter, force, AUTHOR, "retry").await;
            (
                requeued,
                if force {
                    "dead letter forced"
                } else {
                    "dead letter requeued"
                },
            )
        };
        self.count(result.map_or("operator call failed", |_| action));
    }
}
