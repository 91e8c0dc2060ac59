//! The model's consumer: its database, and the process that takes deliveries.

use super::super::super::*;
use super::store::{name, topic};
use super::{ConsumerFrame, ModelFrame, RelayModel};
use crate::inbox::{
    DeliveryDecision, DeliveryRejection, InboxCore, InboxStream, Origin, decide, merge_watermark,
};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use synod_proto::ids::{MessageId, ResourceId};
use synod_proto::message::DeliveryResult;

/// The content of the consumer's database.
#[derive(Clone, Default)]
pub(super) struct ModelConsumer {
    /// The messages that are known to have taken effect.
    pub(super) rows: BTreeSet<u64>,
    pub(super) watermark: OutboxWatermark,
    pub(super) effects: Vec<u64>,
}

fn origin() -> Origin {
    Origin {
        source: ResourceId([1; 16]),
        consumer: "c".into(),
    }
}

impl RelayModel {
    pub(super) fn crash_consumer(&mut self) {
        while !self.streams.is_empty() {
            self.break_stream(0);
        }
        self.late_frames.clear();
        self.waiting.clear();
        self.running.clear();
        self.inbox = InboxCore::new();
        if self.below(2) == 0 {
            self.backup = self.consumer.clone();
        }
    }

    pub(super) fn arrive(&mut self, stream: RelayStream, frame: ModelFrame) {
        match frame {
            ModelFrame::Delivery(send) => {
                if !self.faults_stopped && self.below(4) == 0 {
                    let text = ["no room", "no handler"][usize::from(self.below(2) == 0)].into();
                    return self.respond(stream, &send, DeliveryResult::Busy { text });
                }
                let key = self.store.key(send.position.0);
                let stream_here = InboxStream(stream.0);
                match self
                    .inbox
                    .on_delivery(stream_here, &origin(), &topic(key), &name(key), send.send_id, 1)
                {
                    Ok(ticket) => drop(self.waiting.insert(ticket, (stream, send))),
                    Err(rejected) => {
                        assert_eq!(rejected, DeliveryRejection::Stale);
                        self.respond(stream, &send, DeliveryResult::Stale);
                    }
                }
            }
            ModelFrame::Watermark(watermark) => {
                if let Some(raised) = merge_watermark(&self.consumer.watermark, &watermark) {
                    self.consumer
                        .rows
                        .retain(|row| !raised.is_settled(Position(*row)));
                    self.consumer.watermark = raised;
                }
                self.send_to_relay(stream, ConsumerFrame::WatermarkReached(watermark.up_to));
            }
        }
    }

    fn respond(&mut self, stream: RelayStream, send: &SendCommand, result: DeliveryResult) {
        self.send_to_relay(
            stream,
            ConsumerFrame::Response(send.position, send.send_id, result),
        );
    }

    fn send_to_relay(&mut self, stream: RelayStream, frame: ConsumerFrame) {
        if let Some(stream) = self.streams.iter_mut().find(|one| one.id == stream) {
            stream.responses.push_back(frame);
        }
    }

    pub(super) fn start(&mut self) {
        loop {
            let group = self.inbox.poll_start();
            if group.is_empty() {
                return;
            }
            for ticket in group {
                let (stream, send) = self.waiting.remove(&ticket).expect("waits");
                self.running.push((ticket, stream, send));
            }
        }
    }

    /// A delivery ends: the handler's effect and the row are one local transaction.
    pub(super) fn finish(&mut self, at: usize) {
        let (ticket, stream, send) = self.running.swap_remove(at);
        let Position(position) = send.position;
        let id = MessageId([0; 16]);
        let rows = &self.consumer.rows;
        let row = rows.contains(&position).then_some(id);
        let has_previous = send.previous.is_none_or(|previous| rows.contains(&previous.0));
        let result = match decide(
            id,
            send.position,
            send.previous,
            row,
            &self.consumer.watermark,
            has_previous,
        ) {
            DeliveryDecision::Next => {
                let poison = self.poison.entry(position).or_default();
                if *poison > 0 {
                    *poison -= 1;
                    DeliveryResult::Failed {
                        text: "poison".into(),
                    }
                } else {
                    self.consumer.rows.insert(position);
                    self.apply(position);
                    DeliveryResult::Applied
                }
            }
            DeliveryDecision::Duplicate => DeliveryResult::Duplicate,
            other => panic!("{other:?}: nobody lost data"),
        };
        self.inbox.on_finished(ticket, result == DeliveryResult::Applied);
        self.respond(stream, &send, result);
    }

    fn is_exempt(&self, position: u64) -> bool {
        self.policy == DeadLetterPolicy::Skip && self.dead_lettered.contains(&position)
    }

    fn apply(&mut self, position: u64) {
        let effects = &self.consumer.effects;
        assert!(
            !effects.contains(&position),
            "message {position} took effect twice"
        );
        let key = self.store.key(position);
        // A dead letter that was skipped may come later; all others of the key keep their order.
        if self.policy == DeadLetterPolicy::HoldKey || !self.dead_lettered.contains(&position) {
            let last = effects
                .iter()
                .rev()
                .find(|effect| self.store.key(**effect) == key && !self.is_exempt(**effect));
            assert!(
                last.is_none_or(|last| *last < position),
                "{position} after {last:?}"
            );
        }
        self.consumer.effects.push(position);
    }
}
