//! Connects the streams of clients to the member that is their gateway.

use smalti_base::time::Instant;
use smalti_consensus::clients::ClientId;

use super::GroupWorker;
use crate::groups::member::inbox::ClientEvent;

impl GroupWorker {
    pub(super) fn handle_client(&mut self, now: Instant, id: ClientId, event: ClientEvent) {
        let machine = &mut self.parts.machine;
        match event {
            ClientEvent::Connected {
                peer,
                may_write,
                messages,
            } => {
                self.clients.insert(id, messages);
                machine.add_client(id, peer, may_write);
            }
            ClientEvent::Message(message, _budget) => machine.handle_client(now, id, message),
            ClientEvent::Disconnected => {
                self.clients.remove(&id);
                machine.remove_client(id);
            }
        }
    }

    /// Sends the reports of this turn, whose state must have been published.
    pub(super) fn send_to_clients(&mut self) {
        for (id, message) in self.parts.machine.take_client_messages() {
            if let Some(client) = self.clients.get(&id) {
                // If the stream has ended, its last event is already in the queue.
                let _ = client.send(message);
            }
        }
    }
}
