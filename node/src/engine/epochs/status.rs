//! Cluster status for operators: the members, and the progress of a layout change.

use kvorum_protocol::message::{
    ClusterAsk, ClusterDone, ClusterMember, Features, MemberState, Request, Response,
};
use kvorum_ring::NodeId;

use crate::engine::cluster::view::MemberView;
use crate::engine::epochs::survey::Survey;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::epoch::encode_layout;
use crate::limits;
use crate::peer_message::PeerMessage;

/// Polls every member's migration progress, and responds with the replies that arrive in time.
#[derive(Clone)]
pub(crate) struct Status {
    ask: ClusterAsk,
    deadline_ns: u64,
    survey: Survey,
}

impl Status {
    pub(crate) fn new(ask: ClusterAsk, deadline_ns: u64) -> Status {
        Status { ask, deadline_ns, survey: Survey::default() }
    }

    fn advance(&self, turn: &mut Turn<'_>) -> Progress {
        if !self.survey.is_over() {
            return Progress::Waiting;
        }
        let (view, epoch) = (turn.view, &turn.view.epoch);
        let all = view.members.iter().chain(&view.gone);
        let mut members: Vec<ClusterMember> = all.map(|one| self.member(turn, one)).collect();
        members.sort_by_key(|member| member.id);
        turn.answer(Response::Cluster(ClusterDone {
            epoch: epoch.number,
            lineage: epoch.lineage(),
            next_version: epoch.last_version + 1,
            phase: epoch.told_phase(),
            layout: encode_layout(&epoch.layout),
            other: epoch.other().map(|layout| encode_layout(layout)),
            is_stuck: epoch.is_stuck(),
            members,
        }));
        Progress::Done
    }

    fn member(&self, turn: &Turn<'_>, member: &MemberView) -> ClusterMember {
        let (epoch, id) = (&turn.view.epoch, member.id);
        let placed = epoch.layout.member(id);
        let state = match (epoch.gone.contains(&id), epoch.leaving.contains(&id)) {
            (true, _) => MemberState::Gone,
            (_, true) => MemberState::Leaving,
            _ => MemberState::Member,
        };
        let is_voter = placed.is_some() && state != MemberState::Gone;
        let has_other_store =
            self.survey.store(id).is_some_and(|store| epoch.stores.get(&id) != Some(&store));
        ClusterMember {
            id,
            name: member.name.clone(),
            zone: placed.map_or(&member.zone, |placed| &placed.zone).to_string(),
            weight: placed.map_or(member.weight, |placed| placed.weight).get(),
            client_address: member.client_addr.clone(),
            state,
            up: turn.reaches(id),
            can_change: member.features.contains(Features::EPOCHS),
            duty: self.survey.duty(id),
            is_unlisted: is_voter && has_other_store,
        }
    }
}

impl Machine for Status {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let half_ns = turn.now.mono_ns.midpoint(self.deadline_ns);
        let until_ns = turn.now.after_ms(limits::SURVEY_MS).min(half_ns);
        let members = turn.view.members.iter().map(|member| member.id);
        self.survey = Survey::start(turn, members, until_ns);
        self.advance(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        self.survey.receive(from, message);
        self.advance(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.survey.lose(node);
        self.advance(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.restart(Request::Cluster(self.ask.clone()), self.deadline_ns)
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.survey.ask(turn);
        self.advance(turn)
    }
}
