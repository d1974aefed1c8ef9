//! The engine's configuration.

use crate::engine::kernel::pace::PaceOptions;
use crate::engine::planted::Planted;
use crate::limits;

/// An engine's settings. The defaults are right for production.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// The limit on concurrent client requests, including batch items and forwarded requests. Further ones are refused as overloaded. At
    /// most [`limits::MAX_REQUESTS`].
    pub max_requests: usize,
    /// The limit on concurrent replica requests. Further ones are refused as overloaded. At most [`limits::MAX_REPLICA_TASKS`].
    pub max_replica_tasks: usize,
    /// The anti-entropy interval for replicas that are in sync. The default, 0, disables it. A node uses [`limits::EXCHANGE_EVERY_MS`].
    pub exchange_every_ms: u64,
    /// The memory for keys that other owners have missed. The default, 0, disables catch-up. A node uses [`limits::MISSED_KEYS_BYTES`].
    pub missed_keys_bytes: usize,
    /// The interval between tombstone GC sweeps. The default, 0, disables them. A node uses [`limits::GC_EVERY_MS`].
    pub gc_every_ms: u64,
    /// The grace period after all owners hold a tombstone; [`limits::GC_REST_MS`] by default. It must cover a request and its retries,
    /// so only a simulation with short requests may lower it.
    pub gc_rest_ms: u64,
    /// The maximum number of tombstones per GC round; [`limits::GC_PAGE`] by default.
    pub gc_page: u32,
    /// The maximum age of a forwarded write (`request/replay_guard.rs`); [`limits::STAMP_MS`] by default. Applies only with tombstone GC.
    pub stamp_ms: u64,
    /// The interval for polling a peer's clock. With the default, 0, only the local clock counts. A node uses
    /// [`limits::ASK_CLOCK_EVERY_MS`].
    pub ask_clock_every_ms: u64,
    /// The interval between searches for abandoned uploads and archived contents. The default, 0, disables them. A node uses
    /// [`limits::ABANDONED_EVERY_MS`].
    pub abandoned_every_ms: u64,
    /// The interval at which the usage of buckets with a quota is collected. With 0, usage is collected only for clients.
    pub usage_every_ms: u64,
    /// The interval between the gets that ask all owners, for read repair. The others ask R owners first (`get/hedging.rs`). With the
    /// default, 0, every get asks all owners, and a strict one sends its result to all. A node uses [`limits::READ_ALL_EVERY_MS`].
    pub read_all_every_ms: u64,
    /// How many missing records a rebuild or a layout change fetches in key order before it streams the rest (`sync/rebuild/stream.rs`).
    /// With the default, 0, it neither streams nor compares fingerprints, like older releases. A node uses [`limits::STREAM_AFTER_RECORDS`].
    pub stream_after_records: usize,
    /// The capacity of the event log for `kv key why`; [`limits::EVENTS`] by default.
    pub events: usize,
    /// The rate limit for background work.
    pub pace: PaceOptions,
    /// Reduces page sizes, batch sizes and intervals. Only a simulation sets it.
    pub shrink: Shrink,
    /// A planted bug. Ignored without the `planted` feature.
    pub planted: Option<Planted>,
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            max_requests: limits::MAX_REQUESTS,
            max_replica_tasks: limits::MAX_REPLICA_TASKS,
            exchange_every_ms: 0,
            missed_keys_bytes: 0,
            gc_every_ms: 0,
            gc_rest_ms: limits::GC_REST_MS,
            gc_page: limits::GC_PAGE,
            stamp_ms: limits::STAMP_MS,
            ask_clock_every_ms: 0,
            abandoned_every_ms: 0,
            usage_every_ms: 0,
            read_all_every_ms: 0,
            stream_after_records: 0,
            events: limits::EVENTS,
            pace: PaceOptions::default(),
            shrink: Shrink::default(),
            planted: None,
        }
    }
}

/// A seed that reduces limits, so that a simulation with a few keys reaches every page and batch boundary. The default, 0, reduces none.
///
/// The result depends on the seed and on the limit's usual value, so one seed reduces different limits by different amounts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Shrink(pub u64);

impl Shrink {
    /// Reduces the size of a page, batch or queue to 1, 2 or 3, or leaves it unchanged.
    pub fn size(self, usual: usize) -> usize {
        self.pick(usual as u64, [usual, 1, 2, 3]).min(usual)
    }

    /// Divides a pause or interval by 1, 4 or 20.
    pub fn interval_ms(self, usual_ms: u64) -> u64 {
        usual_ms.div_ceil(self.pick(usual_ms, [1, 4, 20, 20]))
    }

    fn pick<T: Copy>(self, usual: u64, choices: [T; 4]) -> T {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let mixed = usual.wrapping_mul(ODD).rotate_left(32).wrapping_mul(self.0);
        choices[(mixed >> 62) as usize]
    }
}
