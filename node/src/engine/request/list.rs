//! The coordinator of a listing: returns a page of a bucket's keys in order.
//!
//! Keys are hashed to partitions, so every page needs every partition. By default one owner of each is scanned: this node if possible, and
//! otherwise the reachable owners in rotation. The owners leave out tombstones, and their pages are merged by key. An owner that is being rebuilt refuses to
//! scan. An owner that is silent for half of the time is replaced if possible.
//!
//! Such a listing is eventually consistent: a stale owner may omit a new key or include a deleted one.
//!
//! A quorum listing scans several owners of each partition. A key on which they all agree is listed directly. Any other key that is live on
//! one of them is *disputed*, and a strict get decides. In a `consensus` bucket every key is disputed, because a scan cannot tell whether a
//! value was chosen.
//!
//! With a delimiter, owners return one representative key per prefix: see [`kvorum_protocol::rollup`].

mod merge;
mod page;

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::message::{
    Get, GetVersions, List as ListRequest, ListVersions, MergeRule, Request, RequestError,
    RequestOptions, Response,
};
use kvorum_protocol::{BucketName, Key, OperationId, Rollup};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
use kvorum_store::{StoreEvent, StoreRequest, Wanted};

use self::merge::Pages;
use self::page::{LiveKey, NoCursor, Page};
use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::epochs::survey::Survey;
use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn, remaining_ms, small};
use crate::engine::replica::{scan_outcome, store_range};
use crate::limits;
use crate::peer_message::{PeerMessage, PeerPage, PeerScan, ScanOutcome};

/// A validated listing request.
#[derive(Clone, Debug)]
pub(crate) struct Listing {
    pub(crate) class: ClassId,
    pub(crate) rule: MergeRule,
    pub(crate) bucket: BucketName,
    pub(crate) prefix: Bytes,
    pub(crate) delimiter: Bytes,
    pub(crate) after: Option<Key>,
    /// The maximum number of keys on the page, at least 1.
    pub(crate) limit: usize,
    /// Whether the client accepts a page that lacks some partitions.
    pub(crate) partial: bool,
    pub(crate) wanted: Wanted,
    /// Whether the listing must reflect every acknowledged write.
    pub(crate) is_quorum: bool,
    /// The number of owners to scan per partition.
    pub(crate) r: usize,
    /// Whether to scan the other reachable owners too, so that a value on any of them is found.
    pub(crate) scans_all_owners: bool,
    pub(crate) detail: Detail,
}

/// What a listing reports about each key. The index has only sizes and digests, so anything more takes a get for each key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Detail {
    Sizes,
    /// The client reads the disputed keys itself.
    Digests,
    Metadata,
    History,
}

impl Listing {
    fn rollup(&self) -> Rollup {
        Rollup::new(&self.prefix, &self.delimiter, self.after.as_ref())
    }

    /// Whether the listing omits a key whose newest version is a delete marker.
    fn hides_marked_keys(&self) -> bool {
        let shows_current = matches!(self.detail, Detail::Sizes | Detail::Metadata);
        self.rule == MergeRule::Consensus && shows_current
    }

    /// The number of a partition's owners that must answer.
    fn needed(&self, turn: &Turn<'_>, partition: PartitionId) -> usize {
        if !self.scans_all_owners {
            return self.r;
        }
        let owners = turn.view.replica_sets(self.class, partition).serving;
        owners.iter().filter(|node| turn.reaches(**node)).count().max(self.r)
    }

    /// Whether a key's get may have missed a value that fewer than R owners have. A forwarded get can reach other owners than this node.
    /// If the value was only stale, the get's read repair lets the next listing succeed.
    fn may_have_missed(&self, key: &LiveKey) -> bool {
        self.scans_all_owners && key.entry.siblings == 0 && key.agreeing < self.r
    }

    fn partition_of(&self, turn: &Turn<'_>, key: &Key) -> PartitionId {
        let hash = KeyHash::of(self.bucket.as_bytes(), key.as_bytes());
        turn.view.layout().partitions().partition_of(hash)
    }
}

/// The partitions that one node scans. A scan is identified by its index in `List::scans`.
#[derive(Clone)]
struct Scan {
    node: NodeId,
    /// Ascending.
    partitions: Vec<PartitionId>,
}

/// A listing in progress.
#[derive(Clone)]
pub(crate) struct List {
    listing: Listing,
    /// The client's options, kept for a restart after an epoch change.
    options: RequestOptions,
    deadline_ns: u64,
    /// For a quorum listing during a copy: checks that the new owners are still in this epoch before the scans start.
    survey: Option<Survey>,
    scans: Vec<Scan>,
    pages: Pages,
    /// Nodes that failed a scan; they are not asked again.
    failed: Vec<NodeId>,
    /// Partitions with too few available owners.
    uncovered: BTreeSet<PartitionId>,
    asked: usize,
    /// The page, and the number of pending gets for its disputed keys.
    disputed: Option<(Page, usize)>,
    /// The number of the page's keys that have been considered for a get.
    checked: usize,
    /// The [`LiveKey::inline_bytes`] of the pending gets.
    get_bytes: u64,
}

impl List {
    pub(crate) fn new(mut listing: Listing, options: RequestOptions, deadline_ns: u64) -> List {
        let rollup = listing.rollup();
        if let Some(shown) = listing.after.as_mut().filter(|after| rollup.is_prefix(after)) {
            *shown = Rollup::end_of(shown);
        }
        let pages = Pages::new(listing.limit, listing.wanted, rollup);
        let (scans, failed, uncovered) = (Vec::new(), Vec::new(), BTreeSet::new());
        let (survey, disputed) = (None, None);
        List {
            listing,
            options,
            deadline_ns,
            survey,
            scans,
            pages,
            failed,
            uncovered,
            asked: 0,
            disputed,
            checked: 0,
            get_bytes: 0,
        }
    }

    /// Only old owners are scanned. They have every acknowledged write, unless some nodes have already switched to the new layout. A read
    /// quorum of new owners that is still in this epoch rules out such writes, because one of them would have taken part.
    fn await_survey(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(survey) = &self.survey {
            let lacks = |partition: &PartitionId| {
                let replicas = turn.view.replica_sets(self.listing.class, *partition);
                let mut quorum = Quorum::of_replica_sets(self.listing.r, &replicas, |_| true);
                let heard = replicas.next.iter().filter(|node| survey.duty(**node).is_some());
                let old = replicas.serving.iter().filter(|node| !replicas.next.contains(node));
                heard.chain(old).for_each(|node| quorum.count(*node));
                !quorum.is_reached()
            };
            let mut lacking = turn.view.layout().partitions().partitions().filter(lacks);
            match survey.is_over() {
                true => self.uncovered.extend(lacking),
                false if lacking.next().is_some() => return Progress::Waiting,
                false => {}
            }
        }
        self.survey = None;
        turn.wake_at(turn.now.mono_ns.midpoint(self.deadline_ns));
        self.scan_all(turn)
    }

    /// Starts the scans of all partitions.
    fn scan_all(&mut self, turn: &mut Turn<'_>) -> Progress {
        let may_exist = match self.listing.wanted {
            Wanted::Keys => true,
            Wanted::Siblings => self.listing.rule == MergeRule::Siblings,
            Wanted::Uploads => self.listing.rule.is_plain(),
        };
        if may_exist {
            let all = turn.view.layout().partitions().partitions();
            let each = all.flat_map(|partition| {
                std::iter::repeat_n(partition, self.listing.needed(turn, partition))
            });
            let partitions = each.collect();
            self.cover(turn, partitions, self.listing.after.clone());
        }
        self.advance(turn)
    }

    /// Assigns partitions to nodes, and asks each node for the keys that follow `after`.
    fn cover(&mut self, turn: &mut Turn<'_>, partitions: Vec<PartitionId>, after: Option<Key>) {
        let first = self.scans.len();
        for partition in partitions {
            match self.choose(turn, partition) {
                None => drop(self.uncovered.insert(partition)),
                Some(node) => match self.scans[first..].iter_mut().find(|scan| scan.node == node) {
                    Some(scan) => scan.partitions.push(partition),
                    None => self.scans.push(Scan { node, partitions: vec![partition] }),
                },
            }
        }
        for scan in first..self.scans.len() {
            self.pages.add(after.clone());
            self.ask(turn, scan);
        }
    }

    fn choose(&self, turn: &Turn<'_>, partition: PartitionId) -> Option<NodeId> {
        let owners = self.owners(turn, partition);
        if owners.contains(&turn.me) {
            return Some(turn.me);
        }
        let turns = owners.len().max(1);
        owners.get(partition.0 as usize % turns).copied()
    }

    /// The owners of a partition that are reachable, have not failed, and have not been assigned that partition yet.
    fn owners(&self, turn: &Turn<'_>, partition: PartitionId) -> Owners {
        let mut owners = turn.view.replica_sets(self.listing.class, partition).serving;
        let is_asked = |node: NodeId| {
            self.scans
                .iter()
                .any(|scan| scan.node == node && scan.partitions.binary_search(&partition).is_ok())
        };
        owners
            .retain(|node| turn.reaches(*node) && !self.failed.contains(node) && !is_asked(*node));
        owners
    }

    fn ask(&mut self, turn: &mut Turn<'_>, scan: usize) {
        self.asked += 1;
        let Scan { node, partitions } = &self.scans[scan];
        let Listing { limit, detail, .. } = self.listing;
        // Pages of digests are large, so a node returns only its share of the keys.
        let share = limit * partitions.len() / turn.view.layout().partitions().partitions().count();
        let limit = if detail == Detail::Digests { share.max(1) } else { limit };
        let range = PeerScan {
            class: self.listing.class,
            partitions: partitions.clone(),
            bucket: self.listing.bucket.clone(),
            prefix: self.listing.prefix.clone(),
            after: self.pages.position(scan).cloned(),
            limit: turn.shrink.size(limit) as u32,
            siblings_only: self.listing.wanted == Wanted::Siblings,
            // Under other merge rules, concurrent versions form one value.
            unexpired_only: self.listing.rule == MergeRule::Siblings,
            uploads_only: self.listing.wanted == Wanted::Uploads,
            delimiter: self.listing.delimiter.clone(),
            digests: self.listing.r > 1 || self.listing.detail == Detail::Digests,
            live_only: self.listing.wanted == Wanted::Keys,
            current_only: self.listing.hides_marked_keys(),
        };
        if *node == turn.me {
            turn.store(StoreRequest::Scan { token: turn.token, range: store_range(range) });
        } else {
            let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
            let scan = scan as u32;
            turn.send(*node, PeerMessage::Scan { scan, range: Box::new(range), deadline_ms });
        }
    }

    /// Handles a scan's page or failure.
    fn receive(&mut self, turn: &mut Turn<'_>, scan: usize, outcome: ScanOutcome) -> Progress {
        if !self.pages.awaits(scan) {
            return Progress::Waiting;
        }
        match outcome {
            ScanOutcome::Page(page) if self.is_sound(scan, &page) => self.pages.take(scan, page),
            _ => self.lose(turn, self.scans[scan].node),
        }
        self.advance(turn)
    }

    /// Validates a page: within the limit, sorted, past the previous page, and matching the prefix. An unsorted page would hide other
    /// nodes' keys.
    fn is_sound(&self, scan: usize, page: &PeerPage) -> bool {
        let keys = || page.entries.iter().map(|entry| &entry.key);
        let starts_behind =
            keys().next().is_none_or(|first| Some(first) > self.pages.position(scan));
        let end = page.through.as_ref();
        let continues = end.is_none_or(|end| {
            Some(end) > self.pages.position(scan) && keys().last().is_none_or(|last| last <= end)
        });
        page.entries.len() <= self.listing.limit
            && starts_behind
            && continues
            && keys().is_sorted_by(|left, right| left < right)
            && keys().all(|key| key.as_bytes().starts_with(&self.listing.prefix))
    }

    /// Halfway to the deadline, replaces silent nodes whose partitions have other owners available.
    fn replace_silent(&mut self, turn: &mut Turn<'_>) -> Progress {
        for scan in 0..self.scans.len() {
            let node = self.scans[scan].node;
            if self.pages.awaits(scan) && self.can_do_without(turn, node) {
                self.lose(turn, node);
            }
        }
        self.advance(turn)
    }

    fn can_do_without(&self, turn: &Turn<'_>, node: NodeId) -> bool {
        let scans = self.scans.iter().enumerate();
        let open = scans.filter(|(scan, of)| of.node == node && self.pages.is_open(*scan));
        let mut partitions = open.flat_map(|(_, scan)| &scan.partitions);
        partitions.all(|partition| !self.owners(turn, *partition).is_empty())
    }

    /// Reassigns the unfinished scans of a failed node to other owners.
    fn lose(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        self.failed.push(node);
        for scan in 0..self.scans.len() {
            if self.scans[scan].node == node && self.pages.is_open(scan) {
                let (partitions, after) =
                    (self.scans[scan].partitions.clone(), self.pages.close(scan));
                self.cover(turn, partitions, after);
            }
        }
    }

    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.disputed.is_some() {
            return Progress::Waiting;
        }
        if !self.uncovered.is_empty() && !self.listing.partial {
            return self.fail(turn);
        }
        // Half a page of digests is cheaper than another round of scans.
        let enough = if self.listing.detail == Detail::Digests {
            self.listing.limit.div_ceil(2)
        } else {
            self.listing.limit
        };
        if let Some(page) = self.pages.finished(enough) {
            return self.confirm(turn, page);
        }
        let scans = self.pages.held_up_by();
        if !scans.is_empty() && self.asked >= turn.shrink.size(limits::MAX_LIST_SCANS) {
            let page = self.pages.cut_short();
            return self.confirm(turn, page);
        }
        for scan in scans {
            self.pages.proceed(scan);
            self.ask(turn, scan);
        }
        Progress::Waiting
    }

    /// Ends the scans, and resolves the page's disputed keys with strict gets.
    fn confirm(&mut self, turn: &mut Turn<'_>, page: Page) -> Progress {
        for scan in 0..self.scans.len() {
            self.pages.close(scan);
            self.scans[scan].partitions.clear();
        }
        self.checked = if self.listing.detail == Detail::Digests { page.entries.len() } else { 0 };
        self.await_gets(turn, page, 0)
    }

    /// Starts more gets beside the pending ones. After the last one, replies.
    fn await_gets(&mut self, turn: &mut Turn<'_>, mut page: Page, mut gets: usize) -> Progress {
        if page.detail_bytes > limits::LIST_DETAIL_BYTES {
            page.truncate(self.checked);
        }
        let disputes_all = self.listing.detail != Detail::Sizes
            || self.listing.is_quorum && self.listing.rule == MergeRule::Consensus;
        while gets < turn.shrink.size(limits::LIST_GETS)
            && self.get_bytes < limits::LIST_GET_BYTES
            && let Some(found) = page.entries.get(self.checked)
        {
            let index = self.checked;
            self.checked += 1;
            if found.agreeing >= self.listing.r && !disputes_all {
                continue;
            }
            let partition = self.listing.partition_of(turn, &found.entry.key);
            if turn.now.mono_ns >= self.deadline_ns {
                self.uncovered.insert(partition);
            }
            if !self.uncovered.contains(&partition) {
                let (bucket, key) = (self.listing.bucket.clone(), found.entry.key.clone());
                let options = RequestOptions {
                    r: Some(small(self.listing.needed(turn, partition))),
                    strict: true,
                    ..RequestOptions::new(OperationId(turn.token.0.into()))
                };
                let request = match self.listing.detail {
                    Detail::History => {
                        Request::GetVersions(GetVersions { bucket, key, revision: None, options })
                    }
                    _ => Request::Get(Get { bucket, key, options, about_only: true }),
                };
                turn.begin(SubRequest { index, request, deadline_ns: self.deadline_ns });
                gets += 1;
                self.get_bytes += found.inline_bytes();
            }
        }
        if gets > 0 {
            self.disputed = Some((page, gets));
            return Progress::Waiting;
        }
        match self.uncovered.is_empty() || self.listing.partial {
            true => self.answer(turn, page),
            false => self.fail(turn),
        }
    }

    fn answer(&mut self, turn: &mut Turn<'_>, mut page: Page) -> Progress {
        let (rule, uncovered) = (self.listing.rule, self.uncovered.iter().copied().collect());
        let response = match self.listing.wanted {
            _ if self.listing.detail == Detail::Digests => {
                if !self.uncovered.is_empty() {
                    page.entries.retain(|found| {
                        !self.uncovered.contains(&self.listing.partition_of(turn, &found.entry.key))
                    });
                }
                Ok(Response::Digests(page.digests(self.listing.r, uncovered)))
            }
            _ if self.listing.detail != Detail::Sizes => {
                page.versions(rule).map(Response::VersionPage)
            }
            Wanted::Keys => page.keys(rule, uncovered).map(Response::List),
            Wanted::Siblings => page.keys(rule, uncovered).map(Response::Conflicts),
            Wanted::Uploads => Ok(Response::Uploads(page.uploads(uncovered))),
        };
        match response {
            Ok(response) => turn.answer(response),
            Err(_) if turn.now.mono_ns >= self.deadline_ns => {
                turn.answer(Response::Error { error: RequestError::DeadlineExceeded });
            }
            Err(NoCursor(key)) => {
                self.listing.after = Some(key);
                self.pages.reset(self.listing.rollup());
                return self.scan_all(turn);
            }
        }
        Progress::Done
    }

    fn fail(&mut self, turn: &mut Turn<'_>) -> Progress {
        let partitions =
            u32::try_from(self.uncovered.len()).expect("a layout has at most 65,536 partitions");
        turn.answer(Response::Error { error: RequestError::Uncovered { partitions } });
        Progress::Done
    }
}

impl Machine for List {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.listing.is_quorum && turn.view.epoch.target().is_some() {
            let until_ns = turn.now.mono_ns.midpoint(self.deadline_ns);
            self.survey = Some(Survey::start(turn, turn.view.epoch.people(), until_ns));
        }
        self.await_survey(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Listing { bucket, prefix, delimiter, after, limit, partial, wanted, is_quorum, .. } =
            self.listing.clone();
        let (limit, options, quorum) = (limit as u32, self.options.clone(), is_quorum);
        let list =
            ListRequest { bucket, prefix, after, limit, partial, options, delimiter, quorum };
        let request = match wanted {
            _ if self.listing.detail == Detail::Digests => Request::ListDigests(list),
            _ if self.listing.detail != Detail::Sizes => Request::ListVersions(ListVersions {
                list,
                history: self.listing.detail == Detail::History,
            }),
            Wanted::Keys => Request::List(list),
            Wanted::Siblings => Request::Conflicts(list),
            Wanted::Uploads => Request::Uploads(list),
        };
        turn.restart(request, self.deadline_ns)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        // One local scan covers all of this node's partitions, so only the latest one can be open.
        let Some(scan) = self.scans.iter().rposition(|scan| scan.node == turn.me) else {
            return Progress::Waiting;
        };
        match event {
            StoreEvent::Scanned { result, rebuilding, .. } => {
                let is_unfit = rebuilding || turn.may_have_forgotten_deletion(&self.listing.bucket);
                self.receive(turn, scan, scan_outcome(result, is_unfit))
            }
            StoreEvent::Refused { .. } | StoreEvent::Poisoned { .. } => {
                self.receive(turn, scan, ScanOutcome::Damaged)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if let Some(survey) = &mut self.survey {
            survey.receive(from, message);
            return self.await_survey(turn);
        }
        match message {
            PeerMessage::Scanned { scan, outcome, .. } => {
                let scan = scan as usize;
                match self.scans.get(scan).is_some_and(|asked| asked.node == from) {
                    true => self.receive(turn, scan, outcome),
                    false => Progress::Waiting,
                }
            }
            _ => Progress::Waiting,
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let Some((mut page, gets)) = self.disputed.take() else { return Progress::Waiting };
        let found = &mut page.entries[index];
        self.get_bytes -= found.inline_bytes();
        if found.correct(response).is_err() || self.listing.may_have_missed(found) {
            self.uncovered.insert(self.listing.partition_of(turn, &found.entry.key));
        }
        match self.listing.detail {
            Detail::Sizes => found.versions = Vec::new(),
            _ => page.detail_bytes += found.detail_bytes(),
        }
        self.await_gets(turn, page, gets - 1)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if let Some(survey) = &mut self.survey {
            survey.lose(node);
            return self.await_survey(turn);
        }
        self.lose(turn, node);
        self.advance(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(survey) = &mut self.survey {
            survey.ask(turn);
            return self.await_survey(turn);
        }
        if turn.now.mono_ns < self.deadline_ns {
            turn.wake_at(self.deadline_ns);
            return self.replace_silent(turn);
        }
        // The gets have the same deadline, and each answers by then.
        if self.disputed.is_some() {
            return Progress::Waiting;
        }
        for scan in 0..self.scans.len() {
            if self.pages.awaits(scan) {
                self.uncovered.extend(&self.scans[scan].partitions);
                self.pages.close(scan);
            }
        }
        if self.listing.partial {
            let page = self.pages.cut_short();
            return self.confirm(turn, page);
        }
        self.fail(turn)
    }
}
