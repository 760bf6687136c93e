//! Holds back messages, snapshots and forwarded requests until a script releases them.

use std::cmp::Reverse;
use std::sync::Arc;

use super::services::ServiceEvent::{Reply, Request};
use super::snapshots::StreamEvent;
use super::{DueEvent, SimWorld};
use crate::filter::{CONFIRMED_WITHIN, Delay, Which};
use crate::sim::{Subject, Time};

/// The delay of what is held.
const NEVER: Time = 1 << 60;

impl<S: Subject> SimWorld<S> {
    /// Holds back all that `held` selects, even if it is already in flight.
    pub(crate) fn hold(&mut self, held: Which) {
        self.reroute(|from, to, message, at| {
            vec![if held.picks(from, to, message) { at + NEVER } else { at }]
        });

        let mut streams = Vec::new();
        for host in &mut self.hosts {
            for (stream, sending) in host.process.iter_mut().flat_map(|it| &mut it.sending) {
                if held.picks(host.id, sending.to, &sending.message) {
                    sending.late = NEVER;
                    streams.push(*stream);
                }
            }
        }

        for Reverse(mut event) in std::mem::take(&mut self.scheduled) {
            let is_held = match &event.due {
                DueEvent::Stream(
                    StreamEvent::Part { stream, .. } | StreamEvent::GiveUp(stream),
                ) => streams.contains(stream),
                DueEvent::Service(Request { from, .. } | Reply { from, .. }) => {
                    held.picks_packet(from.id, event.store)
                }
                _ => false,
            };
            if is_held {
                event.at = NEVER;
            }
            self.scheduled.push(Reverse(event));
        }
        self.add_filter(Arc::new(Delay::new(held, NEVER..NEVER, 0)));
    }

    /// Lets all that was held arrive now. The caller removes the filters.
    pub(crate) fn release_held(&mut self) {
        let now = self.now;
        self.reroute(|_, _, _, at| vec![if at >= NEVER { now } else { at }]);

        let processes = self.hosts.iter_mut().filter_map(|host| host.process.as_mut());
        processes.flat_map(|it| it.sending.values_mut()).for_each(|sending| sending.late = 0);

        for Reverse(mut event) in std::mem::take(&mut self.scheduled) {
            event.at = match event.due {
                _ if event.at < NEVER => event.at,
                DueEvent::Stream(StreamEvent::GiveUp(_)) => now + CONFIRMED_WITHIN,
                DueEvent::Stream(_) | DueEvent::Service(Request { .. } | Reply { .. }) => now,
                _ => event.at,
            };
            self.scheduled.push(Reverse(event));
        }
    }
}
