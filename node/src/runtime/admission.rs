//! Admission control: limits the client requests in flight, and shares that limit between tenants.
//!
//! # The limit
//! A request that waits too long is wasted, because its client has given up. A node therefore admits what it can answer within
//! [`limits::ADMITTED_WITHIN`], and refuses the rest as overloaded as soon as it has read them. The limit follows Little's law: requests in
//! flight equal throughput times latency.
//!
//! - While most replies miss the latency target, the limit becomes the measured throughput times the target.
//! - While requests are refused and most replies meet the target, the limit grows by an eighth.
//! - When most replies miss their deadlines, the target drops to three quarters of those deadlines.
//!
//! (Admission by measured delay: DAGOR, Zhou et al., SoCC 2018; Breakwater, Cho et al., OSDI 2020.)
//!
//! A distant owner or a slow disk makes replies slow without overload. A lower limit then only reduces throughput. When that happens, the
//! previous limit is restored and kept for [`limits::ADMISSION_PATIENCE`]. An idle node resets the limit.
//!
//! A request counts from being read until it is answered. Waiting for the last owner after that does not count, so one slow node does not
//! make the others shed load. A refused client is told to retry after about the current latency.
//!
//! # Tenants
//! A tenant is all users of one token, or the operator at one source address. Its requests count across all its connections, including
//! closed ones, so reconnecting or opening more connections gains nothing.
//!
//! While several tenants are active, each gets at most half of the limit. A token's own limits are checked first, and their refusals do not
//! affect the node's limit. The rate limit is a token bucket of one second's requests, in which each batch item counts. A batch needs only
//! one token to start, or a large one never could. Later requests wait until the debt is repaid.
//!
//! # Reading first
//! Requests that wait in a socket are not counted. A node that processes before it reads could keep a second's requests there for ever,
//! answer each too late, and never see overload. During a burst, the driver therefore lets connections read until the burst ends or they
//! have refused [`limits::REFUSALS_PER_TURN`] requests.
//!
//! # Not here
//! Administrative requests are exempt: they are few, and most needed under overload. The engine limits peer requests, and the listener
//! limits bytes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use kvorum_protocol::{Request, TokenId};
use kvorum_store::clock::NS_PER_MS;

use crate::access::{Caller, TenantLimits};
use crate::limits::{MAX_REQUESTS, RETRY_AFTER_MS};
use crate::runtime::limits;
use crate::runtime::net::quota::Source;

/// Length of a measurement window, in nanoseconds.
const WINDOW_NS: u64 = limits::ADMITTED_WITHIN.as_nanos() as u64;

/// The lowest latency target, however short the clients' deadlines are.
const WITHIN_NS_MIN: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct AdmissionStats {
    /// Gauge: the limit on requests in flight.
    pub(crate) limit: usize,
    /// Gauge: requests in flight.
    pub(crate) inside: usize,
    /// Requests refused by the node's limit or a tenant's share of it.
    pub(crate) refused: u64,
    /// The part of `refused` that exceeded only the tenant's share.
    pub(crate) over_share: u64,
    /// Requests refused by their token's in-flight limit.
    pub(crate) over_in_flight: u64,
    /// Requests refused by their token's rate limit.
    pub(crate) over_rate: u64,
    /// Requests refused by their connection's in-flight limit.
    pub(crate) over_connection: u64,
    /// Requests and messages that expired while queued.
    pub(crate) expired: u64,
}

/// The latency of an admitted request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pace {
    /// It was answered this many nanoseconds after it arrived.
    Took(u64),
    /// It timed out after this many nanoseconds.
    Late(u64),
}

/// Measurements since the last adjustment.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    /// The time of the first reply, from which throughput is measured.
    began_ns: u64,
    answered: u64,
    /// Replies to requests that arrived after the limit was last lowered. The next four fields cover only these.
    samples: u64,
    slow: u64,
    late: u64,
    late_ns: u64,
    took_ns: u64,
    refused: bool,
    /// Peak number of requests in flight.
    most: usize,
}

impl Window {
    fn mean_ns(&self) -> u64 {
        self.took_ns / self.samples.max(1)
    }

    /// The replies expected in `time_ns`, given that this window lasted `lasted_ns`.
    fn per(&self, time_ns: u64, lasted_ns: u64) -> usize {
        let answers = u128::from(self.answered) * u128::from(time_ns) / u128::from(lasted_ns);
        usize::try_from(answers).unwrap_or(usize::MAX)
    }
}

/// The state before the limit was lowered, kept to check whether that helped.
#[derive(Clone, Copy, Debug)]
struct Lowered {
    /// When it was lowered last.
    at_ns: u64,
    from: usize,
    /// Replies per window.
    rate: usize,
    mean_ns: u64,
}

/// The adaptive limit. Pure: the time is an argument.
#[derive(Debug)]
struct Limiter {
    ceiling: usize,
    /// The latency target.
    within_ns: u64,
    stats: AdmissionStats,
    recent_tenants: RecentTenants,
    window: Window,
    /// Recent mean latency; 0 if unknown.
    usual_ns: u64,
    lowered: Option<Lowered>,
    /// Until this time, slow replies do not lower the limit, because that did not help.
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

    /// Tries to admit a request of a tenant that has `its_inside` requests in flight.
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

    /// Adjusts the limit at the end of a window with enough samples.
    fn decide(&mut self, now_ns: u64) {
        let window = self.window;
        let lasted_ns = now_ns.saturating_sub(window.began_ns);
        if lasted_ns < WINDOW_NS || window.samples < limits::ADMISSION_SAMPLES {
            return;
        }
        self.usual_ns = window.mean_ns();
        if window.slow * 2 <= window.samples {
            self.lowered = None;
            // Deadlines may have grown. Raise the target slowly, because overshooting makes requests time out.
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

    /// Lowers the limit, unless few requests were in flight. Those indicate a slow disk or peer, and group commit needs concurrency.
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

    /// Whether concurrency was cut by at least a quarter, and throughput fell by more than half of that fraction.
    fn lowering_did_not_help(&self, rate: usize) -> bool {
        self.lowered.is_some_and(|before| {
            let active = before.rate as u128 * u128::from(before.mean_ns) / u128::from(WINDOW_NS);
            let limit = self.stats.limit as u128;
            let fell = rate as u128 * 2 * active < before.rate as u128 * (active + limit);
            limit * 4 <= active * 3 && fell
        })
    }

    fn set_limit(&mut self, limit: usize) {
        self.stats.limit = limit.max(limits::ADMITTED_MIN).min(self.ceiling);
    }

    /// The retry delay is the current latency, in which the requests in flight complete.
    fn retry_after_ms(&self) -> u32 {
        let usual_ms = u32::try_from(self.usual_ns / NS_PER_MS).unwrap_or(u32::MAX);
        usual_ms.clamp(RETRY_AFTER_MS, limits::RETRY_AFTER_MAX_MS)
    }

    fn begin_window(&mut self) {
        self.window = Window { most: self.stats.inside, ..Window::default() };
    }
}

/// A node's admission control, shared by its client connections and its driver.
#[derive(Debug)]
pub(crate) struct Admission {
    limiter: RefCell<Limiter>,
    tenants: RefCell<Tenants>,
    /// Refusals since the driver's last turn began.
    refusals: Cell<usize>,
    /// Requests admitted or refused since the last call of `is_bursting`.
    came: Cell<usize>,
}

/// An admitted request. Dropping the ticket releases its slot.
#[derive(Debug)]
pub(crate) struct Ticket {
    admission: Rc<Admission>,
    tenant: Rc<Tenant>,
    /// The number of requests that it counts as for its tenant's limits.
    weight: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Refused {
    pub(crate) retry_after_ms: u32,
}

impl Admission {
    /// Starts with the engine's maximum as the limit.
    pub(crate) fn new() -> Rc<Admission> {
        Admission::of(MAX_REQUESTS)
    }

    pub(crate) fn of(ceiling: usize) -> Rc<Admission> {
        let (tenants, refusals, came) = Default::default();
        Rc::new(Admission { limiter: RefCell::new(Limiter::new(ceiling)), tenants, refusals, came })
    }

    pub(crate) fn tenant(&self, id: TenantId, limits: TenantLimits, now_ns: u64) -> Rc<Tenant> {
        self.tenants.borrow_mut().join(id, limits, now_ns)
    }

    /// Admits a request of the given `weight`, if both the tenant's limits and the node's allow it.
    ///
    /// # Errors
    /// The refusal holds the retry delay.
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

    /// Admits a request of a default tenant.
    #[cfg(test)]
    pub(crate) fn enter_alone(self: &Rc<Admission>) -> Option<Ticket> {
        self.enter_alone_at(0)
    }

    #[cfg(test)]
    pub(crate) fn enter_alone_at(self: &Rc<Admission>, now_ns: u64) -> Option<Ticket> {
        self.enter(&Tenant::anybody(), 1, now_ns).ok()
    }

    /// Refuses a request that exceeds its connection's in-flight limit.
    pub(crate) fn over_connection(&self) -> Refused {
        self.came.set(self.came.get() + 1);
        let mut limiter = self.limiter.borrow_mut();
        limiter.stats.over_connection += 1;
        Refused { retry_after_ms: limiter.retry_after_ms() }
    }

    pub(crate) fn turn_begins(&self) {
        self.refusals.set(0);
    }

    /// Whether connections should keep reading: a burst has arrived since the last call, and this turn's refusal budget is not used up.
    pub(crate) fn is_bursting(&self) -> bool {
        self.came.take() >= limits::CROWD && self.refusals.get() < limits::REFUSALS_PER_TURN
    }

    /// Counts a refusal. Returns whether the caller should yield to other tasks.
    pub(crate) fn refused_enough(&self) -> bool {
        self.refusals.set(self.refusals.get() + 1);
        self.refusals.get() >= limits::REFUSALS_PER_TURN
    }

    /// Counts a request or message that expired while queued.
    pub(crate) fn expired(&self) {
        self.limiter.borrow_mut().stats.expired += 1;
    }

    pub(crate) fn stats(&self) -> AdmissionStats {
        self.limiter.borrow().stats
    }
}

impl Ticket {
    /// Records the request's latency. Do not call this for inherently slow requests, unless they timed out.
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

/// Fixed-point scale of the token bucket: at one request per second, one part accrues per nanosecond.
const PARTS: i128 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TenantId {
    /// The operator at one source address. Each address is a separate tenant.
    Operator(Source),
    /// All users of a token, at any address.
    Token(TokenId),
}

impl TenantId {
    pub(crate) fn of(caller: Caller, source: Source) -> TenantId {
        match caller {
            Caller::Operator | Caller::Gateway => TenantId::Operator(source),
            Caller::Token(id) => TenantId::Token(id),
        }
    }
}

/// The limit that a request exceeds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OverLimit {
    InFlight,
    Rate {
        /// Milliseconds until the next request can be admitted.
        retry_after_ms: u32,
    },
}

#[derive(Debug)]
struct TokenBucket {
    rate: u32,
    /// The balance, in [`PARTS`]. Negative after a large batch.
    parts: i128,
    /// When the balance was computed.
    at_ns: u64,
}

impl TokenBucket {
    /// A full bucket, holding one second's requests.
    fn new(rate: u32, now_ns: u64) -> TokenBucket {
        TokenBucket { rate, parts: i128::from(rate) * PARTS, at_ns: now_ns }
    }

    fn parts_at(&self, now_ns: u64) -> i128 {
        let earned = i128::from(now_ns.saturating_sub(self.at_ns)) * i128::from(self.rate);
        (self.parts + earned).min(i128::from(self.rate) * PARTS)
    }

    /// Nanoseconds until a request can be admitted.
    fn wait_ns(&self, now_ns: u64) -> u64 {
        let lacking = (PARTS - self.parts_at(now_ns)).max(0).unsigned_abs();
        u64::try_from(lacking.div_ceil(u128::from(self.rate.max(1)))).unwrap_or(u64::MAX)
    }

    fn take(&mut self, requests: usize, now_ns: u64) {
        self.parts = self.parts_at(now_ns) - requests as i128 * PARTS;
        self.at_ns = now_ns.max(self.at_ns);
    }
}

/// A tenant's limits and usage.
#[derive(Debug)]
pub(crate) struct Tenant {
    id: TenantId,
    in_flight: Option<u32>,
    /// Requests in flight, counting a batch as one.
    inside: Cell<usize>,
    /// Requests in flight, counting each batch item.
    active: Cell<usize>,
    allowance: RefCell<Option<TokenBucket>>,
}

impl Tenant {
    fn new(id: TenantId, limits: TenantLimits, now_ns: u64) -> Tenant {
        let allowance = limits.rate.map(|rate| TokenBucket::new(rate, now_ns));
        let (inside, active) = Default::default();
        Tenant { id, in_flight: limits.in_flight, inside, active, allowance: allowance.into() }
    }

    pub(crate) fn id(&self) -> TenantId {
        self.id
    }

    pub(crate) fn inside(&self) -> usize {
        self.inside.get()
    }

    /// Checks whether the tenant may start a request.
    ///
    /// # Errors
    /// The limit that the request would exceed.
    pub(crate) fn check(&self, now_ns: u64) -> Result<(), OverLimit> {
        if self.in_flight.is_some_and(|limit| self.active.get() >= limit as usize) {
            return Err(OverLimit::InFlight);
        }
        let wait_ns = self.allowance.borrow().as_ref().map_or(0, |it| it.wait_ns(now_ns));
        if wait_ns == 0 {
            return Ok(());
        }
        let retry_after_ms = u32::try_from(wait_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        Err(OverLimit::Rate { retry_after_ms })
    }

    /// Charges an admitted request of weight `requests`.
    pub(crate) fn began(&self, requests: usize, now_ns: u64) {
        self.inside.set(self.inside.get() + 1);
        self.active.set(self.active.get() + requests);
        if let Some(allowance) = self.allowance.borrow_mut().as_mut() {
            allowance.take(requests, now_ns);
        }
    }

    pub(crate) fn ended(&self, requests: usize) {
        self.inside.set(self.inside.get() - 1);
        self.active.set(self.active.get() - requests);
    }

    /// Whether the tenant is idle with a full token bucket, so that it can be forgotten.
    fn is_rested(&self, now_ns: u64) -> bool {
        let is_full = |it: &TokenBucket| it.parts_at(now_ns) == i128::from(it.rate) * PARTS;
        self.active.get() == 0 && self.allowance.borrow().as_ref().is_none_or(is_full)
    }

    /// A tenant without limits.
    #[cfg(test)]
    pub(crate) fn anybody() -> Rc<Tenant> {
        let id = TenantId::Operator(Source::of(std::net::Ipv4Addr::LOCALHOST.into()));
        Rc::new(Tenant::new(id, TenantLimits::default(), 0))
    }
}

/// The tenants that are connected, have requests in flight, or whose token bucket is not full. Bounded by connections plus tokens.
#[derive(Debug, Default)]
pub(crate) struct Tenants(BTreeMap<TenantId, Rc<Tenant>>);

impl Tenants {
    /// Returns the tenant for a new connection. An existing tenant keeps its limits, because a token's limits never change.
    pub(crate) fn join(&mut self, id: TenantId, limits: TenantLimits, now_ns: u64) -> Rc<Tenant> {
        self.0.retain(|_, tenant| Rc::strong_count(tenant) > 1 || !tenant.is_rested(now_ns));
        let tenant = self.0.entry(id).or_insert_with(|| Rc::new(Tenant::new(id, limits, now_ns)));
        Rc::clone(tenant)
    }
}

/// Tracks whether more than one tenant is active.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentTenants {
    last: Option<(TenantId, u64)>,
    /// The time of the latest request from a tenant other than `last`.
    another_ns: Option<u64>,
}

impl RecentTenants {
    /// Records a request. Returns whether another tenant has sent one within [`limits::SHARED_FOR`].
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

/// The number of requests that it counts as for its tenant's limits.
pub(crate) fn weight(request: &Request) -> usize {
    match request.bare() {
        Request::BatchPut(batch) => batch.items.len().max(1),
        Request::BatchGet(batch) => batch.keys.len().max(1),
        Request::BatchGetState(batch) => batch.keys.len().max(1),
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

    /// Counts the requests admitted in an interval when the tenant sends as many as it can every millisecond.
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
            // A long idle period allows a burst of only one second's requests.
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
        // A clock that stops or goes backwards adds no tokens and does not panic.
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
    fn requests_in_flight_are_limited_and_each_batch_item_counts() {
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
    fn the_limit_is_shared_while_another_tenant_is_active() {
        let shared_for_ns = SHARED_FOR.as_nanos() as u64;
        let mut recent_tenants = RecentTenants::default();
        assert!(!recent_tenants.came(ONE, 0) && !recent_tenants.came(ONE, 1));
        assert!(recent_tenants.came(OTHER, 2) && recent_tenants.came(ONE, 3));
        assert!(recent_tenants.came(ONE, 1 + shared_for_ns));
        assert!(!recent_tenants.came(ONE, 2 + shared_for_ns));
        assert!(recent_tenants.came(OTHER, 3 + shared_for_ns));
    }
}
