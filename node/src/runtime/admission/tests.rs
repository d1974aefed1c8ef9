//! Tests of the admission limit under load, and of fairness between tenants.

use std::collections::VecDeque;
use std::iter;
use std::rc::Rc;

use kvorum_protocol::TokenId;

use super::{Admission, AdmissionStats, Pace, Refused, Ticket, WINDOW_NS};
use crate::access::TenantLimits;
use crate::limits::{MAX_REQUESTS, RETRY_AFTER_MS};
use crate::runtime::admission::{Tenant, TenantId};
use crate::runtime::limits::{
    ADMISSION_SAMPLES, ADMITTED_MIN, ADMITTED_WITHIN, EVENTS_PER_TURN, READS_PER_TURN,
    REFUSALS_PER_TURN, SHARED_FOR,
};

const MS: u64 = 1_000_000;

/// The results of a run's last second, and the final limit.
#[derive(Debug)]
struct Second {
    in_time: u64,
    longest_ms: u64,
    limit: usize,
}

/// Simulates a FIFO node that serves one request every `serves_us`, expired or not, and receives one every `asked_us`.
fn overload(serves_us: u64, asked_us: u64, deadline_ms: u64, seconds: u64) -> Second {
    let admission = Admission::new();
    let mut queue: VecDeque<(u64, Ticket)> = VecDeque::new();
    let (mut in_time, mut longest_ns) = (0, 0);
    for us in 0..seconds * 1_000_000 {
        let now_ns = us * 1_000;
        if us % asked_us == 0
            && let Some(ticket) = admission.enter_alone()
        {
            queue.push_back((now_ns, ticket));
        }
        if us % serves_us == 0
            && let Some((came_ns, ticket)) = queue.pop_front()
        {
            let took_ns = now_ns - came_ns;
            let is_late = took_ns > deadline_ms * MS;
            let pace = if is_late { Pace::Late(took_ns) } else { Pace::Took(took_ns) };
            ticket.ended(now_ns, pace);
            if us >= (seconds - 1) * 1_000_000 {
                in_time += u64::from(!is_late);
                longest_ns = longest_ns.max(took_ns);
            }
        }
    }
    Second { in_time, longest_ms: longest_ns / MS, limit: admission.stats().limit }
}

/// Simulates twice the sustainable load through a socket that yields 96 requests per read. Returns the worst latency of the last second in
/// milliseconds, including the time in the socket.
fn through_a_socket(reads_first: bool) -> u64 {
    const ASKED_NS: u64 = 25_000;
    const READ_NS: u64 = 8_000;
    const SERVED_NS: u64 = 50_000;
    const AT_A_TIME: usize = 96;
    let admission = Admission::new();
    let mut socket: VecDeque<u64> = VecDeque::new();
    let mut inside: VecDeque<(u64, u64, Ticket)> = VecDeque::new();
    let (mut now_ns, mut asked_ns, mut longest_ns) = (0, 0, 0);
    while now_ns < 10_000 * MS {
        for nth in 0..=READS_PER_TURN {
            if nth > 0 && !(reads_first && admission.is_bursting()) {
                break;
            }
            for came_ns in socket.drain(..AT_A_TIME.min(socket.len())) {
                now_ns += READ_NS;
                match admission.enter_alone_at(now_ns) {
                    Some(ticket) => inside.push_back((came_ns, now_ns, ticket)),
                    None => {
                        admission.refused_enough();
                    }
                }
            }
            let come = (now_ns - asked_ns) / ASKED_NS;
            socket.extend((1..=come).map(|nth| asked_ns + nth * ASKED_NS));
            asked_ns += come * ASKED_NS;
        }
        admission.turn_begins();
        now_ns += ASKED_NS;
        for (came_ns, read_ns, ticket) in inside.drain(..EVENTS_PER_TURN.min(inside.len())) {
            now_ns += SERVED_NS;
            ticket.ended(now_ns, Pace::Took(now_ns - read_ns));
            longest_ns = longest_ns.max(if now_ns > 9_000 * MS { now_ns - came_ns } else { 0 });
        }
    }
    longest_ns / MS
}

#[test]
fn a_burst_is_read_before_it_is_processed_so_that_no_request_waits_uncounted() {
    assert!(through_a_socket(false) > 2_000, "nothing to be seen by this test");
    let longest_ms = through_a_socket(true);
    assert!(longest_ms < 2 * ADMITTED_WITHIN.as_millis() as u64, "{longest_ms} ms");
}

#[test]
fn under_twice_the_load_the_node_works_at_its_peak_and_answers_in_time() {
    let Second { in_time, longest_ms, limit } = overload(100, 50, 1_000, 8);
    assert!(in_time > 9_900, "{in_time} of 10,000");
    let within_ms = ADMITTED_WITHIN.as_millis() as u64;
    assert!(longest_ms < within_ms * 3 / 2, "{longest_ms} ms");
    assert!(limit < 3_000, "{limit}");
}

#[test]
fn clients_with_short_deadlines_are_served_too() {
    let Second { in_time, longest_ms, .. } = overload(100, 50, 150, 8);
    assert!(in_time > 8_000 && longest_ms < 400, "{in_time} of 10,000, {longest_ms} ms");
}

#[test]
fn below_its_peak_nothing_is_refused_and_the_bound_stays() {
    let Second { in_time, longest_ms, limit } = overload(100, 250, 1_000, 3);
    assert!(in_time >= 3_999 && longest_ms < 2, "{in_time}, {longest_ms} ms");
    assert_eq!(limit, MAX_REQUESTS);
}

/// 4,000 requests per second, each of which takes 300 ms regardless of load.
#[test]
fn answers_that_are_slow_without_a_queue_are_left_alone() {
    const TAKES_US: u64 = 300_000;
    let admission = Admission::new();
    let mut active: VecDeque<(u64, Ticket)> = VecDeque::new();
    for us in 0..20_000_000 {
        if us % 250 == 0 {
            active.extend(admission.enter_alone().map(|ticket| (us, ticket)));
        }
        if active.front().is_some_and(|(came_us, _)| came_us + TAKES_US <= us) {
            let (_, ticket) = active.pop_front().unwrap();
            ticket.ended(us * 1_000, Pace::Took(TAKES_US * 1_000));
        }
    }
    let refused = admission.stats().refused;
    assert!(refused < 80_000 / 20, "{refused} of 80,000 were refused");
}

/// Overloads admission control until its limit is minimal. Also returns the open tickets and the time.
fn lowered() -> (Rc<Admission>, Vec<Ticket>, u64) {
    let admission = Admission::new();
    let mut burst: Vec<_> = (0..=ADMITTED_MIN).map(|_| admission.enter_alone().unwrap()).collect();
    let mut now_ns = 2 * WINDOW_NS;
    for ticket in burst.split_off(burst.len() - 2 * ADMISSION_SAMPLES as usize) {
        ticket.ended(now_ns, Pace::Took(now_ns));
        now_ns += WINDOW_NS / ADMISSION_SAMPLES;
    }
    assert_eq!(admission.stats().limit, ADMITTED_MIN);
    (admission, burst, now_ns)
}

#[test]
fn the_retry_delay_is_the_current_latency() {
    let admission = Admission::of(1);
    let _inside = admission.enter_alone().unwrap();
    let refused =
        |admission: &Rc<Admission>| admission.enter(&Tenant::anybody(), 1, 0).unwrap_err();
    assert_eq!(refused(&admission).retry_after_ms, RETRY_AFTER_MS, "nothing is known yet");
    let (admission, mut burst, now_ns) = lowered();
    burst.extend(iter::from_fn(|| admission.enter_alone()));
    assert_eq!(burst.len(), ADMITTED_MIN);
    let last_took_ms = u32::try_from(now_ns / MS).unwrap();
    let told_ms = refused(&admission).retry_after_ms;
    assert!((2 * WINDOW_NS / MS) as u32 <= told_ms && told_ms <= last_took_ms, "{told_ms} ms");
    assert_eq!(admission.over_connection().retry_after_ms, told_ms);
    let AdmissionStats { refused, over_connection, .. } = admission.stats();
    assert_eq!((refused, over_connection), (2, 1));
}

#[test]
fn the_driver_gets_its_turn_between_so_many_refusals() {
    let admission = Admission::new();
    for _ in 0..2 {
        admission.turn_begins();
        let told = iter::repeat_with(|| admission.refused_enough()).take_while(|enough| !enough);
        assert_eq!(told.count(), REFUSALS_PER_TURN - 1);
        assert!(admission.refused_enough(), "and then one at a time");
    }
}

#[test]
fn a_bound_that_was_lowered_grows_again_when_answers_are_quick() {
    let (admission, burst, mut now_ns) = lowered();
    let mut inside: VecDeque<_> = burst.into();
    for _ in 0..100_000 {
        now_ns += MS;
        inside.extend(admission.enter_alone());
        inside.extend(admission.enter_alone());
        inside.pop_front().unwrap().ended(now_ns, Pace::Took(MS));
    }
    assert_eq!(admission.stats().limit, MAX_REQUESTS);
}

#[test]
fn a_node_without_work_is_open() {
    let (admission, burst, _) = lowered();
    drop(burst);
    let _first = admission.enter_alone().unwrap();
    assert_eq!(admission.stats().limit, MAX_REQUESTS);
}

#[test]
fn a_few_slow_answers_lower_nothing() {
    let admission = Admission::new();
    for round in 1..10 {
        let came_ns = round * 3 * WINDOW_NS;
        let few: Vec<_> = (0..100).map(|_| admission.enter_alone().unwrap()).collect();
        let slow = Pace::Took(2 * WINDOW_NS);
        few.into_iter().for_each(|ticket| ticket.ended(came_ns + 2 * WINDOW_NS, slow));
    }
    assert_eq!(admission.stats().limit, MAX_REQUESTS);
}

/// Admits as many requests of a tenant as possible.
fn filled(admission: &Rc<Admission>, tenant: &Rc<Tenant>, now_ns: u64) -> Vec<Ticket> {
    iter::from_fn(|| admission.enter(tenant, 1, now_ns).ok()).collect()
}

#[test]
fn a_flooding_tenant_gets_half_of_the_limit_while_another_is_active() {
    let admission = Admission::of(10);
    let tenant = |id| admission.tenant(TenantId::Token(TokenId(id)), TenantLimits::default(), 0);
    let (flood, other) = (tenant(1), tenant(2));
    let mut inside = filled(&admission, &flood, 0);
    assert_eq!(inside.len(), 10, "alone it has all");
    assert!(admission.enter(&other, 1, 1).is_err());
    for _ in 0..5 {
        inside.pop();
        assert!(filled(&admission, &flood, 2).is_empty(), "it is held to its share");
    }
    let others = filled(&admission, &other, 3);
    assert_eq!(others.len(), 5);
    assert_eq!((admission.stats().over_share, admission.stats().refused), (5, 8));
    drop(others);
    inside.extend(filled(&admission, &flood, 3 + SHARED_FOR.as_nanos() as u64));
    assert_eq!(inside.len(), 10, "alone again");
}

#[test]
fn what_a_tokens_own_limits_refuse_is_counted_apart() {
    let admission = Admission::of(10);
    let limits = TenantLimits { in_flight: Some(2), rate: Some(3) };
    let tenant = admission.tenant(TenantId::Token(TokenId(1)), limits, 0);
    let batch = admission.enter(&tenant, 2, 0).unwrap();
    let refused = admission.enter(&tenant, 1, 0).unwrap_err();
    assert_eq!(refused, Refused { retry_after_ms: RETRY_AFTER_MS });
    drop(batch);
    drop(admission.enter(&tenant, 1, 0).unwrap());
    let refused = admission.enter(&tenant, 1, 0).unwrap_err();
    assert_eq!(refused, Refused { retry_after_ms: 334 });
    let AdmissionStats { inside, refused, over_in_flight, over_rate, .. } = admission.stats();
    assert_eq!((inside, refused, over_in_flight, over_rate), (0, 0, 1, 1));
}

#[test]
fn a_dropped_ticket_releases_its_slot() {
    let admission = Admission::new();
    let ticket = admission.enter_alone().unwrap();
    assert_eq!(admission.stats().inside, 1);
    drop(ticket);
    assert_eq!(admission.stats().inside, 0);
}
