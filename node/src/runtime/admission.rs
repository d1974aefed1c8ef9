//! Admission: how many of the clients' requests are at work at once, and whose.
//!
//! # How many
//! A request that waits long serves nobody: its client has given up by then. So a node admits what it can answer within
//! [`limits::ADMITTED_WITHIN`], and answers "overloaded" to the rest at once, for the price of reading the frame. It measures how many
//! that are: by Little's law the requests at work are the rate of replies times the time that each takes.
//!
//! - While most replies take longer than they may, the bound becomes the measured rate times that time.
//! - While requests are refused and most replies come in time, the bound grows by an eighth.
//! - When most replies come after their deadlines, clients are less patient than that, and replies may take three quarters of their
//!   patience only.
//!
//! (Admission by measured delay: DAGOR, Zhou et al., SoCC 2018; Breakwater, Cho et al., OSDI 2020.)
//!
//! Replies may be slow without overload, because an owner is far away or a disk is slow. Admitting less makes none of them quicker then, and
//! the rate of replies falls with the bound. When that is seen, the bound goes back to where it was and stays there for
//! [`limits::ADMISSION_PATIENCE`]. A node where nothing is at work is not overloaded.
//!
//! A request counts from when its bytes have been read until it is answered. It does not count while only the last owner is awaited: one slow
//! node must not close the doors of the others. A refused client is told to come again after about as long as replies take now.
//!
//! # Whose
//! A tenant is the bearers of one token, or the operator at one source. It is counted over all of its connections, and what it leaves behind
//! counts until it is answered, so that neither more connections nor new ones bring anything.
//!
//! While another tenant asks, too, nobody gets more than half of the bound. A token's own limits come first, and what they refuse says
//! nothing about the node. Its rate is a token bucket of one second's requests, items of batches counted singly. A batch begins as soon as one
//! request may, or one larger than the bucket never could; nothing else begins until the rest is earned.
//!
//! # Reading first
//! Requests that wait in a socket are counted by nobody. A node that works off what it has read before it reads on can have a second's
//! requests there for ever, answer each too late, and see no crowd. So while many requests come, the driver lets the conversations read until
//! fewer come, or until they have refused [`limits::REFUSALS_PER_TURN`].
//!
//! # Not here
//! Requests about the cluster are few, and are wanted most under overload. The engine bounds what peers ask, and the clients' accounts
//! bound bytes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use kvorum_protocol::{Request, TokenId};
use kvorum_store::clock::NS_PER_MS;

use crate::limits::{MAX_REQUESTS, RETRY_AFTER_MS};
use crate::runtime::access::Caller;
use crate::runtime::limits;
use crate::runtime::net::quota::Source;

/// Nanoseconds of a window, after which is decided anew.
const WINDOW_NS: u64 = limits::ADMITTED_WITHIN.as_nanos() as u64;

/// The least that an answer may take, however impatient the clients are.
const WITHIN_NS_MIN: u64 = 10_000_000;

/// What a gate counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct AdmissionStats {
    /// Gauge: requests that may be at work.
    pub(crate) limit: usize,
    /// Gauge: requests at work.
    pub(crate) inside: usize,
    /// Requests answered Overloaded at the gate.
    pub(crate) refused: u64,
    /// Those among them for which there was room, but not for their tenant.
    pub(crate) over_share: u64,
    /// Requests answered Overloaded because their token had as many at work as it may.
    pub(crate) over_in_flight: u64,
    /// Requests answered Overloaded because their token had begun as many as it may.
    pub(crate) over_rate: u64,
    /// Requests answered Overloaded because their connection had as many at work as it may.
    pub(crate) over_connection: u64,
    /// Requests and messages whose deadline had passed before anybody looked at them.
    pub(crate) expired: u64,
}

/// How a request that was let in ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pace {
    /// It was answered, so many nanoseconds after its bytes had come.
    Took(u64),
    /// Its deadline passed after so many.
    Late(u64),
}

/// What was seen since the last decision.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    /// When the first answer came: before that nothing tells the rate.
    began_ns: u64,
    answered: u64,
    /// Those that had come since the bound was lowered, the slow and late ones of them, and what they took in all.
    samples: u64,
    slow: u64,
    late: u64,
    late_ns: u64,
    took_ns: u64,
    refused: bool,
    /// The most that were inside at a time.
    most: usize,
}

impl Window {
    fn mean_ns(&self) -> u64 {
        self.took_ns / self.samples.max(1)
    }

    /// Answers in a time, at the rate of a window that lasted so long.
    fn per(&self, time_ns: u64, lasted_ns: u64) -> usize {
        let answers = u128::from(self.answered) * u128::from(time_ns) / u128::from(lasted_ns);
        usize::try_from(answers).unwrap_or(usize::MAX)
    }
}

/// How it was before the bound was lowered, until it is seen whether that was in vain.
#[derive(Clone, Copy, Debug)]
struct Lowered {
    /// When it was lowered last.
    at_ns: u64,
    from: usize,
    /// Answers in the time of a window.
    rate: usize,
    mean_ns: u64,
}

/// The bound and what is counted against it. Pure: the time is an argument.
#[derive(Debug)]
struct Limiter {
    /// The highest bound.
    ceiling: usize,
    /// What an answer may take.
    within_ns: u64,
    stats: AdmissionStats,
    recent_tenants: RecentTenants,
    window: Window,
    /// What answers took lately, on average; 0 when nothing tells.
    usual_ns: u64,
    lowered: Option<Lowered>,
    /// Until when slow answers lower nothing, because it did not help.
    patient_until_ns: u64,
}

impl Limiter {
    fn new(ceiling: usize) -> Limiter {
        let stats = AdmissionStats { limit: ceiling, ..AdmissionStats::default() };
        let (recent_tenants, window) = Default::default();
        let (within_ns, usual_ns, patient_until_ns) = (WINDOW_NS, 0, 0);
        Limiter {
            ceiling,
            within_ns,
            stats,
            recent_tenants,
            window,
            usual_ns,
            lowered: None,
            patient_until_ns,
        }
    }

    /// Whether there is room for one more of a tenant that has so many inside.
    fn enter(&mut self, tenant: TenantId, its_inside: usize, now_ns: u64) -> bool {
        let is_shared = self.recent_tenants.came(tenant, now_ns);
        if self.stats.inside == 0 {
            self.stats.limit = self.ceiling;
            self.within_ns = WINDOW_NS;
            self.usual_ns = 0;
            self.lowered = None;
            self.begin_window();
        }
        let has_room = self.stats.inside < self.stats.limit;
        let has_share = !is_shared || its_inside < self.stats.limit.div_ceil(2);
        if has_room && has_share {
            self.stats.inside += 1;
            self.window.most = self.window.most.max(self.stats.inside);
        } else {
            self.stats.refused += 1;
            self.stats.over_share += u64::from(has_room);
            self.window.refused = true;
        }
        has_room && has_share
    }

    fn ended(&mut self, now_ns: u64, pace: Pace) {
        let (Pace::Took(took_ns) | Pace::Late(took_ns)) = pace;
        if self.window.answered == 0 {
            self.window.began_ns = now_ns;
        }
        self.window.answered += 1;
        let came_ns = now_ns.saturating_sub(took_ns);
        if self.lowered.is_none_or(|lowered| came_ns >= lowered.at_ns) {
            let is_late = matches!(pace, Pace::Late(_));
            self.window.samples += 1;
            self.window.slow += u64::from(is_late || took_ns > self.within_ns);
            self.window.late += u64::from(is_late);
            self.window.late_ns += if is_late { took_ns } else { 0 };
            self.window.took_ns += took_ns;
        }
        self.decide(now_ns);
    }

    /// Decides about the bound, once a window is over in which enough was answered to tell.
    fn decide(&mut self, now_ns: u64) {
        let window = self.window;
        let lasted_ns = now_ns.saturating_sub(window.began_ns);
        if lasted_ns < WINDOW_NS || window.samples < limits::ADMISSION_SAMPLES {
            return;
        }
        self.usual_ns = window.mean_ns();
        if window.slow * 2 <= window.samples {
            self.lowered = None;
            // Clients may have become more patient. Slowly: to find out that they have not costs answers.
            self.within_ns = (self.within_ns + self.within_ns / 256).min(WINDOW_NS);
            if window.refused {
                self.set_limit(self.stats.limit + self.stats.limit / 8);
            }
        } else if window.late * 2 > window.samples {
            let patience_ns = window.late_ns / window.late * 3 / 4;
            self.within_ns = self.within_ns.min(patience_ns).max(WITHIN_NS_MIN);
            self.lower(now_ns, lasted_ns);
        } else if self.lowering_did_not_help(window.per(WINDOW_NS, lasted_ns)) {
            self.set_limit(self.lowered.map_or(self.ceiling, |lowered| lowered.from));
            self.lowered = None;
            self.patient_until_ns = now_ns + limits::ADMISSION_PATIENCE.as_nanos() as u64;
        } else if now_ns >= self.patient_until_ns {
            self.lower(now_ns, lasted_ns);
        }
        self.begin_window();
    }

    /// A few that are slow are no crowd: the disk or a peer is slow, and group commit needs company.
    fn lower(&mut self, now_ns: u64, lasted_ns: u64) {
        let limit = self.window.per(self.within_ns, lasted_ns);
        if self.window.most > limits::ADMITTED_MIN && limit < self.stats.limit {
            let here = Lowered {
                at_ns: now_ns,
                from: self.stats.limit,
                rate: self.window.per(WINDOW_NS, lasted_ns),
                mean_ns: self.window.mean_ns(),
            };
            self.lowered = Some(Lowered { at_ns: now_ns, ..self.lowered.unwrap_or(here) });
            self.set_limit(limit);
        }
    }

    /// Whether there is room for a quarter less than was at work before, or even less, and the rate of answers fell by half of
    /// that part or more.
    fn lowering_did_not_help(&self, rate: usize) -> bool {
        self.lowered.is_some_and(|before| {
            let at_work = before.rate as u128 * u128::from(before.mean_ns) / u128::from(WINDOW_NS);
            let limit = self.stats.limit as u128;
            let fell = rate as u128 * 2 * at_work < before.rate as u128 * (at_work + limit);
            limit * 4 <= at_work * 3 && fell
        })
    }

    fn set_limit(&mut self, limit: usize) {
        self.stats.limit = limit.max(limits::ADMITTED_MIN).min(self.ceiling);
    }

    /// When to come again: in the time that an answer takes, those who are inside leave.
    fn retry_after_ms(&self) -> u32 {
        let usual_ms = u32::try_from(self.usual_ns / NS_PER_MS).unwrap_or(u32::MAX);
        usual_ms.clamp(RETRY_AFTER_MS, limits::RETRY_AFTER_MAX_MS)
    }

    fn begin_window(&mut self) {
        self.window = Window { most: self.stats.inside, ..Window::default() };
    }
}

/// See the module's page. One for each node, shared by its conversations and its driver.
#[derive(Debug)]
pub(crate) struct Admission {
    limiter: RefCell<Limiter>,
    tenants: RefCell<Tenants>,
    /// Refusals since the driver's last turn began.
    refusals: Cell<usize>,
    /// Requests let in or refused since somebody asked whether they are a crowd.
    came: Cell<usize>,
}

/// A request that was let in; it has left when this is dropped.
#[derive(Debug)]
pub(crate) struct Ticket {
    admission: Rc<Admission>,
    tenant: Rc<Tenant>,
    /// As how many requests it counts.
    weight: usize,
}

/// A request was not let in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Refused {
    /// When to come again, in milliseconds.
    pub(crate) retry_after_ms: u32,
}

impl Admission {
    /// Nobody is inside, and as many as the engine takes may be.
    pub(crate) fn new() -> Rc<Admission> {
        Admission::of(MAX_REQUESTS)
    }

    /// One that never lets in more than so many at a time.
    pub(crate) fn of(ceiling: usize) -> Rc<Admission> {
        let (tenants, refusals, came) = Default::default();
        Rc::new(Admission { limiter: RefCell::new(Limiter::new(ceiling)), tenants, refusals, came })
    }

    /// The tenant of one more connection.
    pub(crate) fn tenant(&self, id: TenantId, limits: TenantLimits, now_ns: u64) -> Rc<Tenant> {
        self.tenants.borrow_mut().join(id, limits, now_ns)
    }

    /// Lets a request in that counts as `weight` of its tenant's, if the tenant may begin one and there is room.
    ///
    /// # Errors
    /// When to come again.
    pub(crate) fn enter(
        self: &Rc<Admission>,
        tenant: &Rc<Tenant>,
        weight: usize,
        now_ns: u64,
    ) -> Result<Ticket, Refused> {
        self.came.set(self.came.get() + 1);
        let mut limiter = self.limiter.borrow_mut();
        if let Err(over) = tenant.check(now_ns) {
            let retry_after_ms = match over {
                OverLimit::InFlight => {
                    limiter.stats.over_in_flight += 1;
                    limiter.retry_after_ms()
                }
                OverLimit::Rate { retry_after_ms } => {
                    limiter.stats.over_rate += 1;
                    retry_after_ms
                }
            };
            return Err(Refused { retry_after_ms });
        }
        if !limiter.enter(tenant.id(), tenant.inside(), now_ns) {
            return Err(Refused { retry_after_ms: limiter.retry_after_ms() });
        }
        tenant.began(weight, now_ns);
        Ok(Ticket { admission: Rc::clone(self), tenant: Rc::clone(tenant), weight })
    }

    /// Lets a request in of the only tenant that there is.
    #[cfg(test)]
    pub(crate) fn enter_alone(self: &Rc<Admission>) -> Option<Ticket> {
        self.enter_alone_at(0)
    }

    /// The same at a time.
    #[cfg(test)]
    pub(crate) fn enter_alone_at(self: &Rc<Admission>, now_ns: u64) -> Option<Ticket> {
        self.enter(&Tenant::anybody(), 1, now_ns).ok()
    }

    /// A connection has as many requests at work as it may, and sends another one.
    pub(crate) fn over_connection(&self) -> Refused {
        self.came.set(self.came.get() + 1);
        let mut limiter = self.limiter.borrow_mut();
        limiter.stats.over_connection += 1;
        Refused { retry_after_ms: limiter.retry_after_ms() }
    }

    /// The driver begins a turn.
    pub(crate) fn turn_begins(&self) {
        self.refusals.set(0);
    }

    /// Whether so many requests have come since this was asked last that more may wait in the sockets; and not so many were refused
    /// that it is the driver's turn.
    pub(crate) fn is_crowded(&self) -> bool {
        self.came.take() >= limits::CROWD && self.refusals.get() < limits::REFUSALS_PER_TURN
    }

    /// Counts a refusal. Whether it is time to let the driver, and everybody else, have a turn before the next one.
    pub(crate) fn refused_enough(&self) -> bool {
        self.refusals.set(self.refusals.get() + 1);
        self.refusals.get() >= limits::REFUSALS_PER_TURN
    }

    /// Something came too late to be looked at.
    pub(crate) fn expired(&self) {
        self.limiter.borrow_mut().stats.expired += 1;
    }

    /// What it has counted.
    pub(crate) fn stats(&self) -> AdmissionStats {
        self.limiter.borrow().stats
    }
}

impl Ticket {
    /// The request has ended. Tells the gate how quickly the node works; not to be called of what takes long by its nature,
    /// unless it was late.
    pub(crate) fn ended(self, now_ns: u64, pace: Pace) {
        self.admission.limiter.borrow_mut().ended(now_ns, pace);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.tenant.ended(self.weight);
        self.admission.limiter.borrow_mut().stats.inside -= 1;
    }
}

/// Parts of a request in which allowances are counted: at a rate of 1 a second one part is earned in a nanosecond.
const PARTS: i128 = 1_000_000_000;

/// Which tenant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TenantId {
    /// The operator at a source. One with many machines is many tenants.
    Operator(Source),
    /// The bearers of a token, wherever they are.
    Token(TokenId),
}

impl TenantId {
    /// The tenant that a caller belongs to.
    pub(crate) fn of(caller: Caller, source: Source) -> TenantId {
        match caller {
            Caller::Operator => TenantId::Operator(source),
            Caller::Token(id) => TenantId::Token(id),
        }
    }
}

/// What a tenant may take of one node; all that there is where nothing is said.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct TenantLimits {
    /// Requests for data at work.
    pub(crate) in_flight: Option<u32>,
    /// Requests for data that begin in a second.
    pub(crate) rate: Option<u32>,
}

/// The limit that a request is over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OverLimit {
    /// So many are at work already.
    InFlight,
    /// So many have begun lately.
    Rate {
        /// When the next one may begin, in milliseconds from now.
        retry_after_ms: u32,
    },
}

/// A token bucket: what may begin now.
#[derive(Debug)]
struct TokenBucket {
    rate: u32,
    /// What is there, in parts of a request; negative when a batch has taken more.
    parts: i128,
    /// When that was so.
    at_ns: u64,
}

impl TokenBucket {
    /// Full: one second's requests.
    fn new(rate: u32, now_ns: u64) -> TokenBucket {
        TokenBucket { rate, parts: i128::from(rate) * PARTS, at_ns: now_ns }
    }

    /// What is there at a moment.
    fn parts_at(&self, now_ns: u64) -> i128 {
        let earned = i128::from(now_ns.saturating_sub(self.at_ns)) * i128::from(self.rate);
        (self.parts + earned).min(i128::from(self.rate) * PARTS)
    }

    /// How many nanoseconds it is until a request may begin.
    fn wait_ns(&self, now_ns: u64) -> u64 {
        let lacking = (PARTS - self.parts_at(now_ns)).max(0).unsigned_abs();
        u64::try_from(lacking.div_ceil(u128::from(self.rate.max(1)))).unwrap_or(u64::MAX)
    }

    fn take(&mut self, requests: usize, now_ns: u64) {
        self.parts = self.parts_at(now_ns) - requests as i128 * PARTS;
        self.at_ns = now_ns.max(self.at_ns);
    }
}

/// One tenant: what it may take and what it has taken.
#[derive(Debug)]
pub(crate) struct Tenant {
    id: TenantId,
    in_flight: Option<u32>,
    /// Its requests inside the gate, a batch being one.
    inside: Cell<usize>,
    /// Its requests at work, items of batches counted singly.
    at_work: Cell<usize>,
    allowance: RefCell<Option<TokenBucket>>,
}

impl Tenant {
    fn new(id: TenantId, limits: TenantLimits, now_ns: u64) -> Tenant {
        let allowance = limits.rate.map(|rate| TokenBucket::new(rate, now_ns));
        let (inside, at_work) = Default::default();
        Tenant { id, in_flight: limits.in_flight, inside, at_work, allowance: allowance.into() }
    }

    pub(crate) fn id(&self) -> TenantId {
        self.id
    }

    /// Its requests inside the gate.
    pub(crate) fn inside(&self) -> usize {
        self.inside.get()
    }

    /// Whether it may begin a request.
    ///
    /// # Errors
    /// The limit that holds it back.
    pub(crate) fn check(&self, now_ns: u64) -> Result<(), OverLimit> {
        if self.in_flight.is_some_and(|limit| self.at_work.get() >= limit as usize) {
            return Err(OverLimit::InFlight);
        }
        let wait_ns = self.allowance.borrow().as_ref().map_or(0, |it| it.wait_ns(now_ns));
        if wait_ns == 0 {
            return Ok(());
        }
        let retry_after_ms = u32::try_from(wait_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        Err(OverLimit::Rate { retry_after_ms })
    }

    /// A request that counts as so many has been let in.
    pub(crate) fn began(&self, requests: usize, now_ns: u64) {
        self.inside.set(self.inside.get() + 1);
        self.at_work.set(self.at_work.get() + requests);
        if let Some(allowance) = self.allowance.borrow_mut().as_mut() {
            allowance.take(requests, now_ns);
        }
    }

    /// It has ended.
    pub(crate) fn ended(&self, requests: usize) {
        self.inside.set(self.inside.get() - 1);
        self.at_work.set(self.at_work.get() - requests);
    }

    /// Whether a new one would be the same.
    fn is_rested(&self, now_ns: u64) -> bool {
        let is_full = |it: &TokenBucket| it.parts_at(now_ns) == i128::from(it.rate) * PARTS;
        self.at_work.get() == 0 && self.allowance.borrow().as_ref().is_none_or(is_full)
    }

    /// One without limits, for tests about other things.
    #[cfg(test)]
    pub(crate) fn anybody() -> Rc<Tenant> {
        let id = TenantId::Operator(Source::of(std::net::Ipv4Addr::LOCALHOST.into()));
        Rc::new(Tenant::new(id, TenantLimits::default(), 0))
    }
}

/// The tenants that are connected, have something at work, or have spent what they have not earned again. As many as there
/// are connections and tokens.
#[derive(Debug, Default)]
pub(crate) struct Tenants(BTreeMap<TenantId, Rc<Tenant>>);

impl Tenants {
    /// The tenant of one more connection. Limits are those of its first one: a token's never change.
    pub(crate) fn join(&mut self, id: TenantId, limits: TenantLimits, now_ns: u64) -> Rc<Tenant> {
        self.0.retain(|_, tenant| Rc::strong_count(tenant) > 1 || !tenant.is_rested(now_ns));
        let tenant = self.0.entry(id).or_insert_with(|| Rc::new(Tenant::new(id, limits, now_ns)));
        Rc::clone(tenant)
    }
}

/// Who came last, and when another one did: enough to tell whether a tenant is alone.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentTenants {
    last: Option<(TenantId, u64)>,
    /// When one came last that was not `last`'s.
    another_ns: Option<u64>,
}

impl RecentTenants {
    /// A tenant asks. Whether another one has asked within [`limits::SHARED_FOR`].
    pub(crate) fn came(&mut self, id: TenantId, now_ns: u64) -> bool {
        if let Some((last, at_ns)) = self.last
            && last != id
        {
            self.another_ns = Some(at_ns);
        }
        self.last = Some((id, now_ns));
        let shared_for_ns = limits::SHARED_FOR.as_nanos() as u64;
        self.another_ns.is_some_and(|at_ns| now_ns.saturating_sub(at_ns) < shared_for_ns)
    }
}

/// As how many a request counts.
pub(crate) fn weight(request: &Request) -> usize {
    match request.bare() {
        Request::BatchPut(batch) => batch.items.len().max(1),
        Request::BatchGet(batch) => batch.keys.len().max(1),
        _ => 1,
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod tenant_tests {
    use std::rc::Rc;

    use kvorum_protocol::TokenId;

    use super::{OverLimit, RecentTenants, Tenant, TenantId, TenantLimits, Tenants, TokenBucket};
    use crate::runtime::limits::SHARED_FOR;

    const MS: u64 = 1_000_000;
    const SECOND: u64 = 1_000 * MS;
    const ONE: TenantId = TenantId::Token(TokenId(1));
    const OTHER: TenantId = TenantId::Token(TokenId(2));

    fn rate(rate: u32) -> TenantLimits {
        TenantLimits { rate: Some(rate), in_flight: None }
    }

    /// How many single requests begin within a time when one is tried every millisecond, many times.
    fn begun(tenant: &Tenant, from_ns: u64, to_ns: u64) -> u64 {
        let mut begun = 0;
        for now_ns in (from_ns..to_ns).step_by(MS as usize) {
            while tenant.check(now_ns).is_ok() {
                tenant.began(1, now_ns);
                tenant.ended(1);
                begun += 1;
            }
        }
        begun
    }

    #[test]
    fn a_rate_holds_over_any_time_beyond_a_burst_of_one_second() {
        for per_second in [1, 3, 7, 1_000, 33_333] {
            let tenant = Tenant::new(ONE, rate(per_second), 5 * SECOND);
            let all = u64::from(per_second);
            assert_eq!(begun(&tenant, 5 * SECOND, 5 * SECOND + 1), all, "the burst");
            let later = begun(&tenant, 5 * SECOND + 1, 15 * SECOND);
            assert!((10 * all - 1 - all / 500..=10 * all).contains(&later), "{later}");
            // A long rest earns no more than a second's.
            assert_eq!(begun(&tenant, 999 * SECOND, 999 * SECOND + 1), all);
        }
    }

    #[test]
    fn a_refusal_says_when_the_next_one_may_begin_and_then_it_may() {
        let tenant = Tenant::new(ONE, rate(3), 0);
        assert_eq!(begun(&tenant, 0, 1), 3);
        assert_eq!(tenant.check(0), Err(OverLimit::Rate { retry_after_ms: 334 }));
        assert_eq!(tenant.check(333 * MS), Err(OverLimit::Rate { retry_after_ms: 1 }));
        assert_eq!(tenant.check(334 * MS), Ok(()));
        // A clock that stands still, or a time before, brings nothing and breaks nothing.
        assert!(tenant.check(0).is_err());
    }

    #[test]
    fn a_batch_begins_when_one_request_may_and_is_paid_for_afterwards() {
        let tenant = Tenant::new(ONE, rate(10), 0);
        tenant.began(1_024, 0);
        assert_eq!(tenant.check(0), Err(OverLimit::Rate { retry_after_ms: 101_500 }));
        assert!(tenant.check(101 * SECOND).is_err());
        assert!(tenant.check(102 * SECOND).is_ok());
    }

    #[test]
    fn the_highest_rate_and_the_longest_life_do_not_overflow() {
        let mut allowance = TokenBucket::new(u32::MAX, 0);
        allowance.take(usize::MAX, 0);
        assert!(allowance.wait_ns(0) > SECOND);
        assert_eq!(allowance.wait_ns(u64::MAX), 0);
    }

    #[test]
    fn what_is_at_work_is_limited_and_items_of_batches_count_singly() {
        let limits = TenantLimits { in_flight: Some(3), rate: None };
        let tenant = Tenant::new(ONE, limits, 0);
        tenant.began(1, 0);
        tenant.began(2, 0);
        assert_eq!(tenant.check(0), Err(OverLimit::InFlight));
        tenant.ended(1);
        assert_eq!(tenant.check(0), Ok(()));
        tenant.began(100, 0);
        assert_eq!(tenant.check(9 * SECOND), Err(OverLimit::InFlight));
        assert_eq!(tenant.inside(), 2);
    }

    #[test]
    fn connections_share_what_their_tenant_has_and_a_new_one_brings_nothing() {
        let mut tenants = Tenants::default();
        let first = tenants.join(ONE, rate(2), 0);
        let second = tenants.join(ONE, rate(2), 0);
        assert!(Rc::ptr_eq(&first, &second));
        assert!(!Rc::ptr_eq(&first, &tenants.join(OTHER, rate(2), 0)));
        assert_eq!(begun(&first, 0, 1), 2);
        assert!(second.check(0).is_err());
        drop((first, second));
        let again = tenants.join(ONE, rate(2), MS);
        assert!(again.check(MS).is_err(), "what was spent is not forgotten");
        drop(again);
        tenants.join(OTHER, rate(2), 2 * SECOND);
        assert_eq!(tenants.0.len(), 1, "who has gone and rested is");
    }

    #[test]
    fn a_tenant_has_company_while_another_one_asks() {
        let shared_for_ns = SHARED_FOR.as_nanos() as u64;
        let mut recent_tenants = RecentTenants::default();
        assert!(!recent_tenants.came(ONE, 0) && !recent_tenants.came(ONE, 1));
        assert!(recent_tenants.came(OTHER, 2) && recent_tenants.came(ONE, 3));
        assert!(recent_tenants.came(ONE, 1 + shared_for_ns));
        assert!(!recent_tenants.came(ONE, 2 + shared_for_ns));
        assert!(recent_tenants.came(OTHER, 3 + shared_for_ns));
    }
}
