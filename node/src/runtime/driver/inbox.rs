//! The driver's event queues, and their priorities.

use std::io;

use tokio::sync::{mpsc, watch};

use crate::runtime::bulk::BulkReport;
use crate::runtime::http::Question;
use crate::runtime::limits;
use crate::runtime::listener::ClientEvent;
use crate::runtime::peers::PeerEvent;
use crate::runtime::storage::workers::WorkerReport;

pub(crate) enum Event {
    Peer(PeerEvent),
    Client(ClientEvent),
    Worker(WorkerReport),
    /// A report from the bulk thread.
    Bulk(BulkReport),
    /// The admin port requests a snapshot.
    Question(Question),
    /// The facts file was written, or could not be.
    Saved(io::Result<()>),
    /// The epoch file was written, or could not be.
    Kept(io::Result<()>),
    /// The process was told to stop.
    Stop,
    /// A state machine's timer is due.
    Deadline,
}

pub(crate) struct Inbox {
    pub(crate) peers: mpsc::Receiver<PeerEvent>,
    pub(crate) clients: mpsc::Receiver<ClientEvent>,
    pub(crate) workers: mpsc::Receiver<WorkerReport>,
    pub(crate) bulk: mpsc::Receiver<BulkReport>,
    pub(crate) questions: mpsc::Receiver<Question>,
    pub(crate) saved: mpsc::Receiver<io::Result<()>>,
    pub(crate) kept: mpsc::Receiver<io::Result<()>>,
    /// Set to true once, to request a shutdown.
    pub(crate) stop: watch::Receiver<bool>,
}

impl Inbox {
    /// Waits for the next event. Rare events have priority so that a flood cannot starve them, and completions precede new work.
    pub(crate) async fn next(&mut self, due: impl Future<Output = ()>) -> Event {
        tokio::select! {
            biased;
            Ok(()) = self.stop.changed() => Event::Stop,
            Some(saved) = self.saved.recv() => Event::Saved(saved),
            Some(kept) = self.kept.recv() => Event::Kept(kept),
            Some(question) = self.questions.recv() => Event::Question(question),
            Some(report) = self.workers.recv() => Event::Worker(report),
            Some(report) = self.bulk.recv() => Event::Bulk(report),
            Some(event) = self.peers.recv() => Event::Peer(event),
            Some(event) = self.clients.recv() => Event::Client(event),
            () = due => Event::Deadline,
        }
    }

    /// Takes a bounded batch from each busy queue. Returns whether events remain.
    pub(crate) fn drain(&mut self, mut take: impl FnMut(Event)) -> bool {
        for _ in 0..limits::EVENTS_PER_TURN {
            let Ok(report) = self.workers.try_recv() else { break };
            take(Event::Worker(report));
        }
        for _ in 0..limits::PEER_EVENTS_PER_TURN {
            let Ok(event) = self.peers.try_recv() else { break };
            take(Event::Peer(event));
        }
        for _ in 0..limits::EVENTS_PER_TURN {
            let Ok(event) = self.clients.try_recv() else { break };
            take(Event::Client(event));
        }
        !(self.workers.is_empty() && self.peers.is_empty() && self.clients.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use kvorum_ring::NodeId;
    use tokio::sync::{mpsc, watch};

    use super::{Event, Inbox};
    use crate::runtime::limits::{EVENTS_PER_TURN, PEER_EVENTS_PER_TURN};
    use crate::runtime::listener::{ClientEvent, ClientNumber};
    use crate::runtime::peers::{Channel, PeerEvent};

    fn message() -> PeerEvent {
        let (peer, frame) = (NodeId(1), Default::default());
        PeerEvent::Frame { peer, channel: Channel::Requests, frame, arrived_ns: 0 }
    }

    #[tokio::test]
    async fn a_turn_takes_four_messages_of_peers_for_each_request_of_a_client_and_tells_what_it_left()
     {
        let (flood, peers) = mpsc::channel(4 * PEER_EVENTS_PER_TURN);
        let (burst, clients) = mpsc::channel(4 * EVENTS_PER_TURN);
        let (_workers, workers) = mpsc::channel(1);
        let (_bulk, bulk) = mpsc::channel(1);
        let (_questions, questions) = mpsc::channel(1);
        let (_file, saved) = mpsc::channel(1);
        let (_signal, stop) = watch::channel(false);
        let (_epoch, kept) = mpsc::channel(1);
        let mut inbox = Inbox { peers, clients, workers, bulk, questions, saved, kept, stop };
        while flood.try_send(message()).is_ok() {}
        while burst.try_send(ClientEvent::Gone { client: ClientNumber(1) }).is_ok() {}
        for turn in 1..=4 {
            let (mut from_peers, mut from_clients) = (0, 0);
            let more = inbox.drain(|event| match event {
                Event::Peer(_) => from_peers += 1,
                Event::Client(_) => from_clients += 1,
                _ => unreachable!("nobody sent any other"),
            });
            assert_eq!((from_peers, from_clients), (4 * from_clients, EVENTS_PER_TURN));
            assert_eq!(more, turn < 4);
        }
    }

    #[tokio::test]
    async fn a_flood_of_messages_hides_neither_a_stop_nor_a_saved_file() {
        let (flood, peers) = mpsc::channel(8);
        let (_clients, clients) = mpsc::channel(1);
        let (_workers, workers) = mpsc::channel(1);
        let (_bulk, bulk) = mpsc::channel(1);
        let (_questions, questions) = mpsc::channel(1);
        let (file, saved) = mpsc::channel(1);
        let (signal, stop) = watch::channel(false);
        let (_epoch, kept) = mpsc::channel(1);
        let mut inbox = Inbox { peers, clients, workers, bulk, questions, saved, kept, stop };
        for _ in 0..8 {
            assert!(flood.try_send(message()).is_ok());
        }
        assert!(file.try_send(Ok(())).is_ok() && signal.send(true).is_ok());
        let first = [inbox.next(pending()).await, inbox.next(pending()).await];
        assert!(matches!(first, [Event::Stop, Event::Saved(Ok(()))]));
        assert!(matches!(inbox.next(pending()).await, Event::Peer(_)));
    }
}
